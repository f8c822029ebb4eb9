//! The registry of this node's client connections, used for `CLIENT LIST`, `CLIENT KILL`, the connection limit and
//! draining.
//!
//! Lock order: the list of connections, then the initial user or a connection's user. The others are leaf locks.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;

use crate::session::address::ClientAddress;
use crate::session::outbox::Outbox;
use crate::session::pause::ClientPause;
use crate::session::pubsub::SUBSCRIPTION_KINDS;
use crate::session::user::{DEFAULT_USER, User};

/// A connection ID, never reused while the process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u64);

/// The state of a connection that other tasks can see.
#[repr(C)]
pub struct Client {
    // The fields up to the outbox are used by every request, so they come first and share cache lines.
    /// When its last command ran, in milliseconds since the Unix epoch.
    pub active_ms: AtomicU64,
    /// Bytes received and not yet executed.
    pub query_bytes: AtomicU64,
    /// Bytes of replies not yet delivered.
    pub reply_bytes: AtomicU64,
    /// Total bytes received.
    pub received_bytes: AtomicU64,
    /// Total bytes sent.
    pub sent_bytes: AtomicU64,
    /// The index of its last command in the command table.
    command: AtomicUsize,
    task: AtomicWaker,
    /// Whether it is running commands, which `CLIENT PAUSE` waits for.
    executing: AtomicBool,
    draining: AtomicBool,
    killed: AtomicBool,
    blocked: AtomicU8,
    /// Whether its user may not do everything.
    has_restricted_user: AtomicBool,
    is_on_sentinel_port: AtomicBool,
    /// Chosen by `SELECT`.
    pub database: AtomicU8,
    /// The RESP version, 2 or 3.
    pub protocol: AtomicU8,
    /// `CLIENT NO-EVICT`.
    pub no_evict: AtomicBool,
    /// `CLIENT NO-TOUCH`.
    pub no_touch: AtomicBool,
    /// Whether the connection has issued `MONITOR`.
    pub is_monitor: AtomicBool,
    /// Its pending push messages.
    pub outbox: Outbox,
    /// Its ID.
    pub id: ClientId,
    /// The client's address.
    pub address: ClientAddress,
    /// The address it connected to. For a client of the Unix socket, the TCP address at which it can reach this node.
    pub local_address: SocketAddr,
    /// The file descriptor of its socket, or -1.
    pub descriptor: AtomicI32,
    /// When it connected, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Commands in its `MULTI` queue, -1 outside a transaction.
    pub queued: AtomicI64,
    /// The ID to which its invalidations are redirected: 0 for none, and -1 if it does not track keys.
    pub redirect: AtomicI64,
    /// Whether an invalidation has found that connection closed.
    pub has_broken_redirect: AtomicBool,
    /// Whether it tracks keys by prefix.
    pub tracks_prefixes: AtomicBool,
    /// Number of watched keys.
    pub watched: AtomicU64,
    /// Bytes used by its queued commands and watched keys.
    pub txn_bytes: AtomicU64,
    /// Its number of subscriptions of each kind.
    pub subscriptions: [AtomicU64; SUBSCRIPTION_KINDS],
    has_exceeded_output_limit: AtomicBool,
    names: Mutex<ClientNames>,
    /// Its user. A placeholder client has none, and may do everything.
    user: Mutex<Option<Arc<User>>>,
}

/// An event that wakes a connection's task while it waits for requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientEvent {
    /// The connection must close.
    Close,
    /// There are messages to send.
    Messages,
}

/// How `CLIENT UNBLOCK` ended a blocking command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnblockReason {
    /// `CLIENT UNBLOCK id TIMEOUT`: reply as if the command had timed out.
    TimedOut,
    /// `CLIENT UNBLOCK id ERROR`.
    Error,
}

// Values of `Client::blocked`.
const NOT_BLOCKED: u8 = 0;
const BLOCKED: u8 = 1;
const TIMED_OUT: u8 = 2;
const REFUSED: u8 = 3;
const HELD: u8 = 4;

