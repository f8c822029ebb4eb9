//! `annulus restore --dry-run`: counts the selected keys of a backup, and those of them that the cluster has.

use std::collections::BTreeMap;

use redis_protocol::resp2::types::OwnedFrame;

use crate::backup::error::Result;
use crate::backup::expiry::has_expired;
use crate::backup::key_reader::KeyReader;
use crate::backup::location::Location;
use crate::backup::progress::{Progress, counted, print};
use crate::backup::restore_options::RestoreOptions;
use crate::backup::restore_point::RestorePoint;
use crate::client::unexpected_reply;
use crate::import::{KeySender, WriteMode, display_key};

/// Keys are looked up when they reach this number or size.
const BATCH_KEYS: usize = 500;
const BATCH_BYTES: usize = 256 << 10;
const EXAMPLES: usize = 3;

/// The selected keys of one database.
#[derive(Default)]
struct Selected {
    keys: u64,
    existing: u64,
    examples: Vec<String>,
    batch: Vec<Vec<u8>>,
    batch_bytes: usize,
}

impl Selected {
    fn add(&mut self, key: &[u8]) {
        self.keys += 1;
        if self.examples.len() < EXAMPLES {
            self.examples.push(format!("`{}`", display_key(key)));
        }
        self.batch_bytes += key.len();
        self.batch.push(key.to_vec());
    }

    async fn look_up(&mut self, target: &mut KeySender, database: u64) -> Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let mut words: Vec<&[u8]> = vec![b"EXISTS"];
        words.extend(self.batch.iter().map(Vec::as_slice));
        target.select(database);
        let OwnedFrame::Integer(count) = target.call_with_retry(&words).await? else {
            return Err(unexpected_reply().into());
        };
        self.existing += count.unsigned_abs();
        self.batch.clear();
        self.batch_bytes = 0;
        Ok(())
    }
}

/// Prints one line for each database that has selected keys.
pub(super) async fn preview_keys(
    location: &Location,
    point: &RestorePoint,
    options: &RestoreOptions,
    target: &mut KeySender,
) -> Result<()> {
    let progress = Progress::new("comparing", point.manifest.keys());
    let mut databases = BTreeMap::<u64, Selected>::new();
    let mut expired = 0;
    for range in &point.manifest.ranges {
        let mut reader = KeyReader::open(location, range, &point.overlay).await?;
        while let Some(stored) = reader.next().await? {
            progress.advance(1, stored.value.size());
            if !options.filter.selects(stored.database, &stored.key) {
                continue;
            }
            if has_expired(&stored, options.now_ms())? {
                expired += 1;
                continue;
            }
            let selected = databases.entry(stored.database).or_default();
            selected.add(&stored.key);
            if selected.batch.len() >= BATCH_KEYS || selected.batch_bytes >= BATCH_BYTES {
                selected.look_up(target, stored.database).await?;
            }
        }
    }
    progress.clear();
    if expired > 0 {
        print(&format!("would skip {} that expired after the backup", counted(expired, "key")));
    } else if databases.is_empty() {
        print("no key of the backup is selected");
    }
    let verb = if options.mode == WriteMode::Keep { "keep" } else { "replace" };
    for (database, mut selected) in databases {
        selected.look_up(target, database).await?;
        print(&format!(
            "database {database}: would create {} and {verb} {}; the selection includes {}",
            counted(selected.keys.saturating_sub(selected.existing), "key"),
            selected.existing,
            selected.examples.join(", ")
        ));
    }
    Ok(())
}
