//! BLPOP, BRPOP, BLMPOP, BLMOVE and BRPOPLPUSH: the blocking variants of LPOP, LMPOP and LMOVE (see
//! `command/blocking.rs`).
//!
//! Source: Redis 7.0.15 `t_list.c`, for the order in which arguments are checked.

use annulus_base::types::Args;

use crate::command::blocking::parse_timeout;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::Result;
use crate::command::lists::moves::{
    FROM_FIRST, ListPopArgs, MOVES, PAIR, USES, finish_first, finish_move, parse_ends, plan_first, plan_move,
};
use crate::command::lists::{LEFT, RIGHT, SINGLE};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const BLOCKS: CommandFlags = CommandFlags::BLOCKING;
/// The keys are all arguments except the last, which is the timeout.
const BEFORE_LAST: KeyRange = KeyRange { first: 1, last: -2, step: 1 };

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("blpop key ... timeout", -3, FROM_FIRST.with(BLOCKS), (plan_blpop, finish_blpop))
        .keys(BEFORE_LAST)
        .key_flags(&["RW access delete"])
        .docs(
            CommandGroup::List,
            "2.0.0",
            "Pops the first element of the first non-empty list, or blocks until there is one.",
        ),
    Command::new("brpop key ... timeout", -3, FROM_FIRST.with(BLOCKS), (plan_brpop, finish_brpop))
        .keys(BEFORE_LAST)
        .key_flags(&["RW access delete"])
        .docs(
            CommandGroup::List,
            "2.0.0",
            "Pops the last element of the first non-empty list, or blocks until there is one.",
        ),
    Command::new(
        "blmpop timeout numkeys key ... (LEFT | RIGHT) [COUNT count]",
        -5,
        FROM_FIRST.with(BLOCKS),
        (plan_blmpop, finish_blmpop),
    )
    .numkeys_at(2)
    .key_flags(&["RW access delete"])
    .docs(
        CommandGroup::List,
        "7.0.0",
        "Pops elements from the first non-empty list, or blocks until there is one.",
    ),
    Command::new(
        "blmove source destination (LEFT | RIGHT) (LEFT | RIGHT) timeout",
        6,
        MOVES.with(BLOCKS),
        (plan_blocking_move, finish_move),
    )
    .keys(PAIR)
    .key_flags(USES)
    .docs(CommandGroup::List, "6.2.0", "Moves an element from one list to another, or blocks until there is one."),
    Command::new("brpoplpush source destination timeout", 4, MOVES.with(BLOCKS), (plan_blocking_move, finish_move))
        .keys(PAIR)
        .key_flags(USES)
        .docs(
            CommandGroup::List,
            "2.2.0",
            "Moves the last element of a list to the head of another, or blocks until there is one.",
        ),
];

fn single_pop_args(args: Args<'_>, end: i64) -> ListPopArgs {
    ListPopArgs { keys: 1..args.count() - 1, end, count: SINGLE }
}

fn plan_blpop(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    parse_timeout(args.get(args.count() - 1))?;
    plan_first(planning, args, &single_pop_args(args, LEFT));
    Ok(())
}

fn finish_blpop(finishing: &mut FinishContext<'_>) -> FinishResult {
    let pop_args = single_pop_args(finishing.args, LEFT);
    finish_first(finishing, &pop_args)
}

fn plan_brpop(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    parse_timeout(args.get(args.count() - 1))?;
    plan_first(planning, args, &single_pop_args(args, RIGHT));
    Ok(())
}

fn finish_brpop(finishing: &mut FinishContext<'_>) -> FinishResult {
    let pop_args = single_pop_args(finishing.args, RIGHT);
    finish_first(finishing, &pop_args)
}

fn plan_blmpop(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let pop_args = ListPopArgs::parse(args, 2)?;
    parse_timeout(args.get(1))?;
    plan_first(planning, args, &pop_args);
    Ok(())
}

fn finish_blmpop(finishing: &mut FinishContext<'_>) -> FinishResult {
    // The arguments were already parsed during planning, so this cannot fail.
    let Ok(pop_args) = ListPopArgs::parse(finishing.args, 2) else { return FinishResult::Done };
    finish_first(finishing, &pop_args)
}

fn plan_blocking_move(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    parse_ends(args)?;
    parse_timeout(args.get(args.count() - 1))?;
    plan_move(planning, args)
}
