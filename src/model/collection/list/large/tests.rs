//! Tests of large lists against a plain vector.

use std::ops::Range;

use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, Strategy, any, prop_assert_eq, prop_oneof, proptest};

use super::{LargeList, ListHead, ListWindow, SearchProgress, large_list_len};
use crate::collection::chunks::tests::MemoryChunks;
use crate::collection::chunks::{ChunkAccess, MissingChunk};
use crate::collection::list::{List, ListEnd, ListSearch, push};

/// One cell per line: the name of a list, `head` or the number of a chunk or node, and the bytes in hex.
const GOLDEN: &str = include_str!("../../../../../tests/data/list-index-1.txt");

fn list(elements: &[Vec<u8>]) -> Vec<u8> {
    let mut value = Vec::new();
    push(List::default(), ListEnd::Right, elements.iter().map(|element| &element[..]), &mut value);
    value
}

fn elements(value: &[u8]) -> Vec<Vec<u8>> {
    let list = List::read(value).expect("a list");
    list.elements().map(|element| element.expect("readable").to_vec()).collect()
}

#[test]
fn large_list_encoding_is_stable() {
    let (b, c, d) = ([b'b'; 30], [b'c'; 30], [b'd'; 30]);
    let value = list(&[b"a".to_vec(), b.to_vec(), c.to_vec(), d.to_vec(), b"e".to_vec(), b"f".to_vec()]);
    let mut cells = MemoryChunks::default();
    let mut large = LargeList::from_inline((7, 64), List::read(&value).expect("a list"), &mut cells).expect("readable");
    large.write_end(ListEnd::Left, list(&[b"z".to_vec()]), &mut cells).expect("readable");
    let mut value = Vec::new();
    large.encode(&mut value).expect("readable");
    let golden: &[&[u8]] = &[b"\x0f", b"\x07\0\0\0\0\0\0\0", b"\x01\x00\x02", b"\x03\x02\x01z", b"\x02\x01f"];
    assert_eq!(value, golden.concat());
    assert_eq!(cells.0[&0], [b"\x80\x00\x06\x01a\x1e", &b[..], b"\x1e", &c].concat());
    assert_eq!(cells.0[&1], [b"\x80\x06\x04\x1e", &d[..], b"\x01e"].concat());
    cells.0.insert(0, [b"\x80\x00\x08\x01a\x1e", &b[..], b"\x1e", &c, b"\x1e", &d].concat());
    cells.0.insert(1, b"\x80\x08\x02\x01e".to_vec());
    let whole =
        LargeList::read(&value, 64).expect("a long list").read_range(0..7, &mut cells).expect("cut anywhere").value;
    assert_eq!(elements(&whole), [&b"z"[..], b"a", &b, &c, &d, b"e", b"f"]);
}

#[test]
fn list_survives_change_of_inline_limit() {
    let (mut cells, mut model) = (MemoryChunks::default(), (0..=255).map(|byte| vec![byte; 9]).collect::<Vec<_>>());
    let mut large =
        LargeList::from_inline((7, 4096), List::read(&list(&model)).expect("a list"), &mut cells).expect("readable");
    change(&mut large, &mut cells, (ListEnd::Left, 0), &mut model, &vec![vec![1; 9]; 30]);
    large.inline_max = 64;
    for step in 0..300 {
        let (end, more) = (if step % 2 == 0 { ListEnd::Left } else { ListEnd::Right }, [vec![step as u8]]);
        let more = if step % 5 == 0 { &more[..] } else { &[] };
        change(&mut large, &mut cells, (end, 1 - more.len()), &mut model, more);
    }
    assert_eq!(elements(&large.read_range(0..model.len(), &mut cells).expect("there").value), model);
}

