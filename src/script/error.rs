//! Why a script or a library is refused.

/// The error line for the client, by cause.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceError {
    /// Redis would refuse it too.
    Invalid(String),
    /// It exceeds a limit that Redis does not have.
    Limit(String),
}

impl SourceError {
    /// The line for the client.
    #[must_use]
    pub fn line(&self) -> &str {
        match self {
            SourceError::Invalid(line) | SourceError::Limit(line) => line,
        }
    }

    pub(super) fn new(line: String, is_limit: bool) -> SourceError {
        if is_limit { SourceError::Limit(line) } else { SourceError::Invalid(line) }
    }
}

impl From<String> for SourceError {
    fn from(line: String) -> SourceError {
        SourceError::Invalid(line)
    }
}

impl From<&str> for SourceError {
    fn from(line: &str) -> SourceError {
        SourceError::Invalid(line.into())
    }
}
