//! Keys that are locked only when they are first needed.
//!
//! To lock a key waits for memory three times, one after the other: for its shard, its place there, its entry. Who has other work
//! before, as a script has, lets the processor fetch each of them meanwhile, and keeps nobody waiting for that work.
//!
//! Invariant: nothing here waits, not for a lock either, which would count as the script's time. Keys that cannot be locked at once are
//! refused, and whoever needs them begins again the usual way.

use smallvec::SmallVec;

use crate::replica::{KeySet, Locked, Replica};
use crate::storage::Ahead;

/// No more keys are locked so: to find many in tables would take all the time that a script has.
const FEW: usize = 4;

/// Keys that will be locked, or are by now.
pub struct Soon<'a> {
    replica: &'a Replica,
    keys: &'a KeySet,
    ahead: SmallVec<[Ahead; FEW]>,
    locked: Option<Locked<'a>>,
    is_refused: bool,
}

impl<'a> Soon<'a> {
    /// Begins to fetch the shards of `keys`; `None` if they are many.
    #[inline]
    #[must_use]
    pub fn new(replica: &'a Replica, keys: &'a KeySet) -> Option<Soon<'a>> {
        if keys.keys().nth(FEW).is_some() {
            return None;
        }
        let mut ahead = SmallVec::new();
        for cell in keys.keys() {
            replica.head_for(replica.arc_of_cell(cell));
            ahead.push(replica.engine.aim(cell));
        }
        Some(Soon { replica, keys, ahead, locked: None, is_refused: false })
    }

    /// Goes on with their places.
    #[inline]
    pub fn near(&self) {
        self.ahead.iter().for_each(|ahead| self.replica.engine.near(*ahead));
    }

    /// Goes on with their entries, once.
    #[inline]
    pub fn arrive(&mut self) {
        self.ahead.iter().for_each(|ahead| self.replica.engine.arrive(*ahead));
        self.ahead.clear();
    }

    /// The keys, locked; `None` if that would take waiting, or the store has failed.
    #[inline]
    pub fn lock(&mut self) -> Option<&mut Locked<'a>> {
        if self.locked.is_none() && !self.is_refused {
            self.locked = self.replica.lock_at_once(self.keys);
            self.is_refused = self.locked.is_none();
        }
        self.locked.as_mut()
    }

    /// Whether they were needed and could not be locked.
    #[must_use]
    pub fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// The keys, if they were needed and are locked.
    #[inline]
    #[must_use]
    pub fn take(&mut self) -> Option<Locked<'a>> {
        self.locked.take()
    }
}
