//! An outbound peer connection: sends queued requests, delivers responses and expires late requests.
//!
//! One future drives both directions, so the stream needs no lock and a wakeup needs no second task. Each poll reads
//! what has arrived and sends everything queued in one write.
//!
//! After a period of silence the peer is pinged, sooner if responses are due. If it stays silent, the connection is
//! closed, whatever is in flight. The period is longer in a large cluster; see [`crate::peer::Peers::set_pings_rarely`].

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use annulus_env::Stream;
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::io::poll_read_buf;

use crate::peer::Options;
use crate::peer::error::LinkError;
use crate::peer::large_frames::resume_later;
use crate::peer::progress::InputProgress;
use crate::peer::send_queue::SendQueue;
use crate::peer::stats::Stats;
use crate::wire::{Frame, FrameDecoder};

/// Minimum buffer space for each read.
pub(super) const READ_BYTES: usize = 16 << 10;
/// A buffer that has grown beyond this is freed once it is empty.
pub(super) const MAX_IDLE_BUFFER_BYTES: usize = 1 << 20;

const _: () = assert!(READ_BYTES <= MAX_IDLE_BUFFER_BYTES);

/// A connection on which this node sends requests.
pub(super) struct OutboundLink<'a> {
    queue: &'a SendQueue,
    stream: Box<dyn Stream>,
    ping_after: Duration,
    ping_due_after: Duration,
    ping_timeout: Duration,
    output: Vec<u8>,
    /// Bytes of `output` that have been written.
    sent: usize,
    /// Bytes of the stream that may have been sent.
    maybe_sent: u64,
    frames: FrameDecoder,
    progress: InputProgress,
    responses: Vec<Frame>,
    last_received: Instant,
    /// Since when responses have been due.
    due_since: Option<Instant>,
    pinged_at: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl<'a> OutboundLink<'a> {
    pub(super) fn new(queue: &'a SendQueue, stream: Box<dyn Stream>, options: &Options) -> Self {
        let now = Instant::now();
        OutboundLink {
            queue,
            stream,
            ping_after: options.ping_after,
            ping_due_after: options.ping_due_after,
            ping_timeout: options.ping_timeout,
            output: Vec::new(),
            sent: 0,
            maybe_sent: 0,
            frames: FrameDecoder::new(options.frame_bytes),
            progress: InputProgress::default(),
            responses: Vec::new(),
            last_received: now,
            due_since: None,
            pinged_at: None,
            timer: Box::pin(sleep_until(now + options.ping_after)),
        }
    }

    /// Serves the connection until it ends, and returns the reason. Requests are admitted before `opened` is called.
    pub(super) async fn run(mut self, opened: impl FnOnce()) -> LinkError {
        self.queue.open();
        let mut guard = CloseGuard { queue: self.queue, maybe_sent: 0 };
        opened();
        poll_fn(|context| {
            let polled = self.poll_link(context);
            guard.maybe_sent = self.maybe_sent;
            polled
        })
        .await
    }

    fn poll_link(&mut self, context: &mut Context<'_>) -> Poll<LinkError> {
        loop {
            if let Poll::Ready(broken) = self.receive(context) {
                return Poll::Ready(broken);
            }
            // Send last, to include requests that were queued while responses were delivered.
            let earliest = match self.send(context) {
                Ok(earliest) => earliest,
                Err(error) => return Poll::Ready(error.into()),
            };
            ready!(self.poll_timer(context, earliest));
            if let Some(broken) = self.on_timer(Instant::now()) {
                return Poll::Ready(broken);
            }
        }
    }

    /// Writes until the queue is empty or the socket is full, but at most one fragment. Returns the earliest deadline.
    fn send(&mut self, context: &mut Context<'_>) -> std::io::Result<Option<Instant>> {
        let mut may_add_fragment = true;
        loop {
            let taken = self.queue.take(&mut self.output, &mut may_add_fragment, context.waker());
            self.due_since = taken.due_since;
            let unsent = self.output.get(self.sent..).unwrap_or(&[]);
            if unsent.is_empty() {
                if taken.has_fragments {
                    resume_later(context);
                }
                return flush(&mut *self.stream, context).map(|()| taken.earliest);
            }
            match Pin::new(&mut *self.stream).poll_write(context, unsent) {
                Poll::Pending => return Ok(taken.earliest),
                Poll::Ready(Ok(0)) => return Err(std::io::ErrorKind::WriteZero.into()),
                Poll::Ready(Ok(count)) => {
                    self.sent += count;
                    self.maybe_sent += count as u64;
                    Stats::add(&self.queue.stats.sent_bytes, count as u64);
                }
                Poll::Ready(Err(error)) => {
                    // It is unknown how much the socket accepted.
                    self.maybe_sent = taken.end;
                    return Err(error);
                }
            }
            if self.sent == self.output.len() {
                self.sent = 0;
                self.output.clear();
                if self.output.capacity() > MAX_IDLE_BUFFER_BYTES {
                    self.output = Vec::new();
                }
            }
        }
    }

    /// Reads all available input and delivers the responses.
    fn receive(&mut self, context: &mut Context<'_>) -> Poll<LinkError> {
        loop {
            let input = self.frames.input();
            input.reserve(READ_BYTES);
            let count = match ready!(poll_read_buf(Pin::new(&mut *self.stream), context, input)) {
                Ok(0) => return Poll::Ready(LinkError::Closed),
                Ok(count) => count,
                Err(error) => return Poll::Ready(error.into()),
            };
            let now = Instant::now();
            (self.last_received, self.pinged_at) = (now, None);
            Stats::add(&self.queue.stats.received_bytes, count as u64);
            let decoded = self.decode_responses();
            if self.progress.observe(now, self.frames.is_incomplete()) {
                self.queue.record_progress(now);
            }
            if !self.queue.deliver(&mut self.responses, now) {
                return Poll::Ready(LinkError::UnexpectedResponse);
            }
            if let Err(broken) = decoded {
                return Poll::Ready(broken);
            }
        }
    }

    fn decode_responses(&mut self) -> Result<(), LinkError> {
        while let Some(frame) = self.frames.next_frame()? {
            self.responses.push(frame);
        }
        Ok(())
    }

    /// Polls the timer for the next deadline, ping or ping timeout.
    fn poll_timer(&mut self, context: &mut Context<'_>, earliest: Option<Instant>) -> Poll<()> {
        let silent = self.pinged_at.map_or_else(|| self.ping_at(), |pinged| pinged + self.ping_timeout);
        let next = earliest.map_or(silent, |earliest| earliest.min(silent));
        // A timer that fires early finds nothing to do, which is cheaper than resetting it for every response.
        if self.timer.deadline() > next || self.timer.is_elapsed() {
            self.timer.as_mut().reset(next);
        }
        self.timer.as_mut().poll(context)
    }

    /// Returns when to ping the peer if nothing arrives until then.
    fn ping_at(&self) -> Instant {
        let idle = self.last_received + self.ping_after * self.queue.local.idle_factor();
        self.due_since.map_or(idle, |due| idle.min(due.max(self.last_received) + self.ping_due_after))
    }

    /// Expires requests, and sends or times out a ping, as due at `now`.
    fn on_timer(&mut self, now: Instant) -> Option<LinkError> {
        self.queue.expire(now);
        match self.pinged_at {
            Some(pinged) => (now >= pinged + self.ping_timeout).then(|| LinkError::Silent(now - self.last_received)),
            None => {
                if now >= self.ping_at() {
                    self.queue.ping();
                    self.pinged_at = Some(now);
                }
                None
            }
        }
    }
}

/// Sends what `stream` has buffered. If the socket is full, the task is woken once it has room.
pub(super) fn flush(stream: &mut dyn Stream, context: &mut Context<'_>) -> std::io::Result<()> {
    match Pin::new(stream).poll_flush(context) {
        Poll::Ready(flushed) => flushed,
        Poll::Pending => Ok(()),
    }
}

/// Fails all requests when the connection ends or its future is dropped.
struct CloseGuard<'a> {
    queue: &'a SendQueue,
    maybe_sent: u64,
}

impl Drop for CloseGuard<'_> {
    fn drop(&mut self) {
        self.queue.close(self.maybe_sent);
    }
}
