//! XDELEX and XACKDEL: deletes that take account of the consumer groups' references to an entry.
//!
//! Source: the replies of Redis 8.8.

use std::collections::{BTreeMap, BTreeSet};

use annulus_base::types::Args;
use annulus_kv::replica::{Current, Draft, Effect, Inputs};
use annulus_model::collection::stream::{GroupRow, PendingRow, StreamChanges, StreamId, StreamView};
use annulus_resp::{Reply, parse_i64};

use crate::command::arguments::is_word;
use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};
use crate::command::streams::{
    WRITE, entries_in, finish, ids, operand_words, plan_update, sorted_ids, update_stream, written_if,
};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const FLAGS: CommandFlags = WRITE.with(CommandFlags::FAST);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("xdelex key [KEEPREF | DELREF | ACKED] IDS (numids id ...)", -5, FLAGS, (plan_xdelex, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::Stream, "8.2.0", "Deletes entries of a stream, with regard to its consumer groups."),
    Command::new("xackdel key group [KEEPREF | DELREF | ACKED] IDS (numids id ...)", -6, FLAGS, (plan_xackdel, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW update delete"])
        .docs(CommandGroup::Stream, "8.2.0", "Acknowledges entries for a consumer group, and deletes them."),
];

// The replies for one ID.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_REFERENCED: i64 = 2;

/// What the deletion of an entry does about the groups' references to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// The entry stays in the groups' pending lists.
    KeepReferences,
    DeleteReferences,
    /// The entry is deleted only if every group has read and acknowledged it.
    IfAcknowledged,
}

const POLICIES: [(&str, Policy); 3] =
    [("KEEPREF", Policy::KeepReferences), ("DELREF", Policy::DeleteReferences), ("ACKED", Policy::IfAcknowledged)];

impl Policy {
    pub(super) fn parse(word: &[u8]) -> Option<Policy> {
        POLICIES.into_iter().find(|(name, _)| is_word(word, name)).map(|(_, policy)| policy)
    }
}

struct Deletion<'a> {
    policy: Policy,
    ids: &'a [&'a [u8]],
}

impl<'a> Deletion<'a> {
    fn parse(mut words: &'a [&'a [u8]]) -> Result<Deletion<'a>> {
        let mut policy = None;
        let mut ids: &[&[u8]] = &[];
        loop {
            match words {
                [] => return Ok(Deletion { policy: policy.unwrap_or(Policy::KeepReferences), ids }),
                [word, count, rest @ ..] if is_word(word, "IDS") => {
                    let count = parse_i64(count).filter(|count| *count > 0);
                    let count = count.ok_or(CommandError::text("ERR Number of IDs must be a positive integer"))?;
                    let too_few = CommandError::text("ERR The `numids` parameter must match the number of arguments");
                    (ids, words) = rest.split_at_checked(count as usize).ok_or(too_few)?;
                }
                [word, rest @ ..] => {
                    policy = Some(Policy::parse(word).filter(|_| policy.is_none()).ok_or(CommandError::SYNTAX)?);
                    words = rest;
                }
            }
        }
    }

    /// Replies for a missing key or group. As in Redis, the IDs are not checked then.
    fn reply_not_found(&self, reply: &mut Reply<'_>) -> Effect {
        reply.array(self.ids.len());
        self.ids.iter().for_each(|_| reply.integer(NOT_FOUND));
        Effect::Keep
    }

    /// Deletes the entries. With a `group`, it takes only those that are pending there, and acknowledges them first.
    fn apply(
        &self,
        group: Option<&GroupRow>,
        reply: &mut Reply<'_>,
        stream: &StreamView<'_>,
        changes: &mut StreamChanges,
    ) -> Result<Effect> {
        let asked = self.ids.iter().map(|id| ids::parse_exact(id)).collect::<Result<Vec<StreamId>>>()?;
        let sorted = sorted_ids(asked.iter().copied());
        let groups: Vec<GroupRow> = if self.policy == Policy::KeepReferences {
            group.into_iter().cloned().collect()
        } else {
            stream.groups()?
        };
        // Run all lookups before checking for errors, so that missing chunks are fetched together.
        let lookups: Vec<_> = groups.iter().map(|group| stream.pending_by_ids(group.tag(), &sorted)).collect();
        let mut present: BTreeSet<StreamId> = entries_in(&stream.find(&sorted)?)?.iter().map(|it| it.id).collect();
        let mut pending = BTreeMap::<StreamId, Vec<PendingRow>>::new();
        for lookup in lookups {
            lookup?.into_values().for_each(|row| pending.entry(row.id).or_default().push(row));
        }
        let read_by_all = groups.iter().map(|group| group.last).min().unwrap_or(StreamId::MAX);
        let mut released = Vec::new();
        reply.array(asked.len());
        for id in asked {
            let references = pending.entry(id).or_default();
            if let Some(tag) = group.map(GroupRow::tag) {
                let Some(own) = references.iter().position(|row| row.group == tag) else {
                    reply.integer(NOT_FOUND);
                    continue;
                };
                released.push(references.swap_remove(own));
            }
            if self.policy == Policy::IfAcknowledged && (id > read_by_all || !references.is_empty()) {
                reply.integer(STILL_REFERENCED);
                continue;
            }
            if self.policy == Policy::DeleteReferences {
                released.append(references);
            }
            let existed = present.remove(&id);
            if existed {
                changes.removed.push(id);
                changes.max_deleted = changes.max_deleted.max(id);
            }
            reply.integer(if existed || group.is_some() { DELETED } else { NOT_FOUND });
        }
        changes.removed.sort_unstable();
        released.iter().for_each(|row| changes.set_pending(Some(row), None));
        Ok(written_if(!released.is_empty() || !changes.removed.is_empty()))
    }
}

fn plan_xdelex(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_update(planning, args, delete)
}

fn delete(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    update_stream((current, inputs), draft, |reply, stream, changes| {
        let words = operand_words(inputs);
        let deletion = Deletion::parse(words.get(1..).unwrap_or_default())?;
        if current.is_none() {
            return Ok(deletion.reply_not_found(reply));
        }
        deletion.apply(None, reply, stream, changes)
    })
}

fn plan_xackdel(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_update(planning, args, acknowledge_and_delete)
}

fn acknowledge_and_delete(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    update_stream((current, inputs), draft, |reply, stream, changes| {
        let words = operand_words(inputs);
        let [_, name, ref options @ ..] = words[..] else { return Ok(Effect::Keep) };
        let deletion = Deletion::parse(options)?;
        let Some(group) = stream.group(name)? else { return Ok(deletion.reply_not_found(reply)) };
        deletion.apply(Some(&group), reply, stream, changes)
    })
}
