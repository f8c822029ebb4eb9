//! Tests of the ledger on real files, and on a simulated disk that loses power, fills up or fails at each operation in
//! turn.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use annulus_base::types::{Database, Epoch, Incarnation, Lsn, NodeId, NodeNumber, PartitionId, PartitionLayout};
use annulus_env::os::OsDisk;
use annulus_env::sim::{Fault, OperationKind, SeededRandom, SimDisk, Survival};
use annulus_env::{Disk, OpenMode};
use annulus_model::causality::{self, Time};
use annulus_model::membership::ProtocolLevel;
use annulus_model::paxos::{AcceptorOutcome, PaxosAcceptor, PaxosBallot, PaxosRequest, Prepare};
use proptest::prelude::{ProptestConfig, any, proptest};

use crate::ledger::copies::NAMES;
use crate::ledger::format::{self, LedgerDecodeError};
use crate::ledger::{
    Cause, ClusterId, Error, Facts, Flush, Ledger, PartitionFacts, Running, Secret, SuspectData, TopologyValue,
};

const DIR: &str = "srv/data";
/// The encoding of `sample`, in hexadecimal.
const GOLDEN: &str = include_str!("../../../tests/data/ledger-7.txt");
/// Its encodings in earlier format versions.
const GOLDEN_1: &str = include_str!("../../../tests/data/ledger.txt");
const GOLDEN_2: &str = include_str!("../../../tests/data/ledger-2.txt");
const GOLDEN_3: &str = include_str!("../../../tests/data/ledger-3.txt");
const GOLDEN_4: &str = include_str!("../../../tests/data/ledger-4.txt");
const GOLDEN_5: &str = include_str!("../../../tests/data/ledger-5.txt");
const GOLDEN_6: &str = include_str!("../../../tests/data/ledger-6.txt");
/// The sequence number of the golden file.
const SEQUENCE: u64 = 7;

fn found(disk: &SimDisk) -> Result<Ledger, Error> {
    Ledger::found(Arc::new(disk.clone()), &SeededRandom::new(7), Path::new(DIR), PartitionLayout::default())
}

fn open(disk: &SimDisk) -> Result<Ledger, Error> {
    Ledger::open(Arc::new(disk.clone()), Path::new(DIR))
}

fn sample() -> Facts {
    let ledger = found(&SimDisk::new(1)).expect("an empty disk");
    let mut facts = Facts::clone(&ledger.facts());
    (facts.node_id, facts.cluster_id, facts.secret) = (NodeId([1; 20]), ClusterId([2; 20]), Secret([3; 32]));
    facts.incarnation = Incarnation(1_800_000_000_000);
    facts.start_flush(Database(0), Time(500));
    facts.start_flush(Database(3), Time(700));
    facts.finish_flush(Database(3), Time(700));
    facts.close(PartitionId(5), Time(900));
    facts.partitions.insert(
        PartitionId(1023),
        PartitionFacts {
            closed: Time(3),
            fence: Time(2),
            floor: Time(1),
            promised: causality::Ballot::from_words([7, 1]),
        },
    );
    facts.topology = Some(TopologyValue { epoch: Epoch(9), bytes: b"topology".to_vec() });
    facts.acceptor = Some(voted(10));
    facts.suspect_data = Some(SuspectData { cause: Cause::Restored, wall_ms: 1_700_000_000_000 });
    facts.stale = [PartitionId(7), PartitionId(1023)].into();
    facts.has_store = true;
    facts.running = Some(Running { boot: 0x0102, may_lose: true });
    facts.hear_of(NodeNumber(2), Incarnation(5));
    facts.hear_of(NodeNumber(2), Incarnation(6));
    facts.formats = 0x0fff;
    facts
}

/// An acceptor that has made a promise.
fn voted(instance: u64) -> PaxosAcceptor {
    let ballot = PaxosBallot { round: 3, proposer: NodeId([4; 20]) };
    let prepare = PaxosRequest::Prepare(Prepare { instance: Epoch(instance), ballot });
    match PaxosAcceptor::new(Epoch(instance)).receive(&prepare) {
        AcceptorOutcome::Sync { acceptor, .. } => acceptor,
        other => panic!("{other:?}"),
    }
}

