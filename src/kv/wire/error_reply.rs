//! Error replies with their kind and effect. Code decides by those; the text is for people and for clients.
//!
//! ```text
//! class   kind u8 | effect u8
//! ```
//!
//! Invariant: only [`ErrorClass::parse`] decides by an error's text, and only for a reply that came without its class.

use std::fmt;

use annulus_base::codec::Reader;

use crate::wire::WireError;

/// What has gone wrong. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ErrorKind {
    /// Redis would give an error too, and no other kind applies.
    Redis = 0,
    /// Redis's error for a key of another type.
    WrongType = 1,
    /// Redis's error for a missing consumer group.
    NoGroup = 2,
    /// Redis's error for a wrong number of arguments.
    WrongArity = 3,
    /// Redis would run the command, but it exceeds a limit, is not supported, or has met a value that it cannot use.
    Limit = 4,
    /// The transaction as a whole exceeds a size limit.
    TxnLimit = 5,
    /// Too few replicas are reachable, or a node's store has failed.
    Unavailable = 6,
    /// The key's replicas or their leader are changing.
    LeaderChange = 7,
    /// Replicas or locks took too long.
    Timeout = 8,
    /// A script, a command on whole databases or a slow disk holds up writes.
    Busy = 9,
    /// A watched key has changed.
    Changed = 10,
}

const KINDS: [ErrorKind; 11] = [
    ErrorKind::Redis,
    ErrorKind::WrongType,
    ErrorKind::NoGroup,
    ErrorKind::WrongArity,
    ErrorKind::Limit,
    ErrorKind::TxnLimit,
    ErrorKind::Unavailable,
    ErrorKind::LeaderChange,
    ErrorKind::Timeout,
    ErrorKind::Busy,
    ErrorKind::Changed,
];

impl ErrorKind {
    /// Whether Redis would give the error too. Applications expect no other between the steps of a transaction or script.
    #[must_use]
    pub fn is_redis(self) -> bool {
        matches!(self, ErrorKind::Redis | ErrorKind::WrongType | ErrorKind::NoGroup | ErrorKind::WrongArity)
    }

    /// Whether the replicas that the command needs are missing, or do not answer.
    #[must_use]
    pub fn is_outage(self) -> bool {
        matches!(self, ErrorKind::Unavailable | ErrorKind::LeaderChange | ErrorKind::Timeout)
    }

    /// Whether the cause is the state of a node or of the cluster, not the command.
    #[must_use]
    pub fn is_unavailable(self) -> bool {
        self.is_outage() || self == ErrorKind::Busy
    }
}

/// What a failed command has done. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ErrorEffect {
    /// It has changed nothing, and never will.
    None = 0,
    /// It may have taken effect, or may still.
    Unknown = 1,
}

/// All that code may know about an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorClass {
    /// What has gone wrong.
    pub kind: ErrorKind,
    /// What the command has done.
    pub effect: ErrorEffect,
}

/// The lines of [`ErrorKind::LeaderChange`].
const LEADER_CHANGES: [&[u8]; 3] = [
    b"UNAVAILABLE the replicas of the key are changing; try again",
    b"UNAVAILABLE the replicas of the key have changed; try again",
    b"UNAVAILABLE the key's leader has changed; try again",
];

impl ErrorClass {
    /// An error that promises nothing. All errors that a script returns or raises are such, whatever they say.
    pub const OTHER: ErrorClass = ErrorClass::unknown_effect(ErrorKind::Redis);

    /// An error of a command that has changed nothing.
    #[must_use]
    pub const fn no_effect(kind: ErrorKind) -> ErrorClass {
        ErrorClass { kind, effect: ErrorEffect::None }
    }

    /// An error of a command that may take effect.
    #[must_use]
    pub const fn unknown_effect(kind: ErrorKind) -> ErrorClass {
        ErrorClass { kind, effect: ErrorEffect::Unknown }
    }

    /// Classifies a peer's reply that came without its class, such as one from a transaction log. `None` if it is no error.
    #[must_use]
    pub fn parse(reply: &[u8]) -> Option<ErrorClass> {
        const NOT_EXECUTED: &[u8] = b" was not executed";
        let line = reply.strip_prefix(b"-")?.trim_ascii_end();
        Some(ErrorClass::no_effect(match line.split(|byte| *byte == b' ').next() {
            Some(b"WRONGTYPE") => ErrorKind::WrongType,
            Some(b"NOGROUP") => ErrorKind::NoGroup,
            Some(b"CHANGED") => ErrorKind::Changed,
            Some(b"BUSY") => ErrorKind::Busy,
            Some(b"UNAVAILABLE") if LEADER_CHANGES.contains(&line) => ErrorKind::LeaderChange,
            Some(b"UNAVAILABLE") => ErrorKind::Unavailable,
            Some(b"TIMEOUT") if line.windows(NOT_EXECUTED.len()).any(|part| part == NOT_EXECUTED) => ErrorKind::Timeout,
            Some(b"TIMEOUT") => return Some(ErrorClass::unknown_effect(ErrorKind::Timeout)),
            _ => return Some(ErrorClass::OTHER),
        }))
    }

