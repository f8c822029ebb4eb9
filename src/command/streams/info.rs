//! XINFO: what a stream, its groups and their consumers are like.
//!
//! Redis tells of the tree that it keeps entries in too; here nodes of a hundred entries stand for that.
//!
//! Source: Redis 7.0.15 `t_stream.c` (`xinfoCommand`).

use crate::collection::stream::{GroupRow, Holder, Id, Totals, Trim, View, entries};
use crate::command::arguments::{integer, is_word};
use crate::command::context::{Finishing, Next, Planning, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::streams::groups::no_such_group;
use crate::command::streams::{finish, ids, params_from, reply_entries, reply_entry, stream_of, told, words_of};
use crate::command::table::{Command, Finish, Flags, Group as Family, Keys, Plan};
use crate::replica::{Action, Answer, Current, Examine, Inputs};
use crate::resp::Reply;
use crate::types::Args;

/// The family's part of the table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("xinfo", -2, Flags::NONE, (plan_nothing, finish_ok))
        .docs(Family::Stream, "5.0.0", "Tells about streams.")
        .subcommands(XINFO)];

static XINFO: &[Command] = &[
    about("stream key [FULL [COUNT count]]", -3, plan_stream, "Tells about a stream."),
    about("groups key", 3, plan_groups, "Lists the groups of a stream."),
    about("consumers key group", 4, plan_consumers, "Lists the consumers of a group."),
    Command::new("help", 2, Flags::LOADING.with(Flags::STALE), (plan_nothing, finish_help as Finish)).docs(
        Family::Stream,
        "5.0.0",
        "Lists the subcommands.",
    ),
];

const fn about(usage: &'static str, arity: i16, plan: Plan, summary: &'static str) -> Command {
    Command::new(usage, arity, Flags::READONLY, (plan, finish as Finish))
        .keys(Keys { first: 2, last: 2, step: 1 })
        .docs(Family::Stream, "5.0.0", summary)
}

fn finish_help(finishing: &mut Finishing<'_>) -> Next {
    reply_help(finishing, "XINFO", XINFO)
}

fn plan(planning: &mut Planning<'_>, args: Args<'_>, examine: Examine) -> Result<()> {
    let params = params_from(planning, args, 2);
    planning.on(args, 2, Action::Examine(examine, params));
    Ok(())
}

fn plan_stream(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, tell_stream)
}

fn plan_groups(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, tell_groups)
}

fn plan_consumers(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    plan(planning, args, tell_consumers)
}

/// The stream, which has to be there.
fn existing<'a>(current: Option<Current<'a>>, inputs: &Inputs<'a>) -> Result<View<'a>> {
    if current.is_none() { Err(CommandError::text("ERR no such key")) } else { Ok(stream_of(current, inputs)?) }
}

fn number(reply: &mut Reply<'_>, name: &str, number: u64) {
    reply.bulk(name.as_bytes());
    reply.integer(number as i64);
}

fn maybe(reply: &mut Reply<'_>, name: &str, number: Option<u64>) {
    reply.bulk(name.as_bytes());
    match number {
        Some(number) => reply.integer(number as i64),
        None => reply.null(),
    }
}

fn id(reply: &mut Reply<'_>, name: &str, id: Id) {
    reply.bulk(name.as_bytes());
    ids::reply(reply, id);
}

/// Entries that FULL shows if COUNT does not say.
const SHOWN: usize = 10;

/// How many entries FULL shows; `None`: a summary.
fn shown(words: &[&[u8]]) -> Result<Option<usize>> {
    match words {
        [_] => Ok(None),
        [_, full] if is_word(full, "FULL") => Ok(Some(SHOWN)),
        [_, full, count, number] if is_word(full, "FULL") && is_word(count, "COUNT") => {
            let count = integer(number)?;
            Ok(Some(if count == 0 { usize::MAX } else { usize::try_from(count).unwrap_or(SHOWN) }))
        }
        _ => {
            Err(CommandError::text("ERR unknown subcommand or wrong number of arguments for 'STREAM'. Try XINFO HELP."))
        }
    }
}

