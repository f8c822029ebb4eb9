//! Applies the replication streams batch by batch, reports the lag, and decides when the import may finish.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use annulus_base::types::{DATABASES, plain};
use indicatif::HumanBytes;
use tokio::time::Instant;

use crate::import::connections::{error, first_cursor};
use crate::import::error::LiveError;
use crate::import::large::encode_request;
use crate::import::live::batch::{Batch, BatchRules, CommandId, Prelude, TOO_LARGE};
use crate::import::live::checkpoint::{CHECKPOINT_KEY, Checkpoint, Outcome, Phase, Position, Requests};
use crate::import::live::spool::Spool;
use crate::import::live::{Session, refusal_error};
use crate::import::source::Source;

const MAX_BATCH_COMMANDS: usize = 2048;
/// Slow batches do not shrink below this size, because most of their time is then spent on round trips.
const MIN_BATCH_COMMANDS: usize = 128;
/// A batch that takes longer halves the size of the next, which keeps batches well below `request-timeout`.
const BATCH_TIME: Duration = Duration::from_millis(500);
/// Keys that one transaction deletes for a flushed primary.
const KEYS_PER_DELETE: usize = 50;
/// The import has caught up when its lag is below the first time, and has fallen behind when it is above the second.
const CAUGHT_UP_LAG: Duration = Duration::from_secs(1);
const BEHIND_LAG: Duration = Duration::from_secs(10);
/// The source counts as idle after this long without a write of a client.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// When the import is asked to finish, how long the source may fail to report its offset.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of an import that follows its source.
pub(super) struct Follower<'a, 'b> {
    session: &'a mut Session<'b>,
    /// The positions that this process has seen committed.
    confirmed: Vec<Position>,
    /// For each shard, the end of the spool when it last had no complete command.
    exhausted: Vec<u64>,
    /// The commands after the checkpoint that were reported as skipped.
    reported: BTreeSet<CommandId>,
    rejected: BTreeMap<CommandId, String>,
    unneeded: BTreeSet<&'static str>,
    refused: u64,
    max_commands: usize,
    /// Whether the last batch failed, possibly for its size.
    has_failed: bool,
    batches: usize,
    commands: u64,
    last_write: Instant,
    is_caught_up: bool,
}

impl<'a, 'b> Follower<'a, 'b> {
    pub(super) fn new(session: &'a mut Session<'b>, checkpoint: Checkpoint) -> Self {
        let shards = checkpoint.positions.len();
        session.refusals.lines = checkpoint.refusals;
        let mut follower = Follower {
            session,
            confirmed: Vec::new(),
            exhausted: vec![0; shards],
            reported: BTreeSet::new(),
            rejected: BTreeMap::new(),
            unneeded: BTreeSet::new(),
            refused: checkpoint.refused,
            max_commands: MIN_BATCH_COMMANDS,
            has_failed: false,
            batches: 0,
            commands: 0,
            last_write: Instant::now(),
            is_caught_up: false,
        };
        follower.confirm(checkpoint.positions);
        follower
    }

    /// Follows the source until it is asked to finish. If the source is idle then, it returns the checkpoint of the last phase.
    pub(super) async fn run(mut self) -> Result<Checkpoint, LiveError> {
        while !self.session.stop.is_cancelled() && !self.session.import.finishes {
            self.step().await?;
            self.announce();
        }
        self.session.check_paused()?;
        self.session.console.event("applying the last writes; Ctrl-C stops without finishing");
        self.catch_up(Instant::now()).await?;
        let drained_at = Instant::now();
        self.catch_up(drained_at + IDLE_TIME).await?;
        if self.last_write > drained_at {
            return Err(LiveError::Stopped("clients are still writing to the source"));
        }
        self.check_slots().await?;
        self.record(Phase::Finishing).await
    }

    /// Stores the phase and the refusals so far in the checkpoint.
    async fn record(&mut self, phase: Phase) -> Result<Checkpoint, LiveError> {
        let change = |next: &mut Checkpoint| {
            next.phase = phase;
            next.refused = self.refused;
            next.refusals.clone_from(&self.session.refusals.lines);
        };
        self.session.target.update(&Requests::default(), change).await
    }

    /// Fails unless the shards still have all keys of a cluster. Their monitors see no primary without slots.
    async fn check_slots(&self) -> Result<(), LiveError> {
        let shards = &self.session.shards;
        let Some(shard) = shards.first().filter(|shard| shard.slots.is_cluster()) else { return Ok(()) };
        // The server in `--from` may have failed since.
        let primaries = Source { address: shard.address(), access: shard.access.clone() }.primaries().await?;
        let is_same = primaries.iter().map(|primary| &primary.slots).eq(shards.iter().map(|shard| &shard.slots));
        if is_same { Ok(()) } else { Err(LiveError::slots_moved()) }
    }

