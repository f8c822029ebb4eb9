//! A linearizability checker for the history of one key, including read-modify-write commands.
//!
//! It decides whether overlapping commands can be ordered so that each takes effect at one instant between its call and
//! its return and gives the reply that it gave. The search goes from return to return, keeping all orders that explain
//! the replies so far (Lowe, 2017), and places each command as late as possible. These rules keep the orders few:
//!
//! - a command whose reply shows that it changed nothing is placed first;
//! - of two orders with the same result, the one that assumes fewer commands of unknown outcome is kept;
//! - of equivalent commands of unknown outcome whose values were never observed, the one called first is assumed first;
//! - one such command builds on another only if some client observed a state that this leads to.
//!
//! Orders that assume the fewest such commands are examined first, and the rest is skipped when there are too many. An
//! order that is found is valid all the same, but only a search that has skipped nothing reports a violation.
//!
//! The replies of `SET` without options, `STORE` and `DEL` are ignored. No value is written twice. The answered
//! commands of one pipeline keep their order.

use std::collections::{BTreeMap, HashMap};

use crate::checkers::history::HistoryEvent;
use crate::checkers::key_model::{KeyModel, wrong_type};
use crate::sim::resp_value::RespValue;

/// The first reply that no order explains, and possible states of the key before it.
#[derive(Debug)]
pub(crate) struct Violation {
    pub(crate) event: HistoryEvent,
    pub(crate) states: Vec<KeyModel>,
}

/// The orders per return after which the rest is skipped.
const MAX_ORDERS: usize = 300_000;
/// The same for each attempt, once some order explains the return.
const ORDER_LIMITS: [usize; 4] = [30, 500, 10_000, MAX_ORDERS];
/// Written numbers are multiples of this, so an incremented number identifies the write that it came from.
pub(crate) const STRIDE: u64 = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct EventSet(Vec<u64>);

impl EventSet {
    fn has(&self, index: usize) -> bool {
        self.0.get(index / 64).is_some_and(|word| word & (1 << (index % 64)) != 0)
    }

    fn with(&self, index: usize) -> EventSet {
        let mut words = self.0.clone();
        words.resize(words.len().max(index / 64 + 1), 0);
        words[index / 64] |= 1 << (index % 64);
        EventSet(words)
    }

    fn without(mut self, index: usize) -> EventSet {
        self.0[index / 64] &= !(1 << (index % 64));
        self.0.truncate(self.0.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1));
        self
    }

    fn count(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    fn is_subset(&self, other: &EventSet) -> bool {
        self.0.iter().enumerate().all(|(at, word)| word & !other.0.get(at).copied().unwrap_or_default() == 0)
    }
}

/// The state that an order of commands leads to.
#[derive(Clone, Debug, Default)]
struct Linearization {
    key: KeyModel,
    /// Commands that are already placed but have not returned yet.
    placed: EventSet,
    /// Commands of unknown outcome that this order assumes to have taken effect.
    assumed: EventSet,
}

/// A set of orders in which none reaches the same state as another with fewer assumptions.
#[derive(Default)]
struct Frontier(HashMap<(KeyModel, EventSet), Vec<EventSet>>);

impl Frontier {
    /// Adds an order unless an equally good one exists, and returns whether it did.
    fn insert(&mut self, order: &Linearization) -> bool {
        let known = self.0.entry((order.key.clone(), order.placed.clone())).or_default();
        let is_new = !known.iter().any(|needs| needs.is_subset(&order.assumed));
        if is_new {
            known.retain(|needs| !order.assumed.is_subset(needs));
            known.push(order.assumed.clone());
        }
        is_new
    }

    fn into_orders(self) -> Vec<Linearization> {
        let all = self.0.into_iter().flat_map(|((key, early), needs)| {
            needs.into_iter().map(move |needs| Linearization {
                key: key.clone(),
                placed: early.clone(),
                assumed: needs,
            })
        });
        all.collect()
    }
}

