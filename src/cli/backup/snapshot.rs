//! The client side of the BACKUP command: opens a snapshot of a cluster, and reads it through any live node.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use annulus_base::types::{hash_slot, plain};
use annulus_frontend::command::rdb::{PagePart, PageSequence, Piece, checkpoint_slot, shows_import};
use annulus_storage::ScanRange;
use redis_protocol::resp2::types::OwnedFrame;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::Access;
use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::Pairs;
use crate::backup::progress::warn;
use crate::backup::restore_marker::MARKER_KEY;
use crate::client::{ErrorReply, NodeClient, pairs, unexpected_reply};
use crate::import::encode_request;
use crate::target::{Target, failure_at};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a failing start, and a failing read, are retried.
const START_RETRY_TIME: Duration = Duration::from_secs(20);
const READ_RETRY_TIME: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(200);
const RECORD_ATTEMPTS: usize = 3;
const TRANSIENT_ERRORS: [&str; 5] = ["BUSY ", "LOADING ", "TIMEOUT ", "TRYAGAIN ", "UNAVAILABLE "];
/// The errors for a request that the node does not know, or that the user may not send.
const UNSUPPORTED_ERRORS: [&str; 4] =
    ["ERR unknown subcommand", "ERR wrong number of arguments", "ERR syntax error", "NOPERM "];

/// An open snapshot.
pub(super) struct Snapshot {
    pub(super) token: String,
    pub(super) time_ms: u64,
    /// An estimate.
    pub(super) keys: u64,
    pub(super) cluster: String,
    /// The texts of the function libraries.
    pub(super) libraries: Vec<Vec<u8>>,
    /// The nodes that serve it. The one that the user named is first.
    pub(super) nodes: Vec<String>,
    /// The index of the node that answered last.
    live_node: AtomicUsize,
    target: Target,
    /// The keys read so far whose further concurrent values were left out.
    pub(super) keys_with_siblings: AtomicU64,
    has_unfinished_import: AtomicBool,
    has_unfinished_restore: AtomicBool,
    /// Whether a node has refused BACKUP RELEASE.
    cannot_release: AtomicBool,
}

impl Snapshot {
    /// Takes a snapshot of the cluster of the node at `place`. A request that was sent is awaited in spite of
    /// `interrupt`, because only its reply allows the snapshot to be released.
    pub(super) async fn start(place: &str, access: &Access, interrupt: &CancellationToken) -> Result<Arc<Snapshot>> {
        let failed = |why: &str| BackupError::Failed(failure_at("start a snapshot", place, &plain(why)));
        let target = Target::first_cluster(access);
        let begun = Instant::now();
        let reply = loop {
            let reply = match connect(place, &target).await {
                Ok(mut client) => call(&mut client, &[b"BACKUP", b"START"]).await,
                Err(error) if ErrorReply::is_loading(&error) => Ok(OwnedFrame::Error(error.to_string())),
                Err(error) => Err(error),
            };
            match reply.map_err(|error| failed(&error.to_string()))? {
                OwnedFrame::Error(why) if is_transient(&why) && begun.elapsed() < START_RETRY_TIME => {
                    interrupt.run_until_cancelled(sleep(RETRY_DELAY)).await.ok_or(BackupError::Interrupted)?;
                }
                OwnedFrame::Error(why) if why.starts_with("ERR unknown command") => {
                    return Err(failed("the server has no BACKUP command; it needs Annulus 0.2.0 or later"));
                }
                OwnedFrame::Error(why) => return Err(failed(&ErrorReply::parse(&why).to_string())),
                reply => break reply,
            }
        };
        Snapshot::parse(reply, place, &target).map(Arc::new).ok_or_else(|| failed(&unexpected_reply().to_string()))
    }

    /// Reads the reply of the node at `place` to BACKUP START or BACKUP STEP.
    pub(super) fn parse(reply: OwnedFrame, place: &str, target: &Target) -> Option<Snapshot> {
        let libraries = libraries_in(&reply)?;
        let reply = pairs(reply);
        let others = reply["nodes"].as_array()?.iter().filter_map(|node| node.as_str());
        Some(Snapshot {
            token: reply["token"].as_str()?.to_owned(),
            time_ms: reply["time"].as_u64()?,
            keys: reply["keys"].as_u64()?,
            cluster: reply["cluster"].as_str()?.to_owned(),
            libraries,
            nodes: std::iter::once(place).chain(others.filter(|node| *node != place)).map(str::to_owned).collect(),
            live_node: AtomicUsize::new(0),
            target: target.clone(),
            keys_with_siblings: AtomicU64::new(0),
            has_unfinished_import: AtomicBool::new(false),
            has_unfinished_restore: AtomicBool::new(false),
            cannot_release: AtomicBool::new(false),
        })
    }

