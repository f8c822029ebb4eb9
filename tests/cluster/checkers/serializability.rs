//! A strict serializability checker for histories of transactions and plain commands on several keys.
//!
//! It searches for a serial order in which each operation takes effect at one instant between its call and its return,
//! and gets from `keyspace_model.rs` the replies that it really got. An indeterminate operation (one that timed out or
//! lost its connection) takes effect completely at any time after its call, or never.
//!
//! The search goes from return to return and places each operation as late as possible (Lowe, 2017). It is best-first:
//! it extends the partial order that explains the most returns with the fewest indeterminate operations. A valid history
//! therefore takes about linear time. Only a violation needs an exhaustive search, which is exponential in the number of
//! indeterminate operations, so workloads should keep that to about a dozen per history.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt;

use crate::checkers::keyspace_model::{KeyspaceModel, is_read_only, split};
use crate::sim::resp_value::RespValue;

/// Partial orders examined without explaining another return before the search gives up.
const MAX_STEPS: usize = 200_000;
/// How many returns the search backtracks before it assumes one more indeterminate operation.
const ASSUMPTION_COST: i64 = 12;
/// The most operations that a report shows from before the unexplained one, and from during it.
const REPORTED_EARLIER: usize = 14;
const REPORTED_CONCURRENT: usize = 30;

/// Commands that take effect atomically, and their result.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) commands: Vec<String>,
    /// Calls and returns are numbered in the order in which they happened.
    pub(crate) called: u64,
    /// `None` if the operation is indeterminate.
    pub(crate) returned: Option<u64>,
    /// `None` if the replies are unknown or are not to be checked.
    pub(crate) replies: Option<Vec<RespValue>>,
    /// Who sent it and how, for reports.
    pub(crate) note: String,
}

impl Operation {
    pub(crate) fn is_read_only(&self) -> bool {
        self.commands.iter().all(|command| is_read_only(command))
    }

    /// Whether the two may touch a common key. Keys are the words that start with a lower-case letter.
    fn may_conflict(&self, other: &Operation) -> bool {
        let keys = |operation: &Operation| -> Vec<String> {
            let words = operation.commands.iter().flat_map(|command| command.split(' '));
            let key = |word: &str| match word {
                "FLUSHDB" | "FLUSHALL" | "KEYS" => Some(String::new()),
                _ => word.starts_with(char::is_lowercase).then(|| word.replace('$', "")),
            };
            words.filter_map(key).collect()
        };
        let theirs = keys(other);
        keys(self).iter().any(|one| theirs.iter().any(|other| one.starts_with(other) || other.starts_with(one)))
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let returned = self.returned.map_or("?".to_owned(), |at| at.to_string());
        write!(out, "{:>5}..{returned:<5} {}  {}", self.called, self.note, self.commands.join("; "))?;
        self.replies.iter().try_for_each(|replies| write!(out, " = {replies:?}"))
    }
}

/// Checks that a history is strictly serializable for an initially empty database. The error shows the first return
/// that no order explains, and the operations around it.
pub(crate) fn check(history: &[Operation]) -> Result<(), String> {
    let operations: Vec<&Operation> =
        history.iter().filter(|operation| operation.returned.is_some() || !operation.is_read_only()).collect();
    let mut search = Search::new(&operations);
    let (mut furthest, mut steps) = (PartialOrder::default(), 0);
    search.push(furthest.clone());
    while let Some((_, order)) = search.queue.pop_last().filter(|_| steps < MAX_STEPS) {
        if order.explained == search.returns.len() {
            return Ok(());
        }
        steps += 1;
        if order.explained > furthest.explained {
            (furthest, steps) = (order.clone(), 0);
        }
        search.extend(&order);
    }
    let verdict = if steps < MAX_STEPS { "no serial order explains" } else { "the search gave up explaining" };
    let stuck = operations[search.returns[furthest.explained]];
    Err(format!(
        "{verdict} the operation marked >\n{}\none possible state: {:?}",
        excerpt(&operations, stuck),
        furthest.state
    ))
}

