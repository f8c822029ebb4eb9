//! ZRANGE with all its options, its legacy variants, and ZRANGESTORE.

use std::ops::{Deref, Range};

use annulus_base::types::{Args, ValueKind};
use annulus_kv::coordinator::BatchPlan;
use annulus_kv::replica::{
    Action, Answer, CollectionSnapshot, Current, Examine, Inputs, MAX_FULL_SCAN, Operand, Reach, Recipe,
};
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::sorted::{
    LargeSortedSet, Scored, ScoredElement, SortedRange, SortedSet, apply_limit, encode,
};
use annulus_model::collection::{Unreadable, large_count};
use annulus_resp::{Digits, Protocol, Reply};

use crate::command::arguments::{integer, is_word};
use crate::command::build::Build;
use crate::command::collections::try_read;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::keys::dump::pieces::NO_INLINE_LIMIT;
use crate::command::sorted::bounds::BoundKind;
use crate::command::sorted::{READ, WRITE, finish_scored, params, put_element, set_of};
use crate::command::sources::store::{finish_stored, is_stored, plan_store_built, plan_store_result};
use crate::command::streamed::{Pages, Step};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const STORE: CommandFlags = WRITE.with(CommandFlags::DENYOOM).with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "zrange key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
        -4,
        READ,
        (plan_range, finish),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::SortedSet, "1.2.0", "Returns a range of members by rank, score or lexicographical order."),
    Command::new("zrevrange key start stop [WITHSCORES]", -4, READ, (plan_reverse, finish)).keys(KeyRange::ONE).docs(
        CommandGroup::SortedSet,
        "1.2.0",
        "Legacy form of ZRANGE with REV.",
    ),
    Command::new("zrangebyscore key min max [WITHSCORES] [LIMIT offset count]", -4, READ, (plan_by_score, finish))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::SortedSet, "1.0.5", "Legacy form of ZRANGE with BYSCORE."),
    Command::new(
        "zrevrangebyscore key max min [WITHSCORES] [LIMIT offset count]",
        -4,
        READ,
        (plan_reverse_by_score, finish),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::SortedSet, "2.2.0", "Legacy form of ZRANGE with BYSCORE and REV."),
    Command::new("zrangebylex key min max [LIMIT offset count]", -4, READ, (plan_by_member, finish))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::SortedSet, "2.8.9", "Legacy form of ZRANGE with BYLEX."),
    Command::new("zrevrangebylex key max min [LIMIT offset count]", -4, READ, (plan_reverse_by_member, finish))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::SortedSet, "2.8.9", "Legacy form of ZRANGE with BYLEX and REV."),
    Command::new(
        "zrangestore destination source min max [BYSCORE | BYLEX] [REV] [LIMIT offset count]",
        -5,
        STORE,
        (plan_store, finish_store),
    )
    .keys(KeyRange { first: 1, last: 2, step: 1 })
    .key_flags(&["OW update", "RO access"])
    .docs(CommandGroup::SortedSet, "6.2.0", "Stores the members that ZRANGE would return."),
];

/// The options that a command's name implies.
#[derive(Clone, Copy, Debug, Default)]
struct RangeVariant {
    bounds: Option<BoundKind>,
    is_reverse: bool,
    stores: bool,
}

const STORES: RangeVariant = RangeVariant { bounds: None, is_reverse: false, stores: true };

/// A parsed range query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RangeQuery {
    bounds: BoundKind,
    is_reverse: bool,
    with_scores: bool,
    offset: i64,
    /// The maximum number of members; negative means all.
    count: i64,
}

