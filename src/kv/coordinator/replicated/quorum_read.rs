//! The quorum read of one cell: a common interface over the query and read state machines of [`annulus_model::quorum`].

use annulus_base::types::{Database, Epoch, NodeNumber};
use annulus_model::causality::{Ballot, Dot, Record, Time};
use annulus_model::quorum::{
    CellDigest, NodeNames, QueryQuorum, QueryResult, QuorumAction, ReadQuorum, RecordResponse,
};

use crate::coordinator::batch::PiggybackedRead;
use crate::replica::{Failure, LeaderContext, MajorityRead, Operand, Operation, Repropose, Retry, has_delta};

/// The state of a quorum read of one cell.
pub(super) struct CellRead {
    pub(super) database: Database,
    pub(super) key: Operand,
    protocol: ReadProtocol,
    /// The greatest clock among the answers, set once a read is decided.
    pub(super) expiry_time: Time,
    /// Whether the key's leader has to confirm a recent expiry.
    pub(super) confirms_expiry: bool,
    end: Option<Result<(), Failure>>,
    /// The smallest fence among the replicas that sent versions. A replica that has purged further may have to reject
    /// the merged record.
    fence: Option<Time>,
    /// Whether any of its operations needs the value. Otherwise the result may be an outline.
    pub(super) needs_value: bool,
    /// The size of the whole record, once a replica has sent an outline of it.
    pub(super) outlined_bytes: Option<usize>,
    /// The size of the largest record for which its round has reserved memory.
    pub(super) reserved_bytes: usize,
    /// Whether the merged record must be stored locally before the operation runs.
    pub(super) merges: bool,
    /// The ballot under which the result will be updated, if any.
    pub(super) ballot: Option<Ballot>,
    /// Whether a replica refused the merged record because it was computed under a superseded ballot.
    pub(super) needs_reproposal: bool,
    /// Versions of large collections that other replicas have answered with, each with the replica that sent it.
    pub(super) headers: Vec<(Dot, NodeNumber)>,
    /// Whether the read found a version whose elements are missing locally.
    pub(super) has_missing_elements: bool,
    /// Whether the local replica answers only while no transaction has locked the key.
    pub(super) waits_for_locks: bool,
    /// Why the local read failed. Reported if the other replicas do not form a quorum.
    pub(super) local_error: Option<Failure>,
}

pub(super) enum ReadProtocol {
    /// Queries a majority's causal context, which a QUORUM-family write then covers.
    Query(Box<QueryQuorum>),
    /// Reads the replicas' records.
    Read(Box<ReadQuorum>),
}

