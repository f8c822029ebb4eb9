//! Tests of the standalone coordinator on a simulated machine: blocked operations make progress, and no wake-up is
//! lost.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use annulus_base::types::{Database, Lsn, PartitionLayout, Span};
use annulus_env::sim::{Cached, SimMachine};
use annulus_env::{Env, Pool, PoolFull, Priority, Step, Wake};
use annulus_model::causality::{Hlc, Time};
use annulus_storage::{Access, Durability, Engine, Options};
use futures_util::FutureExt as _;
use tokio::sync::Notify;
use tokio::task::{LocalSet, yield_now};

use crate::coordinator::replica_io::{COPY_THREADS, ReplicaIo};
use crate::coordinator::request::cell_operations;
use crate::coordinator::{Batch, BatchProgress, CommitQueue, Coordinator, DurabilityError, GlobalRequest};
use crate::ledger::Ledger;
use crate::replica::{
    Action, Change, Effect, Failure, KeySet, LockedKeys, Operand, Outcome, Params, PurgeFloors, Replica,
    ReplicaOptions, ReplicaParts,
};

const PAIR_BYTES: usize = 1 << 20;

/// A node's replica with its coordinator.
struct TestNode {
    machine: SimMachine,
    coordinator: Coordinator,
}

impl TestNode {
    fn new(seed: u64, durability: Durability) -> TestNode {
        let machine = SimMachine::new(seed);
        let Env { clock, random, disk, pool, .. } = machine.env();
        let dir = Path::new("data");
        let layout = PartitionLayout::default();
        let ledger = Ledger::found(disk, &*random, dir, layout).expect("an empty disk");
        let actor = ledger.raise(clock.wall_ms()).expect("a sound disk");
        let floors = PurgeFloors::new(&ledger.facts());
        let filter = Arc::<PurgeFloors>::clone(&floors);
        // With so few memtables none is retained for lookups, so flushed data has to be read from disk.
        let options = Options {
            memtable_bytes: 256 << 10,
            frozen_memtables: 2,
            cache_bytes: 1 << 10,
            ..Options::new(dir.into(), durability)
        };
        let engine = Arc::new(Engine::open(&machine.env(), options, filter).expect("an empty disk"));
        let hlc = Arc::new(Hlc::new(Time::ZERO));
        let parts = ReplicaParts { engine, ledger, floors, hlc, clock, random };
        let options = ReplicaOptions { actor, layout, max_pair_bytes: PAIR_BYTES };
        let replica = Arc::new(Replica::open(parts, options));
        TestNode { machine, coordinator: Coordinator::new(replica, pool) }
    }

    fn engine(&self) -> &Arc<Engine> {
        self.coordinator.replica().engine()
    }

    /// Runs `future` while stepping the simulated machine.
    fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.expect("a runtime").block_on(async {
            let mut future = std::pin::pin!(future);
            loop {
                tokio::select! {
                    biased;
                    done = &mut future => return done,
                    () = yield_now() => {
                        if !self.machine.pool.step() {
                            // No job is runnable: advance the machine's clock and the timers together.
                            self.machine.clock.advance(Duration::from_millis(1));
                            tokio::time::sleep(Duration::from_millis(1)).await;
                        }
                    }
                }
            }
        })
    }

    fn execute(&self, batch: &mut Batch, input: &[u8]) {
        let until = batch.len();
        if self.coordinator.advance_each(batch, input, until) == BatchProgress::Waiting {
            self.run(self.coordinator.execute_until(batch, input, until));
        }
        assert_eq!(self.coordinator.advance_each(batch, input, until), BatchProgress::Done);
    }

    fn set(&self, keys: &[&str], value: &[u8]) {
        let (mut batch, mut input) = self.batch();
        for key in keys {
            let write = Action::Write { value: put(&mut input, value), expiry: None };
            batch.push(Database(0), put(&mut input, key.as_bytes()), write);
        }
        self.execute(&mut batch, &input);
        (0..keys.len()).for_each(|index| assert!(matches!(batch.outcome(index), Outcome::Written)));
    }

    /// Writes without waiting. Returns the position that must be durable, or `None` if the store admits no writes.
    fn try_set(&self, key: &str) -> Option<Lsn> {
        let (mut batch, mut input) = self.batch();
        let write = Action::Write { value: Operand::default(), expiry: None };
        batch.push(Database(0), put(&mut input, key.as_bytes()), write);
        let advanced = self.coordinator.advance_each(&mut batch, &input, 1);
        (advanced == BatchProgress::Done && matches!(batch.outcome(0), Outcome::Written)).then(|| batch.position())
    }

    fn batch(&self) -> (Batch, Vec<u8>) {
        let mut batch = Batch::default();
        batch.clear(self.coordinator.replica().clock().now());
        (batch, Vec::new())
    }

    fn freeze(&self) {
        self.engine().freeze().expect("a sound disk");
        self.machine.pool.run_until_idle();
    }
}

