//! Released names of items that have since been renamed, so that existing programs still compile.

use crate::types::{PartitionId, PartitionLayout, Slot, ValueKind};

/// The data type of a value. Programs may match it exhaustively, so it lacks later kinds and those that only records have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum PublicKind {
    /// A byte string.
    #[default]
    String,
    /// Elements in insertion order.
    List,
    /// Unique members.
    Set,
    /// Fields with values.
    Hash,
    /// Members ordered by score.
    SortedSet,
    /// Entries ordered by id.
    Stream,
}

impl PublicKind {
    /// All kinds.
    pub const ALL: [Self; 6] = [Self::String, Self::List, Self::Set, Self::Hash, Self::SortedSet, Self::Stream];

    /// Returns the kind with this discriminant.
    #[must_use]
    pub fn of(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// Returns the name that TYPE reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        ValueKind::ALL[self as usize].name()
    }
}

#[doc(hidden)]
impl PartitionLayout {
    #[deprecated(note = "renamed to `partitions`")]
    pub fn arcs(self) -> u16 {
        self.partitions()
    }

    #[deprecated(note = "renamed to `slots_per_partition`")]
    pub fn slots_per_arc(self) -> u16 {
        self.slots_per_partition()
    }

    #[deprecated(note = "renamed to `partition_of`")]
    pub fn arc_of(self, slot: Slot) -> PartitionId {
        self.partition_of(slot)
    }
}
