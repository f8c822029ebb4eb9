//! Lists, sets, hashes, sorted sets and streams, encoded as the value of one cell.
//!
//! Each type has a module with its encoding, a view that reads it in place, and its operations. An encoding starts with
//! a varint that is twice the element count. An odd number marks another representation.
//!
//! A collection that is too large for one cell stores its elements in chunks (`chunks.rs`). `collection/list/large/mod.rs` implements
//! large lists, `map/large/mod.rs` large sets and hashes, `collection/sorted/large.rs` large sorted sets and `collection/stream/large.rs` large
//! streams. A collection that fits into one cell is *inline*.
//!
//! Invariant: untrusted bytes never cause a panic, and nothing is allocated for a length that was merely announced.
//! Invariant: siblings are never merged. As with strings, the greatest version alone is the key's value. *Breaks
//! otherwise:* members removed by a DEL or RENAME come back through a concurrent SADD that was computed from the old
//! set.
//!
//! These are pure values: the module has no keys, versions, locks or replies.

mod bits;
pub mod chunks;
mod digest;
pub mod edits;
mod element_set;
mod external;
mod field_ttl;
mod hash;
mod large;
pub mod list;
mod map;
pub mod members;
mod sample;
mod scan;
mod set;
pub mod sorted;
pub mod stream;
pub mod string;

pub use bits::BitOperator;
pub use digest::ElementDigest;
pub use element_set::ElementSet;
pub use external::{EXTERNAL_CHUNK_BYTES, ExternalValue};
pub use field_ttl::{first_expiry, has_field_expired, has_field_ttls, key_expiry, update_ttl_header, without_expired};
pub use hash::{Hash, HashCodec};
pub use large::{
    chunk_set_id, element_bytes, generous_element_bytes, has_chunks, has_external_values, is_smaller, large_bytes,
    large_count, longest_element, set_chunk_set_id,
};
pub use map::large::LargeMap;
pub use map::large::bucket_bytes;
pub use map::{Element, ElementCodec, MapView};

pub use sample::Sampler;
pub use scan::ScanPage;
pub use set::{Set, SetCodec, difference, intersection, union};

use annulus_base::codec::DecodeError;

/// The prefix that marks a value as a delta from another replica. It takes the place of the element count, and is
/// larger than any real count.
pub const DELTA_PREFIX: [u8; 10] = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1];

/// The error for bytes that are not a valid collection of the expected type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stored value cannot be read")]
pub struct Unreadable;

impl From<DecodeError> for Unreadable {
    fn from(_: DecodeError) -> Self {
        Unreadable
    }
}
