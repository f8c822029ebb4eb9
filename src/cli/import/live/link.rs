//! The replication link to one primary: asks for its snapshot and stream with PSYNC, and spools them.
//!
//! ```text
//! PSYNC ? -1, or PSYNC id offset+1
//! +CONTINUE [new id] | stream
//! +FULLRESYNC id offset | $length, RDB bytes | stream          from a file
//! +FULLRESYNC id offset | $EOF:mark, RDB bytes, mark | stream  diskless; the stream starts after the first ACK
//! ```
//!
//! The source sends empty lines while it prepares a snapshot. The link announces no listening port, so Sentinel cannot
//! reach it and never promotes it.
//!
//! Invariant: only applied offsets are acknowledged, so WAIT on the source counts the import only for data that Annulus
//! has.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::plain;
use annulus_env::Stream;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::client::ErrorReply;
use crate::import::connections::{is_transient, reply_error};
use crate::import::error::LiveError;
use crate::import::large::encode_request;
use crate::import::live::console::Console;
use crate::import::live::shard::Shard;
use crate::import::live::spool::{Spool, spool_error};
use crate::import::reader::{RdbReader, temporary_file};
use crate::import::source::{SourceClient, source_error};

/// The link counts as broken after this much silence. It is the default of Redis's `repl-timeout`.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
const ACK_INTERVAL: Duration = Duration::from_millis(500);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
const MIN_SNAPSHOT_DELAY: Duration = Duration::from_secs(1);
const MAX_SNAPSHOT_DELAY: Duration = Duration::from_secs(300);
const READ_BYTES: usize = 256 << 10;
const MAX_LINE_BYTES: u64 = 4096;
const MARK_BYTES: usize = 40;
/// Valkey sends a snapshot only in a format that the replica's version reads.
const VALKEY_VERSION: &str = "9.2.0";

type Socket = BufReader<Box<dyn Stream>>;

/// The link to one primary.
pub(super) struct Link {
    pub(super) shard: Arc<Shard>,
    pub(super) spool_dir: PathBuf,
    /// Reading pauses while this many bytes wait to be applied.
    pub(super) spool_bytes: u64,
    pub(super) console: Console,
}

enum LinkError {
    /// Another attempt may succeed.
    Broken(io::Error),
    /// The link broke after the source had begun to make a snapshot.
    SnapshotBroken(io::Error),
    Fatal(LiveError),
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> Self {
        LinkError::Broken(error)
    }
}

impl From<LiveError> for LinkError {
    fn from(error: LiveError) -> Self {
        LinkError::Fatal(error)
    }
}

