//! The FIFO queues of clients blocked on keys, for BLPOP, XREAD and similar commands.
//!
//! A write to a collection signals the first client blocked on its key ([`BlockedClients::signal`]). That client
//! retries its command and keeps its position until it leaves. It also receives the signals that arrive meanwhile, and
//! passes on those that it does not use. So the first three clients drain a list of three elements in order, and no
//! client sleeps while an element is available.
//!
//! A key has one queue for each thing that clients wait for, such as an entry for one consumer group. An update of a
//! stream says which queues it concerns ([`Wakes`]), so that delivering or acknowledging an entry wakes nobody in vain.
//!
//! Keys are served in the order in which they were written, as in Redis. Each signal has a sequence number, which it
//! keeps when it is passed on, and a client does not try a key while an older signal on another of its keys can still
//! reach it. The oldest signal never waits, so this cannot deadlock, and clients without a common key do not wait for
//! each other.
//!
//! Invariant: a registered client tries once before it sleeps. The key's lock orders each write either before that
//! attempt, which then sees the element, or after it, in which case the write signals the client.
//!
//! In a cluster, signals come from the key's leader instead of local writes, and the
//! leader passes on unused ones (see `services/wakeups`). `interests.rs` has what this node registers there, and
//! `registrations.rs` what is registered here.
//!
//! The server handles retries, timeouts and connections. Writes of strings never signal, because no command blocks on
//! them.

mod interests;
mod registrations;

pub(crate) use interests::{Awaited, Demand, Interest, InterestState};
pub(crate) use registrations::{Candidate, DueReason};

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use annulus_base::types::{Database, ValueKind};
use annulus_model::causality::Time;
use annulus_model::collection::stream::{NameTag, StreamId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::replica::blocked_clients::registrations::Registrations;
use crate::replica::key::{encode_key, key_head};

/// The number of blocked clients plus MONITOR clients. Every batch reads it, so it has its own cache line.
#[derive(Default)]
#[repr(align(128))]
struct ObserverCount(AtomicUsize);

/// The clients, blocked on its key, that an update concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakes {
    /// Those that wait for its type: every XREAD, and the first client of each other queue.
    All,
    /// The first consumer of this group.
    Group(NameTag),
    /// None of them.
    Nobody,
}

impl Wakes {
    /// The clients that either of two updates concerns.
    pub(super) fn and(self, other: Wakes) -> Wakes {
        match (self, other) {
            (Wakes::Nobody, wakes) | (wakes, Wakes::Nobody) => wakes,
            _ if self == other => self,
            _ => Wakes::All,
        }
    }
}

/// The registry of all blocked clients.
#[derive(Default)]
pub struct BlockedClients {
    observers: ObserverCount,
    /// Number of blocked clients, plus one if there are registrations. It is usually zero, and writers then check
    /// nothing else.
    count: AtomicUsize,
    /// Number of clients that were signalled and have not gone back to sleep.
    signalled: AtomicUsize,
    /// Number of signals that clients have acted on.
    wakeups: AtomicU64,
    queues: Mutex<Queues>,
    uses_wakeups: AtomicBool,
    interests_changed: Notify,
    registrations: Mutex<Registrations>,
    keys_due: Notify,
}

#[derive(Default)]
struct Queues {
    last_waiter: u64,
    last_signal: u64,
    /// Waiters that were signalled but must wait for an older signal to be resolved.
    deferred: BTreeSet<u64>,
    waiters: BTreeMap<u64, Waiter>,
    /// The queues of each engine key, none of them empty. Waiters are numbered in arrival order.
    keys: BTreeMap<Vec<u8>, BTreeMap<Awaited, BTreeSet<u64>>>,
    /// The interests that have to be registered again or cancelled.
    changed: BTreeSet<Interest>,
    /// For some of `keys`, the time of the write that has filled it; see [`WaitTicket::first_filled`].
    filled_at: BTreeMap<Vec<u8>, Time>,
}

