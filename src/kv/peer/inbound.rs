//! An inbound peer connection: reads requests, passes them to the service and sends the responses.
//!
//! Invariant: reading stops only while too many responses are unsent, and the peer always reads those. Requests in progress never
//! stop it, because they may be waiting for a later one (`admission.rs`).

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use annulus_base::types::Epoch;
use annulus_env::Stream;
use annulus_model::causality::Time;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Duration, Instant, Sleep, sleep_until};
use tokio_util::io::poll_read_buf;
use tokio_util::sync::CancellationToken;

use crate::peer::admission::{Admission, Arrival, Permit};
use crate::peer::error::LinkError;
use crate::peer::large_frames::{LargeFrames, resume_later};
use crate::peer::outbound::{MAX_IDLE_BUFFER_BYTES, READ_BYTES, flush};
use crate::peer::progress::{INTERVAL, InputProgress, OVERDUE_ID, PROGRESS_ID};
use crate::peer::stats::Stats;
use crate::peer::{
    IncomingRequest, LocalIdentity, Options, PeerService, RemoteNode, RequestClass, ResponseFuture, ServiceResponse,
};
use crate::wire::{
    BODY_LIMIT, Frame, FrameDecoder, FrameHeader, MessageBuilder, MessageKind, PeerMessage, Refusal, RefusalReason,
    RefusedFrame, WireError, put_frame,
};

/// Maximum number of requests passed to the service at once for prefetching.
const PREFETCH_REQUESTS: usize = 32;
/// Older progress of a stall is not reported, because the peer takes it for present.
const MAX_PROGRESS_AGE: Duration = Duration::from_millis(500);

/// A connection on which a peer sends requests.
pub(super) struct InboundLink<'a> {
    service: &'a dyn PeerService,
    stats: &'a Stats,
    local: &'a LocalIdentity,
    from: RemoteNode,
    stream: Box<dyn Stream>,
    admission: Admission,
    max_unsent_bytes: usize,
    /// A large response counts as this fraction of its size, so that a few of them do not make all other requests wait.
    large_divisor: usize,
    /// The timeout while the peer pings as often as in a small cluster.
    idle_timeout: Duration,
    /// Whether the peer has opened a newer connection. It has probably given this one up, so no long silence is allowed.
    is_superseded: bool,
    frames: FrameDecoder,
    progress: InputProgress,
    /// The requests with a deadline up to this time have been reported.
    overdue_until: Instant,
    /// Decoded requests that have not started, in reverse order.
    arrived: Vec<Frame>,
    serving: FuturesUnordered<Serving<'a>>,
    output: Vec<u8>,
    /// The large responses that are sent in fragments.
    fragmented: LargeFrames,
    last_received: Instant,
    timer: Pin<Box<Sleep>>,
}

/// A request in progress.
struct Serving<'a> {
    kind: MessageKind,
    request: u64,
    arrived_at: Instant,
    deadline: Instant,
    permit: Permit,
    future: ResponseFuture<'a>,
}

struct Served {
    kind: MessageKind,
    request: u64,
    permit: Permit,
    response: ServiceResponse,
}

impl Future for Serving<'_> {
    type Output = Served;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Served> {
        let response = ready!(self.future.as_mut().poll(context));
        Poll::Ready(Served { kind: self.kind, request: self.request, permit: self.permit, response })
    }
}

