//! XINFO: describes a stream, its groups and their consumers.
//!
//! Redis also reports the size of its radix tree. Here those figures are derived by assuming nodes of 100 entries.
//!
//! Source: Redis 7.0.15 `t_stream.c` (`xinfoCommand`).

use annulus_base::types::Args;
use annulus_kv::replica::{Action, Answer, Current, Examine, Inputs};
use annulus_model::collection::stream::{
    GroupRow, PendingOwner, StreamId, StreamTotals, StreamTrim, StreamView, entries,
};
use annulus_resp::Reply;

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::streams::groups::no_such_group;
use crate::command::streams::{
    encoded_reply, finish, ids, operand_words, params_from, reply_entries, reply_entry, stream_of,
};
use crate::command::table::{Command, CommandFlags, CommandGroup as Family, FinishFn, KeyRange, PlanFn};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("xinfo", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(Family::Stream, "5.0.0", "Inspects streams and consumer groups.")
        .subcommands(XINFO)];

static XINFO: &[Command] = &[
    info_subcommand("stream key [FULL [COUNT count]]", -3, plan_stream, "Returns information about a stream."),
    info_subcommand("groups key", 3, plan_groups, "Lists the groups of a stream."),
    info_subcommand("consumers key group", 4, plan_consumers, "Lists the consumers of a group."),
    Command::new("help", 2, CommandFlags::LOADING.with(CommandFlags::STALE), (plan_nothing, finish_help as FinishFn))
        .docs(Family::Stream, "5.0.0", "Lists the subcommands."),
];

const fn info_subcommand(usage: &'static str, arity: i16, plan: PlanFn, summary: &'static str) -> Command {
    Command::new(usage, arity, CommandFlags::READONLY, (plan, finish as FinishFn))
        .keys(KeyRange { first: 2, last: 2, step: 1 })
        .docs(Family::Stream, "5.0.0", summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "XINFO", XINFO)
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>, examine: Examine) -> Result<()> {
    let params = params_from(planning, args, 2);
    planning.push_op(args, 2, Action::Examine(examine, params));
    Ok(())
}

fn plan_stream(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, stream_info)
}

fn plan_groups(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, groups_info)
}

fn plan_consumers(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, consumers_info)
}

/// Opens the stream, or fails if the key does not exist.
fn existing<'a>(current: Option<Current<'a>>, inputs: &Inputs<'a>) -> Result<StreamView<'a>> {
    if current.is_none() { Err(CommandError::text("ERR no such key")) } else { Ok(stream_of(current, inputs)?) }
}

fn number_field(reply: &mut Reply<'_>, name: &str, number: u64) {
    reply.bulk(name.as_bytes());
    reply.integer(number as i64);
}

fn optional_field(reply: &mut Reply<'_>, name: &str, number: Option<u64>) {
    reply.bulk(name.as_bytes());
    match number {
        Some(number) => reply.integer(number as i64),
        None => reply.null(),
    }
}

fn id_field(reply: &mut Reply<'_>, name: &str, id: StreamId) {
    reply.bulk(name.as_bytes());
    ids::reply(reply, id);
}

/// The number of entries that FULL shows if COUNT is not given.
const DEFAULT_FULL_COUNT: usize = 10;

/// Parses how many entries FULL shows. Returns `None` for the summary form.
fn parse_full_count(words: &[&[u8]]) -> Result<Option<usize>> {
    match words {
        [_] => Ok(None),
        [_, full] if is_word(full, "FULL") => Ok(Some(DEFAULT_FULL_COUNT)),
        [_, full, count, number] if is_word(full, "FULL") && is_word(count, "COUNT") => {
            let count = integer(number)?;
            Ok(Some(if count == 0 { usize::MAX } else { usize::try_from(count).unwrap_or(DEFAULT_FULL_COUNT) }))
        }
        _ => {
            Err(CommandError::text("ERR unknown subcommand or wrong number of arguments for 'STREAM'. Try XINFO HELP."))
        }
    }
}

