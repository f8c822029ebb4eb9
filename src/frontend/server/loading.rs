//! A minimal server that replies `-LOADING`, with the reason, until the node can serve clients, as Redis does while it
//! loads.
//!
//! Like Redis, it answers commands that need no data, so that clients can log in, check progress with INFO and shut the
//! node down. Its connections are closed once the node serves, and clients reconnect by themselves. A start shorter
//! than [`ACCEPT_DELAY`] goes unnoticed: clients wait in the listen backlog and are then served normally.
//!
//! Invariant: long requests are not buffered, and an unauthenticated client gets no more than
//! [`AuthState::Unauthenticated`] allows.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::Args;
use annulus_env::Listener;
use annulus_model::membership::ProtocolLevel;
use annulus_resp::{AuthState, Protocol, Reply, RequestLimits, Scanned, Scanner};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::command::{CommandFlags, Users, reply_modules, resolve};
use crate::server::accept_backoff::AcceptBackoff;
use crate::server::evictable::{EvictableConnections, EvictableStream};
use crate::server::lifecycle::{Lifecycle, LifecyclePhase};
use crate::session::DEFAULT_USER;
use crate::status::REDIS_VERSION;

/// Delay before the first connection is accepted.
const ACCEPT_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of open connections.
const MAX_CONNECTIONS: usize = 256;
/// Maximum lifetime of a connection; the client then reconnects.
const LIFETIME: Duration = Duration::from_secs(300);
/// Size limits for a request.
const LIMITS: RequestLimits = RequestLimits { argument_bytes: 4 << 10, request_bytes: 16 << 10 };

/// Answers clients until the node is ready to serve them.
pub struct LoadingServer {
    stop: CancellationToken,
    acceptors: Vec<AbortOnDropHandle<Box<dyn Listener>>>,
    connections: Arc<EvictableConnections>,
}

/// State shared by all connections.
struct LoadingContext {
    lifecycle: Arc<Lifecycle>,
    users: Arc<Users>,
    mode: &'static str,
}

impl LoadingContext {
    fn initial_trust(&self) -> AuthState {
        if self.users.is_open() { AuthState::Authenticated } else { AuthState::Unauthenticated }
    }
}

impl LoadingServer {
    /// Answers clients of `listeners` like a loading Redis in the given `mode`. Must be called on a runtime.
    #[must_use]
    pub fn serve(
        listeners: Vec<Box<dyn Listener>>,
        lifecycle: &Arc<Lifecycle>,
        users: &Arc<Users>,
        mode: &'static str,
        sentinel_port: Option<u16>,
    ) -> LoadingServer {
        let stop = CancellationToken::new();
        let connections = EvictableConnections::new(MAX_CONNECTIONS, LIFETIME);
        let acceptors = listeners.into_iter().map(|listener| {
            let stop = stop.clone();
            let connections = Arc::clone(&connections);
            let mode = if sentinel_port == Some(listener.local_address().port()) { "sentinel" } else { mode };
            let context = Arc::new(LoadingContext { lifecycle: Arc::clone(lifecycle), users: Arc::clone(users), mode });
            AbortOnDropHandle::new(tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => {}
                    () = accept_loop(&*listener, &connections, &context) => {}
                }
                listener
            }))
        });
        LoadingServer { acceptors: acceptors.collect(), stop, connections }
    }

    /// Stops serving and returns the listeners in their original order.
    ///
    /// # Panics
    /// If an accept task panicked.
    pub async fn stop(self) -> Vec<Box<dyn Listener>> {
        self.stop.cancel();
        let mut listeners = Vec::new();
        for acceptor in self.acceptors {
            listeners.push(acceptor.await.expect("the accept task ends only when cancelled"));
        }
        self.connections.close_all();
        listeners
    }
}

