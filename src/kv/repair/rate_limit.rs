//! A bandwidth limiter whose limit may change at any time.

use std::time::Duration;

/// Tracks the bytes sent that elapsed time has not yet paid for.
#[derive(Debug, Default)]
pub(super) struct BandwidthLimiter {
    debt_bytes: f64,
    updated_at: Duration,
}

impl BandwidthLimiter {
    /// Records that `bytes` were transferred.
    pub(super) fn consume(&mut self, bytes: usize) {
        self.debt_bytes += bytes as f64;
    }

    /// Returns how long to wait at `now` before the next transfer, given `limit` bytes per second. A limit of 0 means
    /// none.
    pub(super) fn delay(&mut self, limit: u64, now: Duration) -> Duration {
        let passed = now.saturating_sub(self.updated_at).as_secs_f64();
        self.updated_at = now;
        if limit == 0 {
            self.debt_bytes = 0.0;
            return Duration::ZERO;
        }
        self.debt_bytes = (self.debt_bytes - passed * limit as f64).max(0.0);
        Duration::from_secs_f64(self.debt_bytes / limit as f64)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::BandwidthLimiter;

    #[test]
    fn delay_follows_the_current_limit() {
        let mut limiter = BandwidthLimiter::default();
        let second = Duration::from_secs;
        assert_eq!(limiter.delay(10, second(5)), second(0));
        limiter.consume(1000);
        assert_eq!(limiter.delay(10, second(5)), second(100));
        assert_eq!(limiter.delay(10, second(15)), second(90));
        assert_eq!(limiter.delay(300, second(15)), second(3), "the limit was raised");
        assert_eq!(limiter.delay(300, second(18)), second(0));
        limiter.consume(1000);
        assert_eq!(limiter.delay(0, second(18)), second(0), "and lifted");
        assert_eq!(limiter.delay(1, second(18)), second(0), "what went meanwhile is not owed");
    }
}
