//! Tests of cluster-wide scans and counts with members that are down, silent or stale.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber, SLOTS, Slot, Span, slot_of};
use annulus_env::Clock;
use annulus_model::quorum::ConsistencyLevel;

use crate::coordinator::replicated::tests::TestCluster;
use crate::coordinator::scan::PAGE_PARTS;
use crate::coordinator::scan::merge::{KeyList, merge_pages};
use crate::coordinator::scan::round::MemberPage;
use crate::coordinator::scan::window::{ScanWindow, next_window};
use crate::coordinator::{Batch, ConsistencyLevels, GlobalRequest};
use crate::replica::{Action, Existed, Failure, Operand, Outcome, PageLimit, PageRequest, cursor_for_key};

/// Runs a request about a whole database. Returns its outcome, and the keys if it is a page.
fn run_global(
    trio: &TestCluster,
    node: u16,
    global: GlobalRequest,
    pattern: &str,
    level: ConsistencyLevel,
) -> Result<(Outcome, Vec<String>), Failure> {
    let member = &trio.members[usize::from(node) - 1];
    let mut batch = Batch::default();
    batch.clear(member.coordinator.replica().clock().now());
    batch.set_levels(ConsistencyLevels { read: level, write: level });
    batch.push_global(Database(0), global);
    trio.run(member.coordinator.execute_until(&mut batch, pattern.as_bytes(), 1));
    match (batch.failure(0, 1), batch.outcome(0)) {
        (Some(failure), _) => Err(failure.clone()),
        (None, outcome @ Outcome::Page { first, count, .. }) => {
            let keys = batch.page_keys(first, count).iter().map(|key| String::from_utf8_lossy(batch.bytes(*key)));
            Ok((outcome, keys.map(std::borrow::Cow::into_owned).collect()))
        }
        (None, outcome) => Ok((outcome, Vec::new())),
    }
}

fn page_request(cursor: u64, limit: PageLimit, pattern: &str) -> GlobalRequest {
    let span = Span { start: 0, len: pattern.len() as u32 };
    let pattern = (!pattern.is_empty()).then_some(Operand::Input(span));
    GlobalRequest::Page(PageRequest { cursor, end_slot: SLOTS, limit, pattern })
}

/// Scans all pages through `node`.
fn scan(
    trio: &TestCluster,
    node: u16,
    count: usize,
    pattern: &str,
    level: ConsistencyLevel,
) -> Result<Vec<String>, Failure> {
    let mut cursor = 0;
    let mut all = Vec::new();
    loop {
        let page = page_request(cursor, PageLimit::Examine(count), pattern);
        let (outcome, keys) = run_global(trio, node, page, pattern, level)?;
        let Outcome::Page { cursor: next, .. } = outcome else { panic!("{outcome:?}") };
        all.extend(keys);
        assert!(next == 0 || next > cursor, "a page goes on from a later place");
        cursor = next;
        if cursor == 0 {
            return Ok(all);
        }
    }
}

fn keys(trio: &TestCluster, node: u16, limit: usize) -> Result<Vec<String>, Failure> {
    run_global(trio, node, page_request(0, PageLimit::All(limit), ""), "", ConsistencyLevel::Quorum)
        .map(|(_, keys)| keys)
}

fn count(trio: &TestCluster, node: u16) -> Result<u64, Failure> {
    run_global(trio, node, GlobalRequest::Count, "", ConsistencyLevel::Quorum).map(|(outcome, _)| match outcome {
        Outcome::Count(count) => count,
        other => panic!("{other:?}"),
    })
}

fn random_key(trio: &TestCluster, node: u16) -> Option<String> {
    let (_, mut keys) =
        run_global(trio, node, GlobalRequest::RandomKey, "", ConsistencyLevel::Quorum).expect("a majority is there");
    assert!(keys.len() <= 1, "{keys:?}");
    keys.pop()
}

#[track_caller]
fn assert_same(found: Result<Vec<String>, Failure>, expected: &BTreeSet<String>) {
    let found = found.expect("enough are there");
    assert_eq!(found.len(), expected.len(), "each key once");
    assert_eq!(found.into_iter().collect::<BTreeSet<_>>(), *expected);
}

