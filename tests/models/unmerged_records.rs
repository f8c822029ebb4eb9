//! What a lock holder does with a committed record that it cannot merge (`docs/architecture/transactions.md`).
//!
//! The other lock holder has the record, and the third replica has missed it. So this one must not answer a read until it has the
//! record too. Its copy is damaged until a repair. It restarts at any time, and the executor sends it further requests.
//!
//! If the other lock holder is replaced, the repair waits for the move. [`Move`] checks the syncs of the new replica.

use crate::search::{Model, find_violation};

const OLD_VALUE: &str = "a majority confirms the old value";
const BLOCKED_LOG: &str = "damage keeps other keys locked";
const ENDLESS_MOVE: &str = "the move never ends";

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

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum SyncRule {
    Product,
    /// The damaged replica answers only once it has unlocked the key.
    WaitsForLock,
    /// It answers with its stored record alone.
    OmitsRecord,
    /// The new replica sends it the record, which it cannot merge.
    SendsRecordBack,
}

/// The replacement of the other lock holder. The third replica gets the record from the log or a hint, at any time.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Move {
    rule: SyncRule,
    third_has_record: bool,
    new_has_record: bool,
    is_third_synced: bool,
    is_damaged_synced: bool,
}

impl Move {
    fn has_ended(self) -> bool {
        self.is_third_synced && self.is_damaged_synced
    }

    fn sync_with_damaged(self) -> Move {
        match self.rule {
            SyncRule::WaitsForLock => self,
            SyncRule::OmitsRecord => Move { is_damaged_synced: true, ..self },
            SyncRule::SendsRecordBack if self.new_has_record => self,
            SyncRule::Product | SyncRule::SendsRecordBack => {
                Move { new_has_record: true, is_damaged_synced: true, ..self }
            }
        }
    }
}

impl Model for Move {
    fn successors(&self) -> Vec<Move> {
        let delivered = Move { third_has_record: true, ..*self };
        let new_has_record = self.new_has_record || self.third_has_record;
        vec![delivered, Move { new_has_record, is_third_synced: true, ..*self }, self.sync_with_damaged()]
    }

    fn violation(&self) -> Option<&'static str> {
        if self.has_ended() {
            return (!self.third_has_record && !self.new_has_record).then_some(OLD_VALUE);
        }
        self.successors().iter().all(|next| next == self).then_some(ENDLESS_MOVE)
    }
}

fn check_move(rule: SyncRule) -> Option<&'static str> {
    find_violation(Move {
        rule,
        third_has_record: false,
        new_has_record: false,
        is_third_synced: false,
        is_damaged_synced: false,
    })
}

#[test]
fn move_ends_with_the_record_on_every_majority() {
    assert_eq!(check_move(SyncRule::Product), None);
}

#[test]
fn each_rule_of_a_sync_is_needed() {
    assert_eq!(check_move(SyncRule::WaitsForLock), Some(ENDLESS_MOVE));
    assert_eq!(check_move(SyncRule::OmitsRecord), Some(OLD_VALUE));
    assert_eq!(check_move(SyncRule::SendsRecordBack), Some(ENDLESS_MOVE));
}
