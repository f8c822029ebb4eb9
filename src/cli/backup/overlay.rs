//! The net effect of consecutive steps on each key, in the order of a backup.
//!
//! Steps are unsorted and may be many, so this is an external sort: changes collect in memory, go to a temporary file as
//! sorted runs, and are merged when they are read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::backup::chain::Chain;
use crate::backup::error::Result;
use crate::backup::record::slot_of;
use crate::backup::spool::{Extent, Spool};
use crate::backup::step::{Step, StepRecord};
use crate::backup::step_reader::{Change, Effect, NewValue, StepReader};
use crate::backup::value_versions::VersionMap;

/// The memory for changes that are not yet in a run.
const RUN_BYTES: usize = 64 << 20;
/// The memory that a change takes beside its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 200;
/// A reader keeps about so much of each run in memory.
const BLOCK_BYTES: usize = 32 << 10;

/// What some steps have done to a key.
#[derive(Serialize, Deserialize)]
pub(super) struct NetChange {
    pub(super) position: Vec<u8>,
    pub(super) database: u64,
    pub(super) key: Vec<u8>,
    pub(super) expiry: u64,
    /// The value before `edits`.
    pub(super) start: StartValue,
    pub(super) edits: Vec<Extent>,
    /// The number of the last of these steps.
    step: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) enum StartValue {
    /// The one that the key had before the steps.
    Earlier,
    Deleted,
    New(NewValue),
}

impl NetChange {
    fn followed_by(mut self, mut later: NetChange) -> NetChange {
        if matches!(later.start, StartValue::Earlier) {
            self.edits.append(&mut later.edits);
            later.start = self.start;
            later.edits = self.edits;
        }
        later
    }

    fn bytes(&self) -> usize {
        let value = if let StartValue::New(NewValue::Inline(bytes)) = &self.start { bytes.len() } else { 0 };
        CHANGE_OVERHEAD_BYTES + 2 * self.position.len() + self.key.len() + value
    }

    fn slot(&self) -> u16 {
        slot_of(&self.position)
    }
}

/// Consecutive changes of a run.
#[derive(Clone, Copy)]
struct Block {
    first_slot: u16,
    last_slot: u16,
    extent: Extent,
}

/// The changes of some steps. The default has none.
#[derive(Default)]
pub(super) struct Overlay {
    pub(super) spool: Spool,
    /// Oldest first.
    runs: Vec<Vec<Block>>,
    /// By database, the last step that has flushed it.
    flushes: HashMap<u64, u64>,
}

impl Overlay {
    pub(super) fn has_flushed(&self, database: u64) -> bool {
        self.flushes.contains_key(&database)
    }
}

pub(super) struct OverlayBuilder {
    overlay: Overlay,
    /// Those of the selected keys are current.
    versions: VersionMap,
    changes: BTreeMap<Bytes, NetChange>,
    bytes: usize,
    run_bytes: usize,
}

impl OverlayBuilder {
    /// `versions` are those of the backup before the first step.
    pub(super) fn new(versions: VersionMap) -> OverlayBuilder {
        OverlayBuilder::with_run_bytes(versions, RUN_BYTES)
    }

    pub(super) fn with_run_bytes(versions: VersionMap, run_bytes: usize) -> OverlayBuilder {
        OverlayBuilder { overlay: Overlay::default(), versions, changes: BTreeMap::new(), bytes: 0, run_bytes }
    }

    /// Verifies the next step, and adds its flushes and the `selected` records.
    pub(super) async fn add(
        &mut self,
        chain: &Chain,
        step: &Step,
        selected: impl Fn(&StepRecord<'_>) -> bool,
    ) -> Result<()> {
        let number = step.header.number;
        self.overlay.flushes.extend(step.header.flushed.iter().map(|database| (*database, number)));
        self.versions.flush(&step.header.flushed);
        let mut reader = StepReader::new(chain, step);
        loop {
            let checked = |record: &StepRecord<'_>| {
                if selected(record) { self.versions.apply(record).map(|()| true) } else { Ok(false) }
            };
            let Some(change) = reader.next(&mut self.overlay.spool, checked).await? else { return Ok(()) };
            let Change { position, database, key, expiry, effect, .. } = change;
            let (start, edits) = match effect {
                Effect::Delete => (StartValue::Deleted, Vec::new()),
                Effect::Set(value) => (StartValue::New(value), Vec::new()),
                Effect::Edit { edits, .. } => (StartValue::Earlier, vec![self.overlay.spool.append(&edits)?]),
            };
            let key = key.to_vec();
            let mut net = NetChange { position: position.to_vec(), database, key, expiry, start, edits, step: number };
            if let Some(earlier) = self.changes.remove(&position) {
                self.bytes -= earlier.bytes();
                net = earlier.followed_by(net);
            }
            self.bytes += net.bytes();
            self.changes.insert(position, net);
            if self.bytes >= self.run_bytes {
                self.write_run()?;
            }
        }
    }

