//! `annulus backup`: stores a snapshot in a location.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::SLOTS;
use annulus_env::Random as _;
use annulus_env::os::OsRandom;
use annulus_frontend::command::rdb::{PagePart, Piece};
use futures_util::future::try_join;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::backup::blocks::Destination;
use crate::backup::chain::Chain;
use crate::backup::checkpoint::{Base, Checkpoint, CheckpointWriter};
use crate::backup::error::{BackupError, Result};
use crate::backup::location::{CHECKPOINTS, DATA, LEASES, Location};
use crate::backup::manifest::{Inventory, Manifest, Metadata, SlotRange, new_id, writer_of};
use crate::backup::parallel::run_jobs;
use crate::backup::progress::{Progress, warn};
use crate::backup::range_writer::RangeWriter;
use crate::backup::retention::{renew_lease, write_lease};
use crate::backup::snapshot::{Snapshot, SnapshotReader};
use crate::backup::value_versions::BackupVersions;

/// The number of ranges of slots, and so the most jobs that can run at once.
pub(super) const RANGES: u16 = 8;
/// How often a job stores what it has of its range.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// How a backup is made.
#[derive(Clone)]
pub(super) struct BackupOptions {
    /// Whether it shares nothing with earlier backups.
    pub(super) is_full: bool,
    /// Ranges that are read at a time.
    pub(super) jobs: usize,
    /// Whether nodes of 0.4.0 and earlier slow it down while it delays clients.
    pub(super) is_throttled: bool,
    /// Set if a step shares its snapshot.
    pub(super) versions: Option<Arc<BackupVersions>>,
}

/// Stores the snapshot as a new backup.
pub(super) async fn create(
    snapshot: &Arc<Snapshot>,
    location: &Location,
    options: BackupOptions,
    interrupt: &CancellationToken,
) -> Result<Manifest> {
    let id = new_id(snapshot.time_ms, OsRandom.next_u64() as u32);
    // The cleanup does not wait for an outage to end, because the nodes keep the snapshot open meanwhile.
    let stop_retrying = interrupt.child_token();
    let location = &location.retrying_until(&stop_retrying);
    let destination = Destination::new(location.clone(), id.clone());
    // Not interruptible: the write could otherwise complete after the lease has been deleted.
    write_lease(location, &id).await?;
    let progress = Progress::new("backing up", snapshot.keys);
    let backup = Backup { snapshot: Arc::clone(snapshot), destination, checkpoint: Arc::default(), options, progress };
    let written = tokio::select! {
        written = write_objects(&backup) => written,
        never = renew_lease(location, &id) => match never {},
        () = interrupt.cancelled() => Err(BackupError::Interrupted),
    };
    backup.progress.clear();
    let stored = match written {
        // After an error the manifest may exist all the same, so its objects stay.
        Ok(manifest) => {
            let stored = tokio::select! {
                stored = manifest.store(location) => stored,
                never = renew_lease(location, &id) => match never {},
            };
            stop_retrying.cancel();
            stored.map(|()| manifest)
        }
        Err(error) => {
            stop_retrying.cancel();
            if backup.checkpoint.stop().await {
                backup.progress.note("the next backup to this location reuses what this one has stored");
            } else {
                // What cannot be deleted now is deleted along with old backups.
                drop(delete_objects(location, &id).await);
            }
            Err(error)
        }
    };
    if stored.is_ok()
        && let Err(error) = location.delete(CHECKPOINTS, &snapshot.cluster).await
    {
        warn(&error.to_string());
    }
    if let (Err(error), Ok(_)) = (location.delete(LEASES, &id).await, &stored) {
        warn(&error.to_string());
    }
    stored
}

