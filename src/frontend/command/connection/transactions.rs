//! MULTI, EXEC, DISCARD, WATCH and UNWATCH: their table entries and their effect on the session. The server queues
//! commands when it admits them, and runs them in `server::txn`.

use annulus_base::types::Args;
use annulus_kv::replica::{AbsentWatch, Action, Outcome};

use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok, plan_nothing};
use crate::command::error::{CommandError, Result};
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};
use crate::session::{CommandQueue, WatchList, Watched};

/// In a cluster, any flush counts as a change of a connection's further keys.
const MAX_ANNOUNCED_KEYS: usize = 64;

const IMMEDIATE: CommandFlags =
    CommandFlags::UNBATCHED.with(CommandFlags::NOT_QUEUED).with(CommandFlags::NOSCRIPT).with(CommandFlags::LOADING);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("multi", 1, IMMEDIATE.with(CommandFlags::FAST), (plan_multi, finish_ok))
        .also(CommandFlags::ALLOW_BUSY)
        .role(CommandRole::Multi)
        .docs(CommandGroup::Transactions, "1.2.0", "Starts a transaction."),
    Command::new(
        "exec",
        1,
        IMMEDIATE.with(CommandFlags::ATOMIC).with(CommandFlags::RUNS_QUEUE),
        (plan_nothing, finish_ok),
    )
    .docs(CommandGroup::Transactions, "1.2.0", "Executes the queued commands of a transaction."),
    Command::new("discard", 1, IMMEDIATE.with(CommandFlags::FAST), (plan_discard, finish_ok))
        .also(CommandFlags::ALLOW_BUSY)
        .docs(CommandGroup::Transactions, "2.0.0", "Discards the queued commands and unwatches all keys."),
    Command::new("watch key ...", -2, IMMEDIATE.with(CommandFlags::FAST), (plan_watch, finish_watch))
        .also(CommandFlags::ALLOW_BUSY)
        .keys(KeyRange::ALL)
        .key_flags(&["RO"])
        .docs(CommandGroup::Transactions, "2.2.0", "Watches keys, so that EXEC aborts if any of them changes."),
    Command::new("unwatch", 1, CommandFlags::UNBATCHED.with(CommandFlags::FAST), (plan_nothing, finish_unwatch))
        .also(CommandFlags::ALLOW_BUSY)
        .docs(CommandGroup::Transactions, "2.2.0", "Unwatches all keys."),
];

fn plan_multi(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    if planning.session.queue.is_some() {
        return Err(CommandError::text("ERR MULTI calls can not be nested"));
    }
    planning.session.queue = Some(CommandQueue::default());
    planning.session.sync_txn_counts();
    Ok(())
}

fn plan_discard(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    if planning.session.queue.is_none() {
        return Err(CommandError::text("ERR DISCARD without MULTI"));
    }
    planning.session.discard();
    Ok(())
}

fn plan_watch(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if planning.session.queue.is_some() {
        return Err(CommandError::text("ERR WATCH inside MULTI is not allowed"));
    }
    planning.session.watched.begin_watch();
    for index in 1..args.count() {
        planning.push_op(args, index, Action::Fingerprint);
    }
    Ok(())
}

fn finish_watch(finishing: &mut FinishContext<'_>) -> FinishResult {
    let database = finishing.session.database;
    for (index, operation) in (1..finishing.args.count()).zip(finishing.first..) {
        if let Outcome::Fingerprint(seen) = finishing.batch.outcome(operation) {
            let key = finishing.args.get(index).to_vec();
            let absent = AbsentWatch::start(finishing.services.coordinator.replica(), database, &key, seen);
            let watched = Watched { database, key, fingerprint: seen, checked_until: None };
            if finishing.session.watched.count() < MAX_ANNOUNCED_KEYS {
                finishing.services.watches.announce(watched.as_key());
            }
            if !finishing.session.watched.add(watched, absent) {
                finishing.session.sync_txn_counts();
                return finishing.fail(&CommandError::text(
                    "ERR too many watched keys; this key and the following ones are not watched",
                ));
            }
        }
    }
    finishing.session.watched.finish_watch();
    finishing.session.sync_txn_counts();
    finishing.ok()
}

fn finish_unwatch(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.session.watched = WatchList::default();
    finishing.session.sync_txn_counts();
    finishing.ok()
}
