//! The subcommands of the `annulus` binary, apart from `serve`.

#![cfg_attr(
    all(test, not(feature = "slow-tests")),
    allow(dead_code, unused_imports, reason = "the slow tests use them")
)]

mod access;
mod address;
mod backup;
mod client;
mod cluster_check;
mod import;
mod leave;
mod local;
mod offline;
mod reference;
mod scale_target;
mod scaler;
mod status;
mod target;

pub use access::access_flags;
pub use address::address_flag;
pub use backup::{backup_commands, run_backup_command, step_commands};
pub use client::Access;
pub use cluster_check::{run_cluster_check, with_cluster_check_flags};
pub use import::{Import, Imported, LiveImport, live_import_flags};
pub use leave::Decommission;
pub use local::{LocalCluster, MAX_LOCAL_NODES};
pub use offline::{LostLedger, Recovery, Report, Salvage, SalvageMode, check, recover, salvage, snapshot};
pub use reference::{print_completions, reference_commands, write_man_pages};
pub use scaler::Scaler;
pub use status::{ClusterStatus, cluster_status, cluster_status_with};
