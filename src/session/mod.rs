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
pub(crate) use fence::{FENCE_LEASE, FenceCondition};
pub(crate) use flushes::Flushes;
pub(crate) use levels::{CommandOrdering, DEFAULT_LEVEL, LevelChoice, SessionLevels};
pub(crate) use monitors::{CommandSource, Monitors, ScriptTrace, monitor_line};
pub(crate) use pause::{PauseMode, PauseState};

pub(crate) use pubsub::{Channels, OutputLimit, SubscriptionKind, subscription_bytes};
pub(crate) use rdb_request::RdbContents;
pub(crate) use registry::{Client, ClientEvent, ClientId, ClientRegistry, KillFilter, UnblockReason};
pub(crate) use remote_subscribers::{ChannelSet, RemoteSubscribers};
pub(crate) use state::{ReplyMode, Session, SessionSettings};
pub(crate) use tracking::{
    BatchKeys, KeyChange, KeyUse, PushLimits, ScriptKeys, SessionTracking, TrackingMode, TrackingOptions,
    TrackingStats, TrackingTable,
};
pub(crate) use transaction::{CommandQueue, WatchList, Watched};
pub(crate) use txn_subscriptions::TxnSubscriptions;
pub(crate) use user::{
    DEFAULT_USER, Denial, DenialReason, KeyAccess, MAX_LOGGED_NAME_BYTES, PasswordHash, Selector, User,
};
