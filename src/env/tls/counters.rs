//! Counts open connections and failed handshakes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::tls::FailureKind;

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// The Redis protocol.
    Clients,
    /// Connections between nodes, in both directions.
    Peers,
    /// The HTTP endpoint.
    Http,
}

impl Service {
    /// All services, in numeric order.
    pub const ALL: [Service; 3] = [Service::Clients, Service::Peers, Service::Http];

    /// Returns the label used in metrics and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Service::Clients => "clients",
            Service::Peers => "peers",
            Service::Http => "http",
        }
    }
}

/// The counters of one service.
#[derive(Debug, Default)]
pub struct Counters {
    /// Open connections without and with TLS.
    open: [AtomicU64; 2],
    handshakes: AtomicU64,
    failures: [AtomicU64; FailureKind::ALL.len()],
}

/// Counts a connection as open until it is dropped.
pub(super) struct OpenConnection {
    pub(super) counters: Arc<Counters>,
    is_tls: bool,
}

impl Counters {
    /// Returns the number of open connections with or without TLS.
    #[must_use]
    pub fn open(&self, is_tls: bool) -> u64 {
        self.open[usize::from(is_tls)].load(Ordering::Relaxed)
    }

    /// Returns the number of completed handshakes.
    #[must_use]
    pub fn handshakes(&self) -> u64 {
        self.handshakes.load(Ordering::Relaxed)
    }

    /// Returns the number of failed handshakes of one kind.
    #[must_use]
    pub fn failures(&self, kind: FailureKind) -> u64 {
        self.failures[kind as usize].load(Ordering::Relaxed)
    }

    /// Counts a failed handshake.
    pub fn count_failure(&self, kind: FailureKind) {
        self.failures[kind as usize].fetch_add(1, Ordering::Relaxed);
    }
}

impl OpenConnection {
    pub(super) fn new(counters: &Arc<Counters>, is_tls: bool) -> Self {
        counters.open[usize::from(is_tls)].fetch_add(1, Ordering::Relaxed);
        counters.handshakes.fetch_add(u64::from(is_tls), Ordering::Relaxed);
        OpenConnection { counters: Arc::clone(counters), is_tls }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.counters.open[usize::from(self.is_tls)].fetch_sub(1, Ordering::Relaxed);
    }
}
