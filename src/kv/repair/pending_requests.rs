//! Tracks a worker's outstanding requests to other members, and wakes the worker when a response arrives.
//!
//! Invariant: each request completes exactly once: with its frame, or with nothing if it could not be sent, was not
//! answered or was abandoned.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};

use annulus_base::types::NodeNumber;
use annulus_env::worker;

use crate::peer::CallContext;
use crate::repair::{PendingResponse, RepairTransport};
use crate::wire::{Frame, PeerMessage};

/// Wakes a worker when a response arrives. A wake-up before the worker is set is harmless, because workers also poll.
#[derive(Default)]
pub struct ResponseWaker(OnceLock<worker::WorkerWaker>);

impl ResponseWaker {
    /// Sets the worker to wake. Called once, at startup.
    pub fn set_worker(&self, worker: worker::WorkerWaker) {
        drop(self.0.set(worker));
    }
}

impl Wake for ResponseWaker {
    fn wake(self: Arc<Self>) {
        if let Some(worker) = self.0.get() {
            worker.wake();
        }
    }
}

/// Outstanding requests, each with a caller-defined tag.
pub(super) struct PendingRequests<T> {
    sent: Vec<(NodeNumber, T, PendingResponse)>,
}

impl<T> Default for PendingRequests<T> {
    fn default() -> Self {
        PendingRequests { sent: Vec::new() }
    }
}

/// A completed request: the member, the tag and the response, if there was one.
pub(super) type CompletedRequest<T> = (NodeNumber, T, Option<Frame>);

impl<T> PendingRequests<T> {
    /// Sends a request. Returns the tag as the error if it cannot be sent now.
    pub(super) fn send(
        &mut self,
        node: NodeNumber,
        tag: T,
        message: &PeerMessage,
        terms: &CallContext,
        transport: &dyn RepairTransport,
    ) -> Result<(), T> {
        match transport.request(node, message, terms) {
            Ok(response) => {
                self.sent.push((node, tag, response));
                Ok(())
            }
            Err(_) => Err(tag),
        }
    }

    /// Returns the requests completed since the last call. `waker_source` is woken when more complete.
    pub(super) fn collect(&mut self, waker_source: &Arc<ResponseWaker>) -> Vec<CompletedRequest<T>> {
        let waker = Waker::from(Arc::clone(waker_source));
        let mut context = Context::from_waker(&waker);
        let mut completed = Vec::new();
        let mut waiting = Vec::new();
        for (node, tag, mut response) in self.sent.drain(..) {
            match Pin::new(&mut response).poll(&mut context) {
                Poll::Pending => waiting.push((node, tag, response)),
                Poll::Ready(answer) => completed.push((node, tag, answer.ok())),
            }
        }
        self.sent = waiting;
        completed
    }

    /// Whether no request is outstanding.
    pub(super) fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }

    /// Abandons all outstanding requests and returns their number.
    pub(super) fn abandon(&mut self) -> usize {
        self.sent.drain(..).count()
    }
}
