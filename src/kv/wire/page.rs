//! Requests for a page of a replica's keys and for its key count, on which SCAN, KEYS, RANDOMKEY and DBSIZE are built.
//!
//! ```text
//! page      database u8 | cursor u64 | end slot u16 | keys to examine u32 | flags u8 | [pattern, prefixed]
//! response  next cursor u64, 0 at the end | keys examined, varint | count, varint | count x (fingerprint u64 | key, prefixed)
//! count     database u8 | one bit for each slot, lowest first, 2048 bytes
//! response  number of keys u64
//! ```
//!
//! A fingerprint identifies the visible versions of a key, and is equal on replicas that see the same ones. It is never
//! zero, which stands for a key without versions. In a page with tombstones, it is odd for a value and even for a tombstone.

use annulus_base::codec::{Reader, put_bytes, put_u16, put_u32, put_u64, put_varint};
use annulus_base::types::{Database, SLOTS, Slot};

use crate::wire::batch::read_database;
use crate::wire::{MessageKind, PeerMessage, WireError};

/// Bytes of a set of slots.
const SET_BYTES: usize = SLOTS as usize / 8;
/// Minimum bytes of a key in a response: its fingerprint and its length.
const KEY_BYTES: usize = 8 + 1;
const HAS_PATTERN: u8 = 1;
const WITH_TOMBSTONES: u8 = 2;

/// A request for a page of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyPageRequest<'a> {
    /// The database.
    pub database: Database,
    /// Where to start: `slot << 32 | hash`.
    pub cursor: u64,
    /// The first slot after the requested range.
    pub end_slot: u16,
    /// Roughly how many keys to examine, matching or not. The member may stop earlier.
    pub examine: u32,
    /// A glob pattern that the returned keys must match.
    pub pattern: Option<&'a [u8]>,
    /// Whether deleted and expired keys are returned too.
    pub with_tombstones: bool,
}

impl<'a> KeyPageRequest<'a> {
    /// Encodes the request.
    #[must_use]
    pub fn message(&self) -> PeerMessage {
        let mut body = Vec::new();
        body.push(self.database.0);
        put_u64(&mut body, self.cursor);
        put_u16(&mut body, self.end_slot);
        put_u32(&mut body, self.examine);
        body.push(u8::from(self.pattern.is_some()) * HAS_PATTERN + u8::from(self.with_tombstones) * WITH_TOMBSTONES);
        if let Some(pattern) = self.pattern {
            put_bytes(&mut body, pattern);
        }
        PeerMessage::new(MessageKind::Page, body.into())
    }

    pub(super) fn decode(body: &'a [u8]) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let database = read_database(&mut reader)?;
        let cursor = reader.u64()?;
        let end_slot = reader.u16()?;
        let examine = reader.u32()?;
        if end_slot > SLOTS {
            return Err(WireError::value("end of a page", end_slot));
        }
        let flags = reader.u8()?;
        if flags & !(HAS_PATTERN | WITH_TOMBSTONES) != 0 {
            return Err(WireError::value("page flags", flags));
        }
        let pattern = (flags & HAS_PATTERN != 0).then(|| reader.prefixed()).transpose()?;
        reader.end()?;
        Ok(KeyPageRequest {
            database,
            cursor,
            end_slot,
            examine,
            pattern,
            with_tombstones: flags & WITH_TOMBSTONES != 0,
        })
    }
}

/// A decoded page of keys that borrows its frame.
#[derive(Clone, Debug)]
pub struct KeyPageResponse<'a> {
    /// The cursor to continue from; 0 at the end of the requested range.
    pub next: u64,
    /// The number of keys examined.
    pub examined: u64,
    /// The keys.
    pub keys: PageKeys<'a>,
}

/// The validated keys of a page with their fingerprints, in engine order.
#[derive(Clone, Debug)]
pub struct PageKeys<'a> {
    reader: Reader<'a>,
    remaining: usize,
}

