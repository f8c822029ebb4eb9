//! The rebalance rate: starts slowly, increases while no client is delayed, and halves when one is.
//!
//! Invariant: the rate has a minimum, so that an overloaded cluster can still add the nodes that relieve it.

use crate::rebalance_throttle::latency::ClientImpact;

/// After this many idle seconds, the next move starts slowly again.
const RESET_AFTER_SECONDS: u32 = 10;

/// The current rebalance rate limit.
#[derive(Default)]
pub(super) struct AdaptiveRate {
    limit: u64,
    idle_seconds: u32,
}

impl AdaptiveRate {
    /// Returns the byte limit for the next second, given the bytes `moved` in the last one. The result is at least the
    /// minimum, or 0 for no limit.
    pub(super) fn limit(&mut self, clients: ClientImpact, moved: u64, min: u64) -> u64 {
        self.idle_seconds = if moved == 0 { self.idle_seconds.saturating_add(1) } else { 0 };
        self.limit = match clients {
            ClientImpact::Idle => 0,
            _ if self.idle_seconds >= RESET_AFTER_SECONDS => min,
            ClientImpact::Normal => self.limit.max(moved + moved / 4).max(min),
            ClientImpact::Delayed => (moved / 2).max(min),
        };
        self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::{AdaptiveRate, RESET_AFTER_SECONDS};
    use crate::rebalance_throttle::latency::ClientImpact::{Delayed, Idle, Normal};

    #[test]
    fn rate_adapts_and_never_drops_below_minimum() {
        let mut pace = AdaptiveRate::default();
        let seconds = [(Normal, 0), (Normal, 32), (Normal, 0), (Idle, 40), (Delayed, 400), (Delayed, 40), (Normal, 32)];
        assert_eq!(seconds.map(|(clients, moved)| pace.limit(clients, moved, 32)), [32, 40, 40, 0, 200, 32, 40]);
        assert_eq!((0..RESET_AFTER_SECONDS).map(|_| pace.limit(Normal, 0, 32)).min(), Some(32));
    }
}
