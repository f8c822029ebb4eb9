//! The state stored in the ledger: the node's identity, the bounds that it has promised, and what it has agreed to.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use annulus_base::types::{
    ClusterId, Database, Epoch, Incarnation, Lsn, NodeId, NodeNumber, PartitionId, PartitionLayout,
};
use annulus_model::causality::{Actor, Ballot, Time};
use annulus_model::membership::ProtocolLevel;
use annulus_model::paxos::PaxosAcceptor;

/// The key for everything that the cluster signs. Never printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret(pub [u8; 32]);

/// The last flush of a database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flush {
    /// Every version up to this time is superseded.
    pub time: Time,
    /// Whether the superseded data has been dropped on this node, so that a restart need not do it again.
    pub is_applied: bool,
}

/// A partition's tombstone garbage collection progress and promised ballot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionFacts {
    /// The highest closed time: no new write at or before it is accepted.
    pub closed: Time,
    /// Unknown versions up to this time are refused.
    pub fence: Time,
    /// The time at which every member is known to have fenced. Never above the fence.
    pub floor: Time,
    /// The promised ballot. Updates computed under a lower ballot, and requests that carry one, are refused.
    pub promised: Option<Ballot>,
}

/// The reason why a node may have lost acknowledged writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Damaged data was salvaged.
    Salvaged,
    /// The data was restored from an earlier copy.
    Restored,
    /// The power failed while some acknowledged writes were not fsynced.
    PowerLost,
    /// A survivor recovered the cluster without this node.
    GivenUp,
}

impl Cause {
    /// Returns the name shown to users.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Cause::Salvaged => "salvaged",
            Cause::Restored => "restored",
            Cause::PowerLost => "unsynced",
            Cause::GivenUp => "given up",
        }
    }

    /// Describes what happened to the data, as the end of a sentence.
    #[must_use]
    pub const fn description(self) -> &'static str {
        match self {
            Cause::Salvaged => "was salvaged",
            Cause::Restored => "was restored from a backup",
            Cause::PowerLost => "was not fsynced before a power loss",
            Cause::GivenUp => "was declared lost by its cluster",
        }
    }
}

/// Marks a node whose data may be missing writes that it acknowledged.
///
/// Such a replica may have contexts without the versions that they cover, or neither. Until the other members have
/// repaired it, it therefore does not even partly merge a record that its fence refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SuspectData {
    /// The most recent cause.
    pub cause: Cause,
    /// When it happened, in milliseconds since the Unix epoch. For a copy, when the copy was made.
    pub wall_ms: u64,
}

/// The agreed topology, as bytes that are opaque to the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopologyValue {
    /// Its epoch.
    pub epoch: Epoch,
    /// Its encoding.
    pub bytes: Vec<u8>,
}

/// A node's durable metadata. Anything that is not stored here is rebuilt at every start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Facts {
    /// The node's id. Never changes.
    pub node_id: NodeId,
    /// The node's short number in its cluster. Never changes.
    pub node_number: NodeNumber,
    /// The cluster's id. Never changes.
    pub cluster_id: ClusterId,
    /// The cluster's secret.
    pub secret: Secret,
    /// The ring's partition layout. Never changes.
    pub layout: PartitionLayout,
    /// The node's current incarnation, or zero before the first. Never decreases.
    pub incarnation: Incarnation,
    /// The highest time that this node ever closed on any partition, or flushed. Its clock starts above it. Never
    /// decreases.
    pub hlc_floor: Time,
    /// The last flush of each database that was ever flushed.
    pub flushes: BTreeMap<Database, Flush>,
    /// The fences of each partition that has ever had any.
    pub partitions: BTreeMap<PartitionId, PartitionFacts>,
    /// The *floor LSN* of each partition that has one: no record that was written up to it has a dot above the partition's
    /// floor. The WAL is fsynced that far.
    pub floor_lsns: BTreeMap<PartitionId, Lsn>,
    /// For each partition that has moved here, when its syncs began: earlier chunk sets are copies, and no image may follow. It is
    /// stored from protocol level 4 on.
    pub copied_at: BTreeMap<PartitionId, Time>,
    /// This node's current topology. `None` only in a directory created before topologies existed.
    pub topology: Option<TopologyValue>,
    /// This node's promise and accepted value for the next topology. Its instance never decreases.
    pub acceptor: Option<PaxosAcceptor>,
    /// Set when the data may be missing acknowledged writes, for example after a salvage or a restore.
    pub suspect_data: Option<SuspectData>,
    /// The partitions that `suspect_data` does not apply to, because they were spared or have been repaired.
    pub intact: BTreeSet<PartitionId>,
    /// Partitions that this node lost and got back, and whose old data it still stores. They are added by the write
    /// that makes the corresponding topology durable.
    pub stale: BTreeSet<PartitionId>,
    /// Whether a start has opened a store next to the ledger, so that a missing store means a lost one. Only a new
    /// incarnation may clear it.
    pub has_store: bool,
    /// The current incarnation, until it shuts down cleanly.
    pub running: Option<Running>,
    /// The latest known incarnations of the other members.
    pub incarnations: BTreeMap<NodeNumber, KnownIncarnations>,
    /// The protocol level in use; see [`ProtocolLevel::formats`].
    pub formats: u64,
}

