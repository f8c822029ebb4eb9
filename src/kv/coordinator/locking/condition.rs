//! The condition of an early commit: a replica agrees with a batch, and stores its entry, only if its own grants are the executor's.
//!
//! Invariant: a stored entry has been checked by a replica that had locked its keys. With the executor that is a majority, so a recovery
//! treats the entry like any other.

use annulus_base::types::{Epoch, Incarnation};
use annulus_model::causality::{Ballot, Dot, RecordView, Time, unless_purgeable};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::xxh3_128;

use crate::coordinator::cell_loader::CellLoader;
use crate::coordinator::locking::grant::DISK_WAIT;
use crate::coordinator::locking::message::{KeyRequest, LockRequest};
use crate::coordinator::locking::store::EarlyEntry;
use crate::coordinator::{FETCH_KEYS, Transactions};
use crate::grace::GRACE_MS;
use crate::planted::Bug;
use crate::replica::{Failure, LOOK_AHEAD, ReadResult, has_unconfirmed_field};

/// What a batch that has run on its executor's grants assumes of another replica.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Condition {
    /// The [`GrantHasher`]'s result for the keys of the request.
    pub(super) grants: u128,
    /// No dot of the batch is earlier.
    pub(super) begun: u64,
    /// The executor's process.
    pub(super) incarnation: Option<Incarnation>,
    /// Absent if the log needs an ordinary write afterwards.
    pub(super) entry: Option<EarlyEntry>,
}

/// Hashes what replicas have to agree on. It leaves out values, and whatever each replica changes by itself.
#[derive(Default)]
pub(super) struct GrantHasher(Vec<u8>);

impl GrantHasher {
    /// Adds a key whose replica has made the `promise`, and has the purge `floor`. A read that has found the key expired at `at_ms` must
    /// not be followed by a batch that has found it alive.
    pub(super) fn add(&mut self, promise: Option<Ballot>, floor: Time, record: &RecordView<'_>, at_ms: u64) {
        promise.map_or([0; 2], Ballot::to_words).into_iter().for_each(|word| self.0.extend(word.to_le_bytes()));
        if Bug::ConditionIgnoresRecords.is_planted() {
            return;
        }
        let record = unless_purgeable(record, floor);
        for version in record.versions() {
            let is_expired = version.is_expired(at_ms) || has_unconfirmed_field(&version, at_ms, GRACE_MS);
            self.add_dot(1 + u8::from(is_expired), version.dot);
        }
        record.entries().filter(|entry| entry.time > floor).for_each(|entry| self.add_dot(3, entry));
        self.0.push(0);
    }

    fn add_dot(&mut self, tag: u8, dot: Dot) {
        self.0.push(tag);
        self.0.extend(dot.actor.bits().to_le_bytes());
        self.0.extend(dot.time.0.to_le_bytes());
    }

    pub(super) fn finish(&self) -> u128 {
        xxh3_128(&self.0)
    }
}

/// Whether this node's grants can stand for themselves: no replica is in doubt, and its own disk is sound.
pub(super) fn is_sound(txns: &Transactions) -> bool {
    txns.cluster.counts_in_quorum()
        && txns.cluster.quarantine.if_active().is_none()
        && txns.replica.engine().check_space().is_ok()
        && txns.unreadable_collections().is_empty()
}

impl Condition {
    /// Returns whether this replica, which has just locked the keys of `request`, agrees. It has then appended the entry to its WAL.
    pub(super) async fn apply(
        &self,
        txns: &Transactions,
        request: &LockRequest<'_>,
        epoch: Epoch,
    ) -> Result<bool, Failure> {
        let agrees = is_sound(txns)
            && self.is_recent(txns, request)
            && txns.closed_until(&request.keys) < Time(self.begun)
            && hash_grants(txns, &request.keys).await? == Some(self.grants)
            && !txns.replica.has_flushed_after(epoch);
        match &self.entry {
            Some(entry) if agrees => Ok(txns.log_access(request.log, None).append(entry).await?),
            _ => Ok(agrees),
        }
    }

