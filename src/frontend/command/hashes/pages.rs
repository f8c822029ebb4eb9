//! The pages of HGET, HMGET and HSCAN, which are long only because of external values.

use annulus_base::codec::Items;
use annulus_kv::replica::Inputs;
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::{Element, ElementSet, Hash, HashCodec, LargeMap};

use crate::command::collections::{LoadedElements, select_page};
use crate::command::keys::dump::pieces::NO_INLINE_LIMIT;
use crate::command::limits::MAX_REPLY_BYTES;
use crate::command::streamed::{Pages, Step};

/// The position in the reply of HGET or HMGET.
pub(in crate::command) struct FieldPages {
    /// Whether the operand has several names, as items.
    is_list: bool,
    /// The offset of the next name in the operand.
    offset: usize,
}

impl FieldPages {
    pub(in crate::command) fn new(is_list: bool) -> FieldPages {
        FieldPages { is_list, offset: 0 }
    }
}

impl Pages for FieldPages {
    fn step(
        &mut self,
        Step { snapshot, chunks, mut reply, values, .. }: Step<'_, '_, '_>,
    ) -> Result<bool, MissingChunk> {
        let hash = LargeMap::<HashCodec>::read(&snapshot.header, NO_INLINE_LIMIT)?;
        let (mut name, mut end) = (&snapshot.operand[..], snapshot.operand.len());
        if self.is_list {
            if self.offset == 0 {
                reply.array(Items::new(name).count());
            }
            name = Items::new(&name[self.offset..]).next_bytes();
            end = self.offset + item_len(name);
        }
        let found = hash.get_many(&ElementSet::from_names([name].into_iter()), snapshot.now.own_ms(), chunks)?;
        match Hash::decode_or_empty(Some(&found))?.get(name)? {
            Some(field) => values.write_field(field, &mut reply),
            None => reply.null(),
        }
        self.offset = end;
        Ok(end < snapshot.operand.len())
    }
}

fn item_len(bytes: &[u8]) -> usize {
    annulus_base::codec::varint_len(bytes.len() as u64 + 1) + bytes.len()
}

/// The reply of HSCAN.
pub(in crate::command) struct ScanPages;

impl Pages for ScanPages {
    fn step(
        &mut self,
        Step { snapshot, chunks, mut reply, values, .. }: Step<'_, '_, '_>,
    ) -> Result<bool, MissingChunk> {
        let hash = LargeMap::<HashCodec>::read(&snapshot.header, NO_INLINE_LIMIT)?;
        let ([cursor, count, _], now_ms) = (snapshot.numbers, snapshot.now.own_ms());
        let part = hash.page((cursor as u64, usize::try_from(count).unwrap_or(usize::MAX)), now_ms, chunks)?;
        let is_partial = part.is_some();
        let part = part.map_or_else(|| hash.to_inline(now_ms, chunks), Ok)?;
        let elements = Hash::decode_or_empty(Some(&part))?.elements().collect::<Result<Vec<Element<'_>>, _>>()?;
        let inputs = Inputs { numbers: snapshot.numbers, operand: &snapshot.operand, ..Inputs::default() };
        let loaded = LoadedElements { elements, is_partial };
        let (next, fields) = select_page(&loaded, |field| field.name, &inputs);
        let fields = Vec::from_iter(fields);
        reply.array(2);
        reply.bulk(next.to_string().as_bytes());
        reply.array(2 * fields.len());
        for field in fields {
            reply.bulk(field.name);
            values.write_field(*field, &mut reply);
        }
        Ok(false)
    }

    fn max_step_bytes(&self) -> usize {
        MAX_REPLY_BYTES
    }
}