/// The operations that are concurrent with `stuck`, and the last earlier ones that may have influenced it.
fn excerpt(operations: &[&Operation], stuck: &Operation) -> String {
    let is_concurrent = |other: &Operation| other.returned.is_some_and(|at| at > stuck.called);
    let mut candidates: Vec<_> = operations.iter().filter(|other| Some(other.called) < stuck.returned).collect();
    candidates.sort_by_key(|other| Reverse(other.returned));
    let (mut concurrent, mut earlier) = (0, 0);
    candidates.retain(|other| {
        let (count, limit) = if is_concurrent(other) {
            (&mut concurrent, REPORTED_CONCURRENT)
        } else {
            (&mut earlier, REPORTED_EARLIER)
        };
        let is_relevant = stuck.may_conflict(other) || is_concurrent(other) && !other.is_read_only();
        *count += usize::from(is_relevant && other.returned.is_some());
        is_relevant && (other.returned.is_none() || *count <= limit)
    });
    candidates.sort_by_key(|other| other.called);
    let line = |other: &&&Operation| format!("{} {other}", if other.called == stuck.called { '>' } else { ' ' });
    candidates.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// The start of a serial order.
#[derive(Clone, Default)]
struct PartialOrder {
    state: KeyspaceModel,
    /// How many returns it explains.
    explained: usize,
    /// Operations that are in the order but return later, sorted.
    placed: Vec<usize>,
    /// One bit for each indeterminate operation that is in the order.
    assumed: u128,
}

struct Search<'a> {
    operations: &'a [&'a Operation],
    commands: Vec<Vec<Vec<&'a str>>>,
    is_read_only: Vec<bool>,
    /// The determinate operations in the order of their returns.
    returns: Vec<usize>,
    /// For each return, the determinate operations in flight, including the one that returns.
    in_flight: Vec<Vec<usize>>,
    indeterminate: Vec<usize>,
    /// Partial orders to extend, by priority and then by age.
    queue: BTreeMap<(i64, u64), PartialOrder>,
    pushed: u64,
    /// The sets of assumptions under which each combination of `explained`, `placed` and state was reached.
    seen: HashMap<(usize, Vec<usize>, u64), Vec<u128>>,
}

