//! Delays the replies of an executed batch until their data is durable or, if it already is, until the other ready
//! connections have run.
//!
//! All connections of a reactor wait here at the same time. If each kept a full buffer set, they would evict one
//! another from the CPU cache. A connection with only a few short replies therefore keeps a copy of those and returns
//! its buffers for the next connection to reuse.
//!
//! Invariant: no reply is sent before the data it reflects is durable.

use std::time::Duration;

use annulus_base::types::Lsn;
use annulus_env::yield_to_ready;
use annulus_kv::coordinator::DurabilityError;
use annulus_resp::Reply;
use smallvec::SmallVec;

use crate::command::{LatencyEvent, LatencyMonitor, publish_deferred};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed, IMMEDIATE_SEND_BYTES};
use crate::server::pipeline::command::protocol_of;
use crate::status::{BatchTiming, CommandCall};

/// Limits on the replies that wait without their buffer set. A larger batch amortises the cost of keeping its buffers.
const MAX_PARKED_REPLIES: usize = 32;
const MAX_PARKED_BYTES: usize = 4 << 10;

/// Timing and flags of an executed batch.
#[derive(Clone, Copy)]
pub(crate) struct ExecutedBatch {
    /// When execution ended.
    pub(crate) finished_at: Duration,
    /// Average time per command, excluding slow commands.
    pub(crate) share_ns: u64,
    /// The size of its requests, if they are large and may write.
    pub(crate) bulk_bytes: Option<usize>,
}

/// The WAL position that must be durable before replies are sent.
#[derive(Clone, Copy)]
struct DurabilityWait {
    position: Lsn,
    /// Whether this connection made some of the writes.
    is_own: bool,
}

/// The state that a connection keeps while it waits.
enum Parked {
    All(Box<BufferSet>),
    Replies { output: Box<[u8]>, count: usize, calls: SmallVec<CommandCall, 1> },
}

impl Connection {
    /// Waits until the replies in `work` may be sent, and counts its calls. Returns the buffers that then contain the
    /// replies.
    pub(crate) async fn await_durable(
        &mut self,
        mut work: Box<BufferSet>,
        executed: ExecutedBatch,
    ) -> Result<Box<BufferSet>, ConnectionClosed> {
        let pending = self.durability_wait(&work);
        if pending.is_none() {
            // Publish before other connections run, or their messages would overtake these.
            self.after_durable(&mut work);
        }
        let send_now = pending.is_none() && (work.output.len() > IMMEDIATE_SEND_BYTES || !self.time_slice.has_begun());
        let parked = if send_now { Parked::All(work) } else { self.park(work) };
        let (durable, ready) = match pending {
            Some(pending) => self.wait_durable(pending, executed.finished_at).await,
            None if send_now => (Ok(()), executed.finished_at),
            None => (Ok(()), self.yield_before_sending().await),
        };
        let mut work =
            self.unpark(parked, BatchTiming { share_ns: executed.share_ns, wait: ready.saturating_sub(self.arrived) });
        durable.or_else(|cause| self.refuse_replies(&mut work, &cause))?;
        if pending.is_some() {
            self.after_durable(&mut work);
        }
        Ok(work)
    }

    /// Publishes deferred messages and completes the receipt once a batch is durable.
    #[inline]
    fn after_durable(&self, work: &mut BufferSet) {
        if work.batch.has_messages() {
            publish_deferred(&self.reactor.services, &mut work.batch);
        }
        if let Some(receipt) = work.batch.receipt() {
            receipt.end();
        }
    }

    /// Publishes the keyspace events of a command that may go on to block, once its writes are durable.
    pub(crate) async fn publish_before_blocking(&self, work: &mut BufferSet) {
        if work.batch.has_messages() {
            if self.reactor.commit.wait(work.batch.position()).await.is_ok() {
                publish_deferred(&self.reactor.services, &mut work.batch);
            }
            work.batch.traces().clear();
        }
    }

    /// Sends the replies written so far, once their data is durable.
    pub(crate) async fn deliver(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        self.deliver_or_refuse(work).await.map(drop)
    }

    /// Sends the output when its last reply is incomplete. If errors replace the replies the connection is closed,
    /// because the command would continue its reply.
    pub(crate) async fn deliver_part(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        work.replies += 1;
        let is_delivered = self.deliver_or_refuse(work).await?;
        work.is_partly_sent = true;
        if is_delivered { Ok(()) } else { Err(ConnectionClosed) }
    }

