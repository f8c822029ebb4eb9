//! Tests of whole tables: round trips through every read path, detection of corruption, and the limit on open files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use annulus_base::types::{Lsn, PartitionLayout};
use annulus_env::sim::{Cached, SimDisk};

use crate::cursor::Cursor;
use crate::error::Error;
use crate::range_drop::TableAge;
use crate::table::{
    BOUND_BYTES, Compression, KeyBounds, KeyHash, ReadMode, ReadPattern, RunOptions, RunWriter, TableContext,
    TableCursor, TableFile, TableInfo, TableLookup, TableOptions, table_path,
};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

fn context(disk: &SimDisk, open_tables: usize) -> Arc<TableContext> {
    TableContext::new(Arc::new(disk.clone()), PathBuf::from("/data"), 1 << 20, open_tables)
}

fn disk() -> SimDisk {
    let disk = SimDisk::new(7);
    annulus_env::Disk::make_dir(&disk, Path::new("/data")).expect("a new disk takes a directory");
    disk.set_cached(Cached::Always);
    disk
}

fn write(context: &Arc<TableContext>, map: &Map, compression: Compression, table_bytes: u64) -> Vec<TableInfo> {
    write_as(context, map, TableOptions { level: 2, compression, block_bytes: 512 }, table_bytes)
}

fn write_as(context: &Arc<TableContext>, map: &Map, table: TableOptions, table_bytes: u64) -> Vec<TableInfo> {
    let options = RunOptions {
        table,
        table_bytes,
        layout: PartitionLayout::default(),
        age: TableAge { max_lsn: Lsn(9), cleaned: 0 },
    };
    let mut writer = RunWriter::new(Arc::clone(context), Arc::new(AtomicU64::new(1)), options);
    for (key, value) in map {
        writer.add(key, value).expect("the disk is sound");
    }
    writer.finish().expect("the disk is sound")
}

/// Keys in 40 slots, laid out as `replica` does, with values of 0 to 300 bytes, half of them compressible.
fn sample(count: u32) -> Map {
    let hash = |seed: u32| seed.wrapping_mul(2_654_435_761);
    let entry = |index: u32| {
        let mut key = ((hash(index) % 40) as u16).to_be_bytes().to_vec();
        key.push(0);
        key.extend_from_slice(&hash(index + 1000).to_be_bytes());
        key.extend_from_slice(format!("key:{index}").as_bytes());
        let value = (0..hash(index + 7) % 300)
            .map(|at| if index.is_multiple_of(2) { 7 } else { (hash(at + index) >> 24) as u8 });
        (key, value.collect())
    };
    (0..count).map(entry).collect()
}

type Entry = (Vec<u8>, Vec<u8>);

fn walk(cursor: &mut dyn Cursor) -> Result<Vec<Entry>, Error> {
    let mut found = Vec::new();
    while cursor.advance()? {
        found.push((cursor.key().to_vec(), cursor.value().to_vec()));
    }
    Ok(found)
}

fn get(table: &Arc<TableFile>, key: &[u8], reads: ReadMode) -> Result<Option<Vec<u8>>, Error> {
    match table.get(key, KeyHash::of(key), reads)? {
        TableLookup::Found(value) => Ok(Some(value.to_vec())),
        TableLookup::Absent => Ok(None),
        TableLookup::Cold => panic!("the table is open and the disk is cached"),
    }
}

fn check(map: &Map, compression: Compression) {
    let context = context(&disk(), 10);
    let infos = write(&context, map, compression, u64::MAX);
    let [info] = &infos[..] else { panic!("one table") };
    let table = Arc::new(TableFile::new(&context, info.number, info.bytes));
    let properties = table.properties().expect("sound");
    assert_eq!((properties.keys, properties.level, properties.max_lsn), (map.len() as u64, 2, Lsn(9)));
    assert_eq!((Some(&info.first), Some(&info.last)), (map.keys().next(), map.keys().next_back()));
    let pairs: Vec<_> = map.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
    for (key, value) in map {
        let near = [&key[..], b"\0"].concat();
        for reads in [ReadMode::Cached, ReadMode::Blocking] {
            assert_eq!(get(&table, key, reads).expect("sound").as_ref(), Some(value));
            assert_eq!(get(&table, &near, reads).expect("sound"), None);
            assert_eq!(get(&table, &key[..key.len() - 1], reads).expect("sound"), None);
        }
    }
    for access in [ReadPattern::Scan, ReadPattern::Once, ReadPattern::Scan] {
        for (from, to) in [(0, map.len()), (0, 1), (map.len() / 3, map.len() / 2), (map.len() - 1, map.len())] {
            let span = KeyBounds { from: &pairs[from].0, to: pairs.get(to).map(|(key, _)| &key[..]) };
            let mut cursor = TableCursor::new(&table, span, access).expect("sound");
            assert_eq!(walk(&mut cursor).expect("sound"), pairs[from..to]);
        }
        let mut all = TableCursor::new(&table, KeyBounds { from: &[], to: None }, access).expect("sound");
        assert_eq!(walk(&mut all).expect("sound"), pairs);
        let mut none = TableCursor::new(&table, KeyBounds { from: &[255; 9], to: None }, access).expect("sound");
        assert_eq!(walk(&mut none).expect("sound"), []);
    }
}

