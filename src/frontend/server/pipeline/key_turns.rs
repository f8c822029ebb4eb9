//! Lets pipelines of scripts on one key take turns on a standalone node. Their reactors would otherwise pass the key's lock
//! back and forth after every script, which costs more than the script.
//!
//! Invariant: a turn protects no data, and is never held during a wait.

use std::cell::Cell;
use std::future::poll_fn;
use std::hash::BuildHasher as _;
use std::pin::Pin;

use foldhash::fast::FixedState;
use tokio::sync::{Mutex, MutexGuard};

const QUEUES: usize = 1024;

/// The connections that wait for a turn, by the hash of their key.
pub(in crate::server) struct KeyQueues(Vec<Mutex<()>>);

impl Default for KeyQueues {
    fn default() -> Self {
        KeyQueues((0..QUEUES).map(|_| Mutex::new(())).collect())
    }
}

/// The turn of one connection, if it has one.
pub(super) struct KeyTurn<'a> {
    queues: &'a KeyQueues,
    guard: Cell<Option<MutexGuard<'a, ()>>>,
}

impl<'a> KeyTurn<'a> {
    pub(super) fn new(queues: &'a KeyQueues) -> Self {
        KeyTurn { queues, guard: Cell::new(None) }
    }

    /// Takes the turn for `key` if the connection's last command had that key too, and otherwise gives its turn up.
    /// Returns whether it has had to wait.
    pub(super) async fn follow(&self, key: Option<&[u8]>, last_hash: &mut Option<u64>) -> bool {
        let held = self.guard.take();
        let hash = key.map(|key| FixedState::default().hash_one(key));
        let is_repeated = std::mem::replace(last_hash, hash) == hash;
        if !is_repeated {
            return false;
        }
        let Some(hash) = hash else { return false };
        let queue = &self.queues.0[hash as usize % QUEUES];
        let guard = held.or_else(|| queue.try_lock().ok());
        let waits = guard.is_none();
        self.guard.set(if waits { Some(queue.lock().await) } else { guard });
        waits
    }

    /// Awaits `work`, and gives the turn up whenever that waits.
    pub(super) async fn run<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|context| {
            let result = work.as_mut().poll(context);
            if result.is_pending() {
                self.guard.set(None);
            }
            result
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::{KeyQueues, KeyTurn};

    #[test]
    fn a_turn_lasts_while_the_key_repeats_and_nothing_waits() {
        let queues = KeyQueues::default();
        let take = |turn: &KeyTurn<'_>, keys: &[&str]| {
            let last = &mut None;
            keys.iter().all(|key| turn.follow(Some(key.as_bytes()), last).now_or_never().is_some())
        };
        let one = KeyTurn::new(&queues);
        let other = KeyTurn::new(&queues);
        assert!(take(&one, &["a", "a", "a"]));
        assert!(take(&other, &["a", "b", "b", "a"]) && !take(&other, &["a", "a"]));
        assert!(one.run(pin!(pending::<()>())).now_or_never().is_none());
        assert!(take(&other, &["a", "a", "b"]) && take(&one, &["a", "a"]));
    }
}
