//! Where the permissions of users are enforced. Every place calls [`User::check`](crate::session::User::check).
//!
//! | command | checked | on |
//! | --- | --- | --- |
//! | sent by a client | before it is planned, queued or forwarded | the client's node |
//! | queued | again at `EXEC` | the client's node |
//! | blocked | again before each retry | the client's node |
//! | called by a script | before it is planned | the node that runs the script, with the rules of the client's node |
//!
//! Commands that the server derives from an allowed one are not checked, such as the LLEN before a BLPOP, the SETs of an
//! MSET, or the EVAL that carries the source of an EVALSHA.
//!
//! Invariant: a connection's commands are judged only by its own node's rules, and denials are logged there.

use annulus_base::types::Args;

use crate::command::{CommandError, DenialContext, DenialSource, ResolvedCommand};
use crate::server::connection::Connection;
use crate::server::pipeline::command::{ExecContext, ParsedCommand};

impl Connection {
    /// Returns the error, and logs the denial, if the connection's user may not run this command.
    pub(super) fn permission_error(&self, resolved: ResolvedCommand, args: Args<'_>) -> Option<CommandError> {
        let client = &*self.session.client;
        let reactor = &self.reactor;
        let forbidden = client.with_restricted_user(|user| user.check(resolved, args))?.err()?;
        let context = if self.session.queue.is_some() { DenialContext::Multi } else { DenialContext::TopLevel };
        let source = DenialSource { client, command: resolved.command.name, context, now_ms: reactor.clock.wall_ms() };
        let error = forbidden.error();
        reactor.services.record_denial(forbidden.denial, source);
        reactor.services.stats.count_rejected(resolved.index);
        Some(error)
    }
}

impl ExecContext<'_> {
    /// Replaces the queued commands that have become forbidden with ones that reply with an error. As in Redis, the
    /// others still run.
    pub(super) fn recheck_queue(&self, commands: &mut [ParsedCommand<'_>]) {
        let client = &*self.session.client;
        let Some(user) = client.restricted_user() else { return };
        let source =
            DenialSource { client, command: "exec", context: DenialContext::Multi, now_ms: self.batch.now_ms() };
        for part in commands {
            if let Err(forbidden) = user.check(part.resolved, part.args) {
                part.resolved.command = forbidden.replacement();
                self.services.record_denial(forbidden.denial, source);
            }
        }
    }

    /// Logs what the scripts of the client's `command` were refused, on this node or on another.
    #[cold]
    pub(super) fn log_script_denials(&mut self, command: &str) {
        let client = &*self.session.client;
        let now_ms = self.batch.now_ms();
        let source = DenialSource { client, command, context: DenialContext::Script, now_ms };
        for denial in std::mem::take(&mut self.session.script_denials) {
            self.services.record_denial(denial, source);
        }
    }
}
