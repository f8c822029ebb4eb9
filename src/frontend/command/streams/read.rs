//! XREAD and XREADGROUP: reads the entries after an ID from several streams, or the entries not yet delivered to a
//! group.
//!
//! A blocked client continues from the IDs that `$` and `+` resolved to on its first attempt.
//!
//! Source: Redis 7.0.15 `t_stream.c` (`xreadCommand`).

use std::borrow::Cow;
use std::ops::Range;

use annulus_base::codec::put_item;
use annulus_base::types::{Args, ValueKind};
use annulus_kv::coordinator::PhaseState;
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Examine, Inputs, Operand, Params, Wakes};
use annulus_kv::wire::ErrorKind;
use annulus_model::collection::stream::{
    EntryIndex, GroupRow, NameTag, PendingOwner, PendingRow, StreamChanges, StreamId, StreamView,
};
use annulus_model::membership::ProtocolLevel;
use annulus_resp::{Protocol, Reply, parse_i64};

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result, c_string};
use crate::command::limits::{MAX_REPLY_BYTES, REPLY_TOO_LARGE};
use crate::command::streams::claims::{Claimable, claimable, parse_min_idle};
use crate::command::streams::groups::{is_poll_due, mark_seen};
use crate::command::streams::{
    encoded_reply, entries_in, ids, operand_words, params, reply_entries, reply_entry, reply_id_and_fields, stream_of,
    update_stream, written_if,
};
use crate::command::table::{Command, CommandFlags, CommandGroup as Family};

const BLOCKS: CommandFlags =
    CommandFlags::BLOCKING.with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC).with(CommandFlags::STREAMS);
const CONSUMES: CommandFlags = BLOCKS.with(CommandFlags::WRITE);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "xread [COUNT count] [BLOCK milliseconds] STREAMS key ... id ...",
        -4,
        BLOCKS.with(CommandFlags::READONLY),
        (plan_read, finish_read),
    )
    .key_flags(&["RO access"])
    .docs(Family::Stream, "5.0.0", "Returns stream entries after an ID, optionally blocking until there are some."),
    Command::new(
        "xreadgroup GROUP (group consumer) [COUNT count] [BLOCK milliseconds] [CLAIM min-idle-time] [NOACK] \
         STREAMS key ... id ...",
        -7,
        CONSUMES,
        (plan_read_group, finish_read_group),
    )
    .key_flags(&["RO access"])
    .docs(Family::Stream, "5.0.0", "Returns new or pending stream entries for a consumer in a group."),
];

/// The options of XREAD and XREADGROUP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ReadOptions<'a> {
    count: usize,
    group: Option<(&'a [u8], &'a [u8])>,
    no_ack: bool,
    /// The argument of CLAIM.
    min_idle: Option<&'a [u8]>,
    /// Argument indexes of the keys. The same number of IDs follows.
    keys: Range<usize>,
}

