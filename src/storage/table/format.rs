//! The on-disk format of an SSTable: layout, constants, footer and properties. Reader and writer share this file.
//!
//! ```text
//! file        data block .. | filter block .. | index block .. | filter fence | index fence | properties | footer
//!
//! block       0  CRC-64 of all that follows           u64
//!             8  kind (data 1, index 2, filter 3, fence 4, properties 5)   u8
//!             9  compression (none 0, zstd 1)         u8
//!            10  length of the contents               u32
//!            14  contents, compressed or raw
//!
//! entries     the contents of data, index and fence blocks:
//! entry       varint shared | varint suffix length | varint value length | suffix | value
//! tail        offset of each restart u32 .. | number of restarts u32
//!
//! filter      contents: tag u8 | the filter (tag 2: lines of eight u32; tag 1, only read: growable-bloom-filter by postcard)
//!
//! properties  contents: level u8 | keys varint | greatest LSN u64 | first key prefixed | last key prefixed
//!
//! footer      0  CRC-64 of bytes 8 to 56              u64
//!             8  filter fence, index fence, properties: offset u64, length u32 each
//!            44  format version                       u32
//!            48  "annulusT"                           u64
//! ```
//!
//! A key shares a prefix with the previous key, except at a restart point (every 16 entries), where `shared` is 0. The
//! index has two levels: an index block points to data blocks, and the index fence points to index blocks. The filter
//! fence points to filter blocks, each covering about 8,192 consecutive keys. The keys in these blocks are separators: the
//! shortest key above the last key before a block and at most its first key. Their values are block handles: varint
//! offset | varint length.
//!
//! Invariant: every byte of a file is covered by a checksum. Integers are little endian.

use annulus_base::codec::{DecodeError, Reader, crc64, put_bytes, put_u32, put_u64, put_varint};
use annulus_base::types::Lsn;

/// Format version of tables that this release writes, and the newest that it reads.
pub(crate) const FORMAT_VERSION: u32 = 1;
/// Last 8 bytes of every table.
const MAGIC: [u8; 8] = *b"annulusT";
/// Length of the footer.
pub(crate) const FOOTER_BYTES: usize = 56;
/// Bytes before a block's contents.
pub(crate) const BLOCK_HEADER_BYTES: usize = 14;
/// Entries between two restart points.
pub(crate) const RESTART_ENTRIES: usize = 16;
/// Keys per filter block. That is 11 KB, so rereading a filter costs no more than a data block.
pub(crate) const FILTER_KEYS: usize = 8_192;
/// Maximum content length of a block: far above any key-value pair, and far below a size at which allocation could
/// fail.
pub(crate) const MAX_CONTENT_BYTES: usize = 1 << 30;
/// Filter tag: growable-bloom-filter 2, encoded by postcard 1. Still read, but no longer written.
pub(crate) const FILTER_GROWABLE: u8 = 1;
/// Filter tag: split-block filter with lines of eight words.
pub(crate) const FILTER_LINES: u8 = 2;

/// The kind of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum BlockKind {
    /// Keys and values.
    Data = 1,
    /// Handles of data blocks.
    Index = 2,
    /// A Bloom filter.
    Filter = 3,
    /// Handles of index or filter blocks.
    Fence = 4,
    /// Metadata about the whole table.
    Properties = 5,
}

/// The location of a block in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockHandle {
    /// Offset of its header.
    pub(crate) offset: u64,
    /// Length as stored, header included.
    pub(crate) bytes: u32,
}

impl BlockHandle {
    /// Encodes the handle as the value of a fence or index entry.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        put_varint(out, self.offset);
        put_varint(out, u64::from(self.bytes));
    }

    /// Decodes the value of a fence or index entry.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let offset = reader.varint()?;
        let at = reader.offset();
        let bytes = u32::try_from(reader.varint()?).map_err(|_| DecodeError::Varint { offset: at })?;
        reader.end()?;
        Ok(BlockHandle { offset, bytes })
    }
}

/// The fixed-size end of a table, which locates its metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    /// The fence of the filter blocks.
    pub(crate) filters: BlockHandle,
    /// The fence of the index blocks.
    pub(crate) index: BlockHandle,
    /// The properties block.
    pub(crate) properties: BlockHandle,
}

/// Why a footer could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FooterError {
    /// The footer is corrupt, for the given reason.
    Damaged(&'static str),
    /// A later release wrote the table, in this format version.
    Future(u32),
}

