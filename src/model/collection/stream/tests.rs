//! Tests of inline and large streams.

use annulus_base::codec::any_bytes;
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, prop_oneof, proptest};

use crate::collection::Unreadable;
use crate::collection::chunks::tests::MemoryChunks;
use crate::collection::stream::{
    GroupRow, LargeStream, NameTag, PendingOwner, PendingRow, Stream, StreamChanges, StreamId, StreamTrim, StreamView,
    entries, large_stream_size, longest_row, put_entry,
};

fn id(ms: u64) -> StreamId {
    StreamId { ms, seq: 0 }
}

fn stream(ids: &[u64], value: &[u8]) -> Vec<u8> {
    let (mut entries, mut out) = (Vec::new(), Vec::new());
    ids.iter().for_each(|ms| put_entry(id(*ms), [&b"f"[..], value].into_iter(), &mut entries));
    let whole = Stream { last: id(ids.last().copied().unwrap_or(0)), added: ids.len() as u64, ..Stream::default() };
    whole.with_entries(ids.len(), &entries).put(&mut out);
    out
}

fn ids(bytes: &[u8]) -> Vec<StreamId> {
    entries(bytes).map(|entry| entry.expect("readable").id).collect()
}

/// Calls `read` with a view of a large stream.
fn with_view<T>(large: &LargeStream, cells: &mut MemoryChunks, read: impl FnOnce(&StreamView<'_>) -> T) -> T {
    let (edge, older) = large.edge().expect("readable");
    large.with_rows(cells, |rows| read(&StreamView::new(edge, Some((rows, older))).expect("readable"))).expect("there")
}

/// Returns a large stream with one pending entry, its chunks, and the changes that created the group.
fn sample() -> (LargeStream, MemoryChunks, StreamChanges) {
    let mut cells = MemoryChunks::default();
    let mut large = LargeStream::from_inline((7, 64), &stream(&[1, 2, 300], b"v"), &mut cells).expect("readable");
    let changes = with_view(&large, &mut cells, |view| random_changes(view, (3, 0, 1)).expect("readable"));
    large.apply(&changes, &mut cells).expect("there");
    (large, cells, changes)
}

#[test]
fn stream_encodings_are_stable() {
    assert_eq!(
        stream(&[1, 300], b"v"),
        b"\x04\xac\x02\x00\x02\x00\x00\x00\x01\x00\x01\x01f\x01v\xac\x02\x00\x01\x01f\x01v"
    );
    let (large, cells, changes) = sample();
    let (mut head, mut encoded) = (Vec::new(), Vec::new());
    large.encode(&mut head).expect("readable");
    changes.put(&mut encoded);
    let shown = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let all: Vec<String> = [&head, &encoded].into_iter().chain(cells.0.values()).map(|bytes| shown(bytes)).collect();
    let golden = [
        "0107000000000000000322530f0081808080100201000003030000000f00828080801002010201040300000000ac020003000000",
        "03ac020003000000000000030ce6c632b61e964e1f000000610511e6c632b61e964e1f2d06800538d394c200\
         0715e6c632b61e964e1f0101002d06800538d394c200010915e6c632b61e964e1f2d06800538d394c20101000001",
        "800611010100010166017600110102000101660176001302012c00010166017600",
        "800819e6c632b61e964e1f000000610223e6c632b61e964e1f2d06800538d394c20004\
         2be6c632b61e964e1f0101002d06800538d394c20001062be6c632b61e964e1f2d06800538d394c2010100000108",
    ];
    assert_eq!(all, golden);
}

#[test]
fn ranges_and_trim_counts_are_correct() {
    let value = stream(&[1, 2, 3, 4], b"v");
    let whole = StreamView::new(&value, None).expect("a stream");
    let range = |from, to, limit, from_behind| {
        let bytes = whole.range((id(from), id(to)), limit, from_behind).expect("readable");
        ids(&bytes).iter().map(|id| id.ms).collect::<Vec<_>>()
    };
    assert_eq!((range(2, 9, 9, false), range(2, 9, 2, false)), (vec![2, 3, 4], vec![2, 3]));
    assert_eq!((range(0, 3, 2, true), range(5, 9, 2, true)), (vec![2, 3], vec![]));
    let gone = |trim, limit| whole.trim_count((trim, limit), None).expect("readable");
    assert_eq!(
        (gone(StreamTrim::MaxLen(1), None), gone(StreamTrim::MinId(id(3)), None), gone(StreamTrim::MaxLen(9), None)),
        (3, 2, 0)
    );
    assert_eq!((gone(StreamTrim::MaxLen(1), Some(0)), gone(StreamTrim::MaxLen(0), Some(0))), (0, 4));
    assert_eq!(whole.trim_count((StreamTrim::MinId(id(9)), None), Some(id(5))), Ok(5));
}

const NAMES: [&[u8]; 3] = [b"a", b"", b"a name that is longer than the others"];

/// Builds the changes of a command. The tuple selects the operation, its position or group, and its size.
fn random_changes(view: &StreamView<'_>, (what, at, much): (u8, u8, usize)) -> Result<StreamChanges, Unreadable> {
    let (mut changes, name) = (view.new_changes(), NAMES[usize::from(at) % 3]);
    let (group, taker, from) = (NameTag::new(name), NAMES[much % 3], id(view.last().ms * u64::from(at) / 255));
    let some = ids(&view.range((from, StreamId::MAX), much, false)?);
    match what {
        0..=2 => {
            for number in 0..much as u64 {
                let value = vec![b'v'; if number % 17 == 16 { 700 } else { usize::from(at % 9) }];
                let new = StreamId { ms: view.last().ms + 1 + number / 2 * 90, seq: number % 2 * 300 };
                changes.add(new, [&b"f"[..], &value].into_iter());
            }
            changes.trimmed = if what == 2 { view.trim_count((StreamTrim::MinId(from), None), None)? } else { 0 };
        }
        3 | 4 => {
            changes.set_group(view.group(name)?.as_ref(), &GroupRow { name: name.to_vec(), last: from, read: None });
            view.touch_consumer((group, taker), u64::from(at), &mut changes)?;
            let (known, consumer) = (view.pending_by_ids(group, &some)?, NameTag::new(taker));
            for id in some {
                let new = PendingRow { group, consumer, id, delivered_ms: u64::from(at), deliveries: much as u64 };
                changes.set_pending(known.get(&id), Some(&new));
            }
        }
        5 => view.pending_by_ids(group, &some)?.values().for_each(|old| changes.set_pending(Some(old), None)),
        6 => changes.removed = some.into_iter().step_by(1 + much % 3).collect(),
        7 => changes.trimmed = much.min(view.count()),
        _ => changes.destroyed = Some(group),
    }
    Ok(changes)
}

/// Returns the results of all kinds of queries around an id, as text.
fn answers(view: &StreamView<'_>, (at, much): (u8, usize)) -> Result<String, Unreadable> {
    let from = id(view.last().ms * u64::from(at) / 255);
    let (to, group) = (id(from.ms + 40 * much as u64), NameTag::new(NAMES[usize::from(at) % 3]));
    let mut encoded = format!("{:?} {:?}", view.totals()?, view.groups()?);
    for (range, from_behind) in [((from, to), false), ((from, to), true), (StreamId::ALL, true), ((to, from), false)] {
        encoded += &format!("{:?}", view.range(range, much, from_behind)?);
    }
    encoded += &format!("{:?} {}", view.find(&[from, to])?, view.trim_count((StreamTrim::MinId(from), None), None)?);
    for (consumer, places) in view.consumers(group)? {
        encoded +=
            &format!("{consumer:?} {:?}", view.pending(PendingOwner::Consumer(group, consumer.tag()), &places, much)?);
    }
    let pages = view
        .pending_pages((PendingOwner::Group(group), view.pending_ranks(PendingOwner::Group(group), (from, to))?), 2);
    let pending = pages.collect::<Result<Vec<_>, _>>()?.concat();
    Ok(format!("{encoded} {pending:?} {:?} {}", view.consumer_names(&pending)?, view.consumer_count(group)?))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(120))]

    #[cfg(feature = "slow-tests")]
    #[test]
    fn a_long_stream_is_what_a_short_one_is(
        acts in vec((0..9_u8, any::<u8>(), prop_oneof![1..3_usize, 1..150_usize]), 1..60), piece in 16..300_usize, split in 0..10_usize,
    ) {
        let (mut inline, mut cells) = (stream(&[], b""), MemoryChunks::default());
        let mut large = LargeStream::from_inline((7, piece), &inline, &mut cells).expect("readable");
        for (step, (what, at, much)) in acts.into_iter().enumerate() {
            if step == split {
                cells = MemoryChunks::default();
                large = LargeStream::from_inline((7, piece), &inline, &mut cells).expect("readable");
            }
            let (view, mut next, mut encoded) = (StreamView::new(&inline, None).expect("a stream"), Vec::new(), Vec::new());
            prop_assert_eq!(with_view(&large, &mut cells, |view| answers(view, (at, much))), answers(&view, (at, much)));
            let changes = random_changes(&view, (what, at, much)).expect("readable");
            prop_assert_eq!(with_view(&large, &mut cells, |view| random_changes(view, (what, at, much))), Ok(changes.clone()));
            view.put(&changes, &mut next).expect("readable");
            changes.put(&mut encoded);
            large.apply(&StreamChanges::read(&encoded).expect("changes"), &mut cells).expect("there");
            inline = next;

            let mut head = Vec::new();
            large.encode(&mut head).expect("readable");
            large = LargeStream::read(&head, piece).expect("a long stream");
            prop_assert_eq!(large.to_inline(&mut cells), Ok(inline.clone()));
            let ((_, bytes), lying) = (large_stream_size(&head).expect("a long stream"), cells.0.values().map(Vec::len).sum::<usize>());
            prop_assert!(head.len() < 5 * piece + 500 && bytes <= 2 * lying && lying <= 4 * bytes, "{} {bytes} {lying}", head.len());
        }
        for name in NAMES {
            let trimmed = large.count().expect("readable");
            large.apply(&StreamChanges { trimmed, destroyed: Some(NameTag::new(name)), ..StreamChanges::default() }, &mut cells).expect("there");
        }
        prop_assert!(cells.0.is_empty() && large.element_count() == 1);
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn staged_changes_give_the_same_stream() {
    for inline_max in [16, 100, 1024] {
        let (mut inline, mut cells) = (stream(&[], b""), MemoryChunks::default());
        let mut large = LargeStream::from_inline((7, inline_max), &inline, &mut cells).expect("readable");
        for step in 0..300_usize {
            let (what, at, much) = ([0, 1, 3, 0, 6, 1, 7, 0, 5, 4, 1][step % 11], (step * 89) as u8, 1 + step % 19);
            let (view, mut next) = (StreamView::new(&inline, None).expect("a stream"), Vec::new());
            assert_eq!(with_view(&large, &mut cells, |view| answers(view, (at, much))), answers(&view, (at, much)));
            let changes = random_changes(&view, (what, at, much)).expect("readable");
            view.put(&changes, &mut next).expect("readable");
            large.stage(&changes, &mut cells).expect("there");
            inline = next;
            if step % 13 == 0 {
                large.flush(&mut cells).expect("there");
                assert_eq!(large.to_inline(&mut cells), Ok(inline.clone()));
            }
        }
    }
}

#[test]
fn read_limits_and_sizes_use_actual_entry_sizes() {
    let (inline, mut cells) = (stream(&Vec::from_iter(1..=20_000), b"v"), MemoryChunks::default());
    let mut long = LargeStream::from_inline((7, 1024), &inline, &mut cells).expect("readable");
    let (mut changes, large) =
        (with_view(&long, &mut cells, |view| view.new_changes()), Vec::from_iter((30_000..30_060).map(id)));
    large.iter().for_each(|id| changes.add(*id, [&b"f"[..], &vec![b'v'; 1 << 20]].into_iter()));
    long.apply(&changes, &mut cells).expect("there");
    with_view(&long, &mut cells, |view| {
        assert_eq!(ids(&view.after(id(20_000), 100).expect("readable")), large[..16]);
        assert_eq!(view.find_limited(&large).map(|(found, sought)| (ids(&found).len(), sought)), Ok((16, 16)));
    });
    long.apply(&StreamChanges { trimmed: 20_020, ..StreamChanges::default() }, &mut cells).expect("there");
    let mut head = Vec::new();
    long.encode(&mut head).expect("readable");
    assert_eq!(large_stream_size(&head).map(|(count, bytes)| (count, bytes >> 20)), Ok((40, 40)));
}

#[test]
fn any_bytes_are_read_without_a_panic() {
    let (large, mut cells, changes) = sample();
    let (mut head, mut encoded, inline) = (Vec::new(), Vec::new(), large.to_inline(&mut cells).expect("there"));
    large.encode(&mut head).expect("readable");
    changes.put(&mut encoded);
    any_bytes::check(vec![inline.clone(), head, encoded], |bytes| {
        let _ = longest_row(bytes);
        if let Ok(view) = StreamView::new(bytes, None) {
            let _ = (view.range(StreamId::ALL, 2, true), view.totals(), view.groups(), view.find(&[id(2)]));
            let _ = (view.trim_count((StreamTrim::MinId(id(2)), Some(1)), None), view.put(&changes, &mut Vec::new()));
        }
        if let Ok(changes) = StreamChanges::read(bytes) {
            let _ = changes.apply(&Stream::read(&inline).expect("a stream"), &mut Vec::new());
        }
        if let Ok(large) = LargeStream::read(bytes, 64) {
            let _ = large.to_inline(&mut MemoryChunks(cells.0.clone()));
        }
    });
}
