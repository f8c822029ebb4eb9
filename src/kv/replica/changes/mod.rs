//! The change feed: a short log, in memory, of the keys that this replica has changed and of the keyspace events of the
//! commands that this node has run. Nodes with tracking clients or keyspace subscribers poll it. Without such a
//! subscriber nothing is logged.
//!
//! Invariant: a subscription delivers every item of its topics, in order. One that falls too far behind or is not
//! renewed ends, and the subscriber sees a new id.
//! Invariant: from the moment of a traced write until its events are logged or discarded, a [`PendingEvents`] has its time.
//! Invariant: the log's mutex is a leaf lock.

mod item;
mod trace;

pub use item::{FeedItem, FeedTopics, Reported};
pub(super) use trace::CellWrite;
pub use trace::{WriteTrace, WriteTraces};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::causality::Time;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// A subscriber that is this many bytes behind loses its subscription.
const MAX_LAG_BYTES: u64 = 32 << 20;
/// A page ends once it covers this many bytes of the log.
const PAGE_BYTES: usize = 256 << 10;
/// A subscription ends if it is not polled for this long.
const LEASE: Duration = Duration::from_secs(10);

/// A request for the next items, which also starts or renews a subscription.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct FeedPoll {
    /// The id of the subscription, or 0 to start one.
    pub id: u64,
    /// The end of the items that the subscriber has.
    pub cursor: u64,
    /// The [`FeedTopics`] that it wants. None ends the subscription.
    pub topics: u8,
    /// The [`Time`] up to which it wants to know that it has all events.
    pub wanted_time: u64,
}

/// The answer to a [`FeedPoll`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FeedPage {
    /// The id of the subscription. If it is not that of the request, items may have been missed.
    pub id: u64,
    /// The cursor for the next poll.
    pub cursor: u64,
    /// Whether more items follow.
    pub has_more: bool,
    /// No event of an earlier write on this node, up to this [`Time`], is still to come.
    pub watermark: u64,
    /// Encoded [`FeedItem`]s.
    #[serde(skip)]
    pub items: Vec<u8>,
}

/// A replica's change feed.
pub struct ChangeFeed {
    /// The topics that are logged.
    active: AtomicU8,
    log: Mutex<Log>,
    /// Notified when [`ChangeFeed::take_due`] has subscribers.
    due: Notify,
}

#[derive(Default)]
struct Log {
    bytes: Vec<u8>,
    /// The cursor of the first byte.
    start: u64,
    subscribers: BTreeMap<NodeNumber, Subscriber>,
    next_id: u64,
    /// The number of [`PendingEvents`] at each time.
    pending: BTreeMap<Time, usize>,
    /// Whether the settings enable any keyspace event.
    has_events: bool,
}

struct Subscriber {
    id: u64,
    topics: FeedTopics,
    /// The end of the items that it has acknowledged.
    cursor: u64,
    /// Monotonic time.
    polled_at: Duration,
    /// Whether its last watermark was held back by pending events.
    awaits_pending: bool,
    wakeup: Wakeup,
}

/// A subscriber is woken once between two polls.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wakeup {
    NotNeeded,
    Due,
    Sent,
}

/// Holds back the feed's watermark until it is dropped.
pub(crate) struct PendingEvents {
    feed: Arc<ChangeFeed>,
    time: Time,
}

impl Drop for PendingEvents {
    fn drop(&mut self) {
        let mut log = self.feed.log.lock();
        match log.pending.get_mut(&self.time) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(log.pending.remove(&self.time)),
        }
        self.feed.wake(&mut log, |subscriber| subscriber.awaits_pending);
    }
}

impl ChangeFeed {
    /// Creates a feed. `seed`, the start time, keeps its subscription ids apart from those of the node's earlier incarnations.
    pub(super) fn new(seed: u64) -> Arc<ChangeFeed> {
        let log = Mutex::new(Log { next_id: seed | 1, ..Log::default() });
        Arc::new(ChangeFeed { active: AtomicU8::new(0), log, due: Notify::new() })
    }

    /// The topics that are logged.
    #[inline]
    #[must_use]
    pub fn active(&self) -> FeedTopics {
        FeedTopics(self.active.load(Ordering::Acquire))
    }