    /// Applies every write that the source makes before `time`.
    async fn catch_up(&mut self, time: Instant) -> Result<(), LiveError> {
        loop {
            let shards = &self.session.shards;
            let is_synced = shards.iter().all(|shard| shard.state.lock().synced_at.is_some_and(|at| at >= time));
            if let Some(replica) = shards.iter().find(|shard| shard.state.lock().replica_at >= Some(time)) {
                return Err(LiveError::SourceIsReplica(replica.address()));
            }
            self.session.check_paused()?;
            if is_synced {
                return self.session.check();
            }
            let heard_at =
                self.session.shards.iter().map(|shard| shard.state.lock().sampled_at.map_or(time, |at| at.max(time)));
            if heard_at.min().is_some_and(|at| at.elapsed() >= SOURCE_TIMEOUT) {
                return Err(LiveError::Stopped(
                    "the source does not answer, and may have more writes (if it is gone for good, use --finish without --from)",
                ));
            }
            self.step().await?;
        }
    }

    /// Applies one batch, or waits briefly for more commands.
    async fn step(&mut self) -> Result<(), LiveError> {
        self.session.check()?;
        self.session.console.status(|| self.status());
        let ends: Vec<u64> =
            self.session.shards.iter().map(|shard| shard.state.lock().spool.as_ref().map_or(0, Spool::end)).collect();
        let is_done = |index: usize| ends[index] <= self.confirmed[index].offset.max(self.exhausted[index]);
        if (0..ends.len()).all(is_done) {
            return self.session.wait().await;
        }
        let checkpoint = self.session.target.begin_as_owner().await?;
        if checkpoint.positions != self.confirmed {
            self.session.console.warn("a batch was applied but its replies were lost, so an error in it would not be listed; use --verify before you switch");
            self.confirm(checkpoint.positions.clone());
        }
        let mut batch = Batch::new(checkpoint);
        let rules = BatchRules {
            max_commands: self.max_commands,
            extra_commands: if self.has_failed { 0 } else { MAX_BATCH_COMMANDS },
            rejected: &self.rejected,
            skips_refused: self.session.import.skips_refused,
        };
        self.batches += 1;
        for index in (0..ends.len()).map(|turn| (self.batches + turn) % ends.len()) {
            batch.fill(index, &self.session.shards[index], &rules)?;
        }
        if batch.next.positions == self.confirmed {
            self.exhausted = ends;
            return Ok(());
        }
        self.account_for(&mut batch);
        if batch.prelude.is_none() || self.run_prelude(&batch).await? {
            self.commit(batch).await?;
        }
        Ok(())
    }

    /// Reports what a batch leaves out. That is done before it is sent, because its replies may be lost.
    fn account_for(&mut self, batch: &mut Batch) {
        for (id, line) in &batch.skipped {
            if self.reported.insert(*id) {
                self.refused += 1;
                self.session.report_refusal(line.clone());
            }
        }
        batch.next.refused = self.refused;
        batch.next.refusals.clone_from(&self.session.refusals.lines);
        if let Some(what) = batch.unneeded.filter(|what| self.unneeded.insert(what)) {
            self.session.console.event(&format!("skipped: {what}"));
        }
        if batch.has_client_write {
            self.last_write = Instant::now();
        }
    }

    async fn commit(&mut self, batch: Batch) -> Result<(), LiveError> {
        let begun = Instant::now();
        let outcome = self.session.target.commit(&batch.requests, Some(&batch.next)).await?;
        self.has_failed = matches!(outcome, Outcome::Failed(_) | Outcome::Unknown);
        let halved = (batch.origins.len() / 2).max(1);
        match outcome {
            Outcome::Committed(errors) => {
                self.max_commands = if begun.elapsed() > BATCH_TIME {
                    halved.max(MIN_BATCH_COMMANDS).min(self.max_commands)
                } else {
                    MAX_BATCH_COMMANDS.min(2 * self.max_commands)
                };
                self.commands += batch.origins.len() as u64;
                self.report_errors(&batch, &errors).await?;
                self.confirm(batch.next.positions);
            }
            Outcome::Rejected(errors) => {
                self.rejected
                    .extend(errors.into_iter().filter_map(|(request, why)| Some((batch.origin_of(request)?.id, why))));
            }
            Outcome::Failed(why) => match batch.origins.as_slice() {
                [] => return Err(LiveError::Failed(format!("Annulus: {why}"))),
                [only] => drop(self.rejected.insert(only.id, why)),
                _ => self.max_commands = halved,
            },
            Outcome::Conflict => {}
            Outcome::Unknown => match batch.origins.as_slice() {
                // A slow cluster times out before it finds the values too large, and would do so on every attempt.
                [only] if only.is_delete() => drop(self.rejected.insert(only.id, TOO_LARGE.to_owned())),
                _ => self.max_commands = halved,
            },
        }
        Ok(())
    }

