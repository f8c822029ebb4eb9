//! What a restore writes: a backup, and the steps from there to a time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::time::timeout;

use crate::backup::chain::{Chain, ChainBackup, RestorableRange};
use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::Manifest;
use crate::backup::overlay::{Overlay, OverlayBuilder};
use crate::backup::progress::{Progress, print, warn};
use crate::backup::step::StepRecord;
use crate::backup::time::{WantedTime, format_time, now_ms};
use crate::backup::value_versions::VersionMap;

/// A longer time without steps means that `annulus backup --follow` was not running.
const USUAL_STEP_MS: u64 = 60_000;

#[derive(Default)]
pub(super) struct RestorePoint {
    /// Its time, libraries, users and settings are those of the last step.
    pub(super) manifest: Manifest,
    pub(super) overlay: Arc<Overlay>,
    /// The number of the last step, unless it is the backup alone.
    pub(super) step: Option<u64>,
}

impl RestorePoint {
    /// Returns what the marker of a restore calls it: the id of the backup, or the time.
    pub(super) fn id(&self) -> String {
        if self.step.is_some() { format_time(self.manifest.time_ms) } else { self.manifest.id.clone() }
    }

    /// Returns what messages call it.
    pub(super) fn name(&self) -> String {
        format!("{} {}", if self.step.is_some() { "the state of" } else { "backup" }, self.id())
    }

    /// Returns the flag that selects it.
    pub(super) fn flag(&self) -> String {
        format!("{} {}", if self.step.is_some() { "--time" } else { "--backup" }, self.id())
    }
}

/// A restore point whose steps have not been read yet.
pub(super) struct TimeSearch {
    chain: Chain,
    backups: Vec<ChainBackup>,
    start: ChainBackup,
    /// The restore reaches at least this step, even past later times.
    min_step: u64,
    time: WantedTime,
}

impl TimeSearch {
    /// Starts from the backup `wanted`, or else from the last one before `time`. If the clock was set back, that selects
    /// the first occurrence of `time` after `wanted`, or else the last occurrence.
    pub(super) async fn new(chain: Chain, time: WantedTime, wanted: Option<&str>) -> Result<TimeSearch> {
        let backups = chain.backups().await?;
        if let WantedTime::At(time_ms) = time {
            wait_for_step(&chain, &backups, time_ms).await?;
        }
        let is_usable = |backup: &&ChainBackup| {
            wanted.is_none_or(|id| backup.id == id) && time.as_ms().is_none_or(|time_ms| backup.time_ms <= time_ms)
        };
        let Some(start) = backups.iter().rfind(is_usable).cloned() else {
            return Err(match wanted {
                Some(id) => BackupError::Refused(format!("no steps lead from backup {id} to that time")),
                None => unreachable(&chain, &backups, time).await,
            });
        };
        let min_step = match (time, wanted) {
            (WantedTime::At(time_ms), None) => last_occurrence(&chain, &backups, &start, time_ms).await?,
            _ => start.step.number,
        };
        Ok(TimeSearch { chain, backups, start, min_step, time })
    }

    pub(super) fn backup(&self) -> &str {
        &self.start.id
    }

