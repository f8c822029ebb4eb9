//! Decides from the replicas' responses whether a key counts as locked, and what its value is. No IO.
//!
//! A key is locked once a majority has granted it with the same promise, and the leader under that ballot is among them.
//! *Breaks otherwise:* the transaction misses an INCR that only the leader has so far; or a new leader has already read
//! the key, and computes from the same value.

use std::borrow::Cow;
use std::sync::Arc;

use annulus_base::types::NodeNumber;
use annulus_model::causality::{Ballot, RecordView, Time};
use annulus_model::quorum::{MemberSet, QuorumOp, QuorumRequirement};

use crate::coordinator::locking::delivery::Nodes;
use crate::coordinator::locking::message::{Grant, KeyResponse};
use crate::replica::{Failure, LockedKey, OmittedString, combine_encoded, large_versions_hash, unreadable_record};

/// One replica's response about one key.
pub(super) struct Vote<'a> {
    pub(super) node: NodeNumber,
    pub(super) response: KeyResponse<'a>,
    pub(super) disk_full: Option<&'a str>,
}

impl<'a> Vote<'a> {
    pub(super) fn grant(&self) -> Option<&Grant<'a>> {
        if let KeyResponse::Granted(grant) = &self.response { Some(grant) } else { None }
    }
}

/// Why a key is not locked by the responses so far.
#[derive(Debug)]
pub(super) enum NotLocked {
    /// Too few responses agree. Has the greatest ballot among them.
    NoQuorum(Option<Ballot>),
    /// Another log has locked it.
    Conflict,
    /// No majority has the current version of a large collection. A delta could not be applied on the others, and the
    /// only replica that has the version may die.
    Lagging,
    /// A replica has deferred it.
    Deferred,
    TooLarge,
    Failed(Failure),
}

/// Counts the `votes` of the replicas in `requirement`, for the executor `me`. The `complete` ones have lost nothing.
pub(super) fn count_votes(
    requirement: &QuorumRequirement,
    complete: MemberSet,
    me: NodeNumber,
    votes: &[Vote<'_>],
) -> Result<LockedKey, NotLocked> {
    let is_quorum =
        |nodes: &Nodes| requirement.shortfall(QuorumOp::Write, requirement.set_of(nodes.iter().copied())).is_none();
    let grants = || votes.iter().filter_map(|vote| Some((vote.node, vote.grant()?)));
    let leader =
        grants().filter(|(_, grant)| grant.is_leader).filter_map(|(node, it)| Some((it.promised?, node))).max();
    let Some((ballot, leader)) = leader else { return Err(explain(votes)) };
    let agreeing = || grants().filter(|(_, grant)| grant.promised == Some(ballot));
    // The executor's dots cover its own earlier writes of the key, so it has to have read them.
    let own = grants().find(|(node, _)| *node == me);
    let mut holders: Nodes = agreeing().map(|(node, _)| node).collect();
    if own.is_none() && requirement.nodes().contains(&me) || !is_quorum(&holders) {
        return Err(explain(votes));
    }
    let floor = Time(agreeing().map(|(_, grant)| grant.floor).max().unwrap_or_default());
    let records = || agreeing().chain(own).map(|(_, grant)| grant.record);
    let common = records().next().filter(|first| records().skip(1).all(|other| other == *first));
    let merged: Cow<'_, [u8]> = match common {
        Some(record) => record.into(),
        None => combine_grants(requirement, complete, agreeing().chain(own))?.into(),
    };
    let newest = RecordView::decode_or_empty(Some(&*merged).filter(|record| !record.is_empty()));
    let newest = newest.map_err(|error| NotLocked::Failed(unreadable_record(error)))?;
    if let Some(source) = newest.greatest().and_then(|greatest| greatest.derivation).filter(|it| it.ballot > ballot) {
        return Err(NotLocked::NoQuorum(Some(source.ballot)));
    }
    let omitted = OmittedString::in_record(&merged);
    let has_all = |grant: &Grant<'_>| {
        let record = RecordView::decode(grant.record).unwrap_or_default();
        newest.entries().all(|dot| dot.time <= floor || record.covers(dot))
            && newest.values().all(|version| record.covers(version.dot))
            && omitted.iter().all(|omitted| record.values().any(|version| version.dot == omitted.dot))
    };
    let in_sync: Nodes =
        agreeing().filter(|(_, grant)| common.is_some() || has_all(grant)).map(|(node, _)| node).collect();
    let is_in_sync = in_sync.contains(&leader) && is_quorum(&in_sync);
    let mut source = leader;
    let mut record = None;
    if is_in_sync {
        holders = in_sync;
    }
    holders = without_full(votes, &holders).filter(|it| it.contains(&leader) && is_quorum(it)).unwrap_or(holders);
    if large_versions_hash(&newest).is_some() {
        if !is_in_sync {
            return Err(NotLocked::Lagging);
        }
        let sources = grants().filter(|(node, grant)| holders.contains(node) && !has_other_versions(grant, &newest));
        source = sources.map(|(node, _)| node).max_by_key(|node| (*node == me, *node == leader)).unwrap_or(leader);
        record = grants().find(|(node, _)| *node == source).map(|(_, grant)| grant.record);
    }
    // A replica that has omitted nothing may be of release 0.3.0, which cannot be asked for the string.
    let with_source = |omitted| {
        let omitting = grants().filter(|(_, grant)| OmittedString::in_record(grant.record).contains(&omitted));
        let source = omitting.map(|(node, _)| node).max_by_key(|node| (*node == me, *node == leader));
        (omitted, Some(source.unwrap_or(leader)).filter(|node| *node != me))
    };
    let omitted = record.map_or(omitted, OmittedString::in_record).into_iter().map(with_source).collect();
    let full = || full_holders(votes, &holders);
    let is_full = 2 * full().count() > holders.len() || full().any(|vote| vote.node == leader);
    let disk_full = if is_full { full().find_map(|vote| vote.disk_full).map(Arc::from) } else { None };
    let source = Some(source).filter(|node| *node != me);
    let record = Arc::from(record.unwrap_or(&merged));
    Ok(LockedKey { ballot, floor, holders, is_in_sync, omitted, source, disk_full, record })
}

