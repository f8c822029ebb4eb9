//! Delays the replies to writes while eviction or another replica is behind.

use std::time::Duration;

use annulus_kv::coordinator::Coordinator;
use tokio::time::Instant;

/// The longest that a batch of a client's writes waits for either.
const MAX_CLIENT_DELAY: Duration = Duration::from_secs(1);
/// The longest that forwarded writes wait for eviction.
const MAX_FORWARDED_DELAY: Duration = Duration::from_millis(200);

#[inline]
pub(super) fn is_needed(coordinator: &Coordinator) -> bool {
    coordinator.replica().is_eviction_behind() || coordinator.has_replicas_behind()
}

pub(super) async fn delay_client(coordinator: &Coordinator) {
    coordinator.replica().eviction().throttle(MAX_CLIENT_DELAY).await;
    coordinator.await_replicas_behind(MAX_CLIENT_DELAY).await;
}

/// Leaves the response time to arrive before its sender gives up at `deadline`.
pub(super) async fn delay_forwarded(coordinator: &Coordinator, deadline: Instant) {
    let spare_time = || deadline.saturating_duration_since(Instant::now()) / 4;
    coordinator.replica().eviction().throttle(MAX_FORWARDED_DELAY.min(spare_time())).await;
    coordinator.await_replicas_behind(spare_time()).await;
}
