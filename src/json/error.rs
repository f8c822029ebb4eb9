//! Why a document or a path is refused.

use crate::parse::MAX_DEPTH;

/// An error of parsing, searching or editing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The text is not JSON, or is nested too deep.
    #[error("{0}")]
    Syntax(String),
    /// The path is malformed.
    #[error("JSON Path error: expected {expected} at position {position}")]
    PathSyntax {
        /// What could have followed.
        expected: &'static str,
        /// The offset in the path, from 1.
        position: usize,
    },
    /// A path that may match several values cannot say where to add one.
    #[error("wrong static path")]
    NotStatic,
    /// A path cannot add an element to an array.
    #[error("array index out of range")]
    NoElement,
    /// The result of a calculation is infinite or undefined.
    #[error("result is not a number")]
    NotFinite,
    /// The result of a calculation with integers does not fit 64 bits.
    #[error("numeric overflow")]
    Overflow,
    /// The path exceeds the limit that is described.
    #[error("the path {0}")]
    PathLimit(&'static str),
    /// The budget is spent.
    #[error("the path visits too many values for a document of this size; use fewer or simpler paths")]
    TooManySteps,
    /// The edited document would be nested too deep.
    #[error("the document would be nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    /// The result would have more than this many bytes.
    #[error("the result exceeds {0} bytes")]
    TooLarge(usize),
}

impl Error {
    /// Whether a limit is the cause, rather than the request's meaning.
    #[must_use]
    pub fn is_limit(&self) -> bool {
        matches!(self, Error::PathLimit(_) | Error::TooManySteps | Error::TooDeep | Error::TooLarge(_))
    }
}
