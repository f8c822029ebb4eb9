//! Commands on parts of strings: APPEND, STRLEN, GETRANGE, SUBSTR, SETRANGE.
//!
//! Invariant: a value that would be too long is refused before it is built.
//!
//! Source: Redis 7.0.15 `t_string.c`.

use std::ops::Range;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Operand, Params, Reach};

use crate::command::arguments::integer;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

/// Redis's size limit for a value. The configured limit may be lower.
const VALUE_BYTES_MAX: u64 = 512 << 20;
const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

const WRITE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::DENYOOM);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("append key value", 3, WRITE.with(CommandFlags::FAST), (plan_append, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW insert"])
        .docs(CommandGroup::String, "2.0.0", "Appends to the value of a key and returns the new length."),
    Command::new("strlen key", 2, CommandFlags::READONLY.with(CommandFlags::FAST), (plan_strlen, finish_strlen))
        .keys(KeyRange::ONE)
        .key_flags(&["RO"])
        .docs(CommandGroup::String, "2.2.0", "Returns the length of a value."),
    Command::new("getrange key start end", 4, CommandFlags::READONLY, (plan_getrange, finish_answer))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::String, "2.4.0", "Returns a substring of a value."),
    Command::new("substr key start end", 4, CommandFlags::READONLY, (plan_getrange, finish_answer))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::String, "1.0.0", "Legacy name of GETRANGE."),
    Command::new("setrange key offset value", 4, WRITE, (plan_setrange, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW update"])
        .docs(
            CommandGroup::String,
            "2.2.0",
            "Overwrites part of a value at an offset, padding with zero bytes if needed.",
        ),
];

fn finish_answer(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

fn plan_append(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let operand = Operand::Input(args.span(2));
    planning.push_op(args, 1, Action::Change(append, Params { operand, reach: Reach::Bytes, ..Params::default() }));
    Ok(())
}

fn append(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let old = inputs.string(current);
    let bytes = old.len + inputs.operand.len();
    if current.is_some() && bytes as u64 > VALUE_BYTES_MAX {
        draft.answer = Answer::error(TOO_LONG);
        return Effect::Keep;
    }
    draft.overwrite(old, old.len, inputs.operand);
    draft.answer = Answer::Integer(bytes as i64);
    Effect::Write
}

fn plan_strlen(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::Stat);
    Ok(())
}

fn finish_strlen(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.batch.found(finishing.first) {
        Some(found) if found.kind != ValueKind::String => return finishing.fail(&CommandError::WRONG_TYPE),
        found => finishing.reply.integer(found.map_or(0, |found| i64::from(found.value.len))),
    }
    FinishResult::Done
}

fn plan_getrange(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (start, end) = (integer(args.get(2))?, integer(args.get(3))?);
    let params = Params { numbers: [start, end, 0], reach: Reach::Bytes, ..Params::default() };
    planning.push_op(args, 1, Action::Examine(substring, params));
    Ok(())
}

fn substring(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let [start, end, _] = inputs.numbers;
    let value = inputs.string(current);
    Answer::bytes(&value.slice(resolve_range(value.len, start, end).unwrap_or_default()), arena)
}

/// Resolves the inclusive indexes `start` and `end`, which count from the end if negative, against a length of `len`.
/// Two negative indexes in reverse order select nothing, even if both lie before the start.
pub(in crate::command) fn resolve_range(len: usize, start: i64, end: i64) -> Option<Range<usize>> {
    if start < 0 && end < 0 && start > end { None } else { clamp_range(len, start, end) }
}

/// Like [`resolve_range`], but indexes before the start are clamped to 0 in either order.
pub(in crate::command) fn clamp_range(len: usize, start: i64, end: i64) -> Option<Range<usize>> {
    let len = len as i64;
    let from_start = |position: i64| if position < 0 { (len + position).max(0) } else { position };
    let (start, end) = (from_start(start), from_start(end).min(len - 1));
    (start <= end).then(|| start as usize..end as usize + 1)
}

fn plan_setrange(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (offset, bytes) = (integer(args.get(2))?, args.get(3));
    let offset = u64::try_from(offset).map_err(|_| CommandError::text("ERR offset is out of range"))?;
    let action = if bytes.is_empty() {
        Action::Examine(length, Params { reach: Reach::Bytes, ..Params::default() })
    } else if offset.saturating_add(bytes.len() as u64) > VALUE_BYTES_MAX {
        // Report the error from a read, so that WRONGTYPE takes precedence.
        Action::Examine(|_, _, _| Answer::error(TOO_LONG), Params { reach: Reach::Nothing, ..Params::default() })
    } else {
        planning.check_string(args.get(1), offset as usize + bytes.len())?;
        Action::Change(
            splice,
            Params {
                numbers: [offset as i64, 0, 0],
                operand: Operand::Input(args.span(3)),
                reach: Reach::Bytes,
                ..Params::default()
            },
        )
    };
    planning.push_op(args, 1, action);
    Ok(())
}

fn length(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    Answer::Integer(inputs.string(current).len as i64)
}

/// Overwrites the value with the operand at an offset.
fn splice(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [offset, ..] = inputs.numbers;
    let start = offset as usize;
    let end = start + inputs.operand.len();
    let old = inputs.string(current);
    draft.overwrite(old, start, inputs.operand);
    draft.answer = Answer::Integer(old.len.max(end) as i64);
    Effect::Write
}

#[cfg(test)]
mod tests {
    use super::resolve_range;

    #[test]
    fn ranges_match_redis() {
        for (len, start, end, expected) in [
            (5, 0, 4, Some(0..5)),
            (5, 0, -1, Some(0..5)),
            (5, 1, 2, Some(1..3)),
            (5, -3, -2, Some(2..4)),
            (5, -2, -3, None),
            (5, 3, 2, None),
            (5, -100, -50, Some(0..1)),
            (5, -50, -100, None),
            (5, 5, 9, None),
            (5, 4, i64::MAX, Some(4..5)),
            (5, i64::MIN, i64::MAX, Some(0..5)),
            (0, 0, -1, None),
            (0, 0, 0, None),
        ] {
            assert_eq!(resolve_range(len, start, end), expected, "{len} {start} {end}");
        }
    }
}
