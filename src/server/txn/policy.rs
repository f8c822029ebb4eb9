//! The retry policy of transactions: counts a transaction's aborted attempts and decides whether to retry, fall back or fail.
//! It also limits the size of the replies.
//!
//! Two tables hold what differs between scopes: [`TxnScope::limits`] and [`TxnScope::give_up`].

use std::time::Duration;

use crate::command::CommandError;
use crate::server::txn::runner::{Abort, TxnOutcome, TxnScope};
use crate::server::txn::slot::SlotTxn;

/// Once the replies of a transaction that holds locks exceed this, its remaining commands are refused.
pub(in crate::server) const MAX_TXN_REPLY_BYTES: usize = 64 << 20;

const KILLED: CommandError = CommandError::text("ERR Script killed by user with SCRIPT KILL...");
const TOO_MANY_RESTARTS: CommandError = CommandError::text(
    "UNAVAILABLE too many retries, caused by leader changes or by fetching elements; the command was not executed",
);
const COMMAND_TOO_LARGE: CommandError = CommandError::text("ERR the keys are too large to process atomically");
const SCRIPT_TOO_LARGE: CommandError = CommandError::text("ERR the script's keys are too large to process atomically");
const SCRIPT_TOO_SLOW: CommandError = CommandError::text(
    "ERR until all nodes are upgraded, a script is limited to 100 ms and cannot operate on whole databases; the script \
     had no effect",
);
const SCRIPT_UNDECLARED_KEYS: CommandError = CommandError::text(
    "ERR in a cluster, a script must declare its keys in KEYS: too many undeclared keys; the script had no effect",
);
const SCRIPT_CROSS_SLOT: CommandError = CommandError::text(
    "CROSSSLOT Keys in request don't hash to the same slot: until all nodes are upgraded, all keys of a script must \
     be in one slot",
);

/// The limits of one scope.
pub(super) struct TxnLimits {
    /// The runner gives up when this many attempts have ended in [`Abort::Restart`].
    restarts: usize,
    /// The runner gives up when this many attempts have ended in [`Abort::MissingKeys`].
    key_misses: usize,
    /// After this many of those, scripts run on past a missing key to discover more keys in one attempt.
    speculate_after: Option<usize>,
    /// How long scripts may block the reactor.
    pub(super) script_time: Duration,
    /// Whether `script_time` applies to each attempt, or to all of them together.
    pub(super) script_time_is_per_attempt: bool,
}

const NO_RETRY: TxnLimits = TxnLimits {
    restarts: 1,
    key_misses: 1,
    speculate_after: None,
    script_time: Duration::ZERO,
    script_time_is_per_attempt: false,
};

/// Generous, because a cluster has no exclusive lock to fall back on, and a retry keeps nobody else waiting.
const SLOT: TxnLimits = TxnLimits {
    restarts: 64,
    key_misses: 64,
    speculate_after: Some(2),
    script_time: Duration::from_millis(100),
    script_time_is_per_attempt: true,
};

/// Each round of locks or of fetched chunks is a restart. A script that runs out of time moves to a thread of its own.
const LOCKING: TxnLimits = TxnLimits {
    restarts: 4096,
    key_misses: 1,
    speculate_after: Some(0),
    script_time: Duration::from_millis(20),
    script_time_is_per_attempt: true,
};

/// What the runner does after an aborted attempt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AfterAbort {
    /// Another attempt in the same scope.
    Retry,
    /// Another attempt under the exclusive lock.
    RetryExclusive,
    /// Another attempt under locks on the keys' replicas.
    RetryLocking,
    /// Leaves the transaction to the caller, with no reply written.
    Return(TxnOutcome),
    /// Replies to every command with this error.
    Fail(CommandError),
}

