//! `annulus backup --follow`: stores a step at each interval, and from time to time a backup of the same snapshot.
//!
//! All state is in the last stored step, so any process can continue from it. Only one can store the next.

use std::sync::Arc;
use std::time::Duration;

use indicatif::HumanBytes;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::Access;
use crate::backup::chain::{Chain, ChainBackup};
use crate::backup::create::{BackupOptions, create};
use crate::backup::error::{BackupError, Result};
use crate::backup::location::Location;
use crate::backup::manifest::{Base64, Manifest};
use crate::backup::progress::{print, warn};
use crate::backup::record::slot_of;
use crate::backup::restore_point::{RestorePoint, TimeSearch};
use crate::backup::retention::{count_needed, prune};
use crate::backup::snapshot::Snapshot;
use crate::backup::step::{Step, StepHeader, StepRecord, step_name};
use crate::backup::step_builder::StepBuilder;
use crate::backup::step_source::{StepSnapshot, StepSource};
use crate::backup::step_writer::StepWriter;
use crate::backup::time::{WantedTime, format_time, now_ms};
use crate::backup::value_versions::{BackupVersions, StoredVersions};

/// The delay after a step has failed, and after a backup has.
const STEP_RETRY_DELAY: Duration = Duration::from_millis(500);
const BACKUP_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The longest time that a backup waits for replicas to become trusted.
const MAX_BACKUP_DELAY: Duration = Duration::from_secs(600);
/// How often the cluster hears of the latest step. Each time changes its metadata.
const RECORD_INTERVAL: Duration = Duration::from_secs(30);
/// The nodes close a step's snapshot if nobody reads it for three times as long.
const KEEP_INTERVAL: Duration = Duration::from_secs(10);
/// After so long without a step, another process may have stored the next one, and even have deleted it again.
const MAX_PAUSE_MS: u64 = 60_000;
/// The longest time that a start spends on earlier steps. Meanwhile it stores none, and the nodes retain their WAL.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct FollowOptions {
    pub(super) interval: Duration,
    pub(super) backup_interval: Duration,
    pub(super) keep_for: Option<Duration>,
    /// With `is_full`, the first backup starts a new chain.
    pub(super) backup: BackupOptions,
}

/// Runs until `stop` is cancelled, or an error needs an operator.
pub(super) async fn follow(
    location: Location,
    place: &str,
    access: &Access,
    options: FollowOptions,
    stop: &CancellationToken,
) -> Result<()> {
    let (source, cluster) = StepSource::connect(place, access).await?;
    let mut follower = Follower::open(Chain { location, cluster }, source, options).await?;
    let ended = stop.run_until_cancelled(Box::pin(follower.run())).await.unwrap_or(Ok(()));
    follower.stop_backup.cancel();
    if let Some(snapshot) = follower.open_snapshot.take() {
        follower.source.end(&snapshot).await;
    }
    follower.collect_backup().await;
    ended
}

/// A backup that is being read while further steps are stored.
struct RunningBackup {
    step: u64,
    time_ms: u64,
    versions: Arc<BackupVersions>,
    /// Returns the id of the backup.
    task: JoinHandle<Result<String>>,
}

struct Follower {
    chain: Chain,
    source: StepSource,
    options: FollowOptions,
    /// The step that the next one continues, or `None` if that starts a chain.
    last: Option<Step>,
    next_number: u64,
    /// By this machine's clock, when the location was last known to end with `last`.
    checked_ms: u64,
    versions: StoredVersions,
    /// The snapshot of the step that is being written.
    open_snapshot: Option<Arc<Snapshot>>,
    /// The time of the chain's latest complete backup, or 0 if another is needed at once.
    backup_ms: Option<u64>,
    /// The id of that backup, and the number of its step.
    backup_id: String,
    backup_step: u64,
    backup: Option<RunningBackup>,
    next_backup_attempt: Instant,
    /// When the backup that is due was first postponed.
    backup_postponed_at: Option<Instant>,
    stop_backup: CancellationToken,
    next_record: Instant,
}

