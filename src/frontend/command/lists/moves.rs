//! LMOVE, RPOPLPUSH and LMPOP: moves between lists, and pops from the first non-empty list.
//!
//! As in RENAME, the destination is written before the source is popped, so a destination of another type, or one that
//! would grow too long, leaves everything unchanged. All keys are locked together. In a cluster, if they span slots, a
//! move is refused and the lists of a pop are tried one after another.
//!
//! Source: Redis 7.0.15 `t_list.c` (`lmoveGenericCommand`, `lmpopGenericCommand`).

use std::ops::Range;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Operand, Params, Reach};
use annulus_model::collection::list::{ListEnd, insert};

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::lists::{
    ANY, LEFT, ONE, RIGHT, SINGLE, UPDATE, end_of, end_update_action, list_of, parse_end, partial_read_action, pop,
    push_action, split_end, try_update,
};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const ATOMIC_UPDATE: CommandFlags = UPDATE.with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);
pub(super) const MOVES: CommandFlags = ATOMIC_UPDATE.with(CommandFlags::DENYOOM);
pub(super) const FROM_FIRST: CommandFlags = ATOMIC_UPDATE.with(CommandFlags::FIRST_NON_EMPTY);
/// The keys are the first two arguments.
pub(super) const PAIR: KeyRange = KeyRange { first: 1, last: 2, step: 1 };
pub(super) const USES: &[&str] = &["RW access delete", "RW insert"];

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("lmove source destination (LEFT | RIGHT) (LEFT | RIGHT)", 5, MOVES, (plan_move, finish_move))
        .keys(PAIR)
        .key_flags(USES)
        .docs(CommandGroup::List, "6.2.0", "Moves an element from one list to another and returns it."),
    Command::new("rpoplpush source destination", 3, MOVES, (plan_move, finish_move)).keys(PAIR).key_flags(USES).docs(
        CommandGroup::List,
        "1.2.0",
        "Moves the last element of a list to the head of another and returns it.",
    ),
    Command::new(
        "lmpop numkeys key ... (LEFT | RIGHT) [COUNT count]",
        -4,
        FROM_FIRST,
        (plan_pop_first, finish_pop_first),
    )
    .numkeys_at(1)
    .key_flags(&["RW access delete"])
    .docs(CommandGroup::List, "7.0.0", "Removes and returns elements from the first non-empty list."),
];

/// Returns the end to pop from and the end to push at.
pub(super) fn parse_ends(args: Args<'_>) -> Result<[i64; 2]> {
    match args.count() {
        3 | 4 => Ok([RIGHT, LEFT]),
        _ => Ok([parse_end(args.get(3))?, parse_end(args.get(4))?]),
    }
}

pub(super) fn plan_move(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let [from, to] = parse_ends(args)?;
    let action = match args.get(1) == args.get(2) {
        true => {
            let params = Params {
                kind: Some(ValueKind::List),
                numbers: [from, to, 0],
                reach: Reach::Rotate { from: end_of(from), to: end_of(to) },
                ..Params::default()
            };
            Action::Change(rotate, params)
        }
        false => partial_read_action(peek_end, [from, 0, 0], Operand::default(), Reach::End { end: end_of(from) }),
    };
    planning.push_op(args, 1, action);
    Ok(())
}

pub(super) fn finish_move(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (args, database) = (finishing.args, finishing.session.database);
    // The arguments were already parsed during planning, so this cannot fail.
    let [from, to] = parse_ends(args).unwrap_or_default();
    let phase = finishing.phase as usize;
    let (key, action) = match (phase, finishing.answer(phase)) {
        (0, Answer::Bytes(element)) if args.get(1) != args.get(2) => {
            (2, push_action([to, ONE, ANY], Operand::Arena(element)))
        }
        (1, Answer::Integer(_)) => (1, end_update_action(pop, [from, SINGLE, 0], Operand::default())),
        (1, _) => return finishing.reply_answer(1),
        _ => return finishing.reply_answer(0),
    };
    finishing.batch.push(database, Operand::Input(args.span(key)), action);
    FinishResult::More
}

