//! The reply writer, with one method per reply type, encoded for the connection's protocol version.
//!
//! Invariant: every method appends one whole reply, or one header with the number of replies that follow. A type that
//! RESP2 lacks is written as the nearest RESP2 type, as in Redis 7.0.15.
//! Invariant: a line (`simple`, `error`) never contains a CR or LF, whatever text it was given.
//!
//! Source: the RESP3 specification; Redis 7.0.15 `networking.c`.

#[cfg(test)]
use std::fmt::{Arguments, Write as _};

use crate::LongDouble;
use crate::number::{Digits, I64_TEXT_MAX, fill_i64};

/// Which version of RESP a connection speaks, as chosen by `HELLO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The initial protocol of every connection.
    #[default]
    Resp2,
    /// Adds maps, sets, doubles, booleans, pushes and a single null type.
    Resp3,
}

impl Protocol {
    /// Returns the version number used by `HELLO`.
    #[must_use]
    pub fn version(self) -> i64 {
        match self {
            Protocol::Resp2 => 2,
            Protocol::Resp3 => 3,
        }
    }
}

/// Appends replies to an output buffer.
#[derive(Debug)]
pub struct Reply<'a> {
    out: &'a mut Vec<u8>,
    protocol: Protocol,
}

impl<'a> Reply<'a> {
    /// Creates a writer that appends to `out`.
    #[inline]
    #[must_use]
    pub fn new(out: &'a mut Vec<u8>, protocol: Protocol) -> Self {
        Reply { out, protocol }
    }

