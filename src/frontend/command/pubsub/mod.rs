//! Pub/sub commands: SUBSCRIBE and its variants, PUBLISH and PUBSUB, plus MONITOR.
//!
//! In a cluster a message reaches the subscribers on all members, and PUBSUB reports on all of them unless
//! `cluster-mode` is `sharded`. A subscriber gets one confirmation per name, which in RESP3 is a push message.
//!
//! Source: Redis 7.0.15 `pubsub.c`.

mod cluster;
mod deferred;

pub(crate) use cluster::{answer_pubsub_query, fetch_subscribers};
pub use deferred::PendingMessages;
pub(crate) use deferred::{publish_deferred, take_messages};

use annulus_base::codec::{Items, put_item};
use annulus_base::types::Args;
use annulus_kv::coordinator::{BroadcastKind, GlobalRequest};
use annulus_kv::replica::{Answer, FeedTopics};
use annulus_resp::Reply;

use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::limits::{MAX_REPLY_BYTES, MESSAGES_TOO_LARGE};
use crate::command::pubsub::cluster::{merge_names, sum_counts};
use crate::command::role::CommandRole;
use crate::command::sentinel::is_sentinel_channel;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn, KeyRange};
use crate::session::{Session, SubscriptionKind, subscription_bytes};

const SUBSCRIBES: CommandFlags = CommandFlags::PUBSUB
    .with(CommandFlags::ALLOW_SUBSCRIBED)
    .with(CommandFlags::NOSCRIPT)
    .with(CommandFlags::LOADING)
    .with(CommandFlags::STALE)
    .with(CommandFlags::UNBATCHED);
const PUBLISHES: CommandFlags = BROADCASTS.with(CommandFlags::FAST).with(CommandFlags::REPLICATES);
const MONITORS: CommandFlags = CommandFlags::ADMIN
    .with(CommandFlags::NOSCRIPT)
    .with(CommandFlags::LOADING)
    .with(CommandFlags::STALE)
    .with(CommandFlags::UNBATCHED);
const BROADCASTS: CommandFlags =
    CommandFlags::BROADCAST.with(CommandFlags::PUBSUB).with(CommandFlags::LOADING).with(CommandFlags::STALE);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    subscription_command("subscribe channel ...", -2, finish_subscribe, "2.0.0", "Subscribes to channels.")
        .role(CommandRole::Subscribe),
    subscription_command("unsubscribe [channel ...]", -1, finish_unsubscribe, "2.0.0", "Unsubscribes from channels.")
        .role(CommandRole::Unsubscribe),
    subscription_command(
        "psubscribe pattern ...",
        -2,
        finish_subscribe,
        "2.0.0",
        "Subscribes to channels that match patterns.",
    )
    .role(CommandRole::Subscribe),
    subscription_command("punsubscribe [pattern ...]", -1, finish_unsubscribe, "2.0.0", "Unsubscribes from patterns.")
        .role(CommandRole::Unsubscribe),
    subscription_command("ssubscribe shardchannel ...", -2, finish_subscribe, "7.0.0", "Subscribes to shard channels.")
        .role(CommandRole::Subscribe)
        .keys(KeyRange::ALL)
        .key_flags(NO_KEY),
    subscription_command(
        "sunsubscribe [shardchannel ...]",
        -1,
        finish_unsubscribe,
        "7.0.0",
        "Unsubscribes from shard channels.",
    )
    .role(CommandRole::Unsubscribe)
    .keys(KeyRange::ALL)
    .key_flags(NO_KEY),
    Command::new("publish channel message", 3, PUBLISHES, (plan_publish, finish_publish))
        .role(CommandRole::Publish)
        .docs(CommandGroup::PubSub, "2.0.0", "Publishes a message to a channel and returns the number of receivers."),
    Command::new("spublish shardchannel message", 3, PUBLISHES, (plan_nothing, finish_publish))
        .role(CommandRole::Publish)
        .keys(KeyRange::ONE)
        .key_flags(NO_KEY)
        .docs(CommandGroup::PubSub, "7.0.0", "Publishes a message to a shard channel."),
    Command::new("monitor", 1, MONITORS, (plan_nothing, finish_monitor)).docs(
        CommandGroup::Server,
        "1.0.0",
        "Streams every command that clients send to this node.",
    ),
    Command::new("pubsub", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::PubSub, "2.8.0", "Inspects the pub/sub state.")
        .subcommands(SUBCOMMANDS),
];

const NO_KEY: &[&str] = &["not_key"];

