//! What is noted of a batch that was carried out: for SLOWLOG, the statistics, CLIENT LIST and those who monitor.
//!
//! Times are those of the execution, as in Redis: neither the wait for the log nor that for the client. To read the clock costs a tenth
//! of a short command, so commands that were planned together have one time, a lap. Each that runs `behind` them has its own. SLOWLOG
//! goes by laps; the statistics share out the time of all short ones evenly.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::command::{Flags, Resolved, SlowBatch, SlowLog};
use crate::coordinator::Lookups;
use crate::server::connection::Connection;
use crate::server::execute::is_shown;
use crate::server::work::{Entry, EntryStep, Work};
use crate::session::Caller;
use crate::status::Took;
use crate::types::Args;

/// Of a lap that takes so long the others get no share.
const LONG: Duration = Duration::from_millis(1);

/// The times of a batch: a lap for what was planned together, and one for each command behind that.
pub(super) struct Laps {
    pub(super) started: Duration,
    /// Entries whose laps are over, and what they took.
    ended: usize,
    spent: Duration,
    /// Those of them whose laps were short, and what they took.
    short: usize,
    shared: Duration,
}

impl Laps {
    pub(super) fn new(started: Duration) -> Laps {
        Laps { started, ended: 0, spent: Duration::ZERO, short: 0, shared: Duration::ZERO }
    }

    /// What each command of a short lap took.
    #[inline]
    pub(super) fn share_ns(&self) -> u64 {
        self.shared.as_nanos() as u64 / self.short.max(1) as u64
    }
}

impl Connection {
    /// Ends the lap of the entries that have none yet.
    #[inline]
    pub(super) fn end_lap(&self, work: &mut Work, laps: &mut Laps, now: Duration) {
        let spent = now.saturating_sub(laps.started).saturating_sub(self.waited);
        let (first, took) = (laps.ended, spent.saturating_sub(laps.spent));
        (laps.ended, laps.spent) = (work.entries.len(), spent);
        if SlowLog::is_slow(self.reactor.services.admin.tunables(), took) {
            self.log_slow(work, first, took);
        }
        let count = laps.ended - first;
        if took >= LONG && count > 0 {
            work.long.push((first..laps.ended, took.as_nanos() as u64 / count as u64));
        } else {
            (laps.short, laps.shared) = (laps.short + count, laps.shared + took);
        }
    }

    /// Counts the calls of a batch whose replies are ready.
    #[inline]
    pub(super) fn count_calls(&self, work: &Work, took: Took) {
        let (stats, mut first) = (&self.reactor.services.stats, 0);
        for (long, share_ns) in &work.long {
            stats.count_batch(work.calls(first..long.start), took);
            stats.count_batch(work.calls(long.clone()), Took { share_ns: *share_ns, ..took });
            first = long.end;
        }
        stats.count_batch(work.calls(first..work.entries.len()), took);
    }

    #[cold]
    fn log_slow(&self, work: &Work, first: usize, elapsed: Duration) {
        let services = &self.reactor.services;
        let slow = SlowBatch { client: &self.session.client, now_ms: work.batch.now_ms(), elapsed };
        for Entry { spans, step, .. } in &work.entries[first..] {
            if let EntryStep::Finish(Resolved { command, .. }) = step
                && !command.flags.has(Flags::SECRET)
            {
                let args = Args::new(&work.input, &work.spans[spans.clone()]);
                services.slow_log.record(services.admin.tunables(), args, &slow);
            }
        }
    }

    /// Shows the commands of the batch to those who watch.
    #[cold]
    fn show(&self, work: &Work) {
        let caller = (Caller::Client(self.session.client.address), work.batch.now_ms());
        for Entry { spans, step, operations } in &work.entries {
            if step.command().is_some_and(|resolved| is_shown(resolved.command)) {
                let database = work.batch.database(operations.start).unwrap_or(self.session.database);
                self.reactor.services.show(Args::new(&work.input, &work.spans[spans.clone()]), database, caller);
            }
        }
    }

    /// Takes note of what the batch did, but for its calls, which are counted when their replies are ready.
    #[inline]
    pub(super) fn observe(&mut self, work: &Work) {
        let services = &self.reactor.services;
        // A monitor makes writes noticed too, and that flag is in the processor's cache already.
        if services.coordinator.replica().waiting().is_noticed() && services.monitors.are_there() {
            self.show(work);
        }
        let client = &self.session.client;
        client.active_ms.store(work.batch.now_ms(), Ordering::Relaxed);
        client.query_bytes.store(work.input.len().saturating_sub(self.scanner.consumed()) as u64, Ordering::Relaxed);
        client.reply_bytes.store(work.output.len() as u64, Ordering::Relaxed);
        let mut lookups = Lookups::default();
        for Entry { operations, step, .. } in &work.entries {
            if let EntryStep::Finish(Resolved { command, .. }) = step
                && command.flags.has(Flags::READONLY)
            {
                lookups += work.batch.lookups(operations.start, operations.end);
            }
        }
        services.stats.count_lookups(lookups);
        if let Some(Entry { step: EntryStep::Finish(resolved), .. }) = work.entries.last() {
            self.session.note_command(resolved.command.name);
        }
    }
}
