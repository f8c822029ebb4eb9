//! The key in which a live import records its progress, and the transactions that change it.
//!
//! Every batch is one transaction: it watches and reads the checkpoint, applies the commands that follow its offsets, and
//! stores the new offsets. So whatever became of an earlier attempt, the next one starts at the right command. An EXEC
//! that arrives late, or comes from another process, finds the key changed and has no effect.
//!
//! A transaction on more than 64 MB of values is not atomic. So each one first marks the checkpoint as incomplete, which
//! only becomes visible if it is run command by command.

use std::time::Duration;

use annulus_base::types::plain;
use annulus_env::Random as _;
use annulus_env::os::OsRandom;
use annulus_kv::replica::IMPORT_CHECKPOINT_KEY;
use redis_protocol::resp2::types::OwnedFrame;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::client::unexpected_reply;
use crate::import::connections::{Connections, RETRY_DELAY, error, is_transient, reply_error};
use crate::import::error::LiveError;
use crate::import::fence::{Fence, TAKEOVER_DELAY};
use crate::import::large::encode_request;
use crate::import::live::console::Console;
use crate::import::source::Slots;

/// The name of the key, in database 0.
pub(crate) const CHECKPOINT_KEY: &[u8] = IMPORT_CHECKPOINT_KEY;
/// How long a transaction that is not atomic may take.
const INCOMPLETE_TIMEOUT: Duration = Duration::from_secs(60);
/// After a stop signal, how long a node that fails is retried.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// The value of the key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::import) struct Checkpoint {
    /// Identifies the process that is importing. One that resumes takes over, and the other stops.
    run: u64,
    is_incomplete: bool,
    /// Whether the import is being finished although a snapshot or a batch was applied only in part.
    pub(super) is_partial: bool,
    pub(in crate::import) phase: Phase,
    /// One for each primary, in the order of their slots.
    pub(in crate::import) positions: Vec<Position>,
    /// The number of keys, libraries and commands that were refused.
    pub(super) refused: u64,
    /// Descriptions of the first of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) refusals: Vec<String>,
    pub(super) has_field_ttls: bool,
}

/// What an import is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::import) enum Phase {
    #[default]
    Loading,
    Following,
    /// Clients may have switched. Only the deferred expiries remain to be restored.
    Finishing,
}

/// How much of one primary's stream is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::import) struct Position {
    pub(super) slots: Slots,
    /// The replication id.
    pub(super) id: String,
    pub(in crate::import) offset: u64,
    /// The database that the stream has selected there.
    pub(super) database: u64,
}

impl Checkpoint {
    /// Parses the reply to a GET of the key.
    pub(in crate::import) fn parse(reply: &OwnedFrame) -> Result<Option<Checkpoint>, LiveError> {
        let foreign = || {
            let key = CHECKPOINT_KEY.escape_ascii();
            LiveError::Refused(format!("the key `{key}` in Annulus is not a checkpoint of this version; delete it"))
        };
        match reply {
            OwnedFrame::Null => Ok(None),
            OwnedFrame::BulkString(json) => serde_json::from_slice(json).map_err(|_| foreign()),
            _ => Err(foreign()),
        }
    }

    fn request(&self) -> Vec<u8> {
        encode_request(&[b"SET", CHECKPOINT_KEY, &serde_json::to_vec(self).expect("it has no maps")])
    }
}

/// The requests of a transaction, without those for the checkpoint.
#[derive(Default)]
pub(super) struct Requests {
    pub(super) bytes: Vec<u8>,
    pub(super) count: usize,
    database: u64,
}

impl Requests {
    pub(super) fn push(&mut self, database: u64, request: &[u8]) {
        if std::mem::replace(&mut self.database, database) != database {
            self.push(database, &encode_request(&[b"SELECT", database.to_string().as_bytes()]));
        }
        self.bytes.extend_from_slice(request);
        self.count += 1;
    }
}

/// What became of a transaction. Errors come with the index of their request.
pub(super) enum Outcome {
    /// It took effect, apart from these requests.
    Committed(Vec<(usize, String)>),
    /// It had no effect, because these requests could not be queued.
    Rejected(Vec<(usize, String)>),
    /// It failed as a whole, and would do so again.
    Failed(String),
    /// The checkpoint had changed.
    Conflict,
    /// The next [`Target::begin`] shows whether it took effect.
    Unknown,
}

/// The Annulus cluster that an import writes to.
pub(super) struct Target {
    node: Connections,
    run: u64,
    /// The process that had the checkpoint when this one started, and this one once it has stored its own.
    owner: Option<u64>,
    is_in_transaction: bool,
    /// Whether this process has tried to take over from one that was loading, and has not yet waited for it.
    awaits_other_load: bool,
    console: Console,
    stop: CancellationToken,
    failing_since: Option<Instant>,
    warned_at: Option<Instant>,
}

