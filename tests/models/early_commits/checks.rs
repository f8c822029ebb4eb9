//! The scopes, each with the mutants that fail in it. `ANNULUS_LARGE_MODELS=1` adds some that take minutes in all.

use crate::early_commits::clients::Progress;
use crate::early_commits::purges::PURGE_TIME;
use crate::early_commits::scope::Command::{AtomicGet, ConfirmExpiry, Delete, Get, Incr, Set, Time};
use crate::early_commits::scope::Event::{
    Crash, GiveUp, Lead, RemoveMark, Replace, ReproposeHead, Restore, Submit, TakeOver, Tick,
};
use crate::early_commits::scope::{A, B, C, COPY_X_TO_Y, Command, Mutant, Scope, UPDATE_BOTH, UPDATE_X, UPDATE_Y};
use crate::early_commits::state::State;
use crate::early_commits::version::{Epoch, Value, X, Y};
use crate::search::{find_counterexample, find_violation};

/// Whether all that the scope lists has happened and has ended.
fn is_finished(state: &State) -> bool {
    let is_purged = || state.replicas.iter().any(|replica| replica.purge.floor == PURGE_TIME);
    state.clients.iter().all(|client| client.progress == Progress::Replied)
        && state.coming_events().next().is_none()
        && state.epoch != Epoch::Moving
        && state.replicas.iter().all(|replica| !replica.is_quarantined)
        && (state.scope().purge_runner.is_none() || is_purged())
}

/// Asserts that `scope` has no violation, unless one of the `mutants` breaks a rule.
#[track_caller]
fn check(scope: Scope, mutants: &[Mutant]) {
    let scope = Box::leak(Box::new(scope));
    let mut can_finish = false;
    let path = find_counterexample(State::new(scope, None), |state| can_finish |= is_finished(state));
    let steps: Vec<String> = path.iter().flatten().map(State::describe).collect();
    assert!(steps.is_empty(), "no serial order explains the replies:\n{}", steps.join("\n"));
    assert!(can_finish, "a part of the scope never happens");
    for mutant in mutants {
        assert!(find_violation(State::new(scope, Some(*mutant))).is_some(), "{mutant:?} goes unnoticed");
    }
}

#[track_caller]
fn check_large(scope: Scope) {
    if std::env::var_os("ANNULUS_LARGE_MODELS").is_some() {
        check(scope, &[]);
    }
}

const INCR_ON_A: Command = Incr { key: X, leader: A };
const INCR_ON_C: Command = Incr { key: X, leader: C };

#[test]
fn batch_misses_no_write() {
    check(Scope::new(&[UPDATE_BOTH, Set(X), Get(X)], &[]), &[Mutant::IgnoresRecords, Mutant::ExecutorStoresFirst]);
    check(Scope::new(&[UPDATE_BOTH, COPY_X_TO_Y, Set(X)], &[]), &[]);
    check(Scope::new(&[UPDATE_BOTH, Set(X)], &[GiveUp]).with_ordinary_commits(), &[]);
    check(Scope::new(&[UPDATE_BOTH, INCR_ON_A], &[]), &[]);
    check(Scope::new(&[UPDATE_BOTH, INCR_ON_C], &[Lead(C)]), &[Mutant::IgnoresPromises]);
    let under_c = Scope { first_leader: C, ..Scope::new(&[UPDATE_BOTH, INCR_ON_C], &[Lead(A)]) };
    check(under_c, &[Mutant::AnotherNodeLeads]);
}

#[test]
fn recovery_finds_the_batches_that_have_committed() {
    check(Scope::new(&[UPDATE_BOTH], &[TakeOver(C)]), &[Mutant::OneCopyCommits, Mutant::ListsOnlyExecutor]);
    check(Scope::new(&[UPDATE_BOTH], &[GiveUp, TakeOver(B)]), &[Mutant::GivesUpWithoutWrite]);
    check(Scope::new(&[UPDATE_BOTH], &[Crash(B), TakeOver(C)]), &[]);
    check_large(Scope::new(&[UPDATE_BOTH, Set(X)], &[Crash(A), TakeOver(B)]).in_any_order());
}

