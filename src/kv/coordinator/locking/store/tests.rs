//! Tests of requests that are under way when a log moves.

use std::sync::Arc;

use annulus_base::types::NodeNumber;
use annulus_model::ring::{Topology, TopologyChange};
use futures_util::future::{join, join_all};

use crate::coordinator::locking::store::LogAccess;
use crate::coordinator::replicated::tests::{TestCluster, TestMember};
use crate::replica::{Failure, voter_logs};

#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    Confirm,
}

fn auxiliary_log(member: &TestMember) -> LogAccess<'_> {
    let txns = member.coordinator.transactions().expect("a member");
    LogAccess { txns, cluster: &txns.cluster, queue: None, log: voter_logs().last().expect("several logs") }
}

/// The executor learns of `next` during `step`. The acceptors know of no later term, as if they had missed or forgotten it.
fn run_across(step: Step, first: &Topology, next: &Topology) -> Result<(), Failure> {
    let test = TestCluster::with_size(4, 3);
    let logs: Vec<_> = test.members.iter().map(auxiliary_log).collect();
    let adopt = |topology: &Topology| logs.iter().for_each(|log| log.cluster.adopt(Arc::new(topology.clone())));
    test.run(Box::pin(async {
        adopt(first);
        let (ballot, image) = logs[0].recover().await.expect("all acceptors respond");
        let guards = join_all(logs.iter().map(|log| log.voter_log().acceptor.lock())).await;
        let request = async {
            match step {
                Step::Write => logs[0].write(ballot, &image).await.map_err(|error| error.failure),
                Step::Confirm => logs[0].confirm(ballot).await,
            }
        };
        let change = async {
            adopt(next);
            drop(guards);
        };
        join(request, change).await.0
    }))
}

#[test]
fn former_acceptors_are_no_quorum() {
    let voters = |nodes: [u16; 3]| TopologyChange::Voters(nodes.map(NodeNumber).to_vec());
    let apply = |topology: &Topology, change: TopologyChange| topology.apply(&change).expect("a valid change");
    let first = apply(&apply(&Topology::uniform(4, 3), voters([1, 2, 3])), TopologyChange::LogCreated);
    let moving = apply(&first, voters([2, 3, 4]));
    let moved = apply(&moving, TopologyChange::LogMoved(moving.epoch()));
    for step in [Step::Write, Step::Confirm] {
        run_across(step, &first, &moving).expect("they are still the acceptors");
        let result = run_across(step, &first, &moved);
        assert!(matches!(result, Err(Failure::Deposed)), "{step:?}: {result:?}");
    }
}
