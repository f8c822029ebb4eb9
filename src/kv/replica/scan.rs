//! Paged key scans in disk order, for SCAN, KEYS, RANDOMKEY and CLUSTER GETKEYSINSLOT.
//!
//! A cursor is `slot << 32 | hash` of the first unexamined key, so it is stateless and survives restarts. Slots whose
//! key count is zero are skipped, except for a transaction, which needs their tombstones.
//! If one database has nearly all keys, consecutive slots are read as one range;
//! otherwise each (slot, database) is read separately.
//!
//! Invariant: a page never splits keys of equal hash, so a key that exists throughout a scan appears in exactly one
//! page.
//!
//! Invariant: every page advances the cursor and does bounded work.
//!
//! Deleted and expired keys do not count as examined, because SCAN would otherwise return a thousand empty pages after
//! a mass delete. They have a separate limit.
//!
//! A page for another node includes a hash of each key's versions. Members that report the same hash have the same
//! versions, so merging them would reveal nothing new.
//!
//! The key order has no meaning for users. Only string cells are scanned, and the coordinator merges the pages of
//! several replicas.

use std::cmp::Ordering;

use annulus_base::types::{DATABASES, Database, SLOTS, Slot, Span, glob_match};
use annulus_model::causality::RecordView;
use annulus_storage::{ScanLimit, ScanRange};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::replica::cell_op::view;
use crate::replica::key::{decode_cursor, decode_key, encode_cursor, range_end, range_start};
use crate::replica::operation::{PageLimit, PageRequest};
use crate::replica::{ExclusiveTxn, Failure, Moment, Replica};

/// The parameters of one page.
#[derive(Debug)]
pub(crate) struct PageQuery {
    /// The database.
    pub database: Database,
    /// The range and limit.
    pub request: PageRequest,
    /// A glob pattern that returned keys must match.
    pub pattern: Option<Vec<u8>>,
    /// The time at which expiry is evaluated.
    pub now: Moment,
    /// The recipient of the page.
    pub consumer: PageConsumer,
}

/// The recipient of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageConsumer {
    /// A client, which receives as many keys as it requested.
    Client,
    /// A node that compares pages, which receives as many keys and hashes as fit in one message.
    Node,
    /// Like `Node`, for a transaction. It receives tombstones too, to notice a delete that no majority has yet.
    Txn,
}

impl PageConsumer {
    /// Whether `hash`, in a page for this recipient, stands for a key without a value.
    pub(crate) fn is_tombstone(self, hash: u64) -> bool {
        self == PageConsumer::Txn && hash & 1 == 0
    }
}

/// A page of keys.
#[derive(Debug, Default)]
pub(crate) struct Page {
    /// The keys, as ranges of `bytes`.
    pub keys: Vec<Span>,
    /// The keys' bytes.
    pub bytes: Vec<u8>,
    /// The hash of each key's versions, in pages for a node.
    pub hashes: Vec<u64>,
    /// Number of live keys examined.
    pub examined: usize,
    /// The cursor of the next page, or 0 at the end.
    pub cursor: u64,
}

/// Maximum keys read by one engine call.
const BATCH_KEYS: usize = 1024;
/// Minimum keys read by one engine call when it is unknown how many will be returned.
const MIN_BATCH_KEYS: usize = 16;
/// Maximum bytes read by one engine call.
const BATCH_BYTES: usize = 1 << 20;
/// Maximum keys that one page examines, regardless of the requested count.
const MAX_EXAMINED_KEYS: usize = 1 << 20;
/// Maximum dead entries that a page skips, unless the requested count is greater.
const MAX_SKIPPED_KEYS: usize = 1 << 14;
/// Maximum bytes of dead entries that a page skips, once it has covered the requested count.
const MAX_SKIPPED_BYTES: usize = 4 << 20;
/// Maximum slots that a page with tombstones reads one by one.
const MAX_SEEKS: u16 = 2048;
/// Size of keys at which a resumable page ends.
const PAGE_BYTES: usize = 16 << 20;
/// Size of keys at which a page for a node ends.
const NODE_PAGE_BYTES: usize = 1 << 20;
/// Hard limit on the size of the keys in one page.
const PAGE_BYTES_MAX: usize = 256 << 20;

