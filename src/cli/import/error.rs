//! Errors that prevent a dump file from being imported, or end a live import.

use std::io;
use std::process::ExitCode;

use crate::import::fence::is_fenced;

/// An error that prevents a dump file from being imported.
#[derive(Debug, thiserror::Error)]
pub(super) enum RdbError {
    #[error("is not an RDB file (no REDIS or VALKEY header); create one with SAVE or `redis-cli --rdb FILE`")]
    NotRdb,
    #[error(
        "is compressed as a whole, as by Valkey's `rdbcompression lz4`; save it again after `CONFIG SET rdbcompression \
         yes`"
    )]
    Compressed,
    #[error("is truncated: it ends after {bytes} bytes, before its last key; copy it again")]
    Truncated { bytes: u64 },
    #[error("is damaged: {what}, at byte {at}")]
    Damaged { at: u64, what: &'static str },
    #[error("is damaged: checksum mismatch")]
    Checksum,
    #[error(
        "has commands after the end marker, so it is an append-only file; create an RDB file with SAVE or `redis-cli \
         --rdb FILE`"
    )]
    AppendOnly,
    #[error("has {bytes} bytes of unknown data after the end marker; if it is several dumps, import each by itself")]
    TrailingData { bytes: u64 },
    #[error(
        "contains data of module {module} in key `{key}`, which only that module can read; delete such keys before \
         creating the dump"
    )]
    Module { module: String, key: String },
    #[error(
        "contains key `{key}` of unknown type {code} at byte {at}, so the rest cannot be parsed; either the file is \
         damaged, or a newer server wrote it. Delete that key before creating the dump, or use `annulus import --from \
         URL --scan`, which skips it"
    )]
    UnknownType { key: String, code: u8, at: u64 },
    #[error(
        "contains the unknown opcode {code} at byte {at}, so the rest cannot be parsed; either the file is damaged, or \
         a newer server wrote it. `annulus import --from URL --scan` needs no dump"
    )]
    UnknownOpcode { code: u8, at: u64 },
    #[error("cannot be read: {0}")]
    File(io::Error),
    #[error("cannot be copied to a temporary file: {0}; choose another directory with TMPDIR")]
    Spool(io::Error),
}

impl From<io::Error> for RdbError {
    fn from(error: io::Error) -> Self {
        RdbError::File(error)
    }
}

/// The exit code of an import that has to be run again, and of a comparison that could not decide.
pub(super) const EXIT_UNFINISHED: u8 = 3;

/// The reason why a live import or a comparison ends early.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum LiveError {
    #[error("{0}")]
    Failed(String),
    /// The user has to change something before the import can start.
    #[error("{0}")]
    Refused(String),
    /// The source cannot be followed, for this reason, but it may still be copied.
    #[error("{0}")]
    NoReplication(String),
    /// The data on the node cannot be brought up to date, for this reason.
    #[error(
        "{0}, so the import needs a new snapshot. Pass --allow-flush to let it delete all keys and functions in Annulus \
         and start over"
    )]
    NeedsSnapshot(String),
    /// A signal has stopped the import before it could finish, for this reason.
    #[error("the import is not finished, because {0}. Do not switch clients yet; run the command again to resume")]
    Stopped(&'static str),
    #[error(
        "the import was stopped while it loaded the snapshot, which cannot be resumed. Do not switch clients; run the \
         command again with --allow-flush to start over"
    )]
    StoppedLoading,
    #[error(
        "the import is not finished, because {0} is a replica and may lack writes of its primary. Do not switch clients \
         yet; run the command again with the primary in --from to resume"
    )]
    SourceIsReplica(String),
}

impl LiveError {
    pub(super) fn exit_code(&self) -> ExitCode {
        match self {
            LiveError::Failed(_) | LiveError::NoReplication(_) => ExitCode::FAILURE,
            LiveError::Refused(_) | LiveError::NeedsSnapshot(_) => ExitCode::from(2),
            LiveError::Stopped(_) | LiveError::StoppedLoading | LiveError::SourceIsReplica(_) => {
                ExitCode::from(EXIT_UNFINISHED)
            }
        }
    }

    pub(super) fn slots_moved() -> LiveError {
        LiveError::NeedsSnapshot("the source cluster has moved keys between its primaries, or is about to".to_owned())
    }
}

/// Errors of the source are described where they occur, so this is one of the node.
impl From<io::Error> for LiveError {
    fn from(error: io::Error) -> Self {
        if is_fenced(&error) {
            let why = "another `annulus import` has taken over or finished, or Annulus was flushed";
            return LiveError::Failed(why.to_owned());
        }
        LiveError::Failed(format!("Annulus: {error}"))
    }
}
