//! CLIENT and its subcommands, which name, list, pause, unblock and close connections.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_base::types::{Args, glob_match};
use annulus_resp::parse_i64;

use crate::command::acl::categories::ENTRIES;
use crate::command::arguments::integer;
use crate::command::cluster::diagnostics::{DiagnosticsRequest, ask_members, take_answers};
use crate::command::connection::pause::{plan_pause, plan_unpause};
use crate::command::connection::{parse_client_name, tracking};
use crate::command::context::{FinishContext, FinishResult, PlanContext, Services, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::help::reply_help;
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup};
use crate::session::{Client, ClientId, KillFilter, UnblockReason};

const COLD: CommandFlags =
    CommandFlags::UNBATCHED.with(CommandFlags::NOSCRIPT).with(CommandFlags::LOADING).with(CommandFlags::STALE);
const ADMIN: CommandFlags = COLD.with(CommandFlags::ADMIN);

/// The most that one member adds to another's `CLIENT LIST`.
const MAX_SHARED_BYTES: usize = 1 << 20;
/// Added to the IDs of other members' connections, so that `CLIENT KILL` with one closes no local connection.
const REMOTE_ID_OFFSET: u64 = 1_000_000_000_000_000;

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("client", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Connection, "2.4.0", "Manages client connections.")
        .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    sub("getname", 2, COLD, (plan_nothing, finish_getname), "Returns the name of the connection."),
    sub("setname connection-name", 3, COLD, (plan_setname, finish_ok), "Sets the name of the connection.")
        .also(CommandFlags::ALLOW_PAUSED),
    sub(
        "setinfo LIB-NAME libname | LIB-VER libver",
        4,
        COLD,
        (plan_setinfo, finish_ok),
        "Sets the client library's name or version.",
    )
    .also(CommandFlags::ALLOW_PAUSED),
    sub("id", 2, COLD, (plan_nothing, finish_id), "Returns the ID of the connection."),
    sub("info", 2, COLD, (plan_nothing, finish_info), "Describes this connection.").also(CommandFlags::ALLOW_BUSY),
    sub(
        "list [TYPE (NORMAL | MASTER | REPLICA | PUBSUB) | ID client-id ...]",
        -2,
        ADMIN,
        (plan_list, finish_list),
        "Describes all connections.",
    ),
    sub(
        "kill ip:port | ([ID client-id] [TYPE (NORMAL | MASTER | SLAVE | REPLICA | PUBSUB)] [USER username] \
         [ADDR ip:port] [LADDR ip:port] [SKIPME (YES | NO)] [MAXAGE seconds])",
        -3,
        ADMIN,
        (plan_nothing, finish_kill),
        "Closes connections.",
    ),
    sub("no-evict ON | OFF", 3, ADMIN, (plan_no_evict, finish_ok), "Sets the no-evict flag of the connection."),
    sub("no-touch ON | OFF", 3, COLD, (plan_no_touch, finish_ok), "Sets the no-touch flag of the connection."),
    sub(
        "pause timeout [WRITE | ALL]",
        -3,
        ADMIN,
        (plan_pause, finish_ok),
        "Suspends writes, or all commands, on all nodes for some milliseconds.",
    ),
    sub("unpause", 2, ADMIN, (plan_unpause, finish_ok), "Ends a pause on all nodes.").also(CommandFlags::ALLOW_PAUSED),
    sub("reply ON | OFF | SKIP", 3, COLD, (plan_nothing, finish_reply), "Turns replies to this connection off and on."),
    sub(
        "unblock client-id [TIMEOUT | ERROR]",
        -3,
        ADMIN,
        (plan_unblock, finish_unblock),
        "Unblocks a client that is waiting in a blocking command.",
    ),
    sub(
        "tracking (ON | OFF) [REDIRECT client-id] [PREFIX prefix ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
        -3,
        COLD,
        (tracking::plan_tracking, tracking::finish_tracking),
        "Turns invalidation messages for client-side caching on or off.",
    ),
    sub(
        "caching YES | NO",
        3,
        COLD,
        (tracking::plan_caching, finish_ok),
        "Sets whether the next command's keys are tracked.",
    )
    .role(CommandRole::ClientCaching),
    sub(
        "getredir",
        2,
        COLD,
        (plan_nothing, tracking::finish_getredir),
        "Returns the ID of the connection that gets the invalidations.",
    ),
    sub("trackinginfo", 2, COLD, (plan_nothing, tracking::finish_trackinginfo), "Describes the connection's tracking."),
    sub("help", 2, COLD, (plan_nothing, finish_help), "Lists the subcommands."),
];