    /// Whether anything is logged.
    #[inline]
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.active() != FeedTopics::NONE
    }

    /// Sets whether the settings enable any keyspace event.
    pub fn enable_events(&self, has_events: bool) {
        let mut log = self.log.lock();
        log.has_events = has_events;
        self.refresh(&mut log);
    }

    /// Logs an item, if a subscriber wants it.
    pub fn append(&self, item: &FeedItem<'_>) {
        if self.active().overlaps(item.topics()) {
            let mut log = self.log.lock();
            item.encode(&mut log.bytes);
            self.appended(&mut log, item.topics());
        }
    }

    /// Logs encoded keyspace events.
    pub fn append_events(&self, events: &[u8]) {
        if !events.is_empty() && self.active().has(FeedTopics::EVENTS) {
            let mut log = self.log.lock();
            log.bytes.extend_from_slice(events);
            self.appended(&mut log, FeedTopics::EVENTS);
        }
    }

    fn appended(&self, log: &mut Log, topics: FeedTopics) {
        self.wake(log, |subscriber| subscriber.topics.overlaps(topics));
        let end = log.end();
        if end - log.start > MAX_LAG_BYTES {
            log.subscribers.retain(|_, subscriber| end - subscriber.cursor <= MAX_LAG_BYTES);
            self.refresh(log);
        }
    }

    /// Announces that events of the time `time` or later may follow.
    #[must_use]
    pub(crate) fn announce_events(self: &Arc<Self>, time: Time) -> PendingEvents {
        *self.log.lock().pending.entry(time).or_default() += 1;
        PendingEvents { feed: Arc::clone(self), time }
    }

    /// Answers a poll of `node`, at the monotonic time `now`. A repeated poll returns the same items again.
    #[must_use]
    pub fn poll(&self, node: NodeNumber, poll: &FeedPoll, now: Duration) -> FeedPage {
        let log = &mut *self.log.lock();
        let topics = FeedTopics(poll.topics);
        let end = log.end();
        let known = log.subscribers.remove(&node);
        let known = known.filter(|known| known.id == poll.id && (known.cursor..=end).contains(&poll.cursor));
        let (id, cursor) = known.map_or_else(|| (log.new_id(), end), |known| (known.id, poll.cursor));
        let unread = &log.bytes[(cursor - log.start) as usize..];
        let mut items = Vec::new();
        let mut covered = 0;
        for (item, item_end) in FeedItem::decode_all(unread) {
            if item.topics().overlaps(topics) {
                items.extend_from_slice(&unread[covered..item_end]);
            }
            covered = item_end;
            if covered >= PAGE_BYTES {
                break;
            }
        }
        let has_more = covered < unread.len();
        let before_pending = log.pending.first_key_value().map_or(u64::MAX, |(time, _)| time.0.saturating_sub(1));
        let watermark = if has_more { 0 } else { poll.wanted_time.min(before_pending) };
        if topics != FeedTopics::NONE {
            let awaits_pending = before_pending < poll.wanted_time;
            let wakeup = Wakeup::NotNeeded;
            log.subscribers.insert(node, Subscriber { id, topics, cursor, polled_at: now, awaits_pending, wakeup });
        }
        self.refresh(log);
        FeedPage { id, cursor: cursor + covered as u64, has_more, watermark, items }
    }

    /// Ends the subscriptions that were not renewed. Returns whether any is left.
    pub fn expire_subscriptions(&self, now: Duration) -> bool {
        let mut log = self.log.lock();
        log.subscribers.retain(|_, subscriber| now.saturating_sub(subscriber.polled_at) < LEASE);
        self.refresh(&mut log);
        !log.subscribers.is_empty()
    }

    /// Waits until [`ChangeFeed::take_due`] may have subscribers.
    pub async fn any_due(&self) {
        self.due.notified().await;
    }

    /// Returns the subscribers that have to be woken, because a poll would now bring them something.
    #[must_use]
    pub fn take_due(&self) -> Vec<NodeNumber> {
        let mut log = self.log.lock();
        let due = log.subscribers.iter_mut().filter(|(_, subscriber)| subscriber.wakeup == Wakeup::Due);
        due.map(|(node, subscriber)| {
            subscriber.wakeup = Wakeup::Sent;
            *node
        })
        .collect()
    }

    fn wake(&self, log: &mut Log, concerns: impl Fn(&Subscriber) -> bool) {
        for subscriber in log.subscribers.values_mut() {
            if subscriber.wakeup == Wakeup::NotNeeded && concerns(subscriber) {
                subscriber.wakeup = Wakeup::Due;
                self.due.notify_one();
            }
        }
    }

    /// Derives the active topics from the subscribers, and drops the items that all of them have.
    fn refresh(&self, log: &mut Log) {
        let wanted = log.subscribers.values().fold(0, |all, subscriber| all | subscriber.topics.0);
        self.active.store(if log.has_events { wanted } else { wanted & FeedTopics::KEYS.0 }, Ordering::Release);
        let first_needed = log.subscribers.values().map(|subscriber| subscriber.cursor).min().unwrap_or(log.end());
        let unneeded = (first_needed - log.start) as usize;
        // Moving the rest is worthwhile only if it is the smaller part.
        if 2 * unneeded >= log.bytes.len() {
            log.bytes.drain(..unneeded);
            log.bytes.shrink_to(PAGE_BYTES.max(2 * log.bytes.len()));
            log.start = first_needed;
        }
    }
}

