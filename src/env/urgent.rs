//! Tasks that do not queue behind a reactor's other local tasks.

use std::cell::RefCell;
use std::rc::Weak;

use tokio::task::LocalSet;

thread_local! {
    /// The urgent tasks of this thread's reactor. A simulated one has none, because its tasks take no time.
    pub(crate) static URGENT_TASKS: RefCell<Weak<LocalSet>> = const { RefCell::new(Weak::new()) };
}

/// Spawns a local task that waits for at most a few dozen others when it is woken, however many are ready.
pub fn spawn_urgent(task: impl Future<Output = ()> + 'static) {
    drop(match URGENT_TASKS.with_borrow(Weak::upgrade) {
        Some(urgent) => urgent.spawn_local(task),
        None => tokio::task::spawn_local(task),
    });
}
