//! Helpers shared by the collection commands: handling of unreadable values, scans (HSCAN, SSCAN, ZSCAN) and random
//! sampling (HRANDFIELD, SRANDMEMBER, ZRANDMEMBER).
//!
//! Source: Redis 7.0.15 `db.c` (`scanGenericCommand`), `t_hash.c` (`hrandfieldCommand`). As there, the options of a
//! scan are validated only if the key exists.

use annulus_base::codec::{Items, put_item};
use annulus_base::types::{Args, ValueKind, glob_match};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Examine, Inputs, Operand, Params, Reach};
use annulus_model::collection::{Sampler, ScanPage, Unreadable};

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::keys::scan::parse_cursor;
use crate::command::limits::TOO_MANY_RANDOM;

/// Applies `change` to a collection. An unreadable value is left unchanged and answered with an error.
pub(super) fn try_update(
    draft: &mut Draft<'_>,
    change: impl FnOnce(&mut Draft<'_>) -> std::result::Result<Effect, Unreadable>,
) -> Effect {
    change(draft).unwrap_or_else(|Unreadable| {
        draft.answer = Answer::UNREADABLE;
        Effect::Keep
    })
}

/// Returns the answer of `read`, or an error answer if the collection is unreadable.
pub(super) fn try_read(read: impl FnOnce() -> std::result::Result<Answer, Unreadable>) -> Answer {
    read().unwrap_or(Answer::UNREADABLE)
}

/// The number of elements that a scan call visits if COUNT is not given.
const DEFAULT_COUNT: i64 = 10;

/// The options of a collection scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ScanOptions {
    count: i64,
    /// Index of the pattern among the arguments.
    pattern: Option<usize>,
    omits_values: bool,
}

impl ScanOptions {
    fn parse(args: Args<'_>) -> Result<ScanOptions> {
        let mut options = ScanOptions { count: DEFAULT_COUNT, pattern: None, omits_values: false };
        let mut index = 3;
        while index < args.count() {
            let (option, value) = (args.get(index), args.get(index + 1));
            if is_word(option, "NOVALUES") && is_word(args.get(0), "HSCAN") {
                options.omits_values = true;
                index += 1;
                continue;
            }
            if index + 1 == args.count() {
                return Err(CommandError::SYNTAX);
            } else if is_word(option, "COUNT") {
                options.count = integer(value)?;
                if options.count < 1 {
                    return Err(CommandError::SYNTAX);
                }
            } else if is_word(option, "MATCH") {
                options.pattern = (value != b"*").then_some(index + 1);
            } else {
                return Err(CommandError::SYNTAX);
            }
            index += 2;
        }
        Ok(options)
    }
}

/// Whether this is a valid HSCAN with NOVALUES.
pub(super) fn scan_omits_values(args: Args<'_>) -> bool {
    ScanOptions::parse(args).is_ok_and(|options| options.omits_values)
}

/// Plans `KEY cursor [MATCH pattern] [COUNT count]` on a collection. `read_page` must answer with a [`scan_page`].
pub(super) fn plan_collection_scan(
    planning: &mut PlanContext<'_>,
    args: Args<'_>,
    (kind, read_page): (ValueKind, Examine),
) -> Result<()> {
    let cursor = parse_cursor(args.get(2)).ok_or(CommandError::text("ERR invalid cursor"))?;
    let kind = Some(kind);
    let action = match ScanOptions::parse(args) {
        Ok(ScanOptions { count, pattern, .. }) => {
            let operand = pattern.map_or_else(Operand::default, |index| Operand::Input(args.span(index)));
            let numbers = [cursor as i64, count, i64::from(pattern.is_some())];
            Action::Examine(read_page, Params { kind, numbers, operand, reach: Reach::Page, has_uploads: false })
        }
        // Invalid options are an error only if the key exists; see `finish_collection_scan`.
        Err(_) => Action::Examine(exists, Params { kind, reach: Reach::Nothing, ..Params::default() }),
    };
    planning.push_op(args, 1, action);
    Ok(())
}

fn exists(current: Option<Current<'_>>, _: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    if current.is_some() { Answer::Ok } else { Answer::Nil }
}

/// The loaded elements of a collection.
#[derive(Debug)]
pub(super) struct LoadedElements<E> {
    pub(super) elements: Vec<E>,
    /// Whether only the requested elements were loaded.
    pub(super) is_partial: bool,
}

