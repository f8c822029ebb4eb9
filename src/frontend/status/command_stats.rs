//! Per-command statistics: calls, time, failures, latencies and error replies.
//!
//! Counters never decrease. `CONFIG RESETSTAT` records their values and INFO reports the difference, so a metrics
//! scrape never sees a counter go back. Latencies are kept in one histogram per command, which a reset clears.
//!
//! Two times are measured. A command's *latency* is its execution time, taken as an equal share of the commands timed
//! with it, with a precision of 1%. The client's *wait* is the whole time from request to reply. It is counted by
//! family and consistency level in a few buckets, which can be summed over nodes.
//!
//! Invariant: counting a batch takes no lock, and a few additions per run of equal commands rather than per command.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::metrics::{BucketedDuration, DurationHistogram, HistogramSnapshot, for_each_run};
use annulus_kv::coordinator::LookupCounts;
use annulus_model::quorum::ConsistencyLevel;
use histogram::{AtomicHistogram, Config, Quantile};
use parking_lot::Mutex;

use crate::session::{DEFAULT_LEVEL, DenialReason};
use crate::status::{CommandFamily, Totals};

/// Records latencies up to 2^36 ns, about a minute, with a relative precision of 2^-7.
const LATENCY_HISTOGRAM: Config = match Config::new(7, 36) {
    Ok(config) => config,
    Err(_) => panic!("both are powers of two that fit"),
};
/// Longer latencies are clamped to this.
const MAX_LATENCY_NS: u64 = (1 << 36) - 1;
/// The error codes of this server. A script can reply with any other word, such as the name of a key.
const OWN_ERROR_CODES: [&str; 25] = [
    "BADTOKEN",
    "BUSY",
    "BUSYGROUP",
    "BUSYKEY",
    "CHANGED",
    "ERR",
    "EXECABORT",
    "FENCED",
    "INVALIDOBJ",
    "LOADING",
    "MISCONF",
    "NOAUTH",
    "NOBACKUP",
    "NOGROUP",
    "NOPERM",
    "NOPROTO",
    "NOQUORUM",
    "NOSCRIPT",
    "NOTBUSY",
    "SIBLINGS",
    "TIMEOUT",
    "UNAVAILABLE",
    "UNBLOCKED",
    "WRONGPASS",
    "WRONGTYPE",
];
/// Stands for the codes of scripts that are not shown.
const OTHER_ERROR_CODE: &str = "OTHER";
/// Once INFO shows this many error codes, no further ones of scripts are added.
const MAX_ERROR_CODES: usize = 128;
const MAX_ERROR_CODE_BYTES: usize = 32;

/// The statistics of all commands, in the order in which they were registered.
pub struct Stats {
    commands: Vec<CommandStats>,
    errors: Mutex<ErrorCounts>,
    hits: ResettableCounter,
    misses: ResettableCounter,
    runs: ResettableCounter,
    splits: ResettableCounter,
    commands_in_parts: ResettableCounter,
    denials: [ResettableCounter; DenialReason::ALL.len()],
    /// Client waits, indexed by family and then by level.
    waits: [[DurationHistogram; ConsistencyLevel::LABELS.len()]; CommandFamily::ALL.len()],
    commits: DurationHistogram,
    commits_at_reset: Mutex<CommitWaits>,
    // The counters of other modules at the last reset.
    totals_at_reset: Mutex<Totals>,
}

/// A counter shared between threads, with its value at the last reset.
#[derive(Default)]
struct ResettableCounter {
    total: AtomicU64,
    at_reset: AtomicU64,
}

impl ResettableCounter {
    fn add(&self, count: u64) {
        // Most batches have nothing to add to most counters.
        if count > 0 {
            self.total.fetch_add(count, Ordering::Relaxed);
        }
    }

    fn in_period(&self, period: StatsPeriod) -> u64 {
        let total = self.total.load(Ordering::Relaxed);
        match period {
            StatsPeriod::SinceStart => total,
            StatsPeriod::SinceReset => total.saturating_sub(self.at_reset.load(Ordering::Relaxed)),
        }
    }

