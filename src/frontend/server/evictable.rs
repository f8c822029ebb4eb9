//! A bounded set of evictable connections, used for the HTTP port and for clients that connect while the node is
//! starting.
//!
//! Invariant: a new connection is always admitted. At the limit the connection that has been idle longest is evicted,
//! and every connection has a maximum lifetime, so idle or slow clients can neither lock others out nor exhaust the
//! node's memory.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use annulus_env::Stream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;

/// The set of open evictable connections.
pub(super) struct EvictableConnections {
    limit: usize,
    lifetime: Duration,
    /// A logical clock of IO activity: the connection with the lowest value has been idle longest.
    activity_counter: AtomicU64,
    slots: Mutex<Vec<Arc<ConnectionSlot>>>,
}

struct ConnectionSlot {
    last_activity: AtomicU64,
    evict: CancellationToken,
}

impl EvictableConnections {
    /// Creates a set for `limit` connections, each open for at most `lifetime`.
    pub(super) fn new(limit: usize, lifetime: Duration) -> Arc<Self> {
        Arc::new(EvictableConnections { limit, lifetime, activity_counter: AtomicU64::new(0), slots: Mutex::default() })
    }

    /// Admits a connection, evicting another if the set is full. Must be called on a runtime.
    pub(super) fn admit(self: &Arc<Self>, stream: Box<dyn Stream>) -> EvictableStream {
        let slot = Arc::new(ConnectionSlot {
            last_activity: AtomicU64::new(self.next_activity()),
            evict: CancellationToken::new(),
        });
        let evicted = {
            let mut slots = self.slots.lock();
            let idlest = (0..slots.len()).min_by_key(|index| slots[*index].last_activity.load(Ordering::Relaxed));
            let evicted = if slots.len() >= self.limit { idlest.map(|index| slots.swap_remove(index)) } else { None };
            slots.push(Arc::clone(&slot));
            evicted
        };
        if let Some(evicted) = evicted {
            evicted.evict.cancel();
        }
        let evict = slot.evict.clone();
        let end = Box::pin(tokio::time::timeout(self.lifetime, evict.cancelled_owned()));
        EvictableStream { stream, expiry: end, slot, connections: Arc::clone(self) }
    }

    /// Evicts all connections.
    pub(super) fn close_all(&self) {
        let slots = std::mem::take(&mut *self.slots.lock());
        slots.iter().for_each(|slot| slot.evict.cancel());
    }

    fn next_activity(&self) -> u64 {
        self.activity_counter.fetch_add(1, Ordering::Relaxed)
    }
}

/// A stream whose reads and writes fail once it is evicted or its lifetime ends.
pub(super) struct EvictableStream {
    stream: Box<dyn Stream>,
    expiry: Pin<Box<dyn Future<Output = Result<(), tokio::time::error::Elapsed>> + Send>>,
    slot: Arc<ConnectionSlot>,
    connections: Arc<EvictableConnections>,
}

impl EvictableStream {
    /// Fails if the connection is evicted or expired; otherwise registers the waker for that event.
    fn check_open(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.expiry.as_mut().poll(context) {
            Poll::Ready(_) => Err(io::ErrorKind::TimedOut.into()),
            Poll::Pending => Ok(()),
        }
    }

    fn record_activity<T>(&self, result: Poll<T>) -> Poll<T> {
        if result.is_ready() {
            self.slot.last_activity.store(self.connections.next_activity(), Ordering::Relaxed);
        }
        result
    }
}

impl Drop for EvictableStream {
    fn drop(&mut self) {
        self.connections.slots.lock().retain(|slot| !Arc::ptr_eq(slot, &self.slot));
    }
}

impl AsyncRead for EvictableStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_open(context)?;
        let read = Pin::new(&mut self.stream).poll_read(context, into);
        self.record_activity(read)
    }
}

impl AsyncWrite for EvictableStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check_open(context)?;
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.record_activity(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::EvictableConnections;

    #[tokio::test(start_paused = true)]
    async fn longest_idle_connection_is_evicted() {
        let connections = EvictableConnections::new(2, Duration::from_secs(60));
        let (mut near, far) = duplex(16);
        let mut busy = connections.admit(Box::new(far));
        let (_silent, far) = duplex(16);
        let mut idle = connections.admit(Box::new(far));
        near.write_all(b"x").await.expect("it is read");
        assert_eq!(busy.read_u8().await.expect("it was sent"), b'x');
        let (_third, far) = duplex(16);
        let mut late = connections.admit(Box::new(far));
        assert!(idle.read_u8().await.is_err(), "it had to go");
        near.write_all(b"y").await.expect("it is read");
        assert_eq!(busy.read_u8().await.expect("it may stay"), b'y');
        let silent = tokio::time::timeout(Duration::from_secs(59), late.read_u8()).await;
        assert!(silent.is_err(), "it may be silent for a while");
        assert!(late.read_u8().await.is_err(), "but not for ever");
    }
}
