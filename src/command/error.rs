//! Redis error replies. This is the only place where failures of lower layers become error texts for clients.

use std::borrow::Cow;

use annulus_base::types::{Args, ScriptKind, ValueKind};
use annulus_kv::replica::Failure;
use annulus_model::collection::Unreadable;
use annulus_model::quorum::{NodeNames, QuorumUnavailable};

/// An error reply: the line with its code, without the leading dash. It is bytes, because it may quote any argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CommandError(pub Cow<'static, [u8]>);

/// The result of planning a command.
pub(crate) type Result<T> = std::result::Result<T, CommandError>;

impl CommandError {
    /// `ERR syntax error`.
    pub(crate) const SYNTAX: CommandError = CommandError::text("ERR syntax error");
    /// `ERR value is not an integer or out of range`.
    pub(crate) const NOT_INTEGER: CommandError = CommandError::text("ERR value is not an integer or out of range");
    /// `ERR value is not a valid float`.
    pub(crate) const NOT_FLOAT: CommandError = CommandError::text("ERR value is not a valid float");

    /// Creates an error from a static line.
    #[must_use]
    pub(crate) const fn text(line: &'static str) -> CommandError {
        CommandError(Cow::Borrowed(line.as_bytes()))
    }

    /// Creates an error from a formatted line.
    #[must_use]
    pub(crate) fn line(line: String) -> CommandError {
        CommandError(Cow::Owned(line.into_bytes()))
    }

    /// Creates an error that quotes an argument between two texts. As in Redis, the argument ends at a zero byte, and
    /// trailing line breaks are removed.
    #[must_use]
    pub(crate) fn quoting(before: &str, argument: &[u8], after: &str) -> CommandError {
        let mut line = [before.as_bytes(), c_string(argument), after.as_bytes()].concat();
        let end = line.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |last| last + 1);
        line.truncate(end);
        CommandError(Cow::Owned(line))
    }

    /// Redis's error for an unknown command, quoting the start of its arguments.
    #[must_use]
    pub(crate) fn unknown_command(args: Args<'_>) -> CommandError {
        let mut shown = Vec::new();
        for arg in args.iter().skip(1) {
            if shown.len() >= QUOTED_BYTES {
                break;
            }
            let arg = prefix(arg, QUOTED_BYTES - shown.len());
            shown.extend_from_slice(&[b"'", arg, b"' "].concat());
        }
        let name = prefix(args.get(0), QUOTED_BYTES);
        let parts = [b"ERR unknown command '", name, b"', with args beginning with: ", &shown];
        CommandError(Cow::Owned(parts.concat()))
    }

    /// Redis's error for an unknown subcommand.
    #[must_use]
    pub(crate) fn unknown_subcommand(container: &str, name: &[u8]) -> CommandError {
        let container = container.to_ascii_uppercase();
        let name = prefix(name, QUOTED_BYTES);
        let parts = [b"ERR unknown subcommand '", name, b"'. Try ", container.as_bytes(), b" HELP."];
        CommandError(Cow::Owned(parts.concat()))
    }

    /// Redis's error for a wrong number of arguments.
    #[must_use]
    pub(crate) fn wrong_arity(container: Option<&str>, name: &str) -> CommandError {
        let full = container.map_or_else(|| name.to_owned(), |container| format!("{container}|{name}"));
        CommandError::line(format!("ERR wrong number of arguments for '{full}' command"))
    }

    /// Whether this is a [`CommandError::wrong_arity`].
    #[must_use]
    pub(crate) fn is_wrong_arity(&self) -> bool {
        self.0.starts_with(b"ERR wrong number")
    }

    /// Redis's error for an EXEC that is refused with this error, which discards its transaction.
    #[must_use]
    pub(crate) fn as_exec_abort(&self) -> CommandError {
        let why = self.0.strip_prefix(b"ERR ").unwrap_or(&self.0);
        CommandError(Cow::Owned([b"EXECABORT Transaction discarded because of: ", why].concat()))
    }

    /// The error for a command that needs more replicas than are reachable.
    #[must_use]
    pub(crate) fn unavailable(shortfall: &QuorumUnavailable, names: &dyn NodeNames) -> CommandError {
        CommandError::line(format!("UNAVAILABLE {}", shortfall.describe(names)))
    }

    /// Redis's error for a command on a key of another type.
    pub(crate) const WRONG_TYPE: CommandError =
        CommandError::text("WRONGTYPE Operation against a key holding the wrong kind of value");

    /// Returns this error of a string command, unless the key's `kind` is not a string: WRONGTYPE takes precedence.
    #[must_use]
    pub(crate) fn or_wrong_type(self, kind: ValueKind) -> CommandError {
        if kind == ValueKind::String { self } else { CommandError::WRONG_TYPE }
    }

    /// Redis's error for an expiry that is not positive or is too far ahead.
    #[must_use]
    pub(crate) fn invalid_expire(command: &str) -> CommandError {
        CommandError::line(format!("ERR invalid expire time in '{command}' command"))
    }
}

