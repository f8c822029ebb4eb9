//! The client side of `BACKUP STEP` and `BACKUP CHANGES`, on one connection to any live node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{SLOTS, plain};
use annulus_frontend::command::rdb::Piece;
use annulus_kv::replica::IMPORT_CHECKPOINT_KEY;
use redis_protocol::resp2::types::OwnedFrame;
use tokio::time::{Instant, sleep, timeout};

use crate::Access;
use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::Metadata;
use crate::backup::progress::warn;
use crate::backup::snapshot::{Item, Snapshot, array, bytes, call, connect, field, is_transient, number, parse_pairs};
use crate::client::{ErrorReply, NodeClient, unexpected_reply};
use crate::target::{Target, failure_at};

/// A node that takes longer counts as frozen.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request is repeated. After that a new snapshot is better, because it leaves out a dead node.
const RETRY_TIME: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The errors that a further attempt would get too.
const FINAL_ERRORS: [&str; 4] = ["ERR unknown ", "ERR steps need ", "ERR invalid ", "NOPERM "];

/// The snapshot of a step, and how it differs from that of the step before.
pub(super) struct StepSnapshot {
    pub(super) snapshot: Arc<Snapshot>,
    pub(super) positions: Vec<u8>,
    pub(super) flushed: BTreeSet<u64>,
    /// The ranges of slots whose changes the nodes cannot list.
    pub(super) unlisted: Vec<(u16, u16)>,
    /// The other ranges in which the snapshot may have writes that the nodes do not list. No majority has those.
    pub(super) untrusted: Vec<(u16, u16)>,
    /// The first cursor of the changes, or empty if there are none.
    pub(super) cursor: Vec<u8>,
}

pub(super) struct StepSource {
    target: Target,
    /// The address that the user has named.
    place: String,
    /// The node in use, then those that may replace it.
    nodes: Vec<String>,
    client: Option<NodeClient>,
    /// The optional requests that were refused, and have had their warning.
    refused: BTreeSet<&'static str>,
}

impl StepSource {
    /// Returns the source, and the id of its cluster.
    pub(super) async fn connect(place: &str, access: &Access) -> Result<(StepSource, String)> {
        let target = Target::first_cluster(access);
        let client = connect(place, &target).await;
        let client =
            client.map_err(|error| BackupError::Failed(failure_at("use the node", place, &error.to_string())))?;
        let cluster = target.cluster_id().ok_or_else(older_release)?;
        let nodes = vec![place.to_owned()];
        Ok((
            StepSource { target, place: place.to_owned(), nodes, client: Some(client), refused: BTreeSet::new() },
            cluster,
        ))
    }

    /// Takes a snapshot, and compares it with that of the step that has these `positions`.
    /// One that `is_for_backup` can be read whole, which costs the nodes more.
    pub(super) async fn take(&mut self, positions: &[u8], is_for_backup: bool) -> Result<StepSnapshot> {
        let mut words = vec![&b"BACKUP"[..], b"STEP", positions];
        words.extend(is_for_backup.then_some(&b"READABLE"[..]));
        let reply = self.call(&words).await?;
        let step = parse_step(reply, &self.nodes[0], &self.target).ok_or_else(unexpected_reply)?;
        self.nodes.clone_from(&step.snapshot.nodes);
        if !self.nodes.contains(&self.place) {
            self.nodes.push(self.place.clone());
        }
        Ok(step)
    }

    /// Returns the next cursor and a page of changes. A large value has only its version in it.
    pub(super) async fn changes(&mut self, snapshot: &Snapshot, cursor: &[u8]) -> Result<(Vec<u8>, Vec<Item>)> {
        let mut words = vec![&b"BACKUP"[..], b"CHANGES", snapshot.token.as_bytes(), cursor, b"VERSIONS"];
        // Nothing corrects the expiries of siblings.
        words.extend((!snapshot.has_unfinished_import()).then_some(&b"SIBLINGS"[..]));
        self.page(&words).await
    }

    /// Returns the next cursor and a page of one value. The first cursor is empty.
    pub(super) async fn value(
        &mut self,
        snapshot: &Snapshot,
        database: u64,
        key: &[u8],
        cursor: &[u8],
    ) -> Result<(Vec<u8>, Vec<Item>)> {
        let database = database.to_string();
        let mut words = vec![&b"BACKUP"[..], b"VALUE", snapshot.token.as_bytes(), database.as_bytes(), key, cursor];
        words.extend((!snapshot.has_unfinished_import()).then_some(&b"SIBLINGS"[..]));
        self.page(&words).await
    }

    /// Records in the snapshot whether it was taken during a live import.
    pub(super) async fn detect_import(&mut self, snapshot: &Snapshot) -> Result<()> {
        let (_, items) = self.value(snapshot, 0, IMPORT_CHECKPOINT_KEY, &[]).await?;
        snapshot.set_unfinished_import(items.iter().any(|item| !item.piece.bytes.is_empty()));
        Ok(())
    }

