//! Existence and deletion of keys: DEL, UNLINK, EXISTS, TOUCH and TYPE.
//!
//! A multi-key command plans one operation per key, in order: a key named twice is deleted once, but counted twice by
//! EXISTS. More than [`MAX_ATOMIC_KEYS`] keys are processed in parts, which `server/pipeline/multi_key.rs` makes one
//! transaction if it can.
//!
//! Values are always freed in the background, so UNLINK is the same as DEL.

pub(super) mod dump;
pub(super) mod encoding;
pub(super) mod expire;
pub(super) mod idle;
pub(super) mod object;
pub(super) mod rename;
pub(super) mod scan;
pub(super) mod sort;
pub(super) mod wait;

use annulus_base::types::{Args, Database};
use annulus_kv::coordinator::{BatchPlan, PhaseState};
use annulus_kv::replica::{Action, Answer, Existed, Operand, Outcome};

use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::Result;
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange, MAX_ATOMIC_KEYS};

const READ: CommandFlags = CommandFlags::READONLY.with(CommandFlags::FAST).with(CommandFlags::IGNORES_VALUES);
const DELETE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::CHUNKED).with(CommandFlags::IGNORES_VALUES);
const LOOKUP: CommandFlags = READ.with(CommandFlags::CHUNKED);

/// Number of keys in one part of a long list.
const PART_KEYS: usize = 256;

const _: () = assert!(PART_KEYS < MAX_ATOMIC_KEYS, "a part must be small enough to run atomically");

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("del key ...", -2, DELETE, (plan_delete, finish_deleted))
        .role(CommandRole::Delete)
        .keys(KeyRange::ALL)
        .key_flags(&["RM delete"])
        .docs(CommandGroup::Generic, "1.0.0", "Deletes keys and returns the number deleted."),
    Command::new("unlink key ...", -2, DELETE.with(CommandFlags::FAST), (plan_delete, finish_deleted))
        .role(CommandRole::Delete)
        .keys(KeyRange::ALL)
        .key_flags(&["RM delete"])
        .docs(CommandGroup::Generic, "4.0.0", "Deletes keys and returns the number deleted."),
    Command::new("exists key ...", -2, LOOKUP, (plan_lookup, finish_present))
        .also(CommandFlags::NO_TOUCH)
        .keys(KeyRange::ALL)
        .key_flags(&["RO"])
        .docs(CommandGroup::Generic, "1.0.0", "Returns how many of the keys exist, counting repeats."),
    Command::new("touch key ...", -2, LOOKUP, (plan_lookup, finish_present))
        .keys(KeyRange::ALL)
        .key_flags(&["RO"])
        .docs(
            CommandGroup::Generic,
            "3.2.1",
            "Returns how many of the keys exist, counting repeats. Access times are not tracked.",
        ),
    Command::new("type key", 2, READ, (plan_lookup, finish_type))
        .also(CommandFlags::NO_TOUCH)
        .keys(KeyRange::ONE)
        .key_flags(&["RO"])
        .docs(CommandGroup::Generic, "1.0.0", "Returns the type of a key's value."),
];

/// Plans `action` on each key, or on the first part of a long list.
fn plan_each(planning: &mut PlanContext<'_>, args: Args<'_>, action: Action) {
    let count = args.count() - 1;
    if count <= MAX_ATOMIC_KEYS {
        for index in 1..=count {
            planning.push_op(args, index, action);
        }
        return;
    }
    *planning.batch.phase_state() = PhaseState::default();
    plan_part(planning.batch, args, (planning.session.database, action));
}

/// Plans `action` on the next part of a long list.
fn plan_part(batch: &mut BatchPlan, args: Args<'_>, (database, action): (Database, Action)) {
    let done = batch.phase_state().number;
    let planned = (args.count() - 1 - done).min(PART_KEYS);
    batch.phase_state().planned = planned;
    for index in done + 1..=done + planned {
        batch.push(database, Operand::Input(args.span(index)), action);
    }
}

fn plan_delete(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_each(planning, args, Action::Delete);
    Ok(())
}

fn plan_lookup(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_each(planning, args, Action::Stat);
    Ok(())
}

/// Replies with the number of outcomes that satisfy `is_counted`, once all keys have been processed.
fn reply_count(
    finishing: &mut FinishContext<'_>,
    action: Action,
    is_counted: impl Fn(Outcome) -> bool,
) -> FinishResult {
    let (first, end, keys) = (finishing.first, finishing.end, finishing.args.count() - 1);
    let batch = &mut *finishing.batch;
    let mut count = (first..end).filter(|index| is_counted(batch.outcome(*index))).count();
    if keys > MAX_ATOMIC_KEYS {
        let carried = batch.phase_state();
        carried.number += carried.planned;
        carried.count += count;
        count = carried.count;
        if carried.number < keys {
            if !action.is_write() {
                // The last part's lookups are counted when the command ends.
                finishing.services.stats.count_lookups(batch.lookups(first, end));
            }
            batch.discard_from(first);
            plan_part(batch, finishing.args, (finishing.session.database, action));
            return FinishResult::More;
        }
    }
    finishing.reply.integer(count as i64);
    FinishResult::Done
}

fn finish_deleted(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_count(finishing, Action::Delete, |outcome| {
        matches!(outcome, Outcome::Deleted(Existed::Yes) | Outcome::Changed(Answer::Ok))
    })
}

fn finish_present(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_count(finishing, Action::Stat, |outcome| matches!(outcome, Outcome::Found(_)))
}

fn finish_type(finishing: &mut FinishContext<'_>) -> FinishResult {
    let found = finishing.batch.found(finishing.first);
    finishing.reply.simple(found.map_or("none", |found| found.kind.name()));
    FinishResult::Done
}
