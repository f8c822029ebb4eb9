//! Tests how long it takes to compute the placement of a large cluster. Uses CPU time, because other tests run in
//! parallel.

use std::time::Duration;

use annulus_base::types::{ClusterId, NodeId, PartitionLayout};
use annulus_model::ring::{Candidate, Topology, TopologyChange};
use rustix::time::{ClockId, clock_gettime};

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

fn candidate(number: u8) -> Candidate {
    let address = ([10, 0, 0, number], 6379).into();
    Candidate {
        id: NodeId([number; 20]),
        name: format!("node-{number}"),
        dc: "dc1".into(),
        zone: format!("zone-{}", number % 5),
        weight: 100 + u32::from(number % 3) * 50,
        peer: address,
        clients: address,
        http: None,
    }
}

#[test]
fn a_hundred_nodes_are_planned_in_less_than_a_second() {
    let candidates = (0..100).map(candidate).collect();
    let begun = thread_cpu_time();
    let founded = Topology::bootstrap(ClusterId([1; 20]), PartitionLayout::default(), 3, candidates).unwrap();
    let between = thread_cpu_time();
    let grown =
        founded.apply(&TopologyChange::Present(candidate(100))).unwrap().apply(&TopologyChange::Placed).unwrap();
    let took = [between - begun, thread_cpu_time() - between];
    assert!(grown.is_moving());
    println!("1024 arcs of 100 nodes: planned in {:?}, with one node more in {:?}", took[0], took[1]);
    assert!(took.iter().all(|took| *took < Duration::from_secs(1)), "{took:?}");
}
