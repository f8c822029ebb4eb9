//! Lists, sets, hashes, sorted sets and streams as values of one cell: their bytes, and what siblings make together. Pure values.
//!
//! Each kind has a file with its format, a view that reads it in place, and what commands do with it. A format begins with one
//! number, twice the count of elements; an odd one says that it is something else.
//!
//! A collection that is too long for one cell keeps its elements in `chunks`: `long` has lists, `spread` sets and hashes,
//! `sorted/ranked.rs` sorted sets, `stream/long.rs` streams.
//!
//! Invariant: bytes that come from outside never panic, and nothing is allocated for a length that was only announced.
//! Left out: keys, versions, locks, replies.

mod buckets;
pub mod chunks;
pub mod edits;
mod fleeting;
mod gathered;
mod hash;
mod large;
pub mod list;
pub mod long;
mod named;
mod page;
mod sample;
mod set;
pub mod sorted;
mod spread;
pub mod stream;
mod wanted;

pub use fleeting::{first_expiry, is_fleeting, key_expiry, living, seal};
pub use hash::{Fields, Hash};
pub use large::{edition, element_bytes, has_chunks, hidden_chunks, large_bytes, large_count, longest, takes_less};
pub use named::{Element, Elements, Form, Named};
pub use page::Page;
pub use sample::Draws;
pub use set::{Members, Set, difference, intersection, union};
pub use spread::Spread;
pub use wanted::Wanted;

use crate::codec::DecodeError;
use crate::types::Kind;

/// What stands in front of a value that another replica tells of instead of a count of elements: more than there can be.
pub const TOLD: [u8; 10] = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];

/// Bytes that are no collection of the kind that they should be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stored value cannot be read")]
pub struct Unreadable;

impl From<DecodeError> for Unreadable {
    fn from(_: DecodeError) -> Self {
        Unreadable
    }
}

/// What `values` of one kind, the latest last, make together: all that anybody has added is in it.
#[must_use]
pub fn unite(kind: Kind, values: &[&[u8]]) -> Vec<u8> {
    match kind {
        Kind::List => list::unite(values),
        Kind::Stream => stream::unite(values),
        Kind::Set => Set::unite(values),
        Kind::Hash => Hash::unite(values),
        Kind::SortedSet => sorted::unite(values),
        _ => values.last().map(|latest| latest.to_vec()).unwrap_or_default(),
    }
}
