//! Tests of the image format, of pieces whose checksums match although their contents are wrong, and of placement.

use std::sync::Arc;

use annulus_base::codec::{Reader, any_bytes};
use annulus_base::types::{Lsn, PartitionId};
use annulus_env::sim::SimMachine;

use crate::image::format::{Chain, Item, TableKeys};
use crate::image::{Image, ImageError, ImageImport, ImageScope, PartitionSummary};
use crate::key_counts::{self, KeyCounts, SlotDb};
use crate::saved_hashes::SavedHashes;
use crate::table_set::tests::{TombstoneFilter, options};
use crate::table_set::{LoadedTables, TableSet};
use crate::{CountDelta, Engine, Update};

const HEADER: Item<'_> = Item::Header { layout: 1024, first: 1, end: 2 };
const SUMMARY: Item<'_> = Item::Summary { counts: &[1, 0, 0], hashes: None };
const PART_END: Item<'_> = Item::PartEnd { is_recent: true };

fn encode(items: &[Item<'_>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    items.iter().for_each(|item| item.encode(&mut bytes));
    bytes
}

fn decode(bytes: &[u8]) -> Vec<Item<'_>> {
    let mut reader = Reader::new(bytes);
    std::iter::from_fn(|| (!reader.is_empty()).then(|| Item::decode(&mut reader).unwrap())).collect()
}

fn table_set(machine: &SimMachine) -> TableSet {
    let (env, options) = (machine.env(), options());
    env.disk.make_dir(&options.dir).unwrap();
    let loaded = LoadedTables::read(&env, &options).unwrap();
    let wal = loaded.wal_metadata(None);
    loaded.open(&env, &options, wal).unwrap()
}

/// Receives `items` as an image of partition 1, which has the slots 16 to 31.
fn import(tables: &TableSet, mut items: Vec<u8>) -> Result<Image, ImageError> {
    Chain::default().seal(&mut items);
    let import = ImageImport::new(tables, ImageScope::new(options().layout, PartitionId(1)..PartitionId(2)));
    import.add(tables, &TombstoneFilter::default(), &items)?.finish()
}

/// The items of a store's partition 1, whose tables have reached level 1 or more.
fn exported_items(keys: u16) -> Vec<u8> {
    let machine = SimMachine::new(1);
    let engine = Engine::open(&machine.env(), options(), Arc::new(TombstoneFilter::default())).unwrap();
    for number in 0..keys {
        let [high, low] = number.to_be_bytes();
        let key = [0, [15, 16, 17, 31, 32][usize::from(number % 5)], 0, high, low];
        let value: Vec<u8> = (0..32).flat_map(|it| number.wrapping_mul(it).to_be_bytes()).collect();
        let written = engine.overwrite(&key, &[&value]);
        assert!(matches!(written, Ok(Update::Done(_))), "{written:?}");
        engine.write_out().unwrap();
        machine.pool.run_until_idle();
    }
    let mut export = engine.export_image(PartitionId(1)..PartitionId(2), Lsn(0)).unwrap();
    let piece = export.next_piece(usize::MAX).unwrap().unwrap();
    Chain::default().open(&piece).unwrap().to_vec()
}

#[test]
fn format_matches_golden_file() {
    let mut counts = KeyCounts::default();
    counts.apply(SlotDb { slot: 16, database: 1 }, &CountDelta { keys: 1, ..CountDelta::default() });
    let keys = TableKeys { count: 300, expiring_bytes: 7, first: b"first", last: b"last" };
    let items = [
        Item::Run { level: 3 },
        Item::TableData { separator: b"a", stored: b"data" },
        Item::TableFilter { separator: b"b", stored: b"filter" },
        Item::TableEnd { is_recent: false, keys },
        Item::Entry { key: b"key", value: b"value" },
        Item::PartData { stored: b"part" },
        PART_END,
        Item::End,
    ];
    let mut pieces = [encode(&[HEADER, SUMMARY]), encode(&items)];
    PartitionSummary { counts, hashes: Some([(1, [2, 3].into())].into()) }.encode(&mut pieces[0]);
    assert_eq!(decode(&pieces[1]), items);
    let mut chain = Chain::default();
    pieces.iter_mut().for_each(|piece| chain.seal(piece));
    let hex: String = pieces.iter().flatten().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, include_str!("../../../tests/data/image-1.txt").split_whitespace().collect::<String>());
}

