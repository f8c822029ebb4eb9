//! Starts an import from scratch: empties the node if that is allowed, and loads the snapshot of every primary.

use annulus_base::types::DATABASES;
use redis_protocol::resp2::types::OwnedFrame;

use crate::import::connections::{Connections, is_unknown_command};
use crate::import::deferred_expiry::defer_pair;
use crate::import::error::{LiveError, RdbError};
use crate::import::large::encode_request;
use crate::import::live::Session;
use crate::import::live::checkpoint::{Checkpoint, Phase, Position, Requests};
use crate::import::live::shard::Shard;
use crate::import::rdb::{RdbItem, RdbParser};
use crate::import::reader::RdbReader;
use crate::import::verify::libraries;
use crate::import::{Imported, KeySender, MAX_BUFFERED_REFUSALS, VALUE_BYTES};

impl Session<'_> {
    /// Fails if the import would have to delete something and may not.
    pub(super) async fn check_empty(&mut self) -> Result<(), LiveError> {
        if self.import.may_flush {
            return Ok(());
        }
        let mut found = (!libraries(&mut self.node).await?.is_empty()).then(|| "function libraries".to_owned());
        for database in (0..u64::from(DATABASES)).rev() {
            if self.node.call(database, &[b"RANDOMKEY"]).await? != OwnedFrame::Null {
                found = Some(format!("keys in database {database}"));
            }
        }
        found.map_or(Ok(()), |what| {
            Err(LiveError::Refused(format!(
                "this import needs an empty cluster, but Annulus has {what}. Pass --allow-flush to delete all its keys and functions"
            )))
        })
    }

    /// Loads the snapshots that the links have received, and returns the checkpoint from which to follow.
    pub(super) async fn load_snapshots(&mut self) -> Result<Checkpoint, LiveError> {
        let (shards, mut snapshots, mut positions) = (self.shards.clone(), Vec::new(), Vec::new());
        for shard in &shards {
            let (snapshot, offset) =
                shard.state.lock().snapshot.take().expect("a link without an offset gets a snapshot");
            let database = self.check_snapshot(shard, &snapshot)?;
            positions.push(Position {
                slots: shard.slots.clone(),
                id: shard.state.lock().id.clone(),
                offset,
                database,
            });
            snapshots.push(snapshot);
        }
        let mut sender = self.start_loading().await?;
        let mut imported = Imported::default();
        let mut has_field_ttls = false;
        for (shard, snapshot) in shards.iter().zip(snapshots) {
            has_field_ttls |= self.load_snapshot(shard, snapshot, &mut sender, &mut imported).await?;
        }
        imported.refused = sender.finish().await?;
        self.console.event(imported.text().trim_end());
        let refused = imported.refused.count + imported.refused_libraries.len() as u64;
        imported.refused_libraries.iter().for_each(|line| self.refusals.add(format!("function library {line}")));
        imported.refused.lines.iter().for_each(|line| self.refusals.add(line.to_string()));
        let loaded = |next: &mut Checkpoint| {
            next.refusals.clone_from(&self.refusals.lines);
            (next.phase, next.refused, next.has_field_ttls) = (Phase::Following, refused, has_field_ttls);
            next.positions.clone_from(&positions);
        };
        let checkpoint = self.target.update(&Requests::default(), loaded).await?;
        self.is_loading = false;
        Ok(checkpoint)
    }

    /// Reads a whole snapshot before anything is written. Returns the database in which its stream continues.
    fn check_snapshot(&self, shard: &Shard, snapshot: &RdbReader) -> Result<u64, LiveError> {
        let invalid = |error| invalid_snapshot(shard, &error);
        let mut dump = RdbParser::new(snapshot.at(0), 0).map_err(invalid)?;
        loop {
            match dump.next().map_err(invalid)? {
                RdbItem::Pair(pair) if !shard.slots.has_key(&pair.key) => {
                    let why = "the source cluster is moving a slot, which an import cannot follow; wait until it has finished";
                    return Err(LiveError::Failed(why.to_owned()));
                }
                RdbItem::Database(number) if number >= u64::from(DATABASES) => {
                    let address = shard.address();
                    return Err(LiveError::Refused(format!(
                        "{address} has keys in database {number}, but Annulus has only {DATABASES} databases"
                    )));
                }
                RdbItem::End => return Ok(dump.stream_database),
                _ => self.check_loading()?,
            }
            self.console.status(|| format!("checking the snapshot of {}: {} %", shard.address(), dump.percent()));
        }
    }

    /// Claims the node, and returns a sender that works only while this process has the claim.
    pub(super) async fn start_loading(&mut self) -> Result<KeySender, LiveError> {
        let mut fenced = self.node.duplicate();
        fenced.set_fence(Some(self.target.fence()));
        self.claim_empty(&mut fenced).await?;
        self.is_loading = true;
        self.refusals.lines.clear();
        Ok(KeySender::new(fenced))
    }

    /// Leaves the node with nothing but a checkpoint of this process.
    async fn claim_empty(&mut self, fenced: &mut Connections) -> Result<(), LiveError> {
        self.check_empty().await?;
        let mut requests = Requests::default();
        if self.import.may_flush {
            requests.push(0, &encode_request(&[b"FLUSHALL"]));
        }
        loop {
            let found = self.target.begin_unless_superseded().await?;
            if self.target.stop_other_load(found.as_ref()).await? {
                continue;
            }
            if self.import.may_flush {
                self.console.event("deleting all keys and functions in Annulus");
            }
            if self.target.try_commit(&requests, Some(&Checkpoint::default())).await? {
                break;
            }
        }
        if self.import.may_flush
            && let Err(error) = fenced.call(0, &[b"FUNCTION", b"FLUSH"]).await
            && !is_unknown_command(&error)
        {
            return Err(error.into());
        }
        Ok(())
    }

    /// Sends a snapshot, and returns whether it has field TTLs.
    async fn load_snapshot(
        &mut self,
        shard: &Shard,
        snapshot: RdbReader,
        sender: &mut KeySender,
        imported: &mut Imported,
    ) -> Result<bool, LiveError> {
        let (address, invalid) = (shard.address(), |error| invalid_snapshot(shard, &error));
        self.console.event(&format!("loading the snapshot of {address}"));
        let mut dump = RdbParser::new(snapshot, VALUE_BYTES).map_err(invalid)?;
        let mut has_field_ttls = false;
        loop {
            let mut item = dump.next().map_err(invalid)?;
            match &mut item {
                RdbItem::Pair(pair) => has_field_ttls |= defer_pair(pair),
                RdbItem::End => return Ok(has_field_ttls),
                _ => {}
            }
            self.load_item(item, sender, imported).await?;
            self.console
                .status(|| format!("loading the snapshot of {address}: {} %, {} keys", dump.percent(), imported.keys));
        }
    }

    pub(super) async fn load_item(
        &mut self,
        item: RdbItem,
        sender: &mut KeySender,
        imported: &mut Imported,
    ) -> Result<(), LiveError> {
        self.check_loading()?;
        self.check_owner().await?;
        imported.send(item, sender, &mut |line| self.console.status(|| line.to_owned())).await?;
        if sender.refused.lines.len() >= MAX_BUFFERED_REFUSALS {
            sender.refused.lines.drain(..).for_each(|line| self.report_refusal(line.to_string()));
        }
        Ok(())
    }

    pub(super) fn check_loading(&self) -> Result<(), LiveError> {
        if self.stop.is_cancelled() { Err(LiveError::Stopped("the snapshot is not loaded")) } else { self.check() }
    }
}

fn invalid_snapshot(shard: &Shard, error: &RdbError) -> LiveError {
    LiveError::Failed(format!("the snapshot of {} {error}", shard.address()))
}
