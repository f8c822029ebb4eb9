//! Parses and formats stream entry IDs.
//!
//! Source: Redis 7.0.15 `t_stream.c` (`streamParseIDOrReply` and its variants).

use std::io::Write as _;

use annulus_model::collection::stream::StreamId;
use annulus_resp::Reply;

use crate::command::error::{CommandError, Result, c_string};

const INVALID: CommandError = CommandError::text("ERR Invalid stream ID specified as stream command argument");

/// Parses a number like C's `strtoull`, as Redis does: leading whitespace, a plus sign and leading zeros are accepted.
fn parse_number(text: &[u8]) -> Option<u64> {
    let text = text.trim_ascii_start();
    let text = text.strip_prefix(b"+").unwrap_or(text);
    let is_number = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    std::str::from_utf8(text).ok().filter(|_| is_number).and_then(|text| text.parse().ok())
}

/// Parses an ID into milliseconds and sequence number. A missing sequence number defaults to `number`; `*` yields
/// `None`.
fn parse(text: &[u8], number: u64) -> Result<(u64, Option<u64>)> {
    let text = Some(text).filter(|text| text.len() < 128).map(c_string).ok_or(INVALID)?;
    let mut parts = text.splitn(2, |byte| *byte == b'-');
    let ms = parts.next().and_then(parse_number).ok_or(INVALID)?;
    match parts.next() {
        None => Ok((ms, Some(number))),
        Some(b"*") => Ok((ms, None)),
        Some(number) => Ok((ms, Some(parse_number(number).ok_or(INVALID)?))),
    }
}

/// Parses an ID that names exactly one entry.
pub(in crate::command) fn parse_exact(text: &[u8]) -> Result<StreamId> {
    match parse(text, 0)? {
        (ms, Some(number)) => Ok(StreamId { ms, seq: number }),
        _ => Err(INVALID),
    }
}

/// The greatest ID, for the read that records a blocked consumer as seen. The `+` keeps it from meaning `>`, which would
/// take entries.
pub(super) const END_OF_HISTORY: &[u8] = b"+18446744073709551615-18446744073709551615";

/// Whether an ID of XREADGROUP asks for new entries. Redis stores `>` as the greatest ID, so both do.
pub(crate) fn asks_for_new_entries(text: &[u8]) -> bool {
    text == b">" || text != END_OF_HISTORY && parse_exact(text).is_ok_and(|id| id == StreamId::MAX)
}

/// Parses an ID, or `-` and `+` for the smallest and the greatest ID.
pub(super) fn parse_or_extreme(text: &[u8]) -> Result<StreamId> {
    match text {
        b"-" => Ok(StreamId::default()),
        b"+" => Ok(StreamId::MAX),
        text => parse_exact(text),
    }
}

/// The ID argument of XADD: fully generated (`*`), with a generated sequence number, or explicit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewId {
    Auto,
    AutoSequence(u64),
    Exact(StreamId),
}

impl NewId {
    pub(super) fn parse(text: &[u8]) -> Result<NewId> {
        if text == b"*" {
            return Ok(NewId::Auto);
        }
        let (ms, number) = parse(text, 0)?;
        Ok(number.map_or(NewId::AutoSequence(ms), |number| NewId::Exact(StreamId { ms, seq: number })))
    }
}

/// Parses a range into inclusive bounds.
pub(super) fn parse_range(from: &[u8], to: &[u8]) -> Result<(StreamId, StreamId)> {
    Ok((parse_start(from)?, parse_end(to)?))
}

/// Parses the start of a range as an inclusive bound.
pub(super) fn parse_start(text: &[u8]) -> Result<StreamId> {
    match parse_bound(text, 0)? {
        (id, false) => Ok(id),
        (id, true) => id.next().ok_or(CommandError::text("ERR invalid start ID for the interval")),
    }
}

/// Parses the end of a range as an inclusive bound.
pub(super) fn parse_end(text: &[u8]) -> Result<StreamId> {
    match parse_bound(text, u64::MAX)? {
        (id, false) => Ok(id),
        (id, true) => id.previous().ok_or(CommandError::text("ERR invalid end ID for the interval")),
    }
}

/// Parses a bound, and whether it is exclusive.
fn parse_bound(text: &[u8], number: u64) -> Result<(StreamId, bool)> {
    let (text, is_exclusive) = match text {
        [b'(', rest @ ..] if text.len() > 1 => (rest, true),
        text => (text, false),
    };
    let id = match text {
        b"-" if !is_exclusive => StreamId::default(),
        b"+" if !is_exclusive => StreamId::MAX,
        text => match parse(text, number)? {
            (ms, Some(number)) => StreamId { ms, seq: number },
            _ => return Err(INVALID),
        },
    };
    Ok((id, is_exclusive))
}

/// Formats an ID.
pub(super) fn to_text(id: StreamId) -> Vec<u8> {
    let mut text = Vec::with_capacity(24);
    // Writing to a vector cannot fail.
    drop(write!(text, "{}-{}", id.ms, id.seq));
    text
}

/// Replies with an id.
pub(super) fn reply(reply: &mut Reply<'_>, id: StreamId) {
    reply.bulk(&to_text(id));
}

#[cfg(test)]
mod tests {
    use super::{NewId, StreamId, parse_end, parse_exact, parse_start, to_text};

    #[test]
    fn ids_parse_as_in_redis() {
        let id = |ms, number| StreamId { ms, seq: number };
        assert_eq!((parse_exact(b"5"), parse_exact(b"5-7")), (Ok(id(5, 0)), Ok(id(5, 7))));
        assert_eq!(parse_exact(b"18446744073709551615-18446744073709551615"), Ok(StreamId::MAX));
        for bad in [&b""[..], b"-", b"x", b"5-", b"5-x", b"5-*", b"-5", b"18446744073709551616"] {
            assert!(parse_exact(bad).is_err(), "{bad:?}");
        }
        assert_eq!((NewId::parse(b"*"), NewId::parse(b"5-*")), (Ok(NewId::Auto), Ok(NewId::AutoSequence(5))));
        assert_eq!(
            (parse_start(b"-"), parse_end(b"+"), parse_end(b"5")),
            (Ok(id(0, 0)), Ok(StreamId::MAX), Ok(id(5, u64::MAX)))
        );
        assert_eq!((parse_start(b"(5-1"), parse_end(b"(5-0")), (Ok(id(5, 2)), Ok(id(4, u64::MAX))));
        assert!(parse_end(b"(0-0").is_err() && parse_start(b"(").is_err());
        assert_eq!(to_text(id(5, 7)), b"5-7");
    }
}
