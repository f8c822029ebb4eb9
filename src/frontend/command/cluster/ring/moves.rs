//! RING MOVES: the partitions being moved, and the results of recent moves.

use annulus_base::types::{NodeNumber, PartitionLayout};
use annulus_kv::topology::{MoveHistory, ObservedMove};
use annulus_resp::Reply;

use crate::command::cluster::ring::{number_field, text_field};
use crate::command::context::{FinishContext, FinishResult};

pub(super) fn finish_moves(finishing: &mut FinishContext<'_>) -> FinishResult {
    let history = finishing.services.admin.move_history();
    let layout = finishing.services.topology.topology().layout();
    let reply = &mut finishing.reply;
    reply.map(2);
    reply.bulk(b"under-way");
    reply.array(history.in_progress().len());
    for one in history.in_progress() {
        reply.map(MOVE_FIELDS);
        reply_move(reply, (&history, layout), one);
    }
    reply.bulk(b"ended");
    reply.array(history.finished().len());
    for ended in history.finished() {
        reply.map(MOVE_FIELDS + 2);
        reply_move(reply, (&history, layout), &ended.observed);
        number_field(reply, "ended-ms", ended.ended_ms);
        text_field(reply, "how", ended.outcome.name());
    }
    FinishResult::Done
}

/// The number of fields that [`reply_move`] writes.
const MOVE_FIELDS: usize = 6;

fn reply_move(reply: &mut Reply<'_>, (history, layout): (&MoveHistory, PartitionLayout), one: &ObservedMove) {
    let first = layout.first_slot(one.partition).0;
    number_field(reply, "arc", u64::from(one.partition.0));
    number_field(reply, "first-slot", u64::from(first));
    number_field(reply, "last-slot", u64::from(first + (layout.slots_per_partition() - 1)));
    let mut names = |field: &str, nodes: &[NodeNumber]| {
        reply.bulk(field.as_bytes());
        reply.array(nodes.len());
        nodes.iter().for_each(|node| reply.bulk(history.name(*node).as_bytes()));
    };
    names("from", &one.from);
    names("to", &one.to);
    number_field(reply, "since-ms", one.since_ms);
}
