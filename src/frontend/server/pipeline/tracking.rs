//! Client-side caching around a batch: tracks the keys that it is about to read. Afterwards it tracks those that its scripts
//! have read, and has the invalidations of its writes sent with its replies. Runs only while some connection of the node tracks keys.

use std::sync::atomic::Ordering;

use annulus_base::types::Args;

use crate::command::{Command, CommandFlags, CommandRole, resolve};
use crate::server::buffer_pool::{BufferSet, RequestStep};
use crate::server::connection::Connection;
use crate::server::pipeline::Gathered;
use crate::session::{BatchKeys, KeyUse, SessionTracking};

/// Collects the keys of a batch's commands.
struct KeyCollector {
    keys: BatchKeys,
    tracking: Option<SessionTracking>,
    /// Whether the batch has scripts that have to report the keys they use.
    records_scripts: bool,
}

impl KeyCollector {
    /// Adds a command. `is_local` says that this node coordinates its reads, which then include the local replica.
    fn add(&mut self, command: &Command, args: Args<'_>, is_local: bool) {
        let has = |flag| command.flags.has(flag);
        if command.role == CommandRole::ClientCaching {
            self.tracking.iter_mut().for_each(|tracking| tracking.has_caching_call = true);
        }
        let keys = || command.key_indexes(args).map(|index| Box::from(args.get(index)));
        if let Some(tracking) = self.tracking
            && has(CommandFlags::RUNS_SCRIPT)
        {
            self.records_scripts = true;
            self.keys.tracks_scripts |= tracking.tracks_reads();
            return self.keys.declared.extend(keys());
        }
        if has(CommandFlags::READONLY) && self.tracking.is_some_and(SessionTracking::tracks_reads) {
            self.keys.reads.extend(keys().map(|key| (key, is_local)));
        }
        if has(CommandFlags::WRITE) || has(CommandFlags::RUNS_SCRIPT) && !has(CommandFlags::READONLY) {
            self.keys.writes.extend(keys());
        }
    }

    /// Ends a command outside a transaction. `CLIENT CACHING` applies to the next command other than `CLIENT`.
    fn end_command(&mut self, args: Args<'_>) {
        if !args.get(0).eq_ignore_ascii_case(b"CLIENT") && !args.get(0).eq_ignore_ascii_case(b"MULTI") {
            self.tracking.iter_mut().for_each(|tracking| tracking.has_caching_call = false);
        }
    }
}

impl Connection {
    /// Tracks the keys that the gathered commands read, and returns all their keys.
    #[cold]
    pub(super) fn begin_tracking(&mut self, work: &BufferSet, gathered: &Gathered) -> Box<BatchKeys> {
        let mut collector =
            KeyCollector { keys: BatchKeys::default(), tracking: self.session.tracking, records_scripts: false };
        let args_at = |spans: &std::ops::Range<usize>| Args::new(&work.input, &work.spans[spans.clone()]);
        if let Gathered::Atomic(resolved, spans) = gathered {
            collector.add(resolved.command, args_at(spans), false);
            if let Some(queue) = &self.session.queue
                && resolved.command.flags.has(CommandFlags::RUNS_QUEUE)
            {
                for args in (0..queue.count()).map(|index| queue.command(index)) {
                    resolve(args).into_iter().for_each(|queued| collector.add(queued.command, args, false));
                }
            }
            collector.end_command(args_at(spans));
        }
        if let Gathered::Run(run) = gathered {
            for request in run.commands() {
                collector.add(request.resolved.command, args_at(&request.spans), false);
                collector.end_command(args_at(&request.spans));
            }
        }
        for entry in &work.entries {
            if let RequestStep::Finish(resolved) | RequestStep::Forward(resolved, _) = &entry.step {
                collector.add(resolved.command, args_at(&entry.spans), matches!(entry.step, RequestStep::Finish(_)));
            }
            if !matches!(entry.step, RequestStep::Queued) {
                collector.end_command(args_at(&entry.spans));
            }
        }
        let services = &self.reactor.services;
        let KeyCollector { keys, tracking, records_scripts } = collector;
        self.session.script_keys = records_scripts.then(Box::default);
        if tracking.is_some() {
            self.session.tracking = tracking;
            // Changes that are older than the reads must not invalidate them.
            services.read_own_feed();
            let max_keys = services.admin.tunables().tracking_max_keys.load(Ordering::Relaxed);
            services.tracking.begin_batch(self.session.client.id, &keys, max_keys, services.push_limits());
        }
        Box::new(keys)
    }

    /// Queues the invalidations that the executed batch has caused or has held back.
    #[cold]
    pub(super) fn end_tracking(&mut self, work: &mut BufferSet, keys: &mut BatchKeys) {
        let services = &self.reactor.services;
        let id = self.session.client.id;
        if let Some(used) = self.session.script_keys.take() {
            let written = used.in_order().filter(|(usage, _)| *usage == KeyUse::Write);
            keys.writes.extend(written.map(|(_, key)| Box::from(key)));
            if keys.tracks_scripts {
                let max_keys = services.admin.tunables().tracking_max_keys.load(Ordering::Relaxed);
                services.tracking.track_script_reads(id, &used, max_keys, services.push_limits());
            }
        }
        services.read_own_feed();
        if services.coordinator.is_standalone() {
            // The feed has reported exactly what has changed, in order.
            keys.writes.clear();
        } else if !keys.writes.is_empty() {
            // Another node may have run the write, and its report can arrive after the reply.
            services.tracking.invalidate_written(id, keys, services.push_limits());
        }
        if self.session.tracking.is_some() {
            services.tracking.end_batch(id, (&*keys, work.batch.traces().own_dots()), services.push_limits());
        }
    }
}