    /// Warns if the snapshot was taken during a live import or a restore.
    pub(super) async fn detect_unfinished_work(&self) -> Result<()> {
        if self.detect_import().await? {
            warn("a live import is unfinished, so this copy may lack data of its source");
        }
        if self.detect_restore().await? {
            warn("a restore is running or was interrupted, so this copy may lack keys of that backup");
        }
        Ok(())
    }

    pub(super) fn has_unfinished_import(&self) -> bool {
        self.has_unfinished_import.load(Ordering::Relaxed)
    }

    pub(super) fn set_unfinished_import(&self, is_found: bool) {
        self.has_unfinished_import.store(is_found, Ordering::Relaxed);
    }

    /// Returns whether the snapshot was taken during a live import. If so, later readers correct its expiries.
    async fn detect_import(&self) -> Result<bool> {
        let is_found = self.search_slot(checkpoint_slot().0, shows_import).await?;
        self.set_unfinished_import(is_found);
        Ok(is_found)
    }

    /// Returns whether the snapshot was taken during a restore.
    async fn detect_restore(&self) -> Result<bool> {
        let is_marker = |piece: &Piece| piece.database == 0 && piece.key == MARKER_KEY;
        let decide = |pieces: &[Piece]| pieces.iter().find(|it| is_marker(it) || it.database > 0).map(is_marker);
        let is_found = self.search_slot(hash_slot(MARKER_KEY).0, decide).await?;
        self.has_unfinished_restore.store(is_found, Ordering::Relaxed);
        Ok(is_found)
    }

    /// Returns what [`Snapshot::detect_restore`] has found.
    pub(super) fn has_unfinished_restore(&self) -> bool {
        self.has_unfinished_restore.load(Ordering::Relaxed)
    }

    /// Reads the pages of `slot` until `decide` has an answer.
    async fn search_slot(&self, slot: u16, decide: impl Fn(&[Piece]) -> Option<bool>) -> Result<bool> {
        let mut reader = self.read((slot, slot));
        let is_found = loop {
            let Some(pieces) = reader.next().await? else { break false };
            if let Some(is_found) = decide(&pieces) {
                break is_found;
            }
        };
        // These keys will be read again.
        self.keys_with_siblings.store(0, Ordering::Relaxed);
        Ok(is_found)
    }

    /// Tells the cluster that the snapshot is stored as a complete backup. Returns the last error if no node records that.
    pub(super) async fn record_completion(&self) -> std::result::Result<(), String> {
        let time = self.time_ms.to_string();
        let mut last_error = String::new();
        for node in self.nodes.iter().cycle().skip(self.live_node.load(Ordering::Relaxed)).take(RECORD_ATTEMPTS) {
            let done =
                async { call(&mut connect(node, &self.target).await?, &[b"BACKUP", b"DONE", time.as_bytes()]).await };
            last_error = match timeout(2 * CONNECT_TIMEOUT, done).await {
                // Release 0.2.0 keeps no such record.
                Ok(Ok(OwnedFrame::Error(why))) if !why.starts_with("ERR unknown subcommand") => {
                    plain(&why).into_owned()
                }
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("{node} is not responding"),
            };
        }
        Err(last_error)
    }

    /// Returns the names and values of the cluster's `users` or `settings`. Warns and returns `None` if the node does
    /// not reveal them.
    pub(super) async fn metadata(&self, what: &str) -> Result<Option<Pairs>> {
        match self.read((0, 0)).call_with_retry(&[b"BACKUP", what.as_bytes()]).await? {
            OwnedFrame::Error(why) => {
                let why = match why.starts_with("NOPERM ") {
                    true if what == "users" => "the tool's user needs +backup|users and +acl|list",
                    true => &why[..],
                    false => "the node runs an older release",
                };
                warn(&format!("the backup has no {what}: {}", plain(why)));
                Ok(None)
            }
            reply => Ok(Some(parse_pairs(reply).ok_or_else(unexpected_reply)?)),
        }
    }

