//! Client-side caching: which connections may have cached which keys, and the messages that invalidate them.
//!
//! As in Redis, keys are tracked by name, whatever their database, and a key is forgotten once it is invalidated.
//!
//! Invariant: a key is registered before it is read. If it changes before the reply is written, the message follows the
//! reply, so that a client never caches a value after its invalidation. `scripts.rs` gives the same result for scripts.
//!
//! Lock order: the table, then outboxes.

mod recipient;
mod scripts;

pub(crate) use recipient::{PushLimits, SessionTracking, TrackingMode, TrackingOptions};
pub(crate) use scripts::{KeyUse, ScriptKeys};

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::causality::Dot;
use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::session::tracking::recipient::Recipient;
use crate::session::tracking::scripts::RecentChanges;
use crate::session::{Client, ClientId};

/// Maximum memory of the tracked keys. Beyond it, as beyond `tracking-table-max-keys`, keys are invalidated early.
const MAX_TABLE_BYTES: usize = 256 << 20;
/// Memory of a tracked key apart from its name, and of each of its readers.
const KEY_BYTES: usize = 96;
const READER_BYTES: usize = 16;
/// How long a broadcast waits for the key's other replicas to report the same change.
const BROADCAST_DELAY: Duration = Duration::from_millis(100);
/// How long it then waits for other keys that are partly reported, which may be of the same command.
const GROUPING_DELAY: Duration = Duration::from_millis(20);

/// A replica's report that a key has changed.
#[derive(Clone, Copy)]
pub(crate) struct KeyChange<'a> {
    pub key: &'a [u8],
    /// The new version; `None` if the key has expired.
    pub dot: Option<Dot>,
    /// The replica.
    pub from: NodeNumber,
    /// How many replicas are expected to report it.
    pub replicas: usize,
    /// Whether this node's replica has the version too, and has therefore reported it already.
    pub is_known_here: bool,
}

/// The keys that one batch of a connection uses.
#[derive(Default)]
pub(crate) struct BatchKeys {
    /// The keys to track, each with whether its read includes this node's replica.
    pub reads: Vec<(Box<[u8]>, bool)>,
    /// The keys that it may write, in order.
    pub writes: Vec<Box<[u8]>>,
    /// The keys that its scripts declare, if they are going to report those that they use.
    pub declared: Vec<Box<[u8]>>,
    /// Whether the keys that its scripts read are tracked.
    pub tracks_scripts: bool,
}

/// The sizes of the table, and counts since the start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TrackingStats {
    pub clients: u64,
    pub keys: u64,
    /// Pairs of a key and a connection.
    pub items: u64,
    pub prefixes: u64,
    /// How often all tracking clients had to drop their caches.
    pub flushes: u64,
}

/// The tracking connections of a node, and their keys.
#[derive(Default)]
pub struct TrackingTable {
    is_used: AtomicBool,
    flushes: AtomicU64,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    recipients: BTreeMap<ClientId, Recipient>,
    /// Readers that have stopped tracking are removed only with their keys.
    keys: BTreeMap<Box<[u8]>, Readers>,
    items: usize,
    bytes: usize,
    /// The key that was last evicted.
    eviction_cursor: Box<[u8]>,
    prefixes: BTreeMap<Box<[u8]>, BTreeSet<ClientId>>,
    /// The number of prefixes of each length.
    prefix_lengths: BTreeMap<usize, usize>,
    delayed: BTreeMap<Box<[u8]>, DelayedBroadcast>,
    /// The changes of the next broadcast, and when it is due at the latest.
    ready: Vec<(Box<[u8]>, Option<Dot>)>,
    ready_deadline: Option<Duration>,
    recent: RecentChanges,
}

/// Sorted by id, each with whether all its reads have included this node's replica.
type Readers = SmallVec<(ClientId, bool), 1>;

/// A change that only some replicas have reported so far.
struct DelayedBroadcast {
    nodes: SmallVec<NodeNumber, 4>,
    /// The version, if all reports name the same one.
    dot: Option<Dot>,
    since: Duration,
}

