//! The client-facing server: listeners, connection loops, admission control, draining and the HTTP endpoint.
//!
//! One task accepts connections and distributes them over the reactors; a connection stays on its reactor. Its loop
//! reads the available input, plans all complete commands as one batch, executes the batch, encodes the replies, waits
//! until the data in them is durable (`pipeline/durable.rs`) and sends them. While replies are undelivered the
//! connection executes nothing more but keeps reading, to disk if need be (`input.rs`), so a client that sends all its
//! requests before it reads cannot deadlock.
//!
//! Until the node is ready, `loading.rs` answers clients and `http.rs` answers health checks. A connection yields to
//! the others on its reactor after 100 microseconds (`time_slice.rs`).
//!
//! Invariant: replies are sent in command order, and only after all the data they reflect is durable.
//! Invariant: the total buffer memory of all connections is bounded, whatever clients send or fail to read.
//! Invariant: unauthenticated connections use none of the resources of authenticated ones (`unauthenticated.rs`).
//! Invariant: an idle connection owns no buffers; it borrows them from its reactor's pool when bytes arrive.

mod accept_backoff;
mod audit;
mod backlog;
mod backpressure;
mod blocking;
mod buffer_budget;
mod buffer_pool;
mod connection;
mod evictable;
mod fence;
mod forward;
mod http;
mod input;
mod lifecycle;
mod listener;
mod loading;
mod output;
mod pause_detector;
mod permissions;
mod pipeline;
mod ready;
mod scripts;
mod slow_request;
mod spill;
mod status_page;
mod time_slice;
mod tls;
mod touch;
mod txn;
mod unauthenticated;
mod upload;

pub use accept_backoff::AcceptBackoff;
pub use buffer_budget::BufferBudget;
pub use connection::ConnectionLimits;
pub use forward::ForwardedService;
pub use http::HttpServer;
pub use lifecycle::Lifecycle;
pub use listener::{ClientListeners, ResidentTask, Server, ServerOptions};
pub use loading::LoadingServer;
pub use spill::{SpillFile, SpillOptions};
pub use tls::TlsService;
