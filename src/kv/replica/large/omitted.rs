//! Records in which a reference stands for a long string: grants of locks, and results that only change its TTL.
//!
//! The reference is a delta of a chunked string without edits, so commands can learn the length, and a replica that lacks the
//! base fetches the whole record as it would a small collection. Its size of zero tells it from a delta of real chunks.

use annulus_base::types::ValueKind;
use annulus_model::causality::{Dot, RecordDraft, RecordView, Version, has_kinds};

use crate::replica::large::delta::{Delta, DeltaBase};
use crate::thresholds::Threshold;

/// A string that a record only refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OmittedString {
    /// A version that has it.
    pub dot: Dot,
    pub len: usize,
}

impl OmittedString {
    #[inline]
    pub(crate) fn of_version(version: &Version<'_>) -> Option<OmittedString> {
        if version.kind != ValueKind::ChunkedString {
            return None;
        }
        match Delta::parse(version.kind, version.payload)?.ok()? {
            Delta { count, bytes: 0, base: DeltaBase::Version(dot), edits: [] } => {
                Some(OmittedString { dot, len: count })
            }
            _ => None,
        }
    }

    /// Those of an encoded record.
    #[inline]
    pub(crate) fn in_record(record: &[u8]) -> Vec<OmittedString> {
        if !has_kinds(record) {
            return Vec::new();
        }
        let record = RecordView::decode(record).unwrap_or_default();
        record.versions().filter_map(|version| OmittedString::of_version(&version)).collect()
    }

    /// The length of those of an encoded record.
    #[inline]
    pub(crate) fn bytes_in(record: &[u8]) -> usize {
        OmittedString::in_record(record).iter().map(|omitted| omitted.len).sum()
    }

    fn encode(self) -> Vec<u8> {
        Delta { count: self.len, bytes: 0, base: DeltaBase::Version(self.dot), edits: &[] }.encode()
    }

    /// Its bytes, if the stored `record` has them.
    pub(crate) fn find_in<'a>(self, record: &RecordView<'a>) -> Option<&'a [u8]> {
        self.value_of(&record.values().find(|version| version.dot == self.dot)?)
    }

    /// Its bytes, given the stored version with its dot.
    pub(super) fn value_of<'a>(self, version: &Version<'a>) -> Option<&'a [u8]> {
        (version.kind == ValueKind::String && version.payload.len() == self.len).then_some(version.payload)
    }
}

/// Appends a stored record without the strings that exceed their share of `max_bytes`.
pub(crate) fn put_omitting(record: &RecordView<'_>, max_bytes: usize, out: &mut Vec<u8>) {
    let is_long = |version: &Version<'_>| {
        let len = version.payload.len();
        version.kind == ValueKind::String
            && len > Threshold::GrantedStringBytes.get()
            && len > max_bytes / record.values().count().max(1)
    };
    let reference = |Version { dot, payload, .. }| (dot, OmittedString { dot, len: payload.len() }.encode());
    let references = Vec::from_iter(record.versions().filter(is_long).map(reference));
    let mut plan = RecordDraft::from_record(record);
    references.iter().for_each(|(dot, reference)| plan.replace_value(*dot, ValueKind::ChunkedString, reference));
    plan.encode(out);
}

/// Returns `record` with `value` in place of the references to `omitted`, or `None` if it has none.
pub(in crate::replica) fn with_value(record: &[u8], omitted: OmittedString, value: &[u8]) -> Option<Vec<u8>> {
    let record = RecordView::decode(record).ok()?;
    let mut references = record.versions().filter(|it| OmittedString::of_version(it) == Some(omitted)).peekable();
    references.peek()?;
    let mut plan = RecordDraft::from_record(&record);
    references.for_each(|version| plan.replace_value(version.dot, ValueKind::String, value));
    Some(plan.to_record().into_bytes())
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Incarnation, NodeNumber};
    use annulus_model::causality::{Actor, Context, Dot, RecordView, Time, Version, overwrite, replace_covered};

    use super::{OmittedString, put_omitting, with_value};

    fn version(time: u64) -> Version<'static> {
        let dot = Dot::new(Actor::new(NodeNumber(1), Incarnation(1)), Time(time));
        Version { dot, payload: &[7; 300], expiry: Some(9), ..Version::default() }
    }

    fn omitting(record: &RecordView<'_>, max_bytes: usize) -> Vec<u8> {
        let mut out = Vec::new();
        put_omitting(record, max_bytes, &mut out);
        out
    }

    #[test]
    fn strings_that_exceed_their_share_are_omitted() {
        let none = RecordView::default();
        let context = Context::new();
        let single = overwrite(&none, &context, Time::ZERO, version(5)).expect("room").to_record();
        let siblings = replace_covered(&single.view(), &context, Time::ZERO, version(6)).expect("room").to_record();
        for (stored, times) in [(single, &[5][..]), (siblings, &[5, 6])] {
            assert_eq!(omitting(&stored.view(), 300 * times.len()), stored.as_bytes());
            let mut record = omitting(&stored.view(), 300 * times.len() - 1);
            let all = Vec::from_iter(times.iter().map(|time| OmittedString { dot: version(*time).dot, len: 300 }));
            assert!(record.len() < 64 * times.len() && OmittedString::in_record(&record) == all);
            for omitted in all {
                let value = omitted.find_in(&stored.view()).expect("the version");
                record = with_value(&record, omitted, value).expect("a reference");
            }
            assert_eq!(record, stored.as_bytes());
        }
    }
}
