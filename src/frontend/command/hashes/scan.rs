//! HSCAN and HRANDFIELD.
//!
//! Source: Redis 7.0.15 `t_hash.c`.

use annulus_base::codec::{Items, put_item};
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Examine, Inputs};
use annulus_model::collection::{Element, HashCodec};
use annulus_resp::Protocol;

use crate::command::arguments::is_word;
use crate::command::collections::{
    finish_collection_scan, parse_sample, plan_collection_scan, sampled, scan_omits_values, scan_page, try_read,
};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::map::{load_elements, random_name, random_names, sample_inputs, sample_params};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "hscan key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
        -3,
        CommandFlags::READONLY,
        (plan_scan, finish_collection_scan),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::Hash, "2.8.0", "Iterates over the fields and values of a hash."),
    Command::new("hrandfield key [count [WITHVALUES]]", -2, CommandFlags::READONLY, (plan_sample, finish_sample))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::Hash, "6.2.0", "Returns random fields of a hash."),
];

fn plan_scan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let read_page: Examine = if scan_omits_values(args) { scan_names } else { scan };
    plan_collection_scan(planning, args, (ValueKind::Hash, read_page))
}

fn put_name(field: &Element<'_>, arena: &mut Vec<u8>) {
    put_item(arena, field.name);
}

fn scan_names(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    if current.is_none() {
        return Answer::Nil;
    }
    try_read(|| Ok(scan_page(&load_elements::<HashCodec>(current)?, (|field| field.name, put_name), inputs, arena)))
}

fn put_pair(field: &Element<'_>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) {
    put_item(arena, field.name);
    put_item(arena, &inputs.value_of(field));
}

fn scan(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    if current.is_none() {
        return Answer::Nil;
    }
    let put = |field: &Element<'_>, arena: &mut Vec<u8>| put_pair(field, inputs, arena);
    try_read(|| Ok(scan_page(&load_elements::<HashCodec>(current)?, (|field| field.name, put), inputs, arena)))
}

fn plan_sample(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (examine, count) = match args.count() {
        2 => (random_name::<HashCodec> as Examine, 1),
        3 => (random_names::<HashCodec> as _, parse_sample(args)?),
        arguments => {
            let count = parse_sample(args)?;
            if arguments > 4 || !is_word(args.get(3), "WITHVALUES") {
                return Err(CommandError::SYNTAX);
            }
            if count.unsigned_abs() > i64::MAX as u64 / 2 {
                return Err(CommandError::text("ERR value is out of range"));
            }
            (sample_pairs as _, count)
        }
    };
    let params = sample_params(planning, ValueKind::Hash, count);
    planning.push_op(args, 1, Action::Examine(examine, params));
    Ok(())
}

fn sample_pairs(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let put = |field: &Element<'_>, arena: &mut Vec<u8>| put_pair(field, inputs, arena);
    try_read(|| Ok(sampled(&load_elements::<HashCodec>(current)?, sample_inputs(inputs), put, arena)))
}

/// In RESP3, each field and its value form a nested array.
fn finish_sample(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Answer::List(span) = finishing.answer(0) else { return finishing.reply_answer(0) };
    if finishing.args.count() < 4 || finishing.reply.protocol() == Protocol::Resp2 {
        return finishing.reply_answer(0);
    }
    let mut items = Items::new(finishing.batch.bytes(span));
    finishing.reply.array(items.count() / 2);
    while let Some(Some(field)) = items.next() {
        finishing.reply.array(2);
        finishing.reply.bulk(field);
        finishing.reply.bulk(items.next_bytes());
    }
    FinishResult::Done
}
