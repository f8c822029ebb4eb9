//! BZPOPMIN, BZPOPMAX and BZMPOP: the blocking variants of ZMPOP (see `command/blocking.rs`).

use std::ops::Range;

use annulus_base::types::Args;
use annulus_kv::replica::{Answer, Operand};

use crate::command::blocking::parse_timeout;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::Result;
use crate::command::sorted::pop::{MULTI_KEY_POP, ScoreEnd, ZmpopArgs, pop_action};
use crate::command::sorted::{scored_items, write_scored};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const BLOCKS: CommandFlags = MULTI_KEY_POP.with(CommandFlags::BLOCKING);
const BLOCKS_FOR_ONE: CommandFlags = BLOCKS.with(CommandFlags::FAST);
/// The keys are all arguments except the last, which is the timeout.
const BEFORE_LAST: KeyRange = KeyRange { first: 1, last: -2, step: 1 };

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("bzpopmin key ... timeout", -3, BLOCKS_FOR_ONE, (plan_min, finish_min))
        .keys(BEFORE_LAST)
        .key_flags(&["RW access delete"])
        .docs(CommandGroup::SortedSet, "5.0.0", "Pops the member with the lowest score, or blocks until there is one."),
    Command::new("bzpopmax key ... timeout", -3, BLOCKS_FOR_ONE, (plan_max, finish_max))
        .keys(BEFORE_LAST)
        .key_flags(&["RW access delete"])
        .docs(
            CommandGroup::SortedSet,
            "5.0.0",
            "Pops the member with the highest score, or blocks until there is one.",
        ),
    Command::new("bzmpop timeout numkeys key ... (MIN | MAX) [COUNT count]", -5, BLOCKS, (plan_bzmpop, finish_bzmpop))
        .numkeys_at(2)
        .key_flags(&["RW access delete"])
        .docs(
            CommandGroup::SortedSet,
            "7.0.0",
            "Pops members from the first non-empty sorted set, or blocks until there is one.",
        ),
];

fn plan_min(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_one(planning, args, ScoreEnd::Min)
}

fn plan_max(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_one(planning, args, ScoreEnd::Max)
}

fn plan_one(planning: &mut PlanContext<'_>, args: Args<'_>, end: ScoreEnd) -> Result<()> {
    parse_timeout(args.get(args.count() - 1))?;
    planning.push_op(args, 1, pop_action(end, 1));
    Ok(())
}

fn finish_min(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish_one(finishing, ScoreEnd::Min)
}

fn finish_max(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish_one(finishing, ScoreEnd::Max)
}

fn finish_one(finishing: &mut FinishContext<'_>, end: ScoreEnd) -> FinishResult {
    finish_first(finishing, 1..finishing.args.count() - 1, (end, 1), |finishing, key, popped| {
        finishing.reply.array(3);
        finishing.reply.bulk(key);
        for (score, member) in scored_items(popped) {
            finishing.reply.bulk(member);
            finishing.reply.double(score, finishing.services.digits());
        }
    })
}

fn plan_bzmpop(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let ZmpopArgs { end, count, .. } = ZmpopArgs::parse(args, 2)?;
    parse_timeout(args.get(1))?;
    planning.push_op(args, 3, pop_action(end, count));
    Ok(())
}

fn finish_bzmpop(finishing: &mut FinishContext<'_>) -> FinishResult {
    // The arguments were already parsed during planning, so this cannot fail.
    let Ok(ZmpopArgs { keys, end, count }) = ZmpopArgs::parse(finishing.args, 2) else { return FinishResult::Done };
    finish_first(finishing, 3..3 + keys, (end, count), |finishing, key, popped| {
        finishing.reply.array(2);
        finishing.reply.bulk(key);
        write_scored(&mut finishing.reply, scored_items(popped), true, finishing.services.digits());
    })
}

/// Calls `reply` with the key and the popped members, or continues with the next key.
fn finish_first(
    finishing: &mut FinishContext<'_>,
    keys: Range<usize>,
    (end, count): (ScoreEnd, usize),
    reply: fn(&mut FinishContext<'_>, &[u8], &[u8]),
) -> FinishResult {
    let (args, phase) = (finishing.args, finishing.phase as usize);
    let key = keys.start + phase;
    match finishing.answer(phase) {
        Answer::List(popped) if popped.len > 0 => {
            let popped = finishing.batch.bytes(popped).to_vec();
            reply(finishing, args.get(key), &popped);
        }
        Answer::Error(error) => return finishing.fail_with_answer(error),
        _ if key + 1 < keys.end => {
            let database = finishing.session.database;
            finishing.batch.push(database, Operand::Input(args.span(key + 1)), pop_action(end, count));
            return FinishResult::More;
        }
        _ => finishing.reply.null_array(),
    }
    FinishResult::Done
}