/// The value of `Client::command` before the first command.
const NO_COMMAND: usize = usize::MAX;

#[derive(Clone, Default)]
struct ClientNames {
    name: String,
    library: String,
    library_version: String,
}

impl Client {
    fn new(id: ClientId, (address, local_address): (ClientAddress, SocketAddr), now_ms: u64) -> Self {
        Client {
            id,
            address,
            local_address,
            created_ms: now_ms,
            active_ms: AtomicU64::new(now_ms),
            database: AtomicU8::new(0),
            protocol: AtomicU8::new(2),
            queued: AtomicI64::new(-1),
            redirect: AtomicI64::new(-1),
            has_broken_redirect: AtomicBool::new(false),
            tracks_prefixes: AtomicBool::new(false),
            watched: AtomicU64::new(0),
            query_bytes: AtomicU64::new(0),
            reply_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            no_evict: AtomicBool::new(false),
            no_touch: AtomicBool::new(false),
            descriptor: AtomicI32::new(-1),
            txn_bytes: AtomicU64::new(0),
            command: AtomicUsize::new(NO_COMMAND),
            executing: AtomicBool::new(false),
            subscriptions: Default::default(),
            is_monitor: AtomicBool::new(false),
            outbox: Outbox::default(),
            has_exceeded_output_limit: AtomicBool::new(false),
            names: Mutex::default(),
            user: Mutex::default(),
            has_restricted_user: AtomicBool::new(false),
            is_on_sentinel_port: AtomicBool::new(false),
            draining: AtomicBool::new(false),
            killed: AtomicBool::new(false),
            blocked: AtomicU8::new(NOT_BLOCKED),
            task: AtomicWaker::new(),
        }
    }

    /// Returns what it connected to, as `CLIENT LIST` shows it.
    #[must_use]
    pub(crate) fn listener_address(&self) -> ClientAddress {
        if self.address.is_unix() { self.address.clone() } else { ClientAddress::Tcp(self.local_address) }
    }

    /// Sets the user, or replaces it with its new rules.
    pub(crate) fn set_user(&self, user: Arc<User>) {
        let mut current = self.user.lock();
        self.has_restricted_user.store(!user.is_unrestricted(), Ordering::Release);
        *current = Some(user);
    }

    /// Returns the name of its user.
    #[must_use]
    pub(crate) fn user_name(&self) -> Vec<u8> {
        self.user.lock().as_ref().map_or(DEFAULT_USER, |user| &user.name).to_vec()
    }

    /// Whether its commands have to be checked against the rules of its user.
    #[inline]
    #[must_use]
    pub(crate) fn has_restricted_user(&self) -> bool {
        self.has_restricted_user.load(Ordering::Acquire)
    }

    /// Whether it has connected to `sentinel-port`.
    #[inline]
    pub(crate) fn is_on_sentinel_port(&self) -> bool {
        self.is_on_sentinel_port.load(Ordering::Relaxed)
    }

    /// Records that it has connected to `sentinel-port`. Call before it is served.
    pub(crate) fn set_on_sentinel_port(&self) {
        self.is_on_sentinel_port.store(true, Ordering::Relaxed);
    }

    /// Calls `read`, which must take no lock, with its user, unless that may do everything.
    #[inline]
    pub(crate) fn with_restricted_user<T>(&self, read: impl FnOnce(&Arc<User>) -> T) -> Option<T> {
        if self.has_restricted_user() { self.user.lock().as_ref().map(read) } else { None }
    }

    /// Returns its user, unless that may do everything.
    #[inline]
    #[must_use]
    pub(crate) fn restricted_user(&self) -> Option<Arc<User>> {
        self.with_restricted_user(Arc::clone)
    }

