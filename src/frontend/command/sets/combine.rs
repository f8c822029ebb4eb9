//! Set algebra: SUNION, SINTER, SDIFF, their STORE variants, and SINTERCARD.
//!
//! Source: Redis 7.0.15 `t_set.c`.

use std::ops::Range;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::coordinator::BatchResults;
use annulus_model::collection::sorted::{Aggregate, Combination};
use annulus_model::collection::{ElementSet, Set, difference, intersection, union};

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::sources::SourceKeys;
use crate::command::sources::probe::{SetInput, SetSources, StoredFrom};
use crate::command::sources::store::{finish_stored, is_stored, plan_store_built, plan_store_result};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const READ: CommandFlags = CommandFlags::READONLY.with(CommandFlags::UNBATCHED);
const STORE: CommandFlags =
    CommandFlags::WRITE.with(CommandFlags::DENYOOM).with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("sunion key ...", -2, READ, (plan_union, finish_union)).keys(KeyRange::ALL).docs(
        CommandGroup::Set,
        "1.0.0",
        "Returns the union of sets.",
    ),
    Command::new("sinter key ...", -2, READ, (plan_probes::<1>, finish_intersection)).keys(KeyRange::ALL).docs(
        CommandGroup::Set,
        "1.0.0",
        "Returns the intersection of sets.",
    ),
    Command::new("sdiff key ...", -2, READ, (plan_probes::<1>, finish_difference)).keys(KeyRange::ALL).docs(
        CommandGroup::Set,
        "1.0.0",
        "Returns the difference between the first set and the others.",
    ),
    Command::new("sintercard numkeys key ... [LIMIT limit]", -3, READ, (plan_counted, finish_count))
        .numkeys_at(1)
        .docs(CommandGroup::Set, "7.0.0", "Returns the size of the intersection of sets."),
    Command::new("sunionstore destination key ...", -3, STORE, (plan_probes::<2>, store_union))
        .keys(KeyRange::ALL)
        .key_flags(&["OW update", "RO access"])
        .docs(CommandGroup::Set, "1.0.0", "Stores the union of sets."),
    Command::new("sinterstore destination key ...", -3, STORE, (plan_probes::<2>, store_intersection))
        .keys(KeyRange::ALL)
        .key_flags(&["RW update", "RO access"])
        .docs(CommandGroup::Set, "1.0.0", "Stores the intersection of sets."),
    Command::new("sdiffstore destination key ...", -3, STORE, (plan_probes::<2>, store_difference))
        .keys(KeyRange::ALL)
        .key_flags(&["OW update", "RO access"])
        .docs(CommandGroup::Set, "1.0.0", "Stores the difference between the first set and the others."),
];

/// Returns the source sets at the argument indexes `keys`.
fn sources(keys: Range<usize>) -> SourceKeys {
    SourceKeys { keys, kinds: &[ValueKind::Set] }
}

fn plan_union(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    sources(1..args.count()).plan(planning, args);
    Ok(())
}

fn plan_probes<const FIRST_KEY: usize>(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    sources(FIRST_KEY..args.count()).plan_counts(planning, args);
    Ok(())
}

fn plan_counted(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (keys, _) = parse_intercard(args)?;
    sources(keys).plan_counts(planning, args);
    Ok(())
}

/// Parses SINTERCARD into its key indexes and its limit.
fn parse_intercard(args: Args<'_>) -> Result<(Range<usize>, usize)> {
    let count = integer(args.get(1)).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    let count = count.ok_or(CommandError::text("ERR numkeys should be greater than 0"))?;
    if count > args.count() - 2 {
        return Err(CommandError::text("ERR Number of keys can't be greater than number of args"));
    }
    let (keys, mut limit) = (2..2 + count, 0);
    for index in (keys.end..args.count()).step_by(2) {
        if index + 1 == args.count() || !is_word(args.get(index), "LIMIT") {
            return Err(CommandError::SYNTAX);
        }
        let given = integer(args.get(index + 1)).ok().and_then(|limit| usize::try_from(limit).ok());
        limit = given.ok_or(CommandError::text("ERR LIMIT can't be negative"))?;
    }
    Ok((keys, if limit == 0 { usize::MAX } else { limit }))
}

