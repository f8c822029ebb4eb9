//! Basic set commands: adding, removing, testing, scanning and sampling members.
//!
//! Invariant: an empty set does not exist; removing the last member deletes the key.
//!
//! Source: Redis 7.0.15 `t_set.c`.

pub(super) mod combine;
pub(super) mod moves;

use annulus_base::codec::put_item;
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Change, Current, Draft, Effect, Examine, Inputs, Operand, Reach};
use annulus_model::collection::{Element, Set, SetCodec};
use annulus_resp::Reply;

use crate::command::arguments::integer;
use crate::command::collections::{
    finish_collection_scan, parse_sample, plan_collection_scan, scan_page, try_read, try_update,
};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::map::{
    all_names, contains, count, delete, effect_after_removal, load_elements, names, open, plan_read, plan_update,
    random_element, random_name, random_names, sample_inputs, sample_params,
};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const DELETE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::FAST);
const READ: CommandFlags = CommandFlags::READONLY.with(CommandFlags::FAST);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] =
    &[
        Command::new("sadd key member ...", -3, DELETE.with(CommandFlags::DENYOOM), (plan_add, finish_answer))
            .keys(KeyRange::ONE)
            .key_flags(&["RW insert"])
            .docs(CommandGroup::Set, "1.0.0", "Adds members to a set and returns the number added."),
        Command::new("srem key member ...", -3, DELETE, (plan_delete, finish_answer))
            .keys(KeyRange::ONE)
            .key_flags(&["RW delete"])
            .docs(CommandGroup::Set, "1.0.0", "Removes members from a set and returns the number removed."),
        Command::new("spop key [count]", -2, DELETE, (plan_pop, finish_members))
            .keys(KeyRange::ONE)
            .key_flags(&["RW access delete"])
            .docs(CommandGroup::Set, "1.0.0", "Removes and returns random members of a set."),
        Command::new("sismember key member", 3, READ, (plan_is_member, finish_answer))
            .keys(KeyRange::ONE)
            .key_flags(&["RO"])
            .docs(CommandGroup::Set, "1.0.0", "Returns whether a set has a member."),
        Command::new("smismember key member ...", -3, READ, (plan_are_members, finish_are_members))
            .keys(KeyRange::ONE)
            .docs(CommandGroup::Set, "6.2.0", "Returns whether each of several members is in a set."),
        Command::new("scard key", 2, READ, (plan_count, finish_answer)).keys(KeyRange::ONE).key_flags(&["RO"]).docs(
            CommandGroup::Set,
            "1.0.0",
            "Counts the members of a set.",
        ),
        Command::new("smembers key", 2, CommandFlags::READONLY, (plan_members, finish_members))
            .keys(KeyRange::ONE)
            .docs(CommandGroup::Set, "1.0.0", "Returns all members of a set."),
        Command::new(
            "sscan key cursor [MATCH pattern] [COUNT count]",
            -3,
            CommandFlags::READONLY,
            (plan_scan, finish_collection_scan),
        )
        .keys(KeyRange::ONE)
        .docs(CommandGroup::Set, "2.8.0", "Iterates over the members of a set."),
        Command::new("srandmember key [count]", -2, CommandFlags::READONLY, (plan_sample, finish_answer))
            .keys(KeyRange::ONE)
            .docs(CommandGroup::Set, "1.0.0", "Returns random members of a set."),
    ];

fn finish_answer(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

/// Replies with the members as a set, or with the bare member for an SPOP without a count.
fn finish_members(finishing: &mut FinishContext<'_>) -> FinishResult {
    let is_one = finishing.args.count() == 2 && !matches!(finishing.answer(0), Answer::List(_));
    if is_one { finishing.reply_answer(0) } else { finishing.reply_list(0, Reply::set) }
}

fn plan_add(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let operand = planning.pack(args.from(2));
    plan_update(planning, args, (add, ValueKind::Set), (Reach::Names, operand))
}

/// Adds members, and answers how many are new.
fn add(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        let added = open::<SetCodec>(current)?.insert_all(&names(inputs), draft.value)?;
        draft.answer = Answer::Integer(added as i64);
        Ok(if added == 0 { Effect::Keep } else { Effect::Write })
    })
}

