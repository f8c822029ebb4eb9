//! Reduces an invalid history to a small one, and prints it.
//!
//! Invariant: a reduction only removes constraints on the reply that cannot be explained.

use std::collections::BTreeSet;

use crate::oracle::history::{Command, Form, Operation, Outcome, PADDING};
use crate::oracle::model::Tolerance;
use crate::oracle::search::{DeadEnd, Verdict, check};
use crate::sim::resp_value::RespValue;

pub(crate) const INVALID: &str = "no single Redis could have produced this history";
const SEARCH_LIMIT: usize = 300_000;
const SEARCH_LIMIT_PER_REDUCTION: usize = 2000;

/// Checks a history. The error is a report for people.
pub(crate) fn verify(history: &[Operation], tolerance: Tolerance) -> Result<(), String> {
    let (mut dead_end, mut title) = match check(history, tolerance, SEARCH_LIMIT) {
        Verdict::Valid => return Ok(()),
        Verdict::Invalid(dead_end) => (dead_end, INVALID),
        Verdict::Undecided(dead_end) => (dead_end, "the search found no order for this history before its limit"),
    };
    let end_ms = dead_end.operation.return_ms;
    let mut shortest = until(history, end_ms);
    let mut reduce = |shortest: &mut Vec<Operation>, shorter: Vec<Operation>| {
        // A later reply may depend on operations that were cut off.
        if let Verdict::Invalid(found) = check(&shorter, tolerance, SEARCH_LIMIT_PER_REDUCTION)
            && found.operation.return_ms <= end_ms
        {
            (*shortest, dead_end, title) = (shorter, found, INVALID);
        }
    };
    let commands = history.iter().flat_map(|operation| &operation.request.commands);
    let keys: BTreeSet<&str> = commands.flat_map(Command::keys).collect();
    for _ in 0..2 {
        for key in &keys {
            if let Some(shorter) = without_keys(&shortest, &linked_keys(&shortest, key)) {
                reduce(&mut shortest, shorter);
            }
        }
        for index in (0..shortest.len()).rev() {
            let mut shorter = shortest.clone();
            if shorter.remove(index).request.is_read_only() {
                reduce(&mut shortest, shorter);
            }
        }
    }
    let DeadEnd { operation, state } = dead_end;
    let lines = Vec::from_iter(shortest.iter().map(Operation::to_string)).join("\n");
    let expected = Vec::from_iter(state.results(&operation, tolerance).into_iter().map(|(reply, _)| reply));
    let report = format!(
        "{title}:\n{lines}\nthe longest order ends before\n{operation}\nwhich would get {expected:?} in {state:?}"
    );
    Err(report.replace(PADDING, ""))
}

/// The operations that were called before `end_ms`. No others can explain a reply at that time.
fn until(history: &[Operation], end_ms: i64) -> Vec<Operation> {
    let mut called = Vec::from_iter(history.iter().filter(|operation| operation.call_ms < end_ms).cloned());
    called.retain(|operation| operation.return_ms <= end_ms || operation.request.commands[0].name() != "RECEIVE");
    called
}

/// `key`, and the keys that share a command with it.
fn linked_keys<'a>(history: &'a [Operation], key: &str) -> BTreeSet<&'a str> {
    let commands = history.iter().flat_map(|operation| &operation.request.commands);
    commands.map(Command::keys).filter(|keys| keys.contains(&key)).flatten().collect()
}

/// Removes all commands on `keys`. Returns `None` if the other commands may depend on them.
fn without_keys(history: &[Operation], keys: &BTreeSet<&str>) -> Option<Vec<Operation>> {
    let mut shorter = history.to_vec();
    let mut unguarded = BTreeSet::new();
    for Operation { request, outcome, connection, .. } in &mut shorter {
        if request.form == Form::Watched && unguarded.remove(connection) {
            request.form = Form::Multi;
        }
        let may_stop_early = request.form == Form::Call
            && matches!(outcome, Outcome::Unknown(_) | Outcome::Replied(RespValue::Error(_)));
        for index in (0..request.commands.len()).rev() {
            let command = &request.commands[index];
            let removed = command.keys().into_iter().filter(|key| keys.contains(key)).count();
            if command.reads_any_key() || (removed > 0 && (may_stop_early || removed < command.keys().len())) {
                return None;
            }
            if removed == 0 {
                continue;
            }
            if request.commands.remove(index).name() == "WATCH" {
                unguarded.insert(*connection);
            }
            if let Outcome::Replied(RespValue::Array(replies)) = outcome
                && index < replies.len()
            {
                replies.remove(index);
            }
        }
    }
    shorter.retain(|operation| !operation.request.commands.is_empty());
    Some(shorter)
}
