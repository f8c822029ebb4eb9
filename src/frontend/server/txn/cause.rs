//! Why a transaction has failed without effect. That decides how a run of a pipeline is split, and whether a lone
//! command runs without a transaction instead.

use annulus_kv::replica::Failure;
use annulus_kv::wire::{CommandVerdict, ErrorKind};

use crate::server::txn::runner::Abort;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum FailureCause {
    /// The transaction as a whole exceeds a size limit.
    TooLarge,
    /// See [`Abort::CheaperApart`].
    CheaperApart,
    /// One of its commands was refused, for example by a limit of its own.
    Refused,
    /// A script or a disk holds up its executor.
    Busy,
    /// Its replicas or its log have failed, or did not answer in time.
    Unavailable,
}

/// What a transaction's caller does if it fails without effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum OnFailure {
    /// Passes the errors to the client.
    Reply,
    /// Tries its commands again in smaller groups.
    Split,
    /// Runs its only command key by key if it is too large, and otherwise replies.
    RunInParts,
    /// Runs its only command without a transaction, unless replicas are missing. It was one only to survive a node's failure,
    /// so the limits of transactions must not refuse it.
    RunWithoutTxn,
}

impl OnFailure {
    /// Whether the client sees the errors. Only then are they counted.
    pub(in crate::server) fn replies(self, cause: FailureCause) -> bool {
        match self {
            OnFailure::Reply => true,
            OnFailure::Split => false,
            OnFailure::RunInParts => cause != FailureCause::TooLarge,
            OnFailure::RunWithoutTxn => cause == FailureCause::Unavailable,
        }
    }
}

impl FailureCause {
    pub(super) fn of_abort(abort: &Abort) -> FailureCause {
        match abort {
            Abort::TooLarge => FailureCause::TooLarge,
            Abort::CheaperApart => FailureCause::CheaperApart,
            Abort::Refused(error) if error.kind() == ErrorKind::TxnLimit => FailureCause::TooLarge,
            Abort::Refused(_) | Abort::Killed => FailureCause::Refused,
            Abort::Failure(failure) | Abort::Unknown(failure) => FailureCause::of_failure(failure),
            Abort::MissingKeys(_) | Abort::Restart | Abort::NeedsExclusive | Abort::Long => FailureCause::Unavailable,
        }
    }

    pub(in crate::server) fn of_failure(failure: &Failure) -> FailureCause {
        match failure.class().kind {
            ErrorKind::TxnLimit => FailureCause::TooLarge,
            ErrorKind::Redis
            | ErrorKind::WrongType
            | ErrorKind::NoGroup
            | ErrorKind::WrongArity
            | ErrorKind::Limit
            | ErrorKind::Changed => FailureCause::Refused,
            ErrorKind::Busy => FailureCause::Busy,
            ErrorKind::Unavailable | ErrorKind::LeaderChange | ErrorKind::Timeout => FailureCause::Unavailable,
        }
    }

    /// How an executor reports it to the origin of a numbered attempt.
    pub(super) fn verdict(self) -> CommandVerdict {
        match self {
            FailureCause::TooLarge => CommandVerdict::TooLarge,
            FailureCause::CheaperApart => CommandVerdict::Sequential,
            FailureCause::Refused => CommandVerdict::Refused,
            FailureCause::Busy => CommandVerdict::Busy,
            FailureCause::Unavailable => CommandVerdict::Failed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Abort, Failure, FailureCause};
    use crate::command::CommandError;

    #[test]
    fn only_size_limits_count_as_too_large() {
        for (failure, expected) in [
            (Failure::from(annulus_storage::Error::TooMuch { limit: 1 }), FailureCause::TooLarge),
            (Failure::TxnTooLarge, FailureCause::TooLarge),
            (Failure::Refused("cannot start a thread".into()), FailureCause::Refused),
        ] {
            for abort in [Abort::Refused(CommandError::from(&failure)), Abort::Failure(failure)] {
                assert_eq!(FailureCause::of_abort(&abort), expected, "{abort:?}");
            }
        }
    }
}
