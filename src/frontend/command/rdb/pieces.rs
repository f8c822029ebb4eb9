//! The pages of a snapshot as every reader sees them, whether it is a tool or the node itself.

use std::io;

use annulus_storage::ScanRange;

use crate::command::rdb::unfinished_import::{ExpiryRewriter, is_checkpoint};

/// A reader releases this many slots at a time.
const RELEASE_SLOTS: u16 = 64;

/// A key with some bytes of its value. An offset of 0 discards the earlier pieces of the same key.
#[derive(Clone, Debug)]
pub struct Piece {
    pub position: Vec<u8>,
    pub database: u64,
    pub key: Vec<u8>,
    /// In milliseconds since the Unix epoch, or 0.
    pub expiry: u64,
    pub offset: u64,
    pub is_last: bool,
    pub bytes: Vec<u8>,
}

/// What a page says about the next positions.
pub enum PagePart {
    Piece(Piece),
    /// These have the same keys and values as in the earlier snapshot.
    Unchanged(ScanRange),
}

impl PagePart {
    /// Returns the pieces of a page that leaves out no unchanged keys.
    pub fn into_pieces(parts: Vec<PagePart>) -> io::Result<Vec<Piece>> {
        let piece = |part| match part {
            PagePart::Piece(piece) => Ok(piece),
            PagePart::Unchanged(_) => Err(io::Error::other("the cluster has left out some keys")),
        };
        parts.into_iter().map(piece).collect()
    }
}

pub(super) fn malformed_value() -> io::Error {
    io::Error::other("the cluster sent a malformed value")
}

/// A position in a range of slots. Its owner fetches the pages.
#[derive(Clone)]
pub struct PageSequence {
    /// `None` once the range is finished.
    cursor: Option<Vec<u8>>,
    order: PieceOrder,
    rewriter: Option<ExpiryRewriter>,
    /// The result of the last call of [`PageSequence::next_release`].
    released_to: u16,
}

impl PageSequence {
    pub fn new(has_unfinished_import: bool) -> PageSequence {
        let rewriter = has_unfinished_import.then(ExpiryRewriter::default);
        PageSequence { cursor: Some(Vec::new()), order: PieceOrder::default(), rewriter, released_to: 0 }
    }

    /// Returns the cursor of the next page, or `None` at the end.
    pub fn cursor(&self) -> Option<&[u8]> {
        self.cursor.as_deref()
    }

    /// Returns a slot before which no further page begins, if it is far enough beyond the last that was returned.
    pub fn next_release(&mut self) -> Option<u16> {
        let slot = self.order.position.first_chunk().map_or(0, |bytes| u16::from_be_bytes(*bytes));
        if slot < self.released_to.saturating_add(RELEASE_SLOTS) {
            return None;
        }
        self.released_to = slot;
        Some(slot)
    }

    pub fn corrects_expiries(&self) -> bool {
        self.rewriter.is_some()
    }

    /// Checks the next page, and removes the traces of an import from it. The cursor after the last page is empty.
    pub fn accept(&mut self, next_cursor: Vec<u8>, mut parts: Vec<PagePart>) -> io::Result<Vec<PagePart>> {
        self.cursor = Some(next_cursor).filter(|cursor| !cursor.is_empty());
        let is_ordered = parts.iter().all(|part| self.order.accept_part(part));
        if !is_ordered || (self.cursor.is_none() && self.order.next_offset.is_some()) {
            return Err(io::Error::other("the cluster sent a key out of order or incompletely"));
        }
        if let Some(rewriter) = &mut self.rewriter {
            parts.retain(|part| !matches!(part, PagePart::Piece(piece) if is_checkpoint(piece)));
            for part in &mut parts {
                if let PagePart::Piece(piece) = part {
                    rewriter.rewrite(piece)?;
                }
            }
        }
        Ok(parts)
    }
}

/// Checks that keys ascend and that their pieces leave no gap. A backup of anything else would be silently wrong.
#[derive(Clone, Default)]
struct PieceOrder {
    position: Vec<u8>,
    /// Where the unfinished value continues.
    next_offset: Option<u64>,
    /// The end of the last unchanged range.
    skipped_to: Vec<u8>,
}

impl PieceOrder {
    fn accept_part(&mut self, part: &PagePart) -> bool {
        match part {
            PagePart::Piece(piece) => piece.position >= self.skipped_to && self.accept(piece),
            PagePart::Unchanged(ScanRange { from, to }) => {
                let is_next = *from > self.position && *from >= self.skipped_to && from < to;
                self.skipped_to.clone_from(to);
                is_next && self.next_offset.is_none()
            }
        }
    }

    fn accept(&mut self, piece: &Piece) -> bool {
        let is_next = match self.next_offset {
            Some(offset) => piece.position == self.position && (piece.offset == offset || piece.offset == 0),
            None => piece.position > self.position && piece.offset == 0,
        };
        self.position.clone_from(&piece.position);
        self.next_offset = (!piece.is_last).then(|| piece.offset + piece.bytes.len() as u64);
        is_next
    }
}

#[cfg(test)]
mod tests {
    use annulus_storage::ScanRange;

    use super::{PagePart, Piece, PieceOrder};

    /// Whether pieces of two bytes each, given as position, offset and whether it is the last, are all accepted.
    fn are_accepted(pieces: &[(u8, u64, bool)]) -> bool {
        let mut order = PieceOrder::default();
        pieces.iter().all(|&(position, offset, is_last)| {
            let (position, bytes) = (vec![position], vec![0; 2]);
            order.accept(&Piece { position, database: 0, key: Vec::new(), expiry: 0, offset, is_last, bytes })
        })
    }

    #[test]
    fn gaps_repeats_and_unfinished_values_are_rejected() {
        assert!(are_accepted(&[(1, 0, true), (2, 0, false), (2, 2, false), (2, 0, false), (2, 2, true), (3, 0, true)]));
        assert!(!are_accepted(&[(1, 0, false), (1, 3, true)]));
        assert!(!are_accepted(&[(1, 0, true), (1, 0, true)]));
        assert!(!are_accepted(&[(2, 0, true), (1, 0, true)]));
        assert!(!are_accepted(&[(1, 0, false), (2, 0, true)]));
        assert!(!are_accepted(&[(1, 2, true)]));
    }

    #[test]
    fn unchanged_range_may_overlap_nothing() {
        let range = |from, to| PagePart::Unchanged(ScanRange { from: vec![from], to: vec![to] });
        let piece = |position, is_last| {
            let position = vec![position];
            PagePart::Piece(Piece { position, database: 0, key: vec![], expiry: 0, offset: 0, is_last, bytes: vec![] })
        };
        let are_accepted = |parts: &[PagePart]| {
            let mut order = PieceOrder::default();
            parts.iter().all(|part| order.accept_part(part))
        };
        assert!(are_accepted(&[range(0, 2), range(2, 3), piece(3, true), range(4, 5)]));
        assert!(!are_accepted(&[range(0, 2), piece(1, true)]));
        assert!(!are_accepted(&[piece(1, true), range(1, 2)]));
        assert!(!are_accepted(&[piece(1, false), range(2, 3)]));
        assert!(!are_accepted(&[range(0, 2), range(1, 3)]));
    }
}
