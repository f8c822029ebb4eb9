//! The steps of one cluster in a location, and the backups that they start from.
//!
//! Steps are numbered without gaps. Each continues the one before it, except the first of a chain. A backup that shares
//! its snapshot with a step names that step, so the cluster's state at any later step of the chain can be restored.

use std::ops::RangeInclusive;
use std::time::Duration;

use annulus_base::types::plain;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::time::sleep;

use crate::backup::error::{BackupError, Result};
use crate::backup::location::{Location, STEP_PARTS, STEPS};
use crate::backup::manifest::Manifest;
use crate::backup::progress::warn;
use crate::backup::step::{Step, StepHeader, StepId, StepPart, step_name, step_number};
use crate::backup::time::format_time;

/// For each cluster, an empty object with the name of each last step that was deleted.
const DELETED_STEPS: &str = "deleted-steps";
/// Steps that are fetched at a time.
const PARALLEL_READS: usize = 8;
/// How often a reader asks for a step that does not exist yet.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After so many of those attempts it looks for later steps, which would mean that this one is lost.
const POLLS_PER_LISTING: u32 = 300;

#[derive(Clone)]
pub(super) struct Chain {
    pub(super) location: Location,
    pub(super) cluster: String,
}

/// A backup that shares its snapshot with a step.
#[derive(Clone, Debug)]
pub(super) struct ChainBackup {
    pub(super) id: String,
    pub(super) time_ms: u64,
    pub(super) step: StepId,
    pub(super) versions: Option<StepPart>,
}

/// Steps that can all be restored.
pub(super) struct RestorableRange {
    pub(super) steps: RangeInclusive<u64>,
    pub(super) times_ms: RangeInclusive<u64>,
}

impl RestorableRange {
    pub(super) fn describe(&self) -> String {
        format!("from {} to {}", format_time(*self.times_ms.start()), format_time(*self.times_ms.end()))
    }
}

impl Chain {
    /// Returns the chain of each cluster that has steps.
    pub(super) async fn list(location: &Location) -> Result<Vec<Chain>> {
        let clusters = location.folders(STEPS).await?;
        Ok(clusters.into_iter().map(|cluster| Chain { location: location.clone(), cluster }).collect())
    }

    /// Returns the chain of the cluster that is `wanted`, or else of the only one.
    pub(super) async fn choose(location: &Location, wanted: Option<&str>) -> Result<Chain> {
        let mut chains = Chain::list(location).await?;
        chains.retain(|chain| wanted.is_none_or(|cluster| chain.cluster == cluster));
        let why = match (chains.pop(), wanted) {
            (Some(chain), _) if chains.is_empty() => return Ok(chain),
            (Some(_), _) => "steps of several clusters; choose one with --cluster (see `annulus backups`)".to_owned(),
            (None, Some(cluster)) => format!("no steps of the cluster {}", plain(cluster)),
            (None, None) => "no steps; `annulus backup --follow` stores them".to_owned(),
        };
        Err(BackupError::Refused(format!("{location} has {why}")))
    }

    pub(super) fn steps_folder(&self) -> String {
        format!("{STEPS}/{}", self.cluster)
    }

    pub(super) fn parts_folder(&self) -> String {
        format!("{STEP_PARTS}/{}", self.cluster)
    }

