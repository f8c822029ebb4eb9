//! Confirms an expiry with the key's leader, which may have extended the TTL just before it ended.
//!
//! The leader runs an update that changes nothing. That replicates its result in flight, or else a delete marker. If only hash
//! fields have expired, it replicates the hash under a later dot.
//!
//! Invariant: a majority read reports a recent expiry only from a delete marker, or from a version that was written after it.

use std::collections::BTreeMap;
use std::pin::pin;

use annulus_base::types::{NodeNumber, ValueKind};
use annulus_model::causality::{Time, Version};
use annulus_model::collection::first_expiry;
use annulus_model::membership::ProtocolLevel;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::cluster::Cluster;
use crate::coordinator::leader::{LeaderRequest, NOOP_UPDATE, OwnedKey};
use crate::coordinator::replicated::quorum_read::{CellRead, QuorumResult};
use crate::coordinator::replicated::segment::BatchSegment;
use crate::coordinator::replicated::{RETRY_PAUSE, SegmentRun};
use crate::coordinator::{Batch, ConsistencyLevels, Coordinator};
use crate::grace::GRACE_MS;
use crate::replica::{Action, Failure, Operation, Params, Reach, has_unconfirmed_expiry, shows_unconfirmed_field};

impl SegmentRun<'_> {
    /// Returns the keys that the reads may not report as expired yet.
    ///
    /// `latest` keeps the time of the first round that had any. At a later time, each round could find further ones.
    pub(super) fn unconfirmed_expiries(
        &self,
        segment: &mut BatchSegment<'_>,
        latest: &mut Option<Time>,
    ) -> Vec<OwnedKey> {
        let mut keys = Vec::new();
        for read in segment.reads.iter_mut().filter(|read| read.confirms_expiry) {
            read.expiry_time = latest.map_or(read.expiry_time, |latest| latest.min(read.expiry_time));
            if self.is_unconfirmed(read) {
                keys.push((read.database, self.batch.operand(read.key, self.input).to_vec()));
            }
        }
        if !keys.is_empty() && latest.is_none() {
            *latest = segment.reads.iter().map(|read| read.expiry_time).max();
        }
        keys
    }

    pub(super) fn is_unconfirmed(&self, read: &CellRead) -> bool {
        let Some(Ok(QuorumResult::Record(record, time))) = read.has_ended().then(|| read.result()) else {
            return false;
        };
        let Some(version) = record.view().greatest() else { return false };
        let now_ms = self.coordinator.replica.clock().expiry_time_at(self.batch.now(), time).own_ms();
        if version.is_expired(now_ms) {
            return has_unconfirmed_expiry(&version, now_ms, GRACE_MS);
        }
        let is_due =
            version.kind == ValueKind::Hash && first_expiry(version.payload).is_some_and(|first| first <= now_ms);
        is_due && self.leaders_confirm_fields() && self.shows_unconfirmed_field(read, &version, now_ms)
    }

    /// Whether an operation of the batch on the key of `read` asks for a field that has just expired. A confirmation aborts a WATCH.
    #[cold]
    fn shows_unconfirmed_field(&self, read: &CellRead, version: &Version<'_>, now_ms: u64) -> bool {
        let key = self.batch.operand(read.key, self.input);
        let mut operations = (self.batch.done()..self.batch.len()).filter_map(|index| self.batch.cell(index));
        operations.any(|Operation { database, key: other, action }| {
            let operand = self.batch.operand(action.params().operand, self.input);
            database == read.database
                && !action.is_write()
                && self.batch.operand(other, self.input) == key
                && shows_unconfirmed_field(version, &action, operand, now_ms)
        })
    }

    pub(super) fn leaders_confirm_fields(&self) -> bool {
        self.cluster.level() >= ProtocolLevel::CONFIRMED_FIELDS
    }

    /// Returns the time until which leaders are asked, unless it has passed. The first call sets `until`, and leaves time for a last
    /// read round, which answers the other reads.
    pub(super) fn confirmation_deadline(&self, until: &mut Option<Instant>) -> Option<Instant> {
        let now = Instant::now();
        let until = *until.get_or_insert(now + self.deadline().saturating_duration_since(now) * 3 / 4);
        (now < until).then_some(until)
    }

    #[cold]
    pub(super) fn fail_unconfirmed(&self, segment: &mut BatchSegment<'_>) {
        for read in segment.reads.iter_mut().filter(|read| read.confirms_expiry && self.is_unconfirmed(read)) {
            read.reject(Failure::TimedOut(
                "the key's leader could not confirm that the key or one of its fields has expired".into(),
            ));
        }
    }

    /// Asks the leaders of `keys` in parallel. The next read round shows whether they have succeeded.
    pub(super) async fn confirm_expiries(&self, keys: Vec<OwnedKey>, until: Instant) {
        let mut by_leader: BTreeMap<_, Vec<OwnedKey>> = BTreeMap::new();
        for key in keys {
            by_leader.entry(self.leader_of(&key)).or_default().push(key);
        }
        join_all(by_leader.into_iter().map(|(leader, keys)| self.confirm_with(leader, keys, until))).await;
    }

    fn leader_of(&self, key: &OwnedKey) -> Option<NodeNumber> {
        self.coordinator.leader_candidates(key.0, &key.1).first().copied()
    }

    async fn confirm_with(&self, leader: Option<NodeNumber>, keys: Vec<OwnedKey>, until: Instant) {
        let SegmentRun { coordinator, cluster, .. } = *self;
        let mut confirming = pin!(async {
            let is_confirmed = match leader {
                Some(node) if node == cluster.me() => coordinator.confirm_expiries(cluster, &keys).await.is_ok(),
                Some(node) => {
                    let request = LeaderRequest::ConfirmExpiries(keys.clone());
                    let limit = cluster.options().timeout;
                    coordinator.roles().leader.call_with_timeout(node, limit, &request).await.is_some()
                }
                None => false,
            };
            // A reproposal costs more, but any replica can run it.
            if !is_confirmed && let Err(failure) = coordinator.repropose(cluster, keys.clone()).await {
                tracing::debug!(%failure, "cannot confirm now that keys have expired");
                sleep(RETRY_PAUSE).await;
            }
        });
        // A leader that hangs is replaced long before its request times out.
        let is_leader = || keys.first().is_some_and(|key| self.leader_of(key) == leader);
        while timeout(RETRY_PAUSE, &mut confirming).await.is_err() && is_leader() && Instant::now() < until {}
    }
}

impl Coordinator {
    /// As the leader of `keys`, has a majority store whether they have expired.
    pub(in crate::coordinator) async fn confirm_expiries(
        &self,
        cluster: &Cluster,
        keys: &[OwnedKey],
    ) -> Result<(), Failure> {
        let keys = keys.iter().map(|(database, key)| (*database, &key[..]));
        let noop = Action::Change(NOOP_UPDATE, Params { kind: None, reach: Reach::Nothing, ..Params::default() });
        let mut batch = Batch::for_keys(self.replica.clock().now(), ConsistencyLevels::default(), keys, noop);
        self.run_reproposal(cluster, &mut batch).await
    }
}
