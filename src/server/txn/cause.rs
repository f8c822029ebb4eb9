//! Why a transaction has failed without effect. That decides how a run of a pipeline is split.

use annulus_kv::replica::Failure;
use annulus_kv::wire::CommandVerdict;

use crate::command::REPLY_FULL;
use crate::server::txn::runner::Abort;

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
            Abort::Refused(error) if &*error.0 == REPLY_FULL.as_bytes() => FailureCause::TooLarge,
            Abort::Refused(_) | Abort::Killed => FailureCause::Refused,
            Abort::Failure(failure) | Abort::Unknown(failure) => FailureCause::of_failure(failure),
            Abort::MissingKeys(_) | Abort::Restart | Abort::NeedsExclusive | Abort::Long => FailureCause::Unavailable,
        }
    }

    pub(in crate::server) fn of_failure(failure: &Failure) -> FailureCause {
        match failure {
            _ if failure.is_txn_too_large() => FailureCause::TooLarge,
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
