//! Redis error replies. This is the only place where failures of lower layers become error texts for clients.

use annulus_base::types::{Args, ScriptKind, Span, ValueKind};
use annulus_kv::coordinator::BatchResults;
use annulus_kv::replica::{Answer, AnswerError, Failure};
use annulus_kv::wire::{ErrorClass, ErrorKind, ErrorReply};
use annulus_model::collection::Unreadable;
use annulus_model::quorum::{NodeNames, QuorumUnavailable};
use annulus_script::SourceError;

/// How the error of an `EXEC` begins that has been refused for the cause that follows.
pub(crate) const EXEC_ABORT_PREFIX: &[u8] = b"EXECABORT Transaction discarded because of: ";

/// An error reply. One that Redis would not give must say so by its kind, because it has to abort a transaction or script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandError(pub ErrorReply);

/// The result of planning a command.
pub(crate) type Result<T> = std::result::Result<T, CommandError>;

impl CommandError {
    /// `ERR syntax error`.
    pub(crate) const SYNTAX: CommandError = CommandError::text("ERR syntax error");
    /// `ERR value is not an integer or out of range`.
    pub(crate) const NOT_INTEGER: CommandError = CommandError::text("ERR value is not an integer or out of range");
    /// `ERR value is not a valid float`.
    pub(crate) const NOT_FLOAT: CommandError = CommandError::text("ERR value is not a valid float");

    /// Creates an error of a command that has had no effect.
    #[must_use]
    pub(crate) const fn new(kind: ErrorKind, line: &'static str) -> CommandError {
        CommandError(ErrorReply::Static(ErrorClass::no_effect(kind), line.as_bytes()))
    }

    /// Like [`CommandError::new`], with a line that was built.
    #[must_use]
    pub(crate) fn built(kind: ErrorKind, line: impl Into<Vec<u8>>) -> CommandError {
        CommandError::with_class(ErrorClass::no_effect(kind), line)
    }

    /// Creates an error with any effect.
    #[must_use]
    pub(crate) fn with_class(class: ErrorClass, line: impl Into<Vec<u8>>) -> CommandError {
        CommandError(ErrorReply::Owned(class, line.into().into()))
    }

    /// Creates an error that Redis would give too, from a static line.
    #[must_use]
    pub(crate) const fn text(line: &'static str) -> CommandError {
        CommandError::new(ErrorKind::Redis, line)
    }

    /// Creates an error that Redis would give too, from a formatted line.
    #[must_use]
    pub(crate) fn line(line: String) -> CommandError {
        CommandError::built(ErrorKind::Redis, line)
    }

    /// The error that an operation of `batch` has answered.
    #[must_use]
    pub(crate) fn from_answer(error: AnswerError, batch: &BatchResults) -> CommandError {
        match error {
            AnswerError::Static(kind, line) => CommandError::new(kind, line),
            AnswerError::Stored(kind, line) => CommandError::built(kind, batch.bytes(line)),
        }
    }

    /// Appends the line to `arena`, and returns the error as the answer of an operation.
    #[must_use]
    pub(crate) fn to_answer(&self, arena: &mut Vec<u8>) -> Answer {
        let line = Span::new(arena.len(), self.as_bytes().len());
        arena.extend_from_slice(self.as_bytes());
        Answer::Error(AnswerError::Stored(self.kind(), line))
    }

    /// The line for the client.
    #[must_use]
    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.0.line()
    }

    #[must_use]
    pub(crate) fn class(&self) -> ErrorClass {
        self.0.class()
    }

    #[must_use]
    pub(crate) fn kind(&self) -> ErrorKind {
        self.class().kind
    }

    /// Creates an error that quotes an argument between two texts. As in Redis, the argument ends at a zero byte, and
    /// trailing line breaks are removed.
    #[must_use]
    pub(crate) fn quoting(before: &str, argument: &[u8], after: &str) -> CommandError {
        let mut line = [before.as_bytes(), c_string(argument), after.as_bytes()].concat();
        let end = line.iter().rposition(|byte| !matches!(byte, b'\r' | b'\n')).map_or(0, |last| last + 1);
        line.truncate(end);
        CommandError::built(ErrorKind::Redis, line)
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
        CommandError::built(ErrorKind::Redis, parts.concat())
    }

    /// Redis's error for an unknown subcommand.
    #[must_use]
    pub(crate) fn unknown_subcommand(container: &str, name: &[u8]) -> CommandError {
        let container = container.to_ascii_uppercase();
        let name = prefix(name, QUOTED_BYTES);
        let parts = [b"ERR unknown subcommand '", name, b"'. Try ", container.as_bytes(), b" HELP."];
        CommandError::built(ErrorKind::Redis, parts.concat())
    }

    /// Redis's error for a wrong number of arguments.
    #[must_use]
    pub(crate) fn wrong_arity(container: Option<&str>, name: &str) -> CommandError {
        let full = container.map_or_else(|| name.to_owned(), |container| format!("{container}|{name}"));
        CommandError::built(ErrorKind::WrongArity, format!("ERR wrong number of arguments for '{full}' command"))
    }

    /// Whether this is a [`CommandError::wrong_arity`].
    #[must_use]
    pub(crate) fn is_wrong_arity(&self) -> bool {
        self.kind() == ErrorKind::WrongArity
    }

    /// Redis's error for an EXEC that is refused with this error, which discards its transaction.
    #[must_use]
    pub(crate) fn as_exec_abort(&self) -> CommandError {
        let why = self.as_bytes().strip_prefix(b"ERR ").unwrap_or(self.as_bytes());
        CommandError::built(ErrorKind::Redis, [EXEC_ABORT_PREFIX, why].concat())
    }

    /// The error for a command that needs more replicas than are reachable.
    #[must_use]
    pub(crate) fn unavailable(shortfall: &QuorumUnavailable, names: &dyn NodeNames) -> CommandError {
        CommandError::built(ErrorKind::Unavailable, format!("UNAVAILABLE {}", shortfall.describe(names)))
    }

    /// Redis's error for a command on a key of another type.
    pub(crate) const WRONG_TYPE: CommandError = CommandError::new(ErrorKind::WrongType, WRONG_TYPE_LINE);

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

