//! Tests of the backup format, on a store in memory, and of the RDB writer.

mod checkpoints;
mod steps;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use annulus_base::codec::{any_bytes, crc64_redis};
use annulus_base::types::SLOTS;
use annulus_env::os::{OsClock, OsDisk};
use annulus_env::sim::SeededRandom;
use annulus_env::{Clock as _, Disk as _, OpenMode, Random as _};
use annulus_frontend::command::rdb::{FieldTtls, Piece};
use annulus_storage::ScanRange;
use object_store::memory::InMemory;
use parking_lot::Mutex;

use crate::backup::blocks::{BlockAddress, Destination};
use crate::backup::chunks::{ChunkReader, ChunkedValue};
use crate::backup::create::bases;
use crate::backup::error::{BackupError, Result};
use crate::backup::export::create_dump;
use crate::backup::layers::{LayerMerge, MAX_LAYERS};
use crate::backup::location::{DATA, LEASES, Location, MANIFESTS};
use crate::backup::manifest::{Manifest, new_id};
use crate::backup::progress::Progress;
use crate::backup::range_writer::RangeWriter;
use crate::backup::record::{Chunk, Entry, Value};
use crate::backup::retention::{Collected, LEASE_MS, collect_garbage, collect_garbage_at, expire, write_lease};
use crate::backup::verify::verify;
use crate::import::ReadAt as _;

/// Expiry and value, by database and key.
type Data = BTreeMap<(u64, Vec<u8>), (u64, Vec<u8>)>;

