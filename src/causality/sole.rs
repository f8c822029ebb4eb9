//! The commonest record: one version, and nothing seen but that. It has the short form, and takes no [`Plan`](super::Plan) to be made.
//!
//! Invariant: where [`Sole::after`] gives one, [`overwrite`](super::overwrite) and [`replace_winner`](super::replace_winner) leave the
//! same bytes, whatever the time and the purge floor are.

use crate::causality::format::{self, COMPUTED, EXPIRES, KINDS, SINGLE, SOURCE_BYTES};
use crate::causality::{Change, RecordView, Time, Version};
use crate::codec::put_u64;
use crate::types::Kind;

/// A record with this version, whose dot is all its context.
#[derive(Clone, Copy, Debug)]
pub struct Sole<'a>(pub(super) &'a Version<'a>);

impl<'a> Sole<'a> {
    /// What the write of `version` leaves, by somebody who has seen no more than `old`, if that knows of no other writer or kind.
    #[inline]
    #[must_use]
    pub fn after(old: &RecordView<'_>, version: &'a Version<'a>) -> Option<Sole<'a>> {
        let dot = version.dot;
        let is_sole = !old.is_list()
            && !old.has_horizon()
            && old.entries().all(|entry| entry.actor == dot.actor && entry.time < dot.time)
            && old.greatest().is_none_or(|greatest| greatest.kind == version.kind)
            && dot.time < Time::LIMIT;
        is_sole.then_some(Sole(version))
    }

    /// What putting this in the place of `old` means for counters.
    #[inline]
    #[must_use]
    pub fn change_from(self, old: &RecordView<'_>) -> Change {
        Change { before: old.presence(), after: self.0.presence() }
    }

    /// Bytes that [`Sole::encode`] appends.
    #[inline]
    #[must_use]
    pub fn encoded_len(self) -> usize {
        let version = self.0;
        let expiry = if version.expiry.is_some() { 8 } else { 0 };
        let kind = usize::from(version.kind != Kind::String);
        let source = if version.source.is_some() { SOURCE_BYTES } else { 0 };
        1 + format::ENTRY_BYTES + source + expiry + kind + version.payload.len()
    }

    /// Appends the record's bytes to `out`.
    #[inline]
    pub fn encode(self, out: &mut Vec<u8>) {
        let version = self.0;
        let kinds = if version.kind == Kind::String { 0 } else { KINDS };
        let computed = if version.source.is_some() { COMPUTED } else { 0 };
        out.push(computed | kinds | if version.expiry.is_some() { SINGLE | EXPIRES } else { SINGLE });
        format::put_entry(out, version.dot);
        if let Some(source) = &version.source {
            format::put_source(out, source);
        }
        if let Some(expiry) = version.expiry {
            put_u64(out, expiry);
        }
        if kinds != 0 {
            out.push(version.kind as u8);
        }
        out.extend_from_slice(version.payload);
    }
}

#[cfg(test)]
mod tests {
    use super::Sole;
    use crate::causality::tests::{dot, record, seen};
    use crate::causality::{Presence, Record, RecordView, Time, Version, overwrite, replace_winner};
    use crate::types::Kind;

    /// Values of two kinds that last, expire at 50 ms, or are graves.
    fn versions(actor: u64, time: u64) -> Vec<Version<'static>> {
        let dot = dot(actor, time);
        let value = |kind, expiry| Version { dot, kind, payload: b"\x02\x01v", expiry, source: None };
        let values = [Kind::String, Kind::List].map(|kind| [value(kind, None), value(kind, Some(50))]);
        [values.as_flattened(), &[Version::grave(dot)]].concat()
    }

    fn olds() -> Vec<Record> {
        let (nothing, unseen) = (RecordView::default(), seen(&[]));
        let alone = |version| overwrite(&nothing, &unseen, Time::ZERO, version).expect("room").to_record();
        let both = [(1, 5), (2, 6)];
        let others = [record(&[], &[]), record(&both[..1], &[]), record(&both[1..], &[]), record(&both, &both[..1])];
        let siblings = [record(&both, &both), record(&[(1, 5)], &[(1, 4), (1, 5)]), record(&[(1, 5)], &[(1, 4)])];
        [versions(1, 5), versions(2, 5)].concat().into_iter().map(alone).chain(others).chain(siblings).collect()
    }

    #[test]
    fn it_is_what_both_kinds_of_write_leave() {
        let (mut count, news) = (0, versions(1, 9));
        for (raw, flushed) in olds().iter().flat_map(|old| [0, 7].map(|flushed| (old.view(), Time(flushed)))) {
            let old = raw.after_flush(flushed);
            assert_eq!(old.presence(), Presence::of(old.versions()));
            for (version, sole) in news.iter().filter_map(|new| Some((*new, Sole::after(&old, new)?))) {
                let mut bytes = Vec::new();
                sole.encode(&mut bytes);
                assert_eq!(bytes.len(), sole.encoded_len());
                for (floor, at_ms) in [(0, 0), (0, 99), (8, 0), (8, 99)] {
                    let set = overwrite(&old, &seen(&[]), Time(floor), version);
                    for plan in [set, replace_winner(&old, at_ms, Time(floor), version)].map(Result::unwrap) {
                        assert_eq!(plan.to_record().as_bytes(), bytes, "{old:?} {version:?}");
                        assert_eq!(plan.change_from(&raw), sole.change_from(&raw));
                    }
                }
                count += 1;
            }
        }
        assert_eq!(count, 58, "whatever follows nothing, or a value of its own writer and kind");
    }

    #[test]
    fn a_dot_that_cannot_be_is_left_to_be_refused() {
        let old = record(&[(1, 5)], &[(1, 5)]);
        for time in [5, Time::LIMIT.0] {
            assert!(Sole::after(&old.view(), &versions(1, time)[0]).is_none());
        }
    }
}
