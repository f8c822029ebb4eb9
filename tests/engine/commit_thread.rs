//! Tests of which thread writes and fsyncs the WAL. They use real threads, and the simulated disk to watch its calls.

use std::collections::BTreeSet;
use std::sync::{Arc, mpsc};

use annulus_base::types::Database;
use annulus_env::sim::{Fault, Operation, OperationKind, SimMachine};
use annulus_env::{Env, os};
use annulus_storage::{Durability, Engine, Error, Options, ScanRange, Update};
use parking_lot::Mutex;

use crate::store::{KeepAll, MODES, key, options, record, write};

/// Opens a store whose segments outgrow their first preallocation.
fn open(machine: &SimMachine, durability: Durability) -> Arc<Engine> {
    let env = Env { disk: Arc::new(machine.disk.clone()), ..os::env(&os::Options::new()) };
    let options = Options { layout: options(durability).layout, ..Options::new("/data".into(), durability) };
    Arc::new(Engine::open(&env, options, Arc::new(KeepAll)).unwrap())
}

fn put(engine: &Engine, number: u16) {
    let done = engine.update(&key(number), None, &mut write(&record(0, &[7; 8 << 10])));
    assert!(matches!(done, Ok(Update::Done(_))), "{done:?}");
}

/// Whether the call is on the first segment, which has its header by the time that the store is open.
fn is_on_wal(call: &Operation<'_>, kind: OperationKind) -> bool {
    call.kind == kind && call.path.ends_with("log-0000000000000001")
}

/// Runs everything that needs the WAL on disk. Returns the threads that wrote it, and those that fsynced it.
fn wal_threads(durability: Durability, can_preallocate: bool) -> [BTreeSet<String>; 2] {
    let machine = SimMachine::new(1);
    let engine = open(&machine, durability);
    let threads = Arc::new(Mutex::new([BTreeSet::new(), BTreeSet::new()]));
    let seen = Arc::clone(&threads);
    machine.disk.fail_where(move |call| {
        if let Some(index) = [OperationKind::Write, OperationKind::Sync].iter().position(|kind| is_on_wal(call, *kind))
        {
            seen.lock()[index].insert(std::thread::current().name().unwrap().to_owned());
        }
        (call.kind == OperationKind::Reserve && !can_preallocate).then_some(Fault::Unsupported)
    });
    let range = || vec![ScanRange { from: vec![0, 0, 0], to: vec![0, 0, 1] }];
    for number in 0..100 {
        put(&engine, number);
        match number % 5 {
            0 => engine.drop_ranges(&mut || range()).unwrap(),
            1 => drop(engine.snapshot().unwrap()),
            2 => drop(engine.rewrite_corrupt_tables().unwrap()),
            3 if durability == Durability::Sync => drop(engine.write_out().unwrap()),
            _ => engine.sync_to(engine.appended()).unwrap(),
        }
    }
    let lock = engine.lock_exclusive().unwrap();
    lock.empty(&[Database(0)], range());
    lock.commit(&mut || ()).unwrap();
    drop(lock);
    put(&engine, 100);
    engine.sync_for_exit().unwrap();
    put(&engine, 101);
    engine.freeze().unwrap();
    Arc::into_inner(engine).unwrap().close().unwrap();
    threads.lock().clone()
}

#[test]
fn only_the_commit_thread_writes_and_fsyncs_the_wal() {
    let commit = || BTreeSet::from(["commit".to_owned()]);
    for (durability, can_preallocate) in MODES.into_iter().flat_map(|mode| [(mode, true), (mode, false)]) {
        assert_eq!(wal_threads(durability, can_preallocate), [commit(), commit()], "{durability:?} {can_preallocate}");
    }
}

#[test]
fn waiter_learns_of_a_full_disk_and_of_a_failed_fsync() {
    for durability in MODES {
        let machine = SimMachine::new(2);
        let engine = open(&machine, durability);
        let fail = |kind, fault| machine.disk.fail_where(move |call| is_on_wal(call, kind).then_some(fault));
        fail(OperationKind::Write, Fault::Full);
        put(&engine, 1);
        assert!(matches!(engine.sync_to(engine.appended()), Err(Error::Full { .. })), "{durability:?}");
        machine.disk.heal();
        engine.sync_to(engine.appended()).unwrap();
        assert!(engine.is_synced(engine.appended()));

        fail(OperationKind::Sync, Fault::Io);
        engine.drop_ranges(&mut || vec![ScanRange { from: vec![0, 0, 0], to: vec![0, 0, 1] }]).unwrap_err();
        machine.disk.heal();
        assert!(matches!(engine.sync_to(engine.appended()), Err(Error::Poisoned { .. })), "{durability:?}");
        assert!(!engine.is_synced(engine.appended()));
        Arc::into_inner(engine).unwrap().close().unwrap_err();
    }
}

#[test]
fn hook_on_the_commit_thread_does_not_wait_for_itself() {
    let machine = SimMachine::new(3);
    let engine = open(&machine, Durability::Sync);
    let (sender, written) = mpsc::channel();
    let weak = Arc::downgrade(&engine);
    engine.on_durable(Arc::new(move |_| _ = sender.send(weak.upgrade().map(|engine| engine.write_out().unwrap()))));
    put(&engine, 1);
    engine.request_sync(1);
    assert_eq!(written.recv().unwrap(), Some(engine.appended()));
}
