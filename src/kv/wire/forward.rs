//! The encoding of forwarded commands and their replies.
//!
//! ```text
//! item    +-------------+-------------+-----------------------+------------------------+---------------+----------------------+
//!         | database u8 | protocol u8 | read level, prefixed  | write level, prefixed  | count, varint | count x prefixed     |
//!         +-------------+-------------+-----------------------+------------------------+---------------+----------------------+
//!                         2 or 3        as a client writes it   as a client writes it    the arguments, the name first
//!         protocol bit 0x80: hash u64 and newest time u64 of a watched record follow the protocol byte
//!         protocol bit 0x40: a receipt is requested
//!         protocol bit 0x20: a ballot and a prefixed read answer (see `read.rs`) precede the levels
//!         protocol bit 0x10: a verdict is requested
//! answer  0, reply bytes prefixed | 1, refusal | 2, reply bytes prefixed, receipt prefixed
//!         | 3, verdict u8, reply bytes prefixed, receipt prefixed, which is empty if none was requested
//!         | 4, error kind u8, effect u8, then as for 3
//! ```

use annulus_base::codec::{Reader, put_bytes, put_varint};
use annulus_base::types::{Args, Database, Span};
use annulus_model::causality::{Ballot, Time};

use crate::wire::batch::read_database;
use crate::wire::read::{put_ballot, read_ballot};
use crate::wire::{
    CommandVerdict, DecodeItem, EncodeItem, ErrorClass, MessageKind, ReadAnswer, RecordDigest, Refusal, WireError,
};

/// Maximum length of a consistency level's name in bytes.
const LEVEL_LIMIT: usize = 32;
/// Maximum number of arguments of a command, as in Redis.
const ARGUMENTS_LIMIT: usize = 1 << 20;

const REPLIED: u8 = 0;
const REFUSED: u8 = 1;
const WITH_RECEIPT: u8 = 2;
const WITH_VERDICT: u8 = 3;
const WITH_ERROR: u8 = 4;

/// Flag in the protocol byte: the command is conditional on a watched key.
const IS_CONDITIONAL: u8 = 0x80;
/// Flag in the protocol byte: a receipt is requested.
const WANTS_RECEIPT: u8 = 0x40;
/// Flag in the protocol byte: the sender piggybacks its own read.
const HAS_PIGGYBACK: u8 = 0x20;
/// Flag in the protocol byte: a verdict is requested.
const WANTS_VERDICT: u8 = 0x10;

/// The forwarding node's own read of a command's key, which saves the leader a round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piggyback<'a> {
    /// The ballot that the sender had promised before it read.
    pub ballot: Ballot,
    /// An encoded [`ReadAnswer`].
    pub answer: &'a [u8],
}

impl<'a> Piggyback<'a> {
    fn take(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        let ballot = read_ballot(reader)?;
        let answer = reader.prefixed()?;
        let mut within = Reader::new(answer);
        ReadAnswer::take(&mut within)?;
        within.end()?;
        Ok(Piggyback { ballot, answer })
    }

    /// Returns the read as a digest, if it is one.
    #[must_use]
    pub(crate) fn digest(&self) -> Option<RecordDigest<'a>> {
        match ReadAnswer::take(&mut Reader::new(self.answer)) {
            Ok(ReadAnswer::RecordDigest(digest)) => Some(digest),
            _ => None,
        }
    }
}

/// The fingerprint of a record at the time of WATCH. A command that carries one writes only if the record still
/// matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchedFingerprint {
    /// The hash of its versions.
    pub hash: u64,
    /// The time of the newest write in its context.
    pub newest: Time,
}

/// The RESP version in which replies are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RespVersion {
    /// RESP2.
    Resp2 = 2,
    /// RESP3.
    Resp3 = 3,
}

/// A command to forward, as its sender encodes it.
#[derive(Clone, Copy, Debug)]
pub struct OutgoingCommand<'a> {
    /// The connection's database.
    pub database: Database,
    /// The connection's protocol.
    pub protocol: RespVersion,
    /// The read consistency level in client syntax; at most 32 bytes.
    pub read_level: &'a str,
    /// The write consistency level in client syntax; at most 32 bytes.
    pub write_level: &'a str,
    /// The fingerprint that its key must still match, if the key is watched.
    pub watched: Option<WatchedFingerprint>,
    /// Whether the reply should include a receipt.
    pub wants_receipt: bool,
    /// Whether the reply should include a verdict.
    pub wants_verdict: bool,
    /// The sender's own read of the key.
    pub piggyback: Option<Piggyback<'a>>,
    /// The arguments, the name first.
    pub arguments: Args<'a>,
}