fn key_names(prefix: &str, range: Range<usize>) -> BTreeSet<String> {
    range.map(|index| format!("{prefix}{index}")).collect()
}

/// A replica of `key` that is not in `away`.
fn live_replica(trio: &TestCluster, key: &str, away: &[u16]) -> u16 {
    let view = trio.members[0].coordinator.cluster().expect("one of several").view();
    let mut nodes = view.topology.placement_at(slot_of(Database(0), key.as_bytes())).nodes().map(|node| node.0);
    nodes.find(|node| !away.contains(node)).expect("a member")
}

fn fill(trio: &TestCluster, keys: &BTreeSet<String>, away: &[u16]) {
    for key in keys {
        trio.set(live_replica(trio, key, away), key, "v", ConsistencyLevel::Quorum).expect("a majority is there");
    }
    trio.quiesce();
}

#[test]
fn scan_agrees_with_get_despite_stale_replicas() {
    let trio = TestCluster::new();
    let stay = key_names("stay", 0..40);
    let go = key_names("go", 0..10);
    let come = key_names("come", 0..10);
    fill(&trio, &stay, &[]);
    fill(&trio, &go, &[]);
    trio.isolate(3);
    fill(&trio, &come, &[3]);
    go.iter().for_each(|key| assert_eq!(trio.delete(1, key), Existed::Yes));
    let soon = trio.members[0].machine.clock.wall_ms() + 200;
    let expiring = Action::Write { value: Operand::default(), expiry: Some(soon) };
    trio.execute(1, "stay-not", expiring, b"v", ConsistencyLevel::Quorum).0.expect("a majority is there");
    trio.quiesce();
    trio.members.iter().for_each(|member| member.machine.clock.advance(Duration::from_millis(300)));
    trio.heal();
    let expected: BTreeSet<String> = stay.union(&come).cloned().collect();
    // Node 3 is still stale; the first scan through it repairs it.
    let count_of = |node: u16| trio.members[usize::from(node) - 1].coordinator.replica().count(Database(0));
    assert_eq!(count_of(3), 50);
    assert_same(scan(&trio, 3, 7, "", ConsistencyLevel::Quorum), &expected);
    trio.quiesce();
    assert_eq!(count_of(3), 50, "it has learned of the deletes and of the keys that came");
    for (node, count) in [(1, 1), (2, 10), (3, 1000)] {
        assert_same(scan(&trio, node, count, "", ConsistencyLevel::Quorum), &expected);
        assert_same(scan(&trio, node, count, "come*", ConsistencyLevel::All), &come);
        assert_same(keys(&trio, node, 50), &expected);
        let reported = keys(&trio, node, 49).expect_err("they are 50").to_string();
        assert_eq!(reported, "more than 49 keys");
        assert!(expected.contains(&random_key(&trio, node).expect("there are 50")));
    }
}

#[test]
fn deleted_keys_do_not_fill_a_page() {
    let trio = TestCluster::new();
    let gone = key_names("gone", 0..300);
    let left = key_names("left", 0..3);
    fill(&trio, &gone, &[]);
    fill(&trio, &left, &[]);
    gone.iter().for_each(|key| assert_eq!(trio.delete(1, key), Existed::Yes));
    trio.quiesce();
    let (outcome, keys) =
        run_global(&trio, 2, page_request(0, PageLimit::Examine(10), ""), "", ConsistencyLevel::Quorum)
            .expect("all there");
    assert!(matches!(outcome, Outcome::Page { cursor: 0, .. }), "{outcome:?}");
    assert_eq!(keys.into_iter().collect::<BTreeSet<_>>(), left);
}

#[test]
fn empty_page_ends_after_bounded_work() {
    let trio = TestCluster::new();
    trio.return_empty_pages(1);
    let page = |cursor, limit| {
        run_global(&trio, 1, page_request(cursor, limit, ""), "", ConsistencyLevel::Quorum).expect("all there").0
    };
    let parts = PAGE_PARTS as u64;
    for begin in [0, 5 * parts] {
        let outcome = page(begin << 32, PageLimit::Examine(10));
        let end = (begin + parts) << 32;
        assert!(matches!(outcome, Outcome::Page { cursor, count: 0, .. } if cursor == end), "{outcome:?}");
    }
}

