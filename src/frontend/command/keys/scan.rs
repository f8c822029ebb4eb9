//! Keyspace commands: KEYS, SCAN, RANDOMKEY, DBSIZE.
//!
//! A page of keys is a coordinator request ([`PageRequest`]) that is read on the thread pool. This file parses the
//! arguments and writes the keys. SCAN with TYPE looks up each key of the page before it replies.

use std::sync::atomic::Ordering;

use annulus_base::types::{Args, SLOTS, ValueKind};
use annulus_kv::coordinator::GlobalRequest;
use annulus_kv::replica::{Action, Operand, Outcome, PageLimit, PageRequest};

use crate::command::arguments::{integer, is_word};
use crate::command::cluster::shard::Shard;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::table::{Command, CommandFlags, CommandGroup};

const SCAN: CommandFlags = CommandFlags::READONLY.with(CommandFlags::GLOBAL).with(CommandFlags::UNBATCHED);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("keys pattern", 2, SCAN, (plan_keys, finish_keys)).docs(
        CommandGroup::Generic,
        "1.0.0",
        "Returns all keys that match a pattern, up to keys-reply-max.",
    ),
    Command::new(
        "scan cursor [MATCH pattern] [COUNT count] [TYPE type] [SCOPE CLUSTER]",
        -2,
        SCAN,
        (plan_scan, finish_scan),
    )
    .docs(CommandGroup::Generic, "2.8.0", "Iterates over the keys of the database."),
    Command::new("randomkey", 1, SCAN, (plan_random_key, finish_random_key)).docs(
        CommandGroup::Generic,
        "1.0.0",
        "Returns a random key of the database.",
    ),
    // Needs no IO, but must not run while keys are locked, because the same locks protect the counters.
    Command::new(
        "dbsize",
        1,
        CommandFlags::READONLY.with(CommandFlags::FAST).with(CommandFlags::GLOBAL),
        (plan_size, finish_size),
    )
    .docs(CommandGroup::Server, "1.0.0", "Counts the keys of the database."),
];

/// The number of keys that a SCAN page visits if COUNT is not given.
const DEFAULT_COUNT: usize = 10;

/// The arguments of SCAN.
#[derive(Debug, PartialEq, Eq)]
struct ScanArguments {
    cursor: u64,
    count: usize,
    /// Index of the pattern among the arguments.
    pattern: Option<usize>,
    type_filter: TypeFilter,
    /// `SCOPE CLUSTER`: covers all shards, whatever `cluster-mode` is.
    is_cluster_wide: bool,
}

/// The TYPE filter of a SCAN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TypeFilter {
    All,
    Only(ValueKind),
    /// An unknown type, which matches no key.
    None,
}

