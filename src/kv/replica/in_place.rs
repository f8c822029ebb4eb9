//! Updates a large string in the record that a transaction has staged, so that only its first write copies the value.
//!
//! The update runs as any other, but on the record's *header*: the same record with an empty string. It thus gets its
//! dot, counts and events in the usual way. The new header and the changed bytes are then written over the old ones.
//!
//! Invariant: the result is the record that an update of the whole value would have built.

use std::marker::PhantomData;

use annulus_base::codec::put_varint;
use annulus_base::types::{Lsn, ValueKind};
use annulus_model::causality::{RecordDraft, RecordView, Version};
use annulus_storage as storage;
use annulus_storage::{CountDelta, Draft, Read, Update, Verdict};

use crate::replica::cells::{Cells, ReadFn, UpdateFn};
use crate::replica::operation::{Effect, Patch};

/// A string that outgrows its buffer gets this fraction of spare capacity. No limit counts that, so it is not doubled.
const SPARE_FRACTION: usize = 8;

/// The string that a header lacks, and what an update has done with it.
pub(super) struct DetachedString<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) patches: Vec<Patch>,
    pub(super) effect: Effect,
}

impl DetachedString<'_> {
    /// The length after the patches, if the update's result consists of them.
    pub(super) fn patched_len(&self) -> Option<usize> {
        let end = self.patches.iter().map(|patch| patch.offset + patch.bytes.len()).max()?;
        matches!(self.effect, Effect::Write | Effect::Replace).then_some(end.max(self.bytes.len()))
    }
}

/// Stands in for the cells `C`, with the header of one record.
pub(super) struct HeaderCell<C> {
    record: Vec<u8>,
    /// Set once it has been written.
    delta: Option<CountDelta>,
    due_ms: Option<u64>,
    cells: PhantomData<C>,
}

impl<C: Cells> Cells for HeaderCell<C> {
    const IS_OVERLAY: bool = C::IS_OVERLAY;

    fn read(&mut self, _: &[u8], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        visit(Some(&self.record));
        Ok(Read::Done(Lsn(0)))
    }

    fn update(&mut self, key: &[u8], change: UpdateFn<'_>) -> Result<Update, storage::Error> {
        let mut draft = Draft::new(key, false);
        if change(Some(&self.record), &mut draft) != Verdict::Keep {
            self.record = draft.record().to_vec();
            self.delta = Some(draft.note);
            self.due_ms = draft.due_ms();
        }
        Ok(Update::Done(Lsn(0)))
    }
}

/// A change of a staged record.
pub(super) struct Edited {
    pub(super) delta: CountDelta,
    /// The time of the entry that it needs in the expiry index.
    pub(super) due_ms: Option<u64>,
    /// The bytes of the string that were written or moved.
    pub(super) copied_bytes: usize,
}

/// Calls `update` if the record at `buffer[start..]` is a string without siblings, and applies what it writes.
pub(super) fn edit_string<C>(
    buffer: &mut Vec<u8>,
    start: usize,
    update: impl FnOnce(&mut HeaderCell<C>, &mut DetachedString<'_>),
) -> Option<Edited> {
    let (record, version) = only_string(&buffer[start..])?;
    let mut plan = RecordDraft::from_record(&record);
    plan.replace_payload(version.dot, &[]);
    let mut cell = HeaderCell { record: plan.to_record().into_bytes(), delta: None, due_ms: None, cells: PhantomData };
    drop(plan);
    let mut string = DetachedString { bytes: version.payload, patches: Vec::new(), effect: Effect::Keep };
    update(&mut cell, &mut string);
    let delta = cell.delta?;
    let due_ms = cell.due_ms;
    let old_len = string.bytes.len();
    let patched_len = string.patched_len();
    let DetachedString { patches, effect, .. } = string;
    let copied_bytes = match patched_len {
        Some(new_len) => patch_record(buffer, start, cell.record, new_len, &patches),
        None if matches!(effect, Effect::Keep | Effect::Touch) => {
            patch_record(buffer, start, cell.record, old_len, &[])
        }
        None => {
            let is_superseded = |new: RecordView<'_>| new.values().all(|value| value.dot != version.dot);
            assert!(RecordView::decode(&cell.record).is_ok_and(is_superseded), "no version stays without its value");
            *buffer = [&buffer[..start], &cell.record[..]].concat();
            buffer.len()
        }
    };
    Some(Edited { delta, due_ms, copied_bytes })
}

/// Decodes a record whose only version is a string. The record ends with that string.
fn only_string(bytes: &[u8]) -> Option<(RecordView<'_>, Version<'_>)> {
    let record = RecordView::decode(bytes).ok()?;
    let version = record.values().next()?;
    (version.kind == ValueKind::String && record.versions().count() == 1).then_some((record, version))
}

/// Gives the record at `buffer[start..]` a new header, pads its string to `new_len` and applies `patches`. Returns the
/// bytes of the string that were written or moved.
fn patch_record(buffer: &mut Vec<u8>, start: usize, mut header: Vec<u8>, new_len: usize, patches: &[Patch]) -> usize {
    let string_len = |record: &[u8]| only_string(record).expect("an edit keeps one string").1.payload.len();
    let old_len = string_len(&buffer[start..]);
    // The encoding with a list of versions ends with the length, which is one zero byte in the header.
    if RecordView::decode(&header).is_ok_and(|record| record.may_have_siblings()) {
        header.pop();
        put_varint(&mut header, new_len as u64);
    }
    let old_start = buffer.len() - old_len;
    let new_start = start + header.len();
    let end = new_start + new_len;
    if end > buffer.capacity() {
        buffer.reserve_exact(end - buffer.len() + new_len / SPARE_FRACTION);
    }
    buffer.splice(start..old_start, header);
    buffer.resize(end, 0);
    let mut copied_bytes = if new_start == old_start { new_len - old_len } else { new_len };
    for Patch { offset, bytes } in patches {
        buffer[new_start + offset..][..bytes.len()].copy_from_slice(bytes);
        copied_bytes += bytes.len();
    }
    assert_eq!(string_len(&buffer[start..]), new_len, "the header matches the string");
    copied_bytes
}
