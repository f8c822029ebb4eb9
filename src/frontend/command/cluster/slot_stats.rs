//! CLUSTER SLOT-STATS: the key counts of the slots that show this node as their master.
//!
//! Source: the replies of Redis 8.8, which by default has no other metric either.

use std::cmp::Reverse;
use std::ops::RangeInclusive;

use annulus_base::types::{Args, SLOTS, Slot};
use annulus_kv::coordinator::GlobalRequest;
use annulus_kv::replica::Outcome;
use annulus_resp::parse_i64;

use crate::command::arguments::is_word;
use crate::command::cluster::{parse_slot, plan_cluster, slot_ranges};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};

#[derive(Clone, Copy)]
enum Order {
    BySlot,
    FewestKeys,
    MostKeys,
}

struct Query {
    slots: RangeInclusive<u16>,
    order: Order,
    limit: usize,
}

impl Query {
    fn parse(args: Args<'_>) -> Result<Query> {
        if is_word(args.get(2), "ORDERBY") {
            return Query::parse_order(args);
        }
        if args.count() != 5 || !is_word(args.get(2), "SLOTSRANGE") {
            let wrong = "ERR unknown subcommand or wrong number of arguments for '";
            return Err(CommandError::quoting(wrong, args.get(1), "'. Try CLUSTER HELP."));
        }
        let (Ok(first), Ok(last)) = (parse_slot(args.get(3)), parse_slot(args.get(4))) else {
            return Err(CommandError::text("ERR Invalid or out of range slot"));
        };
        if first > last {
            let line = format!("ERR Start slot number {first} is greater than end slot number {last}");
            return Err(CommandError::line(line));
        }
        Ok(Query { slots: first..=last, order: Order::BySlot, limit: usize::MAX })
    }

    fn parse_order(args: Args<'_>) -> Result<Query> {
        if !is_word(args.get(3), "KEY-COUNT") {
            return Err(CommandError::text("ERR Unrecognized sort metric for ORDERBY."));
        }
        let mut order = None;
        let mut limit = None;
        let mut words = args.iter().skip(4);
        while let Some(word) = words.next() {
            let is_repeated = if is_word(word, "LIMIT") {
                let given = parse_i64(words.next().ok_or(CommandError::SYNTAX)?);
                let given = given.filter(|given| (1..=i64::from(SLOTS)).contains(given));
                let line = "ERR Limit has to lie in between 1 and 16384 (maximum number of slots).";
                limit.replace(given.ok_or(CommandError::text(line))? as usize).is_some()
            } else if is_word(word, "ASC") {
                order.replace(Order::FewestKeys).is_some()
            } else if is_word(word, "DESC") {
                order.replace(Order::MostKeys).is_some()
            } else {
                return Err(CommandError::SYNTAX);
            };
            if is_repeated {
                return Err(CommandError::text("ERR Multiple filters of the same type are disallowed."));
            }
        }
        Ok(Query { slots: 0..=SLOTS - 1, order: order.unwrap_or(Order::MostKeys), limit: limit.unwrap_or(usize::MAX) })
    }
}

pub(super) fn plan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_cluster(planning, args)?;
    for slot in Query::parse(args)?.slots {
        planning.batch.push_global(planning.session.database, GlobalRequest::CountSlot(Slot(slot)));
    }
    Ok(())
}

pub(super) fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Query { slots, order, limit } = match Query::parse(finishing.args) {
        Ok(query) => query,
        Err(error) => return finishing.fail(&error),
    };
    let topology = finishing.services.topology.topology();
    let identity = finishing.services.admin.identity();
    let mut ranges = slot_ranges(&topology, &finishing.services.admin.cluster(), identity, finishing.session.levels);
    ranges.retain(|(.., nodes)| nodes.first().is_some_and(|master| master.id == identity.node_id));
    let mut counts: Vec<(u16, u64)> = Vec::new();
    for slot in ranges.into_iter().flat_map(|(first, last, _)| first..=last).filter(|slot| slots.contains(slot)) {
        if let Outcome::Count(count) = finishing.batch.outcome(finishing.first + usize::from(slot - *slots.start())) {
            counts.push((slot, count));
        }
    }
    match order {
        Order::BySlot => {}
        Order::FewestKeys => counts.sort_by_key(|(_, count)| *count),
        Order::MostKeys => counts.sort_by_key(|(_, count)| Reverse(*count)),
    }
    counts.truncate(limit);
    let reply = &mut finishing.reply;
    reply.array(counts.len());
    for (slot, count) in counts {
        reply.array(2);
        reply.integer(i64::from(slot));
        reply.map(1);
        reply.bulk(b"key-count");
        reply.integer(count as i64);
    }
    FinishResult::Done
}
