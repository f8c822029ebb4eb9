//! Encodes records with all elements of their large collections, for replicas that are missing them.

use annulus_base::types::{Lsn, ValueKind};
use annulus_model::causality::{Dot, RecordView, Version};
use annulus_model::collection::sorted::SortedSet;
use annulus_model::collection::string::MAX_SPLIT_BYTES;
use annulus_model::collection::{
    HashCodec, MapView, SetCodec, chunk_set_id, element_bytes, has_external_values, large_bytes, large_count,
};
use annulus_storage::{Access, Begin, Fetched, Read};

use crate::replica::cell_op::view;
use crate::replica::key::key_head;
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::delta::{is_large, put_full, put_replicated};
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::large::value::{ElementQuery, LargeValue};
use crate::replica::large::{CellAccess, LargeError, LargeOps};
use crate::replica::operation::{Inputs, Reach};
use crate::replica::replication::ReadResult;
use crate::replica::{Failure, LargeStore, MAX_TXN_BYTES};
use crate::thresholds::Threshold;

/// How much may be read of a collection whose header says that it is small. The size of a list is only an estimate.
const SMALL_READ_BYTES: usize = 4 * Threshold::WholeCollectionBytes.production();

impl LargeStore {
    fn read_all_elements<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        Version { kind, payload, .. }: &Version<'_>,
        ChunkSupply { fetched, missing }: ChunkSupply<'_>,
        room: usize,
    ) -> Result<Vec<u8>, LargeError> {
        if has_external_values(*kind, payload) {
            return Err(Failure::ReadTooLarge.into());
        }
        let mut large = LargeValue::read(*kind, payload, self.inline_limit(*kind))?;
        let mut store = ChunkStore::new(access, fetched, missing, key, chunk_set_id(*kind, payload)?, room);
        let query = ElementQuery { reach: Reach::All, inputs: Inputs::default(), own_ms: 0 };
        let window = large.open(&query, &mut store).map_err(|miss| store.error_for(miss))?;
        Ok(window.value)
    }
}

/// Whether `value` has as many elements as the header of `version` says. A lost bucket reads as empty, and the receiver
/// would count its elements anew, which would hide the loss.
fn is_complete(version: &Version<'_>, value: &[u8]) -> bool {
    let count = match version.kind {
        ValueKind::Set => MapView::<SetCodec>::decode_or_empty(Some(value)).map(|set| set.len()),
        ValueKind::Hash => MapView::<HashCodec>::decode_or_empty(Some(value)).map(|hash| hash.len()),
        ValueKind::SortedSet => SortedSet::read(value).map(|set| set.len()),
        ValueKind::List | ValueKind::Stream | ValueKind::String | ValueKind::ChunkedString | ValueKind::Json => {
            return true;
        }
    };
    count.ok() == large_count(version.kind, version.payload)
}