/// A write that a waiter must check. Ordered by age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Signal {
    sequence: u64,
    /// Index into the waiter's keys.
    key: usize,
}

struct Waiter {
    awaited: Awaited,
    /// The keys, without duplicates.
    keys: Vec<Vec<u8>>,
    /// For XREAD, the ID after which it reads each key.
    after: Vec<StreamId>,
    since: Instant,
    /// Signals for keys written since the waiter last tried them.
    ready: Vec<Signal>,
    /// The signal that the waiter is acting on.
    trying: Option<Signal>,
    is_signalled: bool,
    /// Whether this waiter retries on a timer, in which case the next waiter must check when it leaves.
    polls: bool,
    task: Option<Waker>,
}

impl Waiter {
    fn signals(&self) -> impl Iterator<Item = &Signal> {
        self.ready.iter().chain(&self.trying)
    }

    /// Records a signal. An unresolved older signal on the same key keeps its rank, so a list is drained before the
    /// next key is served.
    fn add_signal(&mut self, key: usize, sequence: u64) {
        let sequence =
            self.signals().filter(|signal| signal.key == key).map(|signal| signal.sequence).fold(sequence, u64::min);
        self.ready.retain(|signal| signal.key != key);
        self.ready.push(Signal { sequence, key });
    }
}

/// A blocked client's position in the queues. Dropping it unregisters the client.
pub struct WaitTicket<'a> {
    waiting: &'a BlockedClients,
    id: u64,
}

impl BlockedClients {
    /// Whether any client is blocked or [monitoring](BlockedClients::set_monitoring).
    #[inline]
    #[must_use]
    pub fn has_observers(&self) -> bool {
        self.observers.0.load(Ordering::Relaxed) > 0
    }