impl Footer {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(FOOTER_BYTES);
        for handle in [self.filters, self.index, self.properties] {
            put_u64(&mut body, handle.offset);
            put_u32(&mut body, handle.bytes);
        }
        put_u32(&mut body, FORMAT_VERSION);
        body.extend_from_slice(&MAGIC);
        let mut out = crc64(&body).to_le_bytes().to_vec();
        out.append(&mut body);
        out
    }

    pub(crate) fn decode(bytes: &[u8; FOOTER_BYTES]) -> Result<Self, FooterError> {
        if !bytes.ends_with(&MAGIC) {
            return Err(FooterError::Damaged("bad SSTable magic number"));
        }
        let mut reader = Reader::new(bytes);
        let mut read = || -> Result<(u64, Footer, u32), DecodeError> {
            let crc = reader.u64()?;
            let mut handle = || Ok(BlockHandle { offset: reader.u64()?, bytes: reader.u32()? });
            let footer = Footer { filters: handle()?, index: handle()?, properties: handle()? };
            Ok((crc, footer, reader.u32()?))
        };
        let (crc, footer, version) = read().map_err(|_| FooterError::Damaged("the footer is too short"))?;
        if bytes.get(8..).map(crc64) != Some(crc) {
            return Err(FooterError::Damaged("footer checksum mismatch"));
        }
        // Checked after the checksum, so that a flipped version bit is not mistaken for a later release.
        if version != FORMAT_VERSION {
            return Err(FooterError::Future(version));
        }
        Ok(footer)
    }
}

/// Metadata about a whole table, stored in the table itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TableProperties {
    /// The level that the table was written for.
    pub(crate) level: u8,
    /// Number of keys.
    pub(crate) keys: u64,
    /// Upper bound on the LSNs of its entries.
    pub(crate) max_lsn: Lsn,
    /// Smallest key.
    pub(crate) first: Vec<u8>,
    /// Greatest key.
    pub(crate) last: Vec<u8>,
}

impl TableProperties {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.level];
        put_varint(&mut out, self.keys);
        put_u64(&mut out, self.max_lsn.0);
        put_bytes(&mut out, &self.first);
        put_bytes(&mut out, &self.last);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let properties = TableProperties {
            level: reader.u8()?,
            keys: reader.varint()?,
            max_lsn: Lsn(reader.u64()?),
            first: reader.prefixed()?.to_vec(),
            last: reader.prefixed()?.to_vec(),
        };
        reader.end()?;
        Ok(properties)
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::{any_bytes, crc64};
    use annulus_base::types::Lsn;

    use super::{BlockHandle, FOOTER_BYTES, Footer, FooterError, MAGIC, TableProperties};

    fn footer() -> Footer {
        let handle = |offset, bytes| BlockHandle { offset, bytes };
        Footer { filters: handle(1, 2), index: handle(u64::MAX, 4), properties: handle(5, u32::MAX) }
    }

    #[test]
    fn footer_round_trips_and_detects_any_bit_flip() {
        let bytes: [u8; FOOTER_BYTES] = footer().encode().try_into().expect("its length is fixed");
        assert_eq!(Footer::decode(&bytes), Ok(footer()));
        for bit in 0..FOOTER_BYTES * 8 {
            let mut damaged = bytes;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(Footer::decode(&damaged), Err(FooterError::Damaged(_))), "bit {bit}");
        }
    }

    #[test]
    fn future_version_is_reported() {
        let mut bytes: [u8; FOOTER_BYTES] = footer().encode().try_into().expect("its length is fixed");
        bytes[44] = 9;
        let crc = crc64(&bytes[8..]).to_le_bytes();
        bytes[..8].copy_from_slice(&crc);
        assert_eq!(Footer::decode(&bytes), Err(FooterError::Future(9)));
    }

    #[test]
    fn properties_read_back() {
        let all = TableProperties { level: 3, keys: 300, max_lsn: Lsn(7), first: b"a".to_vec(), last: b"zz".to_vec() };
        let bytes = all.encode();
        assert_eq!(TableProperties::decode(&bytes), Ok(all));
        for len in 0..bytes.len() {
            assert!(TableProperties::decode(&bytes[..len]).is_err(), "cut at {len}");
        }
    }

    #[test]
    fn arbitrary_properties_and_handles_are_rejected_or_round_trip() {
        let all = TableProperties { level: 3, keys: 300, max_lsn: Lsn(7), first: b"a".to_vec(), last: b"zz".to_vec() };
        any_bytes::check(vec![all.encode()], |bytes| {
            if let Ok(properties) = TableProperties::decode(bytes) {
                assert_eq!(properties.encode(), bytes);
            }
            if let Ok(handle) = BlockHandle::decode(bytes) {
                let mut again = Vec::new();
                handle.encode(&mut again);
                assert_eq!(again, bytes);
            }
        });
    }

    #[test]
    fn arbitrary_footer_with_valid_checksum_round_trips() {
        any_bytes::check(vec![footer().encode()], |bytes| {
            let mut whole = [0; FOOTER_BYTES];
            whole.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
            whole[FOOTER_BYTES - MAGIC.len()..].copy_from_slice(&MAGIC);
            let crc = crc64(&whole[8..]).to_le_bytes();
            whole[..8].copy_from_slice(&crc);
            match Footer::decode(&whole) {
                Ok(footer) => assert_eq!(footer.encode(), whole),
                Err(error) => assert!(matches!(error, FooterError::Future(_)), "{error:?}"),
            }
        });
    }
}
