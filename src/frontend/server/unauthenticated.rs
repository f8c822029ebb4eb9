//! Memory and time limits for connections that have not authenticated yet.
//!
//! Invariant: they use none of the resources of authenticated clients. While waiting for input they keep only a copy of
//! the bytes received, not the reactor's buffers. Together they may use [`SHARED_BYTES`] beyond [`FREE_BYTES`] each.
//! They are closed after [`LOGIN_TIMEOUT`], and the oldest is evicted when the connection limit is reached
//! (`session::ClientRegistry`).
//! Invariant: every `AUTH` and `HELLO` that Redis accepts is accepted: up to 10 arguments and a password of up to 16
//! KB.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_base::types::Span;
use annulus_resp::RequestLimits;

use crate::server::buffer_pool::BufferSet;

/// Time allowed for a connection to authenticate.
pub(super) const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Request limits that fit the longest password and the arguments around it.
pub(super) const LIMITS: RequestLimits = RequestLimits { argument_bytes: 16 << 10, request_bytes: 24 << 10 };

/// Bytes that each connection may always use.
const FREE_BYTES: usize = 1 << 10;
/// Bytes that all connections together may use beyond their allowance.
const SHARED_BYTES: usize = 4 << 20;

/// Sent to a connection that is closed because the shared budget is exhausted.
pub(super) const BUDGET_FULL_REPLY: &[u8] = b"-ERR too many unauthenticated connections with incomplete requests\r\n";

/// Bytes used by all unauthenticated connections beyond their allowance.
#[derive(Debug, Default)]
pub(super) struct LoginBudget(AtomicUsize);

/// The start time and partial input of a connection that has not authenticated yet.
pub(super) struct PendingLogin {
    /// When the connection was opened or lost its authentication.
    pub(super) since: Duration,
    budget: Arc<LoginBudget>,
    counted: usize,
    input: Vec<u8>,
    spans: Vec<Span>,
}

impl PendingLogin {
    pub(super) fn new(budget: &Arc<LoginBudget>, since: Duration) -> Box<Self> {
        Box::new(PendingLogin { since, budget: Arc::clone(budget), counted: 0, input: Vec::new(), spans: Vec::new() })
    }

    /// Copies an incomplete request out of `work`. Returns `false` if it exceeds the budget.
    pub(super) fn save_input(&mut self, work: &BufferSet) -> bool {
        let bytes = work.input.len() + size_of_val(work.spans.as_slice());
        if !self.reserve(bytes.saturating_sub(FREE_BYTES)) {
            return false;
        }
        (self.input, self.spans) = (work.input.as_slice().into(), work.spans.as_slice().into());
        true
    }

    /// Puts the saved input in front of the newly received bytes.
    pub(super) fn restore_input(&mut self, work: &mut BufferSet) {
        if !self.input.is_empty() {
            work.input.splice(..0, std::mem::take(&mut self.input));
            work.spans = std::mem::take(&mut self.spans);
        }
    }

    /// Replaces this connection's reservation with `bytes`, and returns whether the total is within the budget.
    fn reserve(&mut self, bytes: usize) -> bool {
        self.budget.0.fetch_sub(self.counted, Ordering::Relaxed);
        let before = self.budget.0.fetch_add(bytes, Ordering::Relaxed);
        self.counted = bytes;
        bytes == 0 || before + bytes <= SHARED_BYTES
    }
}

impl Drop for PendingLogin {
    fn drop(&mut self) {
        self.budget.0.fetch_sub(self.counted, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    use super::{FREE_BYTES, LoginBudget, PendingLogin, SHARED_BYTES};
    use crate::server::buffer_pool::BufferSet;

    #[test]
    fn pending_logins_share_a_budget_above_their_allowance() {
        let budget = Arc::<LoginBudget>::default();
        let work = |bytes| BufferSet { input: vec![b'x'; bytes], ..BufferSet::default() };
        let long = work(FREE_BYTES + SHARED_BYTES / 4);
        let mut logins: Vec<_> = (0..5).map(|_| PendingLogin::new(&budget, Duration::ZERO)).collect();
        let kept: Vec<bool> = logins.iter_mut().map(|login| login.save_input(&long)).collect();
        assert_eq!(kept, [true, true, true, true, false]);
        assert!(logins[4].save_input(&work(FREE_BYTES)), "a short login has room however many there are");
        let mut again = work(3);
        logins[0].restore_input(&mut again);
        assert_eq!(again.input.len(), long.input.len() + 3);
        drop(logins);
        assert_eq!(budget.0.load(Ordering::Relaxed), 0);
    }
}
