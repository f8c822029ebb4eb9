//! Reservations to stop. They are in the cluster-wide metadata, so the voters order those that are made at once.
//!
//! ```text
//! key            value, in decimal
//! stop/NUMBER    the node's incarnation, a space, the end in Unix milliseconds
//! ```
//!
//! Nothing releases a reservation. It is void once its time is over or its node has restarted, and the next one removes it.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{Incarnation, NodeNumber};
use annulus_env::Clock as _;
use annulus_kv::coordinator::{Cluster, Coordinator};
use annulus_kv::replica::Failure;
use annulus_kv::topology::MetadataUpdate;
use annulus_model::ring::Metadata;

const PREFIX: &str = "stop/";

#[derive(Clone, Copy, PartialEq, Eq)]
struct Reservation {
    incarnation: Incarnation,
    until_ms: u64,
}

type ByNode = BTreeMap<NodeNumber, Reservation>;

/// The reservations as this node saw them at one moment.
pub(super) struct Reservations {
    stored: ByNode,
    valid: ByNode,
    now_ms: u64,
}

impl Reservations {
    pub(super) fn read(coordinator: &Coordinator, metadata: &Metadata) -> Reservations {
        let (stored, now_ms) = (decode(metadata), wall_ms(coordinator));
        let mut valid = stored.clone();
        valid.retain(|node, reservation| {
            let incarnation = coordinator.cluster().and_then(|cluster| cluster.members().incarnation(*node));
            now_ms < reservation.until_ms && incarnation <= Some(reservation.incarnation)
        });
        Reservations { stored, valid, now_ms }
    }

    /// Returns why quorums cannot rely on `node`, if it has a reservation.
    pub(super) fn fault(&self, node: NodeNumber) -> Option<String> {
        let seconds = (self.valid.get(&node)?.until_ms - self.now_ms).div_ceil(1000);
        Some(format!("the node has a reservation to stop, which ends at its restart or in {seconds} s"))
    }

    /// Returns the update that adds `nodes`. It fails with [`Failure::Unchanged`] unless these are the latest reservations.
    pub(super) fn add(self, cluster: &Cluster, nodes: &BTreeSet<NodeNumber>, until_ms: u64) -> MetadataUpdate {
        let Reservations { stored, mut valid, .. } = self;
        for &node in nodes {
            // If the incarnation is unknown, a restart cannot be recognised, and only the time ends the reservation.
            let incarnation = cluster.members().incarnation(node).unwrap_or(Incarnation(u64::MAX));
            valid.insert(node, Reservation { incarnation, until_ms });
        }
        Box::new(move |metadata: &mut Metadata| {
            if decode(metadata) != stored {
                return Err(Failure::Unchanged);
            }
            metadata.retain(|key, _| !key.starts_with(PREFIX.as_bytes()));
            for (node, Reservation { incarnation, until_ms }) in &valid {
                let (key, value) = (format!("{PREFIX}{}", node.0), format!("{} {until_ms}", incarnation.0));
                metadata.insert(key.into_bytes(), value.into_bytes());
            }
            Ok(())
        })
    }
}

pub(super) fn wall_ms(coordinator: &Coordinator) -> u64 {
    coordinator.replica().clock().time_source().wall_ms()
}

fn decode(metadata: &Metadata) -> ByNode {
    metadata.iter().filter_map(|(key, value)| decode_entry(key, value)).collect()
}

fn decode_entry(key: &[u8], value: &[u8]) -> Option<(NodeNumber, Reservation)> {
    let node = NodeNumber(str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.parse().ok()?);
    let (incarnation, until_ms) = str::from_utf8(value).ok()?.split_once(' ')?;
    Some((node, Reservation { incarnation: Incarnation(incarnation.parse().ok()?), until_ms: until_ms.parse().ok()? }))
}
