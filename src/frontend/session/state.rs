//! The session state of one connection: database, protocol version, authentication, reply mode and transaction.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::{Database, NodeNumber};
use annulus_kv::coordinator::{Receipt, Reservation};
use annulus_kv::services::ClientWrites;
use annulus_kv::wire::{ErrorClass, ErrorReply};
use annulus_model::quorum::ConsistencyLevel;
use annulus_resp::AuthState;
use smallvec::SmallVec;

use crate::session::fence::SessionFence;
use crate::session::flushes::Flushes;
use crate::session::levels::{CommandOrdering, SessionLevels};
use crate::session::pubsub::{SubscriptionKind, Subscriptions};
use crate::session::rdb_request::RdbRequest;
use crate::session::registry::Client;
use crate::session::remote_subscribers::{ChannelSet, RemoteSubscribers};
use crate::session::tracking::{ScriptKeys, SessionTracking};
use crate::session::transaction::{CommandQueue, WatchList};
use crate::session::user::Denial;

/// A connection's `CLIENT REPLY` mode. Commands in a transaction change it one after another, but only the end of
/// `EXEC` counts as the end of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplyMode {
    is_off: bool,
    skips_this: bool,
    skips_next: bool,
}

impl ReplyMode {
    /// Whether the current command's reply is sent.
    #[must_use]
    pub(crate) fn is_on(self) -> bool {
        !self.is_off && !self.skips_this
    }

    /// Turns replies on (`ON`).
    pub(crate) fn turn_on(&mut self) {
        self.is_off = false;
        self.skips_this = false;
    }

    /// Turns replies off (`OFF`).
    pub(crate) fn turn_off(&mut self) {
        self.is_off = true;
    }

    /// Skips the reply of the next command (`SKIP`).
    pub(crate) fn skip_next(&mut self) {
        self.skips_next |= !self.is_off;
    }

    /// Restores the default mode (`RESET`). If the current command's reply is being skipped, it stays skipped.
    pub(crate) fn reset(&mut self) {
        self.is_off = false;
        self.skips_next = false;
    }

    /// Advances to the connection's next command.
    pub(crate) fn end_command(&mut self) {
        self.skips_this = std::mem::take(&mut self.skips_next);
    }
}

/// The receipt of a connection's last command on keys, if receipts are enabled.
#[derive(Default)]
pub struct ReceiptLog {
    is_enabled: bool,
    last: Option<Arc<Receipt>>,
}

impl ReceiptLog {
    /// Whether receipts are enabled.
    #[inline]
    #[must_use]
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Enables or disables receipts.
    pub(crate) fn set_enabled(&mut self, is_enabled: bool) {
        *self = ReceiptLog { is_enabled, last: self.last.take().filter(|_| is_enabled) };
    }

    /// Stores the receipt of a command that is starting.
    pub(crate) fn record(&mut self, receipt: &Arc<Receipt>) {
        self.last = Some(Arc::clone(receipt));
    }

    /// Returns the most recent receipt.
    #[must_use]
    pub(crate) fn last(&self) -> Option<&Arc<Receipt>> {
        self.last.as_ref()
    }
}

/// The settings of a connection that affect how its commands run and reply.
#[derive(Clone, Copy)]
pub(crate) struct SessionSettings {
    database: Database,
    protocol: u8,
    replies: ReplyMode,
    levels: SessionLevels,
    ordering: Option<CommandOrdering>,
}