impl<'a> InboundLink<'a> {
    pub(super) fn new(
        service: &'a dyn PeerService,
        stats: &'a Stats,
        stream: Box<dyn Stream>,
        from: RemoteNode,
        options: &Options,
        local: &'a LocalIdentity,
    ) -> Self {
        let now = Instant::now();
        // A live peer sends requests or pings. Twice its own timeout leaves room for delays.
        let idle = 2 * (options.ping_after + options.ping_timeout);
        // A node without a cluster only needs to describe itself.
        let is_joining = from.cluster.is_none();
        let frame_bytes = if is_joining { options.joining_frame_bytes } else { options.frame_bytes };
        let bytes = if is_joining { options.joining_frame_bytes } else { options.serving_bytes };
        InboundLink {
            service,
            stats,
            local,
            from,
            stream,
            admission: Admission::new(options, is_joining),
            max_unsent_bytes: bytes,
            large_divisor: options.large_serving_factor(),
            idle_timeout: idle,
            is_superseded: false,
            frames: FrameDecoder::new(frame_bytes),
            progress: InputProgress::default(),
            overdue_until: now,
            arrived: Vec::new(),
            serving: FuturesUnordered::new(),
            output: Vec::new(),
            fragmented: LargeFrames::default(),
            last_received: now,
            timer: Box::pin(sleep_until(now + idle)),
        }
    }

    /// Serves the connection until it ends, and returns the reason.
    pub(super) async fn run(mut self, superseded: &CancellationToken) -> LinkError {
        let mut superseded = pin!(superseded.cancelled());
        poll_fn(|context| {
            if self.idle_factor() > 1 && superseded.as_mut().poll(context).is_ready() {
                self.is_superseded = true;
                self.timer.as_mut().reset(self.last_received + self.idle_timeout);
            }
            self.poll_link(context)
        })
        .await
    }

    fn idle_factor(&self) -> u32 {
        if self.is_superseded || self.from.cluster.is_none() { 1 } else { self.local.idle_factor() }
    }

    fn poll_link(&mut self, context: &mut Context<'_>) -> Poll<LinkError> {
        self.admission.begin_turn();
        loop {
            if let Poll::Ready(broken) = self.receive(context) {
                return Poll::Ready(broken);
            }
            let has_stopped_reading = !self.may_read();
            self.queue_finished(context);
            if self.last_received >= self.overdue_until + INTERVAL {
                self.report_progress();
            }
            if let Err(error) = self.send(context) {
                return Poll::Ready(error.into());
            }
            if self.may_read() && (has_stopped_reading || self.admission.has_next()) {
                // There is room again, and input that arrived meanwhile causes no second wakeup.
                continue;
            }
            if self.admission.needs_turn() {
                resume_later(context);
            }
            let timeout = self.idle_timeout * self.idle_factor();
            if self.timer.deadline() < self.last_received + timeout {
                let next = self.last_received + timeout;
                self.timer.as_mut().reset(next);
            }
            ready!(self.timer.as_mut().poll(context));
            return Poll::Ready(LinkError::Silent(timeout));
        }
    }

    /// Whether there is room for the response to another request.
    fn may_read(&self) -> bool {
        self.output.len() + self.fragmented.bytes() / self.large_divisor < self.max_unsent_bytes
    }

    /// Starts buffered requests and reads more, while there is room.
    fn receive(&mut self, context: &mut Context<'_>) -> Poll<LinkError> {
        loop {
            self.start_waiting(context);
            while self.may_read() {
                match self.next_request() {
                    Ok(Some(frame)) => self.admit(frame, context),
                    Ok(None) => break,
                    Err(error) => return Poll::Ready(error.into()),
                }
            }
            if !self.may_read() {
                return Poll::Pending;
            }
            if self.progress.observe(self.last_received, self.frames.is_incomplete()) {
                self.put_pong(PROGRESS_ID, Epoch(0), Time::ZERO);
            }
            let input = self.frames.input();
            input.reserve(READ_BYTES);
            match ready!(poll_read_buf(Pin::new(&mut *self.stream), context, input)) {
                Ok(0) => return Poll::Ready(LinkError::Closed),
                Ok(count) => Stats::add(&self.stats.received_bytes, count as u64),
                Err(error) => return Poll::Ready(error.into()),
            }
            self.last_received = Instant::now();
        }
    }

    fn next_request(&mut self) -> Result<Option<Frame>, WireError> {
        if self.arrived.is_empty() {
            while self.arrived.len() < PREFETCH_REQUESTS
                && let Some(frame) = self.frames.next_frame()?
            {
                self.arrived.push(frame);
            }
            self.service.prefetch(&self.from, &self.arrived);
            self.arrived.reverse();
        }
        Ok(self.arrived.pop())
    }

