//! The cluster as JSON for `script.js`. The format is private to the page.

use std::sync::Arc;

use annulus_base::metrics::BOUNDS_NS;
use annulus_model::ring::{Member, PartitionPlacement};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::command::{Services, rebalance_lines};
use crate::status::last_step_ms;

/// Asks all members for their summaries, and combines them with this node's view of the ring.
pub(super) async fn render(services: Arc<Services>) -> Bytes {
    let (summaries, restore) = tokio::join!(services.node_summaries(), services.restore_concern());
    let identity = services.admin.identity();
    let status = services.admin.status();
    let topology = services.topology.topology();
    let node = |member: &Member| {
        json!({
            "number": member.number,
            "name": member.name,
            "dc": member.dc,
            "zone": member.zone,
            "clients": member.clients,
            "state": status.cluster.state(member.id).name(),
            "is_leaving": member.is_leaving,
            "hints": status.cluster.hints_for(member),
            "summary": summaries.get(&member.number),
        })
    };
    // The forecast behind the lines is expensive in a large cluster.
    let is_rebalancing = status.partitions.to_move > 0 || topology.members().iter().any(|member| member.is_leaving);
    let progress = if is_rebalancing { rebalance_lines(&topology, &status) } else { Vec::new() };
    let mut concerns = status.cluster.concerns(&topology);
    concerns.extend(restore);
    let step_ms = last_step_ms(topology.metadata());
    let now_ms = services.coordinator.replica().clock().now().wall_ms;
    let step_age_ms = (step_ms > 0).then(|| now_ms.saturating_sub(step_ms));
    let overview = json!({
        "name": identity.name,
        "version": identity.version,
        "epoch": topology.epoch().0,
        "nodes": Value::Array(topology.members().iter().map(node).collect()),
        "partitions": Value::Array(topology.partitions().iter().map(partition).collect()),
        "without_quorum": status.partitions.without_quorum,
        "to_move": status.partitions.to_move,
        "to_move_bytes": status.partitions.to_move_bytes,
        "progress": progress,
        "upgrade": status.upgrade.lines(),
        "concerns": concerns,
        "bounds_ns": BOUNDS_NS,
        "step_age_ms": step_age_ms,
    });
    Bytes::from(overview.to_string())
}

fn partition(placement: &PartitionPlacement) -> Value {
    let replicas: Vec<u16> = placement.replicas.iter().map(|replica| replica.node.0).collect();
    json!({ "replicas": replicas, "is_moving": placement.is_moving() })
}
