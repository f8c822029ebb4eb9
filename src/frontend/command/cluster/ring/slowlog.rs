//! RING SLOWLOG: the newest slow commands of the whole cluster.

use std::cmp::Reverse;

use annulus_base::types::Args;

use crate::command::cluster::diagnostics::{DiagnosticsRequest, ask_members, parse_count, reply_missing, take_answers};
use crate::command::cluster::ring::{number_field, text_field};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::Result;
use crate::command::server::slowlog::SlowEntry;

pub(super) fn plan_slowlog(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    ask_members(planning, DiagnosticsRequest::SlowLog { count: parse_count(args)? });
    Ok(())
}

pub(super) fn finish_slowlog(finishing: &mut FinishContext<'_>) -> FinishResult {
    let answers = take_answers::<Vec<SlowEntry>>(finishing);
    let topology = finishing.services.topology.topology();
    let mut entries: Vec<_> =
        answers.iter().flat_map(|(node, log)| log.iter().map(move |entry| (*node, entry))).collect();
    entries.sort_by_key(|(_, entry)| Reverse(entry.unix_ms));
    entries.truncate(parse_count(finishing.args).unwrap_or(0));
    let reply = &mut finishing.reply;
    reply.map(2);
    reply_missing(reply, &topology, &answers);
    reply.bulk(b"commands");
    reply.array(entries.len());
    for (node, entry) in entries {
        reply.map(6);
        text_field(reply, "node", topology.member(node).map_or("", |member| member.name.as_str()));
        number_field(reply, "time-ms", entry.unix_ms);
        number_field(reply, "microseconds", entry.microseconds);
        reply.bulk(b"command");
        reply.array(entry.arguments.len());
        entry.arguments.iter().for_each(|argument| reply.bulk(argument));
        text_field(reply, "client", &entry.address.to_string());
        text_field(reply, "client-name", &entry.client_name);
    }
    FinishResult::Done
}
