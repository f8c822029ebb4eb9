//! Runs the catch-ups that sync jobs request for collections that are too large for a diff response.

use std::sync::Arc;

use crate::coordinator::Coordinator;
use crate::coordinator::catch_up::Goal;
use crate::coordinator::large_transfer::Permits;
use crate::coordinator::leader::owned_key;
use crate::replica::MAX_SYNC_CATCH_UPS;

impl Coordinator {
    /// Fetches the collections that sync jobs wait for. Never returns.
    pub async fn catch_up_for_syncs(&self) {
        let permits = Permits::<MAX_SYNC_CATCH_UPS>::default();
        loop {
            let permit = permits.acquire().await;
            let request = self.replica.large_store().requests.next().await;
            let Some((cluster, key)) = self.cluster().zip(owned_key(&request.cell)) else {
                request.finish();
                continue;
            };
            let others = self.followers(cluster, &key).0.into_iter().filter(|node| *node != request.node);
            let sources = std::iter::once(request.node).chain(others).collect();
            let goal = Goal::AsAt(request.node, request.wanted);
            let job = Arc::downgrade(&request);
            let Ok(done) = cluster.start_catch_up(&key, goal, sources, Some(job.clone())) else {
                request.finish();
                continue;
            };
            cluster.background().spawn(async move {
                done.cancelled().await;
                drop(permit);
                if let Some(request) = job.upgrade() {
                    request.finish();
                }
            });
        }
    }
}
