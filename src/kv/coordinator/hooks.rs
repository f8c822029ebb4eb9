//! What the coordinator of a cluster member needs from the services, which are built on it.

use std::sync::Arc;

use annulus_model::ring::Topology;
use futures_util::future::BoxFuture;

use crate::coordinator::backup_token::SnapshotKind;
use crate::coordinator::request::BroadcastKind;
use crate::coordinator::{Cluster, ReplicaIo};
use crate::replica::{Failure, WriteTraces};

/// The services that a member's coordinator calls.
pub struct ClusterHooks {
    /// For pub/sub.
    pub broadcaster: Box<dyn Broadcaster>,
    /// For the transaction that starts a backup.
    pub views: Arc<dyn SnapshotViews>,
}

/// What one transaction publishes when it commits.
pub struct TxnMessages {
    /// The request to the other members for each message.
    pub requests: Vec<Vec<u8>>,
    /// Serves such a request on this node.
    pub deliver: DeliverFn,
    /// Encoded keyspace events for this node's change feed.
    pub events: Vec<u8>,
    /// Keeps later events waiting for them.
    pub hold: WriteTraces,
}

type DeliverFn = Box<dyn Fn(&[u8]) + Send + Sync>;

/// Sends pub/sub requests to all other members.
pub trait Broadcaster: Send + Sync {
    /// Delivers the messages of `transactions` on all members, in order, and waits until the responsive ones have them.
    fn publish(&self, transactions: Vec<TxnMessages>) -> BoxFuture<'_, ()>;
    /// Sends `request` to all other members. Returns an encoded list with one item per answer.
    fn ask_all<'a>(&'a self, kind: BroadcastKind, request: &'a [u8]) -> BoxFuture<'a, Vec<u8>>;
}

/// Keeps the views of this node's replica that backups read.
pub trait SnapshotViews: Send + Sync {
    /// Checks whether a further view may be opened.
    ///
    /// # Errors
    /// Too many are open.
    fn check_room(&self) -> Result<(), Failure>;
    /// Opens a view as this node's part of the snapshot `id`. Returns the replica's number of keys.
    fn open<'a>(
        &'a self,
        io: &'a ReplicaIo,
        id: u64,
        kind: SnapshotKind,
        own_ms: u64,
        topology: Option<Arc<Topology>>,
    ) -> BoxFuture<'a, Result<u64, Failure>>;
    /// Closes this node's view of the snapshot `id`.
    fn close(&self, io: &ReplicaIo, id: u64);
    /// Closes all members' views of a snapshot that has failed, without waiting.
    fn abandon(&self, io: &ReplicaIo, cluster: &Cluster, id: u64);
}
