//! The receiving side of the change feeds: this node's subscription to each member, and what becomes of their items.
//!
//! Invariant: the tracking clients are told to drop everything whenever changed keys of a member may have been missed or
//! are overdue.
//! Invariant: an event is published only after all responsive members have reported a watermark that covers it, or after
//! [`MAX_DELAY`](crate::command::events::order::MAX_DELAY).
//!
//! Lock order: the inbox is locked before the tracking table, the pub/sub maps and the feed. A cluster member takes
//! memtable shards under it; a standalone node does not, and may take it under them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber, slot_of};
use annulus_env::Clock;
use annulus_kv::coordinator::ExternalFuture;
use annulus_kv::replica::{FeedItem, FeedPage, FeedPoll, FeedTopics, Reported};
use annulus_kv::services::{DELETED_EVENT, EVICTED_EVENT, FIELDS_EXPIRED_EVENT};
use annulus_model::causality::Time;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::command::cluster::shard::Shard;
use crate::command::context::Services;
use crate::command::events::EventClasses;
use crate::command::events::order::{EventQueue, ExpiryReports, KeyEvent};
use crate::session::{KeyChange, SubscriptionKind};

/// A topic stays subscribed for this long after the last client has needed it.
const LINGER: Duration = Duration::from_secs(10);
/// How often a subscription is renewed if nothing happens.
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failed poll.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A member that has not answered for this long may have writes that this node does not hear of.
const MAX_SILENCE: Duration = Duration::from_secs(2);

const EXPIRED_EVENT: &[u8] = b"expired";

const TOPICS: [FeedTopics; 2] = [FeedTopics::KEYS, FeedTopics::EVENTS];

/// This node's subscriptions to the change feeds.
pub struct FeedInbox {
    pub(in crate::command) clock: Arc<dyn Clock>,
    state: Mutex<State>,
    /// The topics that all responsive members log for this node.
    ready: watch::Sender<FeedTopics>,
    /// Notified when a poll may be due.
    pub(super) wake: Notify,
    published: AtomicU64,
}

#[derive(Default)]
struct State {
    /// Until when each of [`TOPICS`] is wanted, in monotonic time.
    wanted_until: [Duration; 2],
    topics: FeedTopics,
    own: Source,
    /// Whether changed keys of this node may have been missed, and the tracking clients have yet to be told.
    has_missed_own: bool,
    /// Whether invalidations wait for the end of the exclusive lock.
    awaits_unlock: bool,
    /// Encoded items of this node's feed that wait for the end of a long command.
    held: Vec<u8>,
    others: BTreeMap<NodeNumber, Source>,
    events: EventQueue,
    expiries: ExpiryReports,
}

/// The subscription to one member's feed.
#[derive(Default)]
struct Source {
    id: u64,
    cursor: u64,
    /// The topics of the last poll that was answered.
    topics: FeedTopics,
    watermark: Time,
    /// The greatest watermark that was asked for.
    asked: Time,
    answered_at: Duration,
    next_poll_at: Duration,
    is_polling: bool,
    /// Whether the member is unresponsive or the last poll has failed. Nothing waits for such a member.
    is_failing: bool,
    /// Whether its silence has been reported to the tracking clients.
    is_lost: bool,
}

impl Source {
    fn request(&self, topics: FeedTopics, wanted: Time) -> FeedPoll {
        FeedPoll { id: self.id, cursor: self.cursor, topics: topics.0, wanted_time: wanted.0 }
    }

    /// Moves past `page`, the answer to `poll`. Returns whether changed keys may have been missed before it.
    fn advance(&mut self, poll: &FeedPoll, page: &FeedPage, now: Duration) -> bool {
        let is_continued = page.id == self.id && self.topics.has(FeedTopics::KEYS);
        (self.id, self.cursor, self.topics) = (page.id, page.cursor, FeedTopics(poll.topics));
        (self.watermark, self.asked) = (Time(page.watermark), Time(poll.wanted_time));
        (self.answered_at, self.is_failing, self.is_lost) = (now, false, false);
        self.topics.has(FeedTopics::KEYS) && !is_continued
    }
}

impl FeedInbox {
    pub fn new(clock: Arc<dyn Clock>) -> FeedInbox {
        let (state, ready, wake, published) = Default::default();
        FeedInbox { clock, state, ready, wake, published }
    }

