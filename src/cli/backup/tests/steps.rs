//! Tests of steps: their format, restores to a time, and retention.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::codec::{Reader, any_bytes, crc64_redis};
use annulus_base::types::{SLOTS, ValueKind};
use annulus_frontend::command::FILTER_MARKER;
use annulus_frontend::command::payload::{self, verify_footer};
use annulus_model::causality::ClockSlew;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::backup::chain::Chain;
use crate::backup::changes::ChangePrinter;
use crate::backup::error::{BackupError, Result};
use crate::backup::expiry::has_expired;
use crate::backup::key_filter::KeyFilter;
use crate::backup::key_reader::{KeyReader, StoredEdits, StoredKey};
use crate::backup::location::{Location, MANIFESTS};
use crate::backup::manifest::Manifest;
use crate::backup::overlay::OverlayBuilder;
use crate::backup::restore_point::{RestorePoint, TimeSearch};
use crate::backup::retention::{count_needed, prune};
use crate::backup::spool::Blob;
use crate::backup::step::{Edit, RecordKind, Step, StepHeader, StepPart, StepRecord, step_name};
use crate::backup::step_listing::StepListing;
use crate::backup::step_reader::StepReader;
use crate::backup::step_writer::StepWriter;
use crate::backup::tests::{Data, Fixture};
use crate::backup::time::{WantedTime, now_ms};
use crate::backup::value_requests::{DecodedValue, edited_filter_request, words_of};
use crate::backup::value_versions::{StoredVersions, VersionMap};
use crate::backup::verify::verify_steps;

/// A cluster that is followed. Step N has the time 1000 N. Every value has a version, which is its checksum.
struct Followed {
    fixture: Fixture,
    chain: Chain,
    last: Option<Step>,
    /// The records of the next step.
    records: Vec<u8>,
    flushed: Vec<u64>,
    /// How far its clock has been set back.
    behind_ms: u64,
}

fn version_of(value: &[u8]) -> [u8; 8] {
    crc64_redis(value).to_le_bytes()
}

fn encode_edits(commands: &[&str]) -> Vec<u8> {
    let mut edits = Vec::new();
    commands.iter().for_each(|command| Edit { words: command.split(' ').map(str::as_bytes).collect() }.put(&mut edits));
    edits
}

impl Followed {
    /// Starts with step 1 and its backup.
    async fn new(fixture: Fixture) -> Followed {
        let chain = Chain { location: fixture.location.clone(), cluster: fixture.cluster.to_owned() };
        let mut followed =
            Followed { fixture, chain, last: None, records: Vec::new(), flushed: Vec::new(), behind_ms: 0 };
        followed.start_chain(1).await;
        followed
    }

    async fn start_chain(&mut self, number: u64) {
        let cluster = self.chain.cluster.clone();
        self.store(StepHeader { cluster, number, base: number, ..StepHeader::default() }).await;
        self.back_up().await;
    }

    async fn back_up(&mut self) -> Manifest {
        let last = self.last.as_ref().unwrap();
        self.fixture.time_ms = last.header.time_ms - 1;
        let versions = StoredVersions::default().begin_backup(last.id(), true);
        for piece in self.fixture.pieces((0, SLOTS)).iter().filter(|piece| piece.offset == 0) {
            versions.add(piece, &version_of(&self.fixture.data[&(piece.database, piece.key.clone())].1));
        }
        let versions = versions.store(&self.chain).await.unwrap();
        let manifest = Manifest { step: Some(last.id()), versions, ..self.fixture.write_objects().await.unwrap() };
        manifest.store(&self.chain.location).await.unwrap();
        self.fixture.latest.insert(manifest).clone()
    }

    fn push(&mut self, number: usize, record: StepRecord<'_>) {
        let (database, key) = &Fixture::name(number);
        let position = &[&(crc64_redis(key) as u16 % SLOTS).to_be_bytes()[..], &[*database as u8], key].concat();
        StepRecord { position, database: *database, key, ..record }.put(&mut self.records);
    }

