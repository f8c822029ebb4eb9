//! Blocks a client in WAIT or WAITAOF until enough replicas have its writes. A timeout or CLIENT UNBLOCK ends the wait,
//! and the command then replies with the number that it has reached.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::Args;
use annulus_kv::replica::Failure;
use annulus_kv::services::{AckCounter, Acks, ClientWrites};
use tokio::time::sleep;

use crate::command::{CommandError, ResolvedCommand, Services, WaitSpec};
use crate::server::blocking::{BlockedGuard, FOREVER};
use crate::server::buffer_pool::{BufferSet, RequestStep};
use crate::server::connection::{Connection, ConnectionClosed};
use crate::session::{ClientEvent, UnblockReason};

const UNBLOCKED: CommandError = CommandError::text("UNBLOCKED client unblocked via CLIENT UNBLOCK");

impl Connection {
    /// Runs a WAIT or WAITAOF.
    pub(in crate::server) async fn run_wait(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> Result<(), ConnectionClosed> {
        let services = Arc::clone(&self.reactor.services);
        let mut step = RequestStep::Finish(resolved);
        // Planning reports invalid arguments.
        if let Ok(spec) = WaitSpec::parse(Args::new(&work.input, &work.spans[spans.clone()]))
            && self.has_to_wait(spec.goal)
        {
            let begun = self.reactor.clock.monotonic();
            let mut writes = std::mem::take(&mut self.session.writes);
            self.session.client.set_last_command(resolved.index);
            self.feed_monitors_before_wait(work, spans.clone());
            if let Some(error) = self.block(work, &services, &mut writes, &spec).await? {
                step = RequestStep::Refuse(error, Some(resolved));
            }
            self.session.writes = writes;
            // Time spent blocked at the client's request counts neither as latency nor as idle time.
            let now = self.reactor.clock.monotonic();
            self.waited += now.saturating_sub(begun);
            self.arrived += now.saturating_sub(begun);
            self.time_slice.end();
            work.batch.clear(services.coordinator.replica().clock().now_at(now));
            self.session.client.active_ms.store(work.batch.now_ms(), Ordering::Relaxed);
        }
        self.plan(work, spans, step);
        self.run_entry(work, 0).await
    }

    /// Nobody waits for replicas that do not exist.
    fn has_to_wait(&mut self, goal: Acks) -> bool {
        let services = &self.reactor.services;
        let known = services.known_acks(&mut self.session);
        match services.coordinator.is_standalone() {
            true => !known.reach(goal.min(Acks::complete(1))),
            false => !known.reach(goal),
        }
    }

    /// Returns the error to reply with, if any.
    async fn block(
        &mut self,
        work: &mut BufferSet,
        services: &Services,
        writes: &mut ClientWrites,
        spec: &WaitSpec,
    ) -> Result<Option<CommandError>, ConnectionClosed> {
        let client = Arc::clone(&self.session.client);
        let _blocked = BlockedGuard::new(&client);
        client.end_execution();
        if self.session.tracking.is_some() {
            services.tracking.begin_blocking(client.id, services.push_limits());
        }
        let deadline = sleep(spec.timeout.map_or(FOREVER, |it| it.min(FOREVER)));
        let reached = reach(services, writes, spec.goal);
        tokio::pin!(deadline, reached);
        loop {
            tokio::select! {
                biased;
                event = client.next_event() => match event {
                    ClientEvent::Close => return Err(ConnectionClosed),
                    ClientEvent::Messages => {
                        client.outbox.move_into(&mut work.output);
                        self.send(work).await?;
                    }
                },
                reason = client.released() => return Ok(matches!(reason, UnblockReason::Error).then_some(UNBLOCKED)),
                result = &mut reached => {
                    if result.is_ok() {
                        self.session.write_levels.clear();
                    }
                    return Ok(result.err().map(|failure| CommandError::from(&failure)));
                }
                () = self.closed(work) => return Err(ConnectionClosed),
                () = &mut deadline => return Ok(None),
            }
        }
    }
}

async fn reach(services: &Services, writes: &mut ClientWrites, goal: Acks) -> Result<(), Failure> {
    let Some(acks) = AckCounter::new(&services.coordinator) else {
        return services.coordinator.io().sync_to_disk().await;
    };
    acks.wait(writes, goal).await;
    Ok(())
}
