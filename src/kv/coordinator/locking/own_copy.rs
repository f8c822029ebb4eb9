//! What an executor reads of its own replica while that is quarantined for a key.
//!
//! Its dots cover its own earlier writes of the key, so it has to have read those. The rest of its copy may have been deleted and
//! purged long ago, so it is left out unless the lock holders lack such a write.

use annulus_model::causality::{Actor, RecordView, Time};

use crate::coordinator::locking::message::{Grant, KeyResponse};
use crate::coordinator::locking::quorum::{NotLocked, Vote};
use crate::replica::LockedKey;

/// Has `count` count the `votes` for the executor that writes as `actor`, without its copy unless that is needed or its grant counts.
pub(super) fn count_without_stale_copy(
    actor: Actor,
    votes: &mut [Vote<'_>],
    count: impl Fn(&[Vote<'_>]) -> Result<LockedKey, NotLocked>,
) -> Result<LockedKey, NotLocked> {
    let uncounted = votes.iter().enumerate().find_map(|(index, vote)| {
        let grant = *vote.grant()?;
        (vote.node == actor.node() && grant.promised.is_none()).then_some((index, grant))
    });
    let Some((index, grant)) = uncounted else { return count(votes) };
    votes[index].response = KeyResponse::Granted(Grant::uncounted(&[]));
    let locked = count(votes);
    votes[index].response = KeyResponse::Granted(grant);
    let locked = locked?;
    let last_write = |record: &[u8]| {
        let own = RecordView::decode(record).unwrap_or_default().entries().find(|dot| dot.actor == actor);
        own.map_or(Time::ZERO, |dot| dot.time)
    };
    if last_write(grant.record) <= last_write(&locked.record).max(locked.floor) { Ok(locked) } else { count(votes) }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Epoch, Incarnation, NodeNumber};
    use annulus_model::causality::{Actor, Ballot, Context, Dot, RecordView, Time, Version, overwrite};
    use annulus_model::quorum::{ConsistencyLevel, DcIndex, ListMember, PreferenceLists, QuorumRequirement};

    use super::count_without_stale_copy;
    use crate::coordinator::locking::message::{Grant, KeyResponse};
    use crate::coordinator::locking::quorum::{Vote, count_votes};

    const NODES: [NodeNumber; 3] = [NodeNumber(1), NodeNumber(2), NodeNumber(3)];

    fn written_by(actor: Actor) -> Vec<u8> {
        let version = Version { dot: Dot::new(actor, Time(5)), payload: b"value", ..Version::default() };
        let draft = overwrite(&RecordView::default(), &Context::new(), Time::ZERO, version);
        draft.expect("a first write").to_record().into_bytes()
    }

    #[test]
    fn quarantined_executor_reads_its_own_writes_and_no_purged_value() {
        let [executor, leader, third] = NODES;
        let dc = DcIndex(0);
        let current = &NODES.map(|node| ListMember { node, dc });
        let lists = PreferenceLists { current, next: None, local: dc, client_dc: dc };
        let requirement = QuorumRequirement::new(ConsistencyLevel::Quorum, lists);
        let actor = Actor::new(executor, Incarnation(2));
        let promised = Ballot::after(None, Epoch(1), leader);
        let own = written_by(actor);
        let restored = written_by(Actor::new(executor, Incarnation(1)));
        for (copy, expected) in [(&own, &own[..]), (&restored, &[][..])] {
            let mut votes = NODES.map(|node| {
                let grant = match node == executor {
                    true => Grant::uncounted(copy),
                    false => Grant { promised, is_leader: node == leader, ..Grant::uncounted(&[]) },
                };
                Vote { node, response: KeyResponse::Granted(grant), disk_full: None }
            });
            let count =
                |votes: &[Vote<'_>]| count_votes(&requirement, requirement.set_of([leader, third]), executor, votes);
            assert!(count_without_stale_copy(actor, &mut votes[..2], count).is_err(), "its own grant has counted");
            let locked = count_without_stale_copy(actor, &mut votes, count).expect("locked");
            assert_eq!((&locked.holders[..], &*locked.record), (&[leader, third][..], expected));
        }
    }
}