    /// Releases the snapshot. If no node answers, it expires by itself.
    pub(super) async fn end(&self) {
        for node in &self.nodes {
            let end = async {
                call(&mut connect(node, &self.target).await?, &[b"BACKUP", b"END", self.token.as_bytes()]).await
            };
            if matches!(timeout(CONNECT_TIMEOUT, end).await, Ok(Ok(OwnedFrame::SimpleString(_)))) {
                return;
            }
        }
    }

    /// Keeps the snapshot from expiring until the future is dropped, even while the jobs are busy with the location.
    pub(super) async fn keep_open(&self, interval: Duration) -> Infallible {
        loop {
            sleep(interval).await;
            // A read of a released slot keeps it too. Other errors are reported by the jobs' own reads.
            drop(self.read((0, 0)).read_with_retry(&[]).await);
        }
    }

    /// Starts reading the keys from the first to the last of these slots.
    pub(super) fn read(&self, slots: (u16, u16)) -> SnapshotReader<'_> {
        SnapshotReader {
            snapshot: self,
            slots,
            node: self.live_node.load(Ordering::Relaxed),
            client: None,
            pages: PageSequence::new(self.has_unfinished_import()),
            options: Vec::new(),
            since: None,
            has_lost_siblings: false,
            versions: HashMap::new(),
        }
    }
}

/// Reads a range of slots.
pub(super) struct SnapshotReader<'a> {
    snapshot: &'a Snapshot,
    slots: (u16, u16),
    /// The index of the node in use.
    node: usize,
    client: Option<NodeClient>,
    pages: PageSequence,
    /// The options of BACKUP READ.
    options: Vec<&'static [u8]>,
    /// The token of an earlier snapshot, whose unchanged keys are left out.
    since: Option<String>,
    has_lost_siblings: bool,
    /// Those in the last page, by position.
    versions: HashMap<Vec<u8>, Vec<u8>>,
}

