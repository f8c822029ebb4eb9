//! Tests of backups that build on what an unfinished one has stored.

use std::collections::BTreeMap;

use annulus_base::codec::crc64_redis;
use annulus_base::types::SLOTS;
use annulus_env::Clock as _;
use annulus_env::os::OsClock;
use annulus_storage::ScanRange;

use crate::backup::blocks::Destination;
use crate::backup::checkpoint::{Base, Checkpoint, Part};
use crate::backup::create::{bases, checkpoint_to_resume};
use crate::backup::layers::MAX_LAYERS;
use crate::backup::location::{CHECKPOINTS, DATA};
use crate::backup::manifest::{Manifest, SlotRange, new_id};
use crate::backup::progress::Progress;
use crate::backup::range_writer::RangeWriter;
use crate::backup::retention::{CHECKPOINT_MS, collect_garbage, collect_garbage_at};
use crate::backup::tests::{Data, Fixture, contents};

/// The data of each snapshot, by token.
type Snapshots = BTreeMap<String, Data>;

impl Fixture {
    async fn checkpoint(&self, is_full: bool) -> Option<Checkpoint> {
        let progress = Progress::new("test", 0);
        checkpoint_to_resume(&self.location, self.cluster, self.latest.as_ref(), is_full, &progress).await.unwrap()
    }

    /// Writes a part as the cluster would send it: without the slots that are as in the part's snapshot. Returns `false`
    /// if it stops, because `pieces_left` is used up.
    async fn send(
        &self,
        part: &Part,
        snapshots: &Snapshots,
        writer: &mut RangeWriter,
        pieces_left: &mut usize,
    ) -> bool {
        let (first, last) = part.slots;
        let mut changed = vec![part.slots];
        if let Some(earlier) = part.snapshot.as_ref().map(|token| &snapshots[token]) {
            let names = earlier.keys().chain(self.data.keys()).filter(|name| earlier.get(name) != self.data.get(name));
            let slots = names.map(|(_, key)| crc64_redis(key) as u16 % SLOTS);
            changed = slots.filter(|slot| (first..=last).contains(slot)).map(|slot| (slot, slot)).collect();
            changed.sort_unstable();
            changed.dedup();
        }
        let mut next = first;
        for slots in changed.into_iter().chain([(last + 1, last)]) {
            if next < slots.0 {
                let unchanged = ScanRange { from: next.to_be_bytes().to_vec(), to: slots.0.to_be_bytes().to_vec() };
                writer.keep(&unchanged, self.time_ms).await.unwrap();
            }
            for piece in self.pieces(slots) {
                let Some(left) = pieces_left.checked_sub(1) else { return false };
                *pieces_left = left;
                writer.push(&piece).await.unwrap();
            }
            next = slots.1 + 1;
        }
        true
    }

