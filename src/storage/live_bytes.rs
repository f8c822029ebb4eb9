//! The size of a partition's current entries, which excludes overwritten ones that compaction has yet to remove.
//!
//! The owner of the values says what an entry counts for, see [`EntrySize`]. The total exists only in memory. An initial
//! scan reads all entries once, page by page, as for range hashes.
//!
//! Invariant: the total is the size of the current entries before the scan position.

use std::collections::HashMap;

use foldhash::fast::FixedState;

/// Returns the bytes that a key and its record count for. It must depend on nothing else, and be zero for companion
/// cells.
pub type EntrySize = fn(&[u8], &[u8]) -> u64;

/// The size of one partition.
#[derive(Debug)]
pub(crate) struct LiveBytes {
    size_of: EntrySize,
    total: u64,
    /// Where the initial scan continues; `None` once it is complete.
    position: Option<Vec<u8>>,
    /// The new sizes of the keys ahead of the scan that were written while the current page is being read.
    page: Option<HashMap<Box<[u8]>, u64, FixedState>>,
    /// Whether the scan has passed entries that it could not read.
    pub(crate) has_gaps: bool,
}

impl LiveBytes {
    pub(crate) fn new(size_of: EntrySize) -> Self {
        LiveBytes { size_of, total: 0, position: Some(Vec::new()), page: None, has_gaps: false }
    }

    /// The size of a key's record, or zero if it has none.
    pub(crate) fn size(&self, key: &[u8], record: Option<&[u8]>) -> u64 {
        record.map_or(0, |record| (self.size_of)(key, record))
    }

    /// Counts that `record` replaces an entry of `replaced` bytes.
    pub(crate) fn apply(&mut self, key: &[u8], replaced: u64, record: &[u8]) {
        let size = (self.size_of)(key, record);
        if self.position.as_ref().is_none_or(|position| key < &position[..]) {
            self.total = self.total.saturating_add(size).saturating_sub(replaced);
        } else if let Some(page) = &mut self.page {
            page.insert(key.into(), size);
        }
    }

    /// Scans again from the start, after entries disappeared without a write.
    pub(crate) fn restart_scan(&mut self) {
        *self = LiveBytes::new(self.size_of);
    }

    /// Starts a page and returns a lower bound of its keys, or `None` if the scan is complete.
    pub(crate) fn begin_page(&mut self) -> Option<Vec<u8>> {
        let position = self.position.clone()?;
        self.page = Some(HashMap::default());
        Some(position)
    }

    /// Gives up a page, which is then read again.
    pub(crate) fn abandon_page(&mut self) {
        self.page = None;
    }

    /// Finishes a page that was read up to `next`, or to the end. Concurrent writes override the sizes in `found`.
    pub(crate) fn end_page(&mut self, next: Option<Vec<u8>>, found: &[(Vec<u8>, u64)]) {
        let Some(page) = self.page.take() else { return };
        let unchanged = found.iter().filter(|(key, _)| !page.contains_key(&key[..])).map(|(_, size)| size);
        let written = page.iter().filter(|(key, _)| next.as_ref().is_none_or(|next| key[..] < next[..]));
        self.total += unchanged.chain(written.map(|(_, size)| size)).sum::<u64>();
        self.position = next;
    }

    /// The size so far, and whether the initial scan is complete.
    pub(crate) fn total(&self) -> (u64, bool) {
        (self.total, self.position.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::LiveBytes;

    #[test]
    fn writes_during_the_scan_count_once() {
        let mut live = LiveBytes::new(|_, record| record.len() as u64);
        live.apply(b"a", 0, b"1");
        live.begin_page();
        live.apply(b"a", 1, b"22");
        live.apply(b"z", 0, b"333");
        live.end_page(Some(b"m".to_vec()), &[(b"a".to_vec(), 1), (b"b".to_vec(), 10)]);
        assert_eq!(live.total(), (12, false));
        live.apply(b"b", 10, b"");
        assert_eq!(live.begin_page(), Some(b"m".to_vec()));
        live.end_page(None, &[(b"z".to_vec(), 3)]);
        assert_eq!((live.total(), live.begin_page()), ((5, true), None));
    }

    #[test]
    fn page_read_before_a_restart_is_discarded() {
        let mut live = LiveBytes::new(|_, record| record.len() as u64);
        live.begin_page();
        live.restart_scan();
        live.end_page(None, &[(b"dropped".to_vec(), 9)]);
        assert_eq!(live.total(), (0, false));
    }
}
