//! Errors of the backup tools, and their exit codes.

use std::process::ExitCode;

pub(super) type Result<T, E = BackupError> = std::result::Result<T, E>;

/// An error that stops a backup tool.
#[derive(Debug, thiserror::Error)]
pub(super) enum BackupError {
    /// The user must change the command.
    #[error("{0}")]
    Refused(String),
    /// An object of a backup is missing, or is not as it was written.
    #[error("{object} {what}")]
    Damaged { object: String, what: String },
    /// A node, the location or this machine failed.
    #[error("{0}")]
    Failed(String),
    #[error("interrupted")]
    Interrupted,
}

impl BackupError {
    pub(super) fn exit_code(&self) -> ExitCode {
        if matches!(self, BackupError::Refused(_)) { ExitCode::from(2) } else { ExitCode::FAILURE }
    }
}

impl From<std::io::Error> for BackupError {
    fn from(error: std::io::Error) -> BackupError {
        error.downcast().unwrap_or_else(|error| BackupError::Failed(error.to_string()))
    }
}
