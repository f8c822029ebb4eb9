//! The node's script cache, keyed by SHA-1, and the handle of the script that currently blocks writers.
//!
//! Each reactor compiles scripts itself and gets their source from here. As in Redis, the cache is lost when the node
//! stops.
//!
//! Invariant: at most [`MAX_SCRIPTS`] scripts with [`MAX_TEXT_BYTES`] of text are cached. Scripts from `EVAL` are
//! evicted, least recently used first. Scripts from `SCRIPT LOAD` are never evicted; a new script is refused instead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::ScriptKind;
use parking_lot::Mutex;

use crate::{Script, ScriptSha};

/// Maximum number of cached scripts.
const MAX_SCRIPTS: usize = 10_000;
/// Maximum total size of their texts.
const MAX_TEXT_BYTES: usize = 64 << 20;

/// How a script entered the cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptOrigin {
    /// A client ran it.
    Eval,
    /// A client loaded it, to run it by its SHA-1 later.
    Loaded,
}

/// Scripts by their SHA-1.
#[derive(Default)]
pub struct ScriptCache {
    entries: Mutex<CacheEntries>,
    /// How often the cache was flushed.
    flushes: AtomicU64,
    running: Mutex<Vec<Arc<RunningScript>>>,
}

#[derive(Default)]
struct CacheEntries {
    scripts: BTreeMap<ScriptSha, CacheEntry>,
    bytes: usize,
    /// A logical clock that advances with every insert and lookup.
    uses: u64,
}

struct CacheEntry {
    script: Arc<Script>,
    origin: ScriptOrigin,
    last_used: u64,
}

/// A running script that blocks writers.
#[derive(Debug)]
pub struct RunningScript {
    /// When it started, on the monotonic clock.
    pub since: Duration,
    /// The call, if it is a function.
    pub function: Option<CalledFunction>,
    is_killed: AtomicBool,
    deadline: Mutex<Option<Duration>>,
    /// When the deadline was last set.
    deadline_set_at: Mutex<Option<Duration>>,
}

/// A call of a function.
#[derive(Debug)]
pub struct CalledFunction {
    /// The function's name.
    pub name: String,
    /// The command that called it.
    pub command: Vec<Vec<u8>>,
}

impl ScriptCache {
    /// Looks up a script and marks it as recently used.
    #[must_use]
    pub fn get(&self, digest: ScriptSha) -> Option<Arc<Script>> {
        let mut entries = self.entries.lock();
        entries.uses += 1;
        let uses = entries.uses;
        let entry = entries.scripts.get_mut(&digest)?;
        entry.last_used = uses;
        Some(Arc::clone(&entry.script))
    }

    /// Whether the script is cached.
    #[must_use]
    pub fn contains(&self, digest: ScriptSha) -> bool {
        self.entries.lock().scripts.contains_key(&digest)
    }

    /// Caches a script. Returns `false` if the cache is full of loaded scripts.
    pub fn insert(&self, script: &Arc<Script>, origin: ScriptOrigin) -> bool {
        let entries = &mut *self.entries.lock();
        entries.uses += 1;
        if let Some(entry) = entries.scripts.get_mut(&script.digest) {
            entry.last_used = entries.uses;
            if origin == ScriptOrigin::Loaded {
                entry.origin = origin;
            }
            return true;
        }
        if !entries.make_room(script.bytes()) {
            return false;
        }
        entries.bytes += script.bytes();
        entries
            .scripts
            .insert(script.digest, CacheEntry { script: Arc::clone(script), origin, last_used: entries.uses });
        true
    }

    /// Removes all scripts.
    pub fn clear(&self) {
        *self.entries.lock() = CacheEntries::default();
        self.flushes.fetch_add(1, Ordering::Release);
    }

    /// Returns how often the cache was flushed. Interpreters drop their compiled scripts when this changes.
    #[must_use]
    pub fn flushes(&self) -> u64 {
        self.flushes.load(Ordering::Acquire)
    }

    /// Returns the number of scripts and the total size of their texts.
    #[must_use]
    pub fn size(&self) -> (usize, usize) {
        let entries = self.entries.lock();
        (entries.scripts.len(), entries.bytes)
    }

    /// Records that a script blocks writers, until [`ScriptCache::end_exclusive`].
    pub fn begin_exclusive(&self, since: Duration, function: Option<CalledFunction>) -> Arc<RunningScript> {
        let running = Arc::new(RunningScript {
            since,
            function,
            is_killed: AtomicBool::new(false),
            deadline: Mutex::default(),
            deadline_set_at: Mutex::default(),
        });
        self.running.lock().push(Arc::clone(&running));
        running
    }

