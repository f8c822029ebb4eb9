//! Bugs that a test can plant in the protocols, to show that the oracle finds them (`tests/cluster/oracle/planted.rs`).
//!
//! Invariant: only code in the same thread can plant one. Without `debug_assertions` there is no switch and no name, and every
//! check is constant.

#[cfg(debug_assertions)]
thread_local! {
    /// A simulated cluster runs on one thread, so other tests are not affected.
    static PLANTED: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
    static FORCES_SPREADING: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

macro_rules! bugs {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A violation of one protocol rule.
        #[derive(Clone, Copy)]
        #[cfg_attr(debug_assertions, derive(Debug, PartialEq, Eq))]
        pub enum Bug {
            $($(#[$doc])* $name,)*
        }

        /// All bugs.
        #[cfg(debug_assertions)]
        pub const BUGS: &[Bug] = &[$(Bug::$name),*];
    };
}

bugs! {
    /// A node starts the fsync, and answers without waiting for it.
    AckBeforeFsync,
    /// Only the coordinator waits for the fsync.
    ReplicaSkipsFsync,
    /// A read returns a value that no majority stores.
    ReadSkipsWriteBack,
    /// A quorum read takes the first answer.
    ReadAsksOneReplica,
    /// A replica that rejects a write counts towards its quorum.
    RefusalCountsAsAck,
    /// A write that has missed its quorum is reported as not executed.
    TimeoutClaimsNoEffect,
    /// A replica accepts the results of a deposed leader.
    StaleBallotAccepted,
    /// A leader computes from its own copy alone.
    LeaderIgnoresMajority,
    /// A replica answers for a locked key.
    ReadIgnoresLock,
    /// A coordinator writes a key that was locked after its read.
    UpdateIgnoresLock,
    /// An executor unlocks before it writes the log.
    ReleaseBeforeCommit,
    /// A replica grants a key to two logs.
    LockGrantedTwice,
    /// A script commits with its guess of an undeclared key.
    UndeclaredKeyNotLocked,
    /// Only the executor stores the log.
    LogNotReplicated,
    /// A new executor unlocks without delivering the logged records.
    RecoveryDropsRecords,
    /// Transactions run again after a failed write of the log.
    UndecidedBatchRetried,
    /// Transactions are acknowledged after a failed write of the log.
    UndecidedBatchAcked,
    /// A node forwards a transaction again without asking what has become of the first attempt.
    LostAttemptRepeated,
    /// A transaction adds its reply to a large batch only after an await, at which a closed connection cancels it.
    ReplyJoinsBatchLate,
    /// An executor does not compare the watched keys.
    ExecutorIgnoresWatch,
    /// WATCH misses that an absent key was written and deleted.
    WatchIgnoresTombstone,
    /// The lock of a database does not cover its keys.
    FlushLocksNothing,
    /// Transactions still see the keys that their batch has flushed.
    BatchIgnoresOwnFlush,
    /// A delete removes only the versions that it has seen, and has no ballot.
    DeleteLeavesNoMarker,
    /// A SET in a transaction takes the place of the value that it replaces, below SETs that it has not seen.
    OverwriteInheritsBase,
    /// A replica acknowledges a delete without storing it.
    ReplicaDropsTombstone,
    /// A replica with old data counts towards quorums.
    RestoreSkipsQuarantine,
    /// The answers of replicas are merged without regard to their purge floors.
    AnswersIgnoreFloor,
    /// A pipelined read runs before the write of another key in front of it.
    ReadOvertakesWrite,
    /// A transaction computes TTLs from its arrival time, while expiry follows the clock.
    KeysExpireInsideTxn,
    /// A transaction writes with its arrival time, which tombstone collection may have passed.
    FenceRejectsCommit,
    /// An executor commits a built version that no other node has staged.
    OnlyExecutorStages,
    /// An executor commits early on keys that another node leads.
    EarlyWithoutLeading,
    /// A replica stores an early entry although its records differ.
    ConditionIgnoresRecords,
    /// An executor stores an early entry that no other replica has checked.
    ExecutorStoresFirst,
    /// An early entry lists no lock holder but the executor, and the copies for other replicas, which are not guaranteed, are lost.
    EntryListsOnlyExecutor,
    /// An executor gives an early batch up without writing the log.
    BatchGivenUpWithoutWrite,
    /// An executor restarts without the locks of its early batch.
    MarkNotStored,
    /// An early batch depends on a record that its executor can still lose.
    GrantsUnsyncedRecord,
}

impl Bug {
    /// Whether a test has planted this bug.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }

    /// Always false in this build.
    #[cfg(not(debug_assertions))]
    #[inline(always)]
    #[must_use]
    pub fn is_planted(self) -> bool {
        false
    }

    /// Whether a planted bug makes transactions run at the time of their arrival.
    #[inline(always)]
    pub(crate) fn keeps_arrival_time() -> bool {
        Bug::KeysExpireInsideTxn.is_planted() || Bug::FenceRejectsCommit.is_planted()
    }
}

/// Replaces this thread's bug.
#[cfg(debug_assertions)]
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

/// Makes this thread's nodes spread transactions over several logs whatever their load and contention, unless a bug is planted.
#[cfg(debug_assertions)]
pub fn force_spreading(is_forced: bool) {
    FORCES_SPREADING.set(is_forced && PLANTED.get().is_none());
}

#[cfg(debug_assertions)]
pub(crate) fn is_spreading_forced() -> bool {
    FORCES_SPREADING.get()
}

#[cfg(not(debug_assertions))]
pub(crate) fn is_spreading_forced() -> bool {
    false
}
