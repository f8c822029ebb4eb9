//! A connection's queue of push messages: pub/sub messages and other output that is not a reply.
//!
//! Other tasks append whole messages and wake the connection's task ([`crate::session::Client::push_message`]), which
//! sends them between two replies. A large message with several receivers is copied only then, when its connection has
//! been admitted to the buffer budget.
//!
//! Invariant: no wake-up is lost. The task checks the outbox after registering its waker, and sleeps only if it is
//! empty then.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use annulus_resp::split_replies;
use parking_lot::Mutex;

/// The pending push messages of one connection.
#[derive(Default)]
pub struct Outbox {
    /// Their size in bytes, which every wait for a request reads without taking the lock.
    pending: AtomicUsize,
    /// When the pending output exceeded the soft limit, in milliseconds since the Unix epoch; 0 if it is within the
    /// limit.
    pub(super) over_soft_limit_since_ms: AtomicU64,
    messages: Mutex<Messages>,
}

#[derive(Default)]
struct Messages {
    own: Vec<u8>,
    /// Messages that other outboxes have too, each with the offset in `own` at which it belongs.
    shared: Vec<(usize, Arc<[u8]>)>,
    shared_bytes: usize,
    /// This outbox's part of the memory of the shared messages.
    counted_bytes: usize,
}

impl Messages {
    /// Copies the shared messages into the result, which has all messages in order.
    fn unshare(&mut self) -> &mut Vec<u8> {
        if !self.shared.is_empty() {
            let mut all = Vec::with_capacity(self.own.len() + std::mem::take(&mut self.shared_bytes));
            let mut copied = 0;
            for (offset, message) in std::mem::take(&mut self.shared) {
                all.extend_from_slice(&self.own[copied..offset]);
                all.extend_from_slice(&message);
                copied = offset;
            }
            all.extend_from_slice(&self.own[copied..]);
            self.own = all;
            self.counted_bytes = 0;
        }
        &mut self.own
    }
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
        messages.own.extend_from_slice(message);
        self.record_size(&messages)
    }

    /// Like [`Outbox::push`], for a message that `receivers` outboxes share.
    pub(super) fn push_shared(&self, message: &Arc<[u8]>, receivers: usize) -> usize {
        let mut messages = self.messages.lock();
        let offset = messages.own.len();
        messages.shared.push((offset, Arc::clone(message)));
        messages.shared_bytes += message.len();
        messages.counted_bytes += message.len().div_ceil(receivers);
        self.record_size(&messages)
    }

    fn record_size(&self, messages: &Messages) -> usize {
        let bytes = messages.own.len() + messages.shared_bytes;
        self.pending.store(bytes, Ordering::Release);
        bytes
    }

    /// Returns the memory of the pending messages, with an equal part of each shared one.
    #[inline]
    #[must_use]
    pub(crate) fn used_bytes(&self) -> usize {
        if self.pending_bytes() == 0 {
            return 0;
        }
        let messages = self.messages.lock();
        messages.own.len() + messages.counted_bytes
    }

    /// Keeps the messages that `keep` accepts. It gets each without its type byte, which becomes that of `protocol`.
    pub(super) fn retain(&self, protocol: u8, mut keep: impl FnMut(&[u8]) -> bool) {
        let mut locked = self.messages.lock();
        let messages = locked.unshare();
        let all = std::mem::take(messages);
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
        let mut locked = self.messages.lock();
        let messages = locked.unshare();
        self.pending.store(0, Ordering::Release);
        if output.is_empty() && messages.len() > RETAINED_CAPACITY {
            std::mem::swap(output, messages);
        } else {
            output.append(messages);
        }
        messages.shrink_to(RETAINED_CAPACITY);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{Outbox, RETAINED_CAPACITY};

    #[test]
    fn shared_messages_keep_their_place_and_are_copied_only_when_sent() {
        let (outbox, mut output) = (Outbox::default(), Vec::new());
        let shared: Arc<[u8]> = b"shared "[..].into();
        assert_eq!([outbox.push_shared(&shared, 7), outbox.push(b"own "), outbox.push_shared(&shared, 7)], [7, 11, 18]);
        assert_eq!((outbox.push(b"last"), outbox.used_bytes(), Arc::strong_count(&shared)), (22, 10, 3));
        outbox.move_into(&mut output);
        assert_eq!(output, b"shared own shared last");
        assert_eq!((outbox.push(b"next"), Arc::strong_count(&shared)), (4, 1));
    }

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
