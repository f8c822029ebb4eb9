//! A consumer group's entries-read counter and lag, estimated as Redis does.
//!
//! Source: the replies of Redis 8.8. Redis 7.0 keeps counting entries that were trimmed before the group read them.

use std::cmp::Ordering;

use crate::collection::stream::{GroupRow, StreamId};

/// The stream counters from which a group's lag is computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamTotals {
    /// Number of entries.
    pub count: usize,
    /// The id of the first entry, or the lowest id if there is none.
    pub first: StreamId,
    /// The greatest id that the stream has ever had.
    pub last: StreamId,
    /// The number of entries ever added.
    pub added: u64,
    /// The greatest id deleted with XDEL.
    pub max_deleted: StreamId,
}

impl GroupRow {
    /// Records that the entry `id` was delivered, if it is beyond the group's last id.
    pub(super) fn advance(&mut self, id: StreamId, stream: &StreamTotals) {
        if id <= self.last {
            return;
        }
        self.read = match self.read {
            Some(read) if self.last >= stream.first && !stream.has_gaps(self.last) => Some(read.wrapping_add(1)),
            read if stream.added == 0 => read,
            _ => stream.position(id),
        };
        self.last = id;
    }

    /// Returns the number of entries not yet delivered to the group, if known.
    #[must_use]
    pub fn lag(&self, stream: &StreamTotals) -> Option<u64> {
        if stream.added == 0 || stream.count == 0 {
            return Some(0);
        }
        if self.last < stream.first && stream.max_deleted < stream.first {
            return Some(stream.count as u64);
        }
        let read = self.read.filter(|_| !stream.has_gaps(self.last)).or_else(|| stream.position(self.last));
        read.map(|read| stream.added.wrapping_sub(read))
    }
}

impl StreamTotals {
    /// Returns whether XDEL has left a hole at or after `from`.
    fn has_gaps(&self, from: StreamId) -> bool {
        self.count > 0 && self.max_deleted != StreamId::default() && from <= self.max_deleted
    }

    /// Returns the number of entries ever added up to and including `id`, if it can be determined.
    fn position(&self, id: StreamId) -> Option<u64> {
        let gone = self.added.wrapping_sub(self.count as u64);
        if self.added == 0 {
            Some(0)
        } else if self.count == 0 && id <= self.last || id == self.last {
            Some(self.added)
        } else if id > self.last || id != StreamId::default() && id < self.max_deleted {
            None
        } else if self.max_deleted == StreamId::default() || self.max_deleted < self.first {
            match id.cmp(&self.first) {
                Ordering::Less => Some(gone),
                Ordering::Equal => Some(gone.wrapping_add(1)),
                Ordering::Greater => None,
            }
        } else {
            None
        }
    }
}
