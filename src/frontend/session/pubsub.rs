//! Pub/sub on this node: the subscriptions of each connection, and message delivery.
//!
//! A message is put into the outbox of every subscriber, in that subscriber's protocol version, and is not stored. A
//! subscriber that does not read its messages is disconnected at a limit ([`OutputLimit`]).
//!
//! Invariant: a connection is in a name's subscriber list exactly while the name is in its [`Subscriptions`], or in the
//! [`crate::session::TxnSubscriptions`] of its running transaction.
//!
//! Lock order: a map of names, then outboxes or a connection's user.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use annulus_base::types::glob_match;
use annulus_resp::{Protocol, Reply};
use parking_lot::Mutex;

use crate::session::{Client, ClientId, Session};

/// The kind of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubscriptionKind {
    /// A channel: `SUBSCRIBE`.
    Channel,
    /// All channels that match a pattern: `PSUBSCRIBE`.
    Pattern,
    /// A shard channel, which belongs to a slot: `SSUBSCRIBE`. It is distinct from an ordinary channel of the same
    /// name.
    Shard,
}

impl SubscriptionKind {
    /// The first word of its messages.
    pub(super) fn message_name(self) -> &'static [u8] {
        match self {
            SubscriptionKind::Channel => b"message",
            SubscriptionKind::Pattern => b"pmessage",
            SubscriptionKind::Shard => b"smessage",
        }
    }

    /// Whether a subscription of this kind to `name` may receive keyspace events.
    pub(crate) fn may_get_keyspace_events(self, name: &[u8]) -> bool {
        const PREFIX: &[u8] = b"__key";
        let special =
            name.iter().position(|byte| b"*?[\\".contains(byte)).filter(|_| self == SubscriptionKind::Pattern);
        self != SubscriptionKind::Shard
            && (name.starts_with(PREFIX) || special.is_some_and(|special| PREFIX.starts_with(&name[..special])))
    }
}

/// The number of subscription kinds.
pub(crate) const SUBSCRIPTION_KINDS: usize = 3;

pub(super) type NamesByKind = [BTreeSet<Box<[u8]>>; SUBSCRIPTION_KINDS];

/// The subscriptions of one connection.
#[derive(Debug, Default)]
pub struct Subscriptions {
    pub(super) names: NamesByKind,
    pub(super) bytes: usize,
}

/// Maximum bytes of subscribed names per connection, including the overhead of each.
pub(super) const MAX_SUBSCRIPTION_BYTES: usize = 16 << 20;
pub(super) const NAME_OVERHEAD_BYTES: usize = 64;

/// Returns the most memory that subscribing to `names` can add to a connection.
pub(crate) fn subscription_bytes<'a>(names: impl Iterator<Item = &'a [u8]>) -> usize {
    names.map(|name| name.len() + NAME_OVERHEAD_BYTES).sum::<usize>().min(MAX_SUBSCRIPTION_BYTES)
}

/// The error for a connection that has reached its subscription limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many subscriptions on this connection: channel names are limited to 16 MB in total")]
pub(crate) struct TooManySubscriptions;

impl Subscriptions {
    /// Returns the number of subscriptions of one kind.
    pub(super) fn len(&self, topic: SubscriptionKind) -> usize {
        self.names[topic as usize].len()
    }

    /// Returns the subscription count that Redis reports for `topic`: channels and patterns are counted together.
    #[must_use]
    pub(crate) fn count(&self, topic: SubscriptionKind) -> usize {
        match topic {
            SubscriptionKind::Shard => self.len(SubscriptionKind::Shard),
            SubscriptionKind::Channel | SubscriptionKind::Pattern => {
                self.len(SubscriptionKind::Channel) + self.len(SubscriptionKind::Pattern)
            }
        }
    }

    /// Returns all subscribed names of one kind.
    #[must_use]
    pub(crate) fn names(&self, topic: SubscriptionKind) -> Vec<Box<[u8]>> {
        self.names[topic as usize].iter().cloned().collect()
    }

    fn is_empty(&self) -> bool {
        self.names.iter().all(BTreeSet::is_empty)
    }
}

