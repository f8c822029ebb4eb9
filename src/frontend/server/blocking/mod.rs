//! Blocking commands (BLPOP and similar), whose clients wait until an element is available.
//!
//! ```text
//! try       run the command as received; if it finds an element, the client never blocks
//! register  add the client to the waiters of its keys (`replica/blocked_clients`)
//! try       an element may have arrived before the registration
//! sleep     until one of its keys is written; then retry that key, and sleep again if another client was faster
//! ```
//!
//! A timeout, CLIENT UNBLOCK or a disconnect ends the wait while the client sleeps. `retry.rs` retries one key.
//!
//! On a standalone node, a writer does not continue until the clients it woke have retried, so a client that pushes and
//! then reads sees only the remaining elements.
//!
//! In a cluster, the key's leader sends a wake-up (`services/wakeups`). It reads the key when a client is registered,
//! which replaces the second try. `order.rs` chooses among several keys, and `outage.rs` decides what follows an
//! attempt that lacks replicas.

mod claims;
mod order;
mod outage;
pub(crate) mod retry;
mod stream_ids;
mod wait;

pub(super) use outage::Outage;

use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::Args;
use annulus_kv::replica::WaitTicket;
use annulus_kv::wire::{CommandVerdict, ErrorKind};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::command::{BlockingSpec, CommandError, CommandFlags, GroupReader, OwnedArgs, ResolvedCommand};
use crate::server::blocking::claims::ClaimTimer;
use crate::server::blocking::retry::{BlockedCommand, RETRY_DELAY, RetryOutcome};
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::{Connection, ConnectionClosed};
use crate::session::{Client, ClientEvent, UnblockReason};

/// Maximum time that a writer waits for the clients it woke to retry.
const MAX_WRITER_WAIT: Duration = Duration::from_millis(5);
/// Number of times a writer checks on woken clients before it starts to sleep between checks. A client that takes
/// longer is waiting for the disk or for a CPU core.
const SPIN_CHECKS: u32 = 1000;
/// After this many wake-ups in quick succession that brought nothing, a client pauses before each retry. A leader whose
/// replica differs from the one that the command reads would otherwise keep it busy.
const MAX_FUTILE_WAKEUPS: u32 = 4;
/// The length of that pause. A client that sleeps for longer starts counting again.
const FUTILE_PAUSE: Duration = Duration::from_millis(10);
/// A timer duration that never expires in practice.
const FOREVER: Duration = Duration::from_secs(30 * 365 * 86_400);

/// Counts the wake-ups of one client that follow each other closely.
#[derive(Default)]
struct WakeupThrottle(u32);

impl WakeupThrottle {
    /// Counts a wake-up of a client that fell asleep at `since`, and pauses if there were too many.
    async fn admit(&mut self, since: Instant) {
        self.0 = if since.elapsed() < FUTILE_PAUSE { self.0.saturating_add(1) } else { 0 };
        if self.0 > MAX_FUTILE_WAKEUPS {
            sleep(FUTILE_PAUSE).await;
        }
    }
}

/// Marks a client as blocked until dropped.
struct BlockedGuard(Arc<Client>);

impl BlockedGuard {
    fn new(client: &Arc<Client>) -> BlockedGuard {
        client.block();
        BlockedGuard(Arc::clone(client))
    }
}

impl Drop for BlockedGuard {
    fn drop(&mut self) {
        self.0.unblock();
    }
}

/// Why a blocked client woke up.
enum WakeReason {
    /// It has just been registered, and the leaders of its keys will read them.
    Registered,
    /// The key with this index was written.
    KeyWritten(usize),
    /// It is time to retry all keys.
    RetryDue,
    /// Push messages are waiting in the client's outbox.
    Messages,
    TimedOut,
    Released(UnblockReason),
    Disconnected,
}