impl Log {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// Returns an odd number, so never 0.
    fn new_id(&mut self) -> u64 {
        self.next_id = self.next_id.wrapping_add(2);
        self.next_id
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::{Database, NodeNumber};
    use annulus_model::causality::{Dot, Time};

    use super::{ChangeFeed, FeedItem, FeedPage, FeedPoll, FeedTopics, LEASE, Reported};

    const NODE: NodeNumber = NodeNumber(1);

    fn store(feed: &ChangeFeed, key: &[u8]) {
        feed.append(&FeedItem { reported: Reported::Stored, database: Database(0), key, dot: Dot::default() });
    }

    fn after(feed: &ChangeFeed, last: &FeedPage, wanted_time: u64) -> FeedPage {
        let poll = FeedPoll { id: last.id, cursor: last.cursor, topics: FeedTopics::KEYS.0, wanted_time };
        feed.poll(NODE, &poll, Duration::ZERO)
    }

    fn keys(page: &FeedPage) -> Vec<&[u8]> {
        FeedItem::decode_all(&page.items).map(|(item, _)| item.key).collect()
    }

    #[test]
    fn items_are_kept_until_acknowledged() {
        let feed = ChangeFeed::new(7);
        store(&feed, b"unwanted");
        let first = after(&feed, &FeedPage::default(), 0);
        assert!(first.items.is_empty() && feed.take_due().is_empty());
        store(&feed, b"a");
        store(&feed, b"b");
        assert_eq!((feed.take_due(), feed.take_due()), (vec![NODE], vec![]));
        assert_eq!(keys(&after(&feed, &first, 0)), [b"a", b"b"]);
        let again = after(&feed, &first, 0);
        assert_eq!((again.id, keys(&again)), (first.id, vec![&b"a"[..], b"b"]));
        assert!(after(&feed, &again, 0).items.is_empty());
    }

    #[test]
    fn lagging_or_silent_subscriber_gets_a_new_id() {
        let feed = ChangeFeed::new(7);
        let first = after(&feed, &FeedPage::default(), 0);
        (0..33).for_each(|_| store(&feed, &vec![0; 1 << 20]));
        assert!(!feed.is_active());
        let second = after(&feed, &first, 0);
        assert!(second.id != first.id && second.items.is_empty());
        assert!(!feed.expire_subscriptions(LEASE) && !feed.is_active());
        assert_ne!(after(&feed, &second, 0).id, second.id);
    }

    #[test]
    fn watermark_stays_below_pending_events() {
        let feed = ChangeFeed::new(7);
        let pending = feed.announce_events(Time(50));
        let twin = feed.announce_events(Time(50));
        drop(twin);
        let page = after(&feed, &FeedPage::default(), 80);
        assert_eq!(page.watermark, 49);
        drop(pending);
        assert_eq!((feed.take_due(), after(&feed, &page, 80).watermark), (vec![NODE], 80));
    }
}
