//! Basic hash commands: setting, reading and deleting fields, and listing a whole hash.
//!
//! Invariant: an empty hash does not exist; deleting the last field deletes the key.
//!
//! Source: Redis 7.0.15 `t_hash.c`.

pub(super) mod expiry;
pub(super) mod get_set_ex;
pub(super) mod numbers;
pub(super) mod pages;
pub(super) mod scan;

use annulus_base::codec::{put_item, put_null};
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Change, Current, Draft, Effect, Inputs, Operand, Params, Reach};
use annulus_model::collection::{Element, ElementSet, HashCodec};

use crate::command::collections::{try_read, try_update};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::limits::{MAX_REPLY_BYTES, REPLY_TOO_LARGE};
use crate::command::map::{all_names, contains, count, delete, map_elements, names, open, plan_read, plan_update};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const DELETE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::FAST);
const WRITE: CommandFlags = DELETE.with(CommandFlags::DENYOOM);
const READ: CommandFlags = CommandFlags::READONLY.with(CommandFlags::FAST);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("hset key (field value) ...", -4, WRITE, (plan_set, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW update"])
        .docs(CommandGroup::Hash, "2.0.0", "Sets fields of a hash and returns the number added."),
    Command::new("hmset key (field value) ...", -4, WRITE, (plan_set_many, finish_hmset))
        .keys(KeyRange::ONE)
        .key_flags(&["RW update"])
        .docs(CommandGroup::Hash, "2.0.0", "Sets fields of a hash; legacy form of HSET."),
    Command::new("hsetnx key field value", 4, WRITE, (plan_insert, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW insert"])
        .docs(CommandGroup::Hash, "2.0.0", "Sets a field of a hash only if it does not exist."),
    Command::new("hdel key field ...", -3, DELETE, (plan_delete, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::Hash, "2.0.0", "Deletes fields of a hash and returns the number deleted."),
    Command::new("hget key field", 3, READ, (plan_get, finish_answer)).keys(KeyRange::ONE).docs(
        CommandGroup::Hash,
        "2.0.0",
        "Returns the value of a field.",
    ),
    Command::new("hmget key field ...", -3, READ, (plan_get_many, finish_answer)).keys(KeyRange::ONE).docs(
        CommandGroup::Hash,
        "2.0.0",
        "Returns the values of several fields.",
    ),
    Command::new("hexists key field", 3, READ, (plan_exists, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RO"])
        .docs(CommandGroup::Hash, "2.0.0", "Returns whether a hash has a field."),
    Command::new("hstrlen key field", 3, READ, (plan_length, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RO"])
        .docs(CommandGroup::Hash, "3.2.0", "Returns the length of a field's value."),
    Command::new("hlen key", 2, READ, (plan_count, finish_answer)).keys(KeyRange::ONE).key_flags(&["RO"]).docs(
        CommandGroup::Hash,
        "2.0.0",
        "Counts the fields of a hash.",
    ),
    Command::new("hgetall key", 2, CommandFlags::READONLY, (plan_all, finish_all)).keys(KeyRange::ONE).docs(
        CommandGroup::Hash,
        "2.0.0",
        "Returns all fields of a hash with their values.",
    ),
    Command::new("hkeys key", 2, CommandFlags::READONLY, (plan_names, finish_answer)).keys(KeyRange::ONE).docs(
        CommandGroup::Hash,
        "2.0.0",
        "Returns all fields of a hash.",
    ),
    Command::new("hvals key", 2, CommandFlags::READONLY, (plan_values, finish_answer)).keys(KeyRange::ONE).docs(
        CommandGroup::Hash,
        "2.0.0",
        "Returns the values of all fields of a hash.",
    ),
];

fn finish_answer(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

/// Returns the field-value pairs that the command was planned with.
fn pairs<'a>(inputs: &Inputs<'a>) -> ElementSet<'a> {
    let mut items = inputs.items();
    std::iter::from_fn(|| {
        let name = items.next()?.unwrap_or_default();
        Some(Element { value: items.next_bytes(), ..Element::named(name) })
    })
    .collect()
}

fn plan_set(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_pairs(planning, args, "hset")
}

fn plan_set_many(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_pairs(planning, args, "hmset")
}

fn plan_pairs(planning: &mut PlanContext<'_>, args: Args<'_>, name: &str) -> Result<()> {
    if args.count() % 2 == 1 {
        return Err(CommandError::wrong_arity(None, name));
    }
    plan_store(planning, args, (set, [0; 3]), args.from(2))
}

/// Plans an update that may store the values of `pairs`.
fn plan_store(
    planning: &mut PlanContext<'_>,
    args: Args<'_>,
    (change, numbers): (Change, [i64; 3]),
    pairs: Args<'_>,
) -> Result<()> {
    let has_uploads = pairs.iter().skip(1).step_by(2).any(|value| planning.is_upload(value));
    let (kind, operand) = (Some(ValueKind::Hash), planning.pack(pairs));
    planning.push_op(
        args,
        1,
        Action::Change(change, Params { kind, numbers, operand, reach: Reach::Pairs, has_uploads }),
    );
    Ok(())
}

/// Sets fields, and answers how many are new.
fn set(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        let added = open::<HashCodec>(current)?.insert_all(&pairs(inputs), draft.value)?;
        draft.answer = Answer::Integer(added as i64);
        Ok(Effect::Write)
    })
}

fn finish_hmset(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.answer(0) {
        Answer::Integer(_) => finishing.ok(),
        _ => finishing.reply_answer(0),
    }
}

fn plan_insert(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_store(planning, args, (insert, [0; 3]), args.from(2))
}

/// Sets a field if it does not exist, and answers whether it was set.
fn insert(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        let hash = open::<HashCodec>(current)?;
        let is_new = hash.get(inputs.items().next_bytes())?.is_none();
        draft.answer = Answer::Integer(i64::from(is_new));
        if !is_new {
            return Ok(Effect::Keep);
        }
        hash.insert_all(&pairs(inputs), draft.value)?;
        Ok(Effect::Write)
    })
}

fn plan_delete(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let operand = planning.pack(args.from(2));
    plan_update(planning, args, (delete::<HashCodec>, ValueKind::Hash), (Reach::Names, operand))
}

fn plan_get(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (get, ValueKind::Hash), (Reach::Name, Operand::Input(args.span(2))))
}

fn get(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    try_read(|| {
        let field = open::<HashCodec>(current)?.get(inputs.operand)?;
        Ok(field.map_or(Answer::Nil, |field| Answer::bytes(&inputs.value_of(&field), arena)))
    })
}

fn plan_exists(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (contains::<HashCodec>, ValueKind::Hash), (Reach::Name, Operand::Input(args.span(2))))
}

fn plan_length(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (length, ValueKind::Hash), (Reach::Name, Operand::Input(args.span(2))))
}

