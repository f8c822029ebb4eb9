//! The retry policy of transactions: counts a transaction's aborted attempts and decides whether to retry, fall back or fail.
//! It also limits the size of the replies.
//!
//! Two tables hold what differs between scopes: [`TxnScope::limits`] and [`TxnScope::give_up`].

use std::time::Duration;

use annulus_kv::wire::{ErrorClass, ErrorKind};

use crate::command::CommandError;
use crate::server::txn::runner::{Abort, TxnScope};

/// Once the replies of a transaction that holds locks exceed this, any further command aborts it.
pub(in crate::server) const MAX_TXN_REPLY_BYTES: usize = 64 << 20;

const KILLED: CommandError = CommandError::text("ERR Script killed by user with SCRIPT KILL...");
const TOO_MANY_RESTARTS: CommandError = CommandError::new(
    ErrorKind::Unavailable,
    "UNAVAILABLE too many retries, caused by leader changes or by fetching elements; the command was not executed",
);
pub(super) const COMMAND_TOO_LARGE: CommandError =
    CommandError::new(ErrorKind::TxnLimit, "ERR the keys are too large to process atomically");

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
    /// Replies to every command with this error.
    Fail(CommandError),
}

impl TxnScope {
    pub(super) fn limits(self) -> TxnLimits {
        match self {
            TxnScope::Local => TxnLimits { key_misses: 8, script_time: Duration::from_millis(1), ..NO_RETRY },
            TxnScope::Locking(_) => LOCKING,
            TxnScope::Keyless => TxnLimits { restarts: 16, speculate_after: None, ..LOCKING },
            // It runs no script on the reactor itself.
            TxnScope::Exclusive => NO_RETRY,
        }
    }

    /// What follows an abort that cannot be retried, or has been retried too often.
    fn give_up(self, abort: &Abort) -> AfterAbort {
        use AfterAbort::{Fail, RetryExclusive, RetryLocking};
        use TxnScope::{Exclusive, Keyless, Local, Locking};
        match (self, abort) {
            (_, Abort::Failure(failure)) => Fail(CommandError::from(failure)),
            (_, Abort::Unknown(failure)) => {
                let error = CommandError::from(failure);
                Fail(CommandError::with_class(ErrorClass::unknown_effect(error.kind()), error.as_bytes()))
            }
            (_, Abort::Refused(error)) => Fail(error.clone()),
            // The next attempt has no work limit, so this happens only once.
            (Exclusive | Locking(_), Abort::Long) => AfterAbort::Retry,

            (Local | Locking(_), Abort::Killed) | (Exclusive, _) => Fail(KILLED),
            (Local, _) => RetryExclusive,

            (Keyless, _) => RetryLocking,
            (Locking(_), Abort::TooLarge | Abort::CheaperApart) => Fail(COMMAND_TOO_LARGE),
            (Locking(_), _) => Fail(TOO_MANY_RESTARTS),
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
    pub(super) fn recover(&mut self, scope: TxnScope, abort: &Abort) -> AfterAbort {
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

    use super::{AfterAbort, ErrorClass, ErrorKind, RetryCounts};
    use crate::command::CommandError;
    use crate::server::txn::runner::{Abort, TxnScope};

    const LOCKING: TxnScope = TxnScope::Locking(None);
    const MISS: Abort = Abort::MissingKeys(Vec::new());

    fn fail(kind: ErrorKind, text: &'static str) -> AfterAbort {
        AfterAbort::Fail(CommandError::new(kind, text))
    }

    /// The number of attempts if all of them end in `abort`, and what follows the last one.
    fn exhaust(scope: TxnScope, abort: &Abort) -> (usize, AfterAbort) {
        let mut retries = RetryCounts::default();
        let mut attempts = (1..10_000).map(|attempt| (attempt, retries.recover(scope, abort)));
        attempts.find(|(_, recovery)| *recovery != AfterAbort::Retry).expect("retries are bounded")
    }

    #[test]
    fn a_standalone_node_falls_back_to_the_exclusive_lock() {
        assert_eq!(exhaust(TxnScope::Local, &MISS), (8, AfterAbort::RetryExclusive));
        assert_eq!(exhaust(TxnScope::Local, &Abort::TooLarge), (1, AfterAbort::RetryExclusive));
        assert_eq!(exhaust(TxnScope::Local, &Abort::NeedsExclusive), (1, AfterAbort::RetryExclusive));
        for scope in [TxnScope::Local, TxnScope::Exclusive] {
            assert_eq!(
                exhaust(scope, &Abort::Killed),
                (1, fail(ErrorKind::Redis, "ERR Script killed by user with SCRIPT KILL..."))
            );
        }
    }

    #[test]
    fn restarts_in_a_cluster_are_bounded() {
        let text = "UNAVAILABLE too many retries, caused by leader changes or by fetching elements; the command was \
                    not executed";
        assert_eq!(exhaust(TxnScope::Keyless, &Abort::Restart), (16, AfterAbort::RetryLocking));
        assert_eq!(exhaust(LOCKING, &Abort::Restart), (4096, fail(ErrorKind::Unavailable, text)));
    }

    #[test]
    fn keys_that_are_too_large_to_lock_are_not_retried() {
        assert_eq!(
            exhaust(LOCKING, &Abort::TooLarge),
            (1, fail(ErrorKind::TxnLimit, "ERR the keys are too large to process atomically"))
        );
    }

    #[test]
    fn a_script_that_needs_keys_after_all_locks_them_on_the_replicas() {
        for abort in [MISS, Abort::NeedsExclusive] {
            assert_eq!(exhaust(TxnScope::Keyless, &abort), (1, AfterAbort::RetryLocking), "{abort:?}");
        }
    }

    #[test]
    fn a_failure_is_never_retried() {
        let timeout = Abort::Unknown(Failure::TimedOut("undecided".into()));
        let error = CommandError::with_class(ErrorClass::unknown_effect(ErrorKind::Timeout), "TIMEOUT undecided");
        for scope in [TxnScope::Local, TxnScope::Exclusive, TxnScope::Keyless, LOCKING] {
            assert_eq!(exhaust(scope, &timeout), (1, AfterAbort::Fail(error.clone())));
        }
    }

    #[test]
    fn scripts_get_more_time_and_speculate_only_in_a_cluster() {
        for (scope, ms, is_per_attempt, speculates_after) in
            [(TxnScope::Local, 1, false, None), (TxnScope::Keyless, 20, true, None), (LOCKING, 20, true, Some(0))]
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
