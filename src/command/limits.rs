//! The errors with which commands refuse what Redis would do. Applications do not expect them between the steps of a
//! transaction or script, so each aborts the whole of it. So does a failed operation.

use annulus_kv::replica::Answer;

pub(super) const TOO_MANY_RANDOM: &str = "ERR the requested random elements exceed 64 MB; use a smaller count";
pub(super) const LOOKUPS_TOO_LARGE: &str =
    "ERR the BY and GET lookups exceed the limit of 64 MB per command; use LIMIT";
pub(super) const SOURCES_TOO_LARGE: &str =
    "ERR the source keys exceed the limit of 64 MB per command; combine fewer at a time";
pub(crate) const REPLY_FULL: &str = "ERR the reply of this transaction exceeds 64 MB; this command was not run";

/// How each of the errors begins.
const PREFIXES: [&str; 11] = [
    TOO_MANY_RANDOM,
    LOOKUPS_TOO_LARGE,
    SOURCES_TOO_LARGE,
    REPLY_FULL,
    "ERR key and value of ",
    "ERR value of ",
    "ERR the payload contains ",
    "ERR all function libraries would take ",
    "ERR function libraries, users and cluster-wide settings would take ",
    "ERR SWAPDB is not supported",
    "UNAVAILABLE ",
];

/// Whether an error line that a command has written is one of them.
pub(crate) fn is_limit_error(line: &[u8]) -> bool {
    PREFIXES.iter().any(|prefix| line.starts_with(prefix.as_bytes()))
        || matches!(Answer::UNREADABLE, Answer::Error(text) if line == text.as_bytes())
}