static SUBCOMMANDS: &[Command] = &[
    query_command(
        "channels [pattern]",
        -2,
        (plan_pattern, finish_channels),
        "2.8.0",
        "Lists the channels that have subscribers.",
    ),
    query_command(
        "numsub [channel ...]",
        -2,
        (plan_nothing, finish_counts),
        "2.8.0",
        "Returns the number of subscribers of channels.",
    ),
    query_command("numpat", 2, (plan_nothing, finish_patterns), "2.8.0", "Returns the number of subscribed patterns."),
    query_command(
        "shardchannels [pattern]",
        -2,
        (plan_pattern, finish_channels),
        "7.0.0",
        "Lists the shard channels that have subscribers.",
    ),
    query_command(
        "shardnumsub [shardchannel ...]",
        -2,
        (plan_nothing, finish_counts),
        "7.0.0",
        "Returns the number of subscribers of shard channels.",
    ),
    Command::new("help", 2, CommandFlags::LOADING.with(CommandFlags::STALE), (plan_nothing, finish_help)).docs(
        CommandGroup::PubSub,
        "6.2.0",
        "Lists the subcommands.",
    ),
];

const fn subscription_command(
    usage: &'static str,
    arity: i16,
    finish: FinishFn,
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::new(usage, arity, SUBSCRIBES, (plan_subscription, finish)).docs(CommandGroup::PubSub, since, summary)
}

const fn query_command(
    usage: &'static str,
    arity: i16,
    run: (crate::command::PlanFn, FinishFn),
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::new(usage, arity, BROADCASTS, run).docs(CommandGroup::PubSub, since, summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "PUBSUB", SUBCOMMANDS)
}

/// Derives the subscription kind from the first letters of a command name.
pub(crate) fn subscription_kind(name: &[u8]) -> SubscriptionKind {
    let is = |prefix: &str| name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()));
    if is("ps") || is("pun") {
        SubscriptionKind::Pattern
    } else if is("ss") || is("sun") || is("sp") || is("sh") {
        SubscriptionKind::Shard
    } else {
        SubscriptionKind::Channel
    }
}

/// Returns a connection's subscription count for this kind.
fn subscription_count(session: &Session, kind: SubscriptionKind) -> i64 {
    session.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.count(kind)) as i64
}

fn pack_items<'a>(words: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut packed = Vec::new();
    words.for_each(|word| put_item(&mut packed, word));
    packed
}

fn items(answers: &[u8]) -> Vec<&[u8]> {
    Items::new(answers).flatten().collect()
}

/// Returns the answers of all nodes to `query`, one item each, or `None` if the others still have to be queried.
fn query_all_nodes<'a>(finishing: &mut FinishContext<'_>, query: impl Iterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let services = finishing.services;
    if finishing.phase == 0 {
        let query = pack_items(query);
        let own = answer_pubsub_query(services, &query, finishing.batch.now_ms()).unwrap_or_default();
        let own = pack_items([own.as_slice()].into_iter());
        let is_query = finishing.args.get(0).eq_ignore_ascii_case(b"PUBSUB");
        let is_local = services.admin.tunables().is_sharded() && is_query;
        // Other nodes cannot be awaited while locks are held.
        if is_local || finishing.is_isolated || services.coordinator.is_standalone() {
            return Some(own);
        }
        finishing.batch.phase_state().bytes = own;
        let query = finishing.batch.store(&query);
        let kind = if is_query { BroadcastKind::Query } else { BroadcastKind::Message };
        finishing.batch.push_global(finishing.session.database, GlobalRequest::Broadcast(kind, query));
        return None;
    }
    let mut answers = std::mem::take(&mut finishing.batch.phase_state().bytes);
    if let Some(Answer::List(span)) = finishing.batch.outcome(finishing.end - 1).changed() {
        answers.extend_from_slice(finishing.batch.bytes(span));
    }
    Some(answers)
}

/// Confirms a subscribe or unsubscribe to the client.
fn confirm(finishing: &mut FinishContext<'_>, kind: SubscriptionKind, name: Option<&[u8]>) {
    let (mut message, protocol) = (Vec::new(), finishing.reply.protocol());
    let mut reply = Reply::new(&mut message, protocol);
    reply.push(3);
    reply.bulk(&finishing.args.get(0).to_ascii_lowercase());
    match name {
        Some(name) => reply.bulk(name),
        None => reply.null(),
    }
    reply.integer(subscription_count(finishing.session, kind));
    // A confirmation is not a reply, so it is sent even if replies are off.
    match finishing.session.replies.is_on() {
        true => finishing.reply.raw(&message),
        false => drop(finishing.session.client.push_message(&message)),
    }
}

/// A subscriber must get the events of all writes that follow its confirmation.
fn plan_subscription(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (is_subscribe, kind) = (args.get(0).len() <= "psubscribe".len(), subscription_kind(args.get(0)));
    if is_subscribe
        && !planning.session.client.is_on_sentinel_port()
        && args.iter().skip(1).any(|name| kind.may_get_keyspace_events(name))
    {
        planning.subscribe_to_feeds(FeedTopics::EVENTS);
    }
    Ok(())
}

