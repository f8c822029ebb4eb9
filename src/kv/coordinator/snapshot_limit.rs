//! Enforces the memory limit of collection snapshots from a timer, because a stalled client reads no page.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::coordinator::Coordinator;
use crate::replica::{CollectionSnapshot, Failure};

/// How often the retained memory is measured, while snapshots are open.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl Coordinator {
    /// Counts `snapshot` against the node's limit until it is dropped.
    pub fn register_snapshot(self: &Arc<Self>, snapshot: &CollectionSnapshot) {
        if self.replica.large_store().register_snapshot(snapshot) {
            drop(tokio::spawn(enforce_limit(Arc::downgrade(self))));
        }
    }
}

async fn enforce_limit(coordinator: Weak<Coordinator>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(coordinator) = coordinator.upgrade() else { return };
        let replica = Arc::clone(&coordinator.replica);
        let any_open = coordinator.io.on_pool(move || Ok(replica.large().limit_snapshots())).await;
        if matches!(any_open, Ok(false) | Err(Failure::Stopping)) {
            return;
        }
    }
}