impl TrackingTable {
    /// Whether any connection tracks keys.
    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Starts tracking for `client`, or changes its options. Messages go to `target`, which may be the same connection.
    pub(crate) fn enable(&self, client: &Arc<Client>, target: Arc<Client>, options: &TrackingOptions) {
        let table = &mut *self.table.lock();
        table.remove(client.id);
        for prefix in &options.prefixes {
            let clients = table.prefixes.entry(prefix.clone()).or_default();
            *table.prefix_lengths.entry(prefix.len()).or_default() += usize::from(clients.is_empty());
            clients.insert(client.id);
        }
        table.recipients.insert(client.id, Recipient::new(Arc::clone(client), target, options.clone()));
        self.is_used.store(true, Ordering::Release);
    }

    /// Stops tracking for the connection `id`.
    pub(crate) fn disable(&self, id: ClientId) {
        let mut table = self.table.lock();
        table.remove(id);
        if table.recipients.is_empty() {
            *table = Table::default();
            self.is_used.store(false, Ordering::Release);
        }
    }

    /// Returns the options of the connection `id`.
    pub(crate) fn options(&self, id: ClientId) -> Option<TrackingOptions> {
        self.table.lock().recipients.get(&id).map(|recipient| recipient.options.clone())
    }

    /// Tracks the keys that a batch of the connection `id` is about to read, and holds back the messages about its keys
    /// until [`TrackingTable::end_batch`]. Invalidates other keys if there are more than `max_keys`, unless that is 0.
    pub(crate) fn begin_batch(&self, id: ClientId, keys: &BatchKeys, max_keys: u64, limits: PushLimits<'_>) {
        let table = &mut *self.table.lock();
        let Some(recipient) = table.recipients.get_mut(&id) else { return };
        recipient.hold(keys);
        if keys.tracks_scripts {
            table.recent.begin(id);
        }
        for (key, is_local) in &keys.reads {
            table.add_reader(key, (id, *is_local));
        }
        table.evict(max_keys, limits);
    }

    /// Invalidates keys while there are more than `max_keys`, unless that is 0.
    pub(crate) fn limit_keys(&self, max_keys: u64, limits: PushLimits<'_>) {
        self.table.lock().evict(max_keys, limits);
    }

    /// Tracks the keys that the scripts of the batch have read, and invalidates those that have changed since it began.
    pub(crate) fn track_script_reads(&self, id: ClientId, used: &ScriptKeys, max_keys: u64, limits: PushLimits<'_>) {
        let table = &mut *self.table.lock();
        let Some(recipient) = table.recipients.get_mut(&id) else { return };
        let mut reads = BTreeSet::new();
        for (usage, key) in used.in_order() {
            match usage {
                KeyUse::Read => _ = reads.insert(key),
                KeyUse::Write => {}
                KeyUse::Omitted => recipient.invalidate_all(limits),
            }
        }
        reads.iter().for_each(|key| recipient.hold_read(key));
        let changed: Vec<(&[u8], Option<Dot>)> = match table.recent.since(id) {
            Some(changes) => changes.filter_map(|(key, dot)| Some((*reads.get(&**key)?, *dot))).collect(),
            None => reads.iter().map(|key| (*key, None)).collect(),
        };
        table.recent.end(id);
        reads.iter().for_each(|key| table.add_reader(key, (id, false)));
        for (key, dot) in changed {
            table.invalidate_readers(key, dot, |reader, _| reader == id, limits);
        }
        table.evict(max_keys, limits);
    }

    /// Sends the messages that were held back for the connection `id`, whose batch has written the versions `own`.
    pub(crate) fn end_batch(&self, id: ClientId, (keys, own): (&BatchKeys, &[Dot]), limits: PushLimits<'_>) {
        if let Some(recipient) = self.table.lock().recipients.get_mut(&id) {
            recipient.invalidate_unheld(keys, limits);
            recipient.release(&keys.writes, own, limits);
        }
    }

