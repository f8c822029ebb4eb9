//! `annulus restore`: fills a new cluster from a backup, through the sender of `annulus import`.
//!
//! Sending a key replaces it, so a resumed restore can safely repeat the keys after the last recorded position.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{DATABASES, plain};
use annulus_script::LibrarySource;
use parking_lot::Mutex;
use redis_protocol::resp2::types::OwnedFrame;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout};

use crate::cli::Access;
use crate::cli::backup::chunks::{ChunkReader, ChunkedValue};
use crate::cli::backup::error::{BackupError, Result};
use crate::cli::backup::layers::LayerMerge;
use crate::cli::backup::location::Location;
use crate::cli::backup::manifest::{LibraryText, Manifest, SlotRange};
use crate::cli::backup::parallel::run_jobs;
use crate::cli::backup::progress::{Progress, contents, print, warn};
use crate::cli::backup::record::{Entry, RDB_VERSION, Value};
use crate::cli::backup::restore_marker::{MARKER_KEY, RestoreMarker};
use crate::cli::backup::verify::verify;
use crate::cli::client::unexpected_reply;
use crate::cli::import::{KeySender, RdbPair};

/// How often progress is recorded in the cluster.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);
/// Megabytes of large values that all ranges together send at a time, and the most that one value counts for: a longer
/// one is sent in small parts.
const LARGE_VALUE_MEGABYTES: usize = 32;
const MAX_VALUE_MEGABYTES: u64 = 16;

/// Restores the backup `wanted`. Without one, continues an unfinished restore, or else takes the latest backup.
pub(super) async fn restore(
    location: &Location,
    wanted: Option<&str>,
    (place, access): (&str, &Access),
    skips_refused: bool,
) -> Result<Manifest> {
    let at_node = |error: std::io::Error| BackupError::Failed(format!("cannot use the node at {place}: {error}"));
    let mut target = KeySender::connect(place, access).await.map_err(at_node)?;
    let unfinished = RestoreMarker::read(&mut target).await.map_err(at_node)?;
    let wanted = wanted.or(unfinished.as_ref().map(|marker| marker.backup.as_str()));
    let id = Manifest::choose(location, wanted).await?;
    let manifest = Manifest::load(location, &id).await?;
    if wanted.is_none() {
        check_one_cluster(location, &manifest).await?;
    }
    if check_target(&mut target, &manifest).await?.is_none() {
        check_empty(&mut target, None).await?;
    }
    verify(location, &manifest).await?;

    // Verifying can take hours, so the connection and the check are renewed.
    let mut target = KeySender::connect(place, access).await.map_err(at_node)?;
    let earlier = check_target(&mut target, &manifest).await?;
    if earlier.is_some() {
        print(&format!("resuming the restore of backup {id}"));
    }
    let marker = RestoreMarker::claim(&mut target, &id, earlier).await?;
    let shared = Arc::new(Restore {
        location: location.clone(),
        place: place.to_owned(),
        access: access.clone(),
        skipped: skips_refused.then(AtomicU64::default),
        marker: Mutex::new(marker.clone()),
        large_values: Semaphore::new(LARGE_VALUE_MEGABYTES),
        progress: Progress::new("restoring", manifest.keys()),
    });
    let written = shared.write_all(&manifest, &mut target).await;
    shared.progress.clear();
    let skipped_libraries = match written {
        Ok(skipped) => skipped,
        Err(error) => return Err(marker.explain(&mut target, error).await),
    };
    match (shared.skipped.as_ref().map_or(0, |skipped| skipped.load(Ordering::Relaxed)), skipped_libraries) {
        (0, 0) => Ok(manifest),
        (keys, libraries) => {
            Err(BackupError::Failed(format!("backup {id} is restored except for {}", contents(keys, libraries))))
        }
    }
}

/// Loads the function libraries, in place of any with the same names. Returns how many it has skipped.
async fn restore_libraries(target: &mut KeySender, manifest: &Manifest, skips_refused: bool) -> Result<usize> {
    let mut skipped = 0;
    for LibraryText(text) in &manifest.libraries {
        let Err(error) = target.call_with_retry(&[b"FUNCTION", b"LOAD", b"REPLACE", text]).await else { continue };
        let (name, why) = (LibrarySource::new(text).map(|source| source.name).unwrap_or_default(), error.to_string());
        let is_refused = why.starts_with("ERR ") || why.starts_with("NOPERM ");
        let problem = format!("cannot load the function library `{name}`: {why}");
        if !(is_refused && skips_refused) {
            let skipping = if is_refused { " With --skip-refused it goes on without the library." } else { "" };
            return Err(BackupError::Failed(format!(
                "{problem}\nThe restore is incomplete. Remove the cause, and run the command again to resume it.{skipping}"
            )));
        }
        warn(&problem);
        skipped += 1;
    }
    Ok(skipped)
}