#[derive(Clone, Debug)]
enum Op {
    Push(ListEnd, Vec<Vec<u8>>),
    Pop(ListEnd, usize),
    Read(usize, usize),
    Trim(usize, usize),
    Set(usize, Vec<u8>),
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let end = || prop_oneof![Just(ListEnd::Left), Just(ListEnd::Right)];
    use proptest::strategy::Just;
    let element = (any::<u8>(), prop_oneof![4 => 0..40_usize, 1 => 0..1500_usize]);
    let element = element.prop_map(|(byte, len)| vec![byte; len]).boxed();
    vec(
        prop_oneof![
            6 => (end(), vec(element.clone(), 1..30)).prop_map(|(end, elements)| Op::Push(end, elements)),
            6 => (end(), vec(vec(any::<u8>(), 0..4), 1..40)).prop_map(|(end, elements)| Op::Push(end, elements)),
            4 => (end(), 0..60_usize).prop_map(|(end, count)| Op::Pop(end, count)),
            3 => any::<(usize, usize)>().prop_map(|(start, end)| Op::Read(start, end)),
            1 => any::<(usize, usize)>().prop_map(|(start, end)| Op::Trim(start, end)),
            2 => (any::<usize>(), element).prop_map(|(index, element)| Op::Set(index, element)),
        ],
        1..40,
    )
}

fn index_range(start: usize, end: usize, count: usize) -> Range<usize> {
    let (start, end) = (start % count, end % count);
    start.min(end)..start.max(end) + 1
}

/// Applies a push or pop to a plain vector.
fn apply_at_end(list: &mut Vec<Vec<u8>>, (end, wanted): (ListEnd, usize), more: &[Vec<u8>]) {
    match end {
        ListEnd::Left if !more.is_empty() => drop(list.splice(0..0, more.iter().rev().cloned())),
        ListEnd::Right if !more.is_empty() => list.extend(more.iter().cloned()),
        ListEnd::Left => drop(list.drain(..wanted.min(list.len()))),
        ListEnd::Right => list.truncate(list.len().saturating_sub(wanted)),
    }
}

/// Returns the result of the change using only the key's cell, or `None` if that is not enough.
fn via_head_only(large: &LargeList, (end, wanted): (ListEnd, usize), more: &[Vec<u8>]) -> Option<LargeList> {
    let mut value = Vec::new();
    large.encode(&mut value).expect("readable");
    // The head does not tell whether it may get an index.
    large_list_len(&value)
        .filter(|_| !large.is_index_allowed() || ListHead::read(&value).is_ok_and(|it| it.index.is_some()))?;
    let head = ListHead::read(&value).expect("a head");
    let mut edge = elements(head.outermost(end, wanted).expect("readable")?.value);
    apply_at_end(&mut edge, (end, wanted), more);
    let mut value = list(&edge);
    let is_enough = head.try_replace_edge(end, large.inline_max, &mut value).expect("readable");
    is_enough.then(|| LargeList::read(&value, large.inline_max).expect("a long list"))
}

/// Applies a push or pop through a window, as a command does, and to the model.
fn change(
    large: &mut LargeList,
    cells: &mut MemoryChunks,
    at: (ListEnd, usize),
    model: &mut Vec<Vec<u8>>,
    more: &[Vec<u8>],
) {
    let (via_head, (end, wanted)) = (via_head_only(large, at, more), at);
    let ListWindow { value, before, after } = large.read_end(end, wanted, cells).expect("all chunks are there");
    let mut window = elements(&value);
    assert_eq!(model[before..model.len() - after], window[..]);
    assert!(window.len() >= wanted.min(model.len()));
    apply_at_end(&mut window, at, more);
    apply_at_end(model, at, more);
    large.write_end(end, list(&window), cells).expect("readable");
    assert!(via_head.is_none_or(|via_head| via_head == *large));
}

