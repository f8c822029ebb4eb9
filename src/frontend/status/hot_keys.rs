//! Finds the most accessed keys in a sample of recent commands, in fixed memory.
//!
//! A key's hash selects a small set of counters, which runs the Space-Saving algorithm: an unknown key takes over the lowest
//! counter. Only the samples since then are reported, so a rare key never looks hot.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::time::Duration;

use annulus_base::types::{Database, slot_of};
use foldhash::fast::FixedState;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const SETS: usize = 32;
const COUNTERS_PER_SET: usize = 8;
/// Longer keys are truncated.
const MAX_KEY_BYTES: usize = 256;
/// A report covers the current window and the one before.
const WINDOW_MS: u64 = 10_000;
/// A key that was sampled less often is noise.
const MIN_KEY_SAMPLES: u64 = 2;
/// With fewer samples, shares are too uncertain to act on.
const MIN_TOTAL_SAMPLES: u64 = 32;

/// A key, of which only the start may be known.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct SampledKey {
    pub database: Database,
    pub slot: u16,
    pub length: usize,
    pub prefix: Vec<u8>,
}

/// Estimated accesses per second.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct KeyRates {
    /// Of all keys, listed or not.
    total: u64,
    keys: BTreeMap<SampledKey, u64>,
}

impl KeyRates {
    /// Adds the rates of another node.
    pub(crate) fn add(&mut self, other: KeyRates) {
        self.total = self.total.saturating_add(other.total);
        for (key, rate) in other.keys {
            let sum = self.keys.entry(key).or_default();
            *sum = sum.saturating_add(rate);
        }
    }

    /// Returns the keys with their rates, hottest first.
    pub(crate) fn ranked(&self) -> Vec<(&SampledKey, u64)> {
        let mut ranked: Vec<_> = self.keys.iter().map(|(key, rate)| (key, *rate)).collect();
        ranked.sort_by_key(|(_, rate)| Reverse(*rate));
        ranked
    }

    /// Returns `rate` as a percentage of all accesses.
    pub(crate) fn percent(&self, rate: u64) -> u8 {
        (rate.saturating_mul(100) / self.total.max(1)).min(100) as u8
    }
}

/// The sampled key accesses of one node's clients. Times are monotonic.
#[derive(Default)]
pub struct HotKeys {
    windows: Mutex<[Window; 2]>,
}

struct Window {
    number: u64,
    total: Count,
    counters: Vec<Counter>,
}

#[derive(Default)]
struct Counter {
    key: SampledKey,
    count: Count,
    /// The weight of this key and of all that had the counter before it.
    rank: u64,
}

#[derive(Clone, Copy, Default)]
struct Count {
    samples: u64,
    /// The number of accesses that the samples represent.
    weight: u64,
}

impl Count {
    fn add(&mut self, other: Count) {
        self.samples += other.samples;
        self.weight += other.weight;
    }
}

impl Default for Window {
    fn default() -> Self {
        let mut counters: Vec<Counter> = (0..SETS * COUNTERS_PER_SET).map(|_| Counter::default()).collect();
        // Commands must not allocate.
        counters.iter_mut().for_each(|counter| counter.key.prefix.reserve_exact(MAX_KEY_BYTES));
        Window { number: 0, total: Count::default(), counters }
    }
}

impl Window {
    fn restart(&mut self, number: u64) {
        self.number = number;
        self.total = Count::default();
        for counter in &mut self.counters {
            counter.count = Count::default();
            counter.rank = 0;
        }
    }
}