/// Refuses to choose among the backups of several clusters, where the latest one might be that of a test cluster.
async fn check_one_cluster(location: &Location, latest: &Manifest) -> Result<()> {
    for id in Manifest::list(location).await? {
        match Manifest::load(location, &id).await {
            Ok(other) if other.cluster != latest.cluster => {
                let why = format!(
                    "{location} has backups of several clusters; choose one with --backup (see `annulus backups`)"
                );
                return Err(BackupError::Refused(why));
            }
            Ok(_) | Err(BackupError::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Checks that the cluster, if it is empty, may receive the backup. Returns the marker if it has received a part of it.
async fn check_target(target: &mut KeySender, manifest: &Manifest) -> Result<Option<RestoreMarker>> {
    let refused = |why: String| Err(BackupError::Refused(why));
    let OwnedFrame::BulkString(info) = target.call_with_retry(&[b"INFO", b"cluster"]).await? else {
        return Err(unexpected_reply().into());
    };
    let info = String::from_utf8_lossy(&info);
    let cluster = info.lines().find_map(|line| line.strip_prefix("cluster_id:")).ok_or_else(unexpected_reply)?;
    let id = &manifest.id;
    if cluster == manifest.cluster {
        return refused(format!("backup {id} was taken from this cluster; restore it into a new one"));
    }
    match RestoreMarker::read(target).await? {
        Some(RestoreMarker { backup, .. }) if backup != *id => refused(format!(
            "the cluster holds an unfinished restore of backup {}; resume that, or restore {id} into a new cluster",
            plain(&backup)
        )),
        marker => Ok(marker),
    }
}

/// Refuses a cluster that has keys, apart from `own_key` in database 0.
async fn check_empty(target: &mut KeySender, own_key: Option<&[u8]>) -> Result<()> {
    for database in 0..DATABASES {
        target.select(database.into());
        if has_keys(target, own_key.filter(|_| database == 0)).await? {
            let why = format!("the cluster is not empty (database {database} has keys); restore into a new one");
            return Err(BackupError::Refused(why));
        }
    }
    Ok(())
}

/// Scans the selected database, because DBSIZE is approximate.
async fn has_keys(target: &mut KeySender, ignored: Option<&[u8]>) -> Result<bool> {
    let is_ignored = |key: &OwnedFrame| matches!(key, OwnedFrame::BulkString(key) if Some(&key[..]) == ignored);
    let mut cursor = b"0".to_vec();
    loop {
        let reply = target.call_with_retry(&[b"SCAN", &cursor, b"COUNT", b"1000"]).await?;
        let OwnedFrame::Array(reply) = reply else { return Err(unexpected_reply().into()) };
        match reply.as_slice() {
            [_, OwnedFrame::Array(keys)] if !keys.iter().all(is_ignored) => return Ok(true),
            [OwnedFrame::BulkString(next), _] if next == b"0" => return Ok(false),
            [OwnedFrame::BulkString(next), _] => cursor.clone_from(next),
            _ => return Err(unexpected_reply().into()),
        }
    }
}

/// What the jobs of a restore share.
struct Restore {
    location: Location,
    place: String,
    access: Access,
    /// The number of refused keys, if they are skipped.
    skipped: Option<AtomicU64>,
    marker: Mutex<RestoreMarker>,
    large_values: Semaphore,
    progress: Progress,
}

impl Restore {
    /// Does everything that follows the claim. Returns how many libraries it has skipped.
    async fn write_all(self: &Arc<Self>, manifest: &Manifest, target: &mut KeySender) -> Result<usize> {
        let incomplete = |error: BackupError| match error {
            BackupError::Refused(_) => error,
            _ => {
                BackupError::Failed(format!("{error}\nThe restore is incomplete. Run the command again to resume it."))
            }
        };
        self.begin(manifest, target).await.map_err(incomplete)?;
        let skipped = restore_libraries(target, manifest, self.skipped.is_some()).await?;
        self.send_all(manifest, target).await.map_err(incomplete)?;
        Ok(skipped)
    }

    /// Checks once more that the cluster is empty: another restore may have run from start to end before the claim.
    async fn begin(&self, manifest: &Manifest, target: &mut KeySender) -> Result<()> {
        let mut marker = self.marker.lock().clone();
        if marker.positions.is_empty() {
            let checked = check_empty(target, Some(MARKER_KEY)).await;
            if matches!(checked, Err(BackupError::Refused(_))) {
                marker.remove(target).await?;
            }
            checked?;
        }
        marker.positions.resize(manifest.ranges.len(), Vec::new());
        marker.save(target).await?;
        *self.marker.lock() = marker;
        Ok(())
    }

    /// Sends all ranges while it records their progress, and then removes the marker.
    async fn send_all(self: &Arc<Self>, manifest: &Manifest, target: &mut KeySender) -> Result<()> {
        let jobs = manifest.ranges.iter().cloned().enumerate().map(|(index, range)| {
            let shared = Arc::clone(self);
            async move || shared.send_range(index, range).await
        });
        let (marker, finished) = (|| self.marker.lock().clone(), Notify::new());
        let send = async {
            run_jobs(jobs, manifest.ranges.len().max(1)).await?;
            finished.notify_one();
            Ok(())
        };
        let record = async {
            while timeout(CHECKPOINT_INTERVAL, finished.notified()).await.is_err() {
                marker().save(target).await?;
            }
            marker().remove(target).await
        };
        tokio::try_join!(send, record).map(drop)
    }

    async fn send_range(&self, index: usize, range: SlotRange) -> Result<()> {
        let mut merge = LayerMerge::open(&self.location, &range.layers, 0).await?;
        let chunks = Arc::new(Mutex::new(ChunkReader::new(&self.location, range.packs)?));
        let mut sender = KeySender::connect(&self.place, &self.access).await?;
        sender.set_fence(Some(self.marker.lock().fence()));
        let restored = self.marker.lock().positions[index].clone();
        let (mut keys, mut bytes, mut last_checkpoint) = (0, 0, Instant::now());
        while let Some(versions) = merge.next().await? {
            let is_new = versions.position[..] > restored[..];
            if let Some(entry) = versions.latest_entry() {
                keys += 1;
                // A backup of a half-restored cluster contains that cluster's marker.
                if is_new && (entry.database, entry.key) != (0, MARKER_KEY) {
                    bytes += self.send(&mut sender, entry, &chunks).await?;
                }
            }
            if merge.peek().is_none() || last_checkpoint.elapsed() >= CHECKPOINT_INTERVAL {
                sender.flush().await?;
                for line in sender.refused.lines.drain(..) {
                    let text = format!("the cluster refused the key {line}");
                    let Some(skipped) = &self.skipped else { return Err(BackupError::Failed(text)) };
                    skipped.fetch_add(1, Ordering::Relaxed);
                    self.progress.warn(&text);
                }
                if is_new {
                    self.marker.lock().positions[index] = versions.position.to_vec();
                }
                self.progress.advance(std::mem::take(&mut keys), std::mem::take(&mut bytes));
                last_checkpoint = Instant::now();
            }
        }
        Ok(())
    }

    /// Sends or queues a key, and returns the size of its value.
    async fn send(&self, sender: &mut KeySender, entry: Entry<'_>, chunks: &Arc<Mutex<ChunkReader>>) -> Result<u64> {
        let (key, expiry) = (entry.key.to_vec(), i64::try_from(entry.expiry).ok().filter(|expiry| *expiry > 0));
        let (pair, _permit) = match entry.value {
            Value::Inline(value) => (RdbPair::from_bytes(key, expiry, value.to_vec(), RDB_VERSION), None),
            Value::Chunks(list) => {
                let value = ChunkedValue::new(chunks, list);
                let size = value.size();
                let permit = self.large_values.acquire_many((size >> 20).min(MAX_VALUE_MEGABYTES) as u32).await.ok();
                (RdbPair::from_source(key, expiry, (Arc::new(value), size), RDB_VERSION)?, permit)
            }
        };
        let size = pair.size;
        sender.select(entry.database);
        sender.restore(pair, &mut |_| self.progress.advance(0, 0)).await?;
        Ok(size)
    }
}
