//! Messages: who listens to what (SUBSCRIBE and its kin), what is said (PUBLISH), and who listens (PUBSUB).
//!
//! In a cluster a message goes to the clients of all members, and PUBSUB tells of all of them.
//! Whoever listens gets an answer for each name, as a message of its own in RESP3.
//!
//! Source: Redis 7.0.15 `pubsub.c`.

mod several;

pub(crate) use several::answer_everyone;

use crate::codec::{Items, put_item};
use crate::command::context::{Finishing, Next, Planning, Services, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::messages::several::{names, sums};
use crate::command::table::{Command, Finish, Flags, Group, Keys};
use crate::coordinator::Global;
use crate::replica::Answer;
use crate::resp::Reply;
use crate::session::{Session, Topic};
use crate::types::Args;

const SUBSCRIBES: Flags =
    Flags::PUBSUB.with(Flags::NOSCRIPT).with(Flags::LOADING).with(Flags::STALE).with(Flags::ALONE);
const SAYS: Flags = TELLS.with(Flags::FAST).with(Flags::REPLICATES);
const WATCHES: Flags = Flags::ADMIN.with(Flags::NOSCRIPT).with(Flags::LOADING).with(Flags::STALE).with(Flags::ALONE);
const TELLS: Flags = Flags::EVERYONE.with(Flags::PUBSUB).with(Flags::LOADING).with(Flags::STALE);

/// The family's part of the table.
pub(super) static COMMANDS: &[Command] = &[
    listens("subscribe channel ...", -2, finish_subscribe, "2.0.0", "Listens to channels."),
    listens("unsubscribe [channel ...]", -1, finish_unsubscribe, "2.0.0", "Listens to channels no more."),
    listens("psubscribe pattern ...", -2, finish_subscribe, "2.0.0", "Listens to all channels that match patterns."),
    listens("punsubscribe [pattern ...]", -1, finish_unsubscribe, "2.0.0", "Listens to patterns no more."),
    listens("ssubscribe shardchannel ...", -2, finish_subscribe, "7.0.0", "Listens to channels that belong to slots.")
        .keys(Keys::ALL)
        .uses(NO_KEY),
    listens("sunsubscribe [shardchannel ...]", -1, finish_unsubscribe, "7.0.0", "Listens to such channels no more.")
        .keys(Keys::ALL)
        .uses(NO_KEY),
    Command::new("publish channel message", 3, SAYS, (plan_nothing, finish_publish)).docs(
        Group::PubSub,
        "2.0.0",
        "Sends a message to all who listen to a channel, and answers how many that are.",
    ),
    Command::new("spublish shardchannel message", 3, SAYS, (plan_nothing, finish_publish))
        .keys(Keys::ONE)
        .uses(NO_KEY)
        .docs(Group::PubSub, "7.0.0", "Sends a message to all who listen to a channel that belongs to a slot."),
    Command::new("monitor", 1, WATCHES, (plan_nothing, finish_monitor)).docs(
        Group::Server,
        "1.0.0",
        "Shows every command that clients send to this node.",
    ),
    Command::new("pubsub", -2, Flags::NONE, (plan_nothing, finish_ok))
        .docs(Group::PubSub, "2.8.0", "Tells which channels are listened to.")
        .subcommands(SUBCOMMANDS),
];

const NO_KEY: &[&str] = &["not_key"];

static SUBCOMMANDS: &[Command] = &[
    tells("channels [pattern]", -2, (plan_pattern, finish_channels), "2.8.0", "Lists channels that are listened to."),
    tells(
        "numsub [channel ...]",
        -2,
        (plan_nothing, finish_counts),
        "2.8.0",
        "Counts who listens to channels by name.",
    ),
    tells("numpat", 2, (plan_nothing, finish_patterns), "2.8.0", "Counts the patterns that are listened to."),
    tells("shardchannels [pattern]", -2, (plan_pattern, finish_channels), "7.0.0", "As CHANNELS, of slots."),
    tells("shardnumsub [shardchannel ...]", -2, (plan_nothing, finish_counts), "7.0.0", "As NUMSUB, of slots."),
    Command::new("help", 2, Flags::LOADING.with(Flags::STALE), (plan_nothing, finish_help)).docs(
        Group::PubSub,
        "6.2.0",
        "Lists the subcommands.",
    ),
];

const fn listens(
    usage: &'static str,
    arity: i16,
    finish: Finish,
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::new(usage, arity, SUBSCRIBES, (plan_nothing, finish)).docs(Group::PubSub, since, summary)
}

const fn tells(
    usage: &'static str,
    arity: i16,
    run: (crate::command::Plan, Finish),
    since: &'static str,
    summary: &'static str,
) -> Command {
    Command::new(usage, arity, TELLS, run).docs(Group::PubSub, since, summary)
}

fn finish_help(finishing: &mut Finishing<'_>) -> Next {
    reply_help(finishing, "PUBSUB", SUBCOMMANDS)
}

/// What a command is about, by the first letter of its name.
fn topic_of(name: &[u8]) -> Topic {
    let is = |prefix: &str| name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()));
    if is("ps") || is("pun") {
        Topic::Pattern
    } else if is("ss") || is("sun") || is("sp") || is("sh") {
        Topic::Shard
    } else {
        Topic::Channel
    }
}

