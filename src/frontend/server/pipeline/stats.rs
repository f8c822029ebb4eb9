//! Records an executed batch for SLOWLOG, the command statistics, CLIENT LIST and MONITOR.
//!
//! As in Redis, times cover execution only, not the wait for the WAL or the client. Reading the clock costs a tenth of
//! a short command, so commands that were planned together share one measurement, called a lap. Each unbatched command
//! (`unbatched.rs`) has its own lap. SLOWLOG uses lap times; the statistics divide the time of all short laps evenly among
//! their commands.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::Args;
use annulus_kv::coordinator::LookupCounts;

use crate::command::{CommandFlags, LatencyEvent, LatencyMonitor, OwnedArgs, ResolvedCommand, SlowBatch, SlowLog};
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::Connection;
use crate::server::pipeline::is_monitored;
use crate::session::CommandSource;
use crate::status::BatchTiming;

/// The time of a lap at least this long is not shared with other laps, and may be a latency spike.
const SLOW_LAP: Duration = LatencyMonitor::RESOLUTION;

/// Times a batch: one lap for the commands planned together, and one for each unbatched command after them.
pub(crate) struct LapTimer {
    pub(crate) started: Duration,
    /// The number of entries whose laps have ended; `spent` is their total time.
    ended: usize,
    spent: Duration,
    /// The number of those entries with short laps; `shared` is their total time.
    short: usize,
    shared: Duration,
}

impl LapTimer {
    pub(crate) fn new(started: Duration) -> LapTimer {
        LapTimer { started, ended: 0, spent: Duration::ZERO, short: 0, shared: Duration::ZERO }
    }

    /// Returns the average time of a command in the short laps.
    #[inline]
    pub(crate) fn share_ns(&self) -> u64 {
        self.shared.as_nanos() as u64 / self.short.max(1) as u64
    }
}

impl Connection {
    /// Ends the current lap, which covers all entries not yet timed.
    #[inline]
    pub(crate) fn end_lap(&self, work: &mut BufferSet, laps: &mut LapTimer, now: Duration) {
        let spent = now.saturating_sub(laps.started).saturating_sub(self.waited);
        let first = laps.ended;
        let took = spent.saturating_sub(laps.spent);
        (laps.ended, laps.spent) = (work.entries.len(), spent);
        if SlowLog::is_slow(self.reactor.services.admin.tunables(), took) {
            self.log_slow(work, first, took);
        }
        let count = laps.ended - first;
        if took >= SLOW_LAP && count > 0 {
            self.record_latency(work, first, took);
            work.slow.push((first..laps.ended, took.as_nanos() as u64 / count as u64));
        } else {
            (laps.short, laps.shared) = (laps.short + count, laps.shared + took);
        }
    }

    /// Counts the calls of a batch whose replies are ready.
    #[inline]
    pub(crate) fn count_calls(&self, work: &BufferSet, took: BatchTiming) {
        let stats = &self.reactor.services.stats;
        let mut first = 0;
        for (long, share_ns) in &work.slow {
            stats.count_batch(work.calls(first..long.start), took);
            stats.count_batch(work.calls(long.clone()), BatchTiming { share_ns: *share_ns, ..took });
            first = long.end;
        }
        stats.count_batch(work.calls(first..work.entries.len()), took);
    }

    #[cold]
    fn record_latency(&self, work: &BufferSet, first: usize, took: Duration) {
        let mut commands = work.entries[first..].iter().filter_map(|entry| entry.step.command());
        let is_fast = commands.all(|resolved| resolved.command.flags.has(CommandFlags::FAST));
        let event = if is_fast { LatencyEvent::FastCommand } else { LatencyEvent::Command };
        self.reactor.services.record_latency(event, took, self.reactor.clock.wall_ms());
    }

    #[cold]
    fn log_slow(&self, work: &BufferSet, first: usize, elapsed: Duration) {
        let services = &self.reactor.services;
        let slow = SlowBatch { client: &self.session.client, now_ms: work.batch.now_ms(), elapsed };
        let mut commands = Vec::with_capacity(work.entries.len() - first);
        for RequestEntry { spans, step, .. } in &work.entries[first..] {
            if let RequestStep::Finish(resolved) | RequestStep::Forward(resolved, _) = step
                && !resolved.command.flags.has(CommandFlags::SECRET)
            {
                commands.push(Args::new(&work.input, &work.spans[spans.clone()]));
            }
        }
        let masked = Vec::from_iter(commands.iter().map(|args| services.mask_uploads(*args)));
        for (args, masked) in commands.iter_mut().zip(&masked) {
            *args = masked.as_ref().map_or(*args, OwnedArgs::args);
        }
        services.slow_log.record(services.admin.tunables(), &commands, &slow);
    }

    /// Shows the only command of the batch to MONITOR clients, before it waits.
    pub(crate) fn feed_monitors_before_wait(&self, work: &mut BufferSet, spans: Range<usize>) {
        work.monitored = 1;
        if self.reactor.services.monitors.is_active() {
            let caller = (CommandSource::Client(&self.session.client.address), work.batch.now_ms());
            let args = Args::new(&work.input, &work.spans[spans]);
            self.reactor.services.feed_monitors(args, self.session.database, caller);
        }
    }

    /// Sends the commands of the batch to MONITOR clients.
    #[cold]
    fn feed_monitors(&self, work: &BufferSet) {
        let caller = (CommandSource::Client(&self.session.client.address), work.batch.now_ms());
        for RequestEntry { spans, step, operations } in work.entries.iter().skip(work.monitored) {
            // A script has been shown together with the commands that it called.
            let shown = step.command().filter(|resolved| !resolved.command.flags.has(CommandFlags::RUNS_SCRIPT));
            if shown.is_some_and(|resolved| is_monitored(resolved.command)) {
                let database = work.batch.database(operations.start).unwrap_or(self.session.database);
                self.reactor.services.feed_monitors(
                    Args::new(&work.input, &work.spans[spans.clone()]),
                    database,
                    caller,
                );
            }
        }
    }

    /// Records the batch's effects, except for its calls, which are counted when their replies are ready.
    #[inline]
    pub(crate) fn record_batch(&mut self, work: &BufferSet) {
        let services = &self.reactor.services;
        // A monitor also sets the write notification flag, which is cheaper to check because it is already in the CPU
        // cache.
        if services.coordinator.replica().waiting().has_observers() && services.monitors.is_active() {
            self.feed_monitors(work);
        }
        let client = &self.session.client;
        client.active_ms.store(work.batch.now_ms(), Ordering::Relaxed);
        client.query_bytes.store(work.input.len().saturating_sub(self.scanner.consumed()) as u64, Ordering::Relaxed);
        client.reply_bytes.store(work.output.len() as u64, Ordering::Relaxed);
        let mut lookups = LookupCounts::default();
        for RequestEntry { operations, step, .. } in &work.entries {
            if let RequestStep::Finish(ResolvedCommand { command, .. }) = step
                && command.flags.has(CommandFlags::READONLY)
            {
                lookups += work.batch.lookups(operations.start, operations.end);
            }
        }
        services.stats.count_lookups(lookups);
        self.sample_keys(work);
        if let Some(resolved) = work.entries.last().and_then(|entry| entry.step.command()) {
            client.set_last_command(resolved.index);
        }
    }
}