impl EncodeItem for OutgoingCommand<'_> {
    const KIND: MessageKind = MessageKind::Forward;

    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.database.0);
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        let flags = flag(self.watched.is_some(), IS_CONDITIONAL)
            | flag(self.wants_receipt, WANTS_RECEIPT)
            | flag(self.piggyback.is_some(), HAS_PIGGYBACK)
            | flag(self.wants_verdict, WANTS_VERDICT);
        out.push(self.protocol as u8 | flags);
        if let Some(WatchedFingerprint { hash, newest }) = self.watched {
            out.extend_from_slice(&hash.to_le_bytes());
            out.extend_from_slice(&newest.0.to_le_bytes());
        }
        if let Some(Piggyback { ballot, answer }) = self.piggyback {
            put_ballot(out, Some(ballot));
            put_bytes(out, answer);
        }
        put_bytes(out, self.read_level.as_bytes());
        put_bytes(out, self.write_level.as_bytes());
        put_varint(out, self.arguments.count() as u64);
        self.arguments.iter().for_each(|argument| put_bytes(out, argument));
    }
}

/// A forwarded command, as its receiver decodes it.
#[derive(Clone, Copy, Debug)]
pub struct IncomingCommand<'a> {
    /// The client's database.
    pub database: Database,
    /// The RESP version of the reply.
    pub protocol: RespVersion,
    /// The read consistency level.
    pub read_level: &'a str,
    /// The write consistency level.
    pub write_level: &'a str,
    /// The fingerprint that its key must still match, if the key is watched.
    pub watched: Option<WatchedFingerprint>,
    /// Whether the reply should include a receipt.
    pub wants_receipt: bool,
    /// Whether the reply should include a verdict.
    pub wants_verdict: bool,
    /// The sender's own read of the key.
    pub piggyback: Option<Piggyback<'a>>,
    /// The arguments.
    pub arguments: ForwardedArgs<'a>,
}

impl<'a> DecodeItem<'a> for IncomingCommand<'a> {
    fn take(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        let database = read_database(reader)?;
        let protocol = reader.u8()?;
        let has = |flag| protocol & flag != 0;
        let is_conditional = has(IS_CONDITIONAL);
        let has_piggyback = has(HAS_PIGGYBACK);
        let wants_receipt = has(WANTS_RECEIPT);
        let wants_verdict = has(WANTS_VERDICT);
        let protocol = match protocol & !(IS_CONDITIONAL | WANTS_RECEIPT | HAS_PIGGYBACK | WANTS_VERDICT) {
            2 => RespVersion::Resp2,
            3 => RespVersion::Resp3,
            other => return Err(WireError::value("protocol", other)),
        };
        let watched = match is_conditional {
            true => Some(WatchedFingerprint { hash: reader.u64()?, newest: Time(reader.u64()?) }),
            false => None,
        };
        let piggyback = match has_piggyback {
            true => Some(Piggyback::take(reader)?),
            false => None,
        };
        let read_level = take_level(reader)?;
        let write_level = take_level(reader)?;
        let arguments = ForwardedArgs::take(reader)?;
        Ok(IncomingCommand {
            database,
            protocol,
            read_level,
            write_level,
            watched,
            wants_receipt,
            wants_verdict,
            piggyback,
            arguments,
        })
    }
}

fn take_level<'a>(reader: &mut Reader<'a>) -> Result<&'a str, WireError> {
    let level = reader.prefixed()?;
    let level = if level.len() <= LEVEL_LIMIT { str::from_utf8(level).ok() } else { None };
    level.ok_or(WireError::Text)
}

/// The arguments of a forwarded command, starting with its name.
#[derive(Clone, Copy, Debug)]
pub struct ForwardedArgs<'a> {
    reader: Reader<'a>,
    count: usize,
}

impl<'a> ForwardedArgs<'a> {
    /// Returns their number, including the name, so at least 1.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Iterates over the arguments.
    pub fn iter(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut reader = self.reader;
        // This cannot fail, because all arguments were validated on decoding.
        (0..self.count).map_while(move |_| reader.prefixed().ok())
    }