/// An incarnation that is not known to have shut down cleanly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Running {
    /// Identifies the boot of the machine that it runs on; zero if unknown.
    pub boot: u64,
    /// Whether a power failure may lose acknowledged writes.
    pub may_lose: bool,
}

impl Running {
    /// Returns whether this incarnation may have lost writes, as judged by a later one in the machine boot `boot`.
    fn has_lost(self, boot: u64) -> bool {
        self.may_lose && self.boot != 0 && boot != 0 && self.boot != boot
    }
}

/// The two latest known incarnations of another member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownIncarnations {
    /// The latest.
    pub last: Incarnation,
    /// The one before.
    pub before: Incarnation,
}

/// Everything that a node needs from its cluster to become a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The id that it had as a candidate.
    pub node_id: NodeId,
    /// The number that the topology gives it.
    pub node_number: NodeNumber,
    /// The cluster's id.
    pub cluster_id: ClusterId,
    /// The cluster's secret.
    pub secret: Secret,
    /// The ring's partition layout.
    pub layout: PartitionLayout,
    /// The topology in which it is a member.
    pub topology: Option<TopologyValue>,
    /// The protocol level that the cluster is known to have reached; see [`ProtocolLevel::formats`].
    pub formats: u64,
}

impl Facts {
    /// The state of a new node.
    pub(super) fn new(membership: Membership) -> Self {
        let Membership { node_id, node_number, cluster_id, secret, layout, topology, formats } = membership;
        Facts {
            node_id,
            node_number,
            cluster_id,
            secret,
            layout,
            incarnation: Incarnation(0),
            hlc_floor: Time::ZERO,
            flushes: BTreeMap::new(),
            partitions: BTreeMap::new(),
            floor_lsns: BTreeMap::new(),
            copied_at: BTreeMap::new(),
            topology,
            acceptor: None,
            suspect_data: None,
            intact: BTreeSet::new(),
            stale: BTreeSet::new(),
            has_store: false,
            running: None,
            incarnations: BTreeMap::new(),
            formats,
        }
    }

