//! LATENCY: the recent latency spikes of this node by event, and the distribution of each command's execution time.
//!
//! As in Redis, an event keeps its greatest latency of each second, for the last [`MAX_SAMPLES`] seconds with a spike.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;

use crate::command::acl::categories::ENTRIES;
use crate::command::context::{FinishContext, FinishResult, Services, finish_ok, plan_nothing};
use crate::command::error::CommandError;
use crate::command::help::reply_help;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn};

const MAX_SAMPLES: usize = 160;
const GRAPH_COLUMNS: usize = 80;
const GRAPH_ROWS: u64 = 4;

/// What took long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LatencyEvent {
    /// The execution of commands, at least one of which is not `@fast`.
    Command,
    /// The execution of `@fast` commands.
    FastCommand,
    /// A reply's wait for the WAL.
    CommitWait,
}

impl LatencyEvent {
    fn name(self) -> &'static str {
        match self {
            LatencyEvent::Command => "command",
            LatencyEvent::FastCommand => "fast-command",
            LatencyEvent::CommitWait => "commit-wait",
        }
    }

    fn advice(self) -> &'static str {
        match self {
            LatencyEvent::Command => "SLOWLOG GET lists the commands. Look for large collections and long scripts.",
            LatencyEvent::FastCommand => {
                "Simple commands were slow. Look for long pipelines, a busy CPU or disk, and slow members in RING NODES."
            }
            LatencyEvent::CommitWait => "Replies waited for the disk. Check its load, and the durability setting.",
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Sample {
    unix_seconds: u64,
    milliseconds: u64,
}

/// The samples of one event, oldest first. There is at least one.
#[derive(Clone, Default)]
struct Series {
    samples: VecDeque<Sample>,
    /// The greatest latency since the last reset.
    max_ms: u64,
}

impl Series {
    fn add(&mut self, sample: Sample) {
        self.max_ms = self.max_ms.max(sample.milliseconds);
        if let Some(last) = self.samples.back_mut().filter(|last| last.unix_seconds == sample.unix_seconds) {
            last.milliseconds = last.milliseconds.max(sample.milliseconds);
            return;
        }
        if self.samples.len() == MAX_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(sample);
    }

    fn latencies(&self) -> impl Iterator<Item = u64> {
        self.samples.iter().map(|sample| sample.milliseconds)
    }
}

/// The latency spikes of this node.
#[derive(Default)]
pub struct LatencyMonitor(Mutex<BTreeMap<LatencyEvent, Series>>);

impl LatencyMonitor {
    /// The lowest possible threshold. Callers need not report shorter times.
    pub(crate) const RESOLUTION: Duration = Duration::from_millis(1);

    fn find(&self, name: &[u8]) -> Option<Series> {
        self.0.lock().iter().find(|(event, _)| event.name().as_bytes() == name).map(|(_, series)| series.clone())
    }
}

impl Services {
    /// Records an event if it took at least `latency-monitor-threshold`.
    #[cold]
    pub(crate) fn record_latency(&self, event: LatencyEvent, took: Duration, now_ms: u64) {
        let milliseconds = took.as_millis() as u64;
        if (1..=milliseconds).contains(&self.admin.tunables().latency_threshold_ms.load(Ordering::Relaxed)) {
            self.latency.0.lock().entry(event).or_default().add(Sample { unix_seconds: now_ms / 1000, milliseconds });
        }
    }
}

const COLD: CommandFlags = CommandFlags::UNBATCHED.with(CommandFlags::LOADING).with(CommandFlags::STALE);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("latency", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Server, "2.8.13", "Inspects the latency of this node.")
        .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    sub("latest", 2, finish_latest, "Returns the last and the greatest spike of each event."),
    sub("history event", 3, finish_history, "Returns the time and latency of an event's recent spikes."),
    sub("graph event", 3, finish_graph, "Draws an event's recent spikes."),
    sub("doctor", 2, finish_doctor, "Summarises the spikes, with advice."),
    sub("reset [event ...]", -2, finish_reset, "Forgets the spikes of these events, or of all."),
    sub("histogram [command ...]", -2, finish_histogram, "Returns the distribution of execution times by command."),
    Command::new("help", 2, COLD, (plan_nothing, finish_help)).docs(
        CommandGroup::Server,
        "2.8.13",
        "Lists the subcommands.",
    ),
];

const fn sub(usage: &'static str, arity: i16, finish: FinishFn, summary: &'static str) -> Command {
    let flags = COLD.with(CommandFlags::ADMIN).with(CommandFlags::NOSCRIPT);
    Command::new(usage, arity, flags, (plan_nothing, finish)).docs(CommandGroup::Server, "2.8.13", summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "LATENCY", SUBCOMMANDS)
}

fn finish_latest(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (events, reply) = (finishing.services.latency.0.lock(), &mut finishing.reply);
    reply.array(events.len());
    for (event, series) in &*events {
        let last = series.samples.back().copied().unwrap_or_default();
        reply.array(4);
        reply.bulk(event.name().as_bytes());
        [last.unix_seconds, last.milliseconds, series.max_ms].into_iter().for_each(|value| reply.integer(value as i64));
    }
    FinishResult::Done
}

fn finish_history(finishing: &mut FinishContext<'_>) -> FinishResult {
    let series = finishing.services.latency.find(finishing.args.get(2)).unwrap_or_default();
    finishing.reply.array(series.samples.len());
    for sample in series.samples {
        finishing.reply.array(2);
        finishing.reply.integer(sample.unix_seconds as i64);
        finishing.reply.integer(sample.milliseconds as i64);
    }
    FinishResult::Done
}