impl ScanArguments {
    fn parse(args: Args<'_>) -> Result<ScanArguments> {
        let cursor = parse_cursor(args.get(1)).ok_or(CommandError::text("ERR invalid cursor"))?;
        let mut parsed = ScanArguments {
            cursor,
            count: DEFAULT_COUNT,
            pattern: None,
            type_filter: TypeFilter::All,
            is_cluster_wide: false,
        };
        for index in (2..args.count()).step_by(2) {
            let (option, value) = (args.get(index), args.get(index + 1));
            if index + 1 == args.count() {
                return Err(CommandError::SYNTAX);
            } else if is_word(option, "COUNT") {
                let count = integer(value)?;
                parsed.count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or(CommandError::SYNTAX)?;
            } else if is_word(option, "MATCH") {
                parsed.pattern = (value != b"*").then_some(index + 1);
            } else if is_word(option, "TYPE") {
                let named = ValueKind::ALL.into_iter().find(|kind| is_word(value, kind.name()));
                parsed.type_filter = named.map_or(TypeFilter::None, TypeFilter::Only);
            } else if is_word(option, "SCOPE") && is_word(value, "CLUSTER") {
                parsed.is_cluster_wide = true;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(parsed)
    }
}

/// Parses a cursor like C's `strtoul`, as Redis does: an empty string, a sign and leading zeros are accepted.
pub(in crate::command) fn parse_cursor(text: &[u8]) -> Option<u64> {
    let (digits, negative) = match text {
        [] => return Some(0),
        [b'-', digits @ ..] => (digits, true),
        [b'+', digits @ ..] => (digits, false),
        digits => (digits, false),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let digit = |value: u64, digit: &u8| value.checked_mul(10)?.checked_add(u64::from(digit - b'0'));
    let value = digits.iter().try_fold(0, digit)?;
    Some(if negative { value.wrapping_neg() } else { value })
}

fn plan_keys(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let most = planning.services.admin.tunables().keys_reply_max.load(Ordering::Relaxed);
    let limit = PageLimit::All(usize::try_from(most).unwrap_or(usize::MAX));
    let pattern = (args.get(1) != b"*").then(|| Operand::Input(args.span(1)));
    let request = PageRequest { cursor: 0, end_slot: SLOTS, limit, pattern };
    planning.batch.push_global(planning.session.database, GlobalRequest::Page(request));
    Ok(())
}

fn finish_keys(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Outcome::Page { first, count, .. } = finishing.batch.outcome(finishing.first) else {
        return FinishResult::Done;
    };
    let Some(shard) = Shard::of_command(finishing.services, finishing.session, finishing.is_isolated) else {
        reply_keys(finishing, first, count);
        return FinishResult::Done;
    };
    let batch = &*finishing.batch;
    let keys = batch.page_keys(first, count).iter().map(|key| batch.bytes(*key));
    let own: Vec<&[u8]> = keys.filter(|key| shard.has_key(key)).collect();
    finishing.reply.array(own.len());
    own.into_iter().for_each(|key| finishing.reply.bulk(key));
    FinishResult::Done
}

fn reply_keys(finishing: &mut FinishContext<'_>, first: usize, count: usize) {
    finishing.reply.array(count);
    for key in finishing.batch.page_keys(first, count) {
        finishing.reply.bulk(finishing.batch.bytes(*key));
    }
}

fn plan_scan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let ScanArguments { cursor, count, pattern, is_cluster_wide, .. } = ScanArguments::parse(args)?;
    let pattern = pattern.map(|index| Operand::Input(args.span(index)));
    let mut request = PageRequest { cursor, end_slot: SLOTS, limit: PageLimit::Examine(count), pattern };
    let shard = Shard::of_command(planning.services, planning.session, planning.is_isolated);
    let next_slot = shard.filter(|_| !is_cluster_wide).map_or(0, |shard| limit_to_shard(&mut request, &shard));
    planning.batch.phase_state().number = usize::from(next_slot);
    planning.batch.push_global(planning.session.database, GlobalRequest::Page(request));
    Ok(())
}

/// Limits a page to the shard's next range of slots. Returns the first slot of the range after that, or 0.
fn limit_to_shard(request: &mut PageRequest, shard: &Shard<'_>) -> u16 {
    let slot = request.cursor >> 32;
    let mut ranges = shard.ranges().into_iter().filter(|range| u64::from(range.end) > slot);
    let (first, end) = ranges.next().map_or((SLOTS, SLOTS), |range| (range.start, range.end));
    request.cursor = request.cursor.max(u64::from(first) << 32);
    request.end_slot = end;
    ranges.next().map_or(0, |range| range.start)
}

fn finish_scan(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Outcome::Page { first, count, mut cursor } = finishing.batch.outcome(finishing.first) else {
        return FinishResult::Done;
    };
    let (database, first_lookup) = (finishing.session.database, finishing.first + 1);
    let type_filter = ScanArguments::parse(finishing.args).map_or(TypeFilter::None, |parsed| parsed.type_filter);
    if let (0, TypeFilter::Only(_), 1..) = (finishing.phase, type_filter, count) {
        for index in 0..count {
            let key = finishing.batch.page_keys(first + index, 1).first().copied().unwrap_or_default();
            finishing.batch.push(database, Operand::Arena(key), Action::Stat);
        }
        return FinishResult::More;
    }
    if cursor == 0 {
        cursor = (finishing.batch.phase_state().number as u64) << 32;
    }
    finishing.reply.array(2);
    finishing.reply.bulk(cursor.to_string().as_bytes());
    let TypeFilter::Only(kind) = type_filter else {
        reply_keys(finishing, first, if type_filter == TypeFilter::All { count } else { 0 });
        return FinishResult::Done;
    };
    let is_wanted = |index: &usize| finishing.batch.found(first_lookup + index).is_some_and(|found| found.kind == kind);
    let shown: Vec<usize> = (0..count).filter(is_wanted).collect();
    finishing.reply.array(shown.len());
    for index in shown {
        let key = finishing.batch.page_keys(first + index, 1).first().copied().unwrap_or_default();
        finishing.reply.bulk(finishing.batch.bytes(key));
    }
    FinishResult::Done
}

fn plan_random_key(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    planning.batch.push_global(planning.session.database, GlobalRequest::RandomKey);
    Ok(())
}

fn finish_random_key(finishing: &mut FinishContext<'_>) -> FinishResult {
    let batch = &finishing.batch;
    match batch.outcome(finishing.first) {
        Outcome::Page { first, count: 1.., .. } => {
            let key = batch.page_keys(first, 1).first().copied().unwrap_or_default();
            finishing.reply.bulk(batch.bytes(key));
        }
        _ => finishing.reply.null(),
    }
    FinishResult::Done
}

fn plan_size(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    let database = planning.session.database;
    if let Some(shard) = Shard::of_command(planning.services, planning.session, planning.is_isolated) {
        for range in shard.ranges() {
            planning.batch.push_global(database, GlobalRequest::CountRange { first: range.start, end: range.end });
        }
    } else {
        planning.batch.push_global(database, GlobalRequest::Count);
    }
    Ok(())
}

fn finish_size(finishing: &mut FinishContext<'_>) -> FinishResult {
    let count = |index| if let Outcome::Count(count) = finishing.batch.outcome(index) { count } else { 0 };
    let total: u64 = (finishing.first..finishing.end).map(count).sum();
    finishing.reply.integer(total as i64);
    FinishResult::Done
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Args, Span, ValueKind};

    use super::{ScanArguments, TypeFilter, parse_cursor};
    use crate::command::CommandError;

    #[test]
    fn cursors_are_read_as_strtoul_does() {
        for (text, cursor) in [
            ("", Some(0)),
            ("0", Some(0)),
            ("007", Some(7)),
            ("+5", Some(5)),
            ("-1", Some(u64::MAX)),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            ("-18446744073709551616", None),
            ("+", None),
            ("-", None),
            (" 1", None),
            ("1 ", None),
            ("x", None),
        ] {
            assert_eq!(parse_cursor(text.as_bytes()), cursor, "{text:?}");
        }
    }

    fn parse(text: &str) -> Result<ScanArguments, CommandError> {
        let mut start = 0;
        let span = |word: &str| {
            let span = Span { start, len: word.len() as u32 };
            start += span.len + 1;
            span
        };
        let spans: Vec<Span> = text.split(' ').map(span).collect();
        ScanArguments::parse(Args::new(text.as_bytes(), &spans))
    }

    #[test]
    fn scan_options_are_parsed() {
        let plain =
            ScanArguments { cursor: 5, count: 10, pattern: None, type_filter: TypeFilter::All, is_cluster_wide: false };
        assert_eq!(parse("scan 5"), Ok(plain));
        let full = ScanArguments {
            cursor: 5,
            count: 7,
            pattern: Some(3),
            type_filter: TypeFilter::Only(ValueKind::List),
            is_cluster_wide: false,
        };
        assert_eq!(parse("scan 5 match a* Count 7 TYPE list"), Ok(full));
        let last = ScanArguments {
            cursor: 5,
            count: 9,
            pattern: None,
            type_filter: TypeFilter::Only(ValueKind::String),
            is_cluster_wide: false,
        };
        assert_eq!(parse("scan 5 count 7 count 9 match a match * type list type STRING"), Ok(last));
        for text in ["scan 0 count 0", "scan 0 count -1", "scan 0 match", "scan 0 nosuch x", "scan 0 count 1 x"] {
            assert_eq!(parse(text), Err(CommandError::SYNTAX), "{text}");
        }
        assert_eq!(parse("scan 0 count x"), Err(CommandError::NOT_INTEGER));
        assert_eq!(parse("scan x count x"), Err(CommandError::text("ERR invalid cursor")));
    }
}
