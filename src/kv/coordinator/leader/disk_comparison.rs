//! Finds out whether this node's disk is much slower than those of the other replicas, for `health.rs`.
//!
//! The latency of commands' own fsyncs and reads depends on a node's load, and an idle or avoided node has none. So a long one only
//! starts the comparison: this node probes its disk, and if that is slow too, has other replicas probe theirs.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::membership::ProtocolLevel;
use annulus_storage::{DiskProbe, Durability, Engine};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::coordinator::cluster::Cluster;
use crate::coordinator::leader::link_check::PROBE_INTERVAL;
use crate::coordinator::leader::{Leader, LeaderRequest};

/// A slower disk takes `FACTOR` times as long as another, and `MARGIN` more. Both are halved for one that is already reported.
const FACTOR: u32 = 4;
const MARGIN: Duration = Duration::from_millis(10);
/// The replicas that are asked in one round.
const COMPARED_REPLICAS: usize = 3;
/// A disk is reported once it was slower in this many more rounds than it was not, which span two seconds.
const SLOW_ROUNDS: u32 = 5;
/// The report ends after this many rounds in which it was not slower. A slower one takes back [`SLOW_ROUNDS`] of them, not all,
/// because a healthy disk has slow moments too.
const RECOVERY_ROUNDS: u32 = 20;
/// A disk may be slow only under the load of a leader. So its recovery takes twice as long, up to this many rounds, each time that it
/// is slow again within as many.
const MAX_RECOVERY_ROUNDS: u32 = 16 * RECOVERY_ROUNDS;

/// The result of a probe.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::coordinator) struct DiskLatency {
    /// `None` if writes do not wait for fsyncs.
    sync: Option<Duration>,
    read: Duration,
}

impl DiskLatency {
    const ZERO: DiskLatency = DiskLatency { sync: Some(Duration::ZERO), read: Duration::ZERO };

    fn measure(engine: &Engine, probe: &mut Option<DiskProbe>) -> io::Result<DiskLatency> {
        let open = probe.take().map_or_else(|| engine.open_disk_probe(), Ok)?;
        let probe = probe.insert(open);
        let sync = (engine.durability() == Durability::Sync).then(|| probe.time_sync()).transpose()?;
        Ok(DiskLatency { sync, read: probe.time_read()? })
    }

    /// Whether commands are better off on a disk with the latency `other`, at the price of `round_trip`.
    fn is_slower_than(self, other: DiskLatency, round_trip: Duration, is_reported: bool) -> bool {
        let divisor = if is_reported { 2 } else { 1 };
        let is_slower = |(own, other): (Duration, Duration)| {
            own / (FACTOR / divisor) >= other && own.saturating_sub(other) >= (MARGIN + round_trip) / divisor
        };
        self.sync.zip(other.sync).is_some_and(is_slower) || is_slower((self.read, other.read))
    }
}

/// Locked while it runs, so that a hung disk takes only one thread of the pool.
pub(super) type SharedProbe = Arc<tokio::sync::Mutex<Option<DiskProbe>>>;

#[derive(Default)]
pub(super) struct DiskComparison {
    slow_rounds: u32,
    /// The rounds towards and since the end of the last report, if there was one.
    good_rounds: Option<u32>,
    recovery_rounds: u32,
}

impl DiskComparison {
    /// Runs one round, and returns whether to report the disk.
    pub(super) async fn run(&mut self, leader: &Leader) -> bool {
        let has_waited = leader.replica.engine().take_longest_disk_wait() >= MARGIN;
        let is_suspect = has_waited || self.slow_rounds > 0 || self.is_reported();
        let latency = if is_suspect { leader.latency_if_slower(self.is_reported()).await } else { None };
        let was_reported = self.is_reported();
        if latency.is_some() && !was_reported {
            *leader.health.last_slow_round.lock() = Some(Instant::now());
        }
        self.record(latency.is_some());
        if let Some(DiskLatency { sync, read }) = latency
            && self.is_reported()
            && !was_reported
        {
            let fsync_ms = sync.map(|time| time.as_millis() as u64);
            let read_ms = read.as_millis() as u64;
            tracing::warn!(fsync_ms, read_ms, "this node's disk takes much longer than those of the other replicas");
        }
        self.is_reported()
    }

    fn is_reported(&self) -> bool {
        self.good_rounds.is_some_and(|rounds| rounds < self.recovery_rounds)
    }

    fn record(&mut self, is_slower: bool) {
        if !is_slower {
            self.slow_rounds = self.slow_rounds.saturating_sub(1);
            self.good_rounds = self.good_rounds.map(|rounds| rounds.saturating_add(1));
        } else if self.is_reported() {
            self.good_rounds = self.good_rounds.map(|rounds| rounds.saturating_sub(SLOW_ROUNDS));
        } else if self.slow_rounds + 1 < SLOW_ROUNDS {
            self.slow_rounds += 1;
        } else {
            let is_relapse = self.good_rounds.is_some_and(|rounds| rounds < self.recovery_rounds + MAX_RECOVERY_ROUNDS);
            let rounds = if is_relapse { MAX_RECOVERY_ROUNDS.min(2 * self.recovery_rounds) } else { RECOVERY_ROUNDS };
            *self = DiskComparison { slow_rounds: 0, good_rounds: Some(0), recovery_rounds: rounds };
        }
    }
}

