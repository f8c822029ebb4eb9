//! Basic types shared by all modules: ids, slot and partition arithmetic, command arguments and limits.
//!
//! These are plain values, without clocks, IO or an allocation policy. The glossary of the root crate defines the
//! terms.

mod args;
mod deprecated;
mod glob;
mod ids;
mod kind;
mod sanitize;
mod script;
mod slot;

pub use args::{Args, Span};
pub use deprecated::PublicKind;
pub use glob::glob_match;
pub use ids::{ClusterId, Database, Epoch, Incarnation, Lsn, NodeId, NodeNumber, ParseNodeIdError};
pub use kind::ValueKind;
pub use sanitize::plain;
pub use script::ScriptKind;
pub use slot::{PartitionId, PartitionLayout, SLOTS, Slot, hash_slot, slot_of};

/// The number of databases whose keys are sharded over all slots, which equals Redis's default database count.
pub const SHARDED_DATABASES: u8 = 16;
/// The number of databases that `SELECT` accepts. The upper half are single-slot databases: all keys of one are in the
/// same slot.
pub const DATABASES: u8 = 2 * SHARDED_DATABASES;
