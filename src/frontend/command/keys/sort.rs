//! SORT and SORT_RO: sorts the elements of a list, set or sorted set, optionally by and with the values of other keys.
//!
//! ```text
//! source      read the elements
//! BY          for each element, read the string or hash field that the pattern names
//! GET         do the same for each element of the result
//! STORE       write the result as a list
//! ```
//!
//! Each step recomputes the order from the earlier reads, so no state is carried between steps. The keys to read depend
//! on the elements, so SORT runs under the exclusive lock, or as a transaction in a cluster. On a standalone node
//! SORT_RO takes no lock, because a stream of such reads would starve all writers.
//!
//! Source: Redis 7.0.15 `sort.c`, with the collation of the C locale.

use std::cmp::Ordering;
use std::ops::Range;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Inputs, Operand, Params, Reach};
use annulus_model::collection::list::{List, ListEnd, push};
use annulus_model::collection::sorted::SortedSet;
use annulus_model::collection::{Hash, Set, Unreadable};
use annulus_resp::parse_double;

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result, c_string};
use crate::command::limits::LOOKUPS_TOO_LARGE;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

/// Maximum total bytes that one command looks up.
const MAX_LOOKUP_BYTES: usize = 64 << 20;

const STORES: CommandFlags = CommandFlags::WRITE
    .with(CommandFlags::DENYOOM)
    .with(CommandFlags::UNBATCHED)
    .with(CommandFlags::ATOMIC)
    .with(CommandFlags::GLOBAL);
const READS: CommandFlags = CommandFlags::READONLY.with(CommandFlags::UNBATCHED).with(CommandFlags::GLOBAL);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "sort key [BY pattern] [LIMIT offset count] [GET pattern] ... [ASC | DESC] [ALPHA] [STORE destination]",
        -2,
        STORES,
        (plan, finish),
    )
    .keys(KeyRange::ONE)
    .key_options(&["STORE"])
    .key_flags(&["RO access", "OW update"])
    .docs(
        CommandGroup::Generic,
        "1.0.0",
        "Sorts the elements of a list, set or sorted set, and returns or stores them.",
    ),
    Command::new(
        "sort_ro key [BY pattern] [LIMIT offset count] [GET pattern] ... [ASC | DESC] [ALPHA]",
        -2,
        READS,
        (plan, finish),
    )
    .keys(KeyRange::ONE)
    .key_flags(&["RO access"])
    .docs(CommandGroup::Generic, "7.0.0", "Returns the sorted elements of a list, set or sorted set."),
];

/// The options of SORT.
#[derive(Debug, Default)]
struct SortOptions<'a> {
    by: Option<&'a [u8]>,
    gets: Vec<&'a [u8]>,
    limit: Option<(i64, i64)>,
    is_descending: bool,
    is_alphabetic: bool,
    /// Whether sorting is skipped, because a BY pattern has no `*`.
    keeps_order: bool,
    /// The argument index of the STORE destination.
    target: Option<usize>,
    /// The first option that reads other keys, and the argument index of its pattern.
    first_lookup: Option<(&'static str, usize)>,
}

/// Returns the index of the argument that a valid SORT stores to. Of several, the last counts.
pub(in crate::command) fn destination(args: Args<'_>) -> Option<usize> {
    SortOptions::parse(args).ok()?.target
}

