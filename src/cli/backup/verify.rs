//! `annulus verify`: reads everything that a restore would read, and checks it.

use crate::backup::chunks::ChunkReader;
use crate::backup::error::Result;
use crate::backup::layers::LayerMerge;
use crate::backup::location::{Location, MANIFESTS};
use crate::backup::manifest::{Inventory, Manifest, SlotRange};
use crate::backup::parallel::run_jobs;
use crate::backup::progress::Progress;
use crate::backup::record::Value;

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
