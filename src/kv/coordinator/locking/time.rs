//! Chooses the time at which the transactions of a batch run.
//!
//! That is normally the present, after each round of locking. A script that makes a key from `TIME` or a stream id would then
//! need another key in every round. Its batch runs at a time in the near future instead, and locks the keys before that comes.
//!
//! Invariant: an attempt runs at a time by which all its keys were locked.
//! Invariant: its result is neither committed nor returned before that time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_model::causality::Time;
use tokio::time::Instant;

use crate::coordinator::locking::batch::{OpenBatch, TurnRequest};
use crate::coordinator::locking::executor::ExecutorTask;
use crate::coordinator::locking::locker::BatchKeys;
use crate::replica::{Moment, Sequence};
use crate::wire::Blob;

/// From this round on, keys may depend on the time even if each attempt only adds to them.
const MANY_ROUNDS: usize = 8;
/// A longer round may have stalled only once, so the lead grows beyond twice this by doubling alone.
const MAX_ROUND_MS: u32 = 100;

/// What a batch has found out about keys that depend on the time.
#[derive(Default)]
pub(super) struct BatchTime {
    /// The future time that was last chosen, and when it comes.
    planned: Option<(Moment, Instant)>,
    /// How far ahead that was. It at least doubles whenever it was too short, which bounds the rounds.
    lead_ms: u32,
    /// The first round in which a future time is tried again, after one has made no difference.
    next_trial: usize,
}

fn cells_of(requests: &[TurnRequest]) -> BTreeSet<Blob> {
    requests.iter().flat_map(|request| &request.cells).map(|(_, cell)| cell.clone()).collect()
}

impl ExecutorTask {
    /// Runs `requests` after the round of locking that started at `begun`. Returns those that need more locks.
    pub(super) async fn run_round(
        &mut self,
        batch: &Arc<OpenBatch>,
        keys: &mut BatchKeys,
        requests: Vec<TurnRequest>,
        round: usize,
        begun: Instant,
    ) -> Vec<TurnRequest> {
        let now = self.txns.replica.clock().txn_time();
        let planned = keys.time.planned.map(|(time, _)| time).filter(|time| time.own_ms() >= now.own_ms());
        let retries = self.run_turns(batch, keys, requests, planned.unwrap_or(now)).await;
        let may_depend_on_time = retries.iter().any(|request| request.has_replaced_keys || round >= MANY_ROUNDS);
        if planned.is_some() || !may_depend_on_time || round < keys.time.next_trial {
            return retries;
        }
        let round_ms = u32::try_from(begun.elapsed().as_millis() + 1).unwrap_or(u32::MAX);
        let lead_ms = round_ms.min(MAX_ROUND_MS).max(keys.time.lead_ms).saturating_mul(2);
        let future = self.txns.replica.clock().txn_time().ahead_by(lead_ms);
        let due = Instant::now() + Duration::from_millis(lead_ms.into());
        let count = retries.len();
        let cells = cells_of(&retries);
        let retries = self.run_turns(batch, keys, retries, future).await;
        if retries.len() == count && cells_of(&retries) == cells {
            // Only a guess was wrong. No transaction has finished at the future time, so nothing has to wait for it.
            keys.time.next_trial = 2 * round;
        } else {
            keys.time.planned = Some((future, due));
            keys.time.lead_ms = lead_ms;
        }
        retries
    }

    /// Waits until the time at which transactions have run has come.
    pub(super) async fn await_planned_time(&mut self, batch: Sequence, keys: &BatchKeys) {
        let Some((time, due)) = keys.time.planned else { return };
        self.hold_locks(batch, due).await;
        self.txns.replica.clock().observe(Time::from_ms(time.own_ms()), self.cluster.options().max_skew);
    }

    /// Delays the commit until `due`. Queued transactions do not time out meanwhile.
    pub(super) async fn hold_locks(&mut self, batch: Sequence, due: Instant) {
        self.executor.is_running_turns.store(true, Ordering::Relaxed);
        while Instant::now() < due {
            self.next_event(due).await;
            self.resolve_stale(batch);
        }
    }
}
