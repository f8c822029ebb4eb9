//! ACL LOG: this node's recent denials and failed logins.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use annulus_resp::{Digits, Reply};
use parking_lot::Mutex;

use crate::command::connection::client::client_line;
use crate::command::context::Services;
use crate::session::{Client, Denial, MAX_LOGGED_NAME_BYTES};

/// A denial is added to an equal entry if that is among this many newest ones, and at most this old.
const GROUPED_ENTRIES: usize = 10;
const GROUPED_MS: u64 = 60_000;

/// Where a command was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DenialContext {
    /// When the client sent it.
    TopLevel,
    /// When it was queued, or at `EXEC`.
    Multi,
    /// In a script.
    Script,
}

/// Where and when a command was refused.
#[derive(Clone, Copy)]
pub(crate) struct DenialSource<'a> {
    /// The client's connection.
    pub client: &'a Client,
    /// The name of the command that the client sent.
    pub command: &'a str,
    /// Where it was refused.
    pub context: DenialContext,
    /// Milliseconds since the Unix epoch.
    pub now_ms: u64,
}

#[derive(Clone)]
struct LogEntry {
    id: u64,
    count: u64,
    denial: Denial,
    context: DenialContext,
    user: Vec<u8>,
    created_ms: u64,
    last_ms: u64,
    client_info: String,
}

/// The entries, newest first.
#[derive(Default)]
pub(super) struct DenialLog {
    entries: Mutex<VecDeque<LogEntry>>,
    next_id: AtomicU64,
}

impl DenialLog {
    fn record(&self, mut entry: LogEntry, limit: usize) {
        let mut entries = self.entries.lock();
        let is_equal = |known: &LogEntry| {
            (&known.denial, known.context, &known.user) == (&entry.denial, entry.context, &entry.user)
                && known.last_ms.abs_diff(entry.last_ms) <= GROUPED_MS
        };
        let equal = entries.iter().take(GROUPED_ENTRIES).position(is_equal);
        if let Some(known) = equal.and_then(|index| entries.remove(index)) {
            entry.id = known.id;
            entry.created_ms = known.created_ms;
            entry.count += known.count;
        } else {
            entry.id = self.next_id.fetch_add(1, Ordering::Relaxed);
        }
        entries.push_front(entry);
        entries.truncate(limit);
    }

    pub(super) fn clear(&self) {
        self.entries.lock().clear();
    }

    /// Replies with the `count` newest entries.
    pub(super) fn reply(&self, reply: &mut Reply<'_>, count: usize, now_ms: u64, digits: Digits) {
        let entries: Vec<LogEntry> = self.entries.lock().iter().take(count).cloned().collect();
        reply.array(entries.len());
        for LogEntry { id, count, denial, context, user, created_ms, last_ms, client_info } in &entries {
            reply.map(10);
            reply.bulk(b"count");
            reply.integer(*count as i64);
            let context = match context {
                DenialContext::TopLevel => "toplevel",
                DenialContext::Multi => "multi",
                DenialContext::Script => "lua",
            };
            let texts = [
                ("reason", denial.reason.name().as_bytes()),
                ("context", context.as_bytes()),
                ("object", &denial.object),
                ("username", user),
            ];
            for (field, text) in texts {
                reply.bulk(field.as_bytes());
                reply.bulk(text);
            }
            reply.bulk(b"age-seconds");
            reply.double(now_ms.saturating_sub(*last_ms) as f64 / 1000.0, digits);
            reply.bulk(b"client-info");
            reply.bulk(client_info.as_bytes());
            let numbers = [("entry-id", id), ("timestamp-created", created_ms), ("timestamp-last-updated", last_ms)];
            for (field, number) in numbers {
                reply.bulk(field.as_bytes());
                reply.integer(*number as i64);
            }
        }
    }
}

impl Services {
    /// Counts and logs that a connection's user was refused something.
    pub(crate) fn record_denial(&self, denial: Denial, source: DenialSource<'_>) {
        self.record_denial_of(&source.client.user_name(), denial, source);
    }

    /// Like [`Services::record_denial`], for a user that the connection does not have.
    pub(in crate::command) fn record_denial_of(&self, user: &[u8], denial: Denial, source: DenialSource<'_>) {
        let DenialSource { client, command, context, now_ms } = source;
        self.stats.count_denial(denial.reason);
        let mut client_info = client_line(client, now_ms, command);
        client_info.truncate(client_info.floor_char_boundary(MAX_LOGGED_NAME_BYTES));
        client_info.shrink_to_fit();
        let user = user[..user.len().min(MAX_LOGGED_NAME_BYTES)].to_vec();
        let entry =
            LogEntry { id: 0, count: 1, denial, context, user, created_ms: now_ms, last_ms: now_ms, client_info };
        self.users.log.record(entry, self.users.log_max_len());
    }
}
