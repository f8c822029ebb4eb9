//! KEYS, SCAN, RANDOMKEY and DBSIZE on an overlay. The coordinator lists or counts the keys of the locked database, and
//! this file applies the batch's own changes to the result.

use std::collections::BTreeSet;
use std::ops::Range;

use annulus_base::types::{Database, SLOTS, Span, glob_match};
use annulus_model::causality::{RecordView, Time};

use crate::replica::key::{decode_cursor, decode_key, encode_cursor, range_start};
use crate::replica::overlay::Overlay;
use crate::replica::{DatabaseSet, Failure, Page, PageLimit};

/// The cursor after the last slot.
const END_CURSOR: u64 = (SLOTS as u64) << 32;
/// The least and the most keys that a listing for a SCAN examines.
const MIN_LISTING_KEYS: usize = 256;
const MAX_LISTING_KEYS: usize = 1 << 20;
const LISTING_GROWTH: usize = 4;
/// DBSIZE lists a database with up to this many keys. The replicas' counters cannot tell which concurrent writes they include.
const MAX_LISTED_COUNT: u64 = 10_000;
/// The memory that a listed key takes besides its bytes.
const LISTED_KEY_OVERHEAD: usize = 48;

/// What an attempt needs to know of a locked database.
#[derive(Clone, Debug)]
pub(crate) enum MissingListing {
    /// The keys that match the pattern, from the cursor on.
    Keys { database: Database, pattern: Option<Vec<u8>>, cursor: u64, limit: PageLimit },
    /// The number of keys.
    Count(Database),
}

/// The keys of a locked database that match a pattern, within a range of cursors.
pub(crate) struct KeyListing {
    pub database: Database,
    pub pattern: Option<Vec<u8>>,
    pub cursors: Range<u64>,
    /// Their engine keys.
    pub cells: BTreeSet<Vec<u8>>,
    /// Those among them on which replicas or listings disagree. Each has to be locked, to find out whether it exists.
    pub disputed: BTreeSet<Vec<u8>>,
}

fn cursor_of(cell: &[u8]) -> u64 {
    decode_key(cell).map_or(END_CURSOR, |key| encode_cursor(key.slot, key.hash))
}

impl KeyListing {
    /// Marks as disputed, in both listings, the keys of `other` that this one would have if they had existed.
    fn dispute_missing(&mut self, other: &mut KeyListing) {
        let shared = self.cursors.start.max(other.cursors.start)..self.cursors.end.min(other.cursors.end);
        if self.database != other.database || shared.is_empty() {
            return;
        }
        for cell in &other.cells {
            let matches = |pattern| decode_key(cell).is_some_and(|key| glob_match(pattern, key.key));
            if shared.contains(&cursor_of(cell))
                && self.pattern.as_deref().is_none_or(matches)
                && !self.cells.contains(cell)
            {
                self.cells.insert(cell.clone());
                self.disputed.insert(cell.clone());
                other.disputed.insert(cell.clone());
            }
        }
    }
}

impl Overlay {
    pub(crate) fn add_listing(&mut self, mut listing: KeyListing) {
        // Replicas store writes under the lock of a database, and keys expire, so two listings can disagree.
        for earlier in &mut self.listings {
            listing.dispute_missing(earlier);
            earlier.dispute_missing(&mut listing);
        }
        self.batch.bytes += listing.cells.iter().map(|cell| cell.len() + LISTED_KEY_OVERHEAD).sum::<usize>();
        self.listings.push(listing);
    }

    /// How many keys the next listing examines for a SCAN with this `count`. It grows, because each listing reruns the script.
    pub(crate) fn next_listing_keys(&self, count: usize) -> usize {
        let factor = LISTING_GROWTH.saturating_pow(self.listings.len() as u32);
        count.max(MIN_LISTING_KEYS).saturating_mul(factor).min(MAX_LISTING_KEYS)
    }

    /// Adds the number of keys that the replicas store in `database`.
    pub(crate) fn add_count(&mut self, database: Database, count: u64) {
        self.counts.insert(database, count);
    }

    /// The engine keys of `database` that the overlay has.
    fn own_cells(&self, database: Database) -> BTreeSet<Vec<u8>> {
        let cells = self.keys.rows.iter().map(|row| &*row.cell).filter(|cell| cell.get(2) == Some(&database.0));
        cells.filter(|cell| self.visible(cell).is_some()).map(<[u8]>::to_vec).collect()
    }

    /// Whether the key at `cell` has a value, or `None` if the overlay does not have the key.
    fn exists(&mut self, cell: &[u8], at_ms: u64) -> Option<bool> {
        if self.keys.get(cell).is_some_and(|key| !key.is_in_sync) {
            // It has to be written back, even if the transaction that locked it is rolled back.
            self.attempt.use_cell(&mut self.keys, cell);
        }
        Some(RecordView::decode(&self.record(cell)?).is_ok_and(|record| record.winner(at_ms).is_some()))
    }

