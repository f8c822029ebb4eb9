//! BITOP: bitwise operations between strings, stored under another key.
//!
//! Each phase reads one source and folds it into the result, so at most two values are in memory at a time. If a source is too
//! long for that, the result is built.
//!
//! Invariant: an empty result deletes the destination.
//!
//! Source: Redis 7.0.15 `bitops.c` (`bitopCommand`), and the replies of Redis 8.8.

use annulus_base::types::Args;
use annulus_kv::coordinator::PhaseState;
use annulus_kv::replica::{Action, Found, Operand, Params, Recipe};
use annulus_model::collection::{BitOperator, large_count};

use crate::command::arguments::is_word;
use crate::command::build::Build;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const FLAGS: CommandFlags =
    CommandFlags::WRITE.with(CommandFlags::DENYOOM).with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);
/// The argument index of the destination.
const TARGET: usize = 2;
/// The argument index of the first source.
const SOURCE: usize = 3;

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[Command::new(
    "bitop (AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE) destkey key ...",
    -4,
    FLAGS,
    (plan, finish),
)
.keys(KeyRange { first: 2, last: -1, step: 1 })
.key_flags(&["OW update", "RO access"])
.docs(CommandGroup::Bitmap, "2.6.0", "Stores the result of a bitwise operation on strings.")];

fn parse_operator(argument: &[u8]) -> Result<BitOperator> {
    use BitOperator::{And, AndOr, Diff, Diff1, Not, One, Or, Xor};
    let operators = [
        ("AND", And),
        ("OR", Or),
        ("XOR", Xor),
        ("NOT", Not),
        ("DIFF", Diff),
        ("DIFF1", Diff1),
        ("ANDOR", AndOr),
        ("ONE", One),
    ];
    let named = operators.into_iter().find(|(word, _)| is_word(argument, word));
    named.map(|(_, operator)| operator).ok_or(CommandError::SYNTAX)
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (operator, database) = (parse_operator(args.get(1))?, planning.session.database);
    if operator == BitOperator::Not && args.count() != 4 {
        return Err(CommandError::text("ERR BITOP NOT must be called with a single source key."));
    }
    if matches!(operator, BitOperator::Diff | BitOperator::Diff1 | BitOperator::AndOr) && args.count() < 5 {
        let name = String::from_utf8_lossy(args.get(1)).to_ascii_uppercase();
        return Err(CommandError::line(format!("ERR BITOP {name} must be called with at least two source keys.")));
    }
    *planning.batch.phase_state() = PhaseState::default();
    if planning.batch.may_build() {
        let target = (database, Operand::Input(args.span(TARGET)));
        let sources = (database, (SOURCE..args.count()).map(|index| args.get(index)));
        Build { target, recipe: Recipe::Bits(operator), argument: &[], params: Params::default(), sources }
            .plan(planning.batch);
    } else {
        planning.push_op(args, SOURCE, Action::Read);
    }
    Ok(())
}

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (args, database, last) = (finishing.args, finishing.session.database, finishing.end - 1);
    let sources_read = finishing.phase as usize + usize::from(!finishing.batch.may_build());
    let (key, action) =
        match (finishing.batch.cell(last).map(|operation| operation.action), finishing.batch.found(last)) {
            (Some(Action::Build(..)), Some(Found { kind, value, .. })) => {
                let bytes = large_count(kind, finishing.batch.bytes(value)).unwrap_or_default();
                finishing.batch.phase_state().number = bytes;
                (TARGET, Action::Store { kind, value: Operand::Arena(value), expiry: None })
            }
            (Some(Action::Build(..)), None) => (SOURCE, Action::Read),
            (Some(Action::Read), found) => {
                fold_source(finishing, found, sources_read);
                match SOURCE + sources_read {
                    next if next < args.count() => (next, Action::Read),
                    _ => (TARGET, store_result(finishing)),
                }
            }
            _ => {
                let bytes = finishing.batch.phase_state().number;
                finishing.reply.integer(bytes as i64);
                return FinishResult::Done;
            }
        };
    finishing.batch.push(database, Operand::Input(args.span(key)), action);
    FinishResult::More
}

/// Folds the source that was just read, whose `number` counts from 1, and drops it.
fn fold_source(finishing: &mut FinishContext<'_>, found: Option<Found>, number: usize) {
    // The operator was already parsed during planning, so this cannot fail.
    let Ok(operator) = parse_operator(finishing.args.get(1)) else { return };
    let mut result = std::mem::take(&mut finishing.batch.phase_state().bytes);
    let source = found.map_or(&[][..], |found| finishing.batch.bytes(found.value));
    if number == 1 {
        result = operator.begin(source);
    } else {
        operator.fold(&mut result, source);
    }
    let is_last = SOURCE + number == finishing.args.count();
    finishing.batch.phase_state().bytes = if is_last { operator.finish(result) } else { result };
    if let Some(found) = found {
        finishing.batch.truncate_arena(found.value.start as usize);
    }
}

/// Returns the action that gives the folded result to the destination.
fn store_result(finishing: &mut FinishContext<'_>) -> Action {
    let result = std::mem::take(&mut finishing.batch.phase_state().bytes);
    finishing.batch.phase_state().number = result.len();
    match result.is_empty() {
        true => Action::Delete,
        false => Action::Write { value: finishing.batch.store(&result), expiry: None },
    }
}