#[test]
fn state_survives_a_restart() {
    let root = tempfile::tempdir().expect("a directory for the test");
    let dir = root.path().join("nested/data");
    let disk: Arc<dyn Disk> = Arc::new(OsDisk);
    assert!(!Ledger::exists(&*disk, &dir).expect("no directory is no error"));
    assert!(matches!(Ledger::open(Arc::clone(&disk), &dir), Err(Error::Missing { .. })));
    let random = SeededRandom::new(1);
    let ledger =
        Ledger::found(Arc::clone(&disk), &random, &dir, PartitionLayout::default()).expect("a writable directory");
    let actor = ledger.raise(1_800_000_000_000).expect("a writable directory");
    assert_eq!((actor.node(), actor.incarnation()), (NodeNumber(1), Incarnation(1_800_000_000_000)));
    let facts = ledger.update(|facts| facts.close(PartitionId(5), Time(77))).expect("a writable directory");
    assert_eq!((facts.partition(PartitionId(5)).closed, facts.hlc_floor), (Time(77), Time(77)));

    let open = || Ledger::open(Arc::clone(&disk), &dir);
    assert!(matches!(open(), Err(Error::Locked { .. })), "the first handle lives");
    drop(ledger);
    let ledger = open().expect("it was written");
    assert_eq!(ledger.facts(), facts);
    let actor = ledger.raise(5).expect("a writable directory");
    assert_eq!(actor.incarnation(), Incarnation(1_800_000_000_001), "the wall clock was set back");
    drop(ledger);
    let again = Ledger::found(Arc::clone(&disk), &random, &dir, PartitionLayout::default());
    assert!(matches!(again, Err(Error::Exists { .. })));
}

#[test]
fn ids_are_random_and_the_secret_is_not_printed() {
    let facts = found(&SimDisk::new(1)).expect("an empty disk").facts();
    assert!(facts.node_id.0 != facts.cluster_id.0 && facts.secret.0[..20] != facts.node_id.0);
    assert!(format!("{facts:?}").contains("secret: Secret(..)"));
    assert_eq!(facts.cluster_id.to_string().len(), 40);
}

#[test]
fn a_flush_is_finished_only_if_no_later_one_has_begun() {
    let mut facts = sample();
    let never = Flush { time: Time::ZERO, is_applied: true };
    assert_eq!(facts.flush(Database(9)), never);
    facts.start_flush(Database(0), Time(600));
    facts.finish_flush(Database(0), Time(500));
    facts.start_flush(Database(0), Time(550));
    assert_eq!(facts.flush(Database(0)), Flush { time: Time(600), is_applied: false });
    facts.finish_flush(Database(0), Time(600));
    facts.start_flush(Database(1), Time(5000));
    assert_eq!(facts.hlc_floor, Time(5000), "a later write would be flushed too");
    assert!(facts.flush(Database(0)).is_applied);
}

#[test]
fn encoding_matches_the_golden_file() {
    let bytes = format::encode(&sample(), SEQUENCE);
    let written: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(written, GOLDEN.trim(), "a stored ledger would no longer be read: this needs a new format version");
    assert_eq!(format::decode(&bytes), Ok((sample(), SEQUENCE)));
}

#[test]
fn each_level_has_the_version_of_its_release() {
    let at_level = |level| Facts { formats: ProtocolLevel(level).formats(), ..sample() };
    assert_eq!(format::encode(&at_level(1), SEQUENCE)[8..12], 7_u32.to_le_bytes());
    for (level, golden) in [
        (2, include_str!("../../../tests/data/ledger-8.txt")),
        (3, include_str!("../../../tests/data/ledger-9.txt")),
        (4, include_str!("../../../tests/data/ledger-10.txt")),
    ] {
        let bytes = format::encode(&at_level(level), SEQUENCE);
        let written: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(written, golden.trim());
        assert_eq!(format::decode(&bytes), Ok((at_level(level), SEQUENCE)));
    }
}