    fn reset(&self) {
        self.at_reset.store(self.total.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}

/// The waits of batches for durability.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommitWaits {
    /// Number of waits.
    pub count: u64,
    /// Their total duration, in nanoseconds.
    pub nanoseconds: u64,
}

impl From<HistogramSnapshot> for CommitWaits {
    fn from(waits: HistogramSnapshot) -> Self {
        CommitWaits { count: waits.count(), nanoseconds: waits.nanoseconds }
    }
}

/// A command call, as the statistics see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommandCall {
    /// The command's index in the command table.
    pub index: usize,
    /// How it was called.
    pub mode: CallMode,
}

/// The consistency level and conditions of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallMode {
    /// The default level, without conditions.
    Plain,
    /// The given level, and whether the call depends on the old value.
    Custom(ConsistencyLevel, bool),
}

/// How long the calls of a batch took.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchTiming {
    /// The execution time per call, in nanoseconds.
    pub share_ns: u64,
    /// How long the client waited for the replies, which are sent together.
    pub wait: Duration,
}

/// The client waits for one family of commands at one consistency level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientLatency {
    /// The family.
    pub family: CommandFamily,
    /// The level's name; empty if the family has no level.
    pub level: &'static str,
    /// The distribution of the waits.
    pub waits: HistogramSnapshot,
}

/// A command to keep statistics for.
#[derive(Clone, Debug)]
pub(crate) struct CountedCommand {
    /// Its full name (`config|get`).
    pub name: String,
    /// Its family if it is called without conditions.
    pub family: CommandFamily,
}

/// Counters of one command.
struct CommandStats {
    command: CountedCommand,
    total: Counters,
    at_reset: Counters,
    latency: OnceLock<AtomicHistogram>,
}

#[derive(Default)]
struct Counters {
    calls: AtomicU64,
    nanoseconds: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
}

/// Error replies by their code.
#[derive(Default)]
struct ErrorCounts {
    /// Has no text from clients, because the metrics need no login.
    since_start: BTreeMap<&'static str, u64>,
    since_reset: BTreeMap<String, u64>,
}

/// The counters of one command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandCounts {
    /// Calls that were carried out.
    pub calls: u64,
    /// Their total execution time. Commands that were timed together get equal shares.
    pub nanoseconds: u64,
    /// Calls refused before they were planned.
    pub rejected: u64,
    /// Calls that were answered with an error.
    pub failed: u64,
}

/// The distribution of one command's latencies.
#[derive(Debug)]
pub(crate) struct Latency(histogram::Histogram);

impl Latency {
    /// Returns the nanoseconds at a quantile from 0 to 1, or `None` if nothing was counted.
    pub(crate) fn at(&self, quantile: f64) -> Option<u64> {
        let found = self.0.quantiles(&[quantile]).ok()??;
        Some(found.get(&Quantile::new(quantile).ok()?)?.end())
    }
}

/// The period that counters cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StatsPeriod {
    /// Since the start of the process.
    SinceStart,
    /// Since the last `CONFIG RESETSTAT`.
    SinceReset,
}

/// The first word of an error reply.
pub(crate) fn error_code(reply: &[u8]) -> &[u8] {
    let line = reply.strip_prefix(b"-").unwrap_or(reply);
    line.split(u8::is_ascii_whitespace).next().unwrap_or_default()
}

impl Stats {
    /// Creates empty statistics for `commands`.
    pub(crate) fn new(commands: impl Iterator<Item = CountedCommand>) -> Self {
        Stats {
            commands: commands.map(CommandStats::new).collect(),
            errors: Mutex::default(),
            hits: ResettableCounter::default(),
            misses: ResettableCounter::default(),
            runs: ResettableCounter::default(),
            splits: ResettableCounter::default(),
            commands_in_parts: ResettableCounter::default(),
            denials: Default::default(),
            waits: Default::default(),
            commits: DurationHistogram::default(),
            commits_at_reset: Mutex::default(),
            totals_at_reset: Mutex::default(),
        }
    }

