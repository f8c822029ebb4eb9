//! The errors of replica and coordinator operations. Their display texts are sent to clients.

use std::sync::Arc;

use annulus_base::types::ScriptKind;
use annulus_model::causality::DraftError;
use annulus_storage as storage;

use crate::ledger;
use crate::wire::{ErrorClass, ErrorKind, ErrorReply};

const READ_TOO_LARGE: &str = "the command needs more than 64 MB of a collection or string; request less at a time";

/// Why an operation has to run again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// The value is, or would become, a large collection. The operation needs access to its chunks, not only to the key's cell.
    Large,
    /// Chunks have to be read from disk first.
    Fetch,
    /// A large collection has to be transferred between replicas first.
    Transfer,
    /// The operation would keep other clients waiting. Its command has to run on another thread.
    Long,
    /// The operation would make those of other clients wait for a lock or a replica. It has to run without them.
    Alone,
    /// The read would show that a hash field has expired, which the key's leader has to confirm first.
    Confirm,
}

/// The details of [`Failure::TimedOut`]. One that is converted from a text promises nothing about the operation's effect.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct Timeout {
    pub(crate) text: Arc<str>,
    /// Whether the operation is known to have had no effect, so that it may be repeated.
    pub(crate) has_no_effect: bool,
}

impl From<&str> for Timeout {
    fn from(text: &str) -> Self {
        Timeout { text: text.into(), has_no_effect: false }
    }
}