    /// Returns a page of keys, or `None` if the attempt has to run again.
    pub(crate) fn page(
        &mut self,
        database: Database,
        pattern: Option<&[u8]>,
        cursor: u64,
        limit: PageLimit,
        at_ms: u64,
    ) -> Option<Result<Page, Failure>> {
        self.use_databases(DatabaseSet::of([database])).then_some(())?;
        let Some((slot, hash)) = decode_cursor(cursor) else { return Some(Ok(Page::default())) };
        let count = if let PageLimit::Examine(count) = limit { count.max(1) } else { usize::MAX };
        let serves = |listing: &&KeyListing| {
            let is_long_enough = count < usize::MAX || listing.cursors.end == END_CURSOR;
            (listing.database, listing.pattern.as_deref()) == (database, pattern)
                && listing.cursors.contains(&cursor)
                && is_long_enough
        };
        let start = range_start(slot.0, database, hash);
        let mut cells = BTreeSet::new();
        let mut end = END_CURSOR;
        if self.flush_time(database) == Time::ZERO {
            let Some(listing) = self.listings.iter().find(serves) else {
                let pattern = pattern.map(<[u8]>::to_vec);
                self.attempt.missing_listing.get_or_insert(MissingListing::Keys { database, pattern, cursor, limit });
                return None;
            };
            // A page never ends between two keys with the same cursor.
            let last = listing.cells.range(start.clone()..).nth(count - 1);
            end = last.map_or(listing.cursors.end, |last| cursor_of(last) + 1);
            cells.extend(listing.cells.range(start.clone()..).take_while(|cell| cursor_of(cell) < end).cloned());
            for cell in listing.disputed.intersection(&cells) {
                self.attempt.is_speculative |= !self.keys.is_locked(cell);
                self.attempt.use_cell(&mut self.keys, cell);
            }
        }
        let matches = |cell: &&Vec<u8>| {
            let key = decode_key(cell).filter(|key| key.database == database);
            key.is_some_and(|key| pattern.is_none_or(|pattern| glob_match(pattern, key.key)))
        };
        self.sorted_keys.extend(self.keys.rows[self.sorted_keys.len()..].iter().map(|row| row.cell.to_vec()));
        let end_slot = ((end >> 32) as u16 + 1).to_be_bytes().to_vec();
        let own = self.sorted_keys.range(start..end_slot).filter(matches);
        cells.extend(own.filter(|cell| cursor_of(cell) < end && self.visible(cell).is_some()).cloned());
        cells.retain(|cell| self.exists(cell, at_ms).unwrap_or(true));
        if let PageLimit::All(limit) = limit
            && cells.len() > limit
        {
            return Some(Err(Failure::TooManyKeys { limit }));
        }
        let mut page = Page { cursor: if end < END_CURSOR { end } else { 0 }, ..Page::default() };
        for key in cells.iter().filter_map(|cell| decode_key(cell)) {
            page.keys.push(Span::new(page.bytes.len(), key.key.len()));
            page.bytes.extend_from_slice(key.key);
        }
        Some(Ok(page))
    }

    /// Returns a page with one key among the first of `database`, or `None` if the attempt has to run again.
    pub(crate) fn random_key(&mut self, database: Database, random: u64, at_ms: u64) -> Option<Result<Page, Failure>> {
        let mut cursor = 0;
        loop {
            let mut page = match self.page(database, None, cursor, PageLimit::Examine(4096), at_ms)? {
                Ok(page) if page.keys.is_empty() && page.cursor > 0 => {
                    cursor = page.cursor;
                    continue;
                }
                Ok(page) => page,
                failed => return Some(failed),
            };
            let chosen = random.checked_rem(page.keys.len() as u64).map(|index| page.keys[index as usize]);
            page.keys = chosen.into_iter().collect();
            return Some(Ok(page));
        }
    }

    /// Returns the number of keys in `database`, or `None` if the attempt has to run again.
    pub(crate) fn count(&mut self, database: Database, at_ms: u64) -> Option<u64> {
        self.use_databases(DatabaseSet::of([database])).then_some(())?;
        let is_flushed = self.flush_time(database) > Time::ZERO;
        let Some(mut count) = (if is_flushed { Some(0) } else { self.counts.get(&database).copied() }) else {
            self.attempt.missing_listing.get_or_insert(MissingListing::Count(database));
            return None;
        };
        if !is_flushed && count <= MAX_LISTED_COUNT {
            return self.count_listed(database, at_ms);
        }
        let is_counted = |record: &[u8]| RecordView::decode(record).is_ok_and(|record| record.winner(at_ms).is_some());
        for cell in self.own_cells(database) {
            let was_counted = !is_flushed && self.keys.get(&cell[..]).is_some_and(|key| is_counted(&key.record));
            count += u64::from(self.record(&cell).is_some_and(|record| is_counted(&record)));
            count = count.saturating_sub(u64::from(was_counted));
        }
        Some(count)
    }

    /// Counts the keys that KEYS would return.
    fn count_listed(&mut self, database: Database, at_ms: u64) -> Option<u64> {
        let is_whole =
            |it: &&KeyListing| it.database == database && it.pattern.is_none() && it.cursors == (0..END_CURSOR);
        let Some(listing) = self.listings.iter().find(is_whole) else {
            let limit = PageLimit::All(usize::MAX);
            self.attempt.missing_listing.get_or_insert(MissingListing::Keys {
                database,
                pattern: None,
                cursor: 0,
                limit,
            });
            return None;
        };
        self.attempt.is_speculative |= listing.disputed.iter().any(|cell| !self.keys.is_locked(cell));
        listing.disputed.iter().for_each(|cell| _ = self.attempt.use_cell(&mut self.keys, cell));
        let own = self.own_cells(database);
        let others = listing.cells.len() - own.intersection(&listing.cells).count();
        Some((others + own.iter().filter(|cell| self.exists(cell, at_ms) == Some(true)).count()) as u64)
    }
}
