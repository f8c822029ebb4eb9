//! The condition that `HELLO ... FENCE key prefix` puts on a connection. `server::fence` enforces it.

use std::time::Duration;

use annulus_base::types::Database;

/// How long a connection may start commands after a read of its fence's key has begun. Tools wait this out, so a later
/// release must not raise it.
pub(crate) const FENCE_LEASE: Duration = Duration::from_secs(1);

/// A connection is served only while the value of `key` starts with `prefix`.
pub(crate) struct SessionFence {
    pub database: Database,
    pub key: Vec<u8>,
    pub prefix: Vec<u8>,
    /// The monotonic time at which the key has to be read again.
    pub lease_end: Duration,
}
