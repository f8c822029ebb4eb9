//! Basic list commands: pushes and pops at the ends, LLEN, LRANGE and LTRIM.
//!
//! Invariant: an empty list does not exist as a key. A value that cannot be decoded as a list yields an error and is
//! left unchanged.
//!
//! Source: Redis 7.0.15 `t_list.c`. Arguments that Redis parses only after finding the key are treated the same way
//! here.

pub(super) mod blocking;
pub(super) mod index;
pub(super) mod moves;

use annulus_base::codec::put_item;
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Change, Current, Draft, Effect, Examine, Inputs, Operand, Params, Reach};
use annulus_model::collection::Unreadable;
use annulus_model::collection::list::{List, ListEnd, concat, push};

use crate::command::arguments::{integer, is_word};
use crate::command::collections::try_update;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const UPDATE: CommandFlags = CommandFlags::WRITE;
const PUSH: CommandFlags = UPDATE.with(CommandFlags::DENYOOM).with(CommandFlags::FAST);
const POP: CommandFlags = UPDATE.with(CommandFlags::FAST);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("lpush key element ...", -3, PUSH, (plan_lpush, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW insert"])
        .docs(CommandGroup::List, "1.0.0", "Prepends elements to a list, creating it if needed."),
    Command::new("rpush key element ...", -3, PUSH, (plan_rpush, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW insert"])
        .docs(CommandGroup::List, "1.0.0", "Appends elements to a list, creating it if needed."),
    Command::new("lpushx key element ...", -3, PUSH, (plan_lpushx, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW insert"])
        .docs(CommandGroup::List, "2.2.0", "Prepends elements to a list only if it exists."),
    Command::new("rpushx key element ...", -3, PUSH, (plan_rpushx, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW insert"])
        .docs(CommandGroup::List, "2.2.0", "Appends elements to a list only if it exists."),
    Command::new("lpop key [count]", -2, POP, (plan_lpop, finish_popped))
        .keys(KeyRange::ONE)
        .key_flags(&["RW access delete"])
        .docs(CommandGroup::List, "1.0.0", "Removes and returns the first elements of a list."),
    Command::new("rpop key [count]", -2, POP, (plan_rpop, finish_popped))
        .keys(KeyRange::ONE)
        .key_flags(&["RW access delete"])
        .docs(CommandGroup::List, "1.0.0", "Removes and returns the last elements of a list."),
    Command::new("llen key", 2, CommandFlags::READONLY.with(CommandFlags::FAST), (plan_length, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RO"])
        .docs(CommandGroup::List, "1.0.0", "Returns the length of a list."),
    Command::new("lrange key start stop", 4, CommandFlags::READONLY, (plan_range, finish_list))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::List, "1.0.0", "Returns a range of elements from a list."),
    Command::new("ltrim key start stop", 4, UPDATE, (plan_trim, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::List, "1.0.0", "Trims a list to a range of elements."),
];

/// Opens the current value as a list; a missing key is an empty list.
fn list_of(current: Option<Current<'_>>) -> std::result::Result<List<'_>, Unreadable> {
    current.map_or(Ok(List::default()), |current| List::read(current.value))
}

/// Writes the concatenation of `parts`, or deletes the key if it is empty.
fn write_parts(parts: &[List<'_>], draft: &mut Draft<'_>) -> Effect {
    if parts.iter().all(|part| part.count() == 0) {
        return Effect::Remove;
    }
    concat(parts, draft.value);
    Effect::Write
}

/// Returns an update of a list with the given parameters.
fn update_action(change: Change, numbers: [i64; 3], operand: Operand, reach: Reach) -> Action {
    Action::Change(change, Params { kind: Some(ValueKind::List), numbers, operand, reach, has_uploads: false })
}

/// Returns an update that loads only the end that the first number names.
fn end_update_action(change: Change, numbers: [i64; 3], operand: Operand) -> Action {
    update_action(change, numbers, operand, Reach::End { end: end_of(numbers[0]) })
}

/// Returns a push at the end that the first number names.
fn push_action(numbers: [i64; 3], elements: Operand) -> Action {
    update_action(push_elements, numbers, elements, Reach::Edge { end: end_of(numbers[0]) })
}

fn partial_read_action(examine: Examine, numbers: [i64; 3], operand: Operand, reach: Reach) -> Action {
    Action::Examine(examine, Params { kind: Some(ValueKind::List), numbers, operand, reach, has_uploads: false })
}

/// Returns how many elements of a large list lie before and after the loaded ones.
fn unloaded_counts(current: Option<Current<'_>>) -> (usize, usize) {
    current.map_or((0, 0), |current| (current.before, current.after))
}

fn finish_answer(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

fn finish_list(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_list(0, annulus_resp::Reply::array)
}

// Parameters of updates at an end: which end and, for a push, how its elements are passed and whether the list must
// exist.
const LEFT: i64 = 0;
const RIGHT: i64 = 1;
const ONE: i64 = 0;
const PACKED: i64 = 1;
const ANY: i64 = 0;
const EXISTING: i64 = 1;

fn end_of(number: i64) -> ListEnd {
    if number == LEFT { ListEnd::Left } else { ListEnd::Right }
}

fn plan_lpush(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_push(planning, args, (LEFT, ANY))
}

fn plan_rpush(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_push(planning, args, (RIGHT, ANY))
}

fn plan_lpushx(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_push(planning, args, (LEFT, EXISTING))
}

fn plan_rpushx(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_push(planning, args, (RIGHT, EXISTING))
}

fn plan_push(planning: &mut PlanContext<'_>, args: Args<'_>, (end, needs): (i64, i64)) -> Result<()> {
    let (form, elements) = match args.count() {
        3 => (ONE, Operand::Input(args.span(2))),
        _ => (PACKED, planning.pack(args.from(2))),
    };
    planning.push_op(args, 1, push_action([end, form, needs], elements));
    Ok(())
}

/// Pushes elements at an end, and answers the new length.
fn push_elements(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [end, form, needs] = inputs.numbers;
    if current.is_none() && needs == EXISTING {
        draft.answer = Answer::Integer(0);
        return Effect::Keep;
    }
    try_update(draft, |draft| {
        let list = list_of(current)?;
        let added = if form == ONE {
            push(list, end_of(end), std::iter::once(inputs.operand), draft.value);
            1
        } else {
            push(list, end_of(end), inputs.items().flatten(), draft.value);
            inputs.items().count()
        };
        let (before, after) = unloaded_counts(current);
        draft.answer = Answer::Integer((before + list.count() + after + added) as i64);
        Ok(Effect::Write)
    })
}

/// The count that stands for a single element, which is replied without an array.
const SINGLE: i64 = -1;

fn plan_lpop(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_pop(planning, args, (LEFT, "lpop"))
}

fn plan_rpop(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_pop(planning, args, (RIGHT, "rpop"))
}

fn plan_pop(planning: &mut PlanContext<'_>, args: Args<'_>, (end, name): (i64, &str)) -> Result<()> {
    let count = match args.count() {
        2 => SINGLE,
        3 => {
            let count = integer(args.get(2)).ok().filter(|count| *count >= 0);
            count.ok_or(CommandError::text("ERR value is out of range, must be positive"))?
        }
        _ => return Err(CommandError::wrong_arity(None, name)),
    };
    planning.push_op(args, 1, end_update_action(pop, [end, count, 0], Operand::default()));
    Ok(())
}

/// Pops elements from an end and answers them, outermost first.
fn pop(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [end, count, _] = inputs.numbers;
    if current.is_none() {
        return Effect::Keep;
    }
    try_update(draft, |draft| {
        let list = list_of(current)?;
        let wanted = if count == SINGLE { 1 } else { count as usize };
        let (popped, rest) = split_end(list, end_of(end), wanted)?;
        if count == SINGLE {
            popped.elements().next().transpose()?.into_iter().for_each(|element| draft.answer_bytes(element));
        } else {
            draft.answer = list_answer(popped, end_of(end), draft.arena)?;
        }
        Ok(if popped.count() == 0 { Effect::Keep } else { write_parts(&[rest], draft) })
    })
}

/// Splits a list into the `wanted` elements at `end` and the rest.
fn split_end(list: List<'_>, end: ListEnd, wanted: usize) -> std::result::Result<(List<'_>, List<'_>), Unreadable> {
    match end {
        ListEnd::Left => list.split_at(wanted),
        ListEnd::Right => list.split_at(list.count().saturating_sub(wanted)).map(|(rest, popped)| (popped, rest)),
    }
}

/// Answers all elements, starting at the end `from`.
fn list_answer(list: List<'_>, from: ListEnd, arena: &mut Vec<u8>) -> std::result::Result<Answer, Unreadable> {
    let start = arena.len();
    if from == ListEnd::Left {
        arena.reserve(list.count());
        for element in list.elements() {
            put_item(arena, element?);
        }
    } else {
        let elements = list.elements().collect::<std::result::Result<Vec<_>, _>>()?;
        elements.into_iter().rev().for_each(|element| put_item(arena, element));
    }
    Ok(Answer::list_from(start, arena))
}

fn finish_popped(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.args.count() > 2 && finishing.answer(0) == Answer::Nil {
        finishing.reply.null_array();
        return FinishResult::Done;
    }
    finishing.reply_answer(0)
}

fn plan_length(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, partial_read_action(length, [0; 3], Operand::default(), Reach::Nothing));
    Ok(())
}

fn length(current: Option<Current<'_>>, _: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let (before, after) = unloaded_counts(current);
    list_of(current).map_or(Answer::UNREADABLE, |list| Answer::Integer((before + list.count() + after) as i64))
}

fn plan_range(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let numbers = [integer(args.get(2))?, integer(args.get(3))?, 0];
    planning.push_op(args, 1, partial_read_action(range, numbers, Operand::default(), Reach::IndexRange));
    Ok(())
}

/// Returns the elements between two indexes, which must be loaded.
fn elements_between(
    current: Option<Current<'_>>,
    [start, stop, _]: [i64; 3],
) -> std::result::Result<List<'_>, Unreadable> {
    let (list, (before, after)) = (list_of(current)?, unloaded_counts(current));
    let indexes = List::index_range_of(before + list.count() + after, start, stop);
    list.slice(indexes.start.saturating_sub(before)..indexes.end.saturating_sub(before))
}

fn range(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let part = elements_between(current, inputs.numbers);
    part.and_then(|part| list_answer(part, ListEnd::Left, arena)).unwrap_or(Answer::UNREADABLE)
}

fn plan_trim(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let numbers = [integer(args.get(2))?, integer(args.get(3))?, 0];
    let params = Params { kind: Some(ValueKind::List), numbers, reach: Reach::Trim, ..Params::default() };
    planning.push_op(args, 1, Action::Change(trim, params));
    Ok(())
}

/// Keeps only a range of elements. Counts as a write for WATCH even if nothing is removed.
fn trim(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    draft.answer = Answer::Ok;
    if current.is_none() {
        return Effect::Keep;
    }
    try_update(draft, |draft| Ok(write_parts(&[elements_between(current, inputs.numbers)?], draft)))
}

/// Parses LEFT or RIGHT.
fn parse_end(argument: &[u8]) -> Result<i64> {
    let ends = [("LEFT", LEFT), ("RIGHT", RIGHT)];
    ends.into_iter().find(|(word, _)| is_word(argument, word)).map(|(_, end)| end).ok_or(CommandError::SYNTAX)
}
