//! Requests by which a sync job, on its worker's thread, has the coordinator run a catch-up.
//!
//! The job owns its request. If it is abandoned, a catch-up that has begun continues like any other.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::task::Waker;

use annulus_base::types::NodeNumber;
use annulus_model::causality::{Dot, Record, Time};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The catch-ups that a node runs for its sync jobs at a time. It leaves room for the copies that clients wait for.
pub(crate) const MAX_SYNC_CATCH_UPS: usize = 6;

/// A request to fetch one collection.
pub(crate) struct SyncCatchUp {
    pub(crate) cell: Vec<u8>,
    /// The member that the job syncs with.
    pub(crate) node: NodeNumber,
    /// The version that it has shown.
    pub(crate) wanted: Dot,
    job: Waker,
    state: Mutex<CatchUpState>,
    charged: Notify,
}

#[derive(Default)]
struct CatchUpState {
    /// Bytes received that the job has not charged to its bandwidth limit yet.
    uncharged_bytes: usize,
    record: Option<(Record, Time)>,
    is_done: bool,
}

impl SyncCatchUp {
    fn update(&self, change: impl FnOnce(&mut CatchUpState)) {
        change(&mut self.state.lock());
        self.job.wake_by_ref();
    }

    /// Counts `bytes` as received.
    pub(crate) fn add_bytes(&self, bytes: usize) {
        self.update(|state| state.uncharged_bytes += bytes);
    }

    /// Returns the bytes received since the last call, and lets the catch-up request its next page.
    pub(crate) fn take_bytes(&self) -> usize {
        let bytes = std::mem::take(&mut self.state.lock().uncharged_bytes);
        if bytes > 0 {
            self.charged.notify_one();
        }
        bytes
    }

    /// Waits until the job has taken all bytes, which it does only while its limit allows.
    pub(crate) async fn await_bandwidth(&self) {
        while self.state.lock().uncharged_bytes > 0 {
            self.charged.notified().await;
        }
    }

    /// Passes on the member's record, whose versions are stored or prepared, and its fence.
    pub(crate) fn set_record(&self, record: Record, fence: Time) {
        self.state.lock().record = Some((record, fence));
    }

    pub(crate) fn take_record(&self) -> Option<(Record, Time)> {
        self.state.lock().record.take()
    }

    /// Ends the request, whatever the result.
    pub(crate) fn finish(&self) {
        self.update(|state| state.is_done = true);
    }

    pub(crate) fn is_done(&self) -> bool {
        self.state.lock().is_done
    }
}

/// The requests that the coordinator has not started yet.
#[derive(Default)]
pub(crate) struct CatchUpRequests {
    waiting: Mutex<VecDeque<Weak<SyncCatchUp>>>,
    added: Notify,
}

impl CatchUpRequests {
    /// Requests the version `wanted` of `cell` from `node`. `job` is woken by any progress.
    pub(crate) fn add(&self, cell: &[u8], node: NodeNumber, wanted: Dot, job: Waker) -> Arc<SyncCatchUp> {
        let request = Arc::new(SyncCatchUp {
            cell: cell.to_vec(),
            node,
            wanted,
            job,
            state: Mutex::default(),
            charged: Notify::new(),
        });
        let mut waiting = self.waiting.lock();
        waiting.retain(|request| request.strong_count() > 0);
        waiting.push_back(Arc::downgrade(&request));
        drop(waiting);
        self.added.notify_one();
        request
    }

    /// Waits for the oldest request that has not been abandoned.
    pub(crate) async fn next(&self) -> Arc<SyncCatchUp> {
        loop {
            let oldest = self.waiting.lock().pop_front();
            match oldest.map(|request| request.upgrade()) {
                Some(Some(request)) => return request,
                Some(None) => {}
                None => self.added.notified().await,
            }
        }
    }
}