    /// The epoch of this node's topology, or zero if it has none.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.topology.as_ref().map_or(Epoch(0), |topology| topology.epoch)
    }

    /// The protocol level in use.
    #[must_use]
    pub fn level(&self) -> ProtocolLevel {
        ProtocolLevel::from_formats(self.formats)
    }

    /// Returns the acceptor for the next epoch.
    #[must_use]
    pub(crate) fn next_acceptor(&self) -> PaxosAcceptor {
        let next = Epoch(self.epoch().0 + 1);
        self.acceptor.clone().filter(|acceptor| acceptor.instance() == next).unwrap_or_else(|| PaxosAcceptor::new(next))
    }

    /// Adopts `topology`, unless this node already has that epoch or a later one. The votes on it are discarded in the
    /// same step, because no votes are needed once it is decided.
    pub fn adopt(&mut self, topology: TopologyValue) {
        if topology.epoch > self.epoch() {
            self.acceptor = self.acceptor.take().filter(|acceptor| acceptor.instance() > topology.epoch);
            self.topology = Some(topology);
        }
    }

    /// The actor that this incarnation writes as. Valid only after [`crate::ledger::Ledger::raise`].
    #[must_use]
    pub(crate) fn actor(&self) -> Actor {
        Actor::new(self.node_number, self.incarnation)
    }

    /// Returns the last flush of `database`, or an applied flush at time zero if there was none.
    #[must_use]
    pub(crate) fn flush(&self, database: Database) -> Flush {
        self.flushes.get(&database).copied().unwrap_or(Flush { time: Time::ZERO, is_applied: true })
    }

    /// Records a pending flush of `database` up to `time`, unless it was already flushed that far. Also raises the
    /// clock floor, because a write with an earlier time would be flushed with the rest.
    pub(crate) fn start_flush(&mut self, database: Database, time: Time) {
        if time > self.flush(database).time {
            self.flushes.insert(database, Flush { time, is_applied: false });
            self.hlc_floor = self.hlc_floor.max(time);
        }
    }

    /// Marks the flush of `database` up to `time` as applied, unless a later one has started.
    pub(crate) fn finish_flush(&mut self, database: Database, time: Time) {
        if let Some(flush) = self.flushes.get_mut(&database).filter(|flush| flush.time == time) {
            flush.is_applied = true;
        }
    }

    /// Records the start of an incarnation in the machine boot `running.boot`, at wall time `now_ms`. Marks a data loss
    /// if the previous one may have lost writes in a power failure.
    pub(super) fn run(&mut self, running: Running, now_ms: u64) {
        if self.running.is_some_and(|last| last.has_lost(running.boot)) {
            self.mark_suspect(Cause::PowerLost, now_ms);
        }
        self.running = Some(running);
        // The last process could not store which syncs it has begun.
        if self.has_store && self.level() < ProtocolLevel::IMAGES {
            self.copied_at =
                (0..self.layout.partitions()).map(|partition| (PartitionId(partition), Time::ZERO)).collect();
        }
    }

    /// Records that any partition may have lost writes at wall time `wall_ms`.
    pub(crate) fn mark_suspect(&mut self, cause: Cause, wall_ms: u64) {
        self.suspect_data = Some(SuspectData { cause, wall_ms });
        self.intact.clear();
        // A rebuilt store may use LSNs again. A power loss removes only what was not fsynced.
        if cause != Cause::PowerLost {
            self.floor_lsns.clear();
        }
    }

    /// Records that a salvage at wall time `wall_ms` may remove writes from the `damaged` partitions.
    pub(super) fn mark_damaged(&mut self, damaged: &BTreeSet<PartitionId>, wall_ms: u64) {
        match self.suspect_data {
            Some(last) if last.cause == Cause::GivenUp => return,
            None => {
                self.intact = (0..self.layout.partitions()).map(PartitionId).collect();
            }
            Some(_) => {}
        }
        self.suspect_data = Some(SuspectData { cause: Cause::Salvaged, wall_ms });
        self.intact.retain(|partition| !damaged.contains(partition));
    }

    /// Whether `loss` can be repaired, and no other has happened since. A node that its cluster gave up is never repaired.
    pub(super) fn awaits_repair_of(&self, loss: SuspectData) -> bool {
        self.suspect_data == Some(loss) && loss.cause != Cause::GivenUp
    }

    /// Records an incarnation of another member. Returns whether it is newer than any known.
    pub(crate) fn hear_of(&mut self, node: NodeNumber, incarnation: Incarnation) -> bool {
        let known = self.incarnations.entry(node).or_default();
        let is_new = incarnation > known.last;
        if is_new {
            *known = KnownIncarnations { last: incarnation, before: known.last };
        }
        is_new
    }

    /// Records that the process of `node` that `started` with one incarnation has `reached` another. The incarnation before
    /// that process is kept, because the process may yet ask for it.
    pub(crate) fn hear_of_progress(&mut self, node: NodeNumber, started: Incarnation, reached: Incarnation) {
        self.hear_of(node, started);
        let known = self.incarnations.entry(node).or_default();
        known.last = known.last.max(reached);
    }

    /// Returns the latest known incarnation of `node` before `now`, or zero if there is none.
    #[must_use]
    pub(crate) fn incarnation_before(&self, node: NodeNumber, now: Incarnation) -> Incarnation {
        let KnownIncarnations { last, before } = self.incarnations.get(&node).copied().unwrap_or_default();
        if last < now { last } else { before }
    }

    /// Returns the fences of `partition`.
    #[must_use]
    pub(crate) fn partition(&self, partition: PartitionId) -> PartitionFacts {
        self.partitions.get(&partition).copied().unwrap_or_default()
    }

    /// Returns the floor LSN of `partition`, or zero.
    #[must_use]
    pub(crate) fn floor_lsn(&self, partition: PartitionId) -> Lsn {
        self.floor_lsns.get(&partition).copied().unwrap_or_default()
    }

    /// Closes `partition` up to `time`.
    pub(crate) fn close(&mut self, partition: PartitionId, time: Time) {
        let facts = self.partitions.entry(partition).or_default();
        facts.closed = facts.closed.max(time);
        self.hlc_floor = self.hlc_floor.max(time);
    }

    /// Raises the fence of `partition` to `time`: versions up to that time are refused unless they are already known here.
    pub(crate) fn raise_fence(&mut self, partition: PartitionId, time: Time) {
        let facts = self.partitions.entry(partition).or_default();
        facts.fence = facts.fence.max(time);
    }

    /// Raises the fence and floor of `partition` to `time`, at which every member has fenced.
    pub(crate) fn raise_floor(&mut self, partition: PartitionId, time: Time) {
        let facts = self.partitions.entry(partition).or_default();
        facts.fence = facts.fence.max(time);
        facts.floor = facts.floor.max(time);
    }

    /// Promises `ballot` on `partition`.
    pub(crate) fn promise(&mut self, partition: PartitionId, ballot: Ballot) {
        let facts = self.partitions.entry(partition).or_default();
        facts.promised = facts.promised.max(Some(ballot));
    }

    /// Resets the garbage collection and the copy of `partition`, of which this node stores nothing.
    pub(crate) fn forget_purging(&mut self, partition: PartitionId) {
        if let Some(facts) = self.partitions.get_mut(&partition) {
            (facts.fence, facts.floor) = (Time::ZERO, Time::ZERO);
        }
        self.floor_lsns.remove(&partition);
        self.copied_at.remove(&partition);
    }

    /// Returns the invariant that a change from `old` to this state would violate, if any.
    pub(super) fn contradiction(&self, old: &Facts) -> Option<&'static str> {
        let identity = |facts: &Facts| (facts.node_id, facts.node_number, facts.cluster_id, facts.layout);
        let is_broken =
            || old.partitions.iter().any(|(&partition, facts)| self.partition(partition).promised < facts.promised);
        let flushed_back = || old.flushes.iter().any(|(&database, flush)| self.flush(database).time < flush.time);
        if identity(self) != identity(old) {
            Some("the identity changes")
        } else if self.incarnation < old.incarnation {
            Some("the incarnation decreases")
        } else if self.hlc_floor < old.hlc_floor {
            Some("the clock floor decreases")
        } else if flushed_back() {
            Some("a flush is reverted")
        } else if self.partitions != old.partitions && is_broken() {
            Some("a promised ballot decreases")
        } else if self.epoch() < old.epoch() {
            Some("the topology epoch decreases")
        } else if old.has_store && !self.has_store && self.incarnation == old.incarnation {
            Some("a store is forgotten")
        } else if self.has_forgotten_votes(old) {
            Some("votes are dropped before their epoch is decided")
        } else {
            None
        }
    }

    /// Returns whether the votes of `old` are gone although their epoch is not decided here.
    fn has_forgotten_votes(&self, old: &Facts) -> bool {
        let Some(before) = old.acceptor.as_ref().map(PaxosAcceptor::instance) else { return false };
        let kept = self.acceptor.as_ref().is_some_and(|acceptor| acceptor.instance() >= before);
        !kept && self.epoch() < before
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}