impl<'a> KeyPageResponse<'a> {
    /// Encodes a response with `keys`, each with its fingerprint.
    pub(crate) fn message<'k>(
        next: u64,
        examined: u64,
        keys: impl ExactSizeIterator<Item = (u64, &'k [u8])>,
    ) -> PeerMessage {
        let mut body = Vec::new();
        put_u64(&mut body, next);
        put_varint(&mut body, examined);
        put_varint(&mut body, keys.len() as u64);
        for (fingerprint, key) in keys {
            put_u64(&mut body, fingerprint);
            put_bytes(&mut body, key);
        }
        PeerMessage::new(MessageKind::PageAnswer, body.into())
    }

    pub(super) fn decode(body: &'a [u8]) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let next = reader.u64()?;
        let examined = reader.varint()?;
        let announced = reader.varint()?;
        let most = reader.remaining() / KEY_BYTES;
        let count = usize::try_from(announced).ok().filter(|count| *count <= most);
        let count = count.ok_or(WireError::TooMany { what: "keys", announced, most })?;
        let keys = PageKeys { reader, remaining: count };
        for _ in 0..count {
            read_key(&mut reader)?;
        }
        reader.end()?;
        Ok(KeyPageResponse { next, examined, keys })
    }
}

fn read_key<'a>(reader: &mut Reader<'a>) -> Result<(u64, &'a [u8]), WireError> {
    let fingerprint = reader.u64()?;
    if fingerprint == 0 { Err(WireError::value("mark", fingerprint)) } else { Ok((fingerprint, reader.prefixed()?)) }
}

impl<'a> Iterator for PageKeys<'a> {
    type Item = (u64, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        self.remaining = self.remaining.checked_sub(1)?;
        // This cannot fail, because `decode` validated all keys.
        read_key(&mut self.reader).ok()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl ExactSizeIterator for PageKeys<'_> {}

/// A set of slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotSet(Box<[u8; SET_BYTES]>);

impl Default for SlotSet {
    fn default() -> Self {
        SlotSet(Box::new([0; SET_BYTES]))
    }
}

impl SlotSet {
    /// Adds a slot.
    pub(crate) fn insert(&mut self, slot: Slot) {
        if let Some(byte) = self.0.get_mut(usize::from(slot.0 / 8)) {
            *byte |= 1 << (slot.0 % 8);
        }
    }

    /// Iterates over the slots in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = Slot> + '_ {
        let bytes = (0_u16..).zip(self.0.iter()).filter(|(_, byte)| **byte != 0);
        bytes.flat_map(|(index, byte)| {
            (0..8).filter(move |bit| byte & (1 << bit) != 0).map(move |bit| Slot(index * 8 + bit))
        })
    }
}

/// A request for the number of keys in some slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyCountRequest {
    /// The database.
    pub database: Database,
    /// The slots whose keys count.
    pub slots: SlotSet,
}

impl KeyCountRequest {
    /// Encodes the request.
    #[must_use]
    pub fn message(&self) -> PeerMessage {
        let mut body = vec![self.database.0];
        body.extend_from_slice(&self.slots.0[..]);
        PeerMessage::new(MessageKind::Count, body.into())
    }

    pub(super) fn decode(body: &[u8]) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let database = read_database(&mut reader)?;
        let slots = SlotSet(Box::new(reader.array()?));
        reader.end()?;
        Ok(KeyCountRequest { database, slots })
    }
}

/// Encodes the response to a key count request.
#[must_use]
pub(crate) fn count_answer(count: u64) -> PeerMessage {
    let mut body = Vec::new();
    put_u64(&mut body, count);
    PeerMessage::new(MessageKind::CountAnswer, body.into())
}

pub(super) fn read_count(body: &[u8]) -> Result<u64, WireError> {
    let mut reader = Reader::new(body);
    let count = reader.u64()?;
    reader.end()?;
    Ok(count)
}