async fn accept_loop(listener: &dyn Listener, connections: &Arc<EvictableConnections>, context: &Arc<LoadingContext>) {
    tokio::time::sleep(ACCEPT_DELAY).await;
    let mut backoff = AcceptBackoff::new("clients");
    loop {
        match listener.accept().await.and_then(|connection| connection.attach()) {
            Ok(stream) => {
                let conversation = LoadingConnection::new(connections.admit(stream), Arc::clone(context));
                // The task ends when the connection is evicted or expires, or when the client disconnects.
                drop(tokio::spawn(conversation.run()));
            }
            Err(error) => backoff.pause(&error).await,
        }
    }
}

struct LoadingConnection {
    stream: EvictableStream,
    context: Arc<LoadingContext>,
    trust: AuthState,
    user: Vec<u8>,
    protocol: Protocol,
    is_closing: bool,
}

impl LoadingConnection {
    fn new(stream: EvictableStream, context: Arc<LoadingContext>) -> LoadingConnection {
        let trust = context.initial_trust();
        let user = DEFAULT_USER.to_vec();
        LoadingConnection { stream, context, trust, user, protocol: Protocol::Resp2, is_closing: false }
    }

    /// Answers requests until the client disconnects or is evicted. Errors are ignored.
    async fn run(mut self) {
        drop(self.answer_all().await);
    }

    async fn answer_all(&mut self) -> io::Result<()> {
        let mut scanner = Scanner::new(LIMITS);
        let mut spans = Vec::new();
        let mut input = Vec::new();
        let mut output = Vec::new();
        while !self.is_closing && self.stream.read_buf(&mut input).await? > 0 {
            while !self.is_closing {
                scanner.set_auth(self.trust);
                match scanner.next(&mut input, &mut spans) {
                    Ok(Scanned::Request(request)) => self.answer(Args::new(&input, &spans[request]), &mut output),
                    // Whatever the command is, it cannot be served yet.
                    Ok(Scanned::TooLarge(_)) => self.refuse(&mut output),
                    Ok(Scanned::Incomplete) => break,
                    Err(error) => {
                        self.is_closing = true;
                        Reply::new(&mut output, self.protocol).error(error.to_string());
                    }
                }
                if output.len() >= LIMITS.request_bytes {
                    self.stream.write_all(&output).await?;
                    output.clear();
                }
            }
            let consumed = scanner.rebase(&mut spans);
            input.drain(..consumed);
            self.stream.write_all(&output).await?;
            output.clear();
        }
        self.stream.shutdown().await
    }

    fn answer(&mut self, args: Args<'_>, output: &mut Vec<u8>) {
        let resolved = match resolve(args) {
            Ok(resolved) => resolved,
            Err(error) => {
                // A web page can make a browser send commands here after HTTP header lines.
                self.is_closing = [&b"POST"[..], b"Host:"].iter().any(|word| args.get(0).eq_ignore_ascii_case(word));
                return Reply::new(output, self.protocol).error(error.as_bytes());
            }
        };
        let flags = resolved.command.flags;
        if self.trust == AuthState::Unauthenticated
            && flags.has(CommandFlags::LOADING)
            && !flags.has(CommandFlags::NO_AUTH)
        {
            return Reply::new(output, self.protocol).error("NOAUTH Authentication required.");
        }
        if flags.has(CommandFlags::LOADING) {
            let Some(user) = self.context.users.logged_in(&self.user) else {
                self.is_closing = true;
                return;
            };
            if let Err(forbidden) = user.check(resolved, args) {
                return Reply::new(output, self.protocol).error(forbidden.error().as_bytes());
            }
        }
        let is_answered = flags.has(CommandFlags::LOADING) && self.answer_without_data(args, output);
        if !is_answered {
            self.refuse(output);
        }
    }

    /// Replies that the node is loading. Unauthenticated clients get this reply too, so that a probe needs no password,
    /// but not the reason.
    fn refuse(&self, output: &mut Vec<u8>) {
        let mut reply = Reply::new(output, self.protocol);
        match self.trust {
            AuthState::Authenticated => reply.error(format!("LOADING {}", self.loading_reason())),
            AuthState::Unauthenticated => reply.error("LOADING the node is starting"),
        }
    }

