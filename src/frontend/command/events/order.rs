//! Puts the keyspace events from all members in the order of their writes, and turns the replicas' reports of an expiry
//! into one event.

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber};
use annulus_kv::replica::FeedItem;
use annulus_model::causality::Time;
use foldhash::fast::FixedState;
use smallvec::SmallVec;

/// An event waits at most this long for earlier ones.
pub(super) const MAX_DELAY: Duration = Duration::from_secs(2);
/// Beyond this many bytes of waiting events, the earliest are published at once.
const MAX_WAITING_BYTES: usize = 32 << 20;
/// Memory of a waiting event, apart from its key.
const EVENT_BYTES: usize = 128;

/// The reports of an expiry are remembered for at least this long, unless there are more than [`GENERATION_EXPIRIES`].
const GENERATION: Duration = Duration::from_secs(120);
const GENERATION_EXPIRIES: usize = 200_000;
/// An expiry that is older than this may have been published and forgotten.
const RECENT_MS: u64 = 30_000;

/// A keyspace event that is ready to be published.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct KeyEvent {
    pub(super) database: Database,
    pub(super) key: Box<[u8]>,
    pub(super) name: Box<[u8]>,
}

/// Events that wait until no earlier one can arrive.
#[derive(Default)]
pub(super) struct EventQueue {
    /// By time and order of arrival, each with the monotonic time of its arrival.
    waiting: BTreeMap<(Time, u64), (KeyEvent, Duration)>,
    arrivals: u64,
    bytes: usize,
}

impl EventQueue {
    pub(super) fn push(&mut self, time: Time, event: KeyEvent, now: Duration) {
        self.arrivals += 1;
        self.bytes += EVENT_BYTES + event.key.len();
        self.waiting.insert((time, self.arrivals), (event, now));
    }

    /// The time of the latest waiting event.
    pub(super) fn latest(&self) -> Option<Time> {
        self.waiting.last_key_value().map(|((time, _), _)| *time)
    }

    /// Removes the earliest event, if all events up to its time have arrived or it can wait no longer.
    pub(super) fn pop(&mut self, watermark: Time, now: Duration) -> Option<KeyEvent> {
        let first = self.waiting.first_entry()?;
        let is_overdue = now.saturating_sub(first.get().1) >= MAX_DELAY || self.bytes > MAX_WAITING_BYTES;
        let (event, _) = (first.key().0 <= watermark || is_overdue).then(|| first.remove())?;
        self.bytes -= EVENT_BYTES + event.key.len();
        Some(event)
    }
}

/// The replicas that have reported each recent expiry. One replica is not enough, because it may have missed the write
/// that extended the TTL. A majority cannot have, and is reached only once.
#[derive(Default)]
pub(super) struct ExpiryReports {
    /// By hash of key and version: the current generation, and the one before it.
    generations: [BTreeMap<u64, Reporters>; 2],
    started: Duration,
}

#[derive(Default)]
struct Reporters {
    nodes: SmallVec<NodeNumber, 4>,
    is_published: bool,
}

impl ExpiryReports {
    /// Records the report of `node`. Returns whether a majority of the preference list `replicas` is first found to have reported.
    ///
    /// Incoming and outgoing replicas may all have missed an extension. Their reports are kept, because the list may change before a
    /// majority is reached.
    pub(super) fn add(
        &mut self,
        item: &FeedItem<'_>,
        node: NodeNumber,
        replicas: &[NodeNumber],
        now: Duration,
    ) -> bool {
        let reporters = self.reporters(item, now);
        if !reporters.nodes.contains(&node) {
            reporters.nodes.push(node);
        }
        let listed = reporters.nodes.iter().filter(|node| replicas.contains(node)).count();
        2 * listed > replicas.len() && !std::mem::replace(&mut reporters.is_published, true)
    }

    /// Records that a write has replaced a value that had expired `age_ms` before. Returns whether that is news.
    pub(super) fn add_replaced(&mut self, item: &FeedItem<'_>, age_ms: u64, now: Duration) -> bool {
        age_ms < RECENT_MS && !std::mem::replace(&mut self.reporters(item, now).is_published, true)
    }

    fn reporters(&mut self, item: &FeedItem<'_>, now: Duration) -> &mut Reporters {
        let [current, previous] = &mut self.generations;
        if current.len() >= GENERATION_EXPIRIES || now.saturating_sub(self.started) >= GENERATION {
            (*previous, self.started) = (std::mem::take(current), now);
        }
        let id = FixedState::default().hash_one((item.database.0, item.key, item.dot.actor.bits(), item.dot.time.0));
        current.entry(id).or_insert_with(|| previous.remove(&id).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::{Database, NodeNumber};
    use annulus_kv::replica::{FeedItem, Reported};
    use annulus_model::causality::{Dot, Time};

    use super::{EventQueue, ExpiryReports, GENERATION, KeyEvent, MAX_DELAY, RECENT_MS};

    #[test]
    fn events_leave_in_order_up_to_the_watermark() {
        let event = |name: &str| KeyEvent { database: Database(0), key: [].into(), name: name.as_bytes().into() };
        let (mut queue, now) = (EventQueue::default(), Duration::ZERO);
        for (time, name) in [(9, "del"), (5, "set"), (5, "expire")] {
            queue.push(Time(time), event(name), now);
        }
        assert_eq!((queue.latest(), queue.pop(Time(4), now)), (Some(Time(9)), None));
        assert_eq!([0; 3].map(|_| queue.pop(Time(8), now)), [Some(event("set")), Some(event("expire")), None]);
        assert_eq!((queue.pop(Time(8), MAX_DELAY), queue.bytes), (Some(event("del")), 0));
    }

    fn item(time: u64) -> FeedItem<'static> {
        FeedItem {
            reported: Reported::Expired { at_ms: 1, is_emptied: false },
            database: Database(0),
            key: b"k",
            dot: Dot { time: Time(time), ..Dot::default() },
        }
    }

    #[test]
    fn expiry_is_published_once_by_a_majority() {
        let replicas = [1, 2, 3].map(NodeNumber);
        let mut reports = ExpiryReports::default();
        let mut add = |time, node, now| reports.add(&item(time), NodeNumber(node), &replicas, now);
        let now = Duration::ZERO;
        assert!(!add(1, 1, now) && !add(1, 1, now), "the same replica twice");
        assert!(!add(2, 2, now), "another version");
        assert!(add(1, 2, GENERATION) && !add(1, 3, GENERATION));
        assert!(!reports.add_replaced(&item(1), 0, GENERATION) && reports.add_replaced(&item(2), 0, GENERATION));
        assert!(!reports.add(&item(2), NodeNumber(3), &replicas, GENERATION));
        assert!(!reports.add_replaced(&item(3), RECENT_MS, GENERATION));
    }

    #[test]
    fn only_listed_replicas_make_a_majority() {
        let [old, new] = [[1, 2, 3], [4, 5, 6]].map(|list| list.map(NodeNumber));
        let mut reports = ExpiryReports::default();
        let mut add =
            |time, node, list: &[NodeNumber]| reports.add(&item(time), NodeNumber(node), list, Duration::ZERO);
        assert!([4, 5, 6, 1].into_iter().all(|node| !add(1, node, &old)), "incoming replicas");
        assert!([1, 2, 3, 4].into_iter().all(|node| !add(2, node, &new)), "outgoing replicas");
        assert!(!add(3, 4, &old) && !add(3, 5, &old) && add(3, 1, &new), "the move ends between the reports");
    }
}