impl<'a> SortOptions<'a> {
    fn parse(args: Args<'a>) -> Result<SortOptions<'a>> {
        let mut options = SortOptions::default();
        let mut index = 2;
        while index < args.count() {
            let (option, left) = (args.get(index), args.count() - index - 1);
            if is_word(option, "ASC") {
                options.is_descending = false;
            } else if is_word(option, "DESC") {
                options.is_descending = true;
            } else if is_word(option, "ALPHA") {
                options.is_alphabetic = true;
            } else if is_word(option, "LIMIT") && left >= 2 {
                options.limit = Some((integer(args.get(index + 1))?, integer(args.get(index + 2))?));
                index += 2;
            } else if is_word(option, "STORE") && left >= 1 && args.get(0).eq_ignore_ascii_case(b"SORT") {
                index += 1;
                options.target = Some(index);
            } else if is_word(option, "BY") && left >= 1 {
                index += 1;
                options.by = Some(args.get(index));
                // A pattern without `*` disables sorting, wherever it appears.
                let has_star = c_string(args.get(index)).contains(&b'*');
                options.keeps_order |= !has_star;
                options.first_lookup = options.first_lookup.or(has_star.then_some(("BY", index)));
            } else if is_word(option, "GET") && left >= 1 {
                index += 1;
                options.gets.push(args.get(index));
                options.first_lookup.get_or_insert(("GET", index));
            } else {
                return Err(CommandError::SYNTAX);
            }
            index += 1;
        }
        Ok(options)
    }

    /// Returns the range of `count` sorted elements that LIMIT selects.
    fn limit_range(&self, count: usize) -> Range<usize> {
        let (start, wanted) = self.limit.unwrap_or((0, -1));
        let start = start.clamp(0, count as i64) as usize;
        let wanted = usize::try_from(wanted).unwrap_or(count);
        start..start.saturating_add(wanted).min(count)
    }
}

/// Returns the first option of a valid SORT that reads keys which it does not name, and the index of its pattern.
pub(in crate::command) fn lookup_pattern(args: Args<'_>) -> Option<(&'static str, usize)> {
    SortOptions::parse(args).ok()?.first_lookup
}

/// Substitutes an element into a pattern, giving a key and optionally a hash field. Returns `None` if the pattern has
/// no `*`.
fn resolve_pattern(pattern: &[u8], element: &[u8]) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    let star = c_string(pattern).iter().position(|byte| *byte == b'*')?;
    let (before, after) = (pattern.get(..star)?, pattern.get(star + 1..)?);
    let arrow = c_string(after).windows(2).position(|pair| pair == b"->");
    let arrow = arrow.filter(|arrow| c_string(after).len() > arrow + 2);
    let (after, field) = match arrow {
        Some(arrow) => (after.get(..arrow)?, after.get(arrow + 2..).map(<[u8]>::to_vec)),
        None => (after, None),
    };
    Some(([before, element, after].concat(), field))
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    SortOptions::parse(args)?;
    planning.push_op(args, 1, Action::ReadAny);
    Ok(())
}

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    match step(finishing) {
        Ok(next) => next,
        Err(error) => finishing.fail(&error),
    }
}