    /// Writes a key. Its value is cut anywhere, and may start again.
    fn set(&mut self, number: usize, value: Vec<u8>) {
        let (start, rest) = value.split_at(self.fixture.below(value.len()));
        let mut version = &version_of(&value)[..];
        if !start.is_empty() {
            for _ in 0..=self.fixture.below(2) {
                self.push(
                    number,
                    StepRecord { kind: RecordKind::Piece, version, bytes: start, ..StepRecord::default() },
                );
            }
            version = &[];
        }
        let offset = start.len() as u64;
        self.push(
            number,
            StepRecord { kind: RecordKind::LastPiece, offset, version, bytes: rest, ..StepRecord::default() },
        );
        self.fixture.data.insert(Fixture::name(number), (0, value));
    }

    fn append(&mut self, number: usize, bytes: &[u8]) {
        let name = Fixture::name(number);
        let Some((expiry, value)) = self.fixture.data.get_mut(&name) else { return };
        let base = &version_of(value);
        *expiry = 0;
        value.extend_from_slice(bytes);
        let version = &version_of(value);
        let mut edits = Vec::new();
        Edit { words: vec![b"APPEND", &name.1, bytes] }.put(&mut edits);
        self.push(
            number,
            StepRecord { kind: RecordKind::Edits, version, base, bytes: &edits, ..StepRecord::default() },
        );
    }

    fn delete(&mut self, number: usize) {
        self.fixture.data.remove(&Fixture::name(number));
        self.push(number, StepRecord::default());
    }

    /// Must precede the other changes of the step.
    fn flush(&mut self, database: u64) {
        self.fixture.data.retain(|name, _| name.0 != database);
        self.flushed.push(database);
    }

    async fn step(&mut self) {
        let flushed = self.flushed.drain(..).collect();
        self.store(StepHeader { flushed, ..StepHeader::following(self.last.as_ref().unwrap()) }).await;
    }

    /// Stores an empty step with any time.
    async fn step_at(&mut self, time_ms: u64) {
        let header = StepHeader { time_ms, ..StepHeader::following(self.last.as_ref().unwrap()) };
        self.last = StepWriter::new(&self.chain, header).finish().await.unwrap();
    }

    async fn store(&mut self, header: StepHeader) {
        let mut writer =
            StepWriter::new(&self.chain, StepHeader { time_ms: header.number * 1000 - self.behind_ms, ..header });
        let records = std::mem::take(&mut self.records);
        let mut reader = Reader::new(&records);
        while !reader.is_empty() {
            writer.push(StepRecord::read(&mut reader).unwrap()).await.unwrap();
        }
        self.last = Some(writer.finish().await.unwrap().unwrap());
    }

    async fn restore(&self, time: WantedTime) -> Result<RestorePoint> {
        let search = TimeSearch::new(self.chain.clone(), time, None).await?;
        let manifest = Manifest::load(&self.chain.location, search.backup()).await?;
        search.finish(manifest, |_| true).await
    }

    async fn refusal(&self, time_ms: u64) -> String {
        self.restore(WantedTime::At(time_ms)).await.err().expect("it cannot be restored").to_string()
    }

    /// Returns the lines of `annulus changes`, and its result.
    async fn changes(&self, after: u64) -> (Vec<Value>, Result<()>) {
        let mut printer = ChangePrinter { chain: &self.chain, filter: KeyFilter::default(), out: Vec::new() };
        let result = printer.run(Some(after), false).await;
        (String::from_utf8(printer.out).unwrap().lines().map(|line| line.parse().unwrap()).collect(), result)
    }
}

/// Returns the keys of a restore point, after its APPENDs.
async fn contents(location: &Location, point: &RestorePoint) -> Data {
    let mut data = Data::new();
    for range in &point.manifest.ranges {
        let mut reader = KeyReader::open(location, range, &point.overlay).await.unwrap();
        while let Some(stored) = reader.next().await.unwrap() {
            let mut value = stored.value.read_all().unwrap().into_owned();
            for edits in &stored.edits.0 {
                value.extend(Edit::read_all(&edits.read_all().unwrap()).unwrap().iter().flat_map(|edit| edit.words[2]));
            }
            assert!(data.insert((stored.database, stored.key.to_vec()), (stored.expiry, value)).is_none());
        }
    }
    data
}

