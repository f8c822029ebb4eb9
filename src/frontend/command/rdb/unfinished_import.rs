//! Removes the traces of an unfinished live import from a snapshot.
//!
//! Such an import stores expiries centuries late (`cli/import/deferred_expiry.rs`), and nothing would correct them in a copy.
//! Its checkpoint is left out, because no import can resume on keys that expire by themselves.

use std::io;

use annulus_base::types::{Slot, hash_slot};
use annulus_kv::replica::IMPORT_CHECKPOINT_KEY;

use crate::command::rdb::field_ttls::{HashConverter, REDIS_HASH};
use crate::command::rdb::pieces::{Piece, malformed_value};

/// Expiries before this time, in the year 2248, are deferred.
const HORIZON_MS: i64 = 1 << 43;
/// Deferred expiries lie in the years 3642 to 3921, below the limit of 2^46 for hash fields.
const OFFSET_MS: i64 = 6 * HORIZON_MS;

/// Returns the expiry to store for the real one.
pub fn defer(at_ms: i64) -> i64 {
    if at_ms < HORIZON_MS {
        at_ms.max(1) + OFFSET_MS
    } else if is_deferred(at_ms) {
        // It would be taken for a deferred one.
        OFFSET_MS - 1
    } else {
        at_ms
    }
}

/// Returns the real expiry for a stored one.
pub fn real(stored_ms: i64) -> i64 {
    if is_deferred(stored_ms) { stored_ms - OFFSET_MS } else { stored_ms }
}

/// Whether a stored expiry lies in the range of the deferred ones.
pub fn is_deferred(stored_ms: i64) -> bool {
    (OFFSET_MS..OFFSET_MS + HORIZON_MS).contains(&stored_ms)
}

/// Whether the key is the checkpoint of a live import.
pub fn is_checkpoint(piece: &Piece) -> bool {
    piece.database == 0 && piece.key == IMPORT_CHECKPOINT_KEY
}

/// The slot to read for [`shows_import`].
pub fn checkpoint_slot() -> Slot {
    hash_slot(IMPORT_CHECKPOINT_KEY)
}

/// Returns whether a snapshot was taken during a live import, if this page of the checkpoint's slot decides that.
pub fn shows_import(pieces: &[Piece]) -> Option<bool> {
    pieces.iter().find(|piece| is_checkpoint(piece) || piece.database > 0).map(is_checkpoint)
}

/// Gives consecutive pieces their real expiries.
#[derive(Clone, Default)]
pub struct ExpiryRewriter {
    /// Set while the current value is a hash with field TTLs.
    converter: Option<HashConverter>,
    /// The length of that hash so far, as rewritten.
    offset: u64,
}

impl ExpiryRewriter {
    pub fn rewrite(&mut self, piece: &mut Piece) -> io::Result<()> {
        piece.expiry = real(piece.expiry as i64) as u64;
        if piece.offset == 0 {
            self.converter = piece.bytes.starts_with(&[REDIS_HASH]).then(HashConverter::with_real_expiries);
            self.offset = 0;
        }
        let Some(converter) = &mut self.converter else { return Ok(()) };
        let after_type = piece.bytes.split_off(usize::from(piece.offset == 0));
        converter.push(&after_type, &mut piece.bytes);
        piece.offset = self.offset;
        self.offset += piece.bytes.len() as u64;
        if piece.is_last && !converter.is_complete() { Err(malformed_value()) } else { Ok(()) }
    }
}
