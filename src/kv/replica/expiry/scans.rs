//! The progress of the scans that read a whole store or database, for `annulus status`.

use std::time::Duration;

use crate::replica::Replica;

/// A scan that is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ScanProgress {
    /// In monotonic time.
    begun: Duration,
    /// In any unit.
    total: usize,
    left: usize,
}

/// The scans that the reaper has last seen.
#[derive(Debug, Default)]
pub(super) struct Scans {
    pub(super) index: Option<ScanProgress>,
    pub(super) flush: Option<ScanProgress>,
}

impl ScanProgress {
    /// Records that `scan` has so much `left` at the time `now`. If that is more than before, another has begun.
    pub(super) fn update(scan: &mut Option<ScanProgress>, left: usize, now: Duration) {
        let running = scan.filter(|scan| left <= scan.left).unwrap_or(ScanProgress { begun: now, total: left, left });
        *scan = (left > 0).then_some(ScanProgress { left, ..running });
    }

    fn describe(self, job: &str, now: Duration) -> String {
        let done = self.total - self.left;
        let seconds_left = (now.saturating_sub(self.begun).as_secs() * self.left as u64).checked_div(done as u64);
        let estimate = seconds_left.map(|seconds| format!(", about {} min left", seconds.div_ceil(60).max(1)));
        format!("{job}: {}% done{}", 100 * done / self.total, estimate.unwrap_or_default())
    }
}

impl Replica {
    /// Describes the long scans that this node is running.
    #[must_use]
    pub fn describe_scans(&self) -> Vec<String> {
        let scans = self.expiry.scans.lock();
        let now = self.clock.monotonic();
        let jobs = [("building the expiry index", scans.index), ("removing flushed keys", scans.flush)];
        jobs.into_iter().filter_map(|(job, scan)| Some(scan?.describe(job, now))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::ScanProgress;

    #[test]
    fn time_left_follows_the_rate_so_far() {
        let mut scan = None;
        let mut after = |left, minutes| {
            ScanProgress::update(&mut scan, left, Duration::from_mins(minutes));
            scan.map(|scan| scan.describe("job", Duration::from_mins(minutes)))
        };
        assert_eq!(after(1000, 5).as_deref(), Some("job: 0% done"));
        assert_eq!(after(750, 15).as_deref(), Some("job: 25% done, about 30 min left"));
        assert_eq!(after(900, 16).as_deref(), Some("job: 0% done"));
        assert_eq!(after(0, 17), None);
    }
}