fn stream_info(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    encoded_reply(inputs, arena, |reply| {
        let stream = existing(current, inputs)?;
        let (groups, totals) = (stream.groups()?, stream.totals()?);
        let full_count = parse_full_count(&operand_words(inputs))?;
        reply.map(if full_count.is_some() { 9 } else { 10 });
        let nodes = totals.count.div_ceil(StreamTrim::NODE_ENTRIES) as u64;
        number_field(reply, "length", totals.count as u64);
        number_field(reply, "radix-tree-keys", nodes);
        number_field(reply, "radix-tree-nodes", nodes + 1);
        id_field(reply, "last-generated-id", totals.last);
        id_field(reply, "max-deleted-entry-id", totals.max_deleted);
        number_field(reply, "entries-added", totals.added);
        id_field(reply, "recorded-first-entry-id", totals.first);
        let Some(count) = full_count else {
            number_field(reply, "groups", groups.len() as u64);
            for (name, reverse) in [("first-entry", false), ("last-entry", true)] {
                reply.bulk(name.as_bytes());
                match entries(&stream.range(StreamId::ALL, 1, reverse)?).next().transpose()? {
                    Some(entry) => reply_entry(reply, &entry),
                    None => reply.null(),
                }
            }
            return Ok(());
        };
        reply.bulk(b"entries");
        reply_entries(reply, &stream.range(StreamId::ALL, count, false)?)?;
        reply.bulk(b"groups");
        reply.array(groups.len());
        groups.iter().try_for_each(|group| reply_full_group(reply, group, (&stream, &totals), count))
    })
}

/// Writes a group for XINFO STREAM FULL.
fn reply_full_group(
    reply: &mut Reply<'_>,
    group: &GroupRow,
    (stream, totals): (&StreamView<'_>, &StreamTotals),
    count: usize,
) -> Result<()> {
    let holder = PendingOwner::Group(group.tag());
    let positions = stream.pending_ranks(holder, StreamId::ALL)?;
    let pending = stream.pending(holder, &positions, count)?;
    let (names, consumers) = (stream.consumer_names(&pending)?, stream.consumers(group.tag())?);
    reply.map(7);
    reply.bulk(b"name");
    reply.bulk(&group.name);
    id_field(reply, "last-delivered-id", group.last);
    optional_field(reply, "entries-read", group.read);
    optional_field(reply, "lag", group.lag(totals));
    number_field(reply, "pel-count", positions.len() as u64);
    reply.bulk(b"pending");
    reply.array(pending.len());
    for pending in pending {
        reply.array(4);
        ids::reply(reply, pending.id);
        reply.bulk(names.get(&pending.consumer).map_or(&[], Vec::as_slice));
        reply.integer(pending.delivered_ms as i64);
        reply.integer(pending.deliveries as i64);
    }
    reply.bulk(b"consumers");
    reply.array(consumers.len());
    for (consumer, positions) in consumers {
        reply.map(5);
        reply.bulk(b"name");
        reply.bulk(&consumer.name);
        number_field(reply, "seen-time", consumer.times.seen_ms);
        reply.bulk(b"active-time");
        reply.integer(consumer.times.active_ms.map_or(-1, |ms| ms as i64));
        number_field(reply, "pel-count", positions.len() as u64);
        reply.bulk(b"pending");
        let own = stream.pending(PendingOwner::Consumer(consumer.group, consumer.tag()), &positions, count)?;
        reply.array(own.len());
        for pending in own {
            reply.array(3);
            ids::reply(reply, pending.id);
            reply.integer(pending.delivered_ms as i64);
            reply.integer(pending.deliveries as i64);
        }
    }
    Ok(())
}

fn groups_info(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    encoded_reply(inputs, arena, |reply| {
        let stream = existing(current, inputs)?;
        let (groups, totals) = (stream.groups()?, stream.totals()?);
        reply.array(groups.len());
        for group in &groups {
            reply.map(6);
            reply.bulk(b"name");
            reply.bulk(&group.name);
            number_field(reply, "consumers", stream.consumer_count(group.tag())? as u64);
            number_field(
                reply,
                "pending",
                stream.pending_ranks(PendingOwner::Group(group.tag()), StreamId::ALL)?.len() as u64,
            );
            id_field(reply, "last-delivered-id", group.last);
            optional_field(reply, "entries-read", group.read);
            optional_field(reply, "lag", group.lag(&totals));
        }
        Ok(())
    })
}

fn consumers_info(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    encoded_reply(inputs, arena, |reply| {
        let (stream, words) = (existing(current, inputs)?, operand_words(inputs));
        let [key, name, ..] = words[..] else { return Ok(()) };
        let consumers = stream.consumers(stream.group(name)?.ok_or_else(|| no_such_group(key, name))?.tag())?;
        reply.array(consumers.len());
        for (consumer, positions) in consumers {
            reply.map(4);
            reply.bulk(b"name");
            reply.bulk(&consumer.name);
            number_field(reply, "pending", positions.len() as u64);
            number_field(reply, "idle", inputs.now_ms.saturating_sub(consumer.times.seen_ms));
            reply.bulk(b"inactive");
            reply.integer(consumer.times.active_ms.map_or(-1, |ms| inputs.now_ms.saturating_sub(ms) as i64));
        }
        Ok(())
    })
}
