//! Sends keys to a node in batches, and retries those that fail with a transient error.

use std::fmt;
use std::io;
use std::time::Duration;

use annulus_base::codec::{Reader, crc64};
use annulus_base::types::{hash_slot, plain};
use annulus_frontend::command::payload::{TOO_LARGE_AT_ONCE, read_string, verify_footer};
use annulus_kv::services::BackupSibling;
use annulus_resp::TooLarge;
use redis_protocol::resp2::types::OwnedFrame;
use tokio::time::{Instant, sleep};

use crate::Access;
use crate::client::{ErrorReply, unexpected_reply};
use crate::import::connections::{
    Connections, NO_REPLY, RETRY_DELAY, error, first_cursor, into_bytes, into_size, is_transient, reply_error,
};
use crate::import::fence::{Fence, PartsClaim};
use crate::import::large::{
    FIELD_OVERHEAD_BYTES, LargeValue, NodeLimits, SendError, SendPlan, WholeValue, encode_request,
};
use crate::import::rdb::{RdbPair, RdbValue};
use crate::import::source::info_field;
use crate::import::{VALUE_BYTES, display_key};

/// The maximum size of a collection in a cluster whose `INFO` does not state one.
const UNSTATED_COLLECTION_LIMIT: usize = 32 << 20;
/// A batch is sent when it reaches this many bytes or requests. It takes a round trip for each database and kind of request.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_KEYS: usize = 1000;
/// How long transient errors are retried after the first, which takes as long to appear if a node hangs.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The transient error codes that guarantee that the request had no effect.
const NOT_APPLIED: [&str; 2] = ["BUSY ", "LOADING "];
/// The lowest `max-pair-bytes` that a node can have.
const MIN_PAIR_BYTES: usize = 1 << 10;
const NO_SUCH_KEY: &str = "ERR no such key";
/// How often a collection is sent from its start, even after [`TIMEOUT`] has passed.
const MIN_ATTEMPTS: usize = 3;
/// The target duration of a batch of requests to one key. They run sequentially, and `request-timeout` applies to all
/// of them together.
const BATCH_TIME: Duration = Duration::from_millis(250);
/// Requests to one key are sent this many bytes at a time, because each batch waits for an fsync.
const ORDERED_BATCH_BYTES: usize = 1 << 20;
/// The type byte of a string in RDB.
const STRING_TYPE: u8 = 0;
/// The start of a SET without options.
const PLAIN_SET: &[u8] = b"*3\r\n$3\r\nSET\r\n";
/// The start of the temporary keys for large collections.
pub(crate) const STAGING_PREFIX: &str = "annulus:restoring:";
/// The tool waits for a command that copies a value as if it moved this many bytes in a second.
const SLOWEST_COPY_RATE: u64 = 256 << 10;
/// Its arguments are `keep` or `replace`, then each sibling's value and expiry. Like `SET NX`, it returns nil for a kept key.
const SIBLINGS_SCRIPT: &[u8] = b"
if ARGV[1] == 'keep' and redis.call('EXISTS', KEYS[1]) == 1 then return false end
if not redis.acl_check_cmd('VSET', KEYS[1], '', '') then return redis.error_reply('NOPERM siblings need VSET') end
local write = {'SET', KEYS[1]}
for i = 2, #ARGV, 2 do
    table.insert(write, ARGV[i])
    if ARGV[i + 1] ~= '0' then
        table.insert(write, 'PXAT')
        table.insert(write, ARGV[i + 1])
    end
    redis.call(unpack(write))
    write = {'VSET', KEYS[1], ''}
end
return 1";

/// How keys are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteMode {
    /// Replaces keys. A large collection is visible while it is built.
    InPlace,
    /// Replaces each key atomically.
    Replace,
    /// Like `Replace`, but only for keys that do not exist.
    Keep,
}

/// Keys that the node refused.
#[derive(Debug, Default)]
pub(crate) struct RefusedKeys {
    pub(super) count: u64,
    /// Those that have not been printed yet.
    pub(crate) lines: Vec<Refusal>,
}

/// A refused key. It is displayed as one line, with the reason.
#[derive(Debug)]
pub(crate) struct Refusal {
    /// Its [`key_id`].
    pub(crate) id: u64,
    line: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.line)
    }
}

