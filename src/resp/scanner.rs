//! The request scanner, which finds the commands in a connection's read buffer without copying or allocating.
//!
//! It accepts exactly two forms: `*N\r\n` followed by N times `$length\r\n<bytes>\r\n`, and inline lines (see
//! `inline`). There is no recursion, so input cannot nest. Error texts and limits are those of Redis 7.0.15. The
//! request length bounds the number of arguments: each takes at least six bytes, and its span eight.
//!
//! Invariant: bytes before `position` are never read again, and a line is searched for its end only once. A request
//! therefore takes linear time, however it is split into reads.
//! Invariant: the same bytes yield the same requests, refusals and error, however they are split into reads.
//! Invariant: nothing is reserved for a length that was only announced; spans grow with the bytes that have arrived.
//! Invariant: bytes before `start` belong to requests that were already returned or are being skipped, and may be
//! dropped.
//!
//! Inline arguments are unquoted in place, which is why [`Scanner::next`] takes the buffer mutably. Unquoting never
//! lengthens a text, so spans remain ranges of the one buffer and no second buffer is needed.
//!
//! There are two differences from Redis, both on input that no client sends: the CRLF after a bulk string is checked
//! rather than skipped, and a zero byte in an inline line is an ordinary byte rather than a terminator.
//!
//! Source: Redis 7.0.15 `networking.c` (`processInlineBuffer`, `processMultibulkBuffer`).

use std::ops::Range;

use annulus_base::types::Span;

use crate::error::{ProtocolError, TooLarge};
use crate::inline;
use crate::number::parse_i64;

/// Longest line: an inline request, or a count or length with its marker.
const LINE_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of arguments in a request.
const ARGUMENTS_MAX: i64 = i32::MAX as i64;
/// Longest argument that a client may announce; a longer one closes the connection (Redis's `proto-max-bulk-len`).
const BULK_BYTES_MAX: i64 = 512 * 1024 * 1024;
/// Maximum number of arguments in a request before authentication.
const UNAUTHENTICATED_ARGUMENTS_MAX: i64 = 10;
/// Longest argument before authentication.
const UNAUTHENTICATED_BULK_BYTES_MAX: i64 = 16_384;
/// Spans kept allocated between batches.
const MAX_IDLE_SPANS: usize = 4096;

/// How much of one request is buffered. A longer one is skipped and reported as [`Scanned::TooLarge`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// Longest argument (`max-pair-bytes`).
    pub argument_bytes: usize,
    /// Longest request, markers included (`query-buffer-max`).
    pub request_bytes: usize,
}

/// Whether the connection has authenticated or needs no authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthState {
    /// More than 10 arguments, or an argument over 16 KB, is a protocol error. The caller executes each request before
    /// scanning the next, because an `AUTH` lifts these limits.
    Unauthenticated,
    /// The ordinary limits.
    Authenticated,
}

/// The result of [`Scanner::next`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scanned {
    /// A request, as a non-empty range of the spans. The command name comes first.
    Request(Range<usize>),
    /// A request exceeded the limits and was skipped. The error is its reply, and scanning can continue.
    TooLarge(TooLarge),
    /// More input is needed, or a decision about a [`LongArgument`].
    Incomplete,
}

/// An argument at which the scanner has [stopped](Scanner::stop_at_long_arguments).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LongArgument {
    /// The line with its length, in the buffer. Its bytes follow.
    pub line: Range<usize>,
    /// Its length.
    pub bytes: usize,
    /// Whether it takes its request beyond [`RequestLimits::argument_bytes`].
    pub exceeds_limit: bool,
    /// The spans of the arguments before it.
    pub earlier: Range<usize>,
}

/// The scanner's state within the current request.
#[derive(Clone, Copy, Debug)]
enum ScanState {
    /// Between requests.
    Request,
    /// Before the `$` of an argument.
    Length,
    /// Before the `bytes` bytes of an argument and their CRLF.
    Body { bytes: usize },
    /// Before the `$` of a [`LongArgument`].
    Stopped { line_bytes: usize, bytes: usize },
    /// Inside a skipped argument, `left` bytes before its CRLF.
    Skip { left: usize },
    /// After an error, which is final.
    Failed(ProtocolError),
}

