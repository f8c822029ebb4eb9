//! Cluster-wide metadata: a small map in the topology, with keys such as `setting/NAME` and `user/NAME`.
//!
//! Invariant: values may be password hashes, so no `Debug` output or error text contains one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ring::{ChangeError, Topology};

/// Maximum size of all keys and values. Every topology change sends and stores all of them.
pub const MAX_METADATA_BYTES: usize = 1 << 20;

/// The cluster-wide metadata, by key.
pub type Metadata = BTreeMap<Vec<u8>, Vec<u8>>;

/// A compare-and-set of one key. `None` stands for an absent key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetadataEdit {
    /// The key, which must not be empty.
    pub key: Vec<u8>,
    /// The value that the key must have.
    pub expected: Option<Vec<u8>>,
    /// Its new value.
    pub value: Option<Vec<u8>>,
}

impl MetadataEdit {
    /// Returns the edits that turn `before` into `after`.
    #[must_use]
    pub fn between(before: &Metadata, after: &Metadata) -> Vec<MetadataEdit> {
        let keys: BTreeSet<&Vec<u8>> = before.keys().chain(after.keys()).collect();
        let edit = |key: &Vec<u8>| MetadataEdit {
            key: key.clone(),
            expected: before.get(key).cloned(),
            value: after.get(key).cloned(),
        };
        keys.into_iter().filter(|key| before.get(*key) != after.get(*key)).map(edit).collect()
    }

    /// Returns whether the key already has its new value.
    #[must_use]
    pub fn is_in_effect(&self, metadata: &Metadata) -> bool {
        metadata.get(&self.key) == self.value.as_ref()
    }
}

impl fmt::Debug for MetadataEdit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.value.is_some() { "set" } else { "remove" }, self.key.escape_ascii())
    }
}

/// A topology's metadata, shared with the topologies derived from it.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct SharedMetadata(pub(super) Arc<Metadata>);

impl fmt::Debug for SharedMetadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Metadata({} keys)", self.0.len())
    }
}

impl Topology {
    /// The cluster-wide metadata. Never show or log its values.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        &self.metadata.0
    }

    /// The size of the metadata's keys and values, at most [`MAX_METADATA_BYTES`].
    #[must_use]
    pub fn metadata_bytes(&self) -> usize {
        self.metadata().iter().map(|(key, value)| key.len() + value.len()).sum()
    }

    /// Applies all of `edits`, unless all are in effect already.
    pub(super) fn edit_metadata(&mut self, edits: &[MetadataEdit]) -> Result<(), ChangeError> {
        let keys: BTreeSet<&[u8]> = edits.iter().map(|edit| edit.key.as_slice()).collect();
        if keys.len() < edits.len() || keys.contains(&b""[..]) {
            return Err(ChangeError::Invalid("a metadata key is empty or edited twice"));
        }
        if edits.iter().all(|edit| edit.is_in_effect(self.metadata())) {
            return Ok(());
        }
        if let Some(edit) = edits.iter().find(|edit| self.metadata().get(&edit.key) != edit.expected.as_ref()) {
            return Err(ChangeError::MetadataConflict(edit.key.escape_ascii().to_string()));
        }
        let metadata = Arc::make_mut(&mut self.metadata.0);
        for MetadataEdit { key, value, .. } in edits {
            match value {
                Some(value) => metadata.insert(key.clone(), value.clone()),
                None => metadata.remove(key),
            };
        }
        match self.metadata_bytes() {
            bytes if bytes > MAX_METADATA_BYTES => Err(ChangeError::MetadataTooLarge(bytes)),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;

    use super::{MAX_METADATA_BYTES, MetadataEdit};
    use crate::ring::{ChangeError, Topology, TopologyChange};

    fn edits(edits: &[(&str, Option<&str>, Option<&str>)]) -> TopologyChange {
        let edit = |&(key, expected, value): &(&str, Option<&str>, Option<&str>)| MetadataEdit {
            key: key.into(),
            expected: expected.map(Into::into),
            value: value.map(Into::into),
        };
        TopologyChange::Metadata(edits.iter().map(edit).collect())
    }

    #[test]
    fn edits_are_an_atomic_idempotent_compare_and_set() {
        let first = edits(&[("a", None, Some("1")), ("b", None, Some("2"))]);
        let empty = Topology::uniform(3, 3);
        let set = empty.apply(&first).unwrap();
        assert_eq!((set.epoch().0, set.metadata().len()), (2, 2));
        assert_eq!(TopologyChange::Metadata(MetadataEdit::between(empty.metadata(), set.metadata())), first);
        assert_eq!(set.apply(&first), Ok(set.clone()), "the epoch stays too");
        let stale = edits(&[("a", Some("1"), None), ("b", Some("0"), Some("3"))]);
        assert_eq!(set.apply(&stale), Err(ChangeError::MetadataConflict("b".into())));
        let next = set.apply(&edits(&[("a", Some("1"), None), ("b", Some("2"), Some("3"))])).unwrap();
        assert_eq!(*next.metadata(), [(b"b".to_vec(), b"3".to_vec())].into());
        for invalid in [edits(&[("", None, Some("1"))]), edits(&[("c", None, Some("1")), ("c", None, Some("2"))])] {
            assert!(matches!(set.apply(&invalid), Err(ChangeError::Invalid(_))));
        }
    }

    #[test]
    fn size_is_limited() {
        let value = "v".repeat(MAX_METADATA_BYTES - 1);
        let full = Topology::uniform(1, 3).apply(&edits(&[("a", None, Some(&value))])).unwrap();
        assert_eq!(Topology::decode(&full.encode()), Ok(full.clone()));
        let refused = full.apply(&edits(&[("b", None, Some(""))]));
        assert_eq!(refused, Err(ChangeError::MetadataTooLarge(MAX_METADATA_BYTES + 1)));
    }

    #[test]
    fn values_are_never_printed() {
        let change = edits(&[("user/ann\n", None, Some("hash"))]);
        assert_eq!(change.summary(), r"Metadata([set user/ann\n])");
        let printed = format!("{:?}", Topology::uniform(1, 3).apply(&change).unwrap());
        assert!(printed.contains("metadata: Metadata(1 keys)"), "{printed}");
    }

    #[test]
    fn metadata_survives_joins_and_recovery() {
        let one = Topology::uniform(1, 3).apply(&edits(&[("a", None, Some("1"))])).unwrap();
        let joining = TopologyChange::Present(Topology::uniform(2, 3).members()[1].to_candidate());
        let two = one.apply(&joining).unwrap().apply(&TopologyChange::Placed).unwrap();
        let recovered = two.recover_without(&[NodeNumber(1)].into(), NodeNumber(2)).unwrap();
        assert_eq!(Topology::decode(&recovered.encode()).unwrap().metadata(), one.metadata());
    }
}
