//! Features that are built on the coordinator, each with its own type.
//!
//! [`Backups`], [`Broadcasts`], [`Scrubber`] and [`Watches`] are created once for a node. The others keep no state between calls, and
//! borrow the coordinator.
//!
//! Invariant: the coordinator knows the services only through [`ClusterHooks`](crate::coordinator::ClusterHooks).

mod acks;
mod backup;
mod broadcast;
mod eviction;
mod field_expiry;
mod scrub;
mod wakeups;
mod watches;

pub use acks::{AckCounter, Acks, ClientWrites};
pub use backup::{
    BackupItem, BackupPage, BackupReadOptions, BackupSibling, BackupStats, BackupValue, Backups, EncodePiece,
    LargeSource, Piece, Snapshots, StepStart, ValueEdits, ValueVersion,
};
pub use broadcast::Broadcasts;
pub use eviction::{EVICTED_EVENT, Evictor};
pub use field_expiry::{DELETED_EVENT, FIELDS_EXPIRED_EVENT, FieldExpirer};
pub use scrub::{CollectionWriter, NewCollectionWriter, OutvotedKey, ScrubStats, Scrubber};
pub use wakeups::{Wakeups, are_untouched};
pub use watches::Watches;
