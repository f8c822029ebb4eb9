//! The contexts in which a command is planned and finished, and the services that all connections share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use annulus_base::codec::{Items, put_item};
use annulus_base::types::{Args, Database};
use annulus_kv::coordinator::{BatchPlan, BatchResults, Coordinator};
use annulus_kv::replica::{Action, Answer, AnswerError, Failure, FeedTopics, Operand, Outcome};
use annulus_kv::services::{Backups, Scrubber, Watches};
use annulus_kv::topology::CurrentTopology;
use annulus_resp::{AuthState, Digits, Reply};
use annulus_script::ScriptCache;

use crate::command::OwnedArgs;
use crate::command::acl::Users;
use crate::command::admin::Admin;
use crate::command::cluster::diagnostics::SummaryCache;
use crate::command::connection::shared_scripts::SharedScripts;
use crate::command::error::{CommandError, Result};
use crate::command::events::FeedInbox;
use crate::command::functions::Libraries;
use crate::command::keys::idle::AccessTimes;
use crate::command::pubsub::PendingMessages;
use crate::command::sentinel::{Sentinel, is_sentinel_channel};
use crate::command::server::latency::LatencyMonitor;
use crate::command::server::slowlog::SlowLog;
use crate::command::streamed::remote::RemoteReplies;
use crate::command::token::TokenSigner;
use crate::session::{
    Channels, ClientRegistry, CommandSource, Monitors, PushLimits, Session, SessionLevels, SubscriptionKind,
    TrackingTable, monitor_line,
};
use crate::status::{HotKeys, Stats, StatusReport};

/// The services that all connections share.
pub struct Services {
    /// Executes operations.
    pub coordinator: Arc<Coordinator>,
    /// Takes and reads the snapshots of backups.
    pub backups: Arc<Backups>,
    /// Follows watched keys through flushes.
    pub watches: Watches,
    /// Looks for damage in the stored data.
    pub scrubber: Arc<Scrubber>,
    /// All connections.
    pub registry: Arc<ClientRegistry>,
    /// Command statistics.
    pub stats: Stats,
    /// The slow log.
    pub slow_log: SlowLog,
    /// A sample of the keys that this node's clients access.
    pub hot_keys: Arc<HotKeys>,
    /// When this node's commands last used each key.
    pub access_times: AccessTimes,
    /// What this node last reported to a status page.
    pub summary: SummaryCache,
    /// Latency spikes.
    pub latency: LatencyMonitor,
    /// Names a live node to Sentinel clients.
    pub sentinel: Sentinel,
    /// Signs and verifies version tokens.
    pub tokens: TokenSigner,
    /// The script cache.
    pub scripts: Arc<ScriptCache>,
    /// Shares the script cache with the other members.
    pub shared_scripts: Arc<SharedScripts>,
    /// The function libraries.
    pub libraries: Arc<Libraries>,
    /// Pub/sub subscriptions.
    pub channels: Arc<Channels>,
    /// The messages of transactions that are not durable yet.
    pub pending_messages: PendingMessages,
    /// Whether the last transaction that asked the other members for their subscribers had to wait long.
    pub was_channel_lookup_slow: AtomicBool,
    /// The number of commands that have run on a thread of their own.
    pub long_commands: AtomicU64,
    /// The streamed replies that other nodes are fetching.
    pub remote_replies: Arc<RemoteReplies>,
    /// The connections that use client-side caching, and their keys.
    pub tracking: TrackingTable,
    /// The subscriptions to the members' change feeds.
    pub feeds: FeedInbox,
    /// The users and their permissions.
    pub users: Arc<Users>,
    /// The `MONITOR` clients.
    pub monitors: Monitors,
    /// The default consistency levels.
    pub levels: SessionLevels,
    /// This node's current topology.
    pub topology: Arc<CurrentTopology>,
    /// Settings, status and shutdown.
    pub admin: Arc<dyn Admin>,
}

