//! Searches for an order in which one Redis could have run a history.
//!
//! The order respects real time and the order of each connection. It has every operation that got a reply, any of those
//! whose outcome is unknown, and none that was refused. The search is best-first, and these rules keep it small:
//!
//! - A read that fits the current state is placed at once.
//! - Otherwise it tries only the operation that returns next, and those that this one depends on through keys or
//!   connections. All others can as well be placed later.
//! - A partial order is dropped if another has reached the same state with a subset of its unknown operations.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::oracle::history::Operation;
use crate::oracle::model::{State, Tolerance};

/// By how many explained replies a partial order falls behind for each unknown operation that it uses.
const UNKNOWN_PENALTY: i64 = 2;

#[derive(Debug)]
pub(crate) enum Verdict {
    Valid,
    Invalid(DeadEnd),
    /// The search has used up its steps.
    Undecided(DeadEnd),
}

/// The end of the partial order that got furthest.
#[derive(Debug)]
pub(crate) struct DeadEnd {
    /// The operation that had to return next.
    pub(crate) operation: Operation,
    pub(crate) state: State,
}

#[derive(Clone, Default)]
struct PartialOrder {
    /// All operations before this index are placed, and this one is not.
    next: usize,
    /// The later operations that are placed, of those with a reply.
    early: BTreeSet<usize>,
    unknown: BTreeSet<usize>,
    state: State,
}

impl PartialOrder {
    fn has(&self, index: usize) -> bool {
        index < self.next || self.early.contains(&index) || self.unknown.contains(&index)
    }
}

/// An operation, with what the search needs to know about it.
struct Step<'a> {
    operation: &'a Operation,
    /// The earlier operations of its pipeline that have a reply, and that it must follow.
    predecessors: Vec<usize>,
    /// The operations that it cannot follow.
    superseding: Vec<usize>,
    keys: Option<BTreeSet<&'a str>>,
    is_read_only: bool,
}

struct Search<'a> {
    /// In the order of their returns. The unknown ones are last.
    steps: Vec<Step<'a>>,
    tolerance: Tolerance,
}

/// Checks a history that starts from an empty database, extending at most `limit` partial orders.
pub(crate) fn check(history: &[Operation], tolerance: Tolerance, limit: usize) -> Verdict {
    let search = Search::new(history, tolerance);
    let replies = history.iter().filter_map(Operation::reply).count();
    let mut queue = BTreeMap::from([((0, 0), PartialOrder::default())]);
    let mut seen: HashMap<_, Vec<BTreeSet<usize>>> = HashMap::new();
    let mut furthest = PartialOrder::default();
    let mut serial = 0_u64;
    for _ in 0..limit {
        let Some((_, order)) = queue.pop_last() else { break };
        if order.next == replies {
            return Verdict::Valid;
        }
        for longer in search.extensions(&order).into_iter().rev() {
            let rivals = seen.entry((longer.next, longer.early.clone(), longer.state.clone())).or_default();
            if !rivals.iter().any(|unknown| unknown.is_subset(&longer.unknown)) {
                rivals.push(longer.unknown.clone());
                serial += 1;
                queue.insert((longer.next as i64 - UNKNOWN_PENALTY * longer.unknown.len() as i64, serial), longer);
            }
        }
        if order.next > furthest.next {
            furthest = order;
        }
    }
    let dead_end = DeadEnd { operation: search.steps[furthest.next].operation.clone(), state: furthest.state };
    if queue.is_empty() { Verdict::Invalid(dead_end) } else { Verdict::Undecided(dead_end) }
}

/// Whether their connection orders two operations that real time does not.
fn must_follow(later: &Operation, earlier: &Operation, tolerance: Tolerance) -> bool {
    let differ_in_slot = || later.request.slot().zip(earlier.request.slot()).is_some_and(|(one, other)| one != other);
    earlier.connection == later.connection
        && earlier.reply().is_some()
        && earlier.return_ms >= later.call_ms
        && !(tolerance.slot_order && differ_in_slot())
}

impl<'a> Search<'a> {
    fn new(history: &'a [Operation], tolerance: Tolerance) -> Search<'a> {
        let mut sorted = Vec::from_iter(history.iter().enumerate());
        sorted.retain(|(_, operation)| operation.reply().is_some() || operation.is_unknown_write());
        sorted.sort_by_key(|(_, operation)| operation.latest_ms());
        let steps = sorted.iter().map(|&(position, operation)| Step {
            operation,
            predecessors: Vec::from_iter(
                (0..sorted.len())
                    .filter(|index| sorted[*index].0 < position && must_follow(operation, sorted[*index].1, tolerance)),
            ),
            superseding: (0..sorted.len()).filter(|index| operation.is_superseded_by(sorted[*index].1)).collect(),
            keys: operation.request.keys(),
            is_read_only: operation.request.is_read_only(),
        });
        Search { steps: steps.collect(), tolerance }
    }

    /// The partial orders with one more operation, the most promising first.
    fn extensions(&self, order: &PartialOrder) -> Vec<PartialOrder> {
        let mut extensions = Vec::new();
        for index in self.candidates(order) {
            let Step { operation, is_read_only, ref superseding, .. } = self.steps[index];
            if superseding.iter().any(|later| order.has(*later)) {
                continue;
            }
            for (expected, state) in order.state.results(operation, self.tolerance) {
                if operation.reply().is_some_and(|reply| !expected.matches(reply)) {
                    continue;
                }
                let mut longer = PartialOrder {
                    next: order.next,
                    early: order.early.clone(),
                    unknown: order.unknown.clone(),
                    state,
                };
                if operation.reply().is_some() { &mut longer.early } else { &mut longer.unknown }.insert(index);
                while longer.early.remove(&longer.next) {
                    longer.next += 1;
                }
                if is_read_only && longer.state == order.state {
                    return vec![longer];
                }
                extensions.push(longer);
            }
        }
        extensions
    }

    /// The operations that are worth placing next.
    fn candidates(&self, order: &PartialOrder) -> BTreeSet<usize> {
        let now_ms = self.steps[order.next].operation.return_ms;
        let is_running = |index: &usize| self.steps[*index].operation.call_ms < now_ms && !order.has(*index);
        let mut others = Vec::from_iter((order.next + 1..self.steps.len()).filter(is_running));
        let mut relevant = vec![order.next];
        let mut candidates = BTreeSet::new();
        while let Some(index) = relevant.pop() {
            let step = &self.steps[index];
            if let Some(predecessor) = step.predecessors.iter().copied().rfind(|predecessor| !order.has(*predecessor)) {
                relevant.extend(others.extract_if(.., |other| *other == predecessor));
                continue;
            }
            candidates.insert(index);
            relevant.extend(others.extract_if(.., |other| match (&step.keys, &self.steps[*other].keys) {
                (Some(keys), Some(other_keys)) => !keys.is_disjoint(other_keys),
                _ => true,
            }));
        }
        candidates
    }
}
