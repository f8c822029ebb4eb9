//! Deletes old backups, and then the objects that no backup needs.
//!
//! A running backup needs objects that no manifest names: its own, and those of a base that may be deleted meanwhile.
//! So it writes a lease before it chooses its base, and removes the lease after it has written its manifest. No data
//! object is deleted while a lease is live. The objects of an unfinished backup stay as long as its checkpoint.
//!
//! Steps are deleted after the backup before them, so an interruption leaves no backup without its steps.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use annulus_env::os::{OsClock, OsDisk};
use annulus_env::{Clock as _, Disk as _};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::HumanBytes;
use tokio::time::sleep;

use crate::backup::chain::{Chain, ChainBackup};
use crate::backup::checkpoint::Checkpoint;
use crate::backup::error::{BackupError, Result};
use crate::backup::location::{CHECKPOINTS, DATA, LEASES, Location, MANIFESTS};
use crate::backup::manifest::{Manifest, is_id, writer_of};
use crate::backup::progress::{counted, print, warn};
use crate::backup::step::{step_name, step_number};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// A lease that was not renewed for this long is that of a killed process. S3 allows clocks to differ by half of it.
pub(super) const LEASE_MS: u64 = 30 * 60_000;
/// A checkpoint that was not written for this long is of a cluster that is no longer backed up.
pub(super) const CHECKPOINT_MS: u64 = 14 * 86_400_000;
const PARALLEL_DELETES: usize = 16;

pub(super) async fn write_lease(location: &Location, id: &str) -> Result<()> {
    location.put(LEASES, id, b"This backup is being written.\n".to_vec()).await
}

/// Keeps a lease live until the future is dropped.
pub(super) async fn renew_lease(location: &Location, id: &str) -> Infallible {
    loop {
        sleep(RENEWAL_INTERVAL).await;
        // If the lease expires and objects are deleted, the backup notices before it writes its manifest.
        drop(write_lease(location, id).await);
    }
}

/// Deletes what the `keep` latest backups of the cluster of `own` do not need, and reports it.
pub(super) async fn prune(location: &Location, own: &Manifest, keep: usize) -> Result<()> {
    let flag = if own.step.is_some() { "--keep-for" } else { "--keep" };
    let expired = expire(location, own, keep).await?;
    for id in expired.deleted {
        print(&format!("deleted backup {id}"));
    }
    if own.is_partial {
        warn(&format!("{flag} deletes no backup while a restore is unfinished"));
    }
    for id in expired.spared {
        warn(&format!(
            "backup {id} is kept in spite of {flag}, because later ones are empty or were taken during a restore. If \
             the cluster is meant to be empty, delete it with `annulus backups --delete`"
        ));
    }
    let chain = Chain { location: location.clone(), cluster: own.cluster.clone() };
    free_space(location, own.step.is_some().then_some(&chain)).await
}

/// Returns how many of the latest `backups` it takes to restore any time that is at most `age` before `now_ms`.
pub(super) fn count_needed(backups: &[ChainBackup], now_ms: u64, age: Duration) -> usize {
    1 + backups.iter().filter(|backup| Duration::from_millis(now_ms.saturating_sub(backup.time_ms)) < age).count()
}

/// Deletes the data objects and the steps of `chain` that no backup needs, and reports it.
pub(super) async fn free_space(location: &Location, chain: Option<&Chain>) -> Result<()> {
    match collect_garbage(location).await? {
        Collected::Freed(0) => {}
        Collected::Freed(bytes) => print(&format!("freed {}", HumanBytes(bytes))),
        Collected::Postponed(why) => {
            warn(&format!("no space was freed this time, because {why}"));
            return Ok(());
        }
    }
    if let Some(chain) = chain
        && let count @ 1.. = delete_steps(chain).await?
    {
        print(&format!("deleted {}", counted(count as u64, "step")));
    }
    Ok(())
}

/// Deletes the steps before the chain's oldest backup, or all if it has none. Returns their number.
async fn delete_steps(chain: &Chain) -> Result<usize> {
    let location = &chain.location;
    // A killed follower may have left parts after the last step.
    let (oldest_part, oldest_step) = match chain.backups().await?.first() {
        Some(backup) => (backup.step.number, backup.step.number),
        None => (u64::MAX, chain.retire_numbers().await? + 1),
    };
    let mut count = 0;
    for (folder, oldest) in [(chain.parts_folder(), oldest_part), (chain.steps_folder(), oldest_step)] {
        let is_old = |name: &str| name.split('-').next().and_then(step_number).is_some_and(|number| number < oldest);
        let mut names = location.names_after(&folder, &step_name(0)).await?;
        names.retain(|name| is_old(name));
        let deletes = stream::iter(&names).map(|name| location.delete(&folder, name));
        deletes.buffered(PARALLEL_DELETES).try_collect::<()>().await?;
        for (_, file) in location.staging_files(&folder)?.iter().filter(|(name, _)| is_old(name)) {
            drop(OsDisk.remove(file));
        }
        count = names.len();
    }
    Ok(count)
}

/// The outcome of [`expire`], as ids of backups.
#[derive(Default)]
pub(super) struct Expired {
    pub(super) deleted: Vec<String>,
    /// Those that stay only because they are the latest with keys.
    pub(super) spared: Vec<String>,
}

