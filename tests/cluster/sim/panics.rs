//! Notices the panics that tokio catches. The real binary aborts on any panic, so any panic fails a simulation.

use std::cell::RefCell;
use std::sync::Once;
use std::time::Duration;

use crate::sim::world::World;

thread_local! {
    static FIRST_PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `work`, and returns the message of the first panic that was caught within it.
pub(crate) fn watch(work: impl FnOnce()) -> Result<(), String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            FIRST_PANIC.set(FIRST_PANIC.take().or_else(|| Some(panic.to_string())));
            report(panic);
        }));
    });
    FIRST_PANIC.set(None);
    work();
    FIRST_PANIC.take().map_or(Ok(()), Err)
}

#[test]
#[should_panic(expected = "server panicked at")]
fn panic_in_a_connection_task_fails_the_run() {
    let mut world = World::new(1);
    let address = world.address("server", 1);
    world.add_host("server", move |host| async move {
        let listener = host.boot.env.net.listen(address).await.unwrap();
        loop {
            let connection = listener.accept().await.unwrap();
            tokio::task::spawn_local(async move {
                drop(connection);
                panic!("planted");
            });
        }
    });
    world.add_host("client", move |host| async move { drop(host.boot.env.net.connect(address).await) });
    world.advance(Duration::from_secs(1));
}

#[test]
#[should_panic(expected = "server panicked at")]
fn panic_in_a_pool_job_fails_the_run() {
    let mut world = World::new(1);
    world.add_host("server", |host| async move {
        host.boot.resources().env.pool.run(Box::new(|| panic!("planted"))).unwrap();
    });
    world.advance(Duration::from_secs(1));
}