#[test]
fn repair_state_follows_the_body_of_version_8() {
    let plain = Facts { formats: ProtocolLevel(3).formats(), ..sample() };
    let mut facts =
        Facts { intact: [PartitionId(7)].into(), floor_lsns: [(PartitionId(5), Lsn(258))].into(), ..plain.clone() };
    let bytes = format::encode(&facts, SEQUENCE);
    assert_eq!(bytes[format::encode(&plain, SEQUENCE).len()..], [1, 7, 0, 1, 5, 0, 2, 1, 0, 0, 0, 0, 0, 0]);
    assert_eq!(format::decode(&bytes), Ok((facts.clone(), SEQUENCE)));
    facts.mark_suspect(Cause::PowerLost, 1);
    assert_eq!((facts.floor_lsn(PartitionId(5)), facts.intact.len()), (Lsn(258), 0));
    facts.mark_suspect(Cause::Salvaged, 2);
    assert_eq!(facts.floor_lsn(PartitionId(5)), Lsn(0));
}

#[test]
fn copy_times_are_stored_from_level_4_on() {
    for (level, added) in [(3, &[][..]), (4, &[0, 0, 1, 5, 0, 2, 1, 0, 0, 0, 0, 0, 0])] {
        let plain = Facts { formats: ProtocolLevel(level).formats(), has_store: true, ..sample() };
        let facts = Facts { copied_at: [(PartitionId(5), Time(258))].into(), ..plain.clone() };
        let bytes = format::encode(&facts, SEQUENCE);
        assert_eq!(bytes[format::encode(&plain, SEQUENCE).len()..], *added);
        let (mut restarted, _) = format::decode(&bytes).expect("it is valid");
        restarted.run(Running::default(), 1);
        let unknown = restarted.layout.partitions().into();
        assert_eq!(restarted.copied_at.len(), if level == 3 { unknown } else { 1 });
    }
}

#[test]
fn intact_partitions_last_until_the_next_loss() {
    let ids = |ids: &[u16]| ids.iter().copied().map(PartitionId).collect();
    let disk = SimDisk::new(1);
    let ledger = found(&disk).expect("an empty disk");
    let count_after = |changed: Result<(), Error>| changed.map(|()| ledger.facts().intact.len()).expect("a sound disk");
    let first = SuspectData { cause: Cause::Salvaged, wall_ms: 1 };
    let found = [
        count_after(ledger.mark_salvaged_online(&ids(&[4, 5]), first.wall_ms)),
        count_after(ledger.mark_intact(first, &ids(&[4]))),
        count_after(ledger.mark_salvaged_online(&ids(&[6]), 2)),
        count_after(ledger.mark_intact(first, &ids(&[5, 6]))),
    ];
    assert_eq!(found, [1022, 1023, 1022, 1022]);
    assert_eq!(Ledger::peek(&disk, Path::new(DIR)).expect("a sound disk"), *ledger.facts());
    assert_eq!(count_after(ledger.mark_restored(3)), 0);
}

/// Removes the promised ballots, which earlier formats did not store.
fn promised_nothing(mut facts: Facts) -> Facts {
    facts.partitions.values_mut().for_each(|partition| partition.promised = None);
    facts
}

#[test]
fn files_of_earlier_formats_are_read() {
    let last = promised_nothing(sample());
    let sample = || Facts { running: None, incarnations: BTreeMap::new(), formats: 0, ..promised_nothing(sample()) };
    let read = |golden: &str| {
        let bytes: Vec<u8> = golden.trim().as_bytes().chunks(2).map(hex).collect();
        format::decode(&bytes)
    };
    let check = |golden: &str, wanted: Facts| assert_eq!(read(golden), Ok((Facts { has_store: false, ..wanted }, 0)));
    assert_eq!(read(GOLDEN_6), Ok((last, SEQUENCE)));
    assert_eq!(read(GOLDEN_5), Ok((sample(), SEQUENCE)));
    let stale = BTreeSet::new;
    check(GOLDEN_4, sample());
    check(GOLDEN_1, Facts { acceptor: None, suspect_data: None, stale: stale(), ..sample() });
    check(GOLDEN_2, Facts { suspect_data: None, stale: stale(), ..sample() });
    check(GOLDEN_3, Facts { stale: stale(), ..sample() });
}

