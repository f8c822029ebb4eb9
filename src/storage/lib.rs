//! The LSM storage engine: WAL, memtable, compressed SSTables, compaction and recovery. It is synchronous, and treats
//! keys and values as opaque bytes.

#![cfg_attr(
    all(test, not(feature = "slow-tests")),
    allow(dead_code, unused_imports, reason = "the slow tests use them")
)]

mod background_stats;
mod cache;
mod change_map;
mod compaction;
mod companions;
mod count_delta;
mod cursor;
mod deprecated;
mod detect;
mod disk_queue;
mod engine;
mod error;
mod file_copy;
mod filter;
mod finding;
mod flush;
mod image;
mod ingest;
mod key_counts;
mod live_bytes;
mod manifest;
mod memtable;
mod merge;
mod multi_get;
mod offline;
mod options;
mod prefetch;
mod range_drop;
mod range_hash;
mod run;
mod saved_hashes;
mod slot_counts;
mod snapshot;
mod staging;
mod table;
mod table_set;
mod transaction;
mod types;
mod view;
mod visits;
mod wal;

pub use background_stats::WorkDone;
pub use cache::FilterMemory;
pub use count_delta::{Bucket, CountDelta};
pub use detect::has_store;
pub use disk_queue::BackgroundIo;
pub use engine::{
    Change, ChangedRanges, DiskProbe, DueChanges, DueEntry, DuePage, DueTime, DurableHook, Engine, ExclusiveLock,
    PrefetchHandle, RangeView, ReadView, ReadablePage, SelectRanges, Stats, TableRepair, TableScrub, Visit, VisitEntry,
    WalMark, release_reserve,
};
pub use error::Error;
pub use filter::{Depth, Filter, FilterDecision};
pub use finding::{Finding, Severity};
pub use image::{Image, ImageError, ImageExport, ImageImport};
pub use ingest::{IngestBuffer, IngestEntry, IngestedTables};
pub use live_bytes::EntrySize;
pub use multi_get::MultiGet;
pub use offline::{
    Inspection, Loss, LossKind, Recount, SalvagePlan, Salvaged, StoreContents, infer_layout, inspect, plan_salvage,
    salvage,
};
pub use options::{Durability, Options};
pub use prefetch::prefetch_all;
pub use range_hash::{HashDelta, LEAVES, LeafHashes, leaf_range};
pub use saved_hashes::SavedHashes;
pub use snapshot::Snapshot;
pub use staging::{EditStaged, STAGED_BYTES};
pub use table::LostKeys;
pub use table_set::ViewLoss;
pub use transaction::{Access, Begin, Transaction};
pub use types::{Draft, Fetched, Read, ScanLimit, ScanRange, TableDamage, Update, Verdict};
pub use view::LevelStats;
pub use wal::{Stalled, WalPosition, WalRetention};

#[doc(hidden)]
#[expect(deprecated, reason = "released names")]
pub use {
    deprecated::{Ahead, Gate, Glance, Hold, Leaves, Note, See, SeeEntry, Sum, release_spare},
    filter::FilterDecision as Judgement,
};

/// Name of the store's directory inside a data directory.
pub const FOLDER: &str = "store";
