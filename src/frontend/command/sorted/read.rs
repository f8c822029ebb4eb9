//! Sorted set reads: ZCARD, ZSCORE, ZMSCORE, ZRANK, ZREVRANK, ZCOUNT, ZLEXCOUNT, ZRANDMEMBER, ZSCAN.

use annulus_base::codec::{put_item, put_null};
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Examine, Inputs, Operand, Reach};
use annulus_model::collection::sorted::{ScoredElement, SortedRange};
use annulus_model::collection::{ElementSet, Sampler, Unreadable};
use annulus_resp::{Digits, Reply};

use crate::command::arguments::is_word;
use crate::command::collections::{
    LoadedElements, finish_collection_scan, parse_sample, plan_collection_scan, sampled, scan_page, try_read,
};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::sorted::bounds::BoundKind;
use crate::command::sorted::{
    FAST_READ, READ, finish_score, finish_scored, params, put_element, score_answer, score_of, set_of,
};
use crate::command::table::{Command, CommandGroup, KeyRange};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[
        Command::new("zcard key", 2, FAST_READ, (plan_count_all, finish_answer))
            .keys(KeyRange::ONE)
            .key_flags(&["RO"])
            .docs(CommandGroup::SortedSet, "1.2.0", "Counts the members of a sorted set."),
        Command::new("zscore key member", 3, FAST_READ, (plan_score, finish_score)).keys(KeyRange::ONE).docs(
            CommandGroup::SortedSet,
            "1.2.0",
            "Returns the score of a member.",
        ),
        Command::new("zmscore key member ...", -3, FAST_READ, (plan_scores, finish_scores)).keys(KeyRange::ONE).docs(
            CommandGroup::SortedSet,
            "6.2.0",
            "Returns the scores of several members.",
        ),
        Command::new("zrank key member [WITHSCORE]", -3, FAST_READ, (plan_rank, finish_rank)).keys(KeyRange::ONE).docs(
            CommandGroup::SortedSet,
            "2.0.0",
            "Returns the rank of a member, by ascending score.",
        ),
        Command::new("zrevrank key member [WITHSCORE]", -3, FAST_READ, (plan_reverse_rank, finish_rank))
            .keys(KeyRange::ONE)
            .docs(CommandGroup::SortedSet, "2.0.0", "Returns the rank of a member, by descending score."),
        Command::new("zcount key min max", 4, FAST_READ, (plan_count_scores, finish_answer)).keys(KeyRange::ONE).docs(
            CommandGroup::SortedSet,
            "2.0.0",
            "Counts the members in a score range.",
        ),
        Command::new("zlexcount key min max", 4, FAST_READ, (plan_count_members, finish_answer))
            .keys(KeyRange::ONE)
            .docs(CommandGroup::SortedSet, "2.8.9", "Counts the members in a lexicographical range."),
        Command::new("zrandmember key [count [WITHSCORES]]", -2, READ, (plan_sample, finish_sample))
            .keys(KeyRange::ONE)
            .docs(CommandGroup::SortedSet, "6.2.0", "Returns random members."),
        Command::new("zscan key cursor [MATCH pattern] [COUNT count]", -3, READ, (plan_scan, finish_collection_scan))
            .keys(KeyRange::ONE)
            .docs(CommandGroup::SortedSet, "2.8.0", "Iterates over the members and scores of a sorted set."),
    ];

fn finish_answer(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

fn plan_count_all(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::Examine(count_all, params([0; 3], (Reach::Nothing, Operand::default()))));
    Ok(())
}

fn count_all(current: Option<Current<'_>>, _: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let (before, after) = unloaded_counts(current);
    try_read(|| set_of(current).map(|set| Answer::Integer((before + set.len() + after) as i64)))
}

/// Returns how many elements lie before and after the loaded ones.
fn unloaded_counts(current: Option<Current<'_>>) -> (usize, usize) {
    current.map_or((0, 0), |current| (current.before, current.after))
}

fn plan_score(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::Examine(score, params([0; 3], (Reach::Name, Operand::Input(args.span(2))))));
    Ok(())
}

fn score(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let score = set_of(current).and_then(|set| set.rank(inputs.operand));
    try_read(|| score.map(|found| found.map_or(Answer::Nil, |(_, score)| score_answer(score, arena))))
}

pub(in crate::command) fn plan_scores(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let members = planning.pack(args.from(2));
    planning.push_op(args, 1, Action::Examine(scores, params([0; 3], (Reach::Names, members))));
    Ok(())
}

fn scores(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let members = ElementSet::from_names(inputs.items().flatten());
    try_read(|| {
        set_of(current).and_then(|set| set.find(&members)).map(|found| {
            let start = arena.len();
            for member in inputs.items().flatten() {
                match members.index_of(member).and_then(|index| *found.get(index)?) {
                    Some(element) => put_item(arena, &element.score.to_le_bytes()),
                    None => put_null(arena),
                }
            }
            Answer::list_from(start, arena)
        })
    })
}

fn finish_scores(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Answer::List(span) = finishing.answer(0) else { return finishing.reply_answer(0) };
    let scores = annulus_base::codec::Items::new(finishing.batch.bytes(span));
    finishing.reply.array(scores.count());
    for score in scores {
        match score {
            Some(score) => finishing.reply.double(score_of(score), finishing.services.digits()),
            None => finishing.reply.null(),
        }
    }
    FinishResult::Done
}

fn plan_rank(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let numbers = [0, i64::from(parse_withscore(args, "zrank")?), 0];
    planning.push_op(args, 1, Action::Examine(rank, params(numbers, (Reach::Rank, Operand::Input(args.span(2))))));
    Ok(())
}