/// Pushes 2,000 elements of `len` bytes at one end and pops them at the other, one by one. Returns the largest head
/// size and chunk count.
fn queue(len: usize, (first, second): (ListEnd, ListEnd)) -> (usize, usize) {
    let (mut cells, mut model, mut most) = (MemoryChunks::default(), Vec::new(), (0, 0));
    let mut large = LargeList::from_inline((7, 1024), List::default(), &mut cells).expect("readable");
    for step in 0..4000_usize {
        match step {
            0..2000 => change(&mut large, &mut cells, (first, 0), &mut model, &[vec![step as u8; len]]),
            _ => change(&mut large, &mut cells, (second, 1), &mut model, &[]),
        }
        let mut value = Vec::new();
        large.encode(&mut value).expect("readable");
        most = (most.0.max(value.len()), most.1.max(cells.0.len()));
    }
    assert!(cells.0.is_empty());
    most
}

#[test]
fn small_elements_give_small_heads_and_full_chunks() {
    for ends in [(ListEnd::Left, ListEnd::Right), (ListEnd::Right, ListEnd::Left)] {
        let (head, chunks) = queue(3, ends);
        assert!(head <= 280, "each change logs {head} bytes");
        assert!(chunks <= 11, "8,000 bytes lie in {chunks} chunks");
        assert!(queue(20, ends).1 <= 2000 / 24);
        let (head, chunks) = queue(400, ends);
        assert!(head <= 6 * 410 && chunks <= 2000 / 3, "{head} bytes, {chunks} chunks");
    }
}

#[test]
fn push_never_waits_for_a_chunk() {
    struct UncachedChunks(MemoryChunks);
    impl ChunkAccess for UncachedChunks {
        fn get(&mut self, _: i64) -> Result<Option<&[u8]>, MissingChunk> {
            Err(MissingChunk::Missing)
        }
        fn get_owned(&mut self, _: i64) -> Result<Option<Vec<u8>>, MissingChunk> {
            Err(MissingChunk::Missing)
        }
        fn request(&mut self, _: impl Iterator<Item = i64>) {
            panic!("nothing is fetched");
        }
        fn write(&mut self, number: i64, cell: Vec<u8>) {
            self.0.write(number, cell);
        }
        fn remove(&mut self, _: i64) {
            panic!("nothing was read");
        }
    }
    let (mut cold, all) =
        (UncachedChunks(MemoryChunks::default()), (0..200).map(|byte| vec![byte; 3]).collect::<Vec<_>>());
    let mut large = LargeList::from_inline((7, 1024), List::default(), &mut cold).expect("readable");
    for element in &all {
        let mut edge = elements(&large.read_end(ListEnd::Right, 0, &mut cold).expect("at hand").value);
        edge.push(element.clone());
        large.write_end(ListEnd::Right, list(&edge), &mut cold).expect("at hand");
    }
    assert_eq!(elements(&large.read_range(0..200, &mut cold.0).expect("there").value), all);
}

/// In-memory chunks that count how many are read and written.
#[derive(Default)]
struct CountedChunks {
    cells: MemoryChunks,
    reads: usize,
    writes: usize,
    written_bytes: usize,
}

impl ChunkAccess for CountedChunks {
    fn get(&mut self, number: i64) -> Result<Option<&[u8]>, MissingChunk> {
        self.reads += 1;
        self.cells.get(number)
    }
    fn get_owned(&mut self, number: i64) -> Result<Option<Vec<u8>>, MissingChunk> {
        self.reads += 1;
        self.cells.get_owned(number)
    }
    fn request(&mut self, _: impl Iterator<Item = i64>) {
        panic!("all chunks are in memory");
    }
    fn write(&mut self, number: i64, cell: Vec<u8>) {
        (self.writes, self.written_bytes) = (self.writes + 1, self.written_bytes + cell.len());
        self.cells.write(number, cell);
    }
    fn remove(&mut self, number: i64) {
        self.cells.remove(number);
    }
}

fn indexed(all: &[Vec<u8>], inline_max: usize, chunks: &mut impl ChunkAccess) -> LargeList {
    let mut large = LargeList::from_inline((7, inline_max), List::default(), chunks).expect("readable");
    large.allow_index();
    large.write_end(ListEnd::Right, list(all), chunks).expect("readable");
    large
}

