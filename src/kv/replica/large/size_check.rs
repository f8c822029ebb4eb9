//! Checks that every collection is small enough to be replicated, before a standalone node admits a node of a release
//! without paged copies.
//!
//! While a check is requested, collections cannot grow beyond the limit, and a worker scans all keys once.
//!
//! Invariant: no collection has grown beyond the limit since the scan began.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_base::types::{PartitionId, SLOTS, ValueKind};
use annulus_env::worker::{WorkState, Worker, WorkerField};
use annulus_model::causality::RecordView;
use annulus_model::collection::{element_bytes, has_chunks, oversized_list_chunks};
use annulus_storage::{ScanLimit, ScanRange};
use parking_lot::Mutex;

use crate::replica::key::{decode_key, is_chunk_key};
use crate::replica::large::replicate::format_size;
use crate::replica::operation::{Action, Answer, Examine, Outcome, Params, Reach};
use crate::replica::{Failure, Replica};

/// A request expires unless it is repeated within this time.
const REQUEST_TTL: Duration = Duration::from_secs(300);
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const PAGE: ScanLimit = ScanLimit { entries: 1000, bytes: 256 << 10 };

/// The state of a requested size check.
#[derive(Debug, Default)]
pub(crate) struct SizeCheck {
    is_requested: AtomicBool,
    /// Whether the scan of all keys has finished since the request.
    has_passed: AtomicBool,
    /// The time of the last request, and the reason the check failed, if it did.
    status: Mutex<(Duration, Option<String>)>,
}

impl SizeCheck {
    #[inline]
    pub(crate) fn is_requested(&self) -> bool {
        self.is_requested.load(Ordering::Acquire)
    }
}

impl Replica {
    /// Requests the size check and returns whether it has passed. `false` means that the scan is still running, so call
    /// again.
    ///
    /// # Errors
    /// Returns a message that names a collection that is too large.
    pub fn check_replicable(&self) -> Result<bool, String> {
        {
            let mut status = self.large_store.size_check.status.lock();
            if let Some(error) = status.1.take() {
                return Err(error);
            }
            status.0 = self.clock.monotonic();
        }
        if !self.large_store.size_check.is_requested.swap(true, Ordering::AcqRel) {
            self.large_store.size_check.has_passed.store(false, Ordering::Release);
            // A writer that has not seen the request holds a shard lock, so taking each lock waits for it.
            (0..self.options.layout.partitions())
                .for_each(|partition| drop(self.engine.databases_of(PartitionId(partition))));
        }
        Ok(self.large_store.size_check.has_passed.load(Ordering::Acquire))
    }
}

/// The worker that performs the size check.
pub(crate) struct SizeChecker {
    replica: Arc<Replica>,
    /// The key at which the scan resumes.
    from: Vec<u8>,
    scanned: u64,
}

impl SizeChecker {
    pub(crate) fn new(replica: Arc<Replica>) -> SizeChecker {
        SizeChecker { replica, from: Vec::new(), scanned: 0 }
    }

    /// Scans one page of keys and returns the name of an oversized collection, if any.
    fn scan_page(&mut self) -> Result<Option<String>, Failure> {
        let range = ScanRange { from: self.from.clone(), to: SLOTS.to_be_bytes().to_vec() };
        let (limit, scanned) = (self.replica.large_store.chunk_limits.max_replicated, &mut self.scanned);
        let (mut oversized, mut unknown_size, mut streams) = (None, Vec::new(), Vec::new());
        let next = self.replica.engine.scan(&range, PAGE, &mut |key, value| {
            *scanned += 1;
            let Ok(record) = RecordView::decode(value) else { return };
            for version in record.versions().filter(|version| !is_chunk_key(key) && version.kind != ValueKind::String) {
                let hidden = oversized_list_chunks(version.kind, version.payload);
                if element_bytes(version.kind, version.payload) > limit {
                    oversized = Some(key.to_vec());
                } else if hidden > 0 {
                    unknown_size.push((key.to_vec(), hidden as usize));
                } else if version.kind == ValueKind::Stream && has_chunks(version.kind, version.payload) {
                    streams.push(key.to_vec());
                }
            }
        })?;
        for (key, chunks) in unknown_size {
            let last = Action::Examine(
                LENGTH,
                Params { kind: None, numbers: [1, 1, 0], reach: Reach::End, ..Params::default() },
            );
            if let Outcome::Examined(Answer::Integer(bytes), _) = self.replica.run_on_large(&key, last)?
                && chunks.saturating_mul(bytes as usize) > limit
            {
                oversized = Some(key);
            }
        }
        // The recorded size of a heavily trimmed stream is only an estimate.
        for key in streams {
            match self.replica.run_on_large(&key, Action::Examine(LENGTH, Params { kind: None, ..Params::default() })) {
                Ok(Outcome::Examined(Answer::Integer(bytes), _)) if bytes as usize > limit => oversized = Some(key),
                Err(Failure::ReadTooLarge) => oversized = Some(key),
                read => drop(read?),
            }
        }
        match next {
            Some(next) => self.from = next,
            None => {
                self.from.clear();
                self.replica.large_store.size_check.has_passed.store(true, Ordering::Release);
            }
        }
        Ok(oversized.and_then(|key| decode_key(&key).map(|cell| cell.key.escape_ascii().to_string())))
    }
}

/// Returns the size of the value passed to it.
const LENGTH: Examine =
    |current, _, _| current.map_or(Answer::Nil, |current| Answer::Integer(current.value.len() as i64));

impl Worker for SizeChecker {
    fn name(&self) -> &'static str {
        "lists"
    }

    fn work(&mut self) -> WorkState {
        let check = &self.replica.large_store.size_check;
        if !check.is_requested() {
            return WorkState::Idle(IDLE_INTERVAL);
        }
        if self.replica.clock.monotonic().saturating_sub(check.status.lock().0) > REQUEST_TTL {
            check.is_requested.store(false, Ordering::Release);
            self.from.clear();
            return WorkState::Idle(IDLE_INTERVAL);
        }
        if check.has_passed.load(Ordering::Acquire) {
            return WorkState::Idle(IDLE_INTERVAL);
        }
        match self.scan_page() {
            Ok(None) => WorkState::Busy,
            Ok(Some(name)) => {
                self.from.clear();
                let check = &self.replica.large_store.size_check;
                let limit = format_size(self.replica.large_store.chunk_limits.max_replicated);
                let error = format!("a replicated collection is limited to {limit}, and \"{name}\" is larger");
                check.status.lock().1 = Some(error);
                check.is_requested.store(false, Ordering::Release);
                WorkState::Idle(IDLE_INTERVAL)
            }
            Err(_) => WorkState::Throttled(RETRY_DELAY),
        }
    }

    fn status(&self) -> Vec<WorkerField> {
        vec![WorkerField { name: "looked_at", value: self.scanned }]
    }
}
