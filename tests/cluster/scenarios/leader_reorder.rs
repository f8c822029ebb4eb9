//! Tests the automatic reordering of preference lists written by the first release. Most keys get a new leader, and no
//! increment may be lost or doubled.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{NodeId, PartitionId};
use annulus_kv::ledger::{Ledger, TopologyValue};
use annulus_model::ring::{Candidate, MoveId, Topology, TopologyChange};

use crate::scenarios::ordering::BY_SLOT;
use crate::sim::faults::NAMES;
use crate::sim::machine::CrashKind;
use crate::sim::trio::{PendingReply, Trio};

const KEYS: usize = 12;

fn finish_moves(topology: &Topology) -> Topology {
    let moving = topology.partitions().iter().zip(0..).filter(|(partition, _)| partition.is_moving());
    let moves =
        moving.map(|(partition, index)| MoveId { partition: PartitionId(index), started: partition.changed }).collect();
    topology.apply(&TopologyChange::Moved(moves)).unwrap()
}

/// Returns the same members with scrambled lists, by adding and removing a fourth node.
fn scramble(topology: &Topology) -> Topology {
    let address = SocketAddr::from(([10, 9, 9, 9], 1));
    let name = "fourth".to_owned();
    let (peer, clients) = (address, address);
    let candidate = Candidate {
        id: NodeId([9; 20]),
        name,
        dc: "dc1".into(),
        zone: "z".into(),
        weight: 100,
        peer,
        clients,
        http: None,
    };
    let dc = topology.members()[0].dc.clone();
    let id = candidate.id;
    let placed = |topology: &Topology, change: &TopologyChange| {
        finish_moves(&topology.apply(change).unwrap().apply(&TopologyChange::Placed).unwrap())
    };
    let four = placed(topology, &TopologyChange::Present(Candidate { dc, ..candidate }));
    placed(&four, &TopologyChange::Absent(id)).apply(&TopologyChange::Gone(id)).unwrap()
}

/// The number of slot ranges in `CLUSTER SLOTS`.
fn slot_range_count(trio: &mut Trio) -> usize {
    let answer = trio.ask(0, "CLUSTER SLOTS");
    answer.lines().next().and_then(|line| line.strip_prefix('*')?.parse().ok()).unwrap()
}

/// Gives a freshly founded cluster the lists of an older one.
fn install_scrambled_topology(trio: &mut Trio) {
    NAMES.iter().for_each(|name| trio.world.crash(name, CrashKind::Kill));
    for name in NAMES {
        let ledger = Ledger::open(Arc::new(trio.world.machine(name).disk()), Path::new("/data")).unwrap();
        let known = Topology::decode(&ledger.facts().topology.as_ref().unwrap().bytes).unwrap();
        let topology = scramble(&known);
        let value = TopologyValue { epoch: topology.epoch(), bytes: topology.encode() };
        ledger.update(|facts| facts.adopt(value)).unwrap();
    }
    NAMES.iter().for_each(|name| trio.world.restart(name));
    trio.world
        .advance_until(Duration::from_secs(20), |events| NAMES.iter().all(|name| events.count(name, "serves") > 1));
    trio.wait_for_all();
}

#[test]
fn counters_stay_exact_while_leaders_are_reordered() {
    let mut trio = Trio::found_with(401, BY_SLOT);
    install_scrambled_topology(&mut trio);
    assert!(slot_range_count(&mut trio) > 100, "they are in disorder");
    let mut counting: Vec<Vec<PendingReply>> = vec![Vec::new(); KEYS];
    let mut pipelines = Vec::new();
    let mut left = None;
    for round in 0.. {
        for node in 0..3 {
            let key = (round + node * 5) % KEYS;
            let asked = trio.send(node, &format!("INCR count{key}"));
            counting[key].push(asked);
        }
        // Each reply shows whether the earlier commands on its key ran before it.
        let (node, key) = (round % 3, format!("pipe{round}"));
        if round % 2 == 0 {
            let pipeline = trio.send(node, &format!("INCR {key}\nDEL {key}\nINCR {key}\nDEL {key}"));
            pipelines.push((pipeline, ":1\r\n:1\r\n:1\r\n:1\r\n"));
        } else {
            let twice = format!("INCR {key}a\nINCR {key}b\nINCR {key}c\n").repeat(2);
            pipelines.push((trio.send(node, &twice), ":1\r\n:1\r\n:1\r\n:2\r\n:2\r\n:2\r\n"));
        }
        trio.world.advance(Duration::from_millis(2));
        if left.is_none() && round % 50 == 49 && slot_range_count(&mut trio) < 10 {
            left = Some(round + 200);
        }
        assert!(round < 20_000, "nobody puts them in order");
        if left == Some(round) {
            break;
        }
    }
    for (pipeline, expected) in &pipelines {
        assert_eq!(trio.await_reply(pipeline).as_deref(), Some(*expected), "out of order");
    }
    for (key, counting) in counting.iter().enumerate() {
        let answers: Vec<String> = counting.iter().map(|asked| trio.await_reply(asked).unwrap()).collect();
        let refused: Vec<&String> = answers.iter().filter(|answer| !answer.starts_with(':')).collect();
        assert!(refused.is_empty(), "{refused:?}");
        let counted = trio.get(2, &format!("count{key}"));
        assert_eq!(counted, Some(answers.len().to_string()), "count{key}");
    }
}
