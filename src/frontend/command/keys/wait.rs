//! WAIT and WAITAOF, and the record of a connection's writes that they report on.
//!
//! The commands reply with what is known. Outside transactions and scripts, the server first waits until that is what
//! they ask for (`server/blocking/wait.rs`).
//!
//! One replica stands for Redis's master and is not counted.

use std::time::Duration;

use annulus_base::types::{Args, DATABASES, Database};
use annulus_kv::services::{AckCounter, Acks};
use annulus_model::quorum::ConsistencyLevel;
use annulus_resp::parse_i64;
use annulus_storage::Durability;

use crate::command::arguments::integer;
use crate::command::cluster::consistency::acknowledged_replicas;
use crate::command::context::{FinishContext, FinishResult, PlanContext, Services};
use crate::command::error::{CommandError, Result};
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup};
use crate::session::Session;

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("wait numreplicas timeout", 3, CommandFlags::UNBATCHED, (plan_wait, finish_wait))
        .role(CommandRole::Wait)
        .docs(
            CommandGroup::Generic,
            "3.0.0",
            "Waits until other replicas have the earlier writes of this connection, and returns their number.",
        ),
    Command::new("waitaof numlocal numreplicas timeout", 4, CommandFlags::UNBATCHED, (plan_wait, finish_waitaof))
        .role(CommandRole::Wait)
        .docs(
            CommandGroup::Generic,
            "7.2.0",
            "Waits until this node and other replicas have fsynced the earlier writes of this connection.",
        ),
];

/// What a WAIT or WAITAOF waits for.
pub(crate) struct WaitSpec {
    /// The counts that end the wait.
    pub goal: Acks,
    /// `None` for no limit.
    pub timeout: Option<Duration>,
}

impl Command {
    /// Whether this is WAIT or WAITAOF.
    #[must_use]
    pub(crate) fn waits_for_replicas(&self) -> bool {
        self.role == CommandRole::Wait
    }
}

impl WaitSpec {
    /// Parses the arguments of WAIT or WAITAOF.
    ///
    /// # Errors
    /// Redis's errors for invalid arguments.
    pub(crate) fn parse(args: Args<'_>) -> Result<WaitSpec> {
        // The master's copy counts too.
        let copies = |replicas: i64| if replicas > 0 { replicas as usize + 1 } else { 0 };
        let goal = if args.count() == 3 {
            Acks { stored: copies(integer(args.get(1))?), ..Acks::default() }
        } else {
            let local = integer(args.get(1))?;
            if !(0..=1).contains(&local) {
                return Err(CommandError::text("ERR value is out of range, value must between 0 and 1"));
            }
            let replicas = parse_i64(args.get(2)).filter(|replicas| *replicas >= 0);
            let replicas = replicas.ok_or(CommandError::text("ERR value is out of range, must be positive"))?;
            Acks { stored: 0, synced: copies(replicas).max(local as usize), is_synced_here: local == 1 }
        };
        match parse_i64(args.get(args.count() - 1)) {
            None => Err(CommandError::text("ERR timeout is not an integer or out of range")),
            Some(..0) => Err(CommandError::text("ERR timeout is negative")),
            Some(ms) => Ok(WaitSpec { goal, timeout: (ms > 0).then(|| Duration::from_millis(ms as u64)) }),
        }
    }
}

impl Services {
    /// Returns how many replicas are known to have each write that was acknowledged to `session`.
    pub(crate) fn known_acks(&self, session: &mut Session) -> Acks {
        let Some(counter) = AckCounter::new(&self.coordinator) else {
            let is_synced = session.write_levels.is_empty() || self.syncs_every_write();
            return Acks { stored: 1, synced: usize::from(is_synced), is_synced_here: is_synced };
        };
        let stored = acknowledged_replicas(self, session);
        session.writes.seal(stored);
        session.write_levels.clear();
        let all = Acks::complete(counter.replica_count());
        session.writes.acks(all).unwrap_or_else(|| Acks::complete(counter.live_replica_count()))
    }

    fn syncs_every_write(&self) -> bool {
        self.coordinator.replica().engine().durability() == Durability::Sync
    }
}

/// Records the keys that a command may write, in a cluster.
pub(in crate::command) fn record_written_keys(planning: &mut PlanContext<'_>, command: &Command, args: Args<'_>) {
    let (session, now) = (&mut *planning.session, planning.batch.now());
    if command.flags.has(CommandFlags::GLOBAL) {
        // A flush waits for a majority, whatever the level.
        session.record_write(ConsistencyLevel::Quorum);
    }
    if session.writes.has_any_key() {
        return;
    }
    let mut last = None;
    for index in command.key_indexes(args) {
        session.writes.add_key(session.database, args.get(index), now);
        last = Some(index);
    }
    let Some(last) = last else { return session.writes.add_any_key(now) };
    if command.flags.has(CommandFlags::ANY_DATABASE) || command.flags.has(CommandFlags::CHANGES_DATABASE) {
        let numbers = args.iter().skip(last + 1).filter_map(|argument| u8::try_from(parse_i64(argument)?).ok());
        for database in numbers.filter(|number| *number < DATABASES) {
            session.writes.add_key(Database(database), args.get(last), now);
        }
    }
}

fn plan_wait(_: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    WaitSpec::parse(args).map(drop)
}

fn reported_acks(finishing: &mut FinishContext<'_>) -> Acks {
    let services = finishing.services;
    match finishing.is_isolated {
        // The writes of the running script or transaction are not committed. On a standalone node they will be by the
        // time of the reply.
        true if services.coordinator.is_standalone() && services.syncs_every_write() => Acks::complete(1),
        true => Acks::default(),
        false => services.known_acks(finishing.session),
    }
}

fn finish_wait(finishing: &mut FinishContext<'_>) -> FinishResult {
    let acks = reported_acks(finishing);
    finishing.reply.integer(acks.stored.saturating_sub(1) as i64);
    FinishResult::Done
}

fn finish_waitaof(finishing: &mut FinishContext<'_>) -> FinishResult {
    let acks = reported_acks(finishing);
    finishing.reply.array(2);
    finishing.reply.integer(i64::from(acks.is_synced_here));
    finishing.reply.integer(acks.synced.saturating_sub(1) as i64);
    FinishResult::Done
}