#[test]
fn entry_with_pieces_follows_the_agreement() {
    check(Scope::new(&[UPDATE_BOTH, Set(X)], &[]).with_pieces(), &[]);
    check(Scope::new(&[UPDATE_BOTH], &[GiveUp, TakeOver(B)]).with_pieces(), &[]);
    check(Scope::new(&[UPDATE_BOTH], &[Crash(A), TakeOver(B)]).with_pieces(), &[]);
    check_large(Scope::new(&[UPDATE_BOTH, Set(X)], &[GiveUp, TakeOver(B)]).with_pieces());
    check_large(Scope::new(&[UPDATE_BOTH, Set(X)], &[Crash(A), TakeOver(B)]).with_pieces());
}

#[test]
fn mark_stands_in_for_the_locks() {
    let mutants = [Mutant::MarkIsNotFsynced, Mutant::MarkAllowsReads, Mutant::RemovesMarkBeforeRecords];
    check(Scope::new(&[UPDATE_BOTH], &[RemoveMark, Crash(A)]), &mutants);
    check(Scope::new(&[UPDATE_BOTH], &[TakeOver(B), TakeOver(A), Submit(0), Crash(A)]), &[Mutant::AnyMessageEndsMark]);
    let scope = Scope::new(&[COPY_X_TO_Y, Set(X), AtomicGet(Y)], &[Crash(A), Submit(1), Submit(2), TakeOver(B)]);
    check(scope, &[Mutant::MarkAllowsAcknowledgements]);
}

#[test]
fn crash_loses_no_record_that_a_batch_has_read_or_written() {
    check(Scope::new(&[COPY_X_TO_Y, Set(X)], &[Crash(A), TakeOver(B)]), &[Mutant::GrantsUnsyncedRecords]);
    check(Scope::new(&[UPDATE_X, UPDATE_Y], &[Crash(B)]), &[Mutant::AcknowledgesUnsyncedRecords]);
    check(Scope::new(&[UPDATE_X, UPDATE_Y], &[Crash(A), TakeOver(B)]), &[Mutant::AcknowledgesUnsyncedRecords]);
}

#[test]
fn move_copies_every_committed_record() {
    check(Scope::new(&[UPDATE_BOTH], &[Replace(A)]), &[]);
    check(Scope::new(&[UPDATE_BOTH], &[Replace(C)]), &[]);
    let scope = Scope::new(&[UPDATE_BOTH], &[Crash(A), Replace(B), TakeOver(B)]);
    check(scope, &[Mutant::MarkAllowsSyncs, Mutant::MarkFollowsTopology]);
    let scope = Scope::new(&[UPDATE_X], &[Replace(C), Lead(A), Submit(0)]);
    check(scope.with_ordinary_commits(), &[Mutant::PartitionMoves]);
    check(Scope::new(&[UPDATE_BOTH], &[Replace(C), TakeOver(A)]).with_partition_log(), &[]);
    check(Scope::new(&[UPDATE_BOTH, Set(X)], &[Replace(C)]).with_partition_log(), &[]);
    check(Scope::new(&[UPDATE_BOTH], &[Restore(A), Replace(C), TakeOver(B)]), &[]);
    check_large(Scope::new(&[UPDATE_BOTH], &[Replace(B), TakeOver(B)]));
}

#[test]
fn restored_node_confirms_nothing_that_it_has_lost() {
    let scope = Scope::new(&[UPDATE_BOTH, Set(X)], &[Restore(A), TakeOver(A), Lead(A), Submit(0)]);
    check(scope, &[Mutant::ExecutorIsQuarantined]);
    check(Scope::new(&[UPDATE_BOTH, Set(X)], &[Restore(B), TakeOver(A), Submit(0)]), &[Mutant::IgnoresQuarantine]);
    let scope = Scope::new(&[UPDATE_BOTH, INCR_ON_A], &[Restore(A), Lead(A), Submit(1), TakeOver(B)]);
    check(scope, &[Mutant::ServesEndedProcess]);
    check(Scope::new(&[UPDATE_BOTH], &[Crash(A), Restore(B), TakeOver(A)]), &[Mutant::MarkAllowsSyncs]);
    check(Scope::new(&[UPDATE_BOTH, Set(X)], &[Restore(B)]).with_partition_log(), &[]);
    check(Scope::new(&[UPDATE_BOTH], &[Restore(A), TakeOver(B)]).with_partition_log(), &[]);
    check_large(Scope::new(&[UPDATE_BOTH, Set(X)], &[Restore(B), TakeOver(A)]).in_any_order());
    check_large(Scope::new(&[UPDATE_BOTH, Set(X)], &[Restore(A), TakeOver(B)]).with_partition_log());
}