fn plan_reverse_rank(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let numbers = [1, i64::from(parse_withscore(args, "zrevrank")?), 0];
    planning.push_op(args, 1, Action::Examine(rank, params(numbers, (Reach::Rank, Operand::Input(args.span(2))))));
    Ok(())
}

fn parse_withscore(args: Args<'_>, command: &str) -> Result<bool> {
    match args.count() {
        3 => Ok(false),
        4 if is_word(args.get(3), "WITHSCORE") => Ok(true),
        4 => Err(CommandError::SYNTAX),
        _ => Err(CommandError::wrong_arity(None, command)),
    }
}

/// Answers the rank or, for WITHSCORE, the bytes of the rank and the score.
fn rank(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let [is_reverse, with_score, _] = inputs.numbers;
    let (before, after) = unloaded_counts(current);
    try_read(|| {
        let set = set_of(current)?;
        let Some((index, score)) = set.rank(inputs.operand)? else { return Ok(Answer::Nil) };
        let rank = if is_reverse == 1 { after + set.len() - 1 - index } else { before + index } as i64;
        if with_score == 0 {
            return Ok(Answer::Integer(rank));
        }
        Ok(Answer::bytes([rank.to_le_bytes(), score.to_le_bytes()].as_flattened(), arena))
    })
}

fn finish_rank(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.answer(0) {
        Answer::Nil if finishing.args.count() > 3 => finishing.reply.null_array(),
        Answer::Bytes(span) => {
            let (rank, score) = finishing.batch.bytes(span).split_at(size_of::<i64>());
            finishing.reply.array(2);
            finishing.reply.integer(i64::from_le_bytes(rank.try_into().unwrap_or_default()));
            finishing.reply.double(score_of(score), finishing.services.digits());
        }
        _ => return finishing.reply_answer(0),
    }
    FinishResult::Done
}

fn plan_count_scores(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_count(planning, args, BoundKind::Score)
}

fn plan_count_members(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_count(planning, args, BoundKind::Lex)
}

fn plan_count(planning: &mut PlanContext<'_>, args: Args<'_>, bounds: BoundKind) -> Result<()> {
    let range = bounds.parse_range(args.get(2), args.get(3))?.encode();
    let scope = (Reach::RangeCount, planning.batch.store(&range));
    planning.push_op(args, 1, Action::Examine(count, params([0; 3], scope)));
    Ok(())
}

fn count(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let ranks = || set_of(current)?.rank_range(&SortedRange::decode(inputs.operand)?);
    try_read(|| ranks().map(|ranks| Answer::Integer(ranks.len() as i64)))
}

fn load_elements(current: Option<Current<'_>>) -> std::result::Result<LoadedElements<ScoredElement<'_>>, Unreadable> {
    let is_partial = current.is_some_and(|current| current.is_partial());
    Ok(LoadedElements { elements: set_of(current)?.slice(0..usize::MAX)?, is_partial })
}

fn plan_sample(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let count = if args.count() == 2 { 1 } else { parse_sample(args)? };
    let with_scores = args.count() == 4 && is_word(args.get(3), "WITHSCORES");
    if args.count() > 3 && !with_scores {
        return Err(CommandError::SYNTAX);
    }
    if with_scores && count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(CommandError::text("ERR value is out of range"));
    }
    let seed = planning.batch.next_random(planning.services.coordinator.replica()) as i64;
    let numbers = [count, seed, i64::from(with_scores)];
    planning.push_op(args, 1, Action::Examine(sample, params(numbers, (Reach::Random, Operand::default()))));
    Ok(())
}

fn sample(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let [count, seed, with_scores] = inputs.numbers;
    let put = |element: &ScoredElement<'_>, arena: &mut Vec<u8>| put_element(arena, element, with_scores == 1);
    try_read(|| {
        load_elements(current).map(|elements| sampled(&elements, (count, Sampler::new(seed as u64)), put, arena))
    })
}

fn finish_sample(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.args.count() {
        // Without a count, the reply is one member or null.
        2 => match (finishing.answer(0), finishing.items(0).next().flatten().map(<[u8]>::to_vec)) {
            (Answer::Error(error), _) => return finishing.fail_with_answer(error),
            (_, Some(member)) => finishing.reply.bulk(&member),
            (_, None) => finishing.reply.null(),
        },
        3 => return finishing.reply_list(0, Reply::array),
        _ => return finish_scored(finishing),
    }
    FinishResult::Done
}

fn plan_scan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let scan: Examine = match planning.services.digits() {
        Digits::Seventeen => |current, inputs, arena| scan(current, inputs, arena, Digits::Seventeen),
        Digits::Shortest => |current, inputs, arena| scan(current, inputs, arena, Digits::Shortest),
    };
    plan_collection_scan(planning, args, (ValueKind::SortedSet, scan))
}

fn scan(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>, digits: Digits) -> Answer {
    if current.is_none() {
        return Answer::Nil;
    }
    let put = |element: &ScoredElement<'_>, arena: &mut Vec<u8>| put_scan_element(element, digits, arena);
    try_read(|| load_elements(current).map(|elements| scan_page(&elements, (name, put), inputs, arena)))
}

fn name<'a>(element: &'a ScoredElement<'_>) -> &'a [u8] {
    element.member
}

/// Appends a member and its score for ZSCAN, which replies with scores as text in both protocol versions.
fn put_scan_element(element: &ScoredElement<'_>, digits: Digits, arena: &mut Vec<u8>) {
    put_item(arena, element.member);
    let mut score = Vec::new();
    // As Redis does for small sorted sets.
    digits.format_preferring_integer(element.score, &mut score);
    put_item(arena, &score);
}
