//! Keeps transactions from starving other commands on the same key.
//!
//! A command needs several rounds, and waits for one batch in each. If that has used up a part of its time, the replica asks the
//! executor for a *pause*, in which no batch locks the key. This affects only speed.
//!
//! The transactions that a pause has held back return to the front of the queue, and one batch runs before the next pause begins.

use std::collections::HashSet;
use std::time::Duration;

use annulus_base::types::PartitionId;
use foldhash::fast::RandomState;
use tokio::time::Instant;

use crate::coordinator::Transactions;
use crate::coordinator::locking::batch::TurnRequest;
use crate::coordinator::locking::executor::Queue;
use crate::coordinator::locking::message::TxnRequest;
use crate::replica::BatchLocks;
use crate::wire::Blob;

/// A command asks for a pause if it meets a lock after this part of the request timeout.
const STARVATION_DIVISOR: u32 = 16;
/// The longest pause, as a part of the request timeout.
const MAX_PAUSE_DIVISOR: u32 = 4;

/// The keys that an executor leaves unlocked, now and after its running batch.
#[derive(Default)]
pub(super) struct KeyPause {
    /// Engine keys.
    cells: HashSet<Blob, RandomState>,
    until: Option<Instant>,
    /// In the order of their arrival.
    held_back: Vec<TurnRequest>,
    next_cells: HashSet<Blob, RandomState>,
    next_length: Duration,
}

impl KeyPause {
    pub(super) fn is_active(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() < until)
    }

    fn covers(&self, request: &TurnRequest) -> bool {
        self.is_active()
            && (!request.databases.is_empty() || request.cells.iter().any(|(_, cell)| self.cells.contains(cell)))
    }

    /// Takes those of `requests` that need a paused key.
    pub(super) fn hold_back(&mut self, requests: &mut Vec<TurnRequest>) {
        if self.until.is_some() {
            let covered: Vec<_> = requests.extract_if(.., |request| self.covers(request)).collect();
            self.held_back.extend(covered);
        }
    }

    /// When the transactions that are held back may go on, if there are any.
    pub(super) fn end(&self) -> Option<Instant> {
        if self.held_back.is_empty() { None } else { self.until }
    }
}

impl Queue {
    pub(super) fn push(&mut self, request: TurnRequest) {
        if self.pause.covers(&request) { self.pause.held_back.push(request) } else { self.waiting.push_back(request) }
    }

    /// Ends a pause that is over, or begins one that was asked for. Call it between batches.
    pub(super) fn update_pause(&mut self) {
        let has_held_back = !self.pause.held_back.is_empty();
        if self.pause.until.is_some_and(|until| Instant::now() >= until) {
            self.end_pause();
        }
        let Queue { pause, waiting, .. } = self;
        if has_held_back || pause.next_cells.is_empty() {
            return;
        }
        pause.cells.extend(std::mem::take(&mut pause.next_cells));
        pause.until = pause.until.max(Some(Instant::now() + std::mem::take(&mut pause.next_length)));
        let mut requests = Vec::from(std::mem::take(waiting));
        pause.hold_back(&mut requests);
        *waiting = requests.into();
    }

    /// Returns the transactions that were held back to the front of the queue.
    pub(super) fn end_pause(&mut self) {
        (self.pause.cells, self.pause.until) = (HashSet::default(), None);
        self.pause.held_back.drain(..).rev().for_each(|request| self.waiting.push_front(request));
    }
}

impl Transactions {
    /// Has this node's executor of `log` leave `cell` unlocked for `length` after its running batch.
    pub(super) fn pause_key(&self, log: PartitionId, cell: Blob, length: Duration) {
        let Some(executor) = self.executor(log) else { return };
        let queue = &mut *executor.queue.lock();
        if queue.is_running {
            queue.pause.next_cells.insert(cell);
            queue.pause.next_length =
                queue.pause.next_length.max(length.min(self.cluster.options().timeout / MAX_PAUSE_DIVISOR));
            executor.wake.notify_one();
        }
    }

    /// Asks for a pause of `cell` if the command that has met `locks` there is short of time. The pause grows with the time that
    /// the command has used, so that it soon suffices for all its rounds.
    pub(super) fn request_pause_if_starved(&self, locks: &BatchLocks, cell: &[u8], deadline: Instant) {
        let cluster = &self.cluster;
        let timeout = cluster.options().timeout;
        let used = timeout.saturating_sub(deadline.saturating_duration_since(Instant::now()));
        let log = locks.log;
        let executor = locks.batch.ballot.node();
        let length = used / 2;
        if used < timeout / STARVATION_DIVISOR || !locks.raise_pause(cell, length) {
            return;
        }
        if executor == cluster.me() {
            return self.pause_key(log, cell.into(), length);
        }
        let txns = self.owned();
        let request = TxnRequest::Pause { log, cell: cell.into(), length };
        // If it is lost, the command asks again at the next batch.
        cluster.background().spawn(async move { txns.ask_txn::<()>(executor, timeout, &request).await.ok() });
    }
}