const fn sub(
    usage: &'static str,
    arity: i16,
    flags: CommandFlags,
    run: (crate::command::PlanFn, crate::command::FinishFn),
    summary: &'static str,
) -> Command {
    Command::new(usage, arity, flags, run).docs(CommandGroup::Connection, "2.4.0", summary)
}

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "CLIENT", SUBCOMMANDS)
}

fn finish_getname(finishing: &mut FinishContext<'_>) -> FinishResult {
    let name = finishing.session.client.name();
    if name.is_empty() {
        finishing.reply.null();
    } else {
        finishing.reply.bulk(name.as_bytes());
    }
    FinishResult::Done
}

fn plan_setname(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.session.reserve_state(planning.services.coordinator.client_memory(), args.get(2).len())?;
    planning.session.client.set_name(parse_client_name(args.get(2))?);
    Ok(())
}

fn plan_setinfo(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.session.reserve_state(planning.services.coordinator.client_memory(), args.get(3).len())?;
    let client = &planning.session.client;
    let (option, value) = (args.get(2), args.get(3));
    let refused =
        |what: &str| CommandError::line(format!("ERR {what} cannot contain spaces, newlines or special characters."));
    if option.eq_ignore_ascii_case(b"LIB-NAME") {
        client.set_library(parse_client_name(value).map_err(|_| refused("lib-name"))?);
    } else if option.eq_ignore_ascii_case(b"LIB-VER") {
        client.set_library_version(parse_client_name(value).map_err(|_| refused("lib-ver"))?);
    } else {
        return Err(CommandError::quoting("ERR Unrecognized option '", option, "'"));
    }
    Ok(())
}

fn finish_id(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.integer(finishing.session.client.id.0 as i64);
    FinishResult::Done
}

fn finish_info(finishing: &mut FinishContext<'_>) -> FinishResult {
    let command = if finishing.session.in_exec { "exec" } else { "client|info" };
    let mut line = client_line(&finishing.session.client, finishing.batch.now_ms(), command);
    line.push('\n');
    finishing.reply.verbatim(&line);
    FinishResult::Done
}

fn plan_list(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let may_ask = !planning.is_isolated && !planning.session.in_exec && !planning.services.coordinator.is_standalone();
    if may_ask && args.count() == 2 && shared_names(planning.services).is_some() {
        ask_members(planning, DiagnosticsRequest::SharedClients);
    }
    Ok(())
}

fn shared_names(services: &Services) -> Option<String> {
    let setting = services.admin.settings().into_iter().find(|setting| setting.name == "shared-client-names");
    setting.map(|setting| setting.value).filter(|pattern| !pattern.is_empty())
}

/// Returns the lines that this node adds to `CLIENT LIST` on the other members.
pub(in crate::command) fn shared_client_lines(services: &Services) -> String {
    let mut lines = String::new();
    let Some(pattern) = shared_names(services) else { return lines };
    let now_ms = services.feeds.clock.wall_ms();
    let node = &services.admin.identity().name;
    for client in services.registry.list() {
        if !glob_match(pattern.as_bytes(), client.name().as_bytes()) {
            continue;
        }
        let local = client_line(&client, now_ms, last_command(&client));
        let (_id, fields) = local.split_once(' ').unwrap_or_default();
        let line = format!("id={} {fields} node={node}\n", REMOTE_ID_OFFSET + client.id.0);
        if lines.len() + line.len() <= MAX_SHARED_BYTES {
            lines.push_str(&line);
        }
    }
    lines
}