    /// Returns the commands that turn the version `stored` into the large value `listed`, if the nodes know them.
    pub(super) async fn edits(
        &mut self,
        snapshot: &Snapshot,
        listed: &Piece,
        stored: &[u8],
    ) -> Result<Option<Vec<Vec<Vec<u8>>>>> {
        let database = listed.database.to_string();
        let token = snapshot.token.as_bytes();
        match self.call(&[b"BACKUP", b"EDITS", token, database.as_bytes(), &listed.key, stored]).await? {
            OwnedFrame::Null => Ok(None),
            reply => Ok(Some(list(reply, |command| list(command, bytes)).ok_or_else(unexpected_reply)?)),
        }
    }

    async fn page(&mut self, words: &[&[u8]]) -> Result<(Vec<u8>, Vec<Item>)> {
        let parse = |[cursor, items, _]: [OwnedFrame; 3]| Some((bytes(cursor)?, list(items, Item::parse)?));
        Ok(array(self.call(words).await?).and_then(parse).ok_or_else(unexpected_reply)?)
    }

    pub(super) async fn metadata(&mut self, snapshot: &Snapshot) -> Result<Metadata> {
        let mut listed = [None, None];
        for (what, pairs) in ["users", "settings"].into_iter().zip(&mut listed) {
            // Each attempt would be logged as a denied command.
            if self.refused.contains(what) {
                continue;
            }
            match self.call(&[b"BACKUP", what.as_bytes()]).await {
                Ok(reply) => *pairs = Some(parse_pairs(reply).ok_or_else(unexpected_reply)?),
                Err(BackupError::Refused(why)) => self.warn_once(what, &format!("the steps have no {what}: {why}")),
                Err(error) => return Err(error),
            }
        }
        let [users, settings] = listed;
        Ok(Metadata::new(&snapshot.libraries, users, settings))
    }

    /// Tells the cluster that its state of this time can be restored.
    pub(super) async fn record(&mut self, time_ms: u64) {
        if let Err(error) = self.call(&[b"BACKUP", b"DONE", time_ms.to_string().as_bytes(), b"STEP"]).await {
            self.warn_once("done", &format!("the cluster's metrics may not show the latest step: {error}"));
        }
    }

    /// Releases a snapshot. If no node answers, it expires by itself.
    pub(super) async fn end(&mut self, snapshot: &Snapshot) {
        drop(self.call(&[b"BACKUP", b"END", snapshot.token.as_bytes()]).await);
    }

    fn warn_once(&mut self, request: &'static str, text: &str) {
        if self.refused.insert(request) {
            warn(text);
        }
    }

    /// Sends a command to any live node. The error is [`BackupError::Refused`] if no later attempt can succeed.
    async fn call(&mut self, words: &[&[u8]]) -> Result<OwnedFrame> {
        let mut first_failure = None;
        loop {
            let node = self.nodes[0].clone();
            let attempt = async {
                let mut client = match self.client.take() {
                    Some(client) => client,
                    None => connect(&node, &self.target).await?,
                };
                let reply = call(&mut client, words).await?;
                self.client = Some(client);
                Ok::<_, std::io::Error>(reply)
            };
            let (why, may_retry) = match timeout(REPLY_TIMEOUT, attempt).await {
                Ok(Ok(OwnedFrame::Error(why))) if FINAL_ERRORS.iter().any(|start| why.starts_with(start)) => {
                    return Err(refusal(&node, &why));
                }
                Ok(Ok(OwnedFrame::Error(why))) => (ErrorReply::parse(&why).to_string(), is_transient(&why)),
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(error)) => (error.to_string(), true),
                Err(_) => ("the node is not responding".to_owned(), true),
            };
            self.client = None;
            self.nodes.rotate_left(1);
            if !may_retry || first_failure.get_or_insert_with(Instant::now).elapsed() >= RETRY_TIME {
                return Err(BackupError::Failed(failure_at("read the changes", &node, &why)));
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn refusal(node: &str, why: &str) -> BackupError {
    if why.starts_with("ERR unknown ") {
        older_release()
    } else {
        BackupError::Refused(format!("{node}: {}", plain(why)))
    }
}

fn older_release() -> BackupError {
    BackupError::Refused("--follow needs a release after 0.4.0 on all nodes".to_owned())
}

fn parse_step(reply: OwnedFrame, node: &str, target: &Target) -> Option<StepSnapshot> {
    let numbers = |name: &str| list(field(&reply, name)?.clone(), |item| number(&item));
    let slots = |pair: &[u64]| match *pair {
        [first, last] if first <= last && last < u64::from(SLOTS) => Some((first as u16, last as u16)),
        _ => None,
    };
    let ranges = |name: &str| numbers(name)?.chunks(2).map(slots).collect::<Option<_>>();
    Some(StepSnapshot {
        positions: bytes(field(&reply, "positions")?.clone())?,
        flushed: numbers("flushed")?.into_iter().collect(),
        unlisted: ranges("whole")?,
        untrusted: ranges("untrusted")?,
        cursor: bytes(field(&reply, "cursor")?.clone())?,
        snapshot: Arc::new(Snapshot::parse(reply, node, target)?),
    })
}

fn list<T>(frame: OwnedFrame, parse: impl Fn(OwnedFrame) -> Option<T>) -> Option<Vec<T>> {
    if let OwnedFrame::Array(items) = frame { items.into_iter().map(parse).collect() } else { None }
}