/// Identifies a key in the report.
struct KeyLabel {
    key: Vec<u8>,
    database: u64,
    size: u64,
}

/// A key in the batch.
struct QueuedKey {
    label: KeyLabel,
    request: Vec<u8>,
    /// Whether the request is a SET, of which a node runs many at once, rather than a RESTORE.
    is_set: bool,
}

/// Sends keys to a node.
pub(crate) struct KeySender {
    connections: Connections,
    database: u64,
    /// Fetched when the first large value is reached.
    limits: Option<NodeLimits>,
    /// Whether the user has lacked the permission to read them.
    are_limits_hidden: bool,
    batch: Vec<QueuedKey>,
    batch_bytes: usize,
    /// How much of the current collection has been sent. A node copies that to add a value above `max-pair-bytes`.
    sent_bytes: u64,
    mode: WriteMode,
    uses_mset: bool,
    /// The database and printable name of each key that existed under [`WriteMode::Keep`], until the caller takes them.
    pub(crate) kept: Vec<(u64, String)>,
    pub(crate) refused: RefusedKeys,
}

impl KeySender {
    pub(crate) async fn connect(address: &str, access: &Access) -> io::Result<KeySender> {
        Connections::open_target(address, access).await.map(KeySender::new)
    }

    pub(super) fn new(connections: Connections) -> KeySender {
        KeySender {
            connections,
            database: 0,
            limits: None,
            are_limits_hidden: false,
            batch: Vec::new(),
            batch_bytes: 0,
            sent_bytes: 0,
            mode: WriteMode::InPlace,
            uses_mset: false,
            kept: Vec::new(),
            refused: RefusedKeys::default(),
        }
    }

    /// Returns another sender with the same mode and fence, which starts with the node that this one uses.
    pub(crate) fn duplicate(&self) -> KeySender {
        KeySender { mode: self.mode, uses_mset: self.uses_mset, ..KeySender::new(self.connections.duplicate()) }
    }

    /// Sends the following keys and commands on new connections, which have this fence.
    pub(crate) fn set_fence(&mut self, fence: Option<Fence>) {
        self.connections.set_fence(fence);
    }

    /// Prepares for the keys of a backup, which arrive in the order of their slots.
    pub(crate) fn set_mode(&mut self, mode: WriteMode) {
        self.mode = mode;
        self.uses_mset = true;
        self.connections.order_by_key();
        if mode != WriteMode::InPlace {
            self.connections.require_quorums();
        }
    }

    /// Selects the database for the following keys and commands.
    pub(crate) fn select(&mut self, database: u64) {
        self.database = database;
    }

    /// Sends or queues a pair. `reporter` hears of each part of a large collection.
    pub(crate) async fn restore(&mut self, mut pair: RdbPair, reporter: &mut dyn FnMut(&str)) -> io::Result<()> {
        self.check_field_sizes(&mut pair).await?;
        let label = self.label(&pair.key, pair.size);
        // Zero would mean no expiry.
        let expiry = pair.expiry.map(|expiry| expiry.max(1).to_string());
        let (key, expiry) = (&pair.key[..], expiry.as_deref());
        self.sent_bytes = 0;
        let sent = match pair.value {
            RdbValue::Payload(payload) => {
                let string = Some(&payload[..]).filter(|it| it.starts_with(&[STRING_TYPE])).and_then(verify_footer);
                let set = string.and_then(|(value, _)| encoded_set_request(key, expiry, value, self.mode));
                let is_set = set.is_some();
                let request = set.unwrap_or_else(|| restore_request(key, expiry, &payload, self.mode));
                return self.queue(QueuedKey { label, request, is_set }).await;
            }
            RdbValue::Refused(why) => Err(SendError::Refused(why)),
            RdbValue::Large(large) if large.is_whole() && large.edits.is_none() => {
                self.send_whole(&large, key, expiry).await
            }
            RdbValue::Large(large) => self.send_large(&large, pair.size, key, expiry, reporter).await,
        };
        match sent {
            Ok(()) => Ok(()),
            Err(SendError::Failed(error)) => Err(error),
            Err(SendError::Refused(why)) => self.refused.add(&label, &why),
        }
    }