/// Stands in for a cluster, with the location of its backups.
struct Fixture {
    location: Location,
    random: SeededRandom,
    cluster: &'static str,
    data: Data,
    latest: Option<Manifest>,
    time_ms: u64,
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let (location, random) = (Location::new(Arc::new(InMemory::new()), "memory"), SeededRandom::new(seed));
        Fixture { location, random, cluster: "one", data: Data::new(), latest: None, time_ms: 0 }
    }

    fn below(&self, bound: usize) -> usize {
        self.random.next_u64() as usize % bound
    }

    fn bytes(&self, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        self.random.fill(&mut bytes);
        bytes
    }

    fn name(number: usize) -> (u64, Vec<u8>) {
        (number as u64 % 3, format!("key:{number}").into_bytes())
    }

    fn set(&mut self, number: usize, length: usize) {
        self.data.insert(Fixture::name(number), (self.below(2) as u64 * 4_102_444_800_000, self.bytes(length)));
    }

    /// Replaces a few bytes of a value with a different number of bytes.
    fn edit(&mut self, number: usize) {
        let (place, new) = (self.random.next_u64() as usize, self.bytes(self.below(50)));
        if let Some((_, value)) = self.data.get_mut(&Fixture::name(number)) {
            let start = place % value.len();
            value.splice(start + 1..value.len().min(start + 20), new);
        }
    }

    /// Returns the snapshot of some slots. Values are cut anywhere, and some start again.
    fn pieces(&self, slots: (u16, u16)) -> Vec<Piece> {
        let mut pieces = Vec::new();
        for ((database, key), (expiry, value)) in &self.data {
            let slot = crc64_redis(key) as u16 % SLOTS;
            if !(slots.0..=slots.1).contains(&slot) {
                continue;
            }
            let position = [&slot.to_be_bytes()[..], &[*database as u8], key].concat();
            let mut offset = 0;
            while offset < value.len() {
                let end = value.len().min(offset + 1 + self.below(200_000));
                let (position, key, bytes) = (position.clone(), key.clone(), value[offset..end].to_vec());
                let (database, expiry, is_last) = (*database, *expiry, end == value.len());
                pieces.push(Piece { position, database, key, expiry, offset: offset as u64, is_last, bytes });
                offset = if !is_last && self.below(20) == 0 { 0 } else { end };
            }
        }
        pieces.sort_by(|one, other| one.position.cmp(&other.position));
        pieces
    }

    /// Writes all objects of a backup, but not its manifest.
    async fn write_objects(&mut self) -> Result<Manifest> {
        self.time_ms += 1;
        let (id, mut ranges) = (new_id(self.time_ms, 0), Vec::new());
        let destination = Destination::new(self.location.clone(), id.clone());
        for base in bases(&self.location, self.latest.as_ref(), None, &Progress::new("test", 0)).await? {
            let pieces = self.pieces(base.range.slots);
            let mut writer = RangeWriter::new(&destination, base).await?;
            for piece in &pieces {
                writer.push(piece).await?;
            }
            ranges.push(writer.finish().await?);
        }
        Ok(Manifest { id, cluster: self.cluster.to_owned(), time_ms: self.time_ms, ranges, ..Manifest::default() })
    }

    async fn back_up(&mut self) -> Manifest {
        let manifest = self.write_objects().await.unwrap();
        manifest.store(&self.location).await.unwrap();
        self.latest.insert(manifest).clone()
    }

    /// Takes a backup in which the cluster reports that nothing has changed, except from the slot `changed` on.
    async fn back_up_unchanged(&mut self, changed: u16) -> Manifest {
        self.time_ms += 1;
        let mut manifest = Manifest { id: new_id(self.time_ms, 0), ranges: Vec::new(), ..self.latest.clone().unwrap() };
        let destination = Destination::new(self.location.clone(), manifest.id.clone());
        for base in bases(&self.location, self.latest.as_ref(), None, &Progress::new("test", 0)).await.unwrap() {
            let (first, last) = base.range.slots;
            let mut writer = RangeWriter::new(&destination, base).await.unwrap();
            let end = changed.clamp(first, last + 1);
            let unchanged = ScanRange { from: first.to_be_bytes().to_vec(), to: end.to_be_bytes().to_vec() };
            writer.keep(&unchanged, self.time_ms).await.unwrap();
            for piece in self.pieces((end, last)) {
                writer.push(&piece).await.unwrap();
            }
            manifest.ranges.push(writer.finish().await.unwrap());
        }
        manifest.store(&self.location).await.unwrap();
        self.latest.insert(manifest).clone()
    }

    async fn prune(&self, keep: usize) -> Collected {
        expire(&self.location, self.latest.as_ref().unwrap(), keep).await.unwrap();
        collect_garbage(&self.location).await.unwrap()
    }

    async fn stored_bytes(&self) -> u64 {
        self.location.list(DATA).await.unwrap().iter().map(|object| object.bytes).sum()
    }
}

/// Verifies a backup and returns its contents.
async fn contents(location: &Location, id: Option<&str>) -> Result<Data> {
    let manifest = Manifest::load(location, &Manifest::choose(location, id).await?).await?;
    verify(location, &manifest).await?;
    let mut data = Data::new();
    for range in manifest.ranges {
        let mut merge = LayerMerge::open(location, &range.layers, 0).await?;
        let reader = Arc::new(Mutex::new(ChunkReader::new(location, range.packs)?));
        while let Some(versions) = merge.next().await? {
            let Some(Entry { database, key, expiry, value }) = versions.latest_entry() else { continue };
            let value = match value {
                Value::Inline(value) => value.to_vec(),
                Value::Chunks(chunks) => {
                    let value = ChunkedValue::new(&reader, chunks);
                    let mut bytes = vec![0; value.size() as usize];
                    for (index, part) in bytes.chunks_mut(100_003).enumerate() {
                        value.read_at(part, index as u64 * 100_003)?;
                    }
                    bytes
                }
            };
            assert!(data.insert((database, key.to_vec()), (expiry, value)).is_none());
        }
    }
    Ok(data)
}