impl SnapshotReader<'_> {
    /// Asks for siblings too, and only for what has changed since the snapshot with the token `since`. It does neither
    /// during an import, where all expiries must be corrected.
    pub(super) fn for_backup(mut self, is_throttled: bool, since: Option<String>) -> Self {
        if !self.pages.corrects_expiries() {
            self.options.push(b"SIBLINGS");
            self.since = since;
        }
        if is_throttled {
            self.options.push(b"THROTTLE");
        }
        self
    }

    /// Also asks for the versions of large values, from which steps can go on with edits.
    pub(super) fn with_versions(mut self) -> Self {
        self.options.push(b"VERSIONS");
        self
    }

    /// Returns the version of a value that starts in the last page. It is empty unless the value is large.
    pub(super) fn version(&self, piece: &Piece) -> &[u8] {
        self.versions.get(&piece.position).map_or(&[], Vec::as_slice)
    }

    /// Returns the snapshot's token, unless expiries were corrected or siblings left out. A later backup must then read
    /// these keys again, to do the same or to report it.
    pub(super) fn complete_copy_of(&self) -> Option<String> {
        (!self.pages.corrects_expiries() && !self.has_lost_siblings).then(|| self.snapshot.token.clone())
    }

    /// Returns the next pieces, which may be none, or `None` at the end. Not for a reader that leaves out unchanged keys.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Piece>>> {
        Ok(self.next_parts().await?.map(PagePart::into_pieces).transpose()?)
    }

    /// Returns the next page, which may be empty, or `None` at the end.
    pub(super) async fn next_parts(&mut self) -> Result<Option<Vec<PagePart>>> {
        let Some(cursor) = self.pages.cursor().map(<[u8]>::to_vec) else { return Ok(None) };
        let reply = self.read_with_retry(&cursor).await?;
        self.versions.clear();
        let page = parse_page(reply, self.since.is_some(), &mut self.versions);
        let (cursor, parts, siblings) = page.ok_or_else(unexpected_reply)?;
        self.snapshot.keys_with_siblings.fetch_add(siblings, Ordering::Relaxed);
        self.has_lost_siblings |= siblings > 0;
        Ok(Some(self.pages.accept(cursor, parts)?))
    }

    /// Releases the slots that the pages so far have completed, from time to time. No reader can read them again.
    pub(super) async fn release_finished(&mut self) -> Result<()> {
        match self.pages.next_release() {
            Some(end) if end > self.slots.0 => self.release((self.slots.0, end - 1)).await,
            _ => Ok(()),
        }
    }

    /// Lets the nodes free the disk space that the snapshot takes for these slots.
    pub(super) async fn release(&mut self, (first, last): (u16, u16)) -> Result<()> {
        let Snapshot { token, cannot_release, .. } = self.snapshot;
        if cannot_release.load(Ordering::Relaxed) {
            return Ok(());
        }
        let [first, last] = [first, last].map(|slot| slot.to_string());
        let words = [b"BACKUP", &b"RELEASE"[..], token.as_bytes(), first.as_bytes(), last.as_bytes()];
        // Releases up to 0.4.0 lack the command.
        if let OwnedFrame::Error(why) = self.call_with_retry(&words).await?
            && !cannot_release.swap(true, Ordering::Relaxed)
            && why.starts_with("NOPERM ")
        {
            warn("the snapshot takes more disk space on the nodes, because the tool's user lacks +backup|release");
        }
        Ok(())
    }

    async fn read_with_retry(&mut self, cursor: &[u8]) -> Result<OwnedFrame> {
        let Snapshot { token, nodes, .. } = self.snapshot;
        let [first, last] = [self.slots.0, self.slots.1].map(|slot| slot.to_string());
        let words = [b"BACKUP", &b"READ"[..], token.as_bytes(), first.as_bytes(), last.as_bytes(), cursor];
        loop {
            let since = self.since.clone();
            let mut request: Vec<&[u8]> = [&words[..], &self.options[..]].concat();
            request.extend(since.iter().flat_map(|token| [&b"SINCE"[..], token.as_bytes()]));
            match self.call_with_retry(&request).await? {
                // Release 0.3.0 lacks this option, and 0.2.0 has none.
                OwnedFrame::Error(_) if since.is_some() => self.since = None,
                OwnedFrame::Error(_) if !self.options.is_empty() => self.options.clear(),
                OwnedFrame::Error(why) => return Err(unreadable(&nodes[self.node], &plain(&why))),
                reply => return Ok(reply),
            }
        }
    }

    /// Sends a command to any live node. The only error replies that it returns are [`UNSUPPORTED_ERRORS`].
    async fn call_with_retry(&mut self, words: &[&[u8]]) -> Result<OwnedFrame> {
        let Snapshot { nodes, target, .. } = self.snapshot;
        let (begun, mut denials) = (Instant::now(), 0);
        loop {
            let node = &nodes[self.node];
            let attempt = async {
                let mut client = match self.client.take() {
                    Some(client) => client,
                    None => connect(node, target).await?,
                };
                call(&mut client, words).await.map(|reply| (reply, client))
            };
            let (why, may_retry) = match attempt.await {
                // This node may have been wiped.
                Ok((OwnedFrame::Error(why), _)) if why.starts_with("NOBACKUP ") => {
                    denials += 1;
                    (plain(&why).into_owned(), denials < nodes.len())
                }
                Ok((OwnedFrame::Error(why), _)) if !UNSUPPORTED_ERRORS.iter().any(|start| why.starts_with(start)) => {
                    (plain(&why).into_owned(), is_transient(&why))
                }
                Ok((reply, client)) => {
                    self.client = Some(client);
                    self.snapshot.live_node.store(self.node, Ordering::Relaxed);
                    return Ok(reply);
                }
                Err(error) => (error.to_string(), true),
            };
            if !may_retry || begun.elapsed() >= READ_RETRY_TIME {
                return Err(unreadable(node, &why));
            }
            self.node = (self.node + 1) % nodes.len();
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns the libraries in the reply to BACKUP START, byte for byte. A release without functions names none.
fn libraries_in(reply: &OwnedFrame) -> Option<Vec<Vec<u8>>> {
    match field(reply, "libraries") {
        Some(OwnedFrame::Array(texts)) => texts.iter().cloned().map(bytes).collect(),
        Some(_) => None,
        None => Some(Vec::new()),
    }
}

/// Returns an entry of a map, byte for byte.
pub(super) fn field<'a>(map: &'a OwnedFrame, name: &str) -> Option<&'a OwnedFrame> {
    let OwnedFrame::Array(items) = map else { return None };
    items.chunks(2).find(|pair| matches!(&pair[0], OwnedFrame::BulkString(found) if found == name.as_bytes()))?.get(1)
}

