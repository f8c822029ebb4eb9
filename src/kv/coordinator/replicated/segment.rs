//! Planning of a batch segment: which reads its operations need, and which node executes each.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::mem::discriminant;
use std::sync::Arc;

use annulus_base::types::{Database, NodeNumber, PartitionId, slot_of};
use annulus_model::causality::Ballot;
use annulus_model::quorum::{ConsistencyLevel, QueryQuorum, QuorumOp, QuorumRequirement, ReadQuorum};
use foldhash::fast::FixedState;

use crate::coordinator::batch::OnTransfer;
use crate::coordinator::cluster::{Cluster, ClusterStats, ClusterView, NodeOrder, ReachabilityCache};
use crate::coordinator::leader::step_down::CONNECT_BACK_WAIT;
use crate::coordinator::locking::is_lock_log;
use crate::coordinator::replicated::quorum_read::{CellRead, ReadProtocol};
use crate::coordinator::request::BatchRequest;
use crate::coordinator::{Batch, ConsistencyLevels, Coordinator};
use crate::peer::CallContext;
use crate::planted::Bug;
use crate::replica::{Action, Failure, Operation};

/// A planned segment of a batch.
pub(super) struct BatchSegment<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) view: Arc<ClusterView>,
    pub(super) terms: CallContext,
    /// The quorum reads, one or more per cell.
    pub(super) reads: Vec<CellRead>,
    /// For each operation, how it is executed or why it fails.
    pub(super) plans: Vec<Result<OpPlan, Failure>>,
    /// Whether the deadline had passed when the reads finished.
    pub(super) is_late: bool,
    /// Whether any operation depends on the old value.
    pub(super) has_updates: bool,
    /// A partition that this node has to take over before it can run the updates.
    pub(super) needs_leadership: Option<PartitionId>,
    /// Partitions whose transaction logs have to be recovered first.
    pub(super) unrecovered: Vec<PartitionId>,
    /// Whether the last read round found another node's ballot promised.
    pub(super) was_deposed: bool,
    /// Whether an operation lacks a replica to which this node is just connecting, as after a pause of its process.
    pub(super) awaits_connection: bool,
    /// Whether the first write is conditional on the existing record.
    is_conditional: bool,
    /// Whether updates may be rerouted to another leader.
    is_routed: bool,
    /// Whether the batch is the background repair of a large collection.
    is_repair: bool,
    /// Whether updates read from all replicas, if all are reachable and none hangs.
    pub(super) reads_all_replicas: bool,
    /// Whether the operations are being retried. If so, they may be anywhere in the batch rather than the next ones.
    pub(super) is_replan: bool,
}

/// Where an operation is executed.
#[derive(Clone, Debug)]
pub(super) enum OpPlan {
    /// On this node.
    Local(LocalOp),
    /// On one of these members, in order of preference. Used for a write whose key this node does not store.
    Remote(NodeOrder),
}

/// The plan of an operation that is executed on this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalOp {
    /// Operations of the segment on the same key have the same number.
    pub(super) cell: usize,
    pub(super) partition: PartitionId,
    /// The index of the quorum read that it needs first, if any.
    pub(super) read: Option<usize>,
}

#[derive(Clone, Copy)]
struct OpToPlan<'a> {
    operation: &'a Operation,
    partition: PartitionId,
    levels: ConsistencyLevels,
    /// Whether an update has to wait until the partition's older transaction log is recovered.
    needs_recovery: bool,
}

/// The reads planned for one cell of the segment.
#[derive(Clone, Copy)]
struct CellReads {
    number: usize,
    /// The last read of each kind, with its level. A different level needs a separate read.
    query: Option<(ConsistencyLevel, usize)>,
    read: Option<(ConsistencyLevel, usize)>,
    merge: Option<(ConsistencyLevel, usize)>,
}

/// The read that an operation needs first.
enum ReadNeed {
    Nothing,
    /// A majority's causal context.
    Query(Arc<QuorumRequirement>),
    /// The replicas' records.
    Read(Arc<QuorumRequirement>),
    /// A majority's records, merged into the local one.
    Merge(Arc<QuorumRequirement>),
}

impl<'a> BatchSegment<'a> {
    pub(super) fn new(cluster: &'a Cluster, view: Arc<ClusterView>, terms: CallContext) -> Self {
        let reads = Vec::new();
        let plans = Vec::new();
        BatchSegment {
            cluster,
            view,
            terms,
            reads,
            plans,
            is_late: false,
            has_updates: false,
            needs_leadership: None,
            unrecovered: Vec::new(),
            was_deposed: false,
            awaits_connection: false,
            is_conditional: false,
            is_routed: false,
            is_repair: false,
            reads_all_replicas: false,
            is_replan: false,
        }
    }

