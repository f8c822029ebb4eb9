//! XREAD and XREADGROUP: what came to several streams behind an id, or what no consumer of a group was given yet.
//!
//! A client that waits goes on from the ids that `$` stood for when it came: they are carried out of the first try.
//!
//! Source: Redis 7.0.15 `t_stream.c` (`xreadCommand`).

use std::borrow::Cow;
use std::ops::Range;

use crate::codec::put_item;
use crate::collection::stream::{Changes, GroupRow, Holder, Id, Index, PendingRow, Tag, View};
use crate::command::arguments::{integer, is_word};
use crate::command::context::{Finishing, Next, Planning};
use crate::command::error::{CommandError, Result, c_string};
use crate::command::streams::{
    changed, entries_in, ids, params, reply_entries, reply_entry, stream_of, told, words_of,
};
use crate::command::table::{Command, Flags, Group as Family};
use crate::coordinator::Carried;
use crate::replica::{Action, Answer, Current, Draft, Effect, Examine, Inputs, Operand, Params};
use crate::resp::{Protocol, Reply, parse_i64};
use crate::types::{Args, Kind};

const WAITS: Flags = Flags::BLOCKING.with(Flags::ALONE).with(Flags::ATOMIC).with(Flags::STREAMS);
const CONSUMES: Flags = WAITS.with(Flags::WRITE).with(Flags::COLLECTION).with(Flags::ONE_SLOT);

/// The family's part of the table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "xread [COUNT count] [BLOCK milliseconds] STREAMS key ... id ...",
        -4,
        WAITS.with(Flags::READONLY),
        (plan_read, finish_read),
    )
    .uses(&["RO access"])
    .docs(Family::Stream, "5.0.0", "Answers the entries of streams behind an id; waits for one if asked to."),
    Command::new(
        "xreadgroup GROUP (group consumer) [COUNT count] [BLOCK milliseconds] [NOACK] STREAMS key ... id ...",
        -7,
        CONSUMES,
        (plan_consume, finish_consume),
    )
    .uses(&["RO access"])
    .docs(Family::Stream, "5.0.0", "Gives a consumer entries that no other of its group was given."),
];