impl TxnScope<'_> {
    pub(super) fn limits(self) -> TxnLimits {
        match self {
            TxnScope::Local => TxnLimits { key_misses: 8, script_time: Duration::from_millis(1), ..NO_RETRY },
            TxnScope::Locking(_) => LOCKING,
            // A script without declared keys may find one.
            TxnScope::Slot(SlotTxn::OneKey) => {
                TxnLimits { restarts: 16, key_misses: 2, speculate_after: None, ..LOCKING }
            }
            TxnScope::Slot(SlotTxn::Command { .. } | SlotTxn::Exec) => SLOT,
            TxnScope::Slot(SlotTxn::Script { .. }) => {
                TxnLimits { restarts: 65, key_misses: 63, speculate_after: Some(1), ..SLOT }
            }
            // Neither runs a script on the reactor itself.
            TxnScope::Exclusive | TxnScope::Sequential(_) => NO_RETRY,
        }
    }

    /// Whether an attempt ends in [`Abort::Long`] instead of keeping other clients waiting.
    pub(super) fn limits_work(self) -> bool {
        matches!(self, TxnScope::Local | TxnScope::Exclusive | TxnScope::Locking(_) | TxnScope::Slot(SlotTxn::OneKey))
    }

    /// What follows an abort that cannot be retried, or has been retried too often.
    fn give_up(self, abort: &Abort) -> AfterAbort {
        use AfterAbort::{Fail, RetryExclusive, RetryLocking, Return};
        use TxnScope::{Exclusive, Local, Locking, Sequential, Slot};
        match (self, abort) {
            (_, Abort::Failure(failure)) => Fail(CommandError::from(failure)),
            // The next attempt has no work limit, so this happens only once.
            (Exclusive | Locking(_), Abort::Long) => AfterAbort::Retry,

            (Local | Locking(_), Abort::Killed) | (Exclusive, _) => Fail(KILLED),
            (Local, _) => RetryExclusive,

            (Slot(SlotTxn::OneKey), _) => RetryLocking,
            (Locking(_), Abort::TooLarge) => Fail(COMMAND_TOO_LARGE),
            (Locking(_), _) => Fail(TOO_MANY_RESTARTS),

            (Slot(SlotTxn::Command { .. }), Abort::Restart) => Fail(TOO_MANY_RESTARTS),
            (Slot(SlotTxn::Command { must_be_atomic: true }), _) => Fail(COMMAND_TOO_LARGE),
            (Slot(SlotTxn::Command { must_be_atomic: false }), _) => Return(TxnOutcome::NeedsSequential),

            (Slot(SlotTxn::Script { .. }), Abort::Restart) => Fail(TOO_MANY_RESTARTS),
            (Slot(SlotTxn::Script { .. }), Abort::MissingKeys(_)) => Fail(SCRIPT_UNDECLARED_KEYS),
            (Slot(SlotTxn::Script { .. }), Abort::TooLarge) => Fail(SCRIPT_TOO_LARGE),
            (Slot(SlotTxn::Script { .. }), Abort::CrossSlot) => Fail(SCRIPT_CROSS_SLOT),
            (Slot(SlotTxn::Script { .. }), Abort::NeedsExclusive | Abort::Killed | Abort::Long) => {
                Fail(SCRIPT_TOO_SLOW)
            }

            (Slot(SlotTxn::Exec), Abort::Restart) => Return(TxnOutcome::NotLeader(Vec::new())),
            (Slot(SlotTxn::Exec), _) => Return(TxnOutcome::NeedsSequential),

            // Never aborts: each command reports its own error.
            (Sequential(_), _) => Return(TxnOutcome::NeedsSequential),
        }
    }
}

/// How many attempts at one transaction have aborted for each reason that allows a retry.
#[derive(Default)]
pub(super) struct RetryCounts {
    restarts: usize,
    key_misses: usize,
}

impl RetryCounts {
    pub(super) fn is_first_attempt(&self) -> bool {
        self.restarts == 0 && self.key_misses == 0
    }

    pub(super) fn should_speculate(&self, limits: &TxnLimits) -> bool {
        limits.speculate_after.is_some_and(|misses| self.key_misses >= misses)
    }