    /// Registers (`true`) or unregisters (`false`) a client that monitors all commands.
    pub fn set_monitoring(&self, begins: bool) {
        if begins {
            self.observers.0.fetch_add(1, Ordering::Relaxed);
        } else {
            self.observers.0.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Whether any client, here or on another node, may be waiting for a write to this replica.
    #[inline]
    #[must_use]
    pub(crate) fn has_waiters(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Whether every signalled client has finished its attempt.
    #[must_use]
    pub fn is_quiescent(&self) -> bool {
        self.signalled.load(Ordering::Acquire) == 0
    }

    /// The number of times that a blocked client was woken to try one of its keys.
    #[must_use]
    pub fn wakeup_count(&self) -> u64 {
        self.wakeups.load(Ordering::Relaxed)
    }

    /// Registers a client that waits for a value of `kind` at any of the distinct `keys`, optionally as a consumer in
    /// `group`. For XREAD, `after` has the ID after which it reads each key.
    pub fn register<'k>(
        &self,
        database: Database,
        keys: impl Iterator<Item = &'k [u8]>,
        kind: ValueKind,
        group: Option<&[u8]>,
        after: &[StreamId],
    ) -> WaitTicket<'_> {
        let encoded = keys.map(|key| {
            let mut encoded = Vec::new();
            encode_key(database, key, &mut encoded);
            encoded
        });
        let keys: Vec<Vec<u8>> = encoded.collect();
        let mut queues = self.queues.lock();
        queues.last_waiter += 1;
        let number = queues.last_waiter;
        let awaited = Awaited::new(kind, group);
        for key in &keys {
            if queues.enter(key, &awaited, number) {
                self.mark_changed(&mut queues, key, &awaited);
            }
        }
        let waiter = Waiter {
            awaited,
            keys,
            after: after.to_vec(),
            since: Instant::now(),
            ready: Vec::new(),
            trying: None,
            is_signalled: false,
            polls: false,
            task: None,
        };
        queues.waiters.insert(number, waiter);
        self.count.fetch_add(1, Ordering::Relaxed);
        self.set_monitoring(true);
        WaitTicket { waiting: self, id: number }
    }

    /// Signals that a value of `kind` was written to the engine key `key`.
    #[inline]
    pub(super) fn signal(&self, key: &[u8], kind: ValueKind) {
        self.signal_update(key, kind, Wakes::All);
    }

    /// Like [`BlockedClients::signal`], for an update that may concern only some clients.
    #[inline]
    pub(super) fn signal_update(&self, key: &[u8], kind: ValueKind, wakes: Wakes) {
        if self.has_waiters() && wakes != Wakes::Nobody && !self.uses_wakeups() {
            self.signal_waiters(key, kind, wakes);
        }
    }

    #[cold]
    fn signal_waiters(&self, key: &[u8], kind: ValueKind, wakes: Wakes) {
        let is_concerned = |awaited: &&Awaited| match wakes {
            Wakes::Group(tag) => awaited.group().is_some_and(|name| NameTag::new(name) == tag),
            Wakes::All | Wakes::Nobody => awaited.kind() == kind,
        };
        let mut queues = self.queues.lock();
        let concerned = queues.keys.get(key).into_iter().flat_map(BTreeMap::keys).filter(is_concerned);
        let numbers = concerned.flat_map(|awaited| queues.next_in_turn(key, awaited)).collect();
        let tasks = queues.signal_each(numbers, key, None, &self.signalled);
        drop(queues);
        tasks.into_iter().for_each(Waker::wake);
    }

    /// Signals the clients blocked on streams in a flushed database.
    pub(super) fn signal_flushed(&self, database: Database) {
        let is_flushed = |key: &&Vec<u8>| key_head(key).is_some_and(|(_, own)| own == database);
        let keys: Vec<Vec<u8>> = self.queues.lock().keys.keys().filter(is_flushed).cloned().collect();
        keys.iter().for_each(|key| self.signal(key, ValueKind::Stream));
    }
}

fn is_next_in_turn(queue: &BTreeSet<u64>, awaited: &Awaited, number: u64) -> bool {
    !awaited.is_consumed() || queue.first() == Some(&number)
}

impl Queues {
    /// The numbers of the waiters in one queue, in arrival order.
    fn queue(&self, key: &[u8], awaited: &Awaited) -> impl Iterator<Item = u64> + use<'_> {
        self.keys.get(key).and_then(|queues| queues.get(awaited)).into_iter().flatten().copied()
    }