    /// Plans the read that each of the `operations` needs, or its failure. Stops before a plain write to a key that an
    /// earlier operation updates.
    pub(super) fn plan(
        &mut self,
        coordinator: &Coordinator,
        batch: &Batch,
        input: &[u8],
        operations: impl ExactSizeIterator<Item = usize>,
    ) {
        let mut reachable = ReachabilityCache::new(self.cluster);
        let is_single = operations.len() == 1;
        let room = if is_single { 0 } else { operations.len() };
        let mut known: HashMap<(Database, &[u8]), CellReads, _> =
            HashMap::with_capacity_and_hasher(room, FixedState::default());
        (self.is_conditional, self.is_routed) = (batch.expected.is_some(), batch.is_routed);
        self.is_repair = batch.on_transfer == OnTransfer::Fetch;
        self.plans.reserve(operations.len());
        let mut first_action = None;
        let mut is_mixed = false;
        let mut is_sent_to_leader = false;
        for index in operations {
            let Some(operation) = batch.requests.get(index).and_then(BatchRequest::cell) else { break };
            let key = batch.operand(operation.key, input);
            let unknown = CellReads { number: index, query: None, read: None, merge: None };
            let mut single = unknown;
            let cell = if is_single { &mut single } else { known.entry((operation.database, key)).or_insert(unknown) };
            // An update that replicas refuse, as after a move, can be reproposed only while no plain write has replaced it.
            let is_plain = !self.is_conditional && !matches!(operation.action, Action::Change(..));
            if cell.merge.is_some() && is_plain {
                break;
            }
            let partition = self.view.topology.layout().partition_of(slot_of(operation.database, key));
            if batch.prefers_leaders && !self.is_replan {
                let members = self.other_leader(operation, partition, batch.levels(index));
                // Writes for different leaders run in parallel, which only those of one kind and level may.
                let action = (discriminant(&operation.action), batch.levels(index).write);
                is_mixed |= *first_action.get_or_insert(action) != action;
                is_sent_to_leader |= members.is_some();
                if is_mixed && is_sent_to_leader {
                    break;
                }
                if let Some(members) = members {
                    self.plans.push(Ok(OpPlan::Remote(members)));
                    continue;
                }
            }
            coordinator.replica.prefetch_partition(partition);
            let needs_recovery = !batch.is_recovery && !is_lock_log(operation.database, key);
            let new = OpToPlan { operation, partition, levels: batch.levels(index), needs_recovery };
            let plan = self.plan_one(coordinator, &new, cell, &mut reachable);
            self.plans.push(plan);
        }
    }

    /// Leaves the operations that need a read beyond the first `count` to a later segment.
    pub(super) fn truncate_to_reads(&mut self, count: usize) {
        let is_kept = |plan: &Result<OpPlan, Failure>| match plan {
            Ok(OpPlan::Local(here)) => here.read.is_none_or(|cell_read| cell_read < count),
            Ok(OpPlan::Remote(_)) | Err(_) => true,
        };
        let kept = self.plans.iter().take_while(|plan| is_kept(plan)).count();
        self.plans.truncate(kept);
    }

    fn plan_one(
        &mut self,
        coordinator: &Coordinator,
        new: &OpToPlan<'_>,
        cell: &mut CellReads,
        reachable: &mut ReachabilityCache<'_>,
    ) -> Result<OpPlan, Failure> {
        let OpToPlan { operation, partition, levels, .. } = *new;
        if let Some(members) = self.remote_coordinators(operation, partition) {
            // Plain writes and deletes can be forwarded as synthetic commands; all others are forwarded as the original
            // command.
            let is_plain =
                matches!(operation.action, Action::Write { .. } | Action::Delete | Action::RemoveCovered { .. });
            // Only the sender can restate the condition.
            let goes_back = self.is_routed && (!is_plain || self.is_conditional);
            return if goes_back { Err(Failure::NotFirst) } else { Ok(OpPlan::Remote(members)) };
        }
        let need = self.read_need(new, reachable);
        self.awaits_connection |= need.is_err() && self.is_connecting(partition);
        let need = need?;
        let mut ballot = None;
        if matches!(need, ReadNeed::Merge(_)) {
            self.has_updates = true;
            if self.is_routed
                && !self.cluster.may_be_leader(&self.view, self.view.placement(partition), self.was_deposed)
            {
                return Err(Failure::NotFirst);
            }
            ballot = Some(self.ballot(coordinator, new)?);
        }
        let (last, level) = match &need {
            ReadNeed::Nothing => {
                return Ok(OpPlan::Local(LocalOp { cell: cell.number, partition, read: None }));
            }
            ReadNeed::Query(_) => (&mut cell.query, levels.write),
            ReadNeed::Read(_) => (&mut cell.read, levels.read),
            ReadNeed::Merge(_) => (&mut cell.merge, ConsistencyLevel::Quorum),
        };
        let cell_read = match *last {
            Some((known, cell_read)) if known == level => cell_read,
            _ => {
                *last = Some((level, self.reads.len()));
                let order = reachable.order(self.view.placement(partition));
                self.reads.extend(self.new_read(new, need, ballot, &order));
                let waits_for_locks = !matches!(level, ConsistencyLevel::One | ConsistencyLevel::LocalOne);
                let is_majority =
                    matches!(level, ConsistencyLevel::Quorum | ConsistencyLevel::EachQuorum | ConsistencyLevel::All);
                if let Some(read) = self.reads.last_mut() {
                    read.waits_for_locks = waits_for_locks;
                    read.confirms_expiry = is_majority && !operation.action.is_write();
                }
                self.reads.len() - 1
            }
        };
        self.reads[cell_read].needs_value |= operation.action.needs_value();
        if matches!(operation.action, Action::Delete) && !self.is_conditional {
            self.reads[cell_read].ask_for_versions();
        }
        Ok(OpPlan::Local(LocalOp { cell: cell.number, partition, read: Some(cell_read) }))
    }