#[tokio::test(flavor = "multi_thread")]
async fn every_step_restores_the_data_of_its_time() {
    for seed in 0..3 {
        let mut fixture = Fixture::new(seed);
        (0..40).for_each(|number| fixture.set(number, if number == 0 { 40_000 } else { 20 }));
        let mut history = BTreeMap::from([(1, fixture.data.clone())]);
        let mut cluster = Followed::new(fixture).await;
        let first = cluster.fixture.latest.clone().unwrap();
        // With many runs, and through all backups.
        let versions = VersionMap::load(&cluster.chain, first.step.as_ref().unwrap(), first.versions.as_ref()).await;
        let mut overlay = OverlayBuilder::with_run_bytes(versions.unwrap(), 2000);
        for number in 2..20 {
            if cluster.fixture.below(6) == 0 {
                cluster.flush(cluster.fixture.below(3) as u64);
            }
            for _ in 0..cluster.fixture.below(30) {
                let key = cluster.fixture.below(50);
                let bytes = cluster.fixture.bytes(1 + cluster.fixture.below(4));
                match cluster.fixture.below(4) {
                    0 => cluster.delete(key),
                    1 => cluster.set(key, bytes),
                    _ => cluster.append(key, &bytes),
                }
            }
            cluster.step().await;
            overlay.add(&cluster.chain, cluster.last.as_ref().unwrap(), |_| true).await.unwrap();
            history.insert(number, cluster.fixture.data.clone());
            if number == 12 {
                cluster.back_up().await;
            }
        }
        let location = &cluster.chain.location;
        for (number, data) in &history {
            let time_ms = (number * 1000 + cluster.fixture.below(1000) as u64).min(19_000);
            let point = cluster.restore(WantedTime::At(time_ms)).await.unwrap();
            assert_eq!((point.step, point.manifest.time_ms), (Some(*number), number * 1000));
            assert!(contents(location, &point).await == *data, "seed {seed}, step {number}");
        }
        let point = RestorePoint { manifest: first, overlay: Arc::new(overlay.finish().unwrap()), step: Some(19) };
        assert!(contents(location, &point).await == cluster.fixture.data, "seed {seed}");
        assert_eq!(verify_steps(&cluster.chain).await.unwrap(), 1..=19);
        let backup = cluster.chain.backups().await.unwrap().pop().unwrap();
        let recovered = StoredVersions::recover(&cluster.chain, &backup, 19).await.unwrap();
        for name in (0..50).map(Fixture::name) {
            let expected = cluster.fixture.data.get(&name).map(|(_, value)| version_of(value).to_vec());
            assert_eq!(recovered.get(name.0, &name.1).map(|known| known.version.clone()), expected, "seed {seed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_of_another_version_are_refused() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    cluster.set(0, b"stepped".to_vec());
    cluster.step().await;
    let stepped = cluster.fixture.data.insert(Fixture::name(0), (0, b"only in the backup".to_vec())).unwrap();
    let backup = cluster.back_up().await;
    cluster.fixture.data.insert(Fixture::name(0), stepped);
    cluster.append(0, b"more");
    cluster.step().await;
    for why in [cluster.refusal(3000).await, verify_steps(&cluster.chain).await.unwrap_err().to_string()] {
        assert!(why.contains("000000000003 edits another version of the key `key:0`"), "{why}");
    }
    let location = &cluster.chain.location;
    location.put(&cluster.chain.parts_folder(), "000000000002-versions", b"other".to_vec()).await.unwrap();
    assert!(cluster.refusal(2000).await.contains("000000000002-versions is damaged"));
    location.delete(MANIFESTS, &backup.id).await.unwrap();
    assert_eq!(contents(location, &cluster.restore(WantedTime::Latest).await.unwrap()).await, cluster.fixture.data);
}

#[test]
fn an_edited_hash_expires_with_its_last_field() {
    // Its field a expires at 100, and b at 200.
    let hash = [&[24][..], &100_u64.to_le_bytes(), b"\x02\x01\x01a\x01v\x40\x65\x01b\x01v"].concat();
    for (edits, expiry) in [
        (&["HDEL k c"][..], Some(200)),
        (&["HDEL k b"], Some(100)),
        (&["HSET k a w c w", "HPEXPIREAT k 300 FIELDS 1 a", "HDEL k c"], Some(300)),
        (&["HSET k b w", "HPEXPIREAT k 150 FIELDS 1 b"], Some(150)),
        (&["HSET k a w"], None),
    ] {
        let stored = StoredKey {
            position: Bytes::new(),
            database: 0,
            key: Bytes::from("k"),
            expiry: 0,
            value: Blob::Memory(hash.clone().into()),
            edits: StoredEdits(edits.iter().map(|edit| Blob::Memory(encode_edits(&[edit]).into())).collect()),
        };
        let found = (0..400).step_by(50).find(|now_ms| has_expired(&stored, *now_ms).unwrap());
        assert_eq!(found, expiry, "{edits:?}");
    }
}

#[test]
fn redis_gets_an_edited_bloom_filter_as_a_value_of_its_module() {
    let filter = |bits: &[u8; 8]| {
        let layer = [8, 64, 0, 0.01_f64.to_bits(), 9.5_f64.to_bits()].map(u64::to_le_bytes).concat();
        let hashes_and_capacity = [&7_u32.to_le_bytes()[..], &6_u64.to_le_bytes(), &[0]].concat();
        let summary = [0_u32, 0, 1, 5, 2].map(u32::to_le_bytes).concat();
        [FILTER_MARKER, bits, &layer, &hashes_and_capacity, &summary].concat()
    };
    let dump = |bits| payload::encode(ValueKind::String, &filter(bits), ClockSlew::default()).unwrap();
    let old = dump(b"abcdefgh");
    let first_request = |is_annulus| {
        let value = Blob::Memory(verify_footer(&old).unwrap().0.to_vec().into());
        let value = DecodedValue::for_server(value, is_annulus).unwrap();
        words_of(&value.requests(b"k").unwrap().next().unwrap().unwrap())
    };
    assert_eq!(old[0], payload::TYPE_MODULE);
    assert_eq!(first_request(true), [&b"SET"[..], b"k", &filter(b"abcdefgh")]);
    assert_eq!(first_request(false), [&b"RESTORE"[..], b"k", b"0", &old, b"REPLACE"]);
    let edits = encode_edits(&["SETRANGE k 8 X", "SETRANGE k 14 YZ"]);
    let request = edited_filter_request(b"k", &old, &Edit::read_all(&edits).unwrap()).unwrap();
    assert_eq!(words_of(&request), [&b"RESTORE"[..], b"k", b"0", &dump(b"XbcdefYZ"), b"REPLACE"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_outside_the_steps_is_refused_with_their_range() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    cluster.step().await;
    cluster.start_chain(3).await;
    cluster.step().await;
    let ranges = "from 1970-01-01T00:00:01.000Z to 1970-01-01T00:00:02.000Z and from 1970-01-01T00:00:03.000Z to \
                  1970-01-01T00:00:04.000Z";
    for time_ms in [999, 2001, 4001] {
        let why = cluster.refusal(time_ms).await;
        assert!(why.starts_with("cannot restore 1970") && why.ends_with(ranges), "{why}");
    }
    assert_eq!(cluster.restore(WantedTime::Latest).await.unwrap().step, Some(4));
    let (lines, result) = cluster.changes(1).await;
    assert_eq!(lines.len(), 1);
    assert!(result.unwrap_err().to_string().starts_with("step 3 starts a new chain"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_waits_for_the_step_after_a_recent_time() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    let chain = cluster.chain.clone();
    let wanted_ms = now_ms();
    cluster.step_at(wanted_ms - 2).await;
    assert!(cluster.refusal(wanted_ms + 3_600_000).await.starts_with("cannot restore"));
    let (search, ()) = tokio::join!(TimeSearch::new(chain, WantedTime::At(wanted_ms), None), async {
        for time_ms in [wanted_ms - 1, wanted_ms + 1] {
            tokio::time::sleep(Duration::from_millis(100)).await;
            cluster.step_at(time_ms).await;
        }
    });
    let point = search.unwrap().finish(cluster.fixture.latest.clone().unwrap(), |_| true).await.unwrap();
    assert_eq!(point.step, Some(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_step_is_stored_only_once() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    let rival = StepHeader::following(cluster.last.as_ref().unwrap());
    cluster.step().await;
    assert!(StepWriter::new(&cluster.chain, rival).finish().await.unwrap().is_none());
    let stored = cluster.chain.load(2).await.unwrap();
    assert_eq!(stored.id(), cluster.last.unwrap().id());
    // As when the reply to a write is lost.
    let bytes = stored.header.encode(&stored.last_part).into();
    assert!(cluster.chain.location.put_new(&cluster.chain.steps_folder(), &step_name(2), bytes).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_missing_and_foreign_steps_are_named_before_any_output() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    let mut fork = Followed::new(Fixture::new(1)).await;
    let mut other = Followed::new(Fixture { cluster: "two", ..Fixture::new(1) }).await;
    for followed in [&mut cluster, &mut fork, &mut other] {
        for _ in 0..2 {
            followed.set(0, b"\0\x01v".to_vec());
            followed.step().await;
        }
    }
    let read = async |of: &Followed, number| {
        of.chain.location.get(&of.chain.steps_folder(), &step_name(number)).await.unwrap()
    };
    let intact = read(&cluster, 2).await;
    let mut cases = vec![
        (Some(read(&cluster, 3).await.to_vec()), "is a copy of step 3"),
        (Some(read(&fork, 2).await.to_vec()), "does not continue step 1"),
        (Some(read(&other, 2).await.to_vec()), "belongs to the cluster two"),
        (Some(b"annulus-step 2 x\n{}\n".to_vec()), "has format version 2"),
        (Some(b"REDIS0012".to_vec()), "it is not a step"),
        (None, "is missing"),
    ];
    for index in 0..intact.len() {
        let mut flipped = intact.to_vec();
        flipped[index] ^= 1 << (index % 8);
        assert!(
            Step::decode(&flipped.clone().into()).is_err() && Step::decode(&intact.slice(..index)).is_err(),
            "{index}"
        );
        if index % 100 == 0 {
            cases.extend([(Some(flipped), "is damaged"), (Some(intact[..index].to_vec()), "is damaged")]);
        }
    }
    let Chain { location, .. } = &cluster.chain;
    for (bytes, what) in cases {
        match bytes {
            Some(bytes) => location.put(&cluster.chain.steps_folder(), &step_name(2), bytes).await.unwrap(),
            None => location.delete(&cluster.chain.steps_folder(), &step_name(2)).await.unwrap(),
        }
        let (lines, printed) = cluster.changes(1).await;
        assert_eq!(lines, [Value::Null; 0]);
        let restored = cluster.refusal(3000).await;
        assert!(restored.ends_with("that can be restored is 1970-01-01T00:00:01.000Z"), "{restored}");
        for why in
            [restored, printed.unwrap_err().to_string(), verify_steps(&cluster.chain).await.unwrap_err().to_string()]
        {
            assert!(why.starts_with("memory/steps/one/000000000002 ") && why.contains(what), "{what}: {why}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_steps_after_a_damaged_one_are_verified() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    cluster.step().await;
    cluster.start_chain(3).await;
    cluster.step().await;
    cluster.step().await;
    let chain = &cluster.chain;
    for number in [2, 4] {
        chain.location.delete(&chain.steps_folder(), &step_name(number)).await.unwrap();
        let why = verify_steps(chain).await.unwrap_err().to_string();
        assert!(why.ends_with(&format!("{number} is missing; steps {} to 5 are intact", number + 1)), "{why}");
    }
}

#[cfg(feature = "slow-tests")]
#[tokio::test(flavor = "multi_thread")]
async fn a_large_step_has_parts_that_are_checked() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    (0..5).for_each(|number| cluster.set(number, cluster.fixture.bytes(2 << 20)));
    cluster.step().await;
    let Chain { location, .. } = &cluster.chain;
    assert!(contents(location, &cluster.restore(WantedTime::Latest).await.unwrap()).await == cluster.fixture.data);
    let name = cluster.last.as_ref().unwrap().header.part_name(1);
    let mut part = location.get(&cluster.chain.parts_folder(), &name).await.unwrap().to_vec();
    part[100] ^= 1;
    location.put(&cluster.chain.parts_folder(), &name, part).await.unwrap();
    assert!(cluster.refusal(2000).await.contains(&format!("{name} is damaged: checksum mismatch")));
    assert!(matches!(cluster.changes(1).await, (lines, Err(BackupError::Damaged { .. })) if lines.is_empty()));
}

/// Mutations of records behind a valid checksum, which random bytes would never pass.
#[tokio::test(flavor = "multi_thread")]
async fn arbitrary_records_are_read_or_refused() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    let json = b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x03[1]\x00";
    let values: [&[u8]; 5] = [json, b"\0\x03abc", b"\x01\x02\x01a\x01b", b"\x04\x01\x01f\x01v", b"\xf0\0\x01a"];
    values.iter().enumerate().for_each(|(number, value)| cluster.set(number, value.to_vec()));
    cluster.append(1, b"more");
    cluster.delete(9);
    cluster.step().await;
    let step = cluster.last.clone().unwrap();
    let intact = zstd::bulk::decompress(&step.last_part, 1 << 20).unwrap();
    let mut refused = 0;
    for case in 0..1000 {
        let mut records = intact.clone();
        for _ in 0..=cluster.fixture.below(3) {
            records[cluster.fixture.below(intact.len())] = cluster.fixture.below([6, 256][case % 2]) as u8;
        }
        records.truncate(if case % 4 == 0 { cluster.fixture.below(intact.len()) } else { intact.len() });
        let (part, frame) = StepPart::pack(&records).unwrap();
        let bytes = StepHeader { parts: vec![part], ..step.header.clone() }.encode(&frame);
        let mutated = Step::decode(&bytes.clone().into()).unwrap();
        cluster.chain.location.put(&cluster.chain.steps_folder(), &step_name(2), bytes).await.unwrap();
        let (lines, _) = cluster.changes(1).await;
        if let Err(error) = StepReader::verify(&cluster.chain, &mutated).await {
            assert!(matches!(error, BackupError::Damaged { .. }) && lines.is_empty(), "case {case}: {error}");
            refused += 1;
        }
    }
    assert!((100..900).contains(&refused), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn arbitrary_bytes_do_not_panic() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    cluster.set(0, b"\0\x03abc".to_vec());
    cluster.append(0, b"more");
    let records = cluster.records.clone();
    cluster.step().await;
    let step = cluster.last.unwrap();
    let mut versions = VersionMap::default();
    StepReader::verify_edits(&cluster.chain, &step, &mut versions).await.unwrap();
    any_bytes::check(vec![step.header.encode(&step.last_part), records, versions.encode()], |bytes| {
        drop(Step::decode(&Bytes::copy_from_slice(bytes)));
        drop(VersionMap::decode(bytes));
        let mut reader = Reader::new(bytes);
        while StepRecord::read(&mut reader).is_some() {}
    });
    // Behind a valid checksum, the header is the only defence.
    let json = serde_json::to_vec(&step.header).unwrap();
    any_bytes::check(vec![json], |json| {
        let Ok(header) = serde_json::from_slice::<StepHeader>(json) else { return };
        if let Ok(step) = Step::decode(&header.encode(&step.last_part).into()) {
            assert!(StepHeader::following(&step).number > step.header.base);
            drop(step.header.parts[0].unpack(&step.last_part));
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_printed_as_json() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    cluster.flush(2);
    cluster.set(0, b"\0\x02\xff\0".to_vec());
    cluster.set(1, b"\x01\x02\x01a\xc0\x07".to_vec());
    cluster.append(0, b"\n");
    cluster.delete(2);
    cluster.step().await;
    let list = json!([["DEL", "key:1"], ["RPUSH", "key:1", "a", "7"]]);
    let expected = [
        json!({"step": 2, "op": "flush", "db": 2}),
        json!({"step": 2, "op": "set", "db": 0, "key": "key:0", "expires_ms": null, "type": "string", "value": {"base64": "/wA="}}),
        json!({"step": 2, "op": "set", "db": 1, "key": "key:1", "expires_ms": null, "type": "list", "commands": list}),
        json!({"step": 2, "op": "edit", "db": 0, "key": "key:0", "expires_ms": null, "commands": [["APPEND", "key:0", "\n"]]}),
        json!({"step": 2, "op": "delete", "db": 2, "key": "key:2"}),
        json!({"step": 2, "op": "end", "time": "1970-01-01T00:00:02.000Z"}),
    ];
    assert_eq!(cluster.changes(1).await.0, expected);
    assert!(matches!(cluster.changes(2).await, (lines, Ok(())) if lines.is_empty()));
    assert!(cluster.changes(3).await.1.unwrap_err().to_string().contains("has no step 3 yet"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_listing_has_flushes_and_unusual_deletes() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    for deletes in [90, 0, 90, 120, 400, 0] {
        (0..deletes).for_each(|number| cluster.delete(number));
        cluster.step().await;
    }
    cluster.flush(1);
    cluster.step().await;
    cluster.step().await;
    let expected = "steps of the cluster one:
  steps 1 to 9 can be restored, from 1970-01-01T00:00:01.000Z to 1970-01-01T00:00:09.000Z
  step 6 deletes 400 keys; before it: --time 1970-01-01T00:00:05.000Z
  step 8 flushes database 1; before it: --time 1970-01-01T00:00:07.000Z";
    assert_eq!(StepListing::read(&cluster.chain).await.unwrap().text(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_listing_names_the_backup_if_a_time_has_occurred_twice() {
    restore_repeated_times(true).await;
}

/// As if the follower was killed before that backup was complete.
#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_time_is_found_without_a_backup_after_the_clock_was_set_back() {
    restore_repeated_times(false).await;
}

async fn restore_repeated_times(has_second_backup: bool) {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    let first = cluster.fixture.latest.clone().unwrap().id;
    for number in 2..=6 {
        if number % 3 == 0 {
            cluster.flush(1);
        }
        cluster.behind_ms = if number < 4 { 0 } else { 2500 };
        cluster.step().await;
        if number == 4 && has_second_backup {
            cluster.back_up().await;
        }
    }
    let text = StepListing::read(&cluster.chain).await.unwrap().text();
    let expected = format!(
        "step 3 flushes database 1; before it: --time 1970-01-01T00:00:02.000Z --backup {first}
  step 6 flushes database 1; before it: --time 1970-01-01T00:00:02.500Z"
    );
    assert!(text.ends_with(&expected), "{text}");
    for (time_ms, step) in [(1200, 1), (2000, 4), (2500, 5)] {
        assert_eq!(cluster.restore(WantedTime::At(time_ms)).await.unwrap().step, Some(step));
    }
    let search = TimeSearch::new(cluster.chain.clone(), WantedTime::At(2000), Some(&first)).await.unwrap();
    let manifest = Manifest::load(&cluster.chain.location, &first).await.unwrap();
    assert_eq!(search.finish(manifest, |_| true).await.unwrap().step, Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_keeps_every_time_of_its_period() {
    let mut cluster = Followed::new(Fixture::new(1)).await;
    for number in 2..=10 {
        cluster.set(number, vec![0, 0]);
        cluster.step().await;
        if number % 3 == 1 {
            cluster.back_up().await;
        }
    }
    let location = cluster.chain.location.clone();
    let latest = cluster.fixture.latest.clone().unwrap();
    // Release 0.4.0 deletes no backup that it cannot read, and this one none that has steps.
    assert!(location.get(MANIFESTS, &latest.id).await.unwrap().starts_with(b"annulus-backup 4 "));
    let scheduled = cluster.fixture.back_up().await;
    prune(&location, &scheduled, 1).await.unwrap();
    assert_eq!(verify_steps(&cluster.chain).await.unwrap(), 1..=10);

    let keep = count_needed(&cluster.chain.backups().await.unwrap(), 10_000, Duration::from_secs(4));
    prune(&location, &latest, keep).await.unwrap();
    assert_eq!(cluster.chain.numbers_after(0).await.unwrap(), Vec::from_iter(4..=10));
    assert_eq!(contents(&location, &cluster.restore(WantedTime::At(6000)).await.unwrap()).await.len(), 5);
    assert!(Manifest::list(&location).await.unwrap().contains(&scheduled.id));
    assert!(cluster.changes(2).await.1.unwrap_err().to_string().contains("no longer has step 2"));
}
