//! Long byte strings in cold messages, which are encoded with postcard.

use std::sync::Arc;

use postcard::ser_flavors::{Flavor, Size};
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

/// `postcard::to_extend` copies byte by byte unless it is optimised. With a long value, the node then seems to hang.
struct Appender<'a>(&'a mut Vec<u8>);

impl Flavor for Appender<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Appends the encoding of `value`.
pub(crate) fn append(out: &mut Vec<u8>, value: &impl Serialize) {
    postcard::serialize_with_flavor(value, Appender(out)).expect("encoding into memory cannot fail");
}

/// Returns `out` with the encoding of `value`. It measures that first, so that a long one is not moved as it grows.
pub(crate) fn encode_after(mut out: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    out.reserve_exact(postcard::serialize_with_flavor(value, Size::default()).unwrap_or_default());
    append(&mut out, value);
    out
}