/// Checks that a history is linearizable for an initially absent key.
pub(crate) fn check(history: &[HistoryEvent]) -> Result<(), Violation> {
    let search = Search::new(history);
    for limit in ORDER_LIMITS {
        let mut budget = Budget { limit, has_skipped: false };
        match search.run(&mut budget) {
            Err(violation) if budget.has_skipped => {
                eprintln!("{limit} orders do not explain {violation:?}")
            }
            result => return result,
        }
    }
    panic!("the search takes too long for {:?}", search.events);
}

/// Limits one attempt.
struct Budget {
    limit: usize,
    has_skipped: bool,
}

/// A history in call order, with precomputed indexes.
struct Search {
    events: Vec<HistoryEvent>,
    /// For each command of unknown outcome, the last equivalent one called before it.
    previous_equivalent: BTreeMap<usize, usize>,
    /// For each answered command, the answered one before it in its pipeline.
    previous: BTreeMap<usize, usize>,
    /// The strings and numbers that appear in replies.
    observed: Vec<String>,
}

impl Search {
    fn new(history: &[HistoryEvent]) -> Search {
        let mut events: Vec<HistoryEvent> =
            history.iter().filter(|event| event.returned.is_some() || !is_read_only(&event.command)).cloned().collect();
        events.sort_by_key(|event| event.called);
        let (mut equivalent, mut last) = (BTreeMap::new(), BTreeMap::new());
        for (index, event) in events.iter().enumerate().filter(|(_, event)| event.returned.is_none()) {
            let kind = match written_value(&event.command) {
                Some(value) if !events.iter().any(|event| reveals(event, value)) => event.command.replace(value, "#"),
                _ => event.command.clone(),
            };
            if let Some(before) = last.insert(kind, index) {
                equivalent.insert(index, before);
            }
        }
        let mut latest = BTreeMap::new();
        let answered = events.iter().enumerate().filter(|(_, event)| event.returned.is_some());
        let previous = answered.filter_map(|(index, event)| Some((index, latest.insert(event.pipeline, index)?)));
        let observed = events.iter().filter_map(|event| match &event.returned {
            Some((_, RespValue::Bulk(text))) => Some(String::from_utf8_lossy(text).into_owned()),
            Some((_, RespValue::Integer(number))) => Some(number.to_string()),
            _ => None,
        });
        Search { observed: observed.collect(), previous: previous.collect(), events, previous_equivalent: equivalent }
    }

    fn run(&self, budget: &mut Budget) -> Result<(), Violation> {
        let returned = |event: &HistoryEvent| event.returned.as_ref().map(|(at, _)| *at);
        let mut returns: Vec<_> =
            self.events.iter().enumerate().filter_map(|(index, event)| Some((returned(event)?, index))).collect();
        returns.sort_unstable();
        let mut orders = vec![Linearization::default()];
        for (at, index) in returns {
            let is_in_flight =
                |event: &HistoryEvent| event.called < at && returned(event).is_none_or(|returned| returned >= at);
            let in_flight: Vec<usize> =
                (0..self.events.len()).filter(|index| is_in_flight(&self.events[*index])).collect();
            let states = orders.iter().take(5).map(|order| order.key.clone()).collect();
            orders = self.advance_to_return(index, &in_flight, orders, budget);
            if orders.is_empty() {
                return Err(Violation { event: self.events[index].clone(), states });
            }
        }
        Ok(())
    }

