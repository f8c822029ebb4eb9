//! Atomic multi-key commands, such as MGET, MSET and DEL, on a standalone node, as in Redis.
//!
//! The command locks all its keys, after fetching their cold records. If these are too large to keep in memory at once,
//! it takes the exclusive lock for those keys instead, so that only their writers wait for the disk. A read of that many
//! values cannot be answered atomically either way: it reads key by key, and only as many values at a time as fit into one
//! part of the reply. [`Batch::take_read_by_key`] reports that.

use annulus_storage::Access;

use crate::coordinator::batch::NextRequest;
use crate::coordinator::request::BatchRequest;
use crate::coordinator::{Batch, BatchProgress, Coordinator, StallTimer};
use crate::replica::{Action, Applied, LockResult, Params, Reach};

/// How many bytes of values are read for one part of a reply.
const REPLY_PART_BYTES: usize = 1 << 20;
/// How often a multi-get fetches its cold keys; the SSTables may change between the fetch and the read.
const MAX_FETCHES: usize = 8;

/// How the operations of one command run.
enum Atomicity {
    /// Each operation independently.
    Independent,
    /// All are reads, of one snapshot.
    MultiGet,
    /// Some are writes; all keys are locked.
    MultiWrite,
}

impl Coordinator {
    /// Runs the operations of one command without waiting; those on several keys atomically. After `Waiting`, continue
    /// with [`ExecMode::Command`](crate::coordinator::ExecMode::Command).
    #[inline]
    pub fn advance_command(&self, batch: &mut Batch, input: &[u8], until: usize) -> BatchProgress {
        match self.atomicity(batch, until) {
            Atomicity::Independent => self.advance_each(batch, input, until),
            Atomicity::MultiGet => self.try_multi_get(batch, input, until),
            Atomicity::MultiWrite => self.try_multi_write(batch, input, until),
        }
    }

    /// Implements [`ExecMode::Command`](crate::coordinator::ExecMode::Command).
    pub(in crate::coordinator) async fn execute_command(&self, batch: &mut Batch, input: &[u8], until: usize) {
        let done = match self.atomicity(batch, until) {
            Atomicity::Independent => return self.execute_until(batch, input, until).await,
            Atomicity::MultiGet => self.fetch_and_multi_get(batch, input, until).await,
            Atomicity::MultiWrite => match self.lock_and_commit(Access::Change, batch, input, until).await {
                Ok(done) => done,
                Err(failure) => return batch.fail_until(until, failure),
            },
        };
        if done {
            return;
        }
        if batch.cell(batch.done()).is_some_and(|operation| operation.action.returns_value()) {
            return self.read_reply_part(batch, input, until).await;
        }
        let first = batch.done();
        let keys = batch.take_keys(Access::Change, input, until);
        let _turn = match self.lock_keys(batch, &keys).await {
            Ok(turn) => turn,
            Err(failure) => return batch.fail_until(until, failure),
        };
        batch.refresh_time(&self.replica);
        self.execute_until(batch, input, until).await;
        if let Err(failure) = self.commit_exclusive(batch).await {
            batch.fail_since(first, failure);
        }
    }

    /// Reads all keys at one instant. Returns `Waiting`, with nothing done, if one cannot be read yet.
    fn try_multi_get(&self, batch: &mut Batch, input: &[u8], until: usize) -> BatchProgress {
        if self.has_undecided_expiry(batch, input, until) {
            return BatchProgress::Waiting;
        }
        let first = batch.done();
        let kept = batch.arena_bytes();
        let keys = batch.take_keys(Access::Look, input, until);
        let snapshot = self.replica.multi_get(&keys);
        while batch.done() < until {
            let index = batch.done() - first;
            let NextRequest { request, work, .. } = batch.next_request(input);
            let applied = match request {
                BatchRequest::Cell(operation) => self.replica.apply_multi_get(&snapshot, index, operation, work),
                BatchRequest::GlobalRequest(..) => Applied::Cold,
            };
            if batch.record_applied(applied).is_some() {
                batch.roll_back(first, kept);
                break;
            }
        }
        drop(snapshot);
        batch.recycle_keys(keys);
        if batch.done() == until { BatchProgress::Done } else { BatchProgress::Waiting }
    }

    /// Writes all keys at one instant. Returns `Waiting`, with nothing done, if they cannot be locked now.
    fn try_multi_write(&self, batch: &mut Batch, input: &[u8], until: usize) -> BatchProgress {
        let keys = batch.take_keys(Access::Change, input, until);
        let advanced = match self.replica.lock(&keys, &[]) {
            Ok(LockResult::Ready(locked)) => {
                self.apply_and_commit(locked, batch, input, until);
                BatchProgress::Done
            }
            _ => BatchProgress::Waiting,
        };
        batch.recycle_keys(keys);
        advanced
    }

    /// Fetches the cold records and reads all keys. Returns `false` if they are too large.
    async fn fetch_and_multi_get(&self, batch: &mut Batch, input: &[u8], until: usize) -> bool {
        for _ in 0..MAX_FETCHES {
            let cold = batch.cold_keys(&self.replica, input, batch.done()..until);
            let count = cold.len();
            match self.io.fetch_some(cold).await {
                Ok(fetched) if fetched.len() == count => batch.fetched = fetched,
                _ => return false,
            }
            let mut stall_timer = StallTimer::default();
            while self.has_undecided_expiry(batch, input, until) {
                if let Err(failure) = self.await_capacity(&mut stall_timer, !self.replica.is_store_locked()).await {
                    batch.fail_until(until, failure);
                    return true;
                }
            }
            batch.refresh_time(&self.replica);
            if self.try_multi_get(batch, input, until) == BatchProgress::Done {
                return true;
            }
            let action = batch.cell(batch.done()).map(|operation| operation.action);
            if matches!(action, Some(Action::Examine(_, Params { reach: Reach::ByteScan, .. }))) {
                return Box::pin(self.read_with_chunks(batch, input, until)).await;
            }
        }
        false
    }

    /// Runs operations one by one until their values fill one part of the reply. The rest get no outcome, and the
    /// command plans them again.
    async fn read_reply_part(&self, batch: &mut Batch, input: &[u8], until: usize) {
        batch.has_read_by_key = true;
        let full = batch.arena_bytes() + REPLY_PART_BYTES;
        while batch.done() < until && batch.arena_bytes() < full {
            let next = batch.done() + 1;
            self.execute_until(batch, input, next).await;
        }
        batch.skip(until);
    }

    /// Classifies the next operations before `until`.
    #[inline]
    fn atomicity(&self, batch: &Batch, until: usize) -> Atomicity {
        if until <= batch.done() + 1 || self.cluster.is_some() || batch.is_exclusive() {
            return Atomicity::Independent;
        }
        let mut atomicity = Atomicity::MultiGet;
        for request in &batch.requests[batch.done()..until] {
            match request {
                BatchRequest::GlobalRequest(..) => return Atomicity::Independent,
                BatchRequest::Cell(operation) if operation.action.is_write() => atomicity = Atomicity::MultiWrite,
                BatchRequest::Cell(_) => {}
            }
        }
        atomicity
    }
}
