//! Decides whether a flush has erased a write of a watched absent key. WATCH tells the key's replicas, which look the key up before
//! each flush. If there was a flush, EXEC asks them. Every acknowledged write is on one of a majority.
//!
//! Invariant: a request that is lost, forgotten or refused, as by release 0.2.0, can only make a transaction abort.

use std::collections::VecDeque;
use std::sync::Arc;

use annulus_base::types::{Database, NodeNumber};
use annulus_model::causality::Time;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::coordinator::{Cluster, PeerCalls, Rpc};
use crate::replica::{AbsentWatch, Fingerprint, Replica, WatchedKey};
use crate::wire::{PeerMessage, topic};

const WATCH: Rpc<WatchRequest, bool> = Rpc::new(topic::WATCH);

/// A replica follows only this many of the latest watches, so nobody has to end them.
const MAX_FOLLOWED: usize = 1024;
const MAX_KEY_BYTES: usize = 1024;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct WatchId {
    /// The [`Fingerprint::newest`] that the client saw.
    seen: u64,
    database: Database,
    key: Vec<u8>,
}

impl WatchId {
    fn of(watched: WatchedKey<'_>) -> Option<WatchId> {
        let WatchedKey { database, key, fingerprint } = watched;
        (fingerprint.hash == 0 && key.len() <= MAX_KEY_BYTES).then(|| WatchId {
            seen: fingerprint.newest.0,
            database,
            key: key.to_vec(),
        })
    }
}

#[derive(Serialize, Deserialize)]
struct WatchRequest {
    id: WatchId,
    /// Asks whether the key was unwritten up to the flush at this time. Without one, starts to follow the key.
    flushed: Option<u64>,
}

impl WatchRequest {
    fn send<'a>(&self, cluster: &'a Cluster, replicas: &[NodeNumber]) -> PeerCalls<'a, bool> {
        let others = Vec::from_iter(replicas.iter().copied().filter(|node| *node != cluster.me()));
        WATCH.ask(cluster, &others, self)
    }
}

/// Both sides of the protocol on one node.
pub struct Watches {
    replica: Arc<Replica>,
    /// `None` on a standalone node.
    cluster: Option<Arc<Cluster>>,
    /// The watches that this replica follows for the clients of all nodes, oldest first.
    followed: Mutex<VecDeque<(WatchId, AbsentWatch)>>,
}

impl Watches {
    /// Follows no watch yet.
    #[must_use]
    pub fn new(replica: Arc<Replica>, cluster: Option<Arc<Cluster>>) -> Self {
        Watches { replica, cluster, followed: Mutex::default() }
    }

    /// In a cluster, has the replicas of an absent key follow it through flushes. Does not wait for them.
    pub fn announce(&self, watched: WatchedKey<'_>) {
        let Some(cluster) = self.cluster.as_ref() else { return };
        let Some(id) = WatchId::of(watched) else { return };
        let replicas = self.settled_replicas(cluster, &id);
        let request = WatchRequest { id, flushed: None };
        drop(request.send(cluster, &replicas));
        if replicas.contains(&cluster.me()) {
            self.answer(request);
        }
    }

    /// Returns the fingerprint that the key has after the flushes since its WATCH, if nothing has written it. Returns `None` if a
    /// flush may have changed the key.
    pub async fn fingerprint_after_flushes(&self, watched: WatchedKey<'_>) -> Option<Fingerprint> {
        let flushed = self.replica.flush_time(watched.database);
        if flushed <= watched.fingerprint.newest {
            return Some(watched.fingerprint);
        }
        let cluster = self.cluster.as_ref()?;
        let request = WatchRequest { id: WatchId::of(watched)?, flushed: Some(flushed.0) };
        let replicas = self.settled_replicas(cluster, &request.id);
        let mut calls = request.send(cluster, &replicas);
        let mut votes = usize::from(replicas.contains(&cluster.me()) && self.answer(request));
        while votes <= replicas.len() / 2 {
            votes += usize::from(calls.next().await?.1);
        }
        Some(Fingerprint { hash: 0, newest: flushed })
    }

    /// Answers another member's request. Returns `None` if it is malformed.
    #[must_use]
    pub fn serve(&self, bytes: &[u8]) -> Option<PeerMessage> {
        let request =
            postcard::from_bytes::<WatchRequest>(bytes).ok().filter(|request| request.id.key.len() <= MAX_KEY_BYTES)?;
        Some(WATCH.answer(&self.answer(request)))
    }

    fn answer(&self, WatchRequest { id, flushed }: WatchRequest) -> bool {
        let mut followed = self.followed.lock();
        if let Some(flushed) = flushed {
            return followed.iter().any(|(other, watch)| *other == id && watch.fingerprint().newest.0 >= flushed);
        }
        if followed.len() == MAX_FOLLOWED {
            followed.pop_front();
        }
        let watch =
            AbsentWatch::start(&self.replica, id.database, &id.key, Fingerprint { hash: 0, newest: Time(id.seen) });
        followed.extend(watch.map(|watch| (id, watch)));
        true
    }

    /// The replicas of the key, or none while they change.
    fn settled_replicas(&self, cluster: &Cluster, id: &WatchId) -> Vec<NodeNumber> {
        let view = cluster.view();
        let placement = view.placement(self.replica.partition_of(id.database, &id.key));
        if placement.is_moving() { Vec::new() } else { placement.nodes().collect() }
    }
}