#[test]
fn minority_scans_only_at_level_one() {
    let trio = TestCluster::new();
    let both = key_names("both", 0..20);
    let late = key_names("late", 0..5);
    fill(&trio, &both, &[]);
    trio.isolate(3);
    fill(&trio, &late, &[3]);
    assert_same(scan(&trio, 3, 10, "", ConsistencyLevel::One), &both);
    let reported = scan(&trio, 3, 10, "", ConsistencyLevel::Quorum).expect_err("it is alone").to_string();
    assert_eq!(reported, "read needs 2 of 3 replicas, 1 is reachable (node-1, node-2 down)");
    assert_eq!(count(&trio, 3).expect("it holds all"), 20);
    assert_same(scan(&trio, 1, 10, "", ConsistencyLevel::Quorum), &both.union(&late).cloned().collect());
}

#[test]
fn each_key_is_listed_and_counted_once() {
    let trio = TestCluster::with_size(6, 3);
    assert_eq!((random_key(&trio, 1), count(&trio, 1).expect("all are there")), (None, 0));
    assert_same(scan(&trio, 2, 10, "", ConsistencyLevel::Quorum), &BTreeSet::new());
    let all = key_names("key", 0..120);
    fill(&trio, &all, &[]);
    for node in 1..=6 {
        assert_eq!(count(&trio, node).expect("all are there"), 120);
        assert_same(scan(&trio, node, 10, "", ConsistencyLevel::Quorum), &all);
    }
    assert_same(keys(&trio, 4, 1000), &all);
    let drawn: BTreeSet<String> = (0..20).filter_map(|_| random_key(&trio, 5)).collect();
    assert!(drawn.len() > 5 && drawn.is_subset(&all), "{drawn:?}");
    trio.isolate(6);
    for node in 1..=5 {
        assert_same(scan(&trio, node, 1000, "", ConsistencyLevel::Quorum), &all);
        assert_eq!(count(&trio, node).expect("two of three are there"), 120);
    }
    trio.isolate(5);
    let reported = scan(&trio, 1, 10, "", ConsistencyLevel::Quorum).expect_err("arcs have lost two").to_string();
    assert_eq!(
        reported,
        "read needs 2 of 3 replicas, 1 is reachable (node-6, node-5 down)".replace("node-6, node-5", "node-5, node-6")
    );
    assert_same(scan(&trio, 1, 10, "", ConsistencyLevel::One), &all);
    assert_eq!(count(&trio, 1).expect("one of three is there"), 120);
    trio.isolate(4);
    let reported = count(&trio, 1).expect_err("arcs have lost all three").to_string();
    assert!(reported.starts_with("read needs 1 of 3 replicas, 0 are reachable (node-"), "{reported}");
}

#[test]
fn scan_fails_over_from_silent_member() {
    let trio = TestCluster::new();
    let all = key_names("key", 0..30);
    fill(&trio, &all, &[]);
    trio.lossy.lock().extend([(1, 2), (3, 1)]);
    assert_same(scan(&trio, 1, 1000, "", ConsistencyLevel::Quorum), &all);
    trio.lossy.lock().insert((1, 3));
    let reported = scan(&trio, 1, 1000, "", ConsistencyLevel::Quorum).expect_err("nobody answers").to_string();
    assert!(reported.starts_with("read got no answer from node-"), "{reported}");
}

/// Builds a member's page from keys and their record hashes.
fn member_page(node: u16, next: u64, keys: &[(&str, u64)]) -> MemberPage {
    let mut reported = MemberPage { node: NodeNumber(node), next, examined: keys.len(), ..MemberPage::default() };
    for (key, mark) in keys {
        reported.keys.push(Span { start: reported.bytes.len() as u32, len: key.len() as u32 });
        reported.bytes.extend_from_slice(key.as_bytes());
        reported.hashes.push(*mark);
    }
    reported
}

