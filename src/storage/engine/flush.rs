//! Memory becomes tables: the flush thread, which also keeps space ready for the log, and the compaction thread.
//!
//! A flush writes the frozen entries of one generation, oldest first, in the order of the shards, which is the order of
//! keys. The tables, the tally of the generation's end and the new start of the log are one manifest edit; then the frozen
//! memtable and its segments go.
//!
//! While only the reserve of the disk is left (see `spare`), memory is flushed before it is full: its log takes space, and a
//! delete frees none before compaction has brought it to the value. In a pause of writes `pause` may want the same.
//!
//! Invariant: frozen entries stay in memory until the view has their tables. Those of the last flush stay longer, for
//! lookups, unless the flush is behind and their memory counts.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;

use crate::env::Step;
use crate::storage::cursor::Cursor;
use crate::storage::engine::pause::Pause;
use crate::storage::engine::refusal::Told;
use crate::storage::engine::spare::{Spare, enough};
use crate::storage::engine::{Engine, RETRY, Shared};
use crate::storage::error::Error;
use crate::storage::log::{Debt, Finished, Room};
use crate::storage::memtable::{Entry, Frozen, Keep, Place, Tree};
use crate::storage::tables::{Compactor, Flush, FlushEnd, Progress};
use crate::storage::tally;
use crate::types::Stamp;

/// How long compaction that only a table it cannot read keeps from work waits before it looks again.
const OBSTACLE_PAUSE: Duration = Duration::from_secs(60);

/// How long a compaction that found no space waits before it tries again, unless something was flushed: each try writes as
/// much as there is room for.
const FULL_PAUSE: Duration = Duration::from_secs(2);

/// The flush thread's state.
pub(crate) struct Flusher {
    current: Option<(Finished, Flush)>,
    pub(crate) spare: Spare,
    pause: Pause,
    pub(crate) told: Told,
}

impl Engine {
    /// Freezes the memtable and flushes all that is frozen. May wait: only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed.
    pub fn freeze(&self) -> Result<(), Error> {
        // The flush thread goes on trying: its next try may be the first to find space.
        self.shared.flush_all().inspect_err(|_| self.shared.wake_flush())
    }
}

impl Flusher {
    pub(crate) fn new(spare: Spare) -> Self {
        Flusher { current: None, spare, pause: Pause::default(), told: Told::default() }
    }
}

impl Shared {
    fn flush_all(&self) -> Result<(), Error> {
        let mut flusher = self.flusher.lock();
        let mut wants_rotation = true;
        loop {
            self.make_space(&mut flusher)?;
            // Rotation may have to wait for the oldest of too many frozen memtables.
            wants_rotation = wants_rotation && !self.log.with_buffer(|buffer| !buffer.is_used() || buffer.rotate());
            match self.flush_step(&mut flusher)? {
                Progress::Done if wants_rotation => {}
                Progress::Done => return Ok(()),
                Progress::Again => {}
            }
        }
    }

    /// One unit of the flush thread.
    pub(crate) fn flush_thread(&self) -> Step {
        if self.is_closing() {
            return Step::Done;
        }
        if self.log.failure().is_some() {
            return Step::Idle;
        }
        let mut flusher = self.flusher.lock();
        if self.log.is_refused() && flusher.spare.found_none() {
            // The commit thread, or a reactor, tries again by itself.
            self.wake_commit();
        }
        let space = self.make_space(&mut flusher);
        let is_short = flusher.spare.room() != Room::Ample;
        // Even beside many runs: a merge of level 0 may find room only once it has the deletes.
        if is_short && self.tables.glance().level0_runs() < 2 * self.options.stop_runs {
            self.log.with_buffer(|buffer| buffer.finished() == 0 && buffer.is_used() && buffer.rotate());
        }
        let flushed = self.flush_step(&mut flusher);
        let is_telling = self.tell_refusal(&mut flusher);
        match flushed {
            Ok(Progress::Again) => Step::Again,
            Ok(Progress::Done) if space.is_ok() && !is_short && !is_telling => {
                self.flush_in_pause(&mut flusher.pause).map_or(Step::Again, Step::After)
            }
            _ => Step::After(RETRY),
        }
    }