    /// The number of keyspace events published on this node.
    pub(crate) fn published(&self) -> u64 {
        self.published.load(Ordering::Relaxed)
    }

    /// Has `node` polled as soon as possible.
    pub(super) fn mark_due(&self, node: NodeNumber) {
        if let Some(source) = self.state.lock().others.get_mut(&node) {
            source.next_poll_at = Duration::ZERO;
        }
        self.wake.notify_one();
    }
}

impl Services {
    /// Subscribes to `topic`. In a cluster, returns the future that waits until the other members log it.
    pub(in crate::command) fn subscribe_to_feeds(&self, topic: FeedTopics) -> Option<ExternalFuture> {
        let (inbox, mut state) = (&self.feeds, self.feeds.state.lock());
        let now = inbox.clock.monotonic();
        TOPICS.iter().zip(&mut state.wanted_until).filter(|(one, _)| **one == topic).for_each(|(_, until)| {
            *until = now + LINGER;
        });
        state.topics = state.topics.with(topic);
        self.read_own(&mut state, now);
        inbox.wake.notify_one();
        let mut ready = inbox.ready.subscribe();
        let limit = self.coordinator.cluster().filter(|_| !ready.borrow().has(topic))?.options().timeout;
        Some(Box::pin(async move {
            // A member that answers later is treated like one that has restarted.
            drop(tokio::time::timeout(limit, ready.wait_for(|ready| ready.has(topic))).await);
            Ok(())
        }))
    }

    /// Processes what this node's own feed has, so that its clients get it before anything that follows.
    pub(crate) fn read_own_feed(&self) {
        let mut state = self.feeds.state.lock();
        if state.topics != FeedTopics::NONE {
            self.read_own(&mut state, self.feeds.clock.monotonic());
            if self.is_waiting(&state) {
                self.feeds.wake.notify_one();
            }
        }
    }

    fn read_own(&self, state: &mut State, now: Duration) {
        self.process_own(state, now);
        self.publish_due(state, now);
    }

    fn process_own(&self, state: &mut State, now: Duration) {
        let (replica, me) = (self.coordinator.replica(), self.admin.identity().node_number);
        loop {
            let wanted = state.events.latest().unwrap_or(Time::ZERO);
            let poll = state.own.request(state.topics, wanted);
            if let Some(cluster) = self.coordinator.cluster() {
                replica.clock().observe(wanted, cluster.options().max_skew);
            }
            let page = replica.changes().poll(me, &poll, now);
            // Readers still see the old values of the keys that a transaction has written under the exclusive lock.
            let is_locked = replica.is_locked_exclusively();
            if replica.is_store_locked() && page.id == poll.id && !page.items.is_empty() {
                state.awaits_unlock = true;
                return;
            }
            state.has_missed_own |= state.own.advance(&poll, &page, now);
            let items = self.hold_back_locked(state, page.items, is_locked);
            state.awaits_unlock = is_locked && state.has_missed_own || !state.held.is_empty();
            if !is_locked && std::mem::take(&mut state.has_missed_own) {
                self.invalidate_all();
            }
            self.process(state, me, &items, now);
            if !page.has_more && state.events.latest().is_none_or(|latest| latest <= wanted) {
                break;
            }
        }
    }

    /// Returns the items that were held back and the new `items`, except for the changes of a long command's keys, which
    /// stay held back.
    fn hold_back_locked(&self, state: &mut State, items: Vec<u8>, is_locked: bool) -> Vec<u8> {
        if !is_locked && state.held.is_empty() {
            return items;
        }
        let (all, mut ready, mut start) = ([std::mem::take(&mut state.held), items].concat(), Vec::new(), 0);
        for (item, end) in FeedItem::decode_all(&all) {
            let is_held = item.reported == Reported::Stored
                && self.coordinator.replica().is_locked_by_long_command(item.database, item.key);
            let target = if is_held { &mut state.held } else { &mut ready };
            target.extend_from_slice(&all[start..end]);
            start = end;
        }
        ready
    }