fn tell_stream(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    told(inputs, arena, |reply| {
        let stream = existing(current, inputs)?;
        let (groups, totals) = (stream.groups()?, stream.totals()?);
        let shown = shown(&words_of(inputs))?;
        reply.map(if shown.is_some() { 9 } else { 10 });
        let nodes = totals.count.div_ceil(Trim::NODE_ENTRIES) as u64;
        number(reply, "length", totals.count as u64);
        number(reply, "radix-tree-keys", nodes);
        number(reply, "radix-tree-nodes", nodes + 1);
        id(reply, "last-generated-id", totals.last);
        id(reply, "max-deleted-entry-id", totals.deleted);
        number(reply, "entries-added", totals.added);
        id(reply, "recorded-first-entry-id", totals.first);
        let Some(count) = shown else {
            number(reply, "groups", groups.len() as u64);
            for (name, from_behind) in [("first-entry", false), ("last-entry", true)] {
                reply.bulk(name.as_bytes());
                match entries(&stream.range(Id::ALL, 1, from_behind)?).next().transpose()? {
                    Some(entry) => reply_entry(reply, &entry),
                    None => reply.null(),
                }
            }
            return Ok(());
        };
        reply.bulk(b"entries");
        reply_entries(reply, &stream.range(Id::ALL, count, false)?)?;
        reply.bulk(b"groups");
        reply.array(groups.len());
        groups.iter().try_for_each(|group| tell_whole(reply, group, (&stream, &totals), count))
    })
}

/// Everything about a group.
fn tell_whole(
    reply: &mut Reply<'_>,
    group: &GroupRow,
    (stream, totals): (&View<'_>, &Totals),
    count: usize,
) -> Result<()> {
    let holder = Holder::Group(group.tag());
    let places = stream.places(holder, Id::ALL)?;
    let pending = stream.pending(holder, &places, count)?;
    let (names, consumers) = (stream.names(&pending)?, stream.consumers(group.tag())?);
    reply.map(7);
    reply.bulk(b"name");
    reply.bulk(&group.name);
    id(reply, "last-delivered-id", group.last);
    maybe(reply, "entries-read", group.read);
    maybe(reply, "lag", group.lag(totals));
    number(reply, "pel-count", places.len() as u64);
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
    for (consumer, places) in consumers {
        reply.map(4);
        reply.bulk(b"name");
        reply.bulk(&consumer.name);
        number(reply, "seen-time", consumer.seen_ms);
        number(reply, "pel-count", places.len() as u64);
        reply.bulk(b"pending");
        let own = stream.pending(Holder::Consumer(consumer.group, consumer.tag()), &places, count)?;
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

fn tell_groups(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    told(inputs, arena, |reply| {
        let stream = existing(current, inputs)?;
        let (groups, totals) = (stream.groups()?, stream.totals()?);
        reply.array(groups.len());
        for group in &groups {
            reply.map(6);
            reply.bulk(b"name");
            reply.bulk(&group.name);
            number(reply, "consumers", stream.consumer_count(group.tag())? as u64);
            number(reply, "pending", stream.places(Holder::Group(group.tag()), Id::ALL)?.len() as u64);
            id(reply, "last-delivered-id", group.last);
            maybe(reply, "entries-read", group.read);
            maybe(reply, "lag", group.lag(&totals));
        }
        Ok(())
    })
}

fn tell_consumers(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    told(inputs, arena, |reply| {
        let (stream, words) = (existing(current, inputs)?, words_of(inputs));
        let [key, name, ..] = words[..] else { return Ok(()) };
        let consumers = stream.consumers(stream.group(name)?.ok_or_else(|| no_such_group(key, name))?.tag())?;
        reply.array(consumers.len());
        for (consumer, places) in consumers {
            reply.map(3);
            reply.bulk(b"name");
            reply.bulk(&consumer.name);
            number(reply, "pending", places.len() as u64);
            number(reply, "idle", inputs.now_ms.saturating_sub(consumer.seen_ms));
        }
        Ok(())
    })
}