    /// Reports the commands that failed inside a committed transaction.
    async fn report_errors(&mut self, batch: &Batch, errors: &[(usize, String)]) -> Result<(), LiveError> {
        if errors.is_empty() {
            return Ok(());
        }
        for (request, why) in errors {
            let line = batch.origin_of(*request).map_or_else(|| why.clone(), |origin| origin.describe(why));
            self.session.report_refusal(line);
        }
        self.refused += errors.len() as u64;
        self.record(Phase::Following).await?;
        if self.session.import.skips_refused { Ok(()) } else { Err(refusal_error(self.refused)) }
    }

    /// Runs the prelude of a batch, and starts its transaction again. Returns whether that may be committed.
    async fn run_prelude(&mut self, batch: &Batch) -> Result<bool, LiveError> {
        let id = batch.origins[0].id;
        match &batch.prelude {
            Some(Prelude::Function(request)) => {
                let replies = self.session.node.query(0, std::slice::from_ref(request)).await?;
                if let Some(why) = replies.iter().find_map(error).filter(|why| *why != "ERR Library not found") {
                    self.rejected.insert(id, plain(why).to_string());
                    return Ok(false);
                }
            }
            Some(Prelude::Flush(databases)) => self.flush_slots(id.0, databases).await?,
            Some(Prelude::Delete(keys)) => self.delete_keys(batch.origins[0].database, keys).await?,
            None => {}
        }
        Ok(self.session.target.begin_as_owner().await?.positions == self.confirmed)
    }

    /// Deletes the keys of one shard. It does so in transactions, so that no deletion can arrive after later commands.
    async fn flush_slots(&mut self, shard: usize, databases: &Range<u64>) -> Result<(), LiveError> {
        for database in databases.start..databases.end.min(u64::from(DATABASES)) {
            let mut cursor = first_cursor();
            while let Some(mut keys) = self.session.node.scan(database, &mut cursor).await? {
                keys.retain(|key| {
                    self.session.shards[shard].slots.has_key(key) && (database != 0 || key != CHECKPOINT_KEY)
                });
                self.delete_keys(database, &keys).await?;
                self.session.console.status(|| self.status());
            }
        }
        Ok(())
    }

    /// Deletes keys in transactions that shrink until their values fit, and can be locked in time.
    async fn delete_keys(&mut self, database: u64, mut keys: &[Vec<u8>]) -> Result<(), LiveError> {
        let mut limit = KEYS_PER_DELETE;
        while !keys.is_empty() {
            let (part, rest) = keys.split_at(limit.min(keys.len()));
            let mut requests = Requests::default();
            part.iter().for_each(|key| requests.push(database, &encode_request(&[b"DEL", key])));
            let checkpoint = self.session.target.begin_as_owner().await?;
            if checkpoint.positions != self.confirmed {
                // An earlier attempt at the whole command has committed after all.
                return Ok(());
            }
            let begun = Instant::now();
            match self.session.target.try_commit(&requests, Some(&checkpoint)).await {
                Ok(true) if begun.elapsed() > BATCH_TIME => keys = rest,
                Ok(true) => (keys, limit) = (rest, KEYS_PER_DELETE.min(limit + 1)),
                Ok(false) => limit = part.len().div_ceil(2),
                Err(LiveError::Failed(why)) if part.len() > 1 && why.contains(TOO_LARGE) => limit = part.len() / 2,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn confirm(&mut self, positions: Vec<Position>) {
        self.session.shards.iter().zip(&positions).for_each(|(shard, position)| shard.set_applied(position.offset));
        self.rejected.retain(|(shard, offset), _| *offset > positions[*shard].offset);
        self.reported.retain(|(shard, offset)| *offset > positions[*shard].offset);
        self.confirmed = positions;
    }

    /// Returns the time since which Annulus may lack writes, at the shard that is furthest behind.
    fn behind_since(&self) -> Option<Instant> {
        self.session.shards.iter().map(|shard| shard.state.lock().behind_since()).min().flatten()
    }

    fn status(&self) -> String {
        let bytes: u64 = self.session.shards.iter().map(|shard| shard.state.lock().lag_bytes()).sum();
        let lag = self.behind_since().map_or("unknown".to_owned(), |at| format!("{:.1} s", at.elapsed().as_secs_f64()));
        let idle = self.last_write.elapsed();
        let writes = match self.is_caught_up && idle >= IDLE_TIME {
            true => format!(", no client has written for {} s", idle.as_secs()),
            false => String::new(),
        };
        format!("following: lag {lag} ({}), {} commands applied{writes}", HumanBytes(bytes), self.commands)
    }

    fn announce(&mut self) {
        let lag =
            self.session.shards.iter().map(|shard| shard.state.lock().synced_at).min().flatten().map(|at| at.elapsed());
        if !self.is_caught_up && lag.is_some_and(|lag| lag < CAUGHT_UP_LAG) {
            self.is_caught_up = true;
            self.session.console.event(
                "caught up: to switch, stop the clients that write to the source, then press Ctrl-C or send SIGINT",
            );
        } else if self.is_caught_up && lag.is_none_or(|lag| lag > BEHIND_LAG) {
            self.is_caught_up = false;
            self.session.console.event("fallen behind the source");
        }
    }
}
