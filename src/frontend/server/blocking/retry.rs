//! Retries a blocked command on one of its keys, and decides what the result means for the client.
//!
//! A blocking command must not pop an element that was pushed after its client disconnected. In a cluster the pop takes
//! a round trip, during which both events can happen. The key is therefore read first, then the connection is checked,
//! and only then does the command run, so the client was still connected when an element was available. A wake-up
//! replaces the read, because its sender has read the key.

use std::ops::Range;
use std::time::Duration;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::coordinator::ExecMode;
use annulus_kv::replica::Action;
use annulus_kv::wire::{CommandVerdict, ErrorClass, ErrorKind};
use annulus_model::membership::ProtocolLevel;

use crate::command::{
    BlockingSpec, CommandError, CommandFlags, GroupReader, OwnedArgs, POLL_IS_DUE, ResolvedCommand,
    asks_for_new_entries, resolve_internal,
};
use crate::server::buffer_pool::BufferSet;
use crate::server::connection::{Connection, ConnectionClosed};
use crate::server::pipeline::command::{ExecContext, NO_LIMIT, ParsedCommand};

const STREAM_GONE: CommandError = CommandError::text("UNBLOCKED the stream key no longer exists");
const GROUP_GONE: CommandError =
    CommandError::new(ErrorKind::NoGroup, "NOGROUP the consumer group this client was blocked on no longer exists");

/// The pause before a command is retried after a temporary obstacle, whose end causes no wake-up.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A blocked command, and the key at which it is retried.
pub(crate) struct BlockedCommand<'a> {
    pub(crate) resolved: ResolvedCommand,
    pub(crate) args: Args<'a>,
    /// Index into `args`.
    pub(crate) key: usize,
    pub(crate) kind: ValueKind,
    pub(crate) group: Option<GroupReader<'a>>,
    /// The IDs after which an XREAD continues.
    pub(crate) stream_ids: &'a [u8],
    /// Whether a replica has reported that the key has something for this client.
    pub(crate) is_announced: bool,
}

/// The result of a retry.
pub(crate) enum RetryOutcome {
    /// The reply is in the output.
    Replied(CommandVerdict),
    /// The client stays blocked. With a delay, it has to retry by then even if nothing is written.
    Waits(Option<Duration>),
    /// The output has an error of this kind, because replicas are missing. Nothing was taken.
    Outage(ErrorKind),
}

impl Connection {
    /// In a cluster, before the first attempt: whether reads show that the command is going to block, so that it need not be run.
    /// Nor need it if they meet an outage; the output then has their error.
    ///
    /// # Errors
    /// The client has disconnected.
    pub(crate) async fn would_block(
        &mut self,
        work: &mut BufferSet,
        resolved: ResolvedCommand,
        spans: Range<usize>,
    ) -> Result<bool, ConnectionClosed> {
        let args = Args::new(&work.input, &work.spans[spans]);
        let wait = resolved.command.blocking_spec(args);
        let Some(BlockingSpec { keys, kind, group, .. }) = wait else { return Ok(false) };
        if resolved.command.flags.has(CommandFlags::READONLY) {
            return Ok(false);
        }
        let made = OwnedArgs::copy_of(args);
        let receipt = work.batch.receipt().cloned();
        let args = made.args();
        let group = group.map(|group| GroupReader::of(args, group));
        let mut would_block = self.may_block(work, &ParsedCommand { resolved, args });
        if would_block {
            let keys = Vec::from_iter(keys.into_iter().map(|key| args.get(key)));
            let found = match group {
                Some(reader) => self.peek_and_record_poll(work, &keys, reader).await,
                None => self.peek(work, &keys, kind, None).await,
            };
            would_block = found == CommandVerdict::Nothing;
            if let Some(error) = self.outage_error(work, true) {
                // Only reads have failed, even if they have timed out.
                self.session.last_error = Some(ErrorClass::no_effect(error));
                would_block = true;
            } else {
                work.output.clear();
            }
            self.check_connected(work).await?;
        }
        self.clear_batch(work);
        if let Some(receipt) = receipt {
            work.batch.set_receipt(0, receipt);
        }
        Ok(would_block)
    }

    /// Whether the command is valid and, if it is an XREADGROUP, asks for new entries only.
    fn may_block(&mut self, work: &mut BufferSet, &ParsedCommand { resolved, args }: &ParsedCommand<'_>) -> bool {
        let command = resolved.command;
        let levels = self.session.levels;
        let is_valid = self.exec_context(work).0.plan(resolved, args).is_ok();
        self.session.levels = levels;
        let mut ids = args.iter().skip(args.count().saturating_sub(command.key_indexes(args).count()));
        is_valid && (!command.flags.has(CommandFlags::STREAMS) || ids.all(asks_for_new_entries))
    }

