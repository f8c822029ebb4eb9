//! Read-ahead for background work, whose reads bypass the page cache and so get none from the kernel.
//!
//! A backup reads a collection chunk by chunk, and opens new cursors for each page. So the state is shared, and not a cursor's.
//! A read near an earlier one fetches a whole unit. Any other fetches only what it needs.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use annulus_env::File;
use parking_lot::Mutex;

use crate::disk_queue::{DiskQueue, UNIT_BYTES};

const MAX_WINDOWS: usize = 64;
const MAX_BYTES: usize = 4 << 20;
const UNIT: u64 = UNIT_BYTES as u64;

/// The ranges that were read last, the most recently used first.
#[derive(Default)]
pub(crate) struct ReadAhead(Mutex<VecDeque<Arc<Window>>>);

/// A range of a table.
struct Window {
    table: u64,
    range: Range<u64>,
    /// `None` if the page cache has them. Asking it again for each block would cost more than reading the block.
    bytes: Option<Vec<u8>>,
}

/// An open table.
pub(super) struct Source<'a> {
    pub(super) number: u64,
    pub(super) bytes: u64,
    pub(super) file: &'a dyn File,
    pub(super) queue: &'a DiskQueue,
}

impl ReadAhead {
    /// Fills `bytes` from `offset`. The range must lie within the table.
    pub(super) fn read(&self, table: &Source<'_>, mut bytes: &mut [u8], mut offset: u64) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        while offset < end {
            let Some(window) = self.find(table.number, offset).or_else(|| self.load(table, offset..end)) else {
                // The unreadable part may lie outside the range.
                return table.file.read_at(bytes, offset);
            };
            let (part, rest) = bytes.split_at_mut((window.range.end.min(end) - offset) as usize);
            match &window.bytes {
                Some(stored) => part.copy_from_slice(&stored[(offset - window.range.start) as usize..][..part.len()]),
                None => table.file.read_at(part, offset)?,
            }
            offset += part.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    fn find(&self, table: u64, offset: u64) -> Option<Arc<Window>> {
        let mut windows = self.0.lock();
        let index = windows.iter().position(|window| window.table == table && window.range.contains(&offset))?;
        let window = windows.remove(index)?;
        windows.push_front(Arc::clone(&window));
        Some(window)
    }

    /// Adds a window with the start of `wanted`. Returns `None` if it is unreadable.
    fn load(&self, table: &Source<'_>, wanted: Range<u64>) -> Option<Arc<Window>> {
        let is_near = |window: &Arc<Window>| {
            let near = window.range.start.saturating_sub(UNIT)..window.range.end + UNIT;
            window.table == table.number && near.contains(&wanted.start)
        };
        let Range { start, end } = match self.0.lock().iter().any(is_near) {
            true => wanted.start / UNIT * UNIT..wanted.end.next_multiple_of(UNIT).min(table.bytes),
            false => wanted,
        };
        let length = table.queue.read_unit_bytes().min((end - start) as usize);
        let mut bytes = None;
        if !table.file.is_cached(start, length) {
            let stored = bytes.insert(vec![0; length]);
            table.queue.run(length as u64, || table.file.read_uncached(stored, start)).ok()?;
        }
        let window = Arc::new(Window { table: table.number, range: start..start + length as u64, bytes });
        let mut windows = self.0.lock();
        windows.push_front(Arc::clone(&window));
        windows.truncate(MAX_WINDOWS);
        while windows.iter().flat_map(|window| &window.bytes).map(Vec::len).sum::<usize>() > MAX_BYTES {
            windows.pop_back();
        }
        Some(window)
    }
}
