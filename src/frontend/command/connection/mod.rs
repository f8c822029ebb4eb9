//! Connection commands: PING, ECHO, SELECT, AUTH, HELLO, RESET, QUIT.
//!
//! SELECT takes effect during planning, so that the following commands of a pipeline use the new database. A command
//! that changes the reply format or the authentication state forms a batch of its own.

pub(super) mod client;
mod hello_options;
pub(super) mod pause;
pub(super) mod scripting;
pub(super) mod shared_scripts;
mod tracking;
pub(super) mod transactions;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Args, DATABASES, Database};
use annulus_resp::{AuthState, Protocol, parse_i64};

use crate::command::acl::{DenialContext, DenialSource};
use crate::command::arguments::integer;
use crate::command::connection::hello_options::HelloOptions;
use crate::command::context::{FinishContext, FinishResult, PlanContext, Services, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::modules::reply_modules;
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup};
use crate::session::{DEFAULT_USER, Denial, DenialReason, FenceCondition};
use crate::status::REDIS_VERSION;

/// Flags of commands that are allowed before authentication and form a batch of their own.
const SESSION: CommandFlags = CommandFlags::FAST
    .with(CommandFlags::NO_AUTH)
    .with(CommandFlags::UNBATCHED)
    .with(CommandFlags::NOSCRIPT)
    .with(CommandFlags::LOADING);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("ping [message]", -1, CommandFlags::FAST, (plan_ping, finish_ping))
        .also(CommandFlags::ALLOW_SUBSCRIBED.with(CommandFlags::CONSTANT))
        .docs(CommandGroup::Connection, "1.0.0", "Returns PONG, or the given message."),
    Command::new(
        "echo message",
        2,
        CommandFlags::FAST.with(CommandFlags::LOADING).with(CommandFlags::STALE),
        (plan_nothing, finish_echo),
    )
    .also(CommandFlags::CONSTANT)
    .docs(CommandGroup::Connection, "1.0.0", "Returns the given message."),
    Command::new(
        "select index",
        2,
        CommandFlags::FAST.with(CommandFlags::LOADING).with(CommandFlags::STALE),
        (plan_select, finish_ok),
    )
    .also(CommandFlags::ALLOW_PAUSED)
    .role(CommandRole::Select)
    .docs(CommandGroup::Connection, "1.0.0", "Selects one of the 32 databases for this connection."),
    Command::new("auth [username] password", -2, SESSION.with(CommandFlags::SECRET), (plan_nothing, finish_auth)).docs(
        CommandGroup::Connection,
        "1.0.0",
        "Authenticates the connection.",
    ),
    Command::new(
        "hello [protover [AUTH username password] [SETNAME clientname]]",
        -1,
        SESSION.with(CommandFlags::SECRET),
        (plan_nothing, finish_hello),
    )
    .role(CommandRole::Hello)
    .docs(CommandGroup::Connection, "6.0.0", "Selects the protocol version and returns server information."),
    Command::new("reset", 1, SESSION.with(CommandFlags::NOT_QUEUED), (plan_nothing, finish_reset))
        .also(CommandFlags::ALLOW_SUBSCRIBED)
        .docs(CommandGroup::Connection, "6.2.0", "Resets the connection to its initial state."),
    Command::new("quit", -1, SESSION.with(CommandFlags::NOT_QUEUED), (plan_nothing, finish_quit))
        .also(CommandFlags::ALLOW_SUBSCRIBED)
        .docs(CommandGroup::Connection, "1.0.0", "Closes the connection."),
];

/// The error for a rejected password.
const WRONG_PASSWORD: CommandError =
    CommandError::text("WRONGPASS invalid username-password pair or user is disabled.");
/// The error for AUTH with one argument when no password is set.
const NO_PASSWORD_SET: CommandError = CommandError::text(
    "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration \
     is correct?",
);
const HELLO_NEEDS_AUTH: CommandError = CommandError::text(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> option \
     can be used to authenticate the client and select the RESP protocol version at the same time",
);
/// The error for a name with a byte that `CLIENT LIST` could not show.
pub(super) const INVALID_NAME: CommandError =
    CommandError::text("ERR Client names cannot contain spaces, newlines or special characters.");

