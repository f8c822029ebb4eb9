//! Tests of the counted B-tree against a plain ordered set.

use std::collections::BTreeSet;

use annulus_base::codec::any_bytes;
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any, prop_assert, prop_assert_eq, proptest};

use super::{Branch, FIRST_NODE_NUMBER, RankTree, Reader, Scored, TreeEdit};
use crate::collection::chunks::tests::MemoryChunks;
use crate::collection::sorted::SortedSet;

/// The model uses integer scores, so that they can be keys of a `BTreeSet`.
type Model = BTreeSet<(i64, Vec<u8>)>;

fn scored((score, member): &(i64, Vec<u8>)) -> Scored<'_> {
    (*score as f64, member)
}

fn all(value: &[u8]) -> Vec<(i64, Vec<u8>)> {
    let elements = SortedSet::read(value).and_then(|set| set.slice(0..usize::MAX)).expect("a sorted set");
    elements.iter().map(|element| (element.score as i64, element.member.to_vec())).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[cfg(feature = "slow-tests")]
    #[test]
    fn a_tree_keeps_order_and_places(
        acts in vec((0..12_i64, any::<u8>(), 1..300_usize, any::<bool>(), 0..40_usize), 1..40),
        piece in 64..4096_usize,
    ) {
        let (mut tree, mut cells, mut model) = (RankTree::new(piece), MemoryChunks::default(), Model::new());
        for (score, seed, count, is_there, len) in acts {
            let member = |number: usize| vec![b'a' + (number * 7 % 23) as u8; (number + usize::from(seed)) % 9 + len];
            let given: Model = (0..count).map(|number| (score + number as i64 % 5, member(number))).collect();
            let given: Vec<_> = given.into_iter().filter(|one| model.contains(one) != is_there).collect();
            let edits: Vec<TreeEdit<'_>> = given.iter().map(|one| (scored(one), is_there)).collect();
            tree.edit(&edits, &mut cells).expect("there");
            for one in &given {
                let is_changed = if is_there { model.insert(one.clone()) } else { model.remove(one) };
                prop_assert!(is_changed);
            }
            let mut head = Vec::new();
            tree.encode(&mut head);
            prop_assert_eq!(&RankTree::decode(&mut Reader::new(&head), piece).expect("a tree"), &tree);
            prop_assert!(head.len() < 2 * piece + 800 && tree.count() == Ok(model.len()));
            let (first, last) = (model.len() / 3, model.len() / 2 + 1);
            let part = all(&tree.slice(first..last, &mut cells).expect("there"));
            let expected: Vec<_> = model.iter().take(last).skip(first).cloned().collect();
            prop_assert_eq!(part, expected);
            for border in model.iter().step_by(model.len() / 9 + 1) {
                let rank = tree.rank(|one| super::order(one, scored(border)).is_lt(), &mut cells).expect("there");
                prop_assert_eq!(rank, model.range(..border).count());
                let rank = tree.rank(|(score, _)| score <= border.0 as f64, &mut cells).expect("there");
                prop_assert_eq!(rank, model.iter().filter(|(score, _)| *score <= border.0).count());
            }
        }
        prop_assert_eq!(all(&tree.slice(0..usize::MAX, &mut cells).expect("there")), model.into_iter().collect::<Vec<_>>());
        prop_assert!(cells.0.keys().all(|number| *number >= FIRST_NODE_NUMBER));
        tree.clear(&mut cells).expect("there");
        prop_assert!(cells.0.is_empty() && tree.count() == Ok(0));
    }
}

#[test]
fn node_count_and_size_stay_bounded() {
    let (mut tree, mut cells) = (RankTree::new(4096), MemoryChunks::default());
    for start in 0..400 {
        let members: Vec<_> = (start * 50..start * 50 + 50).map(|number| (number, b"member".to_vec())).collect();
        tree.edit(&members.iter().map(|one| (scored(one), true)).collect::<Vec<_>>(), &mut cells).expect("there");
    }
    assert!(tree.height > 0 && cells.0.values().all(|cell| cell.len() < 1200));
    assert!(cells.0.len() < 700, "{}", cells.0.len());
    // Remove from one end, as a queue does.
    for start in 0..390 {
        let members: Vec<_> = (start * 50..start * 50 + 50).map(|number| (number, b"member".to_vec())).collect();
        tree.edit(&members.iter().map(|one| (scored(one), false)).collect::<Vec<_>>(), &mut cells).expect("there");
    }
    assert!(tree.count() == Ok(500) && cells.0.len() < 25, "{}", cells.0.len());
}