fn length(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    try_read(|| {
        let field = open::<HashCodec>(current)?.get(inputs.operand)?;
        Ok(Answer::Integer(field.map_or(0, |field| field.value_len()) as i64))
    })
}

fn plan_count(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (count::<HashCodec>, ValueKind::Hash), (Reach::Nothing, Operand::default()))
}

fn plan_get_many(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let operand = planning.pack(args.from(2));
    plan_read(planning, args, (get_many, ValueKind::Hash), (Reach::Names, operand))
}

/// Answers the values of the fields in argument order, including repeats.
fn get_many(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    try_read(|| {
        let wanted = names(inputs);
        let found = open::<HashCodec>(current)?.get_all(&wanted)?;
        let start = arena.len();
        for name in inputs.items().flatten() {
            match wanted.index_of(name).and_then(|place| found.get(place).copied().flatten()) {
                Some(field) => put_item(arena, &inputs.value_of(&field)),
                None => put_null(arena),
            }
            if arena.len() - start > MAX_REPLY_BYTES {
                arena.truncate(start);
                return Ok(REPLY_TOO_LARGE.to_answer(arena));
            }
        }
        Ok(Answer::list_from(start, arena))
    })
}

fn plan_all(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (all_pairs, ValueKind::Hash), (Reach::All, Operand::default()))
}

fn plan_names(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (all_names::<HashCodec>, ValueKind::Hash), (Reach::All, Operand::default()))
}

fn plan_values(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (all_values, ValueKind::Hash), (Reach::All, Operand::default()))
}

fn all_pairs(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    map_elements::<HashCodec>(current, arena, |field, arena| {
        put_item(arena, field.name);
        put_item(arena, &inputs.value_of(&field));
    })
}

fn all_values(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    map_elements::<HashCodec>(current, arena, |field, arena| put_item(arena, &inputs.value_of(&field)))
}

fn finish_all(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_list(0, |reply, items| reply.map(items / 2))
}