    fn write_run(&mut self) -> io::Result<()> {
        let mut changes = std::mem::take(&mut self.changes).into_values().peekable();
        self.bytes = 0;
        let mut run = Vec::new();
        while let Some(first_slot) = changes.peek().map(NetChange::slot) {
            let mut block = Vec::new();
            let mut last_slot = first_slot;
            while let Some(change) = changes.next_if(|_| block.len() < BLOCK_BYTES) {
                last_slot = change.slot();
                block.append(&mut postcard::to_vec(&change).map_err(io::Error::other)?);
            }
            run.push(Block { first_slot, last_slot, extent: self.overlay.spool.append(&block)? });
        }
        self.overlay.runs.push(run);
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<Overlay> {
        self.write_run()?;
        Ok(self.overlay)
    }
}

/// Reads the changes of a range of slots, one for each key.
pub(super) struct OverlayReader {
    overlay: Arc<Overlay>,
    slots: (u16, u16),
    runs: Vec<RunCursor>,
    /// The next position of each run, with the run's index.
    next: BinaryHeap<Reverse<(Vec<u8>, usize)>>,
}

struct RunCursor {
    blocks: VecDeque<Block>,
    changes: VecDeque<NetChange>,
}

impl OverlayReader {
    pub(super) fn new(overlay: &Arc<Overlay>, slots: (u16, u16)) -> io::Result<OverlayReader> {
        let overlaps = |block: &Block| block.last_slot >= slots.0 && block.first_slot <= slots.1;
        let cursor = |run: &Vec<Block>| RunCursor {
            blocks: run.iter().copied().filter(overlaps).collect(),
            changes: VecDeque::new(),
        };
        let runs = overlay.runs.iter().map(cursor).collect();
        let mut reader = OverlayReader { overlay: Arc::clone(overlay), slots, runs, next: BinaryHeap::new() };
        (0..overlay.runs.len()).try_for_each(|index| reader.advance(index))?;
        Ok(reader)
    }

    /// Returns the position of the next change.
    pub(super) fn peek(&self) -> Option<&[u8]> {
        self.next.peek().map(|Reverse((position, _))| &position[..])
    }

    /// Returns the next change, if it is at `position`.
    pub(super) fn take(&mut self, position: &[u8]) -> io::Result<Option<NetChange>> {
        let mut net: Option<NetChange> = None;
        while self.peek() == Some(position)
            && let Some(Reverse((_, index))) = self.next.pop()
            && let Some(change) = self.runs[index].changes.pop_front()
        {
            net = Some(match net {
                Some(earlier) => earlier.followed_by(change),
                None => change,
            });
            self.advance(index)?;
        }
        if let Some(net) = &mut net
            && self.overlay.flushes.get(&net.database).is_some_and(|flush| net.step < *flush)
        {
            net.start = StartValue::Deleted;
            net.edits.clear();
        }
        Ok(net)
    }

    /// Queues the next change of a run.
    fn advance(&mut self, index: usize) -> io::Result<()> {
        let run = &mut self.runs[index];
        while run.changes.is_empty()
            && let Some(block) = run.blocks.pop_front()
        {
            let blob = self.overlay.spool.blob(block.extent);
            let bytes = blob.read_all()?;
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let change: NetChange;
                (change, rest) = postcard::take_from_bytes(rest).map_err(io::Error::other)?;
                if (self.slots.0..=self.slots.1).contains(&change.slot()) {
                    run.changes.push_back(change);
                }
            }
        }
        self.next.extend(run.changes.front().map(|change| Reverse((change.position.clone(), index))));
        Ok(())
    }
}