fn put(input: &mut Vec<u8>, bytes: &[u8]) -> Operand {
    let start = input.len() as u32;
    input.extend_from_slice(bytes);
    Operand::Input(Span { start, len: bytes.len() as u32 })
}

fn key_names(count: usize) -> Vec<String> {
    (0..count).map(|index| format!("k{index}")).collect()
}

#[test]
fn cold_keys_are_read_in_order_with_any_cache() {
    for (seed, cached) in [(1, Cached::Never), (2, Cached::Always), (3, Cached::Seeded), (4, Cached::Seeded)] {
        let node = TestNode::new(seed, Durability::None);
        let keys = key_names(300);
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        node.set(&keys, &[7; 300]);
        node.freeze();
        node.machine.disk.set_cached(cached);
        let (mut batch, mut input) = node.batch();
        for key in keys.iter().chain(&keys) {
            let key = put(&mut input, key.as_bytes());
            batch.push(Database(0), key, Action::Read);
            batch.push(Database(0), key, Action::Delete);
            batch.push(Database(0), key, Action::Stat);
        }
        node.execute(&mut batch, &input);
        for index in (0..batch.len()).step_by(3) {
            let is_first = index < batch.len() / 2;
            assert_eq!(batch.value(index), is_first.then_some(&[7; 300][..]), "operation {index}");
            assert!(matches!(batch.outcome(index + 2), Outcome::Absent));
        }
        let keys = key_set(&keys);
        let locked: Option<LockedKeys<'_>> = node.run(node.coordinator.lock(&keys)).expect("a sound store");
        assert!(locked.is_some());
    }
}

fn key_set(keys: &[&str]) -> KeySet {
    let mut set = KeySet::new(Access::Change);
    keys.iter().for_each(|key| set.add(Database(0), key.as_bytes()));
    set
}

#[test]
fn large_cold_values_are_fetched_a_few_at_a_time() {
    let node = TestNode::new(1, Durability::None);
    let keys = key_names(40);
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    keys.iter().for_each(|key| node.set(&[key], &vec![7; PAIR_BYTES - 10]));
    node.freeze();
    node.machine.disk.set_cached(Cached::Never);
    let fetched = node.coordinator.replica().fetch_batch(&cold_keys(&node, &keys)).expect("a sound store");
    let bytes: usize = fetched.iter().map(annulus_storage::Fetched::value_bytes).sum();
    assert!((4 << 20..(4 << 20) + 2 * PAIR_BYTES).contains(&bytes), "{bytes} bytes were fetched");
    let first = node.coordinator.replica().fetch_within(&cold_keys(&node, &keys), 1).expect("a sound store");
    assert_eq!(first.iter().map(annulus_storage::Fetched::key).collect::<Vec<_>>(), [&cold_keys(&node, &keys)[0][..]]);
}