/// Deletes the manifests of the backups of the cluster of `own` that are older than its `keep` latest ones. The latest backup
/// with keys stays too: scheduled backups go on after a FLUSHALL.
///
/// They also go on during the restore that follows. So a partial backup deletes nothing, and takes the place of no other.
///
/// Backups with steps and those without are counted apart, so that a scheduled backup never shortens what steps can restore.
pub(super) async fn expire(location: &Location, own: &Manifest, keep: usize) -> Result<Expired> {
    if own.is_partial {
        return Ok(Expired::default());
    }
    let mut backups = vec![Summary::of(own)];
    let is_of_series = |other: &Manifest| other.cluster == own.cluster && other.step.is_some() == own.step.is_some();
    for id in Manifest::list(location).await? {
        match Manifest::load(location, &id).await {
            Ok(manifest) if is_of_series(&manifest) && id != own.id => backups.push(Summary::of(&manifest)),
            Ok(_) | Err(BackupError::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    backups.sort_by(|one, other| one.id.cmp(&other.id));
    let complete = || backups.iter().rev().filter(|backup| !backup.is_partial);
    let Some(oldest_kept) = complete().nth(keep.saturating_sub(1)) else { return Ok(Expired::default()) };
    // A partial backup may have the only copy of later writes.
    let with_keys = [complete().find(|backup| backup.has_keys), backups.iter().rfind(|backup| backup.has_keys)];
    // A later backup can have finished first.
    let old = backups.iter().map(|backup| backup.id.clone()).filter(|id| *id < oldest_kept.id && *id < own.id);
    let (spared, deleted): (Vec<_>, Vec<_>) = old.partition(|id| with_keys.iter().flatten().any(|it| it.id == *id));
    for id in &deleted {
        location.delete(MANIFESTS, id).await?;
    }
    Ok(Expired { deleted, spared })
}

/// What [`expire`] needs of a manifest.
struct Summary {
    id: String,
    is_partial: bool,
    has_keys: bool,
}

impl Summary {
    fn of(manifest: &Manifest) -> Summary {
        // The marker of the restore does not count.
        let has_keys = manifest.keys() > u64::from(manifest.is_partial);
        Summary { id: manifest.id.clone(), is_partial: manifest.is_partial, has_keys }
    }
}

/// The outcome of [`collect_garbage`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Collected {
    /// This many bytes were freed.
    Freed(u64),
    /// Nothing was deleted, for this reason.
    Postponed(String),
}

/// Deletes the data objects that no manifest or checkpoint names.
pub(super) async fn collect_garbage(location: &Location) -> Result<Collected> {
    collect_garbage_at(location, OsClock::new().wall_ms()).await
}

pub(super) async fn collect_garbage_at(location: &Location, now_ms: u64) -> Result<Collected> {
    // Objects are listed first, so the backup that wrote one either still has its lease or has its manifest.
    let (mut unused, staging) = (location.list(DATA).await?, location.staging_files(DATA)?);
    // A backup that starts after the leases are checked may build on one of these, even if that is deleted next.
    let mut needed = BTreeSet::new();
    if let Some(postponed) = add_needed(location, &mut needed).await? {
        return Ok(postponed);
    }
    for lease in location.list(LEASES).await?.iter().filter(|lease| is_id(&lease.name)) {
        if now_ms < lease.modified_ms + LEASE_MS {
            let why = format!("backup {} is running, or was killed less than 30 minutes ago", lease.name);
            return Ok(Collected::Postponed(why));
        }
        location.delete(LEASES, &lease.name).await?;
    }
    if let Some(postponed) = add_needed(location, &mut needed).await? {
        return Ok(postponed);
    }
    for checkpoint in location.list(CHECKPOINTS).await? {
        // Its objects stay until the next time, because a backup may just have begun to build on them.
        if now_ms >= checkpoint.modified_ms + CHECKPOINT_MS {
            location.delete(CHECKPOINTS, &checkpoint.name).await?;
        }
    }
    unused.retain(|object| writer_of(&object.name).is_some() && !needed.contains(&object.name));
    let deletes = stream::iter(&unused).map(|object| location.delete(DATA, &object.name));
    deletes.buffer_unordered(PARALLEL_DELETES).try_collect::<()>().await?;
    for (_, file) in staging.iter().filter(|(object, _)| writer_of(object).is_some()) {
        // It is gone if its backup has finished since.
        drop(OsDisk.remove(file));
    }
    Ok(Collected::Freed(unused.iter().map(|object| object.bytes).sum()))
}

/// Adds the objects that the checkpoints and manifests name. Returns why nothing may be deleted if a manifest is unreadable.
async fn add_needed(location: &Location, needed: &mut BTreeSet<String>) -> Result<Option<Collected>> {
    for listed in location.list(CHECKPOINTS).await? {
        match Checkpoint::load(location, &listed.name).await {
            Ok(checkpoint) => {
                let objects = checkpoint.ranges.iter().flat_map(|base| base.range.objects());
                needed.extend(objects.map(|(name, _)| name.to_owned()));
            }
            // No backup builds on it.
            Err(BackupError::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    for id in Manifest::list(location).await? {
        match Manifest::load(location, &id).await {
            Ok(manifest) => needed.extend(manifest.objects().map(|(name, _)| name.to_owned())),
            Err(error @ BackupError::Damaged { .. }) => return Ok(Some(Collected::Postponed(error.to_string()))),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}