/// Answers the element at an end.
fn peek_end(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let [end, ..] = inputs.numbers;
    let found = list_of(current).and_then(|list| split_end(list, end_of(end), 1)?.0.elements().next().transpose());
    found.map_or(Answer::UNREADABLE, |found| found.map_or(Answer::Nil, |element| Answer::bytes(element, arena)))
}

/// Pops an element from one end, pushes it at the same or the other end, and answers it.
fn rotate(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [from, to, _] = inputs.numbers;
    if current.is_none() {
        return Effect::Keep;
    }
    try_update(draft, |draft| {
        let (taken, rest) = split_end(list_of(current)?, end_of(from), 1)?;
        let Some(element) = taken.elements().next().transpose()? else { return Ok(Effect::Keep) };
        match end_of(to) {
            ListEnd::Left => insert(Default::default(), element, rest, draft.value),
            ListEnd::Right => insert(rest, element, Default::default(), draft.value),
        }
        draft.answer_bytes(element);
        Ok(Effect::Write)
    })
}

/// The keys, end and count of a pop from the first non-empty list.
pub(super) struct ListPopArgs {
    pub(super) keys: Range<usize>,
    pub(super) end: i64,
    pub(super) count: i64,
}

impl ListPopArgs {
    /// Parses the arguments starting with `numkeys`, which is at index `numkeys_index`.
    pub(super) fn parse(args: Args<'_>, numkeys_index: usize) -> Result<ListPopArgs> {
        let natural = |index, line| integer(args.get(index)).ok().filter(|count| *count > 0).ok_or(line);
        let keys = natural(numkeys_index, CommandError::text("ERR numkeys should be greater than 0"))?;
        let keys = usize::try_from(keys).ok().filter(|keys| *keys < args.count() - numkeys_index - 1);
        let keys = numkeys_index + 1..numkeys_index + 1 + keys.ok_or(CommandError::SYNTAX)?;
        let end = parse_end(args.get(keys.end))?;
        let options = args.from(keys.end + 1);
        let count = match options.count() {
            0 => 1,
            2 if is_word(options.get(0), "COUNT") => {
                natural(keys.end + 2, CommandError::text("ERR count should be greater than 0"))?
            }
            // The first COUNT is validated before the extra arguments are rejected.
            2.. if is_word(options.get(0), "COUNT") => {
                natural(keys.end + 2, CommandError::text("ERR count should be greater than 0"))?;
                return Err(CommandError::SYNTAX);
            }
            _ => return Err(CommandError::SYNTAX),
        };
        Ok(ListPopArgs { keys, end, count })
    }
}

fn plan_pop_first(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_first(planning, args, &ListPopArgs::parse(args, 1)?);
    Ok(())
}

fn finish_pop_first(finishing: &mut FinishContext<'_>) -> FinishResult {
    // The arguments were already parsed during planning, so this cannot fail.
    let Ok(pop_args) = ListPopArgs::parse(finishing.args, 1) else { return FinishResult::Done };
    finish_first(finishing, &pop_args)
}

/// Plans a pop from the first list.
pub(super) fn plan_first(planning: &mut PlanContext<'_>, args: Args<'_>, pop_args: &ListPopArgs) {
    planning.push_op(
        args,
        pop_args.keys.start,
        end_update_action(pop, [pop_args.end, pop_args.count, 0], Operand::default()),
    );
}

/// Replies with the key and the popped elements, or continues with the next list.
pub(super) fn finish_first(finishing: &mut FinishContext<'_>, pop_args: &ListPopArgs) -> FinishResult {
    let (args, database, phase) = (finishing.args, finishing.session.database, finishing.phase as usize);
    let key = pop_args.keys.start + phase;
    match finishing.answer(phase) {
        Answer::Nil if key + 1 < pop_args.keys.end => {
            let action = end_update_action(pop, [pop_args.end, pop_args.count, 0], Operand::default());
            finishing.batch.push(database, Operand::Input(args.span(key + 1)), action);
            return FinishResult::More;
        }
        Answer::List(_) | Answer::Bytes(_) => {
            finishing.reply.array(2);
            finishing.reply.bulk(args.get(key));
            return finishing.reply_answer(phase);
        }
        Answer::Nil => finishing.reply.null_array(),
        _ => return finishing.reply_answer(phase),
    }
    FinishResult::Done
}
