//! The format of an image: a sequence of pieces, each of which has whole items.
//!
//! ```text
//! piece       item .. | CRC-64 of the previous piece's checksum (0 for the first) and these items, u64
//! item        tag u8 | its fields; byte strings have a varint length, and a flag is 0 or 1
//!
//! image       1 header | summary for each partition | run .., oldest first | 10 end
//! header      version u8 = 1 | partitions in the layout u16 | first partition u16 | end partition u16
//! summary     2 key counts, as in `key_counts` | has hashes flag | hashes: for each database, its number u8 and its leaves u64 ..
//! run         3 level u8 | (part or table) ..
//! part        (4 key | value, or 5 data block) .. | 6 is recent flag
//! table       7 separator | data block .. | 8 separator | filter block .. | 9 is recent flag | keys varint
//!             | expiring bytes varint | first key | last key
//! ```
//!
//! Blocks are as in `table/format.rs`. The receiver decodes those of a *part* of a table to build its filter, and only verifies
//! the checksums of a whole *table*. Integers are little endian.
//!
//! Invariant: the checksums form a chain, so a piece that is missing, repeated or from another image is detected.

use annulus_base::codec::{Crc64, DecodeError, Reader, put_bytes, put_u16, put_u64, put_varint};

use crate::image::{ImageError, PartitionSummary};
use crate::key_counts;
use crate::range_hash::LeafHashes;

const VERSION: u8 = 1;

/// The keys of a table that is copied whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableKeys<'a> {
    pub(super) count: u64,
    pub(super) expiring_bytes: u64,
    pub(super) first: &'a [u8],
    pub(super) last: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Item<'a> {
    Header { layout: u16, first: u16, end: u16 },
    Summary { counts: &'a [u8], hashes: Option<&'a [u8]> },
    Run { level: u8 },
    Entry { key: &'a [u8], value: &'a [u8] },
    PartData { stored: &'a [u8] },
    PartEnd { is_recent: bool },
    TableData { separator: &'a [u8], stored: &'a [u8] },
    TableFilter { separator: &'a [u8], stored: &'a [u8] },
    TableEnd { is_recent: bool, keys: TableKeys<'a> },
    End,
}

impl From<DecodeError> for ImageError {
    fn from(_: DecodeError) -> Self {
        ImageError::Invalid("an item is malformed")
    }
}

impl<'a> Item<'a> {
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        let mut put = |head: &[u8], strings: &[&[u8]]| {
            out.extend_from_slice(head);
            strings.iter().for_each(|string| put_bytes(out, string));
        };
        match self {
            Item::Header { layout, first, end } => {
                put(&[1, VERSION], &[]);
                [layout, first, end].into_iter().for_each(|number| put_u16(out, number));
            }
            Item::Summary { counts, hashes } => {
                put(&[2], &[counts]);
                put(&[hashes.is_some().into()], hashes.as_slice());
            }
            Item::Run { level } => put(&[3, level], &[]),
            Item::Entry { key, value } => put(&[4], &[key, value]),
            Item::PartData { stored } => put(&[5], &[stored]),
            Item::PartEnd { is_recent } => put(&[6, is_recent.into()], &[]),
            Item::TableData { separator, stored } => put(&[7], &[separator, stored]),
            Item::TableFilter { separator, stored } => put(&[8], &[separator, stored]),
            Item::TableEnd { is_recent, keys } => {
                put(&[9, is_recent.into()], &[]);
                put_varint(out, keys.count);
                put_varint(out, keys.expiring_bytes);
                put_bytes(out, keys.first);
                put_bytes(out, keys.last);
            }
            Item::End => put(&[10], &[]),
        }
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, ImageError> {
        let flag = |reader: &mut Reader<'a>| match reader.u8()? {
            byte @ 0..=1 => Ok(byte == 1),
            _ => Err(ImageError::Invalid("an item is malformed")),
        };
        Ok(match reader.u8()? {
            1 => match reader.u8()? {
                VERSION => Item::Header { layout: reader.u16()?, first: reader.u16()?, end: reader.u16()? },
                _ => return Err(ImageError::Invalid("this release does not know its format version")),
            },
            2 => Item::Summary {
                counts: reader.prefixed()?,
                hashes: flag(reader)?.then(|| reader.prefixed()).transpose()?,
            },
            3 => Item::Run { level: reader.u8()? },
            4 => Item::Entry { key: reader.prefixed()?, value: reader.prefixed()? },
            5 => Item::PartData { stored: reader.prefixed()? },
            6 => Item::PartEnd { is_recent: flag(reader)? },
            7 => Item::TableData { separator: reader.prefixed()?, stored: reader.prefixed()? },
            8 => Item::TableFilter { separator: reader.prefixed()?, stored: reader.prefixed()? },
            9 => Item::TableEnd {
                is_recent: flag(reader)?,
                keys: TableKeys {
                    count: reader.varint()?,
                    expiring_bytes: reader.varint()?,
                    first: reader.prefixed()?,
                    last: reader.prefixed()?,
                },
            },
            10 => Item::End,
            _ => return Err(ImageError::Invalid("an item has an unknown tag")),
        })
    }
}

impl PartitionSummary {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let mut hashes = Vec::new();
        for (database, leaves) in self.hashes.iter().flatten() {
            hashes.push(*database);
            leaves.iter().for_each(|leaf| put_u64(&mut hashes, *leaf));
        }
        let counts = key_counts::encode(0, std::iter::once(&self.counts));
        Item::Summary { counts: &counts, hashes: self.hashes.is_some().then_some(&hashes) }.encode(out);
    }

    /// Decodes the fields of an [`Item::Summary`] of a partition with so many `leaves` in each database.
    pub(super) fn decode(counts: &[u8], hashes: Option<&[u8]>, leaves: usize) -> Option<Self> {
        let counts = key_counts::decode(counts)?.partitions.pop().map(|(_, counts)| counts).unwrap_or_default();
        let Some(hashes) = hashes else { return Some(PartitionSummary { counts, hashes: None }) };
        let databases = hashes.chunks_exact(1 + 8 * leaves);
        let is_whole = databases.remainder().is_empty();
        let decode =
            |bytes: &[u8]| (bytes[0], bytes[1..].as_chunks().0.iter().copied().map(u64::from_le_bytes).collect());
        is_whole.then(|| PartitionSummary { counts, hashes: Some(databases.map(decode).collect::<LeafHashes>()) })
    }
}

/// The checksum of the last piece.
#[derive(Debug, Default)]
pub(super) struct Chain(u64);

impl Chain {
    /// Makes a piece of `items`.
    pub(super) fn seal(&mut self, items: &mut Vec<u8>) {
        self.add(items);
        put_u64(items, self.0);
    }

    /// Returns the items of the next piece.
    pub(super) fn open<'a>(&mut self, piece: &'a [u8]) -> Result<&'a [u8], ImageError> {
        let mismatch = || ImageError::Invalid("a piece is damaged, out of order, or from another image");
        let (items, checksum) = piece.split_last_chunk().ok_or_else(mismatch)?;
        self.add(items);
        if self.0 == u64::from_le_bytes(*checksum) { Ok(items) } else { Err(mismatch()) }
    }

    fn add(&mut self, items: &[u8]) {
        let mut checksum = Crc64::new();
        checksum.update(&self.0.to_le_bytes());
        checksum.update(items);
        self.0 = checksum.value();
    }
}
