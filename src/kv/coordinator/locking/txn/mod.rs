//! One transaction's way through an executor: it waits for its locks (`queue.rs`), takes turns on the overlay until it has all
//! that it needs, and waits for the commit (`finish.rs`). It runs in its client's task.
//!
//! Invariant: a transaction that has not finished a turn has no effect, so it may give up or be retried at any time.

mod fetch_queue;
mod finish;
mod queue;

pub(super) use fetch_queue::{FetchPermit, FetchQueue};

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_base::types::{Database, PartitionId};
use annulus_model::quorum::ConsistencyLevel;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::locking::batch::{Admission, Refused, TurnRequest};
use crate::coordinator::locking::completions::AttemptId;
use crate::coordinator::locking::holder::{HolderQuery, TxnLabel};
use crate::coordinator::locking::locker::{StringNeed, check_reachable};
use crate::coordinator::locking::long::{KeyReservation, LockedSet, LogRole};
use crate::coordinator::{Cluster, Transactions, TxnMessages};
use crate::replica::{DatabaseSet, Failure, FirstMicro, GLOBAL_LOG, Replica, Sequence, is_voter_log};
use crate::wire::Blob;

/// After this many attempts that replaced keys, the next batch of a transaction is its own. A shared one may end before it has
/// all its keys, and other transactions may change what those depend on.
const MAX_SHARED_REPLACEMENTS: usize = 8;

/// Why a transaction did not run.
#[derive(Debug)]
pub enum LockError {
    /// It has to run on the global log, because of its keys or because another log has locked one of them.
    NeedsGlobalLog,
    /// It would hold up the other transactions of its log, and has to run on the long one.
    NeedsLongLog,
    /// The values of its keys are too large to process at once.
    TooLarge,
    /// Any other reason why it has no effect.
    Failed(Failure),
    /// It may take effect, but cannot be acknowledged.
    Unknown(Failure),
}

impl From<Failure> for LockError {
    fn from(failure: Failure) -> LockError {
        LockError::Failed(failure)
    }
}

/// What a transaction does with its attempt, if that has had all that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnEnd {
    /// It commits the attempt.
    Commit,
    /// It rolls the attempt back, and tells its client why.
    Reply,
    /// It rolls the attempt back, and makes another.
    Repeat,
}

/// How a turn has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TurnResult {
    /// The transaction has taken effect.
    Committed,
    /// The attempt was valid, and was rolled back as requested.
    RolledBack,
    /// The attempt was invalid, and the transaction needs another turn.
    Retry,
}

enum Position {
    Outside,
    Queued(oneshot::Receiver<Result<Admission, Refused>>),
    Admitted(Admission),
}

/// A transaction on keys that an executor locks on their replicas.
pub struct LockingTxn {
    log: PartitionId,
    level: ConsistencyLevel,
    /// The engine keys that it names, in ascending order.
    declared: Vec<Blob>,
    /// Those that its last attempt has used.
    used: BTreeSet<Vec<u8>>,
    /// Whether that attempt has left out keys of the one before it, and how many attempts have.
    has_replaced_keys: bool,
    replacements: usize,
    pub(super) databases: DatabaseSet,
    runs_alone: bool,
    /// What it does if it is long.
    pub role: LogRole,
    reservation: Option<KeyReservation>,
    /// When it first met a lock on a long log.
    first_conflict: Option<Instant>,
    /// How often it has fetched chunks of each collection, and how many in all.
    fetches: BTreeMap<Vec<u8>, u32>,
    fetched_chunks: usize,
    /// How often it has waited for chunks that others were fetching.
    shared_fetches: usize,
    /// The last batch in which it has had a [`FetchPermit`].
    permitted_in: Option<Sequence>,
    /// How often it has fetched omitted strings, and their bytes.
    value_fetches: u32,
    fetched_bytes: usize,
    /// The keys whose omitted strings were replaced before it could fetch them.
    whole_cells: BTreeSet<Blob>,
    /// Whether the first grants of its keys should carry their strings.
    pub reads_values: bool,
    has_prefetched: bool,
    /// How many attempts a change of executor has aborted.
    aborts: usize,
    failed_copies: usize,
    reads_all_replicas: bool,
    deadline: Instant,
    begun: Instant,
    /// When it last joined the queue, and the time that it had left then.
    queued: (Instant, Duration),
    /// When its locks were first refused, if they take several messages.
    first_refusal: Option<Instant>,
    position: Position,
    /// Where the values of `TIME` began in its last attempt.
    first_micro: Option<FirstMicro>,
    /// What the current attempt publishes if it commits.
    pub messages: Option<TxnMessages>,
    /// Set if another node has forwarded it.
    pub id: Option<AttemptId>,
    /// With `id`, what the log keeps for that node if the current attempt commits.
    pub reply: Vec<u8>,
    /// Whether it may use keys that it does not name.
    pub has_scripts: bool,
    /// Names it to the commands that time out behind its locks.
    pub label: TxnLabel,
}