/// An incremental request parser over a connection's read buffer.
#[derive(Debug)]
pub struct Scanner {
    limits: RequestLimits,
    auth: AuthState,
    state: ScanState,
    /// First byte that may not be dropped yet.
    start: usize,
    /// First byte that has not been parsed.
    position: usize,
    /// There is no line end between `position` and this offset.
    searched: usize,
    /// Remaining arguments of the current request.
    arguments_left: usize,
    /// Index of the current request's first span.
    first_span: usize,
    /// Why the current request is being skipped.
    refused: Option<TooLarge>,
    /// The scanner stops at longer arguments.
    stops_above: Option<u32>,
    /// Whether the caller has replaced an argument of the current request.
    has_replaced: bool,
}

impl Scanner {
    /// Creates a scanner for an empty buffer and a connection that needs no authentication.
    #[must_use]
    pub fn new(limits: RequestLimits) -> Self {
        Scanner {
            limits,
            auth: AuthState::Authenticated,
            state: ScanState::Request,
            start: 0,
            position: 0,
            searched: 0,
            arguments_left: 0,
            first_span: 0,
            refused: None,
            stops_above: None,
            has_replaced: false,
        }
    }

    /// Replaces the limits, from the next argument on.
    pub fn set_limits(&mut self, limits: RequestLimits) {
        self.limits = limits;
    }

    /// Makes an authenticated scanner stop at each argument that has more than `bytes` or exceeds the limit, until one of the
    /// methods below is called.
    pub fn stop_at_long_arguments(&mut self, bytes: u32) {
        self.stops_above = Some(bytes);
    }

    /// The argument at which the scanner has stopped. `spans` are those of [`Scanner::next`].
    #[inline]
    #[must_use]
    pub fn long_argument(&self, spans: &[Span]) -> Option<LongArgument> {
        let ScanState::Stopped { line_bytes, bytes } = self.state else { return None };
        Some(LongArgument {
            line: self.position..self.position + line_bytes,
            bytes,
            exceeds_limit: self.exceeds_limit(self.position + line_bytes, bytes),
            earlier: self.first_span..spans.len(),
        })
    }

    /// Goes on with the long argument as with any other, which may exceed the limits.
    pub fn keep_long_argument(&mut self, buffer: &[u8], spans: &mut Vec<Span>) {
        let ScanState::Stopped { line_bytes, bytes } = self.state else { return };
        self.position += line_bytes;
        self.refuse_if_too_large(buffer, bytes, spans);
        self.state = if self.refused.is_some() { ScanState::Skip { left: bytes } } else { ScanState::Body { bytes } };
    }

    /// Goes on after the caller has replaced the long argument and its line with a short one.
    pub fn rescan_long_argument(&mut self) {
        (self.state, self.searched, self.has_replaced) = (ScanState::Length, 0, true);
    }

    /// Skips the request, and reports it as [`TooLarge::Refused`]. The line of the long argument is followed by its last `left` bytes.
    pub fn refuse_long_argument(&mut self, left: usize, spans: &mut Vec<Span>) {
        let ScanState::Stopped { line_bytes, .. } = self.state else { return };
        self.position += line_bytes;
        (self.state, self.refused) = (ScanState::Skip { left }, Some(TooLarge::Refused));
        spans.truncate(self.first_span);
    }

    /// Whether an argument of the incomplete request has been replaced.
    #[must_use]
    pub fn has_replaced_argument(&self) -> bool {
        self.has_replaced
    }

    /// Sets whether the connection has authenticated, from the next argument on.
    pub fn set_auth(&mut self, auth: AuthState) {
        self.auth = auth;
    }

    /// Returns the number of leading bytes that no later request needs: those of all requests returned so far and of
    /// skipped input. After `Incomplete`, once those requests have been executed, see [`Scanner::rebase`].
    #[must_use]
    pub fn consumed(&self) -> usize {
        self.start
    }

    /// Returns how many more bytes the current argument needs, given `buffered` bytes in the buffer. This hint for the
    /// next read is at least 1 and never exceeds what the limits allow.
    #[must_use]
    pub fn bytes_needed(&self, buffered: usize) -> usize {
        match self.state {
            ScanState::Body { bytes } => (self.position + bytes + 2).saturating_sub(buffered).max(1),
            _ => 1,
        }
    }