impl Link {
    /// Keeps the link up until the task is cancelled or the shard fails.
    pub(super) async fn run(self) {
        let (mut is_reported, mut snapshot_delay) = (false, Duration::ZERO);
        loop {
            let address = self.shard.address();
            let broken = match self.synchronize(&address).await {
                Ok(socket) => {
                    is_reported = false;
                    self.receive_stream(socket, &address).await
                }
                Err(error) => Err(error),
            };
            match broken {
                Ok(()) => {}
                Err(LinkError::Fatal(error)) => return self.shard.fail(error),
                Err(LinkError::Broken(error)) if ErrorReply::text_of(&error).is_some_and(is_permanent) => {
                    return self.shard.fail(source_error(&address, &error));
                }
                Err(LinkError::Broken(error)) if !is_reported => {
                    is_reported = true;
                    self.console.warn(&format!("the link to {address} is down, and is being retried: {error}"));
                }
                Err(LinkError::Broken(_)) => {}
                Err(LinkError::SnapshotBroken(error)) => {
                    snapshot_delay = next_snapshot_delay(snapshot_delay);
                    self.console.warn(&format!(
                        "the snapshot of {address} broke off ({error}); retrying in {} s. If that happens again, raise \
                         `client-output-buffer-limit replica` on the source",
                        snapshot_delay.as_secs()
                    ));
                    sleep(snapshot_delay).await;
                }
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    /// Connects as a replica, and returns the socket where the stream starts.
    async fn synchronize(&self, address: &str) -> Result<Socket, LinkError> {
        let mut server = SourceClient::connect(address, &self.shard.access).await?;
        for option in [
            &["CLIENT", "SETNAME", "annulus-import"],
            &["REPLCONF", "version", VALKEY_VERSION],
            &["REPLCONF", "capa", "eof"],
            &["REPLCONF", "capa", "psync2"],
        ] {
            // Each is optional, and PSYNC fails too if replication is not allowed.
            match server.call(option).await {
                Err(error) if ErrorReply::text_of(&error).is_none() => return Err(error.into()),
                _ => {}
            }
        }
        let known = {
            let state = self.shard.state.lock();
            state.spool.as_ref().map(|spool| (state.id.clone(), (spool.end() + 1).to_string()))
        };
        let (id, next) = known.clone().unwrap_or(("?".to_owned(), "-1".to_owned()));
        let mut socket = BufReader::with_capacity(READ_BYTES, server.client.into_stream());
        send(&mut socket, &[b"PSYNC", id.as_bytes(), next.as_bytes()]).await?;
        let reply = read_line(&mut socket).await;
        let refusal = reply.as_ref().err().and_then(ErrorReply::text_of);
        if let Some(why) = refusal.filter(|why| known.is_none() && is_permanent(why)) {
            return Err(LiveError::NoReplication(format!("{address} refuses PSYNC ({})", why.trim_end())).into());
        }
        let reply = reply?;
        match (reply.split(' ').collect::<Vec<_>>().as_slice(), known) {
            (["+CONTINUE", new_id @ ..], Some(_)) => {
                let mut state = self.shard.state.lock();
                (state.id, state.has_started) = (new_id.first().map_or(id, |id| (*id).to_owned()), true);
                drop(state);
                self.console.event(&format!("resumed the stream of {address}"));
            }
            (["+FULLRESYNC", ..], Some(_)) => {
                let why = format!(
                    "{address} no longer has the writes that Annulus lacks (it has restarted, or its repl-backlog-size or client-output-buffer-limit is too small)"
                );
                return Err(LiveError::NeedsSnapshot(why).into());
            }
            (["+FULLRESYNC", id, offset], None) => {
                let offset = offset.parse().map_err(|_| unexpected(address, &reply))?;
                let snapshot = self.receive_snapshot(&mut socket, address).await.map_err(|error| match error {
                    LinkError::Broken(error) if !ErrorReply::text_of(&error).is_some_and(is_permanent) => {
                        LinkError::SnapshotBroken(error)
                    }
                    error => error,
                })?;
                let mut state = self.shard.state.lock();
                (state.id, state.has_started) = ((*id).to_owned(), true);
                (state.snapshot, state.spool) = (Some((snapshot, offset)), Some(Spool::new(&self.spool_dir, offset)));
            }
            _ => return Err(unexpected(address, &reply)),
        }
        self.shard.changed.notify_one();
        Ok(socket)
    }

    async fn receive_snapshot(&self, socket: &mut Socket, address: &str) -> Result<RdbReader, LinkError> {
        let disk_error = |error| spool_error(&self.spool_dir, &error);
        let file = temporary_file(&self.spool_dir).map_err(disk_error)?;
        let header = read_line(socket).await?;
        let mark = header.strip_prefix("$EOF:").map(str::as_bytes).filter(|mark| mark.len() == MARK_BYTES);
        let length = header.strip_prefix('$').and_then(|length| length.parse::<u64>().ok());
        let length = length.or(mark.map(|_| u64::MAX)).ok_or_else(|| unexpected(address, &header))?;
        let (mut received, mut tail) = (0, Vec::new());
        while received < length && mark != Some(&tail) {
            let bytes = timeout(SILENCE_TIMEOUT, socket.fill_buf()).await.map_err(io::Error::from)??;
            if bytes.is_empty() {
                return Err(closed().into());
            }
            let count = (bytes.len() as u64).min(length - received) as usize;
            file.write_at(&bytes[..count], received).map_err(disk_error)?;
            tail.extend_from_slice(&bytes[count.saturating_sub(MARK_BYTES)..count]);
            tail.drain(..tail.len().saturating_sub(MARK_BYTES));
            socket.consume(count);
            received += count as u64;
            self.shard.state.lock().snapshot_bytes = received;
        }
        Ok(RdbReader::new(Arc::new(file), received - mark.map_or(0, |mark| mark.len() as u64), 0))
    }

    /// Spools the stream and acknowledges what is applied. Returns when another server has become the primary.
    async fn receive_stream(&self, mut socket: Socket, address: &str) -> Result<(), LinkError> {
        let (mut ticks, mut heard_at, mut was_full) = (interval(ACK_INTERVAL), Instant::now(), false);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_full = {
                let state = self.shard.state.lock();
                state.spool.as_ref().is_some_and(|spool| spool.bytes_after(state.applied) >= self.spool_bytes)
            };
            if is_full {
                heard_at = Instant::now();
                if !std::mem::replace(&mut was_full, true) {
                    self.console.warn(&format!(
                        "the spool is full (--spool-max), so {address} buffers its writes and may drop the link"
                    ));
                }
            }
            tokio::select! {
                bytes = socket.fill_buf(), if !is_full => {
                    let bytes = Some(bytes?).filter(|bytes| !bytes.is_empty()).ok_or_else(closed)?;
                    let count = bytes.len();
                    self.shard.state.lock().spool.iter_mut().try_for_each(|spool| spool.append(bytes))?;
                    socket.consume(count);
                    self.shard.changed.notify_one();
                    heard_at = Instant::now();
                    continue;
                }
                () = self.shard.progressed.notified() => {}
                _ = ticks.tick() => {}
            }
            if self.shard.address() != address {
                return Ok(());
            }
            if heard_at.elapsed() >= SILENCE_TIMEOUT {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }
            // This also answers GETACK, as soon as the stream is applied up to that command.
            let applied = self.shard.state.lock().applied.to_string();
            send(&mut socket, &[b"REPLCONF", b"ACK", applied.as_bytes()]).await?;
        }
    }
}

/// Returns how long to wait before asking for yet another snapshot, each of which makes the source fork.
pub(super) fn next_snapshot_delay(last: Duration) -> Duration {
    (2 * last).clamp(MIN_SNAPSHOT_DELAY, MAX_SNAPSHOT_DELAY)
}

/// Returns whether an error reply would be the same for the next attempt.
fn is_permanent(why: &str) -> bool {
    !(is_transient(why) || why.starts_with("NOMASTERLINK ") || why.starts_with("ERR max number of clients"))
}

async fn send(socket: &mut Socket, words: &[&[u8]]) -> io::Result<()> {
    let sent = async {
        socket.write_all(&encode_request(words)).await?;
        socket.flush().await
    };
    timeout(SILENCE_TIMEOUT, sent).await?
}

/// Reads the next line that is not empty. An error reply becomes an `Err`.
async fn read_line(socket: &mut Socket) -> io::Result<String> {
    loop {
        let mut line = Vec::new();
        if timeout(SILENCE_TIMEOUT, (&mut *socket).take(MAX_LINE_BYTES).read_until(b'\n', &mut line)).await?? == 0 {
            return Err(closed());
        }
        match String::from_utf8_lossy(line.trim_ascii()).as_ref() {
            "" => {}
            text if text.starts_with('-') => return Err(reply_error(&text[1..])),
            _ if !line.ends_with(b"\n") => return Err(closed()),
            text => return Ok(text.to_owned()),
        }
    }
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the source closed the connection")
}

fn unexpected(address: &str, line: &str) -> LinkError {
    LiveError::Failed(format!("source {address}: unexpected reply to PSYNC: {}", plain(line))).into()
}