fn plan_delete(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let operand = planning.pack(args.from(2));
    plan_update(planning, args, (delete::<SetCodec>, ValueKind::Set), (Reach::Names, operand))
}

fn plan_pop(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (change, count) = match args.count() {
        2 => (pop as Change, 1),
        3 => {
            let count = integer(args.get(2)).ok().filter(|count| *count >= 0);
            (pop_many as _, count.ok_or(CommandError::text("ERR value is out of range, must be positive"))?)
        }
        _ => return Err(CommandError::SYNTAX),
    };
    let params = sample_params(planning, ValueKind::Set, count);
    planning.push_op(args, 1, Action::Change(change, params));
    Ok(())
}

/// Removes a random member and answers it.
fn pop(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        let set = open::<SetCodec>(current)?;
        let Some(member) = random_element(&set, inputs)? else { return Ok(Effect::Keep) };
        let removed = set.remove_all(&[member].into_iter().collect(), draft.value)?;
        draft.answer_bytes(member.name);
        Ok(effect_after_removal(removed, set.len()))
    })
}

/// Removes the requested number of random members and answers them.
fn pop_many(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        let (members, (count, draws)) = (load_elements::<SetCodec>(current)?.elements, sample_inputs(inputs));
        let start = draft.arena.len();
        let mut taken = draws.distinct(members.len(), usize::try_from(count).unwrap_or(usize::MAX)).peekable();
        let mut left = Vec::with_capacity(members.len());
        for (index, member) in members.iter().enumerate() {
            match taken.next_if_eq(&index) {
                Some(_) => put_item(draft.arena, member.name),
                None => left.push(*member),
            }
        }
        draft.answer = Answer::list_from(start, draft.arena);
        Set::put_all(draft.value, &left);
        Ok(effect_after_removal(members.len() - left.len(), members.len()))
    })
}

fn plan_is_member(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (contains::<SetCodec>, ValueKind::Set), (Reach::Name, Operand::Input(args.span(2))))
}

fn plan_are_members(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let operand = planning.pack(args.from(2));
    plan_read(planning, args, (are_members, ValueKind::Set), (Reach::Names, operand))
}

/// Answers one byte per named member: 1 if it exists, otherwise 0.
fn are_members(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    try_read(|| {
        let wanted = names(inputs);
        let found = open::<SetCodec>(current)?.get_all(&wanted)?;
        let is_there = |name| wanted.index_of(name).is_some_and(|index| found.get(index).is_some_and(Option::is_some));
        let answers: Vec<u8> = inputs.items().flatten().map(|name| u8::from(is_there(name))).collect();
        Ok(Answer::bytes(&answers, arena))
    })
}

fn finish_are_members(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Answer::Bytes(span) = finishing.answer(0) else { return finishing.reply_answer(0) };
    let answers = finishing.batch.bytes(span);
    finishing.reply.array(answers.len());
    answers.iter().for_each(|is_there| finishing.reply.integer(i64::from(*is_there)));
    FinishResult::Done
}

fn plan_count(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (count::<SetCodec>, ValueKind::Set), (Reach::Nothing, Operand::default()))
}

fn plan_members(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read(planning, args, (all_names::<SetCodec>, ValueKind::Set), (Reach::All, Operand::default()))
}

fn plan_scan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_collection_scan(planning, args, (ValueKind::Set, scan))
}

fn scan(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    if current.is_none() {
        return Answer::Nil;
    }
    let put = |member: &Element<'_>, arena: &mut Vec<u8>| put_item(arena, member.name);
    try_read(|| Ok(scan_page(&load_elements::<SetCodec>(current)?, (|member| member.name, put), inputs, arena)))
}

fn plan_sample(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (examine, count) = match args.count() {
        2 => (random_name::<SetCodec> as Examine, 1),
        3 => (random_names::<SetCodec> as _, parse_sample(args)?),
        _ => return Err(CommandError::SYNTAX),
    };
    let params = sample_params(planning, ValueKind::Set, count);
    planning.push_op(args, 1, Action::Examine(examine, params));
    Ok(())
}