impl Follower {
    async fn open(chain: Chain, source: StepSource, options: FollowOptions) -> Result<Follower> {
        let checked_ms = now_ms();
        let backups = chain.backups().await?;
        let deleted = chain.last_deleted_number().await?;
        // An interrupted deletion can leave earlier steps.
        let last_number = chain.last_number(&backups).await?.filter(|number| *number >= deleted);
        let last = match last_number {
            Some(number) if !options.backup.is_full => Some(chain.load(number).await.map_err(needs_new_chain)?),
            _ => None,
        };
        let backup = latest_of_chain(&backups, last.as_ref());
        let mut backup_ms = backup.map(|backup| backup.time_ms);
        let mut versions = StoredVersions::default();
        if let Some((backup, last)) = backup.zip(last_number) {
            match recover_versions(&chain, backup, last).await {
                Ok(recovered) => versions = recovered,
                Err(why) => {
                    warn(&format!(
                        "{why}; a backup follows now, and the next change of each large value stores all of it"
                    ));
                    // No backup leads to the steps after a damaged one.
                    backup_ms = (!matches!(why, BackupError::Damaged { .. })).then_some(0);
                }
            }
        }
        Ok(Follower {
            backup_ms,
            backup_id: backup.map(|backup| backup.id.clone()).unwrap_or_default(),
            backup_step: backup.map_or(0, |backup| backup.step.number),
            chain,
            source,
            options,
            last,
            next_number: last_number.unwrap_or(deleted) + 1,
            checked_ms,
            versions,
            open_snapshot: None,
            backup: None,
            next_backup_attempt: Instant::now(),
            backup_postponed_at: None,
            stop_backup: CancellationToken::new(),
            next_record: Instant::now(),
        })
    }

    async fn run(&mut self) -> Result<()> {
        let mut is_first = true;
        let mut failure: Option<String> = None;
        loop {
            let begun = Instant::now();
            if self.backup.as_ref().is_some_and(|backup| backup.task.is_finished()) {
                self.collect_backup().await;
            }
            let stored = self.store_step().await;
            if let Some(snapshot) = self.open_snapshot.take() {
                self.source.end(&snapshot).await;
            }
            match stored {
                Ok(Some(step)) => {
                    if is_first {
                        self.check_exclusion(&step).await?;
                    }
                    if failure.take().is_some() || is_first {
                        let time = format_time(step.header.time_ms);
                        print(&format!("following the cluster from step {} of {time} on", step.header.number));
                    }
                    is_first = false;
                    sleep_until(begun + self.options.interval).await;
                }
                Ok(None) => {
                    let why = format!("another process has stored step {}, so this one has stopped", self.next_number);
                    return Err(BackupError::Failed(why));
                }
                Err(BackupError::Failed(why)) => {
                    if failure.as_ref() != Some(&why) {
                        warn(&format!("{why}; trying again"));
                    }
                    failure = Some(why);
                    sleep_until(Instant::now() + STEP_RETRY_DELAY).await;
                }
                Err(error) => return Err(needs_new_chain(error)),
            }
        }
    }

    /// Refuses a location that would let two processes store the same step.
    async fn check_exclusion(&self, stored: &Step) -> Result<()> {
        let location = &self.chain.location;
        let bytes = stored.header.encode(&stored.last_part);
        if location.try_create(&self.chain.steps_folder(), &step_name(stored.header.number), bytes.into()).await? {
            let why = format!("{location} ignores conditional writes (If-None-Match), which --follow needs");
            return Err(BackupError::Refused(why));
        }
        Ok(())
    }

    /// Stores the next step. Returns `None` if another process has done so.
    async fn store_step(&mut self) -> Result<Option<Step>> {
        let positions = self.last.as_ref().map_or(&[][..], |last| &last.header.positions.0);
        let is_backup_due = self.is_backup_due();
        let mut taken = self.source.take(positions, is_backup_due).await?;
        let is_for_backup = is_backup_due && self.prepare_backup(&mut taken);
        let snapshot = Arc::clone(&taken.snapshot);
        let is_readable = !taken.unlisted.is_empty();
        let is_trusted = taken.untrusted.is_empty();
        self.open_snapshot = Some(Arc::clone(&snapshot));
        let stored = tokio::select! {
            stored = Box::pin(self.write_step(taken)) => stored,
            never = snapshot.keep_open(KEEP_INTERVAL) => match never {},
        };
        // The comparison has read the stored state. An incremental backup could keep its damage.
        if is_readable
            && self.backup_ms.is_some()
            && let Err(error @ BackupError::Damaged { .. }) = &stored
        {
            self.forget_backups();
            self.options.backup.is_full = true;
            return Err(BackupError::Failed(format!("{error}; a backup of all keys follows now")));
        }
        let Some(step) = stored? else { return Ok(None) };
        self.versions.end_step(&step.header);
        self.advance(step.clone());
        // With a backup of its own, `--backup` can select each occurrence of a time.
        let repeats_times = step.header.time_ms < step.header.previous_time_ms && is_readable;
        if repeats_times {
            self.backup_ms = self.backup_ms.map(|_| 0);
        }
        if is_for_backup || (repeats_times && is_trusted && self.backup.is_none()) {
            self.open_snapshot = None;
            self.begin_backup(snapshot, &step);
        }
        self.check_backup().await;
        if self.backup_ms.is_some() && self.next_record <= Instant::now() {
            self.next_record = Instant::now() + RECORD_INTERVAL;
            self.source.record(step.header.time_ms).await;
        }
        Ok(Some(step))
    }

