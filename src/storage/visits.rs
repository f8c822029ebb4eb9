//! Counts the tables and range drops that a thread examines, so that tests can check how bookkeeping grows with the
//! store. Other builds count nothing.

#[cfg(test)]
thread_local! {
    static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(test)]
pub(crate) fn record(count: usize) {
    VISITS.set(VISITS.get() + count);
}

#[cfg(not(test))]
#[inline]
pub(crate) fn record(_count: usize) {}

/// The number of visits that `work` makes.
#[cfg(test)]
pub(crate) fn during(work: impl FnOnce()) -> usize {
    let before = VISITS.get();
    work();
    VISITS.get() - before
}
