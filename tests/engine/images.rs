//! Image tests: an image gives what a copy of each record would, appears all at once, and changes nothing unless it is intact.

#![allow(clippy::single_range_in_vec_init, reason = "each range is the partitions of one image")]

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Lsn, PartitionId, PartitionLayout, Slot};
use annulus_env::sim::{Fault, OperationKind, SimMachine};
use annulus_env::{Disk as _, OpenMode};
use annulus_storage::{
    DueEntry, DueTime, Durability, Engine, Error, Image, ImageError, Options, ScanLimit, ScanRange, Severity, Update,
    Verdict,
};
use parking_lot::Mutex;

use crate::check::look;
use crate::history::{Dice, Run};
use crate::store::{MODES, State, check, contents, key, open, options, put, record, write};

const ALL: ScanLimit = ScanLimit { entries: usize::MAX, bytes: usize::MAX };
/// The keys of the tests lie in the partitions 0, 31, 62, 93, 125, 156 and 187.
const MIDDLE: Range<u16> = 31..94;

fn ids(partitions: &Range<u16>) -> Range<PartitionId> {
    PartitionId(partitions.start)..PartitionId(partitions.end)
}

fn partition_of(key: &[u8]) -> PartitionId {
    PartitionLayout::new(256).unwrap().partition_of(Slot(u16::from_be_bytes([key[0], key[1]])))
}

fn is_in(partitions: &[Range<u16>], key: &[u8]) -> bool {
    partitions.iter().any(|range| range.contains(&partition_of(key).0))
}

fn export(engine: &Engine, partitions: &Range<u16>, piece_bytes: usize) -> Result<Vec<Vec<u8>>, ImageError> {
    let mut export = engine.export_image(ids(partitions), Lsn(0))?;
    std::iter::from_fn(|| export.next_piece(piece_bytes).transpose()).collect()
}

fn import(engine: &Engine, partitions: &Range<u16>, pieces: &[Vec<u8>]) -> Result<Image, ImageError> {
    pieces
        .iter()
        .try_fold(engine.begin_import(ids(partitions)), |import, piece| engine.import_piece(import, piece))?
        .finish()
}

/// A store, and what it should contain.
struct Store {
    machine: SimMachine,
    engine: Arc<Engine>,
    state: State,
    dice: Dice,
}

impl Store {
    fn new(seed: u64, options: &Options) -> Store {
        let machine = SimMachine::new(seed);
        let engine = Arc::new(open(&machine, options).unwrap());
        Store { machine, engine, state: State::new(), dice: Dice::new(seed) }
    }

    /// A store with several levels, drops, and flushes and compactions that are half done.
    fn used(seed: u64, options: &Options, records: u16) -> Store {
        let mut store = Store::new(seed, options);
        store.fill(0..records);
        store.work(60);
        store
    }

    fn put(&mut self, key: Vec<u8>, record: Vec<u8>) {
        put(&self.machine, &self.engine, (&key, &record)).unwrap();
        self.state.insert(key, record);
    }

    fn fill(&mut self, numbers: Range<u16>) {
        for number in numbers {
            let payload: Vec<u8> = (0..100).map(|_| self.dice.roll(16) as u8).collect();
            self.put(key(number), record(number % 3, &payload));
        }
    }

    fn work(&mut self, rounds: usize) {
        let mut run = Run::new(self.state.clone());
        run.run(&self.machine, &self.engine, &mut self.dice, rounds);
        assert!(run.error.is_none(), "{:?}", run.error);
        self.state = run.last().clone();
    }

    /// What a copy of each record of `source` into the emptied `partitions` would give.
    fn after_copy(&self, source: &Store, partitions: &[Range<u16>]) -> State {
        let copied = contents(&source.engine, 50).unwrap().into_iter().filter(|(key, _)| is_in(partitions, key));
        self.state.clone().into_iter().filter(|(key, _)| !is_in(partitions, key)).chain(copied).collect()
    }