fn last_command(client: &Client) -> &'static str {
    client.last_command().and_then(|index| ENTRIES.get(index)).map_or("NULL", |entry| &entry.name)
}

fn finish_list(finishing: &mut FinishContext<'_>) -> FinishResult {
    match select_clients(finishing) {
        Ok(clients) => {
            let (now_ms, own) = (finishing.batch.now_ms(), finishing.session.client.id);
            let own_command = if finishing.session.in_exec { "exec" } else { "client|list" };
            let lines = clients.iter().map(|client| {
                let command = if client.id == own { own_command } else { last_command(client) };
                client_line(client, now_ms, command) + "\n"
            });
            let mut text: String = lines.collect();
            if finishing.first < finishing.end {
                let mut shared = take_answers::<String>(finishing);
                shared.remove(&finishing.services.admin.identity().node_number);
                text.extend(shared.into_values());
            }
            finishing.reply.verbatim(&text);
            FinishResult::Done
        }
        Err(error) => finishing.fail(&error),
    }
}

/// Returns the connections that the arguments of `CLIENT LIST` select.
fn select_clients(finishing: &FinishContext<'_>) -> Result<Vec<Arc<Client>>> {
    let args = finishing.args;
    let all = finishing.services.registry.list();
    if args.count() == 2 {
        return Ok(all);
    }
    if args.count() == 4 && args.get(2).eq_ignore_ascii_case(b"TYPE") {
        let wanted = parse_type(args.get(3))?;
        return Ok(all.into_iter().filter(|client| Some(client.is_subscribed()) == wanted).collect());
    }
    if args.count() > 3 && args.get(2).eq_ignore_ascii_case(b"ID") {
        let ids = args.iter().skip(3).map(|id| parse_i64(id).ok_or(CommandError::text("ERR Invalid client ID")));
        let ids = ids.collect::<Result<BTreeSet<_>>>()?;
        return Ok(all.into_iter().filter(|client| ids.contains(&(client.id.0 as i64))).collect());
    }
    Err(CommandError::SYNTAX)
}

fn parse_positive(number: &[u8], error: &'static str) -> Result<u64> {
    let number = parse_i64(number).and_then(|number| u64::try_from(number).ok());
    number.filter(|number| *number > 0).ok_or(CommandError::text(error))
}

/// Parses a client type into whether it means subscribed connections. Returns `None` for the replication types, which
/// never exist here.
fn parse_type(kind: &[u8]) -> Result<Option<bool>> {
    let types = [("normal", Some(false)), ("pubsub", Some(true)), ("replica", None), ("slave", None), ("master", None)];
    let matched = types.into_iter().find(|(name, _)| kind.eq_ignore_ascii_case(name.as_bytes()));
    matched
        .map(|(_, subscribed)| subscribed)
        .ok_or_else(|| CommandError::quoting("ERR Unknown client type '", kind, "'"))
}

/// Returns the `flags` of `CLIENT LIST`, in Redis's order: O P x b t R B A U e T.
fn client_flags(client: &Client) -> String {
    let shown = [
        (client.is_monitor.load(Ordering::Relaxed), 'O'),
        (client.is_subscribed(), 'P'),
        (client.queued.load(Ordering::Relaxed) >= 0, 'x'),
        (client.is_blocked(), 'b'),
        (client.redirect.load(Ordering::Relaxed) >= 0, 't'),
        (client.has_broken_redirect.load(Ordering::Relaxed), 'R'),
        (client.tracks_prefixes.load(Ordering::Relaxed), 'B'),
        (client.is_killed(), 'A'),
        (client.address.is_unix(), 'U'),
        (client.no_evict.load(Ordering::Relaxed), 'e'),
        (client.no_touch.load(Ordering::Relaxed), 'T'),
    ];
    let flags: String = shown.into_iter().filter(|(is_set, _)| *is_set).map(|(_, letter)| letter).collect();
    if flags.is_empty() { "N".to_owned() } else { flags }
}

