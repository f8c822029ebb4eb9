//! The differences between two sequences of entries, from which one can be read again given the other.
//!
//! ```text
//! difference   0           the key has no entry
//!              1 | value   the key has this value
//! ```
//!
//! They are stored in SSTables of the level [`DIFFERENCES_LEVEL`]. No manifest names those, so the next open removes them.

use std::cmp::Ordering;

use crate::cursor::Cursor;
use crate::error::Error;

/// No store has this level, so a salvage without a manifest can tell these tables from those with records.
pub(crate) const DIFFERENCES_LEVEL: u8 = u8::MAX;

pub(super) fn encode(value: Option<&[u8]>, difference: &mut Vec<u8>) {
    difference.clear();
    difference.push(u8::from(value.is_some()));
    difference.extend_from_slice(value.unwrap_or_default());
}

pub(super) fn decode(difference: &[u8]) -> Option<&[u8]> {
    difference.strip_prefix(&[1])
}

/// Visits each key that either of two cursors has.
pub(super) struct CursorPair {
    /// `None` after its last entry.
    left: Option<Box<dyn Cursor>>,
    right: Option<Box<dyn Cursor>>,
    /// How the key of `left` compares to that of `right`.
    order: Ordering,
}

impl CursorPair {
    pub(super) fn new(left: Box<dyn Cursor>, right: Box<dyn Cursor>) -> CursorPair {
        CursorPair { left: Some(left), right: Some(right), order: Ordering::Equal }
    }

    pub(super) fn advance(&mut self) -> Result<bool, Error> {
        for (side, is_at_key) in [(&mut self.left, self.order.is_le()), (&mut self.right, self.order.is_ge())] {
            if is_at_key
                && let Some(cursor) = side
                && !cursor.advance()?
            {
                *side = None;
            }
        }
        self.order = match (&self.left, &self.right) {
            (Some(left), Some(right)) => left.key().cmp(right.key()),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return Ok(false),
        };
        Ok(true)
    }

    pub(super) fn key(&self) -> &[u8] {
        let side = if self.order.is_le() { &self.left } else { &self.right };
        side.as_ref().map_or(&[], |cursor| cursor.key())
    }

    /// The value that the left cursor has for the key.
    pub(super) fn left(&self) -> Option<&[u8]> {
        if self.order.is_le() { Some(self.left.as_ref()?.value()) } else { None }
    }

    /// The value that the right cursor has for the key.
    pub(super) fn right(&self) -> Option<&[u8]> {
        if self.order.is_ge() { Some(self.right.as_ref()?.value()) } else { None }
    }
}

/// Entries with differences applied to them.
pub(super) struct Patched(CursorPair);

impl Patched {
    pub(super) fn new(differences: Box<dyn Cursor>, entries: Box<dyn Cursor>) -> Patched {
        Patched(CursorPair::new(differences, entries))
    }

    fn current(&self) -> Option<&[u8]> {
        self.0.left().map_or_else(|| self.0.right(), decode)
    }
}

impl Cursor for Patched {
    fn advance(&mut self) -> Result<bool, Error> {
        while self.0.advance()? {
            if self.current().is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn key(&self) -> &[u8] {
        self.0.key()
    }

    fn value(&self) -> &[u8] {
        self.current().unwrap_or_default()
    }
}