fn find(large: &LargeList, search: ListSearch<'_>, chunks: &mut impl ChunkAccess) -> Vec<usize> {
    let mut progress = SearchProgress::new(search);
    let result = large.find(&mut progress, chunks, |numbers, chunks| {
        let number = if search.from == ListEnd::Left { numbers.start } else { numbers.end - 1 };
        Ok(Some((number, chunks.read(number)?)))
    });
    result.map(|()| progress.matches).expect("all chunks are there")
}

fn header(large: &LargeList) -> Vec<u8> {
    let mut value = Vec::new();
    large.encode(&mut value).expect("readable");
    value
}

#[test]
fn indexed_encoding_is_stable() {
    let (mut cells, all) = (MemoryChunks::default(), b"abc".map(|byte| vec![byte; 30]));
    let mut large = indexed(&all, 64, &mut cells);
    large.remove(&[1], &mut cells).expect("there");
    let index: &[&[u8]] = &[b"\x3e\x02\x00", b"\x00\x01\x00\x01", b"\x04\x01\x04\x01"];
    let golden: &[&[u8]] = &[b"\x05\x07\0\0\0\0\0\0\0", b"\x00\x00\x03", b"\x00\x0b", &index.concat(), b"\x01\x00\x00"];
    assert_eq!(header(&large), golden.concat());
    assert_eq!(cells.0[&2], [b"\x80\x04\x02\x1e", &all[2][..]].concat());
    assert_eq!(LargeList::read(&golden.concat(), 64), Ok(large));
}

/// Returns the head and the other cells of a list in the golden file.
fn golden_list(name: &str) -> (Vec<u8>, MemoryChunks) {
    let (mut head, mut cells) = (Vec::new(), MemoryChunks::default());
    for (place, hex) in GOLDEN.lines().filter_map(|line| line.strip_prefix(name)?.trim_start().split_once(' ')) {
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits");
        let bytes: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
        if place == "head" {
            head = bytes;
        } else {
            cells.write(place.parse().expect("a number"), bytes);
        }
    }
    (head, cells)
}

/// `large-elements` has one run and empty edges. `runs` has negative numbers and positions, gaps in both, and chunks
/// out of numerical order. `tree` has two levels of nodes.
#[test]
fn indexed_lists_match_golden_file() {
    for (name, last, len, chunk_sizes) in
        [("large-elements", b'c', 20, (63, 3)), ("runs", b'k', 1, (16, 4)), ("tree", b'k', 1, (18, 6))]
    {
        let model: Vec<Vec<u8>> = (b'a'..=last).map(|letter| vec![letter; len]).collect();
        let (head, mut cells) = golden_list(name);
        let mut large = LargeList::read(&head, 64).expect("a large list");
        assert_eq!((large.chunk_set(), large.chunk_sizes()), (0x0807_0605_0403_0201, chunk_sizes), "{name}");
        assert_eq!(ListHead::read(&head).expect("a head").chunk_sizes(), chunk_sizes, "{name}");
        assert_eq!(elements(&large.read_range(0..large.count(), &mut cells).expect("there").value), model, "{name}");
        for (index, element) in model.iter().enumerate() {
            let window = large.read_range(index..index + 1, &mut cells).expect("there");
            assert_eq!(elements(&window.value)[index - window.before], *element, "{name} at {index}");
            // Writes the element's chunk, and the nodes above it, again.
            large.insert(index, b"x", &mut cells).expect("there");
            large.remove(&[index], &mut cells).expect("there");
            assert_eq!(header(&large), head, "{name} at {index}");
            assert_eq!(cells.0, golden_list(name).1.0, "{name} at {index}");
        }
    }
}