pub(super) const WRONG_TYPE_LINE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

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
        CommandError::built(ErrorKind::Limit, format!("ERR {error}"))
    }
}

impl From<SourceError> for CommandError {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Invalid(line) => CommandError::line(line),
            SourceError::Limit(line) => CommandError::built(ErrorKind::Limit, line),
        }
    }
}

impl From<CommandError> for Failure {
    fn from(error: CommandError) -> Self {
        error.0.into()
    }
}

impl From<&Failure> for CommandError {
    fn from(failure: &Failure) -> Self {
        let line = match failure {
            Failure::Remote(error) => return CommandError(ErrorReply::clone(error)),
            Failure::WrongKind => return CommandError::WRONG_TYPE,
            Failure::Siblings { .. } => format!("SIBLINGS {failure}"),
            // Sent only between nodes; EXEC translates it for the client.
            Failure::Changed => format!("CHANGED {failure}"),
            Failure::Record(_)
            | Failure::PairTooLarge { .. }
            | Failure::StringTooLarge { .. }
            | Failure::SnapshotInProgress
            | Failure::Retry(_)
            | Failure::ReadTooLarge
            | Failure::TxnTooLarge
            | Failure::WriteBufferFull(_)
            | Failure::Unchanged
            | Failure::Refused(_) => format!("ERR {failure}"),
            Failure::Busy { waited_ms } => format!(
                "BUSY the disk cannot keep up: the write waited {waited_ms} ms for memtable space and was not executed"
            ),
            Failure::StoreLocked { waited_ms } => format!(
                "BUSY writes are blocked by a command or transaction on whole databases, such as KEYS inside MULTI: \
                 this command waited {waited_ms} ms and was not executed"
            ),
            Failure::ScriptBusy(ScriptKind::Function) => {
                "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE.".into()
            }
            Failure::ScriptBusy(ScriptKind::Eval) => {
                "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.".into()
            }
            Failure::Moved | Failure::NotFirst | Failure::Deposed | Failure::Unavailable(_) => {
                format!("UNAVAILABLE {failure}")
            }
            Failure::Locked | Failure::TimedOut(_) => format!("TIMEOUT {failure}"),
            Failure::Storage(_) => format!("MISCONF {failure}"),
            Failure::BackupLost(_) => format!("NOBACKUP {failure}"),
            Failure::Stopping => "ERR the server is shutting down".into(),
            Failure::TooManyKeys { limit } => format!("ERR more than {limit} keys (keys-reply-max); use SCAN"),
            Failure::TooManyKeyBytes { limit } => format!("ERR more than {limit} bytes of keys; use SCAN"),
        };
        CommandError::with_class(failure.class(), line)
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Args, Span};
    use annulus_kv::replica::Failure;

    use super::{CommandError, ErrorClass, ErrorKind, ScriptKind};

    #[test]
    fn remote_error_keeps_its_code_and_class() {
        let error = CommandError::new(ErrorKind::Busy, "BUSY the disk cannot keep up");
        assert_eq!(CommandError::from(&Failure::from(error.clone())), error);
    }

    /// A reply that is stored in a transaction log has only the line.
    #[test]
    fn lines_of_unavailability_tell_their_class() {
        for failure in [
            Failure::NotFirst,
            Failure::Moved,
            Failure::Deposed,
            Failure::Locked,
            Failure::Unavailable("no replica is reachable".into()),
            Failure::TimedOut("no answer".into()),
            Failure::Busy { waited_ms: 1 },
            Failure::StoreLocked { waited_ms: 1 },
            Failure::ScriptBusy(ScriptKind::Eval),
        ] {
            let reply = [b"-", CommandError::from(&failure).as_bytes(), b"\r\n"].concat();
            assert_eq!(ErrorClass::parse(&reply), Some(failure.class()), "{failure}");
        }
    }

    #[test]
    fn arguments_are_quoted_as_c_strings() {
        for (argument, expected) in [(&b"x"[..], &b"ERR no x!"[..]), (b"\xff\0x", b"ERR no \xff!"), (b"", b"ERR no !")]
        {
            assert_eq!(CommandError::quoting("ERR no ", argument, "!").as_bytes(), expected);
        }
        assert_eq!(CommandError::quoting("ERR no ", b"a\r\nb\r\n", "").as_bytes(), b"ERR no a\r\nb");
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
            String::from_utf8(error.as_bytes().to_vec()).expect("ASCII")
        };
        assert_eq!(line(&["a\0b", "c\0d", ""]), "ERR unknown command 'a', with args beginning with: 'c' '' ");
        let shown = line(&[&name, &long, &long, "unseen"]);
        let expected = format!("'{}', with args beginning with: '{long}' '{}' ", &name[..128], &long[..25]);
        assert_eq!(shown, format!("ERR unknown command {expected}"));
        assert_eq!(
            CommandError::unknown_subcommand("object", b"\xff\0").as_bytes(),
            b"ERR unknown subcommand '\xff'. Try OBJECT HELP."
        );
    }
}
