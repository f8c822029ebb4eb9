//! A cursor over a key range of one SSTable, with readahead.
//!
//! A scan checks the block cache, and doubles its readahead on each miss up to 64 KB. Only its first blocks are
//! cached, so that a long scan does not evict the blocks that lookups use. Compaction bypasses the cache.

use std::sync::Arc;

use crate::cursor::Cursor;
use crate::error::Error;
use crate::table::entries::BlockCursor;
use crate::table::format::BlockHandle;
use crate::table::reader::{BlockIter, TableFile};

const MAX_READAHEAD: usize = 256 << 10;
/// The limit for a scan, which opens new cursors for each page. The allocator maps a larger buffer each time, and its
/// page faults cost more than the reads.
const MAX_SCAN_READAHEAD: usize = 64 << 10;
/// Readahead on the second miss of a scan.
const INITIAL_READAHEAD: usize = 8 << 10;
/// A scan stops caching blocks once its readahead exceeds this.
const MAX_CACHED_READAHEAD: usize = 32 << 10;

/// How a cursor uses the cache and readahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPattern {
    /// A scan, whose blocks may be read again.
    Scan,
    /// Compaction, which reads every block once.
    Once,
}

/// The key range of a cursor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyBounds<'a> {
    /// Inclusive lower bound.
    pub(crate) from: &'a [u8],
    /// Exclusive upper bound; `None` for no bound.
    pub(crate) to: Option<&'a [u8]>,
}

pub(crate) struct TableCursor {
    blocks: BlockIter,
    access: ReadPattern,
    from: Option<Box<[u8]>>,
    to: Option<Box<[u8]>>,
    block: BlockCursor,
    handle: BlockHandle,
    stored: Vec<u8>,
    stored_offset: u64,
    readahead: usize,
}

impl TableCursor {
    /// Creates a cursor before the first key of `span`.
    pub(crate) fn new(table: &Arc<TableFile>, span: KeyBounds<'_>, access: ReadPattern) -> Result<Self, Error> {
        let mut blocks = table.blocks();
        blocks.seek(span.from)?;
        Ok(TableCursor {
            blocks,
            access,
            from: Some(Box::from(span.from)),
            to: span.to.map(Box::from),
            block: BlockCursor::default(),
            handle: BlockHandle { offset: 0, bytes: 0 },
            stored: Vec::new(),
            stored_offset: 0,
            readahead: if access == ReadPattern::Once { MAX_READAHEAD } else { 0 },
        })
    }

    #[cold]
    fn next_block(&mut self) -> Result<bool, Error> {
        let Some(handle) = self.blocks.next_handle()? else { return Ok(false) };
        self.handle = handle;
        let contents = match self.access {
            ReadPattern::Scan => match self.blocks.cached(handle) {
                Some(contents) => contents,
                None => self.read(handle)?,
            },
            ReadPattern::Once => self.read(handle)?,
        };
        let opened = match self.from.take() {
            Some(from) => self.block.open_at(contents, &from),
            None => self.block.open(contents),
        };
        opened.map_err(|_| self.blocks.malformed_error(handle))?;
        Ok(true)
    }

    fn read(&mut self, handle: BlockHandle) -> Result<Arc<[u8]>, Error> {
        if self.buffered(handle).is_none() {
            self.blocks.read_ahead(handle, self.readahead, &mut self.stored)?;
            self.stored_offset = handle.offset;
            if self.access == ReadPattern::Scan {
                self.readahead = (self.readahead * 2).clamp(INITIAL_READAHEAD, MAX_SCAN_READAHEAD);
            }
        }
        let stored = self.buffered(handle).unwrap_or(&[]);
        let contents = self.blocks.contents(handle, stored)?;
        if self.access == ReadPattern::Scan && self.readahead <= MAX_CACHED_READAHEAD {
            self.blocks.cache(handle, &contents);
        }
        Ok(contents)
    }

    fn buffered(&self, handle: BlockHandle) -> Option<&[u8]> {
        let start = usize::try_from(handle.offset.checked_sub(self.stored_offset)?).ok()?;
        self.stored.get(start..start.checked_add(handle.bytes as usize)?)
    }
}

impl Cursor for TableCursor {
    #[inline]
    fn advance(&mut self) -> Result<bool, Error> {
        while !self.block.advance().map_err(|_| self.blocks.malformed_error(self.handle))? {
            if !self.next_block()? {
                return Ok(false);
            }
        }
        Ok(self.to.as_deref().is_none_or(|to| self.block.key() < to))
    }

    #[inline]
    fn key(&self) -> &[u8] {
        self.block.key()
    }

    #[inline]
    fn value(&self) -> &[u8] {
        self.block.value()
    }
}