impl Target {
    pub(super) fn new(node: &Connections, console: &Console, stop: &CancellationToken) -> Target {
        let (node, run, console, stop) =
            (node.duplicate_for_transactions(), OsRandom.next_u64(), console.clone(), stop.clone());
        Target {
            node,
            run,
            owner: None,
            is_in_transaction: false,
            awaits_other_load: false,
            console,
            stop,
            failing_since: None,
            warned_at: None,
        }
    }

    /// Returns the fence for writes outside transactions. `run` is the first field of a checkpoint.
    pub(super) fn fence(&self) -> Fence {
        Fence { key: CHECKPOINT_KEY.to_vec(), prefix: format!(r#"{{"run":{},"#, self.run) }
    }

    /// Takes the next step to stop another process that is loading a snapshot: takes over its checkpoint `found`, or
    /// waits until it cannot write. Returns whether there was a step, after which the transaction has to begin again.
    pub(super) async fn stop_other_load(&mut self, found: Option<&Checkpoint>) -> Result<bool, LiveError> {
        if found.is_some_and(|found| found.phase == Phase::Loading && found.run != self.run) {
            self.awaits_other_load = true;
            self.try_commit(&Requests::default(), found).await?;
        } else if std::mem::take(&mut self.awaits_other_load) {
            self.console.event("waiting until the earlier import can no longer write");
            sleep(TAKEOVER_DELAY).await;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Remembers whose checkpoint this process may replace.
    pub(super) async fn note_owner(&mut self) -> Result<(), LiveError> {
        self.owner = self.begin().await?.map(|found| found.run);
        Ok(())
    }

    /// Like [`Target::begin`], but fails if another process has taken or removed the checkpoint since
    /// [`Target::note_owner`]. Clients may have switched by then.
    pub(super) async fn begin_unless_superseded(&mut self) -> Result<Option<Checkpoint>, LiveError> {
        let checkpoint = self.begin().await?;
        let found = checkpoint.as_ref().map(|found| found.run);
        if found != self.owner && found != Some(self.run) {
            return Err(superseded_error(found.is_some()));
        }
        self.owner = found;
        Ok(checkpoint)
    }

    /// Starts a transaction, and returns the checkpoint that it depends on.
    pub(super) async fn begin(&mut self) -> Result<Option<Checkpoint>, LiveError> {
        let start: [&[&[u8]]; 5] =
            [&[b"DISCARD"], &[b"SELECT", b"0"], &[b"WATCH", CHECKPOINT_KEY], &[b"GET", CHECKPOINT_KEY], &[b"MULTI"]];
        loop {
            let first = usize::from(!std::mem::replace(&mut self.is_in_transaction, true));
            let requests: Vec<u8> = start[first..].iter().flat_map(|words| encode_request(words)).collect();
            let replies = self.node.pipeline(0, &requests, start.len() - first).await?;
            // DISCARD fails on a new connection.
            let replies = &replies[1 - first..];
            match replies.iter().find_map(error) {
                Some(why) if is_transient(why) => self.back_off(why).await?,
                Some(why) if !why.starts_with("WRONGTYPE ") => return Err(reply_error(why).into()),
                _ => return Checkpoint::parse(&replies[2]),
            }
        }
    }

    /// Like [`Target::begin`], but waits for a transaction that is being run command by command.
    pub(super) async fn begin_complete(&mut self) -> Result<Option<Checkpoint>, LiveError> {
        let begun = Instant::now();
        loop {
            match self.begin().await? {
                Some(found) if found.is_incomplete && begun.elapsed() >= INCOMPLETE_TIMEOUT => {
                    let why = "a batch that was too large to be atomic was interrupted";
                    return Err(LiveError::NeedsSnapshot(why.to_owned()));
                }
                Some(found) if found.is_incomplete => sleep(RETRY_DELAY).await,
                found => return Ok(found),
            }
        }
    }

    /// Like [`Target::begin_complete`], but fails unless the checkpoint belongs to this process.
    pub(super) async fn begin_as_owner(&mut self) -> Result<Checkpoint, LiveError> {
        match self.begin_complete().await? {
            Some(found) if found.run == self.run => Ok(found),
            found => Err(superseded_error(found.is_some())),
        }
    }

    /// Ends the transaction: runs `requests`, and stores `next` as a checkpoint of this process, or removes the key.
    pub(super) async fn commit(
        &mut self,
        requests: &Requests,
        next: Option<&Checkpoint>,
    ) -> Result<Outcome, LiveError> {
        let own =
            |is_incomplete| next.map(|next| Checkpoint { run: self.run, is_incomplete, ..next.clone() }.request());
        let [first, last] = [true, false]
            .map(|is_incomplete| own(is_incomplete).unwrap_or_else(|| encode_request(&[b"DEL", CHECKPOINT_KEY])));
        let (select, exec) = (encode_request(&[b"SELECT", b"0"]), encode_request(&[b"EXEC"]));
        let bytes = [&first, &requests.bytes, &select, &last, &exec].map(Vec::as_slice).concat();
        self.is_in_transaction = false;
        let mut queued = self.node.pipeline(0, &bytes, requests.count + 4).await?;
        let executed = queued.pop().ok_or_else(unexpected_reply)?;
        let errors = |replies: &[OwnedFrame]| -> Vec<(usize, String)> {
            let own = replies.iter().skip(1).take(requests.count).enumerate();
            own.filter_map(|(index, reply)| Some((index, plain(error(reply)?).to_string()))).collect()
        };
        let why = match (queued.iter().find_map(error), &executed) {
            (Some(why), _) if !is_transient(why) && !errors(&queued).is_empty() => {
                return Ok(Outcome::Rejected(errors(&queued)));
            }
            (Some(why), _) => why,
            (None, OwnedFrame::Null) => return Ok(Outcome::Conflict),
            (None, OwnedFrame::Error(why)) => {
                why.strip_prefix("EXECABORT Transaction discarded because of: ").unwrap_or(why)
            }
            (None, OwnedFrame::Array(replies)) => match replies.last().and_then(error) {
                Some(why) if is_unmarked_part(replies) => {
                    // Without the key, no later import takes the data for a state that it can resume.
                    self.node.call(0, &[b"DEL", CHECKPOINT_KEY]).await?;
                    return Err(LiveError::Refused(format!(
                        "only a part of a batch was applied ({}). Remove the cause, and run the command again with \
                         --allow-flush to start over",
                        plain(why)
                    )));
                }
                Some(why) => why,
                None => {
                    (self.failing_since, self.owner) = (None, next.map(|_| self.run));
                    return Ok(Outcome::Committed(errors(replies)));
                }
            },
            _ => return Err(unexpected_reply().into()),
        };
        if !is_transient(why) {
            return Ok(Outcome::Failed(plain(why).to_string()));
        }
        self.back_off(why).await?;
        Ok(Outcome::Unknown)
    }

    /// Like [`Target::commit`], for requests that must all succeed. Returns `false` if it has to be tried again.
    pub(super) async fn try_commit(
        &mut self,
        requests: &Requests,
        next: Option<&Checkpoint>,
    ) -> Result<bool, LiveError> {
        match self.commit(requests, next).await? {
            Outcome::Committed(errors) | Outcome::Rejected(errors) => match errors.first() {
                Some((_, why)) => Err(reply_error(why).into()),
                None => Ok(true),
            },
            Outcome::Failed(why) => Err(reply_error(&why).into()),
            Outcome::Conflict | Outcome::Unknown => Ok(false),
        }
    }

    /// Runs idempotent requests and an idempotent change of this process's checkpoint, and returns the new one.
    pub(super) async fn update(
        &mut self,
        requests: &Requests,
        change: impl Fn(&mut Checkpoint),
    ) -> Result<Checkpoint, LiveError> {
        loop {
            let mut checkpoint = self.begin_as_owner().await?;
            change(&mut checkpoint);
            if self.try_commit(requests, Some(&checkpoint)).await? {
                return Ok(checkpoint);
            }
        }
    }

    async fn back_off(&mut self, why: &str) -> Result<(), LiveError> {
        if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= STOP_TIMEOUT && self.stop.is_cancelled() {
            return Err(LiveError::Stopped("Annulus is unavailable"));
        }
        if self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            self.console.warn(&format!("retrying after an error from Annulus: {}", plain(why)));
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}

fn superseded_error(has_checkpoint: bool) -> LiveError {
    let why = match has_checkpoint {
        true => "another `annulus import` has taken over, so this one has stopped",
        false => "the checkpoint is gone: another `annulus import` has finished, or Annulus was flushed",
    };
    LiveError::Failed(why.to_owned())
}

/// Given the replies of a transaction that has not stored its checkpoint, returns whether it has had an effect that the
/// key does not show. A full disk refuses both writes of the key, but accepts deletions.
fn is_unmarked_part(replies: &[OwnedFrame]) -> bool {
    let is_effect = |reply: &OwnedFrame| error(reply).is_none();
    matches!(replies, [first, requests @ .., _, _] if !is_effect(first) && requests.iter().any(is_effect))
}
