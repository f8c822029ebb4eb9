//! Metrics: the catalogue of names, labels and help texts, rendering in Prometheus format, and histogram and counter
//! types.
//!
//! The hot path counts in its own structures. A [`MetricsSnapshot`] is filled from them for each scrape and rendered
//! once, so it has no stale series, and several nodes can share one process.
//!
//! Invariant: a metric is written with exactly the labels in [`Metric::labels`], and once per combination of their
//! values.
//!
//! The values come from the callers.

pub mod catalogue;
mod declare;
mod histogram;
mod striped_counter;

use std::collections::BTreeMap;
use std::time::Duration;

use metrics::{Key, Label, Level, Metadata, Recorder};
use metrics_exporter_prometheus::formatting::{write_help_line, write_metric_line, write_type_line};
use metrics_exporter_prometheus::{LabelSet, PrometheusBuilder, PrometheusRecorder};

pub use histogram::{BOUNDS_NS, BucketedDuration, DurationHistogram, HistogramSnapshot};
pub use striped_counter::StripedCounter;

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// Only grows while the process runs.
    Counter,
    /// Goes up and down.
    Gauge,
    /// A distribution of durations.
    Histogram,
}

/// The definition of a metric.
#[derive(Debug)]
pub struct Metric {
    /// Its name, which ends in its unit, followed by `_total` for a counter.
    pub name: &'static str,
    /// Its type.
    pub kind: MetricKind,
    /// Names of its labels.
    pub labels: &'static [&'static str],
    /// Its help text.
    pub help: &'static str,
}

/// A group of related metrics.
#[derive(Debug)]
pub struct MetricGroup {
    /// The group's title.
    pub title: &'static str,
    /// Its metrics.
    pub metrics: &'static [&'static Metric],
}

/// Every metric.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    catalogue::TOPICS.iter().flat_map(|topic| topic.metrics.iter().copied())
}

/// The metric values of one node at one moment.
pub struct MetricsSnapshot {
    /// Carries integer counters and gauges. It is never installed globally, so each scrape starts empty.
    recorder: PrometheusRecorder,
    /// Sample lines, by metric name, of what the recorder cannot carry: fractional counters and finished histograms.
    lines: BTreeMap<&'static str, String>,
}

static METADATA: Metadata<'static> = Metadata::new(module_path!(), Level::INFO, None);

impl Default for MetricsSnapshot {
    fn default() -> Self {
        MetricsSnapshot { recorder: PrometheusBuilder::new().build_recorder(), lines: BTreeMap::new() }
    }
}

impl MetricsSnapshot {
    /// Writes a counter.
    pub fn count(&mut self, metric: &'static Metric, labels: &[&str], total: u64) {
        self.recorder.register_counter(&metric.key(labels), &METADATA).absolute(total);
    }

    /// Writes a counter of seconds.
    pub fn seconds(&mut self, metric: &'static Metric, labels: &[&str], total: Duration) {
        let lines = self.lines.entry(metric.name).or_default();
        write_metric_line(lines, metric.name, None, &metric.label_set(labels), NO_BOUND, total.as_secs_f64(), None);
    }

    /// Writes a gauge.
    pub fn gauge(&mut self, metric: &'static Metric, labels: &[&str], value: f64) {
        self.recorder.register_gauge(&metric.key(labels), &METADATA).set(value);
    }

    /// Writes a histogram.
    pub fn durations(&mut self, metric: &'static Metric, labels: &[&str], durations: &HistogramSnapshot) {
        let (name, labels) = (metric.name, metric.label_set(labels));
        let lines = self.lines.entry(name).or_default();
        let mut below = 0;
        for (bound, count) in BOUNDS_NS.iter().zip(durations.counts) {
            below += count;
            write_metric_line(lines, name, Some("bucket"), &labels, Some(("le", *bound as f64 / 1e9)), below, None);
        }
        write_metric_line(lines, name, Some("bucket"), &labels, Some(("le", "+Inf")), durations.count(), None);
        write_metric_line(lines, name, Some("sum"), &labels, NO_BOUND, durations.nanoseconds as f64 / 1e9, None);
        write_metric_line(lines, name, Some("count"), &labels, NO_BOUND, durations.count(), None);
    }

    /// Renders all samples in the Prometheus text format, in the order of the catalogue.
    #[must_use]
    pub fn render(mut self) -> String {
        // The recorder renders in hash order; a stable order keeps the page readable and comparable.
        let recorded = self.recorder.handle().render();
        let mut samples: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for line in recorded.lines().filter(|line| !line.starts_with('#')) {
            if let Some((name, _)) = line.split_once(['{', ' ']) {
                samples.entry(name).or_default().push(line);
            }
        }
        let mut page = String::new();
        for metric in all() {
            let mut lines = self.lines.remove(metric.name).unwrap_or_default();
            let mut recorded = samples.remove(metric.name).unwrap_or_default();
            recorded.sort_unstable();
            lines.extend(recorded.into_iter().flat_map(|line| [line, "\n"]));
            if !lines.is_empty() {
                write_help_line(&mut page, metric.name, None, None, metric.help);
                write_type_line(&mut page, metric.name, None, None, metric.kind.type_name());
                page.push_str(&lines);
            }
        }
        page
    }
}