    /// Returns the orders that extend `orders` up to the return of command `index`.
    fn advance_to_return(
        &self,
        index: usize,
        in_flight: &[usize],
        orders: Vec<Linearization>,
        budget: &mut Budget,
    ) -> Vec<Linearization> {
        let (mut known, mut after) = (Frontier::default(), Frontier::default());
        let mut waiting: BTreeMap<u32, Vec<Linearization>> = BTreeMap::new();
        orders.into_iter().for_each(|order| waiting.entry(order.assumed.count()).or_default().push(order));
        let mut count = 0;
        while let Some(mut fewest) = waiting.first_entry() {
            let Some(order) = fewest.get_mut().pop() else {
                fewest.remove();
                if count > budget.limit && !after.0.is_empty() {
                    budget.has_skipped |= !waiting.is_empty();
                    break;
                }
                continue;
            };
            if order.placed.has(index) {
                after.insert(&Linearization { placed: order.placed.without(index), ..order });
                continue;
            }
            if !known.insert(&order) {
                continue;
            }
            count += 1;
            if count > MAX_ORDERS {
                budget.has_skipped = true;
                break;
            }
            let is_unplaced = |index: &&usize| in_flight.contains(index) && !order.placed.has(**index);
            let is_due = |index: &usize| self.previous.get(index).filter(is_unplaced).is_none();
            let next = |index: &usize| is_due(index).then(|| self.step(&order, *index)).flatten();
            let quiet = in_flight.iter().filter(|index| self.reply_reveals_change(**index)).filter_map(next);
            let mut push = |next: Linearization| waiting.entry(next.assumed.count()).or_default().push(next);
            match quiet.into_iter().find(|next| next.key == order.key) {
                Some(next) => push(next),
                None => in_flight.iter().filter_map(next).for_each(push),
            }
        }
        after.into_orders()
    }

    /// Whether a command has a reply that shows whether it changed anything.
    fn reply_reveals_change(&self, index: usize) -> bool {
        let event = &self.events[index];
        event.returned.is_some() && event.command != "DEL" && !event.command.starts_with("EXPIRE")
    }

    /// Extends an order by one command, if that is consistent.
    fn step(&self, order: &Linearization, index: usize) -> Option<Linearization> {
        if order.placed.has(index) || order.assumed.has(index) {
            return None;
        }
        let event = &self.events[index];
        let (key, answer) = order.key.apply(&event.command);
        if let Some((_, expected)) = &event.returned {
            let explains = is_blind(&event.command) && *expected != wrong_type() || answer == *expected;
            return explains.then(|| Linearization {
                key,
                placed: order.placed.with(index),
                assumed: order.assumed.clone(),
            });
        }
        let is_first = self.previous_equivalent.get(&index).is_none_or(|before| order.assumed.has(*before));
        (is_first && key != order.key && self.is_plausible(&event.command, &key)).then(|| Linearization {
            key,
            placed: order.placed.clone(),
            assumed: order.assumed.with(index),
        })
    }

    /// Whether the state fits the observations: an appended piece, which is unique, must be where clients saw it, and a
    /// counter must not exceed every observed value.
    fn is_plausible(&self, command: &str, key: &KeyModel) -> bool {
        let RespValue::Bulk(text) = key.apply("GET").1 else { return true };
        let text = String::from_utf8_lossy(&text);
        if let Some(piece) = command.strip_prefix("APPEND ") {
            return self
                .observed
                .iter()
                .filter(|observed| observed.contains(piece))
                .all(|observed| observed.starts_with(&*text));
        }
        let Some(counted) = text.parse::<u64>().ok().filter(|counted| command == "INCR" && *counted > 1) else {
            return true;
        };
        let goes_on = |observed: u64| observed >= counted && observed / STRIDE == counted / STRIDE;
        self.observed.iter().any(|observed| observed.parse().is_ok_and(goes_on))
    }
}

/// Whether a command's effect is independent of the previous state and its reply is ignored.
fn is_blind(command: &str) -> bool {
    command == "DEL" || command.starts_with("STORE ") || command.starts_with("SET ") && command.split(' ').count() == 2
}

pub(crate) fn is_read_only(command: &str) -> bool {
    ["GET", "SMEMBERS", "HGETALL", "LLEN", "LRANGE 0 -1", "ZCARD", "ZRANGE 0 -1 WITHSCORES"].contains(&command)
}

/// The unique value that a command writes.
fn written_value(command: &str) -> Option<&str> {
    let mut words = command.split(' ');
    matches!(words.next(), Some("SET" | "APPEND")).then(|| words.next()).flatten()
}