    /// Counts the calls of a batch.
    #[inline]
    pub(crate) fn count_batch(&self, calls: impl Iterator<Item = CommandCall>, took: BatchTiming) {
        let wait = BucketedDuration::from(took.wait);
        for_each_run(calls, |call, times| {
            let Some(stats) = self.commands.get(call.index) else { return };
            stats.count(times, took.share_ns);
            let (family, level) = match call.mode {
                CallMode::Plain => (stats.command.family, DEFAULT_LEVEL),
                CallMode::Custom(level, true) => (CommandFamily::Update, level),
                CallMode::Custom(level, false) => (stats.command.family, level),
            };
            self.waits[family as usize][level_index(family, level)].add(wait, times);
        });
    }

    /// Counts the commands of a transaction, each of which took `share_ns`. The client's wait for all of them is
    /// counted as one call of `EXEC`.
    pub(crate) fn count_txn_commands(&self, parts: impl Iterator<Item = usize>, share_ns: u64) {
        for_each_run(parts, |index, times| {
            if let Some(stats) = self.commands.get(index) {
                stats.count(times, share_ns);
            }
        });
    }

    /// Returns the client waits since the start: for each family at the default level, and for every other combination
    /// that was used.
    #[must_use]
    pub fn waits(&self) -> Vec<ClientLatency> {
        let shown = |family, place: usize| {
            let waits = self.waits[family as usize][place].read();
            let is_default = place == level_index(family, DEFAULT_LEVEL);
            let level = if family == CommandFamily::Other { "" } else { ConsistencyLevel::LABELS[place] };
            (is_default || waits.count() > 0).then_some(ClientLatency { family, level, waits })
        };
        let places = || 0..ConsistencyLevel::LABELS.len();
        CommandFamily::ALL
            .into_iter()
            .flat_map(|family| places().filter_map(move |place| shown(family, place)))
            .collect()
    }

    /// Counts the keyspace hits and misses of a batch's read-only commands.
    pub(crate) fn count_lookups(&self, lookups: LookupCounts) {
        self.hits.add(lookups.hits);
        self.misses.add(lookups.misses);
    }

    /// Returns the keyspace hits and misses of read-only commands.
    #[must_use]
    pub(crate) fn lookups(&self, period: StatsPeriod) -> LookupCounts {
        LookupCounts { hits: self.hits.in_period(period), misses: self.misses.in_period(period) }
    }

    /// Counts an attempt to execute pipelined commands as one transaction.
    pub(crate) fn count_run(&self) {
        self.runs.add(1);
    }

    pub(crate) fn runs(&self, period: StatsPeriod) -> u64 {
        self.runs.in_period(period)
    }

    /// Counts a run that has failed without effect and is split.
    pub(crate) fn count_split(&self) {
        self.splits.add(1);
    }

    pub(crate) fn splits(&self, period: StatsPeriod) -> u64 {
        self.splits.in_period(period)
    }

    /// Counts a command on several keys that was too large to be atomic.
    pub(crate) fn count_command_in_parts(&self) {
        self.commands_in_parts.add(1);
    }

    pub(crate) fn commands_in_parts(&self, period: StatsPeriod) -> u64 {
        self.commands_in_parts.in_period(period)
    }

    /// Counts a batch that waited `waited` for durability.
    pub(crate) fn count_commit_wait(&self, waited: Duration) {
        self.commits.add(BucketedDuration::from(waited), 1);
    }

    /// Returns the distribution of durability waits since the start.
    #[must_use]
    pub(crate) fn commits(&self) -> HistogramSnapshot {
        self.commits.read()
    }

    /// Returns the number and total duration of durability waits.
    #[must_use]
    pub(crate) fn commit_waits(&self, period: StatsPeriod) -> CommitWaits {
        let total = CommitWaits::from(self.commits.read());
        let before = match period {
            StatsPeriod::SinceStart => CommitWaits::default(),
            StatsPeriod::SinceReset => *self.commits_at_reset.lock(),
        };
        CommitWaits { count: total.count - before.count, nanoseconds: total.nanoseconds - before.nanoseconds }
    }

    /// Returns the increase of `totals` since the last reset.
    #[must_use]
    pub(crate) fn since_reset(&self, totals: Totals) -> Totals {
        totals.since(*self.totals_at_reset.lock())
    }

