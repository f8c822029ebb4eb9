//! Encodes records with all elements of their large collections, for replicas that are missing them.

use annulus_base::types::Lsn;
use annulus_model::causality::{Dot, Version};
use annulus_model::collection::{chunk_set_id, element_bytes};
use annulus_storage::{Access, Begin, Fetched, Read};

use crate::replica::cell_op::view;
use crate::replica::key::key_head;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::delta::{is_large, put_full, put_replicated};
use crate::replica::large::replicate::ChunkSupply;
use crate::replica::large::value::{ElementQuery, LargeValue};
use crate::replica::large::{CellAccess, LargeError};
use crate::replica::operation::{Inputs, Reach};
use crate::replica::replication::ReadResult;
use crate::replica::{Failure, LargeStore, MAX_TXN_BYTES, Replica};

impl LargeStore {
    fn read_all_elements<S: CellAccess>(
        &self,
        (access, key): (&mut S, &[u8]),
        Version { kind, payload, .. }: &Version<'_>,
        (fetched, missing): ChunkSupply<'_>,
    ) -> Result<Vec<u8>, LargeError> {
        let room = MAX_TXN_BYTES + self.max_pair_bytes;
        let mut large = LargeValue::read((*kind, payload), self.inline_limit(*kind))?;
        let mut store = ChunkStore::new((access, fetched, missing), (key, chunk_set_id(*kind, payload)?), room);
        let query = ElementQuery { reach: Reach::All, inputs: Inputs::default(), own_ms: 0 };
        let window = large.open(&query, &mut store).map_err(|miss| store.error_for(miss))?;
        Ok(window.value)
    }
}

impl Replica {
    /// Like [`Replica::read_record`], but appends the record to `out` with all elements of its large collections.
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
        let (start, mut has_elements) = (out.len(), false);
        let result = self.read_record(cell, fetched, &mut |record| {
            let large = || record.versions().filter(is_large);
            let fits = |version: Version<'_>| element_bytes(version.kind, version.payload) <= MAX_TXN_BYTES;
            has_elements = large().next().is_some() && large().all(fits);
            if !has_elements {
                put_replicated(record, None, out);
            }
        })?;
        if !has_elements {
            return Ok(result);
        }
        out.truncate(start);
        let (keys, mut missing) = ([cell], Vec::new());
        let mut transaction = match self.engine.begin(&keys, fetched, (Access::Look, MAX_TXN_BYTES))? {
            Begin::Ready(transaction) => transaction,
            Begin::Cold => return Ok(ReadResult::Cold),
            Begin::Stalled | Begin::Large => return Err(Failure::Busy { waited_ms: 0 }),
        };
        match self.put_full_record((&mut transaction, cell), (fetched, &mut missing), out) {
            Ok(position) => Ok(ReadResult::Done(position)),
            // The size of a list is only an estimate.
            Err(LargeError::Failed(Failure::ReadTooLarge)) => {
                drop(transaction);
                self.read_record(cell, fetched, &mut |record| put_replicated(record, None, out))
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
        (access, key): (&mut S, &[u8]),
        (fetched, missing): ChunkSupply<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Lsn, LargeError> {
        let mut bytes = Vec::new();
        let Read::Done(position) =
            access.read(key, &mut |record| bytes.extend_from_slice(record.unwrap_or_default()))?
        else {
            return Err(LargeError::Cold);
        };
        let (_, database) = key_head(key).unwrap_or_default();
        let record = view(Some(&bytes[..]).filter(|bytes| !bytes.is_empty()), self.flush_time(database))?;
        let mut all: Vec<(Dot, Vec<u8>)> = Vec::new();
        for version in record.versions().filter(is_large) {
            all.push((
                version.dot,
                self.large_store.read_all_elements((&mut *access, key), &version, (fetched, &mut *missing))?,
            ));
        }
        put_full(&record, &all, out);
        Ok(position)
    }
}