    /// Estimates the size of the incomplete request from the arguments that it has begun. `spans` are those of [`Scanner::next`].
    #[must_use]
    pub fn expected_bytes(&self, spans: &[Span]) -> usize {
        let complete = spans.len().saturating_sub(self.first_span);
        let (end, begun) = match self.state {
            ScanState::Body { bytes } => (self.position + bytes, complete + 1),
            ScanState::Length => (self.position, complete.max(1)),
            _ => return 0,
        };
        ((end - self.start) / begun).saturating_mul(complete + self.arguments_left)
    }

    /// Removes the spans of all returned requests from `spans`, and returns how many leading bytes the caller must drop
    /// from the buffer. Earlier ranges and spans become invalid.
    #[must_use = "these bytes must be dropped from the buffer"]
    pub fn rebase(&mut self, spans: &mut Vec<Span>) -> usize {
        let dropped = std::mem::take(&mut self.start);
        self.position -= dropped;
        self.searched = self.searched.saturating_sub(dropped);
        self.drop_spans(spans);
        for span in spans.iter_mut() {
            // The current request's spans lie after `start`, and their buffer is smaller than 4 GB.
            span.start -= dropped as u32;
        }
        if spans.capacity() > MAX_IDLE_SPANS {
            spans.shrink_to(MAX_IDLE_SPANS);
        }
        dropped
    }

    /// Removes the spans of all returned requests from `spans`, but leaves the bytes in place. This lets a caller with
    /// much more buffered input drop bytes rarely, instead of moving the rest each time.
    pub fn drop_spans(&mut self, spans: &mut Vec<Span>) {
        spans.drain(..self.first_span.min(spans.len()));
        self.first_span = 0;
    }

    /// Scans for the next request. `buffer` must contain the bytes of the previous call, both up to
    /// [`Scanner::consumed`] and beyond, minus those dropped at a [`Scanner::rebase`], followed by newly read bytes.
    /// Spans are appended to `spans`; those of an incomplete request stay there for the next call.
    ///
    /// # Errors
    /// [`ProtocolError`]; every later call returns the same error.
    #[inline]
    pub fn next(&mut self, buffer: &mut [u8], spans: &mut Vec<Span>) -> Result<Scanned, ProtocolError> {
        let found = self.advance(buffer, spans);
        if let Err(error) = found {
            self.state = ScanState::Failed(error);
        }
        found
    }

    fn advance(&mut self, buffer: &mut [u8], spans: &mut Vec<Span>) -> Result<Scanned, ProtocolError> {
        // Spans have 32-bit offsets, so input beyond 4 GB waits until the caller drops earlier bytes.
        let visible = buffer.len().min(u32::MAX as usize);
        let Some(buffer) = buffer.get_mut(..visible) else { return Ok(Scanned::Incomplete) };
        loop {
            let progress = match self.state {
                ScanState::Request => self.begin(buffer, spans)?,
                ScanState::Length => self.arguments(buffer, spans)?,
                ScanState::Body { bytes } => self.body(buffer, bytes, spans)?,
                ScanState::Stopped { .. } => Progress::Incomplete,
                ScanState::Skip { left } => self.skip(buffer, left)?,
                ScanState::Failed(error) => return Err(error),
            };
            match progress {
                Progress::Continue => {}
                Progress::Incomplete => return Ok(Scanned::Incomplete),
                Progress::Complete => return Ok(self.finish(spans)),
            }
        }
    }

    /// Reads a request's first line.
    #[inline]
    fn begin(&mut self, buffer: &mut [u8], spans: &mut Vec<Span>) -> Result<Progress, ProtocolError> {
        let Some(&marker) = buffer.get(self.position) else { return Ok(Progress::Incomplete) };
        if marker != b'*' {
            return self.inline(buffer, spans);
        }
        let Some(count) = self.number(buffer, &COUNT)? else { return Ok(Progress::Incomplete) };
        if count > ARGUMENTS_MAX {
            return Err(ProtocolError::InvalidCount);
        }
        if count > UNAUTHENTICATED_ARGUMENTS_MAX && self.auth == AuthState::Unauthenticated {
            return Err(ProtocolError::UnauthenticatedCount);
        }
        if count <= 0 {
            self.start = self.position;
            return Ok(Progress::Continue);
        }
        self.arguments_left = count as usize;
        self.state = ScanState::Length;
        self.arguments(buffer, spans)
    }