#[test]
fn data_loss_is_marked_atomically_with_the_new_incarnation() {
    let disk = SimDisk::new(1);
    let ledger = found(&disk).expect("an empty disk");
    let before = ledger.raise(1000).expect("a sound disk");
    let changes = disk.changes();
    let after = ledger.mark_salvaged(1000).expect("a sound disk");
    let salvaged = SuspectData { cause: Cause::Salvaged, wall_ms: 1000 };
    assert!(after.incarnation() > before.incarnation());
    drop(ledger);
    // Whenever the power fails, the mark and the new incarnation are both there or both absent.
    for at in 0..changes {
        let disk = SimDisk::new(1);
        let ledger = found(&disk).expect("an empty disk");
        ledger.raise(1000).expect("a sound disk");
        disk.crash_at(disk.changes() + at);
        let _ = ledger.mark_salvaged(1000);
        let facts = open(&disk.crash()).expect("it was shown").facts();
        let is_raised = facts.incarnation == after.incarnation();
        assert_eq!(facts.suspect_data, is_raised.then_some(salvaged), "crash at change {at}");
    }
    let ledger = open(&disk.crash()).expect("it was shown");
    ledger.raise(2000).expect("a sound disk");
    assert_eq!(ledger.facts().suspect_data, Some(salvaged));
}

#[test]
fn salvage_makes_flushes_pending_again() {
    let ledger = found(&SimDisk::new(1)).expect("an empty disk");
    let database = Database(3);
    let time = Time(77);
    let flushed = ledger.update(|facts| {
        facts.start_flush(database, time);
        facts.finish_flush(database, time);
    });
    assert!(flushed.expect("a sound disk").flush(database).is_applied);
    ledger.mark_salvaged(1000).expect("a sound disk");
    assert_eq!(ledger.facts().flush(database), Flush { time, is_applied: false });
}

#[test]
fn copy_is_marked_as_restored() {
    let disk = SimDisk::new(1);
    let ledger = found(&disk).expect("an empty disk");
    let actor = ledger.raise(1000).expect("a sound disk");
    let copy = Path::new("copy");
    disk.make_dir(copy).expect("a sound disk");
    Ledger::write_copy(&disk, copy, &ledger.facts(), 5000).expect("a sound disk");
    assert_eq!(ledger.facts().suspect_data, None);
    let copied = Ledger::open(Arc::new(disk), copy).expect("it was written");
    let restored = SuspectData { cause: Cause::Restored, wall_ms: 5000 };
    let wanted = Facts { suspect_data: Some(restored), has_store: true, ..Facts::clone(&ledger.facts()) };
    assert_eq!(*copied.facts(), wanted);
    assert!(copied.raise(6000).expect("a sound disk").incarnation() > actor.incarnation());
}

