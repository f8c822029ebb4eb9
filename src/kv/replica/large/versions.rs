//! Reads all siblings of a key of which some are stored in chunks.

use annulus_base::types::{Span, ValueKind};
use annulus_model::causality::Time;
use annulus_model::collection::chunk_set_id;
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::string::MAX_SPLIT_BYTES;
use annulus_storage::Read;

use crate::replica::MAX_TXN_BYTES;
use crate::replica::apply::{Applied, Workspace};
use crate::replica::cell_op::view;
use crate::replica::key::key_head;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::contents::Contents;
use crate::replica::large::value::{ElementQuery, LargeValue};
use crate::replica::large::{CellAccess, LargeError, LargeOps};
use crate::replica::operation::{Inputs, Outcome, Reach};
use crate::replica::read::live_versions;

impl LargeOps<'_> {
    /// Copies the record at the locked `key` to the arena, with inline values in place of the chunked ones.
    pub(super) fn read_whole_versions<S: CellAccess>(
        &self,
        access: &mut S,
        key: &[u8],
        work: Workspace<'_>,
        missing: &mut Vec<Vec<u8>>,
    ) -> Result<Applied, LargeError> {
        let Workspace { arena, scratch, fetched, now, .. } = work;
        let flushed = key_head(key).map_or(Time::ZERO, |(_, database)| self.replica.flush_time(database));
        let mut bytes = None;
        let Read::Done(position) = access.read(key, &mut |record| bytes = record.map(<[u8]>::to_vec))? else {
            return Err(LargeError::Cold);
        };
        let record = view(bytes.as_deref(), flushed)?;
        scratch.base_dot = record.greatest().map(|version| version.dot);
        let mut values: Vec<(_, ValueKind, Vec<u8>)> = Vec::new();
        let mut plan = match live_versions(&record, self.replica.clock.expiry_time(now).own_ms()) {
            Ok(plan) => plan,
            Err(failure) => return Ok(Applied::Failed { failure, position }),
        };
        let mut room = MAX_TXN_BYTES + MAX_SPLIT_BYTES;
        for version in plan.versions().iter().filter(|version| Contents::of(version).large_len().is_some()) {
            let header = Contents::of(version).stored()?;
            let chunk_set = chunk_set_id(version.kind, header)?;
            self.large_store.damaged.check(key, chunk_set)?;
            let mut store = ChunkStore::new(&mut *access, fetched, &mut *missing, key, chunk_set, room);
            let value = read_all(self.large_store.open_large(version.kind, header)?, &mut store);
            values.push((version.dot, version.kind.visible(), value.map_err(|miss| store.error_for(miss))?));
            room = store.read_budget();
        }
        for (dot, kind, value) in &values {
            plan.replace_value(*dot, *kind, value);
        }
        let start = arena.len();
        plan.encode(arena);
        Ok(Applied::Done { outcome: Outcome::Record(Span::new(start, arena.len() - start)), position })
    }
}

/// Returns `large` as an inline value. Like a stored one, a hash still has its expired fields.
fn read_all(mut large: LargeValue, store: &mut ChunkStore<'_>) -> Result<Vec<u8>, MissingChunk> {
    let query = ElementQuery { reach: Reach::All, inputs: Inputs::default(), own_ms: 0 };
    let value = large.open(&query, store)?.value;
    match large {
        LargeValue::Hash(hash) => hash.with_values(value, store),
        _ => Ok(value),
    }
}
