//! Lets the large writes of a cluster node take turns, which also bounds the memory of their copies.
//!
//! A small write waits for the replicas' reactors and for their WAL frames, and so for all large writes in flight. One large write
//! already keeps those busy, so more of them at a time would only lengthen that wait.
//!
//! A write that takes long is *stalled*: it probably waits for a lock or a link, which others may not need. It lets the next one begin,
//! unless that has the same slot and would only stall too.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Slot, slot_of};
use annulus_kv::thresholds::Threshold;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::command::CommandFlags;
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::pipeline::lookahead::Request;

/// A large batch writes at least this multiple of [`Threshold::BulkBytes`], which is one unit.
const BULK_MULTIPLE: usize = 8;
/// The units that run at once. No write counts as more.
const RUNNING_UNITS: usize = 4;
/// The same with the stalled writes.
const UNFINISHED_UNITS: usize = 4 * RUNNING_UNITS;
const STALLED_AFTER: Duration = Duration::from_secs(1);

#[inline]
fn unit_bytes() -> usize {
    BULK_MULTIPLE * Threshold::BulkBytes.get()
}

#[derive(Clone, Copy, Debug)]
struct LargeWrite {
    units: usize,
    /// That of the first key of its largest command.
    slot: Option<Slot>,
}

#[derive(Debug)]
struct UnfinishedWrite {
    write: LargeWrite,
    stalls_at: Instant,
    end: Arc<CancellationToken>,
}

/// Why a write cannot begin.
enum Obstacle {
    /// A stalled write of the same slot, with its end.
    SameSlot(Arc<CancellationToken>),
    /// Other writes. The next of them stalls at this time.
    NoRoom(Option<Instant>),
}

/// The queue of a node's large writes.
#[derive(Debug, Default)]
pub(in crate::server) struct WriteTurns {
    /// Writes wait for this lock, in order of arrival.
    first_place: tokio::sync::Mutex<()>,
    unfinished: Mutex<Vec<UnfinishedWrite>>,
    /// Wakes the write that has the first place.
    ended: Notify,
}

/// The turn of one batch, which ends on drop.
pub(in crate::server) struct WriteTurn {
    turns: Arc<WriteTurns>,
    end: Arc<CancellationToken>,
}

impl Drop for WriteTurn {
    fn drop(&mut self) {
        self.turns.unfinished.lock().retain(|it| !Arc::ptr_eq(&it.end, &self.end));
        self.turns.ended.notify_one();
        self.end.cancel();
    }
}

impl WriteTurns {
    async fn take(self: Arc<Self>, write: LargeWrite) -> WriteTurn {
        let mut place = self.first_place.lock().await;
        loop {
            match self.try_begin(write) {
                Ok(end) => return WriteTurn { turns: Arc::clone(&self), end },
                Err(Obstacle::NoRoom(Some(time))) => _ = timeout_at(time, self.ended.notified()).await,
                Err(Obstacle::NoRoom(None)) => self.ended.notified().await,
                Err(Obstacle::SameSlot(end)) => {
                    drop(place);
                    end.cancelled().await;
                    place = self.first_place.lock().await;
                }
            }
        }
    }

    fn try_begin(&self, write: LargeWrite) -> Result<Arc<CancellationToken>, Obstacle> {
        let mut unfinished = self.unfinished.lock();
        let now = Instant::now();
        let has_same_slot = |it: &UnfinishedWrite| write.slot.is_some() && it.write.slot == write.slot;
        if let Some(stalled) = unfinished.iter().find(|it| it.stalls_at <= now && has_same_slot(it)) {
            return Err(Obstacle::SameSlot(Arc::clone(&stalled.end)));
        }
        let running = || unfinished.iter().filter(|it| it.stalls_at > now);
        if write.units + running().map(|it| it.write.units).sum::<usize>() > RUNNING_UNITS
            || write.units + unfinished.iter().map(|it| it.write.units).sum::<usize>() > UNFINISHED_UNITS
        {
            return Err(Obstacle::NoRoom(running().map(|it| it.stalls_at).min()));
        }
        let end = Arc::new(CancellationToken::new());
        unfinished.push(UnfinishedWrite { write, stalls_at: now + STALLED_AFTER, end: Arc::clone(&end) });
        Ok(end)
    }
}

impl Connection {
    /// Whether the next batch could be a large write.
    #[inline]
    pub(in crate::server) fn may_write_much(&self, work: &BufferSet) -> bool {
        work.input.len() + self.queued_bytes() >= unit_bytes()
            && self.pending_login.is_none()
            && !self.reactor.services.coordinator.is_standalone()
    }

    /// Waits for a turn if the next batch is a large write.
    pub(in crate::server) async fn await_write_turn(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        if let Some(write) = self.peek_large_write(work) {
            let turn = Arc::clone(&self.reactor.buffers.write_turns).take(write);
            self.write_turn = Some(self.await_admission(work, turn).await?);
        }
        Ok(())
    }

    /// Queueing a command for a later `EXEC` writes nothing.
    fn peek_large_write(&mut self, work: &mut BufferSet) -> Option<LargeWrite> {
        let mut bytes = 0;
        let mut queued = self.session.queue.as_ref().map(|_| self.queued_bytes());
        let mut largest: Option<(usize, Request)> = None;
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
                let size = self.request_bytes(work, request.resolved, &request.spans);
                *queued.as_mut().unwrap_or(&mut bytes) += size;
                if size > largest.as_ref().map_or(0, |(size, _)| *size) {
                    largest = Some((size, request));
                }
            }
        }
        let slot = largest.and_then(|(_, request)| {
            let args = request.parsed(&work.input, &work.spans).args;
            let key = request.resolved.command.key_indexes(args).next()?;
            Some(slot_of(self.session.database, args.get(key)))
        });
        (bytes >= unit_bytes()).then(|| LargeWrite { units: bytes.div_ceil(unit_bytes()).min(RUNNING_UNITS), slot })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use annulus_base::types::Slot;
    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::{LargeWrite, RUNNING_UNITS, STALLED_AFTER, WriteTurns};

    /// When each write begins, given its slot and how long it takes. Times are in halves of [`STALLED_AFTER`].
    async fn starts(writes: &[(u16, u32)]) -> Vec<u128> {
        let turns = Arc::new(WriteTurns::default());
        let begun = Instant::now();
        let half = STALLED_AFTER / 2;
        let run = async |&(slot, time): &(u16, u32)| {
            let _turn = Arc::clone(&turns).take(LargeWrite { units: RUNNING_UNITS, slot: Some(Slot(slot)) }).await;
            let start = begun.elapsed().as_millis() / half.as_millis();
            sleep(half * time).await;
            start
        };
        join_all(writes.iter().map(run)).await
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_write_lets_the_next_begin() {
        assert_eq!(starts(&[(1, 1), (2, 20), (3, 1), (4, 1)]).await, [0, 1, 3, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_of_a_stalled_slot_let_others_pass() {
        assert_eq!(starts(&[(1, 20), (1, 1), (1, 1), (2, 1)]).await[3], 2);
    }

    #[tokio::test(start_paused = true)]
    async fn at_most_four_large_writes_are_unfinished() {
        assert_eq!(starts(&[(1, 20), (2, 20), (3, 20), (4, 20), (5, 1)]).await, [0, 2, 4, 6, 20]);
    }
}