pub(super) fn parse_pairs(map: OwnedFrame) -> Option<Pairs> {
    let OwnedFrame::Array(items) = map else { return None };
    items.chunks(2).map(|pair| Some([bytes(pair[0].clone())?, bytes(pair.get(1)?.clone())?])).collect()
}

/// An item of a page.
pub(super) struct Item {
    pub(super) piece: Piece,
    /// Empty unless the value is large, and versions were asked for.
    pub(super) version: Vec<u8>,
}

impl Item {
    pub(super) fn parse(item: OwnedFrame) -> Option<Item> {
        let OwnedFrame::Array(mut fields) = item else { return None };
        let version = if fields.len() == 8 { bytes(fields.pop()?)? } else { Vec::new() };
        let [position, database, key, expiry, offset, is_last, value] = fields.try_into().ok()?;
        let piece = Piece {
            position: bytes(position)?,
            database: number(&database)?,
            key: bytes(key)?,
            expiry: number(&expiry)?,
            offset: number(&offset)?,
            is_last: number(&is_last)? != 0,
            bytes: bytes(value)?,
        };
        Some(Item { piece, version })
    }
}

fn parse_page(
    reply: OwnedFrame,
    has_since: bool,
    versions: &mut HashMap<Vec<u8>, Vec<u8>>,
) -> Option<(Vec<u8>, Vec<PagePart>, u64)> {
    let OwnedFrame::Array(mut fields) = reply else { return None };
    let unchanged = if has_since { parse_ranges(fields.pop()?)? } else { Vec::new() };
    let mut unchanged = unchanged.into_iter().peekable();
    let [cursor, OwnedFrame::Array(items), siblings] = array(OwnedFrame::Array(fields))? else { return None };
    let mut parts = Vec::with_capacity(items.len());
    for item in items {
        let Item { piece, version } = Item::parse(item)?;
        if !version.is_empty() {
            versions.insert(piece.position.clone(), version);
        }
        parts.extend(
            std::iter::from_fn(|| unchanged.next_if(|range| range.from <= piece.position)).map(PagePart::Unchanged),
        );
        parts.push(PagePart::Piece(piece));
    }
    parts.extend(unchanged.map(PagePart::Unchanged));
    Some((bytes(cursor)?, parts, number(&siblings)?))
}

fn parse_ranges(frame: OwnedFrame) -> Option<Vec<ScanRange>> {
    let OwnedFrame::Array(bounds) = frame else { return None };
    let parse =
        |pair: &[OwnedFrame]| Some(ScanRange { from: bytes(pair[0].clone())?, to: bytes(pair.get(1)?.clone())? });
    bounds.chunks(2).map(parse).collect()
}

pub(super) fn array<const N: usize>(frame: OwnedFrame) -> Option<[OwnedFrame; N]> {
    if let OwnedFrame::Array(items) = frame { items.try_into().ok() } else { None }
}

pub(super) fn bytes(frame: OwnedFrame) -> Option<Vec<u8>> {
    if let OwnedFrame::BulkString(bytes) = frame { Some(bytes) } else { None }
}

pub(super) fn number(frame: &OwnedFrame) -> Option<u64> {
    if let OwnedFrame::Integer(number) = frame { u64::try_from(*number).ok() } else { None }
}

fn unreadable(node: &str, why: &str) -> BackupError {
    BackupError::Failed(format!("cannot read the snapshot at {node}: {why}"))
}

pub(super) fn is_transient(error: &str) -> bool {
    TRANSIENT_ERRORS.iter().any(|code| error.starts_with(code))
}

pub(super) async fn connect(place: &str, target: &Target) -> io::Result<NodeClient> {
    timeout(CONNECT_TIMEOUT, target.connect(place)).await.map_err(|_| timed_out())?
}

pub(super) async fn call(client: &mut NodeClient, words: &[&[u8]]) -> io::Result<OwnedFrame> {
    let replies = timeout(REPLY_TIMEOUT, client.pipeline(&encode_request(words), 1)).await.map_err(|_| timed_out())?;
    replies?.pop().ok_or_else(unexpected_reply)
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the node is not responding")
}
