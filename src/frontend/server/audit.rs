//! Logs who has flushed a database or the scripts, changed libraries, users, settings or the ring, or stopped the node. The
//! client's node writes the line.
//!
//! A flush in a transaction or script may be rolled back, or run on another node. It is collected in the session, returns
//! with the replies (`txn/written.rs`), and is logged when the transaction has ended.

use annulus_base::types::plain;
use annulus_kv::wire::{ErrorClass, ErrorKind};

use crate::command::{CommandFlags, CommandRole};
use crate::server::pipeline::command::{ExecContext, ParsedCommand};

impl ExecContext<'_> {
    /// Records an audited command whose reply starts at `reply_start`, unless it was refused.
    #[cold]
    #[inline(never)]
    pub(super) fn audit(&mut self, parsed: &ParsedCommand<'_>, reply_start: usize) {
        let command = parsed.resolved.command;
        let error = self.error_at(reply_start);
        let has_succeeded = error.is_none();
        if !has_succeeded && error != Some(ErrorClass::unknown_effect(ErrorKind::Timeout)) {
            return;
        }
        if command.flags.has(CommandFlags::GLOBAL) {
            self.session.flushes.insert((command.role == CommandRole::FlushDb).then_some(self.session.database));
            if !has_succeeded {
                self.session.flushes.mark_uncertain();
            }
            if !self.is_isolated {
                self.log_flushes();
            }
            return;
        }
        let reply = self.output.get(reply_start..).unwrap_or_default();
        if let Some(line) = self.services.describe_change(command, parsed.args, reply) {
            self.log_change(&line, has_succeeded);
        }
    }

    /// Logs the flushes among `commands`, whose executor has not answered.
    pub(super) fn audit_unanswered(&self, commands: &[ParsedCommand<'_>]) {
        let commands = commands.iter().map(|parsed| parsed.resolved.command);
        for command in commands.filter(|command| command.flags.has(CommandFlags::AUDITED)) {
            self.log_change(command.name.to_ascii_uppercase().as_bytes(), false);
        }
    }

    /// Logs the flushes that the session has collected.
    #[inline]
    pub(super) fn log_flushes(&mut self) {
        let flushes = std::mem::take(&mut self.session.flushes);
        if !flushes.is_empty() {
            flushes.commands().for_each(|command| self.log_change(command.as_bytes(), flushes.is_certain()));
        }
    }

    /// Leaves a trace on the executor, in case the client's node never learns of the flushes.
    pub(super) fn log_forwarded_flushes(&self) {
        let flushes = self.session.flushes;
        if !flushes.is_empty() {
            for command in flushes.commands() {
                tracing::info!(
                    command,
                    outcome = outcome(flushes.is_certain()),
                    "ran a flush for another node's client"
                );
            }
        }
    }

    #[cold]
    fn log_change(&self, command: &[u8], is_certain: bool) {
        let escape = |bytes: &[u8]| plain(&String::from_utf8_lossy(bytes)).into_owned();
        let client = &self.session.client;
        let user = escape(&client.user_name());
        tracing::info!(command = escape(command), user, client = %client.address, outcome = outcome(is_certain), "audit");
    }
}

fn outcome(is_certain: bool) -> &'static str {
    if is_certain { "done" } else { "unknown" }
}
