//! The compaction filter. The engine sees only bytes, so the owner of the values decides which entries compaction may
//! drop or rewrite.

use crate::count_delta::CountDelta;
use crate::error::Error;

/// A compaction filter, called for the entries that compaction processes.
pub trait Filter: Send + Sync {
    /// Decides whether to keep, drop or replace one entry. It is also asked about samples, and with [`Depth::Deepest`]
    /// before older versions are looked for, so a decision may have no effect.
    fn judge(&self, key: &[u8], value: &[u8], depth: Depth) -> FilterDecision;

    /// Called before the decisions take effect. It must persist any state that they rely on, so that they remain
    /// justified after a crash. Also called before a compaction or a sample begins, and should discard cached answers.
    ///
    /// # Errors
    /// If that state could not be persisted; the decisions are then discarded.
    fn settle(&self) -> Result<(), Error> {
        Ok(())
    }

    /// Whether [`Filter::judge`] will eventually drop the entry unless its key is written again. Called for every entry
    /// written to a table, so that a store with many such entries is sampled again even if nothing is flushed.
    fn is_spent(&self, _value: &[u8]) -> bool {
        false
    }

    /// The entry's contribution to the key counts, as if its key were new. Called for every entry when the saved counts
    /// cannot be read at startup.
    fn count(&self, _key: &[u8], _value: &[u8]) -> CountDelta {
        CountDelta::default()
    }
}

/// Whether older versions of an entry's key may exist in deeper tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// No older version exists, so dropping the entry resurrects nothing.
    Deepest,
    /// Deeper tables may contain an older version.
    Above,
}

/// A compaction filter's decision about an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FilterDecision {
    /// Keep the entry unchanged.
    Keep,
    /// Drop the entry. Treated as [`FilterDecision::Keep`] if an older version could reappear.
    Drop,
    /// Replace the entry's value.
    Replace(Vec<u8>),
}
