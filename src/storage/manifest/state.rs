//! The manifest state: the result of applying all edits.
//!
//! Invariant: every edit is consistent with the earlier ones: no table is added twice, and a table that is removed or
//! trimmed exists.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::Lsn;

use crate::manifest::format::{ManifestEdit, PlacedTable};
use crate::range_drop::RangeDrops;
use crate::table::{BOUND_BYTES, common_len, shorten_first, shorten_last};
use crate::view::LEVELS;
use crate::wal::WalMetadata;

/// The files that make up a store, and its WAL positions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ManifestState {
    /// Tables by number.
    pub(crate) tables: BTreeMap<u64, PlacedTable>,
    /// The active range drops.
    pub(crate) drops: RangeDrops,
    /// File number of the newest key counts.
    pub(crate) key_counts: Option<u64>,
    /// Every WAL record below this LSN has been flushed.
    pub(crate) flushed_to: Lsn,
    /// The newest flushed WAL generation; `None` in older formats, where only the key counts file records it.
    pub(crate) generation: Option<u64>,
    /// Later generations, whose segments must exist.
    pub(crate) segments: BTreeSet<u64>,
    /// The LSN up to which the WAL was durable.
    pub(crate) logged_to: Lsn,
    /// No file has this number or a greater one.
    pub(crate) next_number: u64,
}

impl ManifestState {
    /// The state of a new store.
    pub(crate) fn new() -> Self {
        ManifestState { generation: Some(0), next_number: 1, ..ManifestState::default() }
    }

    /// The information about the WAL. `saved` is the generation recorded in the key counts file.
    pub(crate) fn wal_metadata(&self, saved: Option<u64>) -> WalMetadata {
        WalMetadata {
            generation: self.generation.or(saved),
            flushed_to: Some(self.flushed_to),
            segments: self.generation.map(|_| self.segments.clone()),
            logged_to: self.logged_to,
        }
    }

