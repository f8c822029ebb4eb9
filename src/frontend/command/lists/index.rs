//! List commands that address elements by index or by value: LINDEX, LSET, LINSERT, LREM, LPOS.

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Operand, Params, Reach};
use annulus_model::collection::list::{List, ListSearch, insert, remove};
use annulus_resp::parse_i64;

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::lists::{
    UPDATE, finish_answer, list_of, partial_read_action, try_update, unloaded_counts, update_action,
};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const GROW: CommandFlags = UPDATE.with(CommandFlags::DENYOOM);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("lindex key index", 3, CommandFlags::READONLY, (plan_index, finish_answer)).keys(KeyRange::ONE).docs(
        CommandGroup::List,
        "1.0.0",
        "Returns the element at an index of a list.",
    ),
    Command::new("lset key index element", 4, GROW, (plan_set, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW update"])
        .docs(CommandGroup::List, "1.0.0", "Sets the element at an index of a list."),
    Command::new("linsert key (BEFORE | AFTER) pivot element", 5, GROW, (plan_insert, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW insert"])
        .docs(CommandGroup::List, "2.2.0", "Inserts an element before or after the first occurrence of a pivot."),
    Command::new("lrem key count element", 4, UPDATE, (plan_remove, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::List, "1.0.0", "Removes occurrences of an element, starting from the head or the tail."),
    Command::new(
        "lpos key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
        -3,
        CommandFlags::READONLY,
        (plan_find, finish_find),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::List, "6.0.6", "Returns the indexes of matching elements in a list."),
];

const NOT_INTEGER: Answer = Answer::error("ERR value is not an integer or out of range");

fn plan_index(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    // An invalid index is reported only if the list exists.
    let (position, reach) =
        parse_i64(args.get(2)).map_or((0, Reach::Nothing), |position| (position, Reach::IndexRange));
    planning.push_op(args, 1, partial_read_action(index, [position, position, 0], Operand::Input(args.span(2)), reach));
    Ok(())
}

fn index(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    if current.is_none() {
        return Answer::Nil;
    }
    let Some(index) = parse_i64(inputs.operand) else { return NOT_INTEGER };
    let (before, after) = unloaded_counts(current);
    let found = list_of(current).and_then(|list| {
        let positions = List::index_range_of(before + list.count() + after, index, index);
        list.slice(positions.start.saturating_sub(before)..positions.end.saturating_sub(before))?
            .elements()
            .next()
            .transpose()
    });
    found.map_or(Answer::UNREADABLE, |found| found.map_or(Answer::Nil, |element| Answer::bytes(element, arena)))
}

fn plan_set(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let operand = planning.pack(args.from(2));
    // An invalid index is reported only if the list exists.
    let (position, reach) = parse_i64(args.get(2)).map_or((0, Reach::Nothing), |position| (position, Reach::Index));
    let params = Params { kind: Some(ValueKind::List), numbers: [position, 0, 0], operand, reach, has_uploads: false };
    planning.push_op(args, 1, Action::Change(set, params));
    Ok(())
}

/// Replaces the element at an index.
fn set(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let mut items = inputs.items();
    let (index, element) = (parse_i64(items.next_bytes()), items.next_bytes());
    draft.answer = match (current, index) {
        (None, _) => Answer::error("ERR no such key"),
        (_, None) => NOT_INTEGER,
        _ => Answer::error("ERR index out of range"),
    };
    let (Some(_), Some(index)) = (current, index) else { return Effect::Keep };
    try_update(draft, |draft| {
        let list = list_of(current)?;
        let (unloaded, after) = unloaded_counts(current);
        let positions = List::index_range_of(unloaded + list.count() + after, index, index);
        if positions.is_empty() {
            return Ok(Effect::Keep);
        }
        let (before, rest) = list.split_at(positions.start - unloaded)?;
        insert(before, element, rest.split_at(1)?.1, draft.value);
        draft.answer = Answer::Ok;
        Ok(Effect::Write)
    })
}

/// Plans LINSERT. Its parameter is the offset from the pivot: 0 for BEFORE, 1 for AFTER.
fn plan_insert(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let positions = [("BEFORE", 0), ("AFTER", 1)];
    let position = positions.into_iter().find(|(word, _)| is_word(args.get(2), word)).ok_or(CommandError::SYNTAX)?.1;
    let operand = planning.pack(args.from(3));
    let reach = Reach::Insert { is_after: position == 1 };
    planning.push_op(args, 1, update_action(insert_at_pivot, [position, 0, 0], operand, reach));
    Ok(())
}

/// Inserts an element and answers the new length: -1 if the pivot is missing, 0 if the list is.
fn insert_at_pivot(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [offset, ..] = inputs.numbers;
    let mut items = inputs.items();
    let (pivot, element) = (items.next_bytes(), items.next_bytes());
    draft.answer = Answer::Integer(0);
    if current.is_none() {
        return Effect::Keep;
    }
    try_update(draft, |draft| {
        let list = list_of(current)?;
        let Some(position) = list.find(ListSearch::new(pivot, [1, 1, 0]))?.first().copied() else {
            draft.answer = Answer::Integer(-1);
            return Ok(Effect::Keep);
        };
        let (before, after) = list.split_at(position + offset as usize)?;
        insert(before, element, after, draft.value);
        draft.answer = Answer::Integer(list.count() as i64 + 1);
        Ok(Effect::Write)
    })
}

/// Plans LREM. A count of 0 removes all; a positive count starts at the head, a negative one at the tail.
fn plan_remove(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let count = integer(args.get(2))?;
    let search = [if count < 0 { -1 } else { 1 }, count.saturating_abs(), 0];
    planning.push_op(args, 1, update_action(remove_equal, search, Operand::Input(args.span(3)), Reach::Remove));
    Ok(())
}

/// Removes the elements that the search finds, and answers how many.
fn remove_equal(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let ListSearch { from, max_matches: limit, .. } = ListSearch::new(inputs.operand, inputs.numbers);
    try_update(draft, |draft| {
        let list = list_of(current)?;
        let removed = remove(list, (from, limit), inputs.operand, draft.value)?;
        draft.answer = Answer::Integer(removed as i64);
        Ok(match removed {
            0 => Effect::Keep,
            _ if removed == list.count() => Effect::Remove,
            _ => Effect::Write,
        })
    })
}

/// The count of an LPOS without COUNT, which replies with a single index.
const NO_COUNT: i64 = -1;

struct LposArgs {
    rank: i64,
    count: i64,
    max_len: i64,
}

impl LposArgs {
    fn parse(args: Args<'_>) -> Result<LposArgs> {
        let mut wanted = LposArgs { rank: 1, count: NO_COUNT, max_len: 0 };
        let natural = |argument, line| integer(argument).ok().filter(|number| *number >= 0).ok_or(line);
        for index in (3..args.count()).step_by(2) {
            let (option, argument) = (args.get(index), args.get(index + 1));
            if index + 1 == args.count() {
                return Err(CommandError::SYNTAX);
            } else if is_word(option, "RANK") {
                wanted.rank = integer(argument)?;
                if wanted.rank == 0 {
                    return Err(CommandError::text(ZERO_RANK));
                }
            } else if is_word(option, "COUNT") {
                wanted.count = natural(argument, CommandError::text("ERR COUNT can't be negative"))?;
            } else if is_word(option, "MAXLEN") {
                wanted.max_len = natural(argument, CommandError::text("ERR MAXLEN can't be negative"))?;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(wanted)
    }
}

const ZERO_RANK: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start \
                         from the end of the list";

fn plan_find(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let LposArgs { rank, count, max_len } = LposArgs::parse(args)?;
    // In Redis, negating `i64::MIN` overflows to itself, so every match satisfies the rank and no count ends the
    // search.
    let (rank, count) = match (rank, count) {
        (i64::MIN, NO_COUNT) => (-1, 1),
        (i64::MIN, _) => (-1, 0),
        (_, NO_COUNT) => (rank, 1),
        _ => (rank, count),
    };
    let element = Operand::Input(args.span(2));
    planning.push_op(args, 1, partial_read_action(find, [rank, count, max_len], element, Reach::Find));
    Ok(())
}

/// Answers the indexes of the matches.
fn find(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let indexes = list_of(current).and_then(|list| list.find(ListSearch::new(inputs.operand, inputs.numbers)));
    indexes.map_or(Answer::UNREADABLE, |indexes| Answer::indexes(&indexes, arena))
}

fn finish_find(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Answer::List(_) = finishing.answer(0) else { return finishing.reply_answer(0) };
    let indexes = finishing.items(0).flatten().filter_map(|index| index.try_into().ok().map(u64::from_le_bytes));
    let indexes: Vec<u64> = indexes.collect();
    // The arguments were already parsed during planning, so this cannot fail.
    if LposArgs::parse(finishing.args).is_ok_and(|wanted| wanted.count != NO_COUNT) {
        finishing.reply.array(indexes.len());
    } else if indexes.is_empty() {
        finishing.reply.null();
    }
    indexes.iter().for_each(|index| finishing.reply.integer(*index as i64));
    FinishResult::Done
}
