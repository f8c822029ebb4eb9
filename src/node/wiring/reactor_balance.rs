//! Decides from the reactors' CPU times which of them pass peer requests on, how many, and to which others.
//!
//! Passing requests on wakes two threads, so a reactor does it only while it is clearly busier than the average.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use annulus_env::Reactors;
use tokio::time::sleep;

/// Long enough for CPU times that are counted in steps of 10 ms.
const INTERVAL: Duration = Duration::from_millis(500);
/// A reactor that is busy for less than this in an interval keeps its requests.
const MIN_BUSY: Duration = Duration::from_millis(50);
/// The share that stands for all batches.
pub(super) const FULL_SHARE: u32 = 8;

#[derive(Default)]
struct ReactorState {
    share: AtomicU32,
    is_below_average: AtomicBool,
}

pub(super) struct ReactorBalance {
    states: Vec<ReactorState>,
}

impl ReactorBalance {
    pub(super) fn new(reactors: usize) -> Self {
        ReactorBalance { states: (0..reactors).map(|_| ReactorState::default()).collect() }
    }

    /// How many of [`FULL_SHARE`] batches `reactor` passes on.
    pub(super) fn share(&self, reactor: usize) -> u32 {
        self.states[reactor].share.load(Ordering::Relaxed)
    }

    /// The next reactor after `last` that takes requests from `reactor`.
    pub(super) fn next_target(&self, reactor: usize, last: usize) -> Option<usize> {
        let count = self.states.len();
        let mut candidates = (1..=count).map(|step| (last + step) % count);
        candidates.find(|index| *index != reactor && self.states[*index].is_below_average.load(Ordering::Relaxed))
    }

    /// Follows the load for as long as there is something to balance.
    pub(super) async fn run(&self, reactors: &dyn Reactors) {
        let mut before: Vec<Duration> = Vec::new();
        while self.states.len() > 1
            && let Some(effort) = reactors.effort()
        {
            let busy: Vec<_> = effort.reactors.iter().zip(&before).map(|(is, was)| is.saturating_sub(*was)).collect();
            if busy.len() == self.states.len() {
                self.adjust(&busy);
            }
            before = effort.reactors;
            sleep(INTERVAL).await;
        }
    }

    fn adjust(&self, busy: &[Duration]) {
        let average = busy.iter().sum::<Duration>() / busy.len() as u32;
        for (state, &time) in self.states.iter().zip(busy) {
            let share = state.share.load(Ordering::Relaxed);
            if time < MIN_BUSY || time <= average {
                state.share.store(share.saturating_sub(1), Ordering::Relaxed);
            } else if time > average * 5 / 4 {
                state.share.store((share + 2).min(FULL_SHARE), Ordering::Relaxed);
            }
            state.is_below_average.store(time < average, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{FULL_SHARE, ReactorBalance};

    #[test]
    fn only_a_reactor_that_is_busier_than_the_others_passes_requests_on() {
        let balance = ReactorBalance::new(4);
        let settle = |busy_ms: [u64; 4]| {
            (0..FULL_SHARE).for_each(|_| balance.adjust(&busy_ms.map(Duration::from_millis)));
            [0, 1, 2, 3].map(|reactor| balance.share(reactor))
        };
        assert_eq!(settle([30, 0, 0, 0]), [0; 4]);
        assert_eq!(settle([450, 400, 380, 420]), [0; 4]);
        assert_eq!(settle([450, 20, 400, 20]), [FULL_SHARE, 0, FULL_SHARE, 0]);
        assert_eq!([0, 1, 3].map(|last| balance.next_target(0, last)), [Some(1), Some(3), Some(1)]);
        assert_eq!(settle([0; 4]), [0; 4]);
        assert_eq!(balance.next_target(0, 0), None);
    }
}