    /// Whether the executor still has its locks or its mark: a restored one has neither. The age also bounds how long ago a hash field
    /// can have expired.
    fn is_recent(&self, txns: &Transactions, request: &LockRequest<'_>) -> bool {
        let age_ms = txns.replica.clock().hlc_now().wall_ms().saturating_sub(Time(self.begun).wall_ms());
        let process = txns.cluster.members().last_inbound(request.sequence.ballot.node()).and_then(|it| it.incarnation);
        u128::from(age_ms) < txns.cluster.options().timeout.as_millis()
            && process.is_none_or(|process| Some(process) == self.incarnation)
    }
}

/// Returns `None` if a key is slow to read, or if its writers have to wait for a copy.
async fn hash_grants(txns: &Transactions, keys: &[KeyRequest<'_>]) -> Result<Option<u128>, Failure> {
    let replica = &txns.replica;
    let now_ms = replica.clock().txn_time().own_ms();
    let mut loader = CellLoader::new(&txns.io, &txns.cluster);
    let mut hasher = GrantHasher::default();
    let mut deadline = None;
    for (index, &KeyRequest { cell, .. }) in keys.iter().enumerate() {
        if index.is_multiple_of(LOOK_AHEAD) {
            replica.prefetch_cells(keys[index..].iter().map(|key| key.cell));
        }
        if replica.large().is_copy_outpaced(cell) {
            return Ok(None);
        }
        let partition = replica.partition_of_cell(cell);
        // Read before the record, so that no result of a lower ballot arrives unseen.
        let promise = replica.leadership().promised(partition);
        let floor = replica.gc().floor(partition);
        let add = &mut |record: &RecordView<'_>| hasher.add(promise, floor, record, now_ms);
        if loader.try_read(cell, add)? == ReadResult::Cold {
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + DISK_WAIT);
            let upcoming = || keys[index + 1..].iter().take(FETCH_KEYS).map(|key| key.cell.to_vec()).collect();
            let Ok(read) = Box::pin(timeout_at(deadline, loader.read(cell, &upcoming, add))).await else {
                return Ok(None);
            };
            read?;
        }
    }
    Ok(Some(hasher.finish()))
}

#[cfg(test)]
mod tests {
    use annulus_model::causality::{Actor, Ballot, Context, Dot, Record, RecordView, Time, Version, delete, overwrite};

    use super::GrantHasher;

    fn dot(time: u64) -> Dot {
        Dot::new(Actor::from_bits(time), Time(time))
    }

    fn written(old: &RecordView<'_>, time: u64) -> Record {
        let version = Version { dot: dot(time), payload: b"v", expiry: Some(100), ..Version::default() };
        overwrite(old, &Context::new(), Time::ZERO, version).expect("room").to_record()
    }

    fn hash(promise: u64, floor: u64, record: &RecordView<'_>, at_ms: u64) -> u128 {
        let mut hasher = GrantHasher::default();
        hasher.add(Ballot::from_words([2, promise]), Time(floor), record, at_ms);
        hasher.finish()
    }

    #[test]
    fn hash_depends_on_the_promise_the_versions_and_expiry() {
        let none = RecordView::default();
        let [first, second] = [5, 6].map(|time| written(&none, time));
        let usual = hash(3, 0, &first.view(), 50);
        assert_eq!(usual, hash(3, 0, &first.view(), 60));
        assert_ne!(usual, hash(4, 0, &first.view(), 50));
        assert_ne!(usual, hash(3, 0, &second.view(), 50));
        assert_ne!(usual, hash(3, 0, &first.view(), 101));
    }

    #[test]
    fn hash_ignores_what_a_replica_may_have_purged() {
        let none = RecordView::default();
        let first = written(&none, 5);
        let deleted = delete(&first.view(), &Context::new(), Time::ZERO, dot(6)).expect("room").to_record();
        assert_ne!(hash(3, 5, &deleted.view(), 50), hash(3, 5, &none, 50));
        assert_eq!(hash(3, 6, &deleted.view(), 50), hash(3, 6, &none, 50));
        assert_eq!(hash(3, 6, &written(&first.view(), 7).view(), 50), hash(3, 6, &written(&none, 7).view(), 50));
    }
}
