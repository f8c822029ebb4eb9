//! Finds the keys of a backup that have expired since it was taken. Restoring one would only delete the present key.

use std::io;
use std::sync::Arc;

use annulus_frontend::command::rdb::{FieldTtls, HashConverter, REDIS_HASH};
use parking_lot::Mutex;

use crate::backup::chunks::{ChunkReader, ChunkedValue};
use crate::backup::record::{Entry, Value};
use crate::import::ReadAt as _;

/// Whether the TTL of a key has passed.
pub(super) fn has_ttl_passed(entry: &Entry<'_>, now_ms: u64) -> bool {
    entry.expiry > 0 && entry.expiry <= now_ms
}

/// Whether the TTL of a key has passed, or those of all its fields. A hash is read up to its first live field.
pub(super) fn has_expired(entry: &Entry<'_>, reader: &Arc<Mutex<ChunkReader>>, now_ms: u64) -> io::Result<bool> {
    if has_ttl_passed(entry, now_ms) {
        return Ok(true);
    }
    let Some(mut hash) = HashConverter::new(FieldTtls::Drop, now_ms) else { return Ok(false) };
    match &entry.value {
        Value::Inline([REDIS_HASH, fields @ ..]) => hash.push(fields, &mut Vec::new()),
        Value::Inline(_) => return Ok(false),
        Value::Chunks(chunks) => {
            let value = ChunkedValue::new(reader, chunks.clone());
            let mut offset = 0;
            for chunk in chunks {
                let mut bytes = vec![0; chunk.length as usize];
                value.read_at(&mut bytes, offset)?;
                let fields = if offset == 0 { bytes.strip_prefix(&[REDIS_HASH]) } else { Some(&bytes[..]) };
                let Some(fields) = fields else { return Ok(false) };
                hash.push(fields, &mut Vec::new());
                if hash.has_live_field() {
                    break;
                }
                offset += chunk.length;
            }
        }
    }
    Ok(hash.is_complete() && !hash.has_live_field())
}