// Spans are 32 bits wide, and a resumable page needs room for the batch in which it passes its limit.
const _: () = assert!(PAGE_BYTES + 2 * BATCH_BYTES < PAGE_BYTES_MAX && PAGE_BYTES_MAX < u32::MAX as usize);

/// A position in scan order: slot and hash.
type ScanPosition = (Slot, u32);

struct PageBuilder<'a> {
    replica: &'a Replica,
    txn: Option<&'a ExclusiveTxn>,
    query: &'a PageQuery,
    at_ms: u64,
    page: Page,
    // Number and size of the dead entries skipped.
    skipped: usize,
    skipped_bytes: usize,
    // Position of the last key examined.
    last: Option<ScanPosition>,
    // Position after the last key of another database.
    passed: ScanPosition,
    // Position of the first key read after the page was full.
    resume_at: Option<ScanPosition>,
    failure: Option<Failure>,
}

impl Replica {
    /// Reads a page. May block on disk, so call it only on the blocking pool.
    ///
    /// # Errors
    /// Fails on a storage error, or if there are more keys than the request allows.
    pub(crate) fn page(&self, query: &PageQuery) -> Result<Page, Failure> {
        self.page_in(query, None)
    }

    /// Like [`Replica::page`], including the staged changes of an exclusive transaction if one is given.
    ///
    /// # Errors
    /// See `Replica::page`.
    pub(crate) fn page_in(&self, query: &PageQuery, txn: Option<&ExclusiveTxn>) -> Result<Page, Failure> {
        let at_ms = self.clock.expiry_time(query.now).own_ms();
        let page = Page::default();
        let skipped = 0;
        let skipped_bytes = 0;
        let last = None;
        let beyond = None;
        let failure = None;
        let mut builder = PageBuilder {
            replica: self,
            txn,
            query,
            at_ms,
            page,
            skipped,
            skipped_bytes,
            last,
            passed: (Slot(0), 0),
            resume_at: beyond,
            failure,
        };
        let Some(start) = decode_cursor(query.request.cursor) else { return Ok(builder.page) };
        let next = builder.fill(start, query.request.end_slot.min(SLOTS))?;
        let mut page = builder.page;
        page.cursor = match query.request.limit {
            PageLimit::Examine(_) => next.map_or(0, |(slot, hash)| encode_cursor(slot, hash)),
            PageLimit::First(_) | PageLimit::All(_) => 0,
        };
        Ok(page)
    }

    /// Returns a page with one random key, or an empty page if there is none. May block on disk, so call it only on the
    /// blocking pool.
    ///
    /// It picks the first key after a random hash in the first non-empty slot after a random slot, so keys that follow
    /// a gap are more likely.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn random_key(
        &self,
        database: Database,
        now: Moment,
        txn: Option<&ExclusiveTxn>,
    ) -> Result<Page, Failure> {
        let random = self.random.next_u64();
        let start = (random >> 32) as u16 % SLOTS;
        let hash = random as u32;
        for slot in (start..SLOTS).chain(0..start).map(Slot) {
            if self.slot_key_count(txn, slot, database) == 0 {
                continue;
            }
            for hash in [hash, 0] {
                let cursor = encode_cursor(slot, hash);
                let end_slot = slot.0 + 1;
                let request = PageRequest { cursor, end_slot, limit: PageLimit::First(1), pattern: None };
                let visibility = PageConsumer::Client;
                let page =
                    self.page_in(&PageQuery { database, request, pattern: None, now, consumer: visibility }, txn)?;
                if !page.keys.is_empty() {
                    return Ok(page);
                }
            }
        }
        Ok(Page::default())
    }

    fn slot_key_count(&self, txn: Option<&ExclusiveTxn>, slot: Slot, database: Database) -> u64 {
        txn.map_or_else(|| self.count_in(slot, database), |txn| txn.lock.key_count(slot, database))
    }

    /// Returns how many slots to read as one range: all of them, unless too much of that range belongs to other
    /// databases or to chunks.
    fn slots_per_range(&self, database: Database, consumer: PageConsumer) -> u16 {
        let others = (0..DATABASES).map(Database).filter(|other| *other != database);
        let others: u64 = others.map(|other| self.count(other)).sum();
        // Tombstones are not counted, so a page with them would have to seek in every slot.
        let seeks = if consumer == PageConsumer::Txn { u64::from(SLOTS) } else { 0 };
        if others + self.large().chunk_count() <= self.count(database) / 4 + seeks { SLOTS } else { 1 }
    }
}

