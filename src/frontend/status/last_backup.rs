//! The times of the last complete backup and of the last step. They are in the cluster-wide metadata, so every node has them,
//! also after a restart.

use annulus_model::ring::Metadata;

/// Their values are Unix milliseconds, in decimal.
const BACKUP_KEY: &[u8] = b"backup/time";
const STEP_KEY: &[u8] = b"backup/step-time";

fn stored_ms(metadata: &Metadata, key: &[u8]) -> u64 {
    metadata.get(key).and_then(|value| str::from_utf8(value).ok()?.parse().ok()).unwrap_or(0)
}

/// Stores a time, unless a later one is known. No time after `now_ms` is kept, because it would silence the alert.
fn record(metadata: &mut Metadata, key: &[u8], time_ms: u64, now_ms: u64) {
    let latest = time_ms.max(stored_ms(metadata, key)).min(now_ms);
    metadata.insert(key.to_vec(), latest.to_string().into_bytes());
}

/// Returns 0 if there has been no backup.
pub(super) fn last_backup_ms(metadata: &Metadata) -> u64 {
    stored_ms(metadata, BACKUP_KEY)
}

/// Returns 0 if there has been no step.
pub(crate) fn last_step_ms(metadata: &Metadata) -> u64 {
    stored_ms(metadata, STEP_KEY)
}

pub(crate) fn record_backup(metadata: &mut Metadata, time_ms: u64, now_ms: u64) {
    record(metadata, BACKUP_KEY, time_ms, now_ms);
}

pub(crate) fn record_step(metadata: &mut Metadata, time_ms: u64, now_ms: u64) {
    record(metadata, STEP_KEY, time_ms, now_ms);
}