    fn try_copy(&self, source: &Store, partitions: &[Range<u16>]) -> Result<(), ImageError> {
        let receive = |range| import(&self.engine, range, &export(&source.engine, range, 700).unwrap());
        let images = partitions.iter().map(receive).collect::<Result<_, _>>()?;
        assert!(self.engine.install_images(images, &mut || true)?.is_some());
        Ok(())
    }

    fn copy(&mut self, source: &Store, partitions: &[Range<u16>]) {
        self.state = self.after_copy(source, partitions);
        self.try_copy(source, partitions).unwrap();
    }

    fn check(&self) {
        check(&self.engine, &self.state, self.state.keys().step_by(7).cloned());
    }

    /// Closes the store, verifies its files, and opens it again.
    fn restart(self, options: &Options) -> Store {
        Arc::into_inner(self.engine).unwrap().close().unwrap();
        let machine = self.machine.kill();
        let findings = look(&machine).unwrap().findings;
        assert!(findings.iter().all(|it| it.severity != Severity::Damage), "{findings:?}");
        Store { engine: Arc::new(open(&machine, options).unwrap()), machine, ..self }
    }
}

fn tables(machine: &SimMachine) -> Vec<PathBuf> {
    machine.disk.files().into_iter().filter(|path| path.extension().is_some_and(|it| it == "table")).collect()
}

fn small() -> Options {
    options(Durability::Sync)
}

#[test]
fn image_gives_what_a_copy_of_each_record_would() {
    for seed in 0..40 {
        let mut source = Store::used(seed, &small(), [0, 200, 900][seed as usize % 3]);
        let mut target = Store::used(seed + 100, &small(), [0, 900][seed as usize % 2]);
        if seed % 4 < 2 {
            // The source's hashes are complete from here on.
            source.check();
        }
        for partitions in [&[MIDDLE][..], &[0..1, 62..63, 125..126], &[156..256], &[0..256]] {
            target.copy(&source, partitions);
            target.check();
            source.work(20);
            target.work(40);
            target.check();
        }
        // Tables that came from an image are exported in turn.
        source.copy(&target, &[62..157]);
        for store in [source, target] {
            store.machine.pool.run_until_idle();
            store.restart(&small()).check();
        }
    }
}

#[test]
fn export_shows_the_moment_at_which_it_began() {
    let mut source = Store::used(1, &small(), 600);
    source.check();
    let mut target = Store::new(2, &small());
    target.state = target.after_copy(&source, &[MIDDLE]);
    let mut export = source.engine.export_image(ids(&MIDDLE), Lsn(0)).unwrap();
    let mut pieces = Vec::new();
    while let Some(piece) = export.next_piece(1000).unwrap() {
        assert!(piece.len() < 1000 + 20_000, "{} bytes", piece.len());
        pieces.push(piece);
        source.fill(0..30);
        source.work(20);
    }
    assert!(pieces.len() > 10, "{} pieces", pieces.len());
    target.engine.install_images(vec![import(&target.engine, &MIDDLE, &pieces).unwrap()], &mut || true).unwrap();
    assert!(target.engine.range_hash(PartitionId(62)).is_some(), "the hashes need no scan");
    target.check();
}

#[test]
fn last_partition_leaves_the_due_index_in_its_store() {
    let due_keys = |store: &Store| store.engine.due_page(&DueEntry::default(), u64::MAX, ALL).unwrap().entries;
    let [source, target] = [1, 2].map(|seed| {
        let mut store = Store::new(seed, &small());
        for name in *b"fm" {
            store.engine.freeze().unwrap();
            let key = vec![0x3f, 0xff, 0, seed as u8, name];
            assert!(matches!(store.engine.move_due(&key, None, Some(DueTime::Exact(5))), Ok(Update::Done(_))));
            store.put(key, record(0, b"last"));
        }
        store
    });
    let before = due_keys(&target);
    target.try_copy(&source, &[255..256]).unwrap();
    let mut found = contents(&target.engine, 50).unwrap();
    found.retain(|key, _| DueEntry::decode(key).is_none());
    assert_eq!((found, before.len(), due_keys(&target)), (source.state, 2, before));
}

