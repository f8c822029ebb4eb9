//! Sends keys to a node in batches, and what it could not take at the moment once more.

use std::io;
use std::ops::Range;
use std::time::Duration;

use redis_protocol::resp2::types::OwnedFrame;
use tokio::time::{Instant, sleep, timeout};

use crate::config::parse_size;
use crate::node::client::{Client, strange};
use crate::node::import::dump::{Pair, Value};
use crate::node::import::large::{Large, Limits, Outline, Stop, request};
use crate::node::import::{Meter, shown};
use crate::types::plain;

/// A batch is sent when it has so many bytes, or requests.
const BATCH_BYTES: usize = 256 << 10;
const BATCH_KEYS: usize = 1000;
/// How long a node may take for a batch, and how long it may take nothing.
const PATIENCE: Duration = Duration::from_secs(60);
/// The pause before what was not taken is sent once more.
const PAUSE: Duration = Duration::from_millis(200);
/// What a node says that will take the same request later.
const LATER: [&str; 4] = ["BUSY ", "LOADING ", "TIMEOUT ", "UNAVAILABLE "];
/// Those of them that mean that the request had no effect.
const NOT_APPLIED: [&str; 2] = ["BUSY ", "LOADING "];
/// How a node refuses a RESTORE whose value is too large once it is decompressed.
const TOO_LARGE_AT_ONCE: &str = "is longer than this node takes at once";
/// How often a collection is sent from its start even after [`PATIENCE`] has passed.
const ATTEMPTS: usize = 3;
/// How long a batch of requests to one key should take. They run one after the other, and `request-timeout` counts for all together.
const BATCH_TIME: Duration = Duration::from_millis(250);

/// Keys that a node did not take.
#[derive(Debug, Default)]
pub(super) struct Refused {
    pub(super) count: u64,
    /// A line for each that has not been printed yet.
    pub(super) lines: Vec<String>,
}

/// How the report names a key.
struct Label {
    key: String,
    database: u64,
    size: u64,
}

/// A connection that takes keys.
pub(super) struct Sender {
    client: Client,
    database: u64,
    /// Asked for when the first large value comes.
    limits: Option<Limits>,
    requests: Vec<u8>,
    /// Each key in the batch with its request.
    sent: Vec<(Label, Range<usize>)>,
    pub(super) refused: Refused,
}

impl Sender {
    /// To the node at `place`, with the password if there is one.
    pub(super) async fn connect(place: &str, password: &str) -> io::Result<Sender> {
        let client = timeout(PATIENCE, Client::connect(place, password)).await.map_err(|_| late())??;
        Ok(Sender {
            client,
            database: 0,
            limits: None,
            requests: Vec::new(),
            sent: Vec::new(),
            refused: Refused::default(),
        })
    }

    /// Has what follows go to another database.
    pub(super) async fn select(&mut self, database: u64) -> io::Result<()> {
        self.flush().await?;
        self.database = database;
        let refused = |error| io::Error::other(format!("database {database} of the dump: {error}"));
        self.client.call(&["SELECT", &database.to_string()]).await.map(|_| ()).map_err(refused)
    }

    /// Has the node hold this pair in the place of what it has under the key.
    pub(super) async fn restore(&mut self, pair: Pair, meter: &mut Meter<'_>) -> io::Result<()> {
        let label = Label { key: shown(&pair.key), database: self.database, size: pair.size };
        // Zero would be for ever.
        let expiry = pair.expiry.map(|expiry| expiry.max(1).to_string());
        let payload = match pair.value {
            Value::Payload(payload) => Ok(payload),
            Value::Refused(why) => Err(Stop::Refused(why)),
            Value::Large(large) if large.is_string() => large.payload(self.limits().await?),
            Value::Large(large) => match self.replace(&large, (&pair.key, expiry.as_deref()), meter).await {
                Ok(()) => return Ok(()),
                Err(stop) => Err(stop),
            },
        };
        let payload = match payload {
            Ok(payload) => payload,
            Err(Stop::Failed(error)) => return Err(error),
            Err(Stop::Refused(why)) => {
                self.refused.add(&label, &why);
                return Ok(());
            }
        };
        let start = self.requests.len();
        self.requests.append(&mut restore_request(&pair.key, expiry.as_deref(), &payload));
        self.sent.push((label, start..self.requests.len()));
        let is_full = self.requests.len() >= BATCH_BYTES || self.sent.len() >= BATCH_KEYS;
        if is_full { self.flush().await } else { Ok(()) }
    }

