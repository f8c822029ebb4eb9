//! Dry runs: the topology that would result if nodes joined, left or changed weight, the replication factor changed, or
//! partitions were regrouped. All changes are planned together, as in a cluster that receives them at once.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};

use annulus_base::types::{NodeId, NodeNumber};

use crate::ring::{Candidate, ChangeError, Member, PartitionPlacement, Topology};

/// A hypothetical change to a cluster's nodes. Nodes are identified by name or id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ForecastChange {
    /// A node with this name, data centre and zone joins.
    Add {
        /// Its name.
        name: String,
        /// Its data centre.
        dc: String,
        /// Its zone in that data centre.
        zone: String,
    },
    /// This node leaves.
    Remove(String),
    /// This node gets a new weight.
    Weight(String, u32),
    /// A data centre gets a new replication factor.
    Replicas {
        /// The data centre, or `None` for all.
        dc: Option<String>,
        /// The factor.
        replicas: u8,
    },
    /// Partitions are placed in groups.
    Regroup,
}

/// The reason why a forecast cannot be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForecastError {
    /// There is no such node.
    #[error("no node is called {name}; there are {there}")]
    UnknownNode {
        /// The requested name.
        name: String,
        /// The names of the existing nodes.
        there: String,
    },
    /// Fewer nodes would store data than a key has replicas.
    #[error("{left} of {before} nodes would be left in data centre {dc}, where the replication factor is {copies}")]
    TooFewNodes {
        /// The number of nodes that would store data.
        left: usize,
        /// The number of nodes that store data now.
        before: usize,
        /// The data centre.
        dc: String,
        /// The required number of replicas per key.
        copies: u8,
    },
    /// There is no such data centre.
    #[error("no data centre is called {name}; there are {there}")]
    UnknownDc {
        /// The requested name.
        name: String,
        /// The names of the existing data centres.
        there: String,
    },
    /// The resulting topology would be invalid.
    #[error(transparent)]
    Refused(#[from] ChangeError),
}

/// Maximum number of names listed in an unknown-node error.
const MAX_LISTED_NAMES: usize = 20;

impl Topology {
    /// Returns the topology that results from all of `changes`. Its partitions move from their current placement, or
    /// from their target if they are moving now.
    ///
    /// # Errors
    /// [`ForecastError`] if one of the changes is invalid.
    pub fn forecast(&self, changes: &[ForecastChange]) -> Result<Topology, ForecastError> {
        let mut next = self.clone();
        for partition in &mut next.partitions {
            partition.replicas = partition.target().clone();
            partition.next = None;
        }
        next.epoch.0 += 1;
        changes.iter().try_for_each(|change| next.apply_forecast_change(change))?;
        next.check_has_data_node()?;
        next.start_all_moves();
        Ok(next.validated()?)
    }

    /// Checks that each data centre that lost nodes since `before` still has one node for each replica of a key.
    ///
    /// # Errors
    /// [`ForecastError::TooFewNodes`].
    pub fn check_replica_count(&self, before: &Topology) -> Result<(), ForecastError> {
        let data_nodes = |topology: &Topology, dc: &str| {
            topology.members.iter().filter(|member| member.dc == dc && member.effective_weight() > 0).count()
        };
        for dc in before.dcs() {
            let (left, before) = (data_nodes(self, dc), data_nodes(before, dc));
            let copies = self.replicas_in(dc);
            if left < before && left < usize::from(copies) {
                return Err(ForecastError::TooFewNodes { left, before, dc: dc.to_owned(), copies });
            }
        }
        Ok(())
    }

    /// Counts the partitions that have too few nodes for QUORUM on one of their lists if the nodes in `down` are down.
    #[must_use]
    pub fn partitions_without_quorum(&self, down: &BTreeSet<NodeNumber>) -> u32 {
        let is_short = |list: &[crate::ring::ReplicaEntry]| {
            let there = list.iter().filter(|replica| !down.contains(&replica.node)).count();
            2 * there <= list.len()
        };
        let is_lost = |partition: &&PartitionPlacement| {
            is_short(&partition.replicas) || partition.next.as_ref().is_some_and(|next| is_short(next))
        };
        self.partitions.iter().filter(is_lost).count() as u32
    }

    fn apply_forecast_change(&mut self, change: &ForecastChange) -> Result<(), ForecastError> {
        match change {
            ForecastChange::Add { name, dc, zone } => {
                let unspecified = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
                // A deterministic id that no real node has.
                let mut id = [0xff; 20];
                id[..2].copy_from_slice(&self.next_number.to_be_bytes());
                self.add_member(Candidate {
                    id: NodeId(id),
                    name: name.clone(),
                    dc: dc.clone(),
                    zone: zone.clone(),
                    weight: Member::DEFAULT_WEIGHT,
                    peer: unspecified,
                    clients: unspecified,
                    http: None,
                })?;
            }
            ForecastChange::Replicas { dc, replicas } => self.set_replicas(dc.as_deref(), *replicas)?,
            ForecastChange::Regroup => self.enable_groups(),
            ForecastChange::Remove(name) => self.find_member_mut(name)?.is_leaving = true,
            ForecastChange::Weight(name, weight) => {
                let member = self.find_member_mut(name)?;
                member.weight = *weight;
                if let Some(reason) = member.validation_error() {
                    return Err(ChangeError::InvalidNode { id: member.id, reason }.into());
                }
            }
        }
        Ok(())
    }

    /// Returns the member with this name or id.
    ///
    /// # Errors
    /// [`ForecastError::UnknownNode`], with the names of the existing members.
    pub fn find_member(&self, name: &str) -> Result<&Member, ForecastError> {
        self.index_of(name).map(|index| &self.members[index])
    }

    /// Returns the names of the members in data centre `dc` that are not leaving.
    ///
    /// # Errors
    /// [`ForecastError::UnknownDc`], with the names of the existing data centres.
    pub fn member_names_in(&self, dc: &str) -> Result<Vec<String>, ForecastError> {
        let dcs = self.dcs();
        if !dcs.contains(dc) {
            let there = dcs.into_iter().collect::<Vec<_>>().join(", ");
            return Err(ForecastError::UnknownDc { name: dc.to_owned(), there });
        }
        let members = self.members.iter().filter(|member| member.dc == dc && !member.is_leaving);
        Ok(members.map(|member| member.name.clone()).collect())
    }

    fn find_member_mut(&mut self, name: &str) -> Result<&mut Member, ForecastError> {
        self.index_of(name).map(|index| &mut self.members[index])
    }

    fn index_of(&self, name: &str) -> Result<usize, ForecastError> {
        let is_match = |member: &Member| member.name == name || member.id.to_string() == name;
        match self.members.iter().position(is_match) {
            Some(index) => Ok(index),
            None => {
                let mut names: Vec<&str> = self.members.iter().map(|member| member.name.as_str()).collect();
                names.sort_unstable();
                let more = if names.len() > MAX_LISTED_NAMES { " and others" } else { "" };
                names.truncate(MAX_LISTED_NAMES);
                Err(ForecastError::UnknownNode { name: name.to_owned(), there: format!("{}{more}", names.join(", ")) })
            }
        }
    }
}
