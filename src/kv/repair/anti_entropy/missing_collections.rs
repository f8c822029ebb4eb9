//! The collections of a diff response that were too large to come with their elements, while catch-ups fetch them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use annulus_model::causality::{Dot, Record, Time};

use crate::repair::anti_entropy::sync_job::SyncContext;
use crate::replica::{MAX_SYNC_CATCH_UPS, SyncCatchUp};
use crate::thresholds::Threshold;

/// Catch-ups per key. One that was already running may end with an older version, and each sibling needs its own.
const MAX_ATTEMPTS: usize = 3;

/// A record of the member with a version whose elements are missing here.
pub(super) struct MissingCollection {
    pub(super) cell: Vec<u8>,
    pub(super) record: Record,
    /// The member's fence when it read the record.
    pub(super) fence: Time,
    /// The catch-ups that have ended.
    pub(super) attempts: usize,
}

#[derive(Default)]
pub(super) struct MissingCollections {
    waiting: VecDeque<(MissingCollection, Dot)>,
    running: Vec<(MissingCollection, Arc<SyncCatchUp>)>,
    /// Those whose catch-up has ended, and which can be merged again.
    fetched: Vec<MissingCollection>,
    /// Bytes received that are not charged to the bandwidth limit yet.
    uncharged_bytes: usize,
}

impl MissingCollections {
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.running.is_empty() && self.fetched.is_empty() && self.uncharged_bytes == 0
    }

    /// Queues a catch-up for the version `wanted`. Returns `false` if the collection has had too many.
    pub(super) fn add(&mut self, collection: MissingCollection, wanted: Dot) -> bool {
        let may_retry = collection.attempts < MAX_ATTEMPTS;
        if may_retry {
            self.waiting.push_back((collection, wanted));
        }
        may_retry
    }

    /// Collects the catch-ups that have ended, and starts others. Returns the bytes to charge to the bandwidth limit:
    /// a page at most, because what was fetched would expire during a long pause.
    pub(super) fn poll(&mut self, context: &SyncContext<'_>) -> usize {
        for (mut collection, request) in self.running.extract_if(.., |(_, request)| request.is_done()) {
            self.uncharged_bytes += request.take_bytes();
            if let Some(newer) = request.take_record() {
                (collection.record, collection.fence) = newer;
            }
            collection.attempts += 1;
            self.fetched.push(collection);
        }
        if self.uncharged_bytes == 0 {
            self.uncharged_bytes = self.running.iter().map(|(_, request)| request.take_bytes()).sum();
            self.start_waiting(context);
        }
        let bytes = self.uncharged_bytes.min(Threshold::CatchUpPageBytes.get());
        self.uncharged_bytes -= bytes;
        bytes
    }

    fn start_waiting(&mut self, context: &SyncContext<'_>) {
        while self.running.len() < MAX_SYNC_CATCH_UPS
            && let Some((collection, wanted)) = self.waiting.pop_front()
        {
            let requests = &context.replica.large_store().requests;
            let waker = Waker::from(Arc::clone(context.waker));
            let request = requests.add(&collection.cell, context.node, wanted, waker);
            self.running.push((collection, request));
        }
    }

    pub(super) fn next_fetched(&mut self) -> Option<MissingCollection> {
        self.fetched.pop()
    }

    /// Takes back a collection that cannot be stored yet.
    pub(super) fn put_back(&mut self, collection: MissingCollection) {
        self.fetched.push(collection);
    }
}
