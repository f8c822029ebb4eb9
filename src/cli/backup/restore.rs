//! `annulus restore`: writes a backup, or a part of it, into a cluster, through the sender of `annulus import`.
//!
//! Sending a key is idempotent, so a resumed restore can safely repeat the keys after the last recorded position.
//! Of the earlier keys it repeats those that were refused.
//!
//! Invariant: a restore succeeds only if every selected key was written, or listed as kept or expired, in some run.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{DATABASES, plain};
use annulus_kv::services::BackupSibling;
use annulus_model::causality::MAX_SIBLINGS;
use parking_lot::Mutex;
use redis_protocol::resp2::types::OwnedFrame;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout};

use crate::Access;
use crate::backup::chain::Chain;
use crate::backup::dry_run::preview_keys;
use crate::backup::error::{BackupError, Result};
use crate::backup::expiry::{has_expired, has_ttl_passed};
use crate::backup::key_reader::{KeyReader, StoredKey};
use crate::backup::location::Location;
use crate::backup::manifest::{Manifest, SlotRange};
use crate::backup::overlay::Overlay;
use crate::backup::parallel::run_jobs;
use crate::backup::progress::{Progress, contents, counted, print, warn};
use crate::backup::record::RDB_VERSION;
use crate::backup::restore_marker::{MARKER_KEY, RangeOutcome, RestoreMarker, is_marker};
use crate::backup::restore_metadata::MetadataRestore;
use crate::backup::restore_options::{Part, RestoreOptions};
use crate::backup::restore_point::{RestorePoint, TimeSearch};
use crate::backup::spool::Blob;
use crate::backup::step::StepRecord;
use crate::backup::time::WantedTime;
use crate::backup::verify::verify;
use crate::client::unexpected_reply;
use crate::import::{KeySender, LargeValue, RdbPair, display_key, key_id};
use crate::target::failure_at;

/// How often progress is recorded in the cluster.
const CHECKPOINT_INTERVAL: Duration = Duration::from_millis(500);
/// Megabytes of large values that all ranges together send at a time, and the most that one value counts for: a longer
/// one is sent in small parts.
const LARGE_VALUE_MEGABYTES: usize = 32;
const MAX_VALUE_MEGABYTES: u64 = 16;
/// A key's siblings are sent in one request, which must fit the default `query-buffer-max`.
const MAX_SIBLING_BYTES: usize = 30 << 20;
const LIVE_ADVICE: &str = "or pass --existing keep or --existing replace";

/// The result of a restore, including the runs that it has resumed.
#[derive(Default)]
pub(super) struct Restored {
    pub(super) point: RestorePoint,
    pub(super) written: u64,
    pub(super) kept: u64,
    pub(super) expired: u64,
    skipped_keys: u64,
    skipped_libraries: usize,
    /// Users, and the change of the settings.
    skipped_changes: usize,
}

