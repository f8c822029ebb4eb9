//! Serves peers on all reactors.
//!
//! An inbound connection goes to the reactor that has the fewest, and stays there. A small cluster has too few
//! connections to occupy every reactor, so a busy one also passes requests on (`reactor_balance.rs`). Those that arrived
//! together go to the same reactor.
//!
//! Invariant: only requests that later ones may overtake are passed on ([`MemberService::movable_work`]).
//! Invariant: a request counts towards its connection's limits, and ends with that connection, wherever it runs.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use annulus_env::{Listener as _, Unattached, spawn_urgent};
use annulus_kv::coordinator::MemberService;
use annulus_kv::peer::{
    AcceptorState, IncomingRequest, PeerAcceptor, PeerService, RemoteNode, RequestClass, ResponseFuture,
    ServiceResponse,
};
use annulus_kv::wire::Frame;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::peer_listener::PeerListener;
use crate::wiring::peer_service::NodeService;
use crate::wiring::reactor_balance::{FULL_SHARE, ReactorBalance};

/// The jobs that may wait for one reactor. Further requests stay where they arrived.
const QUEUE_LENGTH: usize = 128;
/// Less work than this, in records, costs less than waking another thread.
const MIN_MOVED_WORK: usize = 8;

enum Job {
    Connection(Box<dyn Unattached>, TaskTrackerToken),
    Request(IncomingRequest, oneshot::Sender<ServiceResponse>),
}

struct JobQueue {
    sender: mpsc::Sender<Job>,
    /// Counts the reactor's inbound connections.
    connections: TaskTracker,
}

/// What the reactors share.
pub(super) struct PeerReactors {
    queues: Vec<JobQueue>,
    acceptor: Arc<AcceptorState>,
    pub(super) balance: ReactorBalance,
}

/// One reactor's part.
pub(super) struct PeerReactor {
    all: Arc<PeerReactors>,
    index: usize,
    jobs: mpsc::Receiver<Job>,
}

impl PeerReactors {
    pub(super) fn create(count: usize, acceptor: AcceptorState) -> (Arc<PeerReactors>, Vec<PeerReactor>) {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..count).map(|_| mpsc::channel(QUEUE_LENGTH)).unzip();
        let all = Arc::new(PeerReactors {
            queues: senders.into_iter().map(|sender| JobQueue { sender, connections: TaskTracker::new() }).collect(),
            acceptor: Arc::new(acceptor),
            balance: ReactorBalance::new(count),
        });
        let receivers = receivers.into_iter().enumerate();
        let each = receivers.map(|(index, jobs)| PeerReactor { all: Arc::clone(&all), index, jobs }).collect();
        (all, each)
    }

    /// Distributes the connections of `port`, which handles its own errors.
    pub(super) async fn accept(&self, port: PeerListener) {
        while let Ok(connection) = port.accept().await
            && let Some(queue) = self.queues.iter().min_by_key(|queue| queue.connections.len())
        {
            // Fails only when the node stops.
            drop(queue.sender.send(Job::Connection(connection, queue.connections.token())).await);
        }
    }
}

impl PeerReactor {
    /// Serves connections and other reactors' requests until `stopping`.
    pub(super) async fn run(self, local: NodeService, stopping: CancellationToken) {
        let PeerReactor { all, index, mut jobs } = self;
        let state = Arc::clone(&all.acceptor);
        let service = Rc::new(BalancedService {
            local,
            all,
            index,
            credit: Cell::new(0),
            target: Cell::new(index),
            is_passing_on: Cell::new(false),
        });
        let acceptor = Rc::new(PeerAcceptor::with_state(Rc::<BalancedService>::clone(&service), state));
        let serving = TaskTracker::new();
        while let Some(Some(job)) = stopping.run_until_cancelled(jobs.recv()).await {
            match job {
                Job::Connection(connection, counted) => {
                    let served = Box::pin(Rc::clone(&acceptor).serve_until(connection, stopping.clone()));
                    // Behind thousands of clients, its pongs would come so late that peers take this node for hung.
                    spawn_urgent(serving.track_future(async move {
                        served.await;
                        drop(counted);
                    }));
                }
                Job::Request(request, sender) => {
                    serving.spawn_local(Rc::clone(&service).serve_moved(request, sender));
                }
            }
        }
        serving.close();
        serving.wait().await;
    }
}

/// Runs each request on this reactor or on a less busy one.
struct BalancedService {
    local: NodeService,
    all: Arc<PeerReactors>,
    index: usize,
    /// Grows by this reactor's share with each batch. Passing one on costs [`FULL_SHARE`].
    credit: Cell<u32>,
    /// The reactor that was chosen last, and whether it gets the current batch.
    target: Cell<usize>,
    is_passing_on: Cell<bool>,
}

impl BalancedService {
    fn choose_target(&self, requests: &[Frame]) -> Option<usize> {
        let share = self.all.balance.share(self.index);
        let mut work = 0;
        let reaches_minimum = |request: &Frame| {
            work += MemberService::movable_work(request);
            work >= MIN_MOVED_WORK
        };
        if share == 0 || !requests.iter().any(reaches_minimum) {
            return None;
        }
        let credit = self.credit.get() + share;
        self.credit.set(credit % FULL_SHARE);
        if credit < FULL_SHARE { None } else { self.all.balance.next_target(self.index, self.target.get()) }
    }

    async fn serve_moved(self: Rc<Self>, request: IncomingRequest, mut sender: oneshot::Sender<ServiceResponse>) {
        if let Some(records) = &self.local.records {
            records.count_moved_request();
        }
        let response = tokio::select! {
            biased;
            () = sender.closed() => return,
            response = self.local.serve(request) => response,
        };
        drop(sender.send(response));
    }
}

impl PeerService for BalancedService {
    fn admit(&self, from: &RemoteNode) -> Result<(), String> {
        self.local.admit(from)
    }

    fn prefetch(&self, from: &RemoteNode, requests: &[Frame]) {
        let target = if from.cluster.is_some() { self.choose_target(requests) } else { None };
        self.is_passing_on.set(target.is_some());
        match target {
            Some(target) => self.target.set(target),
            None => self.local.prefetch(from, requests),
        }
    }

    fn classify(&self, request: &Frame) -> RequestClass {
        self.local.classify(request)
    }

    fn stall_progress(&self) -> Option<tokio::time::Instant> {
        self.local.stall_progress()
    }

    fn serve(&self, request: IncomingRequest) -> ResponseFuture<'_> {
        if self.is_passing_on.get()
            && MemberService::movable_work(&request.frame) > 0
            && let Ok(permit) = self.all.queues[self.target.get()].sender.try_reserve()
        {
            let (sender, receiver) = oneshot::channel();
            permit.send(Job::Request(request, sender));
            return Box::pin(async move {
                match receiver.await {
                    Ok(response) => response,
                    // The node is stopping, and about to close this connection.
                    Err(_) => std::future::pending().await,
                }
            });
        }
        self.local.serve(request)
    }
}