/// Limits on a connection's pending output, beyond which it is closed.
#[derive(Debug, Default)]
pub struct OutputLimit {
    /// Exceeding this closes the connection at once; 0 means no limit.
    pub hard_bytes: AtomicU64,
    /// Exceeding this for longer than `soft_ms` closes the connection; 0 means no limit.
    pub soft_bytes: AtomicU64,
    /// How long the soft limit may be exceeded, in milliseconds.
    pub soft_ms: AtomicU64,
}

impl OutputLimit {
    /// Replaces the limits with `new`.
    pub fn replace(&self, new: OutputLimit) {
        let OutputLimit { hard_bytes, soft_bytes, soft_ms } = new;
        let pairs = [(&self.hard_bytes, hard_bytes), (&self.soft_bytes, soft_bytes), (&self.soft_ms, soft_ms)];
        pairs.into_iter().for_each(|(old, new)| old.store(new.into_inner(), Ordering::Relaxed));
    }

    /// Whether `client`, which has `bytes` of pending output at `now_ms`, must be closed.
    #[must_use]
    pub(crate) fn is_exceeded(&self, client: &Client, (bytes, now_ms): (usize, u64)) -> bool {
        let is_above = |limit: &AtomicU64| {
            let limit = limit.load(Ordering::Relaxed);
            limit > 0 && bytes as u64 > limit
        };
        if !is_above(&self.soft_bytes) {
            client.outbox.over_soft_limit_since_ms.store(0, Ordering::Relaxed);
            return is_above(&self.hard_bytes);
        }
        let since = &client.outbox.over_soft_limit_since_ms;
        let begun =
            since.compare_exchange(0, now_ms, Ordering::Relaxed, Ordering::Relaxed).unwrap_or_else(|begun| begun);
        let is_long = begun > 0 && now_ms.saturating_sub(begun) > self.soft_ms.load(Ordering::Relaxed);
        is_long || is_above(&self.hard_bytes)
    }
}

type Subscribers = BTreeMap<ClientId, Arc<Client>>;

/// The subscribers of every channel and pattern on this node.
#[derive(Default)]
pub struct Channels {
    names: [Mutex<BTreeMap<Box<[u8]>, Subscribers>>; SUBSCRIPTION_KINDS],
    /// The number of names of each kind, so that a publisher can skip empty maps without locking.
    counts: [AtomicUsize; SUBSCRIPTION_KINDS],
    /// The number of subscriptions that may receive keyspace events.
    keyspace_subscriptions: AtomicUsize,
    sentinel_port: OnceLock<Box<Channels>>,
}

impl Channels {
    /// Returns the separate subscriptions of the Sentinel port, which applications neither reach nor count.
    pub(crate) fn of_sentinel_port(&self) -> &Channels {
        self.sentinel_port.get_or_init(Box::default)
    }

    fn of_client(&self, client: &Client) -> &Channels {
        if client.is_on_sentinel_port() { self.of_sentinel_port() } else { self }
    }

