//! The memory for the records of a read round, and how much of a record the round asks for.
//!
//! A replica sends a large value only if the round has reserved memory for it. Otherwise it sends an outline with the value's
//! size, and is asked again once there is a reservation.

use annulus_model::causality::Record;

use crate::coordinator::replicated::quorum_read::CellRead;
use crate::coordinator::replicated::read_round::ReadRound;
use crate::replica::Failure;
use crate::thresholds::Threshold;
use crate::wire::ReadExtent;

/// What a read round has collected.
#[derive(Default)]
pub(super) struct RoundMemory {
    /// Whether the round reserves memory, and so may defer even its first read.
    pub(super) reserves: bool,
    /// The size of the records for which it has reserved memory.
    pub(super) reserved_bytes: usize,
    /// The size of the first read's record, if that has got no memory.
    pub(super) missing_bytes: Option<usize>,
    /// The size of the local records that it has read.
    pub(super) local_bytes: usize,
    /// The size of the values that it has left out of those.
    pub(super) outlined_bytes: usize,
}

impl RoundMemory {
    /// Whether the round starts no further read.
    pub(super) fn is_full(&self) -> bool {
        self.local_bytes >= Threshold::SegmentReadBytes.get() || self.outlined_bytes >= Threshold::OutlinedBytes.get()
    }
}

impl ReadRound<'_, '_> {
    /// Reserves memory for a record of `bytes`. Returns `false` if the read has been deferred, or left to its caller.
    pub(super) fn reserve(&mut self, job: usize, bytes: usize) -> bool {
        if job >= self.active {
            return false;
        }
        let read = &mut self.reads[job];
        if !self.memory.reserves || bytes <= read.reserved_bytes || read.has_ended() {
            return true;
        }
        let total = self.memory.reserved_bytes + bytes - read.reserved_bytes;
        // The first read does not wait because of later ones, whose answers may have come sooner.
        if self.batch.reserve_values(self.coordinator.client_memory(), if job == 0 { bytes } else { total }) {
            read.reserved_bytes = bytes;
            self.memory.reserved_bytes = total;
            return true;
        }
        if job > 0 {
            self.defer_from(job);
        } else if self.is_shared {
            self.isolate(job);
        } else {
            self.defer_from(job);
            self.memory.missing_bytes = Some(bytes);
        }
        false
    }

    /// The size of the largest value that `read` takes now, if there is a limit.
    fn value_limit(&self, read: &CellRead) -> Option<usize> {
        if read.outlined_bytes.is_some() {
            None
        } else if read.needs_value {
            self.memory.reserves.then(|| self.batch.reserved_value_bytes().max(Threshold::UnreservedAnswerBytes.get()))
        } else {
            Some(Threshold::UnneededValueBytes.get())
        }
    }

    /// Like [`ReadRound::read_locally`], with a reservation before a large value is copied. Returns `None` if there is none.
    pub(super) async fn read_reserved(&mut self, job: usize) -> Option<Result<(Record, usize), Failure>> {
        let mut limit = self.value_limit(&self.reads[job]).unwrap_or(usize::MAX);
        loop {
            let (record, outlined_bytes) = match self.read_locally(job, limit).await {
                Ok(found) => found,
                Err(failure) => return Some(Err(failure)),
            };
            let missing_bytes = if self.reads[job].needs_value { outlined_bytes } else { 0 };
            if !self.reserve(job, record.as_bytes().len() + missing_bytes) {
                return None;
            }
            if missing_bytes == 0 {
                return Some(Ok((record, outlined_bytes)));
            }
            limit = usize::MAX;
        }
    }

    /// How much of the record of `read` another replica is asked for.
    pub(super) fn record_extent(&self, read: &CellRead) -> ReadExtent {
        if !self.wants_header(read) {
            return ReadExtent::Record;
        }
        self.value_limit(read).map_or(ReadExtent::Header, ReadExtent::Limited)
    }
}
