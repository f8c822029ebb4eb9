//! The send queue of one peer: unsent bytes, pending requests and their wakers.
//!
//! This is the only state that callers share with the connection's task.
//!
//! Invariant: `taken + queue.len()` is the stream position of the next frame, so a request's position shows whether any
//! of its bytes was sent. For a request in fragments it is a lower bound, so that one may be unsent and not reported so.
//! Invariant: forwarded commands leave half of the queue to the requests that they wait for.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use annulus_base::types::Epoch;
use annulus_model::causality::Time;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::peer::large_frames::LargeFrames;
use crate::peer::progress::{OVERDUE_ID, PROGRESS_ID};
use crate::peer::request_slab::{InFlightRequest, RequestSlab};
use crate::peer::{CallError, LatencyHistogram, LocalIdentity, Options, RequestClass, Responsiveness, Stats};
use crate::thresholds::Threshold;
use crate::wire::{FRAME_OVERHEAD, Frame, FrameHeader, MessageKind, PeerMessage, put_frame};

/// The request ID of pings. No request has it, because no slab grows that large.
pub(super) const PING_ID: u64 = u64::MAX;

/// What all requests of a batch share, so that the clocks are read only once.
#[derive(Clone, Copy, Debug)]
pub struct CallContext {
    /// The epoch of the sender's topology.
    pub epoch: Epoch,
    /// The sender's hybrid logical clock.
    pub time: Time,
    /// The current time on the timer clock.
    pub now: Instant,
    /// When the sender gives up.
    pub deadline: Instant,
}

impl CallContext {
    /// Returns the milliseconds until the deadline, rounded up and saturated.
    fn time_left_ms(&self) -> u32 {
        let left = self.deadline.saturating_duration_since(self.now);
        u32::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
    }
}

/// The send queue and pending requests of one peer.
pub(super) struct SendQueue {
    max_bytes: usize,
    max_large_bytes: usize,
    max_requests: usize,
    /// No more is forwarded than the peer's backlog holds, because a refused command would be sent again.
    max_forwarded_bytes: usize,
    large_divisor: usize,
    pub(super) local: Arc<LocalIdentity>,
    pub(super) stats: Stats,
    state: Mutex<State>,
    latency: Mutex<LatencyHistogram>,
}

#[derive(Default)]
struct State {
    is_open: bool,
    opened_at: Option<Instant>,
    buffer: Vec<u8>,
    /// Bytes of `buffer` that belong to large requests.
    large_bytes: usize,
    /// The large requests that are sent in fragments.
    fragmented: LargeFrames,
    /// Bytes that the connection's task has taken from the queue.
    taken: u64,
    slots: RequestSlab,
    /// When anything last arrived from the peer.
    last_received: Option<Instant>,
    /// When a transfer in either direction last made progress.
    last_progress: Option<Instant>,
    /// Since when the peer has sent no response although requests are pending.
    due_since: Option<Instant>,
    /// Since when a ping has been unanswered.
    pinged_at: Option<Instant>,
    /// A lower bound on the deadlines of requests in flight.
    earliest: Option<Instant>,
    /// The waker of the connection's task, while it waits for more to send.
    task: Option<Waker>,
}

/// The queue's state when the connection's task takes from it.
pub(super) struct QueueSnapshot {
    /// A lower bound on the deadlines of requests in flight.
    pub(super) earliest: Option<Instant>,
    /// Since when responses have been due.
    pub(super) due_since: Option<Instant>,
    /// The stream position after the bytes taken.
    pub(super) end: u64,
    /// Whether fragments remain to be taken.
    pub(super) has_fragments: bool,
}

impl SendQueue {
    pub(super) fn new(options: &Options, local: Arc<LocalIdentity>) -> Self {
        SendQueue {
            max_bytes: options.queue_bytes,
            max_large_bytes: options.large_queue_bytes(),
            max_requests: options.requests,
            max_forwarded_bytes: options.backlog_bytes,
            large_divisor: options.large_queue_factor(),
            local,
            stats: Stats::default(),
            state: Mutex::default(),
            latency: Mutex::default(),
        }
    }

    fn has_room(&self, state: &State, message: &PeerMessage) -> bool {
        let is_forward = message.kind() == MessageKind::Forward;
        let share = |limit: usize| if is_forward { limit.div_ceil(2) } else { limit };
        let bytes = message.body().len();
        let small_bytes = state.buffer.len() - state.large_bytes;
        let fits = match bytes > Threshold::LargeBodyBytes.get() {
            true => state.large_bytes + state.fragmented.bytes() < share(self.max_large_bytes),
            false => small_bytes == 0 || small_bytes + FRAME_OVERHEAD + bytes <= share(self.max_bytes),
        };
        // The last quarter is kept for small commands.
        let kept = if bytes > RequestClass::MAX_COMMAND_BYTES { self.max_forwarded_bytes / 4 } else { 0 };
        fits && state.slots.occupied() < share(self.max_requests)
            && (!is_forward || state.slots.forwarded_bytes() + kept < self.max_forwarded_bytes)
    }

