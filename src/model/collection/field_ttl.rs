//! Hashes with per-field TTLs.
//!
//! Such a hash starts with an odd number, followed by two 8-byte times, where 0 means never: the key's expiry and the
//! earliest field expiry. A field's own expiry precedes its value. All are in node time.
//!
//! The version that stores the hash expires when nothing is left of it: with the key, or with the last field if all
//! fields expire. The normal expiry of versions therefore covers this case too. The key's own expiry is read from the
//! value.
//!
//! Invariant: readers never see an expired field, because [`without_expired`] removes it first.

use annulus_base::codec::Reader;

use crate::collection::map::large::LARGE_TAG;
use crate::collection::{DELTA_PREFIX, Hash, HashCodec, LargeMap};

/// The size of the two times.
pub(super) const TTL_HEADER_BYTES: usize = 16;

/// Returns the offset of the two times, the key's expiry and the earliest field expiry, or `None` if no field has a
/// TTL.
fn ttl_header(value: &[u8]) -> Option<(usize, u64, u64)> {
    if value.starts_with(&DELTA_PREFIX) {
        return None;
    }
    let mut reader = Reader::new(value);
    let has_field_ttls = reader.varint().is_ok_and(|number| number % 2 == 1 && number > 1);
    let start = reader.offset();
    if has_field_ttls { Some((start, reader.u64().ok()?, reader.u64().ok()?)) } else { None }
}

/// Returns whether any field of the hash `value` has a TTL.
#[inline]
#[must_use]
pub fn has_field_ttls(value: &[u8]) -> bool {
    ttl_header(value).is_some()
}

/// Returns a lower bound on the field expiries of the hash `value`, or `None` if no field has a TTL.
#[must_use]
pub fn first_expiry(value: &[u8]) -> Option<u64> {
    match value.first() {
        Some(&LARGE_TAG) => LargeMap::<HashCodec>::read(value, 0).ok()?.earliest_expiry(),
        _ => ttl_header(value).map(|(.., first)| first),
    }
}

/// Returns the key's own expiry, given the hash `value` and the `expiry` of its version.
#[must_use]
pub fn key_expiry(value: &[u8], expiry: Option<u64>) -> Option<u64> {
    ttl_header(value).map_or(expiry, |(_, own, _)| Some(own).filter(|own| *own > 0))
}

/// Returns the hash `value` without the fields that have expired by `now_ms`. Returns `None` if none has expired or the
/// hash cannot be decoded.
#[must_use]
pub fn without_expired(value: &[u8], now_ms: u64) -> Option<Vec<u8>> {
    let (_, key_expiry, first) = ttl_header(value)?;
    if first > now_ms {
        return None;
    }
    let mut fields =
        Hash::decode_or_empty(Some(value)).and_then(|hash| hash.elements().collect::<Result<Vec<_>, _>>()).ok()?;
    fields.retain(|field| field.expiry.is_none_or(|expiry| expiry > now_ms));
    let mut remaining = Vec::with_capacity(value.len());
    Hash::put_all(&mut remaining, &fields);
    update_ttl_header(&mut remaining, Some(key_expiry).filter(|expiry| *expiry > 0));
    Some(remaining)
}

/// Returns whether a field of the inline hash `value` whose name `is_read` expires after `since_ms`, and by `now_ms`.
#[must_use]
pub fn has_field_expired(value: &[u8], since_ms: u64, now_ms: u64, is_read: &dyn Fn(&[u8]) -> bool) -> bool {
    if ttl_header(value).is_none_or(|(.., first)| first > now_ms) {
        return false;
    }
    let Ok(hash) = Hash::decode_or_empty(Some(value)) else { return false };
    let mut fields = hash.elements().map_while(Result::ok);
    fields.any(|field| field.expiry.is_some_and(|expiry| since_ms < expiry && expiry <= now_ms) && is_read(field.name))
}