#[test]
fn search_reads_up_to_its_match_and_changes_write_few_chunks() {
    let element = |number: usize| format!("{number:0100}").into_bytes();
    let (mut chunks, mut model) = (CountedChunks::default(), (0..20_000).map(element).collect::<Vec<_>>());
    let mut large = indexed(&model, 1024, &mut chunks);
    for (rank, index) in [(1, 70), (-1, 19_930)] {
        chunks.reads = 0;
        assert_eq!(find(&large, ListSearch::new(&element(index), [rank, 1, 0]), &mut chunks), [index]);
        assert!(chunks.reads <= 12, "{} reads", chunks.reads);
    }
    for step in 0..4000 {
        (chunks.reads, chunks.writes) = (0, 0);
        let index = step * 7919 % model.len();
        if step % 2 == 0 {
            large.remove(&[index], &mut chunks).expect("there");
            model.remove(index);
        } else {
            large.insert(index, &element(step), &mut chunks).expect("there");
            model.insert(index, element(step));
        }
        assert!(chunks.reads <= 16 && chunks.writes <= 8, "{} reads, {} writes", chunks.reads, chunks.writes);
        assert!(header(&large).len() < 1500);
    }
    assert_eq!(elements(&large.read_range(0..model.len(), &mut chunks).expect("there").value), model);
}

#[test]
fn large_elements_are_written_once() {
    let mut chunks = CountedChunks::default();
    let mut large = indexed(&vec![vec![0; 400]; 100], 1024, &mut chunks);
    chunks.written_bytes = 0;
    for _ in 0..1000 {
        large.write_end(ListEnd::Left, list(&[vec![1; 400]]), &mut chunks).expect("readable");
        assert_eq!(elements(&large.read_end(ListEnd::Right, 1, &mut chunks).expect("there").value).len(), 1);
        large.write_end(ListEnd::Right, list(&[]), &mut chunks).expect("readable");
        assert!(header(&large).len() < 40);
    }
    assert!(chunks.written_bytes < 1000 * 410, "{}", chunks.written_bytes);
    assert_eq!(large.chunk_sizes(), (100 * 402, 100));
}