/// The state of one connection, owned by the task that serves it.
pub struct Session {
    /// The state that other connections can see, for `CLIENT LIST` and `CLIENT KILL`.
    pub client: Arc<Client>,
    /// Chosen by `SELECT`.
    pub database: Database,
    /// The RESP version, 2 or 3, chosen by `HELLO`.
    pub protocol: u8,
    /// Whether commands other than AUTH, HELLO, QUIT and RESET are allowed.
    pub trust: AuthState,
    /// Set by `HELLO ... FENCE`.
    pub fence: Option<Box<SessionFence>>,
    /// Which replies are sent.
    pub replies: ReplyMode,
    /// Commands queued since `MULTI`.
    pub queue: Option<CommandQueue>,
    /// The receipt of the last command, which lists the replicas involved.
    pub receipts: ReceiptLog,
    /// The consistency levels for commands.
    pub levels: SessionLevels,
    /// Chosen by `CONSISTENCY ORDERING`. Otherwise the server's setting applies.
    pub ordering: Option<CommandOrdering>,
    /// The distinct levels at which the connection has written since its last `WAIT`.
    pub write_levels: SmallVec<ConsistencyLevel, 1>,
    /// In a cluster, the writes that `WAIT` reports on.
    pub writes: ClientWrites,
    /// Its pub/sub subscriptions, if any.
    pub subscriptions: Option<Box<Subscriptions>>,
    /// What the running transaction or script knows about subscribers on other nodes.
    pub remote_subscribers: Option<Arc<RemoteSubscribers>>,
    /// In a cluster, the channels whose numbers of receivers the running attempt has had to guess.
    pub guessed_channels: ChannelSet,
    /// Set while `CLIENT TRACKING` is on.
    pub tracking: Option<SessionTracking>,
    /// Whether `EXEC` is running its queue. Published messages are deferred until it ends.
    pub in_exec: bool,
    /// The first error of the running transaction or script that Redis would not have given. It aborts the attempt.
    pub txn_error: Option<Box<ErrorReply>>,
    /// The class of the last error reply. Whatever writes one sets it, and nothing else touches it.
    pub last_error: Option<ErrorClass>,
    /// Set while a blocking command runs, whose attempts may fail without the client learning of it.
    pub hides_errors: bool,
    /// Whether a reply of the current batch reports that replicas are missing.
    pub has_met_outage: bool,
    /// The watched keys, which `EXEC` checks.
    pub watched: WatchList,
    /// What the scripts of the current command were refused. It is logged once no retry can follow.
    pub script_denials: Vec<Denial>,
    /// What the running transaction or script has flushed.
    pub flushes: Flushes,
    /// What the scripts of the current command have called, while a client is monitoring.
    pub script_trace: Option<Box<crate::session::ScriptTrace>>,
    /// The keys that the scripts of the current batch have used, if their client tracks keys.
    pub script_keys: Option<Box<ScriptKeys>>,
    /// Chosen by `REPLCONF`.
    pub rdb_request: RdbRequest,
    /// Set by `QUIT` and by errors after which the connection is closed once the reply is sent.
    pub closing: bool,
    /// See [`Session::reserve_state`].
    pub(super) state_memory: Option<Box<Reservation>>,
}

impl Session {
    /// Creates the state of a new connection, which is authenticated if no password is required.
    #[must_use]
    pub(crate) fn new(client: Arc<Client>, trust: AuthState, levels: SessionLevels) -> Self {
        Session {
            client,
            database: Database(0),
            protocol: 2,
            trust,
            fence: None,
            replies: ReplyMode::default(),
            queue: None,
            levels,
            ordering: None,
            receipts: ReceiptLog::default(),
            write_levels: SmallVec::new(),
            writes: ClientWrites::default(),
            subscriptions: None,
            remote_subscribers: None,
            guessed_channels: ChannelSet::new(),
            tracking: None,
            in_exec: false,
            txn_error: None,
            last_error: None,
            hides_errors: false,
            has_met_outage: false,
            watched: WatchList::default(),
            script_denials: Vec::new(),
            flushes: Flushes::default(),
            script_trace: None,
            script_keys: None,
            rdb_request: RdbRequest::default(),
            closing: false,
            state_memory: None,
        }
    }

    /// Whether the connection has passed authentication, or needs none.
    #[must_use]
    pub(crate) fn is_authenticated(&self) -> bool {
        self.trust == AuthState::Authenticated
    }

    /// Whether the connection is unauthenticated, subscribed or on the Sentinel port, so that some commands may be refused.
    #[inline]
    #[must_use]
    pub(crate) fn is_restricted(&self) -> bool {
        // Evaluate all operands, so that there is only one branch.
        !self.is_authenticated() | self.subscriptions.is_some() | self.client.is_on_sentinel_port()
    }

    /// Whether some commands may be refused, because of the connection's state or its user.
    #[inline]
    #[must_use]
    pub(crate) fn may_refuse(&self) -> bool {
        self.is_restricted() | self.client.has_restricted_user()
    }

