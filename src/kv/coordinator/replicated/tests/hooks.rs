//! Stands in for the services. These tests neither publish nor take backups.

use std::sync::Arc;

use annulus_model::ring::Topology;
use futures_util::future::BoxFuture;

use crate::coordinator::{
    BroadcastKind, Broadcaster, Cluster, ClusterHooks, ReplicaIo, SnapshotKind, SnapshotViews, TxnMessages,
};
use crate::replica::Failure;

struct Unused;

pub(super) fn unused() -> ClusterHooks {
    ClusterHooks { broadcaster: Box::new(Unused), views: Arc::new(Unused) }
}

impl Broadcaster for Unused {
    fn publish(&self, _: Vec<TxnMessages>) -> BoxFuture<'_, ()> {
        unreachable!()
    }

    fn ask_all(&self, _: BroadcastKind, _: &[u8]) -> BoxFuture<'_, Vec<u8>> {
        unreachable!()
    }
}

impl SnapshotViews for Unused {
    fn check_room(&self) -> Result<(), Failure> {
        unreachable!()
    }

    fn open(
        &self,
        _: &ReplicaIo,
        _: u64,
        _: SnapshotKind,
        _: u64,
        _: Option<Arc<Topology>>,
    ) -> BoxFuture<'_, Result<u64, Failure>> {
        unreachable!()
    }

    fn close(&self, _: &ReplicaIo, _: u64) {
        unreachable!()
    }

    fn abandon(&self, _: &ReplicaIo, _: &Cluster, _: u64) {
        unreachable!()
    }
}