impl LargeOps<'_> {
    /// Appends `record`, which was read at `cell`, in its replication encoding. Small collections have their elements,
    /// unless they have changed meanwhile or cannot be read. Takes no lock, and blocks on disk.
    pub(crate) fn put_for_repair(&self, cell: &[u8], record: &RecordView<'_>, out: &mut Vec<u8>) {
        match self.read_small_collections(cell, record) {
            Some(all) => put_full(record, &all, out),
            None => put_replicated(record, None, out),
        }
    }

    /// Like [`LargeOps::put_for_repair`] for the record at `cell`. It must not be revealed before the LSN is durable.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub(crate) fn read_for_repair(&self, cell: &[u8], out: &mut Vec<u8>) -> Result<Lsn, Failure> {
        let (bytes, position) = BlockingCells(&self.replica.engine).get(cell)?;
        self.put_for_repair(cell, &self.visible_record(cell, bytes.as_deref())?, out);
        Ok(position)
    }

    fn read_small_collections(&self, cell: &[u8], record: &RecordView<'_>) -> Option<Vec<(Dot, Vec<u8>)>> {
        let large = || record.versions().filter(is_large);
        let bytes = large().map(|version| large_bytes(version.kind, version.payload)).reduce(usize::saturating_add)?;
        if bytes > Threshold::WholeCollectionBytes.get() {
            return None;
        }
        let cells = &mut BlockingCells(&self.replica.engine);
        let mut all = Vec::new();
        for version in large() {
            self.large_store.damaged.check(cell, chunk_set_id(version.kind, version.payload).ok()?).ok()?;
            let supply = ChunkSupply { fetched: &[], missing: &mut Vec::new() };
            let value = self.large_store.read_all_elements(&mut *cells, cell, &version, supply, SMALL_READ_BYTES);
            all.push((version.dot, value.ok().filter(|value| is_complete(&version, value))?));
        }
        // Chunks change only together with their version's dot or header, and neither ever returns.
        let (stored, _) = cells.get(cell).ok()?;
        let stored = self.visible_record(cell, stored.as_deref()).ok()?;
        let is_unchanged = |version: Version<'_>| {
            stored.versions().any(|own| own.dot == version.dot && own.payload == version.payload)
        };
        large().all(is_unchanged).then_some(all)
    }

    /// Like `Replica::read_record`, but appends the record to `out` with all elements of its large collections.
    /// If they are too many for one record, it has only the headers.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub(crate) fn read_full_record(
        &self,
        cell: &[u8],
        fetched: &[Fetched],
        out: &mut Vec<u8>,
    ) -> Result<ReadResult, Failure> {
        let start = out.len();
        let mut has_elements = false;
        let result = self.replica.read_record(cell, fetched, &mut |record| {
            let large = || record.versions().filter(is_large);
            let fits = |Version { kind, payload, .. }: Version<'_>| match kind {
                // Its gaps would be sent too.
                ValueKind::ChunkedString => large_count(kind, payload) <= Some(MAX_SPLIT_BYTES),
                _ => element_bytes(kind, payload) <= MAX_TXN_BYTES,
            };
            has_elements = large().next().is_some() && large().all(fits);
            if !has_elements {
                put_replicated(record, None, out);
            }
        })?;
        if !has_elements {
            return Ok(result);
        }
        out.truncate(start);
        let keys = [cell];
        let mut missing = Vec::new();
        let mut transaction = match self.replica.engine.begin(&keys, fetched, (Access::Look, MAX_TXN_BYTES))? {
            Begin::Ready(transaction) => transaction,
            Begin::Cold => return Ok(ReadResult::Cold),
            Begin::Stalled | Begin::Large => return Err(Failure::Busy { waited_ms: 0 }),
        };
        match self.put_full_record(&mut transaction, cell, ChunkSupply { fetched, missing: &mut missing }, out) {
            Ok(position) => Ok(ReadResult::Done(position)),
            // The size of a list is only an estimate.
            Err(LargeError::Failed(Failure::ReadTooLarge)) => {
                drop(transaction);
                self.replica.read_record(cell, fetched, &mut |record| put_replicated(record, None, out))
            }
            Err(LargeError::Failed(failure)) => Err(failure),
            Err(LargeError::Cold) => {
                self.large_store.missing.record(cell, missing);
                Ok(ReadResult::Cold)
            }
        }
    }

    /// Appends the record at `key` with all elements of its large collections.
    ///
    /// # Errors
    /// Fails if the record or a chunk is cold or cannot be read.
    pub(in crate::replica) fn put_full_record<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        ChunkSupply { fetched, missing }: ChunkSupply<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Lsn, LargeError> {
        let mut bytes = Vec::new();
        let Read::Done(position) =
            access.read(key, &mut |record| bytes.extend_from_slice(record.unwrap_or_default()))?
        else {
            return Err(LargeError::Cold);
        };
        let (_, database) = key_head(key).unwrap_or_default();
        let record = view(Some(&bytes[..]).filter(|bytes| !bytes.is_empty()), self.replica.flush_time(database))?;
        let mut all: Vec<(Dot, Vec<u8>)> = Vec::new();
        let room = MAX_TXN_BYTES + self.large_store.max_pair_bytes;
        for version in record.versions().filter(is_large) {
            let supply = ChunkSupply { fetched, missing: &mut *missing };
            all.push((version.dot, self.large_store.read_all_elements(&mut *access, key, &version, supply, room)?));
        }
        put_full(&record, &all, out);
        Ok(position)
    }
}
