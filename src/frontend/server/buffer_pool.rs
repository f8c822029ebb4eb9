//! The buffer set that a connection borrows from its reactor while it has work, the requests in it, and the reactor's
//! pool of sets.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;

use annulus_base::types::{Database, Epoch, NodeNumber, Span};
use annulus_kv::coordinator::{Batch, ConsistencyLevels, ForwardRetry};
use annulus_kv::replica::Moment;
use annulus_resp::Scanned;

use crate::command::{CommandError, CommandFlags, ResolvedCommand};
use crate::status::{CallMode, CommandCall};

/// Bytes read from a socket at a time.
pub(super) const READ_BYTES: usize = 16 << 10;
/// Maximum bytes of idle buffer sets per reactor: enough for about 500 clients with one short request each.
const MAX_POOL_BYTES: usize = 16 << 20;
/// A set that has grown beyond this size is freed instead of pooled.
const MAX_POOLED_SET_BYTES: usize = 512 << 10;

/// One request of a batch.
pub(super) struct RequestEntry {
    /// Its arguments, as a range of `BufferSet::spans`.
    pub(super) spans: std::ops::Range<usize>,
    /// Its operations, as a range of the batch.
    pub(super) operations: std::ops::Range<usize>,
    /// How the request is completed.
    pub(super) step: RequestStep,
}

/// The work that remains for a request after its operations are executed.
pub(super) enum RequestStep {
    /// Let the command write its reply.
    Finish(ResolvedCommand),
    /// Reply with this error, which was found during planning or before the command was resolved.
    Refuse(CommandError, Option<ResolvedCommand>),
    /// Reply `+QUEUED`.
    Queued,
    /// Forward the command to another member.
    Forward(ResolvedCommand, ForwardRoute),
}

/// Where and how a command is forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ForwardRoute {
    /// The members that may execute it, in order of preference.
    pub(super) members: Vec<NodeNumber>,
    /// The epoch of the topology from which `members` was derived.
    pub(super) epoch: Epoch,
    /// The consistency levels.
    pub(super) levels: ConsistencyLevels,
    /// When the command may be sent to another member as well.
    pub(super) repeat: ForwardRetry,
    /// The connection's database at planning time; a SELECT may follow in the same batch.
    pub(super) database: Database,
}

/// A command with conditions has more arguments than a name, a key and a value.
const PLAIN_ARGUMENTS: usize = 3;

impl RequestEntry {
    /// Returns the call to record in the statistics, if any.
    #[inline]
    fn call(&self, batch: &Batch) -> Option<CommandCall> {
        let resolved = self.step.command()?;
        let is_plain = batch.has_default_levels() && self.spans.len() <= PLAIN_ARGUMENTS;
        let mode = if is_plain { CallMode::Plain } else { self.mode(resolved, batch) };
        Some(CommandCall { index: resolved.index, mode })
    }

    fn mode(&self, ResolvedCommand { command, .. }: ResolvedCommand, batch: &Batch) -> CallMode {
        let levels = match &self.step {
            RequestStep::Forward(_, target) => target.levels,
            _ => batch.levels(self.operations.start),
        };
        let level = if command.flags.has(CommandFlags::READONLY) { levels.read } else { levels.write };
        let is_update = !self.operations.is_empty() && batch.is_update(self.operations.start);
        CallMode::Custom(level, is_update)
    }
}

impl RequestStep {
    /// The command that was called.
    pub(super) fn command(&self) -> Option<ResolvedCommand> {
        match self {
            RequestStep::Finish(resolved) | RequestStep::Forward(resolved, ..) => Some(*resolved),
            RequestStep::Refuse(_, resolved) => *resolved,
            RequestStep::Queued => None,
        }
    }
}