fn plan_ping(_: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if args.count() > 2 { Err(CommandError::wrong_arity(None, "ping")) } else { Ok(()) }
}

fn finish_ping(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.session.is_subscribed_resp2() {
        finishing.reply.array(2);
        finishing.reply.bulk(b"pong");
        finishing.reply.bulk(finishing.args.get(1));
    } else if finishing.args.count() == 2 {
        finishing.reply.bulk(finishing.args.get(1));
    } else {
        finishing.reply.simple("PONG");
    }
    FinishResult::Done
}

fn finish_echo(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.bulk(finishing.args.get(1));
    FinishResult::Done
}

fn plan_select(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let database = parse_database(args.get(1))?;
    planning.session.select(database);
    Ok(())
}

/// Parses an argument as a database number.
pub(super) fn parse_database(text: &[u8]) -> Result<Database> {
    let number = integer(text)?;
    if i32::try_from(number).is_err() {
        let (least, most) = (i32::MIN, i32::MAX);
        let line = format!("ERR value is out of range, value must between {least} and {most}");
        return Err(CommandError::line(line));
    }
    let database = u8::try_from(number).ok().filter(|database| *database < DATABASES);
    database.map(Database).ok_or(CommandError::text("ERR DB index is out of range"))
}

fn finish_auth(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args;
    let checked = match args.count() {
        2 if finishing.services.users.default_needs_no_password() => Err(NO_PASSWORD_SET),
        2 => log_in(finishing, "auth", DEFAULT_USER, args.get(1)),
        3 => log_in(finishing, "auth", args.get(1), args.get(2)),
        _ => Err(CommandError::SYNTAX),
    };
    match checked {
        Ok(()) => finishing.ok(),
        Err(error) => finishing.fail(&error),
    }
}

/// Makes the connection that of `user`. With wrong credentials it stays as it is, and the attempt is logged.
fn log_in(finishing: &mut FinishContext<'_>, command: &str, user: &[u8], password: &[u8]) -> Result<()> {
    let (services, client) = (finishing.services, &*finishing.session.client);
    if services.users.log_in(user, password, |user| client.set_user(Arc::clone(user))) {
        finishing.session.trust = AuthState::Authenticated;
        return Ok(());
    }
    let context = if finishing.session.in_exec { DenialContext::Multi } else { DenialContext::TopLevel };
    let source = DenialSource { client, command, context, now_ms: finishing.batch.now_ms() };
    services.record_denial_of(user, Denial::new(DenialReason::Auth, finishing.args.get(0)), source);
    Err(WRONG_PASSWORD)
}

fn finish_hello(finishing: &mut FinishContext<'_>) -> FinishResult {
    let protocol = parse_protocol(finishing.args);
    let replied = protocol.and_then(|protocol| {
        let options = HelloOptions::parse(finishing.args, finishing.session.in_exec)?;
        apply_hello_options(finishing, &options)?;
        reply_hello(finishing, protocol, options.with_ids);
        Ok(())
    });
    match replied {
        Ok(()) => FinishResult::Done,
        Err(error) => finishing.fail(&error),
    }
}

/// The RESP version that a HELLO is going to select, or `None` if it names none or is going to fail.
pub(crate) fn protocol_after_hello(services: &Services, args: Args<'_>) -> Option<u8> {
    let protocol = parse_protocol(args).ok()??;
    let credentials = HelloOptions::parse(args, true).ok()?.credentials;
    credentials.is_none_or(|(user, password)| services.users.log_in(user, password, |_| {})).then_some(protocol)
}

fn parse_protocol(args: Args<'_>) -> Result<Option<u8>> {
    if args.count() < 2 {
        return Ok(None);
    }
    let version = parse_i64(args.get(1));
    let version = version.ok_or(CommandError::text("ERR Protocol version is not an integer or out of range"))?;
    let version = u8::try_from(version).ok().filter(|version| (2..=3).contains(version));
    version.map(Some).ok_or(CommandError::text("NOPROTO unsupported protocol version"))
}