    /// Whether the connection is subscribed in RESP2. Replies and messages then look the same, so only a few commands
    /// are allowed.
    #[inline]
    #[must_use]
    pub(crate) fn is_subscribed_resp2(&self) -> bool {
        self.subscriptions.is_some() && self.protocol == 2
    }

    /// Copies the subscription counts to the state that other connections can see.
    pub(super) fn sync_subscription_counts(&self) {
        for (topic, shown) in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard]
            .into_iter()
            .zip(&self.client.subscriptions)
        {
            let count = self.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.len(topic));
            shown.store(count as u64, Ordering::Relaxed);
        }
    }

    /// Records a write at `level`.
    #[inline]
    pub(crate) fn record_write(&mut self, level: ConsistencyLevel) {
        if !self.write_levels.contains(&level) {
            self.write_levels.push(level);
        }
    }

    /// Records that another node has run a write. That matters only if no majority may have it.
    #[inline]
    pub(crate) fn record_executor(&mut self, node: NodeNumber) {
        if self.write_levels.iter().any(|level| !matches!(level, ConsistencyLevel::Quorum | ConsistencyLevel::All)) {
            self.writes.add_executor(node);
        }
    }

    /// Selects a database.
    pub(crate) fn select(&mut self, database: Database) {
        self.database = database;
        self.client.database.store(database.0, Ordering::Relaxed);
    }

    /// Sets the RESP version, 2 or 3.
    pub(crate) fn set_protocol(&mut self, protocol: u8) {
        self.protocol = protocol;
        self.client.protocol.store(protocol, Ordering::Relaxed);
    }

    /// Returns the current settings, for [`Session::restore`].
    #[must_use]
    pub(crate) fn settings(&self) -> SessionSettings {
        SessionSettings {
            database: self.database,
            protocol: self.protocol,
            replies: self.replies,
            levels: self.levels,
            ordering: self.ordering,
        }
    }

    /// Undoes any SELECT, HELLO, CLIENT REPLY and CONSISTENCY since `settings` were taken.
    pub(crate) fn restore(&mut self, settings: SessionSettings) {
        self.select(settings.database);
        self.set_protocol(settings.protocol);
        self.replies = settings.replies;
        self.levels = settings.levels;
        self.ordering = settings.ordering;
    }

    /// Restores the state of a new connection (`RESET`), except for the library name.
    pub(crate) fn reset(&mut self, trust: AuthState) {
        self.discard();
        self.select(Database(0));
        self.set_protocol(2);
        self.levels.reset();
        self.ordering = None;
        self.receipts.set_enabled(false);
        self.trust = trust;
        self.fence = None;
        self.rdb_request = RdbRequest::default();
        self.replies.reset();
        self.client.set_name(String::new());
    }

    /// Drops the queue, the watched keys and the level override of the transaction (`DISCARD`, or a refused `EXEC`).
    pub(crate) fn discard(&mut self) {
        if self.queue.take().is_some() {
            self.levels.end_next();
        }
        self.watched = WatchList::default();
        self.sync_txn_counts();
    }

    /// Returns the bytes used by the queued commands and the watched keys.
    #[must_use]
    pub(crate) fn txn_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, CommandQueue::used_bytes) + self.watched.used_bytes()
    }

    /// Copies the lengths of the queue and the watch list to the state that other connections can see.
    pub(crate) fn sync_txn_counts(&self) {
        let queued = self.queue.as_ref().map_or(-1, |queue| queue.count() as i64);
        self.client.queued.store(queued, Ordering::Relaxed);
        self.client.txn_bytes.store(self.txn_bytes() as u64, Ordering::Relaxed);
        self.client.watched.store(self.watched.count() as u64, Ordering::Relaxed);
    }

    /// Records the error with which a command replies. If that `is_isolated`, one that Redis would not give aborts the attempt.
    #[cold]
    pub(crate) fn record_error(&mut self, error: &ErrorReply, is_isolated: bool) {
        self.last_error = Some(error.class());
        if is_isolated && !error.class().kind.is_redis() {
            self.txn_error.get_or_insert_with(|| Box::new(error.clone()));
        }
    }
}
