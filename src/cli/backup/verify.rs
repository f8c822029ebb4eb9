//! `annulus verify`: reads everything that a restore would read, and checks it.

use std::ops::RangeInclusive;

use futures_util::StreamExt as _;

use crate::backup::chain::{Chain, ChainBackup};
use crate::backup::chunks::ChunkReader;
use crate::backup::error::{BackupError, Result};
use crate::backup::layers::LayerMerge;
use crate::backup::location::{Location, MANIFESTS};
use crate::backup::manifest::{Inventory, Manifest, SlotRange};
use crate::backup::parallel::run_jobs;
use crate::backup::progress::Progress;
use crate::backup::record::Value;
use crate::backup::step::{Step, StepId};
use crate::backup::step_reader::StepReader;
use crate::backup::value_versions::VersionMap;

/// Progress is reported after this many keys.
const KEYS_PER_STEP: u64 = 1000;

/// Verifies a backup. The error names the first object that is missing or damaged.
pub(super) async fn verify(location: &Location, manifest: &Manifest) -> Result<()> {
    let inventory = Inventory::take(location).await?;
    manifest.ranges.iter().try_for_each(|range| inventory.check(location, range))?;
    let progress = Progress::new("verifying", manifest.keys());
    let jobs = manifest.ranges.iter().cloned().map(|range| {
        let (location, progress) = (location.clone(), progress.clone());
        async move || verify_range(&location, range, &progress).await
    });
    let counts = run_jobs(jobs, manifest.ranges.len().max(1)).await;
    progress.clear();
    let (found, expected) = (counts?.iter().sum::<u64>(), manifest.keys());
    if found != expected {
        let what = format!("counts {expected} keys, but its objects hold {found}");
        return Err(location.damaged(MANIFESTS, &manifest.id, what));
    }
    Ok(())
}

/// Verifies the steps from the chain's oldest backup on, and that its backups belong to them and have all their objects.
/// Returns the numbers of those steps. The error names the last damaged one, and warnings name the others.
pub(super) async fn verify_steps(chain: &Chain) -> Result<RangeInclusive<u64>> {
    let location = &chain.location;
    let backups = chain.backups().await?;
    let inventory = Inventory::take(location).await?;
    for backup in &backups {
        Manifest::load(location, &backup.id)
            .await?
            .ranges
            .iter()
            .try_for_each(|range| inventory.check(location, range))?;
    }
    let no_backup =
        || BackupError::Failed(format!("{location} has steps, but no complete backup that they start from"));
    let first = backups.first().ok_or_else(no_backup)?.step.number;
    let numbers = first..=chain.last_number(&backups).await?.unwrap_or(first);
    let progress = Progress::new("verifying steps", 0);
    let mut steps = chain.load_all(numbers.clone());
    let mut verifier = StepVerifier { chain, backups: &backups, previous: None, versions: None };
    let mut damage = None;
    for number in numbers.clone() {
        let Some(loaded) = steps.next().await else { break };
        match verifier.verify(loaded, &progress).await {
            Err(BackupError::Damaged { object, what }) => {
                if let Some((_, object, what)) = damage.replace((number, object, what)) {
                    progress.warn(&format!("{object} {what}"));
                }
            }
            verified => verified?,
        }
    }
    progress.clear();
    let Some((number, object, mut what)) = damage else { return Ok(numbers) };
    if number < *numbers.end() {
        what = format!("{what}; steps {} to {} are intact", number + 1, numbers.end());
    }
    Err(BackupError::Damaged { object, what })
}

/// Verifies consecutive steps. After a damaged one it knows nothing of the earlier ones.
struct StepVerifier<'a> {
    chain: &'a Chain,
    backups: &'a [ChainBackup],
    previous: Option<StepId>,
    /// Unknown until the next backup.
    versions: Option<VersionMap>,
}

impl StepVerifier<'_> {
    async fn verify(&mut self, loaded: Result<Step>, progress: &Progress) -> Result<()> {
        let chain = self.chain;
        let previous = self.previous.take();
        let versions = self.versions.take();
        let step = loaded?;
        let id = step.id();
        if let Some(previous) = previous
            && !step.header.starts_chain()
        {
            chain.check_link(&previous, &step)?;
        }
        let mut versions = if step.header.starts_chain() { None } else { versions };
        match &mut versions {
            Some(versions) => StepReader::verify_edits(chain, &step, versions).await?,
            None => StepReader::verify(chain, &step).await?,
        }
        if let Some(backup) = self.backups.iter().find(|backup| backup.step.number == id.number) {
            if backup.step != id {
                let what = format!("is not the step that backup {} was taken with", backup.id);
                return Err(chain.damaged(id.number, what));
            }
            versions = Some(VersionMap::load(chain, &backup.step, backup.versions.as_ref()).await?);
        }
        progress.advance(step.header.keys(), step.header.bytes());
        self.previous = Some(id);
        self.versions = versions;
        Ok(())
    }
}

/// Returns the number of keys.
async fn verify_range(location: &Location, range: SlotRange, progress: &Progress) -> Result<u64> {
    let mut merge = LayerMerge::open(location, &range.layers, 0).await?;
    let (mut reader, mut keys, mut bytes) = (ChunkReader::new(location, range.packs)?, 0, 0);
    while let Some(versions) = merge.next().await? {
        let Some(entry) = versions.latest_entry() else { continue };
        match &entry.value {
            Value::Inline(value) => bytes += value.len() as u64,
            Value::Chunks(chunks) => {
                for chunk in chunks {
                    reader.verify(chunk).await?;
                    progress.advance(0, chunk.length);
                }
            }
        }
        keys += 1;
        if keys % KEYS_PER_STEP == 0 {
            progress.advance(KEYS_PER_STEP, std::mem::take(&mut bytes));
        }
    }
    progress.advance(keys % KEYS_PER_STEP, bytes);
    Ok(keys)
}
