//! `annulus import --from`: copies a running Redis or Valkey, as a replica of each of its primaries.
//!
//! Background tasks receive the snapshots and replication streams into temporary files (`link`, `spool`), and sample the
//! source's offsets (`shard`). The main task loads the snapshots like dump files (`snapshot`), and then applies the
//! streams (`follower`, `batch`, `translate`) in transactions that also record the progress (`checkpoint`).
//! A source that accepts no replicas is copied once instead (`scan`).
//!
//! Invariant: no command of a stream is applied twice, and none is left out without a message.
//! Invariant: without `--allow-flush`, the import deletes only what the source tells it to.
//! Invariant: an import that another has superseded never flushes Annulus.

mod batch;
pub(super) mod checkpoint;
mod cluster_mode;
pub(super) mod console;
mod follower;
mod link;
mod refusals;
mod scan;
mod shard;
mod snapshot;
mod spool;
mod translate;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use annulus_node::signal::{HangupAction, StopSignals};
use indicatif::HumanBytes;
use tokio::runtime::Builder;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::Access;
use crate::import::connections::{Connections, into_bytes};
use crate::import::deferred_expiry::restore_all;
use crate::import::error::LiveError;
use crate::import::live::batch::MAX_COMMAND_BYTES;
use crate::import::live::checkpoint::{Checkpoint, Phase, Requests, Target};
use crate::import::live::console::Console;
use crate::import::live::follower::Follower;
use crate::import::live::link::{Link, next_snapshot_delay};
use crate::import::live::refusals::{Refusals, list_refusals};
use crate::import::live::shard::Shard;
use crate::import::live::spool::{Spool, spool_error};
use crate::import::reader::temporary_file;
use crate::import::source::{Primary, Source, info_field};
use crate::import::verify::verify;
use crate::target::failure_at;

/// How often an idle import looks at its state.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often an import that commits no batches makes sure that no other has taken over.
const OWNER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A request to import from a running server, to compare it with Annulus, or to finish such an import.
#[derive(Debug)]
pub struct LiveImport {
    pub(super) job: Job,
    /// The client address of a node (`HOST:PORT`).
    pub(super) place: String,
    pub(super) access: Access,
    /// Whether it finishes without waiting for SIGINT.
    pub(super) finishes: bool,
    /// Whether it copies with SCAN and DUMP without trying PSYNC.
    pub(super) scans: bool,
    pub(super) may_flush: bool,
    pub(super) skips_refused: bool,
    pub(super) spool_dir: PathBuf,
    pub(super) spool_bytes: u64,
}

#[derive(Debug)]
pub(super) enum Job {
    Follow(Source),
    Verify(Source),
    Finish,
}

impl LiveImport {
    /// Runs as the main job of this process, and returns the exit code.
    pub fn run(self) -> ExitCode {
        annulus_env::os::keep_new_files_private();
        let console = Console::new();
        // The links have threads of their own, so they continue while this one reads a snapshot.
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let ended = runtime.map_err(LiveError::from).and_then(|runtime| {
            let ended = runtime.block_on(Box::pin(self.run_job(&console)));
            runtime.shutdown_background();
            ended
        });
        console.clear();
        ended.unwrap_or_else(|error| {
            console.error(&format!("annulus: {error}"));
            error.exit_code()
        })
    }

    async fn run_job(&self, console: &Console) -> Result<ExitCode, LiveError> {
        let connected = Connections::open_target_at_quorum(&self.place, &self.access).await;
        let node = connected
            .map_err(|error| LiveError::Failed(failure_at("use the node", &self.place, &error.to_string())))?;
        let source = match &self.job {
            Job::Verify(source) => return verify(source, node, console).await,
            Job::Follow(source) => Some(source),
            Job::Finish => None,
        };
        let (stop, signals) = (CancellationToken::new(), StopSignals::new(HangupAction::Ignore)?);
        let pause = CancellationToken::new();
        let mut second_signal = tokio::spawn(watch_signals(signals, stop.clone(), pause.clone(), self.finishes));
        let mut session = Session {
            import: self,
            target: Target::new(&node, console, &stop),
            node,
            console: console.clone(),
            stop,
            pause,
            owner_checked_at: Instant::now(),
            shards: Vec::new(),
            changed: Arc::default(),
            tasks: JoinSet::new(),
            refusals: Refusals::default(),
            is_loading: false,
            is_finishing: false,
        };
        let ended = tokio::select! {
            ended = session.run(source) => ended,
            _ = &mut second_signal => Err(match session.is_finishing {
                true => unrestored_error("interrupted"),
                false => LiveError::Stopped("it was interrupted"),
            }),
        };
        match ended {
            Err(LiveError::Stopped(_)) if session.is_loading => Err(LiveError::StoppedLoading),
            ended => ended,
        }
    }
}