    /// Lets clients' values in or not, by how much room the disk has.
    pub(crate) fn watch_space(&self, flusher: &mut MutexGuard<'_, Flusher>) {
        let room = flusher.spare.look();
        let before = self.log.with_buffer(|buffer| std::mem::replace(&mut buffer.troubles().room, room));
        if before == Room::Ample && room != Room::Ample {
            self.note_error(&self.log.full());
            // From now on the thread looks by itself whether there is more.
            self.wake_flush();
        }
    }

    fn make_space(&self, flusher: &mut MutexGuard<'_, Flusher>) -> Result<(), Error> {
        let wants_space = self.log.wants_space();
        if wants_space || flusher.spare.room() != Room::Ample {
            self.watch_space(flusher);
        }
        if !wants_space {
            return Ok(());
        }
        let mut made = self.log.make_space();
        if matches!(made, Err(Error::Full { .. })) && flusher.spare.found_none() {
            made = self.log.make_space();
        }
        let made = made.inspect_err(|error| self.background_failed(error));
        if made.is_ok() && flusher.current.is_none() {
            self.log.with_buffer(|buffer| buffer.troubles().background_full = false);
        }
        made
    }

    /// Flushes a little. `Done`: nothing waits for its flush.
    fn flush_step(&self, flusher: &mut MutexGuard<'_, Flusher>) -> Result<Progress, Error> {
        if self.log.with_buffer(|buffer| buffer.wants_release()) {
            self.release_kept();
        }
        if flusher.current.is_none() {
            let Some(finished) = self.log.with_buffer(|buffer| buffer.oldest_finished()) else {
                return Ok(Progress::Done);
            };
            flusher.current = Some((finished, self.begin_flush(finished)));
        }
        let Some((finished, flush)) = flusher.current.as_mut() else { return Ok(Progress::Done) };
        let finished = *finished;
        match flush.step() {
            Ok(Progress::Again) => {}
            Ok(Progress::Done) => {
                flusher.current = None;
                self.end_flush(finished, flusher)?;
            }
            Err(error) => {
                flusher.current = None;
                if matches!(error, Error::Full { .. }) {
                    flusher.spare.found_none();
                }
                self.background_failed(&error);
                return Err(error);
            }
        }
        Ok(Progress::Again)
    }

    fn begin_flush(&self, finished: Finished) -> Flush {
        let Finished { generation, end, .. } = finished;
        let mut frozen: Vec<Frozen> = Vec::with_capacity(self.shards.len());
        for index in 0..self.shards.len() {
            let mut shard = self.shard(index).lock();
            shard.rotate(generation + 1);
            frozen.push(shard.frozen(generation).expect("a rotated shard has every unflushed generation").clone());
        }
        let tally = tally::encode(generation, frozen.iter().map(|frozen| &*frozen.tally));
        let trees = frozen.into_iter().map(|frozen| frozen.tree).filter(|tree| !tree.is_empty()).collect();
        let end = FlushEnd { max_stamp: Stamp(end), flushed_to: Stamp(end), generation, tally };
        self.tables.flush((Box::new(Trees::new(trees)), &self.filter), end)
    }

    fn end_flush(&self, finished: Finished, flusher: &mut MutexGuard<'_, Flusher>) -> Result<(), Error> {
        let stays = self.log.with_buffer(|buffer| {
            buffer.troubles().background_full = false;
            buffer.flushed()
        });
        let keep = if stays { Keep::Last } else { Keep::Nothing };
        for index in 0..self.shards.len() {
            let gone = self.shard(index).lock().forget(finished.generation, keep);
            drop(gone);
        }
        self.watch_tables();
        // The segment may still be written to if nobody has written out the generation's last records.
        self.log.write_out()?;
        self.log.remove_up_to(finished.generation).inspect_err(|error| self.note_error(error))?;
        self.watch_space(flusher);
        if let Some(wakes) = self.wakes.get() {
            wakes.compaction.wake();
        }
        Ok(())
    }

