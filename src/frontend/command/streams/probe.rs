//! Pseudo-commands for clients that are blocked on a stream. They are not in the command table, so no client can send them.

use std::iter::once;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Inputs, Params};
use annulus_model::collection::stream::entries;

use crate::command::blocking::OwnedArgs;
use crate::command::collections::try_read;
use crate::command::context::PlanContext;
use crate::command::error::Result;
use crate::command::lookup::{ResolvedCommand, resolve};
use crate::command::streams::{encoded_reply, finish, ids, params, plan_read_op, stream_of};
use crate::command::table::{Command, CommandFlags, KeyRange};

/// Takes a key and a group. Replies 0 if the group has no new entries, and 1 if it has some or does not exist. It delivers
/// nothing.
pub(crate) static GROUP_PROBE: Command =
    Command::new("probe-group", 3, CommandFlags::READONLY, (plan, |finishing| finishing.reply_answer(0)))
        .keys(KeyRange::ONE);

/// Takes a key. Replies with only the field `last-generated-id` of XINFO STREAM, whose other fields may be large.
pub(crate) static LAST_ID_PROBE: Command =
    Command::new("probe-last-id", 2, CommandFlags::READONLY, (plan_last_id, finish)).keys(KeyRange::ONE);

/// Like [`resolve`], for the single commands that a node sends to another or to itself.
#[inline]
pub(crate) fn resolve_internal(args: Args<'_>) -> Result<ResolvedCommand> {
    resolve(args).or_else(|error| {
        let is_named = |probe: &&Command| args.get(0) == probe.name.as_bytes() && probe.accepts(args.count());
        let probe = [&GROUP_PROBE, &LAST_ID_PROBE].into_iter().find(is_named).ok_or(error)?;
        // It is never counted, so any index will do.
        let mut resolved = resolve(once(&b"ping"[..]).collect::<OwnedArgs>().args())?;
        resolved.command = probe;
        Ok(resolved)
    })
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let params = Params { kind: None, ..params([0; 3], planning.batch.store(args.get(2))) };
    planning.push_op(args, 1, Action::Examine(would_reply, params));
    Ok(())
}

fn would_reply(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    try_read(|| {
        let stream = stream_of(current.filter(|current| current.kind == ValueKind::Stream), inputs)?;
        let Some(group) = stream.group(inputs.operand)? else { return Ok(Answer::Integer(1)) };
        // The last ID alone does not tell, because its entry may have been deleted.
        let has_entries = stream.last() > group.last && entries(&stream.after(group.last, 1)?).count() > 0;
        Ok(Answer::Integer(has_entries.into()))
    })
}

fn plan_last_id(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read_op(planning, args, last_id)
}

fn last_id(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    encoded_reply(inputs, arena, |reply| {
        reply.map(1);
        reply.bulk(b"last-generated-id");
        ids::reply(reply, stream_of(current, inputs)?.last());
        Ok(())
    })
}
