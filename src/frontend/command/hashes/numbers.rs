//! Numeric hash fields: HINCRBY and HINCRBYFLOAT.
//!
//! Invariant: an increment keeps the field's expiry.
//!
//! Source: Redis 7.0.15 `t_hash.c`. Its errors say "hash value" where those of INCRBY say "value".

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Operand, Params, Reach};
use annulus_model::collection::{Element, ElementSet, Hash, HashCodec, Unreadable};
use annulus_resp::{LongDouble, format_i64, parse_i64};

use crate::command::arguments::integer;
use crate::command::collections::try_update;
use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};
use crate::command::hashes::{WRITE, finish_answer};
use crate::command::map::{open, plan_update};
use crate::command::table::{Command, CommandGroup, KeyRange};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("hincrby key field increment", 4, WRITE, (plan_add, finish_answer)).keys(KeyRange::ONE).docs(
        CommandGroup::Hash,
        "2.0.0",
        "Increments a hash field by an integer; a missing field counts as 0.",
    ),
    Command::new("hincrbyfloat key field number", 4, WRITE, (plan_add_float, finish_answer)).keys(KeyRange::ONE).docs(
        CommandGroup::Hash,
        "2.6.0",
        "Increments a hash field by a floating-point number; a missing field counts as 0.",
    ),
];

fn plan_add(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let numbers = [integer(args.get(3))?, 0, 0];
    let params = Params {
        kind: Some(ValueKind::Hash),
        numbers,
        operand: Operand::Input(args.span(2)),
        reach: Reach::Name,
        has_uploads: false,
    };
    planning.push_op(args, 1, Action::Change(add, params));
    Ok(())
}

fn plan_add_float(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let amount = LongDouble::parse(args.get(3)).ok_or(CommandError::NOT_FLOAT)?;
    if amount.checked_add(LongDouble::from(0)).is_none() {
        return Err(CommandError::text("ERR value is NaN or Infinity"));
    }
    let operand = planning.pack(args.from(2));
    plan_update(planning, args, (add_float, ValueKind::Hash), (Reach::Pairs, operand))
}

fn add(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        let (hash, [amount, ..]) = (open::<HashCodec>(current)?, inputs.numbers);
        let field = hash.get(inputs.operand)?.unwrap_or(Element { value: b"0", ..Element::named(inputs.operand) });
        let Some(old) = parse_i64(field.value) else {
            return Ok(refuse(draft, "ERR hash value is not an integer"));
        };
        let Some(sum) = old.checked_add(amount) else {
            return Ok(refuse(draft, "ERR increment or decrement would overflow"));
        };
        let mut text = Vec::with_capacity(20);
        format_i64(sum, &mut text);
        draft.answer = Answer::Integer(sum);
        write(&hash, Element { value: &text, ..field }, draft)
    })
}

fn add_float(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        let (hash, mut items) = (open::<HashCodec>(current)?, inputs.items());
        let (name, amount) = (items.next_bytes(), LongDouble::parse(items.next_bytes()));
        let field = hash.get(name)?.unwrap_or(Element { value: b"0", ..Element::named(name) });
        let (Some(old), Some(amount)) = (LongDouble::parse(field.value), amount) else {
            return Ok(refuse(draft, "ERR hash value is not a float"));
        };
        let Some(sum) = old.checked_add(amount) else {
            return Ok(refuse(draft, "ERR increment would produce NaN or Infinity"));
        };
        let mut text = Vec::with_capacity(32);
        sum.format(&mut text);
        draft.answer_bytes(&text);
        write(&hash, Element { value: &text, ..field }, draft)
    })
}

fn write(hash: &Hash<'_>, field: Element<'_>, draft: &mut Draft<'_>) -> std::result::Result<Effect, Unreadable> {
    hash.insert_all(&ElementSet::from_iter([field]), draft.value)?;
    Ok(Effect::Write)
}

fn refuse(draft: &mut Draft<'_>, line: &'static str) -> Effect {
    draft.answer = Answer::error(line);
    Effect::Keep
}