#[cfg(feature = "slow-tests")]
#[test]
fn most_of_an_image_is_stored_blocks() {
    let bytes = exported_items(1500);
    let items = decode(&bytes);
    let count = |is_counted: fn(&Item<'_>) -> bool| items.iter().filter(|item| is_counted(item)).count();
    let entries = count(|item| matches!(item, Item::Entry { .. }));
    let parts = count(|item| matches!(item, Item::PartData { .. }));
    let tables = count(|item| matches!(item, Item::TableEnd { .. }));
    assert!(
        entries < 900 / 8 && parts > 0 && tables > 5,
        "{entries} entries, {parts} blocks of parts, {tables} tables"
    );
}

#[test]
fn wrong_contents_with_a_matching_checksum_are_refused() {
    let machine = SimMachine::new(1);
    let tables = table_set(&machine);
    let files = machine.disk.files();
    let assert_refused = |bytes: Vec<u8>, reason: &str| {
        let error = import(&tables, bytes).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(error.contains(reason), "{error:?} should say {reason}");
        assert_eq!(machine.disk.files(), files);
    };
    let entry = |key| Item::Entry { key, value: b"v" };
    let in_run =
        |items: &[Item<'_>]| encode(&[&[HEADER, SUMMARY, Item::Run { level: 2 }], items, &[Item::End]].concat());
    assert!(import(&tables, in_run(&[entry(&[0, 16]), entry(&[0, 31, 255]), PART_END])).is_ok());
    assert_refused(in_run(&[entry(&[0, 15, 255]), PART_END]), "other partitions");
    assert_refused(in_run(&[entry(&[0, 16]), entry(&[0, 32]), PART_END]), "other partitions");
    assert_refused(in_run(&[entry(&[0, 17]), PART_END, entry(&[0, 17]), PART_END]), "out of order");
    assert_refused(in_run(&[entry(&[0, 17])]), "out of order");
    [0, 2, 3].into_iter().for_each(|level| assert_refused(in_run(&[Item::Run { level }]), "out of order"));
    assert_refused(in_run(&[Item::End]), "out of order");
    assert_refused(encode(&[HEADER, Item::Run { level: 1 }, Item::End]), "out of order");
    assert_refused(vec![1, 2], "format version");
    let mut counts = KeyCounts::default();
    counts.apply(SlotDb { slot: 32, database: 0 }, &CountDelta { keys: 1, ..CountDelta::default() });
    let counts = key_counts::encode(0, std::iter::once(&counts));
    assert_refused(encode(&[HEADER, Item::Summary { counts: &counts, hashes: None }]), "counts or hashes");
    assert_refused(encode(&[HEADER, Item::Summary { counts: &[1, 0, 0], hashes: Some(&[0; 9]) }]), "counts or hashes");

    let sound = exported_items(500);
    for item in decode(&sound) {
        if let Item::PartData { stored } | Item::TableData { stored, .. } | Item::TableFilter { stored, .. } = item {
            let mut damaged = sound.clone();
            damaged[stored.as_ptr().addr() - sound.as_ptr().addr() + stored.len() / 2] ^= 1;
            assert_refused(damaged, "block checksum mismatch");
        }
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn arbitrary_items_leave_no_files() {
    let machine = SimMachine::new(1);
    let tables = table_set(&machine);
    let files = machine.disk.files();
    any_bytes::check(vec![exported_items(10), exported_items(150)], |bytes| {
        assert!(!matches!(import(&tables, bytes.to_vec()), Err(ImageError::Storage(_))));
        assert_eq!(machine.disk.files(), files);
    });
}

#[test]
fn image_keeps_its_files_if_a_table_is_in_the_way() {
    let machine = SimMachine::new(1);
    let tables = table_set(&machine);
    let image = |value| {
        let entry = Item::Entry { key: &[0, 16], value };
        [import(&tables, encode(&[HEADER, SUMMARY, Item::Run { level: 2 }, entry, PART_END, Item::End])).unwrap()]
    };
    assert!(tables.commit_images(&mut image(b"old"), &[], &SavedHashes::default()).unwrap());
    let mut images = image(b"new");
    let files = machine.disk.files();
    assert!(!tables.commit_images(&mut images, &[], &SavedHashes::default()).unwrap());
    assert_eq!(machine.disk.files(), files);
    tables.make_room_for(&images).unwrap();
    assert!(tables.commit_images(&mut images, &[], &SavedHashes::default()).unwrap());
    drop(images);
    assert_eq!(tables.view().get(&[0, 16]).unwrap().as_deref(), Some(&b"new"[..]));
}
