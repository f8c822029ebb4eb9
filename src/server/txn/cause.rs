//! Why a transaction has failed without effect. That decides how a run of a pipeline is split, and whether a multi-key
//! command runs in parts.

use annulus_kv::replica::Failure;
use annulus_kv::wire::CommandVerdict;

use crate::command::{CommandError, REPLY_FULL};
use crate::server::txn::runner::Abort;

/// How the error for the engine's limit on staged writes begins.
const WRITE_BUFFER_FULL: &str = "ERR running transactions exceed the write buffer limit";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum FailureCause {
    /// The transaction as a whole exceeds a size limit.
    TooLarge,
    /// One of its commands was refused, for example by a limit of its own.
    Refused,
    /// A script or a disk holds up its executor.
    Busy,
    /// Its replicas or its log have failed, or did not answer in time.
    Unavailable,
}

impl FailureCause {
    pub(super) fn of_abort(abort: &Abort) -> FailureCause {
        match abort {
            Abort::TooLarge => FailureCause::TooLarge,
            Abort::Refused(error) if is_txn_limit(error) => FailureCause::TooLarge,
            Abort::Refused(_) | Abort::Killed => FailureCause::Refused,
            Abort::Failure(failure) | Abort::Unknown(failure) => FailureCause::of_failure(failure),
            Abort::MissingKeys(_) | Abort::Restart | Abort::NeedsExclusive | Abort::Long => FailureCause::Unavailable,
        }
    }

    pub(in crate::server) fn of_failure(failure: &Failure) -> FailureCause {
        match failure {
            _ if failure.is_txn_too_large() => FailureCause::TooLarge,
            Failure::Refused(_) if is_txn_limit(&CommandError::from(failure)) => FailureCause::TooLarge,
            Failure::Refused(_)
            | Failure::Record(_)
            | Failure::PairTooLarge { .. }
            | Failure::ReadTooLarge
            | Failure::Retry(_)
            | Failure::TooManyKeys { .. }
            | Failure::TooManyKeyBytes { .. } => FailureCause::Refused,
            Failure::Busy { .. } | Failure::StoreLocked { .. } | Failure::ScriptBusy(_) => FailureCause::Busy,
            _ => FailureCause::Unavailable,
        }
    }

    /// How an executor reports it to the origin of a numbered attempt.
    pub(super) fn verdict(self) -> CommandVerdict {
        match self {
            FailureCause::TooLarge => CommandVerdict::TooLarge,
            FailureCause::Refused => CommandVerdict::Refused,
            FailureCause::Busy => CommandVerdict::Busy,
            FailureCause::Unavailable => CommandVerdict::Failed,
        }
    }
}

fn is_txn_limit(error: &CommandError) -> bool {
    [REPLY_FULL, WRITE_BUFFER_FULL].iter().any(|prefix| error.0.starts_with(prefix.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::{Abort, CommandError, Failure, FailureCause};

    #[test]
    fn only_size_limits_count_as_too_large() {
        for (failure, expected) in [
            (Failure::from(annulus_storage::Error::TooMuch { limit: 1 }), FailureCause::TooLarge),
            (Failure::Refused("cannot start a thread".into()), FailureCause::Refused),
        ] {
            for abort in [Abort::Refused(CommandError::from(&failure)), Abort::Failure(failure)] {
                assert_eq!(FailureCause::of_abort(&abort), expected, "{abort:?}");
            }
        }
    }
}