    /// Returns its readable backups, in the order of their steps.
    pub(super) async fn backups(&self) -> Result<Vec<ChainBackup>> {
        let mut backups = Vec::new();
        for id in Manifest::list(&self.location).await? {
            match Manifest::load(&self.location, &id).await {
                Ok(Manifest { cluster, time_ms, step: Some(step), versions, .. }) if cluster == self.cluster => {
                    backups.push(ChainBackup { id, time_ms, step, versions });
                }
                Ok(_) | Err(BackupError::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        backups.sort_by_key(|backup| backup.step.number);
        Ok(backups)
    }

    /// Returns the numbers of the stored steps after `number`, in order.
    pub(super) async fn numbers_after(&self, number: u64) -> Result<Vec<u64>> {
        let names = self.location.names_after(&self.steps_folder(), &step_name(number)).await?;
        Ok(names.iter().filter_map(|name| step_number(name)).collect())
    }

    /// Returns the number of the last step, given the chain's `backups`.
    pub(super) async fn last_number(&self, backups: &[ChainBackup]) -> Result<Option<u64>> {
        let known = backups.last().map(|backup| backup.step.number);
        Ok(self.numbers_after(known.unwrap_or(0)).await?.pop().or(known))
    }

    /// Keeps the numbers of the steps from being used again, because consumers know a step only by its number. Returns the last.
    pub(super) async fn retire_numbers(&self) -> Result<u64> {
        if let Some(last) = self.last_number(&[]).await? {
            self.location.put(&format!("{DELETED_STEPS}/{}", self.cluster), &step_name(last), Vec::new()).await?;
        }
        self.last_deleted_number().await
    }

    /// Returns the last number that was retired, or 0.
    pub(super) async fn last_deleted_number(&self) -> Result<u64> {
        let names = self.location.names_after(&format!("{DELETED_STEPS}/{}", self.cluster), &step_name(0)).await?;
        Ok(names.iter().filter_map(|name| step_number(name)).max().unwrap_or(0))
    }

    /// Returns the step with this number, if it exists.
    pub(super) async fn find(&self, number: u64) -> Result<Option<Step>> {
        let Some(bytes) = self.location.find(&self.steps_folder(), &step_name(number)).await? else { return Ok(None) };
        let step = Step::decode(&bytes).map_err(|what| self.damaged(number, what))?;
        if step.header.cluster != self.cluster {
            return Err(self.damaged(number, format!("belongs to the cluster {}", plain(&step.header.cluster))));
        }
        if step.header.number != number {
            return Err(self.damaged(number, format!("is a copy of step {}", step.header.number)));
        }
        Ok(Some(step))
    }

    pub(super) async fn load(&self, number: u64) -> Result<Step> {
        self.find(number).await?.ok_or_else(|| self.damaged(number, "is missing"))
    }

    pub(super) fn load_all(&self, numbers: RangeInclusive<u64>) -> impl Stream<Item = Result<Step>> + Unpin {
        Box::pin(stream::iter(numbers).map(|number| self.load(number)).buffered(PARALLEL_READS))
    }

    /// Checks that `step` continues the step `previous`.
    pub(super) fn check_link(&self, previous: &StepId, step: &Step) -> Result<()> {
        let number = step.header.number;
        if step.header.starts_chain() {
            let why = format!("step {number} starts a new chain, so the changes since step {} are unknown", number - 1);
            return Err(BackupError::Refused(why));
        }
        if step.header.previous != previous.checksum {
            return Err(self.damaged(number, format!("does not continue step {}", previous.number)));
        }
        Ok(())
    }

    /// Returns the step after `number`, or `None` if that is the last.
    pub(super) async fn find_after(&self, number: u64) -> Result<Option<Step>> {
        if let Some(step) = self.find(number + 1).await? {
            return Ok(Some(step));
        }
        if self.numbers_after(number).await?.is_empty() {
            return Ok(None);
        }
        // It may have been stored just now.
        self.load(number + 1).await.map(Some)
    }

    /// Waits for the step after `number`.
    pub(super) async fn wait_after(&self, number: u64) -> Result<Step> {
        let mut polls = 0_u32;
        loop {
            polls = polls.wrapping_add(1);
            let lists = polls.is_multiple_of(POLLS_PER_LISTING);
            let found = if lists { self.find_after(number).await? } else { self.find(number + 1).await? };
            match found {
                Some(step) => return Ok(step),
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns what can be restored, oldest first. It does not look for gaps, which takes reading every step.
    pub(super) async fn restorable(&self, backups: &[ChainBackup]) -> Result<Vec<RestorableRange>> {
        let mut ranges = Vec::new();
        let mut end = self.last_number(backups).await?.unwrap_or(0);
        while backups.first().is_some_and(|oldest| oldest.step.number <= end) {
            let header = match self.load(end).await {
                Ok(step) => step.header,
                Err(error @ BackupError::Damaged { .. }) => {
                    warn(&error.to_string());
                    end -= 1;
                    continue;
                }
                Err(error) => return Err(error),
            };
            if let Some(first) = backups.iter().find(|backup| (header.base..=end).contains(&backup.step.number)) {
                let times_ms = first.time_ms..=header.time_ms;
                ranges.insert(0, RestorableRange { steps: first.step.number..=end, times_ms });
            }
            end = header.base - 1;
        }
        Ok(ranges)
    }

    /// Returns the steps of `ranges` before which the clock was set back, latest first.
    pub(super) async fn clock_reversals(&self, ranges: &[RestorableRange]) -> Result<Vec<StepHeader>> {
        let mut clock_reversals = Vec::new();
        for RestorableRange { steps, .. } in ranges.iter().rev() {
            let mut next = self.load(*steps.end()).await?.header.latest_clock_reversal();
            while let Some(number) = next.filter(|number| number > steps.start()) {
                let header = self.load(number).await?.header;
                next = header.last_clock_reversal;
                clock_reversals.push(header);
            }
        }
        Ok(clock_reversals)
    }

    pub(super) fn damaged(&self, number: u64, what: impl Into<String>) -> BackupError {
        self.location.damaged(&self.steps_folder(), &step_name(number), what)
    }
}
