//! TTL expiry: per-partition expiry counters and deadlines, the schedule and timer that notice when keys expire, and
//! the reaper that removes expired keys and hash fields.

pub(crate) mod buckets;
pub(crate) mod deadlines;
pub(crate) mod fields;
pub(crate) mod reaper;
pub(crate) mod schedule;
pub(crate) mod timer;
