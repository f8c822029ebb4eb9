//! Consumer group commands: XGROUP, XACK, XPENDING.
//!
//! Source: Redis 7.0.15 `t_stream.c`, for the order in which arguments, key and group are checked.

use std::collections::BTreeMap;

use annulus_base::types::Args;
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Wakes};
use annulus_kv::wire::ErrorKind;
use annulus_model::collection::Unreadable;
use annulus_model::collection::stream::{
    ConsumerRow, ConsumerTimes, GroupRow, NameTag, PendingOwner, PendingRow, StreamChanges, StreamId, StreamView,
};
use annulus_resp::Reply;

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result, c_string};
use crate::command::help::reply_help;
use crate::command::streams::read::no_group;
use crate::command::streams::{
    GROW, WRITE, arg_words, encoded_reply, finish, ids, operand_words, params_from, parse_ids, plan_read_op,
    plan_update, stream_of, update_stream, written_if,
};
use crate::command::table::{Command, CommandFlags, CommandGroup as Family, FinishFn, KeyRange, PlanFn};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("xgroup", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(Family::Stream, "5.0.0", "Manages consumer groups.")
        .subcommands(XGROUP),
    Command::new("xack key group id ...", -4, WRITE.with(CommandFlags::FAST), (plan_acknowledge, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW update"])
        .docs(Family::Stream, "5.0.0", "Acknowledges entries delivered to a consumer group."),
    Command::new(
        "xpending key group [[IDLE min-idle-time] start end count [consumer]]",
        -3,
        CommandFlags::READONLY,
        (plan_pending, finish),
    )
    .keys(KeyRange::ONE)
    .docs(Family::Stream, "5.0.0", "Returns the pending entries of a consumer group."),
];

static XGROUP: &[Command] = &[
    group_subcommand(
        "create key group (id | $) [MKSTREAM] [ENTRIESREAD entries-read]",
        -5,
        GROW,
        "Creates a consumer group.",
    ),
    group_subcommand(
        "setid key group (id | $) [ENTRIESREAD entries-read]",
        -5,
        WRITE,
        "Sets the last delivered ID of a consumer group.",
    ),
    group_subcommand("destroy key group", 4, WRITE, "Deletes a consumer group."),
    group_subcommand("createconsumer key group consumer", 5, GROW, "Creates a consumer in a group."),
    group_subcommand("delconsumer key group consumer", 5, WRITE, "Deletes a consumer and its pending entries."),
    Command::new("help", 2, CommandFlags::LOADING.with(CommandFlags::STALE), (plan_nothing, finish_help as FinishFn))
        .docs(Family::Stream, "5.0.0", "Lists the subcommands."),
];

const fn group_subcommand(usage: &'static str, arity: i16, flags: CommandFlags, summary: &'static str) -> Command {
    Command::new(usage, arity, flags, (plan_group as PlanFn, finish as FinishFn))
        .keys(KeyRange { first: 2, last: 2, step: 1 })
        .key_flags(&["RW update"])
        .docs(Family::Stream, "5.0.0", summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "XGROUP", XGROUP)
}

/// Parses MKSTREAM and ENTRIESREAD, which follow the ID of XGROUP CREATE and SETID.
fn parse_group_options(words: &[&[u8]]) -> Result<(bool, Option<u64>)> {
    let word = |index: usize| words.get(index).copied().unwrap_or_default();
    let (subcommand, mut creates_stream, mut read) = (word(0), false, None);
    let (is_create, is_set) = (is_word(subcommand, "CREATE"), is_word(subcommand, "SETID"));
    let mut index = 4;
    while (is_create || is_set) && index < words.len() {
        if is_create && is_word(word(index), "MKSTREAM") {
            creates_stream = true;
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
    Ok((creates_stream, read))
}

fn plan_group(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    parse_group_options(&arg_words(args))?;
    let params = params_from(planning, args, 1);
    planning.push_op(args, 2, Action::Change(update_groups, params));
    Ok(())
}

/// Recording each poll would make it a durable write, so a consumer's idle time can be too long by this much.
const POLL_RESOLUTION_MS: u64 = 5000;

/// Whether a poll that finds nothing should be recorded with [`mark_seen`].
pub(super) fn is_poll_due(
    stream: &StreamView<'_>,
    group: NameTag,
    name: &[u8],
    now_ms: u64,
) -> std::result::Result<bool, Unreadable> {
    let consumer = stream.consumer(group, name)?;
    Ok(consumer.is_none_or(|consumer| now_ms.abs_diff(consumer.times.seen_ms) >= POLL_RESOLUTION_MS))
}

/// Records a request that gave a consumer no new entries, creating the consumer if necessary. Returns whether it is new.
pub(super) fn mark_seen(
    stream: &StreamView<'_>,
    changes: &mut StreamChanges,
    group: NameTag,
    name: &[u8],
    inputs: &Inputs<'_>,
) -> Result<bool> {
    let old = stream.consumer(group, name)?;
    let times = ConsumerTimes { seen_ms: inputs.now_ms, active_ms: old.as_ref().and_then(|old| old.times.active_ms) };
    changes.set_consumer(old.as_ref(), Some(&ConsumerRow { group, name: name.to_vec(), times }));
    Ok(old.is_none())
}

fn update_groups(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let effect = update_stream((current, inputs), draft, |reply, stream, changes| {
        let words = operand_words(inputs);
        let (creates_stream, read) = parse_group_options(&words)?;
        let word = |index: usize| words.get(index).copied().unwrap_or_default();
        let (subcommand, key, name) = (word(0), word(1), word(2));
        if current.is_none() && !creates_stream {
            return Err(CommandError::text(
                "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option \
                 to create an empty stream automatically.",
            ));
        }
        let group = stream.group(name)?;
        let set = || -> Result<GroupRow> {
            let last = match word(3) {
                b"$" => stream.last(),
                id if is_word(subcommand, "SETID") => ids::parse_or_extreme(id)?,
                id => ids::parse_exact(id)?,
            };
            Ok(GroupRow { name: name.to_vec(), last, read })
        };
        if is_word(subcommand, "CREATE") {
            changes.set_group(None, &set()?);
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
            changes.set_group(Some(&group), &set()?);
            reply.ok();
            Ok(Effect::Write)
        } else if is_word(subcommand, "CREATECONSUMER") {
            let is_new = mark_seen(stream, changes, group.tag(), word(3), inputs)?;
            reply.integer(i64::from(is_new));
            Ok(written_if(is_new))
        } else {
            delete_consumer(reply, (stream, changes), (group.tag(), word(3)))
        }
    });
    // A group may be gone, or have older entries to deliver.
    draft.wakes = Wakes::All;
    effect
}

/// Deletes a consumer, and replies with the number of entries that it had pending.
fn delete_consumer(
    reply: &mut Reply<'_>,
    (stream, changes): (&StreamView<'_>, &mut StreamChanges),
    (group, name): (NameTag, &[u8]),
) -> Result<Effect> {
    let (consumer, holder) = (stream.consumer(group, name)?, PendingOwner::Consumer(group, NameTag::new(name)));
    let pending = stream.pending(holder, &stream.pending_ranks(holder, StreamId::ALL)?, usize::MAX)?;
    pending.iter().for_each(|pending| changes.set_pending(Some(pending), None));
    changes.set_consumer(consumer.as_ref(), None);
    reply.integer(pending.len() as i64);
    Ok(written_if(consumer.is_some()))
}

/// The error for a group that the stream does not have.
pub(super) fn no_such_group(key: &[u8], name: &[u8]) -> CommandError {
    let parts = [b"NOGROUP No such consumer group '", c_string(name), b"' for key name '", c_string(key), b"'"];
    CommandError::built(ErrorKind::NoGroup, parts.concat())
}

fn plan_acknowledge(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_update(planning, args, acknowledge)
}

fn acknowledge(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    update_stream((current, inputs), draft, |reply, stream, changes| {
        let words = operand_words(inputs);
        let [_, name, ref ids @ ..] = words[..] else { return Ok(Effect::Keep) };
        let mut acknowledged = BTreeMap::new();
        if let Some(group) = stream.group(name)? {
            acknowledged = stream.pending_by_ids(group.tag(), &parse_ids(ids)?)?;
        }
        acknowledged.values().for_each(|pending| changes.set_pending(Some(pending), None));
        reply.integer(acknowledged.len() as i64);
        Ok(written_if(!acknowledged.is_empty()))
    })
}

/// The arguments of the extended form of XPENDING.
struct PendingQuery<'a> {
    idle_ms: i64,
    range: (StreamId, StreamId),
    count: usize,
    consumer: Option<&'a [u8]>,
}

/// Parses the arguments of XPENDING. Returns `None` for the summary form.
fn parse_pending_query<'a>(words: &[&'a [u8]]) -> Result<Option<PendingQuery<'a>>> {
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
    let range = ids::parse_range(word(first), word(first + 1))?;
    Ok(Some(PendingQuery { idle_ms, range, count, consumer: words.get(first + 3).copied() }))
}

fn plan_pending(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    parse_pending_query(&arg_words(args))?;
    plan_read_op(planning, args, pending)
}

fn pending(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    encoded_reply(inputs, arena, |reply| {
        let (words, stream) = (operand_words(inputs), stream_of(current, inputs)?);
        let [key, name, ..] = words[..] else { return Ok(()) };
        let group = stream.group(name)?.ok_or_else(|| no_group(key, name, ""))?.tag();
        let Some(PendingQuery { idle_ms, range, count, consumer }) = parse_pending_query(&words)? else {
            return summarize(reply, &stream, group);
        };
        let holder =
            consumer.map_or(PendingOwner::Group(group), |name| PendingOwner::Consumer(group, NameTag::new(name)));
        let idle = |pending: &PendingRow| inputs.now_ms.saturating_sub(pending.delivered_ms) as i64;
        let (mut pages, mut found) =
            (stream.pending_pages((holder, stream.pending_ranks(holder, range)?), count), Vec::new());
        while found.len() < count
            && let Some(page) = pages.next().transpose()?
        {
            let idle = page.into_iter().filter(|pending| idle_ms == 0 || idle(pending) >= idle_ms);
            found.extend(idle.take(count - found.len()));
        }
        let names = stream.consumer_names(&found)?;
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

fn summarize(reply: &mut Reply<'_>, stream: &StreamView<'_>, group: NameTag) -> Result<()> {
    let holder = PendingOwner::Group(group);
    let positions = stream.pending_ranks(holder, StreamId::ALL)?;
    reply.array(4);
    reply.integer(positions.len() as i64);
    if positions.is_empty() {
        reply.null();
        reply.null();
        reply.null_array();
        return Ok(());
    }
    for start in [positions.start, positions.end - 1] {
        stream.pending(holder, &(start..positions.end), 1)?.iter().for_each(|pending| ids::reply(reply, pending.id));
    }
    let mut consumers = stream.consumers(group)?;
    consumers.retain(|(_, positions)| !positions.is_empty());
    reply.array(consumers.len());
    for (consumer, positions) in consumers {
        reply.array(2);
        reply.bulk(&consumer.name);
        reply.bulk_integer(positions.len() as i64);
    }
    Ok(())
}