    /// Returns what the node is waiting for, or a notice that it is ready.
    fn loading_reason(&self) -> Arc<str> {
        match self.context.lifecycle.phase() {
            LifecyclePhase::Starting(what) => what,
            _ => "the node is ready; reconnect".into(),
        }
    }

    /// Answers a command that needs no data. Returns `false` for any other command.
    fn answer_without_data(&mut self, args: Args<'_>, output: &mut Vec<u8>) -> bool {
        let name = args.get(0).to_ascii_lowercase();
        let mut reply = Reply::new(output, self.protocol);
        match name.as_slice() {
            b"auth" => {
                let user = if args.count() > 2 { args.get(1) } else { DEFAULT_USER };
                match self.log_in(user, args.get(args.count() - 1)) {
                    Ok(()) => reply.ok(),
                    Err(error) => reply.error(error),
                }
            }
            b"hello" => self.hello(args, reply),
            b"info" => reply.verbatim(&self.info()),
            b"echo" => reply.bulk(args.get(1)),
            b"select" | b"readonly" | b"readwrite" => reply.ok(),
            // Accept and ignore client names and library info, since this connection is short-lived.
            b"client" if args.count() > 2 && args.get(1).to_ascii_lowercase().starts_with(b"set") => reply.ok(),
            // Some clients do not ask the next Sentinel after an error.
            b"sentinel" if args.get(1).eq_ignore_ascii_case(b"GET-MASTER-ADDR-BY-NAME") => reply.null_array(),
            b"sentinel" if args.get(1).eq_ignore_ascii_case(b"MASTERS") => reply.array(0),
            b"reset" => {
                (self.trust, self.protocol) = (self.context.initial_trust(), Protocol::Resp2);
                self.user = DEFAULT_USER.to_vec();
                reply.simple("RESET");
            }
            b"quit" => {
                self.is_closing = true;
                reply.ok();
            }
            b"shutdown" => {
                // Clients treat the closed connection as the reply.
                self.is_closing = true;
                self.context.lifecycle.request_stop();
            }
            _ => return false,
        }
        true
    }