/// Returns the record that `grants` amount to.
fn combine_grants<'a>(
    requirement: &QuorumRequirement,
    complete: MemberSet,
    grants: impl Iterator<Item = (NodeNumber, &'a Grant<'a>)>,
) -> Result<Vec<u8>, NotLocked> {
    let is_complete = |node| requirement.nodes_of(complete).any(|other| other == node);
    let answers = grants.map(|(node, it)| (it.record, if is_complete(node) { Time(it.floor) } else { Time::ZERO }));
    Ok(combine_encoded(answers).map_err(NotLocked::Failed)?.into_bytes())
}

/// Whether `grant` has a version that `newest` lacks, such as a stale one.
fn has_other_versions(grant: &Grant<'_>, newest: &RecordView<'_>) -> bool {
    let record = RecordView::decode(grant.record).unwrap_or_default();
    record.versions().any(|version| newest.versions().all(|kept| kept.dot != version.dot))
}

/// The votes of those `holders` whose disk is full. They cannot stage the result of a build.
pub(super) fn full_holders<'a>(votes: &'a [Vote<'a>], holders: &'a [NodeNumber]) -> impl Iterator<Item = &'a Vote<'a>> {
    votes.iter().filter(|vote| vote.disk_full.is_some() && holders.contains(&vote.node))
}