    /// Retries a blocked command at one key.
    ///
    /// # Errors
    /// The client has disconnected; nothing was taken.
    pub(crate) async fn retry(
        &mut self,
        work: &mut BufferSet,
        retry: &BlockedCommand<'_>,
    ) -> Result<RetryOutcome, ConnectionClosed> {
        let BlockedCommand { resolved, args, key, kind, group, stream_ids, is_announced } = *retry;
        if let Some(error) = self.permission_error(resolved, args) {
            return Ok(self.unblock_with(work, &error));
        }
        let coordinator = &self.reactor.services.coordinator;
        let flags = resolved.command.flags;
        let is_standalone = coordinator.is_standalone();
        let pops = !flags.has(CommandFlags::READONLY);
        // A transaction with the exclusive lock wakes clients before it commits, and XREAD does not wait for that lock.
        let is_early = !pops && coordinator.replica().is_locked_exclusively();
        if pops {
            if self.begin_execution() && self.reactor.services.client_pause().is_some() {
                return Ok(RetryOutcome::Waits(Some(RETRY_DELAY)));
            }
            if !is_standalone && !is_announced {
                let found = self.peek(work, &[args.get(key)], kind, group).await;
                if matches!(found, CommandVerdict::Nothing | CommandVerdict::WrongType) {
                    return Ok(RetryOutcome::Waits(None));
                }
                if let Some(error) = self.outage_error(work, true) {
                    return Ok(RetryOutcome::Outage(error));
                }
            }
            self.check_connected(work).await?;
        }
        let made = match kind {
            ValueKind::Stream => resolved.command.on_one_stream(args, key, stream_ids),
            _ => resolved.command.on_one_key(args, key),
        };
        let key = args.get(key);
        let verdict = self.run_once(work, &ParsedCommand { resolved, args: made.args() }).await;
        let error = self.exec_context(work).0.error_at(0);
        self.publish_before_blocking(work).await;
        // Redis 7.4 gives a blocked XREADGROUP the errors of any other.
        let has_own_errors = group.is_some() && !self.reactor.services.admin.tunables().replies_as_redis();
        Ok(match verdict {
            // The script that woke the client is still running.
            CommandVerdict::Busy => RetryOutcome::Waits(Some(RETRY_DELAY)),
            CommandVerdict::Nothing | CommandVerdict::WrongType if !pops => {
                RetryOutcome::Waits(is_early.then_some(RETRY_DELAY))
            }
            CommandVerdict::Nothing if group.is_some() && is_standalone => {
                RetryOutcome::Waits(self.until_expiry(work, key).await)
            }
            CommandVerdict::Nothing => RetryOutcome::Waits(None),
            CommandVerdict::WrongType if flags.has(CommandFlags::FIRST_NON_EMPTY) => RetryOutcome::Waits(None),
            CommandVerdict::WrongType if has_own_errors => self.unblock_with(work, &STREAM_GONE),
            CommandVerdict::WrongType if group.is_some() => RetryOutcome::Replied(verdict),
            CommandVerdict::WrongType => self.after_refused_move(work, key, args.get(2)).await,
            CommandVerdict::Failed if has_own_errors && error.is_some_and(|class| class.kind == ErrorKind::NoGroup) => {
                let is_gone = self.read(work, &[b"EXISTS", key]).await == CommandVerdict::Nothing;
                self.unblock_with(work, &if is_gone { STREAM_GONE } else { GROUP_GONE })
            }
            verdict => self.outage_error(work, !pops).map_or(RetryOutcome::Replied(verdict), RetryOutcome::Outage),
        })
    }

    pub(super) async fn check_connected(&mut self, work: &mut BufferSet) -> Result<(), ConnectionClosed> {
        // A socket reports a close only after the reactor has polled for events.
        tokio::task::yield_now().await;
        if self.session.client.is_closing() || self.is_closed(work).await { Err(ConnectionClosed) } else { Ok(()) }
    }

    /// Checks whether one of `keys` has an element to pop. Returns `Nothing` if not, and otherwise the verdict on the first that
    /// has one, is of another type than `kind`, or cannot be read. The output then has the error, if any.
    pub(super) async fn peek(
        &mut self,
        work: &mut BufferSet,
        keys: &[&[u8]],
        kind: ValueKind,
        group: Option<GroupReader<'_>>,
    ) -> CommandVerdict {
        if let Some(group) = group {
            for key in keys {
                let verdict = self.read(work, &group.probe(key, None)).await;
                if verdict != CommandVerdict::Nothing {
                    return verdict;
                }
            }
            return CommandVerdict::Nothing;
        }
        work.output.clear();
        Box::pin(self.stat_keys(work, keys)).await;
        for index in 0..keys.len() {
            if let Some(error) = work.batch.failure(index, index + 1).map(CommandError::from) {
                self.exec_context(work).0.write_error(&error);
                return CommandVerdict::Failed;
            }
            // A list or sorted set that exists has an element.
            if let Some(found) = work.batch.found(index) {
                return if found.kind == kind { CommandVerdict::Done } else { CommandVerdict::WrongType };
            }
        }
        CommandVerdict::Nothing
    }