/// Maximum bytes quoted in the unknown command error, for the name and for all arguments together.
const QUOTED_BYTES: usize = 128;

/// Returns an argument as Redis reads it into a C string: the bytes before the first zero byte.
pub(super) fn c_string(argument: &[u8]) -> &[u8] {
    argument.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Returns at most `bytes` bytes of an argument, read as a C string.
fn prefix(argument: &[u8], bytes: usize) -> &[u8] {
    let seen = c_string(argument);
    seen.get(..bytes).unwrap_or(seen)
}

impl From<Unreadable> for CommandError {
    fn from(error: Unreadable) -> Self {
        CommandError::line(format!("ERR {error}"))
    }
}

impl From<&Failure> for CommandError {
    fn from(failure: &Failure) -> Self {
        match failure {
            Failure::Siblings { .. } => CommandError::line(format!("SIBLINGS {failure}")),
            Failure::Record(error) => CommandError::line(format!("ERR {error}")),
            Failure::WrongKind => CommandError::WRONG_TYPE,
            // Sent only between nodes; EXEC translates it for the client.
            Failure::Changed => CommandError::text("CHANGED the key has changed since it was watched"),
            Failure::PairTooLarge { .. } | Failure::SnapshotInProgress | Failure::Retry(_) | Failure::ReadTooLarge => {
                CommandError::line(format!("ERR {failure}"))
            }
            Failure::Busy { waited_ms } => CommandError::line(format!(
                "BUSY the disk cannot keep up: the write waited {waited_ms} ms for memtable space and was not executed"
            )),
            Failure::StoreLocked { waited_ms } => CommandError::line(format!(
                "BUSY writes are blocked by a command or transaction on whole databases, such as KEYS inside MULTI: \
                 this command waited {waited_ms} ms and was not executed"
            )),
            Failure::ScriptBusy(ScriptKind::Function) => CommandError::text(
                "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.",
            ),
            Failure::ScriptBusy(ScriptKind::Eval) => CommandError::text(
                "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
            ),
            Failure::Moved | Failure::NotFirst | Failure::Deposed => {
                CommandError::line(format!("UNAVAILABLE {failure}"))
            }
            Failure::Unavailable(text) => CommandError::line(format!("UNAVAILABLE {text}")),
            Failure::Locked => CommandError::line(format!("TIMEOUT {failure}")),
            Failure::TimedOut(text) => CommandError::line(format!("TIMEOUT {text}")),
            Failure::Remote(line) => CommandError::line(line.to_string()),
            Failure::Refused(text) => CommandError::line(format!("ERR {text}")),
            Failure::Storage(error) => CommandError::line(format!("MISCONF {error}")),
            Failure::BackupLost(_) => CommandError::line(format!("NOBACKUP {failure}")),
            Failure::Stopping => CommandError::text("ERR the server is shutting down"),
            Failure::TooManyKeys { limit } => {
                CommandError::line(format!("ERR more than {limit} keys (keys-reply-max); use SCAN"))
            }
            Failure::TooManyKeyBytes { limit } => {
                CommandError::line(format!("ERR more than {limit} bytes of keys; use SCAN"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Args, Span};
    use annulus_kv::replica::Failure;

    use super::CommandError;

    #[test]
    fn remote_error_keeps_its_code() {
        let line = "BUSY the disk cannot keep up";
        assert_eq!(CommandError::from(&Failure::Remote(line.into())), CommandError::text(line));
    }

    #[test]
    fn arguments_are_quoted_as_c_strings() {
        for (argument, expected) in [(&b"x"[..], &b"ERR no x!"[..]), (b"\xff\0x", b"ERR no \xff!"), (b"", b"ERR no !")]
        {
            assert_eq!(&*CommandError::quoting("ERR no ", argument, "!").0, expected);
        }
        assert_eq!(&*CommandError::quoting("ERR no ", b"a\r\nb\r\n", "").0, b"ERR no a\r\nb");
    }

    #[test]
    fn unknown_command_error_quotes_leading_arguments() {
        let (name, long) = ("n".repeat(200), "x".repeat(100));
        let line = |words: &[&str]| {
            let input = words.concat();
            let mut start = 0;
            let span = |word: &&str| {
                let span = Span { start, len: word.len() as u32 };
                start += span.len;
                span
            };
            let spans: Vec<Span> = words.iter().map(span).collect();
            let error = CommandError::unknown_command(Args::new(input.as_bytes(), &spans));
            String::from_utf8(error.0.into_owned()).expect("ASCII")
        };
        assert_eq!(line(&["a\0b", "c\0d", ""]), "ERR unknown command 'a', with args beginning with: 'c' '' ");
        let shown = line(&[&name, &long, &long, "unseen"]);
        let expected = format!("'{}', with args beginning with: '{long}' '{}' ", &name[..128], &long[..25]);
        assert_eq!(shown, format!("ERR unknown command {expected}"));
        assert_eq!(
            &*CommandError::unknown_subcommand("object", b"\xff\0").0,
            b"ERR unknown subcommand '\xff'. Try OBJECT HELP."
        );
    }
}
