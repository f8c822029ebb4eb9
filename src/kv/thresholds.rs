//! The sizes at which work is split up or takes another path. A simulation shrinks them, so that small histories take the paths
//! of large ones (`tests/cluster/oracle/thresholds.rs`).
//!
//! Invariant: no threshold limits what a client may do, and none belongs to a format. Only code in the same thread can shrink
//! one. Without `debug_assertions` all are constants.

#[cfg(debug_assertions)]
thread_local! {
    /// A simulated cluster runs on one thread, so other tests are not affected.
    static VALUES: [std::cell::Cell<usize>; THRESHOLDS.len()] =
        std::array::from_fn(|index| THRESHOLDS[index].production().into());
}

macro_rules! thresholds {
    ($($(#[$doc:meta])* $name:ident: $least:expr, $production:expr;)*) => {
        /// A size at which work is split up or takes another path.
        #[derive(Clone, Copy)]
        #[cfg_attr(debug_assertions, derive(Debug, PartialEq, Eq))]
        pub enum Threshold {
            $($(#[$doc])* $name,)*
        }

        /// All thresholds.
        #[cfg(debug_assertions)]
        pub const THRESHOLDS: &[Threshold] = &[$(Threshold::$name),*];

        impl Threshold {
            /// The value outside simulations.
            #[inline(always)]
            #[must_use]
            pub const fn production(self) -> usize {
                match self {
                    $(Threshold::$name => $production,)*
                }
            }

            /// The least value with which a node must work.
            #[cfg(debug_assertions)]
            #[must_use]
            pub const fn least(self) -> usize {
                match self {
                    $(Threshold::$name => $least,)*
                }
            }
        }
    };
}

// Each has its least value, and then its value in production.
thresholds! {
    // Connections between nodes.
    /// A message takes no further item at this size, because a frame is read completely before any of it is executed.
    FrameBytes: 64, 1 << 20;
    /// A message with a longer body is large: it is sent in fragments. Batches of ordinary values stay below this.
    LargeBodyBytes: 256, 2 << 20;
    /// The size of those fragments.
    FragmentBytes: 64, 256 << 10;
    /// The requests of one connection and class that execute concurrently.
    ServedRequests: 16, 1024;
    /// The bytes of those requests, or of the connection's unsent responses, at which further requests wait.
    ServedBytes: 16 << 10, 16 << 20;
    /// The bytes that a node writes to a slow replica before it waits for that replica.
    FlowWindowBytes: 256, 256 << 10;

    // Pipelines and quorum rounds.
    /// The commands in one batch of a connection.
    BatchCommands: 1, 1024;
    /// The bytes of requests in such a batch.
    BatchBytes: 32, 256 << 10;
    /// A run of pipelined commands takes no further unit once it names this many keys.
    RunKeys: 1, 4096;
    /// A run that fetches or logs more bytes of values than this for each of its units executes them one by one.
    RunUnitBytes: 1, 64 << 10;
    /// The commands of different connections that are forwarded together.
    ForwardedCommands: 1, 64;
    /// A shared round accepts no further operation once it has this many.
    SharedRoundOperations: 1, 128;
    /// Nor does it once it has this many bytes.
    SharedRoundBytes: 32, 24 << 10;
    /// An operation with a larger key and operand has rounds of its own, and a larger command is forwarded alone.
    SharedOperationBytes: 16, 2 << 10;
    /// So has one that reads or updates a larger stored value.
    SharedValueBytes: 16, 16 << 10;
    /// The operations in a segment. Each segment gets the full request timeout, so a command on many keys may take several.
    SegmentOperations: 1, 4096;
    /// A segment reads no further value once it has read this many bytes.
    SegmentReadBytes: 16, 1 << 20;
    /// A segment ends once its records take this many bytes: a short command, such as SETRANGE, can write a large one.
    SegmentWrittenBytes: 16, 8 << 20;
    /// Superseded records may take this many bytes of a round's buffer, or half of it, before it is compacted.
    StaleRecordBytes: 16, 64 << 10;
    /// The keys that a new leader reproposes per message.
    ReproposedKeys: 1, 512;

    // Memory for reads.
    /// A read that copies no more than this needs no reservation.
    FreeReadBytes: 16, 32 << 10;
    /// A read gets a larger reservation only from its queue, and so starts again even if there is room.
    UnqueuedReadBytes: 64, 256 << 20;
    /// A replica sends no larger value, and ends its answer at this size, unless the coordinator has reserved more.
    UnreservedAnswerBytes: 16, 128 << 10;
    /// A larger value is left out for a read that does not need it.
    UnneededValueBytes: 0, 256;
    /// A round or an answer ends once it has left out this many bytes of values, which may have come from disk.
    OutlinedBytes: 16, 32 << 20;

    // Transactions.
    /// A batch admits no further transaction once it has this many keys.
    TxnBatchKeys: 1, 4096;
    /// Nor does it once it has this many bytes of records.
    TxnBatchRecordBytes: 64, 4 << 20;
    /// A transaction that brings, fetches or writes more bytes is long, and leaves the log that others use.
    ShortTxnBytes: 64, 4 << 20;
    /// So is one that fetches more chunks.
    ShortTxnChunks: 1, 2048;
    /// A batch that holds more bytes is processed on the pool.
    LargeOverlayBytes: 16, 1 << 20;
    /// Processing more keys without a pause would block a reactor for so long that other nodes take this one for dead.
    ShortTxnKeys: 1, 8192;
    /// The keys that one message locks. They take a small part of a request timeout.
    LockedKeysPerMessage: 1, 32_768;
    /// The strings in one message of grants, or of those that they have omitted.
    GrantBytes: 16, 4 << 20;
    /// A grant omits no string up to this length.
    GrantedStringBytes: 1, 128;
    /// A replica that has read more bytes for a lock request defers the remaining keys.
    GrantReadBytes: 16, 16 << 20;
    /// The bytes of sections in the head of a transaction log. The others are stored as pieces.
    LogHeadBytes: 16, 1 << 20;
    /// A release with more bytes of records is acknowledged at once, because the executor's next message would repeat them.
    DelayedReleaseBytes: 16, 16 << 10;
    /// The records that a lock request carries. More are sent ahead of it, in messages of this size.
    ReleaseBytes: 256, 4 << 20;
    /// No more records than this are sent again to a lock holder that has not answered yet, or sent at all to one that is away.
    RepeatedReleaseBytes: 16, 64 << 10;

    // Large values.
    /// A smaller record is copied about as fast as it is edited in place.
    InPlaceBytes: 16, 16 << 10;
    /// The largest value that is split into chunks under a shard's lock.
    ShortValueBytes: 64, 256 << 10;
    /// The most bytes of a collection that an operation reads on a reactor, unless they are only a few elements.
    ShortReadBytes: 64, 4 << 20;
    /// The chunks that it may change or remove there, and the elements that a short delta may remove.
    ShortChangedChunks: 1, 4096;
    /// A long command's changed chunks are written in place if they cost less than this many bytes.
    RewriteCost: 64, 1 << 20;
    /// A list or stream that loses more chunks at once is built again from the others.
    RemovedChunks: 1, 128 << 10;
    /// A build computes this many bytes of members at a time.
    BuildStepBytes: 64, 2 << 20;
    /// A delta with more edits is long, because each may rewrite a chunk.
    ShortDeltaEdits: 1, 2048;
    /// A delta that has started again more often than this for chunks on disk is long. One edit needs no more.
    MergeFetches: 0, 6;
    /// Larger records of deltas are not merged, to avoid copying their edits again.
    MergedDeltaBytes: 64, 64 << 10;
    /// The size of answers at which updates of one collection are no longer coalesced.
    CoalescedAnswerBytes: 16, 32 << 10;
    /// One update searches about this much of a large hash for expired fields.
    FieldExpiryBytes: 64, 64 << 10;
    /// The scan of a list returns the pool's thread after this many bytes. The retried search orders the rest.
    ListScanBytes: 64 << 10, 128 << 20;
    /// A page of a streamed reply ends at this size.
    ReplyPageBytes: 16, 128 << 10;

    // Repair and scans.
    /// A page of a catch-up ends at this size. Other requests on the same connection wait for one page at most.
    CatchUpPageBytes: 256, 512 << 10;
    /// Repairs send the collections of a key whole up to this size. Above it, a catch-up's round trips cost less than the
    /// elements that its receiver may already have.
    WholeCollectionBytes: 64, 64 << 10;
    /// The entries that anti-entropy scans at a time for a response.
    SyncPageEntries: 1, 4096;
    /// The most bytes that it scans at a time. A connection keeps its send buffer after a response of this size.
    SyncPageBytes: 256, 448 << 10;
    /// The size of the pieces of an image.
    ImagePieceBytes: 64, 256 << 10;
    /// A move starts to commit the records that it has merged once the WAL has this many bytes that are not durable.
    MoveCommitBytes: 64, 1 << 20;
    /// The syncs of moves with one member that may wait for their last fsyncs while the next one runs.
    EndingMoves: 1, 16;
    /// The bytes of hints that are handed off together.
    HandoffPageBytes: 64, 128 << 10;
    /// The changed key ranges that a replica reports to a backup at a time.
    ChangedRanges: 1, 256;
    /// The keys that a scan reads per batch when replicas disagree about them.
    DisputedKeys: 1, 256;
    /// The keys that the clean-up after a flush examines per page.
    FlushedKeys: 1, 1000;

    // Backpressure.
    /// A batch whose writes have this many bytes is paced by flushes and compaction.
    BulkBytes: 32, 64 << 10;
    /// A replica that has read more bytes for a lock request leaves the remaining keys to the next, whatever their limits are.
    MaxGrantReadBytes: 256, 32 << 20;

    // Images.
    /// A node that stores less than this sends no images.
    MinImageBytes: 16, 4 << 20;
    /// An image has about this size unless one partition is larger, and smaller ones are installed together up to it.
    ImageBytes: 4 << 10, 256 << 20;

    // Uploads.
    /// On a standalone node, a longer string is an upload even if it fits the limit for pairs: copying it would delay other clients.
    UploadedStringBytes: 1 << 20, 4 << 20;

    // Steps.
    /// The bytes of its WAL whose keys a node sorts at a time.
    StepWalBytes: 256, 16 << 20;
    /// The keys that it lists in one response.
    StepKeys: 1, 1024;
}

impl Threshold {
    /// The value on this thread.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn get(self) -> usize {
        VALUES.with(|values| values[self as usize].get())
    }

    /// The value in production.
    #[cfg(not(debug_assertions))]
    #[inline(always)]
    #[must_use]
    pub const fn get(self) -> usize {
        self.production()
    }

    /// Replaces the value on this thread. No node may be running on it.
    ///
    /// # Panics
    /// If `value` is less than [`Threshold::least`] or greater than [`Threshold::production`].
    #[cfg(debug_assertions)]
    pub fn set(self, value: usize) {
        assert!((self.least()..=self.production()).contains(&value), "{self:?} cannot be {value}");
        VALUES.with(|values| values[self as usize].set(value));
    }
}
