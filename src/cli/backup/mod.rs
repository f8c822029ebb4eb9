//! `annulus backup`, `backups`, `verify`, `restore`, `export`, `changes` and `mirror`.
//!
//! A cluster serves a point-in-time snapshot as keys in a fixed order (`snapshot`). A backup stores it in a location,
//! which is a directory or a prefix in an S3 bucket:
//!
//! ```text
//! backups/ID         the manifest, which names every object and has the function libraries, users and settings (`manifest`)
//! data/ID-N.keys     blocks of records, in the snapshot's order (`blocks`, `record`)
//! data/ID-N.chunks   blocks that are chunks of large values (`chunks`)
//! running/ID         exists while the backup is being written (`retention`)
//! unfinished/CLUSTER what an unfinished backup has stored, for the next to build on (`checkpoint`)
//! steps/CLUSTER/N    what has changed between two snapshots (`step`, `chain`); large ones have more in step-parts/CLUSTER
//! ```
//!
//! The slots are divided into ranges, which are independent of each other. A range is a stack of layers: the first has
//! all its keys, and each further one what changed (`layers`). A backup shares layers and chunks with the one before it.
//!
//! `follow` writes the steps. A restore to a time reads a backup through the steps after it (`restore_point`, `overlay`,
//! `key_reader`). `changes` and `mirror` read one step after another, and never connect to the cluster.
//!
//! Invariants:
//! - Data objects are never modified. The manifest is written last, so a backup exists either whole or not at all.
//! - A backup does not depend on any other manifest.
//! - No more than a few blocks and objects per range are in memory, beside the manifest and one value's list of chunks.

mod blocks;
mod chain;
mod changes;
mod checkpoint;
mod chunks;
mod commands;
mod create;
mod dry_run;
mod error;
mod expiry;
mod export;
mod follow;
mod key_filter;
mod key_reader;
mod layers;
mod location;
mod manifest;
mod mirror;
mod mirror_target;
mod overlay;
mod parallel;
mod progress;
mod range_writer;
mod record;
mod restore;
mod restore_marker;
mod restore_metadata;
mod restore_options;
mod restore_point;
mod retention;
#[cfg(feature = "s3")]
mod s3;
mod snapshot;
mod spool;
mod step;
mod step_builder;
mod step_commands;
mod step_listing;
mod step_reader;
mod step_source;
mod step_writer;
#[cfg(test)]
mod tests;
mod time;
mod value_requests;
mod value_versions;
mod verify;

pub use commands::{backup_commands, run_backup_command};
pub use step_commands::step_commands;
