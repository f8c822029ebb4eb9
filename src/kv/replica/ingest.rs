//! Merges the records that a pending replica copies into a buffer, from which the engine ingests them later.
//!
//! A record is merged as always, under its key's lock, and buffered if the key is absent. The result must still be right
//! when it is stored. The engine checks that for writes of the key and for flushes. The fence of a pending replica rises
//! only at the end of a sync, and it takes part in no purge round. That leaves the ballots; see [`Replica::can_ingest`].

use annulus_base::types::{DATABASES, NodeNumber};
use annulus_model::causality::{RecordView, Time, Version};
use annulus_storage as storage;
use annulus_storage::{Engine, Fetched, IngestBuffer, Read, Update};

use crate::replica::cells::{Cells, ReadFn, UpdateFn};
use crate::replica::key::key_head;
use crate::replica::large::delta::is_delta;
use crate::replica::{Failure, MergeResult, RecordOrigin, Replica};

/// Like [`SingleKeyCells`](crate::replica::cells::SingleKeyCells), but new keys go to a buffer.
struct BufferedCells<'a> {
    engine: &'a Engine,
    fetched: &'a [Fetched],
    buffer: &'a mut IngestBuffer,
}

impl Cells for BufferedCells<'_> {
    fn read(&mut self, key: &[u8], visit: ReadFn<'_>) -> Result<Read, storage::Error> {
        self.engine.read(key, Fetched::find(self.fetched, key), visit)
    }

    fn update(&mut self, key: &[u8], change: UpdateFn<'_>) -> Result<Update, storage::Error> {
        self.engine.update_or_buffer(key, Fetched::find(self.fetched, key), self.buffer, change)
    }
}

impl Replica {
    /// Whether `theirs` may be passed to [`Replica::merge_or_buffer`]: it belongs to a client's key, and has no chunks and
    /// no result of a ballot that is still current. *Breaks otherwise:* a new leader reads the key as absent here, and the
    /// old leader's result appears afterwards. The results of older ballots are checked by a second sync.
    pub(crate) fn can_ingest(&self, cell: &[u8], theirs: &RecordView<'_>) -> bool {
        let is_current = |version: &Version<'_>| {
            version
                .derivation
                .is_some_and(|it| Some(it.ballot) >= self.leadership.promised(self.partition_of_cell(cell)))
        };
        key_head(cell).is_some_and(|(_, database)| database.0 < DATABASES)
            && !theirs.versions().any(|version| is_delta(&version) || is_current(&version))
    }

    /// Merges a record that `node` has sent with its `fence`, as a sync of an incomplete replica does. If the key is absent,
    /// the result may go to `buffer`, and is then not stored yet.
    ///
    /// # Errors
    /// See [`Replica::merge_record`].
    pub(crate) fn merge_or_buffer(
        &self,
        cell: &[u8],
        theirs: &RecordView<'_>,
        node: NodeNumber,
        fence: Time,
        fetched: &[Fetched],
        buffer: &mut IngestBuffer,
    ) -> Result<MergeResult, Failure> {
        let cells = &mut BufferedCells { engine: &self.engine, fetched, buffer };
        if fence == Time::ZERO {
            return self.merge_into(cells, cell, theirs, RecordOrigin::of_sync(node, fence));
        }
        match self.forget_fenced_overwrite(cell, theirs, fence, fetched)? {
            MergeResult::Stored(_) => self.defer_in(cells, cell, node, theirs, fence),
            other => Ok(other),
        }
    }
}
