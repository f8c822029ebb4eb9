//! The strings that grants have omitted. An overlay gets one only when an operation needs it.
//!
//! Invariant: a committed record omits its string only if all lock holders have granted the version that has it.

use std::collections::BTreeMap;

use annulus_base::types::{NodeNumber, ValueKind};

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

impl Overlay {
    /// The string that the attempt's record of `cell` omits.
    fn omitted_at(&self, cell: &[u8]) -> Option<OmittedString> {
        self.keys.get(cell)?.omitted?;
        let staged = [&self.attempt.layer, &self.speculative].into_iter().find_map(|layer| layer.cells.get(cell));
        OmittedString::in_record(staged.map(Vec::as_slice).or_else(|| self.finished_record(cell))?)
    }

    /// Puts the omitted string of `cell` into all its records.
    pub(crate) fn add_value(&mut self, cell: &[u8], value: &[u8]) {
        let Some(key) = self.keys.get_mut(cell).filter(|key| key.omitted.is_some()) else { return };
        key.omitted = None;
        self.omitted_keys -= 1;
        if let Some(record) = with_value(&key.record, value) {
            self.batch.bytes = self.batch.bytes + record.len() - key.record.len();
            key.record = record.into();
        }
        if let Some(changed) = self.changed.get_mut(cell)
            && let Some(record) = with_value(changed, value)
        {
            self.batch.bytes = self.batch.bytes + record.len() - changed.len();
            *changed = record;
        }
        for layer in [&mut self.speculative, &mut self.attempt.layer] {
            if let Some(record) = layer.cells.get(cell).and_then(|staged| with_value(staged, value)) {
                layer.put(cell.to_vec(), record);
            }
        }
    }

    /// Bytes of omitted strings that replicas have to store again for the attempt's writes.
    pub(crate) fn rewritten_bytes(&self) -> usize {
        if self.omitted_keys == 0 {
            return 0;
        }
        self.attempt.written().filter_map(|cell| self.omitted_at(cell)).map(|omitted| omitted.len).sum()
    }

    /// Requests the omitted strings that the attempt's keys cannot be committed without. Returns whether there are any.
    pub(super) fn request_values_to_commit(&mut self) -> bool {
        if self.omitted_keys == 0 {
            return false;
        }
        // A key whose lock holders are not in sync is written even if it was only read.
        let is_needed = |cell: &&Vec<u8>| {
            let is_in_sync = self.keys.get(&cell[..]).is_some_and(|key| key.is_in_sync);
            let may_omit = is_in_sync && (self.may_commit_omitted || !self.attempt.written.contains_key(*cell));
            !may_omit && self.omitted_at(cell).is_some()
        };
        let needed: Vec<Vec<u8>> = self.attempt.cells.keys().filter(is_needed).cloned().collect();
        self.attempt.missing_values.extend(needed);
        !self.attempt.missing_values.is_empty()
    }

    /// Plans the fetch of the `missing` strings, and of up to `read_ahead` others.
    pub(crate) fn plan_value_fetches<'a>(
        &self,
        missing: impl Iterator<Item = &'a [u8]>,
        read_ahead: usize,
    ) -> ValueFetches {
        let mut wanted = BTreeMap::new();
        let mut bytes = 0;
        let mut want = |cell: &[u8], room: usize| {
            let Some((source, omitted)) = self.keys.get(cell).and_then(|key| Some((key.source, key.omitted?))) else {
                return false;
            };
            let is_new = bytes + omitted.len <= room && wanted.insert(cell.to_vec(), (source, omitted)).is_none();
            bytes += if is_new { omitted.len } else { 0 };
            is_new
        };
        missing.for_each(|cell| _ = want(cell, usize::MAX));
        if read_ahead > 0 {
            // The order of a hash table would make simulations differ between runs.
            let mut others = Vec::from_iter(self.keys.iter().filter_map(|(cell, key)| key.omitted.and(Some(cell))));
            others.sort_unstable();
            let room = (MAX_TXN_BYTES / 2).saturating_sub(self.value_bytes);
            others.into_iter().filter(|cell| want(cell, room)).take(read_ahead).for_each(drop);
        }
        let mut fetches = ValueFetches { by_source: BTreeMap::new(), bytes };
        for (cell, (source, omitted)) in wanted {
            fetches.by_source.entry(source).or_default().push((cell, omitted));
        }
        fetches
    }
}

impl Replica {
    /// Makes sure that the attempt's record of `cell` omits no string. If that has to be fetched, the attempt goes on with an
    /// empty one, to find what else it lacks.
    #[inline]
    pub(super) fn supply_value(&self, overlay: &mut Overlay, cell: &[u8]) {
        if overlay.omitted_keys > 0
            && let Some(omitted) = overlay.omitted_at(cell)
        {
            self.supply_omitted(overlay, cell, omitted);
        }
    }

    #[cold]
    fn supply_omitted(&self, overlay: &mut Overlay, cell: &[u8], omitted: OmittedString) {
        let is_local = overlay.keys.get(cell).is_some_and(|key| key.source.is_none());
        if is_local && overlay.value_bytes + omitted.len <= Threshold::ShortTxnBytes.get() {
            let mut value = None;
            // A fetch reports an unreadable record.
            drop(self.read_record(cell, &[], &mut |record| value = omitted.find_in(record).map(<[u8]>::to_vec)));
            if let Some(value) = value {
                overlay.value_bytes += value.len();
                return overlay.add_value(cell, &value);
            }
        }
        if let Some(guess) = overlay.record(cell).and_then(|record| with_value(&record, &[])) {
            overlay.attempt.layer.put(cell.to_vec(), guess);
            overlay.attempt.missing_values.insert(cell.to_vec());
        }
    }
}