    /// Counts a call of command `index` that was refused before it was planned.
    pub(crate) fn count_rejected(&self, index: usize) {
        if let Some(stats) = self.commands.get(index) {
            stats.total.rejected.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a failed login, or something that a user was refused.
    pub(crate) fn count_denial(&self, reason: DenialReason) {
        self.denials[reason as usize].add(1);
    }

    /// Returns the number of denials for one reason.
    pub(crate) fn denials(&self, reason: DenialReason, period: StatsPeriod) -> u64 {
        self.denials[reason as usize].in_period(period)
    }

    pub(crate) fn count_failed_calls(&self, command_index: usize, count: u64) {
        if let Some(stats) = self.commands.get(command_index) {
            stats.total.failed.fetch_add(count, Ordering::Relaxed);
        }
    }

    /// Counts equal error replies (`ERR syntax error`, with or without the leading `-`), and the failed calls of their command if
    /// that is known.
    pub(crate) fn count_errors(&self, reply: &[u8], command_index: Option<usize>, count: u64) {
        if let Some(index) = command_index {
            self.count_failed_calls(index, count);
        }
        let code = error_code(reply);
        let own_code = OWN_ERROR_CODES.into_iter().find(|own| own.as_bytes() == code).unwrap_or(OTHER_ERROR_CODE);
        // A colon would end the name of the INFO field.
        let code = String::from_utf8_lossy(&code[..code.len().min(MAX_ERROR_CODE_BYTES)]).replace(':', "_");
        let mut errors = self.errors.lock();
        *errors.since_start.entry(own_code).or_default() += count;
        let has_room = errors.since_reset.len() < MAX_ERROR_CODES || errors.since_reset.contains_key(&code);
        let shown = if has_room { code } else { own_code.to_owned() };
        *errors.since_reset.entry(shown).or_default() += count;
    }

    /// Returns the full name (`config|get`), counters and latencies of every command that was called or refused in the
    /// period.
    #[must_use]
    pub(crate) fn commands(&self, period: StatsPeriod) -> Vec<(String, CommandCounts, Option<Latency>)> {
        let counted = self.commands.iter().map(|stats| (stats, stats.counts(period)));
        let active = counted.filter(|(_, counts)| *counts != CommandCounts::default());
        active.map(|(stats, counts)| (stats.command.name.clone(), counts, stats.latency())).collect()
    }

    /// Returns the cumulative distribution of a command's latencies since the last reset: powers of two in microseconds, each with the
    /// number of calls that took at most that long.
    #[must_use]
    pub(crate) fn latency_buckets(&self, index: usize) -> Vec<(u64, u64)> {
        let Some(latency) = self.commands.get(index).and_then(|stats| stats.latency.get()) else { return Vec::new() };
        let (mut buckets, mut calls) = (BTreeMap::new(), 0);
        for bucket in latency.load().into_iter().filter(|bucket| bucket.count() > 0) {
            calls += bucket.count();
            buckets.insert(bucket.end().div_ceil(1000).next_power_of_two(), calls);
        }
        buckets.into_iter().collect()
    }

    /// Returns the code and count of each error replied in the period. Since the start, all codes of scripts are `OTHER`.
    #[must_use]
    pub(crate) fn errors(&self, period: StatsPeriod) -> Vec<(String, u64)> {
        let errors = self.errors.lock();
        match period {
            StatsPeriod::SinceStart => {
                errors.since_start.iter().map(|(&code, &count)| (code.to_owned(), count)).collect()
            }
            StatsPeriod::SinceReset => errors.since_reset.iter().map(|(code, &count)| (code.clone(), count)).collect(),
        }
    }

    /// Returns the number of calls of all commands since the start.
    #[must_use]
    pub fn total_calls(&self) -> u64 {
        self.commands.iter().map(|stats| stats.total.calls.load(Ordering::Relaxed)).sum()
    }

    /// Starts a new period (`CONFIG RESETSTAT`), with `totals` as its baseline.
    pub(crate) fn reset(&self, totals: Totals) {
        *self.totals_at_reset.lock() = totals;
        *self.commits_at_reset.lock() = CommitWaits::from(self.commits.read());
        [&self.hits, &self.misses, &self.runs, &self.splits, &self.commands_in_parts]
            .into_iter()
            .chain(&self.denials)
            .for_each(ResettableCounter::reset);
        for stats in &self.commands {
            let pairs = stats.at_reset.all().into_iter().zip(stats.total.all());
            pairs.for_each(|(mark, total)| mark.store(total.load(Ordering::Relaxed), Ordering::Relaxed));
            if let Some(latency) = stats.latency.get() {
                drop(latency.drain());
            }
        }
        self.errors.lock().since_reset.clear();
    }
}

impl CommandStats {
    fn new(command: CountedCommand) -> Self {
        let (total, at_reset) = Default::default();
        CommandStats { command, total, at_reset, latency: OnceLock::new() }
    }

    #[inline]
    fn count(&self, times: u64, share_ns: u64) {
        self.total.calls.fetch_add(times, Ordering::Relaxed);
        self.total.nanoseconds.fetch_add(share_ns * times, Ordering::Relaxed);
        let latency = self.latency.get_or_init(|| AtomicHistogram::with_config(&LATENCY_HISTOGRAM));
        // The value is clamped to the histogram's range, so this cannot fail.
        let _ = latency.add(share_ns.min(MAX_LATENCY_NS), times);
    }

    fn counts(&self, period: StatsPeriod) -> CommandCounts {
        let marks = self.at_reset.all().map(|mark| mark.load(Ordering::Relaxed));
        let totals = self.total.all().map(|total| total.load(Ordering::Relaxed));
        let [calls, nanoseconds, rejected, failed] = match period {
            StatsPeriod::SinceStart => totals,
            StatsPeriod::SinceReset => std::array::from_fn(|index| totals[index].saturating_sub(marks[index])),
        };
        CommandCounts { calls, nanoseconds, rejected, failed }
    }

    /// `None` if nothing was counted since the last reset.
    fn latency(&self) -> Option<Latency> {
        Some(Latency(self.latency.get()?.load())).filter(|latency| latency.at(1.0).is_some())
    }
}

impl Counters {
    fn all(&self) -> [&AtomicU64; 4] {
        [&self.calls, &self.nanoseconds, &self.rejected, &self.failed]
    }
}

/// Returns the index under which a family's waits at `level` are counted.
#[inline]
fn level_index(family: CommandFamily, level: ConsistencyLevel) -> usize {
    if family == CommandFamily::Other { 0 } else { level.label_index() }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_kv::coordinator::LookupCounts;
    use annulus_model::quorum::ConsistencyLevel;

    use super::{BatchTiming, CallMode, CommandCall, CountedCommand, Stats, StatsPeriod};
    use crate::status::{CommandFamily, Totals};

    const GET: usize = 0;
    const SET: usize = 1;

    fn stats() -> Stats {
        let command = |(name, family): (&str, _)| CountedCommand { name: name.to_owned(), family };
        Stats::new([("get", CommandFamily::Read), ("set", CommandFamily::Write)].into_iter().map(command))
    }

    #[test]
    fn reset_starts_a_new_period_and_keeps_totals() {
        let stats = stats();
        let count = |commands: &[usize], share_ns| {
            let calls = commands.iter().map(|index| CommandCall { index: *index, mode: CallMode::Plain });
            stats.count_batch(calls, BatchTiming { share_ns, wait: Duration::ZERO });
        };
        count(&[GET, GET, SET, GET], 2_000);
        stats.count_errors(b"-WRONGTYPE and more\r\n", Some(SET), 1);
        stats.count_rejected(GET);
        let shown = |period| {
            let commands = stats.commands(period).into_iter();
            let text = commands.map(|(name, counts, _)| format!("{name}:{}:{}", counts.calls, counts.failed));
            (text.collect::<Vec<_>>().join(","), stats.errors(period))
        };
        let all = ("get:3:0,set:1:1".to_owned(), vec![("WRONGTYPE".to_owned(), 1)]);
        assert_eq!((shown(StatsPeriod::SinceStart), shown(StatsPeriod::SinceReset)), (all.clone(), all));
        let latency = latency_of_first(&stats, StatsPeriod::SinceReset);
        assert!((1_990..2_020).contains(&latency[0]) && latency[0] == latency[2], "{latency:?}");
        stats.count_lookups(LookupCounts { hits: 3, misses: 1 });
        let totals = Totals { received_bytes: 70, ..Totals::default() };
        stats.reset(totals);
        stats.count_lookups(LookupCounts { hits: 1, misses: 0 });
        assert_eq!(stats.lookups(StatsPeriod::SinceStart), LookupCounts { hits: 4, misses: 1 });
        assert_eq!(stats.lookups(StatsPeriod::SinceReset), LookupCounts { hits: 1, misses: 0 });
        assert_eq!(stats.since_reset(Totals { received_bytes: 75, ..totals }).received_bytes, 5);
        assert_eq!(shown(StatsPeriod::SinceReset), (String::new(), Vec::new()));
        assert_eq!(shown(StatsPeriod::SinceStart).0, "get:3:0,set:1:1");
        count(&[SET], 1);
        assert_eq!(shown(StatsPeriod::SinceReset).0, "set:1:0");
        assert_eq!(stats.total_calls(), 5);
    }

    fn latency_of_first(stats: &Stats, period: StatsPeriod) -> [u64; 3] {
        let latency = stats.commands(period).remove(0).2.expect("it was called");
        [0.5, 0.99, 0.999].map(|quantile| latency.at(quantile).expect("a quantile"))
    }

    #[test]
    fn quantiles_are_accurate_for_any_latency() {
        let stats = stats();
        let call = CommandCall { index: GET, mode: CallMode::Plain };
        for (calls, share_ns) in [(600, 1_000), (398, 40_000), (2, 20_000_000_000), (0, u64::MAX)] {
            stats.count_batch(std::iter::repeat_n(call, calls), BatchTiming { share_ns, wait: Duration::ZERO });
        }
        let latency = latency_of_first(&stats, StatsPeriod::SinceStart);
        let is_near = |found: u64, expected: u64| found >= expected && found - expected <= expected / 100;
        assert!(is_near(latency[0], 1_000) && is_near(latency[1], 40_000), "{latency:?}");
        assert!(is_near(latency[2], 20_000_000_000), "{latency:?}");
        stats.reset(Totals::default());
        stats.count_batch([call].into_iter(), BatchTiming { share_ns: u64::MAX >> 1, wait: Duration::ZERO });
        let longest = latency_of_first(&stats, StatsPeriod::SinceReset)[0];
        assert_eq!(longest, super::MAX_LATENCY_NS, "what was before is forgotten");
    }

    #[test]
    fn client_latency_is_counted_by_family_and_level() {
        let stats = stats();
        let chosen =
            |index, level, is_conditional| CommandCall { index, mode: CallMode::Custom(level, is_conditional) };
        let plain = |index| CommandCall { index, mode: CallMode::Plain };
        let calls = [
            plain(GET),
            plain(GET),
            chosen(GET, ConsistencyLevel::One, false),
            chosen(SET, ConsistencyLevel::All, true),
            plain(SET),
        ];
        stats.count_batch(calls.into_iter(), BatchTiming { share_ns: 1, wait: Duration::from_millis(3) });
        let waits = stats.waits().into_iter().filter(|waits| waits.waits.count() > 0);
        let counted: Vec<_> = waits.map(|waits| (waits.family, waits.level, waits.waits.count())).collect();
        let expected = [
            (CommandFamily::Read, "ONE", 1),
            (CommandFamily::Read, "QUORUM", 2),
            (CommandFamily::Write, "QUORUM", 1),
            (CommandFamily::Update, "ALL", 1),
        ];
        assert_eq!(counted, expected);
        assert_eq!(
            stats.waits().len(),
            CommandFamily::ALL.len() + 2,
            "each is there from the start at the usual level"
        );
        let all: u64 = stats.waits().iter().map(|waits| waits.waits.nanoseconds).sum();
        assert_eq!(all, 5 * 3_000_000);
    }
}
