//! Keeps long transactions from holding up others. A log runs one batch at a time, so each ordinary log has a *long log* with the
//! same leader, to which they move (`choice.rs`). There they *reserve* their keys, and the ordinary log's transactions on those keys
//! wait outside its batches.
//!
//! Reservations exist only in the executor's memory, and affect only speed: the replicas' locks isolate the two logs.
//!
//! Invariant: a transaction waits only for earlier entries, or for a long one that has stopped waiting, so there is no deadlock.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use annulus_base::types::PartitionId;
use foldhash::fast::RandomState;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::wire::Blob;

/// What an attempt does on its log if it is long. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogRole {
    /// It stays.
    #[default]
    Only = 0,
    /// It moves to the long log, if there is one.
    Ordinary = 1,
    /// It has moved here.
    Long = 2,
}

/// The long transactions of this node's executors, and those that wait for them, in the order of their arrival.
#[derive(Default)]
pub(super) struct KeyReservations {
    entries: Mutex<Vec<Entry>>,
    /// Lets other transactions skip the lock.
    count: AtomicUsize,
}

struct Entry {
    id: Arc<CancellationToken>,
    /// The ordinary log.
    log: PartitionId,
    state: State,
    cells: HashSet<Blob, RandomState>,
    has_databases: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// Later long transactions let it go first, or a series of them would starve it.
    Short,
    LongAndWaiting,
    Long,
}

/// What a transaction is about to lock.
pub(super) struct LockedSet<'a> {
    /// The ordinary log, even if it runs on the long one.
    pub(super) log: PartitionId,
    pub(super) is_long: bool,
    pub(super) cells: &'a [(PartitionId, Blob)],
    pub(super) has_databases: bool,
}

/// A transaction's entry, which is removed on drop.
pub(super) struct KeyReservation {
    all: Arc<KeyReservations>,
    id: Arc<CancellationToken>,
}

impl Drop for KeyReservation {
    fn drop(&mut self) {
        let mut entries = self.all.entries.lock();
        entries.retain(|entry| !Arc::ptr_eq(&entry.id, &self.id));
        self.all.count.store(entries.len(), Ordering::Relaxed);
        drop(entries);
        self.id.cancel();
    }
}

impl KeyReservations {
    /// Returns a token for the end of a transaction that has to go first, if there is one. Adds `wanted` to the entry `own`, which
    /// is created for a transaction that is long or has to wait.
    pub(super) fn reserve(
        self: &Arc<Self>,
        own: &mut Option<KeyReservation>,
        wanted: &LockedSet<'_>,
    ) -> Option<CancellationToken> {
        if !wanted.is_long && self.count.load(Ordering::Relaxed) == 0 {
            return None;
        }
        let mut entries = self.entries.lock();
        let position = own.as_ref().and_then(|own| entries.iter().position(|entry| Arc::ptr_eq(&entry.id, &own.id)));
        let has_waited = position.is_some_and(|position| entries[position].state == State::Long);
        let goes_first = |(index, other): &(usize, &Entry)| {
            let is_earlier = position.is_none_or(|position| *index < position);
            let precedes = match other.state {
                State::Short => wanted.is_long && !has_waited && is_earlier,
                State::LongAndWaiting => !wanted.is_long && is_earlier,
                State::Long => !wanted.is_long,
            };
            let overlaps = || {
                wanted.has_databases
                    || other.has_databases
                    || wanted.cells.iter().any(|(_, cell)| other.cells.contains(cell))
            };
            precedes && other.log == wanted.log && overlaps()
        };
        let first = entries.iter().enumerate().rfind(goes_first).map(|(_, other)| CancellationToken::clone(&other.id));
        if first.is_none() && !wanted.is_long {
            return None;
        }
        let position = position.unwrap_or_else(|| {
            let id = Arc::new(CancellationToken::new());
            *own = Some(KeyReservation { all: Arc::clone(self), id: Arc::clone(&id) });
            entries.push(Entry {
                id,
                log: wanted.log,
                state: State::Short,
                cells: HashSet::default(),
                has_databases: false,
            });
            self.count.store(entries.len(), Ordering::Relaxed);
            entries.len() - 1
        });
        let entry = &mut entries[position];
        entry.cells.extend(wanted.cells.iter().map(|(_, cell)| cell.clone()));
        entry.has_databases |= wanted.has_databases;
        if wanted.is_long {
            entry.state = if first.is_some() { State::LongAndWaiting } else { State::Long };
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use annulus_base::types::PartitionId;

    use super::{KeyReservations, LockedSet};
    use crate::replica::GLOBAL_LOG;

    #[test]
    fn transactions_on_a_reserved_key_keep_their_order() {
        let all = Arc::new(KeyReservations::default());
        let waits = |own: &mut _, is_long, key: &[u8]| {
            let cells = &[(PartitionId(1), key.into())];
            all.reserve(own, &LockedSet { log: GLOBAL_LOG, is_long, cells, has_databases: false })
        };
        let [mut first, mut short, mut second, mut late, mut other] = [const { None }; 5];
        assert!(waits(&mut first, true, b"k").is_none());
        let end_of_first = waits(&mut short, false, b"k").expect("the key is reserved");
        assert!(waits(&mut second, true, b"k").is_some() && waits(&mut late, false, b"k").is_some());
        assert!(waits(&mut other, false, b"other").is_none() && other.is_none());
        drop(first);
        assert!(end_of_first.is_cancelled() && waits(&mut short, false, b"k").is_none());
        assert!(waits(&mut second, true, b"k").is_some());
        drop(short);
        assert!(waits(&mut late, false, b"k").is_some() && waits(&mut second, true, b"k").is_none());
        drop(second);
        assert!(waits(&mut late, false, b"k").is_none());
    }
}