    /// Records that `script` has ended.
    pub fn end_exclusive(&self, script: &Arc<RunningScript>) {
        self.running.lock().retain(|other| !Arc::ptr_eq(other, script));
    }

    /// Returns the scripts that block writers, oldest first. A cluster member may run one for each transaction log that
    /// it leads.
    #[must_use]
    pub fn running(&self) -> Vec<Arc<RunningScript>> {
        self.running.lock().clone()
    }

    /// Kills the scripts and functions that block writers, and returns whether there are any.
    pub fn kill_running(&self) -> bool {
        let running = self.running.lock();
        running.iter().for_each(|script| script.kill());
        !running.is_empty()
    }
}

impl CacheEntries {
    /// Evicts scripts that were not loaded until another one fits, and returns whether it does.
    fn make_room(&mut self, bytes: usize) -> bool {
        let is_full = |entries: &CacheEntries, count: usize, bytes| {
            entries.scripts.len() >= count || entries.bytes + bytes > MAX_TEXT_BYTES
        };
        if !is_full(self, MAX_SCRIPTS, bytes) {
            return true;
        }
        let run = self.scripts.iter().filter(|(_, entry)| entry.origin == ScriptOrigin::Eval);
        let mut oldest: Vec<(u64, ScriptSha)> = run.map(|(digest, entry)| (entry.last_used, *digest)).collect();
        oldest.sort_unstable();
        // Evict some extra at once, because searching for victims costs more than recompiling them.
        for (_, digest) in oldest {
            if !is_full(self, MAX_SCRIPTS - MAX_SCRIPTS / 16, bytes) {
                break;
            }
            let evicted = self.scripts.remove(&digest);
            self.bytes -= evicted.map_or(0, |entry| entry.script.bytes());
        }
        !is_full(self, MAX_SCRIPTS, bytes)
    }
}

impl RunningScript {
    /// Returns whether it is a script or a function.
    #[must_use]
    pub fn kind(&self) -> ScriptKind {
        if self.function.is_some() { ScriptKind::Function } else { ScriptKind::Eval }
    }

    /// Asks the script to stop.
    pub fn kill(&self) {
        self.is_killed.store(true, Ordering::Release);
    }

    /// Has the script time out at `deadline`, on the monotonic clock.
    pub fn set_deadline(&self, now: Duration, deadline: Duration) {
        *self.deadline_set_at.lock() = Some(now);
        *self.deadline.lock() = Some(deadline);
    }

    /// The time that counts towards `BUSY`. That leaves out the wait for a deadline, after which the script is stopped and rerun:
    /// a client that is told to kill it then would find no script.
    #[must_use]
    pub fn busy_time(&self, now: Duration) -> Duration {
        self.deadline_set_at.lock().unwrap_or(now).saturating_sub(self.since)
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        *self.deadline.lock()
    }

    /// Whether the script was asked to stop.
    #[must_use]
    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{MAX_SCRIPTS, MAX_TEXT_BYTES, ScriptCache, ScriptOrigin};
    use crate::Script;

    fn script(text: &[u8]) -> Arc<Script> {
        Arc::new(Script::new(text).expect("a script"))
    }

    #[test]
    fn eval_scripts_are_evicted_and_loaded_ones_stay() {
        let cache = ScriptCache::default();
        let [loaded, first, second] = [&b"loaded"[..], b"first", b"second"].map(script);
        cache.insert(&loaded, ScriptOrigin::Loaded);
        cache.insert(&first, ScriptOrigin::Eval);
        cache.insert(&second, ScriptOrigin::Eval);
        for number in 3..MAX_SCRIPTS {
            assert!(cache.insert(&script(number.to_string().as_bytes()), ScriptOrigin::Eval));
        }
        assert!(cache.get(first.digest).is_some());
        cache.insert(&script(b"one more"), ScriptOrigin::Eval);
        let are_there = [&loaded, &first, &second].map(|script| cache.contains(script.digest));
        assert_eq!(are_there, [true, true, false]);
        assert!(cache.size().0 < MAX_SCRIPTS);
    }

    #[test]
    fn total_text_size_is_bounded() {
        let cache = ScriptCache::default();
        let long = |number: u8| script(&vec![number; 4 << 20]);
        let fitting = (MAX_TEXT_BYTES >> 22) as u8;
        (0..fitting).for_each(|number| assert!(cache.insert(&long(number), ScriptOrigin::Loaded)));
        assert!(!cache.insert(&long(fitting), ScriptOrigin::Eval));
        cache.clear();
        assert_eq!((cache.size(), cache.flushes()), ((0, 0), 1));
        assert!(cache.insert(&long(fitting), ScriptOrigin::Eval));
    }
}
