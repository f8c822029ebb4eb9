//! Server commands: TIME, FLUSHALL, FLUSHDB, SNAPSHOT, SHUTDOWN, ROLE, LASTSAVE and SAVE.
//!
//! FLUSHALL and FLUSHDB hide all keys at once by recording a flush time, and free the space afterwards; SYNC and ASYNC
//! are equivalent.

pub(super) mod config;
pub(super) mod info;
pub(super) mod introspection;
pub(super) mod latency;
pub(super) mod redis_settings;
pub(super) mod slowlog;

use annulus_base::types::Args;
use annulus_kv::coordinator::GlobalRequest;

use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::role::CommandRole;
use crate::command::sentinel::finish_sentinel_role;
use crate::command::table::{Command, CommandFlags, CommandGroup};

const COLD: CommandFlags = CommandFlags::UNBATCHED.with(CommandFlags::LOADING).with(CommandFlags::STALE);
const SNAPSHOT: CommandFlags =
    CommandFlags::ADMIN.with(CommandFlags::UNBATCHED).with(CommandFlags::GLOBAL).with(CommandFlags::NO_MULTI);
const FLUSH: CommandFlags =
    CommandFlags::WRITE.with(CommandFlags::UNBATCHED).with(CommandFlags::GLOBAL).with(CommandFlags::AUDITED);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] =
    &[
        Command::new("time", 1, COLD.with(CommandFlags::FAST), (plan_nothing, finish_time))
            .role(CommandRole::Time)
            .docs(CommandGroup::Server, "2.6.0", "Returns the server time in seconds and microseconds."),
        Command::new("flushall [ASYNC | SYNC]", -1, FLUSH, (plan_flushall, finish_ok)).docs(
            CommandGroup::Server,
            "1.0.0",
            "Deletes all keys of all databases.",
        ),
        Command::new("flushdb [ASYNC | SYNC]", -1, FLUSH, (plan_flushdb, finish_ok)).role(CommandRole::FlushDb).docs(
            CommandGroup::Server,
            "1.0.0",
            "Deletes all keys of the selected database.",
        ),
        Command::new(
            "shutdown [NOSAVE | SAVE] [NOW] [FORCE] [ABORT]",
            -1,
            COLD.with(CommandFlags::ADMIN).with(CommandFlags::NO_MULTI).with(CommandFlags::AUDITED),
            (plan_shutdown, finish_shutdown),
        )
        .docs(CommandGroup::Server, "1.0.0", "Shuts down the node after commands in progress have finished."),
        Command::new("snapshot name", 2, SNAPSHOT, (plan_snapshot, finish_ok)).docs(
            CommandGroup::Server,
            "0.1.0",
            "Writes a verified snapshot of all data to a new directory in snapshot-dir. A node can start from it.",
        ),
        Command::new("role", 1, COLD.with(CommandFlags::FAST), (plan_nothing, finish_role))
            .also(CommandFlags::ALLOW_PAUSED)
            .docs(CommandGroup::Server, "2.8.12", "Returns the replication role; every node accepts writes."),
        Command::new("lastsave", 1, COLD.with(CommandFlags::FAST), (plan_nothing, finish_lastsave)).docs(
            CommandGroup::Server,
            "1.0.0",
            "Returns the current time, because every acknowledged write is already saved.",
        ),
        save_command("save", 1, CommandFlags::NO_MULTI, "Not supported: every acknowledged write is already on disk."),
        save_command(
            "bgsave [SCHEDULE]",
            -1,
            CommandFlags::NONE,
            "Not supported: every acknowledged write is already on disk.",
        ),
        save_command("bgrewriteaof", 1, CommandFlags::NONE, "Not supported: the WAL is truncated automatically."),
    ];

const fn save_command(usage: &'static str, arity: i16, flags: CommandFlags, summary: &'static str) -> Command {
    let flags = flags.with(CommandFlags::ADMIN).with(CommandFlags::NOSCRIPT);
    Command::new(usage, arity, flags, (plan_save, finish_ok)).docs(CommandGroup::Server, "1.0.0", summary)
}

fn finish_time(finishing: &mut FinishContext<'_>) -> FinishResult {
    let now_us = finishing.batch.now_us(finishing.services.coordinator.replica());
    finishing.reply.array(2);
    finishing.reply.bulk((now_us / 1_000_000).to_string().as_bytes());
    finishing.reply.bulk((now_us % 1_000_000).to_string().as_bytes());
    FinishResult::Done
}

fn plan_flushall(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    check_flush(args, 1)?;
    planning.batch.push_global(planning.session.database, GlobalRequest::FlushAll);
    Ok(())
}

fn plan_flushdb(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    check_flush(args, 1)?;
    planning.batch.push_global(planning.session.database, GlobalRequest::Flush);
    Ok(())
}

/// Plans a snapshot. Its name may contain only letters, digits, `-`, `_` and `.`, so that a client cannot choose a
/// path.
fn plan_snapshot(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let settings = planning.services.admin.settings();
    let dir = settings.iter().find(|setting| setting.name == "snapshot-dir").map_or("", |setting| &setting.value);
    if dir.is_empty() {
        return Err(CommandError::text("ERR SNAPSHOT is disabled: set snapshot-dir to the directory for snapshots"));
    }
    let name = args.get(1);
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
    if name.is_empty() || name.len() > 128 || name.first() == Some(&b'.') || !name.iter().all(is_plain) {
        return Err(CommandError::text(
            "ERR invalid snapshot name: use up to 128 letters, digits, '-', '_' and '.', not starting with '.'",
        ));
    }
    let path = [dir.as_bytes(), b"/", name].concat();
    let path = planning.batch.store(&path);
    planning.batch.push_global(planning.session.database, GlobalRequest::Snapshot(path));
    Ok(())
}

/// Refuses to save, because an OK would let a backup script continue without a dump file.
fn plan_save(_: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    Err(CommandError::text(
        "ERR there is no dump file: every acknowledged write is already on disk. Use `annulus backup` for backups",
    ))
}

/// Accepts at most one more argument, SYNC or ASYNC, at `index`.
fn check_flush(args: Args<'_>, index: usize) -> Result<()> {
    let word = args.get(index);
    let is_known = word.eq_ignore_ascii_case(b"SYNC") || word.eq_ignore_ascii_case(b"ASYNC");
    match args.count().saturating_sub(index) {
        0 => Ok(()),
        1 if is_known => Ok(()),
        _ => Err(CommandError::SYNTAX),
    }
}

fn plan_shutdown(_: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let mut save = 0;
    for word in args.iter().skip(1) {
        let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        if is("SAVE") || is("NOSAVE") {
            save += 1;
        } else if is("ABORT") && args.count() == 2 {
            return Err(CommandError::text("ERR No shutdown in progress."));
        } else if !is("NOW") && !is("FORCE") {
            return Err(CommandError::SYNTAX);
        }
    }
    if save > 1 { Err(CommandError::SYNTAX) } else { Ok(()) }
}

/// Sends no reply: clients treat the closed connection as success.
fn finish_shutdown(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.services.admin.shut_down();
    finishing.session.closing = true;
    FinishResult::Done
}

fn finish_role(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.session.client.is_on_sentinel_port() {
        return finish_sentinel_role(finishing);
    }
    finishing.reply.array(3);
    finishing.reply.bulk(b"master");
    finishing.reply.integer(0);
    finishing.reply.array(0);
    FinishResult::Done
}

fn finish_lastsave(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.integer((finishing.batch.now_ms() / 1000) as i64);
    FinishResult::Done
}
