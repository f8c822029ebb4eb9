//! A pseudo-command that tells a blocked consumer whether XREADGROUP would reply, without delivering anything.

use std::iter::once;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Inputs, Params};
use annulus_model::collection::stream::entries;

use crate::command::blocking::OwnedArgs;
use crate::command::collections::try_read;
use crate::command::context::PlanContext;
use crate::command::error::Result;
use crate::command::lookup::{ResolvedCommand, resolve};
use crate::command::streams::{params, stream_of};
use crate::command::table::{Command, CommandFlags, KeyRange};

/// Takes a key and a group. Replies 0 if the group has no new entries, and 1 if it has some or does not exist. It is not in the
/// command table, so no client can send it.
pub(crate) static GROUP_PROBE: Command =
    Command::new("probe-group", 3, CommandFlags::READONLY, (plan, |finishing| finishing.reply_answer(0)))
        .keys(KeyRange::ONE);

/// Like [`resolve`], for the single commands that a node sends to another or to itself.
#[inline]
pub(crate) fn resolve_internal(args: Args<'_>) -> Result<ResolvedCommand> {
    resolve(args).or_else(|error| {
        if args.get(0) != GROUP_PROBE.name.as_bytes() || !GROUP_PROBE.accepts(args.count()) {
            return Err(error);
        }
        // It is never counted, so any index will do.
        let mut resolved = resolve(once(&b"ping"[..]).collect::<OwnedArgs>().args())?;
        resolved.command = &GROUP_PROBE;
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