fn step(finishing: &mut FinishContext<'_>) -> Result<FinishResult> {
    let options = SortOptions::parse(finishing.args)?;
    let done = finishing.end - finishing.first;
    for operation in 1..done {
        if let Answer::Error(error) = finishing.answer(operation) {
            return Err(CommandError::from_answer(error, finishing.batch));
        }
    }
    let (kind, elements) = elements(finishing)?;
    let by_pattern = options.by.filter(|_| !options.keeps_order);
    let weights = if by_pattern.is_some() { elements.len() } else { 0 };
    if let (1, Some(pattern), 1..) = (done, by_pattern, weights) {
        let lookups: Vec<_> = elements.iter().map(|element| resolve_pattern(pattern, element)).collect();
        lookups.into_iter().for_each(|target_key| look_up(finishing, target_key));
        return Ok(FinishResult::More);
    }
    let weight = |index: usize| match weights {
        0 => elements.get(index).copied(),
        _ => match finishing.answer(1 + index) {
            Answer::Bytes(span) => Some(finishing.batch.bytes(span)),
            _ => None,
        },
    };
    let order = sorted_indexes(&options, (kind, &elements), weight)?;
    let shown: Vec<&[u8]> = order.into_iter().filter_map(|index| elements.get(index).copied()).collect();
    let reached = 1 + weights + shown.len() * options.gets.len();
    if done == 1 + weights && reached > done {
        let lookups = shown.iter().flat_map(|element| options.gets.iter().map(|get| resolve_pattern(get, element)));
        let lookups: Vec<_> = lookups.collect();
        lookups.into_iter().for_each(|target_key| look_up(finishing, target_key));
        return Ok(FinishResult::More);
    }
    let mut result: Vec<Option<&[u8]>> = Vec::with_capacity(shown.len());
    for (index, element) in shown.iter().enumerate() {
        if options.gets.is_empty() {
            result.push(Some(element));
        }
        for (get, pattern) in options.gets.iter().enumerate() {
            let operation = 1 + weights + index * options.gets.len() + get;
            result.push(match finishing.answer(operation) {
                _ if *pattern == b"#" => Some(element),
                Answer::Bytes(span) => Some(finishing.batch.bytes(span)),
                _ => None,
            });
        }
    }
    let Some(target) = options.target else {
        let result: Vec<Option<Vec<u8>>> = result.into_iter().map(|item| item.map(<[u8]>::to_vec)).collect();
        finishing.reply.array(result.len());
        result.iter().for_each(|item| match item {
            Some(item) => finishing.reply.bulk(item),
            None => finishing.reply.null(),
        });
        return Ok(FinishResult::Done);
    };
    let count = result.len();
    if done > reached {
        finishing.reply.integer(count as i64);
        return Ok(FinishResult::Done);
    }
    let mut value = Vec::new();
    push(List::default(), ListEnd::Right, result.into_iter().map(Option::unwrap_or_default), &mut value);
    let action = match count {
        0 => Action::Delete,
        _ => Action::Store { kind: ValueKind::List, value: finishing.batch.store(&value), expiry: None },
    };
    let key = Operand::Input(finishing.args.span(target));
    finishing.batch.push(finishing.session.database, key, action);
    Ok(FinishResult::More)
}

/// Returns the type of the source and its elements in their stored order.
fn elements<'a>(finishing: &'a FinishContext<'_>) -> Result<(ValueKind, Vec<&'a [u8]>)> {
    let Some(found) = finishing.batch.found(finishing.first) else { return Ok((ValueKind::List, Vec::new())) };
    let value = finishing.batch.bytes(found.value);
    let elements: std::result::Result<Vec<&[u8]>, Unreadable> = match found.kind {
        ValueKind::List => List::read(value)?.elements().collect(),
        ValueKind::Set => Set::decode_or_empty(Some(value))?.elements().map(|it| it.map(|it| it.name)).collect(),
        ValueKind::SortedSet => SortedSet::read(value)?.elements().map(|it| it.map(|it| it.member)).collect(),
        ValueKind::String | ValueKind::ChunkedString | ValueKind::Json | ValueKind::Hash | ValueKind::Stream => {
            return Err(CommandError::WRONG_TYPE);
        }
    };
    Ok((found.kind, elements?))
}

// Values of the parameter of `read_referenced`.
const NOTHING: i64 = 0;
const STRING: i64 = 1;
const FIELD: i64 = 2;

/// Plans a read of a string or a hash field. A key of another type counts as missing.
fn look_up(finishing: &mut FinishContext<'_>, target_key: Option<(Vec<u8>, Option<Vec<u8>>)>) {
    let wanted = target_key.as_ref().map_or(NOTHING, |(_, field)| if field.is_some() { FIELD } else { STRING });
    let (key, field) = target_key.unwrap_or_default();
    if wanted != NOTHING {
        finishing.services.touch_key(finishing.session, &key, finishing.batch.now());
    }
    let numbers = [wanted, 0, 0];
    let (key, operand) = (finishing.batch.store(&key), finishing.batch.store(&field.unwrap_or_default()));
    let reach = if wanted == FIELD { Reach::Name } else { Reach::ByteScan };
    let action = Action::Examine(read_referenced, Params { kind: None, numbers, operand, reach, has_uploads: false });
    finishing.batch.push(finishing.session.database, key, action);
}