    /// Starts a new request, queues it or refuses it.
    fn admit(&mut self, frame: Frame, context: &mut Context<'_>) {
        let FrameHeader { kind, request, epoch, time, .. } = frame.header;
        if kind == MessageKind::Ping {
            return self.put_pong(request, epoch, time);
        }
        Stats::add(&self.stats.requests, 1);
        let class = self.service.classify(&frame);
        let arrival = Arrival { frame, class, time: self.last_received, active_time: self.admission.active_time() };
        if self.admission.may_start(class) {
            return self.start_request(arrival, context);
        }
        if self.admission.is_overloaded(class) {
            // The requests that have filled the class may not have had a turn yet.
            self.queue_finished(context);
            self.start_waiting(context);
        }
        if self.admission.is_overloaded(class) {
            let refusal = Refusal { reason: RefusalReason::Busy, text: "too many requests are waiting" };
            let message = PeerMessage::refused(&RefusedFrame { refusal, payload: &[] });
            self.queue_response(kind, request, ServiceResponse { message, epoch, time: Time::ZERO });
        } else {
            self.admission.queue(arrival);
        }
    }

    fn put_pong(&mut self, request: u64, epoch: Epoch, time: Time) {
        let header = FrameHeader { kind: MessageKind::Pong, request, epoch, time, time_left_ms: 0 };
        put_frame(&mut self.output, &header, &[]);
    }

    /// Reports the progress of a write stall, and the requests that have been here for their whole timeout without any. Only writes and
    /// urgent ones are timed by progress. No timer is needed, because a peer that awaits responses sends pings.
    fn report_progress(&mut self) {
        let since = std::mem::replace(&mut self.overdue_until, self.last_received);
        let stall = if self.serving.is_empty() { None } else { self.service.stall_progress() };
        if stall.is_some_and(|progress| progress > since && progress.elapsed() < MAX_PROGRESS_AGE) {
            self.put_pong(PROGRESS_ID, Epoch(0), Time::ZERO);
        }
        let extend = |arrived_at: Instant, deadline: Instant| {
            deadline + stall.map_or(Duration::ZERO, |progress| progress.saturating_duration_since(arrived_at))
        };
        let is_reported = |kind, class| kind == MessageKind::Write || class == RequestClass::Urgent;
        let running = self.serving.iter().filter(|it| is_reported(it.kind, it.permit.class));
        let classes = [RequestClass::Replica, RequestClass::Shared, RequestClass::Urgent];
        let waiting = classes.into_iter().flat_map(|class| self.admission.waiting(class));
        let waiting = waiting.filter(|it| is_reported(it.frame.header.kind, it.class));
        let waiting = waiting.map(|it| (it.frame.header.request, extend(it.time, it.deadline())));
        let requests = running.map(|it| (it.request, extend(it.arrived_at, it.deadline))).chain(waiting);
        let overdue =
            Vec::from_iter(requests.filter(|(_, deadline)| since < *deadline && *deadline <= self.overdue_until));
        for (request, _) in overdue {
            self.put_pong(OVERDUE_ID, Epoch(request), Time::ZERO);
        }
    }

    fn start_waiting(&mut self, context: &mut Context<'_>) {
        while self.may_read()
            && let Some(arrival) = self.admission.next_waiting()
        {
            self.start_request(arrival, context);
        }
    }

    fn start_request(&mut self, arrival: Arrival, context: &mut Context<'_>) {
        let deadline = arrival.deadline();
        let queued = self.admission.active_time().saturating_sub(arrival.active_time);
        let Arrival { frame, class, time: arrived_at, .. } = arrival;
        let FrameHeader { kind, request, .. } = frame.header;
        let bytes = frame.body.len();
        let mut future = self.service.serve(IncomingRequest { from: self.from, deadline, queued, frame });
        // Most reads complete at once and need no tracking.
        if kind == MessageKind::Read
            && let Poll::Ready(response) = future.as_mut().poll(context)
        {
            return self.queue_response(kind, request, response);
        }
        let permit = self.admission.acquire(class, bytes);
        self.serving.push(Serving { kind, request, arrived_at, deadline, permit, future });
    }