    /// Sends the output. Returns `false` if errors were sent in place of the replies.
    async fn deliver_or_refuse(&mut self, work: &mut BufferSet) -> Result<bool, ConnectionClosed> {
        let begun = self.reactor.clock.monotonic();
        let (durable, ready) = match self.durability_wait(work) {
            Some(pending) => self.wait_durable(pending, begun).await,
            None => (Ok(()), begun),
        };
        let is_delivered = durable.is_ok();
        durable.or_else(|cause| self.refuse_replies(work, &cause))?;
        // A client that is slow to read must not hold up keyspace events.
        if work.batch.has_messages() {
            publish_deferred(&self.reactor.services, &mut work.batch);
        }
        self.send(work).await?;
        let sent = self.reactor.clock.monotonic();
        self.waited += sent.saturating_sub(begun);
        // The time that a client takes to read does not count as latency.
        self.arrived += sent.saturating_sub(ready);
        Ok(is_delivered)
    }

    #[inline]
    fn durability_wait(&self, work: &BufferSet) -> Option<DurabilityWait> {
        let position = work.batch.position();
        (!self.reactor.commit.is_durable(position)).then(|| DurabilityWait { position, is_own: work.batch.writes() })
    }

    /// Returns the buffers to the pool if they contain only a few short replies, which are copied out.
    #[inline]
    fn park(&self, work: Box<BufferSet>) -> Parked {
        let BufferSet { input, entries, batch, output, replies, is_partly_sent: is_torn, slow: long, .. } = &*work;
        let is_complete = input.is_empty() && !is_torn && !batch.has_messages() && batch.receipt().is_none();
        if !is_complete || !long.is_empty() || entries.len() > MAX_PARKED_REPLIES || output.len() > MAX_PARKED_BYTES {
            return Parked::All(work);
        }
        let mut calls = SmallVec::with_capacity(entries.len());
        work.calls(0..entries.len()).for_each(|call| calls.push(call));
        let parked = Parked::Replies { output: output[..].into(), count: *replies, calls };
        self.reactor.pool.put(work);
        parked
    }

    /// Counts the parked calls and returns buffers that contain their replies.
    #[inline]
    fn unpark(&self, parked: Parked, took: BatchTiming) -> Box<BufferSet> {
        let stats = &self.reactor.services.stats;
        match parked {
            Parked::All(work) => {
                self.count_calls(&work, took);
                work
            }
            Parked::Replies { output, count, calls } => {
                stats.count_batch(calls.iter().copied(), took);
                let mut work = self.reactor.pool.take();
                work.output.extend_from_slice(&output);
                work.replies = count;
                work
            }
        }
    }

    /// Waits until `pending` is durable or the wait fails. Returns the result and the time afterwards; `begun` is the
    /// start of the wait.
    async fn wait_durable(
        &mut self,
        pending: DurabilityWait,
        begun: Duration,
    ) -> (Result<(), DurabilityError>, Duration) {
        let commit = &self.reactor.commit;
        if pending.is_own {
            commit.throttle().await;
        }
        let durable = commit.wait(pending.position).await;
        self.time_slice.end();
        let now = self.reactor.clock.monotonic();
        if durable.is_ok() {
            let services = &self.reactor.services;
            let waited = now.saturating_sub(begun);
            services.stats.count_commit_wait(waited);
            if waited >= LatencyMonitor::RESOLUTION {
                services.record_latency(LatencyEvent::CommitWait, waited, self.reactor.clock.wall_ms());
            }
        }
        (durable, now)
    }

    /// Lets the other ready connections execute their requests before any reply is sent, and returns the time
    /// afterwards.
    ///
    /// A client process that is woken by one reply sends one request and sleeps again; woken by many, it handles them
    /// all. Redis does the same. With 50 clients this halves the context switches, and a `GET` costs server and client
    /// a tenth less CPU time.
    async fn yield_before_sending(&mut self) -> Duration {
        yield_to_ready().await;
        self.time_slice.end();
        self.reactor.clock.monotonic()
    }

    /// If the disk is full, replaces every unsent reply with that error. Any other failure closes the connection.
    #[cold]
    fn refuse_replies(&self, work: &mut BufferSet, cause: &DurabilityError) -> Result<(), ConnectionClosed> {
        // A partly sent reply cannot be replaced.
        if !matches!(cause, DurabilityError::Full(_)) || work.is_partly_sent {
            return Err(ConnectionClosed);
        }
        let error = format!("MISCONF {cause}");
        work.output.clear();
        for _ in 0..work.replies {
            Reply::new(&mut work.output, protocol_of(&self.session)).error(&error);
        }
        if work.replies > 0 {
            self.reactor.services.stats.count_errors(error.as_bytes(), None, work.replies as u64);
        }
        drop(work.batch.take_deferred());
        Ok(())
    }
}
