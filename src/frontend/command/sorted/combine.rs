//! ZUNION, ZINTER, ZDIFF, their STORE variants, and ZINTERCARD. A set counts as a sorted set whose scores are all 1.

use annulus_base::types::{Args, ValueKind};
use annulus_kv::coordinator::BatchResults;
use annulus_model::collection::sorted::{Aggregate, Combination, Scored, combine, encode};
use annulus_resp::{Protocol, parse_double, parse_i64};

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::sorted::{READ, WRITE, write_scored};
use crate::command::sources::SourceKeys;
use crate::command::sources::probe::{SetInput, SetSources, StoredFrom};
use crate::command::sources::store::{finish_stored, is_stored, plan_store_built, plan_store_result};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const MULTI_KEY_READ: CommandFlags = READ.with(CommandFlags::UNBATCHED);
const STORE: CommandFlags = WRITE.with(CommandFlags::DENYOOM).with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);
const STORE_USES: &[&str] = &["OW update", "RO access"];

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "zunion numkeys key ... [WEIGHTS weight ...] [AGGREGATE (SUM | MIN | MAX)] [WITHSCORES]",
        -3,
        MULTI_KEY_READ,
        (plan_union, finish_union),
    )
    .numkeys_at(1)
    .docs(CommandGroup::SortedSet, "6.2.0", "Returns the union of sorted sets."),
    Command::new(
        "zinter numkeys key ... [WEIGHTS weight ...] [AGGREGATE (SUM | MIN | MAX)] [WITHSCORES]",
        -3,
        MULTI_KEY_READ,
        (plan_probes::<1>, finish_intersection),
    )
    .numkeys_at(1)
    .docs(CommandGroup::SortedSet, "6.2.0", "Returns the intersection of sorted sets."),
    Command::new("zdiff numkeys key ... [WITHSCORES]", -3, MULTI_KEY_READ, (plan_probes::<1>, finish_difference))
        .numkeys_at(1)
        .docs(CommandGroup::SortedSet, "6.2.0", "Returns the difference between the first sorted set and the others."),
    Command::new("zintercard numkeys key ... [LIMIT limit]", -3, MULTI_KEY_READ, (plan_probes::<1>, finish_count))
        .numkeys_at(1)
        .docs(CommandGroup::SortedSet, "7.0.0", "Returns the size of the intersection of sorted sets."),
    Command::new(
        "zunionstore destination numkeys key ... [WEIGHTS weight ...] [AGGREGATE (SUM | MIN | MAX)]",
        -4,
        STORE,
        (plan_probes::<2>, store_union),
    )
    .keys(KeyRange::ONE)
    .numkeys_at(2)
    .key_flags(STORE_USES)
    .docs(CommandGroup::SortedSet, "2.0.0", "Stores the union of sorted sets."),
    Command::new(
        "zinterstore destination numkeys key ... [WEIGHTS weight ...] [AGGREGATE (SUM | MIN | MAX)]",
        -4,
        STORE,
        (plan_probes::<2>, store_intersection),
    )
    .keys(KeyRange::ONE)
    .numkeys_at(2)
    .key_flags(STORE_USES)
    .docs(CommandGroup::SortedSet, "2.0.0", "Stores the intersection of sorted sets."),
    Command::new("zdiffstore destination numkeys key ...", -4, STORE, (plan_probes::<2>, store_difference))
        .keys(KeyRange::ONE)
        .numkeys_at(2)
        .key_flags(STORE_USES)
        .docs(CommandGroup::SortedSet, "6.2.0", "Stores the difference between the first sorted set and the others."),
];

fn plan_union(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    check_numkeys(args, 1)?;
    sources(args, 1).plan(planning, args);
    Ok(())
}

fn plan_probes<const NUMKEYS_INDEX: usize>(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    check_numkeys(args, NUMKEYS_INDEX)?;
    sources(args, NUMKEYS_INDEX).plan_counts(planning, args);
    Ok(())
}

/// Validates the `numkeys` argument at index `numkeys_index`.
fn check_numkeys(args: Args<'_>, numkeys_index: usize) -> Result<()> {
    let count = integer(args.get(numkeys_index))?;
    if count < 1 {
        let name = String::from_utf8_lossy(args.get(0)).to_ascii_lowercase();
        return Err(CommandError::line(format!("ERR at least 1 input key is needed for '{name}' command")));
    }
    let first = numkeys_index + 1;
    let count = usize::try_from(count).ok().filter(|count| *count <= args.count() - first);
    count.map(drop).ok_or(CommandError::SYNTAX)
}

/// Returns the keys counted by the argument at index `numkeys_index`, which has been validated.
fn sources(args: Args<'_>, numkeys_index: usize) -> SourceKeys {
    let count = parse_i64(args.get(numkeys_index)).and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
    SourceKeys { keys: numkeys_index + 1..numkeys_index + 1 + count, kinds: &[ValueKind::SortedSet, ValueKind::Set] }
}

/// What a command does with the combined members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Output {
    Members,
    Count,
    Stored,
}

/// The options that follow the keys.
#[derive(Clone, Debug, PartialEq)]
struct CombineOptions {
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
    /// The LIMIT of ZINTERCARD.
    limit: usize,
}

