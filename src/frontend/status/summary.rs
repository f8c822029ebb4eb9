//! What the status page shows of one node. It contains nothing that a client has sent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::status::{Concern, NodeStatus, Stats, StatsPeriod};

/// A node's concerns and figures. Counters run from its start, and the viewer derives rates from two summaries.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct NodeSummary {
    uptime_ms: u64,
    commands: u64,
    errors: u64,
    /// The histogram buckets of client waits, by command family.
    waits: BTreeMap<String, Vec<u64>>,
    connections: u64,
    disk_free_bytes: u64,
    /// Comparisons of a partition with another replica that anti-entropy has yet to make.
    pending_comparisons: u64,
    repaired_records: u64,
    concerns: Vec<Concern>,
}

impl NodeSummary {
    pub(crate) fn new(status: &NodeStatus, stats: &Stats) -> NodeSummary {
        let mut waits = BTreeMap::<String, Vec<u64>>::new();
        for latency in stats.waits() {
            let sums = waits.entry(latency.family.name().to_owned()).or_default();
            sums.resize(latency.waits.counts.len(), 0);
            sums.iter_mut().zip(latency.waits.counts).for_each(|(sum, count)| *sum += count);
        }
        let anti_entropy = status.hints.as_ref().map(|hints| &hints.anti_entropy);
        NodeSummary {
            uptime_ms: status.uptime.as_millis() as u64,
            commands: stats.total_calls(),
            // Scripts choose error codes, so those are left out.
            errors: stats.errors(StatsPeriod::SinceStart).iter().map(|(_, count)| count).sum(),
            waits,
            connections: status.connections.count,
            disk_free_bytes: status.store.disk_free_bytes,
            pending_comparisons: anti_entropy.map_or(0, |progress| progress.pending.values().sum()),
            repaired_records: anti_entropy.map_or(0, |progress| progress.received),
            concerns: status.concerns(),
        }
    }
}