    async fn limits(&mut self) -> io::Result<Limits> {
        if let Some(limits) = self.limits {
            return Ok(limits);
        }
        let OwnedFrame::Array(setting) = self.repeat(&[b"CONFIG", b"GET", b"max-pair-bytes"]).await? else {
            return Err(strange());
        };
        let pair_bytes = setting.last().and_then(text).and_then(parse_size).ok_or_else(strange)? as usize;
        let info = self.repeat(&[b"CLUSTER", b"INFO"]).await?;
        let nodes =
            text(&info).and_then(|info| info.lines().find_map(|line| line.strip_prefix("cluster_known_nodes:")));
        let is_cluster = nodes.ok_or_else(strange)? != "1";
        Ok(*self.limits.insert(Limits { pair_bytes, is_cluster }))
    }

    /// Replaces a key with a large collection: atomically if one RESTORE can carry it, else in parts.
    async fn replace(
        &mut self,
        large: &Large,
        (key, expiry): (&[u8], Option<&str>),
        meter: &mut Meter<'_>,
    ) -> Result<(), Stop> {
        self.flush().await.map_err(Stop::Failed)?;
        if let Some(request) = large.whole()?.map(|payload| restore_request(key, expiry, &payload)) {
            match error(&self.last_reply(&request).await.map_err(Stop::Failed)?) {
                None => return Ok(()),
                Some(why) if why.contains(TOO_LARGE_AT_ONCE) => {}
                Some(why) => return Err(Stop::Refused(why.to_owned())),
            }
        }
        self.replace_in_parts(large, (key, expiry), meter).await
    }

    /// Builds a collection under its own key, because RENAME could not move one of more than 64 MB. Deletes it if the node refuses a part.
    async fn replace_in_parts(
        &mut self,
        large: &Large,
        (key, expiry): (&[u8], Option<&str>),
        meter: &mut Meter<'_>,
    ) -> Result<(), Stop> {
        let limits = self.limits().await.map_err(Stop::Failed)?;
        let mut outline = large.check(key, limits)?;
        outline.after.extend(expiry.map(|expiry| request(&[b"PEXPIREAT", key, expiry.as_bytes()])));
        let incomplete = |error: io::Error| {
            let message =
                format!("the key `{}` may be incomplete until the file is imported again: {error}", shown(key));
            Stop::Failed(io::Error::new(error.kind(), message))
        };
        let (mut attempts, mut first_failure) = (0, None);
        let why = loop {
            let sent = match self.send_in_order(std::slice::from_ref(&outline.first), &mut 1).await {
                Ok(()) => self.send_parts((large, key, limits), (&outline, attempts > 0), meter).await,
                // The old value is still there.
                Err(Stop::Refused(why)) if attempts == 0 && !begins_with(&why, &LATER) => {
                    return Err(Stop::Refused(why));
                }
                Err(stop) => Err(stop),
            };
            let why = match sent {
                Ok(()) => return Ok(()),
                Err(Stop::Failed(error)) => return Err(incomplete(error)),
                Err(Stop::Refused(why)) => why,
            };
            attempts += 1;
            let is_patient = first_failure.get_or_insert_with(Instant::now).elapsed() < PATIENCE || attempts < ATTEMPTS;
            if !(is_patient && begins_with(&why, &LATER)) {
                break why;
            }
            sleep(PAUSE).await;
        };
        self.repeat(&[b"DEL", key]).await.map_err(incomplete)?;
        let caveat =
            if why.starts_with("TIMEOUT ") { ", but that part can bring it back: import the file again" } else { "" };
        Err(Stop::Refused(format!("{why}; the key was deleted{caveat}")))
    }

    /// Sends all that follows the first request of a collection.
    async fn send_parts(
        &mut self,
        (large, key, limits): (&Large, &[u8], Limits),
        (outline, is_repeat): (&Outline, bool),
        meter: &mut Meter<'_>,
    ) -> Result<(), Stop> {
        let mut window = 1;
        let (mut parts, mut sent) = (large.parts(key, limits)?, 0);
        while let Some(part) = parts.next()? {
            self.send_in_order(&part.requests, &mut window).await?;
            sent += 1;
            meter.tell(|| format!("{sent} parts of {} sent", shown(key)));
        }
        // A request that timed out in an earlier attempt may have been applied during this one.
        if is_repeat {
            let (counter, expected) = &outline.count;
            let count = self.repeat(&[counter.as_bytes(), key]).await.map_err(Stop::Failed)?;
            if !matches!(count, OwnedFrame::Integer(count) if expected.contains(&count)) {
                return Err(Stop::Refused("TIMEOUT a part that had timed out was applied later".to_owned()));
            }
        }
        // An XCLAIM costs far more than an XADD, so the window starts anew.
        self.send_in_order(&outline.after, &mut 1).await
    }