impl Leader {
    /// When this node has last found its disk slower while it was not yet avoided. Commands that wait for it can run once it is.
    pub(in crate::coordinator) fn slow_disk_progress(&self) -> Option<Instant> {
        *self.health.last_slow_round.lock()
    }

    /// The latency of this node's disk, if it is slower than most of the compared ones.
    async fn latency_if_slower(&self, is_reported: bool) -> Option<DiskLatency> {
        let replicas = nearest_replicas(&self.cluster);
        if replicas.is_empty() || self.cluster.level() < ProtocolLevel::DISK_PROBES {
            return None;
        }
        let own = self.probe_disk().await?;
        if !own.is_slower_than(DiskLatency::ZERO, Duration::ZERO, is_reported) {
            return None;
        }
        let is_faster = async |&(round_trip, node): &(Duration, NodeNumber)| {
            let answer = self.call_with_timeout(node, PROBE_INTERVAL, &LeaderRequest::ProbeDisk).await;
            let latency = answer.and_then(|bytes| postcard::from_bytes::<Option<DiskLatency>>(&bytes).ok()?);
            latency.is_some_and(|other| own.is_slower_than(other, round_trip, is_reported))
        };
        let faster = join_all(replicas.iter().map(is_faster)).await.into_iter().filter(|is_faster| *is_faster).count();
        (2 * faster > replicas.len()).then_some(own)
    }

    async fn probe_disk(&self) -> Option<DiskLatency> {
        let mut probe = Arc::clone(&self.health.probe).lock_owned().await;
        let engine = Arc::clone(self.replica.engine());
        self.io.on_pool(move || Ok(DiskLatency::measure(&engine, &mut probe).ok())).await.ok()?
    }

    /// Probes this node's disk for another member, for as long as that one waits.
    pub(in crate::coordinator) async fn serve_disk_probe(&self) -> Option<DiskLatency> {
        timeout(PROBE_INTERVAL, self.probe_disk()).await.ok()?
    }
}

/// The nearest responsive members that share a partition with this node, each with its round trip.
fn nearest_replicas(cluster: &Cluster) -> Vec<(Duration, NodeNumber)> {
    let view = cluster.view();
    let shared = view.topology.partitions().iter().filter(|placement| placement.includes(cluster.me()));
    let nodes: BTreeSet<_> = shared.flat_map(|placement| placement.nodes()).collect();
    let others = nodes.into_iter().filter(|node| *node != cluster.me() && cluster.is_responsive(*node));
    let mut nearest: Vec<_> =
        others.map(|node| (cluster.members().pace(node).median.unwrap_or_default(), node)).collect();
    nearest.sort_unstable();
    nearest.truncate(COMPARED_REPLICAS);
    nearest
}

#[cfg(test)]
mod tests {
    use super::{DiskComparison, MAX_RECOVERY_ROUNDS, RECOVERY_ROUNDS, SLOW_ROUNDS};

    /// Counts the rounds with this result until the report begins or ends.
    fn rounds_until_change(comparison: &mut DiskComparison, is_slower: bool) -> u32 {
        let mut rounds = 0;
        while comparison.is_reported() != is_slower {
            comparison.record(is_slower);
            rounds += 1;
        }
        rounds
    }

    #[test]
    fn rare_slow_probes_do_not_prevent_the_recovery_but_frequent_ones_do() {
        for (period, stays_reported) in [(2, true), (SLOW_ROUNDS, true), (RECOVERY_ROUNDS, false)] {
            let comparison = &mut DiskComparison::default();
            rounds_until_change(comparison, true);
            (1..=3 * RECOVERY_ROUNDS).for_each(|round| comparison.record(round % period == 0));
            assert_eq!(comparison.is_reported(), stays_reported, "one slow probe in {period}");
        }
    }

    #[test]
    fn disk_that_is_slow_whenever_it_leads_recovers_ever_later() {
        let comparison = &mut DiskComparison::default();
        for factor in [1, 2, 4, 8, 16, 16] {
            assert_eq!(rounds_until_change(comparison, true), SLOW_ROUNDS);
            assert_eq!(rounds_until_change(comparison, false), factor * RECOVERY_ROUNDS);
        }
        (0..MAX_RECOVERY_ROUNDS).for_each(|_| comparison.record(false));
        rounds_until_change(comparison, true);
        assert_eq!(rounds_until_change(comparison, false), RECOVERY_ROUNDS);
    }
}