#[test]
fn appended_elements_are_found_by_rank_and_key() {
    for (inline_max, together, padding) in [(64, 1, 0), (256, 3, 40), (4096, 16, 400), (256, 3000, 0)] {
        let (mut tree, mut cells) = (RankTree::new(inline_max), MemoryChunks::default());
        let member = |number: u32| [&number.to_be_bytes()[..], &vec![b'x'; padding]].concat();
        let members: Vec<_> = (0..6000).map(|number| (0, member(number))).collect();
        for some in members.chunks(together) {
            tree.append(&some.iter().map(scored).collect::<Vec<_>>(), |member| &member[..4], &mut cells)
                .expect("there");
        }
        assert!(tree.height > 0 && tree.root.len() < inline_max + 100, "{} {}", tree.height, tree.root.len());
        assert_eq!(all(&tree.slice(0..usize::MAX, &mut cells).expect("there")), members);
        for (rank, one) in members.iter().enumerate().step_by(7) {
            assert_eq!(tree.rank(|other| super::order(other, scored(one)).is_lt(), &mut cells), Ok(rank));
            let found = tree.get_by_keys((&[(0.0, &one.1[..4])], usize::MAX), &mut cells).expect("there");
            assert_eq!(all(&found), std::slice::from_ref(one));
        }
        tree.clear(&mut cells).expect("there");
        assert!(cells.0.is_empty());
    }
}

#[test]
fn counts_that_change_their_length_do_not_shift_their_neighbours() {
    let (mut tree, mut cells, mut model) = (RankTree::new(512), MemoryChunks::default(), Model::new());
    let mut apply = |members: Vec<(i64, Vec<u8>)>, is_present| {
        tree.edit(&members.iter().map(|one| (scored(one), is_present)).collect::<Vec<_>>(), &mut cells).expect("there");
        members.into_iter().for_each(|one| _ = if is_present { model.insert(one) } else { model.remove(&one) });
        for border in model.iter().step_by(97) {
            let rank = tree.rank(|one| super::order(one, scored(border)).is_lt(), &mut cells);
            assert_eq!(rank, Ok(model.range(..border).count()));
        }
    };
    // Each round edits leaves all over the tree, so the counts of many branches pass 128.
    let round = |number: i64| (0..16).map(|part| (part * 1000 + number * 37 % 200, vec![b'm'; 8])).collect();
    (0..200).for_each(|number| apply(round(number), true));
    (0..200).for_each(|number| apply(round(number), false));
}

#[test]
fn insert_splits_its_leaf_in_place_while_the_parent_has_room() {
    let (mut tree, mut cells) = (RankTree::new(1024), MemoryChunks::default());
    let member = |number: i64| (number * 7919 % 1009, format!("member {number:9}").into_bytes());
    let mut model: Model = (0..1000).map(member).collect();
    tree.edit(&model.iter().map(|one| (scored(one), true)).collect::<Vec<_>>(), &mut cells).expect("there");
    let mut splits = 0;
    for start in (1000..5000).step_by(8) {
        let (added, before): (Model, _) = ((start..start + 8).map(member).collect(), cells.0.len());
        let edits: Vec<_> = added.iter().map(|one| (scored(one), true)).collect();
        let left = tree.edit_in_place(&edits, &mut cells).expect("there");
        splits += cells.0.len() - before;
        tree.edit_many(&left, &mut cells).expect("there");
        model.extend(added.iter().cloned());
    }
    assert!(splits > 100 && cells.0.values().all(|cell| cell.len() < 600), "{splits}");
    for (rank, one) in model.iter().enumerate() {
        assert_eq!(tree.rank(|other| super::order(other, scored(one)).is_lt(), &mut cells), Ok(rank));
    }
    assert_eq!(all(&tree.slice(0..usize::MAX, &mut cells).expect("there")), Vec::from_iter(model));
}

#[test]
fn leaves_above_a_lower_limit_are_split_when_edited() {
    let (mut tree, mut cells) = (RankTree::new(4096), MemoryChunks::default());
    let members: Vec<_> = (0..6000).map(|number| (number, vec![b'm'; 16])).collect();
    let even: Vec<_> = members.iter().step_by(2).map(|one| (scored(one), true)).collect();
    tree.edit(&even, &mut cells).expect("there");
    assert!(cells.0.values().any(|cell| cell.len() > 640));
    let mut tree = tree.with_leaf_limit(640);
    for one in members.iter().skip(1).step_by(2) {
        tree.edit(&[(scored(one), true)], &mut cells).expect("there");
    }
    assert!(cells.0.values().all(|cell| cell.len() <= 640));
    assert_eq!(all(&tree.slice(0..usize::MAX, &mut cells).expect("there")), members);
}

#[test]
fn any_bytes_are_read_without_a_panic() {
    let (mut tree, mut cells) = (RankTree::new(64), MemoryChunks::default());
    let members: Vec<_> = (0..40).map(|number| (number / 9, vec![b'a' + number as u8])).collect();
    tree.edit(&members.iter().map(|one| (scored(one), true)).collect::<Vec<_>>(), &mut cells).expect("there");
    any_bytes::check(vec![tree.root], |bytes| {
        let Ok(branch) = Branch::read(bytes) else { return };
        let _ = (branch.decode(), branch.search(|(score, _)| score < 3.0), branch.children().count());
        let _ = (branch.last(), branch.route(&[((1.0, b"a"), true), ((3.0, b"z"), false)], |_, _| {}));
        let _ = (branch.member_bytes(), branch.put_inserted(FIRST_NODE_NUMBER + 1, &[], &mut Vec::new()));
        let _ = [3, 30].map(|place| branch.children_from(place, 40).map(Iterator::count));
    });
}
