//! Counts the responses to one request of an executor.

use annulus_base::types::NodeNumber;
use smallvec::SmallVec;

use crate::coordinator::locking::store::message::{Entry, StoreResponse};

pub(super) type NodeList = SmallVec<NodeNumber, 8>;

/// The nodes that store a log.
pub(super) struct Quorum {
    /// A majority of each is needed. They differ while the log moves.
    pub(super) sets: [NodeList; 2],
    /// A write also waits for one of these, unless none responds.
    pub(super) remote: NodeList,
    /// Those of all three lists that are still members.
    pub(super) nodes: NodeList,
}

impl Quorum {
    pub(super) fn new(sets: [NodeList; 2], remote: NodeList, is_member: impl Fn(NodeNumber) -> bool) -> Quorum {
        let mut nodes = NodeList::new();
        for node in sets.iter().flatten().chain(&remote) {
            if !nodes.contains(node) && is_member(*node) {
                nodes.push(*node);
            }
        }
        Quorum { sets, remote, nodes }
    }

    /// Whether the nodes that `agree` suffice. The `suspects` among them count only if nobody else can know more.
    pub(super) fn is_met(&self, agree: impl Fn(NodeNumber) -> bool, suspects: &[NodeNumber]) -> bool {
        self.sets.iter().all(|set| {
            let are_all = set.iter().chain(&self.remote).all(|node| agree(*node) || !self.nodes.contains(node));
            2 * set.iter().filter(|node| agree(**node) && (are_all || !suspects.contains(node))).count() > set.len()
        })
    }
}

#[derive(Default)]
pub(super) struct Votes {
    pub(super) pending: NodeList,
    pub(super) granted: NodeList,
    pub(super) suspects: NodeList,
    pub(super) is_outbid: bool,
    /// The latest entry that came with a promise.
    pub(super) latest: Option<Entry>,
}

impl Votes {
    pub(super) fn record(&mut self, node: NodeNumber, response: Option<StoreResponse>) {
        self.pending.retain(|pending| *pending != node);
        match response {
            Some(StoreResponse::Done) => self.granted.push(node),
            Some(StoreResponse::Promised { accepted, is_suspect }) => {
                self.granted.push(node);
                self.suspects.extend(is_suspect.then_some(node));
                self.latest = self.latest.take().into_iter().chain(accepted).max_by_key(|entry| entry.sequence);
            }
            Some(StoreResponse::Outbid(_)) => self.is_outbid = true,
            Some(StoreResponse::Failed(error)) => {
                tracing::debug!(node = node.0, error, "a node cannot serve a transaction log");
            }
            Some(StoreResponse::Missing(_) | StoreResponse::Part(_) | StoreResponse::WrittenIn(_)) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;

    use super::{NodeList, Quorum};

    const REMOVED: u16 = 9;

    fn list(numbers: &[u16]) -> NodeList {
        numbers.iter().copied().map(NodeNumber).collect()
    }

    fn is_met(old: &[u16], new: &[u16], agreeing: &[u16], suspects: &[u16]) -> bool {
        let quorum = Quorum::new([list(old), list(new)], NodeList::new(), |node| node.0 != REMOVED);
        quorum.is_met(|node| agreeing.contains(&node.0), &list(suspects))
    }

    #[test]
    fn moving_log_needs_both_majorities() {
        let results = [[1, 2], [3, 4], [2, 3]].map(|agreeing| is_met(&[1, 2, 3], &[2, 3, 4], &agreeing, &[]));
        assert_eq!(results, [false, false, true]);
    }

    #[test]
    fn suspects_count_only_if_all_members_respond() {
        assert!(!is_met(&[1, 2, 3], &[1, 2, 3], &[1, 2], &[1]));
        assert!(is_met(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3], &[1, 2, 3]));
        assert!(is_met(&[1, 2, REMOVED], &[1], &[1, 2], &[1]));
    }
}
