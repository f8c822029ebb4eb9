//! The strings that grants have omitted. An overlay gets one only when an operation needs it.
//!
//! Invariant: a committed record omits its string only if that has no sibling, and all lock holders have granted its version.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::{NodeNumber, ValueKind};
use annulus_model::causality::RecordView;

use crate::replica::large::omitted::{OmittedString, with_value};
use crate::replica::overlay::Overlay;
use crate::replica::{Action, MAX_TXN_BYTES, Reach, Replica};
use crate::thresholds::Threshold;

/// Strings to fetch, with their engine keys, by the replica to ask. `None` is the local one.
#[derive(Default)]
pub(crate) struct ValueFetches {
    pub by_source: BTreeMap<Option<NodeNumber>, Vec<(Vec<u8>, OmittedString)>>,
    /// The sum of their lengths.
    pub bytes: usize,
}

impl Action {
    /// Whether it may depend on the bytes of a string, or keep that as a sibling.
    pub(super) fn needs_string(&self) -> bool {
        match self {
            Action::Stat | Action::Fingerprint | Action::Write { .. } | Action::Store { .. } | Action::Delete => false,
            // It reads only its sources, and has their strings supplied.
            Action::Build(..) => false,
            Action::Change(_, params) | Action::Examine(_, params) => {
                params.reach != Reach::Nothing && params.kind.is_none_or(|kind| kind == ValueKind::String)
            }
            Action::Read
            | Action::ReadAny
            | Action::Versions
            | Action::ReplaceCovered { .. }
            | Action::RemoveCovered { .. } => true,
        }
    }
}

fn has_one_version(record: &[u8]) -> bool {
    RecordView::decode(record).is_ok_and(|record| record.versions().count() == 1)
}

impl Overlay {
    /// The attempt's record of `cell`, if its grant has omitted strings that are still missing.
    fn partial_record(&self, cell: &[u8]) -> Option<&[u8]> {
        self.keys.get(cell).filter(|key| !key.omitted.is_empty())?;
        self.visible(cell)
    }

    /// Whether `action` decides which siblings of `cell` stay while some are references, which it would take for chunked strings.
    pub(super) fn would_keep_omitted_sibling(&self, cell: &[u8], action: &Action) -> bool {
        self.omitted_keys > 0
            && matches!(action, Action::Change(..))
            && self.partial_record(cell).is_some_and(|record| !has_one_version(record))
    }

    /// Puts an omitted string of `cell` into all its records.
    pub(crate) fn add_value(&mut self, cell: &[u8], omitted: OmittedString, value: &[u8]) {
        let Some(row) = self.keys.row_mut(cell) else { return };
        let Some(key) = &mut row.key else { return };
        let Some(index) = key.omitted.iter().position(|(missing, _)| *missing == omitted) else { return };
        key.omitted.remove(index);
        self.omitted_keys -= usize::from(key.omitted.is_empty());
        if let Some(record) = with_value(&key.record, omitted, value) {
            self.batch.bytes = self.batch.bytes + record.len() - key.record.len();
            key.record = record.into();
        }
        if let Some(written) = row.written()
            && let Some(record) = with_value(written, omitted, value)
        {
            self.batch.bytes = self.batch.bytes + record.len() - written.len();
            row.changed = Some(record);
        }
        if let Some(record) = self.speculative.cells.get(cell).and_then(|guess| with_value(guess, omitted, value)) {
            self.speculative.put(cell.to_vec(), record);
        }
        if let Some(record) = self.staged(cell).and_then(|staged| with_value(staged, omitted, value)) {
            self.stage(cell, record);
        }
    }

    /// Bytes of omitted strings that replicas have to store again for the attempt's writes.
    pub(crate) fn rewritten_bytes(&self) -> usize {
        if self.omitted_keys == 0 {
            return 0;
        }
        self.attempt.written().filter_map(|cell| self.partial_record(cell)).map(OmittedString::bytes_in).sum()
    }

