//! A listener that adds TLS to the connections of another one.
//!
//! A connection's first byte tells whether it starts TLS, so one port can serve both kinds of client. The handshake runs when the
//! stream is first used, in the task that serves the connection, so accepting never waits for it.
//!
//! Invariant: at most [`MAX_HANDSHAKES`] handshakes of one service hold buffers, and none lasts longer than [`HANDSHAKE_TIMEOUT`].
//! Further connections wait for their turn, and a slow handshake gives way to them after [`BUSY_TIMEOUT`].

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use annulus_env::tls::{Endpoint, Failure, FailureKind, PeekedStream, Service, linger};
use annulus_env::{BoxFuture, Listener, Stream, Unattached};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

const MAX_HANDSHAKES: usize = 1024;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a failure is not logged again for the same address and kind, and how many are logged in that time.
const LOG_SUPPRESSION: Duration = Duration::from_secs(600);
const MAX_LOGGED_FAILURES: usize = 64;

const CLIENT_REFUSAL: &[u8] = b"-TLSREQUIRED this port accepts only TLS connections.\r\n";
const HTTP_REFUSAL: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 29\r\n\r\nthis port accepts only HTTPS\n";

/// The handshakes of one service, on all its listeners.
pub struct TlsService {
    endpoint: Arc<Endpoint>,
    service: Service,
    allows_plain: AtomicBool,
    turns: Semaphore,
    logged: Mutex<BTreeMap<(IpAddr, FailureKind), Instant>>,
}

/// One listener's share of a [`TlsService`].
#[derive(Clone)]
struct Port {
    service: Arc<TlsService>,
    /// Whether the port never serves plain connections.
    is_tls_only: bool,
}

impl TlsService {
    pub fn new(endpoint: Arc<Endpoint>, service: Service, allows_plain: bool) -> Arc<Self> {
        let allows_plain = AtomicBool::new(allows_plain);
        let turns = Semaphore::new(MAX_HANDSHAKES);
        Arc::new(TlsService { endpoint, service, allows_plain, turns, logged: Mutex::default() })
    }

    /// Sets whether new connections without TLS are served.
    pub fn set_allows_plain(&self, allows_plain: bool) {
        self.allows_plain.store(allows_plain, Ordering::Relaxed);
    }

    /// Adds TLS to `listener`. If `is_tls_only`, it refuses plain connections even if the service allows them.
    pub fn wrap(self: &Arc<Self>, listener: Box<dyn Listener>, is_tls_only: bool) -> Box<dyn Listener> {
        Box::new(TlsListener { listener, port: Port { service: Arc::clone(self), is_tls_only } })
    }

    async fn handshake(&self, stream: PeekedStream) -> Result<Box<dyn Stream>, Failure> {
        let handshaking = async {
            let _turn = self.turns.acquire().await;
            let giving_way = async {
                sleep(BUSY_TIMEOUT).await;
                while self.turns.available_permits() > 0 {
                    sleep(BUSY_TIMEOUT / 4).await;
                }
            };
            tokio::select! {
                biased;
                accepted = self.endpoint.accept(self.service, stream) => Some(accepted),
                () = giving_way => None,
            }
        };
        match timeout(HANDSHAKE_TIMEOUT, handshaking).await {
            Ok(Some(accepted)) => Ok(Box::new(accepted?)),
            Ok(None) => {
                Err(self.fail(FailureKind::Timeout, "the handshake was slow, and too many others are in progress"))
            }
            Err(_) => Err(self.fail(FailureKind::Timeout, "the handshake timed out")),
        }
    }

    async fn refuse_plain(&self, mut stream: PeekedStream) -> Failure {
        let failure = self.fail(FailureKind::Plain, "the client does not use TLS, which this port requires");
        let refusal = if self.service == Service::Http { HTTP_REFUSAL } else { CLIENT_REFUSAL };
        if stream.write_all(refusal).await.is_ok() {
            linger(&mut stream).await;
        }
        failure
    }

    fn fail(&self, kind: FailureKind, text: &str) -> Failure {
        self.endpoint.counters(self.service).count_failure(kind);
        Failure::new(kind, text)
    }

