//! Per-connection session state, the registry of all connections, and pub/sub and MONITOR subscriptions.

mod address;
mod fence;
mod flushes;
mod levels;
mod monitors;
mod outbox;
mod pause;
mod pubsub;
mod rdb_request;
mod registry;
mod remote_subscribers;
mod state;
mod state_memory;
mod tracking;
mod transaction;
mod txn_subscriptions;
mod user;

pub(crate) use address::ClientAddress;
pub use fence::FENCE_LEASE;
pub(crate) use fence::FenceCondition;
pub(crate) use flushes::Flushes;
pub use levels::SessionLevels;
pub(crate) use levels::{CommandOrdering, DEFAULT_LEVEL, LevelChoice};
pub use monitors::Monitors;
pub(crate) use monitors::{CommandSource, ScriptTrace, monitor_line};
pub(crate) use pause::{PauseMode, PauseState};

pub use pubsub::OutputLimit;
pub(crate) use pubsub::{Channels, SubscriptionKind, subscription_bytes};
pub(crate) use rdb_request::RdbContents;
pub use registry::{Client, ClientRegistry};
pub(crate) use registry::{ClientEvent, ClientId, KillFilter, UnblockReason};
pub(crate) use remote_subscribers::{ChannelSet, RemoteSubscribers};
pub(crate) use state::{ReplyMode, Session, SessionSettings};
pub use tracking::TrackingTable;
pub(crate) use tracking::{
    BatchKeys, KeyChange, KeyUse, PushLimits, ScriptKeys, SessionTracking, TrackingMode, TrackingOptions, TrackingStats,
};
pub(crate) use transaction::{CommandQueue, WatchList, Watched};
pub(crate) use txn_subscriptions::TxnSubscriptions;
pub use user::DEFAULT_USER;
pub(crate) use user::{Denial, DenialReason, KeyAccess, MAX_LOGGED_NAME_BYTES, PasswordHash, Selector, User};