/// Applies a random operation to both lists. Elements recur, so that searches find several.
fn step_at_random(large: &mut LargeList, cells: &mut MemoryChunks, model: &mut Vec<Vec<u8>>, state: &mut u64) {
    let mut below = |limit: usize| {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*state >> 33) as usize % limit
    };
    let element = |number: usize| vec![number as u8; [0, 1, 3, 9, 20, 20, 45, 300][number % 8]];
    let (end, one, count) = ([ListEnd::Left, ListEnd::Right][below(2)], element(below(60)), model.len());
    let numbers = [[1, -1, 2, -3][below(4)], [1, 1, 2, 0][below(4)], [0, 0, below(count + 1) as i64][below(3)]];
    let search = ListSearch::new(&one, numbers);
    match if count < 2 { 0 } else { below(20) } {
        0..2 => change(large, cells, (end, 0), model, &(0..=below(40)).map(|_| element(below(60))).collect::<Vec<_>>()),
        2 => change(large, cells, (end, 0), model, std::slice::from_ref(&one)),
        3..5 => change(large, cells, (end, 1 + below(9)), model, &[]),
        5 => {
            let margin = 1 + count / [2, 30, 30, 30][below(4)];
            let range = below(margin).min(count / 2 - 1)..count - below(margin).min(count / 2);
            large.trim(range.clone(), cells).expect("there");
            *model = model[range].to_vec();
        }
        6 => {
            let index = below(count);
            let ListWindow { value, before, .. } = large.read_range(index..index + 1, cells).expect("there");
            let mut window = elements(&value);
            window[index - before].clone_from(&one);
            large.replace(before, list(&window), cells).expect("there");
            model[index] = one;
        }
        7..13 => {
            let index = below(count + 1);
            large.insert(index, &one, cells).expect("there");
            model.insert(index, one);
        }
        _ => {
            let mut order: Vec<usize> = (0..count).collect();
            order.sort_by_key(|index| if search.from == ListEnd::Left { *index } else { count - index });
            let equal = order.into_iter().take(search.max_scanned).filter(|index| model[*index] == one);
            let mut found: Vec<usize> = equal.skip(search.skip).take(search.max_matches).collect();
            assert_eq!(find(large, search, cells), found, "{search:?}");
            found.sort_unstable();
            large.remove(&found, cells).expect("there");
            found.iter().rev().for_each(|index| drop(model.remove(*index)));
        }
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn list_with_an_index_is_a_list() {
    let mut most_nodes = 0;
    for seed in 0..24 {
        let (mut cells, mut state, inline_max) = (MemoryChunks::default(), seed, [64, 200, 1024][seed as usize % 3]);
        let mut model: Vec<_> = (0..[3, 1500][seed as usize % 2]).map(|number| vec![number as u8 % 60; 20]).collect();
        // It begins as earlier releases store it.
        let whole = list(&model);
        let mut large =
            LargeList::from_inline((7, inline_max), List::read(&whole).expect("a list"), &mut cells).expect("readable");
        for step in 0..1200 {
            large.allow_index();
            step_at_random(&mut large, &mut cells, &mut model, &mut state);
            if large_list_len(&header(&large)).is_some() {
                large = LargeList::read(&header(&large), inline_max).expect("a large list");
            }
            assert_eq!(large.count(), model.len(), "seed {seed}, step {step}");
            most_nodes = most_nodes.max(cells.0.len() - large.chunk_sizes().1 as usize);
            if step % 100 == 99 {
                let (mut place, mut visited) = (Some((0, 0)), Vec::new());
                while let Some(next) = place {
                    place =
                        large.visit_part(next, &mut cells, |element| visited.push(element.to_vec())).expect("there");
                }
                assert_eq!(visited, model, "seed {seed}, step {step}");
                assert_eq!(elements(&large.read_range(0..model.len(), &mut cells).expect("there").value), model);
            }
        }
        change(&mut large, &mut cells, (ListEnd::Left, model.len()), &mut model, &[]);
        assert!(cells.0.is_empty(), "seed {seed} leaves chunks or nodes");
    }
    assert!(most_nodes > 17, "{most_nodes} nodes: the index never had three levels");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn a_long_list_is_a_list(begin in vec(vec(any::<u8>(), 0..30), 1..100), acts in ops(), inline_max in 64..1100_usize) {
        let mut cells = MemoryChunks::default();
        let mut model = begin;
        let value = list(&model);
        let mut large = LargeList::from_inline((7, inline_max), List::read(&value).expect("a list"), &mut cells).expect("readable");
        for act in acts {
            match act {
                Op::Push(end, more) => change(&mut large, &mut cells, (end, 0), &mut model, &more),
                Op::Pop(end, count) => change(&mut large, &mut cells, (end, count), &mut model, &[]),
                _ if model.is_empty() => {}
                Op::Read(start, end) => {
                    let range = index_range(start, end, model.len());
                    let ListWindow { value, before, after } = large.read_range(range.clone(), &mut cells).expect("there");
                    let window = elements(&value);
                    prop_assert_eq!(before + window.len() + after, model.len());
                    prop_assert_eq!(&window[range.start - before..range.end - before], &model[range]);
                }
                Op::Trim(start, end) => {
                    let range = index_range(start, end, model.len());
                    large.trim(range.clone(), &mut cells).expect("there");
                    model = model[range].to_vec();
                }
                Op::Set(index, element) => {
                    let index = index % model.len();
                    let ListWindow { value, before, .. } = large.read_range(index..index + 1, &mut cells).expect("there");
                    let mut window = elements(&value);
                    window[index - before].clone_from(&element);
                    large.replace(before, list(&window), &mut cells).expect("there");
                    model[index] = element;
                }
            }
            prop_assert_eq!(large.count(), model.len());
            let mut value = Vec::new();
            large.encode(&mut value).expect("readable");
            match large_list_len(&value) {
                Some(count) => {
                    prop_assert_eq!(count, model.len());
                    prop_assert_eq!(&LargeList::read(&value, inline_max).expect("a long list"), &large);
                }
                None => prop_assert_eq!((elements(&value), cells.0.len()), (model.clone(), 0)),
            }
        }
        let whole = large.read_range(0..model.len(), &mut cells).expect("there").value;
        prop_assert_eq!(elements(&whole), model);
    }
}
