//! The flushes of a transaction or script, which are logged once no rollback can follow.

use annulus_base::types::{DATABASES, Database};

const ALL: u64 = 1 << 62;
const UNCERTAIN: u64 = 1 << 63;

/// One bit for each flushed database, one for `FLUSHALL`, and one for an unknown outcome. Nodes send it to each other.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flushes(pub u64);

impl Flushes {
    #[inline]
    pub(crate) fn is_empty(self) -> bool {
        self.0 & !UNCERTAIN == 0
    }

    /// Adds a flush of `database`, or of all.
    pub(crate) fn insert(&mut self, database: Option<Database>) {
        self.0 |= database.map_or(ALL, |database| 1_u64 << database.0);
    }

    pub(crate) fn merge(&mut self, other: Flushes) {
        self.0 |= other.0;
    }

    /// Records that the transaction may or may not have committed.
    pub(crate) fn mark_uncertain(&mut self) {
        if !self.is_empty() {
            self.0 |= UNCERTAIN;
        }
    }

    pub(crate) fn is_certain(self) -> bool {
        self.0 & UNCERTAIN == 0
    }

    /// Describes each flush for the log.
    pub(crate) fn commands(self) -> impl Iterator<Item = String> {
        let databases = (0..DATABASES).filter(move |database| self.0 & (1_u64 << *database) != 0);
        let all = (self.0 & ALL != 0).then(|| "FLUSHALL".to_owned());
        databases.map(|database| format!("FLUSHDB (database {database})")).chain(all)
    }
}