#[test]
fn receiver_writes_little_more_than_it_receives() {
    let mut options = small();
    (options.memtable_bytes, options.segment_bytes, options.table_bytes) = (256 << 10, 1 << 20, 128 << 10);
    (options.block_bytes, options.log_buffer_bytes, options.fanout, options.level1_runs) = (4096, 1 << 20, 8, 3);
    let mut source = Store::new(1, &options);
    source.fill(0..30_000);
    source.engine.freeze().unwrap();
    source.machine.pool.run_until_idle();
    let mut target = Store::new(2, &options);
    let (mut received, mut written) = (0, 0);
    for partitions in [0..32, 32..94, 94..256] {
        let pieces = export(&source.engine, &partitions, 64 << 10).unwrap();
        received += pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
        let image = import(&target.engine, &partitions, &pieces).unwrap();
        written += image.bytes();
        target.engine.install_images(vec![image], &mut || true).unwrap();
    }
    let bytes = |store: &Store| store.engine.stats().levels.iter().map(|level| level.bytes).collect::<Vec<_>>();
    assert_eq!(bytes(&target).iter().sum::<u64>(), written);
    target.machine.pool.run_until_idle();
    let stats = target.engine.stats();
    let stored: u64 = bytes(&source).iter().sum();
    let figures = format!("{:?} stored, {received} received, {written} written, {stats:?}", bytes(&source));
    assert!(stats.work.compactions == 0 && target.engine.appended().0 < 20, "{figures}");
    assert!(written * 10 <= received * 12 && received * 10 <= stored * 12, "{figures}");
    target.state = source.state;
    target.check();
}

#[test]
fn damaged_incomplete_or_foreign_image_changes_nothing() {
    let (source, target) = (Store::used(1, &small(), 300), Store::used(2, &small(), 300));
    let pieces = export(&source.engine, &MIDDLE, 1500).unwrap();
    let files = target.machine.disk.files();
    let assert_refused = |pieces: &[Vec<u8>], reason: &str| {
        let error = import(&target.engine, &MIDDLE, pieces).err().unwrap().to_string();
        assert!(error.starts_with("the image is not valid: ") && error.contains(reason), "{error}");
        assert_eq!(target.machine.disk.files(), files);
    };
    let other = export(&target.engine, &MIDDLE, 1500).unwrap();
    assert!(pieces.len() > 4 && other.len() > 4);
    for index in 0..pieces.len() {
        let with = |middle: &[Vec<u8>]| [&pieces[..index], middle, &pieces[index + 1..]].concat();
        let piece = &pieces[index];
        for at in [0, piece.len() / 2, piece.len() - 1] {
            let mut flipped = piece.clone();
            flipped[at] ^= 4;
            assert_refused(&with(&[flipped]), "damaged");
            assert_refused(&with(&[piece[..at].to_vec()]), "damaged");
        }
        assert_refused(&with(&[piece.clone(), piece.clone()]), "out of order");
        assert_refused(&with(&[]), if index + 1 == pieces.len() { "incomplete" } else { "out of order" });
        assert_refused(&pieces[..index], "incomplete");
    }
    assert_refused(&[&pieces[..pieces.len() - 1], &other[other.len() - 1..]].concat(), "another image");
    assert_refused(&export(&source.engine, &(31..93), 1500).unwrap(), "other partitions");
    let finer = Options { layout: PartitionLayout::new(512).unwrap(), ..small() };
    assert_refused(&export(&Store::new(3, &finer).engine, &MIDDLE, 1500).unwrap(), "number of partitions");
    assert_eq!(target.engine.failure(), None);
    target.check();
}

