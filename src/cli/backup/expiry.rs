//! Finds the keys of a backup that have expired since it was taken. Restoring one would only delete the present key.

use std::collections::HashMap;
use std::io;

use annulus_base::types::ValueKind;
use annulus_frontend::command::payload::kind_of;
use annulus_frontend::command::rdb::{FieldTtls, HashConverter, REDIS_HASH};
use annulus_resp::parse_i64;

use crate::backup::key_reader::StoredKey;
use crate::backup::step::Edit;
use crate::backup::value_requests::{DecodedValue, words_of};

const READ_BYTES: u64 = 64 << 10;

/// Whether a key has an expiry, and that has passed.
pub(super) fn has_ttl_passed(expiry: u64, now_ms: u64) -> bool {
    expiry > 0 && expiry <= now_ms
}

/// Whether the TTL of a key has passed, or those of all its fields. A hash is read up to its first live field.
pub(super) fn has_expired(stored: &StoredKey, now_ms: u64) -> io::Result<bool> {
    if has_ttl_passed(stored.expiry, now_ms) {
        return Ok(true);
    }
    let code = stored.value.type_code()?;
    if !stored.edits.0.is_empty() {
        return Ok(kind_of(&[code]) == ValueKind::Hash && !has_live_field_after_edits(stored, now_ms)?);
    }
    if code != REDIS_HASH {
        return Ok(false);
    }
    let Some(mut hash) = HashConverter::new(FieldTtls::Drop, now_ms) else { return Ok(false) };
    for offset in (1..stored.value.size()).step_by(READ_BYTES as usize) {
        hash.push(&stored.value.read(offset, READ_BYTES)?, &mut Vec::new());
        if hash.has_live_field() {
            return Ok(false);
        }
    }
    Ok(hash.is_complete())
}

fn has_live_field_after_edits(hash: &StoredKey, now_ms: u64) -> io::Result<bool> {
    let mut edited = HashMap::new();
    for blob in &hash.edits.0 {
        for edit in Edit::read_all(&blob.read_all()?).unwrap_or_default() {
            let (fields, are_live) = written_fields(&edit.words, now_ms);
            edited.extend(fields.into_iter().map(|field| (field.to_vec(), are_live)));
        }
    }
    if edited.values().any(|is_live| *is_live) {
        return Ok(true);
    }
    for request in DecodedValue::new(hash.value.clone())?.requests(&hash.key)? {
        let words = words_of(&request?);
        let (fields, are_live) = written_fields(&Vec::from_iter(words.iter().map(Vec::as_slice)), now_ms);
        if are_live && fields.iter().any(|field| !edited.contains_key(*field)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the fields that a command changes, and whether they exist at this time.
fn written_fields<'a>(words: &[&'a [u8]], now_ms: u64) -> (Vec<&'a [u8]>, bool) {
    let is_later = |at: &[u8]| parse_i64(at).is_none_or(|at| at > now_ms as i64);
    match words {
        [b"HSET", _, pairs @ ..] => (pairs.iter().step_by(2).copied().collect(), true),
        [b"HSETEX", _, b"PXAT", at, _, _, pairs @ ..] => (pairs.iter().step_by(2).copied().collect(), is_later(at)),
        [b"HPEXPIREAT", _, at, _, _, fields @ ..] => (fields.to_vec(), is_later(at)),
        [b"HDEL", _, fields @ ..] => (fields.to_vec(), false),
        _ => (Vec::new(), false),
    }
}