impl PageBuilder<'_> {
    /// Reads from `place` up to the slot `end`. Returns the position to resume from if the page fills up first.
    fn fill(&mut self, mut position: ScanPosition, end: u16) -> Result<Option<ScanPosition>, Failure> {
        let slots_per_range = self.replica.slots_per_range(self.query.database, self.query.consumer);
        let start = position;
        while position.0.0 < end {
            if self.is_full() || self.query.consumer == PageConsumer::Txn && position.0.0 - start.0.0 >= MAX_SEEKS {
                return Ok(Some(position));
            }
            let range_end = end.min(position.0.0.saturating_add(slots_per_range));
            let next = self.read(position, range_end).or_else(|failure| {
                // The coordinator asks other replicas for the damaged range, and needs this one where theirs is damaged.
                let reached = self.last.unwrap_or(position).max(position).max(self.passed);
                let may_end = self.query.consumer != PageConsumer::Client && reached > start;
                if may_end { Ok(Some(reached)) } else { Err(failure) }
            });
            if let Some(next) = next? {
                return Ok(Some(next).filter(|(slot, _)| slot.0 < end));
            }
            position = (Slot(range_end), 0);
        }
        Ok(None)
    }

    /// Reads from `place` up to the slot `end` as one range. Returns the position to resume from if the page fills up
    /// first.
    fn read(&mut self, position: ScanPosition, end: u16) -> Result<Option<ScanPosition>, Failure> {
        let replica = self.replica;
        let database = self.query.database;
        let (slot, hash) = position;
        let may_skip = end == slot.0 + 1 && self.query.consumer != PageConsumer::Txn;
        if may_skip && replica.slot_key_count(self.txn, slot, database) == 0 {
            return Ok(None);
        }
        let mut range = ScanRange { from: range_start(slot.0, database, hash), to: range_end(end - 1, database) };
        loop {
            let txn = self.txn;
            let limit = self.next_limit();
            let visit = &mut |key: &[u8], value: &[u8]| self.visit(key, value);
            let next = match txn {
                None => replica.engine.scan(&range, limit, visit)?,
                Some(txn) => txn.lock.scan(&range, limit, visit)?,
            };
            if let Some(failure) = self.failure.take() {
                return Err(failure);
            }
            if let Some(beyond) = self.resume_at {
                return Ok(Some(beyond));
            }
            let Some(next) = next else { return Ok(None) };
            let (position, is_own) = self.position_at(&next);
            // Keys of equal hash stay together, because a cursor cannot distinguish them.
            if self.is_full() && Some(position) != self.last {
                return Ok(Some(position));
            }
            if position.0.0 >= end {
                return Ok(None);
            }
            range.from = if is_own { next } else { range_start(position.0.0, database, position.1) };
        }
    }

    /// Returns the limit for the next engine call.
    fn next_limit(&self) -> ScanLimit {
        let entries = match self.query.request.limit {
            // Many dead entries suggest that more will follow, so read them in larger batches.
            PageLimit::Examine(count) => count.saturating_sub(self.page.examined).max(self.skipped).max(1),
            PageLimit::First(count) => count.saturating_sub(self.page.keys.len()).max(MIN_BATCH_KEYS),
            PageLimit::All(_) => BATCH_KEYS,
        };
        ScanLimit { entries: entries.min(BATCH_KEYS), bytes: BATCH_BYTES }
    }

    fn is_full(&self) -> bool {
        match self.query.request.limit {
            PageLimit::Examine(count) => {
                let bytes = if self.query.consumer == PageConsumer::Client { PAGE_BYTES } else { NODE_PAGE_BYTES };
                let count = count.clamp(1, MAX_EXAMINED_KEYS);
                let has_passed_enough = self.skipped >= MAX_SKIPPED_KEYS || self.skipped_bytes >= MAX_SKIPPED_BYTES;
                self.page.examined >= count
                    || self.page.bytes.len() >= bytes
                    || has_passed_enough && self.page.examined + self.skipped >= count
            }
            PageLimit::First(count) => self.page.keys.len() >= count,
            PageLimit::All(_) => false,
        }
    }

    /// Returns the first position of this database at or after the engine key (or key prefix) `key`, and whether `key`
    /// belongs to this database. Other databases in the slot are skipped.
    fn position_at(&self, key: &[u8]) -> (ScanPosition, bool) {
        let (slot, hash) = position_of(key);
        match key.get(2).map_or(Ordering::Less, |database| database.cmp(&self.query.database.0)) {
            Ordering::Less => ((slot, 0), false),
            Ordering::Equal => ((slot, hash), true),
            Ordering::Greater => ((Slot(slot.0.saturating_add(1)), 0), false),
        }
    }

    fn visit(&mut self, key: &[u8], value: &[u8]) {
        if self.failure.is_some() || self.resume_at.is_some() {
            return;
        }
        let cell = decode_key(key).filter(|cell| cell.database == self.query.database);
        let Some(cell) = cell else {
            self.passed = self.position_at(key).0;
            return self.skip(key, value);
        };
        let position = (cell.slot, cell.hash);
        if self.is_full() && Some(position) != self.last {
            self.resume_at = Some(position);
            return;
        }
        self.last = Some(position);
        if !cell.path.is_empty() {
            return self.skip(key, value);
        }
        let record = match view(Some(value), self.replica.flush_time(cell.database)) {
            Ok(record) => record,
            Err(failure) => {
                self.failure = Some(failure);
                return;
            }
        };
        let has_value = record.winner(self.at_ms).is_some();
        if has_value {
            self.page.examined += 1;
        } else {
            self.skip(key, value);
        }
        let is_wanted = has_value || self.query.consumer == PageConsumer::Txn;
        if !is_wanted || self.query.pattern.as_ref().is_some_and(|pattern| !glob_match(pattern, cell.key)) {
            return;
        }
        // A zero hash means that the key is absent.
        let hash = match self.query.consumer {
            PageConsumer::Client => return self.push_key(cell.key),
            PageConsumer::Node => Some(record.fingerprint(self.at_ms).max(1)),
            PageConsumer::Txn if has_value => Some(record.fingerprint(self.at_ms) | 1),
            PageConsumer::Txn => self.tombstone_hash(cell.slot, &record).map(|hash| (hash & !1).max(2)),
        };
        if let Some(hash) = hash {
            self.push_key(cell.key);
            self.page.hashes.resize(self.page.keys.len(), hash);
        }
    }

    /// A hash of what a record without a value covers, or `None` if other replicas may have purged or flushed all of that.
    fn tombstone_hash(&self, slot: Slot, record: &RecordView<'_>) -> Option<u64> {
        let floor = self.replica.gc.floor(self.replica.options.layout.partition_of(slot));
        let since = floor.max(self.replica.flush_time(self.query.database));
        let entries = record.entries().filter(|dot| dot.time > since);
        entries.map(|dot| xxh3_64_with_seed(&dot.actor.bits().to_le_bytes(), dot.time.0)).reduce(u64::wrapping_add)
    }

    /// Counts an entry that has no visible value in this database.
    fn skip(&mut self, key: &[u8], value: &[u8]) {
        self.skipped += 1;
        self.skipped_bytes += key.len() + value.len();
    }

    fn push_key(&mut self, key: &[u8]) {
        match self.query.request.limit {
            PageLimit::All(limit) if self.page.keys.len() >= limit => {
                self.failure = Some(Failure::TooManyKeys { limit });
            }
            PageLimit::First(limit) if self.page.keys.len() >= limit => {}
            _ if self.page.bytes.len() + key.len() > PAGE_BYTES_MAX => {
                self.failure = Some(Failure::TooManyKeyBytes { limit: PAGE_BYTES_MAX });
            }
            _ => {
                let start = self.page.bytes.len() as u32;
                self.page.bytes.extend_from_slice(key);
                self.page.keys.push(Span { start, len: key.len() as u32 });
            }
        }
    }
}

