//! ZREM, ZREMRANGEBYRANK, ZREMRANGEBYSCORE and ZREMRANGEBYLEX.

use annulus_base::types::Args;
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Reach};
use annulus_model::collection::ElementSet;
use annulus_model::collection::sorted::{SortedRange, remove, remove_ranks};

use crate::command::collections::try_update;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::Result;
use crate::command::sorted::bounds::BoundKind;
use crate::command::sorted::{FAST_WRITE, WRITE, effect_after_removal, params, set_of};
use crate::command::table::{Command, CommandGroup, KeyRange};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("zrem key member ...", -3, FAST_WRITE, (plan_zrem, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::SortedSet, "1.2.0", "Removes members from a sorted set."),
    Command::new("zremrangebyrank key start stop", 4, WRITE, (plan_by_rank, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::SortedSet, "2.0.0", "Removes the members of a sorted set in a rank range."),
    Command::new("zremrangebyscore key min max", 4, WRITE, (plan_by_score, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::SortedSet, "1.2.0", "Removes the members of a sorted set in a score range."),
    Command::new("zremrangebylex key min max", 4, WRITE, (plan_by_member, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::SortedSet, "2.8.9", "Removes the members of a sorted set in a lexicographical range."),
];

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

fn plan_zrem(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let members = planning.pack(args.from(2));
    planning.push_op(args, 1, Action::Change(remove_members, params([0; 3], (Reach::Names, members))));
    Ok(())
}

fn remove_members(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        let set = set_of(current)?;
        let removed = remove(&set, &ElementSet::from_names(inputs.items().flatten()), draft.value)?;
        draft.answer = Answer::Integer(removed as i64);
        Ok(effect_after_removal(removed, set.len()))
    })
}

fn plan_by_rank(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_range(planning, args, BoundKind::Rank)
}

fn plan_by_score(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_range(planning, args, BoundKind::Score)
}

fn plan_by_member(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_range(planning, args, BoundKind::Lex)
}

fn plan_range(planning: &mut PlanContext<'_>, args: Args<'_>, bounds: BoundKind) -> Result<()> {
    let range = bounds.parse_range(args.get(2), args.get(3))?.encode();
    let scope = (Reach::Range { is_reverse: false }, planning.batch.store(&range));
    planning.push_op(args, 1, Action::Change(remove_range, params(ALL, scope)));
    Ok(())
}

/// The parameters that select a whole range, without offset or limit.
const ALL: [i64; 3] = [0, 0, -1];

fn remove_range(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        let set = set_of(current)?;
        let ranks = match current {
            Some(current) if current.is_partial() => 0..set.len(),
            _ => set.rank_range(&SortedRange::decode(inputs.operand)?)?,
        };
        let removed = ranks.len();
        if removed > 0 && removed < set.len() {
            remove_ranks(&set, ranks, draft.value)?;
        }
        draft.answer = Answer::Integer(removed as i64);
        Ok(effect_after_removal(removed, set.len()))
    })
}
