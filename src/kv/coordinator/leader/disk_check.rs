//! Decides whether this node's disk is fit for a leader.
//!
//! Time is counted in checks, about ten a second, so that a pause of the whole process does not count against the disk.

use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_storage::{Durability, Error};
use serde::{Deserialize, Serialize};

use crate::replica::Replica;

/// A disk is hung once a write has waited for this many checks.
const HUNG_CHECKS: u32 = 10;
/// A bad disk has recovered after this many checks in which no write was refused or waited for half as long.
const RECOVERY_CHECKS: u32 = 100;

/// The state of a node's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskState {
    /// It keeps up.
    #[default]
    Ok,
    /// It has no space for new values.
    Full,
    /// Writes wait for a second or more.
    Hung,
    /// Errors keep the store from writing, or commands meet damage.
    Failing,
    /// It works, but is much slower than the disks of the other replicas. Reported only once all members probe their disks.
    Slow,
}

impl DiskState {
    /// The name in INFO and in logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            DiskState::Ok => "ok",
            DiskState::Full => "full",
            DiskState::Hung | DiskState::Slow => "slow",
            DiskState::Failing => "failing",
        }
    }
}

/// Why the store refuses new values, if it does.
pub(super) fn write_refusal(replica: &Replica) -> Option<DiskState> {
    match replica.engine().writable() {
        Ok(()) => replica.failure().map(|_| DiskState::Failing),
        Err(Error::Full { .. }) => Some(DiskState::Full),
        Err(_) => Some(DiskState::Failing),
    }
}

/// [`DiskState::Failing`] if an SSTable or a large collection is known to be damaged.
pub(super) fn damage(replica: &Replica) -> Option<DiskState> {
    let is_damaged = !replica.engine().damage().is_empty() || replica.large_store().damaged_collections().count() > 0;
    is_damaged.then_some(DiskState::Failing)
}

#[derive(Default)]
pub(super) struct DiskCheck {
    state: DiskState,
    /// The end of the WAL at the last check that found nothing waiting.
    position: Lsn,
    waiting_checks: u32,
    good_checks: u32,
    /// For how many more checks the store counts as behind. Under load it falls behind again sooner than gossip spreads.
    behind_checks: u32,
    /// The store's totals at the last check.
    stalled_time: Duration,
    background_bytes: u64,
}

impl DiskCheck {
    /// `is_promising` says whether a takeover is writing the ledger, which is fsynced in every durability mode.
    pub(super) fn run(&mut self, replica: &Replica, is_promising: bool) -> DiskState {
        let engine = replica.engine();
        let is_unsynced = engine.durability() == Durability::Sync && engine.durable() < self.position;
        if is_unsynced {
            // Nobody may have asked for an fsync of background writes.
            engine.request_sync(0);
        }
        let is_waiting = is_unsynced || is_promising || engine.is_stalled() && engine.appended() == self.position;
        if !is_waiting {
            self.position = engine.appended();
        }
        self.behind_checks = if engine.is_behind() { RECOVERY_CHECKS } else { self.behind_checks.saturating_sub(1) };
        self.record(write_refusal(replica), is_waiting)
    }

    /// For how long writes have been stalled since the last call, or zero if flushes and compaction have made no progress.
    pub(super) fn take_stall_with_progress(&mut self, replica: &Replica) -> Duration {
        let time = replica.engine().stalled_time();
        let bytes = replica.engine().background_bytes();
        let stalled = time.saturating_sub(std::mem::replace(&mut self.stalled_time, time));
        if std::mem::replace(&mut self.background_bytes, bytes) < bytes { stalled } else { Duration::ZERO }
    }

    pub(super) fn was_recently_behind(&self) -> bool {
        self.behind_checks > 0
    }

    /// Counts a write that was refused between two checks, so that the disk has to recover from that too.
    pub(super) fn record_refusal(&mut self, state: DiskState) -> DiskState {
        self.good_checks = 0;
        self.state = state;
        state
    }

    fn record(&mut self, refusal: Option<DiskState>, is_waiting: bool) -> DiskState {
        self.waiting_checks = if is_waiting { self.waiting_checks.saturating_add(1) } else { 0 };
        let is_good = refusal.is_none() && self.waiting_checks < HUNG_CHECKS / 2;
        self.good_checks = if is_good { self.good_checks.saturating_add(1) } else { 0 };
        self.state = match refusal {
            Some(state) => state,
            None if self.waiting_checks >= HUNG_CHECKS => DiskState::Hung,
            None if self.good_checks >= RECOVERY_CHECKS => DiskState::Ok,
            None => self.state,
        };
        self.state
    }
}

#[cfg(test)]
mod tests {
    use super::{DiskCheck, DiskState, HUNG_CHECKS, RECOVERY_CHECKS};

    /// The state after a write that has waited for this many checks.
    fn write(check: &mut DiskCheck, checks: u32) -> DiskState {
        for _ in 0..checks {
            check.record(None, true);
        }
        check.record(None, false)
    }

    #[test]
    fn refusal_between_two_checks_lasts_until_the_recovery() {
        let check = &mut DiskCheck::default();
        assert!((0..RECOVERY_CHECKS).all(|_| write(check, 0) == DiskState::Ok));
        check.record_refusal(DiskState::Full);
        assert!((1..RECOVERY_CHECKS).all(|_| write(check, 0) == DiskState::Full));
        assert_eq!(write(check, 0), DiskState::Ok);
    }

    #[test]
    fn latency_near_the_threshold_changes_the_state_once() {
        let check = &mut DiskCheck::default();
        assert!((0..100).all(|_| write(check, HUNG_CHECKS - 1) == DiskState::Ok));
        assert_eq!(write(check, HUNG_CHECKS), DiskState::Hung);
        assert!((0..100).all(|_| write(check, HUNG_CHECKS - 1) == DiskState::Hung));
        assert!((2..RECOVERY_CHECKS).all(|_| write(check, 0) == DiskState::Hung));
        assert_eq!(write(check, 0), DiskState::Ok);
    }
}
