//! Both sides of a forwarded transaction: the origin, which is its client's node, and the leader of its log.
//!
//! Invariant: after a lost answer, the origin sends a transaction again only once the log has fenced the earlier attempt.

use std::collections::BTreeSet;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_kv::coordinator::{AttemptOutcome, ForwardedReply};
use annulus_kv::replica::{Failure, GLOBAL_LOG};
use annulus_kv::wire::{CommandVerdict, ErrorKind};
use annulus_resp::split_replies;

use crate::command::{CommandError, CommandFlags, OwnedArgs, resolve};
use crate::server::buffer_pool::ForwardRoute;
use crate::server::connection::Reactor;
use crate::server::pipeline::command::{ExecContext, ParsedCommand};
use crate::server::scripts::{NO_SCRIPT, ScriptRuntime};
use crate::server::txn::cause::FailureCause;
use crate::server::txn::encode::{DecodedTxn, TxnHeader, decode_exec, encode_exec};
use crate::server::txn::exec::queued_commands;
use crate::server::txn::route::{ClusterTxn, TxnKind, TxnSource};
use crate::server::txn::runner::TxnOutcome;
use crate::server::txn::script::{for_forwarding, inline_sources, is_cached};

/// The reply to each command of a forwarded transaction if one of them is of a later release.
const UNKNOWN_TO_LEADER: CommandError = CommandError::new(
    ErrorKind::Limit,
    "ERR the node that has to run this transaction does not know one of its commands; upgrade all nodes",
);

impl Reactor {
    /// Makes one attempt on the leader of `log`, which `key` identifies. Returns `None` if the attempt was lost, with no effect.
    pub(super) async fn forward_txn(
        &self,
        exec: &mut ExecContext<'_>,
        txn: ClusterTxn<'_>,
        log: PartitionId,
        route: &ForwardRoute,
        key: Option<&[u8]>,
    ) -> Option<TxnOutcome> {
        let txns = self.services.coordinator.transactions()?;
        let receipt = exec.batch.receipt().cloned();
        // The leader usually has the scripts too, and those of job queues have tens of kilobytes.
        let mut scripts = txn.commands.iter().filter(|command| command.is_script() && !command.is_function());
        let mut omits_sources = scripts.all(|command| is_cached(command, &self.services.scripts) == Some(true));
        let wants_script_keys = exec.session.script_keys.is_some();
        let (attempt, mut replied) = loop {
            let attempt = txns.begin_attempt(log, exec.session.client.id.0);
            let attempt_header = attempt.header();
            let header = TxnHeader {
                kind: txn.kind,
                omits_sources,
                wants_script_keys,
                attempt: &attempt_header,
                role: txn.role,
            };
            let encoded = self.encode_txn(txn, header, key);
            match self.forward_one(route, exec.session, encoded.args(), receipt.as_deref()).await {
                Ok(reply) if omits_sources && reply.verdict == CommandVerdict::UnknownScript => omits_sources = false,
                replied => break (attempt, replied),
            }
        };
        let is_lost = replied.as_ref().map_or_else(may_have_run, |reply| reply.verdict == CommandVerdict::Unknown);
        if is_lost {
            match Box::pin(txns.look_up(&attempt, txn.levels.write)).await {
                AttemptOutcome::Committed { reply, executor } => replied = Ok(committed(reply, executor)),
                AttemptOutcome::Unconfirmed(failure) => replied = Err(failure),
                AttemptOutcome::NotExecuted => return None,
                AttemptOutcome::Unknown => {}
            }
        }
        Some(match replied {
            Ok(reply) => exec.accept_replies(txn, log, reply),
            Err(Failure::NotFirst) => TxnOutcome::NotLeader,
            Err(failure) if may_have_run(&failure) => {
                exec.record_unanswered(txn);
                exec.fail_all(txn.commands, &CommandError::from(&failure));
                TxnOutcome::Unknown
            }
            Err(failure) => txn.fail(exec, &failure),
        })
    }

    /// Unless the sources are omitted, the first call of each script carries its source. A call whose source is unknown or invalid is
    /// sent as it is, and the leader reports the error.
    fn encode_txn<'a>(&self, txn: ClusterTxn<'a>, header: TxnHeader<'_>, key: Option<&[u8]>) -> OwnedArgs {
        let mut sent = BTreeSet::new();
        let eval = |command: &ParsedCommand<'a>| {
            let is_first_call = command.is_valid_script_call() && sent.insert(command.args.get(1));
            if is_first_call { for_forwarding(command, &self.services).ok() } else { None }
        };
        let evals: Vec<_> = if header.omits_sources { Vec::new() } else { txn.commands.iter().map(eval).collect() };
        let commands = txn.commands.iter().enumerate().map(|(index, command)| match evals.get(index) {
            Some(Some(eval)) => eval.args(),
            _ => command.args,
        });
        encode_exec(commands, txn.unit_starts, txn.watched, header, key)
    }
}

fn may_have_run(failure: &Failure) -> bool {
    !matches!(failure, Failure::NotFirst | Failure::Unavailable(_))
}

fn committed(bytes: Vec<u8>, node: NodeNumber) -> ForwardedReply {
    ForwardedReply { verdict: CommandVerdict::Done, bytes, node, error: None }
}