fn apply_hello_options(finishing: &mut FinishContext<'_>, options: &HelloOptions<'_>) -> Result<()> {
    if let Some((user, password)) = options.credentials {
        log_in(finishing, "hello", user, password)?;
    }
    let session = &mut *finishing.session;
    if !session.is_authenticated() {
        return Err(HELLO_NEEDS_AUTH);
    }
    let fence_bytes: usize = options.fences.iter().map(|(key, prefix)| FenceCondition::bytes(key, prefix)).sum();
    let bytes = fence_bytes + options.name.map_or(0, <[u8]>::len);
    if bytes > 0 {
        session.reserve_state(finishing.services.coordinator.client_memory(), bytes)?;
    }
    if let Some(name) = options.name {
        session.client.set_name(parse_client_name(name)?);
    }
    if !options.fences.is_empty() {
        let database = session.database;
        let fence = session.fence.insert(Default::default());
        for (key, prefix) in &options.fences {
            fence.conditions.push(FenceCondition { database, key: key.to_vec(), prefix: prefix.to_vec() });
        }
    }
    Ok(())
}

fn reply_hello(finishing: &mut FinishContext<'_>, protocol: Option<u8>, with_ids: bool) {
    if let Some(version) = protocol {
        finishing.append_messages();
        finishing.session.set_protocol(version);
        finishing.reply.set_protocol(if version == 3 { Protocol::Resp3 } else { Protocol::Resp2 });
    }
    let mode = if finishing.services.admin.tunables().shows_cluster() { "cluster" } else { "standalone" };
    let mode = if finishing.session.client.is_on_sentinel_port() { "sentinel" } else { mode };
    let reply = &mut finishing.reply;
    reply.map(if with_ids { 9 } else { 7 });
    for (field, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
    reply.bulk(b"proto");
    reply.integer(i64::from(finishing.session.protocol));
    reply.bulk(b"id");
    reply.integer(finishing.session.client.id.0 as i64);
    for (field, value) in [("mode", mode), ("role", "master")] {
        reply.bulk(field.as_bytes());
        reply.bulk(value.as_bytes());
    }
    reply.bulk(b"modules");
    reply_modules(reply, finishing.services.admin.protocol_level());
    if with_ids {
        reply.bulk(b"cluster-id");
        reply.bulk(finishing.services.topology.topology().cluster().to_string().as_bytes());
        reply.bulk(b"node-id");
        reply.bulk(finishing.services.admin.identity().node_id.to_string().as_bytes());
    }
}

/// Accepts a connection name if all its bytes are printable and none is a space.
pub(super) fn parse_client_name(name: &[u8]) -> Result<String> {
    if name.iter().all(|byte| (b'!'..=b'~').contains(byte)) {
        Ok(String::from_utf8_lossy(name).into_owned())
    } else {
        Err(INVALID_NAME)
    }
}

fn finish_reset(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.services.unsubscribe_all(finishing.session);
    finishing.services.users.log_out(&finishing.session.client);
    finishing.session.reset(finishing.services.initial_trust());
    let client = &finishing.session.client;
    [&client.no_evict, &client.no_touch].into_iter().for_each(|flag| flag.store(false, Ordering::Relaxed));
    // Send pending messages first; after the reply they would be mistaken for replies.
    finishing.append_messages();
    finishing.reply.set_protocol(Protocol::Resp2);
    finishing.reply.simple("RESET");
    FinishResult::Done
}

fn finish_quit(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.session.closing = true;
    finishing.ok()
}

#[cfg(test)]
mod tests {
    use super::parse_client_name;

    #[test]
    fn names_are_printable_and_without_spaces() {
        assert!(parse_client_name(b"worker-1").is_ok() && parse_client_name(b"").is_ok());
        assert!(parse_client_name(b"a b").is_err() && parse_client_name("\u{e9}".as_bytes()).is_err());
    }
}
