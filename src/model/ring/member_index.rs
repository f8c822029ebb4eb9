//! Finds a member by its id without a scan, because every request from a peer is checked for membership.

use std::sync::OnceLock;

use annulus_base::types::NodeId;

use crate::ring::Member;

/// Up to this many members are scanned.
const SCANNED_MEMBERS: usize = 16;

/// The members' ids in sorted order, each with its position. It is built on first use and is no part of a topology's
/// value. The members may change afterwards, so a hit is verified and a miss falls back to a scan.
#[derive(Debug, Default)]
pub(super) struct MemberIndex(OnceLock<Vec<(NodeId, usize)>>);

impl MemberIndex {
    pub(super) fn position(&self, members: &[Member], id: NodeId) -> Option<usize> {
        let indexed = || {
            let index = self.0.get_or_init(|| {
                let mut index: Vec<_> = members.iter().map(|member| member.id).zip(0..).collect();
                index.sort_unstable();
                index
            });
            let (_, position) = index[index.binary_search_by_key(&id, |(id, _)| *id).ok()?];
            (members.get(position)?.id == id).then_some(position)
        };
        let found = if members.len() > SCANNED_MEMBERS { indexed() } else { None };
        found.or_else(|| members.iter().position(|member| member.id == id))
    }
}

impl Clone for MemberIndex {
    /// A copy is made in order to be changed, so it starts empty.
    fn clone(&self) -> Self {
        MemberIndex::default()
    }
}

impl PartialEq for MemberIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for MemberIndex {}