fn cold_keys(node: &TestNode, keys: &[&str]) -> Vec<Vec<u8>> {
    let (mut batch, mut input) = node.batch();
    for key in keys {
        batch.push(Database(0), put(&mut input, key.as_bytes()), Action::Stat);
    }
    node.coordinator.replica().cold_keys(cell_operations(&batch.requests), &input, &[])
}

#[test]
fn corrupt_block_fails_only_its_keys() {
    let node = TestNode::new(1, Durability::None);
    let keys = key_names(300);
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    node.set(&keys, &[7; 300]);
    node.freeze();
    node.machine.disk.set_cached(Cached::Never);
    let files = node.machine.disk.files();
    let table = files.iter().find(|path| path.extension().is_some_and(|kind| kind == "table")).expect("a table");
    node.machine.disk.flip_bit(table, 8 * 1_000);
    let (mut batch, mut input) = node.batch();
    for key in &keys {
        batch.push(Database(0), put(&mut input, key.as_bytes()), Action::Read);
    }
    node.execute(&mut batch, &input);
    let failed = (0..keys.len()).filter(|index| matches!(batch.outcome(*index), Outcome::Failed(_))).count();
    let read = (0..keys.len()).filter(|index| batch.value(*index) == Some(&[7; 300])).count();
    assert!((1..30).contains(&failed) && read + failed == 300, "{failed} failed, {read} were read");
}

