//! Commands on large collections, which wait here if a replica that they need is behind (`coordinator/large_transfer.rs`).
//!
//! Reads are answered from the local replica. Under concurrent writes, that rarely has exactly the version that the
//! majority read found.
//!
//! ```text
//! same version    the answer is valid
//! later version   the answer is kept and the replicas are read again; it is valid if a majority has caught up by then
//! ```
//!
//! Invariant: an answer comes from a version between two that a majority stored during the read, all three computed under
//! one ballot from one base. Such versions derive from each other, so it was the value at some moment in between.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_env::yield_to_ready;
use annulus_model::causality::{Dot, RecordView};
use annulus_model::quorum::LiveDot;
use annulus_storage::Fetched;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::coordinator::batch::OnTransfer;
use crate::coordinator::catch_up::catch_up_as_leader;
use crate::coordinator::large_transfer::WriteBlocking;
use crate::coordinator::leader::OwnedKey;
use crate::coordinator::replicated::quorum_read::CellRead;
use crate::coordinator::replicated::segment::{BatchSegment, LocalOp, OpPlan};
use crate::coordinator::replicated::{CurrentOp, SegmentRun};
use crate::replica::{Action, Applied, Failure, Outcome, ReadResult, Replica, Repropose, Retry, has_delta};
use crate::thresholds::Threshold;

const IN_TRANSFER: &str =
    "the collection is being copied to a replica that has missed changes; the command was not executed";

const SEARCH_STALLED: &str = "the search of the list has made no progress; the command was not executed";

/// Fetches per key after which a batch gives up: the version that it needs keeps changing.
const MAX_FETCHES: usize = 3;

/// Pause between two checks whether a copy has made progress.
const THROTTLE_PAUSE: Duration = Duration::from_millis(2);

/// How often the progress of a list scan is checked.
const SCAN_POLL: Duration = Duration::from_millis(50);

/// A read may go through this many times the bytes that it has reserved, or that need no reservation. If that is too few, it
/// reserves as much, so the reservations also bound the time for which a crowd of reads occupies the reactors.
const READ_LIMIT_FACTOR: usize = 4;

/// Which replica an update has to wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LaggingReplica {
    /// The leader is behind; the given node has the elements of this version.
    Leader(NodeNumber, Dot),
    /// A follower is behind.
    Follower,
}

/// An answer from a version that no majority was known to store.
pub(super) struct TentativeRead {
    /// The index of the operation.
    index: usize,
    version: LiveDot,
    outcome: Result<Outcome, Failure>,
}

/// Whether `later` is `earlier`, or was computed from it step by step.
fn descends_from(later: Option<LiveDot>, earlier: Option<LiveDot>) -> bool {
    later.zip(earlier).is_some_and(|(later, earlier)| {
        let has_same_source = later.source.is_some() && later.source == earlier.source;
        has_same_source && later.dot.time >= earlier.dot.time
    })
}

impl<'a> SegmentRun<'a> {
    /// Whether [`SegmentRun::await_transfers`] can have anything to do.
    pub(super) fn may_need_transfer(&self, segment: &BatchSegment<'_>) -> bool {
        self.batch.repropose != Repropose::IfNeeded
            || self.cluster.transfers().has_repairs()
            || segment.has_updates && self.coordinator.replica.large_store().sources.has_any()
            || segment.reads.iter().any(|read| !read.headers.is_empty())
    }