    /// Stops holding back messages for the connection `id`, which is about to block.
    pub(crate) fn begin_blocking(&self, id: ClientId, limits: PushLimits<'_>) {
        self.end_batch(id, (&BatchKeys::default(), &[]), limits);
    }

    /// Invalidates keys that the connection `writer` may have written, before any replica has reported that.
    pub(crate) fn invalidate_written(&self, writer: ClientId, keys: &BatchKeys, limits: PushLimits<'_>) {
        let table = &mut *self.table.lock();
        let skips_own = table.recipients.get(&writer).is_some_and(|recipient| recipient.options.skips_own_writes);
        for key in &keys.writes {
            table.invalidate_readers(key, None, |id, _| id != writer || !skips_own, limits);
        }
    }

    /// Keeps a change of `key` for the running scripts, and returns whether it already concerns any connection.
    pub(crate) fn observe(&self, key: &[u8], dot: Option<Dot>) -> bool {
        self.is_used() && {
            let mut table = self.table.lock();
            table.recent.add(key, dot);
            table.keys.contains_key(key) || table.broadcast_recipients(key).next().is_some()
        }
    }

    /// Processes a replica's report at the monotonic time `now`.
    pub(crate) fn invalidate(&self, change: &KeyChange<'_>, now: Duration, limits: PushLimits<'_>) {
        let (table, KeyChange { key, dot, from, replicas, is_known_here }) = (&mut *self.table.lock(), *change);
        table.invalidate_readers(key, dot, |_, is_local| !(is_local && is_known_here), limits);
        if table.broadcast_recipients(key).next().is_none() {
            return;
        }
        // No report may be dropped: after the first, a client can still read the old value from other replicas.
        let first = || DelayedBroadcast { nodes: SmallVec::new(), dot, since: now };
        let mut delayed = table.delayed.remove(key).unwrap_or_else(first);
        delayed.dot = delayed.dot.filter(|first| Some(*first) == dot);
        if !delayed.nodes.contains(&from) {
            delayed.nodes.push(from);
        }
        if delayed.nodes.len() >= replicas {
            table.ready.push((key.into(), delayed.dot));
            table.ready_deadline.get_or_insert(now + GROUPING_DELAY);
        } else {
            table.delayed.insert(key.into(), delayed);
        }
    }

    /// Broadcasts the changes that all replicas have reported. Call it after a series of [`TrackingTable::invalidate`].
    pub(crate) fn send_broadcasts(&self, now: Duration, limits: PushLimits<'_>) {
        let table = &mut *self.table.lock();
        if table.ready_deadline.is_some_and(|deadline| now >= deadline || table.delayed.is_empty()) {
            table.broadcast(limits);
        }
    }

    /// Whether a broadcast waits for more reports.
    pub(crate) fn has_delayed(&self) -> bool {
        self.is_used() && !self.table.lock().delayed.is_empty()
    }

    /// Sends the broadcasts that have waited long enough.
    pub(crate) fn send_delayed(&self, now: Duration, limits: PushLimits<'_>) {
        let table = &mut *self.table.lock();
        let due = table.delayed.extract_if(.., |_, delayed| now.saturating_sub(delayed.since) >= BROADCAST_DELAY);
        let before = table.ready.len();
        table.ready.extend(due.map(|(key, delayed)| (key, delayed.dot)));
        if table.ready.len() > before {
            table.broadcast(limits);
        }
    }

    /// Has all connections drop everything that they have cached.
    pub(crate) fn invalidate_all(&self, limits: PushLimits<'_>) {
        let table = &mut *self.table.lock();
        (table.keys, table.delayed, table.items, table.bytes) = Default::default();
        (table.ready, table.ready_deadline, table.recent) = Default::default();
        table.recipients.values_mut().for_each(|recipient| recipient.invalidate_all(limits));
        self.flushes.fetch_add(u64::from(!table.recipients.is_empty()), Ordering::Relaxed);
    }

    /// Has the connection `id` drop everything that it has cached.
    pub(crate) fn invalidate_all_of(&self, id: ClientId, limits: PushLimits<'_>) {
        self.table.lock().recipients.get_mut(&id).into_iter().for_each(|recipient| recipient.invalidate_all(limits));
    }

