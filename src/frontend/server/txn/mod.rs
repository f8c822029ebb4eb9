//! Transactions: `EXEC`, scripts, and multi-key commands that read before they write (MSETNX, RENAME, BITOP).
//!
//! All of them go through one runner, [`runner::Txn::run`], which makes attempts in a [`runner::TxnScope`], rolls back those that
//! abort, and asks `policy` what to do next.
//!
//! | scope | file | where | isolation |
//! | --- | --- | --- | --- |
//! | `Local` | `local.rs` | standalone node | locks on the keys |
//! | `Exclusive` | `exclusive.rs` | standalone node | all other writers wait |
//! | `Keyless` | `keyless.rs` | any node of a cluster | none, until it uses a key |
//! | `Locking` | `locking.rs` | leader of a transaction log | locks on a majority of each key's replicas |
//!
//! `route.rs` chooses the scope and the node in a cluster, and `forward.rs` takes the transaction there. One that only reads
//! first tries `read_only.rs`, which needs no locks.
//!
//! `long.rs` moves commands that would keep other clients waiting to a thread of their own.
//!
//! To add a scope, add a variant to `TxnScope` and a file with its `attempt`. The compiler then asks for an arm in the runner and
//! for rows in the two tables of `policy.rs`.
//!
//! Invariant: nothing is awaited while shards of the local store are locked.
//! Invariant: replies and messages of writes that do not reach the log are rolled back.

mod cause;
mod command;
mod documents;
mod encode;
mod exclusive;
mod exec;
mod forward;
mod keyless;
mod keys;
mod local;
mod locking;
mod log_route;
mod long;
mod policy;
mod publish;
mod read_only;
mod route;
mod runner;
mod script;
mod split;
mod thread;
mod watch;
mod written;

use std::ops::Range;

use annulus_base::types::Args;
use annulus_kv::wire::CommandVerdict;

use crate::command::{CommandFlags, ResolvedCommand};
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::Connection;
use crate::server::pipeline::command::{ExecContext, ParsedCommand};

pub(super) use cause::{FailureCause, OnFailure};
pub(super) use encode::TxnHeader;
pub(super) use keys::{is_multi_key_read_txn, needs_whole_store, touches_keys};
pub(super) use policy::MAX_TXN_REPLY_BYTES;
pub(super) use runner::{Abort, TxnOutcome};

impl Connection {
    /// Runs `EXEC` or one atomic command and writes its reply.
    pub(super) async fn run_atomic(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> CommandVerdict {
        let BufferSet { input, spans: all, batch, output, entries, replies, .. } = work;
        let reactor = &*self.reactor;
        let is_standalone = reactor.services.coordinator.is_standalone();
        let session = &mut self.session;
        let services = &*reactor.services;
        let before = output.len();
        let mut stage = ExecContext { session, services, batch, output, is_isolated: is_standalone, is_counted: true };
        let command = ParsedCommand { resolved, args: Args::new(input, &all[spans.clone()]) };
        if services.monitors.is_active() {
            stage.session.script_trace = Some(Box::default());
        }
        let verdict = match resolved.command.flags.has(CommandFlags::RUNS_QUEUE) {
            true => {
                reactor.run_exec(&mut stage, &command).await;
                CommandVerdict::Done
            }
            false => reactor.run_atomic_command(&mut stage, &command).await,
        };
        stage.session.remote_subscribers = None;
        stage.log_flushes();
        if !stage.session.script_denials.is_empty() {
            stage.log_script_denials(resolved.command.name);
        }
        if stage.session.script_trace.is_some() {
            stage.feed_monitors(command.is_script().then_some(command).as_slice());
        }
        *replies += usize::from(output.len() > before);
        self.session.replies.end_command();
        entries.push(RequestEntry { spans, operations: 0..0, step: RequestStep::Finish(resolved) });
        verdict
    }
}
