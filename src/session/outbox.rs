//! A connection's queue of push messages: pub/sub messages and other output that is not a reply.
//!
//! Other tasks append whole messages and wake the connection's task ([`crate::session::Client::push_message`]), which
//! sends them between two replies.
//!
//! Invariant: no wake-up is lost. The task checks the outbox after registering its waker, and sleeps only if it is
//! empty then.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use annulus_resp::split_replies;
use parking_lot::Mutex;

/// The pending push messages of one connection.
#[derive(Default)]
pub(crate) struct Outbox {
    /// Their size in bytes, which every wait for a request reads without taking the lock.
    pending: AtomicUsize,
    /// When the pending output exceeded the soft limit, in milliseconds since the Unix epoch; 0 if it is within the
    /// limit.
    pub(super) over_soft_limit_since_ms: AtomicU64,
    messages: Mutex<Vec<u8>>,
}

/// Capacity that an empty outbox keeps.
const RETAINED_CAPACITY: usize = 4 << 10;

impl Outbox {
    /// Returns the size of the pending messages.
    #[inline]
    #[must_use]
    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending.load(Ordering::Acquire)
    }

    /// Records that the connection's output was sent. Resets the soft limit timer if no message is pending.
    #[inline]
    pub(crate) fn mark_flushed(&self) {
        if self.over_soft_limit_since_ms.load(Ordering::Relaxed) > 0 && self.pending_bytes() == 0 {
            self.over_soft_limit_since_ms.store(0, Ordering::Relaxed);
        }
    }

    /// Appends a message and returns the new pending size.
    pub(super) fn push(&self, message: &[u8]) -> usize {
        let mut messages = self.messages.lock();
        messages.extend_from_slice(message);
        self.pending.store(messages.len(), Ordering::Release);
        messages.len()
    }

    /// Keeps the messages that `keep` accepts. It gets each without its type byte, which becomes that of `protocol`.
    pub(super) fn retain(&self, protocol: u8, mut keep: impl FnMut(&[u8]) -> bool) {
        let mut messages = self.messages.lock();
        let all = std::mem::take(&mut *messages);
        for message in split_replies(&all).filter(|message| keep(&message[1..])) {
            let is_push = matches!(message[0], b'*' | b'>');
            let marker = if protocol == 3 { b'>' } else { b'*' };
            messages.push(if is_push { marker } else { message[0] });
            messages.extend_from_slice(&message[1..]);
        }
        self.pending.store(messages.len(), Ordering::Release);
    }

    /// Moves all messages to the end of `output`.
    pub(crate) fn move_into(&self, output: &mut Vec<u8>) {
        let mut messages = self.messages.lock();
        self.pending.store(0, Ordering::Release);
        if output.is_empty() && messages.len() > RETAINED_CAPACITY {
            std::mem::swap(output, &mut messages);
        } else {
            output.append(&mut messages);
        }
        messages.shrink_to(RETAINED_CAPACITY);
    }
}

#[cfg(test)]
mod tests {
    use super::{Outbox, RETAINED_CAPACITY};

    #[test]
    fn messages_are_delivered_in_order_once() {
        let (outbox, mut output) = (Outbox::default(), b"reply ".to_vec());
        assert_eq!((outbox.push(b"one "), outbox.push(b"two")), (4, 7));
        outbox.move_into(&mut output);
        assert_eq!((output.as_slice(), outbox.pending_bytes()), (&b"reply one two"[..], 0));
        let long = vec![b'x'; 2 * RETAINED_CAPACITY];
        outbox.push(&long);
        output.clear();
        outbox.move_into(&mut output);
        assert_eq!((output, outbox.pending_bytes()), (long, 0));
    }
}