impl Services {
    /// Invalidates tracked keys until `tracking-table-max-keys` holds, which may have been lowered.
    pub fn limit_tracked_keys(&self) {
        self.tracking.limit_keys(self.admin.tunables().tracking_max_keys.load(Ordering::Relaxed), self.push_limits());
    }

    /// How doubles are written.
    pub(crate) fn digits(&self) -> Digits {
        self.admin.tunables().digits()
    }

    /// Builds a status report for the wall time `now_ms`.
    #[must_use]
    pub(crate) fn report(&self, now_ms: u64) -> StatusReport<'_> {
        StatusReport {
            identity: self.admin.identity(),
            status: self.admin.status(),
            stats: &self.stats,
            latency_percentiles: self.admin.tunables().latency_percentiles.lock().clone(),
            topology: self.topology.topology(),
            cluster: self.coordinator.cluster().map(|cluster| cluster.stats()),
            wakeup_registrations: self.coordinator.replica().waiting().registration_count(),
            client_wakeups: self.coordinator.replica().waiting().wakeup_count(),
            lock_holders: self.coordinator.replica().locks().holders(),
            long_commands: self.long_commands.load(Ordering::Relaxed),
            built_bytes: self.coordinator.replica().large_store().built_bytes(),
            uploaded_bytes: self.coordinator.replica().large_store().uploaded_bytes(),
            streamed_replies: self.coordinator.replica().large_store().open_snapshots(),
            cached_scripts: self.scripts.size().0,
            functions: self.libraries.info(),
            backups: self.backups.stats(),
            levels: self.levels,
            channels: &self.channels,
            tracking: self.tracking.stats(),
            keyspace_events: self.feeds.published(),
            shows_cluster: self.admin.tunables().shows_cluster(),
            shows_sentinel: false,
            now_ms,
        }
    }

    /// Publishes a message to the subscribers on this node, and returns their number.
    pub(crate) fn publish(&self, channel: (SubscriptionKind, &[u8]), payload: &[u8], now_ms: u64) -> usize {
        // A member of an earlier release relays such messages from its clients.
        if channel.0 == SubscriptionKind::Channel && is_sentinel_channel(channel.1) {
            return 0;
        }
        self.channels.publish(channel, payload, (&self.admin.tunables().message_limit, now_ms))
    }

    /// Sends a command to the `MONITOR` clients.
    #[cold]
    pub(crate) fn feed_monitors(&self, args: Args<'_>, database: Database, (source, now_ms): (CommandSource<'_>, u64)) {
        let masked = self.mask_uploads(args);
        let line = monitor_line(masked.as_ref().map_or(args, OwnedArgs::args), database, (source, now_ms));
        self.monitors.broadcast(&line, (&self.admin.tunables().message_limit, now_ms));
    }

    /// Returns `args` with the length of each upload in place of its handle, which is a secret. Returns `None` if they have none.
    pub(crate) fn mask_uploads(&self, args: Args<'_>) -> Option<OwnedArgs> {
        let store = self.coordinator.replica().large_store();
        args.iter().find(|arg| store.is_upload(arg))?;
        let mask =
            |arg: &[u8]| store.upload_len(arg).map_or_else(|| arg.to_vec(), |len| format!("({len} bytes)").into());
        Some(Vec::from_iter(args.iter().map(mask)).iter().map(Vec::as_slice).collect())
    }

    /// Returns the limit on pending push messages, with the current time.
    pub(crate) fn push_limits(&self) -> PushLimits<'_> {
        (&self.admin.tunables().message_limit, self.feeds.clock.wall_ms())
    }

    /// Turns `CLIENT TRACKING` off.
    pub(crate) fn stop_tracking(&self, session: &mut Session) {
        if session.tracking.take().is_some() {
            self.tracking.disable(session.client.id);
        }
    }

    /// Removes a connection's subscriptions, and ends its tracking and its `MONITOR` mode.
    pub(crate) fn unsubscribe_all(&self, session: &mut Session) {
        self.stop_tracking(session);
        self.channels.unsubscribe_all(session);
        if self.monitors.remove(session) {
            self.coordinator.replica().waiting().set_monitoring(false);
        }
    }

    /// Returns the authentication state of a new connection.
    #[must_use]
    pub(crate) fn initial_trust(&self) -> AuthState {
        if self.users.is_open() { AuthState::Authenticated } else { AuthState::Unauthenticated }
    }
}