impl ExecContext<'_> {
    /// Takes over the leader's answer to [`ExecContext::run_forwarded_txn`].
    fn accept_replies(&mut self, txn: ClusterTxn<'_>, log: PartitionId, mut reply: ForwardedReply) -> TxnOutcome {
        self.detach_script_keys(txn, &mut reply);
        self.detach_written_keys(&mut reply);
        let outcome = match reply.verdict {
            CommandVerdict::Changed => return TxnOutcome::WatchChanged,
            CommandVerdict::NeedsGlobalLog => return TxnOutcome::Elsewhere(GLOBAL_LOG),
            CommandVerdict::NeedsLongLog => return TxnOutcome::TooLongFor(log),
            CommandVerdict::NotLeader => return TxnOutcome::NotLeader,
            CommandVerdict::UnknownScript => return txn.refuse(self, &NO_SCRIPT, FailureCause::Refused),
            CommandVerdict::Sequential => TxnOutcome::Failed(FailureCause::CheaperApart),
            CommandVerdict::Done | CommandVerdict::Nothing => TxnOutcome::Done,
            CommandVerdict::TooLarge => TxnOutcome::Failed(FailureCause::TooLarge),
            CommandVerdict::Refused | CommandVerdict::WrongType => TxnOutcome::Failed(FailureCause::Refused),
            CommandVerdict::Busy => TxnOutcome::Failed(FailureCause::Busy),
            CommandVerdict::Failed => TxnOutcome::Failed(FailureCause::Unavailable),
            CommandVerdict::Killed => TxnOutcome::Killed,
            CommandVerdict::Unknown => TxnOutcome::Unknown,
        };
        let was_counted = self.is_counted;
        self.is_counted &= !matches!(outcome, TxnOutcome::Failed(cause) if !txn.on_failure().replies(cause));
        for (command, bytes) in txn.commands.iter().zip(split_replies(&reply.bytes)) {
            let before = self.output.len();
            self.write_forwarded(&reply, bytes);
            self.end(before, Some(command.resolved));
        }
        self.is_counted = was_counted;
        if txn.commands.iter().any(|command| !command.resolved.command.flags.has(CommandFlags::READONLY)) {
            self.session.record_write(txn.levels.write);
            self.session.record_executor(reply.node);
        }
        outcome
    }

    /// Runs a transaction that another node has forwarded. Its replies are concatenated; there are none if it did not run.
    /// Returns `None` if this node cannot decode it or lead its log, so that the next candidate has to.
    pub(in crate::server) async fn run_forwarded_txn(
        &mut self,
        header: TxnHeader<'_>,
        body: &[u8],
        scripting: &ScriptRuntime,
    ) -> Option<CommandVerdict> {
        let DecodedTxn { queue, unit_starts, watched } = decode_exec(body)?;
        let services = self.services;
        self.session.in_exec = header.kind == TxnKind::Exec;
        self.session.script_keys = header.wants_script_keys.then(Box::default);
        let mut commands = queued_commands(&queue);
        if commands.len() < queue.count() {
            (0..queue.count()).for_each(|_| self.write_error(&UNKNOWN_TO_LEADER));
            return Some(CommandVerdict::Failed);
        }
        let lacks_script = commands.iter().any(|command| is_cached(command, &services.scripts) == Some(false));
        if lacks_script && header.omits_sources {
            return Some(CommandVerdict::UnknownScript);
        }
        let evals = if lacks_script { inline_sources(&commands, &services.scripts) } else { Vec::new() };
        for (command, eval) in commands.iter_mut().zip(&evals) {
            if let Some(args) = eval.as_ref().map(OwnedArgs::args) {
                *command = resolve(args).map_or(*command, |resolved| ParsedCommand { resolved, args });
            }
        }
        let txns = services.coordinator.transactions()?;
        let attempt = txns.accept_attempt(header.attempt)?;
        if !txns.may_lead_log(attempt.log) {
            return None;
        }
        let txn = ClusterTxn {
            watched: &watched,
            unit_starts: &unit_starts,
            role: header.role,
            ..ClusterTxn::new(&commands, header.kind, self.session_levels())
        };
        let outcome = txn.run_here(self, scripting, Some(attempt.log), TxnSource::Peer(attempt)).await;
        let reads = |command: &ParsedCommand<'_>| command.resolved.command.flags.has(CommandFlags::READONLY);
        if outcome == TxnOutcome::Done && txn.kind == TxnKind::Pipeline && commands.iter().any(reads) {
            // The origin cannot tell hits from misses.
            services.stats.count_lookups(self.batch.lookups(0, self.batch.done()));
        }
        if outcome.has_replies() {
            self.attach_written_keys();
        }
        Some(match outcome {
            TxnOutcome::Done => CommandVerdict::Done,
            TxnOutcome::Killed => CommandVerdict::Killed,
            TxnOutcome::Unknown => CommandVerdict::Unknown,
            TxnOutcome::Failed(cause) => cause.verdict(),
            TxnOutcome::WatchChanged | TxnOutcome::WatchUnknown(_) => CommandVerdict::Changed,
            TxnOutcome::Elsewhere(_) => CommandVerdict::NeedsGlobalLog,
            TxnOutcome::TooLongFor(_) => CommandVerdict::NeedsLongLog,
            TxnOutcome::NotLeader => CommandVerdict::NotLeader,
        })
    }
}
