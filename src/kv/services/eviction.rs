//! Cache mode: keeps the live data of each node within a limit by deleting keys.
//!
//! ```text
//! 1  sample   a node over the limit compares its size with the other replicas, and samples its keys
//! 2  rank     it asks all members when and how often their clients used them, and picks the least useful
//! 3  delete   each key's leader deletes it with an ordinary update, unless it has been written since the sample
//! ```
//!
//! All replicas of a key usually exceed the limit together, so each asks only for its share of the excess. A key that
//! several of them pick is still evicted, and counted, once.
//!
//! Invariant: a partition counts for no more than the size that a majority of its replicas reach.
//! *Breaks otherwise:* a node returns with keys that the others have evicted, and makes room for them by evicting more.
//! Invariant: writers wait only while eviction makes progress.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, NodeNumber, PartitionId};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::coordinator::{Batch, Cluster, Coordinator, ExecMode, Rpc};
use crate::replica::{
    Action, Answer, CacheLimit, Current, Draft, Effect, EvictionOrder, Failure, FeedItem, Inputs, KeyAccess, Outcome,
    Params, Reach, Replica, Reported, Sample, SampleCursors, SampledKey, WriteTrace, access_hash,
};
use crate::wire::{PeerMessage, topic};

const ACCESSES: Rpc<Request, Vec<Option<KeyAccess>>> = Rpc::new(topic::EVICTION);
const EVICT: Rpc<Request, usize> = Rpc::new(topic::EVICTION);
const SIZES: Rpc<Request, Vec<(PartitionId, u64)>> = Rpc::new(topic::EVICTION);

/// The name of the keyspace event of an evicted key.
pub const EVICTED_EVENT: &[u8] = b"evicted";

/// How often the size of the data is compared with the limit.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The pause after a failure, or when nothing can be evicted.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Eviction aims this fraction of the limit below it, so that it works in batches.
const HEADROOM_DIVISOR: u64 = 100;
/// In a cluster, a round evicts at most this fraction of the data. If it is delayed, the others evict its share too.
const ROUND_DIVISOR: u64 = 50;
/// Writers wait once the data has grown by this fraction of the limit, and at least [`MIN_SLACK_BYTES`], beyond it.
const SLACK_DIVISOR: u64 = 20;
const MIN_SLACK_BYTES: u64 = 256 << 10;
/// The number of sampled keys for each evicted one, and that number while writers wait.
const SAMPLES_PER_VICTIM: usize = 10;
const SAMPLES_PER_VICTIM_WHEN_BEHIND: usize = 4;
const MIN_SAMPLE_KEYS: usize = 128;
const MAX_SAMPLE_KEYS: usize = 4096;
/// The most keys that a leader deletes in one batch.
const BATCH_KEYS: usize = 512;

/// The answers of [`evict_if_unchanged`].
const KEPT: Answer = Answer::Integer(0);
const EVICTED: Answer = Answer::Integer(1);
const EXPIRED: Answer = Answer::Integer(2);

#[derive(Serialize, Deserialize)]
enum Request {
    /// Report the [`KeyAccess`], if any, of the key with each of these hashes. Idle times are relative to the sample's
    /// time, or a slow answer would make keys that were just read look older than keys that were written long ago.
    Accesses { hashes: Vec<u64>, at_ms: u64 },
    /// Delete these keys, which you lead. The answer is the number of those that no longer need eviction.
    Evict(Vec<Victim>),
    /// Report the live bytes of each partition that you store.
    Sizes,
}

/// A key to delete.
#[derive(Clone, Serialize, Deserialize)]
struct Victim {
    database: Database,
    key: Vec<u8>,
    /// The time of the version that was sampled.
    written: u64,
    is_expired: bool,
}

/// What one round achieved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Made,
    None,
    NoCandidates,
    /// Only this replica has the excess, so repair will remove it or the others will soon have it too.
    Unconfirmed,
}

/// The state that lasts from one round to the next.
struct Rounds {
    cursors: Arc<Mutex<SampleCursors>>,
    /// The mean size of the keys in the last sample.
    key_bytes: u64,
}

/// This node's part in eviction.
#[derive(Clone, Copy)]
pub struct Evictor<'a> {
    coordinator: &'a Coordinator,
    replica: &'a Arc<Replica>,
}