    /// Returns this node's ballot for an update, or records what is needed first and fails.
    fn ballot(&mut self, coordinator: &Coordinator, update: &OpToPlan<'_>) -> Result<Ballot, Failure> {
        let cluster = self.cluster;
        let partition = update.partition;
        match coordinator.roles().leader.ballot(partition) {
            // Repairs, and commands that were on their way to a former leader, would depose its successor again and again.
            None if (self.is_repair || self.is_routed && coordinator.roles().leader.is_changing_leader(partition))
                && !cluster.is_first_candidate(self.view.placement(partition)) =>
            {
                return Err(Failure::NotFirst);
            }
            None => self.needs_leadership = Some(partition),
            Some(ballot)
                if coordinator.roles().leader.txn_logs.is_recovered(partition, ballot) || !update.needs_recovery =>
            {
                return Ok(ballot);
            }
            Some(_) => self.unrecovered.push(partition),
        }
        Err(Failure::Deposed)
    }

    /// Creates the quorum read for the replicas in `order`, nearest first.
    fn new_read(
        &self,
        new: &OpToPlan<'_>,
        need: ReadNeed,
        ballot: Option<Ballot>,
        order: &[NodeNumber],
    ) -> Option<CellRead> {
        let merges = matches!(need, ReadNeed::Merge(_)) && ballot.is_none();
        let epoch = self.terms.epoch;
        let core = match need {
            ReadNeed::Nothing => return None,
            ReadNeed::Query(requirement) => {
                let complete = self.view.complete_replicas(&requirement, new.partition);
                ReadProtocol::Query(Box::new(QueryQuorum::new(requirement, epoch, order).with_complete(complete)))
            }
            ReadNeed::Read(requirement) | ReadNeed::Merge(requirement) => {
                let complete = self.view.complete_replicas(&requirement, new.partition);
                let read = ReadQuorum::new(requirement, epoch, order).with_complete(complete);
                let read = if Bug::ReadSkipsWriteBack.is_planted() { read.without_repair() } else { read };
                ReadProtocol::Read(Box::new(if ballot.is_some() { read.without_repair() } else { read }))
            }
        };
        let mut cell_read = CellRead::new(new.operation, core);
        (cell_read.merges, cell_read.ballot) = (merges, ballot);
        Some(cell_read)
    }

    /// The members to forward a write to, if this node may not coordinate its key.
    fn remote_coordinators(&self, operation: &Operation, partition: PartitionId) -> Option<NodeOrder> {
        if self.cluster.coordinates_all(&self.view) || !operation.action.is_write() {
            return None;
        }
        let placement = self.view.placement(partition);
        (!self.cluster.coordinates(placement)).then(|| self.cluster.write_coordinators(placement))
    }

    /// The leader candidates of `partition`, if `operation` is a plain write for a majority and another node leads.
    #[cold]
    fn other_leader(
        &self,
        operation: &Operation,
        partition: PartitionId,
        levels: ConsistencyLevels,
    ) -> Option<NodeOrder> {
        let is_plain = matches!(operation.action, Action::Write { .. } | Action::Delete) && !self.is_conditional;
        let order = self.cluster.leader_candidates(self.view.placement(partition));
        let is_global = matches!(levels.write, ConsistencyLevel::Quorum | ConsistencyLevel::All);
        (is_plain && is_global && order.first().is_some_and(|leader| *leader != self.cluster.me())).then_some(order)
    }

    fn has_hung_replica(&self, partition: PartitionId) -> bool {
        self.view.placement(partition).nodes().any(|node| self.cluster.is_hung(node))
    }

