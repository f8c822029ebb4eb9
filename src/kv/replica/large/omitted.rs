//! Records in which a reference stands for a long string: grants of locks, and results that only change its TTL.
//!
//! The reference is a delta of a chunked string without edits, so commands can learn the length, and a replica that lacks the
//! base fetches the whole record as it would a small collection. Its size of zero tells it from a delta of real chunks.

use annulus_base::types::ValueKind;
use annulus_model::causality::{Dot, RecordDraft, RecordView, Version, has_kinds};

use crate::replica::large::delta::{Delta, DeltaBase};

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

    /// The first one in an encoded record.
    #[inline]
    pub(crate) fn in_record(record: &[u8]) -> Option<OmittedString> {
        if !has_kinds(record) {
            return None;
        }
        RecordView::decode(record).ok()?.versions().find_map(|version| OmittedString::of_version(&version))
    }

    /// Its bytes, if the stored `record` has them.
    pub(crate) fn find_in<'a>(self, record: &RecordView<'a>) -> Option<&'a [u8]> {
        let version = record.values().find(|version| version.dot == self.dot)?;
        (version.kind == ValueKind::String && version.payload.len() == self.len).then_some(version.payload)
    }
}

/// Appends a stored record. If its only version is a string of more than `max_bytes`, that is omitted.
pub(crate) fn put_omitting(record: &RecordView<'_>, max_bytes: usize, out: &mut Vec<u8>) {
    let is_long = |version: &Version<'_>| version.kind == ValueKind::String && version.payload.len() > max_bytes;
    let mut versions = record.versions();
    let Some(Version { dot, payload, .. }) = versions.next().filter(|only| is_long(only) && versions.next().is_none())
    else {
        return RecordDraft::from_record(record).encode(out);
    };
    let reference = Delta { count: payload.len(), bytes: 0, base: DeltaBase::Version(dot), edits: &[] }.encode();
    let mut plan = RecordDraft::from_record(record);
    plan.replace_value(dot, ValueKind::ChunkedString, &reference);
    plan.encode(out);
}

/// Returns `record` with `value` in place of its omitted string, or `None` if it omits none.
pub(in crate::replica) fn with_value(record: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    let record = RecordView::decode(record).ok()?;
    let version = record.versions().find(|version| OmittedString::of_version(version).is_some())?;
    let mut plan = RecordDraft::from_record(&record);
    plan.replace_value(version.dot, ValueKind::String, value);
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
    fn only_a_long_string_without_siblings_is_omitted() {
        let (none, context) = (RecordView::default(), Context::new());
        let stored = overwrite(&none, &context, Time::ZERO, version(5)).expect("room").to_record();
        assert_eq!(omitting(&stored.view(), 300), stored.as_bytes());
        let short = omitting(&stored.view(), 299);
        let omitted = OmittedString::in_record(&short).expect("a reference");
        assert!(short.len() < 64 && omitted == OmittedString { dot: version(5).dot, len: 300 });
        let value = omitted.find_in(&stored.view()).expect("the version");
        assert_eq!(with_value(&short, value).as_deref(), Some(stored.as_bytes()));
        let siblings = replace_covered(&stored.view(), &context, Time::ZERO, version(6)).expect("room").to_record();
        assert_eq!(omitting(&siblings.view(), 0), siblings.as_bytes());
    }
}
