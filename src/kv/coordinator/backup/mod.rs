//! Cluster backups: one consistent snapshot across all nodes, which is then read in pages.
//! `docs/architecture/backups.md` has the rules and why each is needed.
//!
//! ```text
//! start   under a lock on all databases, each node opens a view of its store      locking/snapshot.rs
//! read    any node merges pages from a majority of each partition's views         read.rs, serve.rs
//!         it skips what has not changed since an earlier snapshot                 changes.rs
//! end     the views are closed, or expire when nobody reads them                  snapshots.rs
//! ```

mod changes;
mod message;
mod read;
mod serve;
mod siblings;
mod snapshots;
mod throttle;

pub use read::{BackupItem, BackupPage, BackupReadOptions, BackupValue};
pub use serve::{EncodePiece, LargeSource, Piece};
pub use siblings::BackupSibling;
pub(super) use snapshots::Snapshots;

use std::fmt;
use std::sync::Arc;

use annulus_base::types::NodeNumber;
use serde::{Deserialize, Serialize};

use crate::coordinator::backup::message::{BACKUP, BackupRequest};
use crate::coordinator::{Cluster, Coordinator};
use crate::replica::{Failure, Replica};

/// Names a snapshot and the nodes that took part in it. A view of any other node may be inconsistent with theirs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupToken {
    pub(super) id: u64,
    /// The nodes whose views count.
    pub nodes: Vec<NodeNumber>,
}

impl BackupToken {
    /// Parses the text that [`fmt::Display`] writes.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<BackupToken> {
        let mut parts = std::str::from_utf8(text).ok()?.split('-');
        let id = u64::from_str_radix(parts.next()?, 16).ok()?;
        let nodes: Vec<_> = parts.map(|number| number.parse().ok().map(NodeNumber)).collect::<Option<_>>()?;
        (!nodes.is_empty() && nodes.is_sorted_by(|one, next| one < next)).then_some(BackupToken { id, nodes })
    }
}

impl fmt::Display for BackupToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.id)?;
        self.nodes.iter().try_for_each(|node| write!(formatter, "-{}", node.0))
    }
}

/// A snapshot that is ready to be read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupStart {
    /// Identifies it in later requests.
    pub token: BackupToken,
    /// When it was taken, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// An estimate of its number of keys.
    pub keys: u64,
}

/// This node's part in backups, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupStats {
    /// The snapshots that are open.
    pub open: usize,
    /// The bytes read from snapshots so far.
    pub read_bytes: u64,
}

/// Takes, reads and serves the snapshots of backups.
#[derive(Clone, Copy)]
pub struct Backups<'a> {
    coordinator: &'a Coordinator,
    replica: &'a Arc<Replica>,
    snapshots: &'a Snapshots,
}

impl Coordinator {
    /// This node's part in backups.
    #[must_use]
    pub fn backups(&self) -> Backups<'_> {
        Backups { coordinator: self, replica: &self.replica, snapshots: &self.snapshots }
    }
}

impl Backups<'_> {
    /// Takes a snapshot of all databases. It has every write that a majority has acknowledged, and each transaction whole
    /// or not at all.
    ///
    /// # Errors
    /// Too few nodes are available, or too many snapshots are open.
    pub async fn start(self) -> Result<BackupStart, Failure> {
        let start = match self.coordinator.transactions() {
            Some(txns) => Box::pin(txns.snapshot_under_locks()).await?,
            None => {
                let (id, now) = (self.replica.next_random(), self.replica.clock().now());
                let keys = self.open_snapshot(id, now.own_ms(), None).await?;
                BackupStart { token: BackupToken { id, nodes: vec![self.own_number()] }, wall_ms: now.wall_ms, keys }
            }
        };
        self.keep_snapshot(&start.token);
        tracing::info!(token = %start.token, keys = start.keys, "backup started");
        Ok(start)
    }

    /// Closes the views of a snapshot. Those on unreachable nodes expire.
    pub async fn end(self, token: &BackupToken) {
        self.close_snapshot(token.id);
        if let Some(cluster) = self.coordinator.cluster() {
            let mut calls = BACKUP.ask(cluster, &peers(cluster, token), &BackupRequest::Close(token.id));
            while calls.next().await.is_some() {}
        }
    }

    /// Like [`Backups::end`], but does not wait for the other nodes.
    pub fn end_without_waiting(self, token: &BackupToken) {
        self.close_snapshot(token.id);
        if let Some(cluster) = self.coordinator.cluster() {
            drop(BACKUP.ask(cluster, &peers(cluster, token), &BackupRequest::Close(token.id)));
        }
    }

    /// Postpones the expiry of a snapshot on all its nodes, including those that are not being read.
    fn keep_snapshot(self, token: &BackupToken) {
        self.snapshots.get(token.id);
        if let Some(cluster) = self.coordinator.cluster() {
            drop(BACKUP.ask(cluster, &peers(cluster, token), &BackupRequest::Keep(token.id)));
        }
    }

    /// Closes the views of a snapshot that has failed, without waiting.
    pub(super) fn abandon_snapshot(self, cluster: &Cluster, id: u64) {
        self.close_snapshot(id);
        drop(BACKUP.ask(cluster, &cluster.responsive_peers(), &BackupRequest::Close(id)));
    }

    fn own_number(self) -> NodeNumber {
        self.coordinator.cluster().map_or_else(|| self.replica.ledger().facts().node_number, |cluster| cluster.me())
    }
}

fn peers(cluster: &Arc<Cluster>, token: &BackupToken) -> Vec<NodeNumber> {
    token.nodes.iter().copied().filter(|node| *node != cluster.me()).collect()
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;

    use super::BackupToken;

    #[test]
    fn token_survives_its_text_and_names_each_node_once() {
        let token = BackupToken { id: 0xabc, nodes: vec![NodeNumber(1), NodeNumber(12)] };
        assert_eq!(token.to_string(), "0000000000000abc-1-12");
        assert_eq!(BackupToken::parse(b"0000000000000abc-1-12"), Some(token));
        for text in ["", "abc", "abc-", "abc-1-1", "abc-2-1", "abc-70000", "xyz-1"] {
            assert_eq!(BackupToken::parse(text.as_bytes()), None, "{text}");
        }
    }
}
