//! Tests of the backpressure of cache mode.

use crate::replica::tests::harness::TestReplica;
use crate::replica::{CacheLimit, EvictionOrder};

#[test]
fn writers_notice_the_ceiling_while_the_evictor_does_not_run() {
    let node = TestReplica::fresh(1);
    let limit = CacheLimit { max_bytes: 1, order: EvictionOrder::Random, is_volatile: false, is_agreed: true };
    node.replica.set_cache_limit(Some(limit), 0);
    node.replica.measure_data().expect("a sound disk");
    node.replica.eviction().set_ceiling(Some(100_000));
    let has_to_wait = |key: u32| {
        node.set(0, &key.to_string(), &[0; 1000]);
        node.sync();
        node.replica.is_eviction_behind()
    };
    assert!(!(0..400).any(|_| has_to_wait(0)), "overwrites add no data");
    assert!((0..400).any(has_to_wait));
    node.replica.eviction().set_ceiling(None);
    assert!(!node.replica.is_eviction_behind());
}
