//! The encoding of a topology, as decided by consensus, sent between nodes and stored in the ledger.
//!
//! ```text
//! version u8 | body | extension, from version 2 on | global log, in version 3 | option of it, and groups, in version 4
//!
//! body, in postcard: integers are varints, sequences and strings are length-prefixed, options are prefixed with 0 or 1
//!     cluster 20 | partitions u16 | N u8 | epoch | members | next number u16 | removed ids | voters | placements | flushes
//!     member      number u16 | id 20 | name | dc | zone | weight u32 | peer | clients | option of http | leaving 0 or 1
//!     address     0: four bytes, 1: sixteen bytes; port u16
//!     placement   replicas | option of the new replicas | changed, an epoch
//!     replica     node number u16 | since, an epoch
//!     flush       database u8 | time u64
//!
//! extension, in postcard
//!     metadata    sequence of: key | value
//!     factors     sequence of: data centre | its N u8, where that differs from the N of the body
//!
//! global log, in postcard: acceptors | changed, an epoch
//!
//! groups, in postcard: a sequence of sequences of node numbers
//! ```
//!
//! Members are sorted by number, and all other sets and maps by value or key. Version 2 is written only if version 1
//! cannot express the topology, because older releases read only that; it allows no list with more than N nodes in a
//! data centre. Version 3 is written once there is a global log, and version 4 once there are groups. A topology thus
//! has exactly one encoding.
//! The code that stores or sends the bytes adds a checksum. The decoder reads the version first, to distinguish a newer
//! format from corruption.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_base::types::{ClusterId, Database, Epoch, NodeId, NodeNumber, PartitionId, PartitionLayout};
use serde::{Deserialize, Serialize};

use crate::ring::groups::Groups;
use crate::ring::member_index::MemberIndex;
use crate::ring::metadata::SharedMetadata;
use crate::ring::replication::ReplicationFactors;
use crate::ring::{LogPlacement, Member, PartitionPlacement, ReplicaEntry, Topology, validate};

/// The format version that every release reads.
const FIRST_VERSION: u8 = 1;
/// The first one with the extension.
const METADATA_VERSION: u8 = 2;
/// The first one with the global log.
const LOG_VERSION: u8 = 3;
/// The newest format version.
const VERSION: u8 = 4;

/// Maximum accepted encoding size: several times that of a thousand nodes with 16,384 moving partitions.
pub(crate) const MAX_TOPOLOGY_BYTES: usize = 16 << 20;