impl<'a> ReadOptions<'a> {
    fn parse(args: Args<'a>, is_group: bool) -> Result<ReadOptions<'a>> {
        let mut options = ReadOptions { count: usize::MAX, ..ReadOptions::default() };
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
                    return Err(xreadgroup_only_error("GROUP"));
                }
                options.group = Some((args.get(index + 1), args.get(index + 2)));
                index += 2;
            } else if left > 0 && is_word(option, "CLAIM") {
                if !is_group {
                    return Err(xreadgroup_only_error("CLAIM"));
                }
                index += 1;
                parse_min_idle(args.get(index))?;
                options.min_idle = Some(args.get(index));
            } else if is_word(option, "NOACK") {
                if !is_group {
                    return Err(xreadgroup_only_error("NOACK"));
                }
                options.no_ack = true;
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

fn xreadgroup_only_error(option: &str) -> CommandError {
    CommandError::line(format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."))
}

/// Parses the milliseconds of BLOCK; 0 means forever.
pub(in crate::command) fn parse_timeout(argument: &[u8]) -> Result<u64> {
    let milliseconds =
        parse_i64(argument).ok_or(CommandError::text("ERR timeout is not an integer or out of range"))?;
    u64::try_from(milliseconds).map_err(|_| CommandError::text("ERR timeout is negative"))
}

/// Packs the operand for the stream at argument `key`: the key, its ID, the group, the consumer and the time of any CLAIM.
fn operand(args: Args<'_>, options: &ReadOptions<'_>, key: usize) -> Vec<u8> {
    let ((group, consumer), mut operand) = (options.group.unwrap_or_default(), Vec::new());
    let id = args.get(key + options.keys.len());
    [args.get(key), id, group, consumer]
        .into_iter()
        .chain(options.min_idle)
        .for_each(|word| put_item(&mut operand, word));
    operand
}

/// A flag in the third number of an operation.
const NO_ACK: i64 = 1;

fn numbers(protocol: u8, options: &ReadOptions<'_>) -> [i64; 3] {
    [i64::from(protocol), i64::try_from(options.count).unwrap_or(i64::MAX), if options.no_ack { NO_ACK } else { 0 }]
}

/// Plans the read `examine` on each stream.
fn plan_each(planning: &mut PlanContext<'_>, args: Args<'_>, options: &ReadOptions<'_>, examine: Examine) {
    *planning.batch.phase_state() = PhaseState::default();
    for key in options.keys.clone() {
        let operand = planning.batch.store(&operand(args, options, key));
        // The read function checks the type itself, so that the first stream's error is reported, whichever error it
        // is.
        let params = Params { kind: None, ..params(numbers(planning.session.protocol, options), operand) };
        planning.push_op(args, key, Action::Examine(examine, params));
    }
}

fn plan_read(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_each(planning, args, &ReadOptions::parse(args, false)?, read);
    Ok(())
}

/// Answers the entries after an ID or, if there are none, the ID from which to continue.
fn read(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    // The arena has the entries of the command's earlier streams.
    if arena.len() > MAX_REPLY_BYTES {
        return REPLY_TOO_LARGE.to_answer(arena);
    }
    let words = operand_words(inputs);
    let id = words.get(1).copied().unwrap_or_default();
    let found = || -> Result<(StreamId, Cow<'_, [u8]>)> {
        let stream = typed_stream(current, inputs)?;
        let from = match id {
            b"$" => stream.last(),
            b"+" => return Ok((stream.last(), stream.range(StreamId::ALL, 1, true)?)),
            b">" => {
                return Err(CommandError::text(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
                ));
            }
            id => ids::parse_exact(id)?,
        };
        Ok((from, stream.after(from, inputs.numbers[1] as usize)?))
    };
    match found() {
        Ok((from, entries)) if entries.is_empty() => {
            let start = arena.len();
            put_item(arena, &ids::to_text(from));
            Answer::list_from(start, arena)
        }
        Ok((_, entries)) => encoded_reply(inputs, arena, |reply| {
            reply_name(reply, &words);
            reply_entries(reply, &entries)
        }),
        Err(error) => error.to_answer(arena),
    }
}

/// Opens the stream, or fails with WRONGTYPE for a value of another type.
fn typed_stream<'a>(current: Option<Current<'a>>, inputs: &Inputs<'a>) -> Result<StreamView<'a>> {
    match current {
        Some(current) if current.kind != ValueKind::Stream => Err(CommandError::WRONG_TYPE),
        current => Ok(stream_of(current, inputs)?),
    }
}

/// Starts the reply for one stream with its key.
fn reply_name(reply: &mut Reply<'_>, words: &[&[u8]]) {
    if reply.protocol() == Protocol::Resp2 {
        reply.array(2);
    }
    reply.bulk(words.first().copied().unwrap_or_default());
}

/// Combines the encoded replies of `operations`: the first error, or all streams with entries, or null if there are
/// none.
fn reply_streams(finishing: &mut FinishContext<'_>, operations: Range<usize>) -> FinishResult {
    let answers: Vec<Answer> = operations.map(|index| finishing.answer(index)).collect();
    for answer in &answers {
        if let Answer::Error(error) = answer {
            return finishing.fail_with_answer(*error);
        }
    }
    let encoded = answers.iter().filter_map(|answer| match answer {
        Answer::Bytes(span) if span.len > 0 => Some(finishing.batch.bytes(*span)),
        _ => None,
    });
    let encoded: Vec<&[u8]> = encoded.collect();
    if encoded.is_empty() {
        finishing.reply.null_array();
    } else {
        match finishing.reply.protocol() {
            Protocol::Resp2 => finishing.reply.array(encoded.len()),
            Protocol::Resp3 => finishing.reply.map(encoded.len()),
        }
        encoded.iter().for_each(|encoded| finishing.reply.raw(encoded));
    }
    FinishResult::Done
}

fn finish_read(finishing: &mut FinishContext<'_>) -> FinishResult {
    let count = finishing.end - finishing.first;
    let mut from = Vec::new();
    for index in 0..count {
        if let Answer::List(span) = finishing.answer(index) {
            from.extend_from_slice(finishing.batch.bytes(span));
        }
    }
    finishing.batch.phase_state().bytes = from;
    reply_streams(finishing, 0..count)
}

/// Plans a check of every stream first, so that none delivers entries if another one has no such group.
fn plan_read_group(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let options = ReadOptions::parse(args, true)?;
    if options.min_idle.is_some() && planning.services.admin.protocol_level() < ProtocolLevel::IDLE_TIMES {
        let line = "ERR CLAIM needs protocol level 4; finish the upgrade of all nodes first";
        return Err(CommandError::new(ErrorKind::Limit, line));
    }
    plan_each(planning, args, &options, check_group);
    Ok(())
}

/// Checks the group and the ID. Answers an error, or empty bytes on success.
fn check_group(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    encoded_reply(inputs, arena, |_| {
        let words = operand_words(inputs);
        let [key, id, name, ..] = words[..] else { return Ok(()) };
        if typed_stream(current, inputs)?.group(name)?.is_none() {
            return Err(no_group(key, name, " in XREADGROUP with GROUP option"));
        }
        match id {
            b">" => Ok(()),
            b"$" => Err(CommandError::text(
                "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
                 specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
            )),
            id => ids::parse_exact(id).map(|_| ()),
        }
    })
}

/// The error for a missing key or group.
pub(super) fn no_group(key: &[u8], name: &[u8], after: &str) -> CommandError {
    let parts =
        [b"NOGROUP No such key '", c_string(key), b"' or consumer group '", c_string(name), b"'", after.as_bytes()];
    CommandError::built(ErrorKind::NoGroup, parts.concat())
}

fn finish_read_group(finishing: &mut FinishContext<'_>) -> FinishResult {
    // The arguments were already parsed during planning, so this cannot fail.
    let Ok(options) = ReadOptions::parse(finishing.args, true) else { return FinishResult::Done };
    let count = options.keys.len();
    if finishing.phase > 0 {
        return reply_streams(finishing, count..2 * count);
    }
    let is_refused = |index| matches!(finishing.answer(index), Answer::Error(_));
    if (0..count).any(is_refused) {
        return reply_streams(finishing, 0..count);
    }
    let (args, database) = (finishing.args, finishing.session.database);
    for key in options.keys.clone() {
        let operand = finishing.batch.store(&operand(args, &options, key));
        let params = params(numbers(finishing.session.protocol, &options), operand);
        finishing.batch.push(database, Operand::Input(args.span(key)), Action::Change(read_group, params));
    }
    FinishResult::More
}

/// Delivers the group's new entries to a consumer, or redelivers the consumer's pending entries.
fn read_group(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let mut wakes = Wakes::Nobody;
    let effect = update_stream((current, inputs), draft, |reply, stream, changes| {
        if reply.buffered_bytes() > MAX_REPLY_BYTES {
            return Err(REPLY_TOO_LARGE);
        }
        let words = operand_words(inputs);
        let [_, id, name, consumer, ref min_idle @ ..] = words[..] else { return Ok(Effect::Keep) };
        let [_, count, flags] = inputs.numbers;
        let Some(group) = stream.group(name)? else { return Ok(Effect::Keep) };
        let (now_ms, tag) = (inputs.now_ms, NameTag::new(consumer));
        if ids::asks_for_new_entries(id) {
            let min_idle_ms = min_idle.first().map(|word| parse_min_idle(word)).transpose()?;
            let claimed =
                min_idle_ms.map(|ms| claimable(stream, group.tag(), ms, count as usize, now_ms)).transpose()?;
            let claimed_count = claimed.as_ref().map_or(0, |claimed| claimed.rows.len());
            let found = stream.after(group.last, count as usize - claimed_count)?;
            if found.is_empty() && claimed_count == 0 {
                let is_due = is_poll_due(stream, group.tag(), consumer, now_ms)?;
                if is_due {
                    mark_seen(stream, changes, group.tag(), consumer, inputs)?;
                }
                return Ok(written_if(is_due));
            }
            let ids: Vec<StreamId> = entries_in(&found)?.iter().map(|entry| entry.id).collect();
            // The next consumer takes the entries that remain. It also has to learn when the stream expires.
            if ids.last() != Some(&stream.last()) || current.is_some_and(|current| current.expiry.is_some()) {
                wakes = Wakes::Group(group.tag());
            }
            for old in claimed.iter().flat_map(|claimed| &claimed.rows) {
                // One that is also new, because the group's last ID was moved back, is recorded as new.
                if flags & NO_ACK != 0 || ids.binary_search(&old.id).is_err() {
                    let deliveries = old.deliveries.saturating_add(1);
                    let new = PendingRow { consumer: tag, delivered_ms: now_ms, deliveries, ..*old };
                    changes.set_pending(Some(old), Some(&new));
                }
            }
            deliver((stream, changes), (&group, (flags & NO_ACK == 0).then_some(tag)), &ids, now_ms)?;
            stream.touch_consumer((group.tag(), consumer), now_ms, changes)?;
            reply_name(reply, &words);
            match claimed {
                Some(claimed) => reply_with_claims(reply, &claimed, &found, now_ms)?,
                None => reply_entries(reply, &found)?,
            }
        } else {
            reply_name(reply, &words);
            let asked = (PendingOwner::Consumer(group.tag(), tag), ids::parse_exact(id)?, count as usize);
            redeliver(reply, (stream, changes), asked, now_ms)?;
            mark_seen(stream, changes, group.tag(), consumer, inputs)?;
        }
        Ok(Effect::Write)
    });
    draft.wakes = wakes;
    effect
}

/// Replies with the claimed entries and then the `new` ones, each with its idle time and its earlier deliveries.
fn reply_with_claims(reply: &mut Reply<'_>, claimed: &Claimable, new: &[u8], now_ms: u64) -> Result<()> {
    let entries = [entries_in(&claimed.entries)?, entries_in(new)?].concat();
    reply.array(entries.len());
    for (index, entry) in entries.iter().enumerate() {
        let old = claimed.rows.get(index);
        reply.array(4);
        reply_id_and_fields(reply, entry);
        reply.integer(old.map_or(0, |old| now_ms.saturating_sub(old.delivered_ms) as i64));
        reply.integer(old.map_or(0, |old| old.deliveries as i64));
    }
    Ok(())
}

/// Advances a group to the last of `ids`, and records them as pending for `consumer`, which is `None` with NOACK.
fn deliver(
    (stream, changes): (&StreamView<'_>, &mut StreamChanges),
    (before, consumer): (&GroupRow, Option<NameTag>),
    ids: &[StreamId],
    now_ms: u64,
) -> Result<()> {
    let group = before.tag();
    changes.set_group(Some(before), &stream.advanced(before, ids)?);
    let Some(consumer) = consumer else { return Ok(()) };
    // Some are already pending if the group's last ID was moved back.
    let known = stream.pending_by_ids(group, ids)?;
    for id in ids.iter().copied() {
        changes.set_pending(
            known.get(&id),
            Some(&PendingRow { group, consumer, id, delivered_ms: now_ms, deliveries: 1 }),
        );
    }
    Ok(())
}

/// Replies with a consumer's pending entries after an ID. A deleted entry has no fields.
fn redeliver(
    reply: &mut Reply<'_>,
    (stream, changes): (&StreamView<'_>, &mut StreamChanges),
    (holder, from, count): (PendingOwner, StreamId, usize),
    now_ms: u64,
) -> Result<()> {
    let positions = from.next().map(|next| stream.pending_ranks(holder, (next, StreamId::MAX))).transpose()?;
    let mut pending = stream.pending(holder, &positions.unwrap_or_default(), count.min(stream.max_read_count()))?;
    let (found, sought) = stream.find_limited(&pending.iter().map(|pending| pending.id).collect::<Vec<_>>())?;
    pending.truncate(sought);
    let index = EntryIndex::new(&found)?;
    reply.array(pending.len());
    for pending in &pending {
        if let Some(entry) = index.find(pending.id) {
            reply_entry(reply, entry);
            let deliveries = pending.deliveries.saturating_add(1);
            changes.set_pending(Some(pending), Some(&PendingRow { delivered_ms: now_ms, deliveries, ..*pending }));
        } else {
            reply.array(2);
            ids::reply(reply, pending.id);
            reply.null_array();
        }
    }
    Ok(())
}
