//! A stored data block from another store, with what a table's index and filter need to know of its entries.

use crate::filter::Filter;
use crate::table::block;
use crate::table::bloom::KeyHash;
use crate::table::entries::BlockCursor;
use crate::table::format::BlockKind;

/// An intact data block that has at least one entry, and whose keys ascend.
pub(crate) struct DecodedBlock<'a> {
    pub(super) stored: &'a [u8],
    pub(crate) first: Vec<u8>,
    pub(crate) last: Vec<u8>,
    pub(super) hashes: Vec<KeyHash>,
    pub(super) entry_bytes: u64,
    pub(super) expiring_bytes: u64,
}

impl<'a> DecodedBlock<'a> {
    /// Decodes `stored`, or describes its corruption.
    pub(crate) fn new(stored: &'a [u8], filter: &dyn Filter) -> Result<Self, &'static str> {
        let malformed = |_| "a data block is malformed";
        let mut cursor = BlockCursor::default();
        cursor.open(block::open(stored, BlockKind::Data)?).map_err(malformed)?;
        let mut block = DecodedBlock {
            stored,
            first: Vec::new(),
            last: Vec::new(),
            hashes: Vec::with_capacity(64),
            entry_bytes: 0,
            expiring_bytes: 0,
        };
        while cursor.advance().map_err(malformed)? {
            let (key, value) = (cursor.key(), cursor.value());
            if *key <= *block.last {
                return Err("the keys of a data block do not ascend");
            }
            if block.hashes.is_empty() {
                block.first = key.to_vec();
            }
            key.clone_into(&mut block.last);
            block.hashes.push(KeyHash::of(key));
            let bytes = (key.len() + value.len()) as u64;
            block.entry_bytes += bytes;
            block.expiring_bytes += if filter.is_spent(value) { bytes } else { 0 };
        }
        if block.hashes.is_empty() { Err("empty data block") } else { Ok(block) }
    }
}
