//! What `annulus backups` says about steps: the times that can be restored, and when keys were removed in bulk.

use annulus_base::types::{DATABASES, plain};
use serde_json::{Value, json};

use crate::backup::chain::{Chain, ChainBackup, RestorableRange};
use crate::backup::error::{BackupError, Result};
use crate::backup::progress::counted;
use crate::backup::step::StepHeader;
use crate::backup::time::format_time;

/// Only so many of the latest flushes and mass deletes are listed.
const MAX_REMOVALS: usize = 100;

#[derive(Default)]
pub(super) struct StepListing {
    cluster: String,
    backups: Vec<ChainBackup>,
    ranges: Vec<RestorableRange>,
    /// Latest first.
    removals: Vec<StepHeader>,
    clock_reversals: Vec<StepHeader>,
    /// Why the listing is incomplete.
    error: Option<String>,
}

impl StepListing {
    pub(super) async fn read(chain: &Chain) -> Result<StepListing> {
        let mut listing = StepListing { cluster: chain.cluster.clone(), ..StepListing::default() };
        match listing.fill(chain).await {
            Err(error @ BackupError::Damaged { .. }) => listing.error = Some(error.to_string()),
            filled => filled?,
        }
        Ok(listing)
    }

    async fn fill(&mut self, chain: &Chain) -> Result<()> {
        self.backups = chain.backups().await?;
        self.ranges = chain.restorable(&self.backups).await?;
        // A restore refuses the times that a damaged one makes ambiguous, and says what to do.
        self.clock_reversals = match chain.clock_reversals(&self.ranges).await {
            Err(BackupError::Damaged { .. }) => Vec::new(),
            clock_reversals => clock_reversals?,
        };
        for RestorableRange { steps, .. } in self.ranges.iter().rev() {
            let mut next = chain.load(*steps.end()).await?.header.latest_removal();
            while let Some(number) = next.filter(|number| number > steps.start()) {
                if self.removals.len() == MAX_REMOVALS {
                    self.error = Some("earlier flushes and mass deletes are not listed".to_owned());
                    return Ok(());
                }
                let header = chain.load(number).await?.header;
                next = header.last_removal;
                self.removals.push(header);
            }
        }
        Ok(())
    }

    /// Returns the backup that a restore of the step before `header` must name, because its time has occurred again.
    fn backup_before(&self, header: &StepHeader) -> Option<&str> {
        let (earlier, later) = self.backups.split_at(self.backups.partition_point(|it| it.step.number < header.number));
        let is_repeated = later.iter().any(|backup| backup.time_ms <= header.previous_time_ms)
            || self
                .clock_reversals
                .iter()
                .any(|it| it.number >= header.number && it.time_ms <= header.previous_time_ms);
        if is_repeated { Some(&earlier.last()?.id) } else { None }
    }

    pub(super) fn text(&self) -> String {
        let mut lines = vec![format!("steps of the cluster {}:", plain(&self.cluster))];
        for range in &self.ranges {
            let steps = &range.steps;
            lines.push(format!("  steps {} to {} can be restored, {}", steps.start(), steps.end(), range.describe()));
        }
        if self.ranges.is_empty() && self.error.is_none() {
            lines.push("  no complete backup precedes them yet".to_owned());
        }
        for header in self.removals.iter().rev() {
            let before = format_time(header.previous_time_ms);
            let backup = self.backup_before(header).map(|id| format!(" --backup {id}")).unwrap_or_default();
            lines.push(format!("  step {} {}; before it: --time {before}{backup}", header.number, describe(header)));
        }
        lines.extend(self.error.iter().map(|error| format!("  {error}")));
        lines.join("\n")
    }

    pub(super) fn json(&self) -> Value {
        let range = |RestorableRange { steps, times_ms }: &RestorableRange| {
            json!({
                "first_step": steps.start(), "last_step": steps.end(),
                "from": format_time(*times_ms.start()), "to": format_time(*times_ms.end()),
            })
        };
        let removal = |header: &StepHeader| {
            json!({
                "step": header.number, "time": format_time(header.time_ms), "before": format_time(header.previous_time_ms),
                "flushed": header.flushed, "deleted": header.deleted, "backup": self.backup_before(header),
            })
        };
        json!({
            "cluster": self.cluster,
            "ranges": Vec::from_iter(self.ranges.iter().map(range)),
            "removals": Vec::from_iter(self.removals.iter().rev().map(removal)),
            "error": self.error,
        })
    }
}

fn describe(header: &StepHeader) -> String {
    let databases = Vec::from_iter(header.flushed.iter().map(u64::to_string));
    match databases.len() {
        0 => format!("deletes {}", counted(header.deleted, "key")),
        1 => format!("flushes database {}", databases[0]),
        count if count == usize::from(DATABASES) => "flushes all databases".to_owned(),
        _ => format!("flushes databases {}", databases.join(", ")),
    }
}
