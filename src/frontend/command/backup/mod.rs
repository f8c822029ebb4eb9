//! BACKUP START, READ, RELEASE and END: the protocol with which `annulus backup` and `annulus export` read a consistent
//! snapshot of the whole cluster. Values are sent in Redis's RDB encoding.

mod edits;
mod steps;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use annulus_base::types::{Args, ClusterId, NodeNumber, SLOTS, Slot};
use annulus_kv::coordinator::{BackupStart, BackupToken};
use annulus_kv::replica::Failure;
use annulus_kv::services::{BackupItem, BackupPage, BackupReadOptions, BackupValue, Backups};
use annulus_model::causality::ClockSlew;
use annulus_model::ring::Member;
use annulus_resp::{Protocol, Reply};

use crate::command::arguments::{integer, is_word};
use crate::command::backup::steps::{plan_changes, plan_edits, plan_step, plan_value};
use crate::command::cluster::endpoint_for;
use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::functions::Libraries;
use crate::command::help::reply_help;
use crate::command::keys::dump::payload;
use crate::command::keys::dump::pieces::encode_piece;
use crate::command::table::{Command, CommandFlags, CommandGroup};
use crate::status::{record_backup, record_step};

const FLAGS: CommandFlags =
    CommandFlags::ADMIN.with(CommandFlags::UNBATCHED).with(CommandFlags::NOSCRIPT).with(CommandFlags::NO_MULTI);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[Command::new("backup", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
    .docs(CommandGroup::Server, "0.2.0", "Reads a consistent snapshot of the cluster, for `annulus backup`.")
    .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    Command::new("start", 2, FLAGS, (plan_start, finish_prepared)).docs(
        CommandGroup::Server,
        "0.2.0",
        "Takes a snapshot of all databases on all nodes, and returns its token.",
    ),
    Command::new(
        "read token first-slot last-slot cursor [SIBLINGS] [THROTTLE] [VERSIONS] [SINCE token]",
        -6,
        FLAGS,
        (plan_read, finish_prepared),
    )
    .docs(
        CommandGroup::Server,
        "0.2.0",
        "Returns the next cursor and a page of a snapshot's keys. The first and the final cursor are empty.",
    ),
    Command::new("step positions [READABLE]", -3, FLAGS, (plan_step, finish_prepared)).docs(
        CommandGroup::Server,
        "0.5.0",
        "Takes a snapshot, and returns how to read its difference from the step with these positions.",
    ),
    Command::new("changes token cursor [SIBLINGS] [VERSIONS]", -4, FLAGS, (plan_changes, finish_prepared)).docs(
        CommandGroup::Server,
        "0.5.0",
        "Returns the next cursor and a page of the keys that a step has written or deleted.",
    ),
    Command::new("edits token database key version", 6, FLAGS, (plan_edits, finish_prepared)).docs(
        CommandGroup::Server,
        "0.5.0",
        "Returns the commands that turn this version of a large value into that of a step, or nil.",
    ),
    Command::new("value token database key cursor [SIBLINGS] [VERSIONS]", -6, FLAGS, (plan_value, finish_prepared))
        .docs(CommandGroup::Server, "0.5.0", "Returns the next cursor and a page of one key's value in a step."),
    Command::new("release token first-slot last-slot", 5, FLAGS, (plan_release, finish_ok)).docs(
        CommandGroup::Server,
        "0.5.0",
        "Frees the disk space that a snapshot takes for these slots. They can no longer be read.",
    ),
    Command::new("users", 2, FLAGS, (plan_nothing, finish_users)).docs(
        CommandGroup::Server,
        "0.3.0",
        "Returns the rules of each stored user, with the hashes of its passwords.",
    ),
    Command::new("settings", 2, FLAGS, (plan_nothing, finish_settings)).docs(
        CommandGroup::Server,
        "0.3.0",
        "Returns the cluster-wide settings.",
    ),
    Command::new("end token", 3, FLAGS, (plan_end, finish_ok)).docs(
        CommandGroup::Server,
        "0.2.0",
        "Releases a snapshot.",
    ),
    Command::new("done time [STEP]", -3, FLAGS, (plan_done, finish_ok)).docs(
        CommandGroup::Server,
        "0.3.0",
        "Records, for monitoring, that the snapshot of this time is stored as a complete backup, or as a step.",
    ),
    Command::new("help", 2, CommandFlags::UNBATCHED, (plan_nothing, finish_help)).docs(
        CommandGroup::Server,
        "0.2.0",
        "Lists the subcommands.",
    ),
];

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "BACKUP", SUBCOMMANDS)
}