    /// Requests the omitted strings that the attempt's keys cannot be committed without. Returns whether there are any.
    pub(super) fn request_values_to_commit(&mut self) -> bool {
        if self.omitted_keys == 0 {
            return false;
        }
        // A key that was only read is written too if its lock holders are not in sync, or if it has just expired.
        let is_needed = |cell: &&[u8]| {
            let Some(record) = self.partial_record(cell) else { return false };
            let may_omit = self.keys.get(cell).is_some_and(|key| key.is_in_sync) && has_one_version(record);
            !may_omit && !OmittedString::in_record(record).is_empty()
        };
        let needed: Vec<Vec<u8>> = self.attempt.cells().filter(is_needed).map(<[u8]>::to_vec).collect();
        self.attempt.missing_values.extend(needed);
        !self.attempt.missing_values.is_empty()
    }

    /// Plans the fetch of the strings of the `missing` keys, and of up to `read_ahead` others.
    pub(crate) fn plan_value_fetches<'a>(
        &self,
        missing: impl Iterator<Item = &'a [u8]>,
        read_ahead: usize,
    ) -> ValueFetches {
        let omitted_at = |cell: &[u8]| self.keys.get(cell).map_or(&[][..], |key| &key.omitted);
        let mut wanted = BTreeSet::new();
        let mut bytes = 0;
        let mut want = |cell: &[u8], room: usize| {
            let len: usize = omitted_at(cell).iter().map(|(omitted, _)| omitted.len).sum();
            let is_new = bytes + len <= room && wanted.insert(cell.to_vec());
            bytes += if is_new { len } else { 0 };
            is_new
        };
        missing.for_each(|cell| _ = want(cell, usize::MAX));
        if read_ahead > 0 {
            let others =
                self.keys.rows.iter().filter(|row| row.key.as_ref().is_some_and(|key| !key.omitted.is_empty()));
            let mut others = Vec::from_iter(others.map(|row| &row.cell));
            others.sort_unstable();
            let room = (MAX_TXN_BYTES / 2).saturating_sub(self.value_bytes);
            others.into_iter().filter(|cell| want(cell, room)).take(read_ahead).for_each(drop);
        }
        let mut fetches = ValueFetches { by_source: BTreeMap::new(), bytes };
        for cell in wanted {
            for (omitted, source) in omitted_at(&cell) {
                fetches.by_source.entry(*source).or_default().push((cell.clone(), *omitted));
            }
        }
        fetches
    }
}

impl Replica {
    /// Makes sure that the attempt's record of `cell` omits no string. If one has to be fetched, the attempt goes on with an
    /// empty one, to find what else it lacks.
    #[inline]
    pub(super) fn supply_value(&self, overlay: &mut Overlay, cell: &[u8]) {
        if overlay.omitted_keys > 0
            && let Some(all) = overlay.partial_record(cell).map(OmittedString::in_record)
        {
            all.into_iter().for_each(|omitted| self.supply_omitted(overlay, cell, omitted));
        }
    }

    #[cold]
    fn supply_omitted(&self, overlay: &mut Overlay, cell: &[u8], omitted: OmittedString) {
        let is_local = overlay.keys.get(cell).is_some_and(|key| key.omitted.contains(&(omitted, None)));
        if is_local && overlay.value_bytes + omitted.len <= Threshold::ShortTxnBytes.get() {
            let mut value = None;
            // A fetch reports an unreadable record.
            drop(self.read_record(cell, &[], &mut |record| value = omitted.find_in(record).map(<[u8]>::to_vec)));
            if let Some(value) = value {
                overlay.value_bytes += value.len();
                return overlay.add_value(cell, omitted, &value);
            }
        }
        if let Some(guess) = overlay.record(cell).and_then(|record| with_value(&record, omitted, &[])) {
            overlay.stage(cell, guess);
            overlay.attempt.missing_values.insert(cell.to_vec());
        }
    }
}