impl HotKeys {
    /// Records one sample, which represents `weight` accesses.
    pub(crate) fn record(&self, database: Database, key: &[u8], weight: u64, now: Duration) {
        let prefix = &key[..key.len().min(MAX_KEY_BYTES)];
        let slot = slot_of(database, key).0;
        let first = FixedState::default().hash_one(key) as usize % SETS * COUNTERS_PER_SET;
        let number = now.as_millis() as u64 / WINDOW_MS;
        let sample = Count { samples: 1, weight };
        let mut windows = self.windows.lock();
        let window = &mut windows[(number % 2) as usize];
        if window.number < number {
            window.restart(number);
        }
        window.total.add(sample);
        let set = &mut window.counters[first..first + COUNTERS_PER_SET];
        let is_same = |known: &SampledKey| {
            known.slot == slot && known.database == database && known.length == key.len() && known.prefix == prefix
        };
        if let Some(counter) = set.iter_mut().find(|counter| is_same(&counter.key)) {
            counter.count.add(sample);
            counter.rank += weight;
        } else if let Some(counter) = set.iter_mut().min_by_key(|counter| counter.rank) {
            counter.key.database = database;
            counter.key.slot = slot;
            counter.key.length = key.len();
            prefix.clone_into(&mut counter.key.prefix);
            counter.count = sample;
            counter.rank += weight;
        }
    }

    /// Returns the rates of the last 10 to 20 seconds.
    pub(crate) fn rates(&self, now: Duration) -> KeyRates {
        let (total, keys) = self.counts(now);
        let now_ms = now.as_millis() as u64;
        // The clock starts with the process, so the first window has none before it.
        let span_ms = (WINDOW_MS + now_ms % WINDOW_MS).min(now_ms.max(1));
        let rate = |count: Count| count.weight * 1000 / span_ms;
        KeyRates { total: rate(total), keys: keys.into_iter().map(|(key, count)| (key, rate(count))).collect() }
    }

    /// Returns the hottest key's percentage of recent accesses, or 0 if there were few.
    pub fn hottest_percent(&self, now: Duration) -> u8 {
        let (total, keys) = self.counts(now);
        let hottest = keys.values().map(|count| count.weight).max().unwrap_or(0);
        if total.samples < MIN_TOTAL_SAMPLES { 0 } else { (hottest * 100 / total.weight.max(1)) as u8 }
    }

    fn counts(&self, now: Duration) -> (Count, BTreeMap<SampledKey, Count>) {
        let number = now.as_millis() as u64 / WINDOW_MS;
        let mut total = Count::default();
        let mut keys = BTreeMap::<SampledKey, Count>::new();
        for window in self.windows.lock().iter().filter(|window| window.number + 1 >= number) {
            total.add(window.total);
            for counter in window.counters.iter().filter(|counter| counter.count.samples > 0) {
                keys.entry(counter.key.clone()).or_default().add(counter.count);
            }
        }
        keys.retain(|_, count| count.samples >= MIN_KEY_SAMPLES);
        (total, keys)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::Database;

    use super::{HotKeys, MAX_KEY_BYTES};

    #[test]
    fn rate_in_the_first_window_covers_only_the_uptime() {
        let hot_keys = HotKeys::default();
        let now = Duration::from_secs(2);
        hot_keys.record(Database(0), b"key", 100, now);
        assert_eq!(hot_keys.rates(now).total, 50);
    }

    #[test]
    fn hot_key_stands_out_from_many_and_is_forgotten() {
        let hot_keys = HotKeys::default();
        let now = Duration::from_secs(100);
        for index in 0..20_000 {
            let key = if index % 20 == 0 { "h".repeat(1000) } else { index.to_string() };
            hot_keys.record(Database(1), key.as_bytes(), 10, now);
        }
        let rates = hot_keys.rates(now);
        let found: Vec<_> = rates.ranked().iter().map(|(key, rate)| (key.prefix.len(), key.length, *rate)).collect();
        assert_eq!(found, [(MAX_KEY_BYTES, 1000, 1000)]);
        assert_eq!([100, 119, 120].map(|seconds| hot_keys.hottest_percent(Duration::from_secs(seconds))), [5, 5, 0]);
        let later = Duration::from_secs(120);
        hot_keys.record(Database(1), b"once", 10, later);
        assert!(hot_keys.rates(later).ranked().is_empty());
    }
}
