//! `annulus recover`: lets one surviving node change the topology by itself after the majority is permanently lost.
//!
//! Only the ledger changes, in one step. At its next start the node runs anti-entropy with all other members, as after
//! an unclean shutdown.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use annulus_base::types::NodeNumber;
use annulus_env::{Disk, Env};
use annulus_kv::ledger::{Facts, Ledger, TopologyValue};
use annulus_kv::topology;
use annulus_model::ring::{ChangeError, Topology};
use annulus_node::Error;
use annulus_node::data_dir::check_store;

use crate::offline::SalvageMode;

/// A completed or planned recovery.
#[derive(Debug)]
pub struct Recovery {
    /// The name of the node that makes the change.
    survivor: String,
    before: Topology,
    after: Topology,
    lost: BTreeSet<NodeNumber>,
    /// Why the survivor's own data may be incomplete.
    data_loss: Option<&'static str>,
    is_written: bool,
}

/// Removes the members named in `lost` from the cluster of the stopped node in `dir`. In dry-run mode, only reports the
/// consequences.
///
/// # Errors
/// Fails if the directory is in use or belongs to no member, if a name is unknown or is the node's own, or if the
/// remaining members still have a majority.
pub fn recover(env: &Env, dir: &Path, lost: &[String], mode: SalvageMode) -> Result<Recovery, Error> {
    if !Ledger::exists(&*env.disk, dir)? {
        return Err(Error::NoData { path: dir.to_owned(), holds: "has no ledger".to_owned() });
    }
    let reading = Ledger::read(&*env.disk, dir)?;
    check_store(&*env.disk, dir, &reading.facts)?;
    let mut recovery = Recovery::plan(&reading.facts, &*env.disk, dir, lost)?;
    drop(reading);
    if mode == SalvageMode::Write {
        let ledger = Ledger::open(Arc::clone(&env.disk), dir)?;
        let value = TopologyValue { epoch: recovery.after.epoch(), bytes: recovery.after.encode() };
        ledger.update(|facts| {
            facts.adopt(value);
            facts.running = Some(facts.running.unwrap_or_default());
        })?;
        recovery.is_written = true;
    }
    Ok(recovery)
}

impl Recovery {
    fn plan(facts: &Facts, disk: &dyn Disk, dir: &Path, names: &[String]) -> Result<Recovery, Error> {
        let refused = |what: String| Err(Error::NotRecovered(what));
        let known = facts.topology.as_ref().map(|value| Topology::decode(&value.bytes)).transpose();
        let Some(before) = known.map_err(topology::Error::from)? else {
            return refused("this node has always been standalone: there is no cluster to recover".to_owned());
        };
        let Some(me) = before.member_by_id(facts.node_id) else { return Err(Error::for_former_member(disk, dir)) };
        let mut lost = BTreeSet::new();
        for name in names {
            let member = before.find_member(name).map_err(|error| Error::NotRecovered(error.to_string()))?;
            if member.number == me.number {
                return refused(format!("{} is the data directory of {name}: name only the lost nodes", dir.display()));
            }
            lost.insert(member.number);
        }
        let names = names.join(" ");
        if before.has_majorities_without(&lost) {
            return refused(format!(
                "the other nodes have a majority without {names}: start them all, and send RING REMOVE {names} to one \
                 of them"
            ));
        }
        let after = before.recover_without(&lost, me.number).map_err(|error| match error {
            ChangeError::LastDataNode => Error::NotRecovered(format!("no data node would remain without {names}")),
            error => topology::Error::from(error).into(),
        })?;
        let (survivor, data_loss) =
            (me.name.clone(), facts.suspect_data.map(|suspect_data| suspect_data.cause.description()));
        Ok(Recovery { survivor, before, after, lost, data_loss, is_written: false })
    }

