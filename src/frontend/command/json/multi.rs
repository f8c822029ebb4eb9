//! JSON.MGET and JSON.MSET.
//!
//! Invariant: JSON.MSET tries the edits of all keys before it writes any.

use std::collections::BTreeMap;

use annulus_base::codec::put_item;
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Inputs, Params, Reach};

use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::json::call::{examine, params_with, update};
use crate::command::json::read::get_or_null;
use crate::command::json::write::set_all;
use crate::command::limits::{MAX_REPLY_BYTES, REPLY_TOO_LARGE};
use crate::command::modules::check_protocol_level;

pub(super) fn plan_get(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    check_protocol_level(planning.services)?;
    let last = args.count() - 1;
    let mut items = Vec::new();
    [args.get(0), b"", args.get(last)].into_iter().for_each(|item| put_item(&mut items, item));
    let operand = planning.batch.store(&items);
    // A document is never in chunks, so this reach leaves out only the values of other types.
    let mut params = Params { kind: None, reach: Reach::Nothing, ..params_with(planning, operand) };
    params.numbers[2] = (planning.batch.arena_bytes() + MAX_REPLY_BYTES) as i64;
    for key in 1..last {
        planning.push_op(args, key, Action::Examine(get_if_room, params));
    }
    Ok(())
}

fn get_if_room(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let [.., arena_limit] = inputs.numbers;
    if arena.len() as i64 > arena_limit {
        return REPLY_TOO_LARGE.to_answer(arena);
    }
    examine(get_or_null, current.filter(|current| current.kind == ValueKind::Json), inputs, arena)
}

/// Replies with the first error among the answers, if there is one.
fn reply_first_error(finishing: &mut FinishContext<'_>) -> Option<FinishResult> {
    let error = (0..finishing.end - finishing.first).find_map(|index| match finishing.answer(index) {
        Answer::Error(error) => Some(error),
        _ => None,
    })?;
    Some(finishing.fail_with_answer(error))
}

pub(super) fn finish_get(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_first_error(finishing).unwrap_or_else(|| {
        let count = finishing.end - finishing.first;
        finishing.reply.array(count);
        (0..count).for_each(|index| _ = finishing.reply_encoded(index));
        FinishResult::Done
    })
}

pub(super) fn plan_set(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if args.count() % 3 != 1 {
        return Err(CommandError::wrong_arity(None, "json.mset"));
    }
    check_protocol_level(planning.services)?;
    let mut by_key: BTreeMap<&[u8], Vec<usize>> = BTreeMap::new();
    (1..args.count()).step_by(3).for_each(|key| by_key.entry(args.get(key)).or_default().push(key));
    let mut groups = Vec::from_iter(by_key.into_values());
    groups.sort_unstable();
    for group in groups {
        let mut items = Vec::new();
        let edits = group.iter().flat_map(|key| [key + 1, key + 2]);
        [0, group[0]].into_iter().chain(edits).for_each(|index| put_item(&mut items, args.get(index)));
        let operand = planning.batch.store(&items);
        let params = params_with(planning, operand);
        let trial = Action::Examine(|current, inputs, arena| examine(set_all, current, inputs, arena), params);
        planning.push_op(args, group[0], trial);
    }
    Ok(())
}

pub(super) fn finish_set(finishing: &mut FinishContext<'_>) -> FinishResult {
    if let Some(failed) = reply_first_error(finishing) {
        return failed;
    }
    if finishing.phase > 0 {
        return finishing.ok();
    }
    for index in finishing.first..finishing.end {
        if let Some(trial) = finishing.batch.cell(index)
            && let Action::Examine(_, params) = trial.action
        {
            let write = Action::Change(|current, inputs, draft| update(set_all, current, inputs, draft), params);
            finishing.batch.push(trial.database, trial.key, write);
        }
    }
    FinishResult::More
}
