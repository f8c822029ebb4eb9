//! The host side of `redis.call`: executes the commands that a script calls and records the keys it needs but has not
//! locked.
//!
//! In a cluster each attempt costs a quorum round. A *speculative* attempt therefore continues past an unlocked key to
//! discover the next ones too: reads see no such key, and writes return 0. A script that walks through a thousand jobs
//! then needs only a few attempts.
//!
//! Invariant: an attempt that missed a key is discarded, however its script ends.

use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Args, Database, slot_of};
use annulus_env::Clock;
use annulus_kv::coordinator::{Batch, BatchProgress, ScriptView, TxnView};
use annulus_resp::{Digits, Protocol, Reply};
use annulus_script::{CommandHost, RunningScript, Stopped};

use crate::command::{CommandError, CommandFlags, FinishResult, ResolvedCommand, Services, resolve};
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};
use crate::server::scripts::calls::ScriptCalls;
use crate::server::txn::MAX_TXN_REPLY_BYTES;
use crate::session::{Denial, KeyUse, ScriptKeys, ScriptTrace, Session, User};

/// Maximum number of calls on unlocked keys that one attempt continues past.
const MAX_SPECULATIVE_CALLS: usize = 65_536;

/// The least time for which a script on a thread may go on from a guess without calling a command.
const MIN_GUESS_TIME: Duration = Duration::from_millis(100);

/// Maximum number of denials that the scripts of one command or transaction add to ACL LOG.
const MAX_DENIALS: usize = 128;

/// The locks under which a script's commands are executed.
pub(super) enum ScriptLocks<'a> {
    /// Locked keys, and the number of calls that may still be answered speculatively.
    Locked(&'a mut dyn TxnView, usize),
    /// The store's exclusive lock, which the batch owns.
    Exclusive,
}

impl<'a> ScriptLocks<'a> {
    pub(super) fn locked(locked: &'a mut dyn TxnView, speculates: bool) -> Self {
        ScriptLocks::Locked(locked, if speculates { MAX_SPECULATIVE_CALLS } else { 0 })
    }

    /// Whether the attempt is going to be discarded, because it has used keys that are not locked on their replicas yet.
    pub(super) fn is_speculative(&self) -> bool {
        matches!(self, ScriptLocks::Locked(locked, _) if locked.is_speculative())
    }

    /// Whether the attempt is going to be discarded, because it has used chunks that have to be fetched first.
    pub(super) fn has_missing_chunks(&self) -> bool {
        matches!(self, ScriptLocks::Locked(locked, _) if locked.has_missing_chunks())
    }
}

/// How far the operations of a command were executed.
#[derive(PartialEq, Eq)]
enum CallProgress {
    Done,
    /// One of them writes to a key that is not locked.
    UnlockedWrite,
}

/// Executes the commands that a script calls.
pub(super) struct ScriptHost<'a, 'l> {
    pub(super) session: &'a mut Session,
    pub(super) services: &'a Services,
    pub(super) batch: &'a mut Batch,
    pub(super) locks: ScriptLocks<'l>,
    /// Set if the script has a thread of its own, and so no deadline.
    pub(super) running: Option<(Arc<RunningScript>, &'a dyn Clock)>,
    pub(super) is_read_only: bool,
    /// The client's user, unless it may do everything.
    pub(super) user: Option<&'a User>,
    /// Receives what the user is refused.
    pub(super) denials: &'a mut Vec<Denial>,
    /// Receives the commands, if a client is monitoring.
    pub(super) trace: Option<&'a mut ScriptTrace>,
    /// Receives the keys of the commands, if the client tracks keys.
    pub(super) keys: Option<&'a mut ScriptKeys>,
    /// Keys that the script needs, or may need, and that are not locked.
    pub(super) missing: Vec<(Database, Vec<u8>)>,
    pub(super) calls: ScriptCalls,
}

impl ScriptHost<'_, '_> {
    /// Resolves a command and checks that the script may call it.
    fn admit(&mut self, args: Args<'_>) -> Result<ResolvedCommand, CommandError> {
        let resolved = resolve(args).map_err(|error| match error.is_wrong_arity() {
            true => CommandError::text("ERR Wrong number of args calling Redis command from script"),
            false => CommandError::text("ERR Unknown Redis command called from script"),
        })?;
        let flags = resolved.command.flags;
        if flags.has(CommandFlags::NOSCRIPT) || flags.has(CommandFlags::ADMIN) {
            return Err(CommandError::text("ERR This Redis command is not allowed from script"));
        }
        if let Some(forbidden) = self.user.and_then(|user| user.check(resolved, args).err()) {
            let error = forbidden.script_error();
            if self.denials.len() < MAX_DENIALS {
                self.denials.push(forbidden.denial);
            }
            return Err(error);
        }
        if self.is_read_only && (flags.has(CommandFlags::WRITE) || flags.has(CommandFlags::REPLICATES)) {
            return Err(CommandError::text("ERR Write commands are not allowed from read-only scripts."));
        }
        Ok(resolved)
    }

