//! The key in which an unfinished restore records its progress.
//!
//! It lives in the target cluster, so that a restore can be resumed from any machine and needs no writable storage. It
//! also distinguishes a half-restored cluster from one that is in use, and is the fence for all writes of a restore.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use annulus_env::Random as _;
use annulus_env::os::OsRandom;
use redis_protocol::resp2::types::OwnedFrame;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::backup::error::{BackupError, Result};
use crate::client::ErrorReply;
use crate::import::{Fence, KeySender, TAKEOVER_DELAY};

/// The name of the key, in database 0.
pub(super) const MARKER_KEY: &[u8] = annulus_kv::replica::RESTORE_MARKER_KEY;
/// How long a restore that has failed tries to find out whether another has taken over.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn is_marker(database: u64, key: &[u8]) -> bool {
    database == 0 && key == MARKER_KEY
}

/// The value of the key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RestoreMarker {
    /// The backup's id or the time, followed by the flags that choose keys, if any.
    pub(super) backup: String,
    /// Identifies the process that is restoring. One that resumes takes over, and the other stops.
    run: u64,
    /// For each range, the position up to which all keys have been sent. Empty until the cluster has been found empty
    /// with the marker in place.
    pub(super) positions: Vec<Vec<u8>>,
    /// For each range, what became of those keys. Releases up to 0.3.0 do not record it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) outcomes: Vec<RangeOutcome>,
}

/// What became of the keys of a range, in all runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RangeOutcome {
    pub(super) written: u64,
    pub(super) kept: u64,
    pub(super) expired: u64,
    /// The [ids](crate::import::key_id) of the refused keys, which the next run sends again.
    pub(super) refused: BTreeSet<u64>,
}

impl RangeOutcome {
    /// The most refused keys that are recorded. After more, the position of the range stops advancing.
    pub(super) const MAX_REFUSED: usize = 256;
}

impl RestoreMarker {
    pub(super) async fn read(target: &mut KeySender) -> io::Result<Option<RestoreMarker>> {
        target.select(0);
        // TYPE first, because GET fails on a user's collection of this name.
        if target.call_with_retry(&[b"TYPE", MARKER_KEY]).await? != OwnedFrame::SimpleString(b"string".to_vec()) {
            return Ok(None);
        }
        match target.call_with_retry(&[b"GET", MARKER_KEY]).await? {
            OwnedFrame::BulkString(json) => Ok(serde_json::from_slice(&json).ok()),
            _ => Ok(None),
        }
    }

    /// Creates the marker of a backup, or takes over that of an earlier run and waits until that cannot write. Fences
    /// `target`.
    pub(super) async fn claim(
        target: &mut KeySender,
        backup: &str,
        mut earlier: Option<RestoreMarker>,
    ) -> Result<RestoreMarker> {
        let mut marker = RestoreMarker {
            backup: backup.to_owned(),
            run: OsRandom.next_u64(),
            positions: Vec::new(),
            outcomes: Vec::new(),
        };
        let takes_over = earlier.is_some();
        if !takes_over {
            marker.write(target, &[b"NX"]).await?;
        }
        while let Some(replaced) = earlier {
            marker = RestoreMarker { run: marker.run, ..replaced.clone() };
            marker.write(target, &[b"IFEQ", &replaced.json()]).await?;
            // The earlier run may just have recorded more progress.
            earlier =
                RestoreMarker::read(target).await?.filter(|found| found.run == replaced.run && *found != replaced);
        }
        marker.check_owner(target).await?;
        if takes_over {
            sleep(TAKEOVER_DELAY).await;
        }
        target.set_fence(Some(marker.fence()));
        Ok(marker)
    }

    /// Forgets the progress in all `ranges`.
    pub(super) fn rewind(&mut self, ranges: usize) {
        self.positions = vec![Vec::new(); ranges];
        self.outcomes = vec![RangeOutcome::default(); ranges];
    }

    pub(super) fn fence(&self) -> Fence {
        let backup = serde_json::Value::from(self.backup.as_str());
        let prefix = format!(r#"{{"backup":{backup},"run":{},"#, self.run);
        assert!(self.json().starts_with(prefix.as_bytes()), "a marker starts with its owner");
        Fence { key: MARKER_KEY.to_vec(), prefix }
    }

    pub(super) async fn save(&self, target: &mut KeySender) -> Result<()> {
        let stored = self.check_owner(target).await?;
        Ok(self.write(target, &[b"IFEQ", &stored.json()]).await?)
    }

    pub(super) async fn remove(&self, target: &mut KeySender) -> Result<()> {
        self.check_owner(target).await?;
        let Err(error) = target.call_with_retry(&[b"DEL", MARKER_KEY]).await else { return Ok(()) };
        // If an attempt that timed out has removed the key, the fence refuses the next one.
        target.set_fence(None);
        if matches!(RestoreMarker::read(target).await, Ok(None)) { Ok(()) } else { Err(error.into()) }
    }

    /// Returns the reason to report for `error`. A fence that no longer holds can look like any broken connection.
    pub(super) async fn explain(&self, target: &mut KeySender, error: BackupError) -> BackupError {
        if matches!(error, BackupError::Refused(_)) {
            return error;
        }
        target.set_fence(None);
        match timeout(EXPLAIN_TIMEOUT, self.check_owner(target)).await {
            Ok(Err(superseded @ BackupError::Refused(_))) => superseded,
            _ => error,
        }
    }

    fn json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has no maps")
    }

    /// Stores the marker. If the cluster refuses it, as under a small `max-pair-bytes`, it is stored without progress.
    async fn write(&self, target: &mut KeySender, condition: &[&[u8]]) -> io::Result<()> {
        match self.set(target, condition).await {
            Err(error) if ErrorReply::text_of(&error).is_some_and(|why| why.starts_with("ERR ")) => {
                let mut short = self.clone();
                short.rewind(self.positions.len());
                short.set(target, condition).await
            }
            written => written,
        }
    }

    async fn set(&self, target: &mut KeySender, condition: &[&[u8]]) -> io::Result<()> {
        let json = self.json();
        let set: [&[u8]; 3] = [b"SET", MARKER_KEY, &json];
        target.select(0);
        target.call_with_retry(&[&set[..], condition].concat()).await.map(drop)
    }

    /// Returns the stored marker, if it is that of this process.
    async fn check_owner(&self, target: &mut KeySender) -> Result<RestoreMarker> {
        let why = match RestoreMarker::read(target).await? {
            Some(found) if found.run == self.run => return Ok(found),
            Some(_) => "another `annulus restore` is writing to this cluster, so this one has stopped",
            None => {
                "another `annulus restore` has finished meanwhile, or the cluster was flushed; this one has stopped"
            }
        };
        Err(BackupError::Refused(why.to_owned()))
    }
}
