//! The time of the last complete backup. It is in the cluster-wide metadata, so every node has it, also after a restart.

use annulus_model::ring::Metadata;

/// Its value is Unix milliseconds, in decimal.
const KEY: &[u8] = b"backup/time";

/// Returns 0 if there has been no backup.
pub(super) fn last_backup_ms(metadata: &Metadata) -> u64 {
    metadata.get(KEY).and_then(|value| str::from_utf8(value).ok()?.parse().ok()).unwrap_or(0)
}

/// Records a backup, unless a later one is known. No time after `now_ms` is kept, because it would silence the alert.
pub(crate) fn record_backup(metadata: &mut Metadata, time_ms: u64, now_ms: u64) {
    let latest = time_ms.max(last_backup_ms(metadata)).min(now_ms);
    metadata.insert(KEY.to_vec(), latest.to_string().into_bytes());
}