/// Sends the reply that the command's future has encoded.
fn finish_prepared(finishing: &mut FinishContext<'_>) -> FinishResult {
    let reply = std::mem::take(&mut finishing.batch.phase_state().bytes);
    finishing.reply.raw(&reply);
    FinishResult::Done
}

fn plan_start(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    let backups = Arc::clone(&planning.services.backups);
    let start_reply = StartReply::new(planning);
    planning.batch.wait_for_bytes(async move {
        let (start, mut out) = (backups.start().await?, Vec::new());
        start_reply.put(&start, 0, &mut Reply::new(&mut out, start_reply.protocol));
        Ok(out)
    });
    Ok(())
}

/// What the reply to the start of a snapshot needs from its connection and its node.
struct StartReply {
    protocol: Protocol,
    cluster: ClusterId,
    endpoints: BTreeMap<NodeNumber, SocketAddr>,
    libraries: Arc<Libraries>,
}

impl StartReply {
    fn new(planning: &PlanContext<'_>) -> StartReply {
        let topology = planning.services.topology.topology();
        let local = planning.session.client.local_address;
        let endpoint = |member: &Member| (member.number, endpoint_for(planning.services, local, member));
        StartReply {
            protocol: if planning.session.protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 },
            cluster: topology.cluster(),
            endpoints: topology.members().iter().map(endpoint).collect(),
            libraries: Arc::clone(&planning.services.libraries),
        }
    }

    /// Writes a map, to which the caller adds `further_entries`.
    fn put(&self, start: &BackupStart, further_entries: usize, reply: &mut Reply<'_>) {
        let libraries = &self.libraries.catalog().libraries;
        reply.map(6 + further_entries);
        reply.bulk(b"token");
        reply.bulk(start.token.to_string().as_bytes());
        reply.bulk(b"time");
        reply.integer(start.wall_ms as i64);
        reply.bulk(b"keys");
        reply.integer(start.keys as i64);
        reply.bulk(b"cluster");
        reply.bulk(self.cluster.to_string().as_bytes());
        reply.bulk(b"nodes");
        let addresses: Vec<_> = start.token.nodes.iter().filter_map(|node| self.endpoints.get(node)).collect();
        reply.array(addresses.len());
        addresses.iter().for_each(|address| reply.bulk(address.to_string().as_bytes()));
        reply.bulk(b"libraries");
        reply.array(libraries.len());
        libraries.values().for_each(|library| reply.bulk(library.source.text()));
    }
}

fn finish_users(finishing: &mut FinishContext<'_>) -> FinishResult {
    let users = finishing.services.users.descriptions();
    finishing.reply.map(users.len());
    for (name, rules) in &users {
        finishing.reply.bulk(name);
        finishing.reply.bulk(rules);
    }
    FinishResult::Done
}

fn finish_settings(finishing: &mut FinishContext<'_>) -> FinishResult {
    let settings = finishing.services.admin.cluster_settings();
    finishing.reply.map(settings.len());
    for (name, value) in &settings {
        finishing.reply.bulk(name.as_bytes());
        finishing.reply.bulk(value.as_bytes());
    }
    FinishResult::Done
}

fn parse_token(argument: &[u8]) -> Result<BackupToken> {
    BackupToken::parse(argument).ok_or(CommandError::text("ERR invalid backup token"))
}

fn parse_slots(first: &[u8], last: &[u8]) -> Result<RangeInclusive<Slot>> {
    let (first, last) = (integer(first)?, integer(last)?);
    if first < 0 || first > last || last >= i64::from(SLOTS) {
        return Err(CommandError::text("ERR invalid range of slots"));
    }
    Ok(Slot(first as u16)..=Slot(last as u16))
}

fn plan_release(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let token = parse_token(args.get(2))?;
    let slots = parse_slots(args.get(3), args.get(4))?;
    let backups = Arc::clone(&planning.services.backups);
    planning.batch.wait_for(Box::pin(async move { backups.release(&token, slots).await }));
    Ok(())
}

/// Parses the arguments from `first` on, which may be the `allowed` options.
fn parse_options(args: Args<'_>, first: usize, allowed: &[&'static str]) -> Result<BackupReadOptions> {
    let mut options = BackupReadOptions::default();
    let mut words = args.iter().skip(first);
    while let Some(word) = words.next() {
        match *allowed.iter().find(|option| is_word(word, option)).ok_or(CommandError::SYNTAX)? {
            "SIBLINGS" => options.with_siblings = true,
            "VERSIONS" => options.with_versions = true,
            "SINCE" => options.since = Some(parse_token(words.next().ok_or(CommandError::SYNTAX)?)?),
            // Tools send THROTTLE for older nodes. Here every read of the disk yields to clients.
            _ => {}
        }
    }
    Ok(options)
}