    /// Reads arguments as long as they are complete.
    #[inline]
    fn arguments(&mut self, buffer: &[u8], spans: &mut Vec<Span>) -> Result<Progress, ProtocolError> {
        self.short_arguments(buffer, spans);
        while self.arguments_left > 0 {
            let line_start = self.position;
            let Some(length) = self.number(buffer, &LENGTH)? else {
                self.consume_if_refused();
                return Ok(Progress::Incomplete);
            };
            let bytes = self.check_length(length)?;
            if self.is_long(bytes) {
                self.state = ScanState::Stopped { line_bytes: self.position - line_start, bytes };
                self.position = line_start;
                return Ok(Progress::Incomplete);
            }
            self.refuse_if_too_large(buffer, bytes, spans);
            if self.refused.is_some() {
                self.state = ScanState::Skip { left: bytes };
                return Ok(Progress::Continue);
            }
            if let Progress::Incomplete = self.body(buffer, bytes, spans)? {
                return Ok(Progress::Incomplete);
            }
        }
        Ok(Progress::Complete)
    }

    /// Fast path for nearly all arguments: consumes those that are complete, well formed, under 1,000 bytes and well within
    /// the limits. It stops silently at any other, and keeps its position in registers.
    #[inline]
    fn short_arguments(&mut self, buffer: &[u8], spans: &mut Vec<Span>) {
        if self.refused.is_some() {
            return;
        }
        let (mut position, mut left) = (self.position, self.arguments_left);
        let argument_limit = self.limits.argument_bytes / 2;
        let request_limit = self.start.saturating_add(self.limits.request_bytes);
        while left > 0 {
            let Some((bytes, line_bytes)) = short_number(buffer, position, b'$') else { break };
            let body = position + line_bytes;
            let end = body + bytes;
            if buffer.get(end..end + 2) != Some(b"\r\n") || bytes > argument_limit || end + 2 > request_limit {
                break;
            }
            spans.push(Span { start: body as u32, len: bytes as u32 });
            position = end + 2;
            left -= 1;
        }
        self.position = position;
        self.arguments_left = left;
    }

    #[inline]
    fn check_length(&self, length: i64) -> Result<usize, ProtocolError> {
        if !(0..=BULK_BYTES_MAX).contains(&length) {
            return Err(ProtocolError::InvalidLength);
        }
        if length > UNAUTHENTICATED_BULK_BYTES_MAX && self.auth == AuthState::Unauthenticated {
            return Err(ProtocolError::UnauthenticatedLength);
        }
        Ok(length as usize)
    }

    #[inline]
    fn is_long(&self, bytes: usize) -> bool {
        self.stops_above.is_some_and(|above| bytes > above as usize || self.exceeds_limit(self.position, bytes))
            && self.auth == AuthState::Authenticated
            && self.refused.is_none()
    }

    #[inline]
    fn exceeds_limit(&self, position: usize, bytes: usize) -> bool {
        bytes > self.limits.argument_bytes / 2 && position - self.start + bytes > self.limits.argument_bytes
    }

    /// Starts skipping the request if an argument of `bytes` bytes at `position` exceeds a limit.
    #[inline]
    fn refuse_if_too_large(&mut self, buffer: &[u8], bytes: usize, spans: &mut Vec<Span>) {
        let too_large = if bytes > self.limits.argument_bytes && !self.is_restore_payload(buffer, spans) {
            TooLarge::Argument { bytes, limit: self.limits.argument_bytes }
        } else if self.position - self.start + bytes + 2 > self.limits.request_bytes {
            TooLarge::Request { limit: self.limits.request_bytes }
        } else {
            return;
        };
        self.refused.get_or_insert(too_large);
        spans.truncate(self.first_span);
    }

    /// Whether the next argument is the payload of a RESTORE. That may contain many elements which are stored
    /// separately, so its decoder checks the size limit.
    fn is_restore_payload(&self, buffer: &[u8], spans: &[Span]) -> bool {
        let [name, _, _] = spans.get(self.first_span..).unwrap_or_default() else { return false };
        let name = buffer.get(name.start as usize..(name.start + name.len) as usize);
        name.is_some_and(|name| name.eq_ignore_ascii_case(b"RESTORE"))
    }

