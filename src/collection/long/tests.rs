//! Long lists beside plain ones.

use super::{Head, LongList, Window, long_count};
use crate::collection::chunks::tests::Cells;
use crate::collection::chunks::{Chunks, Lack};
use crate::collection::list::{End, List, push};
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, Strategy, any, prop_assert_eq, prop_oneof, proptest};
use std::ops::Range;

fn list(elements: &[Vec<u8>]) -> Vec<u8> {
    let mut value = Vec::new();
    push(List::default(), End::Right, elements.iter().map(|element| &element[..]), &mut value);
    value
}

fn elements(value: &[u8]) -> Vec<Vec<u8>> {
    let list = List::read(value).expect("a list");
    list.elements().map(|element| element.expect("readable").to_vec()).collect()
}

#[test]
fn the_format_is_that_of_every_release() {
    let (b, c, d) = ([b'b'; 30], [b'c'; 30], [b'd'; 30]);
    let value = list(&[b"a".to_vec(), b.to_vec(), c.to_vec(), d.to_vec(), b"e".to_vec(), b"f".to_vec()]);
    let mut cells = Cells::default();
    let mut long = LongList::split((7, 64), List::read(&value).expect("a list"), &mut cells).expect("readable");
    long.close(End::Left, list(&[b"z".to_vec()]), &mut cells).expect("readable");
    let mut value = Vec::new();
    long.encode(&mut value).expect("readable");
    let golden: &[&[u8]] = &[b"\x0f", b"\x07\0\0\0\0\0\0\0", b"\x01\x00\x02", b"\x03\x02\x01z", b"\x02\x01f"];
    assert_eq!(value, golden.concat());
    assert_eq!(cells.0[&0], [b"\x80\x00\x06\x01a\x1e", &b[..], b"\x1e", &c].concat());
    assert_eq!(cells.0[&1], [b"\x80\x06\x04\x1e", &d[..], b"\x01e"].concat());
    cells.0.insert(0, [b"\x80\x00\x08\x01a\x1e", &b[..], b"\x1e", &c, b"\x1e", &d].concat());
    cells.0.insert(1, b"\x80\x08\x02\x01e".to_vec());
    let whole = LongList::read(&value, 64).expect("a long list").part(0..7, &mut cells).expect("cut anywhere").value;
    assert_eq!(elements(&whole), [&b"z"[..], b"a", &b, &c, &d, b"e", b"f"]);
}

#[test]
fn edges_and_chunks_that_were_cut_by_another_setting_go_on() {
    let (mut cells, mut model) = (Cells::default(), (0..=255).map(|byte| vec![byte; 9]).collect::<Vec<_>>());
    let mut long =
        LongList::split((7, 4096), List::read(&list(&model)).expect("a list"), &mut cells).expect("readable");
    change(&mut long, &mut cells, (End::Left, 0), &mut model, &vec![vec![1; 9]; 30]);
    long.piece = 64;
    for step in 0..300 {
        let (end, more) = (if step % 2 == 0 { End::Left } else { End::Right }, [vec![step as u8]]);
        let more = if step % 5 == 0 { &more[..] } else { &[] };
        change(&mut long, &mut cells, (end, 1 - more.len()), &mut model, more);
    }
    assert_eq!(elements(&long.part(0..model.len(), &mut cells).expect("there").value), model);
}

#[derive(Clone, Debug)]
enum Act {
    Push(End, Vec<Vec<u8>>),
    Pop(End, usize),
    Read(usize, usize),
    Keep(usize, usize),
    Set(usize, Vec<u8>),
}

fn acts() -> impl Strategy<Value = Vec<Act>> {
    let end = || prop_oneof![Just(End::Left), Just(End::Right)];
    use proptest::strategy::Just;
    let element = (any::<u8>(), prop_oneof![4 => 0..40_usize, 1 => 0..1500_usize]);
    let element = element.prop_map(|(byte, len)| vec![byte; len]).boxed();
    vec(
        prop_oneof![
            6 => (end(), vec(element.clone(), 1..30)).prop_map(|(end, elements)| Act::Push(end, elements)),
            6 => (end(), vec(vec(any::<u8>(), 0..4), 1..40)).prop_map(|(end, elements)| Act::Push(end, elements)),
            4 => (end(), 0..60_usize).prop_map(|(end, count)| Act::Pop(end, count)),
            3 => any::<(usize, usize)>().prop_map(|(start, end)| Act::Read(start, end)),
            1 => any::<(usize, usize)>().prop_map(|(start, end)| Act::Keep(start, end)),
            2 => (any::<usize>(), element).prop_map(|(place, element)| Act::Set(place, element)),
        ],
        1..40,
    )
}

fn places(start: usize, end: usize, count: usize) -> Range<usize> {
    let (start, end) = (start % count, end % count);
    start.min(end)..start.max(end) + 1
}

/// What a command does at an end of a list.
fn act(list: &mut Vec<Vec<u8>>, (end, wanted): (End, usize), more: &[Vec<u8>]) {
    match end {
        End::Left if !more.is_empty() => drop(list.splice(0..0, more.iter().rev().cloned())),
        End::Right if !more.is_empty() => list.extend(more.iter().cloned()),
        End::Left => drop(list.drain(..wanted.min(list.len()))),
        End::Right => list.truncate(list.len().saturating_sub(wanted)),
    }
}

/// What that leaves of a list if only the key's cell is looked at, where that is enough.
fn enclosed(long: &LongList, (end, wanted): (End, usize), more: &[Vec<u8>]) -> Option<LongList> {
    let mut value = Vec::new();
    long.encode(&mut value).expect("readable");
    long_count(&value)?;
    let head = Head::read(&value).expect("a head");
    let mut edge = elements(head.outermost(end, wanted).expect("readable")?.value);
    act(&mut edge, (end, wanted), more);
    let mut value = list(&edge);
    let is_enough = head.enclose(end, long.piece, &mut value).expect("readable");
    is_enough.then(|| LongList::read(&value, long.piece).expect("a long list"))
}

