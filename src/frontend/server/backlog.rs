//! The input of a connection that has arrived while its input buffer had no room: a queue of bytes in the spill file.
//!
//! Invariant: the bytes are in `reading`, `blocks`, `writing` and `tail`, in this order. The jobs are part of the queue,
//! so a caller may stop polling at any time.

use std::collections::VecDeque;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use annulus_env::Stream;
use annulus_kv::coordinator::Coordinator;
use tokio_util::io::poll_read_buf;

use crate::server::spill::{BLOCK_BYTES, SpillBlock, SpillError, SpillFile, SpillJob, spill_job};

/// A job that spills bytes, with those bytes. They return to the queue if it fails.
type Write = (Arc<Vec<u8>>, SpillJob<Vec<SpillBlock>>);

/// Requests that were read from a socket, and come after those in the input buffer.
pub(super) struct Backlog {
    coordinator: Arc<Coordinator>,
    spill: Arc<SpillFile>,
    reading: Option<SpillJob<Vec<u8>>>,
    blocks: VecDeque<SpillBlock>,
    writing: Option<Write>,
    tail: Vec<u8>,
    has_ended: bool,
}

impl Backlog {
    pub(super) fn new(coordinator: &Arc<Coordinator>, spill: &Arc<SpillFile>, bytes: Vec<u8>) -> Box<Backlog> {
        Box::new(Backlog {
            coordinator: Arc::clone(coordinator),
            spill: Arc::clone(spill),
            reading: None,
            blocks: VecDeque::new(),
            writing: None,
            tail: bytes,
            has_ended: false,
        })
    }

    /// Whether the stream has ended or failed after the queued bytes.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether it accepts no bytes until the disk has taken earlier ones.
    pub(super) fn is_writing(&self) -> bool {
        self.writing.is_some()
    }

    /// The memory that it takes.
    pub(super) fn used_bytes(&self) -> usize {
        BLOCK_BYTES.max(self.tail.len() + self.writing.as_ref().map_or(0, |(bytes, _)| bytes.len()))
    }

    /// The `count` bytes that [`Backlog::poll_fill`] has just appended.
    pub(super) fn newest(&self, count: usize) -> &[u8] {
        &self.tail[self.tail.len() - count..]
    }

    /// Appends bytes from `stream` and returns their count, which is 0 once it has ended.
    pub(super) fn poll_fill(
        &mut self,
        stream: &mut dyn Stream,
        context: &mut Context<'_>,
    ) -> Poll<Result<usize, SpillError>> {
        ready!(self.poll_written(context))?;
        if self.has_ended {
            return Poll::Ready(Ok(0));
        }
        if self.tail.len() >= BLOCK_BYTES {
            let spill = Arc::clone(&self.spill);
            let bytes = Arc::new(take(&mut self.tail));
            self.writing = Some((Arc::clone(&bytes), spill_job(&self.coordinator, move || spill.write(&bytes))));
            ready!(self.poll_written(context))?;
        }
        self.tail.reserve_exact(BLOCK_BYTES - self.tail.len());
        let count = ready!(poll_read_buf(Pin::new(stream), context, &mut self.tail)).unwrap_or(0);
        self.has_ended = count == 0;
        Poll::Ready(Ok(count))
    }

    /// Removes and returns the oldest bytes. The result is empty if the queue is.
    pub(super) fn poll_take(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<u8>, SpillError>> {
        loop {
            if let Some(reading) = &mut self.reading {
                let read = ready!(reading.as_mut().poll(context));
                self.reading = None;
                return Poll::Ready(read);
            }
            // Bytes that could not be written are still in memory.
            _ = ready!(self.poll_written(context));
            let Some(block) = self.blocks.pop_front() else { return Poll::Ready(Ok(take(&mut self.tail))) };
            self.reading = Some(spill_job(&self.coordinator, move || block.read()));
        }
    }

    fn poll_written(&mut self, context: &mut Context<'_>) -> Poll<Result<(), SpillError>> {
        if let Some((_, job)) = &mut self.writing {
            let written = ready!(job.as_mut().poll(context));
            if let Some((bytes, _)) = self.writing.take()
                && written.is_err()
            {
                self.tail = Arc::unwrap_or_clone(bytes);
            }
            self.blocks.extend(written?);
        }
        Poll::Ready(Ok(()))
    }
}