    /// Whether to log a failure. A misconfigured client retries forever.
    fn should_log(&self, ip: IpAddr, kind: FailureKind) -> bool {
        let mut logged = self.logged.lock();
        let now = Instant::now();
        logged.retain(|_, at| now.duration_since(*at) < LOG_SUPPRESSION);
        let is_logged = logged.len() < MAX_LOGGED_FAILURES && !logged.contains_key(&(ip, kind));
        if is_logged {
            logged.insert((ip, kind), now);
        }
        is_logged
    }
}

impl Port {
    fn allows_plain(&self) -> bool {
        !self.is_tls_only && self.service.allows_plain.load(Ordering::Relaxed)
    }

    async fn open(self, stream: Box<dyn Stream>, address: SocketAddr) -> io::Result<Box<dyn Stream>> {
        let service = &self.service;
        let mut stream = PeekedStream::new(stream);
        // A plain client may stay silent until it has a command. One that closes first is a port probe, and is not reported.
        let starts_tls = if self.allows_plain() {
            Ok(stream.starts_tls().await)
        } else {
            timeout(HANDSHAKE_TIMEOUT, stream.starts_tls()).await
        };
        let opened: Result<Box<dyn Stream>, Failure> = match starts_tls {
            Ok(Err(error)) => return Err(error),
            Ok(Ok(true)) => Box::pin(service.handshake(stream)).await,
            Ok(Ok(false)) if self.allows_plain() => Ok(Box::new(service.endpoint.count_plain(service.service, stream))),
            Ok(Ok(false)) => Err(service.refuse_plain(stream).await),
            Err(_) => Err(service.fail(FailureKind::Timeout, "the client sent no handshake")),
        };
        opened.map_err(|failure| {
            if service.should_log(address.ip(), failure.kind) {
                tracing::warn!(%address, service = service.service.name(), reason = failure.text, "a TLS handshake failed");
            }
            failure.into()
        })
    }
}

struct TlsListener {
    listener: Box<dyn Listener>,
    port: Port,
}

impl Listener for TlsListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Unattached>>> {
        Box::pin(async move {
            let connection = self.listener.accept().await?;
            Ok(Box::new(Accepted { connection, port: self.port.clone() }) as Box<dyn Unattached>)
        })
    }

    fn local_address(&self) -> SocketAddr {
        self.listener.local_address()
    }
}

struct Accepted {
    connection: Box<dyn Unattached>,
    port: Port,
}

impl Unattached for Accepted {
    fn attach(self: Box<Self>) -> io::Result<Box<dyn Stream>> {
        let address = self.connection.peer_address();
        Ok(Box::new(LazyStream::Opening(Box::pin(self.port.open(self.connection.attach()?, address)))))
    }

    fn peer_address(&self) -> SocketAddr {
        self.connection.peer_address()
    }

    fn local_address(&self) -> Option<SocketAddr> {
        self.connection.local_address()
    }

    fn descriptor(&self) -> Option<i32> {
        self.connection.descriptor()
    }
}

/// A stream whose first read or write performs the handshake.
enum LazyStream {
    Opening(BoxFuture<'static, io::Result<Box<dyn Stream>>>),
    Open(Box<dyn Stream>),
    Failed,
}

impl LazyStream {
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Stream>>> {
        if let LazyStream::Opening(opening) = self {
            let opened = ready!(opening.as_mut().poll(context));
            *self = LazyStream::Failed;
            *self = LazyStream::Open(opened?);
        }
        Poll::Ready(match self {
            LazyStream::Open(stream) => Ok(Pin::new(&mut **stream)),
            _ => Err(io::ErrorKind::NotConnected.into()),
        })
    }
}

impl AsyncRead for LazyStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_open(context))?.poll_read(context, into)
    }
}

