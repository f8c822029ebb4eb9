//! Numeric strings: INCR, DECR, INCRBY, DECRBY and INCRBYFLOAT.
//!
//! Invariant: an increment keeps the key's expiry, and a non-numeric value is left unchanged.
//!
//! Source: Redis 7.0.15 `t_string.c` (`incrDecrCommand`, `incrbyfloatCommand`).

use annulus_base::types::Args;
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Operand, Params};
use annulus_resp::{LongDouble, format_i64, parse_i64};

use crate::command::arguments::integer;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const FLAGS: CommandFlags = CommandFlags::WRITE.with(CommandFlags::DENYOOM).with(CommandFlags::FAST);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("incr key", 2, FLAGS, (plan_incr, finish)).keys(KeyRange::ONE).docs(
        CommandGroup::String,
        "1.0.0",
        "Increments an integer by one; a missing key counts as 0.",
    ),
    Command::new("decr key", 2, FLAGS, (plan_decr, finish)).keys(KeyRange::ONE).docs(
        CommandGroup::String,
        "1.0.0",
        "Decrements an integer by one; a missing key counts as 0.",
    ),
    Command::new("incrby key increment", 3, FLAGS, (plan_incrby, finish)).keys(KeyRange::ONE).docs(
        CommandGroup::String,
        "1.0.0",
        "Increments an integer by a number; a missing key counts as 0.",
    ),
    Command::new("decrby key decrement", 3, FLAGS, (plan_decrby, finish)).keys(KeyRange::ONE).docs(
        CommandGroup::String,
        "1.0.0",
        "Decrements an integer by a number; a missing key counts as 0.",
    ),
    Command::new("incrbyfloat key number", 3, FLAGS, (plan_incrbyfloat, finish)).keys(KeyRange::ONE).docs(
        CommandGroup::String,
        "2.6.0",
        "Increments a value by a floating-point number; a missing key counts as 0.",
    ),
];

fn plan_incr(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_add(planning, args, 1)
}

fn plan_decr(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_add(planning, args, -1)
}

fn plan_incrby(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_add(planning, args, integer(args.get(2))?)
}

fn plan_decrby(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let amount = integer(args.get(2))?;
    plan_add(planning, args, amount.checked_neg().ok_or(CommandError::text("ERR decrement would overflow"))?)
}

fn plan_add(planning: &mut PlanContext<'_>, args: Args<'_>, amount: i64) -> Result<()> {
    planning.push_op(args, 1, Action::Change(add, Params { numbers: [amount, 0, 0], ..Params::default() }));
    Ok(())
}

fn plan_incrbyfloat(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    // The increment is validated under the key's lock, because errors about the stored value take precedence.
    let operand = Operand::Input(args.span(2));
    planning.push_op(args, 1, Action::Change(add_float, Params { operand, ..Params::default() }));
    Ok(())
}

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

fn add(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [amount, ..] = inputs.numbers;
    let Some(old) = current.map_or(Some(0), |current| parse_i64(current.value)) else {
        return refuse(draft, "ERR value is not an integer or out of range");
    };
    let Some(sum) = old.checked_add(amount) else {
        return refuse(draft, "ERR increment or decrement would overflow");
    };
    format_i64(sum, draft.value);
    draft.answer = Answer::Integer(sum);
    Effect::Write
}

fn add_float(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let old = current.map_or(Some(LongDouble::from(0)), |current| LongDouble::parse(current.value));
    let (Some(old), Some(amount)) = (old, LongDouble::parse(inputs.operand)) else {
        return refuse(draft, "ERR value is not a valid float");
    };
    let Some(sum) = old.checked_add(amount) else {
        return refuse(draft, "ERR increment would produce NaN or Infinity");
    };
    sum.format(draft.value);
    draft.answer = Answer::bytes(draft.value, draft.arena);
    Effect::Write
}

fn refuse(draft: &mut Draft<'_>, line: &'static str) -> Effect {
    draft.answer = Answer::error(line);
    Effect::Keep
}