    /// Before the cluster hears of a step, notices if the backup that it needs, or the step of that backup, is lost.
    async fn check_backup(&mut self) {
        if self.backup_ms.is_none() || self.backup.is_some() || Instant::now() < self.next_record {
            return;
        }
        let has_earlier = if matches!(self.chain.find(self.backup_step).await, Ok(None)) {
            false
        } else if let Err(BackupError::Damaged { .. }) = Manifest::load(&self.chain.location, &self.backup_id).await
            && let Ok(backups) = self.chain.backups().await
        {
            latest_of_chain(&backups, self.last.as_ref()).is_some()
        } else {
            return;
        };
        warn("the backup that the steps start from is deleted or damaged, so another follows now");
        if has_earlier {
            self.backup_ms = Some(0);
        } else {
            self.forget_backups();
        }
    }

    fn forget_backups(&mut self) {
        self.backup_ms = None;
        self.versions = StoredVersions::default();
    }

    fn advance(&mut self, step: Step) {
        self.next_number = step.header.number + 1;
        self.last = Some(step);
        self.checked_ms = now_ms();
    }

    async fn write_step(&mut self, taken: StepSnapshot) -> Result<Option<Step>> {
        let StepSnapshot { snapshot, positions, flushed, unlisted, cursor, .. } = taken;
        let mut previous = None;
        if self.last.is_some() && !unlisted.is_empty() {
            previous = self.stored_state(&unlisted).await?;
        }
        if !cursor.is_empty() || !unlisted.is_empty() {
            self.source.detect_import(&snapshot).await?;
        }
        let metadata = self.source.metadata(&snapshot).await?;
        let metadata_checksum = metadata.checksum();
        let is_changed = self.last.as_ref().is_none_or(|last| last.header.metadata_checksum != metadata_checksum);
        let number = self.next_number;
        let header = match &self.last {
            Some(last) => StepHeader { flushed, ..StepHeader::following(last) },
            None => StepHeader { cluster: self.chain.cluster.clone(), number, base: number, ..StepHeader::default() },
        };
        let metadata = is_changed.then_some(metadata);
        let time_ms = snapshot.time_ms;
        let header = StepHeader { time_ms, positions: Base64(positions), metadata, metadata_checksum, ..header };
        let mut builder = StepBuilder::new(&snapshot, StepWriter::new(&self.chain, header), &mut self.versions);
        if let Some(previous) = previous {
            builder.add_compared(&self.chain.location, &previous, &unlisted).await?;
        }
        if self.last.is_some() {
            builder.add_listed(&mut self.source, cursor).await?;
        }
        if now_ms().abs_diff(self.checked_ms) > MAX_PAUSE_MS && !self.chain.numbers_after(number - 1).await?.is_empty()
        {
            return Ok(None);
        }
        builder.writer.finish().await
    }