    /// Subscribes a connection to `name`.
    ///
    /// # Errors
    /// The connection has reached its subscription limit.
    pub(crate) fn subscribe(
        &self,
        session: &mut Session,
        topic: SubscriptionKind,
        name: &[u8],
    ) -> Result<(), TooManySubscriptions> {
        let bytes = name.len() + NAME_OVERHEAD_BYTES;
        if session.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.bytes) + bytes
            > MAX_SUBSCRIPTION_BYTES
        {
            return Err(TooManySubscriptions);
        }
        let subscriptions = session.subscriptions.get_or_insert_default();
        if subscriptions.names[topic as usize].insert(name.into()) {
            subscriptions.bytes += bytes;
            self.of_client(&session.client).add_subscriber(&session.client, topic, name);
            session.sync_subscription_counts();
        }
        Ok(())
    }

    /// Closes the connections whose users may no longer have one of their subscriptions.
    pub(crate) fn close_forbidden_subscribers(&self) {
        if let Some(channels) = self.sentinel_port.get() {
            channels.close_forbidden_subscribers();
        }
        for topic in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
            for (name, subscribers) in &*self.names[topic as usize].lock() {
                subscribers.values().for_each(|client| close_if_forbidden(client, topic, name));
            }
        }
    }

    /// Unsubscribes a connection from `name`.
    pub(crate) fn unsubscribe(&self, session: &mut Session, topic: SubscriptionKind, name: &[u8]) {
        let Some(subscriptions) = &mut session.subscriptions else { return };
        if subscriptions.names[topic as usize].remove(name) {
            subscriptions.bytes -= name.len() + NAME_OVERHEAD_BYTES;
            self.of_client(&session.client).remove_subscriber(session.client.id, topic, name);
        }
        if subscriptions.is_empty() {
            session.subscriptions = None;
        }
        session.sync_subscription_counts();
    }

    /// Removes all subscriptions of a connection.
    pub(crate) fn unsubscribe_all(&self, session: &mut Session) {
        for topic in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
            let names = session.subscriptions.as_ref().map(|subscriptions| subscriptions.names(topic));
            names.into_iter().flatten().for_each(|name| self.unsubscribe(session, topic, &name));
        }
    }

    pub(super) fn add_subscriber(&self, client: &Arc<Client>, topic: SubscriptionKind, name: &[u8]) {
        self.update(topic, |names| {
            if names.entry(name.into()).or_default().insert(client.id, Arc::clone(client)).is_none() {
                self.keyspace_subscriptions
                    .fetch_add(usize::from(topic.may_get_keyspace_events(name)), Ordering::Relaxed);
            }
        });
        // The user may have lost the channel since the command was checked.
        close_if_forbidden(client, topic, name);
    }

    pub(super) fn remove_subscriber(&self, id: ClientId, topic: SubscriptionKind, name: &[u8]) {
        self.update(topic, |names| {
            let Some(subscribers) = names.get_mut(name) else { return };
            if subscribers.remove(&id).is_some() {
                self.keyspace_subscriptions
                    .fetch_sub(usize::from(topic.may_get_keyspace_events(name)), Ordering::Relaxed);
            }
            if subscribers.is_empty() {
                names.remove(name);
            }
        });
    }

    fn update(&self, topic: SubscriptionKind, update: impl FnOnce(&mut BTreeMap<Box<[u8]>, Subscribers>)) {
        let mut names = self.names[topic as usize].lock();
        update(&mut names);
        self.counts[topic as usize].store(names.len(), Ordering::Release);
    }

    /// Sends a message to all subscribers of `name` and of matching patterns, and returns their number. Closes
    /// subscribers whose pending output exceeds `limit`.
    pub(crate) fn publish(
        &self,
        channel: (SubscriptionKind, &[u8]),
        payload: &[u8],
        limit: (&OutputLimit, u64),
    ) -> usize {
        self.publish_to(channel, payload, limit, |_| true)
    }

    /// Like [`Channels::publish`], but skips the subscribers for which `is_receiver` is false. They are still counted.
    pub(crate) fn publish_to(
        &self,
        (topic, name): (SubscriptionKind, &[u8]),
        payload: &[u8],
        (limit, now_ms): (&OutputLimit, u64),
        is_receiver: impl Fn(&Client) -> bool,
    ) -> usize {
        let kind = topic.message_name();
        let mut sent = 0;
        let send = |subscribers: &Subscribers, words: &[&[u8]]| {
            let mut encoded = EncodedMessage::new(words, subscribers.len());
            for client in subscribers.values().filter(|client| is_receiver(client)) {
                let waiting = encoded.push_to(client) + client.reply_bytes.load(Ordering::Relaxed) as usize;
                if limit.is_exceeded(client, (waiting, now_ms)) {
                    client.kill_at_output_limit();
                }
            }
            subscribers.len()
        };
        if self.count(topic) > 0 {
            let names = self.names[topic as usize].lock();
            sent += names.get(name).map_or(0, |subscribers| send(subscribers, &[kind, name, payload]));
        }
        if topic == SubscriptionKind::Channel && self.count(SubscriptionKind::Pattern) > 0 {
            let patterns = self.names[SubscriptionKind::Pattern as usize].lock();
            for (pattern, subscribers) in patterns.iter().filter(|(pattern, _)| glob_match(pattern, name)) {
                sent += send(subscribers, &[b"pmessage", pattern, name, payload]);
            }
        }
        sent
    }

    /// Returns the number of subscribers that would receive a message to `name` now.
    #[must_use]
    pub(crate) fn receiver_count(&self, topic: SubscriptionKind, name: &[u8]) -> usize {
        let by_name = self.names[topic as usize].lock().get(name).map_or(0, Subscribers::len);
        if topic != SubscriptionKind::Channel {
            return by_name;
        }
        let patterns = self.names[SubscriptionKind::Pattern as usize].lock();
        let matching = patterns.iter().filter(|(pattern, _)| glob_match(pattern, name));
        by_name + matching.map(|(_, subscribers)| subscribers.len()).sum::<usize>()
    }

    /// Whether any subscription may receive keyspace events.
    #[must_use]
    pub(crate) fn has_keyspace_subscribers(&self) -> bool {
        self.keyspace_subscriptions.load(Ordering::Relaxed) > 0
    }

    /// Returns the number of names with at least one subscriber.
    #[must_use]
    pub(crate) fn count(&self, topic: SubscriptionKind) -> usize {
        self.counts[topic as usize].load(Ordering::Acquire)
    }

    /// Returns the number of subscribers of `name` itself, ignoring patterns.
    #[must_use]
    pub(crate) fn subscriber_count(&self, topic: SubscriptionKind, name: &[u8]) -> usize {
        self.names[topic as usize].lock().get(name).map_or(0, Subscribers::len)
    }

    /// Returns the subscribed names that match `pattern`.
    #[must_use]
    pub(crate) fn names(&self, topic: SubscriptionKind, pattern: &[u8]) -> Vec<Box<[u8]>> {
        let names = self.names[topic as usize].lock();
        names.keys().filter(|name| pattern == b"*" || glob_match(pattern, name)).cloned().collect()
    }
}