#[test]
fn purge_round_rejects_no_committed_record() {
    let after_delete = |events| Scope::new(&[UPDATE_BOTH], events).with_x(Value::Nothing);
    check(after_delete(&[]).with_purge_by(A), &[Mutant::IgnoresClosedTime]);
    check(after_delete(&[Crash(A), TakeOver(B)]).with_purge_by(A), &[Mutant::MarkRejectsLateRecords]);
    check(after_delete(&[Restore(B)]).with_purge_by(A), &[]);
    check(after_delete(&[Restore(A), TakeOver(B)]).with_purge_by(B), &[]);
    check(Scope::new(&[UPDATE_X, Delete(X)], &[]).with_purge_by(B), &[]);
    check(after_delete(&[Replace(C)]).with_purge_by(B).with_partition_log(), &[]);
    check_large(after_delete(&[Replace(C)]).with_purge_by(B));
    check_large(after_delete(&[TakeOver(B)]).with_purge_by(B).with_partition_log());
}

#[test]
fn batch_does_not_revive_an_expired_key() {
    let with_ttl = |commands, events| Scope::new(commands, events).with_x(Value::Expiring);
    check(with_ttl(&[UPDATE_BOTH, AtomicGet(X)], &[Tick, Tick]), &[Mutant::IgnoresExpiry]);
    check(with_ttl(&[UPDATE_BOTH, Time, AtomicGet(Y)], &[Tick]), &[Mutant::IgnoresExpiry]);
    check(with_ttl(&[COPY_X_TO_Y, Get(X)], &[Tick, Tick]), &[]);
    check(with_ttl(&[UPDATE_BOTH, Set(X), AtomicGet(X)], &[Tick, Tick]), &[]);
    check(with_ttl(&[UPDATE_BOTH, ConfirmExpiry { key: X, leader: A }, AtomicGet(X)], &[Tick]), &[]);
    check(with_ttl(&[UPDATE_BOTH, ConfirmExpiry { key: X, leader: C }, AtomicGet(X)], &[Tick, Lead(C)]), &[]);
    check(with_ttl(&[UPDATE_BOTH, AtomicGet(X)], &[Tick, Tick, Crash(A), TakeOver(B)]), &[]);
    check(with_ttl(&[UPDATE_BOTH], &[Tick, Tick]).with_purge_by(B), &[]);
}

#[test]
fn head_of_a_partition_log_spreads_only_after_an_agreement() {
    let scope = |commands, events| Scope::new(commands, events).with_partition_log();
    let mutants = [Mutant::HeadBecomesHint, Mutant::AcknowledgesRepairedHead];
    check(scope(&[UPDATE_BOTH, INCR_ON_C], &[Lead(C), TakeOver(B)]), &mutants);
    check(scope(&[UPDATE_BOTH], &[ReproposeHead, TakeOver(B)]), &[Mutant::CommitsSupersededHead]);
    check(scope(&[UPDATE_BOTH, Set(X)], &[GiveUp]), &[]);
    check(scope(&[UPDATE_BOTH], &[Crash(A), TakeOver(A)]), &[]);
    check(scope(&[UPDATE_BOTH], &[ReproposeHead, TakeOver(B)]).with_pieces(), &[]);
    check_large(scope(&[UPDATE_BOTH, Set(X)], &[TakeOver(B)]));
    check_large(scope(&[UPDATE_BOTH], &[GiveUp, ReproposeHead, TakeOver(B)]));
    check_large(scope(&[UPDATE_BOTH], &[ReproposeHead, Crash(A), TakeOver(B)]));
    check_large(scope(&[COPY_X_TO_Y, Set(X)], &[Crash(A), TakeOver(B)]));
}