/// Stores the key's `expiry` in the hash `value`, and returns the time at which nothing of the hash is left.
pub fn update_ttl_header(value: &mut Vec<u8>, expiry: Option<u64>) -> Option<u64> {
    let Some((start, ..)) = ttl_header(value) else { return expiry };
    let Ok(fields) = Hash::decode_or_empty(Some(value)).and_then(|hash| hash.elements().collect::<Result<Vec<_>, _>>())
    else {
        return expiry;
    };
    let Some(first) = fields.iter().filter_map(|field| field.expiry).min() else {
        // The last field with a TTL was removed or made persistent.
        let mut plain = Vec::with_capacity(value.len());
        Hash::put_all(&mut plain, &fields);
        *value = plain;
        return expiry;
    };
    let last = fields.iter().map(|field| field.expiry.unwrap_or(u64::MAX)).max().filter(|last| *last < u64::MAX);
    let times = [expiry.unwrap_or(0).to_le_bytes(), first.to_le_bytes()].concat();
    if let Some(header) = value.get_mut(start..start + TTL_HEADER_BYTES) {
        header.copy_from_slice(&times);
    }
    [expiry, last].into_iter().flatten().min()
}

#[cfg(test)]
mod tests {
    use super::{has_field_ttls, key_expiry, update_ttl_header, without_expired};
    use crate::collection::{Element, ElementSet, Hash};

    fn hash(fields: &[(&'static str, Option<u64>)]) -> Vec<u8> {
        let fields = fields.iter().map(|(name, expiry)| Element {
            name: name.as_bytes(),
            value: b"v",
            expiry: *expiry,
            external: None,
        });
        let mut bytes = Vec::new();
        Hash::put_all(&mut bytes, &fields.collect::<Vec<_>>());
        bytes
    }

    fn names(value: &[u8]) -> Vec<u8> {
        let fields = Hash::decode_or_empty(Some(value)).expect("a hash").elements();
        fields.flat_map(|field| field.expect("a field").name.to_vec()).collect()
    }

    #[test]
    fn encoding_with_field_ttls_is_stable() {
        let mut value = hash(&[("a", Some(300)), ("b", None)]);
        assert_eq!(update_ttl_header(&mut value, Some(1 << 40)), Some(1 << 40));
        assert_eq!(value, b"\x05\0\0\0\0\0\x01\0\0\x2c\x01\0\0\0\0\0\0\x03a\xac\x02\x01v\x02b\x01v");
    }

    #[test]
    fn hash_expires_with_key_or_last_field() {
        for (fields, expiry, version_expiry) in [
            (&[("a", Some(10)), ("b", Some(20))][..], None, Some(20)),
            (&[("a", Some(10)), ("b", Some(20))], Some(15), Some(15)),
            (&[("a", Some(10)), ("b", Some(20))], Some(30), Some(20)),
            (&[("a", Some(10)), ("b", None)], None, None),
            (&[("a", Some(10)), ("b", None)], Some(30), Some(30)),
            (&[("a", None)], Some(30), Some(30)),
        ] {
            let mut value = hash(fields);
            assert_eq!(update_ttl_header(&mut value, expiry), version_expiry, "{fields:?}");
            assert_eq!(key_expiry(&value, version_expiry), expiry, "{fields:?}");
        }
    }

    #[test]
    fn expired_fields_are_removed() {
        let mut value = hash(&[("a", Some(10)), ("b", None), ("c", Some(20))]);
        update_ttl_header(&mut value, Some(99));
        assert_eq!(without_expired(&value, 9), None, "nothing has expired yet");
        let at_10 = without_expired(&value, 10).expect("one has expired");
        assert_eq!((names(&at_10), has_field_ttls(&at_10), key_expiry(&at_10, None)), (b"bc".to_vec(), true, Some(99)));
        let at_20 = without_expired(&value, 20).expect("both have expired");
        assert_eq!((names(&at_20), has_field_ttls(&at_20)), (b"b".to_vec(), false));
    }

    #[test]
    fn overwritten_field_loses_its_ttl() {
        let old = hash(&[("a", Some(10)), ("b", Some(20))]);
        let (mut value, given) = (Vec::new(), ElementSet::from_names([&b"a"[..]].into_iter()));
        assert_eq!(Hash::decode_or_empty(Some(&old)).and_then(|hash| hash.insert_all(&given, &mut value)), Ok(0));
        assert_eq!((update_ttl_header(&mut value, None), without_expired(&value, 15)), (None, None));
        assert_eq!(names(&without_expired(&value, 20).expect("one has expired")), b"a");
    }
}