    /// Lets a hash be sent in parts if it has a field above `max-pair-bytes`, which HSET takes but RESTORE does not.
    async fn check_field_sizes(&mut self, pair: &mut RdbPair) -> io::Result<()> {
        let bytes = (pair.size as usize).saturating_add(pair.key.len() + FIELD_OVERHEAD_BYTES);
        if bytes <= MIN_PAIR_BYTES || !pair.value.is_hash() || self.are_limits_hidden {
            return Ok(());
        }
        let limits = match self.limits().await {
            // RESTORE needs no such permission, and its reply names the limit.
            Err(error) if ErrorReply::text_of(&error).is_some_and(|why| why.starts_with("NOPERM ")) => {
                self.are_limits_hidden = true;
                return Ok(());
            }
            limits => limits?,
        };
        if limits.string_bytes.is_some()
            && bytes > limits.pair_bytes
            && let Some(hash) = LargeValue::with_long_field(&pair.value, &pair.key, limits)
        {
            pair.value = RdbValue::Large(Box::new(hash));
        }
        Ok(())
    }

    /// Sends a large string, document or filter by itself, because a batch cannot carry it.
    async fn send_whole(&mut self, large: &LargeValue, key: &[u8], expiry: Option<&str>) -> Result<(), SendError> {
        self.flush().await.map_err(SendError::Failed)?;
        let limits = self.limits().await.map_err(SendError::Failed)?;
        let request = match large.whole(limits)? {
            WholeValue::String(string) => set_request(key, expiry, &string, self.mode),
            WholeValue::Payload(payload) => restore_request(key, expiry, &payload, self.mode),
        };
        match self.send_with_retry(&request).await.map_err(SendError::Failed)? {
            OwnedFrame::Error(why) if why.starts_with("BUSYKEY ") => self.record_kept(key),
            OwnedFrame::Error(why) => return Err(SendError::Refused(why)),
            OwnedFrame::Null => self.record_kept(key),
            _ => {}
        }
        Ok(())
    }

    /// Queues a key whose value is a type byte and the encoding of the RDB `version`. A string needs no checksum.
    pub(crate) async fn restore_encoded(
        &mut self,
        key: &[u8],
        expiry: Option<i64>,
        value: &[u8],
        version: u16,
    ) -> io::Result<()> {
        let expiry_text = expiry.map(|expiry| expiry.max(1).to_string());
        match encoded_set_request(key, expiry_text.as_deref(), value, self.mode) {
            Some(request) => {
                self.queue(QueuedKey { label: self.label(key, value.len() as u64), request, is_set: true }).await
            }
            None => self.restore(RdbPair::from_bytes(key.to_vec(), expiry, value.to_vec(), version), &mut |_| {}).await,
        }
    }

