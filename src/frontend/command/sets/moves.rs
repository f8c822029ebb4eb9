//! SMOVE: moves a member from one set to another.
//!
//! The member is added to the destination before it is removed from the source, so that a refused write loses nothing.
//!
//! Source: Redis 7.0.15 `t_set.c` (`smoveCommand`).

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Change, Current, Inputs, Operand, Params, Reach};
use annulus_model::collection::SetCodec;

use crate::command::collections::try_read;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::map::{delete, open};
use crate::command::sets::{DELETE, add};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const FLAGS: CommandFlags = DELETE.with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);
const SOURCE: usize = 1;
const TARGET: usize = 2;
const MEMBER: usize = 3;

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] =
    &[Command::new("smove source destination member", 4, FLAGS, (plan, finish))
        .keys(KeyRange { first: 1, last: 2, step: 1 })
        .key_flags(&["RW access delete", "RW insert"])
        .docs(CommandGroup::Set, "1.0.0", "Moves a member from one set to another.")];

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    for key in [SOURCE, TARGET] {
        let operand = Operand::Input(args.span(MEMBER));
        let params = Params { kind: None, operand, reach: Reach::Name, ..Params::default() };
        planning.push_op(args, key, Action::Examine(check_member, params));
    }
    Ok(())
}

/// Answers whether the set contains the member: nil for a missing key, and OK for a value of another type.
fn check_member(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    match current {
        None => Answer::Nil,
        Some(current) if current.kind != ValueKind::Set => Answer::Ok,
        _ => try_read(|| Ok(Answer::Integer(i64::from(open::<SetCodec>(current)?.get(inputs.operand)?.is_some())))),
    }
}

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    let args = finishing.args;
    match finishing.phase {
        0 => {
            let (source, target) = (finishing.answer(0), finishing.answer(1));
            match (source, target) {
                (Answer::Nil, _) => {}
                (Answer::Ok, _) | (_, Answer::Ok) => return finishing.fail(&CommandError::WRONG_TYPE),
                (Answer::Error(error), _) | (_, Answer::Error(error)) => return finishing.fail_with_answer(error),
                (Answer::Integer(1), _) if args.get(SOURCE) != args.get(TARGET) => {
                    return plan_member_update(finishing, (TARGET, add));
                }
                _ => {}
            }
            finishing.reply.integer(i64::from(source == Answer::Integer(1)));
            FinishResult::Done
        }
        1 => plan_member_update(finishing, (SOURCE, delete::<SetCodec>)),
        _ => {
            finishing.reply.integer(1);
            FinishResult::Done
        }
    }
}

/// Plans an update of the set at argument `key`, with the member as its operand.
fn plan_member_update(finishing: &mut FinishContext<'_>, (key, change): (usize, Change)) -> FinishResult {
    let mut member = Vec::new();
    annulus_base::codec::put_item(&mut member, finishing.args.get(MEMBER));
    let operand = finishing.batch.store(&member);
    let params = Params { kind: Some(ValueKind::Set), operand, reach: Reach::Names, ..Params::default() };
    let key = Operand::Input(finishing.args.span(key));
    finishing.batch.push(finishing.session.database, key, Action::Change(change, params));
    FinishResult::More
}
