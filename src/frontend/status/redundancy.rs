//! Compares the replicas that keys have with the replication factor.

use annulus_model::ring::{PartitionPlacement, Topology};

use crate::status::{Remedy, Warning};

/// The redundancy of one data centre, if all its nodes are up.
#[derive(Clone, Debug)]
pub struct Redundancy {
    pub(super) dc: String,
    factor: usize,
    /// The fewest replicas that any partition has there.
    replicas: usize,
    /// Whether some keys have no second replica anywhere, although the cluster has a node for it.
    has_single_copies: bool,
}

impl Redundancy {
    /// Returns that of each data centre that is meant to store data.
    #[must_use]
    pub fn of_all(topology: &Topology) -> Vec<Redundancy> {
        let mut dcs = topology.dcs();
        dcs.retain(|dc| topology.members().iter().any(|it| it.dc == *dc && it.weight > 0 && !it.is_leaving));
        dcs.into_iter().map(|dc| Redundancy::of(topology, dc)).collect()
    }

    fn of(topology: &Topology, dc: &str) -> Redundancy {
        let count = |partition: &PartitionPlacement| {
            let members = partition.replicas.iter().filter_map(|replica| topology.member(replica.node));
            members.filter(|member| member.dc == dc).count()
        };
        let replicas = topology.partitions().iter().map(count).min().unwrap_or(0);
        let has_single_copies = topology.members().iter().filter(|it| it.weight > 0 && !it.is_leaving).count() > 1
            && topology.partitions().iter().any(|partition| partition.replicas.len() == 1);
        Redundancy { dc: dc.to_owned(), factor: usize::from(topology.replicas_in(dc)), replicas, has_single_copies }
    }

    pub(super) fn missing(&self) -> usize {
        self.factor.saturating_sub(self.replicas)
    }

    /// Returns an advisory if replicas are missing, or if the factor leaves no redundancy.
    #[must_use]
    pub fn advisory(&self) -> Option<Warning> {
        let Redundancy { dc, factor, replicas, has_single_copies } = self;
        if (*factor, *replicas) == (1, 1) && *has_single_copies {
            let text = format!("keys in {dc} have only 1 replica, so the loss of a node loses data");
            return Some(Warning { text, remedy: Remedy::RaiseFactor });
        }
        (self.missing() > 0).then(|| Warning {
            text: format!("keys in {dc} have only {replicas} of {factor} replicas"),
            remedy: Remedy::AddReplicas,
        })
    }
}
