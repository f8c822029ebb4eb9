//! BF.SCANDUMP and BF.LOADCHUNK, which move a filter in parts.
//!
//! The first part describes the filter, and has the iterator 1. Each other has bits of one layer. Its iterator is one more than the
//! bytes of bits up to its end.

use std::ops::Range;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Draft, Effect};
use annulus_resp::{Reply, parse_i64};

use crate::command::bloom::layout::{Filter, MARKER};
use crate::command::bloom::{Call, NOT_FOUND, TOO_LARGE, examine, plan_read, plan_update, update};
use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};

/// The most bits that BF.SCANDUMP returns at once, in bytes.
const PART_BYTES: usize = 1 << 20;
const BAD_DATA: CommandError = CommandError::text("ERR received bad data");

fn iterator(call: &Call<'_>) -> Result<i64> {
    call.words.first().and_then(|word| parse_i64(word)).ok_or(CommandError::text("ERR Second argument must be numeric"))
}

/// Returns the place in the string of the rest of a layer, from where the part after `iterator` starts.
fn rest_of_layer(filter: &Filter, iterator: i64) -> Option<Range<usize>> {
    let start = usize::try_from(iterator).ok()?.checked_sub(1)? + MARKER.len();
    filter.placed_layers().find(|(_, place)| place.contains(&start)).map(|(_, place)| start..place.end)
}

pub(super) fn plan_dump(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, Some(ValueKind::String), |current, inputs, arena| examine(dump, current, inputs, arena))
}

fn dump(call: &Call<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let filter = call.filter()?.ok_or(NOT_FOUND)?;
    let iterator = iterator(call)?;
    let (next, part) = match rest_of_layer(&filter, iterator) {
        None if iterator == 0 => (1, filter.dump_header().into()),
        None => (0, Vec::new().into()),
        Some(Range { start, end }) => {
            let part = call.inputs.string(call.current).slice(start..end.min(start + PART_BYTES));
            (iterator + part.len() as i64, part)
        }
    };
    reply.array(2);
    reply.integer(next);
    reply.bulk(&part);
    Ok(())
}

pub(super) fn plan_load(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_update(planning, args, |current, inputs, draft| update(load, current, inputs, draft))
}

fn load(call: &Call<'_>, draft: &mut Draft<'_>) -> Result<Effect> {
    let iterator = iterator(call)?;
    let part = call.words.get(1).copied().unwrap_or_default();
    match call.filter()? {
        None if iterator == 1 => {
            let filter = Filter::from_dump_header(part).ok_or(BAD_DATA)?;
            if filter.stored_bytes() > call.max_bytes {
                return Err(TOO_LARGE);
            }
            call.open(filter).write(draft);
        }
        None => return Err(NOT_FOUND),
        Some(_) if iterator <= 0 || iterator < part.len() as i64 => return Err(BAD_DATA),
        Some(filter) => {
            let rest = rest_of_layer(&filter, iterator - part.len() as i64);
            let rest = rest.ok_or(CommandError::text("ERR invalid offset - no link found"))?;
            if part.len() > rest.len() {
                return Err(CommandError::text("ERR invalid chunk - Too big for current filter"));
            }
            if !call.inputs.spend_steps(4 * part.len()) {
                return Ok(Effect::Keep);
            }
            draft.overwrite(call.inputs.string(call.current), rest.start, part);
        }
    }
    Reply::new(draft.arena, call.protocol).ok();
    Ok(Effect::Write)
}
