//! Large messages that wait to be sent on a connection. They go out one fragment at a time, between the other frames,
//! so that a large value delays neither small requests nor pings.

use std::collections::VecDeque;
use std::pin::pin;
use std::task::Context;

use bytes::Bytes;

use crate::thresholds::Threshold;
use crate::wire::{FrameHeader, put_fragment};

/// The large messages of one connection, in order.
#[derive(Default)]
pub(super) struct LargeFrames {
    messages: VecDeque<(FrameHeader, Bytes)>,
    /// Bytes of the first body that have been sent.
    sent: usize,
    bytes: usize,
}

impl LargeFrames {
    /// The size of all bodies.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn push(&mut self, header: FrameHeader, body: Bytes) {
        self.bytes += body.len();
        self.messages.push_back((header, body));
    }

    /// Appends the next fragment to `output`, if there is one.
    pub(super) fn put_next(&mut self, output: &mut Vec<u8>) {
        let Some((header, body)) = self.messages.front() else { return };
        let end = body.len().min(self.sent + Threshold::FragmentBytes.get());
        put_fragment(output, header, &body[self.sent..end], end == body.len());
        self.sent = end;
        if end == body.len() {
            self.bytes -= end;
            self.sent = 0;
            self.messages.pop_front();
        }
    }
}

/// Has the task polled again once its reactor has polled the other sockets, which an immediate wakeup would put off.
#[cold]
pub(super) fn resume_later(context: &mut Context<'_>) {
    // The first poll schedules the wakeup.
    let _pending = pin!(tokio::task::yield_now()).poll(context);
}

#[cfg(test)]
mod tests {
    use annulus_base::types::Epoch;
    use annulus_model::causality::Time;

    use super::LargeFrames;
    use crate::thresholds::Threshold;
    use crate::wire::{FrameDecoder, FrameHeader, MessageKind, put_frame};

    fn header(request: u64) -> FrameHeader {
        FrameHeader { kind: MessageKind::Write, request, epoch: Epoch(1), time: Time::ZERO, time_left_ms: 5 }
    }

    #[test]
    fn small_frames_overtake_large_ones() {
        let body: Vec<u8> = (0..2 * Threshold::FragmentBytes.get() + 1).map(|index| (index % 251) as u8).collect();
        let mut large = LargeFrames::default();
        let mut stream = Vec::new();
        (1..=2).for_each(|request| large.push(header(request), body.clone().into()));
        large.put_next(&mut stream);
        put_frame(&mut stream, &header(3), b"small");
        while !large.is_empty() {
            large.put_next(&mut stream);
        }
        assert_eq!(large.bytes(), 0);
        let mut decoder = FrameDecoder::new(3 * Threshold::FragmentBytes.get());
        decoder.input().extend_from_slice(&stream);
        for (request, expected) in [(3, &b"small"[..]), (1, &body), (2, &body)] {
            let frame = decoder.next_frame().unwrap().unwrap();
            assert!(frame.header == header(request) && frame.body == expected, "request {request}");
        }
        let mut strict = FrameDecoder::new(2 * Threshold::FragmentBytes.get());
        strict.input().extend_from_slice(&stream);
        assert!(strict.next_frame().is_ok() && strict.next_frame().is_err(), "the limit covers the whole message");
    }
}