    /// Applies `edit`.
    ///
    /// # Errors
    /// Describes the inconsistency; the state is then unusable.
    pub(crate) fn apply(&mut self, edit: &ManifestEdit) -> Result<(), &'static str> {
        for number in &edit.removed {
            self.tables.remove(number).ok_or("an edit removes an unknown SSTable")?;
        }
        for (number, first) in &edit.trimmed {
            let placed = self.tables.get_mut(number).ok_or("an edit trims an unknown SSTable")?;
            if *first > placed.info.last {
                return Err("an edit trims an SSTable past its end");
            }
            placed.info.first.clone_from(first);
        }
        for placed in &edit.added {
            if usize::from(placed.level) >= LEVELS || placed.info.first > placed.info.last {
                return Err("an edit adds an SSTable with an invalid level or key range");
            }
            if self.tables.insert(placed.info.number, placed.clone()).is_some() {
                return Err("an edit adds a duplicate SSTable");
            }
        }
        self.drops.extend(edit.drops.iter().cloned());
        self.key_counts = edit.key_counts.or(self.key_counts);
        self.flushed_to = edit.flushed_to.unwrap_or(self.flushed_to).max(self.flushed_to);
        self.segments.extend(&edit.segments);
        self.generation = edit.generation.max(self.generation);
        self.segments.retain(|segment| Some(*segment) > self.generation);
        self.logged_to = edit.logged_to.unwrap_or_default().max(self.logged_to);
        self.next_number = self.next_number.max(edit.next_number);
        Ok(())
    }

    /// Removes the drops that can no longer hide anything: no table in their range is older, and neither is the
    /// unflushed WAL. A removed drop may reappear after a restart, which is harmless.
    pub(crate) fn prune_drops(&mut self) {
        self.drops.prune(self.tables.values().map(|placed| &placed.info), self.flushed_to);
    }

    /// Shortens the bounds of tables with long keys, and returns the numbers of the tables that it changed. A manifest
    /// file may still contain the full keys; edits derived from the shortened bounds are valid for both.
    pub(crate) fn shorten_bounds(&mut self) -> Vec<u64> {
        let lens = |placed: &PlacedTable| (placed.info.first.len(), placed.info.last.len());
        let all = self.tables.iter().map(|(number, placed)| (*number, lens(placed)));
        let long: Vec<_> = all.filter(|(_, (first, last))| *first.max(last) > BOUND_BYTES).collect();
        if long.is_empty() {
            return Vec::new();
        }
        let mut tables: Vec<_> = self.tables.values_mut().collect();
        tables.sort_by(|a, b| (a.level, a.run, &a.info.first).cmp(&(b.level, b.run, &b.info.first)));
        let mut before: Option<&mut PlacedTable> = None;
        for placed in tables {
            let neighbour = before.as_ref().filter(|before| (before.level, before.run) == (placed.level, placed.run));
            let shared = neighbour.map_or(0, |before| common_len(&before.info.last, &placed.info.first));
            shorten_first(&mut placed.info.first, shared);
            if let Some(before) = before.replace(placed) {
                shorten_last(&mut before.info.last, shared);
            }
        }
        if let Some(last) = before {
            shorten_last(&mut last.info.last, 0);
        }
        let shortened = long.into_iter().filter(|(number, before)| lens(&self.tables[number]) != *before);
        shortened.map(|(number, _)| number).collect()
    }

    /// An edit that builds this state from scratch.
    pub(crate) fn snapshot(&self) -> ManifestEdit {
        ManifestEdit {
            added: self.tables.values().cloned().collect(),
            drops: self.drops.ranges().to_vec(),
            key_counts: self.key_counts,
            flushed_to: Some(self.flushed_to),
            generation: self.generation,
            segments: self.segments.iter().copied().collect(),
            logged_to: Some(self.logged_to),
            next_number: self.next_number,
            ..ManifestEdit::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Lsn;

    use super::ManifestState;
    use crate::manifest::format::{ManifestEdit, PlacedTable};
    use crate::range_drop::{NumberedDrop, RangeDrop};
    use crate::table::TableInfo;

    fn placed(number: u64, max_lsn: u64) -> PlacedTable {
        let (first, last) = (vec![number as u8], vec![number as u8, 9]);
        let info =
            TableInfo { number, bytes: 1, keys: 1, expiring_bytes: 0, max_lsn: Lsn(max_lsn), cleaned: 0, first, last };
        PlacedTable { level: 0, run: number, info }
    }

    #[test]
    fn snapshot_reproduces_the_state() {
        let mut state = ManifestState::default();
        let added = vec![placed(1, 5), placed(2, 6)];
        state
            .apply(&ManifestEdit { added, key_counts: Some(3), next_number: 4, ..ManifestEdit::default() })
            .expect("fits");
        let trimmed = vec![(2, vec![2, 5])];
        state.apply(&ManifestEdit { segments: vec![3, 4, 6], ..ManifestEdit::default() }).expect("fits");
        let flushed = ManifestEdit { flushed_to: Some(Lsn(8)), generation: Some(3), ..ManifestEdit::default() };
        state.apply(&ManifestEdit { removed: vec![1], trimmed, logged_to: Some(Lsn(9)), ..flushed }).expect("fits");
        assert_eq!(state.segments.iter().copied().collect::<Vec<_>>(), [4, 6], "what is flushed needs no log");
        let mut again = ManifestState::default();
        again.apply(&state.snapshot()).expect("fits");
        assert_eq!(again, state);
        assert_eq!(state.tables.get(&2).map(|placed| &placed.info.first[..]), Some(&[2, 5][..]));
    }

    #[test]
    fn inconsistent_edits_are_rejected() {
        let mut state = ManifestState::default();
        state.apply(&ManifestEdit { added: vec![placed(1, 5)], ..ManifestEdit::default() }).expect("fits");
        let deep = PlacedTable { level: 200, ..placed(2, 5) };
        for edit in [
            ManifestEdit { added: vec![placed(1, 5)], ..ManifestEdit::default() },
            ManifestEdit { added: vec![deep], ..ManifestEdit::default() },
            ManifestEdit { removed: vec![2], ..ManifestEdit::default() },
            ManifestEdit { trimmed: vec![(2, vec![])], ..ManifestEdit::default() },
            ManifestEdit { trimmed: vec![(1, vec![9])], ..ManifestEdit::default() },
        ] {
            assert!(state.clone().apply(&edit).is_err(), "{edit:?}");
        }
    }

    #[test]
    fn drop_is_kept_while_older_data_may_exist() {
        let drop = RangeDrop { from: vec![1], to: vec![2], lsn: Lsn(10) };
        let drop = NumberedDrop { number: 4, drop };
        let mut state = ManifestState::default();
        let added = vec![placed(1, 5), placed(3, 5)];
        state
            .apply(&ManifestEdit { added, drops: vec![drop], flushed_to: Some(Lsn(7)), ..ManifestEdit::default() })
            .expect("fits");
        state.prune_drops();
        assert_eq!(state.drops.ranges().len(), 1);
        state.apply(&ManifestEdit { removed: vec![1], ..ManifestEdit::default() }).expect("fits");
        state.prune_drops();
        assert_eq!(state.drops.ranges().len(), 1, "the log may still hold older entries");
        state.apply(&ManifestEdit { flushed_to: Some(Lsn(10)), ..ManifestEdit::default() }).expect("fits");
        state.prune_drops();
        assert!(state.drops.ranges().is_empty(), "table 3 is older, but outside of the range");
    }
}
