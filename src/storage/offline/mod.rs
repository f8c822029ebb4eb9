//! Offline tools for a store that no process has open: verification and salvage.

mod inspection;
mod salvage;

pub(super) use inspection::lock_to_read;
pub use inspection::{Inspection, inspect};
pub use salvage::{Loss, LossKind, Recount, SalvagePlan, Salvaged, StoreContents, infer_layout, plan_salvage, salvage};
