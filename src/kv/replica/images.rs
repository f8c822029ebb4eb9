//! A replica's side of [images](crate::repair::images): it exports complete partitions, and replaces pending ones.
//!
//! Invariant: an image has every write up to its fence, and lacks no tombstone above its floor. So the source reads the fence
//! before the export, and the floor after it.
//!
//! Invariant: once a pending replica's syncs have begun, no image replaces its records. *Breaks otherwise:* it reports the
//! partition as copied, restarts, and discards what the syncs have fetched just as the move ends.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, Epoch, Lsn, NodeNumber, PartitionId};
use annulus_model::causality::Time;
use annulus_model::membership::ProtocolLevel;
use annulus_storage::{Image, ImageError, ImageExport};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::ledger::Facts;
use crate::replica::{Failure, Replica};
use crate::thresholds::Threshold;

/// An export keeps tables on disk, so it is closed if no piece is requested for this long.
const EXPORT_TTL: Duration = Duration::from_secs(30);
/// A group of images ends with the one that reaches this many files, which bounds the stall of its install.
const INSTALL_FILES: usize = 64;
/// The most pieces that a receiver may request at a time.
pub(crate) const MAX_PIECES_IN_FLIGHT: u32 = 16;

/// Consecutive partitions that are moving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MovingRange {
    pub(crate) first: PartitionId,
    /// For each partition, the epoch in which its replica lists last changed.
    pub(crate) epochs: Vec<Epoch>,
}

/// The state of an image's source. All numbers are times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageSource {
    pub(crate) partitions: Vec<SourcePartition>,
    /// Its hybrid clock, which has numbered the chunk sets.
    pub(crate) clock: u64,
    /// For each database.
    pub(crate) flush_times: Vec<u64>,
}

/// The state of one partition on an image's source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SourcePartition {
    pub(crate) fence: u64,
    pub(crate) floor: u64,
    /// No record has a later dot.
    pub(crate) newest: u64,
}

/// A verified image that is not installed yet.
pub(crate) struct ReceivedImage {
    pub(crate) range: MovingRange,
    pub(crate) source: ImageSource,
    pub(crate) tables: Image,
}

/// What the syncs of a partition may assume after its image.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InstalledImage {
    /// The replica has every write up to this time.
    pub(crate) fence: Time,
    floor: Time,
    floor_lsn: Lsn,
}

/// The outcome of an install.
#[derive(Default)]
pub(crate) struct Installation {
    /// Empty if it has failed.
    pub(crate) installed: BTreeMap<PartitionId, InstalledImage>,
    pub(crate) installed_bytes: u64,
    /// The partitions that may have lost records, even if it has failed.
    pub(crate) discarded: BTreeSet<PartitionId>,
}

struct OpenExport {
    id: u64,
    export: ImageExport,
    produced: u32,
    /// Pieces whose requests were overtaken by later ones.
    waiting: BTreeMap<u32, Vec<u8>>,
}

struct ExportEntry {
    export: Arc<Mutex<OpenExport>>,
    used_at: Duration,
}

/// The open exports, one for each receiver.
#[derive(Default)]
pub(super) struct ImageExports(Mutex<BTreeMap<NodeNumber, ExportEntry>>);

impl MovingRange {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PartitionId, Epoch)> + '_ {
        (self.first.0..=u16::MAX).map(PartitionId).zip(self.epochs.iter().copied())
    }

    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.iter().map(|(partition, _)| partition)
    }

    pub(crate) fn bounds(&self) -> Range<PartitionId> {
        self.first..PartitionId(self.first.0 + self.epochs.len() as u16)
    }
}

/// The operations on images. [`Replica::images`] returns it.
#[derive(Clone, Copy)]
pub(crate) struct Images<'a>(pub(super) &'a Replica);

