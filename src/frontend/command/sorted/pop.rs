//! ZPOPMIN, ZPOPMAX and ZMPOP: pops the members with the lowest or highest scores.

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Operand, Outcome, Reach};
use annulus_model::collection::list::ListEnd;
use annulus_model::collection::sorted::remove_ranks;
use annulus_resp::parse_i64;

use crate::command::arguments::is_word;
use crate::command::collections::try_update;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::sorted::{
    FAST_WRITE, WRITE, effect_after_removal, finish_scored, params, put_element, scored_items, set_of, write_scored,
};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

pub(super) const MULTI_KEY_POP: CommandFlags =
    WRITE.with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC).with(CommandFlags::FIRST_NON_EMPTY);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("zpopmin key [count]", -2, FAST_WRITE, (plan_min, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW access delete"])
        .docs(CommandGroup::SortedSet, "5.0.0", "Removes and returns the members with the lowest scores."),
    Command::new("zpopmax key [count]", -2, FAST_WRITE, (plan_max, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW access delete"])
        .docs(CommandGroup::SortedSet, "5.0.0", "Removes and returns the members with the highest scores."),
    Command::new("zmpop numkeys key ... (MIN | MAX) [COUNT count]", -4, MULTI_KEY_POP, (plan_zmpop, finish_zmpop))
        .numkeys_at(1)
        .key_flags(&["RW access delete"])
        .docs(CommandGroup::SortedSet, "7.0.0", "Removes and returns members of the first non-empty sorted set."),
];

/// The end of a sorted set to pop from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command) enum ScoreEnd {
    /// The lowest scores.
    Min,
    /// The highest scores.
    Max,
}

/// Returns an action that pops `count` members from an end and answers them with their scores.
pub(in crate::command) fn pop_action(end: ScoreEnd, count: usize) -> Action {
    let reach = Reach::End { end: if end == ScoreEnd::Max { ListEnd::Right } else { ListEnd::Left } };
    let count = i64::try_from(count).unwrap_or(i64::MAX);
    Action::Change(pop_members, params([i64::from(end == ScoreEnd::Max), count, 0], (reach, Operand::default())))
}

fn pop_members(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [is_max, count, _] = inputs.numbers;
    try_update(draft, |draft| {
        let set = set_of(current)?;
        let popped = set.len().min(count as usize);
        let ranks = if is_max == 1 { set.len() - popped..set.len() } else { 0..popped };
        let mut elements = set.slice(ranks.clone())?;
        if is_max == 1 {
            elements.reverse();
        }
        let start = draft.arena.len();
        elements.iter().for_each(|element| put_element(draft.arena, element, true));
        draft.answer = Answer::list_from(start, draft.arena);
        if popped > 0 && popped < set.len() {
            remove_ranks(&set, ranks, draft.value)?;
        }
        Ok(effect_after_removal(popped, set.len()))
    })
}

fn plan_min(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, ScoreEnd::Min)
}

fn plan_max(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, ScoreEnd::Max)
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>, end: ScoreEnd) -> Result<()> {
    let count = match args.count() {
        2 => 1,
        3 => parse_i64(args.get(2))
            .and_then(|count| usize::try_from(count).ok())
            .ok_or(CommandError::text("ERR value is out of range, must be positive"))?,
        _ => return Err(CommandError::SYNTAX),
    };
    planning.push_op(args, 1, pop_action(end, count));
    Ok(())
}

/// Without a count, the single member and its score form a flat array even in RESP3.
fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.answer(0) {
        Answer::List(span) if finishing.args.count() == 2 => {
            write_scored(
                &mut finishing.reply,
                scored_items(finishing.batch.bytes(span)),
                false,
                finishing.services.digits(),
            );
            FinishResult::Done
        }
        _ => finish_scored(finishing),
    }
}

/// The arguments of ZMPOP and BZMPOP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command) struct ZmpopArgs {
    /// The number of keys.
    pub(in crate::command) keys: usize,
    /// The end to pop from.
    pub(in crate::command) end: ScoreEnd,
    /// The maximum number of members to pop.
    pub(in crate::command) count: usize,
}

impl ZmpopArgs {
    /// Parses the arguments starting with `numkeys`, which is at index `numkeys_index`.
    pub(in crate::command) fn parse(args: Args<'_>, numkeys_index: usize) -> Result<ZmpopArgs> {
        let above_zero = |index, error| {
            let number = parse_i64(args.get(index)).and_then(|number| usize::try_from(number).ok());
            number.filter(|number| *number > 0).ok_or(CommandError::text(error))
        };
        let keys = above_zero(numkeys_index, "ERR numkeys should be greater than 0")?;
        let word = numkeys_index.saturating_add(keys).saturating_add(1);
        let end = match args.get(word) {
            _ if word >= args.count() => return Err(CommandError::SYNTAX),
            min if is_word(min, "MIN") => ScoreEnd::Min,
            max if is_word(max, "MAX") => ScoreEnd::Max,
            _ => return Err(CommandError::SYNTAX),
        };
        let count = match args.count() - word {
            1 => 1,
            words if words > 2 && is_word(args.get(word + 1), "COUNT") => {
                let count = above_zero(word + 2, "ERR count should be greater than 0")?;
                if words > 3 {
                    return Err(CommandError::SYNTAX);
                }
                count
            }
            _ => return Err(CommandError::SYNTAX),
        };
        Ok(ZmpopArgs { keys, end, count })
    }
}

fn plan_zmpop(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let ZmpopArgs { keys, .. } = ZmpopArgs::parse(args, 1)?;
    (2..2 + keys).for_each(|index| {
        planning.push_op(args, index, Action::Stat);
    });
    Ok(())
}

/// Finds the first existing key, pops from it, and then replies.
fn finish_zmpop(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args;
    let Ok(ZmpopArgs { keys, end, count }) = ZmpopArgs::parse(args, 1) else { return FinishResult::Done };
    let lookups = finishing.first..finishing.first + keys;
    let mut found = lookups.zip(2..).filter_map(|(lookup, key)| Some((finishing.batch.found(lookup)?.kind, key)));
    let Some((kind, key)) = found.next() else {
        finishing.reply.null_array();
        return FinishResult::Done;
    };
    drop(found);
    if kind != ValueKind::SortedSet {
        return finishing.fail(&CommandError::WRONG_TYPE);
    }
    if finishing.phase == 0 {
        let database = finishing.session.database;
        finishing.batch.push(database, Operand::Input(args.span(key)), pop_action(end, count));
        return FinishResult::More;
    }
    match finishing.batch.outcome(finishing.end - 1) {
        Outcome::Changed(Answer::List(span)) if span.len > 0 => {
            finishing.reply.array(2);
            finishing.reply.bulk(args.get(key));
            write_scored(
                &mut finishing.reply,
                scored_items(finishing.batch.bytes(span)),
                true,
                finishing.services.digits(),
            );
        }
        Outcome::Changed(Answer::Error(error)) => return finishing.fail_with_answer(error),
        _ => finishing.reply.null_array(),
    }
    FinishResult::Done
}