#[test]
fn source_reports_its_damage_and_ends_the_export() {
    let source = Store::used(1, &small(), 300);
    source.machine.pool.run_until_idle();
    let Store { mut machine, engine, state, .. } = source.restart(&small());
    let tables = tables(&machine);
    drop(engine);
    let mut failures = 0;
    // The first data block, a later one or a filter, and the footer.
    for (path, eighths) in tables.iter().flat_map(|path| [0, 5, 8].map(|eighths| (path, eighths))) {
        machine = machine.kill();
        let engine = open(&machine, &small()).unwrap();
        let bit = (machine.disk.open(path, OpenMode::Read).unwrap().len().unwrap() - 1) * eighths;
        machine.disk.flip_bit(path, bit);
        let mut export = engine.export_image(ids(&(0..256)), Lsn(0)).unwrap();
        match std::iter::from_fn(|| export.next_piece(700).transpose()).collect::<Result<Vec<_>, _>>() {
            Err(ImageError::Storage(Error::Corrupt { .. })) => {
                assert!(export.next_piece(700).is_err() && engine.damage().len() == 1 && engine.failure().is_none());
                failures += 1;
            }
            // The bit was in a block that the export does not need.
            pieces => {
                let mut target = Store::new(2, &small());
                let image = import(&target.engine, &(0..256), &pieces.unwrap()).unwrap();
                target.engine.install_images(vec![image], &mut || true).unwrap();
                target.state = state.clone();
                target.restart(&small()).check();
            }
        }
        machine.disk.flip_bit(path, bit);
    }
    assert!(failures >= tables.len(), "{failures} failures in {} tables", tables.len());
}

#[test]
fn only_writes_of_its_partitions_wait_for_an_image() {
    let (source, mut target) = (Store::used(1, &small(), 100), Store::new(2, &small()));
    target.fill(0..7);
    target.engine.freeze().unwrap();
    target.machine.pool.run_until_idle();
    let receive = || import(&target.engine, &MIDDLE, &export(&source.engine, &MIDDLE, 700).unwrap()).unwrap();
    let stalls = |engine: &Engine| {
        [0, 1, 3, 4].map(|it| engine.update(&key(it), None, &mut |_, _| Verdict::Keep).unwrap() == Update::Stalled)
    };
    let files = target.machine.disk.files();
    let mut refuse = || stalls(&target.engine) != [false, true, true, false];
    assert_eq!(target.engine.install_images(vec![receive()], &mut refuse).unwrap(), None);
    assert_eq!(target.machine.disk.files(), files);
    target.check();

    let (image, seen) = (receive(), Arc::new(Mutex::new(Vec::new())));
    let (log, engine) = (Arc::clone(&seen), Arc::downgrade(&target.engine));
    target.machine.disk.meanwhile(move || log.lock().push(stalls(&engine.upgrade().unwrap())));
    target.engine.install_images(vec![image], &mut || true).unwrap();
    target.machine.disk.heal();
    let seen = seen.lock();
    assert!(seen.len() > 5 && seen.iter().all(|it| *it == [false, true, true, false]), "{seen:?}");
    assert_eq!(stalls(&target.engine), [false; 4]);
}

#[test]
fn no_table_is_written_while_writes_wait_for_an_image() {
    let [source, mut target] = [1, 2].map(|seed| {
        let mut store = Store::new(seed, &small());
        store.fill(0..3000);
        store.engine.freeze().unwrap();
        store.machine.pool.run_until_idle();
        store.fill(0..7);
        store
    });
    target.state = target.after_copy(&source, &[MIDDLE]);
    let image = import(&target.engine, &MIDDLE, &export(&source.engine, &MIDDLE, 700).unwrap()).unwrap();
    let mut at_stall = Vec::new();
    let mut is_wanted = || {
        at_stall = tables(&target.machine);
        true
    };
    target.engine.install_images(vec![image], &mut is_wanted).unwrap();
    assert!(tables(&target.machine).iter().all(|table| at_stall.contains(table)));
    target.restart(&small()).check();
}

