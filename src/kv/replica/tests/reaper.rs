//! Tests of what the reaper removes, and how much work one step does.

use std::time::Duration;

use annulus_base::types::{NodeId, ValueKind};
use annulus_env::worker::{WorkState, Worker};
use annulus_model::collection::{Element, Hash};
use annulus_model::membership::{ClockReading, PeerClocks};

use crate::replica::tests::harness::TestReplica;
use crate::replica::{Action, Answer, Examine, Operand, Outcome, Params};

const SKEW: Duration = Duration::from_millis(500);

#[test]
fn key_is_reaped_after_its_ttl_was_extended() {
    for ttl_ms in [60_000, 7_200_000] {
        let mut node = TestReplica::fresh(1);
        node.advance(10_000);
        node.reap();
        node.set_until(0, "k", b"v", Some(node.now_ms() + 1000));
        node.set_until(0, "k", b"v", Some(node.now_ms() + ttl_ms));
        for (ms, stored) in [(20_000, 1), (ttl_ms - 11_000, 1), (1000, 0)] {
            node.advance(ms);
            node.reap();
            assert_eq!(node.count(0), stored, "{ttl_ms} {ms}");
        }
    }
}

#[test]
fn expired_fields_are_reaped_from_an_idle_hash() {
    let mut node = TestReplica::fresh(1);
    node.advance(10_000);
    let now_ms = node.now_ms();
    let fields = [("soon", Some(now_ms + 1000)), ("later", Some(now_ms + 60_000)), ("for ever", None)];
    let fields = fields.map(|(name, expiry)| Element { name: name.as_bytes(), value: b"v", expiry, external: None });
    let mut value = Vec::new();
    Hash::put_all(&mut value, &fields);
    let store = Action::Store { kind: ValueKind::Hash, value: Operand::default(), expiry: None };
    node.apply(0, "h", store, &value);
    let whole = node.stored_bytes();
    node.reap();
    assert_eq!(node.stored_bytes(), whole, "nothing is due");
    node.advance(11_001);
    node.reap();
    let without_one = node.stored_bytes();
    assert!(without_one < whole, "{without_one}");
    node = node.restart();
    node.advance(70_000);
    node.reap();
    assert!(node.stored_bytes() < without_one, "nobody has to read the hash after a restart");
    let count: Examine = |current, _, _| {
        Answer::Integer(
            Hash::decode_or_empty(current.map(|current| current.value)).map_or(-1, |hash| hash.len() as i64),
        )
    };
    let params = Params { kind: Some(ValueKind::Hash), ..Params::default() };
    let (outcome, _) = node.apply(0, "h", Action::Examine(count, params), b"");
    assert!(matches!(outcome, Outcome::Examined(Answer::Integer(1), _)), "{outcome:?}");
}

#[test]
fn other_databases_of_the_partition_are_not_scanned() {
    let mut node = TestReplica::fresh(1);
    (0..50).for_each(|index| node.set(3, &format!("{{k}}{index}"), b"v"));
    node.set_until(5, "{k}", b"v", Some(node.now_ms() + 1));
    node.advance(10_001);
    node.run_reaper();
    assert_eq!((node.count(5), node.count(3), node.scanned()), (0, 50, 1));
}

#[test]
fn reaps_many_keys_from_sstables_after_restart() {
    let mut node = TestReplica::fresh(7);
    let keys: Vec<String> = (0..1500).map(|index| format!("k{index}")).collect();
    for (index, key) in keys.iter().enumerate() {
        let expiry = (index % 3 > 0).then(|| node.now_ms() + index as u64);
        node.set_until(index as u8 % 2, key, b"some value", expiry);
    }
    node.compact();
    node.advance(12_000);
    node = node.restart();
    assert_eq!(node.count(0) + node.count(1), 1500);
    node.run_reaper();
    assert_eq!((node.count(0), node.count(1), node.replica.expiry().reaped()), (250, 250, 1000));
    assert_eq!(node.raw().iter().filter(|raw| raw.versions > 0).count(), 500);
    node = node.restart();
    assert_eq!((node.count(0), node.count(1)), (250, 250));
}

#[test]
fn step_is_one_page_and_resumes_after_backpressure() {
    let mut node = TestReplica::fresh(7);
    let expiry = Some(node.now_ms() + 1);
    (0..1000).for_each(|index| node.set_until(0, &format!("{{k}}{index}"), &[7; 40], expiry));
    node.advance(10_001);
    let mut longest = 0;
    while node.count(0) > 0 {
        let before = node.count(0);
        // The pool runs only when the reaper stalls, so memory fills up while there is still something to reap.
        if matches!(node.reaper.work(), WorkState::Throttled(_)) && node.count(0) == before {
            node.machine.pool.step();
        }
        longest = longest.max(before - node.count(0));
    }
    assert!((1..=256).contains(&longest), "{longest}");
    assert_eq!(node.replica.expiry().reaped(), 1000);
}

#[test]
fn member_reaps_nothing_until_time_is_confirmed() {
    let mut node = TestReplica::fresh(3);
    node.replica.join_cluster();
    node.set_until(0, "k", b"v", Some(node.now_ms() + 1_800_000));
    node.advance(3_600_000);
    node.reap();
    assert_eq!((node.get(0, "k"), node.count(0)), (None, 1), "it has expired, and is kept");
    // The other clocks report that half an hour less has passed.
    let time = node.replica.clock().time_source();
    let mut clocks = PeerClocks::default();
    let way = (time.uptime(), time.uptime());
    let read = ClockReading { wall_ms: time.system_time_ms() - 1_801_000, time_ms: None };
    (1..3).for_each(|number| clocks.record(NodeId([number; 20]), read, way));
    let own = ClockReading { wall_ms: time.system_time_ms(), time_ms: None };
    time.apply_median(&clocks.estimate((time.uptime(), own), SKEW), time.uptime());
    node.advance(900);
    assert!(node.get(0, "k").is_some());
    node.advance(9_900);
    node.reap();
    assert_eq!((node.get(0, "k"), node.count(0)), (None, 1), "other clocks may still show it");
    node.advance(10_000);
    node.reap();
    assert_eq!(node.count(0), 0);
}
