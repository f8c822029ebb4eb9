//! Logs the edits of a standalone node, which has no replicas to catch up, while a follower takes steps.
//!
//! A change that is not logged is harmless: its version has no step, so the follower reads the whole value.

use std::sync::atomic::Ordering;

use annulus_model::causality::{Dot, RecordView, Version};
use annulus_model::collection::{generous_element_bytes, has_chunks};

use crate::replica::LargeStore;
use crate::replica::large::CellAccess;
use crate::replica::large::edit_log::EditStep;
use crate::thresholds::Threshold;

/// Whether a value is too large to be read again for each change.
pub(crate) fn is_followed_by_edits(version: &Version<'_>) -> bool {
    has_chunks(version.kind, version.payload)
        && generous_element_bytes(version.kind, version.payload) > Threshold::WholeCollectionBytes.get()
}

impl LargeStore {
    pub(crate) fn set_followed(&self, is_followed: bool) {
        self.is_followed.store(is_followed, Ordering::Relaxed);
    }

    #[inline]
    pub(in crate::replica) fn logs_local_edits(&self) -> bool {
        self.is_followed.load(Ordering::Relaxed) && !self.is_replicated()
    }

    #[inline]
    pub(in crate::replica) fn logs_local_edits_of(&self, record: &RecordView<'_>) -> bool {
        self.logs_local_edits() && record.greatest().is_some_and(|version| is_followed_by_edits(&version))
    }

    /// Logs that `edits` have turned the version `base` into the one that is now at the locked `cell`.
    pub(super) fn log_local_edits(&self, access: &mut impl CellAccess, cell: &[u8], base: Option<Dot>, edits: &[u8]) {
        if self.logs_local_edits() {
            _ = access.read(cell, &mut |record| self.log_local_version(cell, record.unwrap_or_default(), base, edits));
        }
    }

    /// Like [`LargeStore::log_local_edits`], given the new `record`.
    #[cold]
    pub(in crate::replica) fn log_local_version(&self, cell: &[u8], record: &[u8], base: Option<Dot>, edits: &[u8]) {
        let version = RecordView::decode(record).ok().and_then(|record| record.greatest());
        if let Some((version, base)) = version.filter(is_followed_by_edits).zip(base) {
            self.edit_log.record_local(cell, EditStep { dot: version.dot, base, edits: edits.into() });
        }
    }
}
