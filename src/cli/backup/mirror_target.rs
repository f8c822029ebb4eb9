//! The server that `annulus mirror` writes to, and the position that it keeps there.
//!
//! Invariant: every write to a key is in a transaction that watches the position and advances it. So each is applied
//! once, however a connection breaks, and only one process writes at a time.
//!
//! A server does not roll a transaction back if one of its commands fails, and this process may never get that reply. So
//! a command that can fail runs in a script, which records the failure on the server.

use std::collections::BTreeMap;
use std::io;

use annulus_base::types::{DATABASES, plain};
use redis_protocol::resp2::types::OwnedFrame;
use serde::{Deserialize, Serialize};

use crate::Access;
use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::Base64;
use crate::backup::progress::warn;
use crate::backup::step::StepId;
use crate::backup::value_requests::words_of;
use crate::backup::value_versions::{ValueVersion, VersionMap};
use crate::client::{ErrorReply, unexpected_reply};
use crate::import::{
    Connections, FILTER_TYPES, display_key, encode_request, error, first_cursor, info_field, into_bytes, is_transient,
    libraries, scan_page,
};

/// The position, in database 0.
pub(super) const POSITION_KEY: &[u8] = b"annulus:mirror";
/// A hash in database 0 with the large values. A field is a full name; its value is the expiry, which the key itself lacks,
/// as eight bytes, followed by the version.
pub(super) const VERSIONS_KEY: &[u8] = b"annulus:mirror:versions";
/// Exists in a database if a command has failed there, and says why.
pub(super) const FAILURE_KEY: &[u8] = b"annulus:mirror:failure";
/// Why a transaction fails while one process takes over from another.
pub(super) const POSITION_CHANGED: &str = "another client has changed the mirror's position";

const CHECKED_SCRIPT: &[u8] = b"\
local reply = redis.pcall(unpack(ARGV))
if type(reply) ~= 'table' or not reply.err then return 0 end
redis.call('SET', KEYS[2], ARGV[1] .. ' ' .. KEYS[1] .. ' failed: ' .. reply.err)
return reply";
/// Lua cannot unpack many more.
const MAX_SCRIPT_WORDS: usize = 7900;
/// No server refuses a SET of this size while it accepts the position.
const SMALL_SET_BYTES: usize = 1 << 10;

/// Its size is not why a transaction of so few requests times out.
const TINY_TRANSACTION: usize = 8;
const MAX_HALVINGS: u32 = 7;

/// The commands that some servers lack, and what they stand for.
const OPTIONAL_COMMANDS: [(&str, &str); 4] = [
    ("HSETEX", "TTLs of hash fields"),
    ("HPEXPIREAT", "TTLs of hash fields"),
    ("JSON.SET", "JSON module"),
    ("BF.ADD", "Bloom filter module"),
];

/// How far the target has got.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MirrorPosition {
    pub(super) cluster: String,
    /// The last step that is applied completely, or that of the backup that is being copied.
    pub(super) step: StepId,
    pub(super) time_ms: u64,
    /// Identifies the process that is writing. One that starts later takes over, and the other stops.
    pub(super) run: u64,
    pub(super) phase: Phase,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    /// The keys of a backup are written, up to this position.
    Copying { backup: String, after: Base64 },
    /// So many changes of the next step are applied. Each command of an edit counts as one.
    Following { applied: u64 },
    /// The deferred expiries are being set.
    Finishing,
}

pub(super) struct MirrorTarget {
    connections: Connections,
    pub(super) address: String,
    /// Set if the target is Annulus.
    pub(super) cluster: Option<String>,
    pub(super) databases: u64,
    /// The [`OPTIONAL_COMMANDS`] that it lacks.
    missing: Vec<(&'static str, &'static str)>,
    /// The value of the position when it was last read or written.
    stored: Option<Vec<u8>>,
    /// How often the size of transactions has been halved, because Annulus took too long for one.
    pub(super) halvings: u32,
    /// The requests of the next transaction.
    queued: Vec<u8>,
    /// Where each of them ends.
    ends: Vec<usize>,
    /// The database that they have selected.
    database: u64,
}

/// Returns the policy by which a server with this `INFO` may evict keys. Redis evicts none without a limit.
fn eviction_policy(info: &str, is_annulus: bool) -> Option<&str> {
    let has_limit = is_annulus || info_field(info, "maxmemory") != Some("0");
    info_field(info, "maxmemory_policy").filter(|policy| has_limit && *policy != "noeviction")
}