/// Returns the next cursor of a scan, and the matching elements of its page.
pub(super) fn select_page<'a, E>(
    LoadedElements { elements, is_partial }: &'a LoadedElements<E>,
    name: fn(&'a E) -> &'a [u8],
    inputs: &Inputs<'_>,
) -> (u64, impl Iterator<Item = &'a E>) {
    let [cursor, count, has_pattern] = inputs.numbers;
    let (cursor, count) = (cursor as u64, usize::try_from(count).unwrap_or(usize::MAX));
    let names = elements.iter().map(name);
    let page =
        if *is_partial { ScanPage::from_partial(names, cursor, count) } else { ScanPage::new(names, cursor, count) };
    let matches = move |name: &[u8]| has_pattern == 0 || glob_match(inputs.operand, name);
    (page.next, elements.iter().filter(move |element| page.contains(name(element)) && matches(name(element))))
}

/// Answers one page of a scan: the next cursor, then the items that `put` writes for each matching element.
pub(super) fn scan_page<'a, E>(
    loaded: &'a LoadedElements<E>,
    (name, put): (fn(&'a E) -> &'a [u8], impl Fn(&'a E, &mut Vec<u8>)),
    inputs: &Inputs<'_>,
    arena: &mut Vec<u8>,
) -> Answer {
    let ((next, elements), start) = (select_page(loaded, name, inputs), arena.len());
    put_item(arena, next.to_string().as_bytes());
    elements.for_each(|element| put(element, arena));
    Answer::list_from(start, arena)
}

/// Replies with one page of a scan.
pub(super) fn finish_collection_scan(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.answer(0) {
        Answer::Error(error) => return finishing.fail_with_answer(error),
        Answer::List(span) => {
            let mut items = Items::new(finishing.batch.bytes(span));
            finishing.reply.array(2);
            finishing.reply.bulk(items.next_bytes());
            finishing.reply.array(items.count());
            items.flatten().for_each(|item| finishing.reply.bulk(item));
        }
        Answer::Nil => {
            finishing.reply.array(2);
            finishing.reply.bulk(b"0");
            finishing.reply.array(0);
        }
        // The key exists, so the invalid options are reported.
        _ => {
            let error = ScanOptions::parse(finishing.args).err().unwrap_or(CommandError::SYNTAX);
            return finishing.fail(&error);
        }
    }
    FinishResult::Done
}

/// Maximum size of a sample with repetitions, whose count is otherwise unbounded.
const MAX_SAMPLE_BYTES: usize = 64 << 20;

/// Parses argument 2 as a sample size. A positive count asks for distinct elements; a negative one allows repetitions.
pub(super) fn parse_sample(args: Args<'_>) -> Result<i64> {
    match integer(args.get(2))? {
        i64::MIN => Err(CommandError::text(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        )),
        count => Ok(count),
    }
}

/// Answers `count` random elements, as defined by [`parse_sample`]; `put` appends one element. Partially loaded
/// elements are already the sample.
pub(super) fn sampled<'a, E>(
    LoadedElements { elements, is_partial }: &'a LoadedElements<E>,
    (count, mut draws): (i64, Sampler),
    put: impl Fn(&'a E, &mut Vec<u8>),
    arena: &mut Vec<u8>,
) -> Answer {
    let start = arena.len();
    if *is_partial {
        elements.iter().for_each(|element| put(element, arena));
        return Answer::list_from(start, arena);
    }
    if let Ok(count) = usize::try_from(count) {
        draws
            .distinct(elements.len(), count)
            .filter_map(|index| elements.get(index))
            .for_each(|element| put(element, arena));
        return Answer::list_from(start, arena);
    }
    let count = if elements.is_empty() { 0 } else { count.unsigned_abs() };
    // Each element takes at least one byte, so a larger count can be refused immediately.
    if count > MAX_SAMPLE_BYTES as u64 {
        return TOO_MANY_RANDOM;
    }
    for _ in 0..count {
        elements.get(draws.below(elements.len())).into_iter().for_each(|element| put(element, arena));
        if arena.len() - start > MAX_SAMPLE_BYTES {
            arena.truncate(start);
            return TOO_MANY_RANDOM;
        }
    }
    Answer::list_from(start, arena)
}
