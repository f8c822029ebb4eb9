//! Holds a connection's requests during `CLIENT PAUSE`. A batch then has one request, so that each is checked.
//!
//! Invariant: a connection marks itself as executing before it looks for a pause, and a pause looks for executing
//! connections after it has begun. So a write either waits for the pause, or the pause waits for it.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use annulus_base::types::Args;
use annulus_resp::Scanned;
use tokio::time::sleep;

use crate::command::{Command, CommandFlags, resolve};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::input::Overflow;
use crate::server::pipeline::Gathered;
use crate::server::pipeline::durable::ExecutedBatch;
use crate::session::{ClientEvent, PauseMode};

/// The longest time between two looks at the clock, which may be stepped.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

fn may_write(command: &Command) -> bool {
    let has = |flag| command.flags.has(flag);
    has(CommandFlags::WRITE)
        || has(CommandFlags::REPLICATES)
        || has(CommandFlags::RUNS_SCRIPT) && !has(CommandFlags::READONLY)
}

/// Whether a command runs during an `ALL` pause. Restarting a node does not end a pause, so a library must be able to
/// find a node, set up a connection and end it.
fn is_never_held(command: &Command) -> bool {
    command.flags.has(CommandFlags::NO_AUTH) || command.flags.has(CommandFlags::ALLOW_PAUSED)
}

impl Connection {
    /// Marks the connection as executing, and returns whether clients may be paused.
    #[inline]
    pub(in crate::server) fn begin_execution(&self) -> bool {
        self.session.client.begin_execution();
        self.reactor.services.registry.pause.may_be_active()
    }

    /// Plans the next request as a batch of its own, unless it has to wait.
    #[cold]
    pub(super) fn gather_during_pause(&mut self, work: &mut BufferSet) -> Gathered {
        let spans = match self.next_request(work) {
            None => return Gathered::Nothing,
            Some(Ok(spans)) => spans,
            Some(Err(error)) => {
                self.refuse(work, error);
                return Gathered::Batch;
            }
        };
        work.defer(spans);
        if self.hold_time(work).is_some() { Gathered::Held } else { self.gather(work, 1) }
    }

    /// Returns how long the deferred request has to wait, if it does.
    fn hold_time(&self, work: &BufferSet) -> Option<Duration> {
        let (mode, left) = self.reactor.services.client_pause()?;
        let Scanned::Request(spans) = work.scanned.front()? else { return None };
        let args = Args::new(&work.input, &work.spans[spans.clone()]);
        let resolved = resolve(args).ok()?;
        if !self.session.is_authenticated() {
            return None;
        }
        let command = resolved.command;
        let is_held = match (mode, &self.session.queue) {
            (PauseMode::All, _) => !is_never_held(command),
            (PauseMode::Write, Some(queue)) if command.flags.has(CommandFlags::RUNS_QUEUE) => {
                (0..queue.count()).any(|index| resolve(queue.command(index)).is_ok_and(|it| may_write(it.command)))
            }
            (PauseMode::Write, _) => may_write(command),
        };
        is_held.then(|| {
            self.session.client.set_last_command(resolved.index);
            left
        })
    }

    /// Waits until the deferred request may run, and returns an empty batch. Push messages are still sent.
    ///
    /// # Errors
    /// The connection has ended; its request is not executed.
    #[cold]
    pub(super) async fn wait_out_pause(&mut self, work: &mut BufferSet) -> Result<ExecutedBatch, ConnectionClosed> {
        let client = Arc::clone(&self.session.client);
        let mut changes = self.reactor.services.registry.pause.watch();
        client.end_execution();
        client.hold();
        while let Some(left) = self.hold_time(work) {
            let event = tokio::select! {
                biased;
                event = client.next_event() => Some(event),
                () = poll_fn(|context| self.poll_closed(work, Overflow::Leave, context)) => Some(ClientEvent::Close),
                _ = changes.changed() => None,
                () = sleep(left.min(CLOCK_CHECK_INTERVAL)) => None,
            };
            match event {
                Some(ClientEvent::Close) => return Err(ConnectionClosed),
                Some(ClientEvent::Messages) => {
                    self.append_messages(work);
                    self.send(work).await?;
                }
                None => {}
            }
        }
        if poll_fn(|context| Poll::Ready(self.poll_closed(work, Overflow::Leave, context).is_ready())).await {
            return Err(ConnectionClosed);
        }
        client.active_ms.store(self.reactor.clock.wall_ms(), Ordering::Relaxed);
        client.unblock();
        self.share.restart_turn();
        self.time_slice.end();
        Ok(ExecutedBatch { finished_at: self.reactor.clock.monotonic(), share_ns: 0, bulk_bytes: None })
    }
}
