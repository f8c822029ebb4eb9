//! The checkpoint of an unfinished backup: what it has stored so far.
//!
//! ```text
//! annulus-checkpoint VERSION SHA-256 of the rest, in hex \n | JSON
//! ```
//!
//! The next backup takes a new snapshot, and builds on the checkpoint as on an earlier backup. So the result shows one
//! moment, however many attempts it has taken.

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::backup::error::{BackupError, Result};
use crate::backup::location::{CHECKPOINTS, Location};
use crate::backup::manifest::{SlotRange, add_checksum, verify_checksum};

const MAGIC: &str = "annulus-checkpoint";
const VERSION: u32 = 1;

/// A location has at most one for each cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// The backup that has written it.
    pub(super) id: String,
    pub(super) cluster: String,
    /// Whether it shares nothing with a complete backup.
    pub(super) is_full: bool,
    pub(super) ranges: Vec<Base>,
}

/// What a range of a backup builds on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Base {
    pub(super) range: SlotRange,
    /// They cover its slots, in order. There are several if a backup has stopped within the range.
    pub(super) parts: Vec<Part>,
}

/// Some slots of a base.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) slots: (u16, u16),
    /// The token of the snapshot of which they are a complete copy, if any.
    pub(super) snapshot: Option<String>,
}

impl From<SlotRange> for Base {
    fn from(range: SlotRange) -> Base {
        Base { parts: vec![Part { slots: range.slots, snapshot: range.snapshot.clone() }], range }
    }
}

impl Base {
    pub(super) fn is_unfinished(&self) -> bool {
        self.parts.len() > 1
    }

    /// Describes a range that is a copy of `snapshot` before `slot`, and as in the `earlier` parts after it. The slot
    /// itself has keys of both.
    pub(super) fn stopped_at(range: SlotRange, slot: u16, snapshot: Option<String>, earlier: &[Part]) -> Base {
        let (first, last) = range.slots;
        let slot = slot.clamp(first, last);
        let mut parts = Vec::from_iter((slot > first).then(|| Part { slots: (first, slot - 1), snapshot }));
        parts.push(Part { slots: (slot, slot), snapshot: None });
        for part in earlier.iter().filter(|part| part.slots.1 > slot) {
            parts.push(Part { slots: (part.slots.0.max(slot + 1), part.slots.1), snapshot: part.snapshot.clone() });
        }
        Base { range, parts }
    }

    fn is_covered(&self) -> bool {
        let (first, last) = self.range.slots;
        let next = |start: u16, Part { slots, .. }: &Part| {
            slots.1.checked_add(1).filter(|end| slots.0 == start && start < *end)
        };
        self.parts.iter().try_fold(first, next).is_some_and(|end| end.checked_sub(1) == Some(last))
    }
}

impl Checkpoint {
    /// Returns the checkpoint of `cluster`, if there is one.
    pub(super) async fn find(location: &Location, cluster: &str) -> Result<Option<Checkpoint>> {
        if !location.list(CHECKPOINTS).await?.iter().any(|object| object.name == cluster) {
            return Ok(None);
        }
        Checkpoint::load(location, cluster).await.map(Some)
    }

    pub(super) async fn load(location: &Location, cluster: &str) -> Result<Checkpoint> {
        let bytes = location.get(CHECKPOINTS, cluster).await?;
        let decoded = verify_checksum(&bytes, MAGIC, VERSION).and_then(|json| {
            let is_valid = |found: &Checkpoint| found.cluster == cluster && found.ranges.iter().all(Base::is_covered);
            serde_json::from_str(json).ok().filter(is_valid).ok_or("is damaged: it is not a checkpoint".to_owned())
        });
        decoded.map_err(|what| location.damaged(CHECKPOINTS, cluster, what))
    }

    pub(super) async fn store(&self, location: &Location) -> Result<()> {
        location.put(CHECKPOINTS, &self.cluster, add_checksum(self, MAGIC, VERSION)).await
    }
}

/// The checkpoint of the running backup, which all its jobs update.
#[derive(Default)]
pub(super) struct CheckpointWriter(Mutex<WriterState>);

#[derive(Default)]
struct WriterState {
    /// `None` before the backup has chosen its bases, and after it has stopped.
    checkpoint: Option<Checkpoint>,
    has_stored: bool,
}

impl CheckpointWriter {
    pub(super) async fn begin(&self, checkpoint: Checkpoint) {
        self.0.lock().await.checkpoint = Some(checkpoint);
    }

    /// Records the state of a range. The location gets it only if `is_worth_storing`, or with a later one.
    pub(super) async fn update(&self, location: &Location, base: Base, is_worth_storing: bool) -> Result<()> {
        let WriterState { checkpoint, has_stored } = &mut *self.0.lock().await;
        let checkpoint = checkpoint.as_mut().ok_or(BackupError::Interrupted)?;
        if let Some(old) = checkpoint.ranges.iter_mut().find(|old| old.range.slots == base.range.slots) {
            *old = base;
        }
        if is_worth_storing {
            *has_stored = true;
            checkpoint.store(location).await?;
        }
        Ok(())
    }

    /// Refuses further updates. Returns whether the location may have a checkpoint of this backup.
    pub(super) async fn stop(&self) -> bool {
        let mut state = self.0.lock().await;
        state.checkpoint = None;
        state.has_stored
    }
}