/// Restores the backup `wanted`, or the time of `options`. Without either, continues an unfinished restore, or else takes
/// the latest backup.
pub(super) async fn restore(
    location: &Location,
    wanted: Option<&str>,
    place: &str,
    access: &Access,
    options: &RestoreOptions,
) -> Result<Restored> {
    let mut target = KeySender::connect(place, access).await.map_err(|error| unusable(place, &error))?;
    target.set_mode(options.mode);
    let unfinished = RestoreMarker::read(&mut target).await.map_err(|error| unusable(place, &error))?;
    let resumed = unfinished.as_ref().and_then(|marker| marker.backup.split(' ').next());
    let resumed_time = resumed.and_then(|id| WantedTime::parse(id).ok());
    let point = match options.time.or(resumed_time.filter(|_| wanted.is_none())) {
        Some(time) => {
            let search = TimeSearch::new(choose_chain(location, &mut target, options).await?, time, wanted).await?;
            Box::pin(read_steps(location, search, &mut target, options)).await?
        }
        None => choose_backup(location, wanted.or(resumed), &mut target, options).await?,
    };
    if check_target(&mut target, &point, options).await?.is_none() && !options.is_live() {
        check_empty(&mut target, None).await?;
    }
    let metadata = MetadataRestore { manifest: &point.manifest, options };
    let mut restored = Restored::default();
    if options.has(Part::Keys) && !options.is_dry_run {
        verify(location, &point.manifest).await?;
        // Each step can take hours, so the connections are renewed after it.
        target.set_fence(None);
        restored = Box::pin(restore_under_claim(location, &point, &mut target, metadata)).await?;
        target.set_fence(None);
    } else {
        restored.skipped_changes = metadata.settings(&mut target).await?;
        restored.skipped_libraries = metadata.libraries(&mut target).await?;
        if options.has(Part::Keys) {
            Box::pin(preview_keys(location, &point, options, &mut target)).await?;
        }
    }
    restored.skipped_changes += metadata.users(&mut target, access).await.map_err(|error| {
        BackupError::Failed(format!("{error}\nOnly users are left. Restore them with --parts users and --existing."))
    })?;
    let mut skipped = contents(restored.skipped_keys, restored.skipped_libraries);
    if restored.skipped_changes > 0 {
        skipped = format!("{skipped} and {} of users or settings", counted(restored.skipped_changes as u64, "change"));
    } else if restored.skipped_keys == 0 && restored.skipped_libraries == 0 {
        return Ok(Restored { point, ..restored });
    }
    Err(BackupError::Failed(format!("{} is restored except for {skipped}", point.name())))
}

/// Returns the backup `wanted`, or else the latest one.
async fn choose_backup(
    location: &Location,
    wanted: Option<&str>,
    target: &mut KeySender,
    options: &RestoreOptions,
) -> Result<RestorePoint> {
    let id = Manifest::choose(location, wanted).await?;
    let manifest = Manifest::load(location, &id).await?;
    if wanted.is_none() {
        check_one_cluster(location, &manifest).await?;
        if options.is_live() && cluster_id(target).await? != manifest.cluster {
            let why = format!("the latest backup was taken from another cluster; to use it, pass --backup {id}");
            return Err(BackupError::Refused(why));
        }
        if manifest.step.is_some() {
            warn("this restores the latest backup without the steps after it; to get those too, pass --time latest");
        }
    }
    Ok(RestorePoint { manifest, ..RestorePoint::default() })
}

/// A cluster that is in use gets the steps of another only if they are named.
async fn choose_chain(location: &Location, target: &mut KeySender, options: &RestoreOptions) -> Result<Chain> {
    if options.cluster.is_some() || !options.is_live() {
        return Chain::choose(location, options.cluster.as_deref()).await;
    }
    let own = cluster_id(target).await?;
    if let Some(chain) = Chain::list(location).await?.into_iter().find(|chain| chain.cluster == own) {
        return Ok(chain);
    }
    let other = Chain::choose(location, None).await?.cluster;
    Err(BackupError::Refused(format!(
        "the steps are of another cluster; to use them, pass --cluster {}",
        plain(&other)
    )))
}

async fn read_steps(
    location: &Location,
    search: TimeSearch,
    target: &mut KeySender,
    options: &RestoreOptions,
) -> Result<RestorePoint> {
    // The steps can take minutes.
    if !options.is_live() && RestoreMarker::read(target).await?.is_none() {
        check_empty(target, None).await?;
    }
    let manifest = Manifest::load(location, search.backup()).await?;
    let is_selected = |record: &StepRecord<'_>| {
        is_marker(record.database, record.key)
            || (options.has(Part::Keys) && options.filter.selects(record.database, record.key))
    };
    let point = search.finish(manifest, is_selected).await?;
    print(&format!(
        "using {}: backup {} and the steps up to {}",
        point.name(),
        point.manifest.id,
        point.step.unwrap_or(0)
    ));
    Ok(point)
}