    /// Counts `abort` and decides what follows it.
    pub(super) fn recover(&mut self, scope: TxnScope<'_>, abort: &Abort) -> AfterAbort {
        let (count, limit) = match abort {
            Abort::Restart => (&mut self.restarts, scope.limits().restarts),
            Abort::MissingKeys(_) => (&mut self.key_misses, scope.limits().key_misses),
            _ => return scope.give_up(abort),
        };
        *count += 1;
        if *count < limit { AfterAbort::Retry } else { scope.give_up(abort) }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_kv::replica::Failure;

    use super::{AfterAbort, RetryCounts};
    use crate::command::CommandError;
    use crate::server::txn::runner::{Abort, TxnOutcome, TxnScope};
    use crate::server::txn::slot::SlotTxn;

    const COMMAND: TxnScope<'_> = TxnScope::Slot(SlotTxn::Command { must_be_atomic: false });
    const ATOMIC_COMMAND: TxnScope<'_> = TxnScope::Slot(SlotTxn::Command { must_be_atomic: true });
    const SCRIPT: TxnScope<'_> = TxnScope::Slot(SlotTxn::Script { may_forward: true });
    const EXEC: TxnScope<'_> = TxnScope::Slot(SlotTxn::Exec);
    const MISS: Abort = Abort::MissingKeys(Vec::new());
    const SEQUENTIAL: AfterAbort = AfterAbort::Return(TxnOutcome::NeedsSequential);

    fn fail(text: &'static str) -> AfterAbort {
        AfterAbort::Fail(CommandError::text(text))
    }

    /// The number of attempts if all of them end in `abort`, and what follows the last one.
    fn exhaust(scope: TxnScope<'_>, abort: &Abort) -> (usize, AfterAbort) {
        let mut retries = RetryCounts::default();
        let mut attempts = (1..1000).map(|attempt| (attempt, retries.recover(scope, abort)));
        attempts.find(|(_, recovery)| *recovery != AfterAbort::Retry).expect("retries are bounded")
    }

    #[test]
    fn a_standalone_node_falls_back_to_the_exclusive_lock() {
        assert_eq!(exhaust(TxnScope::Local, &MISS), (8, AfterAbort::RetryExclusive));
        assert_eq!(exhaust(TxnScope::Local, &Abort::TooLarge), (1, AfterAbort::RetryExclusive));
        assert_eq!(exhaust(TxnScope::Local, &Abort::NeedsExclusive), (1, AfterAbort::RetryExclusive));
        for scope in [TxnScope::Local, TxnScope::Exclusive] {
            assert_eq!(exhaust(scope, &Abort::Killed), (1, fail("ERR Script killed by user with SCRIPT KILL...")));
        }
    }

    #[test]
    fn restarts_in_a_slot_are_bounded() {
        let text = "UNAVAILABLE too many retries, caused by leader changes or by fetching elements; the command was \
                    not executed";
        assert_eq!(exhaust(COMMAND, &Abort::Restart), (64, fail(text)));
        assert_eq!(exhaust(ATOMIC_COMMAND, &Abort::Restart), (64, fail(text)));
        assert_eq!(exhaust(SCRIPT, &Abort::Restart), (65, fail(text)));
        assert_eq!(exhaust(EXEC, &Abort::Restart), (64, AfterAbort::Return(TxnOutcome::NotLeader(Vec::new()))));
    }

    #[test]
    fn a_command_that_is_too_large_runs_sequentially_unless_it_must_be_atomic() {
        assert_eq!(exhaust(COMMAND, &Abort::TooLarge), (1, SEQUENTIAL));
        let text = "ERR the keys are too large to process atomically";
        assert_eq!(exhaust(ATOMIC_COMMAND, &Abort::TooLarge), (1, fail(text)));
    }

    #[test]
    fn a_script_in_a_cluster_without_locks_has_no_fallback() {
        let undeclared = "ERR in a cluster, a script must declare its keys in KEYS: too many undeclared keys; the \
                          script had no effect";
        let too_slow = "ERR until all nodes are upgraded, a script is limited to 100 ms and cannot operate on whole \
                        databases; the script had no effect";
        let too_large = "ERR the script's keys are too large to process atomically";
        let cross_slot = "CROSSSLOT Keys in request don't hash to the same slot: until all nodes are upgraded, all \
                          keys of a script must be in one slot";
        let not_a_replica = "UNAVAILABLE the replicas of the key are changing; try again";
        assert_eq!(exhaust(SCRIPT, &MISS), (63, fail(undeclared)));
        assert_eq!(exhaust(SCRIPT, &Abort::NeedsExclusive), (1, fail(too_slow)));
        assert_eq!(exhaust(SCRIPT, &Abort::TooLarge), (1, fail(too_large)));
        assert_eq!(exhaust(SCRIPT, &Abort::CrossSlot), (1, fail(cross_slot)));
        assert_eq!(exhaust(SCRIPT, &Abort::Failure(Failure::NotFirst)), (1, fail(not_a_replica)));
    }

    #[test]
    fn an_exec_that_cannot_be_atomic_runs_sequentially() {
        assert_eq!(exhaust(EXEC, &MISS), (64, SEQUENTIAL));
        for abort in [Abort::TooLarge, Abort::NeedsExclusive, Abort::CrossSlot, Abort::Killed] {
            assert_eq!(exhaust(EXEC, &abort), (1, SEQUENTIAL), "{abort:?}");
        }
    }

    #[test]
    fn a_transaction_that_outgrows_one_key_locks_on_the_replicas() {
        let one_key = TxnScope::Slot(SlotTxn::OneKey);
        assert_eq!(exhaust(one_key, &MISS), (2, AfterAbort::RetryLocking));
        for abort in [Abort::TooLarge, Abort::NeedsExclusive, Abort::CrossSlot] {
            assert_eq!(exhaust(one_key, &abort), (1, AfterAbort::RetryLocking), "{abort:?}");
        }
    }

    #[test]
    fn a_failure_is_never_retried() {
        let timeout = Abort::Failure(Failure::TimedOut("undecided".into()));
        for scope in
            [TxnScope::Local, TxnScope::Exclusive, COMMAND, ATOMIC_COMMAND, SCRIPT, EXEC, TxnScope::Locking(None)]
        {
            assert_eq!(exhaust(scope, &timeout), (1, fail("TIMEOUT undecided")));
        }
    }

    #[test]
    fn scripts_get_more_time_and_speculate_only_in_a_cluster() {
        for (scope, ms, is_per_attempt, speculates_after) in
            [(TxnScope::Local, 1, false, None), (SCRIPT, 100, true, Some(1)), (EXEC, 100, true, Some(2))]
        {
            let limits = scope.limits();
            assert_eq!(limits.script_time, Duration::from_millis(ms));
            assert_eq!(limits.script_time_is_per_attempt, is_per_attempt);
            let speculates =
                |misses: &usize| RetryCounts { restarts: 9, key_misses: *misses }.should_speculate(&limits);
            assert_eq!((0..100).find(speculates), speculates_after);
        }
    }
}
