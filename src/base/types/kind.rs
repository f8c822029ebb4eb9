//! The data type of a value: a string, a JSON document or one of the collections.

/// The data type of a value. The discriminants are stored in records and must never change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum ValueKind {
    /// A byte string.
    #[default]
    String = 0,
    /// Elements in insertion order.
    List = 1,
    /// Unique members.
    Set = 2,
    /// Fields with values.
    Hash = 3,
    /// Members ordered by score.
    SortedSet = 4,
    /// Entries ordered by id.
    Stream = 5,
    /// A string that is stored and replicated like a large collection. It occurs only in records.
    ChunkedString = 6,
    /// A JSON document, as compact text. It is never stored in chunks.
    Json = 7,
}

impl ValueKind {
    /// All kinds that commands see.
    pub const ALL: [ValueKind; 7] = [
        ValueKind::String,
        ValueKind::List,
        ValueKind::Set,
        ValueKind::Hash,
        ValueKind::SortedSet,
        ValueKind::Stream,
        ValueKind::Json,
    ];

    /// Returns the kind with this discriminant.
    #[must_use]
    pub fn of(number: u8) -> Option<ValueKind> {
        ValueKind::of_record(number).filter(|kind| *kind != ValueKind::ChunkedString)
    }

    /// Like [`ValueKind::of`], including the kind that occurs only in records.
    #[inline]
    #[must_use]
    pub fn of_record(number: u8) -> Option<ValueKind> {
        use ValueKind::{ChunkedString, Hash, Json, List, Set, SortedSet, Stream, String};
        [String, List, Set, Hash, SortedSet, Stream, ChunkedString, Json].get(usize::from(number)).copied()
    }

    /// Returns the kind that commands see.
    #[inline]
    #[must_use]
    pub fn visible(self) -> ValueKind {
        if self == ValueKind::ChunkedString { ValueKind::String } else { self }
    }

    /// Whether values of this kind consist of elements, and may be stored in chunks.
    #[inline]
    #[must_use]
    pub fn is_collection(self) -> bool {
        !matches!(self, ValueKind::String | ValueKind::Json)
    }

    /// Returns the name that TYPE reports.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ValueKind::String | ValueKind::ChunkedString => "string",
            ValueKind::List => "list",
            ValueKind::Set => "set",
            ValueKind::Hash => "hash",
            ValueKind::SortedSet => "zset",
            ValueKind::Stream => "stream",
            ValueKind::Json => "ReJSON-RL",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ValueKind;

    #[test]
    fn kinds_round_trip_through_numbers() {
        assert!(ValueKind::ALL.iter().all(|kind| ValueKind::of(*kind as u8) == Some(*kind)));
        assert_eq!(ValueKind::of(6), None);
        assert_eq!(ValueKind::of_record(6), Some(ValueKind::ChunkedString));
        assert_eq!(ValueKind::of_record(8), None);
    }
}
