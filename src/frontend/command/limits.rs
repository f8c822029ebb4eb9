//! The errors of size limits that several commands share.

use annulus_kv::coordinator::NoMemory;
use annulus_kv::replica::{Answer, Failure};
use annulus_kv::wire::ErrorKind;

use crate::command::error::CommandError;

/// The most that a command may add to a reply by repeating something, and that a transaction may publish.
pub(super) const MAX_REPLY_BYTES: usize = 64 << 20;

pub(super) const REPLY_TOO_LARGE: CommandError =
    CommandError::new(ErrorKind::Limit, "ERR the reply of this command exceeds 64 MB; ask for less at a time");
pub(super) const MESSAGES_TOO_LARGE: CommandError =
    CommandError::new(ErrorKind::TxnLimit, "ERR the messages of this transaction exceed 64 MB");
pub(super) const TOO_MANY_RANDOM: Answer =
    Answer::limit("ERR the requested random elements exceed 64 MB; use a smaller count");
pub(super) const LOOKUPS_TOO_LARGE: Answer =
    Answer::limit("ERR the BY and GET lookups exceed the limit of 64 MB per command; use LIMIT");
pub(super) const SOURCES_TOO_LARGE: Answer =
    Answer::limit("ERR the source keys exceed the limit of 64 MB per command; combine fewer at a time");
pub(crate) const REPLY_FULL: CommandError =
    CommandError::new(ErrorKind::TxnLimit, "ERR the reply of this transaction exceeds 64 MB; this command was not run");
pub(crate) const SCRIPT_CACHE_FULL: CommandError =
    CommandError::new(ErrorKind::Limit, "ERR the script cache is full; see SCRIPT FLUSH");

impl From<NoMemory> for CommandError {
    fn from(error: NoMemory) -> CommandError {
        CommandError::from(&Failure::from(error))
    }
}