    fn log_in(&mut self, user: &[u8], password: &[u8]) -> Result<(), &'static str> {
        if self.context.users.log_in(user, password, |user| self.user.clone_from(&user.name)) {
            self.trust = AuthState::Authenticated;
            return Ok(());
        }
        Err("WRONGPASS invalid username-password pair or user is disabled.")
    }

    /// `HELLO [protover [AUTH username password] [SETNAME clientname]]`.
    fn hello(&mut self, args: Args<'_>, mut reply: Reply<'_>) {
        let protocol = match args.count() {
            1 => self.protocol,
            _ if args.get(1) == b"2" => Protocol::Resp2,
            _ if args.get(1) == b"3" => Protocol::Resp3,
            _ => return reply.error("NOPROTO unsupported protocol version"),
        };
        if args.count() > 4
            && args.get(2).eq_ignore_ascii_case(b"AUTH")
            && let Err(error) = self.log_in(args.get(3), args.get(4))
        {
            return reply.error(error);
        }
        if self.trust == AuthState::Unauthenticated {
            return reply.error("NOAUTH HELLO must be called with the client already authenticated");
        }
        self.protocol = protocol;
        reply.set_protocol(protocol);
        reply.map(6);
        let mode = self.context.mode;
        for (field, value) in [("server", "redis"), ("version", REDIS_VERSION), ("mode", mode), ("role", "master")] {
            reply.bulk(field.as_bytes());
            reply.bulk(value.as_bytes());
        }
        reply.bulk(b"proto");
        reply.integer(if protocol == Protocol::Resp3 { 3 } else { 2 });
        reply.bulk(b"modules");
        // The level is not known yet, and is lower only during an upgrade.
        reply_modules(&mut reply, ProtocolLevel::LATEST);
    }

    fn info(&self) -> String {
        let version = env!("CARGO_PKG_VERSION");
        let pid = std::process::id();
        let waits_for = self.loading_reason();
        let mode = self.context.mode;
        format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\nannulus_version:{version}\r\nredis_mode:{mode}\r\n\
             process_id:{pid}\r\n\r\n# Persistence\r\nloading:1\r\nasync_loading:0\r\nloading_reason:{waits_for}\r\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;
    use std::time::Duration;

    use annulus_env::Net as _;
    use annulus_env::sim::{SeededRandom, SimDisk, SimNet};
    use annulus_model::ring::Metadata;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::time::Instant;

    use super::{ACCEPT_DELAY, LoadingServer};
    use crate::command::{UserSettings, Users};
    use crate::server::Lifecycle;

    fn users() -> Arc<Users> {
        let settings = UserSettings { requirepass: "secret".into(), ..UserSettings::default() };
        let users = Users::new(settings, Arc::new(SimDisk::new(1)), Arc::new(SeededRandom::new(1))).expect("no file");
        let stored = [("users", "1"), ("user/app", "on nopass +echo")];
        users.adopt(&Metadata::from(stored.map(|(key, value)| (key.into(), value.into()))));
        Arc::new(users)
    }

    #[tokio::test(start_paused = true)]
    async fn clients_get_loading_reason_until_node_serves() {
        let net = SimNet::default();
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let listener = net.listen(address).await.expect("a free port");
        let lifecycle = Lifecycle::new();
        lifecycle.set_waiting_for("two more nodes have to come");
        let loading = LoadingServer::serve(vec![listener], &lifecycle, &users(), "standalone", None);
        let mut client = net.connect(address).await.expect("it listens");
        let begun = Instant::now();
        let long = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$9000\r\n{}\r\n", "v".repeat(9000));
        let script = [
            ("PING\r\nINFO\r\n", "-LOADING the node is starting\r\n-NOAUTH Authentication required.\r\n"),
            ("AUTH wrong\r\n", "-WRONGPASS invalid username-password pair or user is disabled.\r\n"),
            ("NONE\r\n", "-ERR unknown command 'NONE', with args beginning with: \r\n"),
            ("AUTH app x\r\nECHO a\r\n", "+OK\r\n$1\r\na\r\n"),
            ("SHUTDOWN\r\n", "-NOPERM this user has no permissions to run the 'shutdown' command\r\n"),
            ("AUTH secret\r\n", "+OK\r\n"),
            ("SELECT 1\r\nPING\r\n", "+OK\r\n-LOADING two more nodes have to come\r\n"),
            (&long, "-LOADING two more nodes have to come\r\n"),
            ("ECHO a\r\n", "$1\r\na\r\n"),
        ];
        for (request, expected) in script {
            client.write_all(request.as_bytes()).await.expect("it is read");
            let mut answer = vec![0; expected.len()];
            client.read_exact(&mut answer).await.expect("it is answered");
            assert_eq!(String::from_utf8_lossy(&answer), expected, "{request}");
        }
        assert!(begun.elapsed() >= ACCEPT_DELAY && begun.elapsed() < ACCEPT_DELAY + Duration::from_secs(1));
        let mut info = vec![0; 1024];
        client.write_all(b"INFO\r\n").await.expect("it is read");
        let count = client.read(&mut info).await.expect("it is answered");
        let info = String::from_utf8_lossy(&info[..count]).into_owned();
        assert!(
            info.contains("\r\nredis_mode:standalone\r\n")
                && info.contains("\r\nloading:1\r\n")
                && info.contains("loading_reason:two more nodes"),
            "{info}"
        );
        let listeners = loading.stop().await;
        assert_eq!(listeners.len(), 1);
        assert_eq!(client.read(&mut [0]).await.unwrap_or(0), 0, "it is to connect again");
    }

    #[tokio::test(start_paused = true)]
    async fn early_client_is_left_for_the_real_server() {
        let net = SimNet::default();
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let loading = LoadingServer::serve(
            vec![net.listen(address).await.expect("a free port")],
            &Lifecycle::new(),
            &users(),
            "cluster",
            None,
        );
        let client = net.connect(address).await.expect("it listens");
        tokio::time::sleep(ACCEPT_DELAY / 2).await;
        let listeners = loading.stop().await;
        assert!(listeners[0].accept().await.is_ok(), "it still waits");
        drop(client);
    }
}