#[cfg(feature = "slow-tests")]
#[tokio::test(flavor = "multi_thread")]
async fn every_kept_backup_holds_the_data_of_its_time() {
    for seed in 0..2 {
        let (mut fixture, mut history) = (Fixture::new(seed), Vec::new());
        (0..400).for_each(|number| fixture.set(number, 100));
        for round in 0..25 {
            for _ in 0..fixture.below(40) {
                let number = fixture.below(500);
                match fixture.below(20) {
                    0..5 => drop(fixture.data.remove(&Fixture::name(number))),
                    5..8 => fixture.edit(number % 4),
                    8 => fixture.set(number % 4, [1, 32 << 10, (32 << 10) + 1, 300_000][fixture.below(4)]),
                    _ => fixture.set(number, 1 + fixture.below(200)),
                }
            }
            if round == 20 {
                fixture.data.clear();
            }
            history.push((fixture.back_up().await.id, fixture.data.clone()));
            fixture.prune(2).await;
            assert_eq!(Manifest::list(&fixture.location).await.unwrap().len(), history.len().min(2));
            for (id, data) in history.iter().rev().take(2) {
                assert!(contents(&fixture.location, Some(id)).await.unwrap() == *data, "seed {seed}, round {round}");
            }
        }
    }
}

#[cfg(feature = "slow-tests")]
#[tokio::test(flavor = "multi_thread")]
async fn a_later_backup_stores_little_more_than_the_changes() {
    let mut fixture = Fixture::new(1);
    (0..10_000).for_each(|number| fixture.set(number, 100));
    let small = fixture.back_up().await.new_bytes();
    assert_eq!(fixture.back_up().await.new_bytes(), 0);
    (0..100).for_each(|_| fixture.set(fixture.below(10_000), 100));
    let changed = fixture.back_up().await.new_bytes();
    assert!(changed < small / 70, "{changed} of {small}");

    fixture.set(0, 10 << 20);
    let manifest = fixture.back_up().await;
    assert_eq!(manifest.ranges.iter().map(|range| range.packs.len()).sum::<usize>(), 2);
    (0..3).for_each(|_| fixture.edit(0));
    let changed = fixture.back_up().await.new_bytes();
    assert!(changed < 400_000, "{changed}");
    assert!(contents(&fixture.location, None).await.unwrap() == fixture.data);
}