impl RangeQuery {
    /// Parses the options starting at argument `first`.
    fn parse(args: Args<'_>, first: usize, variant: RangeVariant) -> Result<RangeQuery> {
        let (mut bounds, mut is_reverse) = (variant.bounds, variant.is_reverse);
        let (mut with_scores, mut offset, mut count) = (false, 0, -1);
        let mut index = first;
        while index < args.count() {
            let word = args.get(index);
            index += 1;
            if !variant.stores && is_word(word, "WITHSCORES") {
                with_scores = true;
            } else if is_word(word, "LIMIT") && index + 1 < args.count() {
                (offset, count) = (integer(args.get(index))?, integer(args.get(index + 1))?);
                index += 2;
            } else if !is_reverse && variant.bounds.is_none() && is_word(word, "REV") {
                is_reverse = true;
            } else if bounds.is_none() && is_word(word, "BYLEX") {
                bounds = Some(BoundKind::Lex);
            } else if bounds.is_none() && is_word(word, "BYSCORE") {
                bounds = Some(BoundKind::Score);
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        let bounds = bounds.unwrap_or(BoundKind::Rank);
        if bounds == BoundKind::Rank {
            if count != -1 {
                return Err(CommandError::text(
                    "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
                ));
            }
            // A LIMIT with a count of -1 is accepted, and its offset ignored.
            offset = 0;
        }
        if with_scores && bounds == BoundKind::Lex {
            return Err(CommandError::text("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        Ok(RangeQuery { bounds, is_reverse, with_scores, offset, count })
    }

    /// Encodes the query as the numbers that [`Reach::Range`] expects.
    fn numbers(self) -> [i64; 3] {
        let bits = self.bounds as i64 | i64::from(self.is_reverse) << 2 | i64::from(self.with_scores) << 3;
        [bits, self.offset, self.count]
    }

    fn from_numbers([bits, offset, count]: [i64; 3]) -> RangeQuery {
        let has = |bit: u32| bits >> bit & 1 == 1;
        RangeQuery { bounds: BoundKind::from_number(bits & 3), is_reverse: has(2), with_scores: has(3), offset, count }
    }

    /// Parses the two bounds. In a reverse range by score or member, the greater one comes first.
    fn range<'a>(self, first: &'a [u8], last: &'a [u8]) -> Result<SortedRange<'a>> {
        if self.is_reverse && self.bounds != BoundKind::Rank {
            return self.bounds.parse_range(last, first);
        }
        self.bounds.parse_range(first, last)
    }

    /// Returns the selected members in ascending order.
    fn select<'a>(
        self,
        current: Option<Current<'a>>,
        inputs: &Inputs<'_>,
    ) -> std::result::Result<Vec<ScoredElement<'a>>, Unreadable> {
        let (range, set) = (SortedRange::decode(inputs.operand)?, set_of(current)?);
        if current.is_some_and(|current| current.is_partial()) {
            return set.slice(0..usize::MAX);
        }
        let ranks = if self.is_reverse { set.rank_range_rev(&range)? } else { set.rank_range(&range)? };
        set.slice(apply_limit(ranks, self.is_reverse, (self.offset, self.count)))
    }
}

fn plan_range(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, RangeVariant::default())
}

fn plan_reverse(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, RangeVariant { bounds: Some(BoundKind::Rank), is_reverse: true, stores: false })
}

fn plan_by_score(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, RangeVariant { bounds: Some(BoundKind::Score), ..RangeVariant::default() })
}

fn plan_reverse_by_score(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, RangeVariant { bounds: Some(BoundKind::Score), is_reverse: true, stores: false })
}

fn plan_by_member(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, RangeVariant { bounds: Some(BoundKind::Lex), ..RangeVariant::default() })
}

fn plan_reverse_by_member(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, RangeVariant { bounds: Some(BoundKind::Lex), is_reverse: true, stores: false })
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>, variant: RangeVariant) -> Result<()> {
    let (query, range) = parse_query(args, 1, variant)?;
    let read = read_action(planning.batch, query, &range, read_range);
    planning.push_op(args, 1, read);
    Ok(())
}

/// Parses the bounds and the options that follow the sorted set at argument `key`. Returns the range encoded.
fn parse_query(args: Args<'_>, key: usize, variant: RangeVariant) -> Result<(RangeQuery, impl Deref<Target = [u8]>)> {
    let query = RangeQuery::parse(args, key + 3, variant)?;
    Ok((query, query.range(args.get(key + 1), args.get(key + 2))?.encode()))
}

fn read_action(batch: &mut BatchPlan, query: RangeQuery, range: &[u8], read: Examine) -> Action {
    Action::Examine(read, params(query.numbers(), (Reach::Range { is_reverse: query.is_reverse }, batch.store(range))))
}

/// Answers the selected members in the requested order.
fn read_range(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let query = RangeQuery::from_numbers(inputs.numbers);
    try_read(|| {
        query.select(current, inputs).map(|mut elements| {
            if query.is_reverse {
                elements.reverse();
            }
            let start = arena.len();
            elements.iter().for_each(|element| put_element(arena, element, query.with_scores));
            Answer::list_from(start, arena)
        })
    })
}

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    let with_scores = finishing.args.iter().skip(4).any(|word| is_word(word, "WITHSCORES"));
    if with_scores { finish_scored(finishing) } else { finishing.reply_list(0, Reply::array) }
}

