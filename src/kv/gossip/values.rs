//! The values that nodes publish through gossip: load, disk usage, hints and addresses. Each is encoded by postcard
//! under one [`annulus_model::membership::Key`].
//!
//! Invariant: both older and newer nodes can read a value. Fields are only added at the end, and bytes after the last
//! known field are ignored. An unreadable value counts as absent.
//!
//! Invariant: numbers are rounded to within 2 %, so that an idle node publishes no updates.

use std::cmp::Reverse;
use std::net::SocketAddr;

use annulus_base::types::NodeNumber;
use annulus_model::membership::MAX_VALUE_BYTES;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Significant bits kept when a number is rounded.
const PRECISION_BITS: u32 = 7;

/// Maximum number of members whose hint counts a node publishes.
pub(crate) const MAX_HINT_TARGETS: usize = 128;

const _: () = assert!(MAX_HINT_TARGETS * (3 + 10) + 2 * 10 + 2 <= MAX_VALUE_BYTES, "they fit into a value");

/// A node's client load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// Commands executed per second.
    pub commands_per_second: u64,
    /// Number of client connections.
    pub connections: u64,
}

/// A node's disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    /// Bytes used by its data.
    pub used_bytes: u64,
    /// Bytes available.
    pub free_bytes: u64,
}

impl DiskUsage {
    /// The percentage used by the node's data. Other files on the disk are excluded, because rebalancing cannot move
    /// them.
    #[must_use]
    pub fn percent(&self) -> u32 {
        let all = u128::from(self.used_bytes) + u128::from(self.free_bytes);
        (u128::from(self.used_bytes) * 100 / all.max(1)) as u32
    }
}

/// The hints that a node stores for other members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintBacklog {
    /// Number of records.
    pub records: u64,
    /// Their total size.
    pub bytes: u64,
    /// Records per target member, for the [`MAX_HINT_TARGETS`] members with the most.
    pub waiting: Vec<HintsForNode>,
}

/// The number of hints stored for one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HintsForNode {
    /// The target member.
    pub node: NodeNumber,
    /// Number of records.
    pub records: u64,
}

/// The addresses of a node's current incarnation, which the topology may not have yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddresses {
    /// For other nodes.
    pub peer: SocketAddr,
    /// For clients.
    pub clients: SocketAddr,
    /// For `/metrics` and `/health`, if enabled.
    pub http: Option<SocketAddr>,
}

/// A node's measurements of itself; `None` where there is nothing to report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeMeasurements {
    /// Its client load.
    pub load: Option<NodeLoad>,
    /// Its disk usage.
    pub disk: Option<DiskUsage>,
    /// The hints that it stores.
    pub hints: Option<HintBacklog>,
    /// Whether it requires a password from clients.
    pub asks_password: Option<bool>,
}

impl NodeMeasurements {
    /// The measurements rounded for publication.
    pub(super) fn rounded(self) -> Self {
        let load = |load: NodeLoad| NodeLoad {
            commands_per_second: round(load.commands_per_second),
            connections: round(load.connections),
        };
        let disk =
            |disk: DiskUsage| DiskUsage { used_bytes: round(disk.used_bytes), free_bytes: round(disk.free_bytes) };
        let hints = |hints: HintBacklog| HintBacklog {
            records: round(hints.records),
            bytes: round(hints.bytes),
            waiting: largest_targets(hints.waiting),
        };
        let asks_password = self.asks_password;
        NodeMeasurements {
            load: self.load.map(load),
            disk: self.disk.map(disk),
            hints: self.hints.map(hints),
            asks_password,
        }
    }
}

/// Keeps the largest counts, rounded and sorted by node, so that equal counts always encode to equal bytes.
fn largest_targets(mut waiting: Vec<HintsForNode>) -> Vec<HintsForNode> {
    waiting.sort_by_key(|waiting| (Reverse(waiting.records), waiting.node));
    waiting.truncate(MAX_HINT_TARGETS);
    waiting.sort_by_key(|waiting| waiting.node);
    waiting.iter_mut().for_each(|waiting| waiting.records = round(waiting.records));
    waiting
}

/// Encodes a value. `None` encodes to no bytes, which retracts the previous value.
pub(super) fn encode<T: Serialize>(value: Option<&T>) -> Vec<u8> {
    value.map_or_else(Vec::new, |value| postcard::to_vec(value).expect("encoding into memory cannot fail"))
}

/// Decodes a value from the start of `bytes`.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    if bytes.is_empty() {
        return None;
    }
    postcard::take_from_bytes(bytes).ok().map(|(value, _)| value)
}

/// Clears all but the leading bits of a number.
fn round(number: u64) -> u64 {
    let cleared = (u64::BITS - number.leading_zeros()).saturating_sub(PRECISION_BITS);
    number >> cleared << cleared
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;
    use annulus_model::membership::MAX_VALUE_BYTES;
    use proptest::prelude::{ProptestConfig, any, proptest};

    use super::{
        DiskUsage, HintBacklog, HintsForNode, MAX_HINT_TARGETS, NodeLoad, NodeMeasurements, decode, encode, round,
    };

    #[test]
    fn numbers_are_rounded_to_within_two_percent() {
        for (number, published) in
            [(0, 0), (1, 1), (127, 127), (128, 128), (255, 254), (1001, 1000), (u64::MAX, 127 << 57)]
        {
            assert_eq!(round(number), published, "{number}");
        }
        for number in (0..u64::MAX).step_by(usize::MAX / 1000) {
            let published = round(number);
            assert!(published <= number && number - published <= number / 64, "{number}: {published}");
        }
        let disk = |used_bytes| NodeMeasurements {
            disk: Some(DiskUsage { used_bytes, free_bytes: 0 }),
            ..NodeMeasurements::default()
        };
        assert_eq!(disk(1_000_000_000).rounded(), disk(1_000_001_000).rounded(), "nothing new to say");
    }

    #[test]
    fn only_the_largest_hint_backlogs_are_published() {
        let many = 2 * MAX_HINT_TARGETS as u16;
        let waiting = |node| HintsForNode { node: NodeNumber(node), records: u64::MAX - u64::from(node) };
        let hints = |nodes: &mut dyn Iterator<Item = u16>| {
            let hints = HintBacklog { records: 300, bytes: u64::MAX, waiting: nodes.map(waiting).collect() };
            NodeMeasurements { hints: Some(hints), ..NodeMeasurements::default() }
                .rounded()
                .hints
                .expect("they are told")
        };
        let published = hints(&mut (0..many));
        let nodes: Vec<u16> = published.waiting.iter().map(|waiting| waiting.node.0).collect();
        assert_eq!(nodes, (0..MAX_HINT_TARGETS as u16).collect::<Vec<_>>());
        assert_eq!((published.records, published.waiting[5].records), (300, 127 << 57));
        assert_eq!(published, hints(&mut (0..many).rev()), "in whatever order they were counted");
        assert!(encode(Some(&published)).len() <= MAX_VALUE_BYTES);
        assert_eq!(decode(&encode(Some(&published))), Some(published));
    }

    #[test]
    fn trailing_fields_of_newer_nodes_are_ignored() {
        let load = NodeLoad { commands_per_second: 70_000, connections: 3 };
        let mut bytes = encode(Some(&load));
        assert_eq!(decode(&bytes), Some(load));
        bytes.extend_from_slice(b"more");
        assert_eq!(decode(&bytes), Some(load));
        assert_eq!((encode::<NodeLoad>(None).len(), decode::<NodeLoad>(&[])), (0, None));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 1000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_bytes_are_read_without_a_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let _ = decode::<NodeLoad>(&bytes);
        }
    }
}