    /// Takes a backup that stops at a checkpoint after this many pieces. Returns its manifest if it needs no more.
    async fn attempt(&mut self, snapshots: &mut Snapshots, mut pieces: usize) -> Option<Manifest> {
        self.time_ms += 1;
        let (id, cluster) = (new_id(self.time_ms, 0), self.cluster.to_owned());
        snapshots.insert(id.clone(), self.data.clone());
        let destination = Destination::new(self.location.clone(), id.clone());
        let (resumed, progress) = (self.checkpoint(false).await, Progress::new("test", 0));
        let mut ranges = bases(&self.location, self.latest.as_ref(), resumed.as_ref(), &progress).await.unwrap();
        for index in 0..ranges.len() {
            let mut writer = RangeWriter::new(&destination, ranges[index].clone()).await.unwrap();
            for part in ranges[index].parts.clone() {
                let is_sent = self.send(&part, snapshots, &mut writer, &mut pieces).await;
                ranges[index] = writer.save(Some(id.clone())).await.unwrap();
                if !is_sent {
                    Checkpoint { id, cluster, is_full: false, ranges }.store(&self.location).await.unwrap();
                    return None;
                }
            }
            ranges[index] = SlotRange { snapshot: Some(id.clone()), ..writer.finish().await.unwrap() }.into();
        }
        let ranges = ranges.into_iter().map(|base| base.range).collect();
        let manifest = Manifest { id, cluster, time_ms: self.time_ms, ranges, ..Manifest::default() };
        manifest.store(&self.location).await.unwrap();
        Some(self.latest.insert(manifest).clone())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_holds_the_data_of_its_last_attempt() {
    let (mut fixture, mut snapshots) = (Fixture::new(11), Snapshots::new());
    let mut completed = 0;
    for _ in 0..120 {
        for _ in 0..fixture.below(20) {
            match fixture.below(150) {
                number if fixture.below(3) == 0 => drop(fixture.data.remove(&Fixture::name(number))),
                number => fixture.set(number, if number < 4 { 50_000 } else { 20 }),
            }
        }
        let pieces = fixture.below(20);
        if let Some(manifest) = fixture.attempt(&mut snapshots, pieces).await {
            assert!(contents(&fixture.location, None).await.unwrap() == fixture.data);
            assert!(manifest.ranges.iter().all(|range| range.layers.len() <= MAX_LAYERS));
            fixture.prune(1).await;
            completed += 1;
        }
        collect_garbage(&fixture.location).await.unwrap();
    }
    assert!((10..100).contains(&completed), "{completed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn short_attempts_add_up() {
    let (mut fixture, mut snapshots) = (Fixture::new(12), Snapshots::new());
    (0..320).for_each(|number| fixture.set(number, 500));
    // A range has about forty keys.
    for _ in 0..20 {
        if let Some(manifest) = fixture.attempt(&mut snapshots, 20).await {
            assert!(contents(&fixture.location, None).await.unwrap() == fixture.data);
            assert!(manifest.new_bytes() < manifest.bytes() / 2);
            return;
        }
    }
    panic!("the attempts do not add up");
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_keeps_its_objects_until_it_expires() {
    let mut fixture = Fixture::new(13);
    (0..40).for_each(|number| fixture.set(number, 10));
    assert_eq!(fixture.attempt(&mut Snapshots::new(), 20).await, None);
    let stored = fixture.stored_bytes().await;
    let later = OsClock::new().wall_ms() + CHECKPOINT_MS;
    for (now_ms, expected) in [(later - 60_000, stored), (later - 60_000, stored), (later, stored), (later, 0)] {
        collect_garbage_at(&fixture.location, now_ms).await.unwrap();
        assert_eq!(fixture.stored_bytes().await, expected);
    }
    assert!(stored > 0 && fixture.checkpoint(false).await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_is_not_used_if_it_is_outdated_damaged_or_not_full() {
    let (mut fixture, mut snapshots) = (Fixture::new(14), Snapshots::new());
    (0..40).for_each(|number| fixture.set(number, 10));
    assert_eq!(fixture.attempt(&mut snapshots, 20).await, None);
    let checkpoint = fixture.checkpoint(false).await.unwrap();
    assert_eq!(fixture.checkpoint(true).await, None);

    let mut with_gap = checkpoint.clone();
    with_gap.ranges[0].parts[0].slots.1 -= 1;
    with_gap.store(&fixture.location).await.unwrap();
    assert_eq!(fixture.checkpoint(false).await, None);
    fixture.location.put(CHECKPOINTS, fixture.cluster, b"annulus-checkpoint 1 0\n{}".to_vec()).await.unwrap();
    assert_eq!(fixture.checkpoint(false).await, None);

    Checkpoint { is_full: true, ..checkpoint.clone() }.store(&fixture.location).await.unwrap();
    assert!(fixture.checkpoint(true).await.is_some());
    fixture.location.delete(DATA, checkpoint.ranges[0].range.objects().next().unwrap().0).await.unwrap();
    fixture.attempt(&mut snapshots, 40).await.unwrap();
    assert!(contents(&fixture.location, None).await.unwrap() == fixture.data);
    assert_eq!(fixture.checkpoint(false).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_of_version_1_is_read() {
    let fixture = Fixture::new(15);
    let golden = include_bytes!("../../../../tests/data/backup-checkpoint-1.txt");
    fixture.location.put(CHECKPOINTS, "one", golden.to_vec()).await.unwrap();
    let range = SlotRange { slots: (0, 2047), ..SlotRange::default() };
    let earlier = [Part { slots: range.slots, snapshot: Some("old".to_owned()) }];
    let ranges = vec![Base::stopped_at(range, 7, Some("new".to_owned()), &earlier)];
    let expected = Checkpoint { id: new_id(1, 0), cluster: "one".to_owned(), is_full: false, ranges };
    assert_eq!(fixture.checkpoint(false).await, Some(expected));
}