#[test]
fn unclean_shutdown_across_a_reboot_marks_data_loss() {
    let incarnation = |boot, may_lose| Running { boot, may_lose };
    // The previous incarnation, whether it shut down cleanly, the current boot id, and whether data may be lost.
    let cases = [
        (incarnation(7, true), false, 7, false),
        (incarnation(7, true), false, 8, true),
        (incarnation(7, false), false, 8, false),
        (incarnation(7, true), true, 8, false),
        (incarnation(0, true), false, 8, false),
        (incarnation(7, true), false, 0, false),
    ];
    for (last, ended, boot, has_lost) in cases {
        let ledger = found(&SimDisk::new(1)).expect("an empty disk");
        ledger.begin(1000, last).expect("a sound disk");
        if ended {
            ledger.end().expect("a sound disk");
        }
        ledger.begin(2000, incarnation(boot, true)).expect("a sound disk");
        let suspect_data = ledger.facts().suspect_data;
        let lost = SuspectData { cause: Cause::PowerLost, wall_ms: 2000 };
        assert_eq!(suspect_data, has_lost.then_some(lost), "{last:?} {ended} {boot}");
        ledger.make_up_for(SuspectData { wall_ms: 1, ..lost }).expect("a sound disk");
        assert_eq!(ledger.facts().suspect_data, suspect_data, "that was another one");
        ledger.make_up_for(lost).expect("a sound disk");
        assert_eq!(ledger.facts().suspect_data, None);
    }
}

#[test]
fn previous_peer_incarnation_is_tracked() {
    let mut facts = sample();
    let node = NodeNumber(9);
    let before = |facts: &Facts, now| facts.incarnation_before(node, Incarnation(now)).0;
    assert_eq!(before(&facts, 5), 0);
    assert!(facts.hear_of(node, Incarnation(3)) && !facts.hear_of(node, Incarnation(3)));
    assert_eq!((before(&facts, 5), before(&facts, 3)), (3, 0));
    assert!(facts.hear_of(node, Incarnation(5)) && !facts.hear_of(node, Incarnation(4)));
    assert_eq!((before(&facts, 5), before(&facts, 6)), (3, 5));
}

#[test]
fn votes_are_kept_until_their_topology_is_adopted() {
    let disk = SimDisk::new(1);
    let ledger = found(&disk).expect("an empty disk");
    let facts = ledger.update(|facts| facts.acceptor = Some(voted(1))).expect("a sound disk");
    assert_eq!((facts.next_acceptor(), facts.epoch()), (voted(1), Epoch(0)));
    drop(ledger);
    let ledger = open(&disk.crash()).expect("it was shown");
    assert_eq!(ledger.facts().acceptor, Some(voted(1)));
    let topology = |epoch| TopologyValue { epoch: Epoch(epoch), bytes: vec![epoch as u8] };
    let facts = ledger.update(|facts| facts.adopt(topology(3))).expect("a sound disk");
    assert_eq!((facts.acceptor.clone(), facts.next_acceptor().instance()), (None, Epoch(4)));
    let facts = ledger.update(|facts| facts.adopt(topology(2))).expect("a sound disk");
    assert_eq!(facts.topology, Some(topology(3)), "a late message does not take it back");
}

#[test]
#[should_panic(expected = "votes are dropped")]
fn discarding_an_open_vote_panics() {
    let ledger = found(&SimDisk::new(1)).expect("an empty disk");
    ledger.update(|facts| facts.acceptor = Some(voted(1))).expect("a sound disk");
    let _ = ledger.update(|facts| facts.acceptor = None);
}

#[test]
fn every_corruption_is_detected() {
    let bytes = format::encode(&sample(), SEQUENCE);
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        match format::decode(&damaged).expect_err("damaged") {
            LedgerDecodeError::Future { .. } => panic!("a bit at {at} makes a later version of it"),
            LedgerDecodeError::Corrupt { offset, .. } => assert!(offset <= 24, "{at}"),
        }
        assert!(matches!(format::decode(&bytes[..at]), Err(LedgerDecodeError::Corrupt { .. })), "cut at {at}");
    }
    assert_eq!(format::decode(&format::with_head(11, b"what comes")), Err(LedgerDecodeError::Future { version: 11 }));
}

/// Flips a bit in one copy of the ledger.
fn damage(disk: &SimDisk, name: &str) {
    disk.flip_bit(&Path::new(DIR).join(name), 8 * 30);
}

