//! The state of `CLIENT PAUSE` on this node.
//!
//! Nodes exchange and merge their states, in any order: the later generation wins, and within a generation the later
//! deadlines do. `CLIENT UNPAUSE` starts a new generation.

use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Which commands wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseMode {
    /// Those that may write.
    Write,
    /// All commands.
    All,
}

/// The deadlines of a pause, in milliseconds since the Unix epoch on the cluster's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseState {
    /// Increases with every `CLIENT UNPAUSE`.
    pub generation: u64,
    /// Never before `all_until_ms`.
    writes_until_ms: u64,
    all_until_ms: u64,
}

impl PauseState {
    /// Returns the mode at `now_ms`, and the milliseconds for which it lasts.
    #[must_use]
    pub(crate) fn at(self, now_ms: u64) -> Option<(PauseMode, u64)> {
        let modes = [(PauseMode::All, self.all_until_ms), (PauseMode::Write, self.writes_until_ms)];
        modes.into_iter().find(|(_, until_ms)| *until_ms > now_ms).map(|(mode, until_ms)| (mode, until_ms - now_ms))
    }

    fn merged(self, other: PauseState) -> PauseState {
        if self.generation != other.generation {
            return if self.generation > other.generation { self } else { other };
        }
        PauseState {
            generation: self.generation,
            writes_until_ms: self.writes_until_ms.max(other.writes_until_ms),
            all_until_ms: self.all_until_ms.max(other.all_until_ms),
        }
    }
}

/// The pause of this node's clients.
#[derive(Default)]
pub struct ClientPause {
    /// Written only while `state` is locked.
    may_be_active: AtomicBool,
    state: watch::Sender<PauseState>,
}

impl ClientPause {
    /// Whether a pause may be in effect. [`ClientPause::at`] clears this once it has ended.
    #[inline]
    #[must_use]
    pub(crate) fn may_be_active(&self) -> bool {
        self.may_be_active.load(Ordering::SeqCst)
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> PauseState {
        *self.state.borrow()
    }

    /// Returns the mode at `now_ms`, and the milliseconds for which it lasts.
    #[must_use]
    pub(crate) fn at(&self, now_ms: u64) -> Option<(PauseMode, u64)> {
        let mut active = None;
        self.state.send_if_modified(|state| {
            active = state.at(now_ms);
            self.may_be_active.store(active.is_some(), Ordering::SeqCst);
            false
        });
        active
    }

    /// Returns a receiver that is notified of changes, but not of a deadline that passes.
    #[must_use]
    pub(crate) fn watch(&self) -> watch::Receiver<PauseState> {
        self.state.subscribe()
    }

    /// Pauses until `until_ms`, unless a pause in this mode already lasts longer. Returns the new state.
    pub(crate) fn extend(&self, mode: PauseMode, until_ms: u64) -> PauseState {
        let all_until_ms = if mode == PauseMode::All { until_ms } else { 0 };
        self.update(|state| state.merged(PauseState { writes_until_ms: until_ms, all_until_ms, ..state }))
    }

    /// Ends the pause and returns the new state. The time makes it supersede generations that this node has missed.
    pub(crate) fn end(&self, now_ms: u64) -> PauseState {
        self.update(|state| PauseState {
            generation: now_ms.max(state.generation.saturating_add(1)),
            ..PauseState::default()
        })
    }

    /// Merges the state of another node, and returns the result.
    pub(crate) fn merge(&self, other: PauseState) -> PauseState {
        self.update(|state| state.merged(other))
    }

    fn update(&self, change: impl FnOnce(PauseState) -> PauseState) -> PauseState {
        let mut new = PauseState::default();
        self.state.send_if_modified(|state| {
            new = change(*state);
            self.may_be_active.store(new.writes_until_ms > 0, Ordering::SeqCst);
            std::mem::replace(state, new) != new
        });
        new
    }
}

#[cfg(test)]
mod tests {
    use super::{ClientPause, PauseMode};

    #[test]
    fn each_mode_lasts_until_its_latest_deadline() {
        let pause = ClientPause::default();
        pause.extend(PauseMode::Write, 100);
        pause.extend(PauseMode::All, 30);
        pause.extend(PauseMode::Write, 50);
        assert_eq!([10, 30].map(|now| pause.at(now)), [Some((PauseMode::All, 20)), Some((PauseMode::Write, 70))]);
        assert!(pause.may_be_active() && pause.at(100).is_none() && !pause.may_be_active());
    }

    #[test]
    fn node_that_missed_the_end_does_not_revive_a_pause() {
        let (one, other) = (ClientPause::default(), ClientPause::default());
        other.merge(one.extend(PauseMode::All, 100));
        one.end(10);
        other.merge(one.merge(other.state()));
        assert_eq!((one.at(20), other.at(20)), (None, None));
    }
}
