//! Removes the traces of an unfinished live import from a snapshot.
//!
//! Such an import stores expiries centuries late (`import/deferred_expiry.rs`), and nothing would correct them in a copy.
//! Its checkpoint is left out, because no import can resume on keys that expire by themselves.

use std::io;

use crate::cli::backup::field_ttls::{HashConverter, REDIS_HASH};
use crate::cli::backup::snapshot::Piece;
use crate::cli::client::unexpected_reply;
use crate::cli::import::{CHECKPOINT_KEY, real_expiry};

pub(super) fn is_checkpoint(piece: &Piece) -> bool {
    piece.database == 0 && piece.key == CHECKPOINT_KEY
}

/// Gives consecutive pieces their real expiries.
#[derive(Default)]
pub(super) struct ExpiryRewriter {
    /// Set while the current value is a hash with field TTLs.
    converter: Option<HashConverter>,
    /// The length of that hash so far, as rewritten.
    offset: u64,
}

impl ExpiryRewriter {
    pub(super) fn rewrite(&mut self, piece: &mut Piece) -> io::Result<()> {
        piece.expiry = real_expiry(piece.expiry as i64) as u64;
        if piece.offset == 0 {
            self.converter = piece.bytes.starts_with(&[REDIS_HASH]).then(HashConverter::with_real_expiries);
            self.offset = 0;
        }
        let Some(converter) = &mut self.converter else { return Ok(()) };
        let after_type = piece.bytes.split_off(usize::from(piece.offset == 0));
        converter.push(&after_type, &mut piece.bytes);
        piece.offset = self.offset;
        self.offset += piece.bytes.len() as u64;
        if piece.is_last && !converter.is_complete() { Err(unexpected_reply()) } else { Ok(()) }
    }
}