#[test]
fn one_damaged_copy_is_tolerated_and_rewritten() {
    for damaged in NAMES {
        let disk = SimDisk::new(1);
        let ledger = found(&disk).expect("an empty disk");
        let facts = ledger.update(|facts| facts.acceptor = Some(voted(1))).expect("a sound disk");
        drop(ledger);
        damage(&disk, damaged);
        let reading = Ledger::read(&disk, Path::new(DIR)).expect("the other is sound");
        let copy_error = reading.copy_error.as_ref().expect("one is damaged").to_string();
        assert!(
            reading.facts == *facts && copy_error.contains(&format!("{damaged} is damaged at offset 16")),
            "{copy_error}"
        );
        assert!(matches!(open(&disk), Err(Error::Locked { .. })), "a reader keeps others out");
        drop(reading);
        let ledger = open(&disk).expect("the other is sound");
        assert_eq!(ledger.facts(), facts);
        ledger.raise(1000).expect("a sound disk");
        drop(ledger);
        let other = NAMES.into_iter().find(|name| *name != damaged).expect("there are two");
        damage(&disk, other);
        assert_eq!(open(&disk).expect("it was written anew").facts().acceptor, Some(voted(1)));
    }
}

#[test]
fn open_fails_with_advice_if_no_copy_is_intact() {
    let disk = SimDisk::new(1);
    drop(found(&disk).expect("an empty disk"));
    NAMES.into_iter().for_each(|name| damage(&disk, name));
    let error = open(&disk).err().expect("damaged").to_string();
    for part in [
        "ledger srv/data/ledger is damaged at offset 16: has a wrong checksum",
        "SNAPSHOT",
        "annulus salvage --data srv/data",
    ] {
        assert!(error.contains(part), "{error}");
    }
    let disk = SimDisk::new(1);
    drop(found(&disk).expect("an empty disk"));
    let file = disk.open(&Path::new(DIR).join("ledger"), OpenMode::ReadWrite).expect("it is there");
    file.truncate(64 << 21).expect("no limit");
    let reading = Ledger::read(&disk, Path::new(DIR)).expect("the other is sound");
    assert!(matches!(reading.copy_error, Some(Error::TooLarge { .. })), "read before its length is looked at");
    drop(reading);
    let later = format::with_head(11, b"what comes");
    file.truncate(later.len() as u64).and_then(|()| file.write_at(&later, 0)).expect("no limit");
    let error = open(&disk).err().expect("from the future").to_string();
    assert_eq!(error, "ledger srv/data/ledger has format 11, this version reads up to 10");
}

#[test]
fn single_copy_ledger_opens_and_gains_a_second_copy() {
    let disk = SimDisk::new(1);
    disk.make_dir(Path::new(DIR)).expect("a sound disk");
    let bytes: Vec<u8> = GOLDEN_4.trim().as_bytes().chunks(2).map(hex).collect();
    let file = disk.open(&Path::new(DIR).join("ledger"), OpenMode::CreateNew).expect("a sound disk");
    file.write_at(&bytes, 0).expect("a sound disk");
    let reading = Ledger::read(&disk, Path::new(DIR)).expect("it is sound");
    assert!(reading.copy_error.is_none() && disk.files().len() == 1, "who reads leaves nothing");
    drop(reading);
    let ledger = open(&disk).expect("it is sound");
    let wanted = Facts { has_store: false, running: None, incarnations: BTreeMap::new(), formats: 0, ..sample() };
    assert_eq!(*ledger.facts(), promised_nothing(wanted));
    ledger.raise(1000).expect("a sound disk");
    drop(ledger);
    damage(&disk, "ledger");
    assert_eq!(open(&disk).expect("there is a second").facts().acceptor, sample().acceptor);
}

fn hex(pair: &[u8]) -> u8 {
    u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()
}

/// The ledger states that one incarnation observed.
struct TestLedger {
    /// The last published state.
    shown: Option<Facts>,
    /// The state being written when the disk failed.
    asked: Option<Facts>,
}

