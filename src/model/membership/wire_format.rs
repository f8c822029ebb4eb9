//! The formats of protocol level 1, which are always on.

#![allow(missing_docs, reason = "all of them mean the same")]

use annulus_base::types::NodeId;

use crate::membership::Membership;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WireFormat;

impl WireFormat {
    pub const INITIATOR_FIRST: WireFormat = WireFormat;
    pub const DELETE_MARKERS: WireFormat = WireFormat;
    pub const TIME: WireFormat = WireFormat;
    pub const SEVERAL_KEYS: WireFormat = WireFormat;
    pub const RECEIPTS: WireFormat = WireFormat;
    pub const SCRIPTS: WireFormat = WireFormat;
    pub const ANTI_ENTROPY: WireFormat = WireFormat;
    pub const ORDER: WireFormat = WireFormat;
    pub const KINDS: WireFormat = WireFormat;
    pub const REBALANCE: WireFormat = WireFormat;
    pub const PUBSUB: WireFormat = WireFormat;
    pub const PURGES: WireFormat = WireFormat;
    pub const RANGE_HASHES: WireFormat = WireFormat;
    pub const PRUNABLE: WireFormat = WireFormat;
    pub const RELAYS: WireFormat = WireFormat;
    pub const QUARANTINE: WireFormat = WireFormat;
    pub const PARTITION_EPOCHS: WireFormat = WireFormat;
    pub const BALLOTS: WireFormat = WireFormat;
    pub const PIGGYBACK: WireFormat = WireFormat;
    pub const DELTAS: WireFormat = WireFormat;
    pub const SINGLE_SLOT_DATABASES: WireFormat = WireFormat;
    pub const VERDICTS: WireFormat = WireFormat;
    pub const TXN_LOGS: WireFormat = WireFormat;
    pub const COMMAND_EPOCHS: WireFormat = WireFormat;
    pub const QUEUES: WireFormat = WireFormat;
    pub const STREAMS: WireFormat = WireFormat;
    pub const TRANSFERS: WireFormat = WireFormat;
    pub const LOCKS: WireFormat = WireFormat;
    pub const PAGED_COPIES: WireFormat = WireFormat;
    pub const WAKEUPS: WireFormat = WireFormat;
    pub const SHARED_SCRIPTS: WireFormat = WireFormat;
    pub const CLUSTER_METADATA: WireFormat = WireFormat;
    pub const USERS: WireFormat = WireFormat;
    pub const BACKUPS: WireFormat = WireFormat;
    pub const FUNCTIONS: WireFormat = WireFormat;
    pub const MORE_COMMANDS: WireFormat = WireFormat;
    pub const EVICTION: WireFormat = WireFormat;
    pub const EVENTS: WireFormat = WireFormat;
    pub const LARGE_VALUES: WireFormat = WireFormat;
    pub const WRITE_ACKS: WireFormat = WireFormat;
    pub const CLIENT_PAUSE: WireFormat = WireFormat;
    pub const LIST_INDEXES: WireFormat = WireFormat;
    pub const GOSSIP_POLLS: WireFormat = WireFormat;
    pub const LONG_COMMANDS: WireFormat = WireFormat;
}

impl Membership {
    pub fn withhold_formats(&mut self, _: &[WireFormat]) {}
    #[must_use]
    pub fn is_agreed(&self, _: WireFormat) -> bool {
        true
    }
    #[must_use]
    pub fn reads(&self, _: NodeId, _: WireFormat) -> bool {
        true
    }
    #[must_use]
    pub fn is_unknown_to_some(&self, _: WireFormat) -> bool {
        false
    }
}