/// What is asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Options<'a> {
    count: usize,
    group: Option<(&'a [u8], &'a [u8])>,
    is_acknowledged: bool,
    /// The arguments that are keys; as many ids follow.
    keys: Range<usize>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>, is_group: bool) -> Result<Options<'a>> {
        let mut options = Options { count: usize::MAX, ..Options::default() };
        let mut index = 1;
        while index < args.count() {
            let (option, left) = (args.get(index), args.count() - index - 1);
            if left > 0 && is_word(option, "BLOCK") {
                index += 1;
                parse_timeout(args.get(index))?;
            } else if left > 0 && is_word(option, "COUNT") {
                index += 1;
                options.count =
                    usize::try_from(integer(args.get(index))?).ok().filter(|count| *count > 0).unwrap_or(usize::MAX);
            } else if left > 0 && is_word(option, "STREAMS") {
                if left % 2 == 1 {
                    return Err(CommandError::text(
                        "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.",
                    ));
                }
                options.keys = index + 1..index + 1 + left / 2;
                break;
            } else if left > 1 && is_word(option, "GROUP") {
                if !is_group {
                    return Err(only_of_groups("GROUP"));
                }
                options.group = Some((args.get(index + 1), args.get(index + 2)));
                index += 2;
            } else if is_word(option, "NOACK") {
                if !is_group {
                    return Err(only_of_groups("NOACK"));
                }
                options.is_acknowledged = true;
            } else {
                return Err(CommandError::SYNTAX);
            }
            index += 1;
        }
        if options.keys.is_empty() {
            return Err(CommandError::SYNTAX);
        }
        if is_group && options.group.is_none() {
            return Err(CommandError::text("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(options)
    }
}

fn only_of_groups(option: &str) -> CommandError {
    CommandError::line(format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."))
}

/// The milliseconds behind BLOCK; 0 for ever.
pub(in crate::command) fn parse_timeout(argument: &[u8]) -> Result<u64> {
    let milliseconds =
        parse_i64(argument).ok_or(CommandError::text("ERR timeout is not an integer or out of range"))?;
    u64::try_from(milliseconds).map_err(|_| CommandError::text("ERR timeout is negative"))
}

/// What the operation on the stream `key` is told: the key, the id behind it, the group and the consumer.
fn operand(args: Args<'_>, options: &Options<'_>, key: usize) -> Vec<u8> {
    let ((group, consumer), mut operand) = (options.group.unwrap_or_default(), Vec::new());
    let id = args.get(key + options.keys.len());
    [args.get(key), id, group, consumer].into_iter().for_each(|word| put_item(&mut operand, word));
    operand
}

fn numbers(protocol: u8, options: &Options<'_>) -> [i64; 3] {
    [i64::from(protocol), i64::try_from(options.count).unwrap_or(i64::MAX), i64::from(options.is_acknowledged)]
}

/// Has each stream examined.
fn plan_each(planning: &mut Planning<'_>, args: Args<'_>, options: &Options<'_>, examine: Examine) {
    *planning.batch.carried() = Carried::default();
    for key in options.keys.clone() {
        let operand = planning.batch.store(&operand(args, options, key));
        // What is wrong with the first stream is told of, be it its kind or something else.
        let params = Params { kind: None, ..params(numbers(planning.session.protocol, options), operand) };
        planning.on(args, key, Action::Examine(examine, params));
    }
}

fn plan_read(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    plan_each(planning, args, &Options::parse(args, false)?, read);
    Ok(())
}

/// Answers what came behind an id; if there is nothing, the id from which to go on.
fn read(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let words = words_of(inputs);
    let id = words.get(1).copied().unwrap_or_default();
    let found = || -> Result<(Id, Cow<'_, [u8]>)> {
        let stream = only_stream(current, inputs)?;
        let from = match id {
            b"$" => stream.last(),
            b">" => {
                return Err(CommandError::text(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            id => ids::strict(id)?,
        };
        Ok((from, stream.behind(from, inputs.numbers[1] as usize)?))
    };
    match found() {
        Ok((from, entries)) if entries.is_empty() => {
            let start = arena.len();
            put_item(arena, &ids::text(from));
            Answer::list_from(start, arena)
        }
        Ok((_, entries)) => told(inputs, arena, |reply| {
            reply_name(reply, &words);
            reply_entries(reply, &entries)
        }),
        Err(error) => told(inputs, arena, |_| Err(error)),
    }
}

/// The stream that is there, if nothing else is.
fn only_stream<'a>(current: Option<Current<'a>>, inputs: &Inputs<'a>) -> Result<View<'a>> {
    match current {
        Some(current) if current.kind != Kind::Stream => Err(CommandError::WRONG_KIND),
        current => Ok(stream_of(current, inputs)?),
    }
}

/// Begins what is told of one stream.
fn reply_name(reply: &mut Reply<'_>, words: &[&[u8]]) {
    if reply.protocol() == Protocol::Resp2 {
        reply.array(2);
    }
    reply.bulk(words.first().copied().unwrap_or_default());
}

/// Replies with what the operations from `first` on have told, or that none has anything.
fn reply_told(finishing: &mut Finishing<'_>, operations: Range<usize>) -> Next {
    let answers: Vec<Answer> = operations.map(|index| finishing.answer(index)).collect();
    let told = answers.iter().filter_map(|answer| match answer {
        Answer::Bytes(span) if span.len > 0 => Some(finishing.batch.bytes(*span)),
        _ => None,
    });
    let told: Vec<&[u8]> = told.collect();
    if let Some(error) = told.iter().find(|told| told.starts_with(b"-")) {
        finishing.reply.raw(error);
    } else if told.is_empty() {
        finishing.reply.null_array();
    } else {
        match finishing.reply.protocol() {
            Protocol::Resp2 => finishing.reply.array(told.len()),
            Protocol::Resp3 => finishing.reply.map(told.len()),
        }
        told.iter().for_each(|told| finishing.reply.raw(told));
    }
    Next::Done
}

fn finish_read(finishing: &mut Finishing<'_>) -> Next {
    let count = finishing.end - finishing.first;
    let mut from = Vec::new();
    for index in 0..count {
        if let Answer::List(span) = finishing.answer(index) {
            from.extend_from_slice(finishing.batch.bytes(span));
        }
    }
    finishing.batch.carried().bytes = from;
    reply_told(finishing, 0..count)
}

/// Each stream is looked at first: none gives anything away if another one has no such group.
fn plan_consume(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    plan_each(planning, args, &Options::parse(args, true)?, check);
    Ok(())
}

/// Answers an error, if it finds one.
fn check(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    told(inputs, arena, |_| {
        let words = words_of(inputs);
        let [key, id, name, _] = words[..] else { return Ok(()) };
        if only_stream(current, inputs)?.group(name)?.is_none() {
            return Err(no_group(key, name, " in XREADGROUP with GROUP option"));
        }
        match id {
            b">" => Ok(()),
            b"$" => Err(CommandError::text(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
                 specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
            )),
            id => ids::strict(id).map(|_| ()),
        }
    })
}

/// The error of a command on a group that is not there.
pub(super) fn no_group(key: &[u8], name: &[u8], after: &str) -> CommandError {
    let parts =
        [b"NOGROUP No such key '", c_string(key), b"' or consumer group '", c_string(name), b"'", after.as_bytes()];
    CommandError(parts.concat().into())
}

fn finish_consume(finishing: &mut Finishing<'_>) -> Next {
    // Parsed once before, when the command was planned: it cannot fail now.
    let Ok(options) = Options::parse(finishing.args, true) else { return Next::Done };
    let count = options.keys.len();
    if finishing.phase > 0 {
        return reply_told(finishing, count..2 * count);
    }
    let is_refused = |index| matches!(finishing.answer(index), Answer::Bytes(span) if span.len > 0);
    if (0..count).any(is_refused) {
        return reply_told(finishing, 0..count);
    }
    let (args, database) = (finishing.args, finishing.session.database);
    for key in options.keys.clone() {
        let operand = finishing.batch.store(&operand(args, &options, key));
        let params = params(numbers(finishing.session.protocol, &options), operand);
        finishing.batch.push(database, Operand::Input(args.span(key)), Action::Change(consume, params));
    }
    Next::More
}

/// Gives a consumer what is new to its group, or shows it again what it has pending.
fn consume(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    changed((current, inputs), draft, |reply, stream, changes| {
        let words = words_of(inputs);
        let [_, id, name, consumer] = words[..] else { return Ok(Effect::Keep) };
        let [_, count, is_acknowledged] = inputs.numbers;
        let Some(group) = stream.group(name)? else { return Ok(Effect::Keep) };
        let (now_ms, tag) = (inputs.now_ms, Tag::of(consumer));
        if id == b">" {
            let found = stream.behind(group.last, count as usize)?;
            if found.is_empty() {
                return Ok(Effect::Keep);
            }
            let ids: Vec<Id> = entries_in(&found)?.iter().map(|entry| entry.id).collect();
            give((stream, changes), (&group, Some(tag).filter(|_| is_acknowledged == 0)), &ids, now_ms)?;
            reply_name(reply, &words);
            reply_entries(reply, &found)?;
        } else {
            reply_name(reply, &words);
            let asked = (Holder::Consumer(group.tag(), tag), ids::strict(id)?, count as usize);
            show_again(reply, (stream, changes), asked, now_ms)?;
        }
        stream.see((group.tag(), consumer), now_ms, changes)?;
        Ok(Effect::Write)
    })
}

/// Has a group come to the last of `ids`, which are pending with a consumer unless they count as acknowledged.
fn give(
    (stream, changes): (&View<'_>, &mut Changes),
    (before, consumer): (&GroupRow, Option<Tag>),
    ids: &[Id],
    now_ms: u64,
) -> Result<()> {
    let group = before.tag();
    changes.group(Some(before), &stream.advanced(before, ids)?);
    let Some(consumer) = consumer else { return Ok(()) };
    // Some are pending already if the group was set back.
    let known = stream.pending_of(group, ids)?;
    for id in ids.iter().copied() {
        changes.pending(known.get(&id), Some(&PendingRow { group, consumer, id, delivered_ms: now_ms, deliveries: 1 }));
    }
    Ok(())
}

/// Replies with what a consumer has pending behind an id, without fields where the entry is gone.
fn show_again(
    reply: &mut Reply<'_>,
    (stream, changes): (&View<'_>, &mut Changes),
    (holder, from, count): (Holder, Id, usize),
    now_ms: u64,
) -> Result<()> {
    let places = from.next().map(|next| stream.places(holder, (next, Id::MAX))).transpose()?;
    let mut pending = stream.pending(holder, &places.unwrap_or_default(), count.min(stream.portion()))?;
    let (found, sought) = stream.find_some(&pending.iter().map(|pending| pending.id).collect::<Vec<_>>())?;
    pending.truncate(sought);
    let index = Index::of(&found)?;
    reply.array(pending.len());
    for pending in &pending {
        if let Some(entry) = index.find(pending.id) {
            reply_entry(reply, entry);
            let deliveries = pending.deliveries.saturating_add(1);
            changes.pending(Some(pending), Some(&PendingRow { delivered_ms: now_ms, deliveries, ..*pending }));
        } else {
            reply.array(2);
            ids::reply(reply, pending.id);
            reply.null_array();
        }
    }
    Ok(())
}
