//! Observes writes under their key's lock: reports changed keys to the feed, and traces what each operation of a batch
//! did, from which its command's keyspace events are derived.

use std::collections::BTreeMap;

use annulus_base::types::{DATABASES, Database, ValueKind};
use annulus_model::causality::{Dot, RecordView, Time, Version};
use annulus_model::collection::{first_expiry, has_field_ttls, key_expiry};
use annulus_storage::{Draft, Read, Verdict};

use crate::replica::cell_op::{raw_view, view};
use crate::replica::changes::{ChangeFeed, FeedItem, FeedTopics, PendingEvents, Reported};
use crate::replica::key::decode_key;
use crate::replica::write::WriteContext;
use crate::replica::{Existed, Replica};

/// Maximum number of a batch's own versions that are remembered.
const MAX_OWN_DOTS: usize = 4096;

/// What one write operation did.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteTrace {
    /// The new version. If nothing was written, only the time is meaningful.
    pub dot: Dot,
    /// Whether the operation wrote, as opposed to leaving the key as it was.
    pub has_written: bool,
    /// Whether the key had a value before.
    pub existed: bool,
    /// Whether it has one now.
    pub exists: bool,
    /// Whether that value has a TTL.
    pub has_expiry: bool,
    /// See [`crate::replica::Draft::has_side_effect`].
    pub has_side_effect: bool,
    /// The expired version that was replaced, and the report of that.
    pub expired: Option<(Dot, Reported<'static>)>,
    /// Whether the write has dropped expired fields of an inline hash.
    pub has_dropped_fields: bool,
}

/// The traces of a batch's write operations. Empty unless the feed is active.
#[derive(Default)]
pub struct WriteTraces {
    /// The index of the operation that is being applied.
    pub(crate) current: usize,
    state: Option<Box<Traced>>,
}

#[derive(Default)]
struct Traced {
    by_operation: BTreeMap<usize, WriteTrace>,
    own_dots: Vec<Dot>,
    pending: Option<PendingEvents>,
    /// The changed keys of the running command, if they are reported at its end.
    deferred: Option<Vec<(Database, Vec<u8>, Dot)>>,
}

impl WriteTraces {
    /// Records the trace of the current operation.
    fn record(&mut self, trace: WriteTrace) {
        let traced = self.state.get_or_insert_default();
        traced.by_operation.insert(self.current, trace);
        if trace.has_written && traced.own_dots.len() < MAX_OWN_DOTS {
            traced.own_dots.push(trace.dot);
        }
    }

    /// Takes over the trace of operation `index`, which another batch has executed as its operation `other_index`.
    pub(crate) fn adopt(&mut self, index: usize, other: &mut WriteTraces, other_index: usize) {
        let Some(trace) = other.take(other_index) else { return };
        self.current = index;
        self.record(trace);
        if let Some(pending) = other.state.as_ref().and_then(|traced| traced.pending.as_ref()) {
            self.hold(pending.feed.announce_events(pending.time));
        }
    }

    pub(in crate::replica) fn mark_side_effect(&mut self) {
        if let Some(trace) = self.state.as_mut().and_then(|traced| traced.by_operation.get_mut(&self.current)) {
            trace.has_side_effect = true;
        }
    }

    /// Keeps further changed keys out of the feed until [`WriteTraces::report_in_reverse`].
    pub fn defer_reports(&mut self) {
        self.state.get_or_insert_default().deferred.get_or_insert_default();
    }

    /// Reports the deferred keys to `feed`, the last one first.
    pub fn report_in_reverse(&mut self, feed: &ChangeFeed) {
        let Some(deferred) = self.state.as_mut().and_then(|traced| traced.deferred.take()) else { return };
        for (database, key, dot) in deferred.into_iter().rev() {
            feed.append(&FeedItem { reported: Reported::Stored, database, key: &key, dot });
        }
    }

    /// Keeps `pending` until the batch's events are published.
    pub(crate) fn hold(&mut self, pending: PendingEvents) {
        if self.held_time().is_none_or(|held| pending.time < held) {
            self.state.get_or_insert_default().pending = Some(pending);
        }
    }

    /// Holds back later events in place of `other`, whose events this batch will publish.
    pub fn take_over_hold(&mut self, other: &mut WriteTraces) {
        if let Some(pending) = other.state.as_mut().and_then(|traced| traced.pending.take()) {
            self.hold(pending);
        }
    }

