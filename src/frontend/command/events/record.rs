//! Turns the traces of a finished command into keyspace events, which wait in its batch until its writes are durable.
//! They are deferred like the messages of a transaction, so an attempt that is rolled back leaves none.

use std::ops::Range;

use annulus_base::types::{Args, Database};
use annulus_kv::coordinator::Batch;
use annulus_kv::replica::{Existed, FeedItem, FeedTopics, Reported, WriteTrace};
use annulus_model::causality::Dot;

use crate::command::context::Services;
use crate::command::events::EventClasses;
use crate::command::events::names::{Event, FIELDS_EXPIRED, KEY_MISS, NEW, TracedWrite};
use crate::command::table::{Command, CommandFlags};

/// Takes the place of the command name in a deferred message whose payload is encoded [`FeedItem`]s.
pub(in crate::command) const DEFERRED_EVENTS: &[u8] = b"events";

/// A command that has written its reply.
pub(crate) struct FinishedCommand<'a> {
    pub command: &'a Command,
    pub args: Args<'a>,
    /// The connection's database.
    pub database: Database,
    pub operations: Range<usize>,
    /// Whether its reply is an error.
    pub has_failed: bool,
}

/// Encodes the events that are enabled.
struct EventWriter {
    classes: EventClasses,
    encoded: Vec<u8>,
}

impl EventWriter {
    fn event(&mut self, event: Event, (database, key): (Database, &[u8]), dot: Dot) {
        if self.classes.has(event.class) {
            FeedItem { reported: Reported::Event { name: event.name.as_bytes() }, database, key, dot }
                .encode(&mut self.encoded);
        }
    }

    /// Encodes the events that come before those of the command: the end of an expired value, and a new key.
    fn preceding(&mut self, trace: &WriteTrace, (database, key): (Database, &[u8])) {
        if let Some((dot, reported)) = trace.expired {
            FeedItem { reported, database, key, dot }.encode(&mut self.encoded);
        }
        if trace.has_dropped_fields {
            self.event(FIELDS_EXPIRED, (database, key), trace.dot);
        }
        if trace.has_written && trace.exists && !trace.existed {
            self.event(NEW, (database, key), trace.dot);
        }
    }
}

impl Services {
    /// Call it between the steps of a command. RENAME and the like write their destination first, but invalidate it last.
    pub(crate) fn order_invalidations(&self, batch: &mut Batch, command: &Command) {
        if TracedWrite::is_source_first(command) && self.coordinator.is_standalone() {
            batch.traces().defer_reports();
        }
    }

    /// Defers the keyspace events of a command in its batch, and consumes its traces.
    #[cold]
    pub(crate) fn record_events(&self, batch: &mut Batch, finished: &FinishedCommand<'_>) {
        let FinishedCommand { command, args, database, ref operations, has_failed } = *finished;
        let traces = operations.clone().filter_map(|index| Some((index, batch.traces().take(index)?)));
        let mut traces: Vec<(usize, WriteTrace)> = traces.collect();
        let replica = self.coordinator.replica();
        batch.traces().report_in_reverse(replica.changes());
        if !replica.changes().active().has(FeedTopics::EVENTS) {
            return;
        }
        // A part of MSET or DEL can take effect although another fails.
        traces
            .retain(|(index, trace)| batch.failure(*index, index + 1).is_none() && (trace.has_written || !has_failed));
        let mut writer = EventWriter { classes: self.admin.tunables().event_classes(), encoded: Vec::new() };
        if TracedWrite::is_source_first(command)
            && let [(_, destination), (_, source)] = &mut traces[..]
        {
            // Both keys stay locked until the commit, so no other write lies between their times.
            source.dot.time = source.dot.time.max(destination.dot.time);
            destination.dot.time = source.dot.time;
            traces.reverse();
        }
        for (index, trace) in traces {
            let Some(key) = batch.key_of(index, args.buffer()) else { continue };
            writer.preceding(&trace, key);
            let write = TracedWrite { command, args, trace, is_first_key: key == (database, args.get(1)) };
            write.events().into_iter().for_each(|event| writer.event(event, key, trace.dot));
        }
        if writer.classes.has(EventClasses::KEY_MISS) && command.flags.has(CommandFlags::READONLY) {
            let dot = Dot { time: batch.traces().time_of_read(replica), ..Dot::default() };
            let misses = operations.clone().filter(|index| batch.outcome(*index).looked_up() == Some(Existed::No));
            misses
                .filter_map(|index| batch.key_of(index, args.buffer()))
                .for_each(|key| writer.event(KEY_MISS, key, dot));
        }
        if !writer.encoded.is_empty() {
            batch.defer_message([DEFERRED_EVENTS, &[], &writer.encoded]);
        }
    }
}
