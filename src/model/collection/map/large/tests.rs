//! Tests of large sets and hashes: random changes against a plain map, and malformed input.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::codec::any_bytes;
use proptest::collection::vec;
use proptest::prelude::{Just, ProptestConfig, Strategy, any, prop_assert, prop_assert_eq, prop_oneof, proptest};

use super::{LargeMap, decode_bucket};
use crate::collection::chunks::tests::MemoryChunks;
use crate::collection::{Element, ElementSet, Hash, HashCodec, Sampler, ScanPage, Set, SetCodec};

/// Fields with their values and optional expiries.
type Model = BTreeMap<Vec<u8>, (Vec<u8>, Option<u64>)>;

fn element<'a>((name, (value, expiry)): (&'a Vec<u8>, &'a (Vec<u8>, Option<u64>))) -> Element<'a> {
    Element { name, value, expiry: *expiry, external: None }
}

fn encoded(model: &Model) -> Vec<u8> {
    let mut value = Vec::new();
    Hash::put_all(&mut value, &model.iter().map(element).collect::<Vec<_>>());
    value
}

fn decoded(value: &[u8]) -> Model {
    let elements: Result<Vec<_>, _> = Hash::decode_or_empty(Some(value)).and_then(|hash| hash.elements().collect());
    let pair = |element: &Element<'_>| (element.name.to_vec(), (element.value.to_vec(), element.expiry));
    elements.expect("a hash").iter().map(pair).collect()
}

fn model(names: std::ops::Range<usize>) -> Model {
    names.map(|name| (name.to_string().into_bytes(), (vec![b'v'; name % 20], None))).collect()
}

fn large_hash(model: &Model, inline_max: usize) -> (LargeMap<HashCodec>, MemoryChunks) {
    let mut cells = MemoryChunks::default();
    let map = LargeMap::from_inline((7, inline_max), &encoded(model), &mut cells).expect("readable");
    (map, cells)
}

fn names(model: &Model) -> ElementSet<'_> {
    ElementSet::from_names(model.keys().map(|name| &name[..]))
}

#[test]
fn large_map_encoding_is_stable() {
    let members: Vec<Vec<u8>> = (0..9).map(|name| vec![b'a' + name; 12]).collect();
    let mut value = Vec::new();
    Set::put_all(&mut value, &members.iter().map(|name| Element::named(name)).collect::<Vec<_>>());
    let mut cells = MemoryChunks::default();
    let map = LargeMap::<SetCodec>::from_inline((7, 64), &value, &mut cells).expect("readable");
    let mut head = Vec::new();
    map.encode(&mut head);
    assert_eq!(head, b"\x01\x07\0\0\0\0\0\0\0\x09\x7b\x03\0\0");
    let numbers: Vec<(i64, usize)> = cells.0.iter().map(|(number, cell)| (*number, cell.len())).collect();
    assert_eq!(numbers, [(0, 28), (1 << 30, 28), (1 << 31, 67)]);
    assert_eq!(cells.0[&0], b"\x80\x04\x0cbbbbbbbbbbbb\x0ccccccccccccc");
}

#[test]
fn last_field_of_bucket_with_ttl_can_be_removed() {
    let all: Model = (0..60).map(|name| (vec![b'f', name], (vec![b'v'; 600], Some(9)))).collect();
    let (mut map, mut cells) = large_hash(&all, 1024);
    assert!(cells.0.len() > 20, "hardly any bucket has many: {}", cells.0.len());
    for (left, (name, field)) in (0..60).rev().zip(&all) {
        let before = encoded(&Model::from([(name.clone(), field.clone())]));
        map.apply_diff(&before, &encoded(&Model::new()), &mut cells).expect("readable");
        assert_eq!(map.len(), left);
    }
}

#[derive(Clone, Debug)]
enum Op {
    Set(Vec<(u16, u8)>),
    Expire(Vec<u16>, u64),
    Remove(Vec<u16>),
    Sweep(u64),
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let name = || 0..400_u16;
    let many = prop_oneof![3 => Just(3_usize), 1 => Just(200)];
    vec(
        prop_oneof![
            4 => many.clone().prop_flat_map(move |many| vec((name(), any::<u8>()), 0..many)).prop_map(Op::Set),
            1 => (vec(name(), 0..20), 1..50_u64).prop_map(|(names, at)| Op::Expire(names, at)),
            4 => many.prop_flat_map(move |many| vec(name(), 0..many)).prop_map(Op::Remove),
            1 => (0..50_u64).prop_map(Op::Sweep),
        ],
        1..20,
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(30))]

    #[test]
    fn large_hash_matches_a_model(begin in vec((0..400_u16, any::<u8>()), 20..60), acts in ops(), inline_max in 64..3000_usize) {
        let name = |name: &u16| format!("field {name}").into_bytes();
        let pair = |(known, value): &(u16, u8)| (name(known), (vec![*value; usize::from(*value) % 60], None));
        let mut model: Model = begin.iter().map(pair).collect();
        let (mut map, mut cells) = large_hash(&model, inline_max);
        for act in acts {
            let (mut given, mut swept) = (Model::new(), None);
            match &act {
                Op::Set(fields) => given.extend(fields.iter().map(pair)),
                Op::Expire(names, at) => {
                    let known = names.iter().filter_map(|known| model.get_key_value(&name(known)));
                    given.extend(known.map(|(name, (value, _))| (name.clone(), (value.clone(), Some(*at)))));
                }
                Op::Remove(names) => given.extend(names.iter().map(|known| (name(known), (Vec::new(), None)))),
                Op::Sweep(until) => swept = Some(*until),
            }
            if let Some(until) = swept {
                let mut from = Some(0);
                while let Some(hash) = from {
                    from = map.sweep(hash, until, &mut cells).expect("there");
                }
                model.retain(|_, (_, expiry)| expiry.is_none_or(|expiry| expiry > until));
                prop_assert_eq!(map.earliest_expiry(), model.values().filter_map(|(_, expiry)| *expiry).min());
            }
            let before = map.get_many(&names(&given), 0, &mut cells).expect("there");
            let mut expected = model.clone();
            expected.retain(|name, _| given.contains_key(name));
            prop_assert_eq!(&decoded(&before), &expected);
            let after = if matches!(act, Op::Remove(_)) { Model::new() } else { given.clone() };
            map.apply_diff(&before, &encoded(&after), &mut cells).expect("there");
            model.retain(|name, _| !given.contains_key(name));
            model.extend(after);
            let first = model.values().filter_map(|(_, expiry)| *expiry).min();
            prop_assert!(first.is_none_or(|first| map.earliest_expiry().is_some_and(|due| due <= first)));

            prop_assert_eq!(map.len(), model.len());
            let bytes: usize = cells.0.values().map(Vec::len).sum();
            prop_assert_eq!(map.size().0, bytes);
            let (most, wanted) = (map.size().1, bytes / 256.min(inline_max / 2));
            prop_assert!(most as usize >= wanted.min(model.len()) && most as usize <= 4 * wanted.max(1));
            let mut value = Vec::new();
            map.encode(&mut value);
            let again = LargeMap::<HashCodec>::read(&value, inline_max).expect("a spread hash");
            prop_assert_eq!(&decoded(&again.to_inline(0, &mut cells).expect("there")), &model);
        }
        let whole = map.try_inline(20, &mut cells).expect("there");
        prop_assert_eq!(whole.is_some(), map.size().0 <= inline_max / 2);
        if let Some(whole) = whole {
            model.retain(|_, (_, expiry)| expiry.is_none_or(|expiry| expiry > 20));
            prop_assert_eq!((decoded(&whole), cells.0.len()), (model, 0));
        }
    }
}