impl LockingTxn {
    /// Creates a transaction on `keys` for the executor of `log`. Its writes have to reach `level`.
    pub fn new<'a>(
        txns: &Transactions,
        log: PartitionId,
        level: ConsistencyLevel,
        keys: impl IntoIterator<Item = (Database, &'a [u8])>,
    ) -> LockingTxn {
        let mut cell = Vec::new();
        let mut declared = Vec::from_iter(keys.into_iter().map(|(database, key)| {
            Replica::encode_cell(database, key, &mut cell);
            Blob::from(&cell[..])
        }));
        declared.sort_unstable();
        declared.dedup();
        let begun = Instant::now();
        let deadline = begun + txns.cluster.options().timeout;
        let (used, databases) = Default::default();
        LockingTxn {
            log,
            level,
            declared,
            used,
            has_replaced_keys: false,
            replacements: 0,
            databases,
            runs_alone: false,
            role: LogRole::Only,
            reservation: None,
            first_conflict: None,
            fetches: BTreeMap::new(),
            fetched_chunks: 0,
            shared_fetches: 0,
            permitted_in: None,
            value_fetches: 0,
            fetched_bytes: 0,
            whole_cells: BTreeSet::new(),
            reads_values: false,
            has_prefetched: false,
            aborts: 0,
            failed_copies: 0,
            reads_all_replicas: false,
            deadline,
            begun,
            queued: (begun, Duration::ZERO),
            first_refusal: None,
            position: Position::Outside,
            first_micro: None,
            messages: None,
            id: None,
            reply: Vec::new(),
            has_scripts: false,
            label: TxnLabel::default(),
        }
    }

    /// The batch that has locked its keys, during a turn.
    pub(super) fn batch(&self) -> Option<Sequence> {
        if let Position::Admitted(admission) = &self.position { Some(admission.ticket.0.sequence) } else { None }
    }

    /// Moves it to another log.
    pub fn move_to(&mut self, log: PartitionId) {
        (self.log, self.position, self.reservation, self.permitted_in) = (log, Position::Outside, None, None);
    }

    /// The log that it is on.
    #[must_use]
    pub fn log(&self) -> PartitionId {
        self.log
    }

    /// Called once it has turned out to be long. Fails if it has to move for that reason.
    fn leave_ordinary_log(&self, txns: &Transactions) -> Result<(), LockError> {
        // Only the global log locks databases.
        if self.role != LogRole::Ordinary || !self.databases.is_empty() || txns.long_log_for(self.log).is_none() {
            return Ok(());
        }
        ClusterStats::add(&txns.cluster.stats().txn_long, 1);
        Err(LockError::NeedsLongLog)
    }