/// The reason why a topology could not be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopologyDecodeError {
    /// The bytes were written by a newer version.
    #[error("the topology has format {version}, and this version of annulus reads up to {VERSION}; upgrade this node")]
    NewerVersion {
        /// The format's version.
        version: u8,
    },
    /// The bytes are too long, truncated or not a topology.
    #[error("the topology cannot be read: {0}")]
    Malformed(&'static str),
    /// The decoded topology fails validation.
    #[error("the topology is inconsistent: {0}")]
    Invalid(&'static str),
}

#[derive(Serialize, Deserialize)]
struct Body {
    cluster: ClusterId,
    partitions: u16,
    replicas: u8,
    epoch: Epoch,
    members: Vec<Member>,
    next_number: u16,
    removed: Vec<NodeId>,
    voters: Vec<NodeNumber>,
    placements: Vec<EncodedPlacement>,
    flushes: Vec<(Database, u64)>,
}

#[derive(Default, Serialize, Deserialize)]
struct Extension {
    metadata: Vec<(Vec<u8>, Vec<u8>)>,
    factors: Vec<(String, u8)>,
}

#[derive(Serialize, Deserialize)]
struct EncodedPlacement {
    replicas: Vec<ReplicaEntry>,
    next: Option<Vec<ReplicaEntry>>,
    changed: Epoch,
}

impl Topology {
    /// Returns whether the first version of the format cannot express it.
    fn needs_metadata_format(&self) -> bool {
        !self.metadata().is_empty() || !self.replicas.overrides.is_empty() || self.overreplicated_partitions() > 0
    }

    /// Encodes this topology.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let placement = |partition: &PartitionPlacement| EncodedPlacement {
            replicas: partition.replicas.to_vec(),
            next: partition.next.as_ref().map(|next| next.to_vec()),
            changed: partition.changed,
        };
        let body = Body {
            cluster: self.cluster,
            partitions: self.layout.partitions(),
            replicas: self.replicas.default,
            epoch: self.epoch,
            members: self.members.clone(),
            next_number: self.next_number,
            removed: self.removed.iter().copied().collect(),
            voters: self.voters.clone(),
            placements: self.partitions.iter().map(placement).collect(),
            flushes: self.flushes.iter().map(|(&database, &time)| (database, time)).collect(),
        };
        let encoded = if self.needs_metadata_format() || self.global_log.is_some() || self.is_grouped() {
            let extension = Extension {
                metadata: self.metadata().clone().into_iter().collect(),
                factors: self.replicas.overrides.clone().into_iter().collect(),
            };
            match (&self.global_log, &self.groups) {
                (log, Some(groups)) => postcard::serialize_with_flavor(&(body, extension, log, groups), vec![VERSION]),
                (Some(log), None) => postcard::serialize_with_flavor(&(body, extension, log), vec![LOG_VERSION]),
                (None, None) => postcard::serialize_with_flavor(&(body, extension), vec![METADATA_VERSION]),
            }
        } else {
            postcard::serialize_with_flavor(&body, vec![FIRST_VERSION])
        };
        encoded.expect("writing to a vector cannot fail")
    }

    /// Decodes a topology.
    ///
    /// # Errors
    /// [`TopologyDecodeError`] if the bytes have a newer version or do not encode a valid topology.
    pub fn decode(bytes: &[u8]) -> Result<Topology, TopologyDecodeError> {
        if bytes.len() > MAX_TOPOLOGY_BYTES {
            return Err(TopologyDecodeError::Malformed("it is longer than 16 MiB"));
        }
        let parts = match bytes.split_first() {
            Some((&FIRST_VERSION, body)) => postcard::take_from_bytes::<Body>(body)
                .map(|(body, rest)| ((body, Extension::default(), None, None), rest)),
            Some((&METADATA_VERSION, body)) => postcard::take_from_bytes::<(Body, Extension)>(body)
                .map(|((body, extension), rest)| ((body, extension, None, None), rest)),
            Some((&LOG_VERSION, body)) => postcard::take_from_bytes::<(Body, Extension, LogPlacement)>(body)
                .map(|((body, extension, log), rest)| ((body, extension, Some(log), None), rest)),
            Some((&VERSION, body)) => {
                postcard::take_from_bytes::<(Body, Extension, Option<LogPlacement>, Groups)>(body)
                    .map(|((body, extension, log, groups), rest)| ((body, extension, log, Some(groups)), rest))
            }
            Some((0, _)) | None => return Err(TopologyDecodeError::Malformed("it has no version")),
            Some((&version, _)) => return Err(TopologyDecodeError::NewerVersion { version }),
        };
        let topology = match parts {
            Ok(((body, extension, log, groups), [])) => {
                body.into_topology(extension, log, groups).map_err(TopologyDecodeError::Invalid)?
            }
            Ok(_) => return Err(TopologyDecodeError::Malformed("it has trailing bytes")),
            Err(_) => return Err(TopologyDecodeError::Malformed("it is truncated or damaged")),
        };
        if bytes[0] < LOG_VERSION && topology.needs_metadata_format() != (bytes[0] == METADATA_VERSION) {
            return Err(TopologyDecodeError::Invalid("its version does not match its contents"));
        }
        Ok(topology)
    }
}

impl Body {
    fn into_topology(
        self,
        extension: Extension,
        global_log: Option<LogPlacement>,
        groups: Option<Groups>,
    ) -> Result<Topology, &'static str> {
        let placement = |(index, placement): (usize, EncodedPlacement)| PartitionPlacement {
            id: PartitionId(index as u16),
            replicas: placement.replicas.into(),
            next: placement.next.map(Into::into),
            changed: placement.changed,
        };
        let is_ordered = self.removed.is_sorted_by(|a, b| a < b)
            && self.flushes.is_sorted_by(|a, b| a.0 < b.0)
            && extension.metadata.is_sorted_by(|a, b| a.0 < b.0)
            && extension.factors.is_sorted_by(|a, b| a.0 < b.0);
        let topology = Topology {
            cluster: self.cluster,
            layout: PartitionLayout::new(self.partitions).map_err(|_| "invalid number of partitions")?,
            replicas: ReplicationFactors { default: self.replicas, overrides: extension.factors.into_iter().collect() },
            epoch: self.epoch,
            members: self.members,
            by_id: MemberIndex::default(),
            next_number: self.next_number,
            removed: self.removed.into_iter().collect::<BTreeSet<_>>(),
            voters: self.voters,
            partitions: self.placements.into_iter().enumerate().map(placement).collect(),
            flushes: self.flushes.into_iter().collect::<BTreeMap<_, _>>(),
            metadata: SharedMetadata(Arc::new(extension.metadata.into_iter().collect())),
            global_log,
            groups,
        };
        let error = if is_ordered { validate::topology_error(&topology) } else { Some("a list is out of order") };
        error.map_or(Ok(topology), Err)
    }
}
