//! Groups of consumers: XGROUP, XACK, XPENDING.
//!
//! Source: Redis 7.0.15 `t_stream.c`; in what order arguments, key and group are looked at.

use std::collections::BTreeMap;

use crate::collection::stream::{Changes, GroupRow, Holder, Id, PendingRow, Tag, View};
use crate::command::arguments::{integer, is_word};
use crate::command::context::{Finishing, Next, Planning, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result, c_string};
use crate::command::help::reply_help;
use crate::command::streams::read::no_group;
use crate::command::streams::{
    GROW, WRITE, change, changed, examine, finish, ids, ids_in, params_from, stream_of, told, words, words_of,
    written_if,
};
use crate::command::table::{Command, Finish, Flags, Group as Family, Keys, Plan};
use crate::replica::{Action, Answer, Current, Draft, Effect, Inputs};
use crate::resp::Reply;
use crate::types::Args;

/// The family's part of the table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("xgroup", -2, Flags::NONE, (plan_nothing, finish_ok))
        .docs(Family::Stream, "5.0.0", "Makes and changes groups of consumers.")
        .subcommands(XGROUP),
    Command::new("xack key group id ...", -4, WRITE.with(Flags::FAST), (plan_acknowledge, finish))
        .keys(Keys::ONE)
        .uses(&["RW update"])
        .docs(Family::Stream, "5.0.0", "Acknowledges entries that consumers of a group were given."),
    Command::new(
        "xpending key group [[IDLE min-idle-time] start end count [consumer]]",
        -3,
        Flags::READONLY,
        (plan_pending, finish),
    )
    .keys(Keys::ONE)
    .docs(Family::Stream, "5.0.0", "Tells what consumers of a group were given and have not acknowledged."),
];

static XGROUP: &[Command] = &[
    of_group("create key group (id | $) [MKSTREAM] [ENTRIESREAD entries-read]", -5, GROW, "Makes a group."),
    of_group("setid key group (id | $) [ENTRIESREAD entries-read]", -5, WRITE, "Sets how far a group has come."),
    of_group("destroy key group", 4, WRITE, "Deletes a group."),
    of_group("createconsumer key group consumer", 5, GROW, "Makes a consumer of a group."),
    of_group("delconsumer key group consumer", 5, WRITE, "Deletes a consumer with all that it has not acknowledged."),
    Command::new("help", 2, Flags::LOADING.with(Flags::STALE), (plan_nothing, finish_help as Finish)).docs(
        Family::Stream,
        "5.0.0",
        "Lists the subcommands.",
    ),
];

const fn of_group(usage: &'static str, arity: i16, flags: Flags, summary: &'static str) -> Command {
    Command::new(usage, arity, flags, (plan_group as Plan, finish as Finish))
        .keys(Keys { first: 2, last: 2, step: 1 })
        .uses(&["RW update"])
        .docs(Family::Stream, "5.0.0", summary)
}

fn finish_help(finishing: &mut Finishing<'_>) -> Next {
    reply_help(finishing, "XGROUP", XGROUP)
}

/// What stands behind the id of XGROUP CREATE and SETID.
fn options(words: &[&[u8]]) -> Result<(bool, Option<u64>)> {
    let word = |index: usize| words.get(index).copied().unwrap_or_default();
    let (subcommand, mut makes, mut read) = (word(0), false, None);
    let (is_create, is_set) = (is_word(subcommand, "CREATE"), is_word(subcommand, "SETID"));
    let mut index = 4;
    while (is_create || is_set) && index < words.len() {
        if is_create && is_word(word(index), "MKSTREAM") {
            makes = true;
        } else if is_word(word(index), "ENTRIESREAD") && index + 1 < words.len() {
            index += 1;
            let number = integer(word(index))?;
            if number < -1 {
                return Err(CommandError::text("ERR value for ENTRIESREAD must be positive or -1"));
            }
            read = u64::try_from(number).ok();
        } else {
            let wrong = "ERR unknown subcommand or wrong number of arguments for '";
            return Err(CommandError::quoting(wrong, subcommand, "'. Try XGROUP HELP."));
        }
        index += 1;
    }
    Ok((makes, read))
}

fn plan_group(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    options(&words(args))?;
    let params = params_from(planning, args, 1);
    planning.on(args, 2, Action::Change(change_groups, params));
    Ok(())
}

fn change_groups(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    changed((current, inputs), draft, |reply, stream, changes| {
        let words = words_of(inputs);
        let (makes, read) = options(&words)?;
        let word = |index: usize| words.get(index).copied().unwrap_or_default();
        let (subcommand, key, name) = (word(0), word(1), word(2));
        if current.is_none() && !makes {
            return Err(CommandError::text(
                "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option \
                 to create an empty stream automatically.",
            ));
        }
        let group = stream.group(name)?;
        let set = || -> Result<GroupRow> {
            let last = match word(3) {
                b"$" => stream.last(),
                id if is_word(subcommand, "SETID") => ids::or_extreme(id)?,
                id => ids::strict(id)?,
            };
            Ok(GroupRow { name: name.to_vec(), last, read })
        };
        if is_word(subcommand, "CREATE") {
            changes.group(None, &set()?);
            if group.is_some() {
                return Err(CommandError::text("BUSYGROUP Consumer Group name already exists"));
            }
            reply.ok();
            return Ok(Effect::Write);
        }
        if is_word(subcommand, "DESTROY") {
            reply.integer(i64::from(group.is_some()));
            changes.destroyed = group.as_ref().map(GroupRow::tag);
            return Ok(written_if(group.is_some()));
        }
        let group = group.ok_or_else(|| no_such_group(key, name))?;
        if is_word(subcommand, "SETID") {
            changes.group(Some(&group), &set()?);
            reply.ok();
            Ok(Effect::Write)
        } else if is_word(subcommand, "CREATECONSUMER") {
            let is_new = stream.consumer(group.tag(), word(3))?.is_none();
            stream.see((group.tag(), word(3)), inputs.now_ms, changes)?;
            reply.integer(i64::from(is_new));
            Ok(written_if(is_new))
        } else {
            delete_consumer(reply, (stream, changes), (group.tag(), word(3)))
        }
    })
}