/// The result of a quorum read.
#[derive(Clone, Copy)]
pub(super) enum QuorumResult<'a> {
    /// A majority's causal context.
    Contexts(QueryResult<'a>),
    /// The merged record, and the time at which its expiry is evaluated.
    Record(&'a Record, Time),
}

impl CellRead {
    /// Creates a read of the cell of `operation`.
    pub(super) fn new(operation: &Operation, protocol: ReadProtocol) -> Self {
        let Operation { database, key, .. } = *operation;
        CellRead {
            database,
            key,
            protocol,
            expiry_time: Time::ZERO,
            confirms_expiry: false,
            end: None,
            fence: None,
            needs_value: false,
            outlined_bytes: None,
            reserved_bytes: 0,
            merges: false,
            ballot: None,
            needs_reproposal: false,
            headers: Vec::new(),
            has_missing_elements: false,
            waits_for_locks: true,
            local_error: None,
        }
    }

    /// The ballot and majority record for an update, or `None` if the read carried no ballot.
    pub(super) fn leadership(&self, mode: Repropose) -> Option<LeaderContext<'_>> {
        let ballot = self.ballot?;
        let ReadProtocol::Read(read) = &self.protocol else { return None };
        let found = MajorityRead { record: read.merged()?, fence: self.fence(), is_in_sync: read.are_in_sync() };
        Some(LeaderContext {
            floor: read.floor(),
            complete_until: read.complete_until(),
            quorum: Some(found),
            repropose: mode,
            ..LeaderContext::without_quorum(ballot)
        })
    }

    /// Whether a replica had promised a greater ballot than the read's.
    pub(super) fn is_deposed(&self) -> bool {
        matches!(self.end, Some(Err(Failure::Deposed)))
    }

    /// Whether it has left its shared round.
    pub(super) fn is_isolated(&self) -> bool {
        matches!(self.end, Some(Err(Failure::Retry(Retry::Alone))))
    }

    /// Also requests the dots of live versions, for commands that report whether the key existed.
    pub(super) fn ask_for_versions(&mut self) {
        if let ReadProtocol::Query(query) = &mut self.protocol {
            query.ask_for_versions();
        }
    }

    /// Returns the result. Call it only after the read has ended.
    pub(super) fn result(&self) -> Result<QuorumResult<'_>, Failure> {
        if let Some(Err(failure)) = &self.end {
            return Err(failure.clone());
        }
        Ok(match &self.protocol {
            ReadProtocol::Query(query) => QuorumResult::Contexts(query.result()),
            ReadProtocol::Read(read) => {
                QuorumResult::Record(read.merged().expect("a successful read has a record"), self.expiry_time)
            }
        })
    }

    /// Whether the read has succeeded or failed.
    pub(super) fn has_ended(&self) -> bool {
        self.end.is_some()
    }

    /// Whether too few replicas answered.
    pub(super) fn has_timed_out(&self) -> bool {
        matches!(self.end, Some(Err(Failure::TimedOut(_))))
    }

    /// Whether a replica has refused its read repair, and it still tries the others.
    pub(super) fn awaits_reproposal(&self) -> bool {
        self.needs_reproposal && !self.has_ended()
    }

    /// Ends the read. Only the first call has an effect.
    pub(super) fn end(&mut self, result: Result<(), Failure>) {
        self.end.get_or_insert(result);
    }

    /// Replaces the result of a read that has ended.
    pub(super) fn reject(&mut self, failure: Failure) {
        self.end = Some(Err(failure));
    }

    /// The merged record of a read.
    pub(super) fn merged(&self) -> Option<&Record> {
        match &self.protocol {
            ReadProtocol::Read(read) => read.merged(),
            ReadProtocol::Query(_) => None,
        }
    }

    /// The greatest purge floor among the replicas that were read.
    pub(super) fn floor(&self) -> Time {
        match &self.protocol {
            ReadProtocol::Read(read) => read.floor(),
            ReadProtocol::Query(_) => Time::ZERO,
        }
    }

    /// Whether `node` is known to store the merged record.
    pub(super) fn is_stored_on(&self, node: NodeNumber) -> bool {
        matches!(&self.protocol, ReadProtocol::Read(read) if read.is_stored_at(node))
    }

    /// Sets the time for evaluating expiry from the local clock `own` and the clocks in the answers.
    pub(super) fn set_expiry_time(&mut self, own: impl FnOnce() -> Time) {
        if let ReadProtocol::Read(read) = &self.protocol {
            self.expiry_time = read.expiry_time(own());
        }
    }

    /// Uses a piggybacked answer if its ballot is the one that this read carries.
    pub(super) fn accept_piggyback(&mut self, piggyback: &PiggybackedRead) {
        if let ReadProtocol::Read(read) = &mut self.protocol
            && self.ballot == Some(piggyback.ballot)
        {
            read.add_piggybacked(piggyback.node, piggyback.digest.clone());
        }
    }

    /// Whether it reads records, and not only their causal contexts.
    pub(super) fn reads_records(&self) -> bool {
        matches!(self.protocol, ReadProtocol::Read(_))
    }

    pub(super) fn begin(&mut self) -> QuorumAction {
        match &mut self.protocol {
            ReadProtocol::Query(query) => query.begin(),
            ReadProtocol::Read(read) => read.begin(),
        }
    }

    pub(super) fn on_failure(&mut self, node: NodeNumber) -> QuorumAction {
        match &mut self.protocol {
            ReadProtocol::Query(query) => query.failed(node),
            ReadProtocol::Read(read) => read.failed(node),
        }
    }

    /// The fence with which the merged record is passed on. It has no stale version up to the floor of a complete replica.
    pub(super) fn fence(&self) -> Time {
        let fence = self.fence.unwrap_or_default();
        match &self.protocol {
            ReadProtocol::Read(read) => fence.max(read.complete_until()),
            ReadProtocol::Query(_) => fence,
        }
    }

    /// Handles a replica's record, with its fence unless it has no record.
    pub(super) fn on_record(
        &mut self,
        node: NodeNumber,
        fence: Option<Time>,
        epoch: Epoch,
        reading: RecordResponse,
    ) -> QuorumAction {
        if reading.record.view().versions().next().is_some() {
            self.fence = self.fence.into_iter().chain(fence).min();
        }
        match &mut self.protocol {
            ReadProtocol::Query(query) => query.on_digest(
                node,
                epoch,
                &CellDigest::from_record(&reading.record.view(), reading.floor, reading.hlc),
            ),
            ReadProtocol::Read(read) => read.on_record(node, epoch, reading),
        }
    }

    /// Handles a replica's outline, which leaves out `value_bytes`.
    pub(super) fn on_outline(
        &mut self,
        node: NodeNumber,
        epoch: Epoch,
        response: RecordResponse,
        value_bytes: usize,
    ) -> QuorumAction {
        let ReadProtocol::Read(read) = &mut self.protocol else { return self.on_failure(node) };
        self.outlined_bytes = self.outlined_bytes.max(Some(response.record.as_bytes().len() + value_bytes));
        if !self.needs_value {
            read.accept_outline();
        }
        read.on_outline(node, epoch, response)
    }

    /// Returns the read's state machine if fetching other replicas' records would transfer all elements of a large
    /// collection that `me` stores.
    pub(super) fn lagging_large_read(&mut self, me: NodeNumber) -> Option<&mut ReadQuorum> {
        let ReadProtocol::Read(read) = &mut self.protocol else { return None };
        let is_large = read.record_under_comparison(me).is_some_and(|own| has_delta(&own.view()));
        (is_large && self.ballot.is_none() && !self.merges).then_some(&mut **read)
    }

    /// Handles a replica's digest, which contains only its context if nothing more was requested.
    pub(super) fn on_digest(&mut self, node: NodeNumber, epoch: Epoch, digest: CellDigest) -> QuorumAction {
        match &mut self.protocol {
            ReadProtocol::Query(query) => query.on_digest(node, epoch, &digest),
            ReadProtocol::Read(read) => read.on_digest(node, epoch, digest),
        }
    }

    /// Handles the acknowledgement of a read repair.
    pub(super) fn on_stored(&mut self, node: NodeNumber, epoch: Epoch) -> QuorumAction {
        match &mut self.protocol {
            ReadProtocol::Read(read) => read.on_stored(node, epoch),
            ReadProtocol::Query(_) => QuorumAction::Wait,
        }
    }

    /// Returns the hedged requests to send because `slow` has not answered yet.
    pub(super) fn hedge(&mut self, slow: NodeNumber) -> QuorumAction {
        match &mut self.protocol {
            ReadProtocol::Query(query) => query.hedge(),
            ReadProtocol::Read(read) => read.hedge(slow),
        }
    }

    /// The error to report at the deadline.
    pub(super) fn timeout_error(&self, waited_ms: u64, names: &dyn NodeNames) -> Failure {
        match &self.protocol {
            ReadProtocol::Query(query) => Failure::not_executed(query.timeout(waited_ms).describe(names)),
            ReadProtocol::Read(read) => Failure::TimedOut(read.timeout(waited_ms).describe(names).into()),
        }
    }
}
