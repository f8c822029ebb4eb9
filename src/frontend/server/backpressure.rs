//! Delays the replies to writes while eviction, the store or another replica is behind.

use std::time::Duration;

use annulus_kv::coordinator::{Batch, Coordinator, Leader};
use tokio::time::{Instant, sleep};

/// The longest that a batch of a client's writes waits for eviction or a replica, or for a store that makes no progress.
const MAX_CLIENT_DELAY: Duration = Duration::from_secs(1);
/// The longest that forwarded writes wait for eviction.
const MAX_FORWARDED_DELAY: Duration = Duration::from_millis(200);
const PACE_POLL: Duration = Duration::from_millis(2);

/// A bulk write whose reply waits for flushes and compaction. It keeps the memory of its commands, so that a crowd of such writes waits too.
pub(super) struct PacedWrite {
    goal: u64,
}

impl PacedWrite {
    /// Returns `None` if the `batch`, which has written `bytes`, need not wait.
    #[cold]
    pub(super) fn begin(coordinator: &Coordinator, batch: &mut Batch, bytes: usize) -> Option<PacedWrite> {
        let goal = coordinator.replica().engine().pace(bytes)?;
        // Reads wait for their turn only for a limited time.
        batch.release_read_memory();
        Some(PacedWrite { goal })
    }

    pub(super) async fn wait(&self, coordinator: &Coordinator) {
        let engine = coordinator.replica().engine();
        let mut done = engine.background_bytes();
        let mut last_progress = Instant::now();
        while engine.is_paced(self.goal) && last_progress.elapsed() < MAX_CLIENT_DELAY {
            sleep(PACE_POLL).await;
            if std::mem::replace(&mut done, engine.background_bytes()) < done {
                last_progress = Instant::now();
            }
        }
    }
}

#[inline]
pub(super) fn is_needed(coordinator: &Coordinator) -> bool {
    coordinator.replica().is_eviction_behind() || coordinator.leader().is_some_and(Leader::has_replicas_behind)
}

pub(super) async fn delay_client(coordinator: &Coordinator) {
    coordinator.replica().eviction().throttle(MAX_CLIENT_DELAY).await;
    if let Some(leader) = coordinator.leader() {
        leader.await_replicas_behind(MAX_CLIENT_DELAY).await;
    }
}

/// Leaves the response time to arrive before its sender gives up at `deadline`.
pub(super) async fn delay_forwarded(coordinator: &Coordinator, deadline: Instant) {
    let spare_time = || deadline.saturating_duration_since(Instant::now()) / 4;
    coordinator.replica().eviction().throttle(MAX_FORWARDED_DELAY.min(spare_time())).await;
    if let Some(leader) = coordinator.leader() {
        leader.await_replicas_behind(spare_time()).await;
    }
}
