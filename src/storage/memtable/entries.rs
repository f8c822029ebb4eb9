//! A tree's entries by the hash of their keys: open addressing, probed linearly, tags and entries side by side.
//!
//! A tag and its entry stand at the same place of two arrays. Where to look is thus known from the hash alone, and the
//! processor fetches the entry while it waits for the tag; a list that the slots name by number would be fetched after
//! them. The tags are four bytes each, so that a key that is not there is seldom worth a wait: those of 100,000 keys fit
//! into a core's own cache. An entry is looked at where the tags are equal: once in two billion for nothing. The tags of
//! `hashbrown` are seven bits: it would look at a wrong entry, for a key that is not there, at one lookup in ten.
//! Nothing is ever removed, which is what makes linear probing this simple.
//!
//! Invariant: at least a quarter of the places is free, so that every search ends.
//! Left out: order; keys, which the caller compares.

use crate::storage::memtable::tree::Entry;
use crate::storage::prefetch::prefetch;

/// Places of the first table.
const FIRST_PLACES: usize = 8;

/// The tag of a free place.
const FREE: u32 = 0;

/// Part of a key's hash; never that of a free place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tag(u32);

impl Tag {
    #[inline]
    pub(crate) fn of(hash: u64) -> Self {
        Tag((hash >> 32) as u32 | 1)
    }

    /// The place where a search begins, of so many.
    #[inline]
    fn home(self, places: usize) -> usize {
        ((u64::from(self.0) * places as u64) >> 32) as usize
    }
}

/// Where an entry stands until the next insertion.
pub(crate) type Position = u32;

/// Entries by the tags of their keys.
#[derive(Debug, Default)]
pub(crate) struct Entries {
    tags: Box<[u32]>,
    entries: Box<[Option<Entry>]>,
    used: usize,
}

/// Where an insertion put its entry.
#[derive(Debug)]
pub(crate) struct Inserted {
    /// The entry's position.
    pub(crate) position: Position,
    /// If all entries had to move: the new position of each old one.
    pub(crate) moved: Option<Vec<Position>>,
}

impl Entries {
    pub(crate) fn is_empty(&self) -> bool {
        self.used == 0
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.used
    }

    /// Has the processor fetch where a search for `tag` begins.
    #[inline]
    pub(crate) fn approach(&self, tag: Tag) {
        let place = tag.home(self.tags.len());
        self.tags.get(place).into_iter().for_each(prefetch);
        self.entries.get(place).into_iter().for_each(prefetch);
    }

    /// The position of the entry with this tag that `is_it` agrees to.
    #[inline]
    pub(crate) fn find(&self, tag: Tag, is_it: impl Fn(&Entry) -> bool) -> Option<Position> {
        if self.tags.is_empty() {
            return None;
        }
        let mut place = tag.home(self.tags.len());
        self.entries.get(place).into_iter().for_each(prefetch);
        loop {
            match self.tags.get(place) {
                Some(&FREE) => return None,
                Some(other) if *other == tag.0 && self.get(place as Position).is_some_and(&is_it) => {
                    return Some(place as Position);
                }
                Some(_) => place += 1,
                None => place = 0,
            }
        }
    }

    /// The entry at a position.
    #[inline]
    pub(crate) fn get(&self, position: Position) -> Option<&Entry> {
        self.entries.get(position as usize)?.as_ref()
    }

    /// The entry at a position, to be replaced.
    #[inline]
    pub(crate) fn get_mut(&mut self, position: Position) -> Option<&mut Entry> {
        self.entries.get_mut(position as usize)?.as_mut()
    }

    /// Adds an entry whose key is not there yet.
    pub(crate) fn insert(&mut self, tag: Tag, entry: Entry) -> Inserted {
        let is_full = (self.used + 1) * 4 > self.tags.len() * 3;
        let moved = is_full.then(|| self.grow());
        self.used += 1;
        Inserted { position: self.enter(tag, entry), moved }
    }

    /// All entries, in no order.
    pub(crate) fn into_entries(self) -> impl Iterator<Item = Entry> {
        self.entries.into_iter().flatten()
    }

    /// Moves all entries to half as many places again, and tells where each went.
    #[cold]
    fn grow(&mut self) -> Vec<Position> {
        let places = (self.tags.len() + self.tags.len() / 2).max(FIRST_PLACES);
        let larger = Entries {
            tags: vec![FREE; places].into_boxed_slice(),
            entries: std::iter::repeat_with(|| None).take(places).collect(),
            used: self.used,
        };
        let old = std::mem::replace(self, larger);
        let mut enter = |(tag, entry): (&u32, Option<Entry>)| entry.map_or(0, |entry| self.enter(Tag(*tag), entry));
        old.tags.iter().zip(old.entries).map(&mut enter).collect()
    }

    /// Puts an entry at the first free place from its home on.
    fn enter(&mut self, tag: Tag, entry: Entry) -> Position {
        let mut place = tag.home(self.tags.len());
        while self.tags[place] != FREE {
            place = if place + 1 == self.tags.len() { 0 } else { place + 1 };
        }
        self.tags[place] = tag.0;
        self.entries[place] = Some(entry);
        place as Position
    }
}

#[cfg(test)]
mod tests {
    use super::{Entries, Tag};
    use crate::storage::memtable::tree::Entry;
    use crate::types::Stamp;

    #[test]
    fn finds_each_entry_by_its_tag_however_many_share_it() {
        let mut entries = Entries::default();
        assert_eq!(entries.find(Tag::of(u64::MAX), |_| true), None, "an empty table");
        // Three entries a tag, and most tags begin at the table's end or at its start.
        let tag = |number: u64| {
            let ends = [0, u64::MAX];
            Tag::of(((number / 3) << 33) ^ ends[(number % 2) as usize])
        };
        let key = |number: u64| number.to_be_bytes();
        let mut positions = Vec::new();
        for number in 0..3_000 {
            assert_eq!(entries.find(tag(number), |entry| entry.key() == key(number)), None);
            let inserted = entries.insert(tag(number), Entry::of(&key(number), b"", Stamp(number)));
            if let Some(moved) = inserted.moved {
                positions.iter_mut().for_each(|position| *position = moved[*position as usize]);
            }
            positions.push(inserted.position);
        }
        for number in 0..3_000 {
            let found = entries.find(tag(number), |entry| entry.key() == key(number));
            assert_eq!(found, Some(positions[number as usize]), "positions are told when they change");
            assert_eq!(entries.find(tag(number), |_| false), None, "the search ends");
        }
        assert!(entries.tags.len() < 3_000 * 2 + 8, "at most half is free");
        assert_eq!(entries.into_entries().count(), 3_000);
    }
}