    /// Consumes an argument of `bytes` bytes at `position` if it is complete.
    #[inline]
    fn body(&mut self, buffer: &[u8], bytes: usize, spans: &mut Vec<Span>) -> Result<Progress, ProtocolError> {
        let end = self.position + bytes;
        match buffer.get(end..end + 2) {
            Some(b"\r\n") => {}
            Some(_) => return Err(ProtocolError::ExpectedLineEnd),
            None => {
                self.state = ScanState::Body { bytes };
                return Ok(Progress::Incomplete);
            }
        }
        spans.push(Span { start: self.position as u32, len: bytes as u32 });
        self.position = end + 2;
        self.arguments_left -= 1;
        self.state = ScanState::Length;
        Ok(Progress::Continue)
    }

    /// Skips an argument of a refused request.
    fn skip(&mut self, buffer: &[u8], left: usize) -> Result<Progress, ProtocolError> {
        let here = left.min(buffer.len().saturating_sub(self.position));
        self.position += here;
        self.start = self.position;
        self.state = ScanState::Skip { left: left - here };
        if left > here {
            return Ok(Progress::Incomplete);
        }
        match buffer.get(self.position..self.position + 2) {
            Some(b"\r\n") => {}
            Some(_) => return Err(ProtocolError::ExpectedLineEnd),
            None => return Ok(Progress::Incomplete),
        }
        self.position += 2;
        self.arguments_left -= 1;
        self.state = ScanState::Length;
        Ok(Progress::Continue)
    }

    /// Lets the caller drop the skipped part of a refused request.
    fn consume_if_refused(&mut self) {
        if self.refused.is_some() {
            self.start = self.position;
        }
    }

    /// Completes the request that ends at `position`.
    #[inline]
    fn finish(&mut self, spans: &[Span]) -> Scanned {
        (self.state, self.has_replaced) = (ScanState::Request, false);
        self.start = self.position;
        let range = self.first_span..spans.len();
        self.first_span = range.end;
        match self.refused.take() {
            None => Scanned::Request(range),
            Some(too_large) => Scanned::TooLarge(too_large),
        }
    }

    /// Consumes a line with a marker and a number at `position`. Returns `None` if it is incomplete.
    #[inline]
    fn number(&mut self, buffer: &[u8], kind: &NumberLine) -> Result<Option<i64>, ProtocolError> {
        match short_number(buffer, self.position, kind.marker) {
            Some((value, line_bytes)) => {
                self.position += line_bytes;
                Ok(Some(value as i64))
            }
            None => self.slow_number(buffer, kind),
        }
    }

    /// [`Scanner::number`] for lines that are long, incomplete or invalid.
    #[inline(never)]
    fn slow_number(&mut self, buffer: &[u8], kind: &NumberLine) -> Result<Option<i64>, ProtocolError> {
        let Some(line_end) = self.find_line_end(buffer, b'\r', kind.too_big)? else { return Ok(None) };
        // The line ends with two bytes; wait for the second.
        let Some(&line_feed) = buffer.get(line_end + 1) else { return Ok(None) };
        let Some((&marker, digits)) = buffer.get(self.position..line_end).and_then(<[u8]>::split_first) else {
            return Err(ProtocolError::ExpectedBulk(b'\r'));
        };
        if marker != kind.marker {
            return Err(ProtocolError::ExpectedBulk(marker));
        }
        if line_feed != b'\n' {
            return Err(kind.invalid);
        }
        let value = parse_i64(digits).ok_or(kind.invalid)?;
        self.position = line_end + 2;
        Ok(Some(value))
    }

    /// Reads an inline request.
    #[inline(never)]
    fn inline(&mut self, buffer: &mut [u8], spans: &mut Vec<Span>) -> Result<Progress, ProtocolError> {
        let Some(line_end) = self.find_line_end(buffer, b'\n', ProtocolError::InlineTooBig)? else {
            return Ok(Progress::Incomplete);
        };
        let start = self.position;
        let Some(line) = buffer.get_mut(start..line_end) else { return Ok(Progress::Incomplete) };
        inline::split(line, start, spans).ok_or(ProtocolError::UnbalancedQuotes)?;
        self.position = line_end + 1;
        let arguments = spans.get(self.first_span..).unwrap_or_default();
        if arguments.is_empty() {
            self.start = self.position;
            return Ok(Progress::Continue);
        }
        let longest = arguments.iter().map(|span| span.len as usize).find(|&bytes| bytes > self.limits.argument_bytes);
        if let Some(bytes) = longest {
            self.refuse_if_too_large(buffer, bytes, spans);
        }
        Ok(Progress::Complete)
    }

