//! How long a write can be on its way, and how long data is kept because of that.
//!
//! Different nodes apply these limits to the same data, so none of them depends on a setting.

use std::time::Duration;

/// The upper bound on the request timeout. A write that arrives later cannot be distinguished from one that has since
/// been deleted and whose tombstone was garbage-collected.
pub(crate) const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How far in the past an expiry or write time must be before data is removed because of it. Any older write has timed out
/// for its client, and clocks differ by far less. The reaper, anti-entropy and both kinds of tombstone collection rely on the
/// same value.
pub(crate) const GRACE_MS: u64 = 10_000;

/// Maximum age of the late writes accepted for a partition that this node is about to receive.
pub(crate) const HANDOVER_MARGIN_MS: u64 = 8_000;

const _: () = {
    let timeout_ms = MAX_REQUEST_TIMEOUT.as_millis() as u64;
    assert!(timeout_ms < HANDOVER_MARGIN_MS, "a new replica must accept every write that a client still waits for");
    assert!(HANDOVER_MARGIN_MS < GRACE_MS, "a new replica must refuse every write that the others have fenced off");
    assert!(timeout_ms <= GRACE_MS / 2, "a watch looks back half of the grace period for writes that were under way");
};