/// Cancels `stop` at the first signal, and returns at the second. Only SIGINT asks to finish, because a reboot or an
/// eviction sends SIGTERM without anybody being ready to switch.
async fn watch_signals(mut signals: StopSignals, stop: CancellationToken, pause: CancellationToken, only_pauses: bool) {
    if signals.next().await.0 != "SIGINT" || only_pauses {
        pause.cancel();
    }
    stop.cancel();
    signals.next().await;
}

/// A running import.
struct Session<'a> {
    import: &'a LiveImport,
    /// For requests outside the transactions of `target`.
    node: Connections,
    target: Target,
    console: Console,
    stop: CancellationToken,
    /// Cancelled before `stop` if the import must not finish.
    pause: CancellationToken,
    owner_checked_at: Instant,
    shards: Vec<Arc<Shard>>,
    changed: Arc<Notify>,
    /// The link and the monitor of each shard.
    tasks: JoinSet<()>,
    refusals: Refusals,
    is_loading: bool,
    is_finishing: bool,
}

impl Session<'_> {
    async fn run(&mut self, source: Option<&Source>) -> Result<ExitCode, LiveError> {
        let checkpoint = match source {
            Some(source) => match self.follow(source).await {
                Err(LiveError::NoReplication(why)) => return Box::pin(self.copy_by_scan(source, &why)).await,
                followed => Some(followed?),
            },
            None => self.take_over_to_finish().await?,
        };
        self.is_finishing = true;
        self.tasks.shutdown().await;
        self.finish(checkpoint.as_ref()).await
    }

    /// Follows the source until it may finish, from a new snapshot whenever that is needed and allowed.
    async fn follow(&mut self, source: &Source) -> Result<Checkpoint, LiveError> {
        let dir = &self.import.spool_dir;
        temporary_file(dir).map_err(|error| spool_error(dir, &error))?;
        self.target.note_owner().await?;
        self.refusals = Refusals::for_node(&mut self.node).await;
        self.console
            .event("users and settings are not copied: save the source's ACL LIST as an aclfile, and run ACL LOAD");
        let mut ended = match self.target.begin_complete().await {
            Ok(Some(earlier)) if earlier.phase == Phase::Finishing => {
                self.console.event("an earlier import was interrupted while it finished");
                return self.take_over(Phase::Finishing).await;
            }
            Ok(earlier) => self.follow_from(source, earlier).await,
            Err(error) => Err(error),
        };
        let mut delay = Duration::ZERO;
        loop {
            match ended {
                Err(LiveError::NeedsSnapshot(why)) if self.import.may_flush => {
                    self.console.warn(&format!("{why}, so the import starts over"));
                    self.tasks.shutdown().await;
                    self.target.begin_unless_superseded().await?;
                    if timeout(delay, self.stop.cancelled()).await.is_ok() {
                        return Err(LiveError::Stopped("it needs a new snapshot"));
                    }
                    delay = next_snapshot_delay(delay);
                    ended = self.follow_from(source, None).await;
                }
                ended => return ended,
            }
        }
    }

    async fn follow_from(&mut self, source: &Source, earlier: Option<Checkpoint>) -> Result<Checkpoint, LiveError> {
        self.check_no_eviction().await?;
        let primaries = source.primaries().await?;
        match &earlier {
            None => self.check_empty().await?,
            Some(earlier) => self.check_resumable(earlier, &primaries)?,
        }
        // This is repeated before the verdict, but by then the clients are waiting.
        self.compare_cluster_mode(primaries.first().map(|primary| &primary.slots)).await;
        self.recommend_redis_replies().await;
        if self.import.scans {
            return Err(match earlier {
                None => LiveError::NoReplication("--scan is given".to_owned()),
                Some(_) => LiveError::NeedsSnapshot("--scan cannot resume an earlier import".to_owned()),
            });
        }
        self.start_links(source, &primaries, earlier.as_ref()).await?;
        let checkpoint = match earlier {
            None => self.load_snapshots().await?,
            // Only now, so that a command with the wrong source does not stop an import that is running.
            Some(_) => {
                self.console.warn("if the earlier import was killed, an error in its last batch was not listed; use --verify before you switch");
                self.take_over(Phase::Following).await?
            }
        };
        self.check_resumable(&checkpoint, &primaries)?;
        Follower::new(self, checkpoint).run().await
    }

    /// A command such as INCR would recreate an evicted key with a wrong value.
    async fn check_no_eviction(&mut self) -> Result<(), LiveError> {
        let info = into_bytes(self.node.call(0, &[b"INFO", b"memory"]).await?)?;
        if info_field(&String::from_utf8_lossy(&info), "max_data_bytes").is_none_or(|limit| limit == "0") {
            return Ok(());
        }
        let text = "Annulus is in cache mode, and could evict keys that the source goes on to change. Run RING CONFIG SET \
                    max-data-bytes 0, and set the limit again after the import";
        Err(LiveError::Refused(text.to_owned()))
    }

    fn check_resumable(&self, checkpoint: &Checkpoint, primaries: &[Primary]) -> Result<(), LiveError> {
        let slots = checkpoint.positions.iter().map(|position| &position.slots);
        let why = if checkpoint.phase == Phase::Loading {
            "an earlier import has not loaded its whole snapshot"
        } else if !slots.eq(primaries.iter().map(|primary| &primary.slots)) {
            "the source has other slots than that of an earlier import"
        } else if checkpoint.refused > 0 && !self.import.skips_refused {
            list_refusals(checkpoint, &self.console);
            return Err(refusal_error(checkpoint.refused));
        } else {
            return Ok(());
        };
        Err(LiveError::NeedsSnapshot(why.to_owned()))
    }

    /// Connects to every primary, and waits until each has resumed its stream or sent a snapshot.
    async fn start_links(
        &mut self,
        source: &Source,
        primaries: &[Primary],
        earlier: Option<&Checkpoint>,
    ) -> Result<(), LiveError> {
        self.tasks.shutdown().await;
        self.shards.clear();
        let spool_dir = &self.import.spool_dir;
        let spool_bytes = (self.import.spool_bytes / primaries.len() as u64).max(MAX_COMMAND_BYTES as u64);
        for (index, primary) in primaries.iter().enumerate() {
            let shard = Arc::new(Shard::new(primary, primaries, &source.access, &self.changed));
            match earlier.map(|checkpoint| &checkpoint.positions[index]) {
                Some(position) => {
                    let mut state = shard.state.lock();
                    (state.id, state.applied) = (position.id.clone(), position.offset);
                    state.spool = Some(Spool::new(spool_dir, position.offset));
                }
                None => self.console.event(&format!("waiting for a snapshot of {}", primary.address)),
            }
            let link = Link {
                shard: Arc::clone(&shard),
                spool_dir: spool_dir.clone(),
                spool_bytes,
                console: self.console.clone(),
            };
            self.tasks.spawn(link.run());
            self.tasks.spawn(Arc::clone(&shard).monitor(self.console.clone()));
            self.shards.push(shard);
        }
        while !self.shards.iter().all(|shard| shard.state.lock().has_started) {
            self.check()?;
            if self.stop.is_cancelled() {
                return Err(LiveError::Stopped("the source has not yet sent its data"));
            }
            let bytes = self.shards.iter().map(|shard| shard.state.lock().snapshot_bytes).sum();
            self.console.status(|| format!("waiting for the source: {} received", HumanBytes(bytes)));
            self.wait().await?;
        }
        Ok(())
    }

    /// Makes the checkpoint of an earlier process that of this one, if it is in `phase`.
    async fn take_over(&mut self, phase: Phase) -> Result<Checkpoint, LiveError> {
        loop {
            let checkpoint = self.target.begin_complete().await?.unwrap_or_default();
            if checkpoint.phase != phase {
                return Err(LiveError::Refused("another `annulus import` has finished or started over".to_owned()));
            }
            if self.target.try_commit(&Requests::default(), Some(&checkpoint)).await? {
                return Ok(checkpoint);
            }
        }
    }

    /// Moves the checkpoint to the last phase, whatever state an earlier process has left it in.
    async fn take_over_to_finish(&mut self) -> Result<Option<Checkpoint>, LiveError> {
        loop {
            let (found, is_incomplete) = match self.target.begin_complete().await {
                Err(LiveError::NeedsSnapshot(_)) => (self.target.begin().await?, true),
                found => (found?, false),
            };
            if self.target.stop_other_load(found.as_ref()).await? {
                continue;
            }
            let Some(mut checkpoint) = found else { return Ok(None) };
            checkpoint.is_partial |= is_incomplete || checkpoint.phase == Phase::Loading;
            checkpoint.has_field_ttls |= checkpoint.is_partial;
            checkpoint.phase = Phase::Finishing;
            if self.target.try_commit(&Requests::default(), Some(&checkpoint)).await? {
                return Ok(Some(checkpoint));
            }
        }
    }

    async fn finish(&mut self, checkpoint: Option<&Checkpoint>) -> Result<ExitCode, LiveError> {
        if let Some(checkpoint) = checkpoint {
            list_refusals(checkpoint, &self.console);
            self.compare_cluster_mode(checkpoint.positions.first().map(|position| &position.slots)).await;
        }
        match checkpoint {
            None => {
                self.console.warn("Annulus has no unfinished import, so it is unknown whether its data is complete")
            }
            Some(Checkpoint { is_partial: true, .. }) => {
                self.console
                    .warn("the import was interrupted in a snapshot or a batch, so Annulus lacks some of the data");
            }
            Some(Checkpoint { refused: refused @ 1.., .. }) => self.console.event(&format!(
                "Annulus lacks the {refused} refused keys or commands: use --verify before you switch clients"
            )),
            Some(_) => self.console.event("clients that do not depend on TTLs need not wait for the next step"),
        }
        self.console.event("restoring TTLs; until then, imported keys do not expire");
        let mut report = |count| self.console.status(|| format!("restoring TTLs: {count} done"));
        let restored = restore_all(&mut self.node, checkpoint.is_none_or(|found| found.has_field_ttls), &mut report)
            .await
            .map_err(|error| unrestored_error(&error.to_string()))?;
        let is_last_phase = |found: Checkpoint| found.phase == Phase::Finishing;
        while self.target.begin().await?.is_some_and(is_last_phase)
            && !self.target.try_commit(&Requests::default(), None).await?
        {}
        self.console.event(&format!("finished: {restored} TTLs restored"));
        let is_whole = checkpoint.is_none_or(|found| found.refused == 0 && !found.is_partial);
        if is_whole && checkpoint.is_some() {
            self.console.event(if self.shards.is_empty() {
                "no more writes of the source will be applied: clients may switch now"
            } else {
                "Annulus has every write of the source: it is safe to switch clients now"
            });
        }
        Ok(if is_whole { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn report_refusal(&mut self, line: String) {
        self.console.event(&format!("refused: {line}"));
        self.refusals.add(line);
    }

    /// Fails if a link or a monitor has.
    fn check(&self) -> Result<(), LiveError> {
        self.shards.iter().find_map(|shard| shard.state.lock().failure.clone()).map_or(Ok(()), Err)
    }

    fn check_paused(&self) -> Result<(), LiveError> {
        if self.pause.is_cancelled() { Err(LiveError::Stopped("a signal has paused it")) } else { Ok(()) }
    }

    async fn check_owner(&mut self) -> Result<(), LiveError> {
        if self.owner_checked_at.elapsed() >= OWNER_CHECK_INTERVAL {
            self.target.begin_unless_superseded().await?;
            self.owner_checked_at = Instant::now();
        }
        Ok(())
    }

    async fn wait(&mut self) -> Result<(), LiveError> {
        let _ = timeout(POLL_INTERVAL, self.changed.notified()).await;
        self.check_owner().await
    }
}

fn unrestored_error(why: &str) -> LiveError {
    LiveError::Failed(format!("some TTLs are not yet restored ({why}). Run `annulus import --finish` to complete that"))
}

fn refusal_error(count: u64) -> LiveError {
    LiveError::Failed(format!(
        "Annulus has refused {count} of the source's keys or commands. Pass --skip-refused to continue without them, or \
         remove the cause, empty Annulus with FLUSHALL and FUNCTION FLUSH, and start over"
    ))
}