    fn held_time(&self) -> Option<Time> {
        Some(self.state.as_ref()?.pending.as_ref()?.time)
    }

    /// Removes and returns the trace of operation `index`.
    pub fn take(&mut self, index: usize) -> Option<WriteTrace> {
        self.state.as_mut()?.by_operation.remove(&index)
    }

    /// The versions that the batch has written.
    #[must_use]
    pub fn own_dots(&self) -> &[Dot] {
        self.state.as_ref().map_or(&[], |traced| &traced.own_dots)
    }

    /// Adds versions that another thread or node has written for this batch.
    pub fn add_own_dots(&mut self, dots: &[Dot]) {
        if !dots.is_empty() {
            let own = &mut self.state.get_or_insert_default().own_dots;
            own.extend_from_slice(dots);
            own.truncate(MAX_OWN_DOTS);
        }
    }

    /// Whether nothing was traced.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.state.is_none()
    }

    /// Discards the traces of an attempt that is rolled back.
    pub fn roll_back(&mut self) {
        if let Some(traced) = &mut self.state {
            traced.by_operation.clear();
            traced.deferred = None;
        }
    }

    /// Lets later events pass, unless the command of a traced write has yet to finish.
    pub fn mark_published(&mut self) {
        if let Some(traced) = self.state.as_mut().filter(|traced| traced.by_operation.is_empty()) {
            traced.pending = None;
        }
    }

    /// Lets later events pass, although some of the batch's may still follow.
    pub fn stop_holding(&mut self) {
        self.state.iter_mut().for_each(|traced| traced.pending = None);
    }

    /// Returns a time for an event of a read: now, but before the batch's writes whose commands have yet to finish.
    #[must_use]
    pub fn time_of_read(&self, replica: &Replica) -> Time {
        let later = self.state.as_ref().and_then(|traced| traced.by_operation.first_key_value());
        let now = || replica.clock.hlc().next(replica.clock.now().own_ms(), Time::ZERO);
        // Events with the same time keep the order in which they are recorded.
        later.map_or_else(now, |(_, trace)| trace.dot.time)
    }

    /// Forgets everything.
    #[inline]
    pub fn clear(&mut self) {
        self.state = None;
    }
}

/// The result of an operation under its key's lock.
pub(in crate::replica) struct CellWrite<'a, 'd> {
    /// The record that the operation saw.
    pub(in crate::replica) old: &'a RecordView<'a>,
    pub(in crate::replica) draft: &'a Draft<'d>,
    pub(in crate::replica) verdict: Verdict,
    /// Whether the operation itself wrote. Otherwise a new record is only a reproposal.
    pub(in crate::replica) has_written: bool,
}

