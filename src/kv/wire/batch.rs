//! Messages that consist of many items: a builder, and a zero-copy iterator.

use std::marker::PhantomData;

use annulus_base::codec::Reader;
use annulus_base::types::{DATABASES, Database};

use crate::wire::format::MessageKind;
use crate::wire::{ITEMS_LIMIT, PeerMessage, WireError};

/// Initial capacity, which fits most messages.
const BODY_BYTES: usize = 128;
/// Bytes of the item count.
const COUNT_BYTES: usize = 2;
/// Flag in the item count: see [`MessageBuilder::set_shared`].
const SHARED: u16 = 0x8000;

/// A value that can be encoded as a message item.
pub trait EncodeItem {
    /// The kind of message that it belongs to.
    const KIND: MessageKind;
    /// Appends the encoded item.
    fn put(&self, out: &mut Vec<u8>);
}

/// A message item that is decoded as a view of the bytes.
pub trait DecodeItem<'a>: Sized {
    /// Decodes the next item.
    ///
    /// # Errors
    /// The bytes are malformed.
    fn take(reader: &mut Reader<'a>) -> Result<Self, WireError>;
}

/// Builds a message item by item.
#[derive(Debug)]
pub struct MessageBuilder {
    kind: MessageKind,
    body: Vec<u8>,
    count: u16,
    is_shared: bool,
}

impl MessageBuilder {
    /// Creates an empty message.
    #[must_use]
    pub fn new(kind: MessageKind) -> Self {
        let mut body = Vec::with_capacity(BODY_BYTES);
        body.extend_from_slice(&[0; COUNT_BYTES]);
        MessageBuilder { kind, body, count: 0, is_shared: false }
    }

    /// Sets whether the items belong to several clients. One whose key is locked is then refused instead of holding up the
    /// others.
    pub(crate) fn set_shared(&mut self, is_shared: bool) {
        self.is_shared = is_shared;
    }

    /// Removes the last item, before which the body had `body_bytes`.
    pub(crate) fn pop(&mut self, body_bytes: usize) {
        self.count -= 1;
        self.body.truncate(body_bytes);
    }

    /// Appends an item.
    ///
    /// # Panics
    /// If the item belongs to another kind of message, or there are already [`ITEMS_LIMIT`] items.
    #[inline]
    pub fn push<T: EncodeItem>(&mut self, item: &T) {
        assert!(T::KIND == self.kind, "an item of {:?} in a message of {:?}", T::KIND, self.kind);
        assert!(usize::from(self.count) < ITEMS_LIMIT, "a message of more than {ITEMS_LIMIT} items");
        self.count += 1;
        item.put(&mut self.body);
    }

    /// Returns the number of items so far.
    #[must_use]
    pub fn count(&self) -> usize {
        usize::from(self.count)
    }

    /// Returns the size of the body so far.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        self.body.len()
    }

    /// Returns the finished message.
    #[must_use]
    pub fn finish(mut self) -> PeerMessage {
        if let Some(count) = self.body.first_chunk_mut::<COUNT_BYTES>() {
            *count = (self.count | if self.is_shared { SHARED } else { 0 }).to_le_bytes();
        }
        PeerMessage::new(self.kind, self.body.into())
    }
}

/// An iterator over the validated items of a message.
#[derive(Clone, Debug)]
pub struct MessageItems<'a, T> {
    reader: Reader<'a>,
    remaining: usize,
    is_shared: bool,
    item: PhantomData<T>,
}

impl<'a, T: DecodeItem<'a>> MessageItems<'a, T> {
    /// Validates the body of a message.
    ///
    /// # Errors
    /// It does not contain exactly the items that it announces.
    pub(super) fn decode(body: &'a [u8]) -> Result<Self, WireError> {
        let mut reader = Reader::new(body);
        let header = reader.u16()?;
        let count = usize::from(header & !SHARED);
        if count > ITEMS_LIMIT {
            return Err(WireError::TooMany { what: "items", announced: count as u64, most: ITEMS_LIMIT });
        }
        let items = MessageItems { reader, remaining: count, is_shared: header & SHARED != 0, item: PhantomData };
        for _ in 0..count {
            T::take(&mut reader)?;
        }
        reader.end()?;
        Ok(items)
    }

    /// Whether the items belong to several clients, so that none may wait for a lock.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }
}

/// Whether the body of a message with items is marked as shared, without validating it.
#[inline]
pub(crate) fn is_shared_body(body: &[u8]) -> bool {
    body.first_chunk::<COUNT_BYTES>().is_some_and(|count| u16::from_le_bytes(*count) & SHARED != 0)
}

/// Decodes the first item of a message, without validating the others.
#[inline]
pub(super) fn first_item<'a, T: DecodeItem<'a>>(body: &'a [u8]) -> Option<T> {
    T::take(&mut Reader::new(body.get(COUNT_BYTES..)?)).ok()
}

impl<'a, T: DecodeItem<'a>> Iterator for MessageItems<'a, T> {
    type Item = T;

    #[inline]
    fn next(&mut self) -> Option<T> {
        self.remaining = self.remaining.checked_sub(1)?;
        // This cannot fail, because `decode` validated all items.
        T::take(&mut self.reader).ok()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining, Some(self.remaining))
    }
}

impl<'a, T: DecodeItem<'a>> ExactSizeIterator for MessageItems<'a, T> {}

/// Reads a database number and checks its range.
#[inline]
pub(super) fn read_database(reader: &mut Reader<'_>) -> Result<Database, WireError> {
    let database = reader.u8()?;
    if database < DATABASES { Ok(Database(database)) } else { Err(WireError::value("database", database)) }
}

/// Reads the database of a record, which may be the internal database of the txn logs.
#[inline]
pub(super) fn read_stored_database(reader: &mut Reader<'_>) -> Result<Database, WireError> {
    let database = Database(reader.u8()?);
    if database.is_stored() { Ok(database) } else { Err(WireError::value("database", database.0)) }
}