/// Takes a consumer away, and replies with how many entries it had pending.
fn delete_consumer(
    reply: &mut Reply<'_>,
    (stream, changes): (&View<'_>, &mut Changes),
    (group, name): (Tag, &[u8]),
) -> Result<Effect> {
    let (consumer, holder) = (stream.consumer(group, name)?, Holder::Consumer(group, Tag::of(name)));
    let pending = stream.pending(holder, &stream.places(holder, Id::ALL)?, usize::MAX)?;
    pending.iter().for_each(|pending| changes.pending(Some(pending), None));
    changes.consumer(consumer.as_ref(), None);
    reply.integer(pending.len() as i64);
    Ok(written_if(consumer.is_some()))
}

/// The error of a command on a group that a stream does not have.
pub(super) fn no_such_group(key: &[u8], name: &[u8]) -> CommandError {
    let parts = [b"NOGROUP No such consumer group '", c_string(name), b"' for key name '", c_string(key), b"'"];
    CommandError(parts.concat().into())
}

fn plan_acknowledge(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    change(planning, args, acknowledge)
}

fn acknowledge(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    changed((current, inputs), draft, |reply, stream, changes| {
        let words = words_of(inputs);
        let [_, name, ref ids @ ..] = words[..] else { return Ok(Effect::Keep) };
        let mut gone = BTreeMap::new();
        if let Some(group) = stream.group(name)? {
            gone = stream.pending_of(group.tag(), &ids_in(ids)?)?;
        }
        gone.values().for_each(|pending| changes.pending(Some(pending), None));
        reply.integer(gone.len() as i64);
        Ok(written_if(!gone.is_empty()))
    })
}

/// What XPENDING shows one by one.
struct Shown<'a> {
    idle_ms: i64,
    range: (Id, Id),
    count: usize,
    consumer: Option<&'a [u8]>,
}

/// `None`: a summary.
fn shown<'a>(words: &[&'a [u8]]) -> Result<Option<Shown<'a>>> {
    let word = |index: usize| words.get(index).copied().unwrap_or_default();
    if words.len() == 2 {
        return Ok(None);
    }
    if !(5..=8).contains(&words.len()) {
        return Err(CommandError::SYNTAX);
    }
    let (mut first, mut idle_ms) = (2, 0);
    if is_word(word(2), "IDLE") {
        idle_ms = integer(word(3))?;
        if words.len() < 7 {
            return Err(CommandError::SYNTAX);
        }
        first = 4;
    }
    let count = usize::try_from(integer(word(first + 2))?).unwrap_or(0);
    let range = ids::range(word(first), word(first + 1))?;
    Ok(Some(Shown { idle_ms, range, count, consumer: words.get(first + 3).copied() }))
}

fn plan_pending(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    shown(&words(args))?;
    examine(planning, args, pending)
}

fn pending(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    told(inputs, arena, |reply| {
        let (words, stream) = (words_of(inputs), stream_of(current, inputs)?);
        let [key, name, ..] = words[..] else { return Ok(()) };
        let group = stream.group(name)?.ok_or_else(|| no_group(key, name, ""))?.tag();
        let Some(Shown { idle_ms, range, count, consumer }) = shown(&words)? else {
            return summarize(reply, &stream, group);
        };
        let holder = consumer.map_or(Holder::Group(group), |name| Holder::Consumer(group, Tag::of(name)));
        let idle = |pending: &PendingRow| inputs.now_ms.saturating_sub(pending.delivered_ms) as i64;
        let (mut pages, mut found) = (stream.pages((holder, stream.places(holder, range)?), count), Vec::new());
        while found.len() < count
            && let Some(page) = pages.next().transpose()?
        {
            let idle = page.into_iter().filter(|pending| idle_ms == 0 || idle(pending) >= idle_ms);
            found.extend(idle.take(count - found.len()));
        }
        let names = stream.names(&found)?;
        reply.array(found.len());
        for pending in &found {
            reply.array(4);
            ids::reply(reply, pending.id);
            reply.bulk(names.get(&pending.consumer).map_or(&[], Vec::as_slice));
            reply.integer(idle(pending));
            reply.integer(pending.deliveries as i64);
        }
        Ok(())
    })
}

fn summarize(reply: &mut Reply<'_>, stream: &View<'_>, group: Tag) -> Result<()> {
    let holder = Holder::Group(group);
    let places = stream.places(holder, Id::ALL)?;
    reply.array(4);
    reply.integer(places.len() as i64);
    if places.is_empty() {
        reply.null();
        reply.null();
        reply.null_array();
        return Ok(());
    }
    for start in [places.start, places.end - 1] {
        stream.pending(holder, &(start..places.end), 1)?.iter().for_each(|pending| ids::reply(reply, pending.id));
    }
    let mut consumers = stream.consumers(group)?;
    consumers.retain(|(_, places)| !places.is_empty());
    reply.array(consumers.len());
    for (consumer, places) in consumers {
        reply.array(2);
        reply.bulk(&consumer.name);
        reply.bulk_integer(places.len() as i64);
    }
    Ok(())
}
