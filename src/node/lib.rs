//! The composition root: builds the components of a node, connects them, and starts and stops them.
//!
//! Startup order: check the data directory; bind the addresses and reply there that the node is starting; open the
//! ledger (or wait for the other founders of a new cluster); raise the protocol level of old data; increment the
//! incarnation; recover the engine; serve. A start that fails early changes nothing. Shutdown order: stop accepting connections, close each connection after its
//! current batch, then stop the reactors, the background workers and the engine.
//!
//! A [`Node`] has no global state, so one process can run several. Process-wide concerns (signals, logging, limits,
//! exit code) are in [`run`].
//!
//! Invariant: the node's clock starts above every timestamp that the node has ever closed, and above the wall clock.

mod admin;
mod autoscale;
mod bootstrap;
mod cache_mode;
mod cluster_settings;
pub mod data_dir;
mod decommission;
mod engine_options;
mod error;
mod exit_reason;
mod fd_budget;
mod handover;
mod handshakes;
mod housekeeping;
mod identity;
mod logging;
mod memory_budget;
mod old_data;
mod peer_listener;
mod ports;
mod preflight;
mod process;
mod readiness;
mod rejoin;
mod security;
pub mod signal;
mod standalone;
mod start;
mod status;
mod thread_counts;
mod upgrade;
mod users;
pub mod wiring;

use std::sync::Arc;

use annulus_env::SocketFile;
use annulus_frontend::command::{Admin, Services};
use annulus_frontend::server::{HttpServer, Lifecycle, Server};
use annulus_frontend::status::NodeIdentity;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::admin::NodeAdmin;

pub use error::Error;
pub use logging::LogControl;
pub use process::run;
pub use start::Resources;

/// A node that serves clients.
pub struct Node {
    /// Not owned by its listener, whose task may still run when the process exits.
    socket_file: Option<Box<dyn SocketFile>>,
    admin: Arc<NodeAdmin>,
    services: Arc<Services>,
    server: Server,
    http: HttpServer,
    progress: Arc<Lifecycle>,
    drain_timeout: std::time::Duration,
    stopping: CancellationToken,
    housekeeping: JoinHandle<Option<Ending>>,
}

/// How long shutdown waits for connections that it has closed forcibly.
const CUT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// The reason for stopping a node.
#[derive(Debug)]
pub enum Ending {
    /// A client sent SHUTDOWN.
    Asked,
    /// The store failed.
    Failed(String),
    /// The cluster is using another process with this node's id.
    Twin,
    /// The standalone node has admitted other nodes and must restart in cluster mode.
    Accompanied,
    /// The node is no longer a member. [`Error::for_former_member`] says whether other members have all its data.
    Left,
    /// A node with the same name or address has replaced this one. This node must restart, and rejoins if the
    /// replacement is down.
    Replaced,
    /// The cluster was recovered without this node.
    GivenUp,
}

impl Node {
    /// Returns the node's names and addresses.
    #[must_use]
    pub fn identity(&self) -> &NodeIdentity {
        self.admin.identity()
    }

    /// Lets tests produce the messages and data of earlier releases.
    #[doc(hidden)]
    #[must_use]
    pub fn coordinator(&self) -> &Arc<annulus_kv::coordinator::Coordinator> {
        &self.services.coordinator
    }

    /// Lets tests take and read snapshots without a connection.
    #[doc(hidden)]
    #[must_use]
    pub fn backups(&self) -> &Arc<annulus_kv::services::Backups> {
        &self.services.backups
    }

    /// Waits until the node must stop, and returns the reason.
    pub async fn ending(&mut self) -> Ending {
        let ending = tokio::select! {
            biased;
            ending = self.admin.stop_requested() => ending,
            failed = &mut self.housekeeping => match failed {
                Ok(Some(ending)) => ending,
                Ok(None) => Ending::Asked,
                Err(error) => Ending::Failed(error.to_string()),
            },
        };
        if matches!(ending, Ending::Left) {
            self.record_handover();
        }
        ending
    }

    /// The part of [`Node::stop`] that clients and other nodes see. It needs no thread, so that simulated nodes can run it.
    #[doc(hidden)]
    pub async fn drain(&mut self) {
        self.stopping.cancel();
        self.server.drain().await;
        self.server.drained().await;
    }

    /// Shuts down gracefully: executed commands get their replies, and acknowledged writes are made durable.
    ///
    /// # Errors
    /// Fails if the store cannot write its data to disk.
    pub async fn stop(self) -> Result<(), Error> {
        let Node {
            socket_file,
            admin,
            services,
            mut server,
            http,
            progress,
            drain_timeout,
            stopping,
            housekeeping: housekeeping_task,
        } = self;
        progress.stop();
        drop(socket_file);
        stopping.cancel();
        server.drain().await;
        let server = Arc::new(server);
        let joining = Arc::clone(&server);
        let mut joined = tokio::task::spawn_blocking(move || joining.join());
        if tokio::time::timeout(drain_timeout, &mut joined).await.is_err() {
            server.listeners().kill_connections();
            // Commands in progress may still be waiting for the disk. In that case the process exits without them.
            drop(tokio::time::timeout(CUT_TIMEOUT, joined).await);
        }
        // The task has already finished if its result caused the shutdown.
        if !housekeeping_task.is_finished() {
            drop(housekeeping_task.await);
        }
        http.stop().await;
        // Requests that are still being answered must not keep the store alive.
        progress.set_stopped();
        drop((services, server));
        // Close on another thread, so that the runtime can still receive a second signal.
        let closed = tokio::task::spawn_blocking(move || close(admin)).await;
        closed.unwrap_or_else(|panic| Err(Error::Failed { reason: panic.to_string() }))
    }
}

/// Stops the background workers, then closes the engine.
fn close(admin: Arc<NodeAdmin>) -> Result<(), Error> {
    admin.runner.stop();
    admin.runner.join();
    admin.replica.save_range_hashes();
    let (engine, ledger) = (Arc::clone(admin.replica.engine()), admin.replica.ledger().clone());
    let hints = admin.hints();
    drop(admin);
    if let Some(hints) = hints {
        hints.close()?;
    }
    match Arc::try_unwrap(engine) {
        Ok(engine) => engine.close()?,
        // A forcibly closed connection or a long job, such as a partition drop, still uses the engine. Waiting could
        // exceed the grace period, and they may safely end with the process.
        Err(engine) => engine.sync_for_exit()?,
    }
    Ok(ledger.end()?)
}

#[cfg(test)]
mod tests;
