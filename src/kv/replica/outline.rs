//! Outlines: records without their large values. Each is replaced by the header with which a chunked value of its size is
//! replicated (`large/delta.rs`), so the outline has the digest of the record, and shows its type, size and expiry.
//!
//! Invariant: only operations that [need no value](crate::replica::Action::needs_value) run on an outline.

use annulus_base::types::ValueKind;
use annulus_model::causality::{RecordDraft, RecordView, Version};
use annulus_model::collection::has_field_ttls;

use crate::replica::large::contents::Contents;
use crate::replica::large::delta::{Delta, DeltaBase};
use crate::replica::put_record;

/// Like [`put_record`], but leaves out the values above `max_value_bytes`. Returns their size; unless that is zero, the
/// result is an outline.
pub(crate) fn put_limited(record: &RecordView<'_>, max_value_bytes: usize, out: &mut Vec<u8>) -> usize {
    let is_left_out = |version: &Version<'_>| {
        // The TTLs of a hash's fields determine its size, and its own TTL is stored with them.
        let has_ttls = || version.kind == ValueKind::Hash && has_field_ttls(version.payload);
        matches!(Contents::of(version), Contents::Inline(value) if value.len() > max_value_bytes) && !has_ttls()
    };
    if !record.versions().any(|version| is_left_out(&version)) {
        put_record(record, out);
        return 0;
    }
    let left_out = Vec::from_iter(record.versions().filter(is_left_out).map(|version| (version, header_of(&version))));
    let mut outline = RecordDraft::from_record(record);
    for (version, header) in &left_out {
        let kind = if version.kind == ValueKind::String { ValueKind::ChunkedString } else { version.kind };
        outline.replace_version(Version { kind, payload: header, ..*version });
    }
    put_record(&outline.to_record().view(), out);
    left_out.iter().map(|(version, _)| version.payload.len()).sum()
}

fn header_of(version: &Version<'_>) -> Vec<u8> {
    let bytes = version.payload.len();
    Delta { count: bytes, bytes, base: DeltaBase::Version(version.dot), edits: &[] }.encode()
}