    pub(crate) fn stats(&self) -> TrackingStats {
        let table = self.table.lock();
        TrackingStats {
            clients: table.recipients.len() as u64,
            keys: table.keys.len() as u64,
            items: table.items as u64,
            prefixes: table.prefixes.len() as u64,
            flushes: self.flushes.load(Ordering::Relaxed),
        }
    }
}

impl Table {
    fn remove(&mut self, id: ClientId) {
        self.recent.end(id);
        for prefix in self.recipients.remove(&id).into_iter().flat_map(|recipient| recipient.close().prefixes) {
            if self.prefixes.get_mut(&prefix).is_some_and(|clients| clients.remove(&id) && clients.is_empty()) {
                self.prefixes.remove(&prefix);
                self.prefix_lengths.entry(prefix.len()).and_modify(|count| *count -= 1);
            }
        }
        self.prefix_lengths.retain(|_, count| *count > 0);
    }

    fn add_reader(&mut self, key: &[u8], (id, is_local): (ClientId, bool)) {
        if !self.keys.contains_key(key) {
            self.keys.insert(key.into(), Readers::new());
            self.bytes += KEY_BYTES + key.len();
        }
        let Some(readers) = self.keys.get_mut(key) else { return };
        match readers.binary_search_by_key(&id, |(reader, _)| *reader) {
            Ok(index) => readers[index].1 &= is_local,
            Err(index) => {
                readers.insert(index, (id, is_local));
                (self.items, self.bytes) = (self.items + 1, self.bytes + READER_BYTES);
            }
        }
    }

    fn evict(&mut self, max_keys: u64, limits: PushLimits<'_>) {
        while max_keys > 0 && self.keys.len() as u64 > max_keys || self.bytes > MAX_TABLE_BYTES {
            let after = (Bound::Excluded(&*self.eviction_cursor), Bound::Unbounded);
            let Some((key, _)) = self.keys.range::<[u8], _>(after).chain(&self.keys).next() else { break };
            let key = key.clone();
            self.invalidate_readers(&key, None, |_, _| true, limits);
            self.eviction_cursor = key;
        }
    }

    /// Invalidates `key` for those of its readers that `concerns` selects, and forgets them.
    fn invalidate_readers(
        &mut self,
        key: &[u8],
        dot: Option<Dot>,
        concerns: impl Fn(ClientId, bool) -> bool,
        limits: PushLimits<'_>,
    ) {
        let Some(readers) = self.keys.get_mut(key) else { return };
        let before = readers.len();
        readers.retain(|(id, is_local)| {
            let recipient = self.recipients.get_mut(id).filter(|it| it.options.mode != TrackingMode::Broadcast);
            !concerns(*id, *is_local) || recipient.is_some_and(|recipient| !recipient.invalidate(key, dot, limits))
        });
        let removed = before - readers.len();
        (self.items, self.bytes) = (self.items - removed, self.bytes - removed * READER_BYTES);
        if readers.is_empty() {
            self.keys.remove(key);
            self.bytes -= KEY_BYTES + key.len();
        }
    }

    fn broadcast_recipients<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = ClientId> + 'a {
        let lengths = self.prefix_lengths.range(..=key.len());
        lengths.filter_map(|(length, _)| self.prefixes.get(&key[..*length])).flatten().copied()
    }

    fn broadcast(&mut self, limits: PushLimits<'_>) {
        self.ready_deadline = None;
        let ready = std::mem::take(&mut self.ready);
        let mut changes: BTreeMap<ClientId, Vec<_>> = BTreeMap::new();
        for (key, dot) in &ready {
            self.broadcast_recipients(key).for_each(|id| changes.entry(id).or_default().push((&**key, *dot)));
        }
        for (id, changes) in changes {
            if let Some(recipient) = self.recipients.get_mut(&id) {
                recipient.broadcast(&changes, limits);
            }
        }
    }
}