impl MirrorTarget {
    pub(super) async fn connect(address: &str, access: &Access) -> Result<MirrorTarget> {
        let failed = |error: io::Error| BackupError::Failed(format!("cannot use the server at {address}: {error}"));
        let mut connections = Connections::open(address, access).await.map_err(failed)?;
        let info = connections.call(0, &[b"INFO", b"cluster"]).await.and_then(into_bytes).map_err(failed)?;
        let info = String::from_utf8_lossy(&info);
        let cluster = info_field(&info, "cluster_id").map(str::to_owned);
        if cluster.is_some() {
            connections = Connections::open_target_at_quorum(address, access).await.map_err(failed)?;
        } else if info_field(&info, "cluster_enabled") == Some("1") {
            let why = format!("{address} is a node of a Redis Cluster, which has no transactions across slots");
            return Err(BackupError::Refused(why));
        }
        let memory = connections.call(0, &[b"INFO", b"memory"]).await.and_then(into_bytes).map_err(failed)?;
        if let Some(policy) = eviction_policy(&String::from_utf8_lossy(&memory), cluster.is_some()) {
            let why = format!("{address} may evict keys ({}); set its maxmemory-policy to noeviction", plain(policy));
            return Err(BackupError::Refused(why));
        }
        // A SELECT that failed inside a transaction would leave the later commands in another database.
        let selects =
            (0..DATABASES).rev().map(|database| encode_request(&[b"SELECT", database.to_string().as_bytes()]));
        let replies = connections.query(0, &Vec::from_iter(selects)).await.map_err(failed)?;
        if let Some(why) = replies.iter().filter_map(error).find(|why| !why.contains("out of range")) {
            return Err(BackupError::Refused(format!("{address} refuses SELECT: {}", ErrorReply::parse(why))));
        }
        let probes = OPTIONAL_COMMANDS.map(|(name, _)| encode_request(&[b"COMMAND", b"INFO", name.as_bytes()]));
        let described = OPTIONAL_COMMANDS.into_iter().zip(connections.query(0, &probes).await.map_err(failed)?);
        let missing = described.filter(|(_, reply)| *reply == OwnedFrame::Array(vec![OwnedFrame::Null]));
        let missing = missing.map(|(command, _)| command).collect();
        // Its failure in a transaction could not be recorded.
        connections.call(0, &[b"EVAL", b"return 0", b"0"]).await.map_err(failed)?;
        Ok(MirrorTarget {
            missing,
            connections: connections.duplicate_for_transactions(),
            address: address.to_owned(),
            cluster,
            databases: replies.iter().filter(|reply| error(reply).is_none()).count() as u64,
            stored: None,
            halvings: 0,
            queued: Vec::new(),
            ends: Vec::new(),
            database: 0,
        })
    }

    /// Starts again on a new connection. Returns the position, if the target has one.
    pub(super) async fn read_position(&mut self) -> Result<Option<MirrorPosition>> {
        self.connections.close();
        self.clear();
        self.stored = into_optional(self.call(&[b"GET", POSITION_KEY]).await?);
        Ok(self.stored.as_ref().and_then(|json| serde_json::from_slice(json).ok()))
    }

    /// Describes some data that the target has, if it has any.
    pub(super) async fn find_data(&mut self) -> Result<Option<String>> {
        for database in 0..self.databases {
            let mut cursor = first_cursor();
            while let Some(keys) =
                self.connections.scan(database, &mut cursor).await.map_err(|why| self.failed(&why))?
            {
                if !keys.is_empty() {
                    return Ok(Some(format!("keys in database {database}")));
                }
            }
        }
        Ok((!self.libraries().await?.is_empty()).then(|| "function libraries".to_owned()))
    }

    async fn libraries(&mut self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        libraries(&mut self.connections).await.map_err(|error| self.failed(&error))
    }

    /// Leaves the target with exactly these function libraries.
    pub(super) async fn set_libraries(&mut self, wanted: &[Base64]) -> Result<()> {
        let present = self.libraries().await?;
        for (name, code) in &present {
            if !wanted.iter().any(|library| library.0 == *code) {
                self.call(&[b"FUNCTION", b"DELETE", name]).await?;
            }
        }
        for Base64(code) in wanted {
            if !present.values().any(|found| found == code) {
                self.call(&[b"FUNCTION", b"LOAD", b"REPLACE", code]).await?;
            }
        }
        Ok(())
    }