#[cfg(feature = "slow-tests")]
#[tokio::test(flavor = "multi_thread")]
async fn size_does_not_grow_with_the_number_of_backups() {
    for (keys, length, changes) in [(800, 100, 30), (16, 40_000, 2)] {
        let mut fixture = Fixture::new(2);
        (0..keys).for_each(|number| fixture.set(number, length));
        let (full, mut written) = (fixture.back_up().await.bytes(), 0);
        for _ in 0..60 {
            (0..changes).for_each(|_| fixture.set(fixture.below(keys), length));
            let manifest = fixture.back_up().await;
            fixture.prune(1).await;
            written += manifest.new_bytes();
            assert!(manifest.ranges.iter().all(|range| range.layers.len() <= MAX_LAYERS));
            assert_eq!(fixture.stored_bytes().await, manifest.bytes());
            assert!(manifest.bytes() < full * 5 / 2, "{} for {full}", manifest.bytes());
        }
        assert!(written < 60 * full / 5, "{written} for {full}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mostly_unused_pack_is_replaced() {
    let mut fixture = Fixture::new(3);
    fixture.set(0, 2 << 20);
    fixture.back_up().await;
    fixture.data.values_mut().for_each(|(_, value)| value.truncate(400_000));
    assert!(fixture.back_up().await.bytes() > 2 << 20);
    assert!(fixture.back_up().await.bytes() < 410_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_value_leaves_a_mostly_unused_pack() {
    let mut fixture = Fixture::new(3);
    fixture.set(0, 2 << 20);
    fixture.back_up().await;
    fixture.data.values_mut().for_each(|(_, value)| value.truncate(400_000));
    assert!(fixture.back_up().await.bytes() > 2 << 20);
    assert!(fixture.back_up_unchanged(SLOTS).await.bytes() < 410_000);
    // Its record is written again, because the layers are merged.
    assert!(fixture.back_up_unchanged(SLOTS).await.new_bytes() < 1000);
    fixture.prune(1).await;
    assert!(contents(&fixture.location, None).await.unwrap() == fixture.data);
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_keys_outlive_their_layers_until_they_expire() {
    const CHANGED: u16 = 300;
    let mut fixture = Fixture::new(9);
    (0..2000).for_each(|number| fixture.set(number, if number % 500 == 0 { 50_000 } else { 50 }));
    fixture.data.values_mut().step_by(7).zip((2..20).cycle()).for_each(|((expiry, _), time)| *expiry = time);
    fixture.back_up().await;
    for round in 0..20 {
        let may_change = |number: &usize| crc64_redis(&Fixture::name(*number).1) as u16 % SLOTS >= CHANGED;
        for number in (round % 3..2000).step_by(3).filter(may_change) {
            match fixture.below(4) {
                0 => drop(fixture.data.remove(&Fixture::name(number))),
                _ => fixture.set(number, 50),
            }
        }
        let now = fixture.time_ms + 1;
        fixture.data.retain(|_, (expiry, _)| *expiry == 0 || *expiry > now);
        fixture.back_up_unchanged(CHANGED).await;
        fixture.prune(1).await;
        assert!(contents(&fixture.location, None).await.unwrap() == fixture.data, "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_damaged_truncated_or_missing_object_is_named() {
    let mut fixture = Fixture::new(4);
    (0..100).for_each(|number| fixture.set(number, if number < 2 { 100_000 } else { 50 }));
    fixture.back_up().await;
    (50..55).chain(100..103).for_each(|number| fixture.set(number, if number == 100 { 50_000 } else { 50 }));
    let (manifest, location) = (fixture.back_up().await, &fixture.location);
    let objects = manifest.objects().map(|(name, _)| (DATA, name)).chain([(MANIFESTS, manifest.id.as_str())]);
    for (folder, name) in objects {
        let intact = location.get(folder, name).await.unwrap().to_vec();
        let flip = |place: usize| {
            let mut bytes = intact.clone();
            bytes[place] ^= 1 << fixture.below(8);
            bytes
        };
        let places = [0, 3, 4, 8, 15, 16, fixture.below(intact.len()), intact.len() - 1];
        let resized = [Vec::new(), intact[..intact.len() - 1].to_vec(), [&intact[..], b"\n"].concat()];
        for variant in places.map(flip).into_iter().chain(resized).map(Some).chain([None]) {
            match variant {
                Some(bytes) => location.put(folder, name, bytes).await.unwrap(),
                None => location.delete(folder, name).await.unwrap(),
            }
            let checked = async { verify(location, &Manifest::load(location, &manifest.id).await?).await };
            let error = checked.await.expect_err(name);
            let expected = format!("memory/{folder}/{name}");
            assert!(matches!(&error, BackupError::Damaged { object, .. } if *object == expected), "{name}: {error}");
        }
        location.put(folder, name, intact).await.unwrap();
    }
    assert!(contents(location, None).await.unwrap() == fixture.data);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_later_backup_does_not_build_on_a_missing_object() {
    let mut fixture = Fixture::new(5);
    (0..50).for_each(|number| fixture.set(number, if number < 2 { 100_000 } else { 50 }));
    for extension in [".keys", ".chunks"] {
        let manifest = fixture.back_up().await;
        let (name, _) = manifest.objects().find(|(name, _)| name.ends_with(extension)).unwrap();
        fixture.location.delete(DATA, name).await.unwrap();
        fixture.back_up().await;
        assert!(contents(&fixture.location, None).await.unwrap() == fixture.data);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_backup_is_not_a_backup() {
    let mut fixture = Fixture::new(6);
    fixture.set(0, 10);
    fixture.write_objects().await.unwrap();
    let error = contents(&fixture.location, None).await.unwrap_err().to_string();
    assert!(error.contains("is missing, so that backup is incomplete"), "{error}");
    let (whole, data) = (fixture.back_up().await, fixture.data.clone());
    fixture.set(1, 10);
    fixture.write_objects().await.unwrap();
    assert_eq!(contents(&fixture.location, None).await.unwrap(), data);
    fixture.prune(1).await;
    assert_eq!(fixture.stored_bytes().await, whole.bytes());
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_spares_a_running_backup_until_its_lease_expires() {
    let mut fixture = Fixture::new(7);
    (0..20).for_each(|number| fixture.set(number, 10));
    fixture.back_up().await;
    fixture.set(0, 10);
    let running = fixture.write_objects().await.unwrap();
    write_lease(&fixture.location, &running.id).await.unwrap();
    // A full backup overtakes it, and its base is deleted.
    fixture.latest = None;
    let full = fixture.back_up().await;
    assert!(matches!(fixture.prune(1).await, Collected::Postponed(_)));
    verify(&fixture.location, &running).await.unwrap();

    collect_garbage_at(&fixture.location, OsClock::new().wall_ms() + LEASE_MS + 1).await.unwrap();
    assert_eq!(fixture.stored_bytes().await, full.bytes());
    assert!(fixture.location.list(LEASES).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_spares_other_clusters_foreign_files_and_newer_formats() {
    let mut fixture = Fixture::new(8);
    fixture.set(0, 10);
    let (old, data) = (fixture.back_up().await, fixture.data.clone());
    (fixture.cluster, fixture.latest, fixture.data) = ("two", None, Data::new());
    fixture.location.put(DATA, "notes.txt", vec![1]).await.unwrap();
    fixture.back_up().await;
    assert_eq!(fixture.prune(1).await, Collected::Freed(0));
    assert_eq!(contents(&fixture.location, Some(&old.id)).await.unwrap(), data);

    fixture.location.put(MANIFESTS, &old.id, b"annulus-backup 5 x\n".to_vec()).await.unwrap();
    let Collected::Postponed(why) = fixture.prune(1).await else { panic!("objects were deleted") };
    assert!(why.contains("has format version 5"), "{why}");
}

/// The directory holds a full and an incremental backup, made by `annulus backup` of release 0.2.0.
#[tokio::test(flavor = "multi_thread")]
async fn version_1_is_read() {
    // This test is built by the root package and by tests/unit.
    let mut paths =
        std::path::Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().map(|dir| dir.join("tests/data/backup-1"));
    let location = Location::open(paths.find(|path| path.exists()).unwrap().to_str().unwrap()).unwrap();
    let ids = Manifest::list(&location).await.unwrap();
    let long = [&b"\0\x80\0\x03\x0d\x40"[..], &b"0123456789".repeat(20_000)].concat();
    let mut expected = Data::from([
        ((0, b"{a}text".to_vec()), (0, b"\0\x05hello".to_vec())),
        ((0, b"{a}gone".to_vec()), (0, b"\0\xc0\x01".to_vec())),
        ((0, b"{a}long".to_vec()), (0, long)),
        ((17, b"list".to_vec()), (4_102_444_800_000, b"\x01\x02\x01a\x01b".to_vec())),
    ]);
    assert!(contents(&location, Some(&ids[0])).await.unwrap() == expected);
    expected.remove(&(0, b"{a}gone".to_vec()));
    expected.insert((0, b"{a}text".to_vec()), (0, b"\0\x05again".to_vec()));
    assert!(contents(&location, Some(&ids[1])).await.unwrap() == expected);
}

#[test]
fn arbitrary_entries_never_panic() {
    let chunk = Chunk { hash: [7; 32], length: 9, block: BlockAddress { object: "a".into(), offset: 1, bytes: 2 } };
    let encode = |value| {
        let (entry, mut bytes) = (Entry { database: 1, key: b"key", expiry: 5, value }, Vec::new());
        entry.put(&mut bytes);
        assert_eq!(Entry::read(&bytes), Some(entry));
        bytes
    };
    let samples = [Value::Inline(b"\0\x01v"), Value::Chunks(vec![chunk.clone(), chunk])].map(encode);
    any_bytes::check(samples.to_vec(), |bytes| drop(Entry::read(bytes)));
}

#[test]
fn an_export_discards_a_restarted_value_and_appears_only_when_complete() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("dump.rdb");
    let piece = |offset, is_last, bytes: &[u8]| Piece {
        position: vec![1],
        database: 2,
        key: b"k".to_vec(),
        expiry: 7,
        offset,
        is_last,
        bytes: bytes.to_vec(),
    };
    let abandoned = vec![0; 2 << 20];
    let pieces = [piece(0, false, &abandoned), piece(0, false, b""), piece(0, false, b"\0\x02h"), piece(3, true, b"i")];
    for is_finished in [false, true] {
        let mut writer = create_dump(&path, None).unwrap();
        pieces.iter().for_each(|piece| writer.push(piece, 0).unwrap());
        assert!(OsDisk.open(&path, OpenMode::Read).is_err());
        is_finished.then(move || writer.finish().unwrap());
        assert_eq!(OsDisk.list(directory.path()).unwrap().len(), usize::from(is_finished));
    }
    assert_export(&path, b"REDIS0010\xfe\x02\xfc\x07\0\0\0\0\0\0\0\0\x01k\x02hi\xff");
}

#[test]
fn dropping_field_ttls_does_not_revive_expired_fields() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("dump.rdb");
    let mut writer = create_dump(&path, Some(FieldTtls::Drop)).unwrap();
    for (key, fields) in [(b"a", &b"\x01\x05\x01f\x01v"[..]), (b"b", b"\x02\x05\x01f\x01v\x06\x01g\x01w")] {
        let (position, bytes) = (key.to_vec(), [b"\x18\x01\0\0\0\0\0\0\0", fields].concat());
        let piece = Piece { position, database: 0, key: key.to_vec(), expiry: 0, offset: 0, is_last: true, bytes };
        writer.push(&piece, 5).unwrap();
    }
    assert_eq!(writer.finish().unwrap().keys, 1);
    assert_export(&path, b"REDIS0010\xfe\0\x04\x01b\x81\0\0\0\0\0\0\0\x01\x01g\x01w\xff");
}

#[test]
fn only_a_live_field_ttl_needs_a_choice() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("dump.rdb");
    // The field `f` expires at 5, and `g` never.
    let bytes = b"\x18\x01\0\0\0\0\0\0\0\x02\x05\x01f\x01v\0\x01g\x01w".to_vec();
    let piece =
        Piece { position: vec![1], database: 0, key: b"h".to_vec(), expiry: 0, offset: 0, is_last: true, bytes };
    let error = BackupError::from(create_dump(&path, None).unwrap().push(&piece, 4).unwrap_err());
    assert!(error.to_string().contains("--field-ttls"), "{error}");
    for choice in [None, Some(FieldTtls::Drop)] {
        let mut writer = create_dump(&path, choice).unwrap();
        writer.push(&piece, 5).unwrap();
        assert_eq!(writer.finish().unwrap().hashes_with_ttls, 0);
        assert_export(&path, b"REDIS0010\xfe\0\x04\x01h\x81\0\0\0\0\0\0\0\x01\x01g\x01w\xff");
    }
}

/// Checks that a file consists of `body` and its checksum.
fn assert_export(path: &Path, body: &[u8]) {
    let file = OsDisk.open(path, OpenMode::Read).unwrap();
    let mut found = vec![0; file.len().unwrap() as usize];
    annulus_env::File::read_at(&*file, &mut found, 0).unwrap();
    assert_eq!(found, [body, &crc64_redis(body).to_le_bytes()].concat());
}
