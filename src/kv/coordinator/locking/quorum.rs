//! Decides from the replicas' responses whether a key counts as locked, and what its value is. No IO.
//!
//! A key is locked once a majority has granted it with the same promise, and the leader under that ballot is among them.
//! *Breaks otherwise:* the transaction misses an INCR that only the leader has so far; or a new leader has already read
//! the key, and computes from the same value.

use std::sync::Arc;

use annulus_base::types::NodeNumber;
use annulus_model::causality::{Ballot, PurgeBounds, Record, RecordView, Time, merge};
use annulus_model::quorum::{QuorumOp, QuorumRequirement};

use crate::coordinator::locking::delivery::Nodes;
use crate::coordinator::locking::message::{Grant, KeyResponse};
use crate::replica::{Failure, LockedKey, large_versions_hash};

/// One replica's response about one key.
pub(super) struct Vote {
    pub(super) node: NodeNumber,
    pub(super) response: KeyResponse,
    pub(super) disk_full: Option<Arc<str>>,
}

impl Vote {
    fn grant(&self) -> Option<&Grant> {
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
    TooLarge,
    Failed(Failure),
}

fn view(grant: &Grant) -> RecordView<'_> {
    RecordView::decode(&grant.record.0).unwrap_or_default()
}

/// Counts the `votes` of the replicas in `requirement`, for the executor `me`.
pub(super) fn count_votes(
    requirement: &QuorumRequirement,
    me: NodeNumber,
    votes: &[Vote],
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
    if !is_quorum(&holders) || own.is_none() && requirement.nodes().contains(&me) {
        return Err(explain(votes));
    }
    let floor = Time(agreeing().map(|(_, grant)| grant.floor).max().unwrap_or_default());
    let merged = merge_all(agreeing().chain(own).map(|(_, grant)| grant)).map_err(NotLocked::Failed)?;
    let newest = merged.as_ref().map(Record::view).unwrap_or_default();
    if let Some(source) = newest.greatest().and_then(|greatest| greatest.derivation).filter(|it| it.ballot > ballot) {
        return Err(NotLocked::NoQuorum(Some(source.ballot)));
    }
    let has_all = |grant: &Grant| {
        let record = view(grant);
        newest.entries().all(|dot| dot.time <= floor || record.covers(dot))
            && newest.values().all(|version| record.covers(version.dot))
    };
    let in_sync: Nodes = agreeing().filter(|(_, grant)| has_all(grant)).map(|(node, _)| node).collect();
    let is_in_sync = in_sync.contains(&leader) && is_quorum(&in_sync);
    let (mut source, mut record) = (leader, merged.as_ref().map(|record| record.as_bytes().to_vec()));
    if is_in_sync {
        holders = in_sync;
    }
    if large_versions_hash(&newest).is_some() {
        if !is_in_sync {
            return Err(NotLocked::Lagging);
        }
        source = if holders.contains(&me) { me } else { leader };
        record = grants().find(|(node, _)| *node == source).map(|(_, grant)| grant.record.0.to_vec());
    }
    let full = || votes.iter().filter(|vote| holders.contains(&vote.node) && vote.disk_full.is_some());
    let is_full = 2 * full().count() > holders.len() || full().any(|vote| vote.node == leader);
    let disk_full = full().find_map(|vote| vote.disk_full.clone()).filter(|_| is_full);
    let (source, record) = (Some(source).filter(|node| *node != me), record.unwrap_or_default());
    Ok(LockedKey { ballot, floor, holders, is_in_sync, source, disk_full, record })
}

fn merge_all<'a>(grants: impl Iterator<Item = &'a Grant>) -> Result<Option<Record>, Failure> {
    let mut merged: Option<Record> = None;
    for Grant { record, .. } in grants.filter(|grant| !grant.record.0.is_empty()) {
        let unreadable = |error| Failure::Storage(format!("a record cannot be read: {error}").into());
        merged = Some(match merged {
            Some(merged) if merged.as_bytes() == &*record.0 => merged,
            Some(merged) => {
                let record = RecordView::decode(&record.0).map_err(unreadable)?;
                merge(&merged.view(), &record, PurgeBounds::default())?.plan.to_record()
            }
            None => Record::decode(record.0.to_vec()).map_err(unreadable)?,
        });
    }
    Ok(merged)
}

fn explain(votes: &[Vote]) -> NotLocked {
    let reason = |vote: &Vote| match &vote.response {
        KeyResponse::Granted(_) => None,
        KeyResponse::Conflict => Some(NotLocked::Conflict),
        KeyResponse::TooLarge => Some(NotLocked::TooLarge),
        KeyResponse::Failed(text) => Some(NotLocked::Failed(Failure::Storage(text.as_str().into()))),
    };
    let greatest = || NotLocked::NoQuorum(votes.iter().filter_map(|vote| vote.grant()?.promised).max());
    votes.iter().find_map(reason).unwrap_or_else(greatest)
}
