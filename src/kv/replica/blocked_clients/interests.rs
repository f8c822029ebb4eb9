//! What this node's blocked clients wait for, in the form in which it is registered with the keys' leaders.
//!
//! The clients that wait for the same thing at one key share an [`Interest`], and the first of them represents it. An
//! interest is marked as changed whenever its first client changes or ends an attempt, and is then registered again.
//!
//! Invariant: every wake-up is followed by a new registration or a cancellation, so an unused one is passed on.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::task::Waker;
use std::time::Duration;

use annulus_base::types::{Database, ValueKind};
use annulus_model::collection::stream::StreamId;
use tokio::time::Instant;

use crate::replica::blocked_clients::{BlockedClients, Queues, Waiter};
use crate::replica::key::decode_key;

/// What a blocked client waits for at a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Awaited {
    /// An element of a list.
    List,
    /// A member of a sorted set.
    SortedSet,
    /// A stream entry after a given ID (XREAD).
    Entries,
    /// An entry that this consumer group has not received, or the end of the group (XREADGROUP).
    Group(Vec<u8>),
}

impl Awaited {
    pub(super) fn new(kind: ValueKind, group: Option<&[u8]>) -> Awaited {
        match (kind, group) {
            (_, Some(group)) => Awaited::Group(group.to_vec()),
            (ValueKind::Stream, None) => Awaited::Entries,
            (ValueKind::SortedSet, None) => Awaited::SortedSet,
            (
                ValueKind::String
                | ValueKind::ChunkedString
                | ValueKind::Json
                | ValueKind::List
                | ValueKind::Set
                | ValueKind::Hash,
                None,
            ) => Awaited::List,
        }
    }

    /// The type of the value.
    pub(crate) fn kind(&self) -> ValueKind {
        match self {
            Awaited::List => ValueKind::List,
            Awaited::SortedSet => ValueKind::SortedSet,
            Awaited::Entries | Awaited::Group(_) => ValueKind::Stream,
        }
    }

    /// The name of the consumer group, if there is one.
    pub(crate) fn group(&self) -> Option<&[u8]> {
        if let Awaited::Group(name) = self { Some(name) } else { None }
    }

    /// Whether what one client receives is gone for the others. XREAD takes nothing.
    pub(super) fn is_consumed(&self) -> bool {
        *self != Awaited::Entries
    }
}

/// A key, and what clients wait for there.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Interest {
    /// The engine key.
    pub(crate) cell: Vec<u8>,
    pub(crate) awaited: Awaited,
}

impl Interest {
    /// The database and the user's key.
    pub(crate) fn key(&self) -> (Database, &[u8]) {
        decode_key(&self.cell).map(|cell| (cell.database, cell.key)).unwrap_or_default()
    }

    /// The length of the key and the group's name.
    pub(crate) fn bytes(&self) -> usize {
        self.cell.len() + self.awaited.group().map_or(0, <[u8]>::len)
    }
}

/// The sleeping clients of one node that share an interest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    /// How long the first of them has waited.
    pub(crate) waited: Duration,
    /// For XREAD, the lowest ID after which one of them reads.
    pub(crate) after: StreamId,
}

/// The state of an interest on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InterestState {
    /// Its clients need a wake-up.
    Sleeping(Demand),
    /// The clients whose turn it is are already trying.
    Trying,
    /// It has no clients.
    Gone,
}

impl BlockedClients {
    /// Whether clients are woken by the leaders of their keys, rather than by local writes.
    #[must_use]
    pub fn uses_wakeups(&self) -> bool {
        self.uses_wakeups.load(Ordering::Relaxed)
    }

    /// From now on clients are woken by the leaders of their keys.
    pub(in crate::replica) fn join_cluster(&self) {
        self.uses_wakeups.store(true, Ordering::Relaxed);
    }

    /// All interests, in the order of their engine keys.
    pub(crate) fn interests(&self) -> Vec<Interest> {
        let queues = self.queues.lock();
        let mut interests = Vec::with_capacity(queues.keys.len());
        for (cell, queues) in &queues.keys {
            interests.extend(queues.keys().map(|awaited| Interest { cell: cell.clone(), awaited: awaited.clone() }));
        }
        interests
    }

    /// Waits until interests have to be registered again or cancelled, and returns them.
    pub(crate) async fn changed_interests(&self) -> BTreeSet<Interest> {
        self.interests_changed.notified().await;
        std::mem::take(&mut self.queues.lock().changed)
    }

    /// The state of `interest` at `now`.
    pub(crate) fn state_of(&self, interest: &Interest, now: Instant) -> InterestState {
        let queues = self.queues.lock();
        let cell = &interest.cell;
        let mut next =
            queues.next_in_turn(cell, &interest.awaited).filter_map(|next| queues.waiters.get(&next)).peekable();
        if next.peek().is_none() {
            return InterestState::Gone;
        }
        let sleeping = next.filter(|waiter| !waiter.signals().any(|signal| waiter.keys.get(signal.key) == Some(cell)));
        let demands = sleeping.map(|waiter| {
            let after = waiter.after.iter().zip(&waiter.keys).find(|(_, key)| *key == cell).map(|(after, _)| *after);
            Demand { waited: now.saturating_duration_since(waiter.since), after: after.unwrap_or_default() }
        });
        let demand = demands.reduce(|first, other| Demand { after: first.after.min(other.after), ..first });
        demand.map_or(InterestState::Trying, InterestState::Sleeping)
    }

    /// Signals the first client with `interest`, or all of them if they consume nothing.
    pub(crate) fn wake(&self, interest: &Interest) {
        self.wake_first(interest, if interest.awaited.is_consumed() { 1 } else { usize::MAX });
    }

    /// Signals all clients with `interest`.
    pub(crate) fn wake_all(&self, interest: &Interest) {
        self.wake_first(interest, usize::MAX);
    }

    fn wake_first(&self, interest: &Interest, most: usize) {
        let mut queues = self.queues.lock();
        let numbers: Vec<u64> = queues.queue(&interest.cell, &interest.awaited).take(most).collect();
        if numbers.is_empty() {
            self.mark_changed(&mut queues, &interest.cell, &interest.awaited);
        }
        let tasks = queues.signal_each(numbers, &interest.cell, None, &self.signalled);
        drop(queues);
        tasks.into_iter().for_each(Waker::wake);
    }

    /// Marks the interest at the key with index `key` of the waiter `number` as changed, if that waiter represents it.
    pub(super) fn mark_tried(&self, queues: &mut Queues, number: u64, key: usize) {
        let Some(Waiter { keys, awaited, .. }) = queues.waiters.get(&number) else { return };
        if let Some(cell) = keys.get(key)
            && self.uses_wakeups()
            && (!awaited.is_consumed() || queues.queue(cell, awaited).next() == Some(number))
        {
            let cell = cell.clone();
            let awaited = awaited.clone();
            self.mark_changed(queues, &cell, &awaited);
        }
    }

    pub(super) fn mark_changed(&self, queues: &mut Queues, cell: &[u8], awaited: &Awaited) {
        if !self.uses_wakeups() {
            return;
        }
        if queues.changed.is_empty() {
            self.interests_changed.notify_one();
        }
        queues.changed.insert(Interest { cell: cell.to_vec(), awaited: awaited.clone() });
    }
}