    /// Queues a request.
    pub(super) fn call(
        self: &Arc<Self>,
        message: &PeerMessage,
        context: &CallContext,
    ) -> Result<PendingCall, CallError> {
        let frame_bytes = FRAME_OVERHEAD + message.body().len();
        let is_large = message.body().len() > Threshold::LargeBodyBytes.get();
        let mut state = self.state.lock();
        if !state.is_open {
            return Err(CallError::NotConnected);
        }
        if !self.has_room(&state, message) {
            Stats::add(&self.stats.overloaded, 1);
            return Err(CallError::Overloaded);
        }
        let position = state.taken + state.buffer.len() as u64;
        let forwarded_bytes = match message.kind() {
            MessageKind::Forward if is_large => frame_bytes / self.large_divisor,
            MessageKind::Forward => frame_bytes,
            _ => 0,
        };
        let waiting = InFlightRequest {
            kind: message.kind(),
            position,
            sent_at: context.now,
            deadline: context.deadline,
            progress_timeout: message.is_timed_by_progress().then(|| context.deadline - context.now),
            forwarded_bytes: forwarded_bytes.min(self.max_forwarded_bytes / 4),
        };
        let request = state.slots.insert(waiting);
        // A batch sends several rounds with one clock reading, so its time may be stale.
        let sent_at = state.last_received.map_or(context.now, |heard| heard.max(context.now));
        match message.kind() {
            MessageKind::Ping => state.pinged_at.get_or_insert(sent_at),
            _ => state.due_since.get_or_insert(sent_at),
        };
        let kind = message.kind();
        let time_left_ms = context.time_left_ms();
        let header = FrameHeader { kind, request, epoch: context.epoch, time: context.time, time_left_ms };
        if let Some(body) = message.divisible_body() {
            state.fragmented.push(header, body.clone());
        } else {
            put_frame(&mut state.buffer, &header, message.body());
            state.large_bytes += if is_large { frame_bytes } else { 0 };
        }
        state.earliest = Some(state.earliest.map_or(context.deadline, |earliest| earliest.min(context.deadline)));
        let task = state.task.take();
        drop(state);
        Stats::add(&self.stats.requests, u64::from(message.kind() != MessageKind::Ping));
        if let Some(task) = task {
            task.wake();
        }
        Ok(PendingCall { queue: Arc::clone(self), request: Some(request) })
    }

    /// Starts admitting requests, once a connection is established.
    pub(super) fn open(&self) {
        let mut state = self.state.lock();
        (state.is_open, state.opened_at) = (true, Some(Instant::now()));
        state.taken = 0;
        (state.last_received, state.due_since, state.pinged_at) = (Some(Instant::now()), None, None);
        Stats::add(&self.stats.connected, 1);
    }

    /// Admits no more requests on this connection. Those in flight continue.
    pub(super) fn stop_admitting(&self) {
        self.state.lock().is_open = false;
    }

