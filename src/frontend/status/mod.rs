//! Node status reporting. INFO and `/metrics` are both rendered from one report, so they always agree.
//!
//! The `node` module gathers a [`NodeStatus`], commands are counted in [`Stats`] as they run, and a [`StatusReport`]
//! combines both with the node's identity and topology. `info.rs` and `metrics.rs` only format it.
//!
//! Invariant: both outputs read only the report, so each could show anything that the other shows.
//!
//! This module knows neither its callers nor the command table; the commands are passed in when counting starts.

mod command_stats;
mod concerns;
mod family;
mod hot_keys;
mod identity;
mod info;
mod last_backup;
mod metrics;
mod node;
mod redundancy;
mod report;
mod scaling;
mod security;
mod summary;
mod upgrade;

pub use command_stats::Stats;
pub(crate) use command_stats::{BatchTiming, CallMode, CommandCall, CountedCommand, StatsPeriod, error_code};
pub(crate) use concerns::Concern;
pub use concerns::{Remedy, Warning};
pub use family::CommandFamily;
pub use hot_keys::HotKeys;
pub(crate) use hot_keys::{KeyRates, SampledKey};
pub use identity::NodeIdentity;
pub(crate) use identity::{MODULES, Module, REDIS_VERSION, modules_at};
pub(crate) use info::{INFO_SECTIONS, InfoSection};
pub(crate) use last_backup::{last_step_ms, record_backup, record_step};
pub use node::{
    AntiEntropyStatus, ClusterStatus, ConnectionStatus, HintsStatus, KeyspaceStatus, MemoryBudget, NodeStatus,
    PartitionStatus, ProcessStatus, ScrubStatus, StoreStatus,
};
pub(crate) use node::{MemberHealth, SpillStatus, Totals};
pub use redundancy::Redundancy;
pub(crate) use report::StatusReport;
pub use scaling::ScalingStatus;
pub use security::{HandshakeReport, ReloadStatus, SecurityStatus};
pub(crate) use summary::NodeSummary;
pub use upgrade::UpgradeStatus;