/// Writes the data objects, and returns the manifest that names them.
async fn write_objects(backup: &Backup) -> Result<Manifest> {
    let Backup { snapshot, destination, options, .. } = backup;
    let Destination { location, id, .. } = &**destination;
    let users = snapshot.metadata("users").await?;
    let metadata = Metadata::new(&snapshot.libraries, users, snapshot.metadata("settings").await?);
    let jobs = choose_bases(backup).await?.into_iter().map(|base| {
        let backup = backup.clone();
        async move || {
            let slots = base.range.slots;
            match backup.write_range(base).await {
                Err(error @ BackupError::Damaged { .. }) => {
                    backup.write_range(discard_base(slots, &error, &backup.progress)).await
                }
                written => written,
            }
        }
    });
    let ranges = run_jobs(jobs, options.jobs).await?;
    let inventory = Inventory::take(location).await?;
    ranges.iter().try_for_each(|range| inventory.check(location, range))?;
    let mut manifest = Manifest {
        id: id.clone(),
        cluster: snapshot.cluster.clone(),
        time_ms: snapshot.time_ms,
        ranges,
        is_partial: snapshot.has_unfinished_restore(),
        ..Manifest::default()
    };
    manifest.set_metadata(metadata);
    if let Some(versions) = &options.versions {
        manifest.step = Some(versions.step.clone());
        manifest.versions =
            versions.store(&Chain { location: location.clone(), cluster: snapshot.cluster.clone() }).await?;
    }
    Ok(manifest)
}

/// Returns what the ranges build on, which is also the first state of the backup's checkpoint.
async fn choose_bases(backup: &Backup) -> Result<Vec<Base>> {
    let Backup { snapshot, destination, progress, .. } = backup;
    let location = &destination.location;
    let cluster = &snapshot.cluster;
    let is_full = backup.options.is_full;
    let latest = latest_of(location, cluster, progress).await?;
    let resumed = checkpoint_to_resume(location, cluster, latest.as_ref(), is_full, progress).await?;
    if let Some(Checkpoint { id, .. }) = &resumed {
        progress.note(&format!("reusing what the unfinished backup {id} has stored"));
    }
    let previous = if is_full { None } else { latest.as_ref() };
    let ranges = bases(location, previous, resumed.as_ref(), progress).await?;
    let first = Checkpoint { id: destination.id.clone(), cluster: cluster.clone(), is_full, ranges: ranges.clone() };
    backup.checkpoint.begin(first).await;
    Ok(ranges)
}