    /// Returns the state of some slots in the last step. If the chain has no backup yet, it is given up instead.
    async fn stored_state(&mut self, slots: &[(u16, u16)]) -> Result<Option<RestorePoint>> {
        // Its deletion of old backups must not overlap the reading either.
        self.collect_backup().await;
        if latest_of_chain(&self.chain.backups().await?, self.last.as_ref()).is_none() {
            self.forget_backups();
        }
        if self.backup_ms.is_none() {
            warn(
                "the nodes cannot list the changes since the last step, and no backup precedes it; starting a new chain",
            );
            self.last = None;
            self.versions = StoredVersions::default();
            return Ok(None);
        }
        let count: u32 = slots.iter().map(|(first, last)| u32::from(last - first) + 1).sum();
        print(&format!("the nodes cannot list the changes of {count} slots, so this step compares all their keys"));
        let search = TimeSearch::new(self.chain.clone(), WantedTime::Latest, None).await?;
        let manifest = Manifest::load(&self.chain.location, search.backup()).await?;
        let is_unlisted = |record: &StepRecord<'_>| {
            let slot = slot_of(record.position);
            slots.iter().any(|(first, last)| (*first..=*last).contains(&slot))
        };
        let state = search.finish(manifest, is_unlisted).await?;
        // A later one makes the step fail when it is stored.
        if state.step < Some(self.next_number - 1) {
            return Err(self.chain.damaged(self.next_number - 1, "cannot be restored"));
        }
        Ok(Some(state))
    }

    fn is_backup_due(&self) -> bool {
        let time_ms = self.last.as_ref().map_or(0, |last| last.header.time_ms);
        let is_old =
            |backup_ms: u64| Duration::from_millis(time_ms.abs_diff(backup_ms)) >= self.options.backup_interval;
        self.backup.is_none() && self.next_backup_attempt <= Instant::now() && self.backup_ms.is_none_or(is_old)
    }

    /// Makes a step have all that a backup of its snapshot would read, or returns `false` and postpones the backup.
    ///
    /// Later steps are compared with that backup, so the consumers of steps would never get a write that only it has.
    fn prepare_backup(&mut self, taken: &mut StepSnapshot) -> bool {
        if taken.untrusted.is_empty() {
            return true;
        }
        // A comparison delays the steps, and replicas are usually trusted soon. Without a backup, the step starts a new chain.
        let postponed_at = *self.backup_postponed_at.get_or_insert_with(Instant::now);
        if self.backup_ms.is_some() && postponed_at.elapsed() < self.options.backup_interval.min(MAX_BACKUP_DELAY) {
            self.next_backup_attempt = Instant::now() + BACKUP_RETRY_DELAY;
            return false;
        }
        taken.unlisted.append(&mut taken.untrusted);
        true
    }

    fn begin_backup(&mut self, snapshot: Arc<Snapshot>, step: &Step) {
        self.backup_postponed_at = None;
        let number = step.header.number;
        // Within a chain, a mirror may have come from an earlier backup, and knows only the versions in the steps.
        let versions = Arc::new(self.versions.begin_backup(step.id(), step.header.starts_chain()));
        let mut options = self.options.clone();
        options.backup.versions = Some(Arc::clone(&versions));
        // An earlier process may have started the chain because the backups before it are damaged.
        options.backup.is_full |= self.backup_ms.is_none() && step.header.base > 1;
        let chain = self.chain.clone();
        let stop = self.stop_backup.clone();
        let time_ms = snapshot.time_ms;
        // On a thread of its own, so that its compression does not delay the steps.
        let task =
            spawn_blocking(move || Handle::current().block_on(Box::pin(back_up(&chain, &snapshot, options, &stop))));
        self.backup = Some(RunningBackup { step: number, time_ms, versions, task });
    }

    /// Waits for the running backup, if there is one.
    async fn collect_backup(&mut self) {
        let Some(RunningBackup { step, time_ms, versions, task }) = &mut self.backup else { return };
        match task.await.unwrap_or_else(|error| Err(BackupError::Failed(error.to_string()))) {
            Ok(id) => {
                self.backup_id = id;
                self.backup_ms = Some(*time_ms);
                self.backup_step = *step;
                self.options.backup.is_full = false;
                self.versions.end_backup(versions);
            }
            Err(BackupError::Interrupted) => {}
            Err(error) => {
                warn(&format!("a backup has failed, and will be taken again: {error}"));
                self.versions.abandon_backup(versions);
                self.next_backup_attempt = Instant::now() + BACKUP_RETRY_DELAY;
            }
        }
        self.backup = None;
    }
}

/// Returns the latest of `backups`, if the step `last` continues it.
fn latest_of_chain<'a>(backups: &'a [ChainBackup], last: Option<&Step>) -> Option<&'a ChainBackup> {
    backups.last().filter(|backup| last.is_some_and(|last| last.header.base <= backup.step.number))
}

async fn recover_versions(chain: &Chain, backup: &ChainBackup, last: u64) -> Result<StoredVersions> {
    let recovered = timeout(RECOVERY_TIME, StoredVersions::recover(chain, backup, last)).await;
    recovered.map_err(|_| BackupError::Failed("the steps since the last backup take too long to read".to_owned()))?
}

/// Stores the snapshot as a backup, releases it, and deletes what is no longer needed. Returns its id.
async fn back_up(
    chain: &Chain,
    snapshot: &Arc<Snapshot>,
    options: FollowOptions,
    stop: &CancellationToken,
) -> Result<String> {
    let read = async {
        stop.run_until_cancelled(snapshot.detect_unfinished_work()).await.ok_or(BackupError::Interrupted)??;
        create(snapshot, &chain.location, options.backup, stop).await
    };
    let created = tokio::select! {
        created = read => created,
        never = snapshot.keep_open(KEEP_INTERVAL) => match never {},
    };
    snapshot.end().await;
    let manifest = created?;
    if let Err(why) = snapshot.record_completion().await {
        warn(&format!("the cluster's metrics will not show this backup: {why}"));
    }
    print(&format!("{}; wrote {}", manifest.summary("complete"), HumanBytes(manifest.new_bytes())));
    let Some(keep_for) = options.keep_for else { return Ok(manifest.id) };
    let pruned = async {
        let keep = count_needed(&chain.backups().await?, manifest.time_ms, keep_for);
        prune(&chain.location, &manifest, keep).await
    };
    if let Some(Err(error)) = stop.run_until_cancelled(pruned).await {
        warn(&format!("old backups and steps stay until the next time: {error}"));
    }
    Ok(manifest.id)
}

fn needs_new_chain(error: BackupError) -> BackupError {
    match error {
        BackupError::Damaged { .. } => {
            BackupError::Refused(format!("{error}\nTo start a new chain of steps, add --full."))
        }
        error => error,
    }
}
