//! Records in the metadata which nodes a member has replaced, directly or through earlier replacements. Only those may take
//! its place back: a node that was removed has no claim on a later one with the same name.

use std::sync::Arc;

use annulus_base::types::NodeId;

use crate::ring::Topology;
use crate::ring::metadata::MAX_METADATA_BYTES;

/// The most predecessors that are remembered for a member.
const MAX_PREDECESSORS: usize = 8;

/// The key whose value is the ids of the predecessors of `member`, latest first.
fn key(member: NodeId) -> Vec<u8> {
    format!("predecessors/{member}").into_bytes()
}

impl Topology {
    /// Returns whether `member` has replaced `former`. Always true in a topology of release 0.2.0, which keeps no record.
    #[must_use]
    pub fn may_have_replaced(&self, member: NodeId, former: NodeId) -> bool {
        self.global_log.is_none() || self.predecessors(member).chunks(size_of::<NodeId>()).any(|id| id == former.0)
    }

    /// Records that `member` replaces `former`. Full metadata does not prevent the replacement, but makes it final.
    pub(super) fn record_predecessor(&mut self, member: NodeId, former: NodeId) {
        let key = key(member);
        let mut ids = [&former.0[..], self.predecessors(former)].concat();
        ids.truncate(MAX_PREDECESSORS * size_of::<NodeId>());
        // The global log proves that all members can read metadata.
        if self.global_log.is_some() && self.metadata_bytes() + key.len() + ids.len() <= MAX_METADATA_BYTES {
            Arc::make_mut(&mut self.metadata.0).insert(key, ids);
        }
    }

    pub(super) fn forget_predecessors(&mut self, member: NodeId) {
        Arc::make_mut(&mut self.metadata.0).remove(&key(member));
    }

    fn predecessors(&self, member: NodeId) -> &[u8] {
        self.metadata().get(&key(member)).map_or(&[], Vec::as_slice)
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeId;

    use crate::ring::Topology;

    #[test]
    fn a_member_inherits_a_limited_number_of_predecessors() {
        let id = |byte: u8| NodeId([byte; 20]);
        let mut topology = Topology::uniform(3, 3).with_global_log();
        for byte in 1..=9 {
            topology.record_predecessor(id(byte), id(byte - 1));
            topology.forget_predecessors(id(byte - 1));
        }
        assert_eq!([0, 1, 8].map(|byte| topology.may_have_replaced(id(9), id(byte))), [false, true, true]);
        assert_eq!(topology.metadata().len(), 1);
    }
}