#[test]
fn other_partitions_are_written_while_one_is_dropped() {
    for seed in 0..10 {
        let mut store = Store::used(seed, &small(), 300);
        let written = Arc::new(Mutex::new(State::new()));
        let (log, engine) = (Arc::clone(&written), Arc::downgrade(&store.engine));
        store.machine.disk.meanwhile(move || {
            let engine = engine.upgrade().unwrap();
            let mut log = log.lock();
            for _ in 0..4 * seed + 1 {
                let (key, value) = (key(7000 + 7 * log.len() as u16), record(1, &[7; 200]));
                let fetched = engine.fetch(&mut vec![key.clone()]).unwrap();
                let update = engine.update(&key, fetched.first(), &mut write(&value)).unwrap();
                if matches!(update, Update::Done(_)) {
                    log.insert(key, value);
                }
            }
        });
        let range = ScanRange { from: (31_u16 * 64).to_be_bytes().to_vec(), to: (32_u16 * 64).to_be_bytes().to_vec() };
        let mut select = || {
            assert_eq!(store.engine.update(&key(1), None, &mut |_, _| Verdict::Keep).unwrap(), Update::Stalled);
            vec![range.clone()]
        };
        store.engine.drop_in_partitions(&[PartitionId(31)], &mut select).unwrap();
        store.machine.disk.heal();
        assert!(!written.lock().is_empty());
        store.state.retain(|key, _| partition_of(key).0 != 31);
        store.state.append(&mut written.lock());
        store.check();
        store.work(seed as usize);
        store.restart(&small()).check();
    }
}

#[test]
fn image_is_noticed_by_whatever_follows_changes() {
    let (mut source, mut target) = (Store::used(1, &small(), 900), Store::used(2, &small(), 100));
    source.engine.freeze().unwrap();
    source.machine.pool.run_until_idle();
    let old_until = source.engine.mark_lsn();
    source.fill(0..14);
    target.check();
    target.engine.enable_live_bytes(|_, record| record.len() as u64);
    let measure = |engine: &Engine| {
        while engine.measure_existing(PartitionId(62), ALL).unwrap().is_some() {}
        engine.live_bytes(PartitionId(62))
    };
    measure(&target.engine);
    let (view, saved) = (target.engine.read_view().unwrap(), target.engine.save_range_hashes().unwrap());
    let (before, marked) = (target.state.clone(), target.engine.mark_lsn());

    let mut export = source.engine.export_image(ids(&MIDDLE), old_until).unwrap();
    let pieces: Vec<_> = std::iter::from_fn(|| export.next_piece(700).unwrap()).collect();
    let image = import(&target.engine, &MIDDLE, &pieces).unwrap();
    let old_until = target.engine.install_images(vec![image], &mut || true).unwrap().unwrap();
    target.state = target.after_copy(&source, &[MIDDLE]);

    let middle = ScanRange { from: (31_u16 * 64).to_be_bytes().to_vec(), to: (94_u16 * 64).to_be_bytes().to_vec() };
    let written_after = |lsn| {
        let mut found = State::new();
        target
            .engine
            .scan_after(lsn, &middle, ALL, &mut |key, record| drop(found.insert(key.into(), record.into())))
            .unwrap();
        found
    };
    let mut copied = source.state.clone();
    copied.retain(|key, _| is_in(&[MIDDLE], key));
    assert_eq!(written_after(marked), copied);
    assert_eq!(
        written_after(old_until),
        (0..14).map(key).filter_map(|it| Some((it.clone(), copied.get(&it)?.clone()))).collect()
    );
    let changed = target.engine.changed_ranges(view.number(), &[], middle.clone(), usize::MAX).ranges;
    assert!(copied.keys().all(|key| changed.iter().any(|range| range.from <= *key && *key < range.to)), "{changed:?}");
    assert_eq!(view.get(&key(71)).unwrap().as_ref(), before.get(&key(71)));
    let in_partition = copied.iter().filter(|(key, _)| partition_of(key).0 == 62);
    assert_eq!(measure(&target.engine), (in_partition.map(|(_, record)| record.len() as u64).sum(), true));

    drop(view);
    let target = target.restart(&small());
    target.engine.restore_range_hashes(saved);
    target.check();
}

