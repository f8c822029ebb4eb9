//! Bounds the commands, keys and values that all connections execute at once. Each takes far more memory while it runs than its
//! request does, so the budget for buffers does not bound them. That also keeps short the queues for peers and for the disk, in
//! which other commands would time out.
//!
//! A batch reserves before it is planned, so it has no locks while it waits. Looking ahead costs time, so a short input on a node
//! that has room reserves afterwards instead.

use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::Span;
use annulus_kv::coordinator::{FREE_BYTES, MemoryUse, Reservation};
use annulus_kv::thresholds::Threshold;

use crate::command::{CommandFlags, ResolvedCommand};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::pipeline::Gathered;
use crate::session::CommandQueue;

/// What a running command takes for each of its arguments on a standalone node.
const LOCAL_ARGUMENT_BYTES: usize = 128;
/// The same in a cluster, where each key has a quorum read.
const CLUSTER_ARGUMENT_BYTES: usize = 1 << 10;
/// How often a cluster copies a value on its way to the replicas' disks.
const CLUSTER_VALUE_COPIES: usize = 16;
/// A batch is large from this fraction of [`MemoryUse::LargeCommands`]. Its arguments count no more, because its keys take turns.
const LARGE_BATCH_DIVISOR: usize = 4;
/// A batch is short up to this fraction of a large one.
const SHORT_BATCH_DIVISOR: usize = 16;

impl Connection {
    /// Whether the next batch could have to wait for memory.
    #[inline]
    pub(in crate::server) fn may_lack_command_memory(&self, work: &BufferSet) -> bool {
        let memory = &self.reactor.buffers.memory;
        let has_long_input = work.input.len() + self.queued_bytes() >= Threshold::BatchBytes.get();
        (memory.is_crowded(MemoryUse::ShortCommands)
            || memory.is_crowded(MemoryUse::SmallCommands)
            || memory.is_crowded(MemoryUse::LargeCommands)
            || has_long_input && !self.reactor.services.coordinator.is_standalone())
            && self.pending_login.is_none()
    }

    /// Waits for the memory of the requests that the next batch may have.
    pub(in crate::server) async fn await_command_memory(
        &mut self,
        work: &mut BufferSet,
    ) -> Result<(), ConnectionClosed> {
        let mut spans: Option<Range<usize>> = None;
        let mut runs_queue = false;
        for index in 0.. {
            let Some(request) = self.peek_request(work, index) else { break };
            runs_queue |= request.has(CommandFlags::RUNS_QUEUE);
            spans.get_or_insert(request.spans.start..0).end = request.spans.end;
        }
        if let Some((purpose, bytes)) = self.needed_memory(&work.spans[spans.unwrap_or_default()], runs_queue) {
            let memory = Arc::clone(&self.reactor.buffers.memory);
            self.command_memory = Some(self.await_admission(work, memory.reserve(purpose, bytes)).await?);
        }
        Ok(())
    }

    /// Reserves memory for the requests that have been gathered or scanned, unless the batch has waited for it.
    #[inline]
    pub(super) fn reserve_for_commands(&mut self, work: &BufferSet, gathered: &Gathered) {
        let first_span = match gathered {
            Gathered::Nothing | Gathered::Held | Gathered::Wait(..) | Gathered::Sync(..) => return,
            Gathered::Batch => work.entries.first().map_or(0, |entry| entry.spans.start),
            Gathered::Atomic(_, spans) => spans.start,
            Gathered::Run(run) => run.requests.first().map_or(0, |request| request.spans.start),
        };
        let runs_queue = matches!(gathered, Gathered::Atomic(..));
        if self.command_memory.is_none()
            && let Some((purpose, bytes)) = self.needed_memory(&work.spans[first_span..], runs_queue)
        {
            self.command_memory.insert(Reservation::new(&self.reactor.buffers.memory, purpose)).grow(bytes);
        }
    }

    /// The reservation that a batch with these `arguments` needs, if any.
    #[inline]
    fn needed_memory(&self, arguments: &[Span], runs_queue: bool) -> Option<(MemoryUse, usize)> {
        let queue = if runs_queue { self.session.queue.as_ref() } else { None };
        let count = arguments.len() + queue.map_or(0, CommandQueue::argument_count);
        // A standalone node copies values one at a time.
        let (state_bytes, value_bytes) = if self.reactor.services.coordinator.is_standalone() {
            (count * LOCAL_ARGUMENT_BYTES, 0)
        } else {
            let bytes: usize = arguments.iter().map(|span| span.len as usize).sum();
            (count * CLUSTER_ARGUMENT_BYTES, CLUSTER_VALUE_COPIES * (bytes + queue.map_or(0, CommandQueue::used_bytes)))
        };
        if state_bytes + value_bytes <= FREE_BYTES {
            return None;
        }
        let large_bytes = self.reactor.buffers.memory.limit(MemoryUse::LargeCommands) / LARGE_BATCH_DIVISOR;
        // Rounded up, so that no further write begins in a small remainder.
        let value_bytes =
            if value_bytes < large_bytes { value_bytes } else { value_bytes.next_multiple_of(large_bytes) };
        let bytes = state_bytes.min(large_bytes) + value_bytes;
        let purpose = if bytes <= (large_bytes / SHORT_BATCH_DIVISOR).max(2 * FREE_BYTES) {
            MemoryUse::ShortCommands
        } else if bytes < large_bytes {
            MemoryUse::SmallCommands
        } else {
            MemoryUse::LargeCommands
        };
        Some((purpose, bytes))
    }

    /// The size of the gathered requests, if they are large and may write.
    #[inline]
    pub(super) fn bulk_bytes(&self, work: &BufferSet, gathered: &Gathered) -> Option<usize> {
        let is_possible = work.input.len() >= Threshold::BulkBytes.get() || self.session.queue.is_some();
        let bytes = if is_possible { self.written_bytes(work, gathered) } else { 0 };
        (bytes >= Threshold::BulkBytes.get()).then_some(bytes)
    }

    fn written_bytes(&self, work: &BufferSet, gathered: &Gathered) -> usize {
        let of_request = |resolved, spans: &Range<usize>| self.request_bytes(work, resolved, spans);
        match gathered {
            Gathered::Nothing | Gathered::Held | Gathered::Wait(..) | Gathered::Sync(..) => 0,
            Gathered::Batch => {
                work.entries.iter().filter_map(|it| Some(of_request(it.step.command()?, &it.spans))).sum()
            }
            Gathered::Atomic(resolved, spans) => of_request(*resolved, spans),
            Gathered::Run(run) => run.requests.iter().map(|it| of_request(it.resolved, &it.spans)).sum(),
        }
    }

    /// The size of a request if it may write, and otherwise zero.
    fn request_bytes(&self, work: &BufferSet, resolved: ResolvedCommand, spans: &Range<usize>) -> usize {
        let flags = resolved.command.flags;
        if flags.has(CommandFlags::RUNS_QUEUE) {
            self.queued_bytes()
        } else if flags.has(CommandFlags::WRITE) || flags.has(CommandFlags::RUNS_SCRIPT) {
            work.spans[spans.clone()].iter().map(|span| span.len as usize).sum()
        } else {
            0
        }
    }

    #[inline]
    fn queued_bytes(&self) -> usize {
        self.session.queue.as_ref().map_or(0, CommandQueue::used_bytes)
    }
}