fn finish_union(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_members(finishing, Combination::Union)
}

fn finish_intersection(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_members(finishing, Combination::Intersection)
}

fn finish_difference(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_members(finishing, Combination::Difference)
}

fn finish_count(finishing: &mut FinishContext<'_>) -> FinishResult {
    // The arguments were already parsed during planning, so this cannot fail.
    let Ok((keys, limit)) = parse_intercard(finishing.args) else { return FinishResult::Done };
    let sources = SetSources { keys: sources(keys), combination: Combination::Intersection, limit };
    let Some(inputs) = sources.read(finishing).transpose() else { return FinishResult::More };
    match combine_inputs(finishing.batch, inputs, sources.combination).map(|members| members.len()) {
        Ok(count) => finishing.reply.integer(count.min(limit) as i64),
        Err(error) => _ = finishing.fail(&error),
    }
    sources.finish(finishing)
}

fn store_union(finishing: &mut FinishContext<'_>) -> FinishResult {
    store(finishing, Combination::Union)
}

fn store_intersection(finishing: &mut FinishContext<'_>) -> FinishResult {
    store(finishing, Combination::Intersection)
}

fn store_difference(finishing: &mut FinishContext<'_>) -> FinishResult {
    store(finishing, Combination::Difference)
}

fn combine_inputs(
    batch: &BatchResults,
    inputs: Result<Vec<SetInput>>,
    combination: Combination,
) -> Result<ElementSet<'_>> {
    let open = |input: SetInput| Ok(Set::decode_or_empty(input.value(batch).map(|(_, value)| value))?);
    let sets = inputs?.into_iter().map(open).collect::<Result<Vec<_>>>()?;
    Ok(match combination {
        Combination::Union => union(&sets)?,
        Combination::Intersection => intersection(&sets)?,
        Combination::Difference => difference(&sets)?,
    })
}

fn reply_members(finishing: &mut FinishContext<'_>, combination: Combination) -> FinishResult {
    let sources = SetSources { keys: sources(1..finishing.args.count()), combination, limit: usize::MAX };
    let Some(inputs) = sources.read(finishing).transpose() else { return FinishResult::More };
    let written = combine_inputs(finishing.batch, inputs, combination).map(|members| {
        finishing.reply.set(members.len());
        members.elements().iter().for_each(|member| finishing.reply.bulk(member.name));
    });
    if let Err(error) = written {
        finishing.fail(&error);
    }
    sources.finish(finishing)
}

/// Writes the result to the first key, or deletes that key if the result is empty. Replies with the number of members.
fn store(finishing: &mut FinishContext<'_>, combination: Combination) -> FinishResult {
    if is_stored(finishing) {
        return finish_stored(finishing);
    }
    let sources = SetSources { keys: sources(2..finishing.args.count()), combination, limit: usize::MAX };
    let weights = vec![1.0; sources.keys.keys.len()];
    let inputs = match sources.read_or_build(finishing, (ValueKind::Set, Aggregate::Max), &weights) {
        Ok(None) => return FinishResult::More,
        Ok(Some(StoredFrom::Built(built))) => return plan_store_built(finishing, built),
        Ok(Some(StoredFrom::Inputs(inputs))) => Ok(inputs),
        Err(error) => Err(error),
    };
    let mut value = Vec::new();
    match combine_inputs(finishing.batch, inputs, combination).map(|it| Set::put_all(&mut value, it.elements())) {
        Ok(()) => plan_store_result(finishing, 1, (ValueKind::Set, &value)),
        Err(error) => finishing.fail(&error),
    }
}