impl WriteContext<'_> {
    /// Reports a write to the feed, and adds its trace to `traces`.
    #[cold]
    #[inline(never)]
    pub(in crate::replica) fn observe(&self, write: &CellWrite<'_, '_>, mut traces: Option<&mut WriteTraces>) {
        let Some(cell) = decode_key(write.draft.key()).filter(|cell| cell.database.0 < DATABASES) else { return };
        let feed = &self.replica.changes;
        let at_ms = self.replica.clock.expiry_time(self.now).own_ms();
        let is_stored = matches!(write.verdict, Verdict::Put | Verdict::Relieve);
        let new = is_stored.then(|| raw_view(Some(write.draft.record())).ok()).flatten();
        let after = new.as_ref().unwrap_or(write.old).greatest();
        if let Some(new) = &new
            && !self.is_overlay
            && is_change(&self.raw.after_flush(self.flushed), new, at_ms)
        {
            let dot = match after {
                Some(version) => version.dot,
                // On a standalone node, a delete leaves its dot only in the context.
                None if !self.replica.is_clustered() && new.newest_time() > write.old.newest_time() => {
                    Dot { actor: self.replica.actor(), time: new.newest_time() }
                }
                None => Dot::default(),
            };
            match traces.as_mut().and_then(|traces| traces.state.as_mut()?.deferred.as_mut()) {
                Some(deferred) => deferred.push((self.database, cell.key.to_vec(), dot)),
                None => {
                    feed.append(&FeedItem { reported: Reported::Stored, database: self.database, key: cell.key, dot })
                }
            }
        }
        let Some(traces) = traces else { return };
        let has_written = write.has_written;
        let written = if has_written { new.as_ref() } else { None };
        let time = match written {
            Some(new) => new.newest_time(),
            None => self.replica.clock.hlc().next(self.dot_clock_ms(), write.old.newest_time()),
        };
        // A TTL can pass while its version is stored. The timer reports that expiry, so the command must not.
        let shown_ms =
            if has_written && after.is_some_and(|it| it.dot.time == time) { self.now.own_ms() } else { at_ms };
        let shown = after.filter(|version| !version.is_expired(shown_ms));
        let before = write.old.greatest();
        // Without a majority's record, this replica may have missed the write that extended the TTL.
        let is_certain = has_written && (self.leader.is_some() || !self.replica.is_clustered());
        let expired = before.filter(|version| is_certain && !version.is_delete_marker() && version.is_expired(at_ms));
        traces.record(WriteTrace {
            dot: Dot { actor: self.replica.actor(), time },
            has_written,
            existed: self.existed(write.old, at_ms) == Existed::Yes,
            exists: shown.is_some(),
            has_expiry: shown.is_some_and(|version| version.expiry.is_some()),
            has_side_effect: false,
            expired: expired.and_then(|version| {
                let is_emptied = ends_with_last_field(&version);
                Some((version.dot, Reported::ExpiredAndReplaced { at_ms: version.expiry?, is_emptied }))
            }),
            has_dropped_fields: is_certain && write.old.winner(at_ms).is_some_and(|it| has_expired_fields(&it, at_ms)),
        });
        if has_written && feed.active().has(FeedTopics::EVENTS) && traces.held_time().is_none_or(|held| time < held) {
            traces.hold(feed.announce_events(time));
        }
    }

    /// Reports to the feed that the stored value of `key` has expired.
    pub(in crate::replica) fn observe_expiry(&self, key: &[u8]) {
        if let Some(version @ Version { dot, expiry: Some(at_ms), .. }) = self.raw.after_flush(self.flushed).greatest()
        {
            let reported = Reported::Expired { at_ms, is_emptied: ends_with_last_field(&version) };
            self.replica.changes.append(&FeedItem { reported, database: self.database, key, dot });
        }
    }
}

fn ends_with_last_field(version: &Version<'_>) -> bool {
    version.kind == ValueKind::Hash && key_expiry(version.payload, version.expiry) != version.expiry
}

/// Whether `version` is an inline hash with fields that have expired by `at_ms`.
fn has_expired_fields(version: &Version<'_>, at_ms: u64) -> bool {
    version.kind == ValueKind::Hash
        && has_field_ttls(version.payload)
        && first_expiry(version.payload).is_some_and(|first| first <= at_ms)
}

/// Whether clients may read something else now that the record is `after`. The expiry itself is reported
/// when it happens, not when the reaper removes the value.
fn is_change(before: &RecordView<'_>, after: &RecordView<'_>, at_ms: u64) -> bool {
    // VGET shows the siblings too.
    let dots = |record: &RecordView<'_>| record.unexpired(at_ms).map(|version| version.dot).collect::<Vec<_>>();
    if (before.may_have_siblings() || after.may_have_siblings()) && dots(before) != dots(after) {
        return true;
    }
    match (before.greatest(), after.greatest()) {
        (None, None) => false,
        (Some(before), Some(after)) if before.dot == after.dot => {
            !before.is_expired(at_ms) && before.payload != after.payload
        }
        (Some(before), Some(after)) if after.is_delete_marker() && !before.is_delete_marker() => {
            !before.is_expired(at_ms)
        }
        (Some(before), None) => !before.is_expired(at_ms),
        _ => true,
    }
}

impl Replica {
    /// Whether this replica is known to have stored or superseded `dot`. Never waits for the disk.
    #[must_use]
    pub fn has_seen(&self, database: Database, key: &[u8], dot: Dot) -> bool {
        let mut covers = false;
        let read = self.engine.read(&Replica::cell(database, key), None, &mut |bytes| {
            covers = view(bytes, Time::ZERO).is_ok_and(|record| record.covers(dot));
        });
        covers && dot != Dot::default() && matches!(read, Ok(Read::Done(_)))
    }
}