impl From<String> for Timeout {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

/// The reason why an operation had no effect.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Failure {
    /// The record already has the maximum number of siblings.
    #[error("key has {count} concurrent values; read them with VGET and resolve")]
    Siblings {
        /// The number of siblings.
        count: usize,
    },
    /// The write cannot be applied to the record.
    #[error("{0}")]
    Record(DraftError),
    /// The key and value exceed the size limit.
    #[error("key and value of {bytes} bytes exceed max-pair-bytes ({limit})")]
    PairTooLarge {
        /// Size of the key plus the value, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// A string or the value of a hash field exceeds its size limit.
    #[error("value of {bytes} bytes exceeds max-string-bytes ({limit})")]
    StringTooLarge {
        /// Its size, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// The key's value has a different type than the operation expects.
    #[error("Operation against a key holding the wrong kind of value")]
    WrongKind,
    /// The caller has to run the operation again. If it gives up, the client sees the text of [`Failure::ReadTooLarge`].
    #[error("{READ_TOO_LARGE}")]
    Retry(Retry),
    /// The operation has to read more of a collection or string than one command may.
    #[error("{READ_TOO_LARGE}")]
    ReadTooLarge,
    /// The record has changed since it was watched.
    #[error("the key has changed since it was watched")]
    Changed,
    /// Backpressure timed out: the engine had no room in memory.
    #[error("the disk cannot keep up: waited {waited_ms} ms for memtable space")]
    Busy {
        /// The time spent waiting.
        waited_ms: u64,
    },
    /// Another command held the exclusive lock for the whole wait.
    #[error("writes are blocked by a command or transaction on whole databases: waited {waited_ms} ms")]
    StoreLocked {
        /// The time spent waiting.
        waited_ms: u64,
    },
    /// A script has held the exclusive lock for longer than other commands wait.
    #[error("writes are blocked by a running script")]
    ScriptBusy(ScriptKind),
    /// A transaction has locked the key. Nothing was done.
    #[error("a transaction has held the key's lock for too long; the command was not executed")]
    Locked,
    /// After a topology change, another replica must run this update. Nothing was done.
    #[error("the replicas of the key are changing; try again")]
    NotFirst,
    /// The replica lists of the key's partition changed after the operation was planned. Nothing was done.
    #[error("the replicas of the key have changed; try again")]
    Moved,
    /// Another replica has become the partition's leader. Nothing was done.
    #[error("the key's leader has changed; try again")]
    Deposed,
    /// Too few replicas are reachable. Nothing was done.
    #[error("{0}")]
    Unavailable(Arc<str>),
    /// Too few replicas answered in time.
    #[error("{0}")]
    TimedOut(Timeout),
    /// The key list would have too many entries.
    #[error("more than {limit} keys")]
    TooManyKeys {
        /// The maximum number of keys.
        limit: usize,
    },
    /// The key list would exceed the reply size limit.
    #[error("more than {limit} bytes of keys")]
    TooManyKeyBytes {
        /// The limit, in bytes.
        limit: usize,
    },
    /// The transaction has had no room on its executor.
    #[error("the transaction reads and writes more data than fits into memory at once")]
    TxnTooLarge,
    /// The running transactions of this node stage too many writes together.
    #[error("{0}")]
    WriteBufferFull(Arc<str>),
    /// A complete error reply: that of the node to which the command was forwarded, or of a task that the command has started.
    #[error("{0}")]
    Remote(Arc<ErrorReply>),
    /// An update of the cluster-wide metadata has nothing to change. Unlike an empty change, this normally takes no epoch.
    #[error("nothing has changed")]
    Unchanged,
    /// The request cannot be served as given. The store itself is healthy.
    #[error("{0}")]
    Refused(Arc<str>),
    /// The engine or the ledger failed.
    #[error("{0}")]
    Storage(Arc<str>),
    /// Another snapshot is in progress; only one may run at a time.
    #[error("a snapshot is already in progress")]
    SnapshotInProgress,
    /// Too many nodes have lost their part of a backup's snapshot. Contains the reasons.
    #[error("the snapshot of this backup no longer exists ({0}); start the backup again")]
    BackupLost(Arc<str>),
    /// The node is shutting down.
    #[error("the node is shutting down")]
    Stopping,
}

impl Failure {
    /// The timeout of an operation that has had no effect. `text` must tell the client so.
    pub(crate) fn not_executed(text: impl Into<Arc<str>>) -> Failure {
        Failure::TimedOut(Timeout { text: text.into(), has_no_effect: true })
    }

    /// Whether replicas or locks have taken too long.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, Failure::TimedOut(_) | Failure::Locked)
    }

    /// Whether the command has to run on another thread.
    #[must_use]
    pub fn is_long(&self) -> bool {
        matches!(self, Failure::Retry(Retry::Long))
    }

    /// Whether the operation has had no effect, and has to run without those of other clients.
    #[must_use]
    pub fn has_to_run_alone(&self) -> bool {
        matches!(self, Failure::Retry(Retry::Alone))
    }

    /// Whether a transaction has had no room on its executor.
    pub(crate) fn is_txn_too_large(&self) -> bool {
        matches!(self, Failure::TxnTooLarge)
    }

    /// The class of its error reply.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        ErrorClass::no_effect(match self {
            Failure::WrongKind => ErrorKind::WrongType,
            Failure::Changed => ErrorKind::Changed,
            Failure::Siblings { .. }
            | Failure::Record(_)
            | Failure::PairTooLarge { .. }
            | Failure::StringTooLarge { .. }
            | Failure::Retry(_)
            | Failure::ReadTooLarge
            | Failure::TooManyKeys { .. }
            | Failure::TooManyKeyBytes { .. }
            | Failure::Refused(_)
            | Failure::Unchanged
            | Failure::SnapshotInProgress
            | Failure::BackupLost(_) => ErrorKind::Limit,
            Failure::TxnTooLarge | Failure::WriteBufferFull(_) => ErrorKind::TxnLimit,
            Failure::Busy { .. } | Failure::StoreLocked { .. } | Failure::ScriptBusy(_) => ErrorKind::Busy,
            Failure::NotFirst | Failure::Moved | Failure::Deposed => ErrorKind::LeaderChange,
            Failure::Unavailable(_) => ErrorKind::Unavailable,
            Failure::Locked | Failure::TimedOut(Timeout { has_no_effect: true, .. }) => ErrorKind::Timeout,
            Failure::TimedOut(_) => return ErrorClass::unknown_effect(ErrorKind::Timeout),
            Failure::Storage(_) | Failure::Stopping => return ErrorClass::unknown_effect(ErrorKind::Unavailable),
            Failure::Remote(error) => return error.class(),
        })
    }
}

/// Splits the text of a failure into its cause and the rest, which gives the consequence or advice. This is for wording another
/// error; decisions follow from [`Failure::class`].
#[must_use]
pub fn split_cause(text: &str) -> (&str, &str) {
    text.split_at(text.find(';').or_else(|| text.find(" and was not executed")).unwrap_or(text.len()))
}

impl From<ErrorReply> for Failure {
    fn from(error: ErrorReply) -> Self {
        Failure::Remote(Arc::new(error))
    }
}

impl From<storage::Error> for Failure {
    fn from(error: storage::Error) -> Self {
        if let Some(loss) = storage::ViewLoss::of(&error) {
            return Failure::BackupLost(loss.to_string().into());
        }
        let message = error.to_string().into();
        if matches!(error, storage::Error::TooMuch { .. }) {
            Failure::WriteBufferFull(message)
        } else {
            Failure::Storage(message)
        }
    }
}

impl From<DraftError> for Failure {
    fn from(error: DraftError) -> Self {
        match error {
            DraftError::Siblings { count } => Failure::Siblings { count },
            error => Failure::Record(error),
        }
    }
}

impl From<ledger::Error> for Failure {
    fn from(error: ledger::Error) -> Self {
        Failure::Storage(error.to_string().into())
    }
}
