//! The server's lifecycle: starts the reactors, accepts connections, distributes them round-robin, and drains them at
//! shutdown.
//!
//! Draining closes the listeners; each connection finishes its current batch, sends the replies and closes; the resident
//! tasks end; then the reactors stop. Every acknowledged write is durable, and no command is acknowledged without being
//! executed.

use std::cell::Cell;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_env::{Env, Listener, LocalFuture, Reactors, Unattached};
use annulus_kv::coordinator::CommitQueue;
use annulus_storage::Durability;
use tokio::io::AsyncWriteExt;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::command::Services;
use crate::server::accept_backoff::AcceptBackoff;
use crate::server::buffer_budget::BufferBudget;
use crate::server::buffer_pool::BufferPool;
use crate::server::connection::{Connection, ConnectionLimits, Reactor};
use crate::server::forward::PageQueues;
use crate::server::pause_detector::PauseDetector;
use crate::server::pipeline::sampling::KeySampler;
use crate::server::scripts::ScriptRuntime;
use crate::server::spill::SpillFile;
use crate::session::{Client, ClientAddress, Session};

/// Maximum number of accepted connections queued for one reactor.
const HANDOFF_QUEUE_LEN: usize = 1024;
/// How many clients beyond the limit may be waiting for their error, and for how long. Over TLS it follows a handshake.
const MAX_REFUSALS: usize = 32;
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings for serving connections.
#[derive(Clone)]
pub struct ServerOptions {
    /// Size limits that apply to every connection.
    pub limits: ConnectionLimits,
    /// The buffer budget shared by all connections.
    pub buffers: Arc<BufferBudget>,
    /// Takes what does not fit into that budget.
    pub spill: Arc<SpillFile>,
    /// When a write may be acknowledged.
    pub durability: Durability,
}

/// An admitted connection on its way to a reactor.
struct Admitted {
    connection: Box<dyn Unattached>,
    client: Arc<Client>,
}

/// A task that runs on one reactor next to the client connections. Its token is cancelled after the node's last
/// connection has ended.
pub type ResidentTask = Box<dyn FnOnce(CancellationToken, Arc<CommitQueue>) -> LocalFuture + Send>;

/// The server for a node's client connections.
pub struct Server {
    listeners: ClientListeners,
    reactors: Arc<dyn Reactors>,
    senders: Vec<mpsc::Sender<Admitted>>,
    running: TaskTracker,
}

/// Ends the service to clients. The reactors and their resident tasks go on.
#[derive(Clone)]
pub struct ClientListeners {
    services: Arc<Services>,
    stopping: CancellationToken,
    accepting: TaskTracker,
}

impl ClientListeners {
    /// Closes the listeners and asks every connection to close after its current batch.
    pub async fn close(&self) {
        self.services.sentinel.withdraw(&self.services);
        self.stopping.cancel();
        self.accepting.close();
        self.accepting.wait().await;
        for client in self.services.registry.list() {
            client.drain();
        }
    }

    /// Closes all remaining connections, even if they have unsent replies.
    pub fn kill_connections(&self) {
        tracing::warn!("some clients did not read their last replies in time; closing their connections");
        self.services.scripts.kill_running();
        for client in self.services.registry.list() {
            client.kill();
        }
    }
}

impl Server {
    /// Starts the reactors, each with one of `residents`; [`Server::serve`] gives them connections.
    #[must_use]
    pub fn start(
        env: &Env,
        reactors: Arc<dyn Reactors>,
        services: Arc<Services>,
        residents: Vec<ResidentTask>,
        options: &ServerOptions,
    ) -> Server {
        let busy = TaskTracker::new();
        let running = TaskTracker::new();
        let key_queues = Arc::default();
        let forward_batcher = Arc::default();
        let signals: Vec<Arc<Notify>> = (0..reactors.count()).map(|_| Arc::default()).collect();
        let senders = signals.iter().zip(residents).enumerate().map(|(index, (signal, resident))| {
            let (sender, receiver) = mpsc::channel(HANDOFF_QUEUE_LEN);
            let env = env.clone();
            let services = Arc::clone(&services);
            let options = options.clone();
            let signal = Arc::clone(signal);
            let key_queues = Arc::clone(&key_queues);
            let forward_batcher = Arc::clone(&forward_batcher);
            let shared = ShutdownSync {
                busy: (busy.token(), busy.clone()),
                resident,
                running: (running.token(), running.clone()),
            };
            let make = move || -> LocalFuture {
                let engine = Arc::clone(services.coordinator.replica().engine());
                let commit = CommitQueue::new(engine, options.durability, signal);
                let scripting = ScriptRuntime::new(&services, &env.clock);
                let reactor = Reactor {
                    pause_detector: PauseDetector::new(env.clock.monotonic()),
                    services,
                    clock: env.clock,
                    commit,
                    pool: BufferPool::default(),
                    key_sampler: KeySampler::default(),
                    forward_batcher,
                    page_queues: PageQueues::default(),
                    key_queues,
                    limits: options.limits,
                    buffers: options.buffers,
                    spill: options.spill,
                    last_http_warning: Cell::new(None),
                    last_outage_warning: Cell::new(None),
                    last_buffers_warning: Cell::new(None),
                    scripting,
                };
                Box::pin(run_reactor(Rc::new(reactor), receiver, shared))
            };
            reactors.run(index, Box::new(make));
            sender
        });
        let senders = senders.collect();
        busy.close();
        running.close();
        let hook = move |_| signals.iter().for_each(|signal| signal.notify_one());
        services.coordinator.replica().engine().on_durable(Arc::new(hook));
        let listeners = ClientListeners { services, stopping: CancellationToken::new(), accepting: TaskTracker::new() };
        Server { listeners, reactors, senders, running }
    }