/// Claims the cluster, and writes everything but the users.
async fn restore_under_claim(
    location: &Location,
    point: &RestorePoint,
    target: &mut KeySender,
    metadata: MetadataRestore<'_>,
) -> Result<Restored> {
    let MetadataRestore { manifest, options } = metadata;
    // The first check may be hours old.
    let earlier = check_target(target, point, options).await?;
    if earlier.is_some() {
        print(&format!("resuming the restore of {}", point.name()));
    }
    let marker = RestoreMarker::claim(target, &options.describe(&point.id()), earlier).await?;
    let shared = Arc::new(Restore {
        location: location.clone(),
        overlay: Arc::clone(&point.overlay),
        target: Mutex::new(target.duplicate()),
        options: options.clone(),
        marker: Mutex::new(marker.clone()),
        large_values: Semaphore::new(LARGE_VALUE_MEGABYTES),
        progress: Progress::new("restoring", manifest.keys()),
    });
    let written = shared.write_all(metadata, target).await;
    shared.progress.clear();
    let error = match written {
        Ok(restored) => return Ok(restored),
        Err(error @ BackupError::Refused(_)) => error,
        Err(error) => {
            let flag = if point.step.is_some() { format!(", with {},", point.flag()) } else { String::new() };
            BackupError::Failed(format!(
                "{error}\nThe restore is incomplete. Run the command again{flag} to resume it."
            ))
        }
    };
    Err(marker.explain(target, error).await)
}

