//! Long byte strings in cold messages, which are encoded with postcard.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes that are copied as a whole, where serde would encode them one by one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Blob(pub(crate) Arc<[u8]>);

impl From<&[u8]> for Blob {
    fn from(bytes: &[u8]) -> Blob {
        Blob(bytes.into())
    }
}

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        put_slice(&self.0, serializer)
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Blob, D::Error> {
        <&[u8]>::deserialize(deserializer).map(Blob::from)
    }
}

/// Encodes a borrowed field like a [`Blob`].
pub(crate) fn put_slice<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// Appends the encoding of `value`. `postcard::to_extend` would copy byte by byte unless it is optimised.
pub(crate) fn append(out: &mut Vec<u8>, value: &impl Serialize) {
    *out = postcard::serialize_with_flavor(value, std::mem::take(out)).expect("encoding into memory cannot fail");
}

/// Returns `out` with the encoding of `value`. It measures that first, so that a long one is not moved as it grows.
pub(crate) fn encode_after(mut out: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    out.reserve_exact(postcard::serialized_size(value).unwrap_or_default());
    append(&mut out, value);
    out
}