/// Slot and hash of an engine key, or of a prefix of one (missing bytes are zeros).
fn position_of(key: &[u8]) -> ScanPosition {
    let byte = |index: usize| key.get(index).copied().unwrap_or(0);
    let slot = Slot(u16::from_be_bytes([byte(0), byte(1)]));
    (slot, u32::from_be_bytes([byte(3), byte(4), byte(5), byte(6)]))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::PathBuf;
    use std::sync::Arc;

    use annulus_base::types::{Database, Incarnation, NodeNumber, PartitionLayout, SLOTS, Span, slot_of};
    use annulus_env::Clock;
    use annulus_env::sim::SimMachine;
    use annulus_model::causality::{Actor, Hlc, Time};
    use annulus_storage::{Durability, Engine, Options};

    use super::{Page, PageConsumer, PageQuery};
    use crate::ledger::Ledger;
    use crate::replica::key::{encode_cursor, key_hash};
    use crate::replica::{
        Action, Applied, Failure, Operand, Operation, PageLimit, PageRequest, PurgeFloors, Replica, ReplicaOptions,
        ReplicaParts, Scratch, Workspace,
    };

    /// A replica on a simulated machine.
    struct Node {
        machine: SimMachine,
        replica: Replica,
    }

    impl Node {
        fn new() -> Node {
            let machine = SimMachine::new(1);
            let env = machine.env();
            let dir = PathBuf::from("data");
            let ledger = Ledger::found(env.disk.clone(), &*env.random, &dir, PartitionLayout::default());
            let options = Options::new(dir, Durability::None);
            let ledger = ledger.expect("an empty disk");
            let floors = PurgeFloors::new(&ledger.facts());
            let filter = Arc::<PurgeFloors>::clone(&floors);
            let parts = ReplicaParts {
                engine: Arc::new(Engine::open(&env, options, filter).expect("an empty disk")),
                ledger,
                floors,
                hlc: Arc::new(Hlc::new(Time::from_ms(env.clock.wall_ms()))),
                clock: env.clock.clone(),
                random: env.random.clone(),
            };
            let actor = Actor::new(NodeNumber(1), Incarnation(1));
            let options = ReplicaOptions { actor, layout: PartitionLayout::default(), max_pair_bytes: 1 << 20 };
            Node { machine, replica: Replica::open(parts, options) }
        }

        fn apply(&self, database: u8, key: &str, action: Action) {
            let key_span = Span { start: 0, len: key.len() as u32 };
            let operation = Operation { database: Database(database), key: Operand::Input(key_span), action };
            let mut arena = Vec::new();
            let mut scratch = Scratch::default();
            let work = Workspace {
                input: key.as_bytes(),
                arena: &mut arena,
                scratch: &mut scratch,
                fetched: &[],
                now: self.machine.clock.wall_ms().into(),
                replication: None,
                leader: None,
            };
            assert!(matches!(self.replica.apply(&operation, work), Applied::Done { .. }), "{key}");
        }

        fn set(&self, database: u8, key: &str) {
            self.apply(database, key, Action::Write { value: Operand::default(), expiry: None });
        }

        fn set_expiring(&self, database: u8, key: &str, lifetime_ms: u64) {
            let expiry = Some(self.machine.clock.wall_ms() + lifetime_ms);
            self.apply(database, key, Action::Write { value: Operand::default(), expiry });
        }

        fn page(&self, database: u8, request: PageRequest) -> Result<Page, Failure> {
            let now = self.machine.clock.wall_ms().into();
            let visibility = PageConsumer::Client;
            self.replica.page(&PageQuery {
                database: Database(database),
                request,
                pattern: None,
                now,
                consumer: visibility,
            })
        }

        /// All pages of `count` keys each, from the first.
        fn pages(&self, database: u8, count: usize) -> Vec<Vec<String>> {
            let mut pages = Vec::new();
            let mut cursor = 0;
            loop {
                let limit = PageLimit::Examine(count);
                let page = self.page(database, PageRequest { cursor, end_slot: SLOTS, limit, pattern: None });
                let page = page.expect("a readable store");
                pages.push(keys_of(&page));
                assert!(page.cursor == 0 || page.cursor > cursor, "a page goes on from a later place");
                cursor = page.cursor;
                if cursor == 0 {
                    return pages;
                }
            }
        }
    }

    fn keys_of(page: &Page) -> Vec<String> {
        page.keys.iter().map(|key| String::from_utf8_lossy(key.of(&page.bytes)).into_owned()).collect()
    }

    fn sorted(keys: impl IntoIterator<Item = String>) -> Vec<String> {
        let mut keys: Vec<String> = keys.into_iter().collect();
        keys.sort_unstable();
        keys
    }

    fn names(count: usize) -> Vec<String> {
        sorted((0..count).map(|index| format!("key:{index}")))
    }

    #[test]
    fn scan_returns_every_key_once_per_database() {
        // If database 0 has nearly all keys it is read as one range. With as many in database 5 it is read slot by
        // slot.
        for others in [0, 3, 500] {
            let node = Node::new();
            (0..500).for_each(|index| node.set(0, &format!("key:{index}")));
            (0..others).for_each(|index| node.set(5, &format!("key:{index}")));
            for count in [0, 1, 7, 100, 499, 500, 501, usize::MAX] {
                let pages = node.pages(0, count);
                assert_eq!(sorted(pages.iter().flatten().cloned()), names(500), "{others} others, pages of {count}");
                assert_eq!(sorted(node.pages(5, count).concat()), names(others), "{others} others, pages of {count}");
                let longest = pages.iter().map(Vec::len).max();
                assert!(longest <= Some(count.max(1)), "pages of {count} have {longest:?} keys");
            }
            assert!(node.pages(9, 10).concat().is_empty());
        }
    }

    #[test]
    fn keys_of_equal_hash_are_on_one_page() {
        let mut seen: BTreeMap<u32, String> = BTreeMap::new();
        let mut equal = BTreeSet::new();
        for key in (0..300_000).map(|index| format!("{{t}}{index}")) {
            let hash = key_hash(key.as_bytes());
            if let Some(other) = seen.insert(hash, key.clone()) {
                equal.extend([other, key]);
            }
        }
        let node = Node::new();
        equal.iter().for_each(|key| node.set(0, key));
        assert!(equal.len() >= 6, "no keys of equal hash among these");
        for count in 1..equal.len() {
            let pages = node.pages(0, count);
            assert_eq!(sorted(pages.concat()), sorted(equal.clone()), "pages of {count}");
            for page in &pages {
                assert!(page.len().is_multiple_of(2), "{page:?} splits a pair");
            }
        }
    }

    #[test]
    fn expired_and_deleted_keys_are_hidden() {
        let node = Node::new();
        names(50).iter().for_each(|key| node.set_expiring(0, key, 1000));
        (0..50).for_each(|index| node.set(0, &format!("gone:{index}")));
        (0..50).for_each(|index| node.apply(0, &format!("gone:{index}"), Action::Delete));
        assert_eq!(sorted(node.pages(0, 7).concat()), names(50));
        node.machine.clock.advance(std::time::Duration::from_secs(1));
        assert!(node.pages(0, 7).concat().is_empty());
        let random =
            node.replica.random_key(Database(0), node.machine.clock.wall_ms().into(), None).expect("a readable store");
        assert!(random.keys.is_empty());
        node.set(0, "one");
        let random =
            node.replica.random_key(Database(0), node.machine.clock.wall_ms().into(), None).expect("a readable store");
        assert_eq!(keys_of(&random), ["one"]);
    }

    #[cfg(feature = "slow-tests")]
    #[test]
    fn dead_keys_do_not_fill_pages() {
        let node = Node::new();
        let count = 20_000;
        (0..count).for_each(|index| node.set(0, &format!("gone:{index}")));
        (0..count).for_each(|index| node.apply(0, &format!("gone:{index}"), Action::Delete));
        (0..count / 4).for_each(|index| node.set_expiring(0, &format!("brief:{index}"), 1000));
        (0..30).for_each(|index| node.set(0, &format!("key:{index}")));
        node.machine.clock.advance(std::time::Duration::from_secs(1));
        for asked in [1, 10, 1000, 100_000] {
            let pages = node.pages(0, asked);
            assert_eq!(sorted(pages.concat()), names(30), "pages of {asked}");
            assert!(pages.len() <= 30 / asked + 2, "{} pages of {asked}", pages.len());
        }
        // One page does not skip all of them, unless the requested count is that large.
        let request =
            |count| PageRequest { cursor: 0, end_slot: SLOTS, limit: PageLimit::Examine(count), pattern: None };
        let is_last = |count| node.page(0, request(count)).expect("a readable store").cursor == 0;
        assert_eq!((is_last(1000), is_last(100_000)), (false, true));
    }

    #[test]
    fn single_slot_scan_returns_only_its_keys() {
        let node = Node::new();
        let slot = slot_of(Database(0), b"t");
        names(300).iter().for_each(|key| node.set(0, key));
        (0..40).for_each(|index| node.set(0, &format!("{{t}}{index}")));
        for (limit, expected) in [(0, 0), (1, 1), (39, 39), (40, 40), (1000, 40)] {
            let request = PageRequest {
                cursor: encode_cursor(slot, 0),
                end_slot: slot.0 + 1,
                limit: PageLimit::First(limit),
                pattern: None,
            };
            let page = node.page(0, request).expect("a readable store");
            let keys: BTreeSet<String> = keys_of(&page).into_iter().collect();
            assert_eq!((keys.len(), page.keys.len(), page.cursor), (expected, expected, 0), "first {limit}");
            assert!(keys.iter().all(|key| slot_of(Database(0), key.as_bytes()) == slot));
        }
    }

    #[test]
    fn keys_fails_above_its_limit() {
        let node = Node::new();
        names(20).iter().for_each(|key| node.set(3, key));
        let request = |limit| PageRequest { cursor: 0, end_slot: SLOTS, limit, pattern: None };
        let page = node.page(3, request(PageLimit::All(20))).expect("no more than 20");
        assert_eq!((sorted(keys_of(&page)), page.cursor), (names(20), 0));
        let refused = node.page(3, request(PageLimit::All(19)));
        assert!(matches!(refused, Err(Failure::TooManyKeys { limit: 19 })), "{refused:?}");
        let beyond = PageRequest { cursor: 1 << 46, ..request(PageLimit::Examine(10)) };
        assert!(node.page(3, beyond).is_ok_and(|page| page.keys.is_empty() && page.cursor == 0));
    }

    #[test]
    fn random_key_varies_within_a_slot() {
        let node = Node::new();
        (0..8).for_each(|index| node.set(0, &format!("{{t}}{index}")));
        let seen: BTreeSet<String> = (0..200)
            .flat_map(|_| keys_of(&node.replica.random_key(Database(0), 0.into(), None).expect("a readable store")))
            .collect();
        // A key's probability depends on the gap before its hash, so a few keys may never be drawn.
        assert!(seen.len() >= 4, "{seen:?}");
    }
}
