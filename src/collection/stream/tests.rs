//! Streams of both forms.

use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, prop_oneof, proptest};

use crate::codec::any_bytes;
use crate::collection::Unreadable;
use crate::collection::chunks::tests::Cells;
use crate::collection::stream::{
    Changes, GroupRow, Holder, Id, LongStream, PendingRow, Stream, Tag, Trim, View, entries, long_size, longest,
    put_entry,
};

fn id(ms: u64) -> Id {
    Id { ms, number: 0 }
}

fn stream(ids: &[u64], value: &[u8]) -> Vec<u8> {
    let (mut entries, mut out) = (Vec::new(), Vec::new());
    ids.iter().for_each(|ms| put_entry(id(*ms), [&b"f"[..], value].into_iter(), &mut entries));
    let whole = Stream { last: id(ids.last().copied().unwrap_or(0)), added: ids.len() as u64, ..Stream::default() };
    whole.with(ids.len(), &entries).put(&mut out);
    out
}

fn ids(bytes: &[u8]) -> Vec<Id> {
    entries(bytes).map(|entry| entry.expect("readable").id).collect()
}

/// What `read` makes of a long stream.
fn seen<T>(long: &LongStream, cells: &mut Cells, read: impl FnOnce(&View<'_>) -> T) -> T {
    let (edge, older) = long.edge().expect("readable");
    long.lend(cells, |rows| read(&View::new(edge, Some((rows, older))).expect("readable"))).expect("there")
}

/// A long stream with a group that has an entry pending, and its changes.
fn sample() -> (LongStream, Cells, Changes) {
    let mut cells = Cells::default();
    let mut long = LongStream::split((7, 64), &stream(&[1, 2, 300], b"v"), &mut cells).expect("readable");
    let changes = seen(&long, &mut cells, |view| act(view, (3, 0, 1)).expect("readable"));
    long.change(&changes, &mut cells).expect("there");
    (long, cells, changes)
}

#[test]
fn the_formats_are_on_disk_for_ever() {
    assert_eq!(
        stream(&[1, 300], b"v"),
        b"\x04\xac\x02\x00\x02\x00\x00\x00\x01\x00\x01\x01f\x01v\xac\x02\x00\x01\x01f\x01v"
    );
    let (long, cells, changes) = sample();
    let (mut head, mut told) = (Vec::new(), Vec::new());
    long.encode(&mut head).expect("readable");
    changes.put(&mut told);
    let shown = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let all: Vec<String> = [&head, &told].into_iter().chain(cells.0.values()).map(|bytes| shown(bytes)).collect();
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
fn ranges_and_ends_are_cut_out() {
    let value = stream(&[1, 2, 3, 4], b"v");
    let whole = View::new(&value, None).expect("a stream");
    let range = |from, to, limit, from_behind| {
        let bytes = whole.range((id(from), id(to)), limit, from_behind).expect("readable");
        ids(&bytes).iter().map(|id| id.ms).collect::<Vec<_>>()
    };
    assert_eq!((range(2, 9, 9, false), range(2, 9, 2, false)), (vec![2, 3, 4], vec![2, 3]));
    assert_eq!((range(0, 3, 2, true), range(5, 9, 2, true)), (vec![2, 3], vec![]));
    let gone = |trim, limit| whole.trimmed((trim, limit), None).expect("readable");
    assert_eq!((gone(Trim::Length(1), None), gone(Trim::From(id(3)), None), gone(Trim::Length(9), None)), (3, 2, 0));
    assert_eq!((gone(Trim::Length(1), Some(0)), gone(Trim::Length(0), Some(0))), (0, 4));
    assert_eq!(whole.trimmed((Trim::From(id(9)), None), Some(id(5))), Ok(5));
}

const NAMES: [&[u8]; 3] = [b"a", b"", b"a name that is longer than the others"];

/// Does something as commands do: what, where in the stream or to whom, and how much.
fn act(view: &View<'_>, (what, at, much): (u8, u8, usize)) -> Result<Changes, Unreadable> {
    let (mut changes, name) = (view.unchanged(), NAMES[usize::from(at) % 3]);
    let (group, taker, from) = (Tag::of(name), NAMES[much % 3], id(view.last().ms * u64::from(at) / 255));
    let some = ids(&view.range((from, Id::MAX), much, false)?);
    match what {
        0..=2 => {
            for number in 0..much as u64 {
                let value = vec![b'v'; if number % 17 == 16 { 700 } else { usize::from(at % 9) }];
                let new = Id { ms: view.last().ms + 1 + number / 2 * 90, number: number % 2 * 300 };
                changes.add(new, [&b"f"[..], &value].into_iter());
            }
            changes.trimmed = if what == 2 { view.trimmed((Trim::From(from), None), None)? } else { 0 };
        }
        3 | 4 => {
            changes.group(view.group(name)?.as_ref(), &GroupRow { name: name.to_vec(), last: from, read: None });
            view.see((group, taker), u64::from(at), &mut changes)?;
            let (known, consumer) = (view.pending_of(group, &some)?, Tag::of(taker));
            for id in some {
                let new = PendingRow { group, consumer, id, delivered_ms: u64::from(at), deliveries: much as u64 };
                changes.pending(known.get(&id), Some(&new));
            }
        }
        5 => view.pending_of(group, &some)?.values().for_each(|old| changes.pending(Some(old), None)),
        6 => changes.gone = some.into_iter().step_by(1 + much % 3).collect(),
        7 => changes.trimmed = much.min(view.count()),
        _ => changes.destroyed = Some(group),
    }
    Ok(changes)
}

/// Answers to all kinds of questions around an id.
fn answers(view: &View<'_>, (at, much): (u8, usize)) -> Result<String, Unreadable> {
    let from = id(view.last().ms * u64::from(at) / 255);
    let (to, group) = (id(from.ms + 40 * much as u64), Tag::of(NAMES[usize::from(at) % 3]));
    let mut told = format!("{:?} {:?}", view.totals()?, view.groups()?);
    for (range, from_behind) in [((from, to), false), ((from, to), true), (Id::ALL, true), ((to, from), false)] {
        told += &format!("{:?}", view.range(range, much, from_behind)?);
    }
    told += &format!("{:?} {}", view.find(&[from, to])?, view.trimmed((Trim::From(from), None), None)?);
    for (consumer, places) in view.consumers(group)? {
        told += &format!("{consumer:?} {:?}", view.pending(Holder::Consumer(group, consumer.tag()), &places, much)?);
    }
    let pages = view.pages((Holder::Group(group), view.places(Holder::Group(group), (from, to))?), 2);
    let pending = pages.collect::<Result<Vec<_>, _>>()?.concat();
    Ok(format!("{told} {pending:?} {:?} {}", view.names(&pending)?, view.consumer_count(group)?))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(120))]

    #[test]
    fn a_long_stream_is_what_a_short_one_is(
        acts in vec((0..9_u8, any::<u8>(), prop_oneof![1..3_usize, 1..150_usize]), 1..60), piece in 16..300_usize, split in 0..10_usize,
    ) {
        let (mut short, mut cells) = (stream(&[], b""), Cells::default());
        let mut long = LongStream::split((7, piece), &short, &mut cells).expect("readable");
        for (step, (what, at, much)) in acts.into_iter().enumerate() {
            if step == split {
                cells = Cells::default();
                long = LongStream::split((7, piece), &short, &mut cells).expect("readable");
            }
            let (view, mut next, mut told) = (View::new(&short, None).expect("a stream"), Vec::new(), Vec::new());
            prop_assert_eq!(seen(&long, &mut cells, |view| answers(view, (at, much))), answers(&view, (at, much)));
            let changes = act(&view, (what, at, much)).expect("readable");
            prop_assert_eq!(seen(&long, &mut cells, |view| act(view, (what, at, much))), Ok(changes.clone()));
            view.put(&changes, &mut next).expect("readable");
            changes.put(&mut told);
            long.change(&Changes::read(&told).expect("changes"), &mut cells).expect("there");
            short = next;

            let mut head = Vec::new();
            long.encode(&mut head).expect("readable");
            long = LongStream::read(&head, piece).expect("a long stream");
            prop_assert_eq!(long.whole(&mut cells), Ok(short.clone()));
            let ((_, bytes), lying) = (long_size(&head).expect("a long stream"), cells.0.values().map(Vec::len).sum::<usize>());
            prop_assert!(head.len() < 5 * piece + 500 && bytes <= 2 * lying && lying <= 4 * bytes, "{} {bytes} {lying}", head.len());
        }
        for name in NAMES {
            let trimmed = long.count().expect("readable");
            long.change(&Changes { trimmed, destroyed: Some(Tag::of(name)), ..Changes::default() }, &mut cells).expect("there");
        }
        prop_assert!(cells.0.is_empty() && long.elements() == 1);
    }
}