    /// Executes the operations before `until`.
    fn advance(&mut self, input: &[u8], until: usize) -> Result<CallProgress, Stopped> {
        let coordinator = &self.services.coordinator;
        let (locked, guesses) = match &mut self.locks {
            ScriptLocks::Locked(locked, guesses) => (&mut **locked, guesses),
            ScriptLocks::Exclusive => {
                coordinator.advance_script(ScriptView::Exclusive, self.batch, input, until);
                return Ok(CallProgress::Done);
            }
        };
        if coordinator.advance_script(ScriptView::Locked(locked), self.batch, input, until) != BatchProgress::Waiting {
            // A wrong guess may keep a script in a loop.
            if locked.is_speculative() {
                *guesses = guesses.checked_sub(1).ok_or(Stopped)?;
            }
            return Ok(CallProgress::Done);
        }
        let keys = self.batch.next_keys(input, until);
        let continues = keys.is_some() && *guesses > 0;
        *guesses = guesses.saturating_sub(1);
        // A key derived from a speculative reply may not be a real key of the script, so it must not cause a cross-slot
        // error.
        let slot = self.missing.first().map(|(database, key)| slot_of(*database, key));
        let in_same_slot =
            |(database, key): &(Database, Vec<u8>)| slot.is_none_or(|slot| slot_of(*database, key) == slot);
        self.missing.extend(keys.into_iter().flatten().filter(in_same_slot));
        if continues && coordinator.advance_script(ScriptView::Empty, self.batch, input, until) == BatchProgress::Done {
            return Ok(CallProgress::Done);
        }
        self.forget_planned();
        if continues { Ok(CallProgress::UnlockedWrite) } else { Err(Stopped) }
    }

    /// Discards unexecuted operations, because the next command's arguments are in a different buffer.
    fn forget_planned(&mut self) {
        let done = self.batch.done();
        self.batch.discard_from(done);
    }

    fn exec_context<'s>(&'s mut self, output: &'s mut Vec<u8>) -> ExecContext<'s> {
        let ScriptHost { session, services, batch, .. } = self;
        ExecContext { session, services, batch, output, is_isolated: true, is_counted: false }
    }
}

/// As in Redis, only the keys of read-only commands count as read.
#[cold]
fn record_keys(keys: &mut ScriptKeys, ResolvedCommand { command, .. }: ResolvedCommand, args: Args<'_>) {
    for (flag, usage) in [(CommandFlags::READONLY, KeyUse::Read), (CommandFlags::WRITE, KeyUse::Write)] {
        if command.flags.has(flag) {
            command.key_indexes(args).for_each(|index| keys.add(usage, args.get(index)));
        }
    }
}

impl CommandHost for ScriptHost<'_, '_> {
    fn digits(&self) -> Digits {
        self.services.digits()
    }

    fn call(&mut self, args: Args<'_>, protocol: Protocol, reply: &mut Vec<u8>) -> Result<(), Stopped> {
        let resolved = match self.admit(args) {
            Ok(resolved) => resolved,
            Err(error) => {
                self.calls.add_error(None, error.as_bytes());
                Reply::new(reply, protocol).error(error.as_bytes());
                return Ok(());
            }
        };
        self.calls.add(resolved.index);
        if let Some(trace) = &mut self.trace {
            trace.push(args, self.session.database);
        }
        if let Some(keys) = &mut self.keys {
            record_keys(keys, resolved, args);
        }
        self.session.protocol = protocol.version() as u8;
        let first = self.batch.len();
        let kept = self.batch.arena_bytes();
        let part = ParsedCommand { resolved, args };
        let before = reply.len();
        if let Some(mut run) = self.exec_context(reply).begin(&part, NO_LIMIT) {
            loop {
                if self.advance(args.buffer(), run.operations().end)? == CallProgress::UnlockedWrite {
                    reply.truncate(before);
                    Reply::new(reply, protocol).integer(0);
                    break;
                }
                if self.exec_context(reply).step_within(&mut run, &part, MAX_TXN_REPLY_BYTES) == FinishResult::Done {
                    if resolved.command.flags.has(CommandFlags::READONLY) {
                        self.calls.lookups += self.batch.lookups(run.operations().start, run.operations().end);
                    }
                    break;
                }
            }
        }
        if reply.get(before) == Some(&b'-') {
            self.calls.add_error(Some(resolved.index), &reply[before..]);
        }
        // The operations point into a buffer that the next command reuses.
        self.batch.drop_done(first);
        self.batch.truncate_arena(kept);
        if let Some((script, clock)) = self.running.as_ref()
            && self.locks.is_speculative()
        {
            // A wrong guess may also keep it in a loop that calls no command.
            let now = clock.monotonic();
            script.set_deadline(now, now + now.saturating_sub(script.since).max(MIN_GUESS_TIME));
        }
        // The script must not catch the error. An attempt that lacks data goes on, to find out what else it needs.
        if self.session.txn_error.is_some() && self.missing.is_empty() && !self.locks.is_speculative() {
            return Err(Stopped);
        }
        Ok(())
    }

    /// A number of receivers that the script discards needs no lookup.
    fn call_as_statement(&mut self, args: Args<'_>, protocol: Protocol, reply: &mut Vec<u8>) -> Result<(), Stopped> {
        let guessed = std::mem::take(&mut self.session.guessed_channels);
        let result = self.call(args, protocol, reply);
        self.session.guessed_channels = guessed;
        result
    }

    fn may_call(&self, args: Args<'_>) -> Option<bool> {
        let resolved = resolve(args).ok()?;
        Some(self.user.is_none_or(|user| user.check(resolved, args).is_ok()))
    }
}
