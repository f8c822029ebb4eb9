//! The listener for peers: takes connections, has the other ends prove themselves, and serves them.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::env::{Listener, Random, Stream, Unattached};
use crate::peer::guests::Guests;
use crate::peer::handshake::{self, NONCE_BYTES, Side};
use crate::peer::inlet::Inlet;
use crate::peer::{Counted, Fault, HandshakeError, Local, Options, Peers, Remote, Service, Stats};

/// Time before accepting is tried again after an error.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a refusal is not told again: who is refused tries for ever.
const TOLD_AGAIN: Duration = Duration::from_secs(600);
/// Refusals that are remembered for that.
const TOLD_LIMIT: usize = 256;

/// Serves peers on one runtime.
pub struct Acceptor {
    service: Rc<dyn Service>,
    local: Arc<Local>,
    random: Arc<dyn Random>,
    options: Options,
    /// This node's outgoing connections, if it is a member.
    peers: Option<Arc<Peers>>,
    stats: Arc<Stats>,
    /// Those that have yet to prove themselves.
    guests: Rc<Guests>,
    /// Connections that are served, of members and of nodes without a cluster.
    served: [Cell<usize>; 2],
    /// When who was refused for what was told last.
    told: Mutex<BTreeMap<(IpAddr, Fault), Instant>>,
}

impl Acceptor {
    /// Serves with `service`.
    #[must_use]
    pub fn new(service: Rc<dyn Service>, local: Arc<Local>, random: Arc<dyn Random>, options: Options) -> Self {
        let (guests, served) = (Guests::new(options.guests), <[Cell<usize>; 2]>::default());
        let (stats, told) = (Arc::default(), Mutex::default());
        Acceptor { service, local, random, options, peers: None, stats, guests, served, told }
    }

    /// Refuses a process that connects with the id of one of `peers` while that peer is up.
    #[must_use]
    pub fn refusing_duplicates_of(self, peers: Arc<Peers>) -> Self {
        Acceptor { peers: Some(peers), ..self }
    }

    /// What its connections have done; for whoever shows it, from any thread.
    #[must_use]
    pub fn stats(&self) -> Arc<Stats> {
        Arc::clone(&self.stats)
    }

    /// What its connections have done until now.
    #[must_use]
    pub fn counted(&self) -> Counted {
        self.stats.counted()
    }

    /// Accepts connections until told to stop, then ends them all; must run on a reactor.
    pub async fn run(self: Rc<Self>, listener: Box<dyn Listener>, stopping: CancellationToken) {
        let serving = TaskTracker::new();
        loop {
            let accepted = tokio::select! {
                biased;
                () = stopping.cancelled() => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok(connection) => {
                    serving.spawn_local(Rc::clone(&self).serve_until(connection, stopping.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "a connection of a peer could not be accepted");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        serving.close();
        serving.wait().await;
    }

    async fn serve_until(self: Rc<Self>, connection: Box<dyn Unattached>, stopping: CancellationToken) {
        tokio::select! {
            biased;
            () = stopping.cancelled() => (),
            () = self.serve(connection) => (),
        }
    }

    async fn serve(&self, connection: Box<dyn Unattached>) {
        let address = connection.peer_address();
        match self.greet(connection).await {
            Ok((stream, from)) => {
                Stats::add(&self.stats.connected, 1);
                let served = self.served(&from);
                served.set(served.get() + 1);
                let _leaving = Leaving(served);
                let inlet = Inlet::new(&*self.service, &self.stats, (stream, from), &self.options);
                let broken = inlet.run().await;
                tracing::info!(peer = %from.node, %address, reason = %broken, "the connection of a peer ended");
            }
            Err(error) => {
                self.stats.count_fault(error.fault);
                // Somebody looked whether anyone is there.
                if error.fault != Fault::Unreachable && self.is_news(address.ip(), error.fault) {
                    tracing::warn!(%address, reason = %error, "a connection for peers was refused");
                }
            }
        }
    }

    /// Whether a refusal is to be told: not if the same was a while ago.
    pub(super) fn is_news(&self, ip: IpAddr, fault: Fault) -> bool {
        let (mut told, now) = (self.told.lock(), Instant::now());
        told.retain(|_, at| now.duration_since(*at) < TOLD_AGAIN);
        let is_new = !told.contains_key(&(ip, fault));
        if is_new && told.len() < TOLD_LIMIT {
            told.insert((ip, fault), now);
        }
        is_new
    }

    /// How many connections of its kind are served.
    fn served(&self, from: &Remote) -> &Cell<usize> {
        let [members, others] = &self.served;
        if from.cluster.is_some() { members } else { others }
    }

    /// Lets one in that has proved itself, if there is a place and the service agrees.
    async fn admit(&self, from: Remote) -> Result<(), HandshakeError> {
        let peers = self.peers.as_ref().filter(|_| from.cluster.is_some());
        if let Some(peer) = peers.and_then(|peers| peers.get(&from.node)) {
            peer.refuse_duplicate(&from).await?;
        }
        let refused = |text| HandshakeError::new(Fault::NotAdmitted, text);
        let limit = self.options.connections;
        if self.served(&from).get() >= limit {
            return Err(refused(format!("as many nodes as may be, {limit}, are connected")));
        }
        self.service.admit(&from).map_err(refused)
    }

    async fn greet(&self, connection: Box<dyn Unattached>) -> Result<(Box<dyn Stream>, Remote), HandshakeError> {
        let guest = self.guests.receive(connection.peer_address().ip());
        let greeting = async {
            let mut stream = connection.attach()?;
            let mut nonce = [0; NONCE_BYTES];
            self.random.fill(&mut nonce);
            let side = Side { identity: self.local.identity(), incarnation: self.local.incarnation, nonce };
            let greetings = self.local.greetings();
            let from = handshake::answer(&mut *stream, (&side, greetings), async |from| self.admit(from).await).await?;
            Ok((stream, from))
        };
        let limit = self.options.connect_timeout;
        let slow = |_| HandshakeError::new(Fault::Slow, format!("it said nothing for {limit:?}"));
        tokio::select! {
            biased;
            () = guest.displaced() => Err(HandshakeError::new(Fault::Slow, "others came while it said nothing")),
            greeted = timeout(limit, greeting) => greeted.unwrap_or_else(|elapsed| Err(slow(elapsed))),
        }
    }
}

/// Counts a connection as ended, however it ends.
struct Leaving<'a>(&'a Cell<usize>);

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}