impl<'a> Evictor<'a> {
    /// Evicts through `coordinator`.
    #[must_use]
    pub fn new(coordinator: &'a Coordinator) -> Self {
        Evictor { coordinator, replica: coordinator.replica() }
    }

    /// Measures and evicts whenever there is a limit, but evicts nothing while clients are paused. Never returns.
    pub async fn run(self, is_paused: &(dyn Fn() -> bool + Sync)) {
        let is_stuck = AtomicBool::new(false);
        tokio::join!(self.watch_size(&is_stuck), self.measure_existing(), self.evict_excess(&is_stuck, is_paused));
    }

    /// Decides whether writers have to wait. Data that is far above the limit, as after the limit was lowered, only
    /// must not grow.
    async fn watch_size(self, is_stuck: &AtomicBool) {
        let eviction = self.replica.eviction();
        let mut ceiling = u64::MAX;
        let mut last_limit = None;
        loop {
            let Some(limit) = eviction.limit() else {
                eviction.set_ceiling(None);
                eviction.wait_for_limit().await;
                continue;
            };
            let bytes = self.replica.data_bytes();
            let is_enforced = limit.is_agreed && !eviction.stats().is_measuring && !is_stuck.load(Ordering::Relaxed);
            if last_limit.replace(limit) != Some(limit) || !is_enforced {
                ceiling = u64::MAX;
            }
            let slack = (limit.max_bytes / SLACK_DIVISOR).max(MIN_SLACK_BYTES);
            ceiling = ceiling.min(bytes.max(limit.max_bytes).saturating_add(slack));
            eviction.set_behind(bytes > ceiling);
            eviction.set_ceiling(is_enforced.then_some(ceiling));
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Measures the data that was stored before cache mode began, using at most half of one thread.
    async fn measure_existing(self) {
        let eviction = self.replica.eviction();
        loop {
            eviction.wait_for_limit().await;
            let replica = Arc::clone(self.replica);
            let begun = Instant::now();
            if eviction.stats().is_measuring
                && let Err(failure) = self.coordinator.io().on_pool(move || replica.measure_data()).await
            {
                tracing::debug!(%failure, "cannot measure the stored data now");
                sleep(RETRY_PAUSE).await;
            }
            sleep(begun.elapsed().max(CHECK_INTERVAL)).await;
        }
    }

    async fn evict_excess(self, is_stuck: &AtomicBool, is_paused: &(dyn Fn() -> bool + Sync)) {
        let eviction = self.replica.eviction();
        let mut rounds = Rounds { cursors: Arc::default(), key_bytes: u64::MAX };
        let mut bytes = 0;
        loop {
            let limit = eviction.wait_for_limit().await;
            let has_excess = limit.is_agreed && bytes > limit.max_bytes;
            if !has_excess || self.replica.has_flushed_data() || is_paused() {
                is_stuck.store(has_excess, Ordering::Relaxed);
                eviction.set_no_candidates(false);
                sleep(CHECK_INTERVAL).await;
                bytes = eviction.stats().data_bytes;
                continue;
            }
            let progress = self.run_round(limit, &mut rounds, is_paused).await.unwrap_or_else(|failure| {
                tracing::debug!(%failure, "cannot evict keys now");
                Progress::None
            });
            is_stuck.store(progress != Progress::Made, Ordering::Relaxed);
            eviction.set_no_candidates(progress == Progress::NoCandidates);
            match progress {
                Progress::Made => {}
                Progress::Unconfirmed => sleep(CHECK_INTERVAL).await,
                Progress::None | Progress::NoCandidates => sleep(RETRY_PAUSE).await,
            }
            bytes = self.replica.data_bytes();
        }
    }

    /// Evicts some of this node's share of the excess.
    async fn run_round(
        self,
        limit: CacheLimit,
        rounds: &mut Rounds,
        is_paused: &(dyn Fn() -> bool + Sync),
    ) -> Result<Progress, Failure> {
        let per_victim = match limit.order {
            EvictionOrder::Random => 1,
            _ if self.replica.eviction().is_behind() => SAMPLES_PER_VICTIM_WHEN_BEHIND,
            _ => SAMPLES_PER_VICTIM,
        };
        let unconfirmed = self.unconfirmed_bytes().await;
        let share = self.share_of_excess(limit, unconfirmed);
        if share == 0 && unconfirmed > 0 {
            return Ok(Progress::Unconfirmed);
        }
        let count = (share / rounds.key_bytes).min(MAX_SAMPLE_KEYS as u64) as usize * per_victim;
        let count = count.clamp(MIN_SAMPLE_KEYS, MAX_SAMPLE_KEYS);
        let replica = Arc::clone(self.replica);
        let cursors = Arc::clone(&rounds.cursors);
        let sample = self
            .coordinator
            .io()
            .on_pool(move || Ok(replica.sample(&mut cursors.lock(), count, limit.is_volatile)))
            .await?;
        if sample.keys.is_empty() {
            return Ok(if sample.candidates == 0 { Progress::NoCandidates } else { Progress::None });
        }
        rounds.key_bytes = sample.keys.iter().map(|key| key.bytes).sum::<u64>().div_ceil(sample.keys.len() as u64);
        let max_victims = sample.keys.len().div_ceil(per_victim);
        let ranked = self.rank(sample, limit.order).await;
        // The other replicas have gone on evicting meanwhile, so the share from before the sample would be too large.
        let victims = pick_victims(ranked, self.share_of_excess(limit, unconfirmed), max_victims);
        if is_paused() {
            return Ok(Progress::None);
        }
        Ok(if victims.is_empty() || self.evict_at_leaders(victims).await > 0 { Progress::Made } else { Progress::None })
    }

    /// The number of bytes that this node should evict now. `unconfirmed` of its bytes do not count.
    fn share_of_excess(self, limit: CacheLimit, unconfirmed: u64) -> u64 {
        let bytes = self.replica.data_bytes().saturating_sub(unconfirmed);
        let excess = bytes.saturating_sub(limit.max_bytes - limit.max_bytes / HEADROOM_DIVISOR);
        match self.coordinator.cluster().map_or(1, |cluster| cluster.view().placement(PartitionId(0)).replicas.len()) {
            0 | 1 => excess,
            replicas => excess.div_ceil(replicas as u64).min(bytes.div_ceil(ROUND_DIVISOR)),
        }
    }

    /// The bytes by which this node's partitions exceed the size that a majority of their replicas reach. It may have
    /// missed deletes.
    async fn unconfirmed_bytes(self) -> u64 {
        let Some(cluster) = self.coordinator.cluster() else { return 0 };
        let view = cluster.view();
        let sizes = self.replica.partition_bytes();
        let replicas: BTreeSet<_> =
            sizes.iter().flat_map(|(partition, _)| view.placement(*partition).nodes()).collect();
        let peers: Vec<_> = cluster.responsive_peers().into_iter().filter(|peer| replicas.contains(peer)).collect();
        let mut reported: BTreeMap<PartitionId, Vec<u64>> = BTreeMap::new();
        let mut calls = SIZES.ask(cluster, &peers, &Request::Sizes);
        while let Some((_, answer)) = calls.next().await {
            for (partition, bytes) in answer {
                reported.entry(partition).or_default().push(bytes);
            }
        }
        let unconfirmed = |(partition, own): (PartitionId, u64)| {
            let others = reported.remove(&partition).unwrap_or_default();
            own - confirmed_size(own, others, view.placement(partition).replicas.len())
        };
        sizes.into_iter().map(unconfirmed).sum()
    }

    /// Sorts the sampled keys, with the first to evict at the front. Expired keys precede all others.
    async fn rank(self, Sample { keys, at_ms, .. }: Sample, order: EvictionOrder) -> Vec<SampledKey> {
        let unused = |key: &SampledKey| (0, at_ms.saturating_sub(key.written.wall_ms()));
        let mut uses: Vec<(u64, u64)> = keys.iter().map(unused).collect();
        if matches!(order, EvictionOrder::Lru | EvictionOrder::Lfu) {
            let hashes = keys.iter().map(|key| access_hash(key.database, &key.key)).collect();
            self.collect_accesses(hashes, at_ms, &mut uses).await;
        }
        let mut ranked: Vec<_> = keys.into_iter().zip(uses).collect();
        ranked.sort_by_cached_key(|(key, (count, idle_ms))| {
            let (first, idle_ms) = match order {
                EvictionOrder::Lru => (0, *idle_ms),
                EvictionOrder::Lfu => (*count, *idle_ms),
                EvictionOrder::Ttl => (key.expiry.unwrap_or(u64::MAX), 0),
                EvictionOrder::Random => (self.replica.next_random(), 0),
            };
            (!key.is_expired, first, Reverse(idle_ms))
        });
        ranked.into_iter().map(|(key, _)| key).collect()
    }

    /// Adds what each member knows to the count and idle time of each key. A client may have used it through any node.
    async fn collect_accesses(self, hashes: Vec<u64>, at_ms: u64, uses: &mut [(u64, u64)]) {
        let mut add = |accesses: Vec<Option<KeyAccess>>| {
            for ((count, idle_ms), access) in uses.iter_mut().zip(accesses) {
                *count += access.map_or(0, |access| u64::from(access.count));
                *idle_ms = access.map_or(*idle_ms, |access| access.idle_ms.min(*idle_ms));
            }
        };
        add(self.local_accesses(&hashes, at_ms));
        let Some(cluster) = self.coordinator.cluster() else { return };
        let mut calls = ACCESSES.ask(cluster, &cluster.responsive_peers(), &Request::Accesses { hashes, at_ms });
        while let Some((_, answer)) = calls.next().await {
            add(answer);
        }
    }

    fn local_accesses(self, hashes: &[u64], at_ms: u64) -> Vec<Option<KeyAccess>> {
        hashes.iter().map(|hash| self.replica.eviction().access(*hash, at_ms)).collect()
    }

    async fn evict_at_leaders(self, victims: Vec<Victim>) -> usize {
        let mut by_leader: BTreeMap<Option<NodeNumber>, Vec<Victim>> = BTreeMap::new();
        for victim in victims {
            let leader = self.coordinator.leader_candidates(victim.database, &victim.key).first().copied();
            by_leader.entry(leader).or_default().push(victim);
        }
        let evictions = by_leader.into_iter().map(|(leader, victims)| self.evict_at(leader, victims));
        join_all(evictions).await.into_iter().fold(0, usize::saturating_add)
    }

    async fn evict_at(self, leader: Option<NodeNumber>, victims: Vec<Victim>) -> usize {
        match (self.coordinator.cluster(), leader) {
            (Some(cluster), Some(leader)) if leader != cluster.me() => {
                EVICT.ask(cluster, &[leader], &Request::Evict(victims)).next().await.map_or(0, |(_, handled)| handled)
            }
            (Some(_), None) => 0,
            _ => self.evict_here(&victims).await,
        }
    }

    /// Deletes those of `victims` that this node leads and that are unchanged. Returns how many it deleted or found changed.
    async fn evict_here(self, victims: &[Victim]) -> usize {
        let mut handled = 0;
        let is_enabled = |_: &&[Victim]| self.replica.eviction().limit().is_some_and(|limit| limit.is_agreed);
        for victims in victims.chunks(BATCH_KEYS).take_while(is_enabled) {
            let mut batch = Batch::default();
            batch.clear(self.replica.clock().now());
            batch.allow_rerouting();
            for Victim { database, key, written, is_expired } in victims {
                let numbers = [written.cast_signed(), i64::from(*is_expired), 0];
                let params = Params { kind: None, numbers, reach: Reach::Nothing, ..Params::default() };
                let key = batch.store(key);
                batch.push(*database, key, Action::Change(evict_if_unchanged, params));
            }
            self.coordinator.execute(ExecMode::Each, &mut batch, &[], victims.len()).await;
            if self.coordinator.io().await_durable(batch.position(), None).await.is_err() {
                break;
            }
            for (index, victim) in victims.iter().enumerate() {
                let Outcome::Changed(answer) = batch.outcome(index) else { continue };
                handled += 1;
                if answer == EVICTED {
                    self.on_evicted(victim, batch.traces().take(index));
                }
            }
        }
        handled
    }

    /// Called once in the cluster for each evicted key: on its leader, when a majority has stored the delete durably.
    fn on_evicted(self, Victim { database, key, .. }: &Victim, trace: Option<WriteTrace>) {
        self.replica.eviction().count_evicted();
        if let Some(WriteTrace { dot, .. }) = trace {
            let reported = Reported::Event { name: EVICTED_EVENT };
            self.replica.changes().append(&FeedItem { reported, database: *database, key, dot });
        }
    }

    /// Answers a member's message of [`topic::EVICTION`]. Returns `None` if it is malformed.
    pub async fn serve(self, bytes: &[u8]) -> Option<PeerMessage> {
        let cluster = self.coordinator.cluster()?;
        Some(match postcard::from_bytes(bytes).ok()? {
            Request::Accesses { hashes, at_ms } => ACCESSES.answer(&self.local_accesses(&hashes, at_ms)),
            Request::Sizes => {
                let view = cluster.view();
                let mut sizes = self.replica.partition_bytes();
                // A pending replica may have copied the stale keys of the node that asks.
                sizes.retain(|(partition, _)| !view.placement(*partition).is_pending(cluster.me()));
                SIZES.answer(&sizes)
            }
            Request::Evict(victims) if victims.iter().any(|victim| victim.database.0 >= DATABASES) => return None,
            Request::Evict(victims) => EVICT.answer(&evict_for_peer(cluster, &victims).await),
        })
    }
}

/// Like [`Evictor::evict_here`]. Each batch has a task of its own, so that its deletes are counted and published even if the
/// request is cancelled.
async fn evict_for_peer(cluster: &Cluster, victims: &[Victim]) -> usize {
    let mut handled = 0;
    for victims in victims.chunks(BATCH_KEYS).map(<[Victim]>::to_vec) {
        let Some(coordinator) = cluster.coordinator() else { break };
        let task = cluster.background().spawn(async move { Evictor::new(&coordinator).evict_here(&victims).await });
        handled += task.await.unwrap_or(0);
    }
    handled
}

/// The greatest size up to `own` that a majority of a partition's `replicas` reach. One of those has each delete.
fn confirmed_size(own: u64, mut others: Vec<u64>, replicas: usize) -> u64 {
    others.sort_unstable_by_key(|bytes| Reverse(*bytes));
    (replicas / 2).checked_sub(1).map_or(own, |index| others.get(index).map_or(0, |bytes| own.min(*bytes)))
}

/// Returns the first keys of `ranked` that together take `bytes`. At most `max_live` of them have not expired.
fn pick_victims(ranked: Vec<SampledKey>, mut bytes: u64, mut max_live: usize) -> Vec<Victim> {
    let mut victims = Vec::new();
    for SampledKey { database, key, bytes: size, written, is_expired, .. } in ranked {
        if !is_expired && (bytes == 0 || max_live == 0) {
            break;
        }
        bytes = bytes.saturating_sub(size);
        max_live -= usize::from(!is_expired);
        victims.push(Victim { database, key, written: written.0, is_expired });
    }
    victims
}

/// Deletes a key if its version has the time in the first number. If the second number is 1, the sampled version had
/// expired, and is removed now instead of by the reaper.
fn evict_if_unchanged(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [written, is_expired, _] = inputs.numbers;
    draft.answer = match current {
        Some(current) if current.written.0 == written.cast_unsigned() => EVICTED,
        None if is_expired == 1 => EXPIRED,
        _ => KEPT,
    };
    if draft.answer == KEPT { Effect::Keep } else { Effect::Remove }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::ValueKind;
    use annulus_model::causality::Time;

    use super::{confirmed_size, evict_if_unchanged};
    use crate::replica::{Current, Draft, Effect, Inputs};

    #[test]
    fn a_stale_minority_does_not_confirm_its_own_size() {
        assert_eq!(confirmed_size(25, vec![], 1), 25);
        assert_eq!([vec![10, 11], vec![30, 10], vec![]].map(|others| confirmed_size(25, others, 3)), [11, 25, 0]);
        assert_eq!([vec![10, 25, 10, 9], vec![25, 10, 25]].map(|others| confirmed_size(25, others, 5)), [10, 25]);
    }

    #[test]
    fn key_written_since_the_sample_survives() {
        let effect = |written: Option<u64>, numbers| {
            let kind = ValueKind::String;
            let version = |time| Current { kind, value: b"v", expiry: None, written: Time(time), before: 0, after: 0 };
            let value = &mut Vec::new();
            let arena = &mut Vec::new();
            let mut draft = Draft::new(kind, None, value, arena);
            evict_if_unchanged(written.map(version), &Inputs { numbers, ..Inputs::default() }, &mut draft)
        };
        assert_eq!([effect(Some(7), [7, 0, 0]), effect(None, [7, 1, 0])], [Effect::Remove; 2]);
        assert_eq!(
            [effect(Some(8), [7, 0, 0]), effect(Some(8), [7, 1, 0]), effect(None, [7, 0, 0])],
            [Effect::Keep; 3]
        );
    }
}