#[test]
fn portions_and_weights_go_by_the_entries_at_hand_and_not_by_the_mean() {
    let (short, mut cells) = (stream(&Vec::from_iter(1..=20_000), b"v"), Cells::default());
    let mut long = LongStream::split((7, 1024), &short, &mut cells).expect("readable");
    let (mut changes, large) =
        (seen(&long, &mut cells, |view| view.unchanged()), Vec::from_iter((30_000..30_060).map(id)));
    large.iter().for_each(|id| changes.add(*id, [&b"f"[..], &vec![b'v'; 1 << 20]].into_iter()));
    long.change(&changes, &mut cells).expect("there");
    seen(&long, &mut cells, |view| {
        assert_eq!(ids(&view.behind(id(20_000), 100).expect("readable")), large[..16]);
        assert_eq!(view.find_some(&large).map(|(found, sought)| (ids(&found).len(), sought)), Ok((16, 16)));
    });
    long.change(&Changes { trimmed: 20_020, ..Changes::default() }, &mut cells).expect("there");
    let mut head = Vec::new();
    long.encode(&mut head).expect("readable");
    assert_eq!(long_size(&head).map(|(count, bytes)| (count, bytes >> 20)), Ok((40, 40)));
}

#[test]
fn any_bytes_are_read_without_a_panic() {
    let (long, mut cells, changes) = sample();
    let (mut head, mut told, short) = (Vec::new(), Vec::new(), long.whole(&mut cells).expect("there"));
    long.encode(&mut head).expect("readable");
    changes.put(&mut told);
    any_bytes::check(vec![short.clone(), head, told], |bytes| {
        let _ = longest(bytes);
        if let Ok(view) = View::new(bytes, None) {
            let _ = (view.range(Id::ALL, 2, true), view.totals(), view.groups(), view.find(&[id(2)]));
            let _ = (view.trimmed((Trim::From(id(2)), Some(1)), None), view.put(&changes, &mut Vec::new()));
        }
        if let Ok(changes) = Changes::read(bytes) {
            let _ = changes.apply(&Stream::read(&short).expect("a stream"), &mut Vec::new());
        }
        if let Ok(long) = LongStream::read(bytes, 64) {
            let _ = long.whole(&mut Cells(cells.0.clone()));
        }
    });
}