    /// Does the periodic work, and returns the polls to send and the time until it is due again. `None` means that there
    /// is no subscription.
    pub(super) fn next_polls(&self) -> (Vec<(NodeNumber, FeedPoll)>, Option<Duration>) {
        let (state, now) = (&mut *self.feeds.state.lock(), self.feeds.clock.monotonic());
        let before = state.topics;
        self.update_topics(state, now);
        if before.with(state.topics) == FeedTopics::NONE {
            return (Vec::new(), None);
        }
        self.read_own(state, now);
        let (topics, wanted, mut polls) = (state.topics, state.events.latest().unwrap_or(Time::ZERO), Vec::new());
        let mut has_lost_any = false;
        for (node, source) in &mut state.others {
            let is_behind = source.topics != topics || source.watermark < wanted && source.asked < wanted;
            if !source.is_polling && (now >= source.next_poll_at || is_behind && !source.is_failing) {
                (source.is_polling, source.next_poll_at) = (true, now + RENEW_INTERVAL);
                polls.push((*node, source.request(topics, wanted)));
            }
            let is_silent =
                source.topics.has(FeedTopics::KEYS) && now.saturating_sub(source.answered_at) >= MAX_SILENCE;
            has_lost_any |= is_silent && !std::mem::replace(&mut source.is_lost, true);
        }
        if has_lost_any {
            self.invalidate_all();
        }
        self.tracking.send_delayed(now, self.push_limits());
        let is_ready =
            |topic: &FeedTopics| state.others.values().all(|source| source.is_failing || source.topics.has(*topic));
        let ready = TOPICS.into_iter().filter(|topic| topics.has(*topic)).filter(is_ready);
        self.feeds.ready.send_replace(ready.fold(FeedTopics::NONE, FeedTopics::with));
        if topics == FeedTopics::NONE {
            *state = State::default();
        }
        (polls, Some(if self.is_waiting(state) { RETRY_PAUSE / 10 } else { RETRY_PAUSE }))
    }

    /// Whether something has arrived and is not delivered yet.
    fn is_waiting(&self, state: &State) -> bool {
        state.awaits_unlock || state.events.latest().is_some() || self.tracking.has_delayed()
    }

    /// Derives the topics from what the clients need, and the sources from the topology.
    fn update_topics(&self, state: &mut State, now: Duration) {
        let needed = [self.tracking.is_used(), self.channels.has_keyspace_subscribers()];
        state.topics = FeedTopics::NONE;
        for ((topic, is_needed), until) in TOPICS.into_iter().zip(needed).zip(&mut state.wanted_until) {
            *until = if is_needed { now + LINGER } else { *until };
            state.topics = if now < *until { state.topics.with(topic) } else { state.topics };
        }
        let Some(cluster) = self.coordinator.cluster().filter(|_| state.topics != FeedTopics::NONE) else {
            return;
        };
        let (view, mut known) = (cluster.view(), std::mem::take(&mut state.others));
        for node in view.topology.members().iter().map(|member| member.number).filter(|node| *node != cluster.me()) {
            let mut source = known.remove(&node).unwrap_or_default();
            source.is_failing |= !cluster.is_responsive(node);
            state.others.insert(node, source);
        }
    }

    /// Processes the answer of `node` to `poll`, or its failure.
    pub(super) fn receive_page(&self, node: NodeNumber, poll: &FeedPoll, page: Option<FeedPage>) {
        let (state, now) = (&mut *self.feeds.state.lock(), self.feeds.clock.monotonic());
        let Some(source) = state.others.get_mut(&node).filter(|source| source.is_polling) else { return };
        source.is_polling = false;
        let Some(page) = page else {
            (source.is_failing, source.next_poll_at) = (true, now + RETRY_PAUSE);
            return;
        };
        if page.has_more {
            source.next_poll_at = now;
        }
        if source.advance(poll, &page, now) {
            self.invalidate_all();
        }
        self.process(state, node, &page.items, now);
    }

