//! Clusters at protocol levels 1 and 2. Only earlier releases found such clusters, so this module writes the ledgers that they would.

use std::path::Path;
use std::sync::Arc;

use annulus_env::sim::SeededRandom;
use annulus_kv::ledger::{Candidacy, Facts, Ledger, Membership, TopologyValue};
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::{Candidate, Member, Topology};

use crate::sim::cluster::{Cluster, Overrides};
use crate::sim::faults::{Fault, node_name};
use crate::sim::machine::CrashKind;

const DATA: &str = "/data";

impl Cluster {
    /// Starts an empty cluster of `count` nodes that `upgrade-hold` keeps at level 1.
    pub(crate) fn at_first_level(count: usize, seed: u64) -> Cluster {
        Cluster::held_at(ProtocolLevel::OLDEST, count, seed, &[])
    }

    /// The same at level 2, with further settings.
    pub(crate) fn at_second_level(count: usize, seed: u64, overrides: Overrides) -> Cluster {
        Cluster::held_at(ProtocolLevel(2), count, seed, overrides)
    }

    fn held_at(level: ProtocolLevel, count: usize, seed: u64, overrides: Overrides) -> Cluster {
        let mut cluster = Cluster::with_nodes(count, seed, [overrides, &[("upgrade-hold", "yes")]].concat().leak());
        (0..count).for_each(|node| cluster.inject(Fault::Die(node, CrashKind::Kill)));
        let facts = Ledger::peek(&cluster.world.machine(node_name(0)).disk(), Path::new(DATA)).unwrap();
        let founded = Topology::decode(&facts.topology.as_ref().unwrap().bytes).unwrap();
        let random = SeededRandom::new(seed);
        let (mut candidacies, mut candidates) = (Vec::new(), Vec::new());
        for node in 0..count {
            let machine = cluster.world.machine(node_name(node));
            machine.replace_disk();
            let candidacy = Candidacy::begin(Arc::new(machine.disk()), &random, Path::new(DATA)).unwrap();
            let Member { name, dc, zone, weight, peer, clients, http, .. } =
                founded.find_member(node_name(node)).unwrap().clone();
            candidates.push(Candidate { id: candidacy.id(), name, dc, zone, weight, peer, clients, http });
            candidacies.push(candidacy);
        }
        let topology = Topology::bootstrap(facts.cluster_id, facts.layout, founded.replicas(), candidates).unwrap();
        let topology = if level >= ProtocolLevel::VOTER_LOGS { topology.with_global_log() } else { topology };
        candidacies.into_iter().for_each(|candidacy| write_ledger(candidacy, &facts, &topology, level));
        (0..count).for_each(|node| cluster.inject(Fault::Start(node)));
        cluster.wait_for_all();
        assert!(cluster.ask(0, "INFO cluster").contains(&format!("cluster_protocol_level:{level}\r")));
        cluster
    }
}

fn write_ledger(candidacy: Candidacy, cluster: &Facts, topology: &Topology, level: ProtocolLevel) {
    let membership = Membership {
        node_id: candidacy.id(),
        node_number: topology.member_by_id(candidacy.id()).unwrap().number,
        cluster_id: cluster.cluster_id,
        secret: cluster.secret,
        layout: cluster.layout,
        topology: Some(TopologyValue { epoch: topology.epoch(), bytes: topology.encode() }),
    };
    let ledger = candidacy.become_member(membership).unwrap();
    ledger.update(|facts| facts.formats = level.formats()).unwrap();
}
