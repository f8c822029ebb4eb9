//! Bounds the commands, keys and values that all connections execute at once. Each takes far more memory while it runs than its
//! request does, so the budget for buffers does not bound them. That also keeps short the queues for peers and for the disk, in
//! which other commands would time out.
//!
//! While the node is crowded, a pipeline goes on in short batches, and if those have no room either, in batches that need no
//! reservation. Only a command or a `MULTI` block that is larger than such a batch waits.

use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::Span;
use annulus_kv::coordinator::{FREE_BYTES, MemoryUse};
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
/// A batch reserves at most this fraction of the limit. The keys of a larger command take turns.
const LARGEST_BATCH_DIVISOR: usize = 8;
/// How often a cluster copies a value on its way to the replicas' disks.
const CLUSTER_VALUE_COPIES: usize = 16;
/// The values of a batch reserve at most this fraction of the limit, so that a few that wait for locks leave room for others.
const LARGEST_VALUES_DIVISOR: usize = 4;
/// A short batch takes at most this fraction of the limit.
const SHORT_BATCH_DIVISOR: usize = 128;

/// How large the next batch of a connection may be.
#[derive(Clone, Copy)]
pub(in crate::server) struct BatchRoom {
    pub(super) max_commands: usize,
    /// What it reserves memory as, if at all.
    purpose: Option<MemoryUse>,
}

impl BatchRoom {
    /// That on a node which is not crowded.
    #[inline]
    pub(in crate::server) fn full() -> BatchRoom {
        BatchRoom { max_commands: Threshold::BatchCommands.get(), purpose: Some(MemoryUse::Batch) }
    }
}

impl Connection {
    /// Returns the room for the next batch on a crowded node. Waits if that is too little for one command.
    pub(in crate::server) async fn await_batch_room(
        &mut self,
        work: &mut BufferSet,
    ) -> Result<BatchRoom, ConnectionClosed> {
        drop(work.batch.take_memory());
        let memory = self.reactor.services.coordinator.client_memory();
        let purpose = memory.has_room_for_short_batch().then_some(MemoryUse::ShortBatch);
        let max_bytes = purpose.map_or(0, |_| memory.limit() / SHORT_BATCH_DIVISOR).max(FREE_BYTES);
        if let Some(max_commands) = self.count_fitting_commands(work, max_bytes) {
            return Ok(BatchRoom { max_commands, purpose });
        }
        let memory = Arc::clone(&self.reactor.buffers.memory);
        self.await_admission(work, memory.await_room_for_batch()).await?;
        Ok(BatchRoom::full())
    }

    /// The number of the next commands and `MULTI` blocks that take at most `max_bytes`, or `None` if the first takes more.
    fn count_fitting_commands(&mut self, work: &mut BufferSet, max_bytes: usize) -> Option<usize> {
        let mut bytes = 0;
        let mut count = 0;
        let mut is_in_block = false;
        for index in 0.. {
            let Some(request) = self.peek_request(work, index) else { break };
            let is_exec = request.has(CommandFlags::RUNS_QUEUE);
            let spans = request.spans.clone();
            let is_multi = request.is_multi();
            bytes += (spans.len() + if is_exec { self.queued_arguments() } else { 0 }) * self.argument_bytes();
            bytes += self.value_bytes(&work.spans[spans]);
            if bytes > max_bytes {
                return (count > 0).then_some(count);
            }
            is_in_block = is_multi || is_in_block && !is_exec;
            count += usize::from(!is_in_block);
        }
        Some(count.max(1))
    }

    /// Reserves memory for the requests that have been gathered, and for those that have been scanned with them.
    #[inline]
    pub(super) fn reserve_for_commands(&self, work: &mut BufferSet, gathered: &Gathered, room: BatchRoom) {
        let (first_span, queued) = match gathered {
            Gathered::Nothing | Gathered::Held | Gathered::Wait(..) | Gathered::Sync(..) => return,
            Gathered::Batch => (work.entries.first().map_or(0, |entry| entry.spans.start), 0),
            Gathered::Atomic(_, spans) => (spans.start, self.queued_arguments()),
            Gathered::Run(run) => (run.requests.first().map_or(0, |request| request.spans.start), 0),
        };
        let bytes = (work.spans.len() - first_span + queued) * self.argument_bytes();
        let value_bytes = self.value_bytes(&work.spans[first_span..]);
        if let Some(purpose) = room.purpose
            && bytes + value_bytes > FREE_BYTES
        {
            let memory = self.reactor.services.coordinator.client_memory();
            let bytes = bytes.min(memory.limit() / LARGEST_BATCH_DIVISOR);
            let bytes = (bytes + value_bytes).min(memory.limit() / LARGEST_VALUES_DIVISOR);
            work.batch.reserve_for_commands(memory, purpose, bytes);
        }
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
    pub(super) fn request_bytes(&self, work: &BufferSet, resolved: ResolvedCommand, spans: &Range<usize>) -> usize {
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
    pub(super) fn queued_bytes(&self) -> usize {
        self.session.queue.as_ref().map_or(0, CommandQueue::used_bytes)
    }

    /// What the copies of `arguments` take. A standalone node makes them one at a time, and those of large writes are bounded by their turns.
    #[inline]
    fn value_bytes(&self, arguments: &[Span]) -> usize {
        if self.reactor.services.coordinator.is_standalone() || self.write_turn.is_some() {
            return 0;
        }
        CLUSTER_VALUE_COPIES * arguments.iter().map(|span| span.len as usize).sum::<usize>()
    }

    fn queued_arguments(&self) -> usize {
        self.session.queue.as_ref().map_or(0, CommandQueue::argument_count)
    }

    #[inline]
    fn argument_bytes(&self) -> usize {
        if self.reactor.services.coordinator.is_standalone() { LOCAL_ARGUMENT_BYTES } else { CLUSTER_ARGUMENT_BYTES }
    }
}
