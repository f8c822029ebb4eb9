//! `MONITOR`: the connections that receive the commands of this node's clients, and those that their scripts call.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use annulus_base::types::{Args, Database};
use parking_lot::Mutex;

use crate::session::{Client, ClientAddress, ClientId, OutputLimit, Session};

/// The set of monitoring connections.
#[derive(Default)]
pub struct Monitors {
    /// Their number, which every batch reads without taking the lock.
    count: AtomicUsize,
    clients: Mutex<BTreeMap<ClientId, Arc<Client>>>,
}

/// Maximum size of the lines in a [`ScriptTrace`].
const MAX_TRACE_BYTES: usize = 4 << 20;
/// Precedes the lines of each script in a [`ScriptTrace`]. Lines have only printable characters.
const SCRIPT_START: u8 = 0;

/// Where a command came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandSource<'a> {
    /// A client at this address.
    Client(&'a ClientAddress),
    /// A script.
    Script,
}

/// The commands that the scripts of one command or transaction have called, as MONITOR lines without a time. They are
/// shown once no retry can follow.
#[derive(Debug, Default)]
pub struct ScriptTrace {
    lines: Vec<u8>,
    /// The length at which the limit was reached.
    full_at: Option<usize>,
}

impl ScriptTrace {
    /// Starts the lines of the next script.
    pub(crate) fn begin_script(&mut self) {
        self.lines.push(SCRIPT_START);
    }

    /// Adds a command of the current script.
    #[cold]
    pub(crate) fn push(&mut self, args: Args<'_>, database: Database) {
        if self.full_at.is_some() {
            return;
        }
        let mut line = String::new();
        let fits = |bytes: usize| self.lines.len() + bytes <= MAX_TRACE_BYTES;
        if fits(args.iter().map(<[u8]>::len).sum()) {
            describe(args, database, CommandSource::Script, &mut line);
        }
        if line.is_empty() || !fits(line.len()) {
            self.full_at = Some(self.lines.len());
            line = format!("[{} lua] \"(further commands are not shown)\"\r\n", database.0);
        }
        self.lines.extend_from_slice(line.as_bytes());
    }

    /// Returns the encoded trace, which nodes send to each other.
    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.lines
    }

    /// Appends an encoded trace. Beyond the limit, only its scripts are counted.
    pub(crate) fn extend(&mut self, encoded: &[u8]) {
        let is_full = self.lines.len() > MAX_TRACE_BYTES;
        self.lines.extend(encoded.iter().filter(|byte| !is_full || **byte == SCRIPT_START));
    }

    /// Discards all but the first `bytes` of the encoded trace, because an attempt was rolled back.
    pub(crate) fn truncate(&mut self, bytes: usize) {
        self.lines.truncate(bytes);
        self.full_at = self.full_at.filter(|length| *length < bytes);
    }

    /// Returns the MONITOR lines of each script.
    pub(crate) fn scripts(&self, now_ms: u64) -> impl Iterator<Item = Vec<u8>> {
        let start = line_start(now_ms);
        self.lines.split(|byte| *byte == SCRIPT_START).skip(1).map(move |lines| {
            let lines = lines.split_inclusive(|byte| *byte == b'\n');
            lines.flat_map(|line| [start.as_bytes(), line]).collect::<Vec<_>>().concat()
        })
    }
}

impl Monitors {
    /// Whether any connection is monitoring.
    #[inline]
    #[must_use]
    pub(crate) fn is_active(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Adds a connection, and returns whether it was not monitoring before.
    pub(crate) fn add(&self, session: &Session) -> bool {
        let mut clients = self.clients.lock();
        let is_new = clients.insert(session.client.id, Arc::clone(&session.client)).is_none();
        self.count.store(clients.len(), Ordering::Relaxed);
        session.client.is_monitor.store(true, Ordering::Relaxed);
        is_new
    }

    /// Removes a connection, and returns whether it was monitoring.
    pub(crate) fn remove(&self, session: &Session) -> bool {
        if !self.is_active() {
            return false;
        }
        let mut clients = self.clients.lock();
        let did = clients.remove(&session.client.id).is_some();
        self.count.store(clients.len(), Ordering::Relaxed);
        session.client.is_monitor.store(false, Ordering::Relaxed);
        did
    }

    /// Sends a line to all monitors. Closes those whose pending output exceeds `limit`.
    pub(crate) fn broadcast(&self, line: &[u8], (limit, now_ms): (&OutputLimit, u64)) {
        for client in self.clients.lock().values() {
            let waiting = client.push_message(line) + client.reply_bytes.load(Ordering::Relaxed) as usize;
            if limit.is_exceeded(client, (waiting, now_ms)) {
                client.kill_at_output_limit();
            }
        }
    }
}

/// Formats a command's MONITOR line: time, database, source and quoted arguments.
#[must_use]
pub(crate) fn monitor_line(args: Args<'_>, database: Database, (caller, now_ms): (CommandSource<'_>, u64)) -> Vec<u8> {
    let mut line = line_start(now_ms);
    describe(args, database, caller, &mut line);
    line.into_bytes()
}

fn line_start(now_ms: u64) -> String {
    format!("+{}.{:06} ", now_ms / 1000, now_ms % 1000 * 1000)
}

/// Appends the part of a line that follows the time.
fn describe(args: Args<'_>, database: Database, caller: CommandSource<'_>, line: &mut String) {
    // Writing to a String cannot fail.
    let _ = match caller {
        CommandSource::Client(ClientAddress::Unix(path)) => write!(line, "[{} unix:{path}]", database.0),
        CommandSource::Client(address) => write!(line, "[{} {address}]", database.0),
        CommandSource::Script => write!(line, "[{} lua]", database.0),
    };
    for argument in args.iter() {
        line.push_str(" \"");
        argument.iter().for_each(|byte| quote(*byte, line));
        line.push('"');
    }
    line.push_str("\r\n");
}

fn quote(byte: u8, line: &mut String) {
    match byte {
        b'\\' | b'"' => line.extend(['\\', byte as char]),
        b'\n' => line.push_str("\\n"),
        b'\r' => line.push_str("\\r"),
        b'\t' => line.push_str("\\t"),
        0x07 => line.push_str("\\a"),
        0x08 => line.push_str("\\b"),
        b' '..=b'~' => line.push(byte as char),
        _ => drop(write!(line, "\\x{byte:02x}")),
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Args, Database, Span};

    use super::{CommandSource, monitor_line};
    use crate::session::ClientAddress;

    #[test]
    fn monitor_line_matches_redis() {
        let spans = [Span { start: 0, len: 3 }, Span { start: 3, len: 6 }];
        let args = Args::new(b"set\"\\\r\x00~\xff", &spans);
        let at = ClientAddress::Tcp("127.0.0.1:6".parse().expect("an address"));
        let line = monitor_line(args, Database(2), (CommandSource::Client(&at), 1_700_000_000_042));
        assert_eq!(line, b"+1700000000.042000 [2 127.0.0.1:6] \"set\" \"\\\"\\\\\\r\\x00~\\xff\"\r\n");
        let of_script = monitor_line(args.first(1), Database(0), (CommandSource::Script, 0));
        assert_eq!(of_script, b"+0.000000 [0 lua] \"set\"\r\n");
    }
}