    /// Returns the part of `segment` that needs no transfer. If there is none, waits for the transfer and returns
    /// `None`; the replicas then have to be read again.
    pub(super) async fn await_transfers(&mut self, mut segment: BatchSegment<'a>) -> Option<BatchSegment<'a>> {
        let mode = if self.batch.is_recovery { OnTransfer::Fetch } else { self.batch.on_transfer };
        for place in 0..segment.plans.len() {
            let Ok(OpPlan::Local(LocalOp { read: Some(index), .. })) = segment.plans[place] else { continue };
            let read = &mut segment.reads[index];
            let key = (read.database, self.batch.operand(read.key, self.input).to_vec());
            if read.ballot.is_some() && self.batch.repropose == Repropose::IfNeeded {
                self.await_copies(&key).await;
            }
            let Some(lagging) = self.lagging_replica(read, &key, mode).await else { continue };
            let failure = match (mode, lagging) {
                _ if read.ballot.is_none() => {
                    // A node that does not coordinate the key answers from the header, or passes the command on.
                    read.has_missing_elements = self.coordinator.coordinates_key(key.0, &key.1);
                    continue;
                }
                (OnTransfer::Skip, _) => {
                    segment.plans[place] = Err(Failure::Retry(Retry::Transfer));
                    continue;
                }
                (OnTransfer::Fetch, LaggingReplica::Follower) => continue,
                _ if place > 0 => {
                    segment.plans.truncate(place);
                    break;
                }
                (OnTransfer::Reroute, _) => Failure::NotFirst,
                (OnTransfer::Wait | OnTransfer::Fetch, _) => {
                    let terms = segment.terms;
                    drop(segment);
                    let failure = self.transfer(key, lagging, mode).await.err()?;
                    segment = BatchSegment::new(self.cluster, self.cluster.view(), terms);
                    failure
                }
            };
            segment.plans = vec![Err(failure)];
            break;
        }
        Some(segment)
    }

    /// Delays a write of `key` while a copy of its collection cannot keep up, but never until the write would time out.
    async fn await_copies(&self, key: &OwnedKey) {
        let replica = &self.coordinator.replica;
        let until = self.begun + self.cluster.max_wait_for_copy();
        if !replica.large_store().sources.has_any() {
            return;
        }
        let cell = Replica::cell(key.0, &key.1);
        while Instant::now() < until && replica.large().is_copy_outpaced(&cell) {
            sleep(THROTTLE_PAUSE).await;
        }
    }

    /// Which replica has to get the elements of `key` before `read` can be acted on.
    async fn lagging_replica(&self, read: &CellRead, key: &OwnedKey, mode: OnTransfer) -> Option<LaggingReplica> {
        let merged = read.merged()?;
        if read.result().is_err() {
            return None;
        }
        let found = merged.view();
        if !has_delta(&found) {
            return None;
        }
        if !read.headers.is_empty()
            && let Ok(Some(missing)) = self
                .coordinator
                .missing_locally(self.cluster, &Replica::cell(key.0, &key.1), &found, mode == OnTransfer::Fetch)
                .await
            && let Some((_, node)) = read.headers.iter().find(|(dot, _)| *dot == missing)
        {
            return Some(LaggingReplica::Leader(*node, missing));
        }
        // The first refusal is usually due to the ballot, which a reproposal alone fixes.
        let is_refused = self.batch.refusals > 1 && !self.has_repaired;
        let waits = mode == OnTransfer::Skip || is_refused || self.cluster.transfers().blocks_writes(key);
        (waits && read.ballot.is_some()).then_some(LaggingReplica::Follower)
    }

    /// Fetches the collection at `key`, or waits for its repair.
    async fn transfer(&mut self, key: OwnedKey, lagging: LaggingReplica, mode: OnTransfer) -> Result<(), Failure> {
        if let (OnTransfer::Fetch, LaggingReplica::Leader(node, wanted)) = (mode, lagging) {
            if self.collections.iter().filter(|(fetched, _)| *fetched == key).count() >= MAX_FETCHES {
                return Err(Failure::not_executed(IN_TRANSFER));
            }
            let permit = match self.collections.first() {
                Some((_, permit)) => Arc::clone(permit),
                None => self.cluster.transfers().leader_permit(self.batch.is_recovery).await,
            };
            catch_up_as_leader(self.coordinator, self.cluster, &key, node, wanted).await?;
            self.collections.push((key, permit));
            // No client's deadline applies to this batch.
            (self.begun, self.begun_ms) = (Instant::now(), self.coordinator.replica.clock().system_time_ms());
            return Ok(());
        }
        let is_follower = lagging == LaggingReplica::Follower;
        let blocks = match self.batch.refusals {
            2 if is_follower => WriteBlocking::UntilMajority,
            // Refused again: the level requires more than a majority, or a replica of that majority has failed.
            3.. if is_follower => WriteBlocking::UntilDone,
            _ => WriteBlocking::Never,
        };
        let repair = self.cluster.repair(key, blocks);
        let stage = match lagging {
            LaggingReplica::Follower => repair.writable(),
            // The leader's steps have failed, and the next repair cannot start before this one ends.
            LaggingReplica::Leader(..) if repair.leader.is_cancelled() => &repair.done,
            LaggingReplica::Leader(..) => &repair.leader,
        };
        self.has_repaired |= is_follower;
        if timeout_at(self.deadline(), stage.cancelled()).await.is_err() || self.is_past_deadline() {
            return Err(Failure::not_executed(IN_TRANSFER));
        }
        Ok(())
    }

    /// Fetches the `cold` chunks, with which a list scan begins, for as long as the scans make progress.
    pub(super) async fn await_list_scan(&mut self, cold: Vec<Vec<u8>>) -> Result<Vec<Fetched>, Failure> {
        // The segment's earlier writes would wait for the scan, and time out.
        if self.stops_at_lock {
            return Err(Failure::Locked);
        }
        let coordinator = self.coordinator;
        let mut scanned = coordinator.replica.large_store().scanned_list_chunks();
        let mut fetch = pin!(coordinator.io.fetch_first(cold));
        loop {
            let fetched = timeout(SCAN_POLL, &mut fetch).await;
            if Instant::now() >= self.own_progress.unwrap_or(self.begun) + self.cluster.options().timeout {
                return Err(Failure::not_executed(SEARCH_STALLED));
            }
            let before = std::mem::replace(&mut scanned, coordinator.replica.large_store().scanned_list_chunks());
            if scanned > before {
                self.record_own_progress();
            }
            if let Ok(fetched) = fetched {
                return fetched;
            }
        }
    }

    /// Reserves memory for elements of `bytes` before they are read. Without any the segment ends, as it does at a lock, and
    /// the operation waits outside its timeout.
    fn reserve_elements(&mut self, bytes: usize) -> Result<(), Failure> {
        if !self.batch.uses_client_memory || self.batch.reserve_values(self.coordinator.client_memory(), bytes) {
            return Ok(());
        }
        if !self.stops_at_lock {
            self.batch.set_missing_values(Some(bytes));
            self.stops_at_lock = true;
        }
        Err(Failure::Locked)
    }

    /// Answers a read from the chunks, given the `merged` record of a majority. Returns [`Failure::Moved`] if the replicas
    /// have to be read again, and [`Failure::NotFirst`] if another node has to answer.
    pub(super) async fn read_large(
        &mut self,
        turn: CurrentOp,
        merged: &RecordView<'_>,
        confirms_expiry: bool,
    ) -> Result<Outcome, Failure> {
        if self.needs_remote_string(&turn, merged) {
            return self.read_remote_string(turn, merged).await;
        }
        if let Some(outcome) =
            self.take_confirmed_read(turn.index, merged.greatest().as_ref().map(LiveDot::from_version))
        {
            return outcome;
        }
        let outcome = self.read_chunks(turn, merged, confirms_expiry && self.leaders_confirm_fields()).await;
        if !matches!(outcome, Err(Failure::Retry(Retry::Confirm))) {
            return outcome;
        }
        let key = (turn.operation.database, self.batch.operand(turn.operation.key, self.input).to_vec());
        Box::pin(self.confirm_expiries(vec![key], self.deadline())).await;
        Err(Failure::Moved)
    }

    async fn read_chunks(
        &mut self,
        turn: CurrentOp,
        merged: &RecordView<'_>,
        confirms_fields: bool,
    ) -> Result<Outcome, Failure> {
        let replica = &self.coordinator.replica;
        let held = merged.greatest().as_ref().map(LiveDot::from_version);
        let reads_siblings = matches!(turn.operation.action, Action::Versions);
        let cell = Replica::cell(turn.operation.database, self.batch.operand(turn.operation.key, self.input));
        let mut least_bytes = 0;
        while !self.is_past_deadline() {
            let mut own = None;
            let mut expected_bytes = 0;
            let operand = self.batch.operand(turn.operation.action.params().operand, self.input);
            let visit = &mut |record: &RecordView<'_>| {
                expected_bytes = record.greatest().map_or(0, |it| turn.operation.action.expected_bytes(operand, &it));
                let is_complete = !reads_siblings || merged.values().all(|version| record.covers(version.dot));
                own = if is_complete { record.greatest().as_ref().map(LiveDot::from_version) } else { None };
            };
            if matches!(replica.read_record(&cell, &self.batch.fetched, visit)?, ReadResult::Cold) {
                self.fetch_cold_from(turn.index).await?;
                continue;
            }
            let reserved_bytes = self.batch.reserved_value_bytes();
            self.reserve_elements(expected_bytes.max(least_bytes))?;
            if self.batch.reserved_value_bytes() > reserved_bytes {
                // The other reads that are ready find this reservation, and wait outside their timeouts if there is no room.
                yield_to_ready().await;
                continue;
            }
            let dot = own.map(|own| own.dot);
            let kept = self.batch.arena_bytes();
            let is_held = dot == held.map(|held| held.dot);
            if !is_held && !descends_from(own, held) {
                return Err(self.outdated_error(turn.local.partition));
            }
            let limit = READ_LIMIT_FACTOR * reserved_bytes.max(Threshold::FreeReadBytes.get());
            self.batch.begin_limited_read(limit);
            let work = self.batch.workspace(self.input);
            let applied = replica.large().apply_at_version(&turn.operation, &cell, dot, confirms_fields, work);
            let is_long = matches!(&applied, Some(Applied::Failed { failure, .. }) if failure.is_long());
            if self.batch.end_limited_read(is_long) {
                least_bytes = limit;
                continue;
            }
            let now_ms = replica.clock().expiry_time(self.batch.now()).own_ms();
            let has_expired = !reads_siblings && own.is_some_and(|own| own.is_expired(now_ms));
            match if has_expired { None } else { applied } {
                Some(Applied::Done { outcome, position }) => {
                    self.batch.raise_position(position);
                    return self.answer_if_held(turn.index, Ok(outcome), own, is_held);
                }
                Some(Applied::Failed { failure, position }) => {
                    self.batch.raise_position(position);
                    // A long read has left a snapshot of this version.
                    return self.answer_if_held(turn.index, Err(failure), if is_long { own } else { None }, is_held);
                }
                Some(Applied::Cold | Applied::Busy) => self.fetch_cold_from(turn.index).await?,
                // Another reactor has written meanwhile, or the key has expired since the read round.
                None => {
                    self.batch.truncate_arena(kept);
                    return Err(Failure::Moved);
                }
            }
        }
        Err(self.deadline_error())
    }