    /// Sends requests that must be applied once and in order. They are repeated only where none after them had an effect.
    ///
    /// `window` is the number of requests in a batch, which follows the speed of the node.
    async fn send_in_order(&mut self, mut requests: &[Vec<u8>], window: &mut usize) -> Result<(), Stop> {
        let mut progress = Instant::now();
        while !requests.is_empty() {
            let mut batch = Vec::new();
            let mut count = 0;
            for request in requests.iter().take(*window) {
                batch.extend_from_slice(request);
                count += 1;
                if batch.len() >= BATCH_BYTES {
                    break;
                }
            }
            let begun = Instant::now();
            let replies = self.exchange(&batch, count).await.map_err(Stop::Failed)?;
            if begun.elapsed() > BATCH_TIME {
                *window = count.div_ceil(2);
            } else if count == *window {
                *window = BATCH_KEYS.min(2 * count);
            }
            let applied = replies.iter().take_while(|reply| error(reply).is_none()).count();
            requests = requests.get(applied..).unwrap_or_default();
            let Some(why) = replies.get(applied).and_then(error) else {
                progress = Instant::now();
                continue;
            };
            let is_not_applied = |reply| error(reply).is_some_and(|why| begins_with(why, &NOT_APPLIED));
            if progress.elapsed() >= PATIENCE || !replies.iter().skip(applied).all(is_not_applied) {
                return Err(Stop::Refused(why.to_owned()));
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Sends an idempotent command until the node takes it.
    async fn repeat(&mut self, words: &[&[u8]]) -> io::Result<OwnedFrame> {
        match self.last_reply(&request(words)).await? {
            OwnedFrame::Error(why) => Err(io::Error::other(plain(&why).into_owned())),
            reply => Ok(reply),
        }
    }

    /// Repeats an idempotent request while its error is temporary.
    async fn last_reply(&mut self, request: &[u8]) -> io::Result<OwnedFrame> {
        let begun = Instant::now();
        loop {
            let reply = self.exchange(request, 1).await?.pop().ok_or_else(strange)?;
            match error(&reply) {
                Some(why) if begun.elapsed() < PATIENCE && begins_with(why, &LATER) => sleep(PAUSE).await,
                _ => return Ok(reply),
            }
        }
    }

    async fn exchange(&mut self, requests: &[u8], count: usize) -> io::Result<Vec<OwnedFrame>> {
        timeout(PATIENCE, self.client.exchange(requests, count)).await.map_err(|_| late())?
    }

    /// Sends the last batch; which keys the node did not take.
    pub(super) async fn finish(mut self) -> io::Result<Refused> {
        self.flush().await?;
        Ok(self.refused)
    }

    async fn flush(&mut self) -> io::Result<()> {
        let begun = Instant::now();
        while !self.sent.is_empty() {
            let (requests, sent) = (std::mem::take(&mut self.requests), std::mem::take(&mut self.sent));
            let replies = self.exchange(&requests, sent.len()).await?;
            for ((key, request), reply) in sent.into_iter().zip(replies) {
                let OwnedFrame::Error(why) = reply else { continue };
                if begun.elapsed() < PATIENCE && begins_with(&why, &LATER) {
                    let start = self.requests.len();
                    self.requests.extend_from_slice(requests.get(request).unwrap_or_default());
                    self.sent.push((key, start..self.requests.len()));
                } else {
                    self.refused.add(&key, &why);
                }
            }
            if !self.sent.is_empty() {
                sleep(PAUSE).await;
            }
        }
        Ok(())
    }
}

impl Refused {
    fn add(&mut self, Label { key, database, size }: &Label, why: &str) {
        self.count += 1;
        self.lines.push(format!("{key}: {} [database {database}, {size} bytes]", plain(why)));
    }
}

fn restore_request(key: &[u8], expiry: Option<&str>, payload: &[u8]) -> Vec<u8> {
    request(&[b"RESTORE", key, expiry.unwrap_or("0").as_bytes(), payload, b"REPLACE", b"ABSTTL"])
}

fn late() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the node does not answer; import the file once more when it does")
}

fn begins_with(error: &str, codes: &[&str]) -> bool {
    codes.iter().any(|code| error.starts_with(code))
}

fn error(reply: &OwnedFrame) -> Option<&str> {
    if let OwnedFrame::Error(why) = reply { Some(why) } else { None }
}

fn text(reply: &OwnedFrame) -> Option<&str> {
    if let OwnedFrame::BulkString(bytes) = reply { std::str::from_utf8(bytes).ok() } else { None }
}
