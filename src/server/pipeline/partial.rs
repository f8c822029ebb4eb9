//! Errors of commands that write key by key, such as MSET and DEL at a weak level or under `ordering slot`.
//!
//! Invariant: `UNAVAILABLE`, `BUSY` and "not executed" mean that the command has changed no key. It is refused before its
//! first write if a key is known to be unavailable. If one fails later, the error is a `TIMEOUT`.

use std::ops::Range;

use annulus_kv::coordinator::Batch;
use annulus_kv::replica::{Failure, Outcome};

use crate::command::CommandError;

/// The reply to a command whose first failure among `operations` is `failure`. `has_written` is whether an earlier part
/// of the command has written.
#[cold]
pub(super) fn command_error(
    batch: &Batch,
    operations: Range<usize>,
    failure: &Failure,
    has_written: bool,
) -> CommandError {
    let may_have_written = |index: usize| match batch.failure(index, index + 1) {
        Some(failure) => refusal_cause(failure).is_none(),
        None => !matches!(batch.outcome(index), Outcome::Pending),
    };
    let mut writes = operations.filter(|index| batch.cell(*index).is_some_and(|operation| operation.action.is_write()));
    match refusal_cause(failure) {
        Some(cause) if has_written || writes.any(may_have_written) => {
            CommandError::line(format!("TIMEOUT {cause}; the command may still take effect on some of its keys"))
        }
        _ => CommandError::from(failure),
    }
}

/// If the error for `failure` tells the client that nothing was written, returns its text without that claim.
fn refusal_cause(failure: &Failure) -> Option<String> {
    // A forwarded write returns only its error line.
    let error = CommandError::from(failure);
    let line = String::from_utf8_lossy(&error.0);
    let (code, text) = line.split_once(' ')?;
    let cause = text.split(';').next()?.trim_end_matches(" and was not executed");
    (matches!(code, "UNAVAILABLE" | "BUSY") || text.contains("not executed")).then(|| cause.to_owned())
}