impl<'a> Search<'a> {
    fn new(operations: &'a [&'a Operation]) -> Search<'a> {
        let (mut returns, indeterminate): (Vec<usize>, Vec<usize>) =
            (0..operations.len()).partition(|index| operations[*index].returned.is_some());
        assert!(indeterminate.len() <= 128, "{} indeterminate operations are too many", indeterminate.len());
        returns.sort_by_key(|index| operations[*index].returned);
        let mut in_flight = vec![Vec::new(); returns.len()];
        for (last, index) in returns.iter().enumerate() {
            let first = returns.partition_point(|other| operations[*other].returned < Some(operations[*index].called));
            in_flight[first..=last].iter_mut().for_each(|list| list.push(*index));
        }
        Search {
            operations,
            commands: operations.iter().map(|operation| split(&operation.commands)).collect(),
            is_read_only: operations.iter().map(|operation| operation.is_read_only()).collect(),
            returns,
            in_flight,
            indeterminate,
            queue: BTreeMap::new(),
            pushed: 0,
            seen: HashMap::new(),
        }
    }

    /// Queues an order, unless the same point was reached with a subset of its assumptions.
    fn push(&mut self, mut order: PartialOrder) {
        while let Some(at) = self.returns.get(order.explained).and_then(|next| order.placed.binary_search(next).ok()) {
            order.placed.remove(at);
            order.explained += 1;
        }
        let known = self.seen.entry((order.explained, order.placed.clone(), order.state.digest())).or_default();
        if known.iter().all(|assumed| assumed & !order.assumed != 0) {
            known.push(order.assumed);
            self.pushed += 1;
            let priority = order.explained as i64 - ASSUMPTION_COST * i64::from(order.assumed.count_ones());
            self.queue.insert((priority, self.pushed), order);
        }
    }

    /// Queues each way to add one operation to an order.
    fn extend(&mut self, order: &PartialOrder) {
        let unplaced = self.in_flight[order.explained].iter().copied().filter(|index| !order.placed.contains(index));
        let (reads, writes): (Vec<usize>, Vec<usize>) = unplaced.partition(|index| self.is_read_only[*index]);
        // Placing a read as soon as it fits rules out no order.
        if let Some(next) = reads.iter().find_map(|index| self.place(order, *index)) {
            return self.push(next);
        }
        let mut extended: Vec<_> = writes.iter().rev().filter_map(|index| self.place(order, *index)).collect();
        let now = self.operations[self.returns[order.explained]].returned;
        for (bit, index) in self.indeterminate.iter().enumerate() {
            if order.assumed & (1 << bit) == 0 && Some(self.operations[*index].called) < now {
                let state = order.state.apply(&self.commands[*index]).map(|(state, _)| state);
                let (placed, assumed) = (order.placed.clone(), order.assumed | (1 << bit));
                extended.extend(state.map(|state| PartialOrder { state, explained: order.explained, placed, assumed }));
            }
        }
        extended.into_iter().for_each(|next| self.push(next));
    }

    /// Adds a determinate operation to an order, if it gets its replies there.
    fn place(&self, order: &PartialOrder, index: usize) -> Option<PartialOrder> {
        let (state, replies) = order.state.apply(&self.commands[index])?;
        self.operations[index].replies.as_ref().is_none_or(|expected| *expected == replies).then(|| {
            let mut placed = order.placed.clone();
            placed.insert(placed.partition_point(|other| *other < index), index);
            PartialOrder { state, explained: order.explained, placed, assumed: order.assumed }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Operation, check};
    use crate::checkers::keyspace_model::{KeyspaceModel, split};
    use crate::sim::faults::Rng;
    use crate::sim::resp_value::RespValue;
    use crate::sim::transaction_workload::Generator;

    /// Parses lines of call time, return time or `?`, commands, and replies after `=`. A reply is `OK`, `nil`, `:integer`
    /// or a string.
    fn history(lines: &[&str]) -> Vec<Operation> {
        let reply = |word: &str| match (word, word.strip_prefix(':')) {
            ("OK", _) => RespValue::Simple(word.into()),
            ("nil", _) => RespValue::Nil,
            (_, Some(number)) => RespValue::Integer(number.parse().unwrap()),
            _ => RespValue::Bulk(word.into()),
        };
        let operation = |line: &&str| {
            let (request, replies) = line.split_once(" = ").map_or((*line, None), |(one, other)| (one, Some(other)));
            let words: Vec<&str> = request.splitn(3, ' ').collect();
            Operation {
                commands: words[2].split("; ").map(str::to_owned).collect(),
                called: words[0].parse().unwrap(),
                returned: words[1].parse().ok(),
                replies: replies.map(|replies| replies.split(' ').map(reply).collect()),
                note: String::new(),
            }
        };
        lines.iter().map(operation).collect()
    }

    const VALID: [(&str, &[&str]); 11] = [
        ("an empty history", &[]),
        ("reads on both sides of a transaction", &["1 8 MSET x 1 y 1 = OK", "2 3 GET x = nil", "4 5 GET y = 1"]),
        ("overlapping reads in either order", &["1 8 MSET x 1 y 1 = OK", "2 5 GET x = 1", "3 6 GET y = nil"]),
        ("a SET after a transaction", &["1 8 GET x; SET y 1 = nil OK", "2 3 SET x 2 = OK", "4 5 GET y = 1"]),
        ("a SET before a transaction", &["1 8 GET x; SET y 1 = 2 OK", "2 3 SET x 2 = OK", "4 5 GET y = nil"]),
        ("a timeout that never takes effect", &["1 ? MSET x 1 y 1", "2 3 GET x; GET y = nil nil"]),
        ("a timeout that takes effect late", &["1 ? MSET x 1 y 1", "2 3 SET x 2 = OK", "4 5 GET x; GET y = 1 1"]),
        ("a timeout that is half overwritten", &["1 ? MSET x 1 y 1", "2 3 SET x 2 = OK", "4 5 GET x; GET y = 2 1"]),
        ("timeouts that build on each other", &["1 ? RENAME y z", "2 ? RENAME x y", "3 ? INCR x", "4 5 GET z = 1"]),
        ("two DELs that both count", &["1 2 SET x 1 = OK", "3 5 DEL x", "4 6 DEL x", "7 8 GET x = nil"]),
        ("a computed key", &["1 2 INCR n; SET s$ 7 = :1 OK", "3 4 GET s1 = 7"]),
    ];

    const INVALID: [(&str, &[&str]); 16] = [
        ("GETs see half a transaction", &["1 8 MSET x 1 y 1 = OK", "2 3 GET x = 1", "4 5 GET y = nil"]),
        (
            "a transaction is before a SET and after a later GET",
            &["1 8 GET x; SET y 1 = nil OK", "2 3 SET x 2 = OK", "4 5 GET y = nil"],
        ),
        (
            "a transaction sees only the later SET",
            &["1 8 GET x; GET y = nil 2", "2 3 SET x 1 = OK", "4 5 SET y 2 = OK"],
        ),
        ("a stale read", &["1 2 MSET x 1 y 1 = OK", "3 4 GET x; GET y = nil nil"]),
        ("a read from the future", &["1 2 GET x = 1", "3 ? SET x 1"]),
        ("write skew", &["1 3 GET x; SET y 1 = nil OK", "2 4 GET y; SET x 2 = nil OK"]),
        ("a lost update", &["1 3 INCR x; INCR y = :1 :1", "2 4 INCR x = :1"]),
        (
            "a long fork",
            &["1 9 SET x 1 = OK", "2 10 SET y 1 = OK", "3 7 GET x; GET y = 1 nil", "4 8 GET x; GET y = nil 1"],
        ),
        ("half a timeout", &["1 ? MSET x 1 y 1", "2 3 GET x = 1", "4 5 GET y = nil"]),
        ("a timeout that takes effect twice", &["1 ? INCR x; INCR y", "2 3 GET x = 2"]),
        ("a timeout that is undone", &["1 ? MSET x 1 y 1", "2 3 GET x = 1", "4 5 GET x = nil"]),
        ("WATCH misses a write", &["1 2 SET x 1 = OK", "3 4 WATCHED x -; SET y 1 = OK"]),
        ("two MSETNX win", &["1 3 MSETNX x 1 y 1 = :1", "2 4 MSETNX y 2 z 2 = :1"]),
        ("a value has both names", &["1 2 SET x 1 = OK", "3 ? RENAME x y", "4 5 GET y = 1", "6 7 GET x = 1"]),
        ("LMOVE loses an element", &["1 2 RPUSH a 1 = :1", "3 ? LMOVE a b LEFT RIGHT", "4 5 LLEN a; LLEN b = :0 :0"]),
        (
            "a flush takes half a transaction",
            &["1 4 FLUSHDB = OK", "2 3 MSET x 1 y 1 = OK", "5 6 GET x; GET y = nil 1"],
        ),
    ];

    #[test]
    fn accepts_strictly_serializable_histories() {
        for (name, lines) in VALID {
            assert_eq!(check(&history(lines)), Ok(()), "{name}");
        }
    }

    #[test]
    fn rejects_anomalies() {
        for (name, lines) in INVALID {
            assert!(check(&history(lines)).is_err_and(|report| report.starts_with("no serial order")), "{name}");
        }
    }

    #[test]
    fn report_marks_the_unexplained_operation_and_omits_unrelated_ones() {
        let report = check(&history(&["1 2 SET x 1 = OK", "3 4 SET z 1 = OK", "5 6 GET x = nil"])).unwrap_err();
        let marked: Vec<&str> = report.lines().filter(|line| line.starts_with('>')).collect();
        assert!(matches!(marked[..], [line] if line.contains("GET x")), "{report}");
        assert!(report.contains("SET x 1") && !report.contains("SET z"), "{report}");
    }

    /// Generates a valid history of six clients. About one operation in `timeout_odds` is indeterminate.
    fn random(seed: u64, length: usize, timeout_odds: u64) -> Vec<Operation> {
        let (mut rng, mut state, generator) = (Rng(seed), KeyspaceModel::default(), Generator::new());
        let (mut clients, mut history): ([Option<Operation>; 6], Vec<Operation>) = Default::default();
        let mut now = 0;
        while history.len() < length {
            now += 1;
            let client = &mut clients[rng.below(6) as usize];
            match client.take() {
                None => {
                    let commands = generator.draw(&mut rng).commands;
                    *client = Some(Operation { commands, called: now, returned: None, replies: None, note: "".into() });
                }
                Some(operation) if rng.below(2 * timeout_odds) == 0 => {
                    history.push(Operation { replies: None, ..operation });
                }
                Some(operation) if operation.replies.is_some() => {
                    history.push(Operation { returned: Some(now), ..operation });
                }
                Some(operation) => {
                    let (after, replies) = state.apply(&split(&operation.commands)).unwrap();
                    (state, *client) = (after, Some(Operation { replies: Some(replies), ..operation }));
                }
            }
        }
        history.extend(
            clients
                .into_iter()
                .flatten()
                .map(|operation| Operation { returned: Some(now + 1), ..operation })
                .filter(|operation| operation.replies.is_some()),
        );
        history
    }

    #[test]
    fn accepts_long_histories_with_timeouts() {
        for seed in 0..3 {
            assert_eq!(check(&random(seed, 600, 50)), Ok(()), "seed {seed}");
        }
    }

    #[test]
    fn finds_one_stale_read_in_long_histories() {
        for seed in 0..4 {
            let mut history = random(seed, 200, 100);
            let is_hit = |operation: &&mut Operation| {
                operation.commands[0].starts_with("GET ")
                    && matches!(operation.replies.as_deref(), Some([RespValue::Bulk(_)]))
            };
            let mut reads: Vec<_> = history.iter_mut().filter(is_hit).collect();
            let old = reads[0].replies.clone();
            let last = reads.pop().unwrap();
            last.replies = old;
            let marked = format!("> {last}");
            assert!(check(&history).is_err_and(|report| report.contains(&marked)), "seed {seed}");
        }
    }
}
