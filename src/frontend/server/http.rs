//! The HTTP endpoint: `/metrics` for Prometheus, `/health` for load balancers and operators, and `/live` for a
//! supervisor that restarts a hung process. It is available from the start of the process to its end.
//!
//! `/live` returns 200 whenever the process can answer at all: a restart would fix nothing that `/health` reports, and
//! would keep a node that is waiting for its peers from ever finding them. `/health` returns 503 if load balancers
//! should send no clients. A node that serves only in part, or refuses requests for a reason that other nodes share,
//! returns 200 with the reason. `/ready` is stricter: see `node/readiness.rs`.
//!
//! Invariant: there are at most [`MAX_CONNECTIONS`] connections, each open for at most [`LIFETIME`], and a new one is
//! always admitted (see `evictable.rs`). A scraper whose keep-alive connection is closed reconnects.
//!
//! The endpoint is read-only and has no authentication, so bind it to loopback or a private network.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::metrics::MetricsSnapshot;
use annulus_base::metrics::catalogue::{HEALTHY, WRITABLE};
use annulus_env::Listener;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Json};
use axum::routing::get;
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::command::Services;
use crate::server::accept_backoff::AcceptBackoff;
use crate::server::evictable::{EvictableConnections, EvictableStream};
use crate::server::lifecycle::{Lifecycle, LifecyclePhase};
use crate::server::ready::ready_response;
use crate::server::status_page;
use crate::status::NodeStatus;

/// Maximum number of open connections.
const MAX_CONNECTIONS: usize = 32;
/// Maximum lifetime of a connection.
const LIFETIME: Duration = Duration::from_secs(60);

/// How long shutdown waits for responses in progress.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);

/// The server for the HTTP port.
pub struct HttpServer {
    stopping: CancellationToken,
    serving: Vec<AbortOnDropHandle<()>>,
    connections: Arc<EvictableConnections>,
}

/// State shared by the request handlers.
struct HandlerState {
    lifecycle: Arc<Lifecycle>,
}

/// The response body of `/health`.
#[derive(Serialize)]
struct Health {
    status: &'static str,
    reason: Option<String>,
    version: &'static str,
    node_id: Option<String>,
    name: Option<String>,
    uptime_seconds: u64,
}

impl HttpServer {
    /// Serves `listeners` until stopped; must be called on a runtime.
    #[must_use]
    pub fn serve(listeners: Vec<Box<dyn Listener>>, lifecycle: Arc<Lifecycle>) -> HttpServer {
        let page = status_page::routes(Arc::clone(&lifecycle));
        let state = Arc::new(HandlerState { lifecycle });
        let router = Router::new()
            .route("/metrics", get(metrics))
            .route("/health", get(health))
            .route("/ready", get(ready))
            .route("/live", get(|| async { "alive\n" }))
            .fallback(|| async { (StatusCode::NOT_FOUND, "not found; try /, /metrics, /health, /ready or /live\n") })
            .with_state(state)
            .merge(page);
        let stopping = CancellationToken::new();
        let connections = EvictableConnections::new(MAX_CONNECTIONS, LIFETIME);
        let serving = listeners.into_iter().map(|listener| {
            let acceptor = AxumListener {
                listener,
                connections: Arc::clone(&connections),
                backoff: AcceptBackoff::new("the HTTP port"),
            };
            let router = router.clone();
            let stop = stopping.clone().cancelled_owned();
            AbortOnDropHandle::new(tokio::spawn(async move {
                if let Err(error) = axum::serve(acceptor, router).with_graceful_shutdown(stop).await {
                    tracing::error!(%error, "the HTTP server has failed");
                }
            }))
        });
        HttpServer { serving: serving.collect(), stopping, connections }
    }

    /// Closes the port after a short grace period for responses in progress.
    pub async fn stop(self) {
        self.stopping.cancel();
        let ended = async {
            for serving in self.serving {
                // A panic of the task has already been reported by the panic hook.
                drop(serving.await);
            }
        };
        drop(tokio::time::timeout(SHUTDOWN_GRACE, ended).await);
        self.connections.close_all();
    }
}

async fn metrics(State(state): State<Arc<HandlerState>>) -> impl IntoResponse {
    let board = match state.lifecycle.phase() {
        LifecyclePhase::Serving(services) | LifecyclePhase::Stopping(services) => services.report(0).board(),
        LifecyclePhase::Starting(_) | LifecyclePhase::Stopped => {
            let mut board = MetricsSnapshot::default();
            board.gauge(&HEALTHY, &[], 0.0);
            board.gauge(&WRITABLE, &[], 0.0);
            board
        }
    };
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], board.render())
}

async fn ready(State(state): State<Arc<HandlerState>>) -> impl IntoResponse {
    ready_response(&state.lifecycle)
}