fn finish_reset(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (mut events, names) = (finishing.services.latency.0.lock(), finishing.args.from(2));
    let before = events.len();
    events.retain(|event, _| names.count() > 0 && names.iter().all(|name| name != event.name().as_bytes()));
    finishing.reply.integer((before - events.len()) as i64);
    FinishResult::Done
}

fn finish_graph(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args;
    let Some(series) = finishing.services.latency.find(args.get(2)) else {
        return finishing.fail(&CommandError::quoting("ERR No samples available for event '", args.get(2), "'"));
    };
    let text = graph(&String::from_utf8_lossy(args.get(2)), &series, finishing.batch.now_ms() / 1000);
    finishing.reply.verbatim(&text);
    FinishResult::Done
}

/// Draws one column for each sample, with the sample's age written downwards below it.
fn graph(name: &str, series: &Series, now_seconds: u64) -> String {
    const TOPS: [char; 3] = ['_', 'o', '#'];
    let (low, high) = (series.latencies().min().unwrap_or_default(), series.latencies().max().unwrap_or_default());
    let title = format!("{name} - high {high} ms, low {low} ms (all time high {} ms)", series.max_ms);
    let mut lines = vec![title, "-".repeat(GRAPH_COLUMNS)];
    let per_row = TOPS.len() as u64;
    let steps = GRAPH_ROWS * per_row;
    for samples in Vec::from_iter(&series.samples).chunks(GRAPH_COLUMNS) {
        for row in (0..GRAPH_ROWS).rev() {
            let cell = |sample: &&Sample| {
                let step = ((sample.milliseconds - low) * steps / (high - low).max(1)).min(steps - 1);
                step.checked_sub(row * per_row).map_or(' ', |above| TOPS.get(above as usize).copied().unwrap_or('|'))
            };
            lines.push(samples.iter().map(cell).collect());
        }
        lines.push(String::new());
        let ages: Vec<_> = samples.iter().map(|sample| age(now_seconds.saturating_sub(sample.unix_seconds))).collect();
        for index in 0..ages.iter().map(String::len).max().unwrap_or_default() {
            lines.push(ages.iter().map(|age| age.chars().nth(index).unwrap_or(' ')).collect());
        }
    }
    lines.join("\n") + "\n"
}

fn age(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    let (length, unit) = units.into_iter().find(|(length, _)| seconds >= *length).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}

fn finish_doctor(finishing: &mut FinishContext<'_>) -> FinishResult {
    let threshold = finishing.services.admin.tunables().latency_threshold_ms.load(Ordering::Relaxed);
    let (events, now_seconds) = (finishing.services.latency.0.lock(), finishing.batch.now_ms() / 1000);
    let describe = |(event, series): (&LatencyEvent, &Series)| {
        let count = series.samples.len() as u64;
        let average = series.latencies().sum::<u64>() / count.max(1);
        let last = age(now_seconds.saturating_sub(series.samples.back().map_or(0, |last| last.unix_seconds)));
        let (name, max, advice) = (event.name(), series.max_ms, event.advice());
        format!("{name}: {count} latency spikes, average {average} ms, worst {max} ms, last {last} ago.\n{advice}\n")
    };
    finishing.reply.verbatim(&match (events.is_empty(), threshold) {
        (true, 0) => "Latency monitoring is off. Turn it on with CONFIG SET latency-monitor-threshold <ms>.\n".into(),
        (true, _) => format!("No latency spike of {threshold} ms or more was observed on this node.\n"),
        (false, _) => events.iter().map(describe).collect::<Vec<_>>().join("\n"),
    });
    FinishResult::Done
}

/// The name of a container selects all its subcommands.
fn finish_histogram(finishing: &mut FinishContext<'_>) -> FinishResult {
    let names = finishing.args.from(2);
    let is_selected = |full: &str| {
        let container = full.split('|').next().unwrap_or(full);
        let is_match = |name: &[u8]| [full, container].iter().any(|known| known.as_bytes().eq_ignore_ascii_case(name));
        names.count() == 0 || names.iter().any(is_match)
    };
    let measured = ENTRIES.iter().enumerate().filter_map(|(index, entry)| {
        let buckets = finishing.services.stats.latency_buckets(index);
        let (_, calls) = *buckets.last().filter(|_| is_selected(&entry.name))?;
        Some((&entry.name, calls, buckets))
    });
    let (measured, reply) = (Vec::from_iter(measured), &mut finishing.reply);
    reply.map(measured.len());
    for (name, calls, buckets) in measured {
        reply.bulk(name.as_bytes());
        reply.map(2);
        reply.bulk(b"calls");
        reply.integer(calls as i64);
        reply.bulk(b"histogram_usec");
        reply.map(buckets.len());
        buckets.into_iter().flat_map(<[u64; 2]>::from).for_each(|value| reply.integer(value as i64));
    }
    FinishResult::Done
}

#[cfg(test)]
mod tests {
    use super::{MAX_SAMPLES, Sample, Series, graph};

    #[test]
    fn series_keeps_the_worst_sample_of_each_recent_second() {
        let mut series = Series::default();
        for (unix_seconds, milliseconds) in [(10, 20), (70, 50), (70, 30)] {
            series.add(Sample { unix_seconds, milliseconds });
        }
        let text = graph("command", &series, 75);
        assert!(text.starts_with("command - high 50 ms, low 20 ms (all time high 50 ms)\n"), "{text}");
        assert!(text.ends_with("-\n #\n |\n |\n_|\n\n15\nms\n"), "{text}");
        (100..300).for_each(|unix_seconds| series.add(Sample { unix_seconds, milliseconds: 1 }));
        assert_eq!((series.samples.len(), series.latencies().max(), series.max_ms), (MAX_SAMPLES, Some(1), 50));
    }
}
