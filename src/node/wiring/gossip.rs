//! Connects a node to gossip: supplies the measurements that it publishes, and handles gossip events.

use annulus_base::types::NodeId;
use annulus_kv::gossip::{
    DiskUsage, GossipEvent, GossipListener, HintBacklog, HintsForNode, NodeLoad, NodeMeasurements,
};
use annulus_kv::hints::HintStats;

use crate::admin::NodeAdmin;

impl GossipListener for NodeAdmin {
    fn measure(&self) -> NodeMeasurements {
        let load =
            NodeLoad { commands_per_second: self.command_rate(), connections: self.registry.list().len() as u64 };
        let stats = self.replica.engine().stats();
        // Count the memtables too, because they will soon be on disk.
        let used_bytes = stats.memtables_bytes() + stats.levels.iter().map(|level| level.bytes).sum::<u64>();
        let free_bytes = self.env.disk.free_bytes(self.identity.data.as_ref()).ok();
        let disk = free_bytes.map(|free_bytes| DiskUsage { used_bytes, free_bytes });
        let hints = self.hints().map(|hints| hint_summary(&hints.stats()));
        NodeMeasurements { load: Some(load), disk, hints, asks_password: Some(!self.users.is_open()) }
    }

    fn on_newer_topology(&self, node: NodeId) {
        self.agreement.record_newer_peer(node);
    }

    fn on_event(&self, event: &GossipEvent) {
        match event {
            GossipEvent::Reachable { .. } => self.deliver_hints(),
            GossipEvent::Back { node } => {
                self.peers.get(node).iter().for_each(|peer| peer.reconnect());
                self.deliver_hints();
            }
            GossipEvent::DuplicateId { .. } => self.stop_as_duplicate(),
            // No action is needed: requests to such a node fail by themselves, and no data moves because of it.
            GossipEvent::Down { .. } | GossipEvent::NoPassword { .. } => {}
            // No action is needed: the node uses the cluster's time.
            GossipEvent::ClockSkewed { .. }
            | GossipEvent::ClockRecovered
            | GossipEvent::ClocksDiverged { .. }
            | GossipEvent::ClocksAgree => {}
        }
    }
}

/// Summarises the stored hints for gossip.
fn hint_summary(stats: &HintStats) -> HintBacklog {
    let waiting = stats.nodes.iter().map(|(node, held)| HintsForNode { node: *node, records: held.count });
    let waiting: Vec<HintsForNode> = waiting.filter(|waiting| waiting.records > 0).collect();
    HintBacklog { records: waiting.iter().map(|waiting| waiting.records).sum(), bytes: stats.bytes, waiting }
}
