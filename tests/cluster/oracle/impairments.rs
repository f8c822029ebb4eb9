//! What the faults have done to the nodes, and when. This decides which commands may fail.
//!
//! A command must succeed while its client's node serves and its keys have a sound, reachable majority.

use std::collections::BTreeSet;
use std::time::Duration;

use annulus::types::PartitionId;

use crate::oracle::history::Operation;
use crate::sim::faults::node_name;

/// By then the others have noticed that a node has failed, and send it no further command.
const DETECTION_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Impairment {
    /// Any command may fail.
    Cluster,
    /// A node fails without notice, which leaves the outcome of the updates and SETs at it unknown. It ends by itself.
    Failure,
    /// The node is down or cut off, or its disk does not work.
    Absence(usize),
    /// The node serves clients, but none of its data is sound.
    Loss(usize),
    /// The node serves clients, but its copies of these partitions are not sound.
    Damage(usize, BTreeSet<PartitionId>),
    /// The node closes its connections and exits once it has handed over its data.
    Departure(usize),
    /// Partitions move, so their present replicas need not be those that a command has used.
    Moves,
}

struct Period {
    impairment: Impairment,
    from: Duration,
    until: Duration,
}

#[derive(Default)]
pub(crate) struct Impairments(Vec<Period>);

impl Impairments {
    pub(crate) fn begin(&mut self, impairment: Impairment, from: Duration) {
        let until = if impairment == Impairment::Failure { from + DETECTION_TIME } else { Duration::MAX };
        self.0.push(Period { impairment, from, until });
    }

    pub(crate) fn end(&mut self, impairment: &Impairment, until: Duration) {
        for period in self.0.iter_mut().filter(|period| period.impairment == *impairment) {
            period.until = period.until.min(until);
        }
    }

    pub(crate) fn end_all(&mut self, until: Duration) {
        self.0.iter_mut().for_each(|period| period.until = period.until.min(until));
    }

    /// The time from which no command may fail.
    pub(crate) fn quiet_from(&self) -> Duration {
        self.0.iter().map(|period| period.until).max().unwrap_or_default()
    }

    /// Those that have lasted at some time between the call and the return of `operation`.
    pub(crate) fn during(&self, operation: &Operation) -> Conditions {
        let [call, reply] = [operation.call_ms, operation.return_ms].map(|ms| Duration::from_millis(ms as u64));
        let overlapping = self.0.iter().filter(|period| period.from <= reply && call < period.until);
        Conditions(overlapping.map(|period| period.impairment.clone()).collect())
    }
}

/// The impairments that a command has met.
#[derive(Debug)]
pub(crate) struct Conditions(Vec<Impairment>);

impl Conditions {
    /// Whether `operation` may fail even if all keys have a majority.
    pub(crate) fn excuse(&self, operation: &Operation) -> bool {
        self.0.iter().any(|impairment| match impairment {
            Impairment::Cluster => true,
            Impairment::Failure => operation.is_unknown_update(),
            Impairment::Absence(node) | Impairment::Departure(node) => node_name(*node) == operation.node,
            Impairment::Loss(_) | Impairment::Damage(..) | Impairment::Moves => false,
        })
    }

    pub(crate) fn have_moves(&self) -> bool {
        self.0.contains(&Impairment::Moves)
    }

    /// The nodes that count towards no quorum. Damage counts if `is_relevant` accepts its partitions.
    pub(crate) fn unsound_nodes(&self, is_relevant: impl Fn(&BTreeSet<PartitionId>) -> bool) -> BTreeSet<usize> {
        let unsound = self.0.iter().filter_map(|impairment| match impairment {
            Impairment::Absence(node) | Impairment::Loss(node) => Some(*node),
            Impairment::Damage(node, partitions) if is_relevant(partitions) => Some(*node),
            _ => None,
        });
        unsound.collect()
    }
}
