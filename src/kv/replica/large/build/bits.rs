//! Builds the result of a bitwise operation between strings. Ranges of zeros take no space in it.

use std::ops::Range;

use annulus_base::types::ValueKind;
use annulus_model::collection::BitOperator;
use annulus_model::collection::string::{CHUNK_BYTES, ChunkedString};
use annulus_storage::Engine;

use crate::replica::large::LargeError;
use crate::replica::large::build::source::SourceReads;
use crate::replica::large::build::{Input, SetWriter};
use crate::replica::large::chunk_store::ChunkStore;

const PAGE_BYTES: usize = 64 * CHUNK_BYTES;

/// Combines `inputs`, which are strings or absent, and returns the header of the result.
pub(super) fn combine_bits(
    engine: &Engine,
    operator: BitOperator,
    inputs: &[Input],
    writer: &mut SetWriter<'_>,
) -> Result<Vec<u8>, LargeError> {
    let mut result = ChunkedString::of_full_set(writer.layout(ValueKind::ChunkedString).0, 0);
    let mut offset = 0;
    loop {
        let mut page: Option<Vec<u8>> = None;
        for input in inputs {
            let part = read_part(engine, input, offset..offset + PAGE_BYTES)?;
            match &mut page {
                Some(page) => operator.fold(page, &part),
                None => page = Some(operator.begin(&part)),
            }
        }
        let page = operator.finish(page.unwrap_or_default());
        append(&mut result, &page, writer)?;
        offset += page.len();
        if page.len() < PAGE_BYTES {
            let mut header = Vec::new();
            result.encode(&mut header);
            return Ok(header);
        }
    }
}

/// Returns the bytes in `range`, as far as the string has them.
fn read_part(engine: &Engine, input: &Input, range: Range<usize>) -> Result<Vec<u8>, LargeError> {
    let Some(chunks) = &input.chunks else {
        let whole: &[u8] = if input.is_absent() { &[] } else { &input.value };
        return Ok(whole.get(range.start..range.end.min(whole.len())).unwrap_or_default().to_vec());
    };
    let reads = &mut SourceReads(engine, chunks);
    let missing = &mut Vec::new();
    let store = &mut ChunkStore::new(reads, &[], missing, &input.cell, 0, usize::MAX);
    ChunkedString::read(&input.value)?.slice(range, store).map_err(|miss| store.error_for(miss))
}

/// Appends `page` to `string`, which ends with a whole chunk.
fn append(string: &mut ChunkedString, page: &[u8], writer: &mut SetWriter<'_>) -> Result<(), LargeError> {
    writer.edit(|store| {
        for chunk in page.chunks(CHUNK_BYTES) {
            let offset = string.bytes();
            // As after an edit, the chunk set is never empty.
            if offset == 0 || chunk.iter().fold(0, |bits, byte| bits | byte) != 0 {
                string.overwrite(offset, chunk, store)?;
            } else {
                string.extend(offset + chunk.len(), store)?;
            }
        }
        Ok(())
    })
}
