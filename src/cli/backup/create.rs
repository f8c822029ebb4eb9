//! `annulus backup`: stores a snapshot in a location.

use std::sync::Arc;

use annulus_base::types::SLOTS;
use annulus_env::Random as _;
use annulus_env::os::OsRandom;
use annulus_frontend::command::rdb::PagePart;
use tokio_util::sync::CancellationToken;

use crate::backup::blocks::Destination;
use crate::backup::error::{BackupError, Result};
use crate::backup::location::{DATA, LEASES, Location};
use crate::backup::manifest::{Base64, Inventory, Manifest, SlotRange, StoredUser, new_id, writer_of};
use crate::backup::parallel::run_jobs;
use crate::backup::progress::{Progress, warn};
use crate::backup::range_writer::RangeWriter;
use crate::backup::retention::{renew_lease, write_lease};
use crate::backup::snapshot::Snapshot;

/// The number of ranges of slots, and so the most jobs that can run at once.
pub(super) const RANGES: u16 = 8;

/// How a backup is made.
#[derive(Clone, Copy)]
pub(super) struct BackupOptions {
    /// Whether it shares nothing with earlier backups.
    pub(super) is_full: bool,
    /// Ranges that are read at a time.
    pub(super) jobs: usize,
    /// Whether it slows down while it delays clients.
    pub(super) is_throttled: bool,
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
    let written = tokio::select! {
        written = write_objects(snapshot, &destination, options, &progress) => written,
        never = renew_lease(location, &id) => match never {},
        () = interrupt.cancelled() => Err(BackupError::Interrupted),
    };
    progress.clear();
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
            // What cannot be deleted now is deleted along with old backups.
            drop(delete_objects(location, &id).await);
            Err(error)
        }
    };
    if let (Err(error), Ok(_)) = (location.delete(LEASES, &id).await, &stored) {
        warn(&error.to_string());
    }
    stored
}

/// Writes the data objects, and returns the manifest that names them.
async fn write_objects(
    snapshot: &Arc<Snapshot>,
    destination: &Arc<Destination>,
    options: BackupOptions,
    progress: &Progress,
) -> Result<Manifest> {
    let Destination { location, id, .. } = &**destination;
    let user = |[name, rules]: [Vec<u8>; 2]| StoredUser { name: Base64(name), rules: Base64(rules) };
    let users = match snapshot.metadata("users").await? {
        Some(listed) => StoredUser::with_default(listed.into_iter().map(user).collect()),
        None => Vec::new(),
    };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let settings = snapshot.metadata("settings").await?;
    let has_default_settings = settings.as_ref().is_some_and(Vec::is_empty);
    let settings = settings.iter().flatten().map(|[name, value]| (text(name), text(value))).collect();
    let previous = if options.is_full { None } else { latest_of(location, &snapshot.cluster, progress).await? };
    let jobs = bases(location, previous.as_ref(), progress).await?.into_iter().map(|base| {
        let (snapshot, destination, progress) = (Arc::clone(snapshot), Arc::clone(destination), progress.clone());
        async move || {
            let slots = base.slots;
            match write_range(&snapshot, &destination, base, options, &progress).await {
                Err(error @ BackupError::Damaged { .. }) => {
                    let base = discard_base(slots, &error, &progress);
                    write_range(&snapshot, &destination, base, options, &progress).await
                }
                written => written,
            }
        }
    });
    let ranges = run_jobs(jobs, options.jobs).await?;
    let inventory = Inventory::take(location).await?;
    ranges.iter().try_for_each(|range| inventory.check(location, range))?;
    let libraries = snapshot.libraries.iter().cloned().map(Base64).collect();
    Ok(Manifest {
        id: id.clone(),
        cluster: snapshot.cluster.clone(),
        time_ms: snapshot.time_ms,
        ranges,
        libraries,
        users,
        settings,
        has_default_settings,
        is_partial: snapshot.has_unfinished_restore(),
    })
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

/// Returns what each range builds on: its state in the previous backup if all its objects exist, or else nothing.
pub(super) async fn bases(
    location: &Location,
    previous: Option<&Manifest>,
    progress: &Progress,
) -> Result<Vec<SlotRange>> {
    let (inventory, width) = (Inventory::take(location).await?, SLOTS / RANGES);
    let base = |index| {
        let slots = (index * width, index * width + width - 1);
        let Some(range) = previous.and_then(|manifest| manifest.ranges.iter().find(|range| range.slots == slots))
        else {
            return SlotRange { slots, ..SlotRange::default() };
        };
        inventory.check(location, range).map_or_else(|error| discard_base(slots, &error, progress), |()| range.clone())
    };
    Ok((0..RANGES).map(base).collect())
}

fn discard_base(slots: (u16, u16), error: &BackupError, progress: &Progress) -> SlotRange {
    let (first, last) = slots;
    progress.warn(&format!(
        "{error}; earlier backups that use it cannot be restored, and this one stores slots {first}-{last} in full"
    ));
    SlotRange { slots, ..SlotRange::default() }
}

async fn write_range(
    snapshot: &Snapshot,
    destination: &Arc<Destination>,
    base: SlotRange,
    options: BackupOptions,
    progress: &Progress,
) -> Result<SlotRange> {
    let mut reader = snapshot.read(base.slots).for_backup(options.is_throttled, base.snapshot.clone());
    let slots = base.slots;
    // If an object of the base turns out to be damaged, the range is read again.
    let is_read_once = base.layers.is_empty();
    let mut writer = RangeWriter::new(destination, base).await?;
    while let Some(parts) = reader.next_parts().await? {
        let (mut keys, mut bytes) = (0, 0);
        for part in &parts {
            match part {
                PagePart::Piece(piece) => {
                    writer.push(piece).await?;
                    keys += u64::from(piece.is_last);
                    bytes += piece.bytes.len() as u64;
                }
                PagePart::Unchanged(range) => keys += writer.keep(range, snapshot.time_ms).await?,
            }
        }
        progress.advance(keys, bytes);
        if is_read_once {
            reader.release_finished().await?;
        }
    }
    let range = SlotRange { snapshot: reader.complete_copy_of(), ..writer.finish().await? };
    reader.release(slots).await?;
    Ok(range)
}

async fn delete_objects(location: &Location, id: &str) -> Result<()> {
    for object in location.list(DATA).await?.iter().filter(|object| writer_of(&object.name) == Some(id)) {
        location.delete(DATA, &object.name).await?;
    }
    Ok(())
}
