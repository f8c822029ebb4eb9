//! Decides which requests of an inbound connection start, wait or are refused.
//!
//! Invariant: each [`RequestClass`] has its own limits, and a full class refuses further requests instead of leaving them in the
//! socket. *Breaks otherwise:* two nodes fill each other's connections with forwarded commands, and the writes of those commands
//! wait behind them.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::peer::{Options, RequestClass};
use crate::thresholds::Threshold;
use crate::wire::Frame;

/// A connection whose peer awaits responses is active far more often, so the rest of a longer gap is a pause.
const MAX_ACTIVE_GAP: Duration = Duration::from_millis(300);

/// The messages of forwarded commands that start in one turn. More would keep pings unanswered for too long.
const COMMANDS_PER_TURN: usize = 64;

/// A request that has not started.
pub(super) struct Arrival {
    pub(super) frame: Frame,
    pub(super) class: RequestClass,
    pub(super) time: Instant,
    /// [`Admission::active_time`] at that time.
    pub(super) active_time: Duration,
}

impl Arrival {
    /// When its timeout ends, counted from its arrival.
    pub(super) fn deadline(&self) -> Instant {
        self.time + Duration::from_millis(u64::from(self.frame.header.time_left_ms))
    }

    fn size(&self) -> usize {
        self.frame.body.len() + size_of::<Arrival>()
    }
}

/// What a request in progress takes from the limits of its class.
#[derive(Clone, Copy)]
pub(super) struct Permit {
    pub(super) class: RequestClass,
    bytes: usize,
}

#[derive(Default)]
struct ClassState {
    running: usize,
    running_bytes: usize,
    backlog: VecDeque<Arrival>,
    backlog_bytes: usize,
    /// How many more may start in this turn of the connection's task, if that is limited.
    starts_left: Option<usize>,
}

/// The requests of one connection that are in progress or wait to start.
pub(super) struct Admission {
    max_requests: usize,
    max_bytes: usize,
    max_backlog_bytes: usize,
    /// A large request counts as this fraction of its size, so that a few of them do not make all others wait.
    large_divisor: usize,
    classes: [ClassState; RequestClass::COUNT],
    active_time: Duration,
    last_turn: Instant,
}

impl Admission {
    pub(super) fn new(options: &Options, is_joining: bool) -> Admission {
        let limit = |bytes| if is_joining { options.joining_frame_bytes } else { bytes };
        Admission {
            max_requests: options.serving,
            max_bytes: limit(options.serving_bytes),
            max_backlog_bytes: limit(options.backlog_bytes),
            large_divisor: options.large_serving_factor(),
            classes: Default::default(),
            active_time: Duration::ZERO,
            last_turn: Instant::now(),
        }
    }

    /// Call it whenever the connection's task runs.
    pub(super) fn begin_turn(&mut self) {
        let now = Instant::now();
        self.active_time += (now - std::mem::replace(&mut self.last_turn, now)).min(MAX_ACTIVE_GAP);
        self.classes[RequestClass::Command as usize].starts_left = Some(COMMANDS_PER_TURN);
    }

    /// Whether requests may be waiting only for the next turn.
    pub(super) fn needs_turn(&self) -> bool {
        self.classes.iter().any(|state| state.starts_left == Some(0) && !state.backlog.is_empty())
    }

    /// A clock that nearly stands still while this node is paused or the peer is silent.
    pub(super) fn active_time(&self) -> Duration {
        self.active_time
    }

    fn has_room(&self, state: &ClassState) -> bool {
        state.running < self.max_requests && state.running_bytes < self.max_bytes && state.starts_left != Some(0)
    }

    /// Whether a new request of `class` need not wait.
    pub(super) fn may_start(&self, class: RequestClass) -> bool {
        let state = &self.classes[class as usize];
        state.backlog.is_empty() && self.has_room(state)
    }

    /// Whether a new request of `class` cannot even wait.
    pub(super) fn is_overloaded(&self, class: RequestClass) -> bool {
        self.classes[class as usize].backlog_bytes >= self.max_backlog_bytes
    }

    pub(super) fn queue(&mut self, arrival: Arrival) {
        let state = &mut self.classes[arrival.class as usize];
        state.backlog_bytes += arrival.size();
        state.backlog.push_back(arrival);
    }

    /// The requests of `class` that wait to start.
    pub(super) fn waiting(&self, class: RequestClass) -> impl Iterator<Item = &Arrival> {
        self.classes[class as usize].backlog.iter()
    }

    fn next_class(&self) -> Option<usize> {
        self.classes.iter().position(|state| !state.backlog.is_empty() && self.has_room(state))
    }

    /// Whether [`Admission::next_waiting`] has a request.
    pub(super) fn has_next(&self) -> bool {
        self.next_class().is_some()
    }

    /// Takes the oldest waiting request of a class that has room.
    pub(super) fn next_waiting(&mut self) -> Option<Arrival> {
        let index = self.next_class()?;
        let state = &mut self.classes[index];
        let arrival = state.backlog.pop_front()?;
        state.backlog_bytes -= arrival.size();
        Some(arrival)
    }

    /// Counts a request with a body of `bytes` as in progress.
    pub(super) fn acquire(&mut self, class: RequestClass, bytes: usize) -> Permit {
        let bytes = if bytes > Threshold::LargeBodyBytes.get() { bytes / self.large_divisor } else { bytes };
        let state = &mut self.classes[class as usize];
        state.starts_left = state.starts_left.map(|left| left.saturating_sub(1));
        state.running += 1;
        state.running_bytes += bytes;
        Permit { class, bytes }
    }

    pub(super) fn release(&mut self, permit: Permit) {
        let state = &mut self.classes[permit.class as usize];
        state.running -= 1;
        state.running_bytes -= permit.bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Admission, COMMANDS_PER_TURN, MAX_ACTIVE_GAP};
    use crate::peer::{Options, RequestClass};

    #[test]
    fn a_turn_starts_few_commands_and_counts_little_of_a_pause() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let mut admission = Admission::new(&Options::default(), false);
            for turn in 0..3 {
                admission.begin_turn();
                assert_eq!(admission.active_time(), turn * MAX_ACTIVE_GAP);
                for _ in 0..COMMANDS_PER_TURN {
                    assert!(admission.may_start(RequestClass::Command));
                    admission.acquire(RequestClass::Command, 1);
                }
                assert!(!admission.may_start(RequestClass::Command) && admission.may_start(RequestClass::Replica));
                tokio::time::sleep(Duration::from_secs(5)).await;
            }
        });
    }
}