/// The context in which a command is planned.
pub struct PlanContext<'a> {
    /// The connection.
    pub session: &'a mut Session,
    /// The batch that receives the operations.
    pub batch: &'a mut BatchPlan,
    /// What all connections share.
    pub services: &'a Services,
    /// Whether the command's keys are protected from concurrent writes while it runs.
    pub is_isolated: bool,
}

impl PlanContext<'_> {
    /// Adds an operation on the key at argument `index`, in the connection's database.
    #[inline]
    pub(crate) fn push_op(&mut self, args: Args<'_>, index: usize, action: Action) -> usize {
        self.batch.push(self.session.database, Operand::Input(args.span(index)), action)
    }

    /// Packs `args` into an operand, which an update or read function receives as [`annulus_kv::replica::Inputs::items`].
    pub(crate) fn pack(&mut self, args: Args<'_>) -> Operand {
        let mut packed = Vec::with_capacity(args.iter().map(|argument| argument.len() + 2).sum());
        args.iter().for_each(|argument| put_item(&mut packed, argument));
        self.batch.store(&packed)
    }

    /// Has all members log `topic` for this node, and waits for that unless the command runs under locks.
    pub(super) fn subscribe_to_feeds(&mut self, topic: FeedTopics) {
        if let Some(subscribed) = self.services.subscribe_to_feeds(topic).filter(|_| !self.is_isolated) {
            self.batch.wait_for(subscribed);
        }
    }

    /// Whether `value` is the handle of an upload.
    #[inline]
    pub(crate) fn is_upload(&self, value: &[u8]) -> bool {
        self.services.coordinator.replica().large_store().is_upload(value)
    }

    /// Rejects an edit that would make a string too long, before anything is built or written.
    pub(crate) fn check_string(&self, key: &[u8], bytes: usize) -> Result<()> {
        let checked = self.services.coordinator.replica().large_store().check_string_size(key.len(), bytes);
        checked.map_err(|failure| CommandError::from(&failure))
    }

    /// Rejects a key and value that exceed the size limit, before anything is built or written.
    pub(crate) fn check_pair(&self, key: &[u8], value_bytes: usize) -> Result<()> {
        let (bytes, limit) = (key.len() + value_bytes, self.services.coordinator.replica().max_pair_bytes());
        if bytes > limit { Err(CommandError::from(&Failure::PairTooLarge { bytes, limit })) } else { Ok(()) }
    }
}

/// The plan of a command that does all its work in `finish`.
pub(super) fn plan_nothing(_: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    Ok(())
}

/// The finish of a command that only has to reply `+OK`.
pub(super) fn finish_ok(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.ok()
}

/// Whether a command is complete after a call of `finish`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinishResult {
    /// The reply is written.
    Done,
    /// More operations were planned; `finish` must be called again with their outcomes.
    More,
}

/// The context in which a command writes its reply.
pub struct FinishContext<'a> {
    /// Its arguments.
    pub args: Args<'a>,
    /// The connection.
    pub session: &'a mut Session,
    /// Operations and outcomes.
    pub batch: &'a mut BatchResults,
    /// Where the reply goes.
    pub reply: Reply<'a>,
    /// What all connections share.
    pub services: &'a Services,
    /// Index of this command's first operation.
    pub first: usize,
    /// Index after its last operation.
    pub end: usize,
    /// The number of earlier calls of `finish` for this command.
    pub phase: u32,
    /// Whether the command's keys are protected from concurrent writes while it runs.
    pub is_isolated: bool,
}

