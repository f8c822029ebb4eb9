//! What one search covers: the commands, the events, and perhaps a broken rule.

use crate::early_commits::small_set::SmallSet;
use crate::early_commits::version::{Value, X, Y, to_byte};

/// The replicas, which also store the log. `A` is its first executor.
pub(super) const A: usize = 0;
pub(super) const B: usize = 1;
pub(super) const C: usize = 2;
/// The incoming replica of a move.
pub(super) const D: usize = 3;

/// What a client does, once and at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Set(usize),
    Delete(usize),
    /// Asks one replica after the other, and writes back what it has found.
    Get(usize),
    /// Asks a quorum in one step, and replies only if that agrees. It takes far fewer states.
    AtomicGet(usize),
    Incr {
        key: usize,
        leader: usize,
    },
    /// An update that changes nothing, and so writes a delete marker if the key has expired.
    ConfirmExpiry {
        key: usize,
        leader: usize,
    },
    /// Finds that the TTL has ended, by `TIME` or from another key that expires at the same moment.
    Time,
    /// It writes only keys that it reads.
    Txn {
        reads: SmallSet,
        writes: SmallSet,
    },
}

pub(super) const UPDATE_X: Command = Command::Txn { reads: SmallSet::of(&[X]), writes: SmallSet::of(&[X]) };
pub(super) const UPDATE_Y: Command = Command::Txn { reads: SmallSet::of(&[Y]), writes: SmallSet::of(&[Y]) };
pub(super) const UPDATE_BOTH: Command = Command::Txn { reads: SmallSet::of(&[X, Y]), writes: SmallSet::of(&[X, Y]) };
pub(super) const COPY_X_TO_Y: Command = Command::Txn { reads: SmallSet::of(&[X, Y]), writes: SmallSet::of(&[Y]) };

impl Command {
    /// What `client` writes to `key` with this command.
    pub(super) fn written_value(self, client: usize, key: usize) -> Option<Value> {
        let is_written = match self {
            Command::Delete(own) => return (own == key).then_some(Value::Nothing),
            Command::Set(own) | Command::Incr { key: own, .. } => own == key,
            Command::Txn { writes, .. } => writes.contains(key),
            Command::Get(_) | Command::AtomicGet(_) | Command::ConfirmExpiry { .. } | Command::Time => false,
        };
        is_written.then_some(Value::WrittenBy(to_byte(client)))
    }
}

/// What happens to the cluster, once and at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The node restarts without what it has not fsynced.
    Crash(usize),
    /// The node restarts with the initial records and nothing else, and is quarantined.
    Restore(usize),
    /// The node becomes the log's executor. The previous one may go on.
    TakeOver(usize),
    /// The node takes a ballot for the keys.
    Lead(usize),
    /// An executor gives its early batch up, whether or not a replica has stored it.
    GiveUp,
    /// An idle executor removes its mark.
    RemoveMark,
    /// The leader writes the head of a partition's log again, as it does for any key of which a replica has refused a record.
    ReproposeHead,
    /// The partition begins to move from this node to `D`.
    Replace(usize),
    /// The clock goes on to its next stage.
    Tick,
    /// The command with this index does not begin earlier, which saves states.
    Submit(usize),
}

#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(super) struct Scope {
    pub(super) commands: &'static [Command],
    pub(super) events: &'static [Event],
    /// Whether the events may also happen in another order.
    pub(super) has_any_order: bool,
    /// The initial value of `X`. `Nothing` is a tombstone.
    pub(super) x: Value,
    pub(super) first_leader: usize,
    /// Whether a batch may also wait for a majority's grants, without the rules for early commits.
    pub(super) has_ordinary_commits: bool,
    /// Whether entries have new pieces, so that early requests go without them.
    pub(super) has_pieces: bool,
    /// Whether the log is the partition's own, and not one that the voters store.
    pub(super) has_partition_log: bool,
    /// The replica that runs a purge round.
    pub(super) purge_runner: Option<usize>,
}

impl Scope {
    pub(super) fn new(commands: &'static [Command], events: &'static [Event]) -> Scope {
        Scope {
            commands,
            events,
            has_any_order: false,
            x: Value::Initial,
            first_leader: A,
            has_ordinary_commits: false,
            has_pieces: false,
            has_partition_log: false,
            purge_runner: None,
        }
    }

    pub(super) fn in_any_order(self) -> Scope {
        Scope { has_any_order: true, ..self }
    }

    pub(super) fn with_x(self, x: Value) -> Scope {
        Scope { x, ..self }
    }

    pub(super) fn with_ordinary_commits(self) -> Scope {
        Scope { has_ordinary_commits: true, ..self }
    }

    pub(super) fn with_pieces(self) -> Scope {
        Scope { has_pieces: true, ..self }
    }

    pub(super) fn with_partition_log(self) -> Scope {
        Scope { has_partition_log: true, ..self }
    }

    pub(super) fn with_purge_by(self, runner: usize) -> Scope {
        Scope { purge_runner: Some(runner), ..self }
    }

    pub(super) fn initial_values(&self) -> [Value; 2] {
        [self.x, Value::Initial]
    }

    pub(super) fn outgoing_replica(&self) -> Option<usize> {
        self.events.iter().find_map(|event| if let Event::Replace(node) = event { Some(*node) } else { None })
    }
}

/// A way to break one of the rules in the documentation of `early_commits`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mutant {
    // E1
    AnotherNodeLeads,
    PartitionMoves,
    ExecutorIsQuarantined,
    // E2
    IgnoresRecords,
    IgnoresPromises,
    IgnoresQuarantine,
    // E3
    ExecutorStoresFirst,
    OneCopyCommits,
    // E4
    ListsOnlyExecutor,
    // E5
    GivesUpWithoutWrite,
    // E6
    MarkIsNotFsynced,
    MarkAllowsReads,
    MarkAllowsAcknowledgements,
    MarkAllowsSyncs,
    /// The restored mark covers a partition only while its replicas are those of the log.
    MarkFollowsTopology,
    /// Under the restored mark, a committed record is merged like one of a key that is not locked.
    MarkRejectsLateRecords,
    AnyMessageEndsMark,
    RemovesMarkBeforeRecords,
    // E7
    GrantsUnsyncedRecords,
    AcknowledgesUnsyncedRecords,
    // E8
    IgnoresClosedTime,
    // E9
    IgnoresExpiry,
    // E10
    ServesEndedProcess,
    // E11
    HeadBecomesHint,
    AcknowledgesRepairedHead,
    CommitsSupersededHead,
}
