//! SLOWLOG: a log of the commands of slow batches.
//!
//! A batch above the threshold logs each of its commands with the time of the whole batch, because pipelined commands
//! are executed together and not timed individually. As in Redis, this is execution time: disk reads count, but the
//! wait for durability and the delivery of replies do not.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::Args;
use annulus_resp::parse_i64;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::command::admin::Tunables;
use crate::command::context::{FinishContext, FinishResult, finish_ok, plan_nothing};
use crate::command::error::CommandError;
use crate::command::help::reply_help;
use crate::command::table::{Command, CommandFlags, CommandGroup};
use crate::session::{Client, ClientAddress};

/// Maximum arguments logged per command and bytes per argument, as in Redis.
const SHOWN_ARGUMENTS: usize = 32;
const SHOWN_BYTES: usize = 128;

/// One slow command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::command) struct SlowEntry {
    id: u64,
    pub unix_ms: u64,
    pub microseconds: u64,
    pub arguments: Vec<Vec<u8>>,
    pub address: ClientAddress,
    pub client_name: String,
}

/// The batch that a slow command belongs to.
#[derive(Clone, Copy)]
pub(crate) struct SlowBatch<'a> {
    /// The client that sent it.
    pub client: &'a Client,
    /// When it ran, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// How long its execution took.
    pub elapsed: Duration,
}

/// The slow commands of this node, newest first.
#[derive(Default)]
pub struct SlowLog {
    next_id: AtomicU64,
    entries: Mutex<VecDeque<SlowEntry>>,
}

impl SlowLog {
    /// Whether a batch that took `elapsed` is logged.
    #[inline]
    #[must_use]
    pub(crate) fn is_slow(tunables: &Tunables, elapsed: Duration) -> bool {
        let threshold = tunables.slowlog_slower_than_us.load(Ordering::Relaxed);
        u64::try_from(threshold).is_ok_and(|threshold| elapsed.as_micros() as u64 >= threshold)
    }

    /// Logs the commands of a slow batch.
    pub(crate) fn record(&self, tunables: &Tunables, commands: &[Args<'_>], slow: &SlowBatch<'_>) {
        let SlowBatch { client, now_ms, elapsed } = *slow;
        let limit = tunables.slowlog_max_len.load(Ordering::Relaxed) as usize;
        let client_name = client.name();
        let mut entries = self.entries.lock();
        let first_id = self.next_id.fetch_add(commands.len() as u64, Ordering::Relaxed);
        for (index, args) in commands.iter().enumerate().skip(commands.len().saturating_sub(limit)) {
            entries.push_front(SlowEntry {
                id: first_id + index as u64,
                unix_ms: now_ms,
                microseconds: elapsed.as_micros() as u64,
                arguments: truncate_args(*args),
                address: client.address.clone(),
                client_name: client_name.clone(),
            });
        }
        entries.truncate(limit);
    }

    pub(in crate::command) fn newest(&self, count: usize) -> Vec<SlowEntry> {
        self.entries.lock().iter().take(count).cloned().collect()
    }
}

fn truncate_args(args: Args<'_>) -> Vec<Vec<u8>> {
    let (count, kept) = (args.count(), if args.count() > SHOWN_ARGUMENTS { SHOWN_ARGUMENTS - 1 } else { args.count() });
    let mut shown: Vec<Vec<u8>> = args.iter().take(kept).map(truncate_arg).collect();
    if kept < count {
        shown.push(format!("... ({} more arguments)", count - kept).into_bytes());
    }
    shown
}

fn truncate_arg(arg: &[u8]) -> Vec<u8> {
    match arg.split_at_checked(SHOWN_BYTES) {
        Some((head, rest)) if !rest.is_empty() => {
            [head, format!("... ({} more bytes)", rest.len()).as_bytes()].concat()
        }
        _ => arg.to_vec(),
    }
}

const WRONG_GET: CommandError =
    CommandError::text("ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG HELP.");

const COLD: CommandFlags =
    CommandFlags::ADMIN.with(CommandFlags::UNBATCHED).with(CommandFlags::LOADING).with(CommandFlags::STALE);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("slowlog", -2, CommandFlags::NONE, (plan_nothing, finish_ok))
        .docs(CommandGroup::Server, "2.2.12", "Inspects the log of slow command batches.")
        .subcommands(SUBCOMMANDS)];

static SUBCOMMANDS: &[Command] = &[
    Command::new("get [count]", -2, COLD, (plan_nothing, finish_get)).docs(
        CommandGroup::Server,
        "2.2.12",
        "Lists slow commands.",
    ),
    Command::new("len", 2, COLD, (plan_nothing, finish_len)).docs(
        CommandGroup::Server,
        "2.2.12",
        "Counts the entries.",
    ),
    Command::new("reset", 2, COLD, (plan_nothing, finish_reset)).docs(
        CommandGroup::Server,
        "2.2.12",
        "Empties the log.",
    ),
    Command::new("help", 2, COLD, (plan_nothing, finish_help)).docs(
        CommandGroup::Server,
        "6.2.0",
        "Lists the subcommands.",
    ),
];

fn finish_help(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_help(finishing, "SLOWLOG", SUBCOMMANDS)
}

fn finish_get(finishing: &mut FinishContext<'_>) -> FinishResult {
    let count = match finishing.args.count() {
        2 => Some(10),
        3 => parse_i64(finishing.args.get(2)).filter(|count| *count >= -1),
        _ => return finishing.fail(&WRONG_GET),
    };
    let Some(count) = count else {
        return finishing.fail(&CommandError::text("ERR count should be greater than or equal to -1"));
    };
    let entries = finishing.services.slow_log.newest(usize::try_from(count).unwrap_or(usize::MAX));
    let reply = &mut finishing.reply;
    reply.array(entries.len());
    for entry in &entries {
        reply.array(6);
        reply.integer(entry.id as i64);
        reply.integer((entry.unix_ms / 1000) as i64);
        reply.integer(entry.microseconds as i64);
        reply.array(entry.arguments.len());
        entry.arguments.iter().for_each(|argument| reply.bulk(argument));
        reply.bulk(entry.address.to_string().as_bytes());
        reply.bulk(entry.client_name.as_bytes());
    }
    FinishResult::Done
}

fn finish_len(finishing: &mut FinishContext<'_>) -> FinishResult {
    let count = finishing.services.slow_log.entries.lock().len();
    finishing.reply.integer(count as i64);
    FinishResult::Done
}

fn finish_reset(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.services.slow_log.entries.lock().clear();
    finishing.ok()
}