    /// Takes the tentative outcome of operation `index`, if `held`, which a majority stores, descends from its version.
    fn take_confirmed_read(&mut self, index: usize, held: Option<LiveDot>) -> Option<Result<Outcome, Failure>> {
        let tentative = self.tentative_read.take()?;
        (tentative.index == index && descends_from(held, Some(tentative.version))).then_some(tentative.outcome)
    }

    /// The error of a read whose version this node lacks. Reading again helps only if its own replica is catching up.
    fn outdated_error(&self, partition: PartitionId) -> Failure {
        let is_replica = self.cluster.coordinates(self.cluster.view().placement(partition));
        if is_replica { Failure::Moved } else { Failure::NotFirst }
    }

    /// Returns `outcome` if a majority stores the version that was read. Otherwise keeps it until the replicas are read again.
    fn answer_if_held(
        &mut self,
        index: usize,
        outcome: Result<Outcome, Failure>,
        version: Option<LiveDot>,
        is_held: bool,
    ) -> Result<Outcome, Failure> {
        if is_held {
            return outcome;
        }
        self.tentative_read = version.map(|version| TentativeRead { index, version, outcome });
        Err(Failure::Moved)
    }
}

#[cfg(test)]
mod tests {
    use annulus_model::causality::{Actor, Ballot, Derivation, Dot, Time};
    use annulus_model::quorum::LiveDot;

    use super::descends_from;

    #[test]
    fn descent_requires_same_ballot_and_base() {
        let dot = |actor, time| Dot::new(Actor::from_bits(actor), Time(time));
        let source = Derivation { base: dot(1, 1), ballot: Ballot::from_words([1, 1]).expect("of an epoch") };
        let version = |dot, source| Some(LiveDot { dot, expiry: None, source });
        let earlier = version(dot(2, 5), Some(source));
        assert!(descends_from(earlier, earlier) && descends_from(version(dot(2, 6), Some(source)), earlier));
        let other_base = Derivation { base: dot(1, 2), ..source };
        for (later, source) in [(dot(2, 4), source), (dot(2, 6), other_base)] {
            assert!(!descends_from(version(later, Some(source)), earlier), "{later:?} {source:?}");
        }
        assert!(!descends_from(version(dot(2, 6), None), version(dot(2, 5), None)) && !descends_from(None, None));
    }
}
