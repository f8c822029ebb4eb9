//! HyperLogLog commands: PFADD, PFCOUNT, PFMERGE. A HyperLogLog is a string that estimates its number of distinct
//! elements to within about one percent.
//!
//! The format is Redis's own, so values can be copied to and from Redis byte for byte. The count is always recomputed:
//! a read writes nothing, not even the cached count that Redis stores in the header.
//!
//! Source: Redis 7.0.15 `hyperloglog.c`.

mod estimate;
mod registers;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Operand, Outcome, Params};

use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::hyperloglog::estimate::{RegisterValues, register_and_rank};
use crate::command::hyperloglog::registers::{HllRegisters, InvalidHll};
use crate::command::sources::SourceKeys;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

pub(super) use estimate::murmur;

const WRITE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::DENYOOM);

const COUNTS: CommandFlags = CommandFlags::READONLY.with(CommandFlags::UNBATCHED).with(CommandFlags::REPLICATES);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("pfadd key [element ...]", -2, WRITE.with(CommandFlags::FAST), (plan_add, finish_add))
        .keys(KeyRange::ONE)
        .key_flags(&["RW insert"])
        .docs(
            CommandGroup::HyperLogLog,
            "2.8.9",
            "Adds elements to a HyperLogLog; returns whether its count may have changed.",
        ),
    Command::new("pfcount key ...", -2, COUNTS, (plan_count, finish_count))
        .keys(KeyRange::ALL)
        .key_flags(&["RW access"])
        .docs(CommandGroup::HyperLogLog, "2.8.9", "Returns the approximate cardinality of the union of HyperLogLogs."),
    Command::new(
        "pfmerge destination [source ...]",
        -2,
        WRITE.with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC),
        (plan_merge, finish_merge),
    )
    .keys(KeyRange::ALL)
    .key_flags(&["RW access insert", "RO access"])
    .docs(CommandGroup::HyperLogLog, "2.8.9", "Merges HyperLogLogs into one."),
];

impl From<InvalidHll> for &'static str {
    fn from(invalid: InvalidHll) -> Self {
        match invalid {
            InvalidHll::NotHll => "WRONGTYPE Key is not a valid HyperLogLog string value.",
            InvalidHll::Corrupt => "INVALIDOBJ Corrupted HLL object detected",
        }
    }
}

fn plan_add(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let elements = planning.pack(args.from(2));
    planning.push_op(args, 1, Action::Change(add, Params { operand: elements, ..Params::default() }));
    Ok(())
}

fn add(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let mut is_changed = current.is_none();
    let added = (|| {
        let mut registers = match current {
            Some(current) => HllRegisters::read(current.value, draft.value)?,
            None => HllRegisters::new(draft.value),
        };
        for element in inputs.items().flatten() {
            let (register, rank) = register_and_rank(element);
            is_changed |= registers.raise(register, rank)?;
        }
        if is_changed {
            registers.invalidate_count();
        }
        Ok::<(), InvalidHll>(())
    })();
    if let Err(invalid) = added {
        draft.answer = Answer::error(invalid.into());
        return Effect::Keep;
    }
    draft.answer = Answer::Integer(i64::from(is_changed));
    if is_changed { Effect::Write } else { Effect::Keep }
}

fn finish_add(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

fn sources(args: Args<'_>) -> SourceKeys {
    SourceKeys { keys: 1..args.count(), kinds: &[ValueKind::String] }
}

fn plan_count(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    sources(args).plan(planning, args);
    Ok(())
}

/// Returns the per-register maximum over all keys that were read, and whether any of them is dense.
fn merge_sources(finishing: &FinishContext<'_>) -> Result<(RegisterValues, bool)> {
    let (mut merged, mut is_dense) = (RegisterValues::default(), false);
    for value in sources(finishing.args).iter_values(finishing.batch, finishing.first..finishing.end) {
        let Some((_, value)) = value? else { continue };
        let read = registers::merge_into(value, &mut merged).map_err(|invalid| CommandError::text(invalid.into()));
        is_dense |= read?;
    }
    Ok((merged, is_dense))
}

fn finish_count(finishing: &mut FinishContext<'_>) -> FinishResult {
    if !sources(finishing.args).ensure_read(finishing) {
        return FinishResult::More;
    }
    match merge_sources(finishing) {
        Ok((merged, _)) => finishing.reply.integer(merged.estimate()),
        Err(error) => return finishing.fail(&error),
    }
    FinishResult::Done
}

fn plan_merge(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    sources(args).plan(planning, args);
    Ok(())
}

fn finish_merge(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.batch.outcome(finishing.end - 1) {
        Outcome::Changed(Answer::Error(error)) => return finishing.fail_with_answer(error),
        Outcome::Changed(_) => return finishing.ok(),
        _ => {}
    }
    if !sources(finishing.args).ensure_read(finishing) {
        return FinishResult::More;
    }
    let (merged, is_dense) = match merge_sources(finishing) {
        Ok(gathered) => gathered,
        Err(error) => return finishing.fail(&error),
    };
    let operand = finishing.batch.store(merged.as_bytes());
    let params = Params { numbers: [i64::from(is_dense), 0, 0], operand, ..Params::default() };
    let key = Operand::Input(finishing.args.span(1));
    finishing.batch.push(finishing.session.database, key, Action::Change(raise_all, params));
    FinishResult::More
}

/// Raises the destination's registers to the merged values. The key keeps its expiry.
fn raise_all(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [is_dense, ..] = inputs.numbers;
    let raised = (|| {
        let mut registers = match current {
            Some(current) => HllRegisters::read(current.value, draft.value)?,
            None => HllRegisters::new(draft.value),
        };
        if is_dense == 1 {
            registers.make_dense()?;
        }
        for (register, rank) in inputs.operand.iter().enumerate().filter(|(_, rank)| **rank > 0) {
            registers.raise(register, *rank)?;
        }
        registers.invalidate_count();
        Ok::<(), InvalidHll>(())
    })();
    match raised {
        Ok(()) => {
            draft.answer = Answer::Ok;
            Effect::Write
        }
        Err(invalid) => {
            draft.answer = Answer::error(invalid.into());
            Effect::Keep
        }
    }
}