/// How many names of this kind a connection listens to.
fn count(session: &Session, topic: Topic) -> i64 {
    session.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.count(topic)) as i64
}

fn packed<'a>(words: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut packed = Vec::new();
    words.for_each(|word| put_item(&mut packed, word));
    packed
}

fn items(answers: &[u8]) -> Vec<&[u8]> {
    Items::new(answers).flatten().collect()
}

/// What all nodes answer to `question`, each answer an item; `None` until the others have.
fn ask<'a>(finishing: &mut Finishing<'_>, question: impl Iterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let services = finishing.services;
    if finishing.phase == 0 {
        let question = packed(question);
        let own = answer_everyone(services, &question, finishing.batch.now_ms()).unwrap_or_default();
        let own = packed([own.as_slice()].into_iter());
        // Under locks nobody else is waited for.
        if finishing.is_alone || !services.coordinator.has_others() {
            return Some(own);
        }
        finishing.batch.carried().bytes = own;
        let question = finishing.batch.store(&question);
        finishing.batch.push_global(finishing.session.database, Global::Everyone(question));
        return None;
    }
    let mut answers = std::mem::take(&mut finishing.batch.carried().bytes);
    if let Some(Answer::List(span)) = finishing.batch.outcome(finishing.end - 1).changed() {
        answers.extend_from_slice(finishing.batch.bytes(span));
    }
    Some(answers)
}

/// Sends the messages that a batch has kept back.
pub(crate) fn say_announced(services: &Services, announced: &[u8], now_ms: u64) {
    let mut items = Items::new(announced);
    while let Some(Some(command)) = items.next() {
        let (name, payload) = (items.next_bytes(), items.next_bytes());
        services.say((topic_of(command), name), payload, now_ms);
        if services.coordinator.has_others() {
            services.coordinator.tell_everyone(&packed([command, name, payload].into_iter()));
        }
    }
}

/// Tells a connection what it listens to from now on, or no more.
fn confirm(finishing: &mut Finishing<'_>, topic: Topic, name: Option<&[u8]>) {
    let (mut message, protocol) = (Vec::new(), finishing.reply.protocol());
    let mut reply = Reply::new(&mut message, protocol);
    reply.push(3);
    reply.bulk(&finishing.args.get(0).to_ascii_lowercase());
    match name {
        Some(name) => reply.bulk(name),
        None => reply.null(),
    }
    reply.integer(count(finishing.session, topic));
    // It is no reply for those who want none.
    match finishing.session.replies.are_wanted() {
        true => finishing.reply.raw(&message),
        false => drop(finishing.session.client.tell(&message)),
    }
}