async fn health(State(state): State<Arc<HandlerState>>) -> impl IntoResponse {
    let (code, health) = match state.lifecycle.phase() {
        LifecyclePhase::Starting(what) => {
            (StatusCode::SERVICE_UNAVAILABLE, Health::without_node("starting", what.to_string()))
        }
        LifecyclePhase::Stopped => {
            (StatusCode::SERVICE_UNAVAILABLE, Health::without_node("stopping", "the node is stopping".into()))
        }
        LifecyclePhase::Serving(services) => Health::from_services(&services),
        LifecyclePhase::Stopping(services) => {
            let (_, health) = Health::from_services(&services);
            let reason = Some("the node is stopping and accepts no new connections".to_owned());
            (StatusCode::SERVICE_UNAVAILABLE, Health { status: "stopping", reason, ..health })
        }
    };
    (code, Json(health))
}

impl Health {
    fn without_node(status: &'static str, reason: String) -> Health {
        let version = env!("CARGO_PKG_VERSION");
        Health { status, reason: Some(reason), version, node_id: None, name: None, uptime_seconds: 0 }
    }

    fn from_services(services: &Services) -> (StatusCode, Health) {
        let identity = services.admin.identity();
        let status = services.status();
        let (code, word) = classify(&status);
        let health = Health {
            status: word,
            reason: reason(&status),
            version: identity.version,
            node_id: Some(identity.node_id.to_string()),
            name: Some(identity.name.clone()),
            uptime_seconds: status.uptime.as_secs(),
        };
        (code, health)
    }
}

/// Returns the HTTP status for load balancers and a short description of the node's health.
fn classify(status: &NodeStatus) -> (StatusCode, &'static str) {
    if status.failure.is_some() {
        (StatusCode::SERVICE_UNAVAILABLE, "failed")
    } else if !status.cluster.is_member {
        (StatusCode::SERVICE_UNAVAILABLE, "no member")
    } else if reason(status).is_some() {
        // The node serves everything it can, and a restart would not help.
        (StatusCode::OK, "degraded")
    } else {
        (StatusCode::OK, "ok")
    }
}

/// Lists all current problems, most important first.
fn reason(status: &NodeStatus) -> Option<String> {
    let refusals = status.refusals.iter().map(|refusal| &refusal.text);
    let warnings = status.warnings.iter().map(|warning| &warning.text);
    let all = status.failure.iter().chain(refusals).chain(status.store.damage.first()).chain(warnings);
    let all: Vec<&str> = all.map(String::as_str).collect();
    (!all.is_empty()).then(|| all.join("; "))
}

/// Adapts a listener to axum.
struct AxumListener {
    listener: Box<dyn Listener>,
    connections: Arc<EvictableConnections>,
    backoff: AcceptBackoff,
}

impl axum::serve::Listener for AxumListener {
    type Io = EvictableStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (EvictableStream, SocketAddr) {
        loop {
            let accepted = self.listener.accept().await.and_then(|connection| {
                let address = connection.peer_address();
                Ok((connection.attach()?, address))
            });
            match accepted {
                Ok((stream, address)) => return (self.connections.admit(stream), address),
                Err(error) => self.backoff.pause(&error).await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.listener.local_address())
    }
}

#[cfg(test)]
mod tests {
    use axum::http::StatusCode;

    use super::{classify, reason};
    use crate::status::{ClusterStatus, NodeStatus, Remedy, StoreStatus};

    fn check(status: NodeStatus, code: StatusCode, word: &str, expected_reason: Option<&str>) {
        assert_eq!((classify(&status), reason(&status).as_deref()), ((code, word), expected_reason));
    }

    #[test]
    fn health_is_503_only_when_clients_cannot_be_served() {
        let member =
            || NodeStatus { cluster: ClusterStatus { is_member: true, ..Default::default() }, ..Default::default() };
        check(member(), StatusCode::OK, "ok", None);
        let refusals = Remedy::RestoreReplicas.warnings(["no majority".to_owned()]);
        let damaged = StoreStatus { damage: vec!["a hole".to_owned()], ..Default::default() };
        let warnings = Remedy::SyncClocks.warnings(["a wrong clock".to_owned()]);
        let all = NodeStatus { refusals, store: damaged, warnings, ..member() };
        check(all, StatusCode::OK, "degraded", Some("no majority; a hole; a wrong clock"));
        check(NodeStatus::default(), StatusCode::SERVICE_UNAVAILABLE, "no member", None);
        let failed = NodeStatus { failure: Some("no disk".to_owned()), ..member() };
        check(failed, StatusCode::SERVICE_UNAVAILABLE, "failed", Some("no disk"));
    }
}