    /// Formats the report for the user.
    #[must_use]
    pub fn text(&self) -> String {
        let Recovery { survivor, before, after, lost, data_loss, is_written } = self;
        let names = |topology: &Topology, is_one: &dyn Fn(NodeNumber) -> bool| {
            let members = topology.members().iter().filter(|member| is_one(member.number));
            members
                .map(|member| member.name.as_str())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect::<Vec<_>>()
                .join(", ")
        };
        let mut lines = vec![
            format!(
                "lost: {}: removed permanently, and refused if they return",
                names(before, &|node| lost.contains(&node))
            ),
            format!("remaining: {}", names(after, &|_| true)),
        ];
        let copies = before.replica_counts_without(lost);
        let partitions = before.layout().partitions();
        lines.extend(copies.iter().rev().filter(|(copies, _)| **copies > 0).map(|(copies, count)| {
            let copies = if *copies == 1 { "1 replica".to_owned() } else { format!("{copies} replicas") };
            format!("kept: {copies} of {count} of {partitions} partitions")
        }));
        lines.extend(copies.get(&0).map(|count| {
            format!("gone: all keys of {count} of {partitions} partitions, which had replicas only on the lost nodes")
        }));
        lines.push("gone: writes that reached only the lost nodes; a transaction may remain in part".to_owned());
        lines.extend(
            data_loss.map(|describe| format!("warning: the data of {survivor} {describe}; consider another survivor")),
        );
        let epoch = before.epoch().0;
        lines.push(if *is_written {
            format!("recovered: start {survivor} first, then the other survivors; do not run recover on them")
        } else {
            format!(
                "nothing was changed; {survivor} is at epoch {epoch}: choose the survivor with the highest epoch, \
                 make sure the lost nodes stay down, and pass --write"
            )
        });
        lines.join("\n") + "\n"
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use annulus_env::sim::SimMachine;
    use annulus_kv::ledger::{Candidacy, Ledger, Membership, Secret, TopologyValue};
    use annulus_model::ring::{Member, Topology};

    use super::recover;
    use crate::offline::SalvageMode;

    const DIR: &str = "/data";

    /// Returns the machine of node-1, a member of five that has never run, and the cluster's topology.
    fn member() -> (SimMachine, Topology) {
        let machine = SimMachine::new(1);
        let env = machine.env();
        let candidacy = Candidacy::begin(Arc::clone(&env.disk), &*env.random, Path::new(DIR)).expect("an empty disk");
        let like = Topology::uniform(5, 3);
        let mut candidates: Vec<_> = like.members().iter().map(Member::to_candidate).collect();
        candidates[0].id = candidacy.id();
        let topology = Topology::bootstrap(like.cluster(), like.layout(), 3, candidates).expect("a cluster");
        let membership = Membership {
            formats: 0,
            node_id: candidacy.id(),
            node_number: topology.member_by_id(candidacy.id()).expect("it is one of them").number,
            cluster_id: topology.cluster(),
            secret: Secret([5; 32]),
            layout: topology.layout(),
            topology: Some(TopologyValue { epoch: topology.epoch(), bytes: topology.encode() }),
        };
        candidacy.become_member(membership).expect("a sound disk");
        (machine, topology)
    }

    #[test]
    fn recovery_has_dry_run_and_refuses_mistakes() {
        let ((machine, five), dir) = (member(), Path::new(DIR));
        let describe = |names: &[&str], mode| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            recover(&machine.env(), dir, &names, mode).map_or_else(|error| error.to_string(), |done| done.text())
        };
        let running = Ledger::open(machine.env().disk, dir).expect("it is sound");
        assert!(describe(&["node-2"], SalvageMode::Tell).contains("in use by another process"));
        drop(running);
        let refusals = [
            (&["node-9"][..], "no node is called node-9; there are node-1, node-2, node-3, node-4, node-5"),
            (&["node-2", "node-1"], "/data is the data directory of node-1: name only the lost nodes"),
            (
                &["node-2"],
                "the other nodes have a majority without node-2: start them all, and send RING REMOVE node-2",
            ),
        ];
        for (names, expected) in refusals {
            let refused = describe(names, SalvageMode::Write);
            assert!(refused.starts_with(expected), "{refused}");
        }
        let lost = ["node-3", "node-4", "node-5"];
        let text = describe(&lost, SalvageMode::Tell);
        for line in [
            "lost: node-3, node-4, node-5: ",
            "remaining: node-1, node-2\n",
            "kept: 2 replicas of",
            "kept: 1 replica of",
            "gone: all keys",
            "a transaction may remain in part",
        ] {
            assert!(text.contains(line), "{text}");
        }
        let known = || Ledger::peek(&*machine.env().disk, dir).expect("it is sound");
        assert!(text.contains("nothing was changed") && known().epoch() == five.epoch());
        assert!(describe(&lost, SalvageMode::Write).contains("recovered: start node-1 first"));
        let facts = known();
        assert!(facts.epoch().is_recovered_since(five.epoch()) && facts.running.is_some(), "anti-entropy is due");
        assert!(describe(&lost, SalvageMode::Write).starts_with("no node is called node-3; there are node-1, node-2"));
    }
}