impl AsyncWrite for LazyStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.get_mut().poll_open(context))?.poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            LazyStream::Open(stream) => Pin::new(&mut **stream).poll_flush(context),
            _ => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            LazyStream::Open(stream) => Pin::new(&mut **stream).poll_shutdown(context),
            _ => Poll::Ready(Ok(())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, SocketAddr};
    use std::sync::Arc;
    use std::time::Duration;

    use annulus_env::os::OsDisk;
    use annulus_env::sim::SimNet;
    use annulus_env::tls::{CertificateFiles, ContextOptions, Endpoint, FailureKind, KeyPairFiles, Service};
    use annulus_env::{Listener, Net as _, Stream};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::task::JoinHandle;
    use tokio::time::{Instant, sleep};

    use super::{BUSY_TIMEOUT, HANDSHAKE_TIMEOUT, LOG_SUPPRESSION, MAX_HANDSHAKES, MAX_LOGGED_FAILURES, TlsService};

    fn service(allows_plain: bool) -> Arc<TlsService> {
        let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::io::Write::write_all(
            &mut file.as_file(),
            (made.cert.pem() + &made.signing_key.serialize_pem()).as_bytes(),
        )
        .unwrap();
        let server = KeyPairFiles { certificate: file.path().into(), key: file.path().into() };
        let files = CertificateFiles::read(&OsDisk, &ContextOptions { server, ..ContextOptions::default() }).unwrap();
        TlsService::new(Arc::new(Endpoint::new(files.check().unwrap())), Service::Clients, allows_plain)
    }

    async fn listen(service: &Arc<TlsService>) -> (SimNet, Box<dyn Listener>) {
        let net = SimNet::default();
        let listener = net.listen(SocketAddr::from(([127, 0, 0, 1], 1))).await.unwrap();
        (net, service.wrap(listener, false))
    }

    /// Connects and sends `bytes`. The task returns the first byte that the server reads.
    async fn connect(net: &SimNet, listener: &dyn Listener, bytes: &[u8]) -> (Box<dyn Stream>, JoinHandle<Option<u8>>) {
        let mut client = net.connect(listener.local_address()).await.unwrap();
        client.write_all(bytes).await.unwrap();
        let mut stream = listener.accept().await.unwrap().attach().unwrap();
        (client, tokio::spawn(async move { stream.read_u8().await.ok() }))
    }

    #[tokio::test(start_paused = true)]
    async fn silent_client_may_wait_only_if_plain_clients_are_allowed() {
        let service = service(true);
        let (net, listener) = listen(&service).await;
        let (mut client, served) = connect(&net, &*listener, b"").await;
        sleep(10 * HANDSHAKE_TIMEOUT).await;
        client.write_all(b"*").await.unwrap();
        assert_eq!(served.await.unwrap(), Some(b'*'));
        service.set_allows_plain(false);
        for bytes in [&b""[..], b"\x16\x03"] {
            let begun = Instant::now();
            let (_client, served) = connect(&net, &*listener, bytes).await;
            assert_eq!((served.await.unwrap(), begun.elapsed()), (None, HANDSHAKE_TIMEOUT));
        }
        assert_eq!(service.endpoint.counters(Service::Clients).failures(FailureKind::Timeout), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_handshakes_give_way_at_the_limit() {
        let service = service(false);
        let (net, listener) = listen(&service).await;
        let mut stalled = Vec::new();
        for _ in 0..=MAX_HANDSHAKES {
            stalled.push(connect(&net, &*listener, b"\x16").await);
        }
        let ended = || stalled.iter().filter(|(_, served)| served.is_finished()).count();
        sleep(BUSY_TIMEOUT / 2).await;
        assert_eq!((service.turns.available_permits(), ended()), (0, 0));
        sleep(BUSY_TIMEOUT).await;
        assert_eq!((service.turns.available_permits(), ended()), (1, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn failures_do_not_flood_the_log() {
        let service = service(false);
        let logged = |host: u8| service.should_log(IpAddr::from([127, 0, 0, host]), FailureKind::Plain);
        assert_eq!([logged(1), logged(1)], [true, false]);
        assert_eq!((2..=255).filter(|host| logged(*host)).count(), MAX_LOGGED_FAILURES - 1);
        sleep(LOG_SUPPRESSION + Duration::from_secs(1)).await;
        assert!(logged(1));
    }
}
