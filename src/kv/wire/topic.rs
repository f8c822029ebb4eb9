//! The topics of cold messages, and the rules for their requests. Released numbers never change.

/// Joins, and votes on the topology.
pub const TOPOLOGY: u8 = 1;
/// Gossip.
pub const GOSSIP: u8 = 2;
/// Repair and tombstone GC.
pub const ANTI_ENTROPY: u8 = 3;
/// Pub/sub messages, and queries about subscribers.
pub const BROADCAST: u8 = 4;
/// Leadership, and catch-ups of large collections.
pub const LEADER: u8 = 5;
/// The locks and logs of transactions.
pub const TXN: u8 = 6;
/// Blocked clients.
pub const WAKEUP: u8 = 8;
/// Cached and running scripts.
pub const SCRIPT: u8 = 9;
/// The snapshots of backups.
pub const BACKUP: u8 = 10;
/// Eviction.
pub const EVICTION: u8 = 12;
/// Which writes a replica has, for `WAIT`.
pub const ACKS: u8 = 13;
/// `CLIENT PAUSE`, and the notice that a node stops.
pub const CONTROL: u8 = 14;
/// Change feeds.
pub const FEED: u8 = 15;
/// Watched keys.
pub const WATCH: u8 = 16;
/// Hot keys, slow commands, and summaries for the status page.
pub const DIAGNOSTICS: u8 = 17;
/// A member's report for `RING CHECK`.
pub const CHECK: u8 = 20;
/// The digests of large collections, for the scrub.
pub const SCRUB: u8 = 21;
/// The SSTables of moving partitions.
pub const IMAGE: u8 = 22;

/// Who may send the requests of a topic.
#[derive(Clone, Copy, Debug)]
pub enum Access {
    /// That depends on the request.
    PerRequest,
    /// Any member.
    Member,
    /// Any member. To other nodes the topic is unknown.
    Hidden,
    /// A member with the same topology.
    SameTopology,
}

/// Returns who may send a request of `topic`, and its name in errors. Returns `None` for an unknown topic.
#[inline]
#[must_use]
pub fn describe(topic: u8) -> Option<(Access, &'static str)> {
    Some(match topic {
        TOPOLOGY => (Access::PerRequest, "topology message"),
        GOSSIP => (Access::Member, "gossip message"),
        ANTI_ENTROPY => (Access::SameTopology, "anti-entropy request"),
        BROADCAST => (Access::Hidden, "broadcast request"),
        LEADER => (Access::SameTopology, "leadership message"),
        TXN => (Access::SameTopology, "transaction message"),
        WAKEUP => (Access::Member, "wake-up request"),
        SCRIPT => (Access::Member, "script request"),
        BACKUP => (Access::Member, "backup request"),
        EVICTION => (Access::Hidden, "eviction request"),
        ACKS => (Access::SameTopology, "request for acknowledgements"),
        CONTROL => (Access::Member, "pause request"),
        FEED => (Access::Member, "change feed request"),
        WATCH => (Access::Hidden, "request about a watched key"),
        CHECK => (Access::Member, "check request"),
        SCRUB => (Access::Member, "scrub request"),
        IMAGE => (Access::Member, "image request"),
        DIAGNOSTICS => (Access::Member, "diagnostics request"),
        _ => return None,
    })
}

/// Whether requests of `topic` are served ahead of a backlog, which may be waiting for locks. A flush unlocks after a vote
/// on the topology, SCRIPT KILL ends a script that holds locks, and an executor publishes while it holds them.
/// Diagnostics are needed most when there is a backlog.
#[inline]
#[must_use]
pub fn is_urgent(topic: u8) -> bool {
    matches!(topic, TOPOLOGY | GOSSIP | BROADCAST | LEADER | TXN | SCRIPT | FEED | DIAGNOSTICS)
}