/// The `le` label of a sample that is not a histogram bucket.
const NO_BOUND: Option<(&str, f64)> = None;

impl MetricKind {
    fn type_name(self) -> &'static str {
        match self {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        }
    }
}

impl Metric {
    fn key(&self, values: &[&str]) -> Key {
        assert_eq!(self.labels.len(), values.len(), "{} is written with its labels", self.name);
        let labels = self.labels.iter().zip(values).map(|(name, value)| Label::new(*name, (*value).to_owned()));
        Key::from_parts(self.name, labels.collect::<Vec<_>>())
    }

    fn label_set(&self, values: &[&str]) -> LabelSet {
        LabelSet::from_key_and_global(&self.key(values), &Default::default())
    }
}

/// Calls the function with each run of equal `items` and its length, so that counting a run costs one addition.
#[inline]
pub fn for_each_run<T: Copy + PartialEq>(items: impl Iterator<Item = T>, mut visit: impl FnMut(T, u64)) {
    let mut run: Option<(T, u64)> = None;
    for item in items {
        match &mut run {
            Some((last, times)) if *last == item => *times += 1,
            _ => {
                if let Some((last, times)) = run.replace((item, 1)) {
                    visit(last, times);
                }
            }
        }
    }
    if let Some((last, times)) = run {
        visit(last, times);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use super::catalogue::{COMMAND_CALLS, COMMAND_DURATION, KEYS};
    use super::{BucketedDuration, DurationHistogram, MetricKind, MetricsSnapshot, all};

    #[test]
    fn snapshot_renders_values_with_type_and_help() {
        let mut snapshot = MetricsSnapshot::default();
        snapshot.count(&COMMAND_CALLS, &["config|get"], 9);
        snapshot.gauge(&KEYS, &["0"], 3.0);
        let help = COMMAND_CALLS.help;
        let calls = "annulus_command_calls_total";
        let expected = format!(
            "# HELP {calls} {help}\n# TYPE {calls} counter\n{calls}{{command=\"config|get\"}} 9\n\
             # HELP annulus_keys {}\n# TYPE annulus_keys gauge\nannulus_keys{{database=\"0\"}} 3\n",
            KEYS.help
        );
        assert_eq!(snapshot.render(), expected);
    }

    #[test]
    fn buckets_are_cumulative_and_agree_with_count_and_sum() {
        let (durations, mut snapshot) = (DurationHistogram::default(), MetricsSnapshot::default());
        for (microseconds, times) in [(1, 990), (70, 5), (20_000_000, 5)] {
            durations.add(BucketedDuration::from(Duration::from_micros(microseconds)), times);
        }
        snapshot.durations(&COMMAND_DURATION, &["read", "ONE"], &durations.read());
        let text = snapshot.render();
        let name = "annulus_command_duration_seconds";
        let of = |part: &str| {
            let lines = text.lines().filter_map(|line| line.strip_prefix(&format!("{name}_{part}")));
            lines.map(|line| line.replace("family=\"read\",level=\"ONE\"", "")).collect::<Vec<_>>()
        };
        let buckets = of("bucket");
        assert_eq!(buckets.len(), 18);
        assert_eq!(buckets[..2], ["{,le=\"0.00005\"} 990", "{,le=\"0.0001\"} 995"]);
        assert_eq!(buckets[16..], ["{,le=\"10\"} 995", "{,le=\"+Inf\"} 1000"]);
        assert_eq!((of("count"), of("sum")), (vec!["{} 1000".to_owned()], vec!["{} 100.00134".to_owned()]));
    }

    /// Users' dashboards and alerts depend on them.
    #[test]
    fn released_metrics_are_unchanged() {
        for line in include_str!("../../../tests/data/metrics-e15610a.txt").lines() {
            let mut words = line.split(' ');
            let (name, kind, labels) = (words.next(), words.next(), words.next().unwrap_or_default());
            let found = all().find(|metric| Some(metric.name) == name);
            let found = found.unwrap_or_else(|| panic!("{line} is no metric any more"));
            let is = format!("{:?}", found.kind).to_lowercase();
            assert_eq!((Some(is.as_str()), &*found.labels.join(",")), (kind, labels), "{line}");
        }
    }

    #[test]
    fn names_follow_the_rules() {
        let mut names = BTreeSet::new();
        for metric in all() {
            let ends_as = |kind, end| assert_eq!(metric.kind == kind, metric.name.ends_with(end), "{}", metric.name);
            ends_as(MetricKind::Counter, "_total");
            ends_as(MetricKind::Histogram, "_duration_seconds");
            assert!(["annulus_", "process_"].iter().any(|start| metric.name.starts_with(start)), "{}", metric.name);
            assert!(metric.help.ends_with('.') && names.insert(metric.name), "{}", metric.name);
        }
    }
}
