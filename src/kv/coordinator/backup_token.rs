//! Identifies the snapshot of a backup. The transaction that takes it creates the token, and all later requests carry it.

use std::fmt;

use annulus_base::types::NodeNumber;
use serde::{Deserialize, Serialize};

/// Names a snapshot and the nodes that took part in it. A view of any other node may be inconsistent with theirs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupToken {
    pub(crate) id: u64,
    /// The nodes whose views count.
    pub nodes: Vec<NodeNumber>,
    /// Whether it is a step's, which is read from all these nodes. The node that has asked for the snapshot sets it.
    #[serde(skip)]
    pub(crate) is_step: bool,
    /// Whether that step has slots that are read whole.
    #[serde(skip)]
    pub(crate) has_whole_slots: bool,
}

/// What a snapshot is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotKind {
    /// A backup, which scans it.
    Backup,
    /// A step, which looks up the keys in the WAL.
    Step,
    /// Both.
    ReadableStep,
}

impl BackupToken {
    pub(crate) fn new(id: u64, nodes: Vec<NodeNumber>) -> BackupToken {
        BackupToken { id, nodes, is_step: false, has_whole_slots: false }
    }

    /// Parses the text that [`fmt::Display`] writes.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<BackupToken> {
        let is_step = text.starts_with(b"s");
        let has_whole_slots = text.starts_with(b"sw");
        let numbers = &text[usize::from(is_step) + usize::from(has_whole_slots)..];
        let mut parts = std::str::from_utf8(numbers).ok()?.split('-');
        let id = u64::from_str_radix(parts.next()?, 16).ok()?;
        let nodes: Vec<_> = parts.map(|number| number.parse().ok().map(NodeNumber)).collect::<Option<_>>()?;
        (!nodes.is_empty() && nodes.is_sorted_by(|one, next| one < next)).then_some(BackupToken {
            id,
            nodes,
            is_step,
            has_whole_slots,
        })
    }
}

impl fmt::Display for BackupToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = &"sw"[..usize::from(self.is_step) + usize::from(self.has_whole_slots)];
        write!(formatter, "{prefix}{:016x}", self.id)?;
        self.nodes.iter().try_for_each(|node| write!(formatter, "-{}", node.0))
    }
}

/// A snapshot that is ready to be read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BackupStart {
    /// Identifies it in later requests.
    pub token: BackupToken,
    /// When it was taken, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// An estimate of its number of keys.
    pub keys: u64,
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;

    use super::BackupToken;

    #[test]
    fn token_survives_its_text_and_names_each_node_once() {
        let token = BackupToken::new(0xabc, vec![NodeNumber(1), NodeNumber(12)]);
        assert_eq!(token.to_string(), "0000000000000abc-1-12");
        for has_whole_slots in [false, true] {
            let of_step = BackupToken { is_step: true, has_whole_slots, ..token.clone() };
            assert_eq!(BackupToken::parse(of_step.to_string().as_bytes()), Some(of_step));
        }
        assert_eq!(BackupToken::parse(b"0000000000000abc-1-12"), Some(token));
        for text in ["", "abc", "abc-", "abc-1-1", "abc-2-1", "abc-70000", "xyz-1"] {
            assert_eq!(BackupToken::parse(text.as_bytes()), None, "{text}");
        }
    }
}
