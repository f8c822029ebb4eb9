//! RING REMOVE, WEIGHT and REGROUP: remove nodes, change their share of the ring, or place partitions in groups. The reply is
//! sent once the members have agreed on the change; the partitions move afterwards, while the cluster keeps serving.

use annulus_base::types::Args;
use annulus_kv::topology::NO_MAJORITY_REMEDY;
use annulus_model::ring::{ForecastChange, ForecastError, Topology, TopologyChange};

use crate::command::cluster::ring::plan::parse_weight;
use crate::command::context::{PlanContext, Services};
use crate::command::error::{CommandError, Result};

/// `RING REMOVE (node [node ...] | DC name) [FORCE]`
pub(super) fn plan_remove(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (mut nodes, mut is_forced) = parse_words(args);
    let topology = planning.services.topology.topology();
    if let [word, dc] = &nodes[..]
        && word.eq_ignore_ascii_case("DC")
    {
        // Removing a data centre is meant to leave no replica there, so FORCE is implied.
        (nodes, is_forced) = (topology.member_names_in(dc).map_err(|error| to_command_error(&error))?, true);
    } else if nodes.is_empty() {
        return Err(CommandError::text("ERR specify the nodes to remove before FORCE"));
    }
    let requests: Vec<ForecastChange> = nodes.iter().cloned().map(ForecastChange::Remove).collect();
    check_changes(planning.services, &topology, &requests, is_forced)?;
    let leaving = |name: &String| topology.find_member(name).map(|member| TopologyChange::Absent(member.id));
    let changes = nodes.iter().map(leaving).collect::<std::result::Result<_, _>>();
    planning
        .batch
        .wait_for(planning.services.admin.propose_changes(changes.map_err(|error| to_command_error(&error))?));
    Ok(())
}

/// `RING WEIGHT node weight [FORCE]`
pub(super) fn plan_weight(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (words, is_forced) = parse_words(args);
    let [name, weight] = &words[..] else { return Err(CommandError::SYNTAX) };
    let weight = parse_weight(name, Some(weight))?;
    let topology = planning.services.topology.topology();
    check_changes(planning.services, &topology, &[ForecastChange::Weight(name.clone(), weight)], is_forced)?;
    let node = topology.find_member(name).map_err(|error| to_command_error(&error))?.number;
    planning.batch.wait_for(planning.services.admin.propose_changes(vec![TopologyChange::Weight(node, weight)]));
    Ok(())
}

/// `RING REGROUP`
pub(super) fn plan_regroup(planning: &mut PlanContext<'_>, _: Args<'_>) -> Result<()> {
    planning.batch.wait_for(planning.services.admin.propose_changes(vec![TopologyChange::Grouped]));
    Ok(())
}

/// Returns the arguments after the subcommand, and whether they ended with FORCE.
pub(super) fn parse_words(args: Args<'_>) -> (Vec<String>, bool) {
    let mut words: Vec<String> = args.iter().skip(2).map(|word| String::from_utf8_lossy(word).into_owned()).collect();
    let is_forced = words.pop_if(|last| last.eq_ignore_ascii_case("FORCE")).is_some();
    (words, is_forced)
}

/// Checks that the changes yield a valid topology and, unless forced, one with a node for each replica of a key.
fn check_changes(services: &Services, topology: &Topology, requests: &[ForecastChange], is_forced: bool) -> Result<()> {
    let after = topology.forecast(requests).map_err(|error| to_command_error(&error))?;
    match after.check_replica_count(topology) {
        Err(_) if is_forced => Ok(()),
        // FORCE would only lead to the next error.
        Err(error) if !reaches_most_voters(services, topology) => {
            Err(CommandError::line(format!("ERR {error}, and most voters are down; {NO_MAJORITY_REMEDY}")))
        }
        checked => checked.map_err(|error| to_command_error(&error)),
    }
}

fn reaches_most_voters(services: &Services, topology: &Topology) -> bool {
    let view = services.admin.gossip_view();
    let voters = topology.voters().iter().filter_map(|voter| topology.member(*voter));
    let reached = voters.filter(|voter| voter.id == services.admin.identity().node_id || view.is_reachable(voter.id));
    2 * reached.count() > topology.voters().len()
}

fn to_command_error(error: &ForecastError) -> CommandError {
    let advice = match error {
        ForecastError::TooFewNodes { left, .. } => &format!("; add a node first, or use FORCE to continue with {left}"),
        ForecastError::UnknownNode { .. } | ForecastError::UnknownDc { .. } | ForecastError::Refused(_) => "",
    };
    CommandError::line(format!("ERR {error}{advice}"))
}
