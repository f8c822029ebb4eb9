//! RING HOTKEYS: the most accessed keys of the whole cluster.

use annulus_base::types::{Args, Slot};

use crate::command::cluster::diagnostics::{DiagnosticsRequest, ask_members, parse_count, reply_missing, take_answers};
use crate::command::cluster::ring::{number_field, text_field};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::Result;
use crate::command::lookup::resolve;
use crate::session::{KeyAccess, User};
use crate::status::{KeyRates, SampledKey};

pub(super) fn plan_hot_keys(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    parse_count(args)?;
    ask_members(planning, DiagnosticsRequest::HotKeys);
    Ok(())
}

pub(super) fn finish_hot_keys(finishing: &mut FinishContext<'_>) -> FinishResult {
    let answers = take_answers::<KeyRates>(finishing);
    let topology = finishing.services.topology.topology();
    let user = finishing.session.client.restricted_user();
    let args = finishing.args;
    let reply = &mut finishing.reply;
    reply.map(2);
    reply_missing(reply, &topology, &answers);
    let mut rates = KeyRates::default();
    answers.into_values().for_each(|answer| rates.add(answer));
    let visible =
        rates.ranked().into_iter().filter(|(key, _)| user.as_ref().is_none_or(|user| may_see(user, args, key)));
    let shown: Vec<_> = visible.take(parse_count(args).unwrap_or(0)).collect();
    reply.bulk(b"keys");
    reply.array(shown.len());
    for (key, rate) in shown {
        reply.map(5);
        reply.bulk(b"key");
        match key.length.saturating_sub(key.prefix.len()) {
            0 => reply.bulk(&key.prefix),
            more => reply.bulk(&[key.prefix.as_slice(), format!("... ({more} more bytes)").as_bytes()].concat()),
        }
        number_field(reply, "database", u64::from(key.database.0));
        number_field(reply, "per-second", rate);
        number_field(reply, "percent", u64::from(rates.percent(rate)));
        let placement = topology.partitions().get(usize::from(topology.layout().partition_of(Slot(key.slot)).0));
        let replicas = placement.into_iter().flat_map(|placement| &placement.replicas);
        let names: Vec<&str> =
            replicas.filter_map(|replica| Some(topology.member(replica.node)?.name.as_str())).collect();
        text_field(reply, "replicas", &names.join(" "));
    }
    FinishResult::Done
}

/// Whether one selector allows both this command and reading the key. No pattern can be checked against a truncated key.
fn may_see(user: &User, args: Args<'_>, key: &SampledKey) -> bool {
    let Ok(resolved) = resolve(args) else { return false };
    let is_whole = key.prefix.len() == key.length;
    let read = KeyAccess { read: true, write: false };
    user.all_selectors()
        .filter(|selector| selector.allows_command(resolved.index, Some(args.get(1))))
        .any(|selector| selector.reads_all_keys() || is_whole && selector.allows_key(&key.prefix, read))
}
