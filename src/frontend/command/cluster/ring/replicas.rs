//! RING REPLICAS: shows or changes the replication factor. The reply is sent once the members have agreed on the
//! change; replicas are added or dropped afterwards, while the cluster keeps serving.

use annulus_base::types::Args;
use annulus_model::ring::{ForecastChange, MAX_REPLICAS, Topology, TopologyChange};
use annulus_resp::{Reply, parse_i64};

use crate::command::cluster::ring::change::parse_words;
use crate::command::cluster::ring::number_field;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::session::SessionLevels;

/// `RING REPLICAS [factor [DC name] [FORCE]]`
pub(super) fn plan_replicas(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if args.count() == 2 {
        return Ok(());
    }
    let (words, is_forced) = parse_words(args);
    let (replicas, dc) = match &words[..] {
        [factor] => (parse_factor(Some(factor))?, None),
        [factor, word, dc] if word.eq_ignore_ascii_case("DC") => (parse_factor(Some(factor))?, Some(dc.clone())),
        _ => return Err(CommandError::SYNTAX),
    };
    let services = planning.services;
    let after = services.topology.topology().forecast(&[ForecastChange::Replicas { dc: dc.clone(), replicas }]);
    let after = after.map_err(|error| CommandError::line(format!("ERR {error}")))?;
    if !is_forced {
        dc.iter().try_for_each(|dc| check_dc_exists(&after, dc))?;
        check_default_levels(&after, services.levels)?;
    }
    planning.batch.wait_for(services.admin.propose_changes(vec![TopologyChange::Replicas { dc, replicas }]));
    Ok(())
}

pub(super) fn finish_replicas(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.args.count() > 2 {
        return finishing.ok();
    }
    reply_factors(&mut finishing.reply, &finishing.services.topology.topology());
    FinishResult::Done
}

/// Writes a map from each data centre to its replication factor.
pub(super) fn reply_factors(reply: &mut Reply<'_>, topology: &Topology) {
    let factors = topology.replicas_by_dc();
    reply.map(factors.len());
    factors.into_iter().for_each(|(dc, factor)| number_field(reply, dc, u64::from(factor)));
}

pub(super) fn parse_factor(text: Option<&str>) -> Result<u8> {
    let factor = text.and_then(|text| parse_i64(text.as_bytes())).and_then(|factor| u8::try_from(factor).ok());
    let invalid =
        || CommandError::line(format!("ERR the replication factor must be a number from 1 to {MAX_REPLICAS}"));
    factor.filter(|factor| (1..=MAX_REPLICAS).contains(factor)).ok_or_else(invalid)
}

/// Refuses a data centre without members, which is more likely a typo than a plan.
pub(super) fn check_dc_exists(topology: &Topology, dc: &str) -> Result<()> {
    let unknown = |error| CommandError::line(format!("ERR {error}; use FORCE for a data centre that will join later"));
    topology.member_names_in(dc).map(drop).map_err(unknown)
}

/// Refuses a factor with which every command at this node's default levels would fail.
fn check_default_levels(after: &Topology, levels: SessionLevels) -> Result<()> {
    let total = after.total_replicas();
    for (setting, (level, _)) in [("read-consistency", levels.read()), ("write-consistency", levels.write())] {
        if level.number().is_some_and(|number| number > total) {
            return Err(CommandError::line(format!(
                "ERR this node's {setting} is {level}, and a key would have only {total} replicas; restart the nodes \
                 with a lower level first, or use FORCE"
            )));
        }
    }
    Ok(())
}
