//! OBJECT IDLETIME. Each node notes in memory when its commands last used a key, and the command asks all nodes.
//!
//! Invariant: whatever is unknown counts as a use, because jobs delete the keys that look idle. The table of cache mode
//! does the opposite when it forgets a key, so it cannot serve here.

use std::hash::BuildHasher as _;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering};

use annulus_base::codec::{Items, put_item};
use annulus_base::types::Database;
use annulus_kv::coordinator::{BroadcastKind, GlobalRequest};
use annulus_kv::replica::Answer;
use annulus_model::membership::ProtocolLevel;
use annulus_storage::prefetch_all;
use foldhash::fast::FixedState;
use parking_lot::Mutex;

use crate::command::context::{FinishContext, FinishResult, Services};

/// Keys that share a slot share their last use.
const SLOTS: usize = 1 << 19;
/// Connections share the queues of recent uses by their ID.
const QUEUES: usize = 256;
/// With its position, a queue fills one cache line.
const QUEUED_USES: usize = 7;
/// The first item of a query to the other members. The database and the key follow.
const QUERY: &[u8] = b"idletime";

/// When the commands of this node last used each key.
pub struct AccessTimes {
    /// In seconds, rounded up.
    slots: Box<[AtomicU32]>,
    recent: Box<[RecentUses]>,
    known: Mutex<KnownSince>,
}

/// Uses that wait while their slots are prefetched. A cache miss for each would make pipelined reads a quarter slower.
#[derive(Default)]
#[repr(align(64))]
struct RecentUses {
    /// The index of a slot in the high half, and the time in the low half.
    uses: [AtomicU64; QUEUED_USES],
    next: AtomicUsize,
}

/// The time from which no use can have been missed.
struct KnownSince {
    time_ms: u64,
    /// The number of nodes that had left the cluster by then. Each takes its table with it.
    departures: usize,
}

impl AccessTimes {
    /// Returns the table of a node that starts at `now_ms`, in a cluster that has lost `departures` members so far.
    #[must_use]
    pub fn new(now_ms: u64, departures: usize) -> AccessTimes {
        let slots = std::iter::repeat_with(AtomicU32::default).take(SLOTS).collect();
        let recent = std::iter::repeat_with(RecentUses::default).take(QUEUES).collect();
        AccessTimes { slots, recent, known: Mutex::new(KnownSince { time_ms: now_ms, departures }) }
    }

    /// Records a use by the connection with the ID `client`.
    #[inline]
    pub(crate) fn touch(&self, client: u64, database: Database, key: &[u8], now_ms: u64) {
        let slot = slot_index(database, key);
        prefetch_all(&self.slots[slot]);
        let queue = &self.recent[client as usize % QUEUES];
        let index = queue.next.load(Ordering::Relaxed);
        queue.next.store((index + 1) % QUEUED_USES, Ordering::Relaxed);
        let new = (slot as u64) << 32 | u64::from(now_ms.div_ceil(1000) as u32);
        // The oldest use reaches its slot before it leaves the queue, so that a query finds it in one of them.
        queue.uses[index].update(Ordering::Release, Ordering::Relaxed, |oldest| {
            let slot = &self.slots[(oldest >> 32) as usize];
            if slot.load(Ordering::Relaxed) < oldest as u32 {
                slot.fetch_max(oldest as u32, Ordering::Relaxed);
            }
            new
        });
    }

    fn last_use_ms(&self, slot: usize) -> u64 {
        let queued = self.recent.iter().flat_map(|queue| &queue.uses).map(|one| one.load(Ordering::Acquire));
        let recent = queued.filter(|one| (one >> 32) as usize == slot).map(|one| one as u32).max().unwrap_or(0);
        u64::from(recent.max(self.slots[slot].load(Ordering::Relaxed))) * 1000
    }