/// All buffers of an active connection.
#[derive(Default)]
pub(super) struct BufferSet {
    /// Bytes received and not yet consumed.
    pub(super) input: Vec<u8>,
    /// Arguments of the batch's requests.
    pub(super) spans: Vec<Span>,
    /// Requests that were scanned and wait for a later batch.
    pub(super) scanned: VecDeque<Scanned>,
    /// The batch's requests.
    pub(super) entries: Vec<RequestEntry>,
    /// Their operations and outcomes.
    pub(super) batch: Batch,
    /// Replies to send.
    pub(super) output: Vec<u8>,
    /// Number of complete replies in `output`.
    pub(super) replies: usize,
    /// Whether the first reply in `output` was already partly sent.
    pub(super) is_partly_sent: bool,
    /// The number of leading requests that MONITOR has shown, or does not show any more.
    pub(super) monitored: usize,
    /// Ranges of slow requests in order, with the time per request in nanoseconds.
    pub(super) slow: Vec<(Range<usize>, u64)>,
    /// Cached size of the batch's allocations, valid while the batch has stayed empty.
    pub(super) batch_bytes: Option<usize>,
}

impl BufferSet {
    /// Starts a batch whose operations use `now` as the current time.
    #[inline]
    pub(super) fn begin(&mut self, now: Moment) {
        self.batch.clear(now);
        self.batch.use_client_memory();
        self.entries.clear();
        self.slow.clear();
        self.monitored = 0;
        (self.replies, self.batch_bytes) = (0, None);
    }

    /// Leaves the request that was just taken to the next batch.
    pub(super) fn defer(&mut self, spans: Range<usize>) {
        self.scanned.push_front(Scanned::Request(spans));
    }

    /// Returns the calls to record in the statistics for a range of requests.
    #[inline]
    pub(super) fn calls(&self, among: Range<usize>) -> impl Iterator<Item = CommandCall> {
        self.entries[among].iter().filter_map(|entry| entry.call(&self.batch))
    }

    /// Whether the set has no pending input or output.
    pub(super) fn is_idle(&self) -> bool {
        self.input.is_empty() && self.output.is_empty()
    }

    /// Returns the database of an entry's keys, or `None` if it planned no operation on a key.
    pub(super) fn database_of(&self, entry: &RequestEntry) -> Option<Database> {
        match &entry.step {
            RequestStep::Forward(_, target) => Some(target.database),
            _ => self.batch.database(entry.operations.start),
        }
    }

    /// Returns the bytes used by requests and replies.
    pub(super) fn used_bytes(&self) -> usize {
        self.input.len() + self.output.capacity()
    }

    /// Clears all buffers and returns the bytes that remain allocated.
    fn clear(&mut self) -> usize {
        let BufferSet {
            input,
            spans,
            scanned,
            entries,
            batch,
            output,
            replies,
            is_partly_sent: is_torn,
            monitored: _,
            slow: long,
            batch_bytes,
        } = self;
        let of_batch = batch_bytes.get_or_insert_with(|| {
            // The batch may contain large values read from disk.
            batch.clear(0);
            batch.kept_bytes()
        });
        input.clear();
        output.clear();
        spans.clear();
        scanned.clear();
        entries.clear();
        long.clear();
        (*replies, *is_torn) = (0, false);
        let of_entries = entries.capacity() * size_of::<RequestEntry>()
            + spans.capacity() * size_of::<Span>()
            + scanned.capacity() * size_of::<Scanned>();
        size_of::<BufferSet>() + input.capacity() + output.capacity() + of_entries + *of_batch
    }
}

/// A reactor's pool of idle buffer sets.
#[derive(Default)]
pub(super) struct BufferPool {
    /// Each set with its allocated bytes.
    free: RefCell<Vec<(Box<BufferSet>, usize)>>,
    free_bytes: Cell<usize>,
}

impl BufferPool {
    /// Returns a pooled set, or a new one.
    pub(super) fn take(&self) -> Box<BufferSet> {
        let Some((work, bytes)) = self.free.borrow_mut().pop() else { return Box::default() };
        self.free_bytes.set(self.free_bytes.get() - bytes);
        work
    }

    /// Returns a set to the pool, or frees it if it or the pool is too large.
    pub(super) fn put(&self, mut work: Box<BufferSet>) {
        let bytes = work.clear();
        let free_bytes = self.free_bytes.get();
        if bytes <= MAX_POOLED_SET_BYTES && free_bytes + bytes <= MAX_POOL_BYTES {
            self.free_bytes.set(free_bytes + bytes);
            self.free.borrow_mut().push((work, bytes));
        }
    }
}