    /// Whether the connection has any subscription.
    #[must_use]
    pub fn is_subscribed(&self) -> bool {
        self.subscriptions.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// Returns the name set by `CLIENT SETNAME`, or an empty string.
    #[must_use]
    pub(crate) fn name(&self) -> String {
        self.names.lock().name.clone()
    }

    /// Returns the size of its name and of those of its library.
    pub(super) fn name_bytes(&self) -> usize {
        let names = self.names.lock();
        names.name.len() + names.library.len() + names.library_version.len()
    }

    /// Sets or clears the name.
    pub(crate) fn set_name(&self, name: String) {
        self.names.lock().name = name;
    }

    /// Returns the library name and version set by `CLIENT SETINFO`.
    #[must_use]
    pub(crate) fn library(&self) -> (String, String) {
        let texts = self.names.lock();
        (texts.library.clone(), texts.library_version.clone())
    }

    /// Sets the library's name.
    pub(crate) fn set_library(&self, name: String) {
        self.names.lock().library = name;
    }

    /// Sets the library's version.
    pub(crate) fn set_library_version(&self, version: String) {
        self.names.lock().library_version = version;
    }

    /// Returns the index of its last command in the command table.
    #[must_use]
    pub(crate) fn last_command(&self) -> Option<usize> {
        Some(self.command.load(Ordering::Relaxed)).filter(|index| *index != NO_COMMAND)
    }

    /// Records the last command by its index in the command table.
    #[inline]
    pub(crate) fn set_last_command(&self, index: usize) {
        self.command.store(index, Ordering::Relaxed);
    }

    /// Counts received bytes. Only the connection's own task may call this, because it avoids an atomic
    /// read-modify-write.
    #[inline]
    pub(crate) fn count_received(&self, bytes: usize) {
        self.received_bytes.store(self.received_bytes.load(Ordering::Relaxed) + bytes as u64, Ordering::Relaxed);
    }

    /// Counts sent bytes. Only the connection's own task may call this.
    #[inline]
    pub(crate) fn count_sent(&self, bytes: usize) {
        self.sent_bytes.store(self.sent_bytes.load(Ordering::Relaxed) + bytes as u64, Ordering::Relaxed);
    }

    /// Marks the connection as running commands.
    #[inline]
    pub(crate) fn begin_execution(&self) {
        self.executing.store(true, Ordering::SeqCst);
    }

    /// Marks the connection as running no command.
    #[inline]
    pub(crate) fn end_execution(&self) {
        self.executing.store(false, Ordering::Release);
    }

    /// Whether the connection is running commands.
    #[must_use]
    pub(crate) fn is_executing(&self) -> bool {
        self.executing.load(Ordering::SeqCst)
    }

    /// Asks the connection's task to close it after sending the replies of the current batch.
    pub(crate) fn drain(&self) {
        self.draining.store(true, Ordering::Release);
        self.task.wake();
    }

    /// Asks the connection's task to close it immediately, dropping unsent output.
    pub fn kill(&self) {
        self.killed.store(true, Ordering::Release);
        self.drain();
    }

    /// Like [`Client::kill`], for a connection with too much pending output.
    pub(crate) fn kill_at_output_limit(&self) {
        self.has_exceeded_output_limit.store(true, Ordering::Relaxed);
        self.kill();
    }

    /// Whether the connection must execute no more commands.
    #[must_use]
    pub(crate) fn is_closing(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Whether the connection must send no more output.
    #[must_use]
    pub fn is_killed(&self) -> bool {
        self.killed.load(Ordering::Acquire)
    }

    /// Queues a push message and returns the size of all pending messages.
    pub(crate) fn push_message(&self, message: &[u8]) -> usize {
        self.wake_for_message(message, self.outbox.push(message))
    }

    /// Like [`Client::push_message`], without a copy.
    pub(super) fn push_shared_message(&self, message: &Arc<[u8]>, receivers: usize) -> usize {
        self.wake_for_message(message, self.outbox.push_shared(message, receivers))
    }

    fn wake_for_message(&self, message: &[u8], waiting: usize) -> usize {
        // If the outbox was not empty, the task has already been woken.
        if waiting == message.len() {
            self.task.wake();
        }
        waiting
    }

    /// Waits for the next event. Only one task may wait at a time.
    pub(crate) async fn next_event(&self) -> ClientEvent {
        self.wait_for(|| match self.outbox.pending_bytes() {
            _ if self.is_closing() => Some(ClientEvent::Close),
            0 => None,
            _ => Some(ClientEvent::Messages),
        })
        .await
    }

    /// Waits until the connection must execute no more commands. Only one task may wait at a time.
    pub(crate) async fn closing(&self) {
        self.wait_for(|| self.is_closing().then_some(())).await;
    }

    /// Waits until the connection is killed. Only one task may wait at a time.
    pub(crate) async fn killed(&self) {
        self.wait_for(|| self.is_killed().then_some(())).await;
    }

    /// Marks the client as blocked in a blocking command.
    pub(crate) fn block(&self) {
        self.blocked.store(BLOCKED, Ordering::Release);
    }

    /// Marks the client as blocked by `CLIENT PAUSE`, from which `CLIENT UNBLOCK` does not release it.
    pub(crate) fn hold(&self) {
        self.blocked.store(HELD, Ordering::Release);
    }

    /// Marks the client as no longer blocked.
    pub(crate) fn unblock(&self) {
        self.blocked.store(NOT_BLOCKED, Ordering::Release);
    }

    /// Whether the client is blocked, in a blocking command or by a pause.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.blocked.load(Ordering::Acquire) != NOT_BLOCKED
    }

    /// Ends the client's blocking command. Returns `false` if the client is not blocked or was already released.
    pub(crate) fn release(&self, how: UnblockReason) -> bool {
        let how = if how == UnblockReason::TimedOut { TIMED_OUT } else { REFUSED };
        let is_released = self.blocked.compare_exchange(BLOCKED, how, Ordering::AcqRel, Ordering::Acquire).is_ok();
        self.task.wake();
        is_released
    }

    /// Waits until `CLIENT UNBLOCK` releases the client. Only one task may wait at a time.
    pub(crate) async fn released(&self) -> UnblockReason {
        let check = || match self.blocked.load(Ordering::Acquire) {
            TIMED_OUT => Some(UnblockReason::TimedOut),
            REFUSED => Some(UnblockReason::Error),
            _ => None,
        };
        self.wait_for(check).await
    }

    /// Waits until `check` returns a value. This runs next to every wait for a request, so it must be very cheap; a
    /// `Notify` would add and remove a list entry each time.
    async fn wait_for<T>(&self, check: impl Fn() -> Option<T>) -> T {
        poll_fn(|context| {
            // Check after registering the waker, so that no wake-up is lost.
            self.task.register(context.waker());
            check().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// The filter of `CLIENT KILL`. A connection must match every criterion that is set.
#[derive(Clone, Debug, Default)]
pub(crate) struct KillFilter {
    /// The connection ID.
    pub id: Option<ClientId>,
    /// The client's address, as `CLIENT LIST` shows it.
    pub address: Option<String>,
    /// The address it connected to.
    pub local_address: Option<String>,
    /// Whether the connection has subscriptions.
    pub subscribed: Option<bool>,
    /// The name of its user.
    pub user: Option<Vec<u8>>,
    /// The latest time at which it connected, in milliseconds since the Unix epoch.
    pub created_by_ms: Option<u64>,
    /// A connection to exclude (`SKIPME yes`).
    pub skip: Option<ClientId>,
}

impl KillFilter {
    fn matches(&self, client: &Client) -> bool {
        self.id.is_none_or(|id| id == client.id)
            && self.address.as_ref().is_none_or(|address| *address == client.address.to_string())
            && self.local_address.as_ref().is_none_or(|address| *address == client.listener_address().to_string())
            && self.subscribed.is_none_or(|listens| listens == client.is_subscribed())
            && self.user.as_ref().is_none_or(|user| *user == client.user_name())
            && self.created_by_ms.is_none_or(|latest| client.created_ms <= latest)
            && self.skip != Some(client.id)
    }
}

/// All client connections of a node.
pub struct ClientRegistry {
    /// `CLIENT PAUSE`.
    pub pause: ClientPause,
    /// Connections closed for too much pending output.
    pub closed_at_output_limit: AtomicU64,
    next_id: AtomicU64,
    received: AtomicU64,
    rejected: AtomicU64,
    /// When the current limit last rejected a connection, or zero.
    rejected_ms: AtomicU64,
    limit: AtomicU64,
    // Traffic of closed connections.
    past_received_bytes: AtomicU64,
    past_sent_bytes: AtomicU64,
    clients: Mutex<BTreeMap<ClientId, Arc<Client>>>,
    /// Unauthenticated connections, oldest first.
    unauthenticated: Mutex<BTreeSet<ClientId>>,
    /// The user of new connections.
    initial_user: Mutex<Option<Arc<User>>>,
}

/// How far the limit may be exceeded while evicted connections are closing.
const MAX_EXCESS_CONNECTIONS: u64 = 64;
/// How long a node counts as full after a rejection. Connections that come and go keep it below the limit most of the time.
const FULL_AFTER_REJECTION_MS: u64 = 10_000;

impl ClientRegistry {
    /// A registry that admits at most `limit` connections at a time.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        ClientRegistry {
            pause: ClientPause::default(),
            closed_at_output_limit: AtomicU64::new(0),
            next_id: AtomicU64::new(1),
            received: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            rejected_ms: AtomicU64::new(0),
            limit: AtomicU64::new(limit),
            past_received_bytes: AtomicU64::new(0),
            past_sent_bytes: AtomicU64::new(0),
            clients: Mutex::default(),
            unauthenticated: Mutex::default(),
            initial_user: Mutex::default(),
        }
    }

    /// Adds a connection, or returns `None` at the limit. At the limit the oldest unauthenticated connection is evicted
    /// first, so that clients without the password cannot lock others out.
    pub fn admit(
        &self,
        address: impl Into<ClientAddress>,
        local_address: SocketAddr,
        now_ms: u64,
    ) -> Option<Arc<Client>> {
        let (count, limit) = (self.count() as u64, self.limit());
        if count >= limit && (count >= limit + MAX_EXCESS_CONNECTIONS || !self.evict_unauthenticated()) {
            self.rejected.fetch_add(1, Ordering::Relaxed);
            self.rejected_ms.store(now_ms, Ordering::Relaxed);
            return None;
        }
        let mut clients = self.clients.lock();
        self.received.fetch_add(1, Ordering::Relaxed);
        let id = ClientId(self.next_id.fetch_add(1, Ordering::Relaxed));
        let client = Arc::new(Client::new(id, (address.into(), local_address), now_ms));
        // Under the lock of the list, so that a concurrent change of the user finds this connection.
        let user = self.initial_user.lock().clone();
        user.into_iter().for_each(|user| client.set_user(user));
        clients.insert(id, Arc::clone(&client));
        Some(client)
    }

    /// Returns the ID that the next connection will get. All earlier connections have lower ones.
    pub(crate) fn next_id(&self) -> ClientId {
        ClientId(self.next_id.load(Ordering::Relaxed))
    }

    /// Sets the user of new connections.
    pub(crate) fn set_initial_user(&self, user: Option<Arc<User>>) {
        *self.initial_user.lock() = user;
    }

    /// Kills the oldest unauthenticated connection, and returns whether there was one.
    fn evict_unauthenticated(&self) -> bool {
        let Some(id) = self.unauthenticated.lock().pop_first() else { return false };
        let evicted = self.clients.lock().get(&id).map(Arc::clone);
        evicted.inspect(|evicted| evicted.kill()).is_some()
    }

    /// Records that a connection has not authenticated.
    pub(crate) fn mark_unauthenticated(&self, id: ClientId) {
        self.unauthenticated.lock().insert(id);
    }

    /// Records that a connection has authenticated.
    pub(crate) fn mark_authenticated(&self, id: ClientId) {
        self.unauthenticated.lock().remove(&id);
    }

    /// Returns a placeholder client for commands without a local connection, such as forwarded ones. It is not listed
    /// and cannot be killed.
    #[must_use]
    pub(crate) fn peer_client(&self) -> Arc<Client> {
        let nowhere = SocketAddr::from(([0, 0, 0, 0], 0));
        Arc::new(Client::new(ClientId(0), (nowhere.into(), nowhere), 0))
    }

    /// Removes a connection.
    pub(crate) fn remove(&self, id: ClientId) {
        self.unauthenticated.lock().remove(&id);
        let mut clients = self.clients.lock();
        if let Some(client) = clients.remove(&id) {
            client.end_execution();
            // A connection that redirects its invalidations here has to notice.
            client.draining.store(true, Ordering::Release);
            if client.has_exceeded_output_limit.load(Ordering::Relaxed) {
                self.closed_at_output_limit.fetch_add(1, Ordering::Relaxed);
            }
            self.past_received_bytes.fetch_add(client.received_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
            self.past_sent_bytes.fetch_add(client.sent_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
        }
    }

    /// Returns the connection with this ID.
    pub(crate) fn find(&self, id: ClientId) -> Option<Arc<Client>> {
        self.clients.lock().get(&id).cloned()
    }

    /// Returns all connections, oldest first.
    #[must_use]
    pub fn list(&self) -> Vec<Arc<Client>> {
        self.clients.lock().values().map(Arc::clone).collect()
    }

    /// Number of connections.
    #[must_use]
    pub fn count(&self) -> usize {
        self.clients.lock().len()
    }

    /// Returns the connections that match `filter`, oldest first.
    #[must_use]
    pub(crate) fn matching(&self, filter: &KillFilter) -> Vec<Arc<Client>> {
        self.list().into_iter().filter(|client| filter.matches(client)).collect()
    }

    /// Returns the maximum number of connections.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.limit.load(Ordering::Relaxed)
    }

    /// Changes the limit. Existing connections above it stay open.
    pub fn set_limit(&self, limit: u64) {
        if self.limit.swap(limit, Ordering::Relaxed) < limit {
            self.rejected_ms.store(0, Ordering::Relaxed);
        }
    }

    /// Whether the limit is reached, or has just rejected a connection.
    #[must_use]
    pub fn is_at_limit(&self, now_ms: u64) -> bool {
        let rejected_ms = self.rejected_ms.load(Ordering::Relaxed);
        self.count() as u64 >= self.limit() || rejected_ms > 0 && now_ms.abs_diff(rejected_ms) < FULL_AFTER_REJECTION_MS
    }

    /// Returns the bytes received and sent by closed connections. Call this before [`ClientRegistry::list`], so that no
    /// connection counts twice.
    #[must_use]
    pub fn past_traffic(&self) -> (u64, u64) {
        (self.past_received_bytes.load(Ordering::Relaxed), self.past_sent_bytes.load(Ordering::Relaxed))
    }

    /// Returns the number of connections accepted since the start, and the number rejected at the limit.
    #[must_use]
    pub fn totals(&self) -> (u64, u64) {
        (self.received.load(Ordering::Relaxed), self.rejected.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::{ClientRegistry, KillFilter};

    #[test]
    fn admits_up_to_limit_and_filters_by_address() {
        let registry = ClientRegistry::new(2);
        let address = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let first = registry.admit(address(1), address(9), 0).expect("room for two");
        let second = registry.admit(address(2), address(9), 0).expect("room for two");
        assert!(registry.admit(address(3), address(9), 0).is_none());
        let filter = KillFilter { address: Some("127.0.0.1:2".into()), ..KillFilter::default() };
        let matched: Vec<_> = registry.matching(&filter).iter().map(|client| client.id).collect();
        assert_eq!(matched, [second.id]);
        assert!(first.id < second.id && !first.is_closing());
        registry.remove(second.id);
        assert!(registry.admit(address(3), address(9), 0).is_some());
        assert_eq!(registry.totals(), (3, 1));
    }
}
