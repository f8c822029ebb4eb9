//! The number, size and age of the hints stored for each node.
//!
//! Hints left by earlier incarnations are recounted page by page after the start, while hints are added and removed.
//! Each change reports the old and the new hint. If its key has not been recounted yet, the old hint is ignored and the
//! key is remembered, so that the recount skips it.
//!
//! Invariant: the numbers are exact once the recount is complete. Before that, they cover the keys that were recounted
//! or changed.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::NodeNumber;

use crate::hints::format::parse_hint_key;

/// The hints stored for one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HintUsage {
    /// Number of hints.
    pub count: u64,
    /// Bytes of their keys and records.
    pub bytes: u64,
    /// A lower bound on when any of them was stored or last updated, in milliseconds since the Unix epoch.
    pub oldest_ms: u64,
    /// Hints removed in this incarnation that still occupy space in the engine.
    pub(super) removed: u64,
}

/// The hint usage of all nodes.
#[derive(Debug, Default)]
pub(super) struct UsageByNode {
    nodes: BTreeMap<NodeNumber, HintUsage>,
    bytes: u64,
    recount: RecountState,
}

/// The progress of recounting the hints of earlier incarnations.
#[derive(Debug)]
enum RecountState {
    /// Keys below `to` are counted. `changed` has the later keys that were modified meanwhile.
    Running {
        to: Vec<u8>,
        changed: BTreeSet<Vec<u8>>,
    },
    Done,
}

impl Default for RecountState {
    fn default() -> Self {
        RecountState::Running { to: Vec::new(), changed: BTreeSet::new() }
    }
}

/// The size of a hint in bytes and the time at which it was stored, or `None` for no hint.
pub(super) type HintSize = Option<(usize, u64)>;

impl UsageByNode {
    /// Records that the hint at `engine_key` changed. Must be called under that key's lock.
    pub(super) fn change(&mut self, engine_key: &[u8], before: HintSize, after: HintSize) {
        // The first change of a key that was not recounted yet makes it count as recounted.
        let is_first = match &mut self.recount {
            RecountState::Running { to, changed } => engine_key >= &to[..] && changed.insert(engine_key.to_vec()),
            RecountState::Done => false,
        };
        let before = if is_first { None } else { before };
        let was_there = before.is_some();
        self.subtract(engine_key, before);
        self.add(engine_key, after);
        if was_there
            && after.is_none()
            && let Some((node, ..)) = parse_hint_key(engine_key)
            && let Some(usage) = self.nodes.get_mut(&node)
        {
            usage.removed += 1;
        }
    }

    /// Counts a page of hints that ends before `next`, as they were when the page was read.
    pub(super) fn count_page(&mut self, page: Vec<(Vec<u8>, HintSize)>, next: Option<&[u8]>) {
        let RecountState::Running { to, changed } = &mut self.recount else { return };
        let counted: Vec<_> = page.into_iter().filter(|(engine_key, _)| !changed.contains(engine_key)).collect();
        match next {
            Some(next) => {
                *changed = changed.split_off(next);
                *to = next.to_vec();
            }
            None => self.recount = RecountState::Done,
        }
        counted.iter().for_each(|(engine_key, size)| self.add(engine_key, *size));
    }

    /// Whether the recount is complete.
    pub(super) fn is_complete(&self) -> bool {
        matches!(self.recount, RecountState::Done)
    }

