//! The subscriptions of an `EXEC` in a cluster. SUBSCRIBE runs after the commit, which is too late for the transaction's own messages
//! and for the answers to them. So the connection listens from the start, and the messages that it must not get are then removed
//! from its outbox, which is not sent during an `EXEC`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_base::types::{Args, glob_match};
use annulus_resp::{Protocol, Reply};

use crate::session::pubsub::{MAX_SUBSCRIPTION_BYTES, NAME_OVERHEAD_BYTES, NamesByKind, is_forbidden};
use crate::session::{Channels, Client, Session, SubscriptionKind};

/// Follows a connection's subscriptions through the commands of its transaction.
pub(crate) struct TxnSubscriptions<'a> {
    channels: &'a Channels,
    client: Arc<Client>,
    /// The names that the connection listens to without having subscribed yet.
    early: Vec<(SubscriptionKind, Box<[u8]>)>,
    /// The names that it is subscribed to after the commands so far.
    active: NamesByKind,
    /// The other names that it listens to.
    inactive: NamesByKind,
    /// How many copies of each message it gets through those.
    surplus: BTreeMap<Vec<u8>, usize>,
    /// The size of all names that it listens to.
    bytes: usize,
}

impl<'a> TxnSubscriptions<'a> {
    pub(crate) fn new(channels: &'a Channels, session: &Session) -> Self {
        let active = session.subscriptions.as_ref().map(|all| all.names.clone()).unwrap_or_default();
        let bytes = session.subscriptions.as_ref().map_or(0, |all| all.bytes);
        let (early, inactive, surplus) = Default::default();
        TxnSubscriptions { channels, client: Arc::clone(&session.client), early, active, inactive, surplus, bytes }
    }

    /// Starts to collect the messages for those `names` that the connection may subscribe to. Call it before following any command.
    pub(crate) fn listen(&mut self, kind: SubscriptionKind, names: Args<'_>) {
        for name in names.iter() {
            let bytes = self.bytes + name.len() + NAME_OVERHEAD_BYTES;
            if bytes > MAX_SUBSCRIPTION_BYTES || is_forbidden(&self.client, kind, name) {
                continue;
            }
            if !self.active[kind as usize].contains(name) && self.inactive[kind as usize].insert(name.into()) {
                self.channels.add_subscriber(&self.client, kind, name);
                self.bytes = bytes;
                self.early.push((kind, name.into()));
            }
        }
    }

    pub(crate) fn follow_subscribe(&mut self, kind: SubscriptionKind, names: Args<'_>) {
        self.active[kind as usize].extend(names.iter().filter_map(|name| self.inactive[kind as usize].take(name)));
    }

    pub(crate) fn follow_unsubscribe(&mut self, kind: SubscriptionKind, names: Args<'_>) {
        let (active, inactive) = (&mut self.active[kind as usize], &mut self.inactive[kind as usize]);
        if names.count() == 0 {
            inactive.append(active);
        }
        inactive.extend(names.iter().filter_map(|name| active.take(name)));
    }

    /// Returns how many of the message's receivers stand for subscriptions that the connection does not have at this point.
    pub(crate) fn follow_publish(&mut self, kind: SubscriptionKind, channel: &[u8], payload: &[u8]) -> usize {
        let patterns = self.inactive[SubscriptionKind::Pattern as usize].iter();
        let matching = patterns.filter(|pattern| kind == SubscriptionKind::Channel && glob_match(pattern, channel));
        let by_pattern = matching.map(|pattern| encode(SubscriptionKind::Pattern, &[pattern, channel, payload]));
        let by_name = self.inactive[kind as usize].contains(channel).then(|| encode(kind, &[channel, payload]));
        let mut count = 0;
        for message in by_pattern.chain(by_name) {
            *self.surplus.entry(message).or_default() += 1;
            count += 1;
        }
        count
    }

    /// Ends a committed transaction, whose commands have all run on `session`.
    pub(crate) fn commit(mut self, session: &Session) {
        for (kind, name) in std::mem::take(&mut self.early) {
            if session.subscriptions.as_ref().is_none_or(|all| !all.names[kind as usize].contains(&name)) {
                self.channels.remove_subscriber(self.client.id, kind, &name);
            }
        }
        self.client.outbox.retain(session.protocol, |message| {
            let Some(count) = self.surplus.get_mut(message).filter(|count| **count > 0) else { return true };
            *count -= 1;
            false
        });
    }

    /// Ends a transaction whose subscriptions do not take effect.
    pub(crate) fn roll_back(self, session: &Session) {
        let starts: BTreeSet<_> = self.early.iter().map(|(kind, name)| encode(*kind, &[name])).collect();
        drop(self);
        session.client.outbox.retain(session.protocol, |message| {
            starts.range(..=message.to_vec()).next_back().is_none_or(|start| !message.starts_with(start))
        });
    }
}

/// The connection's task may be cancelled during the transaction.
impl Drop for TxnSubscriptions<'_> {
    fn drop(&mut self) {
        self.early.iter().for_each(|(kind, name)| self.channels.remove_subscriber(self.client.id, *kind, name));
    }
}

/// Encodes a message, or its first `words`, without the type byte.
fn encode(kind: SubscriptionKind, words: &[&[u8]]) -> Vec<u8> {
    let mut message = Vec::new();
    let mut reply = Reply::new(&mut message, Protocol::Resp2);
    reply.push(if kind == SubscriptionKind::Pattern { 4 } else { 3 });
    reply.bulk(kind.message_name());
    words.iter().for_each(|word| reply.bulk(word));
    message.split_off(1)
}
