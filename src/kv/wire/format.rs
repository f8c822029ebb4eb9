//! The frame layout, message kinds and size limits.
//!
//! ```text
//! +------------+---------+-------------+-----------+----------+---------------+------+------------+
//! | length u32 | kind u8 | request u64 | epoch u64 | time u64 | time left u32 | body | CRC-64 u64 |
//! +------------+---------+-------------+-----------+----------+---------------+------+------------+
//! length     of everything after it
//! request    the sender's ID for this request, which its response repeats
//! epoch      of the sender's topology                        time   the sender's hybrid logical clock
//! time left  milliseconds until the requester gives up; zero in responses
//! CRC-64     of everything before it, including the length (`codec::crc64`)
//!
//! body of ping and pong      empty
//! body of a cold message     topic u8, then bytes in that topic's encoding, to the end
//! body of a page or a count  see `page.rs`, also for their responses
//! body of a refused frame    refusal, then data for the requester (on an epoch mismatch: the topology), to the end
//! body of all others         count u16, then that many items; each item's file shows its layout
//! count                      bit 0x8000: the items belong to several clients
//! refusal                    reason u8, text (length varint, UTF-8)
//! ```
//!
//! Integers are little-endian; lengths and counts inside items are varints. The handshake negotiates the protocol
//! version, so frames carry none.

use crate::thresholds::Threshold;

/// The kind of message in a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum MessageKind {
    /// A liveness check.
    Ping = 1,
    /// A read of cells.
    Read = 2,
    /// Records to merge.
    Write = 3,
    /// Forwarded commands.
    Forward = 4,
    /// A message that another module encodes.
    Cold = 5,
    /// A request for a page of keys. The code 6 is skipped, because its response code would be that of a refusal.
    Page = 7,
    /// A request for the number of keys in some slots.
    Count = 8,
    /// The response to [`MessageKind::Ping`].
    Pong = 0x81,
    /// The response to [`MessageKind::Read`].
    ReadAnswer = 0x82,
    /// The response to [`MessageKind::Write`].
    WriteAnswer = 0x83,
    /// The response to [`MessageKind::Forward`].
    ForwardAnswer = 0x84,
    /// The response to [`MessageKind::Cold`].
    ColdAnswer = 0x85,
    /// The response to any request of which nothing was executed.
    Refused = 0x86,
    /// The response to [`MessageKind::Page`].
    PageAnswer = 0x87,
    /// The response to [`MessageKind::Count`].
    CountAnswer = 0x88,
}

const KINDS: [MessageKind; 15] = [
    MessageKind::Ping,
    MessageKind::Read,
    MessageKind::Write,
    MessageKind::Forward,
    MessageKind::Cold,
    MessageKind::Page,
    MessageKind::Count,
    MessageKind::Pong,
    MessageKind::ReadAnswer,
    MessageKind::WriteAnswer,
    MessageKind::ForwardAnswer,
    MessageKind::ColdAnswer,
    MessageKind::Refused,
    MessageKind::PageAnswer,
    MessageKind::CountAnswer,
];

impl MessageKind {
    /// Returns the kind with this code.
    #[must_use]
    pub(crate) fn from_byte(byte: u8) -> Option<MessageKind> {
        KINDS.into_iter().find(|kind| *kind as u8 == byte)
    }

    /// Whether it is a response.
    #[must_use]
    pub(crate) fn is_answer(self) -> bool {
        self as u8 & 0x80 != 0
    }

    /// Whether a frame of kind `answer` is a valid response to this kind.
    #[must_use]
    pub(crate) fn is_answered_by(self, answer: MessageKind) -> bool {
        !self.is_answer() && (answer == MessageKind::Refused || answer as u8 == self as u8 | 0x80)
    }
}

/// Bytes of a frame's length prefix.
pub(super) const LENGTH_BYTES: usize = 4;
/// Bytes of the header after the length.
pub(super) const HEADER_BYTES: usize = 1 + 8 + 8 + 8 + 4;
/// Bytes of the checksum after the body.
pub(super) const CHECKSUM_BYTES: usize = 8;

/// Bytes of a frame that are not its body.
pub(crate) const FRAME_OVERHEAD: usize = LENGTH_BYTES + HEADER_BYTES + CHECKSUM_BYTES;
/// The maximum frame size: room for the greatest `max-pair-bytes` (512 MB), siblings and overhead.
pub(crate) const FRAME_LIMIT: usize = 1 << 30;
/// The maximum body size.
pub(crate) const BODY_LIMIT: usize = FRAME_LIMIT - FRAME_OVERHEAD;
/// The maximum number of items in a frame.
pub(crate) const ITEMS_LIMIT: usize = 4096;
/// The maximum length of a refusal's text in bytes; longer texts are truncated.
pub(crate) const TEXT_LIMIT: usize = 512;

const _: () = assert!(
    Threshold::FrameBytes.production() < FRAME_LIMIT
        && FRAME_LIMIT <= u32::MAX as usize
        && ITEMS_LIMIT <= u16::MAX as usize
);