    fn idle_ms(&self, database: Database, key: &[u8], now_ms: u64, departures: usize) -> u64 {
        let mut known = self.known.lock();
        if known.departures != departures {
            *known = KnownSince { time_ms: now_ms, departures };
        }
        let used_ms = self.last_use_ms(slot_index(database, key));
        now_ms.saturating_sub(used_ms.max(known.time_ms))
    }
}

#[inline]
fn slot_index(database: Database, key: &[u8]) -> usize {
    FixedState::with_seed(database.0.into()).hash_one(key) as usize % SLOTS
}

fn idle_here_ms(services: &Services, database: Database, key: &[u8]) -> u64 {
    let now_ms = services.coordinator.replica().clock().now().own_ms();
    services.access_times.idle_ms(database, key, now_ms, services.topology.topology().removed().count())
}

/// Answers another member's query. Returns `None` if it is about something else.
pub(crate) fn answer_idle_query(services: &Services, query: &[u8]) -> Option<Vec<u8>> {
    let mut items = Items::new(query).flatten();
    let (QUERY, &[database], key) = (items.next()?, items.next()?, items.next()?) else { return None };
    Some(idle_here_ms(services, Database(database), key).to_le_bytes().to_vec())
}

pub(super) fn finish_idletime(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Some(found) = finishing.batch.found(finishing.first) else {
        finishing.reply.null();
        return FinishResult::Done;
    };
    let services = finishing.services;
    let database = finishing.session.database;
    let key = finishing.args.get(2);
    let peers = services.topology.topology().members().len().saturating_sub(1);
    // Other nodes cannot be awaited while locks are held.
    let may_ask = !finishing.is_isolated && services.admin.protocol_level() >= ProtocolLevel::IDLE_TIMES;
    if finishing.phase == 0 && peers > 0 && may_ask {
        let mut query = Vec::new();
        [QUERY, &[database.0], key].into_iter().for_each(|item| put_item(&mut query, item));
        let query = finishing.batch.store(&query);
        finishing.batch.push_global(database, GlobalRequest::Broadcast(BroadcastKind::Query, query));
        return FinishResult::More;
    }
    let answers = match finishing.batch.outcome(finishing.end - 1).changed() {
        Some(Answer::List(span)) => finishing.batch.bytes(span),
        _ => &[],
    };
    let others: Vec<u64> =
        Items::new(answers).filter_map(|answer| Some(u64::from_le_bytes(answer?.try_into().ok()?))).collect();
    let idle_ms = if others.len() < peers {
        0
    } else {
        let since_write_ms = finishing.batch.now().own_ms().saturating_sub(found.written.wall_ms());
        others.into_iter().fold(since_write_ms.min(idle_here_ms(services, database, key)), u64::min)
    };
    finishing.reply.integer((idle_ms / 1000) as i64);
    FinishResult::Done
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Database;

    use super::AccessTimes;

    #[test]
    fn a_key_is_idle_since_its_use_the_start_or_a_departure() {
        let times = AccessTimes::new(10_000, 2);
        times.touch(1, Database(0), b"read", 20_500);
        assert_eq!(times.idle_ms(Database(0), b"read", 30_000, 2), 9000);
        assert_eq!(times.idle_ms(Database(1), b"read", 30_000, 2), 20_000);
        assert_eq!(times.idle_ms(Database(0), b"read", 30_000, 3), 0);
        assert_eq!(times.idle_ms(Database(0), b"other", 31_000, 3), 1000);
    }

    #[test]
    fn the_latest_use_counts_in_whatever_order_uses_leave_their_queues() {
        let times = AccessTimes::new(0, 0);
        times.touch(1, Database(0), b"key", 10_000);
        times.touch(2, Database(0), b"key", 20_000);
        for client in [2, 1] {
            for _ in 0..2 * super::QUEUED_USES {
                times.touch(client, Database(0), b"other", 25_000);
                assert_eq!(times.idle_ms(Database(0), b"key", 30_000, 0), 10_000);
            }
        }
    }
}