    /// Fails every request and admits no more. `written` bytes of the stream may have been sent.
    pub(super) fn close(&self, written: u64) {
        let mut state = self.state.lock();
        state.is_open = false;
        (state.buffer, state.large_bytes, state.fragmented) = Default::default();
        state.earliest = None;
        state.task = None;
        let why = |waiting: &InFlightRequest| Some(CallError::Closed { maybe_sent: waiting.position < written });
        let (wakers, _) = state.slots.fail_matching(why);
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Moves the queued bytes to `output` if that is empty, and registers the task's waker. If `may_add_fragment` is set,
    /// adds one fragment and clears it.
    pub(super) fn take(&self, output: &mut Vec<u8>, may_add_fragment: &mut bool, task: &Waker) -> QueueSnapshot {
        let state = &mut *self.state.lock();
        if !state.fragmented.is_empty() && output.is_empty() && std::mem::take(may_add_fragment) {
            state.fragmented.put_next(&mut state.buffer);
        }
        if output.is_empty() && !state.buffer.is_empty() {
            std::mem::swap(output, &mut state.buffer);
            state.taken += output.len() as u64;
            state.large_bytes = 0;
        }
        match &mut state.task {
            Some(known) => known.clone_from(task),
            None => state.task = Some(task.clone()),
        }
        let has_fragments = !state.fragmented.is_empty();
        QueueSnapshot { earliest: state.earliest, due_since: state.due_since, end: state.taken, has_fragments }
    }

    /// Queues a ping, even if the queue is full.
    pub(super) fn ping(&self) {
        let header = FrameHeader {
            kind: MessageKind::Ping,
            request: PING_ID,
            epoch: Epoch(0),
            time: Time::ZERO,
            time_left_ms: 0,
        };
        let mut state = self.state.lock();
        state.pinged_at.get_or_insert_with(Instant::now);
        put_frame(&mut state.buffer, &header, &[]);
    }

    /// Delivers responses to their callers, and drops those that nobody waits for. Returns `false` if one does not
    /// match its request.
    pub(super) fn deliver(&self, frames: &mut Vec<Frame>, now: Instant) -> bool {
        let mut wakers = Vec::with_capacity(frames.len());
        let mut is_valid = true;
        let mut state = self.state.lock();
        let mut latency = self.latency.lock();
        (state.last_received, state.pinged_at) = (Some(now), None);
        // A pong is no progress on other requests.
        let responses = frames.iter().filter(|frame| frame.header.kind != MessageKind::Pong).count();
        Stats::add(&self.stats.responses, responses as u64);
        for frame in frames.drain(..) {
            let request = frame.header.request;
            is_valid &= frame.header.kind.is_answer();
            if request == PROGRESS_ID {
                state.last_progress = Some(now);
            } else if request == OVERDUE_ID && state.slots.end_extensions(frame.header.epoch.0, now) {
                state.earliest = Some(now);
            }
            if let Some(waiting) = state.slots.get(request) {
                is_valid &= waiting.kind.is_answered_by(frame.header.kind);
                if waiting.kind != MessageKind::Ping {
                    latency.record(now.saturating_duration_since(waiting.sent_at));
                }
                if is_valid {
                    wakers.extend(state.slots.complete(request, Ok(frame)));
                }
            }
        }
        if responses > 0 {
            state.due_since = (state.slots.in_flight() > 0).then_some(now);
        }
        drop((state, latency));
        wakers.into_iter().for_each(Waker::wake);
        is_valid
    }

    /// Records that more of a long response has arrived.
    pub(super) fn record_progress(&self, now: Instant) {
        self.state.lock().last_progress = Some(now);
    }

    /// Fails the requests whose deadline has passed.
    pub(super) fn expire(&self, now: Instant) {
        let mut state = self.state.lock();
        if let Some(progress) = state.last_progress {
            state.slots.extend_deadlines(progress);
        }
        let (wakers, count) =
            state.slots.fail_matching(|waiting| (waiting.deadline <= now).then_some(CallError::TimedOut));
        state.earliest = state.slots.earliest_deadline();
        drop(state);
        Stats::add(&self.stats.timed_out, count);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Whether the peer is connected.
    pub(super) fn is_open(&self) -> bool {
        self.state.lock().is_open
    }

    /// Returns the time since anything arrived, or `None` if the peer is not connected.
    #[cfg(test)]
    pub(super) fn silence(&self) -> Option<Duration> {
        let state = self.state.lock();
        if state.is_open { state.last_received.map(|heard| heard.elapsed()) } else { None }
    }

    pub(super) fn responsiveness(&self) -> Responsiveness {
        let state = self.state.lock();
        let heard = state.last_received;
        let due = state.due_since;
        let pinged = state.pinged_at;
        let last_progress = state.last_progress;
        let connected_at = state.opened_at;
        drop(state);
        let now = Instant::now();
        let since = |begun: Option<Instant>| begun.map_or(Duration::ZERO, |begun| now.saturating_duration_since(begun));
        let silence = since(heard);
        let overdue = since(due).max(since(pinged));
        let ping_overdue = since(pinged);
        let since_progress = last_progress.map(|progress| now.saturating_duration_since(progress));
        let latency = self.latency.lock();
        let p10 = latency.p10();
        let median = latency.median();
        let p99 = latency.p99();
        Responsiveness { p10, median, p99, silence, overdue, ping_overdue, since_progress, connected_at }
    }

    /// Returns the queued bytes and the number of requests in flight.
    pub(super) fn load(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.buffer.len() + state.fragmented.bytes(), state.slots.in_flight())
    }

    /// Returns a quantile of recent round-trip times.
    pub(super) fn quantile(&self, permille: u32) -> Option<Duration> {
        self.latency.lock().quantile(permille)
    }
}

/// A request in flight, which resolves to the response frame. Dropping it abandons the request, which may still be
/// executed.
#[must_use = "a dropped request has no response"]
pub struct PendingCall {
    queue: Arc<SendQueue>,
    request: Option<u64>,
}

impl Future for PendingCall {
    type Output = Result<Frame, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let request = self.request.expect("a call is not polled after its response");
        let result = self.queue.state.lock().slots.poll(request, context.waker());
        let Some(result) = result else { return Poll::Pending };
        self.request = None;
        Poll::Ready(result)
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        if let Some(request) = self.request {
            self.queue.state.lock().slots.abandon(request);
        }
    }
}