/// Returns the cluster's latest backup whose manifest is readable.
async fn latest_of(location: &Location, cluster: &str, progress: &Progress) -> Result<Option<Manifest>> {
    for id in Manifest::list(location).await?.iter().rev() {
        match Manifest::load(location, id).await {
            Ok(manifest) if manifest.cluster == cluster => return Ok(Some(manifest)),
            Ok(_) => {}
            Err(error @ BackupError::Damaged { .. }) => progress.warn(&error.to_string()),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns the checkpoint that a backup of `cluster` builds on, if any. `latest` is its latest complete backup.
pub(super) async fn checkpoint_to_resume(
    location: &Location,
    cluster: &str,
    latest: Option<&Manifest>,
    is_full: bool,
    progress: &Progress,
) -> Result<Option<Checkpoint>> {
    let is_usable = |found: &Checkpoint| (found.is_full || !is_full) && latest.is_none_or(|it| it.id < found.id);
    match Checkpoint::find(location, cluster).await {
        Ok(found) => Ok(found.filter(is_usable)),
        Err(error @ BackupError::Damaged { .. }) => {
            progress.warn(&format!("{error}; what the unfinished backup has stored is not used"));
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Returns what each range builds on: its state in the checkpoint or else in the previous backup, if all its objects exist.
pub(super) async fn bases(
    location: &Location,
    previous: Option<&Manifest>,
    checkpoint: Option<&Checkpoint>,
    progress: &Progress,
) -> Result<Vec<Base>> {
    let inventory = Inventory::take(location).await?;
    let width = SLOTS / RANGES;
    let base = |index| {
        let slots = (index * width, index * width + width - 1);
        let is_usable = |base: &&Base| base.range.slots == slots && inventory.check(location, &base.range).is_ok();
        if let Some(base) = checkpoint.and_then(|checkpoint| checkpoint.ranges.iter().find(is_usable)) {
            return base.clone();
        }
        let Some(range) = previous.and_then(|manifest| manifest.ranges.iter().find(|range| range.slots == slots))
        else {
            return SlotRange { slots, ..SlotRange::default() }.into();
        };
        match inventory.check(location, range) {
            Ok(()) => range.clone().into(),
            Err(error) => discard_base(slots, &error, progress),
        }
    };
    Ok((0..RANGES).map(base).collect())
}

fn discard_base(slots: (u16, u16), error: &BackupError, progress: &Progress) -> Base {
    let (first, last) = slots;
    progress.warn(&format!(
        "{error}; earlier backups that use it cannot be restored, and this one stores slots {first}-{last} in full"
    ));
    SlotRange { slots, ..SlotRange::default() }.into()
}

/// What the jobs of a backup share.
#[derive(Clone)]
struct Backup {
    snapshot: Arc<Snapshot>,
    destination: Arc<Destination>,
    checkpoint: Arc<CheckpointWriter>,
    options: BackupOptions,
    progress: Progress,
}

impl Backup {
    async fn write_range(&self, base: Base) -> Result<SlotRange> {
        let Backup { snapshot, destination, checkpoint, options, progress } = self;
        let slots = base.range.slots;
        let parts = base.parts.clone();
        // If an object of the base turns out to be damaged, the range is read again.
        let is_read_once = base.range.layers.is_empty();
        let mut writer = RangeWriter::new(destination, base).await?;
        let mut saved_at = Instant::now();
        let mut is_complete = true;
        for part in parts {
            let since = part.snapshot.filter(|_| options.versions.as_ref().is_none_or(|versions| !versions.is_first));
            let mut reader = snapshot.read(part.slots).for_backup(options.is_throttled, since);
            if options.versions.is_some() {
                reader = reader.with_versions();
            }
            let mut next = reader.next_parts().await?;
            while let Some(page) = next {
                if let Some(versions) = &options.versions {
                    add_versions(versions, &page, &reader);
                }
                let write = write_page(&mut writer, &page, snapshot.time_ms, progress);
                // The request goes first, so that the nodes read the next page while this one is compressed.
                (next, ()) = try_join(reader.next_parts(), write).await?;
                if is_read_once {
                    reader.release_finished().await?;
                }
                if saved_at.elapsed() >= CHECKPOINT_INTERVAL {
                    let copy_of = if is_complete { reader.complete_copy_of() } else { None };
                    let base = writer.save(copy_of).await?;
                    checkpoint.update(&destination.location, base, true).await?;
                    saved_at = Instant::now();
                }
            }
            is_complete &= reader.complete_copy_of().is_some();
        }
        let mut range = writer.finish().await?;
        if is_complete {
            range.snapshot = Some(snapshot.token.clone());
        }
        let has_new_objects = range.objects().any(|(name, _)| writer_of(name) == Some(&destination.id));
        checkpoint.update(&destination.location, range.clone().into(), has_new_objects).await?;
        snapshot.read(slots).release(slots).await?;
        Ok(range)
    }
}

fn add_versions(versions: &BackupVersions, page: &[PagePart], reader: &SnapshotReader<'_>) {
    for part in page {
        if let PagePart::Piece(piece @ Piece { offset: 0, .. }) = part {
            versions.add(piece, reader.version(piece));
        }
    }
}

async fn write_page(writer: &mut RangeWriter, page: &[PagePart], time_ms: u64, progress: &Progress) -> Result<()> {
    let mut keys = 0;
    let mut bytes = 0;
    for part in page {
        match part {
            PagePart::Piece(piece) => {
                writer.push(piece).await?;
                keys += u64::from(piece.is_last);
                bytes += piece.bytes.len() as u64;
            }
            PagePart::Unchanged(range) => keys += writer.keep(range, time_ms).await?,
        }
    }
    progress.advance(keys, bytes);
    Ok(())
}

async fn delete_objects(location: &Location, id: &str) -> Result<()> {
    for object in location.list(DATA).await?.iter().filter(|object| writer_of(&object.name) == Some(id)) {
        location.delete(DATA, &object.name).await?;
    }
    Ok(())
}
