//! Framing: the header of every message, frame encoding, and splitting a byte stream into frames.
//!
//! A large message may be sent as *fragments*: frames with the message's header, a flag in
//! the kind byte and a part of its body. Whole frames may come between them, but no fragments of another message.

use annulus_base::codec::{Reader, crc64, put_u32, put_u64};
use annulus_base::types::Epoch;
use annulus_model::causality::Time;
use bytes::{Buf, Bytes, BytesMut};

use crate::wire::format::{CHECKSUM_BYTES, FRAME_LIMIT, FRAME_OVERHEAD, HEADER_BYTES, LENGTH_BYTES, MessageKind};
use crate::wire::{BODY_LIMIT, WireError};

/// Flags in the kind byte: a fragment that others follow, and the last fragment.
const MORE_FRAGMENTS: u8 = 0x40;
const LAST_FRAGMENT: u8 = 0x20;

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The kind of message.
    pub kind: MessageKind,
    /// The requester's ID for the request, which its response repeats.
    pub request: u64,
    /// The epoch of the sender's topology.
    pub epoch: Epoch,
    /// The sender's hybrid logical clock.
    pub time: Time,
    /// Milliseconds until the requester gives up; zero in responses.
    pub time_left_ms: u32,
}

/// A complete frame with a valid checksum, whose body is not decoded yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// Its header.
    pub header: FrameHeader,
    /// Its encoded message.
    pub body: Bytes,
}

/// Appends a frame to `out`.
///
/// # Panics
/// If the body is longer than [`BODY_LIMIT`].
pub fn put_frame(out: &mut Vec<u8>, header: &FrameHeader, body: &[u8]) {
    put_with_flags(out, header, 0, body);
}

/// Appends a fragment of the message with `header` to `out`.
pub(crate) fn put_fragment(out: &mut Vec<u8>, header: &FrameHeader, part: &[u8], is_last: bool) {
    put_with_flags(out, header, if is_last { LAST_FRAGMENT } else { MORE_FRAGMENTS }, part);
}

#[inline]
fn put_with_flags(out: &mut Vec<u8>, header: &FrameHeader, flags: u8, body: &[u8]) {
    assert!(body.len() <= BODY_LIMIT, "a body of {} bytes does not fit into a frame", body.len());
    let start = out.len();
    out.reserve(FRAME_OVERHEAD + body.len());
    put_u32(out, (HEADER_BYTES + body.len() + CHECKSUM_BYTES) as u32);
    out.push(header.kind as u8 | flags);
    put_u64(out, header.request);
    put_u64(out, header.epoch.0);
    put_u64(out, header.time.0);
    put_u32(out, header.time_left_ms);
    out.extend_from_slice(body);
    let checksum = crc64(out.get(start..).unwrap_or(&[]));
    put_u64(out, checksum);
}

/// Buffers the bytes of a stream and splits them into frames.
///
/// Polling for an incomplete frame costs only a check of its length.
#[derive(Debug)]
pub struct FrameDecoder {
    limit: usize,
    input: BytesMut,
    /// The header and the body so far of a message that arrives in fragments.
    partial: Option<(FrameHeader, Vec<u8>)>,
}

impl FrameDecoder {
    /// Creates an empty decoder that rejects frames of more than `limit` bytes.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        FrameDecoder { limit: limit.min(FRAME_LIMIT), input: BytesMut::new(), partial: None }
    }

    /// Where received bytes are appended.
    pub fn input(&mut self) -> &mut BytesMut {
        &mut self.input
    }

    /// Whether it has a part of a message. Call it once there is no next frame.
    pub(crate) fn is_incomplete(&self) -> bool {
        !self.input.is_empty() || self.partial.is_some()
    }

    /// Returns the next frame, or `None` until more bytes arrive.
    ///
    /// # Errors
    /// The bytes are not a valid frame. The stream cannot be used any more.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, WireError> {
        loop {
            match self.next_with_flags()? {
                None => return Ok(None),
                Some((frame, 0)) => return Ok(Some(frame)),
                Some((fragment, flags)) => {
                    if let Some(whole) = self.add_fragment(&fragment, flags)? {
                        return Ok(Some(whole));
                    }
                }
            }
        }
    }

    /// Returns the whole message if `fragment` completes it.
    #[cold]
    fn add_fragment(&mut self, fragment: &Frame, flags: u8) -> Result<Option<Frame>, WireError> {
        let (header, body) = self.partial.get_or_insert_with(|| (fragment.header, Vec::new()));
        if *header != fragment.header || flags == MORE_FRAGMENTS | LAST_FRAGMENT {
            return Err(WireError::Order { what: "fragments" });
        }
        let length = body.len() + fragment.body.len();
        if FRAME_OVERHEAD + length > self.limit {
            return Err(WireError::Length {
                announced: FRAME_OVERHEAD + length,
                least: FRAME_OVERHEAD,
                most: self.limit,
            });
        }
        if length > body.capacity() {
            // Growing may block the reactor for a copy, so the steps are few.
            body.reserve_exact((4 * length).min(self.limit) - body.len());
        }
        body.extend_from_slice(&fragment.body);
        let whole = self.partial.take_if(|_| flags == LAST_FRAGMENT);
        Ok(whole.map(|(header, body)| Frame { header, body: body.into() }))
    }

    /// Returns the next frame or fragment, with the flags of its kind.
    #[inline]
    fn next_with_flags(&mut self) -> Result<Option<(Frame, u8)>, WireError> {
        let Some(length) = self.input.first_chunk::<LENGTH_BYTES>() else { return Ok(None) };
        let total = LENGTH_BYTES + u32::from_le_bytes(*length) as usize;
        if !(FRAME_OVERHEAD..=self.limit).contains(&total) {
            return Err(WireError::Length { announced: total, least: FRAME_OVERHEAD, most: self.limit });
        }
        if self.input.len() < total {
            return Ok(None);
        }
        let mut bytes = self.input.split_to(total).freeze();
        let (header, flags) = read_header(&bytes)?;
        bytes.advance(LENGTH_BYTES + HEADER_BYTES);
        bytes.truncate(bytes.len() - CHECKSUM_BYTES);
        Ok(Some((Frame { header, body: bytes }, flags)))
    }
}

/// Verifies the checksum of a complete frame and decodes its header and flags.
fn read_header(frame: &[u8]) -> Result<(FrameHeader, u8), WireError> {
    let mut reader = Reader::new(frame);
    let covered = reader.bytes(frame.len().saturating_sub(CHECKSUM_BYTES))?;
    if reader.u64()? != crc64(covered) {
        return Err(WireError::Checksum { bytes: frame.len() });
    }
    let mut reader = Reader::new(covered);
    reader.u32()?;
    let kind = reader.u8()?;
    let flags = kind & (MORE_FRAGMENTS | LAST_FRAGMENT);
    let kind = MessageKind::from_byte(kind ^ flags).ok_or_else(|| WireError::value("kind", kind))?;
    let request = reader.u64()?;
    let epoch = Epoch(reader.u64()?);
    let time = read_time(&mut reader)?;
    let time_left_ms = reader.u32()?;
    if kind.is_answer() && time_left_ms != 0 {
        return Err(WireError::value("remaining time in a response", time_left_ms));
    }
    Ok((FrameHeader { kind, request, epoch, time, time_left_ms }, flags))
}

/// Reads a time and checks that it is in the clock's range.
#[inline]
pub(super) fn read_time(reader: &mut Reader<'_>) -> Result<Time, WireError> {
    let time = Time(reader.u64()?);
    if time < Time::LIMIT { Ok(time) } else { Err(WireError::value("time", time.0)) }
}