    /// Whether it is on an auxiliary log.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        is_voter_log(self.log) && self.log != GLOBAL_LOG
    }

    fn holder_query(&self) -> HolderQuery {
        let cells = self.declared.iter().map(|cell| &*cell.0).chain(self.used.iter().map(Vec::as_slice));
        let mut query = if self.databases.is_empty() { HolderQuery::of_cells(cells) } else { HolderQuery::default() };
        query.own_log = Some(self.log);
        query
    }

    fn is_declared(&self, cell: &[u8]) -> bool {
        self.declared.binary_search_by(|declared| (*declared.0).cmp(cell)).is_ok()
    }

    /// Moves it to a batch of its own, because it may run for a long time or need all the memory. The transactions of
    /// a batch cannot give up once they have had their turn, whereas those in the queue can.
    pub fn run_alone(&mut self) {
        (self.runs_alone, self.position) = (true, Position::Outside);
    }

    /// Whether [`LockingTxn::run_alone`] has been called.
    #[must_use]
    pub fn runs_alone(&self) -> bool {
        self.runs_alone
    }

    /// Returns the end of a transaction that has to go before `request`, if there is one.
    fn reserve(&mut self, txns: &Transactions, request: &TurnRequest) -> Option<CancellationToken> {
        let is_long = self.role == LogRole::Long;
        let log = if is_long { txns.ordinary_log_for(self.log) } else { self.log };
        let wanted = LockedSet { log, is_long, cells: &request.cells, has_databases: !request.databases.is_empty() };
        txns.reservations.reserve(&mut self.reservation, &wanted)
    }

    /// The engine keys that it is known to need.
    fn cells(&self) -> impl Iterator<Item = Blob> {
        let found = self.used.iter().filter(|cell| !self.is_declared(cell)).map(|cell| Blob::from(&cell[..]));
        self.declared.iter().cloned().chain(found)
    }

    /// Returns the request for its locks, and queues the transaction for the answer.
    fn request(&mut self, replica: &Replica, cluster: &Cluster) -> Result<TurnRequest, LockError> {
        let cells: Vec<_> = self.cells().map(|cell| (replica.partition_of_cell(&cell.0), cell)).collect();
        let home = cells.first().map_or(self.log, |(partition, _)| *partition);
        // Others wait for a long transaction without a timeout only in its own log's queue, and conflicts send them to the global one.
        let may_leave_home = self.is_spread() && (!self.runs_alone || self.role == LogRole::Long);
        let needs_global_log =
            !self.databases.is_empty() || !may_leave_home && cells.iter().any(|(partition, _)| *partition != home);
        if needs_global_log && self.log != GLOBAL_LOG {
            return Err(LockError::NeedsGlobalLog);
        }
        if self.level != ConsistencyLevel::Quorum {
            let view = cluster.view();
            cells.iter().try_for_each(|(partition, _)| check_reachable(cluster, &view, self.level, *partition))?;
        }
        let (reply, receiver) = oneshot::channel();
        self.position = Position::Queued(receiver);
        let now = Instant::now();
        self.queued = (now, self.deadline.saturating_duration_since(now));
        let waits_for_copies = now - self.begun < cluster.max_wait_for_copy();
        // In a shared batch, another transaction may have locked those keys without their strings.
        let runs_alone = self.runs_alone
            || self.reads_all_replicas
            || self.replacements >= MAX_SHARED_REPLACEMENTS
            || !self.whole_cells.is_empty();
        let is_ordinary = !runs_alone && self.role != LogRole::Long && self.databases.is_empty();
        Ok(TurnRequest {
            cells,
            databases: self.databases,
            strings: if self.reads_values { StringNeed::Likely } else { StringNeed::OnDemand },
            whole_cells: self.whole_cells.clone(),
            may_defer: is_ordinary && !self.has_prefetched,
            id: self.id,
            reads_all_replicas: self.reads_all_replicas,
            runs_alone,
            has_replaced_keys: self.has_replaced_keys,
            waits_for_copies,
            last_turn: None,
            reply,
        })
    }
}
