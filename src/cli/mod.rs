//! The subcommands of the `annulus` binary: local, status, leave, import, scaler, check, salvage, snapshot and recover.

mod access;
mod client;
mod import;
mod leave;
mod local;
mod offline;
mod scale_target;
mod scaler;
pub(crate) mod status;

pub use access::access_flags;
pub use client::Access;
pub use import::{Import, Imported};
pub use leave::Decommission;
pub use local::{LocalCluster, MAX_LOCAL_NODES};
pub use offline::{LostLedger, Recovery, Report, Salvage, SalvageMode, check, recover, salvage, snapshot};
pub use scaler::Scaler;
pub use status::{ClusterStatus, cluster_status, cluster_status_with};