    /// The first waiter in a queue, or all of them if they consume nothing.
    fn next_in_turn(&self, key: &[u8], awaited: &Awaited) -> impl Iterator<Item = u64> + use<'_> {
        self.queue(key, awaited).take(if awaited.is_consumed() { 1 } else { usize::MAX })
    }

    /// Adds a waiter to a queue, and returns whether it is next in turn.
    fn enter(&mut self, key: &[u8], awaited: &Awaited, number: u64) -> bool {
        let queues = match self.keys.get_mut(key) {
            Some(queues) => queues,
            None => self.keys.entry(key.to_vec()).or_default(),
        };
        let queue = queues.entry(awaited.clone()).or_default();
        queue.insert(number);
        is_next_in_turn(queue, awaited, number)
    }

    /// Removes a waiter from a queue, and returns whether it was next in turn.
    fn leave(&mut self, key: &[u8], awaited: &Awaited, number: u64) -> bool {
        let Some(queues) = self.keys.get_mut(key) else { return false };
        let Some(queue) = queues.get_mut(awaited) else { return false };
        let was_next = is_next_in_turn(queue, awaited, number);
        if queue.remove(&number) && queue.is_empty() {
            queues.remove(awaited);
        }
        if queues.is_empty() {
            self.keys.remove(key);
            self.filled_at.remove(key);
        }
        was_next
    }

    /// Signals the waiters with these numbers, and returns the tasks to wake. A signal that is passed on already has a
    /// `sequence` number.
    fn signal_each(
        &mut self,
        numbers: Vec<u64>,
        key: &[u8],
        sequence: Option<u64>,
        called: &AtomicUsize,
    ) -> Vec<Waker> {
        self.last_signal += 1;
        let sequence = sequence.unwrap_or(self.last_signal);
        let mut tasks = Vec::new();
        for number in numbers {
            let Some(waiter) = self.waiters.get_mut(&number) else { continue };
            let Some(index) = waiter.keys.iter().position(|own| own == key) else { continue };
            waiter.add_signal(index, sequence);
            if !std::mem::replace(&mut waiter.is_signalled, true) {
                called.fetch_add(1, Ordering::AcqRel);
            }
            tasks.extend(waiter.task.take());
        }
        tasks
    }

    /// Whether a signal older than `signal` may still be passed on to `waiter`.
    fn must_defer(&self, waiter: &Waiter, signal: Signal) -> bool {
        waiter.keys.iter().any(|key| {
            let first = match waiter.awaited.is_consumed() {
                true => self.queue(key, &waiter.awaited).next().and_then(|first| self.waiters.get(&first)),
                false => Some(waiter),
            };
            first.is_some_and(|first| {
                first.signals().any(|older| older.sequence < signal.sequence && first.keys.get(older.key) == Some(key))
            })
        })
    }

    /// Ends the attempt of a waiter that stays blocked, and returns the index of the key it tried. A further signal on the
    /// same key loses its inherited rank; otherwise writes that give the waiter nothing could starve its other keys.
    fn end_try(&mut self, number: u64) -> Option<usize> {
        let waiter = self.waiters.get_mut(&number)?;
        let tried = waiter.trying.take()?;
        self.last_signal += 1;
        waiter
            .ready
            .iter_mut()
            .filter(|signal| signal.key == tried.key)
            .for_each(|signal| signal.sequence = self.last_signal);
        Some(tried.key)
    }

    /// Returns the tasks that may have been waiting for a signal that is now resolved.
    fn resume_deferred(&mut self) -> Vec<Waker> {
        let deferred = std::mem::take(&mut self.deferred);
        deferred.iter().filter_map(|number| self.waiters.get_mut(number)?.task.take()).collect()
    }
}

impl WaitTicket<'_> {
    /// Records that this client retries on a timer, so the next one must take over when it leaves.
    pub fn mark_timed_retry(&self) {
        self.waiting.queues.lock().waiters.entry(self.id).and_modify(|waiter| waiter.polls = true);
    }

    /// Passes the key at index `key` on to the clients behind this one.
    pub fn pass_on(&self, key: usize) {
        let mut queues = self.waiting.queues.lock();
        let sequence = queues.last_signal;
        if let Some(waiter) = queues.waiters.get_mut(&self.id) {
            waiter.add_signal(key, sequence);
        }
    }

    /// Given the time of the last write and the index of each key that has something, returns the key that was filled first.
    ///
    /// A pop is a write too. The keys therefore keep their earlier times for as long as one of them is untouched, so that the
    /// next clients drain the first key before they turn to the second.
    #[must_use]
    pub fn first_filled(&self, mut written: Vec<(Time, usize)>) -> Option<usize> {
        let mut queues = self.waiting.queues.lock();
        let Queues { waiters, filled_at, .. } = &mut *queues;
        let keys = &waiters.get(&self.id)?.keys;
        let known: Vec<Option<Time>> = keys.iter().map(|key| filled_at.remove(key)).collect();
        let known_at = |index: usize| known.get(index).copied().flatten();
        if written.iter().any(|(time, index)| known_at(*index) == Some(*time)) {
            written.iter_mut().for_each(|(time, index)| *time = known_at(*index).unwrap_or(*time));
        }
        filled_at.extend(written.iter().filter_map(|(time, index)| Some((keys.get(*index)?.clone(), *time))));
        written.into_iter().min().map(|(_, index)| index)
    }

    /// Waits until one of the keys is written, and returns its index.
    pub async fn signalled(&self) -> usize {
        poll_fn(|context| self.poll_signalled(context)).await
    }

    fn poll_signalled(&self, context: &Context<'_>) -> Poll<usize> {
        let mut queues = self.waiting.queues.lock();
        let mut tasks = Vec::new();
        if let Some(tried) = queues.end_try(self.id) {
            self.waiting.mark_tried(&mut queues, self.id, tried);
            tasks = queues.resume_deferred();
        }
        let polled = self.next_signal(&mut queues, context);
        drop(queues);
        tasks.into_iter().for_each(Waker::wake);
        polled
    }

    fn next_signal(&self, queues: &mut Queues, context: &Context<'_>) -> Poll<usize> {
        let Some(waiter) = queues.waiters.get(&self.id) else { return Poll::Pending };
        let oldest = waiter.ready.iter().min().copied();
        let due = oldest.filter(|signal| !queues.must_defer(waiter, *signal));
        let Some(waiter) = queues.waiters.get_mut(&self.id) else { return Poll::Pending };
        if let Some(signal) = due {
            waiter.ready.retain(|other| *other != signal);
            waiter.trying = due;
            self.waiting.wakeups.fetch_add(1, Ordering::Relaxed);
            return Poll::Ready(signal.key);
        }
        waiter.task = Some(context.waker().clone());
        if oldest.is_some() {
            queues.deferred.insert(self.id);
        } else if std::mem::replace(&mut waiter.is_signalled, false) {
            self.waiting.signalled.fetch_sub(1, Ordering::AcqRel);
        }
        Poll::Pending
    }
}