#[cfg(feature = "slow-tests")]
#[test]
fn stalled_write_waits_then_times_out() {
    let node = TestNode::new(1, Durability::None);
    let value = vec![7; 100 << 10];
    let (mut batch, mut input) = node.batch();
    for key in key_names(60) {
        let write = Action::Write { value: put(&mut input, &value), expiry: None };
        batch.push(Database(0), put(&mut input, key.as_bytes()), write);
    }
    node.execute(&mut batch, &input);
    assert!((0..60).all(|index| matches!(batch.outcome(index), Outcome::Written)), "flushes make room");
    // Now no flush runs, and each stalled write gets its own timeout. A new node has no table that the pool must read.
    let node = TestNode::new(1, Durability::None);
    let (mut batch, mut input) = node.batch();
    for key in key_names(60) {
        let write = Action::Write { value: put(&mut input, &value), expiry: None };
        batch.push(Database(0), put(&mut input, key.as_bytes()), write);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let waited = runtime.expect("a runtime").block_on(async {
        let begun = tokio::time::Instant::now();
        node.coordinator.execute_until(&mut batch, &input, 60).await;
        begun.elapsed()
    });
    let refused = (0..60).filter(|index| matches!(batch.outcome(*index), Outcome::Failed(_))).count();
    assert!(refused > 0);
    assert!(matches!(batch.failure(0, 60), Some(Failure::Busy { waited_ms: 10_000 })));
    assert!(waited >= Duration::from_secs(10) * refused as u32, "{refused} in {waited:?}");
}

#[test]
fn timeout_names_the_exclusive_lock() {
    let node = TestNode::new(1, Durability::None);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime");
    let (mut batch, mut input) = node.batch();
    for key in ["a", "b"] {
        let write = Action::Write { value: put(&mut input, b"v"), expiry: None };
        batch.push(Database(0), put(&mut input, key.as_bytes()), write);
    }
    let keys = key_set(&["a"]);
    let held = node.coordinator.replica().lock_exclusive().expect("nobody else holds it");
    runtime.block_on(async {
        node.coordinator.execute_until(&mut batch, &input, 1).await;
        assert!(matches!(batch.failure(0, 1), Some(Failure::StoreLocked { waited_ms: 10_000 })));
        assert!(matches!(node.coordinator.lock(&keys).await, Err(Failure::StoreLocked { .. })));
        assert!(matches!(node.coordinator.acquire_exclusive().await, Err(Failure::StoreLocked { .. })));
        drop(held);
        node.coordinator.execute_until(&mut batch, &input, 2).await;
    });
    assert!(matches!(batch.outcome(1), Outcome::Written));
}

/// A pool that is always full.
struct FullPool(Arc<dyn Pool>);

impl Pool for FullPool {
    fn run(&self, _: Box<dyn FnOnce() + Send>) -> Result<(), PoolFull> {
        Err(PoolFull)
    }

    fn drive(&self, name: &'static str, priority: Priority, step: Box<dyn FnMut() -> Step + Send>) -> Arc<dyn Wake> {
        self.0.drive(name, priority, step)
    }

    fn join(&self) {
        self.0.join();
    }
}

/// The buffer pool frees batches that have grown, so a batch must report all its memory.
#[test]
fn kept_bytes_includes_scratch_memory() {
    let node = TestNode::new(1, Durability::None);
    let lengthen: Change = |_, _, draft| {
        draft.value.resize(PAIR_BYTES / 2, 7);
        Effect::Write
    };
    let (mut batch, mut input) = node.batch();
    batch.push(Database(0), put(&mut input, b"k"), Action::Change(lengthen, Params::default()));
    node.execute(&mut batch, &input);
    batch.clear(0);
    assert!(batch.kept_bytes() >= PAIR_BYTES / 2, "{}", batch.kept_bytes());
}

#[test]
fn catch_up_reads_and_fsyncs_off_the_pool() {
    let node = TestNode::new(1, Durability::Sync);
    let io = ReplicaIo::new(Arc::clone(node.coordinator.replica()), Arc::new(FullPool(node.machine.env().pool)));
    assert!(matches!(node.run(io.on_copy_thread(|| Ok(7))), Ok(7)));
    let position = node.try_set("k").expect("writes are admitted");
    assert!(!node.engine().is_synced(position));
    node.run(io.await_copy_durable(position)).expect("a sound disk");
    assert!(node.engine().is_synced(position));
}

#[test]
fn catch_up_threads_are_limited_even_if_their_callers_are_dropped() {
    let node = TestNode::new(1, Durability::None);
    let runs = Arc::new(AtomicUsize::new(0));
    let job = || {
        let runs = Arc::clone(&runs);
        node.coordinator.io.on_copy_thread(move || Ok(runs.fetch_add(1, Ordering::Relaxed)))
    };
    for _ in 0..3 * COPY_THREADS {
        assert!(job().now_or_never().is_none());
    }
    node.machine.pool.run_until_idle();
    assert!(matches!(node.run(job()), Ok(COPY_THREADS)));
}

#[test]
fn one_snapshot_at_a_time_off_the_pool() {
    let mut node = TestNode::new(1, Durability::None);
    let replica = Arc::clone(node.coordinator.replica());
    node.coordinator = Coordinator::new(replica, Arc::new(FullPool(node.machine.env().pool)));
    let snapshot = async |name: &str| {
        let (mut batch, mut input) = node.batch();
        let path = put(&mut input, name.as_bytes());
        batch.push_global(Database(0), GlobalRequest::Snapshot(path));
        node.coordinator.execute_until(&mut batch, &input, 1).await;
        batch.failure(0, 1).cloned()
    };
    let (first, second) = node.run(async { tokio::join!(snapshot("one"), snapshot("two")) });
    assert!(first.is_none() && matches!(second, Some(Failure::SnapshotInProgress)), "{first:?} {second:?}");
    assert!(node.run(snapshot("two")).is_none());
}

/// Runs many tasks that write and wait, some while others are already waiting. Returns the number of completed waits
/// and the number of disk-full errors.
fn run_commit_waiters(seed: u64, durability: Durability) -> (usize, usize) {
    let node = Rc::new(TestNode::new(seed, durability));
    let signal = Arc::new(Notify::new());
    let hook = Arc::clone(&signal);
    node.engine().on_durable(Arc::new(move |_| hook.notify_one()));
    let queue = CommitQueue::new(Arc::clone(node.engine()), durability, signal);
    let woken = Rc::new(Cell::new(0));
    let refused = Rc::new(Cell::new(0));
    let local = LocalSet::new();
    local.spawn_local(Arc::clone(&queue).serve());
    for writer in 0..12_u64 {
        let node = Rc::clone(&node);
        let queue = Arc::clone(&queue);
        let woken = Rc::clone(&woken);
        let refused = Rc::clone(&refused);
        local.spawn_local(async move {
            for turn in 0..20 {
                for _ in 0..(seed + writer * 7 + turn * 3) % 5 {
                    yield_now().await;
                }
                // Refused while the disk is full.
                let position = loop {
                    match node.try_set(&format!("{writer}:{turn}")) {
                        Some(position) => break position,
                        None => tokio::time::sleep(Duration::from_millis(1)).await,
                    }
                };
                // Each waiter gets an error while the disk is full; its write becomes durable once there is space.
                while let Err(error) = queue.wait(position).await {
                    assert!(matches!(error, DurabilityError::Full(_)), "{error}");
                    refused.set(refused.get() + 1);
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                assert!(node.engine().durable() >= position);
                woken.set(woken.get() + 1);
            }
        });
    }
    let running = Rc::clone(&node);
    let woken_so_far = Rc::clone(&woken);
    node.run(local.run_until(async move {
        // The disk is full for a while, partway through the run.
        while woken_so_far.get() < 80 {
            yield_now().await;
        }
        running.machine.disk.fail_where(|operation| {
            let writes = operation.kind == annulus_env::sim::OperationKind::Write;
            writes.then_some(annulus_env::sim::Fault::Full)
        });
        for _ in 0..50 {
            yield_now().await;
        }
        running.machine.disk.heal();
        for _ in 0..30_000 {
            if woken_so_far.get() == 240 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }));
    (woken.get(), refused.get())
}

#[cfg(feature = "slow-tests")]
#[test]
fn every_commit_waiter_is_woken() {
    for durability in [Durability::Sync, Durability::EverySec, Durability::None] {
        let mut refusals = 0;
        for seed in 0..3 {
            let (woken, refused) = run_commit_waiters(seed, durability);
            assert_eq!(woken, 240, "{durability:?} {seed}");
            refusals += refused;
        }
        assert!(refusals > 0, "{durability:?}: nobody was told of the full disk");
    }
}

/// Starts writers in waves, one reactor turn apart. Returns, for each wave, how many writers had arrived when it was
/// answered.
fn arrivals_when_answered(waves: &[usize]) -> Vec<usize> {
    let node = Rc::new(TestNode::new(1, Durability::EverySec));
    let queue = CommitQueue::new(Arc::clone(node.engine()), Durability::EverySec, Arc::default());
    let local = LocalSet::new();
    let arrived = Rc::new(Cell::new(0));
    local.spawn_local(Arc::clone(&queue).serve());
    let write = |yields: usize| {
        let node = Rc::clone(&node);
        let queue = Arc::clone(&queue);
        let arrived = Rc::clone(&arrived);
        local.spawn_local(async move {
            for _ in 0..yields {
                yield_now().await;
            }
            let position = node.try_set("k").expect("room");
            arrived.set(arrived.get() + 1);
            queue.wait(position).await.expect("a sound disk");
            arrived.get()
        })
    };
    let waves: Vec<Vec<_>> =
        (0..).zip(waves).map(|(yields, count)| (0..*count).map(|_| write(yields)).collect()).collect();
    node.run(local.run_until(async move {
        let mut answered = Vec::new();
        for mut wave in waves {
            answered.push(wave.remove(0).await.expect("it ends"));
        }
        answered
    }))
}

#[test]
fn group_commit_delay_is_adaptive_and_bounded() {
    assert_eq!(arrivals_when_answered(&[2, 2, 2]), [2, 4, 6]);
    let answered = arrivals_when_answered(&[10; 8]);
    assert!((30..=40).contains(&answered[0]), "{answered:?}");
}