    /// Like [`Connection::peek`], and records that the consumer has been seen where that is due. That takes no entry.
    async fn peek_and_record_poll(
        &mut self,
        work: &mut BufferSet,
        keys: &[&[u8]],
        reader: GroupReader<'_>,
    ) -> CommandVerdict {
        let is_supported = self.reactor.services.admin.protocol_level() >= ProtocolLevel::IDLE_TIMES;
        for key in keys {
            let verdict = self.read(work, &reader.probe(key, is_supported.then_some(reader.consumer))).await;
            if work.output == POLL_IS_DUE {
                // Its failure is no reason not to block.
                self.read(work, &reader.empty_read(key)).await;
                self.publish_before_blocking(work).await;
                work.output.clear();
            } else if verdict != CommandVerdict::Nothing {
                return verdict;
            }
        }
        CommandVerdict::Nothing
    }

    /// Reads the type and the time of each key at `QUORUM`, in one round. The batch then has one outcome for each.
    pub(super) async fn stat_keys(&self, work: &mut BufferSet, keys: &[&[u8]]) {
        self.clear_batch(work);
        work.batch.reset_levels();
        for key in keys {
            let key = work.batch.store(key);
            work.batch.push(self.session.database, key, Action::Stat);
        }
        self.reactor.services.coordinator.execute(ExecMode::Each, &mut work.batch, &[], keys.len()).await;
    }

    /// BLMOVE got WRONGTYPE. That is its reply only if the source has an element and the destination is of another type.
    async fn after_refused_move(&mut self, work: &mut BufferSet, source: &[u8], destination: &[u8]) -> RetryOutcome {
        if matches!(self.read(work, &[b"LLEN", source]).await, CommandVerdict::Nothing | CommandVerdict::WrongType) {
            return RetryOutcome::Waits(None);
        }
        match self.read(work, &[b"LLEN", destination]).await {
            CommandVerdict::WrongType => RetryOutcome::Replied(CommandVerdict::WrongType),
            // One of the keys has changed meanwhile.
            _ => RetryOutcome::Waits(Some(RETRY_DELAY)),
        }
    }

    /// On a standalone node, returns the time until `key` expires, since expiry sends no wake-up.
    async fn until_expiry(&mut self, work: &mut BufferSet, key: &[u8]) -> Option<Duration> {
        if self.read(work, &[b"PTTL", key]).await.is_error() {
            return Some(RETRY_DELAY);
        }
        let Some(found) = work.batch.found(0) else { return Some(Duration::ZERO) };
        found.expiry.map(|at_ms| Duration::from_millis(at_ms.saturating_sub(work.batch.now_ms()) + 1))
    }

    fn unblock_with(&mut self, work: &mut BufferSet, error: &CommandError) -> RetryOutcome {
        work.output.clear();
        self.exec_context(work).0.write_error(error);
        RetryOutcome::Replied(CommandVerdict::Failed)
    }

    /// Runs a read of one key; its reply replaces the output.
    pub(super) async fn read(&mut self, work: &mut BufferSet, words: &[&[u8]]) -> CommandVerdict {
        let made: OwnedArgs = words.iter().copied().collect();
        let Ok(resolved) = resolve_internal(made.args()) else { return CommandVerdict::Failed };
        // Read at quorum, whatever the client's level is, because a pop would see every acknowledged push.
        let chosen = std::mem::take(&mut self.session.levels);
        let verdict = Box::pin(self.run_once(work, &ParsedCommand { resolved, args: made.args() })).await;
        self.session.levels = chosen;
        verdict
    }

    pub(super) fn clear_batch(&self, work: &mut BufferSet) {
        let reactor = &*self.reactor;
        work.batch.clear(reactor.services.coordinator.replica().clock().now_at(reactor.clock.monotonic()));
        work.batch.set_commit_queue(&reactor.commit);
    }

    /// Runs a command that is not counted in the statistics; its reply replaces the output.
    async fn run_once(&mut self, work: &mut BufferSet, part: &ParsedCommand<'_>) -> CommandVerdict {
        self.clear_batch(work);
        let BufferSet { batch, output, .. } = work;
        let reactor = &*self.reactor;
        let session = &mut self.session;
        let services = &*reactor.services;
        let coordinator = &reactor.services.coordinator;
        output.clear();
        let mut stage = ExecContext {
            session,
            services,
            batch,
            output,
            is_isolated: coordinator.is_standalone(),
            is_counted: false,
        };
        if part.resolved.command.flags.has(CommandFlags::ATOMIC) {
            return reactor.run_atomic_command(&mut stage, part).await;
        }
        let Some(run) = stage.begin(part, NO_LIMIT) else { return CommandVerdict::Failed };
        // Forward the read: a node that is not a replica of the key would have to fetch the whole collection.
        let as_of = coordinator.epoch();
        if let Some(members) = coordinator.route(stage.batch, part.args.buffer(), run.operations()) {
            return reactor.forward_planned(&mut stage, part, run, members, as_of).await;
        }
        stage.resume(run, part, NO_LIMIT).await;
        stage.verdict_at(0)
    }
}
