//! The machine's clocks, read without a system call (vDSO: 30 to 40 ns measured).

#![expect(clippy::disallowed_types, reason = "this is the clock that the rest of the crate is handed")]

use std::time::{Duration, SystemTime};

use crate::Clock;
use crate::os::platform::native::{boot, monotonic_ns, up_secs};

/// Wall and monotonic time of the machine.
#[derive(Debug)]
pub struct OsClock {
    start_ns: u64,
    // The machine's uptime at the start in seconds, including suspended time.
    up_secs: u64,
}

/// Shorter suspensions are ignored, because uptime has whole seconds and is read after the other clock.
const MIN_SUSPEND: Duration = Duration::from_secs(2);

impl OsClock {
    /// A clock whose monotonic time begins now.
    #[must_use]
    pub fn new() -> Self {
        OsClock { start_ns: monotonic_ns(), up_secs: up_secs() }
    }
}

impl Default for OsClock {
    fn default() -> Self {
        OsClock::new()
    }
}

impl Clock for OsClock {
    fn wall_ms(&self) -> u64 {
        // A clock set before 1970 reads as 1970.
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |passed| passed.as_millis() as u64)
    }

    fn wall_us(&self) -> u64 {
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |passed| passed.as_micros() as u64)
    }

    fn monotonic(&self) -> Duration {
        Duration::from_nanos(monotonic_ns().saturating_sub(self.start_ns))
    }

    #[expect(clippy::disallowed_methods, reason = "this is the only way in which a job waits for a time")]
    fn block_for(&self, length: Duration) -> bool {
        std::thread::sleep(length);
        true
    }

    fn asleep(&self) -> Duration {
        let up = Duration::from_secs(up_secs().saturating_sub(self.up_secs));
        let asleep = up.saturating_sub(self.monotonic());
        if asleep < MIN_SUSPEND { Duration::ZERO } else { asleep }
    }

    fn boot(&self) -> u64 {
        boot()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::OsClock;
    use crate::Clock;

    #[test]
    fn wall_time_is_plausible_and_monotonic_time_never_decreases() {
        let clock = OsClock::new();
        assert!(clock.wall_ms() > 1_600_000_000_000);
        let readings: Vec<_> = (0..1000).map(|_| clock.monotonic()).collect();
        assert!(readings.is_sorted());
        assert_eq!(clock.asleep(), Duration::ZERO, "it runs this test");
        assert_eq!(clock.boot(), OsClock::new().boot());
    }
}