fn plan_publish(_: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if is_sentinel_channel(args.get(1)) {
        return Err(CommandError::text("ERR this channel is reserved for Sentinel's announcements"));
    }
    Ok(())
}

fn finish_subscribe(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (args, kind) = (finishing.args, subscription_kind(finishing.args.get(0)));
    let memory = finishing.services.coordinator.client_memory();
    if let Err(error) = finishing.session.reserve_state(memory, subscription_bytes(args.iter().skip(1))) {
        return finishing.fail(&error.into());
    }
    for name in args.iter().skip(1) {
        if let Err(error) = finishing.services.channels.subscribe(finishing.session, kind, name) {
            return finishing.fail(&CommandError::line(format!("ERR {error}")));
        }
        confirm(finishing, kind, Some(name));
    }
    FinishResult::Done
}

fn finish_unsubscribe(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (args, kind) = (finishing.args, subscription_kind(finishing.args.get(0)));
    let all = match args.count() {
        1 => finishing.session.subscriptions.as_ref().map_or_else(Vec::new, |subscriptions| subscriptions.names(kind)),
        _ => args.iter().skip(1).map(Box::from).collect(),
    };
    for name in &all {
        finishing.services.channels.unsubscribe(finishing.session, kind, name);
        // Send earlier messages first; after the last confirmation they would be mistaken for replies.
        finishing.append_messages();
        confirm(finishing, kind, Some(name));
    }
    if all.is_empty() {
        confirm(finishing, kind, None);
    }
    FinishResult::Done
}

fn finish_publish(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (args, services) = (finishing.args, finishing.services);
    let (kind, name, payload) = (subscription_kind(args.get(0)), args.get(1), args.get(2));
    if finishing.is_isolated || finishing.session.in_exec {
        if finishing.is_isolated && finishing.batch.deferred_bytes() + name.len() + payload.len() > MAX_REPLY_BYTES {
            return finishing.fail(&MESSAGES_TOO_LARGE);
        }
        // Defer the message until the whole transaction has taken effect.
        finishing.batch.defer_message([args.get(0), name, payload]);
        // If the number is unknown, the transaction asks for it and runs again.
        let remote = finishing.session.remote_subscribers.as_ref().and_then(|remote| remote.receivers(kind, name));
        if remote.is_none() && !services.coordinator.is_standalone() {
            finishing.session.guessed_channels.insert((kind, name.to_vec()));
        }
        finishing.reply.integer((services.channels.receiver_count(kind, name) + remote.unwrap_or(0)) as i64);
        return FinishResult::Done;
    }
    let receivers = if finishing.phase == 0 && services.coordinator.is_standalone() {
        services.publish((kind, name), payload, finishing.batch.now_ms()) as i64
    } else {
        let Some(answers) = query_all_nodes(finishing, args.iter()) else { return FinishResult::More };
        sum_counts(&items(&answers), 1).first().copied().unwrap_or_default()
    };
    // A publisher that is also subscribed receives the message before the reply.
    finishing.append_messages();
    finishing.reply.integer(receivers);
    FinishResult::Done
}

fn finish_monitor(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.services.monitors.add(finishing.session) {
        finishing.services.coordinator.replica().waiting().set_monitoring(true);
    }
    finishing.ok()
}

fn plan_pattern(_: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if args.count() > 3 {
        let shown = String::from_utf8_lossy(args.get(1)).into_owned();
        let line = format!("ERR unknown subcommand or wrong number of arguments for '{shown}'. Try PUBSUB HELP.");
        return Err(CommandError::line(line));
    }
    Ok(())
}

fn finish_channels(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args;
    let pattern = if args.count() == 3 { args.get(2) } else { b"*" };
    let query = [args.get(0), args.get(1), pattern];
    let Some(answers) = query_all_nodes(finishing, query.into_iter()) else { return FinishResult::More };
    let answers = items(&answers);
    let names = merge_names(&answers);
    finishing.reply.array(names.len());
    names.iter().for_each(|name| finishing.reply.bulk(name));
    FinishResult::Done
}

fn finish_counts(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args;
    let Some(answers) = query_all_nodes(finishing, args.iter()) else { return FinishResult::More };
    let counts = sum_counts(&items(&answers), args.count() - 2);
    finishing.reply.array(counts.len() * 2);
    for (name, count) in args.iter().skip(2).zip(counts) {
        finishing.reply.bulk(name);
        finishing.reply.integer(count);
    }
    FinishResult::Done
}

fn finish_patterns(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args;
    let Some(answers) = query_all_nodes(finishing, args.iter()) else { return FinishResult::More };
    finishing.reply.integer(merge_names(&items(&answers)).len() as i64);
    FinishResult::Done
}
