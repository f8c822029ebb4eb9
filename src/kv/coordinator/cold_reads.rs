//! Finishes disk reads on the reactor, if the device is fast enough.
//!
//! A lookup that misses the page cache starts the device read without waiting for it. On a busy reactor, the block has
//! usually arrived once the other connections have had a turn. Looking again costs far less than waking a pool thread,
//! which then has to wake the reactor.

use annulus_storage::{Engine, Fetched};

/// Few enough that on an idle reactor, where all of them fail, they cost less than the pool.
const ATTEMPTS: usize = 4;
/// Limits that keep one attempt short. Larger reads go to the pool.
const MAX_KEYS: usize = 16;
const MAX_BYTES: usize = 256 << 10;

/// Returns the records of `keys`, or `None` if they have to be read on the pool.
pub(super) async fn fetch_soon(engine: &Engine, keys: &[Vec<u8>]) -> Option<Vec<Fetched>> {
    if keys.len() > MAX_KEYS {
        return None;
    }
    for _ in 0..ATTEMPTS {
        tokio::task::yield_now().await;
        if let Some(fetched) = engine.try_fetch(keys, MAX_BYTES) {
            return Some(fetched);
        }
    }
    None
}
