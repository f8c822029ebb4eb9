//! Verdicts: the machine-readable outcome of a forwarded command, from which the forwarding node decides how to
//! continue.
//!
//! The reply itself is passed to the client unparsed, and its text may change in any release. The node that wrote a
//! reply therefore gives the verdict. A node derives one from another's reply only if it has asked for none.

use annulus_base::codec::Reader;

use crate::wire::{ErrorClass, ErrorKind, WireError};

/// The outcome of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum CommandVerdict {
    /// The command was executed.
    Done = 0,
    /// The command was executed and found nothing to pop, return or delete.
    Nothing = 1,
    /// The reply is an error not covered by another variant.
    Failed = 2,
    /// The command is temporarily blocked.
    Busy = 3,
    /// The key has a value of another type.
    WrongType = 4,
    /// Nothing was done: a watched key has changed.
    Changed = 5,
    /// Nothing was done: the commands of this pipeline cost less one by one. Release 0.4.0 halves the run instead.
    Sequential = 6,
    /// Nothing was done: another member has to run this transaction.
    NotLeader = 7,
    /// Nothing was done: this transaction has to run on the global transaction log.
    NeedsGlobalLog = 8,
    /// Nothing was done: this node does not have the script of the `EVALSHA`.
    UnknownScript = 9,
    /// Nothing was done: `SCRIPT KILL` has stopped this transaction. This and the following ones are sent only for numbered attempts.
    Killed = 10,
    /// The replies are errors, but this transaction may take effect.
    Unknown = 11,
    /// Nothing was done: this transaction as a whole exceeds a size limit.
    TooLarge = 12,
    /// Nothing was done: one of this transaction's commands was refused.
    Refused = 13,
    /// Nothing was done: this transaction has to run on the log for long ones. Sent only if its origin has allowed that.
    NeedsLongLog = 14,
}

const VERDICTS: [CommandVerdict; 15] = [
    CommandVerdict::Done,
    CommandVerdict::Nothing,
    CommandVerdict::Failed,
    CommandVerdict::Busy,
    CommandVerdict::WrongType,
    CommandVerdict::Changed,
    CommandVerdict::Sequential,
    CommandVerdict::NotLeader,
    CommandVerdict::NeedsGlobalLog,
    CommandVerdict::UnknownScript,
    CommandVerdict::Killed,
    CommandVerdict::Unknown,
    CommandVerdict::TooLarge,
    CommandVerdict::Refused,
    CommandVerdict::NeedsLongLog,
];

impl CommandVerdict {
    /// The verdict on a complete reply. `error` is its class if it is an error.
    #[must_use]
    pub fn of_reply(reply: &[u8], error: Option<ErrorClass>) -> CommandVerdict {
        match (error.map(|class| class.kind), reply) {
            (Some(ErrorKind::Busy), _) => CommandVerdict::Busy,
            (Some(ErrorKind::WrongType), _) => CommandVerdict::WrongType,
            (Some(ErrorKind::Changed), _) => CommandVerdict::Changed,
            (Some(_), _) | (None, []) => CommandVerdict::Failed,
            (None, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n" | b":0\r\n") => CommandVerdict::Nothing,
            (None, _) => CommandVerdict::Done,
        }
    }

    /// Whether the reply is an error.
    #[must_use]
    pub fn is_error(self) -> bool {
        !matches!(self, CommandVerdict::Done | CommandVerdict::Nothing)
    }

    pub(super) fn take(reader: &mut Reader<'_>) -> Result<CommandVerdict, WireError> {
        let byte = reader.u8()?;
        let verdict = VERDICTS.into_iter().find(|verdict| *verdict as u8 == byte);
        verdict.ok_or_else(|| WireError::value("verdict", byte))
    }
}

#[cfg(test)]
mod tests {
    use super::{CommandVerdict, ErrorClass};

    #[test]
    fn verdict_follows_the_reply_code() {
        for (replies, expected) in [
            (&["+OK\r\n", ":1\r\n", "$0\r\n\r\n", "*0\r\n", "*2\r\n$-1\r\n:0\r\n"][..], CommandVerdict::Done),
            (&["*-1\r\n", "$-1\r\n", "_\r\n", ":0\r\n"], CommandVerdict::Nothing),
            (&["-ERR x\r\n", "-BUSYKEY Target key name already exists.\r\n", "-\r\n", ""], CommandVerdict::Failed),
            (&["-BUSY the disk cannot keep up\r\n"], CommandVerdict::Busy),
            (&["-WRONGTYPE Operation against a key\r\n"], CommandVerdict::WrongType),
            (&["-CHANGED the key has changed since it was watched\r\n"], CommandVerdict::Changed),
        ] {
            for reply in replies {
                let error = ErrorClass::parse(reply.as_bytes());
                assert_eq!(CommandVerdict::of_reply(reply.as_bytes(), error), expected, "{reply:?}");
            }
        }
    }
}
