//! Deletes that depend on a string's value: DELIFEQ of Valkey 9 and DELEX of Redis 8.4. Both are updates under the
//! key's lock, which is what releasing a lock needs.

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Existed, Inputs, Operand, Outcome, Params, Reach};

use crate::command::arguments::is_word;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::role::CommandRole;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const DELETE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::FAST);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("delifeq key value", 3, DELETE, (plan_delifeq, finish_deleted))
        .keys(KeyRange::ONE)
        .key_flags(&["RM delete"])
        .docs(CommandGroup::String, "9.0.0", "Deletes a key if it has the given value."),
    Command::new("delex key [IFEQ ifeq-value | IFNE ifne-value]", -2, DELETE, (plan_delex, finish_deleted))
        .role(CommandRole::Delete)
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::String, "8.4.0", "Deletes a key, optionally only if it has or does not have a value."),
];

/// The first number of [`delete_if`]: whether the values must be equal.
const EQUAL: i64 = 1;
const DIFFERENT: i64 = 0;

fn plan_delifeq(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let params = Params { numbers: [EQUAL, 0, 0], operand: Operand::Input(args.span(2)), ..Params::default() };
    planning.push_op(args, 1, Action::Change(delete_if, params));
    Ok(())
}

fn plan_delex(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let wanted = match args.count() {
        2 => {
            planning.push_op(args, 1, Action::Delete);
            return Ok(());
        }
        4 if is_word(args.get(2), "IFEQ") => EQUAL,
        4 if is_word(args.get(2), "IFNE") => DIFFERENT,
        4 => return Err(CommandError::text("ERR Invalid condition. Use IFEQ or IFNE")),
        _ => return Err(CommandError::wrong_arity(None, "delex")),
    };
    // DELEX has an error of its own for other types.
    let params = Params {
        kind: None,
        numbers: [wanted, 0, 0],
        operand: Operand::Input(args.span(3)),
        reach: Reach::ByteScan,
        has_uploads: false,
    };
    planning.push_op(args, 1, Action::Change(delete_if, params));
    Ok(())
}

/// Deletes the key if its value compares with the operand as wanted, and then answers OK.
fn delete_if(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let Some(current) = current else { return Effect::Keep };
    if current.kind != ValueKind::String {
        draft.answer = Answer::error("ERR Key should be of string type if conditions are specified");
        return Effect::Keep;
    }
    let value = inputs.string(Some(current));
    if (value.len == inputs.operand.len() && *value.all() == *inputs.operand) != (inputs.numbers[0] == EQUAL) {
        return Effect::Keep;
    }
    draft.answer = Answer::Ok;
    Effect::Remove
}

fn finish_deleted(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.batch.outcome(finishing.first) {
        Outcome::Changed(Answer::Error(error)) => return finishing.fail_with_answer(error),
        Outcome::Changed(Answer::Ok) | Outcome::Deleted(Existed::Yes) => finishing.reply.integer(1),
        _ => finishing.reply.integer(0),
    }
    FinishResult::Done
}