impl CombineOptions {
    /// Parses `words`, which follow `keys` source keys.
    fn parse(words: Args<'_>, keys: usize, (combination, output): (Combination, Output)) -> Result<CombineOptions> {
        let mut options = CombineOptions {
            weights: vec![1.0; keys],
            aggregate: Aggregate::Sum,
            with_scores: false,
            limit: usize::MAX,
        };
        let takes_weights = combination != Combination::Difference && output != Output::Count;
        let mut index = 0;
        while index < words.count() {
            let (word, left) = (words.get(index), words.count() - index);
            if takes_weights && left > keys && is_word(word, "WEIGHTS") {
                for (weight, word) in options.weights.iter_mut().zip(words.from(index + 1).iter()) {
                    *weight = parse_double(word).ok_or(CommandError::text("ERR weight value is not a float"))?;
                }
                index += keys + 1;
            } else if takes_weights && left >= 2 && is_word(word, "AGGREGATE") {
                let ways = [("SUM", Aggregate::Sum), ("MIN", Aggregate::Min), ("MAX", Aggregate::Max)];
                let way = ways.into_iter().find(|(name, _)| is_word(words.get(index + 1), name));
                options.aggregate = way.ok_or(CommandError::SYNTAX)?.1;
                index += 2;
            } else if output == Output::Members && is_word(word, "WITHSCORES") {
                options.with_scores = true;
                index += 1;
            } else if output == Output::Count && left >= 2 && is_word(word, "LIMIT") {
                let limit = parse_i64(words.get(index + 1)).and_then(|limit| usize::try_from(limit).ok());
                let limit = limit.ok_or(CommandError::text("ERR LIMIT can't be negative"))?;
                options.limit = if limit == 0 { usize::MAX } else { limit };
                index += 2;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(options)
    }
}

fn finish_union(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish(finishing, (Combination::Union, Output::Members))
}

fn finish_intersection(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish(finishing, (Combination::Intersection, Output::Members))
}

fn finish_difference(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish(finishing, (Combination::Difference, Output::Members))
}

fn finish_count(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish(finishing, (Combination::Intersection, Output::Count))
}

fn store_union(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish(finishing, (Combination::Union, Output::Stored))
}

fn store_intersection(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish(finishing, (Combination::Intersection, Output::Stored))
}

fn store_difference(finishing: &mut FinishContext<'_>) -> FinishResult {
    finish(finishing, (Combination::Difference, Output::Stored))
}

fn finish(finishing: &mut FinishContext<'_>, (combination, output): (Combination, Output)) -> FinishResult {
    if is_stored(finishing) {
        return finish_stored(finishing);
    }
    let keys = sources(finishing.args, if output == Output::Stored { 2 } else { 1 });
    let options = CombineOptions::parse(finishing.args.from(keys.keys.end), keys.keys.len(), (combination, output));
    let sources = SetSources { keys, combination, limit: options.as_ref().map_or(0, |options| options.limit) };
    // Redis validates the options only after it has looked up the keys.
    let read = match (&options, output) {
        (Ok(options), Output::Stored) => {
            sources.read_or_build(finishing, (ValueKind::SortedSet, options.aggregate), &options.weights)
        }
        _ => sources.read(finishing).map(|inputs| inputs.map(StoredFrom::Inputs)),
    };
    let (inputs, options) = match (read, options) {
        (Ok(None), _) => return FinishResult::More,
        (Ok(Some(StoredFrom::Built(built))), _) => return plan_store_built(finishing, built),
        (Ok(Some(StoredFrom::Inputs(inputs))), Ok(options)) => (inputs, options),
        (Err(error), _) | (_, Err(error)) => return finishing.fail(&error),
    };
    let elements = match combine_inputs(finishing.batch, &inputs, &options, &sources) {
        Ok(elements) => elements,
        Err(error) => return finishing.fail(&error),
    };
    match output {
        Output::Count => finishing.reply.integer(elements.len().min(options.limit) as i64),
        Output::Members if options.with_scores => {
            let is_nested = finishing.reply.protocol() == Protocol::Resp3;
            write_scored(&mut finishing.reply, elements.into_iter(), is_nested, finishing.services.digits());
        }
        Output::Members => {
            finishing.reply.array(elements.len());
            elements.iter().for_each(|(_, member)| finishing.reply.bulk(member));
        }
        Output::Stored => {
            let mut value = Vec::new();
            encode(&elements, &mut value);
            return plan_store_result(finishing, 1, (ValueKind::SortedSet, &value));
        }
    }
    sources.finish(finishing)
}

fn combine_inputs<'a>(
    batch: &'a BatchResults,
    inputs: &[SetInput],
    options: &CombineOptions,
    sources: &SetSources,
) -> Result<Vec<Scored<'a>>> {
    let opened =
        sources.order(inputs).into_iter().map(|index| Ok((inputs[index].open(batch)?, options.weights[index])));
    Ok(combine(sources.combination, &opened.collect::<Result<Vec<_>>>()?, options.aggregate)?)
}