    /// Verifies the steps up to the time, and adds their `selected` records to the backup's `manifest`.
    pub(super) async fn finish(
        self,
        mut manifest: Manifest,
        selected: impl Fn(&StepRecord<'_>) -> bool,
    ) -> Result<RestorePoint> {
        let chain = &self.chain;
        let mut reached = self.start.step.clone();
        let last = chain.last_number(&self.backups).await?.unwrap_or(0);
        let mut steps = chain.load_all(reached.number + 1..=last);
        let mut overlay = OverlayBuilder::new(VersionMap::load(chain, &reached, self.start.versions.as_ref()).await?);
        let progress = Progress::new("reading steps", 0);
        let wanted_ms = self.time.as_ms().unwrap_or(u64::MAX);
        while manifest.time_ms < wanted_ms || reached.number < self.min_step {
            let step = steps.next().await.transpose().map_err(|error| with_advice(error, manifest.time_ms))?;
            let Some(step) = step.filter(|step| !step.header.starts_chain()) else {
                if self.time == WantedTime::Latest {
                    if reached.number < last {
                        progress.clear();
                        warn(&format!("steps {} to {last} have no complete backup to start from", reached.number + 1));
                    }
                    break;
                }
                return Err(unreachable(chain, &self.backups, self.time).await);
            };
            chain.check_link(&reached, &step).map_err(|error| with_advice(error, manifest.time_ms))?;
            if step.header.time_ms > wanted_ms && step.header.number > self.min_step {
                if wanted_ms - manifest.time_ms > USUAL_STEP_MS {
                    let [from, to] = [manifest.time_ms, step.header.time_ms].map(format_time);
                    progress.clear();
                    warn(&format!("no step was stored between {from} and {to}, so the earlier time is used"));
                }
                break;
            }
            overlay.add(chain, &step, &selected).await.map_err(|error| with_advice(error, manifest.time_ms))?;
            progress.advance(step.header.keys(), step.header.bytes());
            reached = step.id();
            manifest.time_ms = step.header.time_ms;
            if let Some(metadata) = step.header.metadata {
                manifest.set_metadata(metadata);
            }
        }
        progress.clear();
        Ok(RestorePoint { manifest, overlay: Arc::new(overlay.finish()?), step: Some(reached.number) })
    }
}

/// Waits for the step that covers a time which has just passed, unless the last step is too old for a running follower.
async fn wait_for_step(chain: &Chain, backups: &[ChainBackup], wanted_ms: u64) -> Result<()> {
    let Some(number) = chain.last_number(backups).await? else { return Ok(()) };
    // The restore reports an unreadable step if it needs it.
    let Ok(mut last) = chain.load(number).await else { return Ok(()) };
    let now_ms = now_ms();
    let left = Duration::from_millis(USUAL_STEP_MS.saturating_sub(now_ms.saturating_sub(last.header.time_ms)));
    if wanted_ms <= last.header.time_ms || wanted_ms > now_ms || left.is_zero() {
        return Ok(());
    }
    print(&format!(
        "waiting up to {} s for the next step; --time latest restores that of {} at once",
        left.as_millis().div_ceil(1000),
        format_time(last.header.time_ms)
    ));
    let covered = async {
        while last.header.time_ms < wanted_ms
            && let Ok(next) = chain.wait_after(last.header.number).await
        {
            last = next;
        }
    };
    timeout(left, covered).await.unwrap_or_default();
    Ok(())
}

/// Returns the step from which the clock has run up to a time for the last time. That is `start`, unless it was set back.
async fn last_occurrence(chain: &Chain, backups: &[ChainBackup], start: &ChainBackup, wanted_ms: u64) -> Result<u64> {
    let first = backups.partition_point(|backup| backup.step.number < start.step.number);
    let ranges = chain.restorable(&backups[first..]).await?;
    let clock_reversals = chain.clock_reversals(&ranges).await.map_err(|error| {
        let BackupError::Damaged { object, what } = error else { return error };
        let what = format!("{what}; the clock was set back there, so for a time before it add --backup {}", start.id);
        BackupError::Damaged { object, what }
    })?;
    Ok(clock_reversals
        .iter()
        .find(|header| header.time_ms <= wanted_ms)
        .map_or(start.step.number, |header| header.number))
}

fn with_advice(error: BackupError, reached_ms: u64) -> BackupError {
    let BackupError::Damaged { object, what } = error else { return error };
    let what = format!("{what}; the last time before it that can be restored is {}", format_time(reached_ms));
    BackupError::Damaged { object, what }
}

async fn unreachable(chain: &Chain, backups: &[ChainBackup], time: WantedTime) -> BackupError {
    let ranges = match chain.restorable(backups).await {
        Ok(ranges) => Vec::from_iter(ranges.iter().map(RestorableRange::describe)),
        Err(error) => return error,
    };
    let location = &chain.location;
    BackupError::Refused(match time {
        WantedTime::At(time_ms) if !ranges.is_empty() => {
            format!("cannot restore {}; {location} has the times {}", format_time(time_ms), ranges.join(" and "))
        }
        _ => format!("{location} has steps, but no complete backup that they start from"),
    })
}