fn unusable(place: &str, error: &std::io::Error) -> BackupError {
    BackupError::Failed(failure_at("use the node", place, &error.to_string()))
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

async fn cluster_id(target: &mut KeySender) -> Result<String> {
    let OwnedFrame::BulkString(info) = target.call_with_retry(&[b"INFO", b"cluster"]).await? else {
        return Err(unexpected_reply().into());
    };
    let info = String::from_utf8_lossy(&info);
    Ok(info.lines().find_map(|line| line.strip_prefix("cluster_id:")).ok_or_else(unexpected_reply)?.to_owned())
}

/// Checks that the cluster, if it is empty, may receive the backup. Returns the marker if it has received a part of it.
async fn check_target(
    target: &mut KeySender,
    point: &RestorePoint,
    options: &RestoreOptions,
) -> Result<Option<RestoreMarker>> {
    let refused = |why: String| Err(BackupError::Refused(why));
    let id = &point.id();
    if cluster_id(target).await? == point.manifest.cluster && !options.is_live() {
        return refused(format!(
            "{} was taken from this cluster; restore it into a new one, {LIVE_ADVICE}",
            point.name()
        ));
    }
    match RestoreMarker::read(target).await? {
        Some(RestoreMarker { backup, .. }) if backup != options.describe(id) => refused(format!(
            "the cluster holds an unfinished restore of {} {}; resume that, or restore {id} into a new cluster. To \
             abandon it, delete the key `{}`",
            if backup.split(' ').next().is_some_and(|id| WantedTime::parse(id).is_ok()) { "--time" } else { "backup" },
            plain(&backup),
            display_key(MARKER_KEY)
        )),
        marker => Ok(marker),
    }
}

/// Refuses a cluster that has keys, apart from `own_key` in database 0.
async fn check_empty(target: &mut KeySender, own_key: Option<&[u8]>) -> Result<()> {
    for database in 0..DATABASES {
        target.select(database.into());
        if target.has_keys(own_key.filter(|_| database == 0)).await? {
            let why = format!(
                "the cluster is not empty (database {database} has keys); restore into a new one, {LIVE_ADVICE}"
            );
            return Err(BackupError::Refused(why));
        }
    }
    Ok(())
}

/// What the jobs of a restore share.
struct Restore {
    location: Location,
    overlay: Arc<Overlay>,
    /// The fenced sender of which each job takes a duplicate.
    target: Mutex<KeySender>,
    options: RestoreOptions,
    marker: Mutex<RestoreMarker>,
    large_values: Semaphore,
    progress: Progress,
}

/// The state of the job that sends a range.
#[derive(Default)]
struct RangeState {
    /// Complete only after [`Restore::settle`].
    outcome: RangeOutcome,
    /// The refused keys that did not fit into `outcome`.
    unrecorded: u64,
    /// The keys that were sent or queued since it was last settled.
    sent: u64,
    /// The kept and expired keys that have not been printed yet.
    lines: Vec<String>,
}

impl Restore {
    /// Does everything that follows the claim. Settings come first, because they may raise a limit.
    async fn write_all(self: &Arc<Self>, metadata: MetadataRestore<'_>, target: &mut KeySender) -> Result<Restored> {
        self.begin(metadata.manifest, target).await?;
        let skipped_changes = metadata.settings(target).await?;
        let skipped_libraries = metadata.libraries(target).await?;
        let mut restored = Restored { skipped_libraries, skipped_changes, ..Restored::default() };
        for RangeState { outcome, unrecorded, .. } in self.send_all(metadata.manifest, target).await? {
            restored.written += outcome.written;
            restored.kept += outcome.kept;
            restored.expired += outcome.expired;
            restored.skipped_keys += outcome.refused.len() as u64 + unrecorded;
        }
        Ok(restored)
    }

    /// Checks once more that the cluster is empty: another restore may have run from start to end before the claim.
    async fn begin(&self, manifest: &Manifest, target: &mut KeySender) -> Result<()> {
        let mut marker = self.marker.lock().clone();
        if marker.positions.is_empty() && !self.options.is_live() {
            let checked = check_empty(target, Some(MARKER_KEY)).await;
            if matches!(checked, Err(BackupError::Refused(_))) {
                marker.remove(target).await?;
            }
            checked?;
        }
        let ranges = manifest.ranges.len();
        if marker.outcomes.len() != ranges || marker.positions.len() != ranges {
            if marker.positions.iter().any(|position| !position.is_empty()) {
                self.progress.warn("an older release does not record which keys it has skipped, so all are sent again");
            }
            marker.rewind(ranges);
        }
        let listed: u64 = marker.outcomes.iter().map(|outcome| outcome.kept + outcome.expired).sum();
        if listed > 0 {
            self.progress.print(&[format!("earlier runs have listed {} as kept or expired", counted(listed, "key"))]);
        }
        marker.save(target).await?;
        *self.marker.lock() = marker;
        Ok(())
    }

    /// Sends all ranges while it records their progress, and then removes the marker.
    async fn send_all(self: &Arc<Self>, manifest: &Manifest, target: &mut KeySender) -> Result<Vec<RangeState>> {
        let jobs = manifest.ranges.iter().cloned().enumerate().map(|(index, range)| {
            let shared = Arc::clone(self);
            async move || shared.send_range(index, range).await
        });
        let (marker, finished) = (|| self.marker.lock().clone(), Notify::new());
        let send = async {
            let states = run_jobs(jobs, manifest.ranges.len().max(1)).await?;
            finished.notify_one();
            Ok(states)
        };
        let record = async {
            while timeout(CHECKPOINT_INTERVAL, finished.notified()).await.is_err() {
                marker().save(target).await?;
            }
            marker().remove(target).await
        };
        tokio::try_join!(send, record).map(|(states, ())| states)
    }

    async fn send_range(&self, index: usize, range: SlotRange) -> Result<RangeState> {
        let mut reader = KeyReader::open(&self.location, &range, &self.overlay).await?;
        let mut sender = self.target.lock().duplicate();
        let resumed_at = self.marker.lock().positions[index].clone();
        let mut state = RangeState { outcome: self.marker.lock().outcomes[index].clone(), ..RangeState::default() };
        let (mut keys, mut bytes, mut last_checkpoint) = (0, 0, Instant::now());
        let mut next = reader.next().await?;
        while let Some(stored) = next {
            let position = stored.position.clone();
            let is_new = position[..] > resumed_at[..];
            keys += 1;
            if is_marker(stored.database, &stored.key) {
                self.progress.warn("this backup was taken during a restore, so it may lack keys of that one");
            }
            let is_due = is_new || state.outcome.refused.remove(&key_id(stored.database, &stored.key));
            if is_due && self.options.filter.selects(stored.database, &stored.key) {
                if self.options.is_live() && has_expired(&stored, self.options.now_ms())? {
                    state.outcome.expired += 1;
                    state.lines.push(format!("expired: {} [database {}]", display_key(&stored.key), stored.database));
                } else {
                    state.sent += 1;
                    bytes += self.send(&mut sender, stored).await?;
                }
            }
            next = reader.next().await?;
            if next.is_none() || last_checkpoint.elapsed() >= CHECKPOINT_INTERVAL {
                self.settle(&mut sender, &mut state).await?;
                if state.unrecorded == 0 {
                    let mut marker = self.marker.lock();
                    marker.outcomes[index].clone_from(&state.outcome);
                    if is_new {
                        marker.positions[index] = position.to_vec();
                    }
                }
                self.progress.advance(std::mem::take(&mut keys), std::mem::take(&mut bytes));
                last_checkpoint = Instant::now();
            }
        }
        Ok(state)
    }

    /// Sends the queued keys, and lists and counts those that were not written.
    async fn settle(&self, sender: &mut KeySender, state: &mut RangeState) -> Result<()> {
        sender.flush().await?;
        let kept = sender.kept.len() as u64;
        state.outcome.kept += kept;
        state.outcome.written += std::mem::take(&mut state.sent) - kept - sender.refused.lines.len() as u64;
        state.lines.extend(sender.kept.drain(..).map(|(database, key)| format!("kept: {key} [database {database}]")));
        self.progress.print(&std::mem::take(&mut state.lines));
        for refusal in sender.refused.lines.drain(..) {
            let text = format!("the cluster refused the key {refusal}");
            if !self.options.skips_refused {
                return Err(BackupError::Failed(text));
            }
            self.progress.warn(&text);
            let refused = &mut state.outcome.refused;
            let is_recorded = refused.len() < RangeOutcome::MAX_REFUSED && refused.insert(refusal.id);
            state.unrecorded += u64::from(!is_recorded);
        }
        Ok(())
    }

    /// Sends or queues a key, and returns the size of its value.
    async fn send(&self, sender: &mut KeySender, stored: StoredKey) -> Result<u64> {
        let expiry = i64::try_from(stored.expiry).ok().filter(|expiry| *expiry > 0);
        let size = stored.value.size();
        sender.select(stored.database);
        let _permit = self.large_values.acquire_many((size >> 20).min(MAX_VALUE_MEGABYTES) as u32).await.ok();
        let code = stored.value.type_code()?;
        if code == BackupSibling::TYPE {
            return self.send_siblings(sender, &stored).await;
        }
        let StoredKey { key, value, edits, .. } = stored;
        let pair = match value {
            value if !edits.0.is_empty() => {
                let value = LargeValue::of_source(value.into_source(), size, code, RDB_VERSION);
                RdbPair::from_large(key.to_vec(), expiry, value.with_edits(Box::new(edits)), size)
            }
            Blob::Memory(value) => {
                sender.restore_encoded(&key, expiry, &value, RDB_VERSION).await?;
                return Ok(size);
            }
            Blob::Stored { source, .. } => RdbPair::from_source(key.to_vec(), expiry, (source, size), RDB_VERSION)?,
        };
        sender.restore(pair, &mut |_| self.progress.advance(0, 0)).await?;
        Ok(size)
    }

    async fn send_siblings(&self, sender: &mut KeySender, stored: &StoredKey) -> Result<u64> {
        // An expired value hides the older ones.
        if has_ttl_passed(stored.expiry, self.options.now_ms()) {
            return Ok(0);
        }
        let key = display_key(&stored.key);
        let encoded = &*stored.value.read_all()?;
        let damaged = || BackupError::Failed(format!("the siblings of `{key}` are damaged"));
        let siblings = BackupSibling::decode_all(encoded).ok_or_else(damaged)?;
        let mut latest = &siblings[siblings.len().saturating_sub(MAX_SIBLINGS)..];
        while latest.len() > 1 && latest.iter().map(|sibling| sibling.value.len()).sum::<usize>() > MAX_SIBLING_BYTES {
            latest = &latest[1..];
        }
        if latest.len() < siblings.len() {
            let count = latest.len();
            self.progress.warn(&format!("`{key}` has {} siblings; only the latest {count} fit", siblings.len()));
        }
        sender.restore_siblings(&stored.key, latest).await?;
        Ok(encoded.len() as u64)
    }
}