fn finish_subscribe(finishing: &mut Finishing<'_>) -> Next {
    let (args, topic) = (finishing.args, topic_of(finishing.args.get(0)));
    for name in args.iter().skip(1) {
        if let Err(error) = finishing.services.channels.subscribe(finishing.session, topic, name) {
            return finishing.fail(&CommandError::line(format!("ERR {error}")));
        }
        confirm(finishing, topic, Some(name));
    }
    Next::Done
}

fn finish_unsubscribe(finishing: &mut Finishing<'_>) -> Next {
    let (args, topic) = (finishing.args, topic_of(finishing.args.get(0)));
    let all = match args.count() {
        1 => finishing.session.subscriptions.as_ref().map_or_else(Vec::new, |subscriptions| subscriptions.names(topic)),
        _ => args.iter().skip(1).map(Box::from).collect(),
    };
    for name in &all {
        finishing.services.channels.unsubscribe(finishing.session, topic, name);
        // What came before is told before: behind the last answer it would be taken for a reply.
        finishing.take_messages();
        confirm(finishing, topic, Some(name));
    }
    if all.is_empty() {
        confirm(finishing, topic, None);
    }
    Next::Done
}

fn finish_publish(finishing: &mut Finishing<'_>) -> Next {
    let (args, services) = (finishing.args, finishing.services);
    let (topic, name, payload) = (topic_of(args.get(0)), args.get(1), args.get(2));
    if finishing.is_alone || finishing.session.in_exec {
        // It goes out once all that is done together has taken effect.
        finishing.batch.announce([args.get(0), name, payload]);
        finishing.reply.integer(services.channels.listeners(topic, name) as i64);
        return Next::Done;
    }
    let heard = if finishing.phase == 0 && !services.coordinator.has_others() {
        services.say((topic, name), payload, finishing.batch.now_ms()) as i64
    } else {
        let Some(answers) = ask(finishing, args.iter()) else { return Next::More };
        sums(&items(&answers), 1).first().copied().unwrap_or_default()
    };
    // Who listens himself hears it before the answer.
    finishing.take_messages();
    finishing.reply.integer(heard);
    Next::Done
}

fn finish_monitor(finishing: &mut Finishing<'_>) -> Next {
    if finishing.services.monitors.join(finishing.session) {
        finishing.services.coordinator.replica().waiting().watch(true);
    }
    finishing.ok()
}

fn plan_pattern(_: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    if args.count() > 3 {
        let shown = String::from_utf8_lossy(args.get(1)).into_owned();
        let line = format!("ERR unknown subcommand or wrong number of arguments for '{shown}'. Try PUBSUB HELP.");
        return Err(CommandError::line(line));
    }
    Ok(())
}

fn finish_channels(finishing: &mut Finishing<'_>) -> Next {
    let args = finishing.args;
    let pattern = if args.count() == 3 { args.get(2) } else { b"*" };
    let question = [args.get(0), args.get(1), pattern];
    let Some(answers) = ask(finishing, question.into_iter()) else { return Next::More };
    let answers = items(&answers);
    let names = names(&answers);
    finishing.reply.array(names.len());
    names.iter().for_each(|name| finishing.reply.bulk(name));
    Next::Done
}

fn finish_counts(finishing: &mut Finishing<'_>) -> Next {
    let args = finishing.args;
    let Some(answers) = ask(finishing, args.iter()) else { return Next::More };
    let counts = sums(&items(&answers), args.count() - 2);
    finishing.reply.array(counts.len() * 2);
    for (name, count) in args.iter().skip(2).zip(counts) {
        finishing.reply.bulk(name);
        finishing.reply.integer(count);
    }
    Next::Done
}

fn finish_patterns(finishing: &mut Finishing<'_>) -> Next {
    let args = finishing.args;
    let Some(answers) = ask(finishing, args.iter()) else { return Next::More };
    finishing.reply.integer(names(&items(&answers)).len() as i64);
    Next::Done
}
