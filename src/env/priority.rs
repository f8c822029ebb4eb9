//! The priority of the calling thread, by which the storage engine tells background IO from that of clients.

use std::cell::Cell;

use crate::Priority;

thread_local! {
    static CURRENT: Cell<Priority> = const { Cell::new(Priority::Normal) };
}

/// Restores a priority, also after a panic.
struct Restore(Priority);

impl Drop for Restore {
    fn drop(&mut self) {
        CURRENT.set(self.0);
    }
}

impl Priority {
    /// The priority of the calling task's IO: that with which a pool started it, unless [`Priority::for_io`] overrides it.
    #[inline]
    #[must_use]
    pub fn current() -> Priority {
        CURRENT.get()
    }

    /// Runs `work` with this as the [current](Priority::current) priority. The thread's share of the CPU stays the same.
    pub fn for_io<T>(self, work: impl FnOnce() -> T) -> T {
        let _restore = Restore(CURRENT.replace(self));
        work()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use crate::sim::SimMachine;
    use crate::{Priority, os};

    #[test]
    fn tasks_know_their_priority_in_both_pools() {
        for env in [SimMachine::new(1).env(), os::env(&os::Options::new())] {
            let (sender, receiver) = channel();
            for priority in [Priority::Low, Priority::Normal] {
                let sender = sender.clone();
                let job = move || {
                    let overridden = Priority::Normal.for_io(Priority::current);
                    sender.send((priority, overridden, Priority::current())).unwrap();
                };
                env.pool.run_apart("job", priority, Box::new(job)).unwrap();
            }
            env.pool.join();
            let seen = Vec::from_iter(receiver.try_iter());
            assert_eq!(seen.len(), 2);
            assert!(seen.iter().all(|&(priority, overridden, own)| overridden == Priority::Normal && own == priority));
            assert_eq!(Priority::current(), Priority::Normal);
        }
    }
}