#[test]
fn sampling_is_uniform() {
    let model = model(0..600);
    let (map, mut cells) = large_hash(&model, 4096);
    assert!(map.size().1 > 8);
    let mut counts: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
    for seed in 0..90 {
        let drawn = map.sample((100, Sampler::new(seed)), 0, &mut cells).expect("there").expect("a part");
        let drawn = decoded(&drawn);
        assert_eq!(drawn.len(), 100, "they differ");
        drawn.into_keys().for_each(|name| *counts.entry(name).or_default() += 1);
    }
    for seed in 0..5 {
        let many = map.sample((-300, Sampler::new(seed)), 0, &mut cells).expect("there").expect("a part");
        let many = Hash::decode_or_empty(Some(&many)).expect("as good as a hash");
        let different: BTreeSet<&[u8]> = many.elements().map(|element| element.expect("readable").name).collect();
        assert!(many.len() == 300 && (210..263).contains(&different.len()), "{}", different.len());
    }
    let (least, most) = (counts.values().min(), counts.values().max());
    assert!(counts.len() == 600 && least >= Some(&2) && most <= Some(&33), "15 each: {least:?} {most:?}");
    assert_eq!(map.sample((301, Sampler::new(1)), 0, &mut cells), Ok(None));
}

#[test]
fn scan_returns_each_element_once_despite_resizing() {
    let all = model(0..1500);
    for count in [20, 700, 100_000] {
        let (mut map, mut cells) = large_hash(&all, 4096);
        let (mut shown, mut cursor, mut calls) = (Vec::new(), 0, 0);
        loop {
            let value = map.page((cursor, count), 0, &mut cells).expect("there").expect("a part");
            let part = decoded(&value);
            assert!(part.len() < count + 150, "{count}: {} elements for a page", part.len());
            let page = ScanPage::from_partial(part.keys().map(|name| &name[..]), cursor, count);
            shown.extend(part.keys().filter(|name| page.contains(name)).cloned());
            (cursor, calls) = (page.next, calls + 1);
            if cursor == 0 {
                break;
            }
            // Add other fields and remove them again.
            let more = model(10_000 + calls / 2 * 100..10_100 + calls / 2 * 100);
            let (before, after) = if calls % 2 == 0 { (Model::new(), more) } else { (more, Model::new()) };
            let before = map.get_many(&names(&before), 0, &mut cells).expect("there");
            map.apply_diff(&before, &encoded(&after), &mut cells).expect("there");
        }
        shown.retain(|name| all.contains_key(name));
        shown.sort_unstable();
        assert!(shown.iter().eq(all.keys()), "{count}: {} elements in {calls} calls", shown.len());
    }
    assert_eq!(large_hash(&model(0..512), 64).0.page((0, 1), 0, &mut MemoryChunks::default()), Ok(None));
}

#[cfg(feature = "slow-tests")]
#[test]
fn any_bytes_are_read_without_a_panic() {
    let (map, cells) = large_hash(&model(0..30), 64);
    let mut value = Vec::new();
    map.encode(&mut value);
    any_bytes::check(vec![value], |bytes| {
        if let Ok(mut map) = LargeMap::<HashCodec>::read(bytes, 64) {
            let _ = (map.earliest_expiry(), map.page((7, 10), 0, &mut MemoryChunks::default()));
            if map.size().1 < 20 && map.size().0 < 1 << 12 {
                let _ = (map.to_inline(0, &mut MemoryChunks::default()), map.sweep(0, 5, &mut MemoryChunks::default()));
            }
        }
    });
    any_bytes::check(cells.0.into_values().take(3).collect(), |bytes| {
        if let Ok(bucket) = decode_bucket::<HashCodec>(Some(bytes)) {
            let _ = bucket.elements().count();
        }
    });
}
