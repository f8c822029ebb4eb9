//! The encoding of inline hashes: fields with values, in insertion order.
//!
//! ```text
//! varint, twice the count of fields
//! then each   varint, twice the length of the field | field | varint, the length of the value | value
//! ```
//!
//! For a field with a TTL, the first number is odd and the name is followed by the expiry as a varint. `field_ttl.rs`
//! describes the header that such a hash has after its count.
//!
//! For an [external value](ExternalValue), the length is increased by 2^30, and its number as a varint takes the place of the value.

use std::num::NonZeroU32;

use annulus_base::codec::{Reader, put_bytes, put_varint};

use crate::collection::external::MAX_EXTERNAL_VALUES;
use crate::collection::string::MAX_STRING_BYTES;
use crate::collection::{Element, ElementCodec, ExternalValue, MapView, Unreadable};

/// Greater than any length of a value.
const EXTERNAL: u64 = 1 << 30;

/// A hash, read in place.
pub type Hash<'a> = MapView<'a, HashCodec>;

/// The element encoding of hashes.
#[derive(Clone, Copy, Debug)]
pub enum HashCodec {}

impl ElementCodec for HashCodec {
    const MAY_EXPIRE: bool = true;

    #[inline(always)]
    fn read<'a>(reader: &mut Reader<'a>) -> Result<Element<'a>, Unreadable> {
        let number = reader.varint()?;
        let name = reader.bytes(usize::try_from(number / 2).map_err(|_| Unreadable)?)?;
        let expiry = if number % 2 == 1 { Some(reader.varint()?) } else { None };
        let len = reader.varint()?;
        if len >= EXTERNAL {
            return Ok(Element { name, value: &[], expiry, external: Some(read_external(len, reader)?) });
        }
        Ok(Element { name, value: reader.bytes(len as usize)?, expiry, external: None })
    }

    #[inline]
    fn put(out: &mut Vec<u8>, Element { name, value, expiry, external }: Element<'_>) {
        put_varint(out, 2 * name.len() as u64 + u64::from(expiry.is_some()));
        out.extend_from_slice(name);
        if let Some(expiry) = expiry {
            put_varint(out, expiry);
        }
        match external {
            None => put_bytes(out, value),
            Some(ExternalValue { number, len }) => {
                put_varint(out, EXTERNAL + u64::from(len.get()));
                put_varint(out, u64::from(number));
            }
        }
    }
}

#[cold]
fn read_external(len: u64, reader: &mut Reader<'_>) -> Result<ExternalValue, Unreadable> {
    let len =
        u32::try_from(len - EXTERNAL).ok().filter(|len| *len as usize <= MAX_STRING_BYTES).and_then(NonZeroU32::new);
    let number = u32::try_from(reader.varint()?).ok().filter(|number| *number < MAX_EXTERNAL_VALUES);
    Ok(ExternalValue { number: number.ok_or(Unreadable)?, len: len.ok_or(Unreadable)? })
}

#[cfg(test)]
mod tests {
    use super::Hash;
    use crate::collection::Element;

    #[test]
    fn hash_encoding_is_stable() {
        let long = [b'v'; 130];
        let fields = [
            Element { name: b"name", value: b"Ada", expiry: None, external: None },
            Element { name: b"", value: b"", expiry: None, external: None },
            Element { name: &[b'f'; 70], value: &long, expiry: None, external: None },
        ];
        let mut bytes = Vec::new();
        Hash::put_all(&mut bytes, &fields);
        assert_eq!(bytes[..14], *b"\x06\x08name\x03Ada\x00\x00\x8c\x01");
        assert_eq!(bytes[14..84], [b'f'; 70]);
        assert_eq!(bytes[84..], [&b"\x82\x01"[..], &long].concat());
        assert_eq!(Hash::decode_or_empty(Some(&bytes)).and_then(|hash| hash.elements().collect()), Ok(fields.to_vec()));
    }
}
