//! What a lock holder does with a committed record that it cannot merge (`docs/architecture/transactions.md`).
//!
//! The other lock holder has the record, and the third replica has missed it. So this one must not answer a read until it has the
//! record too. Its copy is damaged until a repair. It restarts at any time, and the executor sends it further requests.

use crate::search::{Model, find_violation};

const OLD_VALUE: &str = "a majority confirms the old value";
const BLOCKED_LOG: &str = "damage keeps other keys locked";

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Rule {
    Product,
    /// The whole request fails.
    FailsRequest,
    /// The key is unlocked with the others.
    UnlocksKey,
    /// The record is acknowledged with the others.
    AcknowledgesRecord,
    /// The lock that the next batch inherits is only in memory.
    DoesNotStoreLock,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    rule: Rule,
    is_damaged: bool,
    has_record: bool,
    is_locked: bool,
    is_lock_stored: bool,
    /// Whether the executor still sends the record with each request.
    is_due: bool,
    has_kept_other_locks: bool,
}

impl State {
    /// The answer may get lost.
    fn after_request(self, is_answered: bool) -> State {
        let fails = self.is_due && self.is_damaged;
        if fails && self.rule == Rule::FailsRequest {
            return State { has_kept_other_locks: true, ..self };
        }
        let is_locked = self.is_locked && fails && self.rule != Rule::UnlocksKey;
        let is_acknowledged = is_answered && (!fails || self.rule == Rule::AcknowledgesRecord);
        State {
            has_record: self.has_record || self.is_due && !fails,
            is_locked,
            is_lock_stored: is_locked && self.rule != Rule::DoesNotStoreLock,
            is_due: self.is_due && !is_acknowledged,
            ..self
        }
    }
}

impl Model for State {
    fn successors(&self) -> Vec<State> {
        let restarted = State { is_locked: self.is_lock_stored, ..*self };
        let repaired = State { is_damaged: false, ..*self };
        vec![self.after_request(true), self.after_request(false), restarted, repaired]
    }

    fn violation(&self) -> Option<&'static str> {
        if self.has_kept_other_locks {
            return Some(BLOCKED_LOG);
        }
        (!self.is_locked && !self.has_record).then_some(OLD_VALUE)
    }
}

fn check(rule: Rule) -> Option<&'static str> {
    find_violation(State {
        rule,
        is_damaged: true,
        has_record: false,
        is_locked: true,
        is_lock_stored: true,
        is_due: true,
        has_kept_other_locks: false,
    })
}

#[test]
fn only_the_damaged_key_stays_locked() {
    assert_eq!(check(Rule::Product), None);
}

#[test]
fn each_rule_is_needed() {
    assert_eq!(check(Rule::FailsRequest), Some(BLOCKED_LOG));
    assert_eq!(check(Rule::UnlocksKey), Some(OLD_VALUE));
    assert_eq!(check(Rule::AcknowledgesRecord), Some(OLD_VALUE));
    assert_eq!(check(Rule::DoesNotStoreLock), Some(OLD_VALUE));
}