/// Does with a window what a command does with a short list.
fn change(long: &mut LongList, cells: &mut Cells, at: (End, usize), model: &mut Vec<Vec<u8>>, more: &[Vec<u8>]) {
    let (enclosed, (end, wanted)) = (enclosed(long, at, more), at);
    let Window { value, before, after } = long.open(end, wanted, cells).expect("all chunks are there");
    let mut window = elements(&value);
    assert_eq!(model[before..model.len() - after], window[..]);
    assert!(window.len() >= wanted.min(model.len()));
    act(&mut window, at, more);
    act(model, at, more);
    long.close(end, list(&window), cells).expect("readable");
    assert!(enclosed.is_none_or(|enclosed| enclosed == *long));
}

/// Pushes 2,000 elements of `len` bytes at an end and pops them at the other, one by one; the longest head, and the most chunks.
fn queue(len: usize, (first, second): (End, End)) -> (usize, usize) {
    let (mut cells, mut model, mut most) = (Cells::default(), Vec::new(), (0, 0));
    let mut long = LongList::split((7, 1024), List::default(), &mut cells).expect("readable");
    for step in 0..4000_usize {
        match step {
            0..2000 => change(&mut long, &mut cells, (first, 0), &mut model, &[vec![step as u8; len]]),
            _ => change(&mut long, &mut cells, (second, 1), &mut model, &[]),
        }
        let mut value = Vec::new();
        long.encode(&mut value).expect("readable");
        most = (most.0.max(value.len()), most.1.max(cells.0.len()));
    }
    assert!(cells.0.is_empty());
    most
}

#[test]
fn short_elements_make_short_heads_and_full_chunks() {
    for ends in [(End::Left, End::Right), (End::Right, End::Left)] {
        let (head, chunks) = queue(3, ends);
        assert!(head <= 280, "each change logs {head} bytes");
        assert!(chunks <= 11, "8,000 bytes lie in {chunks} chunks");
        assert!(queue(20, ends).1 <= 2000 / 24);
        let (head, chunks) = queue(400, ends);
        assert!(head <= 6 * 410 && chunks <= 2000 / 3, "{head} bytes, {chunks} chunks");
    }
}

#[test]
fn no_push_waits_for_a_chunk() {
    struct Cold(Cells);
    impl Chunks for Cold {
        fn look(&mut self, _: i64) -> Result<Option<&[u8]>, Lack> {
            Err(Lack::Cold)
        }
        fn find(&mut self, _: i64) -> Result<Option<Vec<u8>>, Lack> {
            Err(Lack::Cold)
        }
        fn expect(&mut self, _: impl Iterator<Item = i64>) {
            panic!("nothing is fetched");
        }
        fn write(&mut self, number: i64, cell: Vec<u8>) {
            self.0.write(number, cell);
        }
        fn remove(&mut self, _: i64) {
            panic!("nothing was read");
        }
    }
    let (mut cold, all) = (Cold(Cells::default()), (0..200).map(|byte| vec![byte; 3]).collect::<Vec<_>>());
    let mut long = LongList::split((7, 1024), List::default(), &mut cold).expect("readable");
    for element in &all {
        let mut edge = elements(&long.open(End::Right, 0, &mut cold).expect("at hand").value);
        edge.push(element.clone());
        long.close(End::Right, list(&edge), &mut cold).expect("at hand");
    }
    assert_eq!(elements(&long.part(0..200, &mut cold.0).expect("there").value), all);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn a_long_list_is_a_list(begin in vec(vec(any::<u8>(), 0..30), 1..100), acts in acts(), piece in 64..1100_usize) {
        let mut cells = Cells::default();
        let mut model = begin;
        let value = list(&model);
        let mut long = LongList::split((7, piece), List::read(&value).expect("a list"), &mut cells).expect("readable");
        for act in acts {
            match act {
                Act::Push(end, more) => change(&mut long, &mut cells, (end, 0), &mut model, &more),
                Act::Pop(end, count) => change(&mut long, &mut cells, (end, count), &mut model, &[]),
                _ if model.is_empty() => {}
                Act::Read(start, end) => {
                    let places = places(start, end, model.len());
                    let Window { value, before, after } = long.part(places.clone(), &mut cells).expect("there");
                    let window = elements(&value);
                    prop_assert_eq!(before + window.len() + after, model.len());
                    prop_assert_eq!(&window[places.start - before..places.end - before], &model[places]);
                }
                Act::Keep(start, end) => {
                    let places = places(start, end, model.len());
                    long.keep(places.clone(), &mut cells).expect("there");
                    model = model[places].to_vec();
                }
                Act::Set(place, element) => {
                    let place = place % model.len();
                    let Window { value, before, .. } = long.part(place..place + 1, &mut cells).expect("there");
                    let mut window = elements(&value);
                    window[place - before].clone_from(&element);
                    long.replace(before, list(&window), &mut cells).expect("there");
                    model[place] = element;
                }
            }
            prop_assert_eq!(long.count(), model.len());
            let mut value = Vec::new();
            long.encode(&mut value).expect("readable");
            match long_count(&value) {
                Some(count) => {
                    prop_assert_eq!(count, model.len());
                    prop_assert_eq!(&LongList::read(&value, piece).expect("a long list"), &long);
                }
                None => prop_assert_eq!((elements(&value), cells.0.len()), (model.clone(), 0)),
            }
        }
        let whole = long.part(0..model.len(), &mut cells).expect("there").value;
        prop_assert_eq!(elements(&whole), model);
    }
}
