//! Lets the large writes of a cluster node take turns.
//!
//! A small write waits for the replicas' reactors and for their WAL frames, and so for all large writes in flight. One large write
//! already keeps those busy, so more of them at a time would only lengthen that wait.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use annulus_kv::thresholds::Threshold;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::command::CommandFlags;
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed};

/// A large batch writes at least this multiple of [`Threshold::BulkBytes`].
const BULK_MULTIPLE: usize = 8;
/// This many of the smallest large batches run at once.
const TURNS: usize = 4;
/// A write that takes longer probably waits for a lock or a link, which others may not need.
const MAX_TURN: Duration = Duration::from_secs(1);

#[inline]
fn large_bytes() -> usize {
    BULK_MULTIPLE * Threshold::BulkBytes.get()
}

/// The queue of a node's large writes.
#[derive(Debug)]
pub(in crate::server) struct WriteTurns(Arc<Semaphore>);

impl WriteTurns {
    pub(in crate::server) fn new() -> WriteTurns {
        WriteTurns(Arc::new(Semaphore::new(TURNS)))
    }
}

/// The turn of one batch, which ends on drop.
pub(in crate::server) struct WriteTurn(Option<OwnedSemaphorePermit>);

impl WriteTurn {
    /// Awaits the `execution` of the batch, and ends the turn early if that takes long.
    pub(in crate::server) async fn during<T>(&mut self, execution: impl Future<Output = T>) -> T {
        let mut execution = pin!(execution);
        if let Ok(result) = timeout(MAX_TURN, &mut execution).await {
            return result;
        }
        self.0 = None;
        execution.await
    }
}

impl Connection {
    /// Whether the next batch could be a large write.
    #[inline]
    pub(in crate::server) fn may_write_much(&self, work: &BufferSet) -> bool {
        work.input.len() + self.queued_bytes() >= large_bytes()
            && self.pending_login.is_none()
            && !self.reactor.services.coordinator.is_standalone()
    }

    /// Waits for a turn, in order of arrival, if the next batch is a large write.
    pub(in crate::server) async fn await_write_turn(
        &mut self,
        work: &mut BufferSet,
    ) -> Result<Option<WriteTurn>, ConnectionClosed> {
        let bytes = self.peek_written_bytes(work);
        if bytes < large_bytes() {
            return Ok(None);
        }
        let turns = Arc::clone(&self.reactor.buffers.write_turns.0);
        let count = bytes.div_ceil(large_bytes()).min(TURNS) as u32;
        if let Ok(permit) = Arc::clone(&turns).try_acquire_many_owned(count) {
            return Ok(Some(WriteTurn(Some(permit))));
        }
        drop(work.batch.take_memory());
        self.reactor.buffers.memory.count_wait();
        let begun = Instant::now();
        let turn = WriteTurn(turns.acquire_many_owned(count).await.ok());
        self.end_wait(work, begun).await?;
        Ok(Some(turn))
    }

    /// The bytes that the next batch writes. Queueing a command for a later `EXEC` writes nothing.
    fn peek_written_bytes(&mut self, work: &mut BufferSet) -> usize {
        let (mut bytes, mut queued) = (0, self.session.queue.as_ref().map(|_| self.queued_bytes()));
        for index in 0.. {
            let Some(request) = self.peek_request(work, index) else { break };
            let waits = request.has(CommandFlags::BLOCKING) || request.resolved.command.waits_for_replicas();
            if request.is_multi() {
                queued.get_or_insert(0);
            } else if request.has(CommandFlags::RUNS_QUEUE) {
                bytes += queued.take().unwrap_or(0);
            } else if queued.is_none() && waits {
                // It is a batch of its own, and may take long.
                break;
            } else {
                *queued.as_mut().unwrap_or(&mut bytes) += self.request_bytes(work, request.resolved, &request.spans);
            }
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::{Instant, sleep};

    use super::{MAX_TURN, TURNS, WriteTurn, WriteTurns};

    #[tokio::test(start_paused = true)]
    async fn write_that_takes_long_lets_the_next_begin() {
        let (turns, begun) = (WriteTurns::new(), Instant::now());
        let write = async |time| {
            let mut turn = WriteTurn(Arc::clone(&turns.0).acquire_many_owned(TURNS as u32).await.ok());
            turn.during(sleep(time)).await;
            begun.elapsed()
        };
        let ends = tokio::join!(biased; write(MAX_TURN / 2), write(10 * MAX_TURN), write(MAX_TURN / 2));
        assert_eq!(ends, (MAX_TURN / 2, MAX_TURN * 21 / 2, 2 * MAX_TURN));
    }
}
