//! Versioning with dotted version vectors: hybrid logical clocks, dots, contexts and records, with their merge rules
//! and encoding.
//!
//! A record is the unit of versioning: one replica's knowledge of one cell. Its context lists the writes that it has
//! seen. Its versions are those writes that no other seen write supersedes. Two or more versions are siblings, which
//! result from concurrent writes.
//!
//! Reading order: `time.rs` and `dot.rs` (identifiers of writes), `hlc.rs` (the source of their timestamps),
//! `context.rs` (sets of writes), `format.rs` (the record encoding), `record.rs` (reading records), `draft.rs` (a record
//! about to be written), `write.rs` (the effect of SET, DEL, VSET, INCR and expiry), `single_version.rs` (the fast path for
//! single-version records), `prune.rs` (context pruning), `merge.rs` (merging two replicas' records), `combine.rs`
//! (combining the answers of a quorum), `record_hash.rs` and `range_hash.rs` (hashes for anti-entropy), `presence.rs` (input for
//! key counts) and `ballot.rs` (the order of read-modify-write results).
//! Separately, `clock_slew.rs` defines the time base of expiries when the wall clock is set.
//!
//! Invariant (I1): if a record's context covers a dot of that cell, then the record contains that version, or has
//! merged something that superseded it, or the version has expired. Every function here preserves this. A rule that
//! lets a context cover a dot that is not in the write's causal history loses data.
//!
//! Invariant: untrusted bytes never cause a panic, or an allocation larger than themselves.
//!
//! These are pure values: the module has no locks, system clock, keys, epochs or replica selection. A change is planned
//! first ([`RecordDraft`]), so that its exact size is known and it can be encoded into a single allocation.
//!
//! Source: Preguiça et al., "Dotted Version Vectors" (2010); Kulkarni et al., "Logical Physical Clocks" (2014).

mod ballot;
mod clock_slew;
mod combine;
mod context;
mod dot;
mod draft;
mod format;
mod hlc;
mod merge;
mod presence;
mod prune;
mod range_hash;
mod record;
mod record_hash;
mod single_version;
mod time;
mod write;

#[cfg(test)]
mod tests;

pub(crate) use ballot::VersionOrder;
pub use ballot::{Ballot, Derivation};
pub use clock_slew::ClockSlew;
pub(crate) use combine::is_stale;
pub use combine::{ReplicaRecord, combine, without_stale};
pub(crate) use context::ContextFull;
pub use context::{Context, MAX_ACTORS};
pub use dot::{Actor, Dot, MAX_INCARNATION};
pub use draft::{DraftError, RecordDraft};
pub use format::{FormatError, MAX_VERSIONS};
pub use hlc::Hlc;
pub use merge::{MergeResult, PurgeBounds, merge, unless_purgeable};
pub use presence::{EarliestExpiry, Presence, PresenceChange};
pub use record::{Record, RecordView, Version, has_kinds, has_no_versions};

pub use record_hash::{HashBounds, record_hash};
pub use single_version::SingleVersion;
pub use time::Time;
pub use write::{
    MAX_SIBLINGS, PurgeOutcome, delete, delete_covered, keep_hidden_results, overwrite, purge, reap, remove_covered,
    replace_covered, replace_greatest, replace_winner, set_expiry,
};
