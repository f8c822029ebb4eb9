//! The condition that `HELLO ... FENCE key prefix` puts on a connection. `server::fence` enforces it.

use std::time::Duration;

use annulus_base::types::Database;

/// How long a connection may start commands after a read of its fence's key has begun. Tools wait this out, so a later
/// release must not raise it.
pub const FENCE_LEASE: Duration = Duration::from_secs(1);

/// A connection is served only while all its conditions hold.
#[derive(Default)]
pub struct SessionFence {
    pub conditions: Vec<FenceCondition>,
    /// The monotonic time at which the keys have to be read again.
    pub lease_end: Duration,
}

/// The value of `key` starts with `prefix`.
pub struct FenceCondition {
    pub database: Database,
    pub key: Vec<u8>,
    pub prefix: Vec<u8>,
}

impl SessionFence {
    pub(crate) fn bytes(&self) -> usize {
        self.conditions.iter().map(|it| FenceCondition::bytes(&it.key, &it.prefix)).sum()
    }
}

impl FenceCondition {
    /// The memory of a condition with this key and prefix.
    pub(crate) fn bytes(key: &[u8], prefix: &[u8]) -> usize {
        size_of::<FenceCondition>() + key.len() + prefix.len()
    }
}
