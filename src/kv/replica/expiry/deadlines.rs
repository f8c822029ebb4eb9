//! When something in a record expires, and which writes therefore need an entry in the [index](crate::replica::expiry::index).

use annulus_model::causality::{RecordView, Version};
use annulus_storage::Verdict;

use crate::replica::apply::Applied;
use crate::replica::cell_op::CellOp;
use crate::replica::cells::SingleKeyCells;
use crate::replica::expiry::fields::field_expiry;
use crate::replica::expiry::index::NEAR_MS;
use crate::replica::key::decode_key;
use crate::replica::write::WriteContext;
use crate::replica::{Failure, Outcome, Replica};

/// The times at which parts of a record expire. Values that a delete marker hides have none: they go with the marker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Deadlines {
    /// When the key stops showing a value.
    pub(super) key: Option<u64>,
    /// When the first field of that value expires.
    pub(super) field: Option<u64>,
    /// The earliest of these and of the siblings' expiries.
    pub(super) first: Option<u64>,
}

impl Deadlines {
    pub(super) fn of<'a>(versions: impl Iterator<Item = Version<'a>> + Clone) -> Deadlines {
        let is_value = |version: &Version<'_>| !version.is_delete_marker();
        let Some(greatest) = versions.clone().max_by_key(Version::order).filter(is_value) else {
            return Deadlines::default();
        };
        let field = field_expiry(&greatest);
        let first = versions.filter(is_value).filter_map(|version| version.expiry).chain(field).min();
        Deadlines { key: greatest.expiry, field, first }
    }

    /// When the timer, which has checked the record at `until_ms`, has to check it again.
    pub(super) fn next_check(self, until_ms: u64) -> Option<u64> {
        if self.key.is_some_and(|at_ms| at_ms <= until_ms) {
            return None;
        }
        self.field.map(|at_ms| next_visit(at_ms, until_ms)).into_iter().chain(self.key).min()
    }
}

/// Returns `at_ms` if it is after `until_ms`, else the next whole second, so that the repeated visits of a key share an entry.
pub(super) fn next_visit(at_ms: u64, until_ms: u64) -> u64 {
    if at_ms > until_ms { at_ms } else { (until_ms + 1).next_multiple_of(1000) }
}

/// Rounds a deadline down by at most an eighth of the TTL, so that a key whose TTL is set again and again reuses its entry.
/// The steps are shifted by the key's hash, or many keys would be due at once.
fn round_down(cell: &[u8], at_ms: u64, now_ms: u64) -> u64 {
    let step_ms = 1_u64 << (at_ms.saturating_sub(now_ms) / 8).max(1).ilog2();
    let shift_ms = decode_key(cell).map_or(0, |cell| u64::from(cell.hash));
    at_ms.saturating_sub(at_ms.wrapping_add(shift_ms) % step_ms)
}

impl WriteContext<'_> {
    /// Handles a write that leaves `versions` at the engine key `cell`. Returns the time of the index entry that it needs.
    #[inline(never)]
    pub(in crate::replica) fn reschedule(&self, cell: &[u8], versions: &[Version<'_>]) -> Option<u64> {
        let before = Deadlines::of(self.raw.after_flush(self.flushed).versions());
        let after = Deadlines::of(versions.iter().copied());
        if before == after || self.is_overlay {
            return None;
        }
        let now_ms = self.replica.clock.expiry_time(self.now).own_ms();
        if let Some(at_ms) = before.key
            && before.key != after.key
        {
            self.replace_expiring(cell, at_ms, now_ms);
        }
        let first_ms = after.first?;
        // The timer has yet to reach the key's entry, and then moves it.
        let is_extended =
            before.first.is_some_and(|at_ms| (self.replica.engine.due_sealed_ms()..=first_ms).contains(&at_ms));
        // A key that has no entry yet would have to wait for the indexer.
        let is_urgent = !self.replica.expiry.index.is_complete() && first_ms < now_ms.saturating_add(NEAR_MS);
        if is_extended && !is_urgent {
            return None;
        }
        let is_new_key = self.raw.entries().len() == 0;
        Some(if is_new_key { first_ms } else { round_down(cell, first_ms, now_ms) })
    }
}

impl Replica {
    /// Like [`Replica::read_deadlines`], and keeps the key marked only if it still has the value whose expiry was reported.
    pub(super) fn confirm_mark(&self, cell: &[u8]) -> Result<Deadlines, Failure> {
        self.read_deadlines(cell, |ctx, _| {
            ctx.mark_if_expired(cell, 0);
            Ok(())
        })
    }

    /// Returns the deadlines of the record at the engine key `cell`, and calls `visit` under its lock. May block on disk.
    pub(super) fn read_deadlines(
        &self,
        cell: &[u8],
        mut visit: impl FnMut(&WriteContext<'_>, &RecordView<'_>) -> Result<(), Failure>,
    ) -> Result<Deadlines, Failure> {
        let mut deadlines = Deadlines::default();
        let mut fetched = Vec::new();
        loop {
            let mut cells = SingleKeyCells { engine: &self.engine, fetched: &fetched };
            let applied = CellOp::new(self, &mut cells, cell, self.clock.now()).update(|ctx, record, _| {
                deadlines = Deadlines::of(record.versions());
                visit(ctx, record).map(|()| (Outcome::Absent, Verdict::Keep))
            })?;
            match applied {
                Applied::Done { .. } => return Ok(deadlines),
                Applied::Cold => fetched = self.fetch(vec![cell.to_vec()])?,
                Applied::Failed { failure, .. } => return Err(failure),
                Applied::Busy => return Err(Failure::Busy { waited_ms: 0 }),
            }
        }
    }
}