/// Formats one line of `CLIENT LIST`, with Redis's fields. Those that are always 0 describe buffers that a connection
/// does not own here.
pub(in crate::command) fn client_line(client: &Client, now_ms: u64, command: &str) -> String {
    let seconds = |since_ms: u64| now_ms.saturating_sub(since_ms) / 1000;
    let load = |value: &AtomicU64| value.load(Ordering::Relaxed);
    let (library, library_version) = client.library();
    let [channels, patterns, shards] = client.subscriptions.each_ref().map(load);
    let (query, replies, txn) = (load(&client.query_bytes), load(&client.reply_bytes), load(&client.txn_bytes));
    let output = replies + client.outbox.pending_bytes() as u64;
    let fields: &[(&str, &dyn Display)] = &[
        ("id", &client.id.0),
        ("addr", &client.address),
        ("laddr", &client.listener_address()),
        ("fd", &client.descriptor.load(Ordering::Relaxed)),
        ("name", &client.name()),
        ("age", &seconds(client.created_ms)),
        ("idle", &seconds(load(&client.active_ms))),
        ("flags", &client_flags(client)),
        ("db", &client.database.load(Ordering::Relaxed)),
        ("sub", &channels),
        ("psub", &patterns),
        ("ssub", &shards),
        ("multi", &client.queued.load(Ordering::Relaxed)),
        ("watch", &load(&client.watched)),
        ("qbuf", &query),
        ("qbuf-free", &0),
        ("argv-mem", &0),
        ("multi-mem", &txn),
        ("rbs", &0),
        ("rbp", &0),
        ("obl", &replies),
        ("oll", &0),
        ("omem", &output),
        ("tot-mem", &(size_of::<Client>() as u64 + query + txn + output)),
        ("events", &if output > 0 { "rw" } else { "r" }),
        ("cmd", &command),
        ("user", &String::from_utf8_lossy(&client.user_name()).into_owned()),
        ("redir", &client.redirect.load(Ordering::Relaxed)),
        ("resp", &client.protocol.load(Ordering::Relaxed)),
        ("lib-name", &library),
        ("lib-ver", &library_version),
    ];
    fields.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

fn finish_kill(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args;
    if args.count() == 3 {
        let address = String::from_utf8_lossy(args.get(2)).into_owned();
        let filter = KillFilter { address: Some(address), ..KillFilter::default() };
        if kill(finishing, &filter) == 0 {
            return finishing.fail(&CommandError::text("ERR No such client"));
        }
        return finishing.ok();
    }
    match kill_filter(finishing) {
        Ok(None) => {
            finishing.reply.integer(0);
            FinishResult::Done
        }
        Ok(Some(filter)) => {
            let killed = kill(finishing, &filter);
            finishing.reply.integer(killed as i64);
            FinishResult::Done
        }
        Err(error) => finishing.fail(&error),
    }
}

/// Closes the connections that match `filter` and returns their number. The calling connection is closed only after its
/// reply.
fn kill(finishing: &mut FinishContext<'_>, filter: &KillFilter) -> usize {
    let matched = finishing.services.registry.matching(filter);
    for client in &matched {
        if client.id == finishing.session.client.id {
            finishing.session.closing = true;
        } else {
            client.kill();
        }
    }
    matched.len()
}

/// Parses the options of `CLIENT KILL`. Returns `None` if they can match no connection.
fn kill_filter(finishing: &FinishContext<'_>) -> Result<Option<KillFilter>> {
    let (args, own, users) = (finishing.args, finishing.session.client.id, &finishing.services.users);
    let mut filter = KillFilter { skip: Some(own), ..KillFilter::default() };
    let mut is_possible = true;
    let mut index = 2;
    while index < args.count() {
        if index + 1 >= args.count() {
            return Err(CommandError::SYNTAX);
        }
        let (option, value) = (args.get(index), args.get(index + 1));
        let text = || String::from_utf8_lossy(value).into_owned();
        if option.eq_ignore_ascii_case(b"ID") {
            filter.id = Some(ClientId(parse_positive(value, "ERR client-id should be greater than 0")?));
        } else if option.eq_ignore_ascii_case(b"MAXAGE") {
            parse_i64(value).ok_or(CommandError::text("ERR maxage is not an integer or out of range"))?;
            let seconds = parse_positive(value, "ERR maxage should be greater than 0")?;
            filter.created_by_ms = Some(finishing.batch.now_ms().saturating_sub(seconds.saturating_mul(1000)));
        } else if option.eq_ignore_ascii_case(b"TYPE") {
            filter.subscribed = parse_type(value)?;
            is_possible &= filter.subscribed.is_some();
        } else if option.eq_ignore_ascii_case(b"ADDR") {
            filter.address = Some(text());
        } else if option.eq_ignore_ascii_case(b"LADDR") {
            filter.local_address = Some(text());
        } else if option.eq_ignore_ascii_case(b"USER") {
            let user = users.get(value).ok_or_else(|| CommandError::quoting("ERR No such user '", value, "'"))?;
            filter.user = Some(user.name.clone());
        } else if option.eq_ignore_ascii_case(b"SKIPME") {
            filter.skip = match value {
                value if value.eq_ignore_ascii_case(b"yes") => Some(own),
                value if value.eq_ignore_ascii_case(b"no") => None,
                _ => return Err(CommandError::SYNTAX),
            };
        } else {
            return Err(CommandError::SYNTAX);
        }
        index += 2;
    }
    Ok(is_possible.then_some(filter))
}

fn plan_no_evict(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let on = on_or_off(args.get(2)).ok_or(CommandError::SYNTAX)?;
    planning.session.client.no_evict.store(on, Ordering::Relaxed);
    Ok(())
}

fn plan_no_touch(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let on = on_or_off(args.get(2)).ok_or(CommandError::SYNTAX)?;
    planning.session.client.no_touch.store(on, Ordering::Relaxed);
    Ok(())
}

fn plan_unblock(_: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let is_known = |word: &[u8]| word.eq_ignore_ascii_case(b"TIMEOUT") || word.eq_ignore_ascii_case(b"ERROR");
    match args.count() {
        3 => {}
        4 if is_known(args.get(3)) => {}
        4 => return Err(CommandError::text("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        _ => {
            let line = "ERR unknown subcommand or wrong number of arguments for 'unblock'. Try CLIENT HELP.";
            return Err(CommandError::text(line));
        }
    }
    integer(args.get(2)).map(|_| ())
}

fn finish_unblock(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args;
    let id = parse_i64(args.get(2)).and_then(|id| u64::try_from(id).ok()).map(ClientId);
    let how = if args.get(3).eq_ignore_ascii_case(b"ERROR") { UnblockReason::Error } else { UnblockReason::TimedOut };
    let clients = finishing.services.registry.matching(&KillFilter { id, ..KillFilter::default() });
    let is_released = id.is_some() && clients.iter().any(|client| client.release(how));
    finishing.reply.integer(i64::from(is_released));
    FinishResult::Done
}

fn on_or_off(word: &[u8]) -> Option<bool> {
    if word.eq_ignore_ascii_case(b"ON") {
        Some(true)
    } else if word.eq_ignore_ascii_case(b"OFF") {
        Some(false)
    } else {
        None
    }
}

fn finish_reply(finishing: &mut FinishContext<'_>) -> FinishResult {
    let mode = finishing.args.get(2);
    match on_or_off(mode) {
        Some(true) => {
            finishing.session.replies.turn_on();
            finishing.ok()
        }
        Some(false) => {
            finishing.session.replies.turn_off();
            FinishResult::Done
        }
        None if mode.eq_ignore_ascii_case(b"SKIP") => {
            finishing.session.replies.skip_next();
            FinishResult::Done
        }
        None => finishing.fail(&CommandError::SYNTAX),
    }
}