    /// Returns the bytes stored for all nodes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the nodes that have hints, or removed hints that still occupy space.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (NodeNumber, HintUsage)> + '_ {
        self.nodes.iter().map(|(node, usage)| (*node, *usage))
    }

    /// Returns the usage of `node`.
    pub(super) fn get(&self, node: NodeNumber) -> HintUsage {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// Records that the engine contains no more data for `node`.
    pub(super) fn remove_node(&mut self, node: NodeNumber) {
        self.nodes.remove(&node);
    }

    /// Records that no hint of `node` is older than `oldest_ms`.
    pub(super) fn raise_oldest(&mut self, node: NodeNumber, oldest_ms: u64) {
        if let Some(usage) = self.nodes.get_mut(&node) {
            usage.oldest_ms = usage.oldest_ms.max(oldest_ms);
        }
    }

    fn add(&mut self, engine_key: &[u8], size: HintSize) {
        let Some((bytes, at_ms)) = size else { return };
        let Some((node, ..)) = parse_hint_key(engine_key) else { return };
        let usage = self.nodes.entry(node).or_default();
        usage.oldest_ms = if usage.count == 0 { at_ms } else { usage.oldest_ms.min(at_ms) };
        usage.count += 1;
        usage.bytes += bytes as u64;
        self.bytes += bytes as u64;
    }

    fn subtract(&mut self, engine_key: &[u8], size: HintSize) {
        let Some((bytes, _)) = size else { return };
        let Some((node, ..)) = parse_hint_key(engine_key) else { return };
        let usage = self.nodes.entry(node).or_default();
        assert!(usage.count > 0 && usage.bytes >= bytes as u64, "removed a hint that was never counted");
        usage.count -= 1;
        usage.bytes -= bytes as u64;
        self.bytes -= bytes as u64;
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Database, NodeNumber};

    use super::{HintUsage, UsageByNode};
    use crate::hints::format::hint_key;

    const NODE: NodeNumber = NodeNumber(3);

    fn engine_key(key: &str) -> Vec<u8> {
        hint_key(NODE, Database(0), key.as_bytes())
    }

    fn totals(by_node: &UsageByNode) -> (u64, u64) {
        let HintUsage { count, bytes, .. } = by_node.get(NODE);
        assert_eq!(by_node.bytes(), bytes);
        (count, bytes)
    }

    #[test]
    fn changes_during_the_recount_are_counted_once() {
        let mut by_node = UsageByNode::default();
        // The engine has a, c, e and g, of 10 bytes each. The page a, c is read; then b is added, c grows and a is
        // removed.
        let page = vec![(engine_key("a"), Some((10, 1))), (engine_key("c"), Some((10, 1)))];
        by_node.change(&engine_key("b"), None, Some((5, 9)));
        by_node.change(&engine_key("c"), Some((10, 1)), Some((12, 9)));
        by_node.change(&engine_key("c"), Some((12, 9)), Some((13, 9)));
        by_node.change(&engine_key("a"), Some((10, 1)), None);
        by_node.change(&engine_key("g"), Some((10, 1)), Some((11, 9)));
        by_node.count_page(page, Some(&engine_key("e")));
        assert_eq!((totals(&by_node), by_node.is_complete()), ((3, 5 + 13 + 11), false));
        by_node.change(&engine_key("b"), Some((5, 9)), None);
        by_node.change(&engine_key("d"), None, Some((7, 9)));
        by_node.count_page(vec![(engine_key("e"), Some((10, 1))), (engine_key("g"), Some((11, 9)))], None);
        assert_eq!((totals(&by_node), by_node.is_complete()), ((4, 13 + 7 + 10 + 11), true));
        by_node.change(&engine_key("e"), Some((10, 1)), None);
        assert_eq!(totals(&by_node), (3, 13 + 7 + 11));
    }

    #[test]
    fn oldest_is_a_lower_bound() {
        let mut by_node = UsageByNode::default();
        by_node.count_page(Vec::new(), None);
        by_node.change(&engine_key("a"), None, Some((1, 50)));
        by_node.change(&engine_key("b"), None, Some((1, 40)));
        assert_eq!(by_node.get(NODE).oldest_ms, 40);
        by_node.change(&engine_key("b"), Some((1, 40)), None);
        assert_eq!(by_node.get(NODE).oldest_ms, 40, "until somebody has looked");
        by_node.raise_oldest(NODE, 45);
        by_node.change(&engine_key("a"), Some((1, 50)), None);
        by_node.change(&engine_key("a"), None, Some((1, 70)));
        assert_eq!(by_node.get(NODE).oldest_ms, 70);
    }
}