    /// Finds the `end` byte of the line at `position`, resuming where the previous search stopped.
    fn find_line_end(
        &mut self,
        buffer: &[u8],
        end: u8,
        too_big: ProtocolError,
    ) -> Result<Option<usize>, ProtocolError> {
        let from = self.searched.max(self.position);
        let limit = buffer.len().min(self.position + LINE_BYTES_MAX + 1);
        let unseen = buffer.get(from..limit).unwrap_or_default();
        if let Some(index) = unseen.iter().position(|&byte| byte == end) {
            self.searched = from + index;
            return Ok(Some(from + index));
        }
        self.searched = limit.max(from);
        if buffer.len() - self.position > LINE_BYTES_MAX { Err(too_big) } else { Ok(None) }
    }
}

/// The outcome of one step of the scanner.
enum Progress {
    /// Continue in the next state.
    Continue,
    /// More input is needed.
    Incomplete,
    /// The request is complete.
    Complete,
}

/// A kind of line that consists of a marker and a number.
struct NumberLine {
    marker: u8,
    invalid: ProtocolError,
    too_big: ProtocolError,
}

const COUNT: NumberLine =
    NumberLine { marker: b'*', invalid: ProtocolError::InvalidCount, too_big: ProtocolError::CountTooBig };
const LENGTH: NumberLine =
    NumberLine { marker: b'$', invalid: ProtocolError::InvalidLength, too_big: ProtocolError::LengthTooBig };