#[test]
fn merge_cuts_at_smallest_cursor_and_flags_disputes() {
    let trio = TestCluster::new();
    let view = trio.members[0].coordinator.cluster().expect("one of three").view();
    let end = u64::from(SLOTS) << 32;
    let mut places: Vec<(u64, &str)> =
        ["a", "b", "c", "d"].map(|key| (cursor_for_key(Database(0), key.as_bytes()), key)).into();
    places.sort_unstable();
    let [first, second, third, fourth] = places[..] else { unreachable!("four") };
    let check = |pages: &[MemberPage], range: Range<u64>, (agreed, disputed, next): (&[&str], &[&str], u64)| {
        let union = merge_pages(Database(0), crate::replica::PageConsumer::Node, pages, range, &view.topology)
            .expect("few bytes");
        let list =
            |keys: &KeyList| keys.iter().map(|key| String::from_utf8_lossy(key).into_owned()).collect::<Vec<_>>();
        assert_eq!(
            (list(&union.agreed), list(&union.disputed), union.next),
            (
                agreed.iter().map(ToString::to_string).collect(),
                disputed.iter().map(ToString::to_string).collect(),
                next,
            )
        );
    };
    let all: Vec<(&str, u64)> = places.iter().map(|(_, key)| (*key, 7)).collect();
    let names: Vec<&str> = places.iter().map(|(_, key)| *key).collect();
    check(&[member_page(1, 0, &all), member_page(2, 0, &all)], 0..end, (&names, &[], end));
    // The second member has not reported the last two keys, so they are left to the next page.
    check(&[member_page(1, 0, &all), member_page(2, third.0, &all[..2])], 0..end, (&names[..2], &[], third.0));
    // It lacks the second key and has a different value for the third.
    let other = [all[0], (third.1, 8), all[3]];
    check(
        &[member_page(1, 0, &all), member_page(2, 0, &other)],
        0..end,
        (&[first.1, fourth.1], &[second.1, third.1], end),
    );
    // Keys outside the range are ignored, and so are reports from a node that is not a replica.
    check(
        &[member_page(1, 0, &all), member_page(2, 0, &all)],
        second.0..fourth.0,
        (&[second.1, third.1], &[], fourth.0),
    );
    check(&[member_page(1, 0, &all[..1]), member_page(9, 0, &all)], 0..end, (&[], &[first.1], end));
}

#[test]
fn window_ends_where_its_members_stop_covering() {
    let trio = TestCluster::with_size(6, 3);
    let view = trio.members[0].coordinator.cluster().expect("one of six").view();
    let layout = view.topology.layout();
    let mut up: Vec<u16> = (1..=6).collect();
    let plan = |level: ConsistencyLevel, breadth: usize, from: u16, up: &[u16]| {
        let mut order = |placement: &annulus_model::ring::PartitionPlacement| {
            placement.nodes().filter(|node| up.contains(&node.0)).collect::<Vec<_>>()
        };
        next_window(&view, level, breadth, Slot(from), &mut order)
    };
    for from in (0..SLOTS).step_by(997) {
        for breadth in [0, 4, 6] {
            let ScanWindow { end_slot, nodes } =
                plan(ConsistencyLevel::Quorum, breadth, from, &up).expect("all are there");
            assert!(end_slot > from && nodes.len() <= breadth.max(2), "{end_slot} {nodes:?}");
            for slot in from..end_slot {
                let holders =
                    nodes.iter().filter(|node| view.topology.placement_at(Slot(slot)).includes(**node)).count();
                assert!(holders >= 2, "slot {slot}");
            }
            assert!(breadth < 6 || end_slot == SLOTS, "all six know all");
        }
    }
    up.retain(|node| *node != 1 && *node != 2);
    let lost =
        |slot: &u16| view.topology.placement_at(Slot(*slot)).nodes().filter(|node| up.contains(&node.0)).count() < 2;
    let first_lost = (0..SLOTS).find(lost).expect("some arc has both");
    if first_lost > 0 {
        let ScanWindow { end_slot, .. } = plan(ConsistencyLevel::Quorum, 6, 0, &up).expect("the first arc has enough");
        assert_eq!(end_slot, first_lost, "it ends before the first lost slot");
    }
    let short = plan(ConsistencyLevel::Quorum, 6, first_lost, &up).expect_err("one of three is there");
    assert_eq!((short.need, short.total, short.reachable), (2, 3, 1));
    assert_eq!(layout.first_slot(layout.partition_of(Slot(first_lost))), Slot(first_lost));
}