#[test]
fn tables_read_back() {
    for compression in [Compression::Raw, Compression::Zstd(1), Compression::Zstd(3)] {
        check(&sample(2000), compression);
        check(&sample(1), compression);
    }
    let large = Map::from([(b"a".to_vec(), vec![1; 700_000]), (b"b".to_vec(), vec![]), (vec![9; 70_000], vec![2; 3])]);
    check(&large, Compression::Zstd(1));
}

#[test]
fn removed_table_is_evicted_from_the_cache() {
    let (context, map) = (context(&disk(), 10), sample(2000));
    let infos = write(&context, &map, Compression::Raw, u64::MAX);
    let table = Arc::new(TableFile::new(&context, infos[0].number, infos[0].bytes));
    assert!(map.keys().all(|key| get(&table, key, ReadMode::Blocking).is_ok_and(|value| value.is_some())));
    table.retire();
    assert!(!context.remove_obsolete_table(), "it is still read");
    drop(table);
    assert!(context.cache.used_bytes() > 300_000);
    assert!(context.remove_obsolete_table() && !context.remove_obsolete_table());
    assert_eq!(context.cache.used_bytes(), 0);
}

/// Stored lengths of all but the last block of a table of 100 entries.
fn block_lens(value_bytes: usize) -> Vec<u32> {
    let map: Map = (0..100u32).map(|index| (index.to_be_bytes().to_vec(), vec![7; value_bytes])).collect();
    let context = context(&disk(), 10);
    let infos = write(&context, &map, Compression::Raw, u64::MAX);
    let table = Arc::new(TableFile::new(&context, infos[0].number, infos[0].bytes));
    let mut walk = table.blocks();
    let mut lens: Vec<_> =
        std::iter::from_fn(|| walk.next_handle().expect("sound")).map(|handle| handle.bytes).collect();
    lens.pop();
    lens
}

#[test]
fn blocks_of_many_entries_are_cut_at_half_size() {
    let check = |value_bytes, blocks, least: u32, most: u32| {
        let lens = block_lens(value_bytes);
        assert_eq!(lens.len(), blocks, "{value_bytes}: {lens:?}");
        assert!(lens.iter().all(|len| (least..=most).contains(len)), "{value_bytes}: {lens:?}");
    };
    check(20, 6, 390, 420);
    check(10, 5, 256, 300);
    check(100, 19, 512, 660);
}

#[test]
fn tables_with_many_filters_read_back() {
    let map: Map = (0..150_000u32).map(|index| (index.to_be_bytes().to_vec(), vec![index as u8])).collect();
    let context = context(&disk(), 10);
    let infos = write(&context, &map, Compression::Zstd(1), u64::MAX);
    let table = Arc::new(TableFile::new(&context, infos[0].number, infos[0].bytes));
    table.properties().expect("sound");
    for index in (0..150_000u32).step_by(97).chain([65_535, 65_536, 131_071, 131_072, 149_999]) {
        assert_eq!(
            get(&table, &index.to_be_bytes(), ReadMode::Cached).expect("sound"),
            Some(vec![index as u8]),
            "{index}"
        );
    }
}

#[test]
fn between_the_tables_of_a_run_long_keys_have_short_bounds() {
    let key = |slot: u16| [&slot.to_be_bytes()[..], &[slot as u8; 900]].concat();
    let map: Map = (0..40).map(|slot| (key(slot), vec![])).collect();
    let infos = write(&context(&disk(), 10), &map, Compression::Raw, 4096);
    assert!(infos.len() > 4);
    for pair in infos.windows(2) {
        assert!(pair[0].last.len().max(pair[1].first.len()) <= BOUND_BYTES);
        assert!(pair[0].last < pair[1].first && map.keys().all(|key| *key <= pair[0].last || *key >= pair[1].first));
    }
}