    pub(super) fn put(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.kind as u8, self.effect as u8]);
    }

    pub(super) fn take(reader: &mut Reader<'_>) -> Result<ErrorClass, WireError> {
        let number = reader.u8()?;
        let kind = KINDS.into_iter().find(|kind| *kind as u8 == number);
        let kind = kind.ok_or_else(|| WireError::value("error kind", number))?;
        match reader.u8()? {
            0 => Ok(ErrorClass::no_effect(kind)),
            1 => Ok(ErrorClass::unknown_effect(kind)),
            other => Err(WireError::value("error effect", other)),
        }
    }
}

/// An error reply with its class. The line starts with the code, without the dash. It is bytes, because it may quote any argument.
#[derive(Clone, Debug)]
pub enum ErrorReply {
    /// With a constant line.
    Static(ErrorClass, &'static [u8]),
    /// With a line that was built.
    Owned(ErrorClass, Box<[u8]>),
}

impl ErrorReply {
    /// The line for the client.
    #[must_use]
    pub fn line(&self) -> &[u8] {
        match self {
            ErrorReply::Static(_, line) => line,
            ErrorReply::Owned(_, line) => line,
        }
    }

    /// Its kind and effect.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            ErrorReply::Static(class, _) | ErrorReply::Owned(class, _) => *class,
        }
    }

    /// Takes the line from an encoded error reply.
    #[must_use]
    pub fn from_encoded(class: ErrorClass, reply: &[u8]) -> ErrorReply {
        ErrorReply::Owned(class, reply.strip_prefix(b"-").unwrap_or(reply).trim_ascii_end().into())
    }
}

impl PartialEq for ErrorReply {
    fn eq(&self, other: &Self) -> bool {
        self.class() == other.class() && self.line() == other.line()
    }
}

impl Eq for ErrorReply {}

impl fmt::Display for ErrorReply {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&String::from_utf8_lossy(self.line()))
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::Reader;

    use super::{ErrorClass, ErrorKind, KINDS};

    #[test]
    fn the_format_is_stable() {
        for (number, kind) in (0..).zip(KINDS) {
            for (effect, class) in [(0, ErrorClass::no_effect(kind)), (1, ErrorClass::unknown_effect(kind))] {
                let mut bytes = Vec::new();
                class.put(&mut bytes);
                assert_eq!(bytes, [number, effect]);
                assert_eq!(ErrorClass::take(&mut Reader::new(&bytes)).ok(), Some(class));
            }
        }
        for bytes in [&[11, 0][..], &[0, 2], &[0]] {
            assert!(ErrorClass::take(&mut Reader::new(bytes)).is_err(), "{bytes:?}");
        }
    }

    #[test]
    fn lines_without_a_class_are_classified() {
        let none = ErrorClass::no_effect;
        let unknown = ErrorClass::unknown_effect;
        for (line, expected) in [
            ("WRONGTYPE Operation against a key", none(ErrorKind::WrongType)),
            ("NOGROUP No such key 'k'", none(ErrorKind::NoGroup)),
            ("BUSY the disk cannot keep up", none(ErrorKind::Busy)),
            ("UNAVAILABLE the replicas of the key are changing; try again", none(ErrorKind::LeaderChange)),
            ("UNAVAILABLE write needs 2 of 3 replicas", none(ErrorKind::Unavailable)),
            ("TIMEOUT write got 1 of 2 contexts in 9 ms; it was not executed", none(ErrorKind::Timeout)),
            ("TIMEOUT write got 1 of 2 acknowledgements; it may still take effect", unknown(ErrorKind::Timeout)),
            ("BUSYKEY Target key name already exists.", ErrorClass::OTHER),
            ("", ErrorClass::OTHER),
        ] {
            assert_eq!(ErrorClass::parse(format!("-{line}\r\n").as_bytes()), Some(expected), "{line}");
        }
        assert_eq!(ErrorClass::parse(b"+BUSY\r\n"), None);
    }
}