/// Copies an image, of whose disk changes the one numbered `at` fails. Returns `false` if there were fewer.
fn fail_at(source: &Store, at: u64, fault: Fault) -> bool {
    let mut target = Store::used(2, &small(), 300);
    target.machine.pool.run_until_idle();
    target.engine.sync_to(target.engine.appended()).unwrap();
    let left = Arc::new(Mutex::new(Some(at)));
    let counter = Arc::clone(&left);
    target.machine.disk.fail_where(move |operation| {
        let mut left = counter.lock();
        let can_fail =
            operation.kind == OperationKind::Write || operation.kind == OperationKind::Sync && fault == Fault::Io;
        let before = left.filter(|_| can_fail)?;
        *left = before.checked_sub(1);
        (before == 0).then_some(fault)
    });
    let mut run = allowed_states(source, &target);
    let copied = target.try_copy(source, &[MIDDLE]);
    target.machine.disk.heal();
    if fault == Fault::Full {
        assert_eq!(target.engine.failure(), None, "change {at}: {copied:?}");
        target.state = run.verify(&target.engine, &format!("full at change {at}"));
        target.machine.clock.advance(Duration::from_secs(5));
        target.machine.pool.run_until_idle();
        let live: usize = target.engine.stats().levels.iter().map(|level| level.tables).sum();
        assert_eq!(tables(&target.machine).len(), live, "full at change {at}");
        run = Run::new(target.state.clone());
    } else {
        assert_eq!(target.engine.failure().is_some(), copied.is_err(), "change {at}: {copied:?}");
    }
    drop(target.engine);
    run.verify(&open(&target.machine.crash(), &small()).unwrap(), &format!("{fault:?} at change {at}"));
    left.lock().is_none()
}

/// The states that a copy of the middle partitions goes through.
fn allowed_states(source: &Store, target: &Store) -> Run {
    let mut run = Run::new(target.state.clone());
    run.states.push(target.state.clone().into_iter().filter(|(key, _)| !is_in(&[MIDDLE], key)).collect());
    run.states.push(target.after_copy(source, &[MIDDLE]));
    run
}

#[test]
fn full_or_failing_disk_leaves_all_of_an_image_or_nothing() {
    let source = Store::used(1, &small(), 300);
    for fault in [Fault::Full, Fault::Io] {
        let failures = (0..).take_while(|at| fail_at(&source, *at, fault)).count();
        assert!(failures > 10, "{failures} failures");
    }
}

#[test]
fn import_leaves_the_reserve_alone() {
    let (source, target) = (Store::used(1, &small(), 900), Store::new(2, &small()));
    target.machine.pool.run_until_idle();
    target.machine.disk.set_capacity(Some(target.machine.disk.used_bytes() + small().reserved_disk_bytes() + 20_000));
    let copied = target.try_copy(&source, &[0..256]);
    assert!(matches!(copied, Err(ImageError::Storage(Error::Full { .. }))), "{copied:?}");
    assert!(tables(&target.machine).is_empty() && target.engine.check_space().is_ok());
}

/// Copies an image, goes on working, and loses power at disk change `at`. Returns `false` if there were fewer.
fn crash_at(source: &Store, seed: u64, at: u64, options: &Options) -> bool {
    let mut target = Store::used(seed, options, 300);
    target.engine.sync_to(target.engine.appended()).unwrap();
    target.machine.disk.crash_at(target.machine.disk.changes() + at);
    let mut run = allowed_states(source, &target);
    if target.try_copy(source, &[MIDDLE]).is_ok() {
        run = Run::new(run.last().clone());
        run.run(&target.machine, &target.engine, &mut target.dice, 15);
    }
    let is_dead = target.machine.disk.is_dead();
    run.lose_power(options.durability);
    drop(target.engine);
    run.verify(
        &open(&target.machine.crash(), options).unwrap(),
        &format!("{:?}, crash at change {at}", options.durability),
    );
    is_dead
}

#[test]
fn power_loss_at_any_write_keeps_all_of_an_image_or_nothing() {
    for (seed, options) in (1..).zip(MODES.map(options)) {
        let source = Store::used(seed + 10, &options, 300);
        let crashes = (0..).take_while(|at| crash_at(&source, seed, *at, &options)).count();
        assert!(crashes > 30, "{crashes} changes with seed {seed}");
    }
}