fn read_referenced(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let [wanted, ..] = inputs.numbers;
    let mut keep = |value: &[u8]| match arena.len() + value.len() > MAX_LOOKUP_BYTES {
        true => LOOKUPS_TOO_LARGE,
        false => Answer::bytes(value, arena),
    };
    match current {
        Some(Current { kind: ValueKind::String, .. }) if wanted == STRING => keep(&inputs.string(current).all()),
        Some(Current { kind: ValueKind::Hash, value, .. }) if wanted == FIELD => {
            let found = Hash::decode_or_empty(Some(value)).and_then(|hash| hash.get(inputs.operand));
            found.ok().flatten().map_or(Answer::Nil, |element| keep(&inputs.value_of(&element)))
        }
        _ => Answer::Nil,
    }
}

/// Skips leading whitespace, which only SORT allows before a number.
fn trim_leading_whitespace(text: &[u8]) -> &[u8] {
    let blanks = text.iter().take_while(|byte| matches!(byte, b' ' | b'\t'..=b'\r')).count();
    text.get(blanks..).unwrap_or_default()
}

/// Returns the indexes of the selected elements in the requested order. `weight` returns an element's sort key.
fn sorted_indexes<'a>(
    options: &SortOptions<'_>,
    (kind, elements): (ValueKind, &[&'a [u8]]),
    weight: impl Fn(usize) -> Option<&'a [u8]>,
) -> Result<Vec<usize>> {
    let mut order: Vec<usize> = (0..elements.len()).collect();
    let element = |index: usize| elements.get(index).copied().unwrap_or_default();
    let directed = |ordering: Ordering| if options.is_descending { ordering.reverse() } else { ordering };
    let keeps_order = options.keeps_order;
    if keeps_order && kind != ValueKind::Set {
        if options.is_descending {
            order.reverse();
        }
    } else if options.is_alphabetic || keeps_order {
        // As in Redis, STORE compares all bytes, while a reply is sorted by C strings.
        let seen = |bytes: &'a [u8]| if options.target.is_some() { bytes } else { c_string(bytes) };
        let weights: Vec<Option<&[u8]>> = order.iter().map(|index| weight(*index).map(seen)).collect();
        order.sort_by(|one, other| directed(weights.get(*one).cmp(&weights.get(*other))));
    } else {
        let score = |index: usize| {
            weight(index).map_or(Some(0.0), |text| match c_string(text) {
                b"" => Some(0.0),
                text => parse_double(trim_leading_whitespace(text)),
            })
        };
        let scores: Option<Vec<f64>> = order.iter().map(|index| score(*index)).collect();
        let scores = scores.ok_or(CommandError::text("ERR One or more scores can't be converted into double"))?;
        let score = |index: usize| scores.get(index).copied().unwrap_or_default();
        order.sort_by(|one, other| {
            let by_score = score(*one).partial_cmp(&score(*other)).unwrap_or(Ordering::Equal);
            directed(by_score.then_with(|| element(*one).cmp(element(*other))))
        });
    }
    Ok(order.get(options.limit_range(elements.len())).unwrap_or_default().to_vec())
}

#[cfg(test)]
mod tests {
    use super::resolve_pattern;

    #[test]
    fn patterns_resolve_to_keys_and_fields() {
        for (pattern, expected) in [
            ("w_*", Some(("w_x", None))),
            ("*", Some(("x", None))),
            ("a*b*", Some(("axb*", None))),
            ("h*->f", Some(("hx", Some("f")))),
            ("h*->", Some(("hx->", None))),
            ("h->*", Some(("h->x", None))),
            ("fixed", None),
        ] {
            let expected = expected.map(|(key, field)| (key.into(), field.map(Into::into)));
            assert_eq!(resolve_pattern(pattern.as_bytes(), b"x"), expected, "{pattern}");
        }
    }
}