/// Runs one incarnation on `disk` until it finishes or fails.
fn live(disk: &SimDisk) -> TestLedger {
    let mut incarnation = TestLedger { shown: None, asked: None };
    let opened = if Ledger::exists(disk, Path::new(DIR)).unwrap_or(false) { open(disk) } else { found(disk) };
    let Ok(ledger) = opened else { return incarnation };
    incarnation.shown = Some(Facts::clone(&ledger.facts()));
    let changes: [fn(&mut Facts); 4] = [
        |facts| facts.incarnation.0 += 1,
        |facts| facts.start_flush(Database(2), Time(facts.flush(Database(2)).time.0 + 10)),
        |facts| facts.close(PartitionId(3), facts.hlc_floor.successor()),
        |facts| facts.topology = Some(TopologyValue { epoch: Epoch(1), bytes: vec![7; 1500] }),
    ];
    for change in changes {
        let mut asked = Facts::clone(&ledger.facts());
        change(&mut asked);
        incarnation.asked = Some(asked);
        match ledger.update(change) {
            Ok(facts) => incarnation.shown = Some(Facts::clone(&facts)),
            Err(_) => return incarnation,
        }
    }
    incarnation.asked = None;
    incarnation
}

#[cfg(feature = "slow-tests")]
#[test]
fn published_state_survives_power_loss_at_any_point() {
    for seed in 0..30 {
        for change in 0.. {
            let disk = SimDisk::new(seed);
            disk.crash_at(change);
            let incarnation = live(&disk);
            let is_over = !disk.is_dead();
            let next = disk.crash();
            // Later, one of the copies may also get corrupted.
            if let (Some(_), Some(name)) = (&incarnation.shown, NAMES.get(seed as usize % 3)) {
                damage(&next, name);
            }
            match (open(&next).map(|ledger| Facts::clone(&ledger.facts())), incarnation.shown) {
                (Err(Error::Missing { .. }), None) => {}
                // The ledger was created, but the caller never learned of it.
                (Ok(facts), None) => assert_eq!(facts.incarnation, Incarnation(0)),
                (Ok(facts), Some(shown)) => {
                    let is_known = facts == shown || incarnation.asked.is_some_and(|asked| asked == facts);
                    assert!(is_known, "seed {seed}, change {change}: {facts:?}");
                }
                (other, shown) => panic!("seed {seed}, change {change}: {other:?} after {shown:?}"),
            }
            let last = live(&next).shown.expect("the disk is well again");
            assert_eq!(last.topology.map(|topology| topology.epoch), Some(Epoch(1)));
            if is_over {
                break;
            }
        }
    }
}

#[test]
fn failed_io_leaves_the_old_or_the_new_state() {
    for fault in [Fault::Io, Fault::Full] {
        for operation in 0.. {
            let disk = SimDisk::new(operation);
            disk.fail_at(operation, fault);
            let incarnation = live(&disk);
            let is_over = disk.operations() <= operation;
            disk.heal();
            let next = if operation % 2 == 0 { disk.crash() } else { disk.kill() };
            if let Some(shown) = incarnation.shown {
                let facts = Facts::clone(&open(&next).expect("it was shown").facts());
                let is_known = facts == shown || incarnation.asked.is_some_and(|asked| asked == facts);
                assert!(is_known, "operation {operation}: {facts:?}");
            }
            assert!(live(&next).shown.is_some_and(|facts| facts.topology.is_some()), "operation {operation}");
            if is_over {
                break;
            }
        }
    }
}

#[test]
fn full_disk_is_retryable_but_failed_rename_poisons() {
    let disk = SimDisk::new(3);
    let ledger = found(&disk).expect("an empty disk");
    disk.set_capacity(Some(disk.used_bytes()));
    let close = |time| ledger.update(|facts| facts.close(PartitionId(1), Time(time)));
    assert!(matches!(close(5), Err(Error::Io { .. })));
    assert_eq!(ledger.facts().hlc_floor, Time::ZERO, "shown before it was durable");
    disk.set_capacity(None);
    assert_eq!(close(6).expect("there is room again").hlc_floor, Time(6));

    for kind in [OperationKind::Rename, OperationKind::SyncDir] {
        let disk = SimDisk::new(3);
        let ledger = found(&disk).expect("an empty disk");
        disk.fail_where(move |operation| (operation.kind == kind).then_some(Fault::Io));
        let close = |time| ledger.update(|facts| facts.close(PartitionId(1), Time(time)));
        assert!(matches!(close(50), Err(Error::Undecided { .. })), "{kind:?}");
        disk.heal();
        assert!(matches!(close(51), Err(Error::Poisoned { .. })) && ledger.is_poisoned(), "{kind:?}");
        assert_eq!(ledger.facts().hlc_floor, Time::ZERO, "{kind:?}");
    }
}