#[test]
fn runs_split_at_partition_boundaries_after_half_size() {
    let context = context(&disk(), 10);
    let map = sample(3000);
    let infos = write(&context, &map, Compression::Raw, 60_000);
    assert!(infos.len() > 4, "{} tables", infos.len());
    assert!(infos.windows(2).all(|pair| pair[0].last < pair[1].first));
    assert_eq!(infos.iter().map(|info| info.keys).sum::<u64>(), 3000);
    let partition = |key: &[u8]| u16::from_be_bytes([key[0], key[1]]) / 16;
    let mut at_boundary = 0;
    for pair in infos.windows(2) {
        let is_boundary = partition(&pair[0].last) != partition(&pair[1].first);
        at_boundary += u32::from(is_boundary);
        assert!(pair[0].bytes >= if is_boundary { 30_000 } else { 60_000 });
    }
    assert!(at_boundary > 0);
}

#[test]
fn an_unfinished_run_leaves_nothing() {
    let disk = disk();
    let context = context(&disk, 10);
    let options = RunOptions {
        table: TableOptions { level: 0, compression: Compression::Raw, block_bytes: 512 },
        table_bytes: 10_000,
        layout: PartitionLayout::default(),
        age: TableAge { max_lsn: Lsn(9), cleaned: 0 },
    };
    let mut writer = RunWriter::new(context, Arc::new(AtomicU64::new(1)), options);
    for (key, value) in sample(300) {
        writer.add(&key, &value).expect("sound");
    }
    assert!(!disk.files().is_empty());
    drop(writer);
    assert_eq!(disk.files(), Vec::<PathBuf>::new());
}

#[test]
fn closed_table_is_cold_until_a_blocking_read() {
    let disk = disk();
    let context = context(&disk, 10);
    let map = sample(100);
    let infos = write(&context, &map, Compression::Raw, u64::MAX);
    let table = Arc::new(TableFile::new(&context, infos[0].number, infos[0].bytes));
    let key = &infos[0].first;
    let look = |reads| table.get(key, KeyHash::of(key), reads).expect("sound");
    assert!(matches!(look(ReadMode::Cached), TableLookup::Cold));
    assert!(matches!(look(ReadMode::Blocking), TableLookup::Found(_)));
    disk.set_cached(Cached::Never);
    assert!(matches!(look(ReadMode::Cached), TableLookup::Found(_)), "its blocks are in our cache");
    let last = &infos[0].last;
    let cold = table.get(last, KeyHash::of(last), ReadMode::Cached).expect("sound");
    assert!(matches!(cold, TableLookup::Cold), "another block is not");
}

#[test]
fn open_tables_are_bounded() {
    let context = context(&disk(), 3);
    let map = sample(3000);
    let infos = write(&context, &map, Compression::Raw, 30_000);
    assert!(infos.len() > 6);
    let tables: Vec<_> = infos.iter().map(|info| Arc::new(TableFile::new(&context, info.number, info.bytes))).collect();
    for (key, value) in &map {
        let index = infos.partition_point(|info| info.last < *key);
        assert_eq!(get(&tables[index], key, ReadMode::Blocking).expect("sound").as_ref(), Some(value));
        assert!(context.open_tables.count() <= 3);
    }
    let open = || tables.iter().filter(|table| table.is_open()).count();
    assert_eq!((open(), context.open_tables.count()), (3, 3));
    context.open_tables.lower_limit(2);
    context.open_tables.lower_limit(5);
    assert_eq!((open(), context.open_tables.count(), context.open_tables.limit()), (2, 2, 2));
    for (info, table) in infos.iter().zip(&tables) {
        assert!(get(table, &info.first, ReadMode::Cached).expect("sound").is_some(), "a cached block needs no file");
    }
    drop(tables);
    assert_eq!(context.open_tables.count(), 0);
}

#[cfg(feature = "slow-tests")]
#[test]
fn every_flipped_bit_gives_an_error_or_the_right_value() {
    for compression in [Compression::Raw, Compression::Zstd(1)] {
        let disk = disk();
        let map = sample(12);
        let info = write(&context(&disk, 10), &map, compression, u64::MAX).remove(0);
        let path = table_path(Path::new("/data"), info.number);
        let pairs: Vec<_> = map.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        for bit in 0..info.bytes * 8 {
            disk.flip_bit(&path, bit);
            let context = context(&disk, 10);
            let table = Arc::new(TableFile::new(&context, info.number, info.bytes));
            let mut errors = 0;
            for (key, value) in &map {
                match get(&table, key, ReadMode::Blocking) {
                    Ok(found) => assert_eq!(found.as_ref(), Some(value), "bit {bit}"),
                    Err(Error::Corrupt { offset, .. }) if offset < info.bytes => errors += 1,
                    Err(error) => panic!("bit {bit}: {error}"),
                }
            }
            let walked = TableCursor::new(&table, KeyBounds { from: &[], to: None }, ReadPattern::Once)
                .and_then(|mut all| walk(&mut all));
            match walked {
                Ok(found) => assert_eq!(found, pairs, "bit {bit}"),
                Err(_) => errors += 1,
            }
            errors += u32::from(table.properties().is_err());
            assert!(errors > 0, "bit {bit} is under no checksum that is looked at");
            disk.flip_bit(&path, bit);
        }
    }
}