    /// Returns their spans in the message body, from which [`Args`] can be built.
    pub fn spans(&self) -> impl Iterator<Item = Span> + use<'a> {
        let mut reader = self.reader;
        (0..self.count).map_while(move |_| {
            let len = reader.prefixed().ok()?.len();
            Some(Span { start: (reader.offset() - len) as u32, len: len as u32 })
        })
    }

    fn take(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        let announced = reader.varint()?;
        let count = usize::try_from(announced).ok().filter(|count| *count <= ARGUMENTS_LIMIT);
        let too_many = WireError::TooMany { what: "arguments", announced, most: ARGUMENTS_LIMIT };
        let count = count.ok_or(too_many)?;
        if count == 0 {
            return Err(WireError::value("number of arguments", 0u8));
        }
        let arguments = ForwardedArgs { reader: *reader, count };
        for _ in 0..count {
            reader.prefixed()?;
        }
        Ok(arguments)
    }
}

/// The result of a forwarded command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply<'a> {
    /// The encoded reply for the client.
    Bytes(&'a [u8]),
    /// The reply with the requested receipt, which is opaque here.
    WithReceipt {
        /// The encoded reply for the client.
        reply: &'a [u8],
        /// The receipt.
        receipt: &'a [u8],
    },
    /// The reply with the requested verdict.
    WithVerdict {
        /// The command's verdict.
        verdict: CommandVerdict,
        /// The encoded reply for the client.
        reply: &'a [u8],
        /// The receipt; empty if none was requested.
        receipt: &'a [u8],
    },
    /// Like `WithVerdict`, for a reply that is an error, or the replies of a transaction among which there is one.
    WithError {
        /// The class of the last error.
        class: ErrorClass,
        /// The command's verdict.
        verdict: CommandVerdict,
        /// The encoded reply for the client.
        reply: &'a [u8],
        /// The receipt; empty if none was requested.
        receipt: &'a [u8],
    },
    /// The command was not executed.
    Refused(Refusal<'a>),
}

impl EncodeItem for Reply<'_> {
    const KIND: MessageKind = MessageKind::ForwardAnswer;

    fn put(&self, out: &mut Vec<u8>) {
        match self {
            Reply::Bytes(bytes) => {
                out.push(REPLIED);
                put_bytes(out, bytes);
            }
            Reply::WithReceipt { reply, receipt } => {
                out.push(WITH_RECEIPT);
                put_bytes(out, reply);
                put_bytes(out, receipt);
            }
            Reply::WithVerdict { verdict, reply, receipt } => {
                out.extend_from_slice(&[WITH_VERDICT, *verdict as u8]);
                put_bytes(out, reply);
                put_bytes(out, receipt);
            }
            Reply::WithError { class, verdict, reply, receipt } => {
                out.push(WITH_ERROR);
                class.put(out);
                out.push(*verdict as u8);
                put_bytes(out, reply);
                put_bytes(out, receipt);
            }
            Reply::Refused(refusal) => {
                out.push(REFUSED);
                refusal.put(out);
            }
        }
    }
}

impl<'a> DecodeItem<'a> for Reply<'a> {
    fn take(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        match reader.u8()? {
            REPLIED => Ok(Reply::Bytes(reader.prefixed()?)),
            REFUSED => Refusal::take(reader).map(Reply::Refused),
            WITH_RECEIPT => Ok(Reply::WithReceipt { reply: reader.prefixed()?, receipt: reader.prefixed()? }),
            WITH_VERDICT => {
                let verdict = CommandVerdict::take(reader)?;
                Ok(Reply::WithVerdict { verdict, reply: reader.prefixed()?, receipt: reader.prefixed()? })
            }
            WITH_ERROR => {
                let class = ErrorClass::take(reader)?;
                let verdict = CommandVerdict::take(reader)?;
                Ok(Reply::WithError { class, verdict, reply: reader.prefixed()?, receipt: reader.prefixed()? })
            }
            other => Err(WireError::value("command response", other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::Reader;

    use super::{CommandVerdict, DecodeItem as _, EncodeItem as _, ErrorClass, Reply};
    use crate::wire::ErrorKind;

    #[test]
    fn the_format_of_a_typed_error_is_stable() {
        let class = ErrorClass::unknown_effect(ErrorKind::Timeout);
        let reply = Reply::WithError { class, verdict: CommandVerdict::Failed, reply: b"-x\r\n", receipt: b"r" };
        let mut bytes = Vec::new();
        reply.put(&mut bytes);
        assert_eq!(bytes, b"\x04\x08\x01\x02\x04-x\r\n\x01r");
        assert_eq!(Reply::take(&mut Reader::new(&bytes)).ok(), Some(reply));
        assert!((0..bytes.len()).all(|len| Reply::take(&mut Reader::new(&bytes[..len])).is_err()));
    }
}