#[test]
fn unsynced_state_is_made_durable_before_it_is_published() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let ledger = found(&disk).expect("an empty disk");
        disk.fail_where(|operation| (operation.kind == OperationKind::SyncDir).then_some(Fault::Io));
        let asked = ledger.update(|facts| facts.close(PartitionId(1), Time(9)));
        assert!(matches!(asked, Err(Error::Undecided { .. })));
        let killed = disk.kill();
        let shown = open(&killed).expect("it was written").facts();
        assert_eq!(open(&killed.crash()).expect("it was shown").facts(), shown, "seed {seed}");
    }
}

#[test]
fn new_incarnation_rewrites_state_after_a_failed_fsync() {
    let disk = SimDisk::new(1);
    disk.make_dir(Path::new(DIR)).expect("a sound disk");
    Path::new(DIR).ancestors().skip(1).try_for_each(|dir| disk.sync_dir(dir)).expect("a sound disk");
    let bytes = format::encode(&sample(), SEQUENCE);
    for name in NAMES {
        let file = disk.open(&Path::new(DIR).join(name), OpenMode::CreateNew).expect("a sound disk");
        file.write_at(&bytes, 0).expect("a sound disk");
        disk.fail_at(disk.operations(), Fault::Io);
        file.sync().expect_err("the device is broken for a moment");
        disk.heal();
    }
    let next = disk.kill();
    let ledger = open(&next).expect("the cache has it");
    let actor = ledger.raise(1_900_000_000_000).expect("the device is well again");
    let facts = Facts::clone(&open(&next.crash_with(Survival::Nothing)).expect("it was shown").facts());
    assert_eq!((facts.actor(), facts.acceptor), (actor, sample().acceptor));
}

#[test]
#[should_panic(expected = "the incarnation decreases")]
fn decreasing_the_incarnation_panics() {
    let ledger = found(&SimDisk::new(1)).expect("an empty disk");
    ledger.raise(1000).expect("a sound disk");
    let _ = ledger.update(|facts| facts.incarnation = Incarnation(1));
}

#[test]
fn a_broken_clock_does_not_use_up_the_incarnations() {
    let ledger = found(&SimDisk::new(1)).expect("an empty disk");
    let first = ledger.raise(u64::MAX).expect("a sound disk").incarnation();
    let second = ledger.raise(1_800_000_000_000).expect("a sound disk").incarnation();
    assert_eq!(second.0, first.0 + 1);
    assert!(first < Incarnation(1 << 47));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn a_body_with_a_right_checksum_is_refused_or_read_back_the_same(at in any::<usize>(), byte in any::<u8>()) {
        let mut body = format::encode(&sample(), SEQUENCE).split_off(24);
        let at = at % body.len();
        body[at] = byte;
        let file = format::with_head(format::VERSION, &body);
        match format::decode(&file) {
            Ok((facts, sequence)) => assert_eq!(format::encode(&facts, sequence)[24..], body, "one ledger, one encoding"),
            Err(copy_error) => assert!(matches!(copy_error, LedgerDecodeError::Corrupt { .. })),
        }
    }

    #[test]
    fn any_bytes_are_read_without_a_panic(bytes in any::<Vec<u8>>()) {
        let _ = format::decode(&bytes);
        let _ = format::decode(&format::with_head(format::VERSION, &bytes));
    }
}
