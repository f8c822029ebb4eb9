//! Tables that could not be read, by whoever came upon them: so that people learn of damage before it spreads.
//!
//! A damaged table does not end the engine: what the damage hides is answered with an error, everything else goes on. Only
//! when so much waits for a compaction which needs the table that writes have to stop, they are refused, and told why.
//!
//! Who can have from elsewhere what the damage hides has it mended ([`Engine::mend`]): what is sound of the table takes its place, and
//! the rest is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::storage::draft::{ScanLimit, ScanRange};
use crate::storage::engine::{Counts, Engine, Shared};
use crate::storage::error::Error;
use crate::storage::run::Run;
use crate::storage::tally::{Head, Tally};
use crate::types::{ArcId, SLOTS};

/// Files that are remembered at most.
const FILES: usize = 1000;

/// What is known of damage since the start.
#[derive(Debug, Default)]
pub(crate) struct Damage {
    /// What was wrong first, by file.
    found: Mutex<BTreeMap<PathBuf, String>>,
    /// The file that compaction waits for while it has nothing else to do.
    obstacle: Mutex<Option<PathBuf>>,
}

impl Shared {
    /// Remembers the file that `error` came of.
    #[cold]
    pub(crate) fn note_damage(&self, error: &Error) {
        let Some(path) = error.unreadable() else { return };
        let mut found = self.damage.found.lock();
        if found.len() < FILES && !found.contains_key(path) {
            found.insert(path.to_owned(), error.to_string());
            drop(found);
            self.note_error(error);
        }
    }

    /// Compaction can only go on once `path` can be read; `None`: nothing is in its way.
    pub(crate) fn note_obstacle(&self, path: Option<&Path>) {
        *self.damage.obstacle.lock() = path.map(Path::to_owned);
    }

    /// The error of writes that wait for a compaction which cannot go on.
    pub(crate) fn obstruction(&self) -> Option<Error> {
        let is_behind = self.log.with_buffer(|buffer| buffer.troubles().tables_behind);
        let path = self.damage.obstacle.lock().clone().filter(|_| is_behind)?;
        Some(Error::Blocked { path })
    }
}

impl Engine {
    /// What is wrong with tables that are in use and could not be read since the start: one sentence each, with the file.
    #[must_use]
    pub fn damage(&self) -> Vec<String> {
        let found = self.shared.damage.found.lock();
        if found.is_empty() {
            return Vec::new();
        }
        let view = self.shared.view();
        let tables = view.runs().flat_map(Run::tables);
        tables.filter_map(|table| found.get(table.file.path()).cloned()).collect()
    }
}

impl Engine {
    /// Puts what is sound of damaged tables in their place: in which arcs something is lost. May wait: only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed; what was not mended is as it was.
    pub fn mend(&self) -> Result<BTreeSet<ArcId>, Error> {
        let (shared, mut arcs) = (&*self.shared, BTreeSet::new());
        let paths: Vec<PathBuf> = shared.damage.found.lock().keys().cloned().collect();
        for path in paths {
            for (first, last) in shared.tables.mend(&path)? {
                arcs.extend((shared.shard_index(&first)..=shared.shard_index(&last)).map(|arc| ArcId(arc as u16)));
            }
            shared.damage.found.lock().remove(&path);
        }
        arcs.iter().try_for_each(|arc| self.recount(*arc))?;
        Ok(arcs)
    }

    /// Counts anew what lies in an arc, which keeps its writes waiting.
    fn recount(&self, arc: ArcId) -> Result<(), Error> {
        let (shared, index) = (&*self.shared, usize::from(arc.0));
        let bound = |arc: usize| ((arc << shared.slot_shift).min(usize::from(SLOTS)) as u16).to_be_bytes().to_vec();
        let mut range = ScanRange { from: bound(index), to: bound(index + 1) };
        shared.shard(index).lock().hold();
        let mut tally = Tally::default();
        let counted = loop {
            let limit = ScanLimit { entries: 4096, bytes: 1 << 20 };
            let page = self
                .scan(&range, limit, &mut |key, value| tally.apply(Head::of(key), &shared.filter.count(key, value)));
            match page {
                Ok(Some(next)) => range.from = next,
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        let mut shard = shared.shard(index).lock();
        if counted.is_ok() {
            let mut changes = Counts::default();
            tally.databases().into_iter().for_each(|keys| changes.add(keys));
            shard.tally().databases().into_iter().for_each(|(database, keys)| changes.add((database, -keys)));
            shared.count(&changes);
            *shard.tally_mut() = tally;
            if let Some(sums) = shard.sums() {
                sums.begin_anew();
            }
        }
        shard.let_go();
        counted
    }
}
