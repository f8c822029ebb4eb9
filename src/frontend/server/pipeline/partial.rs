//! Errors of commands that write key by key, such as MSET and DEL at a weak level or under `ordering slot`.
//!
//! Invariant: `UNAVAILABLE`, `BUSY` and "not executed" mean that the command has changed no key. It is refused before its
//! first write if a key is known to be unavailable. If one fails later, the error is a `TIMEOUT`.

use std::ops::Range;

use annulus_kv::coordinator::Batch;
use annulus_kv::replica::{Failure, Outcome, split_cause};
use annulus_kv::wire::{ErrorClass, ErrorEffect, ErrorKind};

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
        Some(failure) => failure.class().effect == ErrorEffect::Unknown,
        None => !matches!(batch.outcome(index), Outcome::Pending),
    };
    let mut writes = operations.filter(|index| batch.cell(*index).is_some_and(|operation| operation.action.is_write()));
    let error = CommandError::from(failure);
    if error.class().effect == ErrorEffect::Unknown || !(has_written || writes.any(may_have_written)) {
        return error;
    }
    if !error.kind().is_unavailable() {
        return CommandError::with_class(ErrorClass::unknown_effect(error.kind()), error.as_bytes());
    }
    let line = String::from_utf8_lossy(error.as_bytes());
    let (cause, _) = split_cause(line.split_once(' ').map_or("", |(_code, text)| text));
    let line = format!("TIMEOUT {cause}; the command may still take effect on some of its keys");
    CommandError::with_class(ErrorClass::unknown_effect(ErrorKind::Timeout), line)
}