    /// Queues a key with concurrent strings, of which GET is to return the last.
    pub(crate) async fn restore_siblings(&mut self, key: &[u8], siblings: &[BackupSibling<'_>]) -> io::Result<()> {
        let expiries: Vec<String> = siblings.iter().map(|sibling| sibling.expiry.to_string()).collect();
        let existing = if self.mode == WriteMode::Keep { "keep" } else { "replace" };
        let mut words: Vec<&[u8]> = vec![b"EVAL", SIBLINGS_SCRIPT, b"1", key, existing.as_bytes()];
        for (sibling, expiry) in siblings.iter().zip(&expiries) {
            words.extend([sibling.value, expiry.as_bytes()]);
        }
        let size = siblings.iter().map(|sibling| sibling.value.len() as u64).sum();
        let label = self.label(key, size);
        self.queue(QueuedKey { label, request: encode_request(&words), is_set: false }).await
    }

    fn label(&self, key: &[u8], size: u64) -> KeyLabel {
        KeyLabel { key: key.to_vec(), database: self.database, size }
    }

    fn record_kept(&mut self, key: &[u8]) {
        self.kept.push((self.database, display_key(key)));
    }

    async fn queue(&mut self, key: QueuedKey) -> io::Result<()> {
        self.batch_bytes += key.request.len();
        self.batch.push(key);
        let is_full = self.batch_bytes >= BATCH_BYTES || self.batch.len() >= BATCH_KEYS;
        if is_full { self.flush().await } else { Ok(()) }
    }

    /// Loads a function library, replacing one of the same name. Returns the reason if the node refuses it.
    pub(super) async fn load_library(&mut self, code: &[u8]) -> io::Result<Option<String>> {
        let reply = self.send_with_retry(&encode_request(&[b"FUNCTION", b"LOAD", b"REPLACE", code])).await?;
        Ok(error(&reply).map(|why| plain(why).to_string()))
    }

    /// Returns whether the selected database has this key. An error reply counts as no.
    pub(super) async fn has_key(&mut self, key: &[u8]) -> io::Result<bool> {
        Ok(self.send_with_retry(&encode_request(&[b"EXISTS", key])).await? == OwnedFrame::Integer(1))
    }

    async fn limits(&mut self) -> io::Result<NodeLimits> {
        if let Some(limits) = self.limits {
            return Ok(limits);
        }
        let pair_bytes = into_size(self.call_with_retry(&[b"CONFIG", b"GET", b"max-pair-bytes"]).await?)?;
        // Older releases have no such setting.
        let string_bytes = into_size(self.call_with_retry(&[b"CONFIG", b"GET", b"max-string-bytes"]).await?).ok();
        let string_bytes = string_bytes.filter(|bytes| *bytes > pair_bytes);
        let info = into_bytes(self.call_with_retry(&[b"INFO", b"cluster"]).await?)?;
        let info = String::from_utf8_lossy(&info);
        let is_cluster = info_field(&info, "cluster_nodes") != Some("1");
        // Older releases do not state their limit.
        let stated = info_field(&info, "collection_max_bytes");
        let limit = stated.map_or(Ok(UNSTATED_COLLECTION_LIMIT), str::parse).map_err(|_| unexpected_reply())?;
        let collection_bytes = Some(limit).filter(|limit| is_cluster && *limit > 0);
        Ok(*self.limits.insert(NodeLimits { pair_bytes, string_bytes, collection_bytes }))
    }

    /// Sends a large collection: in one RESTORE if that can carry it, else in parts.
    async fn send_large(
        &mut self,
        large: &LargeValue,
        size: u64,
        key: &[u8],
        expiry: Option<&str>,
        reporter: &mut dyn FnMut(&str),
    ) -> Result<(), SendError> {
        self.flush().await.map_err(SendError::Failed)?;
        if let Some(request) = large.single_payload()?.map(|payload| restore_request(key, expiry, &payload, self.mode))
        {
            match error(&self.send_with_retry(&request).await.map_err(SendError::Failed)?) {
                None => return Ok(()),
                Some(why) if why.starts_with("BUSYKEY ") => {
                    self.record_kept(key);
                    return Ok(());
                }
                // It is too large once decompressed, or too long as a request.
                Some(why) if why.contains(TOO_LARGE_AT_ONCE) || why.starts_with(TooLarge::REQUEST_PREFIX) => {}
                Some(why) => return Err(SendError::Refused(why.to_owned())),
            }
        }
        if self.mode == WriteMode::InPlace {
            let plan = self.plan(large, key, expiry).await?;
            return self.replace_in_parts(large, key, &plan, reporter).await;
        }
        // Earlier releases built the largest collections under their keys, and left this while one was incomplete.
        let marker = [STAGING_PREFIX.as_bytes(), b"incomplete:", key].concat();
        let is_incomplete = self.exists(&marker).await?;
        let mode = if is_incomplete { WriteMode::Replace } else { self.mode };
        Box::pin(self.send_staged((large, size), (key, mode), expiry, reporter)).await?;
        if is_incomplete {
            self.call_with_retry(&[b"DEL", &marker]).await.map_err(SendError::Failed)?;
        }
        Ok(())
    }

    /// Builds a collection under a temporary key and renames that.
    async fn send_staged(
        &mut self,
        (large, size): (&LargeValue, u64),
        (key, mode): (&[u8], WriteMode),
        expiry: Option<&str>,
        reporter: &mut dyn FnMut(&str),
    ) -> Result<(), SendError> {
        let staging = staging_key(key);
        let sent = if mode == WriteMode::Keep && self.exists(key).await? {
            self.record_kept(key);
            Ok(())
        } else {
            let plan = self.plan(large, &staging, expiry).await?;
            match self.replace_in_parts(large, &staging, &plan, reporter).await {
                Ok(()) => self.rename((&staging, size), (key, mode)).await,
                Err(SendError::Refused(why)) => {
                    Err(SendError::Refused(format!("it is unchanged, because its temporary key failed: {why}")))
                }
                failed => failed,
            }
        };
        if !matches!(sent, Err(SendError::Failed(_))) {
            // Also removes what an interrupted run has left.
            self.call_with_retry(&[b"DEL", &staging]).await.map_err(SendError::Failed)?;
        }
        sent
    }

    /// Moves a complete collection, which has `size` bytes in the backup, to its key.
    async fn rename(
        &mut self,
        (staging, size): (&[u8], u64),
        (key, mode): (&[u8], WriteMode),
    ) -> Result<(), SendError> {
        let command = if mode == WriteMode::Keep { "RENAMENX" } else { "RENAME" };
        let request = encode_request(&[command.as_bytes(), staging, key]);
        let (extra, mut first_failure) = (Duration::from_secs(size / SLOWEST_COPY_RATE), None);
        loop {
            let replies = self.connections.write(self.database, (&request, 1), extra).await;
            let reply = replies.and_then(|mut it| it.pop().ok_or_else(unexpected_reply)).map_err(SendError::Failed)?;
            if reply == OwnedFrame::Integer(0) {
                self.record_kept(key);
            }
            match error(&reply) {
                None => return Ok(()),
                // An attempt that timed out has moved it.
                Some(NO_SUCH_KEY) if first_failure.is_some() => return Ok(()),
                Some(why) if !is_transient(why) => return Err(SendError::Refused(format!("{command} failed: {why}"))),
                Some(why) if first_failure.get_or_insert_with(Instant::now).elapsed() > TIMEOUT + extra => {
                    let message = format!("{command} to the key `{}` failed: {}", display_key(key), plain(why));
                    return Err(SendError::Failed(io::Error::other(message)));
                }
                Some(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn exists(&mut self, key: &[u8]) -> Result<bool, SendError> {
        Ok(self.call_with_retry(&[b"EXISTS", key]).await.map_err(SendError::Failed)? == OwnedFrame::Integer(1))
    }

    async fn plan(&mut self, large: &LargeValue, key: &[u8], expiry: Option<&str>) -> Result<SendPlan, SendError> {
        let limits = self.limits().await.map_err(SendError::Failed)?;
        let mut plan = large.check(key, limits)?;
        plan.expire = expiry.map(|expiry| encode_request(&[b"PEXPIREAT", key, expiry.as_bytes()]));
        Ok(plan)
    }

    /// Builds a collection directly under `key`. Deletes the key if the node refuses a part.
    async fn replace_in_parts(
        &mut self,
        large: &LargeValue,
        key: &[u8],
        plan: &SendPlan,
        reporter: &mut dyn FnMut(&str),
    ) -> Result<(), SendError> {
        let name = format!("{STAGING_PREFIX}claim:{:016x}", key_id(self.database, key));
        let claim = PartsClaim { key: name.into_bytes() };
        let sent = self.send_attempts(large, key, plan, &claim, reporter).await;
        let is_settled = match &sent {
            Ok(()) => true,
            Err(SendError::Refused(why)) => !is_transient(why),
            Err(SendError::Failed(_)) => false,
        };
        claim.end(&mut self.connections, is_settled).await.map_err(SendError::Failed)?;
        sent
    }

    /// Sends the collection from its start until an attempt succeeds, each under a new `claim`.
    async fn send_attempts(
        &mut self,
        large: &LargeValue,
        key: &[u8],
        plan: &SendPlan,
        claim: &PartsClaim,
        reporter: &mut dyn FnMut(&str),
    ) -> Result<(), SendError> {
        let incomplete = |error: io::Error| {
            let message =
                format!("the key `{}` may be incomplete until the command is run again: {error}", display_key(key));
            SendError::Failed(io::Error::new(error.kind(), message))
        };
        let (mut attempts, mut first_failure) = (0, None);
        let why = loop {
            let is_fenced = claim.renew(&mut self.connections).await.map_err(incomplete)?;
            let sent = match self.send_in_order(std::slice::from_ref(&plan.first), &mut 1).await {
                Ok(()) => self.send_parts(large, key, plan, reporter).await,
                // The old value is still there.
                Err(SendError::Refused(why)) if attempts == 0 && !is_transient(&why) => {
                    return Err(SendError::Refused(why));
                }
                Err(stop) => Err(stop),
            };
            let why = match sent {
                Ok(()) => return Ok(()),
                Err(SendError::Failed(error)) => return Err(incomplete(error)),
                Err(SendError::Refused(why)) => why,
            };
            attempts += 1;
            let may_retry =
                first_failure.get_or_insert_with(Instant::now).elapsed() < TIMEOUT || attempts < MIN_ATTEMPTS;
            if !(is_fenced && may_retry && is_transient(&why)) {
                break why;
            }
            sleep(RETRY_DELAY).await;
        };
        self.call_with_retry(&[b"DEL", key]).await.map_err(incomplete)?;
        Err(SendError::Refused(deletion_notice(&why)))
    }

    /// Sends everything that follows the first request of a collection.
    async fn send_parts(
        &mut self,
        large: &LargeValue,
        key: &[u8],
        plan: &SendPlan,
        reporter: &mut dyn FnMut(&str),
    ) -> Result<(), SendError> {
        let limits = self.limits().await.map_err(SendError::Failed)?;
        let mut window = 1;
        let (mut parts, mut sent) = (large.parts(key, limits)?, 0);
        let mut requests: Vec<Vec<u8>> = Vec::new();
        while let Some(part) = parts.next()? {
            requests.extend(part.requests);
            if requests.iter().map(Vec::len).sum::<usize>() >= ORDERED_BATCH_BYTES / 4 * 3 {
                self.send_in_order(&std::mem::take(&mut requests), &mut window).await?;
            }
            sent += 1;
            reporter(&format!("{sent} parts of {} sent", display_key(key)));
        }
        self.send_in_order(&requests, &mut window).await?;
        // A request of an earlier attempt, or of a killed process, may have been applied during this one.
        let (counter, expected) = &plan.count;
        let count = self.call_with_retry(&[counter.as_bytes(), key]).await.map_err(SendError::Failed)?;
        if !matches!(count, OwnedFrame::Integer(count) if expected.contains(&count)) {
            return Err(SendError::Refused("TIMEOUT a part that had timed out was applied later".to_owned()));
        }
        // An XCLAIM costs far more than an XADD, so the window is reset.
        window = 1;
        self.send_in_order(&plan.after, &mut window).await?;
        if let Some(edits) = &large.edits {
            for batch in 0.. {
                let Some(requests) = edits.requests(batch, key).map_err(SendError::Failed)? else { break };
                self.send_in_order(&requests, &mut window).await?;
            }
        }
        self.send_in_order(plan.expire.as_slice(), &mut window).await
    }

    /// Sends requests that must be applied once and in order. A request is retried only if no later one has had an
    /// effect.
    ///
    /// `window` is the number of requests per batch, and adapts to the node's speed.
    async fn send_in_order(&mut self, mut requests: &[Vec<u8>], window: &mut usize) -> Result<(), SendError> {
        let mut progress = Instant::now();
        while !requests.is_empty() {
            let mut batch = Vec::new();
            let mut count = 0;
            for request in requests.iter().take(*window) {
                batch.extend_from_slice(request);
                count += 1;
                if batch.len() >= ORDERED_BATCH_BYTES {
                    break;
                }
            }
            let begun = Instant::now();
            let extra = self.copy_time(&batch);
            let sent = self.connections.write(self.database, (&batch, count), extra);
            let replies = sent.await.map_err(SendError::Failed)?;
            if begun.elapsed() > BATCH_TIME {
                *window = count.div_ceil(2);
            } else if count == *window {
                *window = BATCH_KEYS.min(2 * count);
            }
            self.sent_bytes += batch.len() as u64;
            let applied = replies.iter().take_while(|reply| error(reply).is_none()).count();
            requests = requests.get(applied..).unwrap_or_default();
            let Some(why) = replies.get(applied).and_then(error) else {
                progress = Instant::now();
                continue;
            };
            let is_not_applied = |reply| error(reply).is_some_and(|why| begins_with(why, &NOT_APPLIED));
            if progress.elapsed() >= TIMEOUT || !replies.iter().skip(applied).all(is_not_applied) {
                return Err(SendError::Refused(why.to_owned()));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Whether the selected database has a key other than `ignored`. Scans it, because DBSIZE is approximate.
    pub(crate) async fn has_keys(&mut self, ignored: Option<&[u8]>) -> io::Result<bool> {
        let mut cursor = first_cursor();
        while let Some(keys) = self.connections.scan(self.database, &mut cursor).await? {
            if keys.iter().any(|key| Some(key.as_slice()) != ignored) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Sends an idempotent command, retrying transient errors. Any other error reply becomes an `Err`.
    pub(crate) async fn call_with_retry(&mut self, words: &[&[u8]]) -> io::Result<OwnedFrame> {
        match self.send_with_retry(&encode_request(words)).await? {
            OwnedFrame::Error(why) => Err(io::Error::other(ErrorReply::parse(&why))),
            reply => Ok(reply),
        }
    }

    /// Repeats an idempotent request while its error is transient, and returns the last reply.
    async fn send_with_retry(&mut self, request: &[u8]) -> io::Result<OwnedFrame> {
        let (extra, mut first_failure) = (self.copy_time(request), None);
        loop {
            let mut replies = self.connections.write(self.database, (request, 1), extra).await?;
            let reply = replies.pop().ok_or_else(unexpected_reply)?;
            match error(&reply) {
                Some(why) if should_retry(why, &mut first_failure) => sleep(RETRY_DELAY).await,
                _ => return Ok(reply),
            }
        }
    }

    /// Returns the time that a node may need to copy the long values in `requests`, and their collection.
    fn copy_time(&self, requests: &[u8]) -> Duration {
        let is_upload = self.limits.is_some_and(|limits| requests.len() > limits.pair_bytes);
        let copied = if is_upload { self.sent_bytes + requests.len() as u64 } else { 0 };
        Duration::from_secs(copied / SLOWEST_COPY_RATE)
    }

    /// Sends the last batch and returns the keys that the node refused.
    pub(super) async fn finish(mut self) -> io::Result<RefusedKeys> {
        self.flush().await?;
        Ok(self.refused)
    }

    /// Sends the batch. Afterwards each key so far is either stored or refused.
    pub(crate) async fn flush(&mut self) -> io::Result<()> {
        let uses_mset = self.uses_mset;
        let group = |key: &QueuedKey| (key.label.database, key.is_set, uses_mset && key.request.starts_with(PLAIN_SET));
        let (mut first_failure, mut batch) = (None, std::mem::take(&mut self.batch));
        self.batch_bytes = 0;
        batch.sort_by_key(group);
        while !batch.is_empty() {
            let mut replies = Vec::new();
            for keys in batch.chunk_by(|one, next| group(one) == group(next)) {
                let requests: Vec<&[u8]> = keys.iter().map(|key| key.request.as_slice()).collect();
                replies.append(&mut match group(&keys[0]) {
                    (database, _, true) => self.send_as_mset(database, &requests).await?,
                    (database, true, _) => self.write(database, &requests.concat(), keys.len()).await?,
                    (database, false, _) => self.connections.spread(database, &requests).await?,
                });
            }
            for (key, reply) in std::mem::take(&mut batch).into_iter().zip(replies) {
                if reply == OwnedFrame::Null || error(&reply).is_some_and(|why| why.starts_with("BUSYKEY ")) {
                    self.kept.push((key.label.database, display_key(&key.label.key)));
                    continue;
                }
                let OwnedFrame::Error(why) = reply else { continue };
                if should_retry(&why, &mut first_failure) {
                    batch.push(key);
                } else {
                    self.refused.add(&key.label, &why)?;
                }
            }
            if !batch.is_empty() {
                sleep(RETRY_DELAY).await;
            }
        }
        Ok(())
    }

    /// Sends plain SETs as one MSET, which runs key by key. After an error it sends the SETs, so that each key gets its own
    /// reply.
    async fn send_as_mset(&mut self, database: u64, sets: &[&[u8]]) -> io::Result<Vec<OwnedFrame>> {
        if sets.len() > 1 && self.uses_mset {
            let mut mset = format!("*{}\r\n$4\r\nMSET\r\n", 1 + 2 * sets.len()).into_bytes();
            mset.reserve(sets.iter().map(|set| set.len()).sum());
            sets.iter().for_each(|set| mset.extend_from_slice(&set[PLAIN_SET.len()..]));
            match self.write(database, &mset, 1).await?.pop().ok_or_else(unexpected_reply)? {
                OwnedFrame::Error(why) => self.uses_mset = !why.starts_with("NOPERM "),
                reply => return Ok(vec![reply; sets.len()]),
            }
        }
        self.write(database, &sets.concat(), sets.len()).await
    }

    async fn write(&mut self, database: u64, requests: &[u8], count: usize) -> io::Result<Vec<OwnedFrame>> {
        self.connections.write(database, (requests, count), Duration::ZERO).await
    }
}

impl RefusedKeys {
    /// Lists a key. Fails instead if no node has replied, because all later keys would fare the same.
    fn add(&mut self, KeyLabel { key, database, size }: &KeyLabel, why: &str) -> io::Result<()> {
        if why.starts_with(NO_REPLY) {
            return Err(reply_error(why));
        }
        self.count += 1;
        let line = format!("{}: {} [database {database}, {size} bytes]", display_key(key), plain(why));
        self.lines.push(Refusal { id: key_id(*database, key), line });
        Ok(())
    }
}

/// Returns a hash by which a restore remembers a key. Markers store it, so it must not change.
pub(crate) fn key_id(database: u64, key: &[u8]) -> u64 {
    crc64(key).wrapping_add(database)
}

/// Returns a name in the slot of `key`, so that the RENAME holds up only transactions of that partition.
fn staging_key(key: &[u8]) -> Vec<u8> {
    let slot = hash_slot(key);
    let tag = (0..u32::MAX).find(|tag| hash_slot(tag.to_string().as_bytes()) == slot).unwrap_or_default();
    format!("{STAGING_PREFIX}{{{tag}}}{:016x}", crc64(key)).into_bytes()
}

fn restore_request(key: &[u8], expiry: Option<&str>, payload: &[u8], mode: WriteMode) -> Vec<u8> {
    let mut words: Vec<&[u8]> = vec![b"RESTORE", key, expiry.unwrap_or("0").as_bytes(), payload];
    if mode != WriteMode::Keep {
        words.push(b"REPLACE");
    }
    words.push(b"ABSTTL");
    encode_request(&words)
}

/// Returns the SET that has the effect of a RESTORE, if `encoded` is the type byte and the encoding of a string of ordinary size.
fn encoded_set_request(key: &[u8], expiry: Option<&str>, encoded: &[u8], mode: WriteMode) -> Option<Vec<u8>> {
    let value = read_string(&mut Reader::new(encoded.strip_prefix(&[STRING_TYPE])?), VALUE_BYTES).ok()?;
    Some(set_request(key, expiry, &value, mode))
}

fn set_request(key: &[u8], expiry: Option<&str>, value: &[u8], mode: WriteMode) -> Vec<u8> {
    let mut words: Vec<&[u8]> = vec![b"SET", key, value];
    if let Some(expiry) = expiry {
        words.extend([&b"PXAT"[..], expiry.as_bytes()]);
    }
    if mode == WriteMode::Keep {
        words.push(b"NX");
    }
    encode_request(&words)
}

fn should_retry(error: &str, first_failure: &mut Option<Instant>) -> bool {
    is_transient(error) && first_failure.get_or_insert_with(Instant::now).elapsed() < TIMEOUT
}

fn begins_with(error: &str, codes: &[&str]) -> bool {
    codes.iter().any(|code| error.starts_with(code))
}

/// Reports that a partly imported key was deleted after the error `why`.
fn deletion_notice(why: &str) -> String {
    let may_still_apply = why.starts_with("TIMEOUT ");
    let caveat = if may_still_apply { ", but the timed-out part may recreate it: run the command again" } else { "" };
    format!("{why}; the key was deleted{caveat}")
}

#[cfg(test)]
mod tests {
    use super::deletion_notice;

    #[test]
    fn only_a_timed_out_part_may_recreate_a_deleted_key() {
        assert!(deletion_notice("TIMEOUT no quorum").ends_with("run the command again"));
        assert_eq!(deletion_notice("OOM disk full"), "OOM disk full; the key was deleted");
    }
}