pub(super) fn is_forbidden(client: &Client, topic: SubscriptionKind, name: &[u8]) -> bool {
    client.with_restricted_user(|user| user.allows_channel(name, topic == SubscriptionKind::Pattern)) == Some(false)
}

fn close_if_forbidden(client: &Client, topic: SubscriptionKind, name: &[u8]) {
    if is_forbidden(client, topic, name) {
        client.kill();
    }
}

/// A message, encoded on demand once per protocol version.
struct EncodedMessage<'a> {
    words: &'a [&'a [u8]],
    messages: [Vec<u8>; 2],
    /// Their copies for all receivers, if they are shared.
    shared: [Option<Arc<[u8]>>; 2],
    receivers: usize,
}

/// A smaller message is copied for each receiver.
const MIN_SHARED_BYTES: usize = 1 << 10;

/// Maximum RESP framing bytes per element of a message.
const WORD_OVERHEAD_BYTES: usize = 16;

impl<'a> EncodedMessage<'a> {
    fn new(words: &'a [&'a [u8]], receivers: usize) -> Self {
        EncodedMessage { words, messages: Default::default(), shared: Default::default(), receivers }
    }

    /// Queues the message for `client`, and returns the size of all its pending messages.
    fn push_to(&mut self, client: &Client) -> usize {
        let is_resp3 = client.protocol.load(Ordering::Relaxed) == 3;
        let message = &mut self.messages[usize::from(is_resp3)];
        if message.is_empty() {
            // Each element has a length prefix, as does the whole message.
            message.reserve(self.words.iter().map(|word| word.len() + WORD_OVERHEAD_BYTES).sum());
            let mut reply = Reply::new(message, if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 });
            reply.push(self.words.len());
            self.words.iter().for_each(|word| reply.bulk(word));
        }
        if self.receivers == 1 || message.len() < MIN_SHARED_BYTES {
            return client.push_message(message);
        }
        let shared = self.shared[usize::from(is_resp3)].get_or_insert_with(|| message[..].into());
        client.push_shared_message(shared, self.receivers)
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::atomic::Ordering;

    use annulus_model::quorum::ConsistencyLevel;
    use annulus_resp::AuthState;

    use super::{Channels, OutputLimit, SubscriptionKind, TooManySubscriptions};
    use crate::session::{ClientRegistry, Session, SessionLevels};

    fn session(registry: &ClientRegistry) -> Session {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let client = registry.admit(address, address, 0).expect("there is room");
        Session::new(
            client,
            AuthState::Authenticated,
            SessionLevels::new(ConsistencyLevel::Quorum, ConsistencyLevel::Quorum),
        )
    }

    fn messages(session: &Session) -> String {
        let mut output = Vec::new();
        session.client.outbox.move_into(&mut output);
        String::from_utf8(output).expect("text")
    }

    #[test]
    fn messages_reach_channel_and_pattern_subscribers() {
        let (registry, channels, limit) = (ClientRegistry::new(9), Channels::default(), OutputLimit::default());
        let (mut one, mut two) = (session(&registry), session(&registry));
        let publish = |topic, name: &str| channels.publish((topic, name.as_bytes()), b"hi", (&limit, 0));
        assert_eq!(channels.subscribe(&mut one, SubscriptionKind::Channel, b"news"), Ok(()));
        assert_eq!(channels.subscribe(&mut one, SubscriptionKind::Pattern, b"n*"), Ok(()));
        assert_eq!(
            channels.subscribe(&mut one, SubscriptionKind::Channel, &vec![0; 16 << 20]),
            Err(TooManySubscriptions)
        );
        two.set_protocol(3);
        assert_eq!(channels.subscribe(&mut two, SubscriptionKind::Shard, b"news"), Ok(()));
        assert_eq!(
            (
                publish(SubscriptionKind::Channel, "news"),
                publish(SubscriptionKind::Channel, "nil"),
                publish(SubscriptionKind::Channel, "x")
            ),
            (2, 1, 0)
        );
        assert_eq!(
            messages(&one),
            "*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n*4\r\n$8\r\npmessage\r\n$2\r\nn*\r\n$4\r\nnews\r\n$2\r\nhi\r\n\
             *4\r\n$8\r\npmessage\r\n$2\r\nn*\r\n$3\r\nnil\r\n$2\r\nhi\r\n"
        );
        assert_eq!(publish(SubscriptionKind::Shard, "news"), 1);
        assert_eq!(messages(&two), ">3\r\n$8\r\nsmessage\r\n$4\r\nnews\r\n$2\r\nhi\r\n");
        channels.unsubscribe_all(&mut one);
        assert!(one.subscriptions.is_none() && publish(SubscriptionKind::Channel, "news") == 0);
        assert_eq!((channels.count(SubscriptionKind::Channel), channels.count(SubscriptionKind::Shard)), (0, 1));
    }

    #[test]
    fn slow_subscriber_is_closed_at_the_limit() {
        let (registry, channels, limit) = (ClientRegistry::new(9), Channels::default(), OutputLimit::default());
        let mut subscriber = session(&registry);
        assert_eq!(channels.subscribe(&mut subscriber, SubscriptionKind::Channel, b"c"), Ok(()));
        let publish = |now_ms| channels.publish((SubscriptionKind::Channel, b"c"), &[b'x'; 100], (&limit, now_ms));
        limit.soft_bytes.store(150, Ordering::Relaxed);
        limit.soft_ms.store(1000, Ordering::Relaxed);
        [1, 2, 1002].into_iter().for_each(|now_ms| assert_eq!(publish(now_ms), 1));
        assert!(!subscriber.client.is_killed(), "it is above the soft limit for a second");
        drop(messages(&subscriber));
        [1003, 1004, 2004].into_iter().for_each(|now_ms| assert_eq!(publish(now_ms), 1));
        assert!(!subscriber.client.is_killed(), "it had taken all");
        publish(2005);
        assert!(subscriber.client.is_killed());
        let mut other = session(&registry);
        assert_eq!(channels.subscribe(&mut other, SubscriptionKind::Channel, b"c"), Ok(()));
        limit.hard_bytes.store(200, Ordering::Relaxed);
        publish(3000);
        assert!(!other.client.is_killed());
        publish(3000);
        assert!(other.client.is_killed());
    }
}