    /// Returns the current protocol.
    #[inline]
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Changes the protocol; `HELLO`'s own reply is in the new one.
    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    /// Returns the length of the output buffer, including earlier replies.
    #[inline]
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.out.len()
    }

    /// Discards everything after the first `bytes` bytes of the output buffer (see [`Reply::buffered_bytes`]).
    pub fn truncate(&mut self, bytes: usize) {
        self.out.truncate(bytes);
    }

    /// `OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// A simple string.
    #[inline]
    pub fn simple(&mut self, text: &str) {
        self.out.push(b'+');
        self.line(text.as_bytes());
    }

    /// An error: its upper-case code and its text (`ERR syntax error`), without the leading `-`.
    #[inline]
    pub fn error(&mut self, line: impl AsRef<[u8]>) {
        self.out.push(b'-');
        self.line(line.as_ref());
    }

    /// [`Reply::error`] from `format_args!`.
    #[cfg(test)]
    pub(crate) fn error_args(&mut self, line: Arguments<'_>) {
        let mut text = String::new();
        // Writing to a String cannot fail. A Display that reports failure leaves a truncated text, which is still a
        // valid line.
        let _ = text.write_fmt(line);
        self.error(text);
    }

    /// An integer.
    #[inline]
    pub fn integer(&mut self, value: i64) {
        self.number_line(b':', value);
    }

    /// A bulk string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.out.reserve(bytes.len() + HEADER_BYTES_MAX + 2);
        self.bulk_header(bytes.len());
        self.out.extend_from_slice(bytes);
        self.out.extend_from_slice(b"\r\n");
    }

    /// The header of a bulk string of `bytes` bytes. The caller then writes exactly that many with [`Reply::raw`],
    /// possibly in parts, and calls [`Reply::bulk_end`].
    #[inline]
    pub(crate) fn bulk_header(&mut self, bytes: usize) {
        self.number_line(b'$', bytes as i64);
    }

    /// Ends a string begun with [`Reply::bulk_header`].
    #[inline]
    #[cfg(test)]
    pub(crate) fn bulk_end(&mut self) {
        self.out.extend_from_slice(b"\r\n");
    }

    /// Raw bytes: part of a bulk string, or replies that another node has encoded.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    /// An integer as a bulk string.
    pub fn bulk_integer(&mut self, value: i64) {
        let mut text = [0; I64_TEXT_MAX];
        let start = fill_i64(value, &mut text);
        self.bulk(text.get(start..).unwrap_or_default());
    }

    /// A null bulk string.
    #[inline]
    pub fn null(&mut self) {
        self.by_protocol(b"$-1\r\n", b"_\r\n");
    }

    /// A null array.
    #[inline]
    pub fn null_array(&mut self) {
        self.by_protocol(b"*-1\r\n", b"_\r\n");
    }

    /// The header of an array of `count` replies.
    #[inline]
    pub fn array(&mut self, count: usize) {
        self.number_line(b'*', count as i64);
    }

    /// The header of a map of `pairs` key-value pairs; in RESP2 a flat array.
    #[inline]
    pub fn map(&mut self, pairs: usize) {
        match self.protocol {
            Protocol::Resp2 => self.number_line(b'*', pairs as i64 * 2),
            Protocol::Resp3 => self.number_line(b'%', pairs as i64),
        }
    }

    /// The header of a set of `count` replies; in RESP2 an array.
    #[inline]
    pub fn set(&mut self, count: usize) {
        self.number_line(self.marker(b'*', b'~'), count as i64);
    }

    /// The header of a push message of `count` replies; in RESP2 an array.
    #[inline]
    pub fn push(&mut self, count: usize) {
        self.number_line(self.marker(b'*', b'>'), count as i64);
    }

    /// A double; in RESP2 a bulk string.
    pub fn double(&mut self, value: f64, digits: Digits) {
        let mut text = Vec::with_capacity(32);
        digits.format(value, &mut text);
        self.text_by_protocol(b',', &text);
    }

    /// A number with up to 17 decimals; in RESP2 a bulk string.
    pub fn long_double(&mut self, value: LongDouble) {
        let mut text = Vec::with_capacity(32);
        value.format(&mut text);
        self.text_by_protocol(b',', &text);
    }

    /// A boolean; in RESP2 the integer 1 or 0.
    #[inline]
    pub fn boolean(&mut self, value: bool) {
        match value {
            true => self.by_protocol(b":1\r\n", b"#t\r\n"),
            false => self.by_protocol(b":0\r\n", b"#f\r\n"),
        }
    }

    /// A verbatim string; in RESP2 a bulk string.
    pub fn verbatim(&mut self, text: &str) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text.as_bytes()),
            Protocol::Resp3 => {
                self.number_line(b'=', text.len() as i64 + 4);
                self.out.extend_from_slice(b"txt:");
                self.out.extend_from_slice(text.as_bytes());
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    /// A big number, given as decimal digits; in RESP2 a bulk string.
    pub fn big_number(&mut self, digits: &str) {
        self.text_by_protocol(b'(', digits.as_bytes());
    }

    /// Writes `text` as a line after `marker` in RESP3, and as a bulk string in RESP2.
    fn text_by_protocol(&mut self, marker: u8, text: &[u8]) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                self.out.push(marker);
                self.line(text);
            }
        }
    }

    #[inline]
    fn by_protocol(&mut self, resp2: &[u8], resp3: &[u8]) {
        self.out.extend_from_slice(match self.protocol {
            Protocol::Resp2 => resp2,
            Protocol::Resp3 => resp3,
        });
    }

    #[inline]
    fn marker(&self, resp2: u8, resp3: u8) -> u8 {
        match self.protocol {
            Protocol::Resp2 => resp2,
            Protocol::Resp3 => resp3,
        }
    }

    /// Writes `text` and CRLF. CR and LF in the text become spaces, as in Redis.
    fn line(&mut self, text: &[u8]) {
        let start = self.out.len();
        self.out.extend_from_slice(text);
        for byte in self.out.iter_mut().skip(start) {
            if matches!(byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.out.extend_from_slice(b"\r\n");
    }

    /// Writes `<marker><value>\r\n`. Most values are lengths of short strings, which are handled inline.
    #[inline]
    fn number_line(&mut self, marker: u8, value: i64) {
        let digit = |place: i64| b'0' + (value / place % 10) as u8;
        match value {
            0..10 => self.out.extend_from_slice(&[marker, digit(1), b'\r', b'\n']),
            10..100 => self.out.extend_from_slice(&[marker, digit(10), digit(1), b'\r', b'\n']),
            _ => self.long_number_line(marker, value),
        }
    }

    #[inline(never)]
    fn long_number_line(&mut self, marker: u8, value: i64) {
        let mut text = [0; I64_TEXT_MAX];
        let start = fill_i64(value, &mut text);
        let digits = text.get(start..).unwrap_or_default();
        self.out.push(marker);
        self.out.extend_from_slice(digits);
        self.out.extend_from_slice(b"\r\n");
    }
}

/// Longest header of a bulk.
const HEADER_BYTES_MAX: usize = I64_TEXT_MAX + 3;

#[cfg(test)]
mod tests {
    use super::{Protocol, Reply};

    fn check(write: impl Fn(&mut Reply<'_>), resp2: &str, resp3: &str) {
        for (protocol, expected) in [(Protocol::Resp2, resp2), (Protocol::Resp3, resp3)] {
            let mut out = b"before".to_vec();
            write(&mut Reply::new(&mut out, protocol));
            assert_eq!(String::from_utf8_lossy(&out), format!("before{expected}"), "{protocol:?}");
        }
    }

    #[test]
    fn every_reply_type_is_encoded_for_both_protocols() {
        check(|reply| reply.ok(), "+OK\r\n", "+OK\r\n");
        check(|reply| reply.simple("PONG"), "+PONG\r\n", "+PONG\r\n");
        check(|reply| reply.error("ERR no"), "-ERR no\r\n", "-ERR no\r\n");
        check(|reply| reply.integer(0), ":0\r\n", ":0\r\n");
        check(|reply| reply.integer(-42), ":-42\r\n", ":-42\r\n");
        check(|reply| reply.integer(i64::MIN), ":-9223372036854775808\r\n", ":-9223372036854775808\r\n");
        check(|reply| reply.bulk(b""), "$0\r\n\r\n", "$0\r\n\r\n");
        check(|reply| reply.bulk(b"twelve bytes"), "$12\r\ntwelve bytes\r\n", "$12\r\ntwelve bytes\r\n");
        check(|reply| reply.bulk_integer(-7), "$2\r\n-7\r\n", "$2\r\n-7\r\n");
        check(|reply| reply.null(), "$-1\r\n", "_\r\n");
        check(|reply| reply.null_array(), "*-1\r\n", "_\r\n");
        check(|reply| reply.array(3), "*3\r\n", "*3\r\n");
        check(|reply| reply.map(7), "*14\r\n", "%7\r\n");
        check(|reply| reply.set(100), "*100\r\n", "~100\r\n");
        check(|reply| reply.push(3), "*3\r\n", ">3\r\n");
        check(
            |reply| reply.double(0.1, crate::Digits::Seventeen),
            "$19\r\n0.10000000000000001\r\n",
            ",0.10000000000000001\r\n",
        );
        check(|reply| reply.double(f64::INFINITY, crate::Digits::Shortest), "$3\r\ninf\r\n", ",inf\r\n");
        check(|reply| reply.boolean(true), ":1\r\n", "#t\r\n");
        check(|reply| reply.boolean(false), ":0\r\n", "#f\r\n");
        check(|reply| reply.verbatim("hi"), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n");
        check(|reply| reply.big_number("123"), "$3\r\n123\r\n", "(123\r\n");
    }

    #[test]
    fn a_bulk_can_be_written_in_parts() {
        let parts = |reply: &mut Reply<'_>| {
            reply.bulk_header(4);
            reply.raw(b"ab");
            reply.raw(b"cd");
            reply.bulk_end();
        };
        check(parts, "$4\r\nabcd\r\n", "$4\r\nabcd\r\n");
    }

    #[test]
    fn line_breaks_become_spaces() {
        check(|reply| reply.error("ERR a\r\nb"), "-ERR a  b\r\n", "-ERR a  b\r\n");
        check(|reply| reply.error_args(format_args!("ERR {}", "a\nb")), "-ERR a b\r\n", "-ERR a b\r\n");
        check(|reply| reply.simple("a\rb"), "+a b\r\n", "+a b\r\n");
    }
}