    /// Queues the responses that are ready.
    fn queue_finished(&mut self, context: &mut Context<'_>) {
        while let Poll::Ready(Some(served)) = self.serving.poll_next_unpin(context) {
            let Served { kind, request, permit, response } = served;
            self.admission.release(permit);
            self.queue_response(kind, request, response);
        }
    }

    fn queue_response(&mut self, kind: MessageKind, request: u64, response: ServiceResponse) {
        Stats::add(&self.stats.responses, 1);
        let ServiceResponse { message, epoch, time } = response;
        let message = limit_response(BODY_LIMIT, kind, message);
        assert!(kind.is_answered_by(message.kind()), "{:?} is not a response to {kind:?}", message.kind());
        let header = FrameHeader { kind: message.kind(), request, epoch, time, time_left_ms: 0 };
        if let Some(body) = message.divisible_body()
            && self.from.cluster.is_some()
        {
            self.fragmented.push(header, body.clone());
        } else {
            put_frame(&mut self.output, &header, message.body());
        }
    }

    /// Writes until the output is empty or the socket is full, and then one fragment.
    fn send(&mut self, context: &mut Context<'_>) -> std::io::Result<()> {
        self.write_output(context)?;
        if !self.fragmented.is_empty() && self.output.is_empty() {
            self.fragmented.put_next(&mut self.output);
            self.write_output(context)?;
            if self.output.is_empty() {
                resume_later(context);
            }
        }
        flush(&mut *self.stream, context)
    }

    fn write_output(&mut self, context: &mut Context<'_>) -> std::io::Result<()> {
        let mut sent = 0;
        while let Some(unsent) = self.output.get(sent..).filter(|unsent| !unsent.is_empty()) {
            match Pin::new(&mut *self.stream).poll_write(context, unsent) {
                Poll::Pending => break,
                Poll::Ready(Ok(0)) => return Err(std::io::ErrorKind::WriteZero.into()),
                Poll::Ready(count) => sent += count?,
            }
        }
        Stats::add(&self.stats.sent_bytes, sent as u64);
        self.output.drain(..sent);
        if self.output.is_empty() && self.output.capacity() > MAX_IDLE_BUFFER_BYTES {
            self.output = Vec::new();
        }
        Ok(())
    }
}

/// Returns `message`, or a substitute response to a request of `kind` if it exceeds `limit`.
fn limit_response(limit: usize, kind: MessageKind, message: PeerMessage) -> PeerMessage {
    if message.body().len() <= limit {
        message
    } else if kind == MessageKind::Forward {
        // A refusal means that nothing was done, so the sender would execute the commands again elsewhere. A response
        // without replies means that the outcome is unknown.
        MessageBuilder::new(MessageKind::ForwardAnswer).finish()
    } else {
        let refusal = Refusal { reason: RefusalReason::Failed, text: "the response is too long for one message" };
        PeerMessage::refused(&RefusedFrame { refusal, payload: &[] })
    }
}

#[cfg(test)]
mod tests {
    use super::limit_response;
    use crate::wire::{MessageBuilder, MessageKind, PeerMessage, Reply};

    #[test]
    fn oversized_forward_response_is_never_a_refusal() {
        let mut replies = MessageBuilder::new(MessageKind::ForwardAnswer);
        replies.push(&Reply::Bytes(&[b'x'; 100]));
        let replies = replies.finish();
        assert_eq!(limit_response(200, MessageKind::Forward, replies.clone()), replies);
        assert_eq!(
            limit_response(50, MessageKind::Forward, replies),
            MessageBuilder::new(MessageKind::ForwardAnswer).finish()
        );
        assert_eq!(
            limit_response(50, MessageKind::Cold, PeerMessage::cold_answer(1, &[0; 100])).kind(),
            MessageKind::Refused
        );
    }
}