impl Drop for WaitTicket<'_> {
    fn drop(&mut self) {
        let waiting = self.waiting;
        let mut queues = waiting.queues.lock();
        let Some(waiter) = queues.waiters.remove(&self.id) else { return };
        for key in &waiter.keys {
            if queues.leave(key, &waiter.awaited, self.id) {
                waiting.mark_changed(&mut queues, key, &waiter.awaited);
            }
        }
        // Pass unused signals to the next waiter before this one stops counting as signalled. Each XREAD has had its own.
        let mut tasks = queues.resume_deferred();
        if !waiting.uses_wakeups() {
            let unused = if waiter.awaited.is_consumed() { &waiter.ready[..] } else { &[] };
            let unused = unused.iter().filter_map(|signal| Some((waiter.keys.get(signal.key)?, Some(signal.sequence))));
            let polled = if waiter.polls { &waiter.keys[..] } else { &[] };
            let polled = polled.iter().map(|key| (key, None));
            for (key, sequence) in unused.chain(polled) {
                let numbers = queues.next_in_turn(key, &waiter.awaited).collect();
                tasks.extend(queues.signal_each(numbers, key, sequence, &waiting.signalled));
            }
        }
        drop(queues);
        waiting.count.fetch_sub(1, Ordering::Relaxed);
        waiting.set_monitoring(false);
        if waiter.is_signalled {
            waiting.signalled.fetch_sub(1, Ordering::AcqRel);
        }
        tasks.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use annulus_base::types::{Database, ValueKind};
    use annulus_model::causality::Time;

    use super::{BlockedClients, WaitTicket};
    use crate::replica::key::encode_key;

    fn enter<'a>(waiting: &'a BlockedClients, keys: &[&str]) -> WaitTicket<'a> {
        waiting.register(Database(0), keys.iter().map(|key| key.as_bytes()), ValueKind::List, None, &[])
    }

    fn write(waiting: &BlockedClients, key: &str, kind: ValueKind) {
        let mut encoded = Vec::new();
        encode_key(Database(0), key.as_bytes(), &mut encoded);
        waiting.signal(&encoded, kind);
    }

    /// Polls once for a signal. The waiter sleeps if there is none.
    fn called(ticket: &WaitTicket<'_>) -> Option<usize> {
        match pin!(ticket.signalled()).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(index) => Some(index),
            Poll::Pending => None,
        }
    }

    #[test]
    fn next_waiter_takes_over_a_timed_retry() {
        let waiting = BlockedClients::default();
        let tickets = [enter(&waiting, &["a"]), enter(&waiting, &["a"]), enter(&waiting, &["a", "b"])];
        tickets.iter().for_each(WaitTicket::mark_timed_retry);
        assert_eq!(tickets.each_ref().map(called), [None, None, None]);
        let [first, second, third] = tickets;
        drop(first);
        assert_eq!((called(&second), called(&third)), (Some(0), None));
    }

    #[test]
    fn a_key_is_served_only_after_those_that_were_written_before_it() {
        let waiting = BlockedClients::default();
        let first = enter(&waiting, &["a"]);
        let both = enter(&waiting, &["b", "a"]);
        let other = enter(&waiting, &["c"]);
        ["a", "b", "c"].into_iter().for_each(|key| write(&waiting, key, ValueKind::List));
        assert_eq!((called(&both), called(&other), called(&first)), (None, Some(0), Some(0)));
        // Its pop leaves an element.
        write(&waiting, "a", ValueKind::List);
        assert_eq!(called(&both), None);
        drop(first);
        assert_eq!([called(&both), called(&both), called(&both)], [Some(1), Some(0), None]);
    }

    #[test]
    fn a_key_stays_first_while_the_next_one_is_untouched() {
        let waiting = BlockedClients::default();
        let first = enter(&waiting, &["a", "b"]);
        let second = enter(&waiting, &["b", "a"]);
        assert_eq!(first.first_filled(vec![(Time(2), 0), (Time(1), 1)]), Some(1));
        drop(first);
        assert_eq!(second.first_filled(vec![(Time(3), 0), (Time(2), 1)]), Some(0), "b after a pop");
        assert_eq!(second.first_filled(vec![(Time(5), 0), (Time(4), 1)]), Some(1), "both are filled again");
        drop(second);
        assert!(waiting.queues.lock().filled_at.is_empty());
    }

    #[test]
    fn a_busy_key_does_not_starve_the_other_keys_of_a_waiter() {
        let waiting = BlockedClients::default();
        let ticket = enter(&waiting, &["busy", "quiet"]);
        write(&waiting, "busy", ValueKind::List);
        assert_eq!(called(&ticket), Some(0));
        ["quiet", "busy"].into_iter().for_each(|key| write(&waiting, key, ValueKind::List));
        assert_eq!([called(&ticket), called(&ticket), called(&ticket)], [Some(1), Some(0), None]);
    }

    #[test]
    fn first_waiter_is_signalled_and_passes_on_the_rest() {
        let waiting = BlockedClients::default();
        write(&waiting, "a", ValueKind::List);
        let first = enter(&waiting, &["b", "a"]);
        let second = enter(&waiting, &["a"]);
        assert_eq!((called(&first), called(&second), waiting.has_waiters()), (None, None, true));
        write(&waiting, "a", ValueKind::SortedSet);
        write(&waiting, "c", ValueKind::List);
        assert!(waiting.is_quiescent() && called(&first).is_none());
        write(&waiting, "a", ValueKind::List);
        assert_eq!((waiting.is_quiescent(), called(&second), called(&first)), (false, None, Some(1)));
        // Another signal arrives during its attempt, because its own pop leaves elements.
        write(&waiting, "a", ValueKind::List);
        drop(first);
        assert_eq!((waiting.is_quiescent(), called(&second)), (false, Some(0)));
        assert_eq!((called(&second), waiting.is_quiescent()), (None, true), "it found nothing, and sleeps");
        write(&waiting, "a", ValueKind::List);
        drop(second);
        assert!(waiting.is_quiescent() && !waiting.has_waiters() && waiting.queues.lock().keys.is_empty());
    }
}