fn plan_read(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let token = parse_token(args.get(2))?;
    let slots = parse_slots(args.get(3), args.get(4))?;
    let cursor = args.get(5).to_vec();
    let options = parse_options(args, 6, &["SIBLINGS", "THROTTLE", "VERSIONS", "SINCE"])?;
    let format = PageFormat::new(planning, &options);
    let backups = Arc::clone(&planning.services.backups);
    planning.batch.wait_for_bytes(async move {
        let page = backups.read(&token, slots, &cursor, options, encode_piece).await?;
        format.encode(&backups, page).await
    });
    Ok(())
}

/// How a page is sent.
#[derive(Clone, Copy)]
struct PageFormat {
    has_since: bool,
    has_versions: bool,
    slew: ClockSlew,
}

impl PageFormat {
    fn new(planning: &PlanContext<'_>, options: &BackupReadOptions) -> PageFormat {
        let slew = planning.batch.now().slew;
        PageFormat { has_since: options.since.is_some(), has_versions: options.with_versions, slew }
    }

    async fn encode(self, backups: &Backups, page: BackupPage) -> std::result::Result<Vec<u8>, Failure> {
        let encode = move || {
            let mut out = Vec::with_capacity(page.bytes);
            // A page has only types that are the same in RESP3.
            put_page(&page, self, &mut Reply::new(&mut out, Protocol::Resp2))?;
            Ok(out)
        };
        backups.in_background(encode).await
    }
}

fn put_page(page: &BackupPage, format: PageFormat, reply: &mut Reply<'_>) -> std::result::Result<(), Failure> {
    let PageFormat { has_since, has_versions, slew } = format;
    reply.array(3 + usize::from(has_since));
    reply.bulk(page.next.as_deref().unwrap_or_default());
    reply.array(page.items.len());
    let mut encoded = Vec::new();
    for BackupItem { position, database, key, expiry, value, version } in &page.items {
        let (offset, is_last, bytes) = encode_value(value, slew, &mut encoded)?;
        reply.array(7 + usize::from(has_versions));
        reply.bulk(position);
        reply.integer(i64::from(database.0));
        reply.bulk(key);
        reply.integer(expiry.map_or(0, |expiry| i64::try_from(expiry).unwrap_or(i64::MAX)));
        reply.integer(offset as i64);
        reply.integer(i64::from(is_last));
        reply.bulk(bytes);
        match version {
            _ if !has_versions => {}
            Some(version) => reply.bulk(&version.to_bytes()),
            None => reply.bulk(b""),
        }
    }
    reply.integer(page.keys_with_siblings as i64);
    if has_since {
        reply.array(2 * page.unchanged.len());
        page.unchanged.iter().flat_map(|range| [&range.from, &range.to]).for_each(|position| reply.bulk(position));
    }
    Ok(())
}

/// Returns the offset of an item's bytes in the encoding of its value, whether they are the last, and the bytes.
pub(super) fn encode_value<'a>(
    value: &'a BackupValue,
    slew: ClockSlew,
    buffer: &'a mut Vec<u8>,
) -> std::result::Result<(u64, bool, &'a [u8]), Failure> {
    Ok(match value {
        BackupValue::Whole(kind, value) => {
            buffer.clear();
            payload::put_value(*kind, value, slew, buffer)?;
            (0, true, &buffer[..])
        }
        BackupValue::Siblings(bytes) => (0, true, &bytes[..]),
        BackupValue::Piece { offset, bytes, is_last } => (*offset, *is_last, &bytes[..]),
        BackupValue::Deleted => (0, true, &[]),
        BackupValue::Omitted => (0, false, &[]),
    })
}

fn plan_done(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let time_ms = u64::try_from(integer(args.get(2))?).map_err(|_| CommandError::text("ERR invalid backup time"))?;
    let record = match args.count() {
        3 => record_backup,
        4 if is_word(args.get(3), "STEP") => record_step,
        _ => return Err(CommandError::SYNTAX),
    };
    let now_ms = planning.batch.now_ms();
    planning.batch.wait_for(planning.services.admin.update_metadata(Box::new(move |metadata| {
        record(metadata, time_ms, now_ms);
        Ok(())
    })));
    Ok(())
}

fn plan_end(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (token, backups) = (parse_token(args.get(2))?, Arc::clone(&planning.services.backups));
    planning.batch.wait_for(Box::pin(async move {
        backups.end(&token).await;
        Ok(())
    }));
    Ok(())
}