    #[cold]
    fn is_connecting(&self, partition: PartitionId) -> bool {
        self.terms.now.elapsed() < CONNECT_BACK_WAIT.min(self.cluster.options().timeout / 2)
            && self.view.placement(partition).nodes().any(|node| self.cluster.members().is_connecting_back(node))
    }

    /// The replicas of the planned operations, except for those that hang.
    pub(super) fn working_replicas(&self) -> BTreeSet<NodeNumber> {
        let mut nodes = BTreeSet::new();
        for plan in self.plans.iter().flatten() {
            if let OpPlan::Local(local) = plan {
                nodes.extend(self.view.placement(local.partition).nodes());
            }
        }
        nodes.retain(|node| !self.cluster.is_hung(*node));
        nodes
    }

    /// Returns the read that an operation needs, if enough replicas are reachable.
    fn read_need(&self, new: &OpToPlan<'_>, reachable: &mut ReachabilityCache<'_>) -> Result<ReadNeed, Failure> {
        let OpToPlan { operation, partition, levels: ConsistencyLevels { read, write }, .. } = *new;
        let mut check = |level, purpose| {
            let checked = reachable.check(&self.view, level, purpose, partition);
            checked.inspect_err(|_| ClusterStats::add(&self.cluster.stats().unavailable, 1))
        };
        match operation.action {
            _ if self.is_conditional && operation.action.is_write() => {
                check(write, QuorumOp::Write)?;
                check(ConsistencyLevel::Quorum, QuorumOp::Write).map(ReadNeed::Merge)
            }
            Action::Change(..) => {
                check(write, QuorumOp::Write)?;
                // Reading all replicas also reproposes a version that only one of them has.
                let is_all = self.reads_all_replicas && !self.has_hung_replica(partition);
                let all = if is_all { check(ConsistencyLevel::All, QuorumOp::Write).ok() } else { None };
                let asked = all.map_or_else(|| check(ConsistencyLevel::Quorum, QuorumOp::Write), Ok);
                asked.map(ReadNeed::Merge).map_err(add_majority_hint)
            }
            // A plain write supersedes all existing versions.
            Action::Write { .. } | Action::Store { .. } | Action::Delete => {
                check(write, QuorumOp::Write)?;
                let query = self.view.query_requirement(write, partition);
                ClusterStats::add(&self.cluster.stats().queries, u64::from(query.is_some()));
                Ok(query.map_or(ReadNeed::Nothing, ReadNeed::Query))
            }
            // The token supplies the context, so no read is needed.
            _ if operation.action.is_write() => check(write, QuorumOp::Write).map(|_| ReadNeed::Nothing),
            _ => {
                let read = if Bug::ReadAsksOneReplica.is_planted() { ConsistencyLevel::One } else { read };
                let requirement = check(read, QuorumOp::Read)?;
                self.cluster.record_read();
                Ok(ReadNeed::Read(requirement))
            }
        }
    }
}

impl Coordinator {
    /// Returns why some of `keys` cannot be written at `level`, if others can.
    pub fn partial_write_failure(
        &self,
        database: Database,
        keys: &mut dyn Iterator<Item = &[u8]>,
        level: ConsistencyLevel,
    ) -> Option<Failure> {
        let cluster = self.cluster()?;
        let view = cluster.view();
        let mut reachable = ReachabilityCache::new(cluster);
        let mut failure = None;
        let mut is_any_writable = false;
        for key in keys {
            let partition = self.replica.partition_of(database, key);
            match reachable.check(&view, level, QuorumOp::Write, partition) {
                Ok(_) => is_any_writable = true,
                Err(unavailable) => failure = Some(unavailable),
            }
            if is_any_writable && failure.is_some() {
                ClusterStats::add(&cluster.stats().unavailable, 1);
                return failure;
            }
        }
        None
    }
}

/// Adds to the error text that a lower level would not help.
pub(in crate::coordinator) fn add_majority_hint(failure: Failure) -> Failure {
    match failure {
        Failure::Unavailable(text) => Failure::Unavailable(
            format!("{text}; read-modify-write commands need a majority at any consistency level").into(),
        ),
        other => other,
    }
}

/// Returns the end of the segment that starts at the next operation: before a request about whole databases, and before
/// a read of a key that it writes, because a segment reads first.
pub(super) fn segment_end(batch: &Batch, input: &[u8], until: usize) -> usize {
    let mut written = HashSet::with_hasher(FixedState::default());
    // Writes are collected only when a read follows them.
    let mut first_write = batch.done();
    for index in batch.done()..until {
        let Some(operation) = batch.cell(index) else { return index };
        if operation.action.is_write() {
            continue;
        }
        written.extend((first_write..index).filter_map(|write| batch.key_of(write, input)));
        first_write = index + 1;
        if written.contains(&(operation.database, batch.operand(operation.key, input))) {
            return index;
        }
    }
    until
}