/// Parses a complete line at `position` with a number of at most three digits. Returns the number and the line's length
/// including marker and CRLF.
#[inline]
fn short_number(buffer: &[u8], position: usize, marker: u8) -> Option<(usize, usize)> {
    // No argument is shorter than `$0\r\n\r\n`, so a complete request always has six bytes here, and one bounds check
    // suffices.
    let &[first, a, b, c, d, e] = buffer.get(position..)?.first_chunk::<6>()?;
    let digit = |byte: u8| usize::from(byte.wrapping_sub(b'0'));
    if first != marker {
        None
    } else if (b, c) == (b'\r', b'\n') {
        (digit(a) <= 9).then_some((digit(a), 4))
    } else if (c, d) == (b'\r', b'\n') {
        ((1..=9).contains(&digit(a)) && digit(b) <= 9).then_some((digit(a) * 10 + digit(b), 5))
    } else if (d, e) == (b'\r', b'\n') {
        let plain = (1..=9).contains(&digit(a)) && digit(b) <= 9 && digit(c) <= 9;
        plain.then_some((digit(a) * 100 + digit(b) * 10 + digit(c), 6))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use annulus_base::types::{Args, Span};

    use super::{ARGUMENTS_MAX, AuthState, LINE_BYTES_MAX, RequestLimits, Scanned, Scanner};

    const LIMITS: RequestLimits = RequestLimits { argument_bytes: 40_000, request_bytes: 100_000 };

    #[test]
    fn size_of_an_incomplete_request_is_estimated_from_its_start() {
        let expected = |input: String| {
            let (mut scanner, mut input, mut spans) = (Scanner::new(LIMITS), input.into_bytes(), Vec::new());
            while scanner.next(&mut input, &mut spans).unwrap() != Scanned::Incomplete {}
            scanner.expected_bytes(&spans) / 1000
        };
        assert_eq!(expected("PING\r\n".to_owned()), 0);
        assert_eq!(expected("PING\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$30000\r\nxx".to_owned()), 30);
        assert_eq!(expected(format!("*50\r\n{}", format!("$1000\r\n{:1000}\r\n", "").repeat(2))), 50);
    }

    /// Feeds `input` in reads of `chunk` bytes, dropping consumed bytes after each, and returns the requests and
    /// errors.
    fn scan(input: &[u8], chunk: usize, auth: AuthState) -> Vec<String> {
        let mut scanner = Scanner::new(LIMITS);
        scanner.set_auth(auth);
        let (mut buffer, mut spans, mut found) = (Vec::new(), Vec::<Span>::new(), Vec::new());
        for read in input.chunks(chunk) {
            buffer.extend_from_slice(read);
            loop {
                match scanner.next(&mut buffer, &mut spans) {
                    Ok(Scanned::Request(range)) => found.push(text(Args::new(&buffer, &spans[range]))),
                    Ok(Scanned::TooLarge(too_large)) => found.push(too_large.to_string()),
                    Ok(Scanned::Incomplete) => break,
                    Err(error) => {
                        assert_eq!(scanner.next(&mut buffer, &mut spans), Err(error), "errors are final");
                        found.push(error.to_string());
                        return found;
                    }
                }
            }
            assert!(buffer.len() - scanner.consumed() <= LIMITS.request_bytes + chunk);
            buffer.drain(..scanner.rebase(&mut spans));
        }
        found
    }

    fn text(args: Args<'_>) -> String {
        let words: Vec<_> = args.iter().map(|arg| arg.escape_ascii().to_string()).collect();
        words.join("|")
    }

    /// Scans `input` at once, byte by byte and in reads of 7 bytes; all must yield `expected`.
    fn check_as(auth: AuthState, input: impl AsRef<[u8]>, expected: &[&str]) {
        let input = input.as_ref();
        for chunk in [input.len().max(1), 1, 7] {
            let found = scan(input, chunk, auth);
            let shown = &input[..input.len().min(80)];
            assert_eq!(found, expected, "{} in reads of {chunk}", shown.escape_ascii());
        }
    }

    fn check(input: impl AsRef<[u8]>, expected: &[&str]) {
        check_as(AuthState::Authenticated, input, expected);
    }

    #[test]
    fn requests_are_found_in_order() {
        check("*1\r\n$4\r\nPING\r\n", &["PING"]);
        check(
            "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$4\r\na\r\nb\r\n*2\r\n$3\r\nGET\r\n$0\r\n\r\n",
            &["SET|k|a\\r\\nb", "GET|"],
        );
        check("*2\r\n$3\r\nGET\r\n$1\r\n", &[]);
        let long = "x".repeat(12_345);
        check(
            format!("*11\r\n{}", format!("$12345\r\n{long}\r\n").repeat(1) + &"$1\r\ny\r\n".repeat(10)),
            &[&(long + &"|y".repeat(10))],
        );
    }

    #[test]
    fn empty_requests_are_ignored() {
        check("*0\r\n*-1\r\n*-7\r\n\r\n\n   \r\n*1\r\n$1\r\nx\r\n", &["x"]);
    }

    #[test]
    fn protocol_errors_match_redis() {
        for (input, error) in [
            ("*2147483648\r\n", "invalid multibulk length"),
            ("*x\r\n", "invalid multibulk length"),
            ("*\r\n", "invalid multibulk length"),
            ("*+1\r\n", "invalid multibulk length"),
            ("*01\r\n", "invalid multibulk length"),
            ("*1\rx", "invalid multibulk length"),
            ("*1\n$1\r\n", "invalid multibulk length"),
            ("*99999999999999999999\r\n", "invalid multibulk length"),
            ("*1\r\nx4\r\nPING\r\n", "expected '$', got 'x'"),
            ("*1\r\n*1\r\n", "expected '$', got '*'"),
            ("*1\r\n\r\n", "expected '$', got '\r'"),
            ("*1\r\n$\r\n", "invalid bulk length"),
            ("*1\r\n$-1\r\n", "invalid bulk length"),
            ("*1\r\n$1x\r\n", "invalid bulk length"),
            ("*1\r\n$536870913\r\n", "invalid bulk length"),
            ("*1\r\n$4\r\nPINGxx", "expected CRLF after bulk"),
            ("SET k \"v\r\n", "unbalanced quotes in request"),
            ("SET k 'v'x\r\n", "unbalanced quotes in request"),
        ] {
            check(input, &[&format!("ERR Protocol error: {error}")]);
            check(format!("PING\r\n{input}"), &["PING", &format!("ERR Protocol error: {error}")]);
        }
    }

    #[test]
    fn lines_have_a_limit() {
        for (start, error) in [
            ("", "too big inline request"),
            ("*", "too big mbulk count string"),
            ("*1\r\n$", "too big bulk count string"),
        ] {
            let line = "1".repeat(LINE_BYTES_MAX + 1);
            check(format!("{start}{line}"), &[&format!("ERR Protocol error: {error}")]);
        }
        let line = "a ".repeat(LINE_BYTES_MAX / 2);
        check(format!("{line}\n"), &[line.trim().replace(' ', "|").as_str()]);
        check(format!("{line}\r\n"), &["ERR Protocol error: too big inline request"]);
    }

    #[test]
    fn unauthenticated_requests_have_low_limits() {
        let check = |input: String, expected: &[&str]| check_as(AuthState::Unauthenticated, input, expected);
        check("*10\r\n".to_owned() + &"$1\r\na\r\n".repeat(10), &["a|a|a|a|a|a|a|a|a|a"]);
        check("*11\r\n".to_owned(), &["ERR Protocol error: unauthenticated multibulk length"]);
        check("*1\r\n$16384\r\n".to_owned(), &[]);
        check("*1\r\n$16385\r\n".to_owned(), &["ERR Protocol error: unauthenticated bulk length"]);
    }

    #[test]
    fn inline_requests_follow_the_quoting_rules() {
        for (line, expected) in [
            ("PING", "PING"),
            ("  set\tk  v  ", "set|k|v"),
            ("set k \"a b\"", "set|k|a b"),
            (r#"set k "\n\r\t\b\a\"\\\q""#, r#"set|k|\n\r\t\x08\x07\"\\q"#),
            (r#"set k "\x41\xff\xg1\x4""#, r"set|k|A\xffxg1x4"),
            (r#"set k 'a\'b\n"'"#, r#"set|k|a\'b\\n\""#),
            (r#"a"b c"  d'e'"#, "ab c|de"),
            (r#""" ''"#, "|"),
        ] {
            check(format!("{line}\r\n"), &[expected]);
            check(format!("{line}\nPING\n"), &[expected, "PING"]);
        }
    }

    #[test]
    fn oversized_request_is_skipped_and_scanning_continues() {
        let (big, ping) = ("v".repeat(40_001), "*1\r\n$4\r\nPING\r\n");
        let payload = format!("*4\r\n$7\r\nrestore\r\n$1\r\nk\r\n$1\r\n0\r\n$50000\r\n{}\r\n", "x".repeat(50_000));
        check(payload, &[&format!("restore|k|0|{}", "x".repeat(50_000))]);
        let error = "ERR argument of 40001 bytes exceeds max-pair-bytes (40000)";
        check(format!("{ping}*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$40001\r\n{big}\r\n{ping}"), &["PING", error, "PING"]);
        check(format!("*3\r\n$40001\r\n{big}\r\n$1\r\nk\r\n$40001\r\n{big}\r\n{ping}"), &[error, "PING"]);
        check(format!("SET k {big}\r\n{ping}"), &[error, "PING"]);
        let fits = "v".repeat(40_000);
        check(format!("*1\r\n$40000\r\n{fits}\r\n"), &[&fits]);
        let mut many = "*4\r\n".to_owned();
        (0..4).for_each(|_| write!(many, "$30000\r\n{}\r\n", "v".repeat(30_000)).expect("a String"));
        check(many + ping, &["ERR request exceeds query-buffer-max (100000)", "PING"]);
        check(format!("*2\r\n$40001\r\n{big}\r\nx\r\n"), &["ERR Protocol error: expected '$', got 'x'"]);
        check(format!("*2\r\n$40001\r\n{big}xx"), &["ERR Protocol error: expected CRLF after bulk"]);
    }

    #[test]
    fn announced_argument_count_reserves_nothing() {
        for count in [1_400_001, ARGUMENTS_MAX] {
            let input = format!("*{count}\r\n") + &"$0\r\n\r\n".repeat(10);
            let (mut scanner, mut spans) = (Scanner::new(LIMITS), Vec::new());
            assert_eq!(scanner.next(&mut input.into_bytes(), &mut spans), Ok(Scanned::Incomplete));
            assert!(spans.capacity() < 100, "nothing is reserved for what was announced");
        }
    }

    #[test]
    fn partial_argument_reports_missing_bytes() {
        let (mut scanner, mut spans) = (Scanner::new(LIMITS), Vec::new());
        let mut input = b"*2\r\n$1\r\nx\r\n$1000\r\nabc".to_vec();
        assert_eq!(scanner.next(&mut input, &mut spans), Ok(Scanned::Incomplete));
        assert_eq!((scanner.consumed(), scanner.bytes_needed(input.len())), (0, 999));
    }
}
