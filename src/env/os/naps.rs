//! Naps: a reactor that has nothing to do and expects more at once sleeps for a moment in which nothing wakes it.
//!
//! Whoever delivers a request to a thread that waits for its sockets has to wake it, with an interrupt to its core. A client on
//! the same machine does that itself, the more often the faster the reactor is: for each third to eighth request of `redis-benchmark`.
//! After a nap there are several. Network cards hold their interrupts back for the same reason.
//! It is a trade, and so a setting: a client that is as busy as can be gets more done, one that is not waits longer, and from here the
//! two look alike. What other threads have finished for the reactor waits too.
//!
//! Invariant: a nap begins only when no task is ready and a look at the sockets has found nothing; one wish is one nap.
//! Source: looking at the sockets again and again gains less, and takes a tenth more processor time, measured.

use std::future::poll_fn;
use std::num::NonZeroU64;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use rustix::io::Errno;
use rustix::thread::set_current_timer_slack;

/// Nanoseconds that a nap may last longer. Threads inherit 50,000 from their parents, or whatever those have chosen.
const SLACK: Option<NonZeroU64> = NonZeroU64::new(1_000);

/// What takes a nap of `length` on this thread; nothing if that is none, or if the machine does not keep it so short.
#[expect(clippy::disallowed_methods, reason = "the timers of tokio count milliseconds, and sockets end them")]
pub(super) fn napper(length: Duration) -> Option<impl FnMut()> {
    if length.is_zero() {
        return None;
    }
    let warn = |error: &Errno| tracing::warn!(%error, "reactor-nap has no effect: the timer slack cannot be set");
    set_current_timer_slack(SLACK).inspect_err(warn).ok()?;
    Some(move || std::thread::sleep(length))
}

/// Tells whether the tasks have been woken.
struct Bell {
    has_rung: AtomicBool,
    runtime: Waker,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.has_rung.store(true, Ordering::Release);
        self.runtime.wake_by_ref();
    }
}

/// Runs `tasks`, which are all of a runtime's, with a `nap` when they have nothing to do and there is a `wish` for one. It has to be
/// what the runtime blocks on, whose waker stays the same.
pub(super) async fn with_naps(tasks: impl Future<Output = ()>, wish: &AtomicBool, mut nap: impl FnMut()) {
    let runtime = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
    let bell = Arc::new(Bell { has_rung: AtomicBool::new(true), runtime });
    let (waker, mut tasks) = (Waker::from(Arc::clone(&bell)), pin!(tasks));
    poll_fn(|context| {
        if !bell.has_rung.swap(false, Ordering::Acquire) {
            if wish.swap(false, Ordering::Relaxed) {
                nap();
            }
            return Poll::Pending;
        }
        let polled = tasks.as_mut().poll(&mut Context::from_waker(&waker));
        if wish.load(Ordering::Relaxed) {
            // The runtime comes back after a look at sockets and timers, for which it does not wait.
            let _pending = pin!(tokio::task::yield_now()).poll(context);
        }
        polled
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixStream;
    use tokio::runtime::Builder;
    use tokio::task::{LocalSet, spawn_local, yield_now};

    use super::{napper, with_naps};

    /// Runs `test` as a reactor does, with the wish for a nap and the count of naps.
    fn run(test: impl AsyncFnOnce(&AtomicBool, &Cell<u32>)) {
        let (wish, naps, local) = (AtomicBool::new(false), Cell::new(0), LocalSet::new());
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(with_naps(local.run_until(test(&wish, &naps)), &wish, || naps.set(naps.get() + 1)));
    }

    async fn idle() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    #[test]
    fn each_wish_is_one_nap() {
        run(async |wish, naps| {
            for expected in 0..3 {
                idle().await;
                assert_eq!(naps.get(), expected);
                wish.store(true, Ordering::Relaxed);
                for _ in 0..10 {
                    idle().await;
                }
            }
            assert_eq!(naps.get(), 3);
        });
    }

    #[test]
    fn nobody_naps_while_a_task_is_ready_or_a_socket_has_something() {
        run(async |wish, naps| {
            let (mut near, mut far) = UnixStream::pair().expect("sockets");
            let echo = spawn_local(async move {
                while let Ok(byte) = far.read_u8().await {
                    far.write_u8(byte).await.expect("it is open");
                }
            });
            for byte in 0..100 {
                wish.store(true, Ordering::Relaxed);
                yield_now().await;
                near.write_u8(byte).await.expect("it is open");
                assert_eq!(near.read_u8().await.ok(), Some(byte));
            }
            drop(near);
            echo.await.expect("it ends");
            assert_eq!(naps.get(), 0);
        });
    }

    #[test]
    fn naps_of_no_length_are_not_taken() {
        assert!(napper(Duration::ZERO).is_none());
        assert!(napper(Duration::from_micros(1)).is_some());
        assert_eq!(rustix::thread::current_timer_slack(), Ok(1_000));
    }
}