    /// Returns why a command has failed in an earlier transaction, if one has.
    pub(super) async fn find_failure(&mut self) -> Result<Option<String>> {
        for database in 0..self.databases {
            if let Some(why) = into_optional(self.call_in(database, &[b"GET", FAILURE_KEY]).await?) {
                return Ok(Some(plain(&String::from_utf8_lossy(&why)).into_owned()));
            }
        }
        Ok(None)
    }

    /// Records that the target no longer equals a step, and returns the error that stops the mirror.
    pub(super) async fn give_up(&mut self, why: &str) -> BackupError {
        // Whatever its outcome is, this process must not go on.
        drop(self.call(&[b"SET", FAILURE_KEY, why.as_bytes()]).await);
        let address = &self.address;
        BackupError::Refused(format!("{address} now differs from the cluster: {why}. Start again with --allow-flush"))
    }

    /// Reads [`VERSIONS_KEY`].
    pub(super) async fn read_versions(&mut self) -> Result<VersionMap> {
        let mut versions = VersionMap::default();
        let mut cursor = first_cursor();
        while let Some(at) = cursor {
            let items;
            (cursor, items) = scan_page(self.call(&[b"HSCAN", VERSIONS_KEY, &at, b"COUNT", b"1000"]).await?)?;
            for [name, value] in items.as_chunks().0 {
                let parts = value.split_first_chunk().filter(|_| !name.is_empty());
                let (expiry, version) = parts.ok_or_else(unexpected_reply)?;
                versions.0.insert(
                    name.clone(),
                    ValueVersion { expiry: u64::from_be_bytes(*expiry), version: version.to_vec() },
                );
            }
        }
        Ok(versions)
    }

    /// Queues a change of [`VERSIONS_KEY`].
    pub(super) fn queue_version(&mut self, name: &[u8], version: Option<&ValueVersion>) {
        let request = match version {
            Some(it) => {
                encode_request(&[b"HSET", VERSIONS_KEY, name, &[&it.expiry.to_be_bytes()[..], &it.version].concat()])
            }
            None => encode_request(&[b"HDEL", VERSIONS_KEY, name]),
        };
        self.queue(0, &request);
    }

    /// Returns the DUMP of a key if it is a Bloom filter of a module, on which no string command works.
    pub(super) async fn dump_filter(&mut self, database: u64, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if self.cluster.is_some() {
            return Ok(None);
        }
        let kind = into_bytes(self.call_in(database, &[b"TYPE", key]).await?)?;
        if !FILTER_TYPES.contains(&&kind[..]) {
            return Ok(None);
        }
        Ok(into_optional(self.call_in(database, &[b"DUMP", key]).await?))
    }

    /// Refuses a key that needs a command which the server lacks.
    pub(super) fn require(&self, command: &[u8], key: &[u8]) -> Result<()> {
        let Some((_, feature)) = self.missing.iter().find(|(name, _)| name.as_bytes() == command) else {
            return Ok(());
        };
        Err(BackupError::Refused(format!(
            "{} has no {feature}, which the key `{}` needs",
            self.address,
            display_key(key)
        )))
    }

    /// Adds a request that changes `key`, and that can fail, to the next transaction.
    pub(super) fn queue_checked(&mut self, database: u64, key: &[u8], request: &[u8]) -> Result<()> {
        let words = words_of(request);
        self.require(&words[0], key)?;
        let cannot_fail = words[0] == b"DEL" || (words[0] == b"SET" && request.len() <= SMALL_SET_BYTES);
        if cannot_fail || words.len() > MAX_SCRIPT_WORDS {
            self.queue(database, request);
        } else {
            let mut script = vec![&b"EVAL"[..], CHECKED_SCRIPT, b"2", key, FAILURE_KEY];
            script.extend(words.iter().map(Vec::as_slice));
            self.queue(database, &encode_request(&script));
        }
        Ok(())
    }

    /// Adds a request that cannot fail to the next transaction.
    pub(super) fn queue(&mut self, database: u64, request: &[u8]) {
        if self.database != database {
            self.database = database;
            self.queue(database, &encode_request(&[b"SELECT", database.to_string().as_bytes()]));
        }
        self.queued.extend_from_slice(request);
        self.ends.push(self.queued.len());
    }

    /// Returns the number and the size of the queued requests.
    pub(super) fn queued(&self) -> (usize, usize) {
        (self.ends.len(), self.queued.len())
    }