/// The other `holders`, if the disk of any is full.
fn without_full(votes: &[Vote<'_>], holders: &[NodeNumber]) -> Option<Nodes> {
    let is_full = |node: &NodeNumber| full_holders(votes, holders).any(|vote| vote.node == *node);
    full_holders(votes, holders).next().map(|_| holders.iter().copied().filter(|node| !is_full(node)).collect())
}

fn explain(votes: &[Vote<'_>]) -> NotLocked {
    let reason = |vote: &Vote<'_>| match vote.response {
        KeyResponse::Granted(_) => None,
        KeyResponse::Conflict => Some(NotLocked::Conflict),
        KeyResponse::Deferred => Some(NotLocked::Deferred),
        KeyResponse::TooLarge => Some(NotLocked::TooLarge),
        KeyResponse::Failed(text) => Some(NotLocked::Failed(Failure::Storage(text.into()))),
    };
    let greatest = || NotLocked::NoQuorum(votes.iter().filter_map(|vote| vote.grant()?.promised).max());
    votes.iter().find_map(reason).unwrap_or_else(greatest)
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Epoch, Incarnation, NodeNumber, ValueKind};
    use annulus_model::causality::{Actor, Ballot, Context, Dot, RecordView, Time, Version, overwrite};
    use annulus_model::quorum::{ConsistencyLevel, DcIndex, ListMember, PreferenceLists, QuorumRequirement};

    use super::{NotLocked, Vote, count_votes};
    use crate::coordinator::locking::message::{Grant, KeyResponse};
    use crate::replica::LockedKey;

    /// The replicas. The first is the leader.
    const A: NodeNumber = NodeNumber(1);
    const B: NodeNumber = NodeNumber(2);
    const C: NodeNumber = NodeNumber(3);
    /// An executor that is no replica.
    const OTHER: NodeNumber = NodeNumber(4);

    fn ballot(node: NodeNumber) -> Ballot {
        Ballot::after(None, Epoch(1), node).expect("a first ballot")
    }

    /// A record that `A` has written at `time`. A set with this payload is a large one.
    fn record(kind: ValueKind, time: u64) -> Vec<u8> {
        let dot = Dot::new(Actor::new(A, Incarnation(1)), Time(time));
        let version = Version { dot, kind, payload: &[1; 16], ..Version::default() };
        let draft = overwrite(&RecordView::default(), &Context::new(), Time::ZERO, version);
        draft.expect("a first write").to_record().into_bytes()
    }

    /// A grant of `node`, which has promised the ballot of `leader`.
    fn grant(node: NodeNumber, leader: NodeNumber, record: &[u8]) -> Vote<'_> {
        let promised = Some(ballot(leader));
        let is_leader = node == leader;
        let grant = Grant { promised, is_leader, may_lead: true, is_copy_outpaced: false, floor: 0, record };
        Vote { node, response: KeyResponse::Granted(grant), disk_full: None }
    }

    fn count(executor: NodeNumber, votes: &[Vote<'_>]) -> Result<LockedKey, NotLocked> {
        let dc = DcIndex(0);
        let current = &[A, B, C].map(|node| ListMember { node, dc });
        let lists = PreferenceLists { current, next: None, local: dc, client_dc: dc };
        let requirement = QuorumRequirement::new(ConsistencyLevel::Quorum, lists);
        count_votes(&requirement, requirement.set_of([A, B]), executor, votes)
    }

    #[test]
    fn only_the_floor_of_a_complete_replica_makes_a_version_stale() {
        let old = record(ValueKind::String, 1);
        let purged = |node| {
            let grant = Grant { floor: 1, ..*grant(node, A, &[]).grant().expect("granted") };
            Vote { node, response: KeyResponse::Granted(grant), disk_full: None }
        };
        for (node, versions) in [(B, 0), (C, 1)] {
            let locked = count(OTHER, &[grant(A, A, &old), purged(node)]).expect("locked");
            assert_eq!(RecordView::decode(&locked.record).expect("a record").versions().count(), versions);
        }
    }

    #[test]
    fn lock_needs_a_majority_that_includes_the_leader() {
        let votes = [B, C, A].map(|node| grant(node, A, &[]));
        assert!(matches!(count(OTHER, &votes[..2]), Err(NotLocked::NoQuorum(_))), "without the leader");
        assert!(matches!(count(OTHER, &votes[2..]), Err(NotLocked::NoQuorum(_))), "the leader alone");
        let locked = count(OTHER, &votes[1..]).expect("locked");
        assert_eq!((locked.ballot, &locked.holders[..]), (ballot(A), &[C, A][..]));
    }

    #[test]
    fn equal_records_are_in_sync_unless_unreadable() {
        let stored = record(ValueKind::String, 1);
        let locked = count(A, &[grant(A, A, &stored), grant(B, A, &stored)]).expect("locked");
        assert_eq!((locked.record.to_vec(), locked.is_in_sync), (stored, true));
        assert!(matches!(count(A, &[grant(A, A, &[1]), grant(B, A, &[1])]), Err(NotLocked::Failed(_))));
    }

    #[test]
    fn full_replica_is_a_lock_holder_only_if_the_majority_needs_it() {
        let votes = [grant(A, A, &[]), Vote { disk_full: Some("full"), ..grant(B, A, &[]) }, grant(C, A, &[])];
        assert_eq!(count(A, &votes[..2]).expect("locked").holders[..], [A, B]);
        assert_eq!(count(A, &votes).expect("locked").holders[..], [A, C]);
    }

    #[test]
    fn grant_with_another_promise_does_not_count() {
        let votes = [grant(A, A, &[]), grant(B, C, &[])];
        assert!(matches!(count(OTHER, &votes), Err(NotLocked::NoQuorum(Some(greatest))) if greatest == ballot(C)));
    }

    #[test]
    fn executor_that_is_a_replica_reads_its_own_copy() {
        let [old, new] = [1, 2].map(|time| record(ValueKind::String, time));
        // Its own grant has another promise, so it is no lock holder.
        let votes = [grant(A, A, &old), grant(B, A, &old), grant(C, B, &new)];
        assert!(matches!(count(C, &votes[..2]), Err(NotLocked::NoQuorum(_))));
        let locked = count(C, &votes).expect("locked");
        assert_eq!((locked.record.to_vec(), locked.is_in_sync), (new, false));
    }

    #[test]
    fn lock_holders_of_a_large_collection_all_have_its_current_version() {
        let [old, new] = [1, 2].map(|time| record(ValueKind::Set, time));
        let votes = [grant(A, A, &new), grant(B, A, &old), grant(C, A, &new)];
        assert!(matches!(count(OTHER, &votes[..2]), Err(NotLocked::Lagging)));
        let locked = count(OTHER, &votes).expect("locked");
        assert_eq!((&locked.holders[..], locked.source), (&[A, C][..], Some(A)));
    }
}