impl Images<'_> {
    /// Begins the export `id` of the first partitions of `range`, and closes the last one for `receiver`. Returns `None` if this node has
    /// too little data for images. Blocks on disk.
    ///
    /// # Errors
    /// Fails if this replica is no fit source, and on storage errors.
    pub(crate) fn open_export(
        self,
        receiver: NodeNumber,
        id: u64,
        mut range: MovingRange,
    ) -> Result<Option<ImageSource>, Failure> {
        let replica = self.0;
        let stored_bytes = replica.stored_bytes();
        // A replica that has lost data says nothing about the size of the others.
        if stored_bytes < Threshold::MinImageBytes.get() as u64 && replica.data_loss().is_none() {
            return Ok(None);
        }
        let owned = replica.ownership.iter().filter(|state| state.is_owned.load(Ordering::Acquire)).count();
        let fitting = Threshold::ImageBytes.get() as u64 * owned as u64 / stored_bytes.max(1);
        range.epochs.truncate(fitting.max(1) as usize);

        let before = replica.ledger.facts();
        self.check_source(&range, &before)?;
        // A new replica that is a source has only the floor of its own sources.
        let fence = |partition| replica.advertised_fence(partition).max(before.partition(partition).floor);
        let fences = Vec::from_iter(range.partitions().map(fence));
        let old_until = range.partitions().map(|partition| before.floor_lsn(partition)).min().unwrap_or_default();
        let export = replica.engine.export_image(range.bounds(), old_until)?;
        let after = replica.ledger.facts();
        self.check_source(&range, &after)?;
        if after.flushes != before.flushes {
            return Err(Failure::Unavailable("a database was flushed".into()));
        }

        let export = Arc::new(Mutex::new(OpenExport { id, export, produced: 0, waiting: BTreeMap::new() }));
        replica.image_exports.0.lock().insert(receiver, ExportEntry { export, used_at: replica.clock.monotonic() });
        let partitions = range.partitions().zip(fences).map(|(partition, fence)| SourcePartition {
            fence: fence.0,
            floor: after.partition(partition).floor.0,
            newest: replica.newest[usize::from(partition.0)].of_all().0,
        });
        Ok(Some(ImageSource {
            partitions: partitions.collect(),
            clock: replica.clock.hlc_now().0,
            flush_times: self.flush_times(),
        }))
    }

    fn check_source(self, range: &MovingRange, facts: &Facts) -> Result<(), Failure> {
        let replica = self.0;
        let has_lost = |partition| replica.has_lost(partition) || replica.is_quarantined(partition);
        let obstacle = if !self.is_current(range) {
            "the replica lists differ"
        } else if range.partitions().any(has_lost) {
            "this replica is quarantined"
        } else if replica.large_store.damaged_collections().has_repairable() {
            "this replica has a damaged collection"
        } else if facts.flushes.values().any(|flush| !flush.is_applied) {
            "flushed keys are still being removed"
        } else {
            return Ok(());
        };
        Err(Failure::Unavailable(obstacle.into()))
    }

    /// Whether this node is on the replica lists that `range` refers to.
    fn is_current(self, range: &MovingRange) -> bool {
        let is_current = |(partition, epoch): (PartitionId, Epoch)| {
            self.0.partition_state(partition).is_some_and(|state| {
                state.is_owned.load(Ordering::Acquire) && state.lists_epoch.load(Ordering::Acquire) == epoch.0
            })
        };
        !range.epochs.is_empty() && range.iter().all(is_current)
    }

    fn flush_times(self) -> Vec<u64> {
        (0..DATABASES).map(|database| self.0.flush_time(Database(database)).0).collect()
    }

    /// Returns a piece of about `bytes`, or an empty one after the last. Each can be read once. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the export is closed, and on storage errors.
    pub(crate) fn read_piece(
        self,
        receiver: NodeNumber,
        id: u64,
        index: u32,
        bytes: usize,
    ) -> Result<Vec<u8>, Failure> {
        let closed = || Failure::Unavailable("the export is closed".into());
        let export = self.0.image_exports.0.lock().get_mut(&receiver).map(|entry| {
            entry.used_at = self.0.clock.monotonic();
            Arc::clone(&entry.export)
        });
        let export = export.ok_or_else(closed)?;
        let open = &mut *export.lock();
        let room = MAX_PIECES_IN_FLIGHT.saturating_sub(open.waiting.len() as u32);
        if open.id != id || index >= open.produced.saturating_add(room) {
            return Err(closed());
        }
        while open.produced <= index {
            let piece = open.export.next_piece(bytes).map_err(to_failure)?;
            open.waiting.insert(open.produced, piece.unwrap_or_default());
            open.produced += 1;
        }
        open.waiting.remove(&index).ok_or_else(closed)
    }

    /// Closes the exports that their receivers have finished or abandoned.
    pub(crate) fn close_idle_exports(self, now: Duration) {
        self.0.image_exports.0.lock().retain(|_, entry| now < entry.used_at + EXPORT_TTL);
    }

    /// Whether the syncs of a pending partition have begun, in this process or an earlier one.
    pub(crate) fn have_syncs_begun(self, partition: PartitionId) -> bool {
        self.0.ledger.facts().copied_at.contains_key(&partition)
    }

    /// Whether the protocol level has images, and so a ledger that records the start of syncs.
    pub(crate) fn are_supported(self) -> bool {
        self.0.ledger.facts().level() >= ProtocolLevel::IMAGES
    }

    /// Whether an install would now remove the chunks of an upload or of a transaction's staged result.
    pub(crate) fn is_in_use(self, range: &MovingRange) -> bool {
        let is_inside = |cell: &[u8]| range.bounds().contains(&self.0.partition_of_cell(cell));
        let store = &self.0.large_store;
        store.uploads.has_any(is_inside) || store.staged.has_any_of(is_inside)
    }

    /// Replaces pending partitions with `images`, which ascend. Blocks on disk.
    pub(crate) fn install(self, images: Vec<ReceivedImage>) -> Installation {
        let mut outcome = Installation::default();
        let mut images = images.into_iter().peekable();
        while images.peek().is_some() {
            let mut group = Vec::new();
            let mut files = 0;
            while let Some(image) = images.next_if(|_| files < INSTALL_FILES) {
                files += image.tables.file_count();
                group.push(image);
            }
            self.install_group(group, &mut outcome);
        }
        outcome
    }

    /// Installs all of `images`, or none.
    fn install_group(self, images: Vec<ReceivedImage>, outcome: &mut Installation) {
        let replica = self.0;
        let bytes: u64 = images.iter().map(|image| image.tables.bytes()).sum();
        let (tables, origins): (Vec<_>, Vec<_>) =
            images.into_iter().map(|it| (it.tables, (it.range, it.source))).unzip();
        let sources =
            origins.iter().flat_map(|(range, source)| range.partitions().zip(source.partitions.iter().copied()));
        let sources = BTreeMap::from_iter(sources);
        let partitions = Vec::from_iter(sources.keys().copied());
        let mut is_wanted = || {
            if let Some(reason) = origins.iter().find_map(|(range, source)| self.install_obstacle(range, source)) {
                tracing::info!(reason, "discarded the copies of moving partitions");
                return false;
            }
            outcome.discarded.extend(partitions.iter().filter(|it| replica.has_data(**it).unwrap_or(true)));
            sources.iter().for_each(|(partition, source)| self.adopt_bounds(*partition, source));
            replica.large().abandon_except_uploads(&partitions);
            replica.expiry.schedule.forget(|partition, _| sources.contains_key(&partition));
            true
        };
        let installed = replica.reindex_around(&partitions, || replica.engine.install_images(tables, &mut is_wanted));
        match installed.and_then(|installed| Ok(installed?)) {
            Ok(Some(floor_lsn)) => {
                let result =
                    |it: &SourcePartition| InstalledImage { fence: Time(it.fence), floor: Time(it.floor), floor_lsn };
                outcome.installed.extend(sources.iter().map(|(partition, source)| (*partition, result(source))));
                outcome.installed_bytes += bytes;
                partitions.iter().for_each(|partition| replica.ownership[usize::from(partition.0)].end_bootstrap());
            }
            Ok(None) => {}
            Err(failure) => tracing::warn!(%failure, "cannot install the copies of moving partitions"),
        }
        partitions.iter().for_each(|partition| replica.txn_log.mark_txn_log_nonempty(*partition));
    }

    fn install_obstacle(self, range: &MovingRange, source: &ImageSource) -> Option<&'static str> {
        let replica = self.0;
        let is_replaceable = |partition| {
            replica.is_pending(partition) && !replica.has_lost(partition) && !self.have_syncs_begun(partition)
        };
        // Either node may have more, from its time as a standalone node. No other node ever has those.
        let required = replica.agreed_flush_times.iter().map(|time| time.load(Ordering::Acquire));
        let has_all_flushes = source.flush_times.iter().zip(required).all(|(applied, required)| *applied >= required);
        if !self.is_current(range) {
            Some("the replica lists have changed")
        } else if !range.partitions().all(is_replaceable) {
            Some("a partition is quarantined, or its sync has begun")
        } else if !has_all_flushes {
            Some("a database was flushed")
        } else if self.is_in_use(range) {
            Some("a large write is in progress")
        } else {
            None
        }
    }

    /// Call it while the partition's writes stall.
    fn adopt_bounds(self, partition: PartitionId, source: &SourcePartition) {
        let replica = self.0;
        replica.gc.floors.raise_fence(partition, Time(source.floor));
        replica.newest[usize::from(partition.0)].raise_all(Time(source.newest));
    }

    /// Durably records that the syncs of pending partitions begin, with the floors of their images. Blocks on disk.
    ///
    /// # Errors
    /// Fails if the ledger cannot be written.
    pub(crate) fn begin_syncs(self, partitions: &[(PartitionId, Option<InstalledImage>)]) -> Result<(), Failure> {
        let replica = self.0;
        if partitions.iter().all(|(partition, _)| self.have_syncs_begun(*partition)) {
            return Ok(());
        }
        let now = replica.clock.hlc_now();
        let images = || partitions.iter().filter_map(|(partition, image)| Some((*partition, (*image)?)));
        let images = || images().filter(|(_, image)| image.floor > Time::ZERO);
        replica.ledger.update(|facts| {
            facts.copied_at.extend(partitions.iter().map(|(partition, _)| (*partition, now)));
            for (partition, image) in images() {
                facts.raise_floor(partition, image.floor);
                facts.floor_lsns.insert(partition, image.floor_lsn);
            }
        })?;
        images().for_each(|(partition, image)| replica.gc.floors.raise_floor(partition, image.floor));
        Ok(())
    }
}

/// Converts the error of an export or an import.
pub(crate) fn to_failure(error: ImageError) -> Failure {
    match error {
        ImageError::Storage(error) => error.into(),
        other => Failure::Storage(other.to_string().into()),
    }
}