    fn process(&self, state: &mut State, from: NodeNumber, items: &[u8], now: Duration) {
        let classes = self.admin.tunables().event_classes();
        let wants_events = state.topics.has(FeedTopics::EVENTS);
        for (item, _) in FeedItem::decode_all(items) {
            let mut push = |time: Time, name: &[u8]| {
                if is_enabled(classes, name) {
                    let event = KeyEvent { database: item.database, key: item.key.into(), name: name.into() };
                    state.events.push(time, event, now);
                }
            };
            let (at_ms, is_emptied, is_news) = match item.reported {
                Reported::Event { name } => {
                    push(item.dot.time, name);
                    continue;
                }
                Reported::Stored => {
                    let Some(change) = self.key_change(&item, from) else { continue };
                    if change.is_known_here {
                        // This node's report counts instead, and must precede those of the command's later keys.
                        self.process_own(state, now);
                    }
                    self.tracking.invalidate(&change, now, self.push_limits());
                    continue;
                }
                Reported::Flushed => {
                    // Every member applies the flush.
                    if from == self.admin.identity().node_number {
                        self.invalidate_all();
                    }
                    continue;
                }
                Reported::Expired { at_ms, is_emptied } => {
                    if let Some(change) = self.key_change(&item, from) {
                        self.tracking.invalidate(&change, now, self.push_limits());
                    }
                    (at_ms, is_emptied, wants_events && state.expiries.add(&item, from, &self.replicas(&item), now))
                }
                Reported::ExpiredAndReplaced { at_ms, is_emptied } => {
                    let age_ms = self.coordinator.replica().clock().hlc_now().wall_ms().saturating_sub(at_ms);
                    (at_ms, is_emptied, wants_events && state.expiries.add_replaced(&item, age_ms, now))
                }
            };
            // After the write that has set the TTL, and before any write that has found the key expired.
            let time = Time::from_ms(at_ms).max(item.dot.time);
            if is_news && is_emptied {
                push(time, FIELDS_EXPIRED_EVENT);
                push(time, DELETED_EVENT);
            } else if is_news {
                push(time, EXPIRED_EVENT);
            }
        }
        self.tracking.send_broadcasts(now, self.push_limits());
    }

    fn replicas(&self, item: &FeedItem<'_>) -> Vec<NodeNumber> {
        let Some(cluster) = self.coordinator.cluster() else { return vec![self.admin.identity().node_number] };
        let view = cluster.view();
        view.topology.placement_at(slot_of(item.database, item.key)).replicas.iter().map(|entry| entry.node).collect()
    }

    /// Describes a replica's report of a changed key, if it concerns a tracking client.
    fn key_change<'a>(&self, item: &FeedItem<'a>, from: NodeNumber) -> Option<KeyChange<'a>> {
        let (coordinator, FeedItem { database, key, dot, .. }) = (&self.coordinator, *item);
        let stored = (item.reported == Reported::Stored).then_some(dot);
        if !self.tracking.observe(key, stored) {
            return None;
        }
        let is_live = |node: &NodeNumber| coordinator.cluster().is_none_or(|cluster| cluster.is_responsive(*node));
        Some(KeyChange {
            key,
            dot: stored,
            from,
            replicas: self.replicas(item).into_iter().filter(is_live).count(),
            is_known_here: from != self.admin.identity().node_number
                && coordinator.coordinates_key(database, key)
                && coordinator.replica().has_seen(database, key, dot),
        })
    }

    fn invalidate_all(&self) {
        self.tracking.invalidate_all(self.push_limits());
    }

    /// Publishes the events that no earlier one can follow any more.
    fn publish_due(&self, state: &mut State, now: Duration) {
        let awaited = state.others.values().filter(|source| !source.is_failing).chain([&state.own]);
        let watermark = awaited.map(|source| source.watermark).min().unwrap_or(Time::ZERO);
        let (classes, now_ms) = (self.admin.tunables().event_classes(), self.feeds.clock.wall_ms());
        let channel =
            |kind: &str, Database(database), rest: &[u8]| [format!("__{kind}@{database}__:").as_bytes(), rest].concat();
        while let Some(KeyEvent { database, key, name }) = state.events.pop(watermark, now) {
            if Shard::of(self, database).is_some_and(|shard| !shard.has_key(&key)) {
                continue;
            }
            if classes.has(EventClasses::KEYSPACE) {
                self.publish((SubscriptionKind::Channel, &channel("keyspace", database, &key)), &name, now_ms);
            }
            if classes.has(EventClasses::KEYEVENT) {
                self.publish((SubscriptionKind::Channel, &channel("keyevent", database, &name)), &key, now_ms);
            }
            self.feeds.published.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Filters the events that can occur without a command. Commands filter their own.
fn is_enabled(classes: EventClasses, name: &[u8]) -> bool {
    match name {
        EVICTED_EVENT => classes.has(EventClasses::EVICTED),
        EXPIRED_EVENT => classes.has(EventClasses::EXPIRED),
        FIELDS_EXPIRED_EVENT => classes.has(EventClasses::HASH),
        DELETED_EVENT => classes.has(EventClasses::GENERIC),
        _ => true,
    }
}