impl Connection {
    /// Runs a command that blocks if no element is available yet.
    pub(super) async fn run_blocking(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> Result<(), ConnectionClosed> {
        // The reply shows whether an element was found, so it is needed even with CLIENT REPLY OFF.
        let reply_mode = std::mem::take(&mut self.session.replies);
        let levels = self.session.levels;
        self.session.hides_errors = true;
        let is_answered = self.run_until_served(work, resolved, spans.clone()).await;
        self.session.hides_errors = false;
        self.session.replies = reply_mode;
        if !is_answered? {
            self.session.levels = levels;
            return Box::pin(self.postpone(work, spans)).await;
        }
        self.outage.end();
        self.exec_context(work).0.end(0, Some(resolved));
        self.session.replies.end_command();
        Ok(())
    }

    /// Leaves a request that has met an outage to the next batch, which admits it anew.
    async fn postpone(&mut self, work: &mut BufferSet, spans: Range<usize>) -> Result<(), ConnectionClosed> {
        work.output.clear();
        work.entries.clear();
        work.replies = 0;
        work.defer(spans);
        self.clear_batch(work);
        sleep(RETRY_DELAY).await;
        self.time_slice.end();
        self.check_connected(work).await
    }

    /// Runs the command as received. If that finds nothing, returns the result of [`Connection::stream_ids`].
    async fn try_first(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> Result<Option<Vec<u8>>, ConnectionClosed> {
        let is_standalone = self.reactor.services.coordinator.is_standalone();
        let finds_nothing = if !is_standalone && Box::pin(self.would_block(work, resolved, spans.clone())).await? {
            // The bookkeeping of `run_atomic`, which is skipped.
            self.session.levels.end_next();
            work.replies += 1;
            let step = RequestStep::Finish(resolved);
            work.entries.push(RequestEntry { spans: spans.clone(), operations: 0..0, step });
            work.output.is_empty()
        } else {
            self.run_atomic(work, resolved, spans.clone()).await == CommandVerdict::Nothing
        };
        if !finds_nothing {
            return Ok(None);
        }
        self.publish_before_blocking(work).await;
        Ok(self.stream_ids(work, resolved, spans).await)
    }

    /// Returns `false` if the command has to start again, because its first attempt has met an outage.
    async fn run_until_served(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> Result<bool, ConnectionClosed> {
        let Some(carried) = self.try_first(work, resolved, spans.clone()).await? else {
            let command = resolved.command;
            let starts_again = self.outage_error(work, command.flags.has(CommandFlags::READONLY)).is_some()
                && command.blocking_spec(Args::new(&work.input, &work.spans[spans])).is_some()
                && self.outage.record_failure();
            return Ok(!starts_again);
        };
        self.outage.end();
        self.feed_monitors_before_wait(work, spans.clone());
        if self.session.tracking.is_some() {
            let services = &self.reactor.services;
            services.tracking.begin_blocking(self.session.client.id, services.push_limits());
        }
        let begun = self.reactor.clock.monotonic();
        let waited = self.wait_for_elements(work, resolved, spans, &carried).await;
        let elapsed = self.reactor.clock.monotonic().saturating_sub(begun);
        // Time spent blocked at the client's request does not count as latency.
        self.waited += elapsed;
        self.arrived += elapsed;
        self.time_slice.end();
        waited.map(|()| true).inspect_err(|_| work.output.clear())
    }

    async fn wait_for_elements(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
        stream_ids: &[u8],
    ) -> Result<(), ConnectionClosed> {
        let command = OwnedArgs::copy_of(Args::new(&work.input, &work.spans[spans]));
        let args = command.args();
        let Some(spec) = resolved.command.blocking_spec(args) else { return Ok(()) };
        let mut order = self.key_order(resolved, args, &spec);
        let BlockingSpec { timeout, keys, kind, group } = spec;
        let group = group.map(|group| GroupReader::of(args, group));
        let services = Arc::clone(&self.reactor.services);
        let client = Arc::clone(&self.session.client);
        let waiting = services.coordinator.replica().waiting();
        let database = self.session.database;
        let after = resolved.command.stream_positions(args, &keys, stream_ids);
        let names = || keys.iter().map(|key| args.get(*key));
        let enter = || waiting.register(database, names(), kind, group.map(|it| it.group), &after);
        let mut woken = if waiting.uses_wakeups() { WakeReason::Registered } else { WakeReason::RetryDue };
        let mut waiter = enter();
        client.set_last_command(resolved.index);
        let mut deadline = std::pin::pin!(sleep_until(Instant::now() + timeout.unwrap_or(FOREVER)));
        let mut due = None;
        let mut claims = ClaimTimer::default();
        let mut blocked = None;
        let mut throttle = WakeupThrottle::default();
        let mut is_announced = false;
        loop {
            let tried: Vec<usize> = match woken {
                WakeReason::Registered => Vec::new(),
                WakeReason::KeyWritten(index) => self.keys_to_try(work, &mut order, &waiter, index).await,
                WakeReason::RetryDue => (0..keys.len()).collect(),
                WakeReason::Messages => {
                    self.send_messages(work, waiter).await?;
                    waiter = enter();
                    (0..keys.len()).collect()
                }
                WakeReason::TimedOut | WakeReason::Released(UnblockReason::TimedOut) => return self.reply_null(work),
                WakeReason::Released(UnblockReason::Error) => return self.reply_unblocked(work),
                WakeReason::Disconnected => return Err(ConnectionClosed),
            };
            let tries_all = tried.len() >= keys.len();
            due.take_if(|_| tries_all);
            let reader = group.map(|group| claims.reader(group));
            let at_key = |key| BlockedCommand { resolved, args, key, kind, group: reader, stream_ids, is_announced };
            let commands = tried.into_iter().filter_map(|index| Some((index, at_key(*keys.get(index)?))));
            match self.retry_each(work, commands, &waiter, deadline.deadline(), &mut due).await? {
                RetryOutcome::Replied(_) => return Ok(()),
                RetryOutcome::Waits(_) if tries_all => self.outage.end(),
                RetryOutcome::Waits(_) | RetryOutcome::Outage(_) => {}
            }
            // After the first retry, which ignores the queue order: a client listed as blocked is served in order.
            blocked.get_or_insert_with(|| BlockedGuard::new(&client));
            let claim_due = self.next_claim(work, &mut claims, group, names()).await;
            due = due.into_iter().chain(claim_due).min();
            if due.is_some() {
                waiter.mark_timed_retry();
            }
            let asleep = Instant::now();
            let pause = due.map(|due| due.saturating_duration_since(asleep));
            woken = self.next_wake(work, &client, &waiter, deadline.as_mut(), pause).await;
            is_announced = waiting.uses_wakeups() && matches!(woken, WakeReason::KeyWritten(_));
            if is_announced {
                throttle.admit(asleep).await;
            }
        }
    }

    /// Leaves the queue while it sends the client's messages: a client that does not read must not delay other waiters.
    async fn send_messages(&mut self, work: &mut BufferSet, waiter: WaitTicket<'_>) -> Result<(), ConnectionClosed> {
        work.output.clear();
        self.session.client.outbox.move_into(&mut work.output);
        drop(waiter);
        self.send(work).await
    }

    /// Retries `commands` until one replies or meets an outage. Brings `due` forward to the time of the next retry.
    async fn retry_each(
        &mut self,
        work: &mut BufferSet,
        commands: impl Iterator<Item = (usize, BlockedCommand<'_>)>,
        waiter: &WaitTicket<'_>,
        deadline: Instant,
        due: &mut Option<Instant>,
    ) -> Result<RetryOutcome, ConnectionClosed> {
        for (index, command) in commands {
            let outcome = self.retry_as_waiter(work, &command, waiter, index, deadline).await?;
            let RetryOutcome::Waits(delay) = outcome else {
                due.get_or_insert_with(|| Instant::now() + RETRY_DELAY);
                return Ok(outcome);
            };
            *due = due.iter().copied().chain(delay.map(|delay| Instant::now() + delay.min(FOREVER))).min();
        }
        Ok(RetryOutcome::Waits(None))
    }

    /// Retries `command` at the key that `waiter` knows by `index`.
    async fn retry_as_waiter(
        &mut self,
        work: &mut BufferSet,
        command: &BlockedCommand<'_>,
        waiter: &WaitTicket<'_>,
        index: usize,
        deadline: Instant,
    ) -> Result<RetryOutcome, ConnectionClosed> {
        let mut outcome = self.retry(work, command).await.inspect_err(|_| waiter.pass_on(index))?;
        // A lock or a transfer may take long without being a reason to turn to another node.
        if let RetryOutcome::Outage(error) = outcome
            && !self.outage.record_failure()
            && (error == ErrorKind::Unavailable || Instant::now() >= deadline)
        {
            outcome = RetryOutcome::Replied(CommandVerdict::Failed);
        }
        if let RetryOutcome::Replied(verdict) = &outcome {
            if verdict.is_error() {
                // The element is still there, so pass the wake-up on to the next waiter.
                waiter.pass_on(index);
            }
            // Idle time counts from now, not from the start of the wait.
            self.session.client.active_ms.store(work.batch.now_ms(), Ordering::Relaxed);
        }
        Ok(outcome)
    }

    /// Waits for the next event that concerns `waiter`, for at most `pause`.
    async fn next_wake(
        &mut self,
        work: &mut BufferSet,
        client: &Client,
        waiter: &WaitTicket<'_>,
        deadline: Pin<&mut Sleep>,
        pause: Option<Duration>,
    ) -> WakeReason {
        client.end_execution();
        let may_time_out = !self.outage.has_begun();
        tokio::select! {
            biased;
            call = client.next_event() => match call {
                ClientEvent::Close => WakeReason::Disconnected,
                ClientEvent::Messages => WakeReason::Messages,
            },
            release = client.released() => WakeReason::Released(release),
            () = self.closed(work) => WakeReason::Disconnected,
            index = waiter.signalled() => WakeReason::KeyWritten(index),
            () = deadline, if may_time_out => WakeReason::TimedOut,
            () = sleep(pause.unwrap_or(FOREVER)), if pause.is_some() => WakeReason::RetryDue,
        }
    }

    fn reply_null(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        work.output.clear();
        self.exec_context(work).0.reply().null_array();
        Ok(())
    }

    fn reply_unblocked(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        work.output.clear();
        self.exec_context(work).0.write_error(&CommandError::text("UNBLOCKED client unblocked via CLIENT UNBLOCK"));
        Ok(())
    }

    /// Whether a woken client has yet to retry, possibly because of a write by this connection. With wake-ups that
    /// client may be on any node, so writers do not wait.
    #[inline]
    pub(super) fn has_woken_waiters(&self, work: &BufferSet) -> bool {
        let waiting = self.reactor.services.coordinator.replica().waiting();
        waiting.has_observers() && !waiting.uses_wakeups() && !waiting.is_quiescent() && work.batch.writes()
    }

    /// Gives the clients woken by this connection's writes time to retry.
    #[cold]
    pub(super) async fn yield_to_waiters(&mut self) {
        let services = Arc::clone(&self.reactor.services);
        let waiting = services.coordinator.replica().waiting();
        let begun = self.reactor.clock.monotonic();
        let mut waited = Duration::ZERO;
        let mut checks = 0;
        while !waiting.is_quiescent() && waited < MAX_WRITER_WAIT {
            match checks < SPIN_CHECKS {
                true => tokio::task::yield_now().await,
                false => Box::pin(tokio::time::sleep(MAX_WRITER_WAIT / 5)).await,
            }
            self.time_slice.end();
            (waited, checks) = (self.reactor.clock.monotonic().saturating_sub(begun), checks + 1);
        }
        self.waited += waited;
    }
}
