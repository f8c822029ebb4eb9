//! The key in which an unfinished restore records its progress.
//!
//! It lives in the target cluster, so that a restore can be resumed from any machine and needs no writable storage. It
//! also distinguishes a half-restored cluster from one that is in use.

use std::io;

use annulus_env::Random as _;
use annulus_env::os::OsRandom;
use redis_protocol::resp2::types::OwnedFrame;
use serde::{Deserialize, Serialize};

use crate::cli::backup::error::{BackupError, Result};
use crate::cli::import::KeySender;

/// The name of the key, in database 0.
pub(super) const MARKER_KEY: &[u8] = annulus_kv::replica::RESTORE_MARKER_KEY;

/// The value of the key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RestoreMarker {
    pub(super) backup: String,
    /// Identifies the process that is restoring. One that resumes takes over, and the other stops.
    run: u64,
    /// For each range, the position up to which all keys have been restored.
    pub(super) positions: Vec<Vec<u8>>,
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

    /// Creates the marker of a backup with this many ranges, or takes over that of an earlier run.
    pub(super) async fn claim(
        target: &mut KeySender,
        (backup, ranges): (&str, usize),
        earlier: Option<RestoreMarker>,
    ) -> Result<RestoreMarker> {
        let condition = if earlier.is_some() { b"XX" } else { b"NX" };
        let mut positions = earlier.map(|marker| marker.positions).unwrap_or_default();
        positions.resize(ranges, Vec::new());
        let marker = RestoreMarker { backup: backup.to_owned(), run: OsRandom.next_u64(), positions };
        marker.write(target, condition).await?;
        marker.check_owner(target).await?;
        Ok(marker)
    }

    pub(super) async fn save(&self, target: &mut KeySender) -> Result<()> {
        self.check_owner(target).await?;
        Ok(self.write(target, b"XX").await?)
    }

    pub(super) async fn remove(&self, target: &mut KeySender) -> Result<()> {
        self.check_owner(target).await?;
        target.call_with_retry(&[b"DEL", MARKER_KEY]).await?;
        Ok(())
    }

    async fn write(&self, target: &mut KeySender, condition: &[u8]) -> io::Result<()> {
        target.select(0);
        target.call_with_retry(&[b"SET", MARKER_KEY, &serde_json::to_vec(self)?, condition]).await.map(drop)
    }

    async fn check_owner(&self, target: &mut KeySender) -> Result<()> {
        let why = match RestoreMarker::read(target).await? {
            Some(found) if found.run == self.run => return Ok(()),
            Some(_) => "another `annulus restore` is writing to this cluster, so this one has stopped",
            None => {
                "another `annulus restore` has finished meanwhile, or the cluster was flushed; this one has stopped"
            }
        };
        Err(BackupError::Refused(why.to_owned()))
    }
}