/// Whether a command's reply shows a value, or a number incremented from it.
fn reveals(event: &HistoryEvent, value: &str) -> bool {
    let number = |text: &str| text.parse::<u64>().ok().map(|number| number / STRIDE);
    match &event.returned {
        Some((_, RespValue::Bulk(text))) => {
            let text = String::from_utf8_lossy(text);
            text.contains(value) || number(value).is_some() && number(&text) == number(value)
        }
        Some((_, RespValue::Integer(reply))) => number(value).is_some_and(|value| value == *reply as u64 / STRIDE),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::{check, is_read_only};
    use crate::checkers::history::HistoryEvent;
    use crate::checkers::key_model::KeyModel;
    use crate::sim::faults::Rng;
    use crate::sim::resp_value::RespValue;

    /// Parses events from lines: call time, return time or `-`, the command, and the reply after `=`.
    fn history(lines: &[&str]) -> Vec<HistoryEvent> {
        let event = |line: &&str| {
            let (asked, reply) = line.split_once(" = ").unwrap_or((line, ""));
            let words: Vec<&str> = asked.splitn(3, ' ').collect();
            let answer = match reply {
                "OK" => RespValue::Simple("OK".into()),
                "nothing" => RespValue::Nil,
                _ => match reply.strip_prefix('"') {
                    Some(text) => RespValue::Bulk(text.trim_end_matches('"').into()),
                    None => RespValue::Integer(reply.parse().unwrap_or_default()),
                },
            };
            let returned = words[1].parse().ok().map(|at| (at, answer));
            let called = words[0].parse().unwrap();
            HistoryEvent { command: words[2].into(), called, pipeline: called, returned }
        };
        lines.iter().map(event).collect()
    }

    #[test]
    fn accepts_linearizable_histories() {
        let good: [&[&str]; 9] = [
            &[],
            &["1 2 SET 10000 = OK", "3 4 INCR = 10001", "5 6 GET = \"10001\""],
            // An increment concurrent with a SET may come before or after it.
            &["1 9 SET 10000 = OK", "2 8 INCR = 1", "10 11 GET = \"10000\""],
            &["1 9 SET 10000 = OK", "2 8 INCR = 10001", "10 11 GET = \"10001\""],
            // A command of unknown outcome may take effect late or never.
            &["1 - INCR", "2 - INCR", "3 4 INCR = 2", "5 6 GET = \"3\""],
            &["1 - SET 10000", "2 3 SET 20000 NX = OK", "4 5 SET 30000 NX GET = \"20000\"", "6 7 GETDEL = \"10000\""],
            &["1 - SET 10000", "2 3 GET = nothing", "4 5 SET 20000 NX = nothing", "6 7 SET 30000 = OK"],
            &["1 - APPEND a.", "2 - APPEND b.", "3 4 APPEND c. = 6", "5 6 GET = \"b.a.c.\""],
            &["1 - DEL", "2 3 SET 10000 = OK", "4 5 SET 20000 XX GET = \"10000\"", "6 7 SET 30000 XX GET = nothing"],
        ];
        for lines in good {
            assert!(check(&history(lines)).is_ok(), "{lines:?}");
        }
    }

    #[test]
    fn rejects_non_linearizable_histories() {
        let bad: [(&str, &[&str]); 9] = [
            ("a number twice", &["1 3 INCR = 1", "2 4 INCR = 1"]),
            ("a number is missed", &["1 2 INCR = 1", "3 4 INCR = 3"]),
            ("a count hides a SET", &["1 8 INCR = 1", "2 3 SET 10000 = OK", "4 5 GET = \"10000\"", "9 10 GET = \"1\""]),
            ("two have the lock", &["1 3 SET 10000 NX = OK", "2 4 SET 20000 NX = OK"]),
            ("nobody has the lock, and none is given", &["1 2 SET 10000 NX = nothing"]),
            ("taken twice", &["1 2 SET 10000 = OK", "3 5 GETDEL = \"10000\"", "4 6 GETDEL = \"10000\""]),
            ("a piece is lost", &["1 2 APPEND a. = 2", "3 5 APPEND b. = 4", "4 6 APPEND c. = 4"]),
            ("a read goes back", &["1 - INCR", "2 3 GET = \"1\"", "4 5 GET = nothing"]),
            ("an expiry brings back what was replaced", &["1 2 SET 10000 = OK", "3 4 EXPIRE 9 = 0"]),
        ];
        for (reply, lines) in bad {
            assert!(check(&history(lines)).is_err(), "{reply}");
        }
        let stuck = check(&history(bad[1].1)).unwrap_err();
        assert_eq!((stuck.states[0].apply("GET").1, stuck.event.called), (RespValue::Bulk("1".into()), 3));
    }

    /// The pushes have millions of orders.
    #[test]
    fn many_unknown_outcomes_do_not_exhaust_the_search() {
        let mut lines: Vec<String> = (0..18).map(|at| format!("{at} - RPUSH {}", at % 3)).collect();
        lines.extend(["20 21 LLEN = 2".to_owned(), "22 23 LPOP = \"1\"".to_owned()]);
        assert!(check(&history(&lines.iter().map(String::as_str).collect::<Vec<_>>())).is_ok());
    }

    #[test]
    fn a_pipeline_keeps_its_order() {
        let mut events = history(&["1 3 SET 10000 = OK", "2 4 DEL = 1", "5 6 GET = \"10000\""]);
        assert!(check(&events).is_ok());
        events[1].pipeline = events[0].pipeline;
        assert!(check(&events).is_err());
    }

    /// Generates a valid history of overlapping commands, some with unknown outcome.
    fn random(seed: u64, count: usize) -> Vec<HistoryEvent> {
        let lines =
            ["GET", "GET", "INCR", "INCR", "INCR", "SET #", "SET # NX", "SET # XX GET", "GETDEL", "DEL", "EXPIRE 9"];
        let (mut rng, mut key, mut now) = (Rng(seed), KeyModel::default(), 0);
        let mut in_flight: Vec<(HistoryEvent, Option<RespValue>)> = Vec::new();
        let mut history = Vec::new();
        while history.len() < count {
            now += 1;
            match in_flight.get_mut(rng.below(6) as usize) {
                Some((event, answer @ None)) => {
                    let (after, reply) = key.apply(&event.command);
                    (key, *answer) = (after, Some(reply));
                }
                Some((event, answer)) => {
                    let returned = answer.take().map(|answer| (now, answer)).filter(|_| rng.below(12) > 0);
                    history.push(HistoryEvent { returned, ..event.clone() });
                    in_flight.retain(|(event, _)| event.called != history[history.len() - 1].called);
                }
                None => {
                    let value = (now * super::STRIDE).to_string();
                    let command = lines[rng.below(lines.len() as u64) as usize].replace('#', &value);
                    in_flight.push((HistoryEvent { command, called: now, pipeline: now, returned: None }, None));
                }
            }
        }
        history.extend(in_flight.into_iter().map(|(event, _)| event));
        history
    }

    #[test]
    fn finds_one_wrong_reply_in_long_histories() {
        for seed in 0..8 {
            let history = random(seed, 200);
            assert!(check(&history).is_ok(), "seed {seed}");
            let is_answered = |event: &&HistoryEvent| is_read_only(&event.command) && event.returned.is_some();
            let wrong = history.iter().rev().skip(seed as usize).find(is_answered).unwrap().called;
            let reply = RespValue::Bulk("77".into());
            let history = history.into_iter().map(|event| match event.called == wrong {
                true => HistoryEvent { returned: event.returned.map(|(at, _)| (at, reply.clone())), ..event },
                false => event,
            });
            assert!(check(&history.collect::<Vec<_>>()).is_err(), "seed {seed}");
        }
    }
}