    /// Gives up what was kept for lookups.
    pub(super) fn release_kept(&self) {
        for index in 0..self.shards.len() {
            let gone = self.shard(index).lock().release();
            drop(gone);
        }
        self.log.with_buffer(|buffer| buffer.released());
    }

    /// Lets writes wait, or go on, by how far compaction is behind.
    fn watch_tables(&self) {
        let (runs, stop) = (self.tables.glance().level0_runs(), self.options.stop_runs);
        let debt = Debt::of(runs, self.options.level0_runs.midpoint(stop), stop);
        self.log.with_buffer(|buffer| {
            buffer.troubles().tables_behind = runs >= stop;
            buffer.troubles().tables_debt = debt;
        });
    }

    fn background_failed(&self, error: &Error) {
        if matches!(error, Error::Full { .. }) {
            self.note_error(error);
            self.log.with_buffer(|buffer| buffer.troubles().background_full = true);
        } else {
            self.poison(error);
        }
    }

    /// Whether values are refused because the disk says that it is short of room. Where it says nothing, or a quota ends writing, only
    /// small merges show what fits.
    fn is_known_to_be_short(&self) -> bool {
        let is_short = self.log.with_buffer(|buffer| buffer.troubles().room != Room::Ample);
        is_short
            && self.env.disk.free_bytes(&self.options.dir).is_ok_and(|free| free < enough(self.options.unit_bytes()))
    }

    /// One unit of the compaction thread.
    pub(crate) fn compaction_thread(&self, compactor: &mut Compactor) -> Step {
        if self.is_closing() {
            return Step::Done;
        }
        if self.log.failure().is_some() {
            return Step::Idle;
        }
        compactor.note_shortage(self.is_known_to_be_short());
        let step = compactor.step();
        let is_full = matches!(step, Err(Error::Full { .. }));
        self.log.with_buffer(|buffer| buffer.troubles().compaction_full = is_full);
        self.watch_tables();
        self.note_obstacle(if matches!(step, Ok(Progress::Done)) { compactor.obstacle() } else { None });
        match step {
            Ok(Progress::Again) => compactor.next_step(),
            Ok(Progress::Done) if compactor.obstacle().is_some() => Step::After(OBSTACLE_PAUSE),
            Ok(Progress::Done) => compactor.rest(),
            Err(error @ Error::Full { .. }) => {
                self.note_error(&error);
                self.flusher.lock().spare.release();
                Step::After(FULL_PAUSE)
            }
            Err(error) if compactor.goes_on_after(&error) => {
                self.note_damage(&error);
                Step::Again
            }
            Err(error) => {
                self.poison(&error);
                Step::Idle
            }
        }
    }
}

/// Trees one behind the other, as one cursor.
struct Trees {
    trees: Vec<Arc<Tree>>,
    index: usize,
    place: Place,
}

impl Trees {
    fn new(trees: Vec<Arc<Tree>>) -> Self {
        Trees { trees, index: 0, place: Place::BEFORE }
    }

    fn entry(&self) -> &Entry {
        let tree = self.trees.get(self.index);
        tree.and_then(|tree| tree.at(&mut { self.place })).expect("the cursor stands on an entry")
    }
}

impl Cursor for Trees {
    fn advance(&mut self) -> Result<bool, Error> {
        self.place = self.place.next();
        while let Some(tree) = self.trees.get(self.index) {
            if tree.at(&mut self.place).is_some() {
                tree.approach_leaf(self.place);
                return Ok(true);
            }
            self.index += 1;
            self.place = Place::BEFORE.next();
        }
        Ok(false)
    }

    fn key(&self) -> &[u8] {
        self.entry().key()
    }

    fn value(&self) -> &[u8] {
        self.entry().value()
    }
}