/// Tables in hexadecimal. Every release must read what earlier ones wrote. The first has a filter in the older format.
const GOLDEN: [&str; 2] =
    [include_str!("../../../tests/data/table-1.txt"), include_str!("../../../tests/data/table-2.txt")];

fn golden_map() -> Map {
    (0..40u16).map(|index| (index.to_be_bytes().to_vec(), vec![index as u8; 20])).collect()
}

#[test]
fn format_matches_golden_file() {
    let disk = disk();
    let options = TableOptions { level: 2, compression: Compression::Raw, block_bytes: 1024 };
    let info = write_as(&context(&disk, 10), &golden_map(), options, u64::MAX).remove(0);
    let path = table_path(Path::new("/data"), info.number);
    let file = annulus_env::Disk::open(&disk, &path, annulus_env::OpenMode::ReadWrite).expect("there");
    let mut bytes = vec![0; info.bytes as usize];
    file.read_at(&mut bytes, 0).expect("sound");
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, GOLDEN[1].split_whitespace().collect::<String>());
}

#[test]
fn golden_tables_read_back() {
    for (number, golden) in (1..).zip(GOLDEN) {
        let digits: String = golden.split_whitespace().collect();
        let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal digits");
        let bytes: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
        let disk = disk();
        let path = table_path(Path::new("/data"), number);
        let file = annulus_env::Disk::open(&disk, &path, annulus_env::OpenMode::CreateNew).expect("a new file");
        file.write_at(&bytes, 0).expect("the disk is sound");
        let table = Arc::new(TableFile::new(&context(&disk, 10), number, bytes.len() as u64));
        for (key, value) in golden_map() {
            assert_eq!(get(&table, &key, ReadMode::Blocking).expect("sound"), Some(value), "table {number}");
        }
        assert_eq!(get(&table, &[0, 40], ReadMode::Blocking).expect("sound"), None);
    }
}

#[test]
fn pinned_blocks_are_counted_and_released_with_their_table() {
    let context = context(&disk(), 10);
    let map = sample(3000);
    let infos = write(&context, &map, Compression::Raw, u64::MAX);
    let table = Arc::new(TableFile::new(&context, infos[0].number, infos[0].bytes));
    let key = map.keys().next().expect("there are keys");
    assert!(get(&table, key, ReadMode::Blocking).expect("sound").is_some());
    let filter_and_one_part = context.cache.used_bytes();
    assert!(filter_and_one_part > 3000, "{filter_and_one_part}");
    for key in map.keys() {
        assert!(get(&table, key, ReadMode::Cached).expect("sound").is_some());
    }
    let all = context.cache.used_bytes();
    drop(table);
    assert!(context.cache.used_bytes() < all - filter_and_one_part, "what was pinned is free again");
}

#[test]
fn medium_records_are_cached_without_their_blocks() {
    let disk = disk();
    let context = context(&disk, 10);
    let map: Map = (0..2000_u32).map(|index| (index.to_be_bytes().to_vec(), index.to_le_bytes().repeat(256))).collect();
    let options = TableOptions { level: 2, compression: Compression::Raw, block_bytes: 4096 };
    let infos = write_as(&context, &map, options, u64::MAX);
    let table = Arc::new(TableFile::new(&context, infos[0].number, infos[0].bytes));
    let assert_cached_after_one_read = |entries: Vec<(&Vec<u8>, &Vec<u8>)>| {
        disk.set_cached(Cached::Never);
        for reads in [ReadMode::Blocking, ReadMode::Cached] {
            for (key, value) in &entries {
                assert_eq!(get(&table, key, reads).expect("sound").as_ref(), Some(*value));
            }
        }
    };
    // One record of each block: the blocks would take twice the cache.
    assert_cached_after_one_read(map.iter().step_by(4).collect());
    // All records of some blocks, so that some have the same cache key.
    assert_cached_after_one_read(map.iter().take(120).collect());
    table.retire();
    drop(table);
    assert!(context.remove_obsolete_table());
    assert_eq!(context.cache.used_bytes(), 0);
}
