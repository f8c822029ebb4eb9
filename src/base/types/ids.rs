//! Newtypes that identify nodes, clusters, databases, incarnations, epochs and WAL positions.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::types::{DATABASES, SHARDED_DATABASES, SLOTS, Slot};

/// A database number from 0 to 31, as chosen by `SELECT`. From 16 on, all keys of a database are in one slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Database(pub u8);

impl Database {
    /// The internal database that stores the partitions' txn logs. It is replicated and repaired like any other, but
    /// clients cannot select it.
    pub const TXN_LOGS: Database = Database(DATABASES);

    /// Returns whether members may store records of this database.
    #[must_use]
    pub fn is_stored(self) -> bool {
        self <= Database::TXN_LOGS
    }

    /// Returns the slot of all keys if this is a single-slot database. Each such database is in a different partition.
    #[inline]
    #[must_use]
    pub fn only_slot(self) -> Option<Slot> {
        let number = self.0.checked_sub(SHARDED_DATABASES).filter(|number| *number < DATABASES - SHARDED_DATABASES)?;
        Some(Slot(u16::from(number) * (SLOTS / u16::from(DATABASES - SHARDED_DATABASES))))
    }
}

/// A node's permanent id: 20 random bytes generated with its data directory, shown as 40 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub [u8; 20]);

/// A cluster's permanent id: 20 random bytes generated when it is bootstrapped, shown as 40 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 20]);

/// The short number that the topology assigns to a node id. Numbers are never reused; the first node is 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeNumber(pub u16);

/// Identifies one run of a node. It is incremented durably at every start, before the first dot is generated. 48 bits
/// are used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// The version number of a topology.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Epoch(pub u64);

/// A log sequence number: the number of WAL bytes before this position since the data directory was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lsn(pub u64);

impl Epoch {
    /// Position of the recovery count within an epoch. No cluster decides 2^32 topologies between two recoveries.
    const RECOVERY_SHIFT: u32 = 32;
    /// Position of the survivor's node number within an epoch.
    const SURVIVOR_SHIFT: u32 = 16;

    fn recoveries(self) -> u64 {
        self.0 >> Self::RECOVERY_SHIFT
    }

    /// Returns the epoch with which `survivor` recovers the cluster after this one.
    #[must_use]
    pub fn after_recovery_by(self, survivor: NodeNumber) -> Epoch {
        Epoch((self.recoveries() + 1) << Self::RECOVERY_SHIFT | u64::from(survivor.0) << Self::SURVIVOR_SHIFT)
    }

    /// Returns whether the cluster was recovered between the epoch `before` and this one.
    #[must_use]
    pub fn is_recovered_since(self, before: Epoch) -> bool {
        self.recoveries() > before.recoveries()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeId({self})")
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

/// The error for a text that is not a node id.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a node id is 40 hexadecimal digits")]
pub struct ParseNodeIdError;

impl FromStr for NodeId {
    type Err = ParseNodeIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.as_bytes();
        let mut id = [0; 20];
        if digits.len() != 40 {
            return Err(ParseNodeIdError);
        }
        for (byte, [high, low]) in id.iter_mut().zip(digits.as_chunks().0) {
            *byte = (hex_value(*high)? << 4) | hex_value(*low)?;
        }
        Ok(NodeId(id))
    }
}

fn hex_value(digit: u8) -> Result<u8, ParseNodeIdError> {
    (digit as char).to_digit(16).map(|value| value as u8).ok_or(ParseNodeIdError)
}

#[cfg(test)]
mod tests {
    use super::NodeId;

    #[test]
    fn node_id_round_trips_through_text() {
        let id = NodeId(std::array::from_fn(|index| (index * 13) as u8));
        assert_eq!(id.to_string().parse(), Ok(id));
        assert!("xyz".parse::<NodeId>().is_err());
        assert!("g".repeat(40).parse::<NodeId>().is_err());
    }
}
