//! With `redis-replies yes`, closes a connection instead of telling it that replicas are missing.
//!
//! No error code would do: cluster clients leave a node at `CLUSTERDOWN`, Celery survives only `LOADING`, and a node cannot tell
//! them apart. All of them handle a lost connection.
//!
//! Invariant: no reply of a command that has taken effect is dropped, because clients send unanswered commands again.

use annulus_kv::wire::ErrorClass;
use annulus_resp::split_replies;

use crate::command::{Command, CommandFlags, CommandRole, EXEC_ABORT_PREFIX};
use crate::server::buffer_pool::{BufferSet, RequestEntry, RequestStep};
use crate::server::connection::Connection;

impl Connection {
    /// Follows each batch. Drops its last replies and ends the connection, if one of them reports an outage.
    #[inline]
    pub(super) fn close_after_outage(&mut self, work: &mut BufferSet) {
        if self.session.has_met_outage {
            self.close_like_redis(work);
        }
    }

    #[cold]
    fn close_like_redis(&mut self, work: &mut BufferSet) {
        self.session.has_met_outage = false;
        let is_enabled = self.reactor.services.admin.tunables().replies_as_redis();
        if !is_enabled || self.knows_error_codes() || work.is_partly_sent {
            return;
        }
        let replies = Vec::from_iter(split_replies(&work.output));
        let mut kept_bytes = work.output.len();
        let mut cause = None;
        for (reply, entry) in replies.into_iter().rev().zip(work.entries.iter().rev()) {
            match outage_error(entry, reply) {
                Some(error) => cause = Some(error),
                None if has_no_effect(entry) => {}
                None => break,
            }
            kept_bytes -= reply.len();
        }
        if let Some(error) = cause {
            self.reactor.warn_of_outage(&self.session.client.address, error);
            work.output.truncate(kept_bytes);
            self.session.closing = true;
        }
    }

    /// Whether the client has used Annulus's own commands, as the command-line tools do.
    fn knows_error_codes(&self) -> bool {
        let session = &self.session;
        session.levels != self.reactor.services.levels || session.ordering.is_some() || session.fence.is_some()
    }
}

/// The error in `reply`, if the command has failed as a whole for lack of replicas. An operator's command keeps its error.
fn outage_error<'a>(entry: &RequestEntry, reply: &'a [u8]) -> Option<&'a [u8]> {
    let is_outage = |error: &[u8]| ErrorClass::parse(error).is_some_and(|class| class.kind.is_outage());
    let flags = entry.step.command()?.command.flags;
    if flags.has(CommandFlags::ADMIN) {
        return None;
    }
    if !flags.has(CommandFlags::RUNS_QUEUE) {
        return is_outage(reply).then_some(reply);
    }
    if let Some(cause) = reply.get(1..).and_then(|line| line.strip_prefix(EXEC_ABORT_PREFIX)) {
        return is_outage(&[b"-", cause].concat()).then_some(reply);
    }
    let elements = reply.get(reply.iter().position(|byte| *byte == b'\n')? + 1..)?;
    if split_replies(elements).all(is_outage) { split_replies(elements).next() } else { None }
}

fn has_no_effect(entry: &RequestEntry) -> bool {
    matches!(entry.step, RequestStep::Queued)
        || entry.step.command().is_some_and(|resolved| {
            let Command { flags, role, .. } = resolved.command;
            flags.has(CommandFlags::READONLY) || flags.has(CommandFlags::CONSTANT) || *role == CommandRole::Multi
        })
}
