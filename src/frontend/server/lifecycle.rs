//! The lifecycle phase of a node, from process start to exit, as reported by the HTTP endpoint and the loading server.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::command::Services;

/// The phase that a node is in.
#[derive(Clone)]
pub(super) enum LifecyclePhase {
    /// Not serving yet. Contains a sentence that says what the node is waiting for.
    Starting(Arc<str>),
    /// Serving clients.
    Serving(Arc<Services>),
    /// Shutting down, and accepting no new client connections.
    Stopping(Arc<Services>),
    /// Shut down.
    Stopped,
}

/// A node's current lifecycle phase, shared between threads.
pub struct Lifecycle {
    phase: Mutex<LifecyclePhase>,
    stop: Notify,
}

impl Lifecycle {
    /// Creates the lifecycle of a node that has just begun to start.
    #[must_use]
    pub fn new() -> Arc<Self> {
        Arc::new(Lifecycle {
            phase: Mutex::new(LifecyclePhase::Starting("the node is starting".into())),
            stop: Notify::new(),
        })
    }

    /// Records what the node is waiting for before it can serve clients.
    pub fn set_waiting_for(&self, what: impl Into<Arc<str>>) {
        *self.phase.lock() = LifecyclePhase::Starting(what.into());
    }

    /// Records that the node now serves clients.
    pub fn set_serving(&self, services: Arc<Services>) {
        *self.phase.lock() = LifecyclePhase::Serving(services);
    }

    /// Records that the node is shutting down and only finishes work in progress.
    pub fn stop(&self) {
        let mut phase = self.phase.lock();
        if let LifecyclePhase::Serving(services) = &*phase {
            *phase = LifecyclePhase::Stopping(Arc::clone(services));
        }
    }

    /// Records that the node has stopped, and releases its services.
    pub fn set_stopped(&self) {
        *self.phase.lock() = LifecyclePhase::Stopped;
    }

    /// Waits until a client requests a shutdown while the node is still starting.
    pub async fn stop_requested(&self) {
        self.stop.notified().await;
    }

    pub(super) fn request_stop(&self) {
        self.stop.notify_one();
    }

    pub(super) fn phase(&self) -> LifecyclePhase {
        self.phase.lock().clone()
    }
}
