//! The limit on the work of one command.

use std::cell::Cell;

use crate::error::Error;

/// What it costs to visit a value, besides scanning it.
pub(crate) const VISIT_STEPS: usize = 16;

/// Counts steps, each of which takes about as long as scanning one byte.
#[derive(Debug)]
pub struct Budget {
    limit: usize,
    spent: Cell<usize>,
    /// Whether a command that exceeds `limit` runs again with a higher one, and is not refused.
    is_short: bool,
    /// The size of the tables that the regular expressions in the command's paths keep.
    table_bytes: Cell<usize>,
}

impl Budget {
    /// Allows `limit` steps.
    #[must_use]
    pub fn new(limit: usize) -> Budget {
        Budget { limit, spent: Cell::new(0), is_short: false, table_bytes: Cell::new(0) }
    }

    /// The budget of a command whose document and arguments have `bytes` together, and which is long beyond `short_steps`.
    #[must_use]
    pub fn for_command(bytes: usize, short_steps: usize) -> Budget {
        let limit = Budget::limit_for(bytes);
        Budget { is_short: short_steps < limit, ..Budget::new(limit.min(short_steps)) }
    }

    /// The limit for a command whose document and arguments have `bytes` together. It allows a few searches of all values.
    #[must_use]
    pub fn limit_for(bytes: usize) -> usize {
        bytes.saturating_mul(128).saturating_add(256 << 20)
    }

    /// Counts `steps`, and returns whether they were within the limit.
    #[inline]
    pub fn spend(&self, steps: usize) -> bool {
        self.spent.update(|spent| spent.saturating_add(steps));
        self.spent.get() <= self.limit
    }

    /// Like [`Budget::spend`], as a result.
    ///
    /// # Errors
    /// [`Error::TooManySteps`].
    pub fn charge(&self, steps: usize) -> Result<(), Error> {
        if self.spend(steps) { Ok(()) } else { Err(Error::TooManySteps) }
    }

    /// Charges `steps` that may make a command long, but never get it refused.
    pub(crate) fn charge_if_short(&self, steps: usize) -> Result<(), Error> {
        self.charge(if self.is_short { steps } else { 0 })
    }

    /// Counts the table of a regular expression that lasts as long as the command, and returns the size of all.
    pub(crate) fn add_table(&self, bytes: usize) -> usize {
        self.table_bytes.update(|total| total + bytes);
        self.table_bytes.get()
    }

    /// Stops counting the memory of the paths so far, which have been dropped.
    pub fn forget_paths(&self) {
        self.table_bytes.set(0);
    }

    /// Fails if the limit has been exceeded. Iterators end early then, so whatever was computed must be discarded.
    ///
    /// # Errors
    /// [`Error::TooManySteps`].
    pub fn check(&self) -> Result<(), Error> {
        self.charge(0)
    }

    /// The steps so far, at most one more than the limit.
    #[must_use]
    pub fn spent(&self) -> usize {
        self.spent.get().min(self.limit.saturating_add(1))
    }
}