impl<'a> FinishContext<'a> {
    /// Replies `+OK`.
    pub(crate) fn ok(&mut self) -> FinishResult {
        self.reply.ok();
        FinishResult::Done
    }

    /// Writes the connection's pending push messages. If replies are off, the messages are left to be sent separately.
    pub(crate) fn append_messages(&mut self) {
        let outbox = &self.session.client.outbox;
        // Messages must not appear inside the array reply of an EXEC.
        if outbox.pending_bytes() > 0 && self.session.replies.is_on() && !self.session.in_exec {
            let mut messages = Vec::new();
            outbox.move_into(&mut messages);
            self.reply.raw(&messages);
        }
    }

    /// Replies with an error.
    pub(crate) fn fail(&mut self, error: &CommandError) -> FinishResult {
        self.session.record_error(&error.0, self.is_isolated);
        self.reply.error(error.as_bytes());
        FinishResult::Done
    }

    /// Replies with the error that an operation has answered.
    #[cold]
    pub(crate) fn fail_with_answer(&mut self, error: AnswerError) -> FinishResult {
        self.fail(&CommandError::from_answer(error, self.batch))
    }

    /// Returns the answer of this command's operation `index`, which is an update or a read function.
    #[inline]
    #[must_use]
    pub(crate) fn answer(&self, index: usize) -> Answer {
        match self.batch.outcome(self.first + index) {
            Outcome::Changed(answer) | Outcome::Examined(answer, _) => answer,
            _ => Answer::Nil,
        }
    }

    /// Replies with the answer of operation `index`.
    #[inline]
    pub(crate) fn reply_answer(&mut self, index: usize) -> FinishResult {
        match self.answer(index) {
            Answer::Nil => self.reply.null(),
            Answer::Ok => self.reply.ok(),
            Answer::Integer(number) => self.reply.integer(number),
            Answer::Bytes(span) => self.reply.bulk(self.batch.bytes(span)),
            Answer::List(_) => return self.reply_list(index, Reply::array),
            Answer::Error(error) => return self.fail_with_answer(error),
        }
        FinishResult::Done
    }

    /// Copies the reply that operation `index` has encoded itself.
    pub(super) fn reply_encoded(&mut self, index: usize) -> FinishResult {
        let Answer::Bytes(encoded) = self.answer(index) else { return self.reply_answer(index) };
        self.reply.raw(self.batch.bytes(encoded));
        FinishResult::Done
    }

    /// Returns the list that operation `index` answered, or an empty list for any other answer.
    #[must_use]
    pub(crate) fn items(&self, index: usize) -> Items<'_> {
        match self.answer(index) {
            Answer::List(span) => Items::new(self.batch.bytes(span)),
            _ => Items::new(&[]),
        }
    }

    /// Replies with the list that operation `index` answered, after a `header` with its length. An error answer becomes
    /// an error reply.
    pub(crate) fn reply_list(&mut self, index: usize, header: fn(&mut Reply<'a>, usize)) -> FinishResult {
        if let Answer::Error(error) = self.answer(index) {
            return self.fail_with_answer(error);
        }
        let items = match self.answer(index) {
            Answer::List(span) => Items::new(self.batch.bytes(span)),
            _ => Items::new(&[]),
        };
        header(&mut self.reply, items.count());
        for item in items {
            match item {
                Some(item) => self.reply.bulk(item),
                None => self.reply.null(),
            }
        }
        FinishResult::Done
    }

    /// Replies with the value that operation `index` of this command read, or null.
    #[inline]
    pub(crate) fn reply_value(&mut self, index: usize) -> FinishResult {
        match self.batch.value(self.first + index) {
            Some(value) => self.reply.bulk(value),
            None => self.reply.null(),
        }
        FinishResult::Done
    }
}