    /// Returns the handle that closes the listeners.
    #[must_use]
    pub fn listeners(&self) -> ClientListeners {
        self.listeners.clone()
    }

    /// Serves connections of `listener` too until the server is stopped; must be called on a runtime.
    pub fn serve(&self, env: &Env, listener: Box<dyn Listener>) {
        let ClientListeners { services, stopping, accepting } = self.listeners();
        let clock = Arc::clone(&env.clock);
        let senders = self.senders.clone();
        accepting.spawn(async move {
            let socket = listener.path().map(|path| ClientAddress::Unix(path.display().to_string().into()));
            let local = match socket {
                Some(_) => from_this_machine(services.admin.identity().client_address),
                None => listener.local_address(),
            };
            let mut next = 0;
            let mut backoff = AcceptBackoff::new("clients");
            let refusals = Arc::new(Semaphore::new(MAX_REFUSALS));
            loop {
                let accepted = tokio::select! {
                    biased;
                    () = stopping.cancelled() => return,
                    accepted = listener.accept() => accepted,
                };
                let connection = match accepted {
                    Ok(connection) => connection,
                    Err(error) => {
                        backoff.pause(&error).await;
                        continue;
                    }
                };
                // With a wildcard listener, each client must be given the address that it connected to.
                let local = connection.local_address().unwrap_or(local);
                let address = socket.clone().unwrap_or_else(|| ClientAddress::Tcp(connection.peer_address()));
                match services.registry.admit(address, local, clock.wall_ms()) {
                    None => refuse(connection, &refusals).await,
                    Some(client) => {
                        client.descriptor.store(connection.descriptor().unwrap_or(-1), Ordering::Relaxed);
                        if services.admin.tunables().sentinel_port == Some(local.port()) {
                            client.set_on_sentinel_port();
                        }
                        next = (next + 1) % senders.len();
                        dispatch(&senders[next], Admitted { connection, client }, &services).await;
                    }
                }
            }
        });
    }

    /// Closes the listeners and the connections, after which the reactors stop.
    pub async fn drain(&mut self) {
        self.listeners.close().await;
        self.senders.clear();
    }

    /// Waits until the connections and the resident tasks have ended after [`Server::drain`].
    pub async fn drained(&self) {
        self.running.wait().await;
    }

    /// Waits until the reactors have stopped. Blocks, so it must not be called on a runtime thread.
    pub fn join(&self) {
        self.reactors.join();
    }
}

/// Returns the address at which this machine reaches a listener on `address`.
fn from_this_machine(address: SocketAddr) -> SocketAddr {
    match address {
        _ if !address.ip().is_unspecified() => address,
        SocketAddr::V4(_) => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), address.port()),
        SocketAddr::V6(_) => SocketAddr::new(Ipv6Addr::LOCALHOST.into(), address.port()),
    }
}

async fn refuse(connection: Box<dyn Unattached>, refusals: &Arc<Semaphore>) {
    let turn = Arc::clone(refusals).acquire_owned().await;
    let refusing = async move {
        let _turn = turn;
        let mut stream = connection.attach()?;
        stream.write_all(b"-ERR max number of clients reached\r\n").await?;
        stream.flush().await
    };
    // The client may already be gone, so the result is ignored.
    drop(tokio::spawn(tokio::time::timeout(REFUSAL_TIMEOUT, refusing)));
}

async fn dispatch(sender: &mpsc::Sender<Admitted>, admitted: Admitted, services: &Services) {
    if let Err(mpsc::error::SendError(admitted)) = sender.send(admitted).await {
        services.registry.remove(admitted.client.id);
    }
}

/// The state with which a reactor coordinates its shutdown with the others.
struct ShutdownSync {
    /// This reactor's token, kept while it serves connections, and the tracker of all tokens.
    busy: (TaskTrackerToken, TaskTracker),
    resident: ResidentTask,
    /// The same for the resident tasks.
    running: (TaskTrackerToken, TaskTracker),
}

/// The main task of a reactor: serves the connections it receives until the server drains.
async fn run_reactor(reactor: Rc<Reactor>, mut connections: mpsc::Receiver<Admitted>, shared: ShutdownSync) {
    let stop = CancellationToken::new();
    let resident = tokio::task::spawn_local((shared.resident)(stop.clone(), Arc::clone(&reactor.commit)));
    let commit = tokio::task::spawn_local(Arc::clone(&reactor.commit).serve());
    let ticking = Rc::clone(&reactor);
    let ticker = tokio::task::spawn_local(async move { ticking.pause_detector.run(&*ticking.clock).await });
    let serving = TaskTracker::new();
    while let Some(Admitted { connection, client }) = connections.recv().await {
        match connection.attach() {
            Ok(stream) => {
                let session = Session::new(client, reactor.services.initial_trust(), reactor.services.levels);
                serving.spawn_local(Connection::new(Rc::clone(&reactor), stream, session).serve());
            }
            Err(error) => {
                tracing::warn!(%error, "a connection could not be registered");
                reactor.services.registry.remove(client.id);
            }
        }
    }
    serving.close();
    serving.wait().await;
    let (own, all) = shared.busy;
    drop(own);
    // The last batches of other reactors may still need the resident task.
    all.wait().await;
    stop.cancel();
    drop(resident.await);
    let (own, all) = shared.running;
    drop(own);
    // The other resident tasks may wait for background work and peer connections on this reactor.
    all.wait().await;
    commit.abort();
    ticker.abort();
}