/// The position in a streamed range.
pub(in crate::command) struct RangePages {
    query: RangeQuery,
    digits: Digits,
    /// The remaining ranks, once the header is written.
    left: Option<Range<usize>>,
}

impl RangePages {
    /// Returns `None` for a lexicographic range of a few large members, which may be out of order.
    pub(in crate::command) fn new(snapshot: &CollectionSnapshot, digits: Digits) -> Option<RangePages> {
        let query = RangeQuery::from_numbers(snapshot.numbers);
        let count = large_count(snapshot.kind, &snapshot.header)?;
        (query.bounds != BoundKind::Lex || count > MAX_FULL_SCAN).then_some(RangePages { query, digits, left: None })
    }
}

impl Pages for RangePages {
    fn step(&mut self, step: Step<'_, '_, '_>) -> std::result::Result<bool, MissingChunk> {
        let Step { snapshot, chunks, elements, mut reply, .. } = step;
        let RangeQuery { bounds, is_reverse, with_scores, offset, count } = self.query;
        let set = LargeSortedSet::read(&snapshot.header, NO_INLINE_LIMIT)?;
        let is_nested = with_scores && reply.protocol() == Protocol::Resp3;
        let Some(left) = &mut self.left else {
            let mut ranks = set.rank_range(&SortedRange::decode(&snapshot.operand)?, chunks)?;
            if is_reverse && bounds == BoundKind::Rank {
                ranks = set.len() - ranks.end..set.len() - ranks.start;
            }
            let total = self.left.insert(apply_limit(ranks, is_reverse, (offset, count))).len();
            reply.array(if with_scores && !is_nested { 2 * total } else { total });
            return Ok(total > 0);
        };
        let taken = left.len().min(elements);
        let (ranks, rest) = match is_reverse {
            true => (left.end - taken..left.end, left.start..left.end - taken),
            false => (left.start..left.start + taken, left.start + taken..left.end),
        };
        let slice = set.slice(ranks, chunks)?;
        let mut members = SortedSet::read(&slice)?.slice(0..usize::MAX)?;
        if is_reverse {
            members.reverse();
        }
        for ScoredElement { member, score, .. } in members {
            if is_nested {
                reply.array(2);
            }
            reply.bulk(member);
            if with_scores {
                reply.double(score, self.digits);
            }
        }
        *left = rest;
        Ok(left.start < left.end)
    }
}

fn plan_store(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let ((query, range), database) = (parse_query(args, 2, STORES)?, planning.session.database);
    if planning.batch.may_build() {
        let params = params(query.numbers(), (Reach::Range { is_reverse: query.is_reverse }, Operand::default()));
        let (target, sources) = ((database, Operand::Input(args.span(1))), (database, std::iter::once(args.get(2))));
        Build { target, recipe: Recipe::Range, argument: &range, params, sources }.plan(planning.batch);
    } else {
        let read = read_action(planning.batch, query, &range, read_range_as_set);
        planning.push_op(args, 2, read);
    }
    Ok(())
}

/// Answers the selected members encoded as a sorted set.
fn read_range_as_set(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    try_read(|| {
        RangeQuery::from_numbers(inputs.numbers).select(current, inputs).map(|elements| {
            let elements: Vec<Scored<'_>> = elements.iter().map(|element| (element.score, element.member)).collect();
            let mut value = Vec::new();
            encode(&elements, &mut value);
            Answer::bytes(&value, arena)
        })
    })
}

fn finish_store(finishing: &mut FinishContext<'_>) -> FinishResult {
    if is_stored(finishing) {
        return finish_stored(finishing);
    }
    let (args, last) = (finishing.args, finishing.end - 1);
    if let Some(Action::Build(..)) = finishing.batch.cell(last).map(|operation| operation.action) {
        if let Some(built) = finishing.batch.found(last) {
            return plan_store_built(finishing, built);
        }
        let (query, range) = parse_query(args, 2, STORES).expect("the arguments were parsed for the plan");
        let read = read_action(finishing.batch, query, &range, read_range_as_set);
        finishing.batch.push(finishing.session.database, Operand::Input(args.span(2)), read);
        return FinishResult::More;
    }
    match finishing.answer(last - finishing.first) {
        Answer::Bytes(span) => {
            let value = finishing.batch.bytes(span).to_vec();
            plan_store_result(finishing, 1, (ValueKind::SortedSet, &value))
        }
        _ => finishing.reply_answer(last - finishing.first),
    }
}