    fn clear(&mut self) {
        self.queued.clear();
        self.ends.clear();
        self.database = 0;
    }

    /// Applies the queued requests, and stores the position. `None` removes it.
    ///
    /// After [`BackupError::Failed`] the outcome is unknown, and the caller starts again with [`Self::read_position`].
    pub(super) async fn commit(&mut self, position: Option<&MirrorPosition>) -> Result<()> {
        match self.execute(position).await? {
            Some(why) => Err(self.give_up(&why).await),
            None => Ok(()),
        }
    }

    /// Runs the transaction. If it takes effect but for some commands, describes the first of them.
    async fn execute(&mut self, position: Option<&MirrorPosition>) -> Result<Option<String>> {
        let json = position.map(|position| serde_json::to_vec(position).expect("it has no maps"));
        match &json {
            Some(json) => self.queue(0, &encode_request(&[b"SET", POSITION_KEY, json])),
            None => self.queue(0, &encode_request(&[b"DEL", POSITION_KEY])),
        }
        let watch = [encode_request(&[b"WATCH", POSITION_KEY]), encode_request(&[b"GET", POSITION_KEY])];
        let mut replies = self.pipeline(&watch.concat(), watch.len()).await?;
        if let Some(why) = replies.iter().find_map(error) {
            return Err(self.rejected(why, "WATCH"));
        }
        if replies.pop().and_then(into_optional) != self.stored {
            return Err(position_changed());
        }
        let transaction = [&encode_request(&[b"MULTI"])[..], &self.queued, &encode_request(&[b"EXEC"])].concat();
        let mut replies = self.pipeline(&transaction, self.ends.len() + 2).await?;
        let first_error = |replies: &[OwnedFrame]| {
            replies.iter().enumerate().find_map(|(index, reply)| Some((index, error(reply)?.to_owned())))
        };
        if let Some((index, why)) = first_error(&replies[1..]) {
            if why.starts_with("TIMEOUT ") && self.ends.len() > TINY_TRANSACTION && self.halvings < MAX_HALVINGS {
                self.halvings += 1;
                warn("a transaction has timed out, so later ones are smaller, and readers may see part of a step");
            }
            return Err(self.rejected(&why, &self.describe(index)));
        }
        let Some(OwnedFrame::Array(replies)) = replies.pop() else { return Err(position_changed()) };
        let failure =
            first_error(&replies).map(|(index, why)| format!("{} failed: {}", self.describe(index), plain(&why)));
        self.stored = json;
        self.clear();
        Ok(failure)
    }

    /// Names the command and the key of a queued request.
    fn describe(&self, index: usize) -> String {
        let Some(end) = self.ends.get(index) else { return "EXEC".to_owned() };
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        let words = words_of(&self.queued[start..*end]);
        let words = words.iter().skip(if words[0] == b"EVAL" { 5 } else { 0 }).take(2);
        format!("`{}`", Vec::from_iter(words.map(|word| display_key(word))).join(" "))
    }

    async fn pipeline(&mut self, requests: &[u8], count: usize) -> Result<Vec<OwnedFrame>> {
        self.connections.pipeline(0, requests, count).await.map_err(|error| self.failed(&error))
    }

    async fn call(&mut self, words: &[&[u8]]) -> Result<OwnedFrame> {
        self.call_in(0, words).await
    }

    async fn call_in(&mut self, database: u64, words: &[&[u8]]) -> Result<OwnedFrame> {
        self.connections.call(database, words).await.map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &io::Error) -> BackupError {
        match ErrorReply::text_of(error) {
            Some(why) => self.rejected(why, "a command"),
            None => BackupError::Failed(format!("{}: {error}", self.address)),
        }
    }

    /// Returns the error for an error reply.
    fn rejected(&self, why: &str, command: &str) -> BackupError {
        if is_transient(why) {
            BackupError::Failed(format!("{}: {}", self.address, plain(why)))
        } else {
            BackupError::Refused(format!("{} refuses {command}: {}", self.address, ErrorReply::parse(why)))
        }
    }
}

pub(super) fn position_changed() -> BackupError {
    BackupError::Failed(POSITION_CHANGED.to_owned())
}

fn into_optional(reply: OwnedFrame) -> Option<Vec<u8>> {
    if let OwnedFrame::BulkString(bytes) = reply { Some(bytes) } else { None }
}
