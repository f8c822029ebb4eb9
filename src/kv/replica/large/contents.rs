//! What the payload of a version is: the value, the header of its chunks, or a placeholder.
//!
//! Invariant: commands and builds get a value only through [`Contents`], which gives them no bytes of a placeholder.

use annulus_base::types::ValueKind;
use annulus_model::causality::Version;
use annulus_model::collection::large_count;

use crate::replica::Failure;
use crate::replica::large::delta::Delta;

/// What a version has of its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) enum Contents<'a> {
    /// All of it.
    Inline(&'a [u8]),
    /// The header of its chunks, and its length in elements, or in bytes for a string.
    Chunked { header: &'a [u8], len: usize },
    /// Only its length and approximate size: it is a string that a grant has omitted, a value that an outline leaves out, or
    /// lies in the chunks of another replica.
    Omitted { len: usize, bytes: usize },
}

impl<'a> Contents<'a> {
    #[inline]
    pub(in crate::replica) fn of(&Version { kind, payload, .. }: &Version<'a>) -> Contents<'a> {
        if kind == ValueKind::String {
            return Contents::Inline(payload);
        }
        match Delta::parse(kind, payload) {
            Some(Ok(delta)) => Contents::Omitted { len: delta.count, bytes: delta.bytes },
            Some(Err(_)) => Contents::Omitted { len: 0, bytes: 0 },
            None => match large_count(kind, payload) {
                Some(len) => Contents::Chunked { header: payload, len },
                None => Contents::Inline(payload),
            },
        }
    }

    /// The length of a value that is not inline.
    #[inline]
    pub(in crate::replica) fn large_len(self) -> Option<usize> {
        match self {
            Contents::Inline(_) => None,
            Contents::Chunked { len, .. } | Contents::Omitted { len, .. } => Some(len),
        }
    }

    /// The inline value, or the header.
    ///
    /// # Errors
    /// Fails if the value is omitted. The caller should have fetched it.
    pub(in crate::replica) fn stored(self) -> Result<&'a [u8], Failure> {
        match self {
            Contents::Inline(bytes) | Contents::Chunked { header: bytes, .. } => Ok(bytes),
            Contents::Omitted { .. } => Err(Failure::Refused("the value was not fetched from its replica".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Incarnation, NodeNumber, ValueKind};
    use annulus_model::causality::{Actor, Context, Dot, RecordView, Time, Version, overwrite};

    use super::Contents;
    use crate::replica::{put_limited, put_omitting};

    #[test]
    fn omitted_strings_and_outlines_have_no_bytes() {
        let dot = Dot::new(Actor::new(NodeNumber(1), Incarnation(1)), Time(5));
        for kind in [ValueKind::String, ValueKind::Set] {
            let version = Version { dot, kind, payload: &[7; 300], ..Version::default() };
            assert_eq!(Contents::of(&version), Contents::Inline(version.payload));
            let record =
                overwrite(&RecordView::default(), &Context::new(), Time::ZERO, version).expect("room").to_record();
            let mut outline = Vec::new();
            put_limited(&record.view(), 0, &mut outline);
            let mut placeholders = vec![outline];
            if kind == ValueKind::String {
                let mut grant = Vec::new();
                put_omitting(&record.view(), 0, &mut grant);
                placeholders.push(grant);
            }
            for bytes in placeholders {
                let contents =
                    Contents::of(&RecordView::decode(&bytes).expect("a record").greatest().expect("a version"));
                assert!(contents.large_len() == Some(300) && contents.stored().is_err(), "{kind:?}: {contents:?}");
            }
        }
    }
}
