//! Multi-key string commands: MGET, MSET, MSETNX, MSETEX.
//!
//! MGET reads all keys atomically unless their values exceed [`PART_BYTES`] or there are more than [`FIRST_PART_KEYS`]
//! keys. It then writes the values it has to the reply and continues with the next part, so a command on thousands of
//! long values keeps few of them in memory. `server/pipeline/multi_key.rs` makes the parts one transaction if it can.
//!
//! MSETNX and MSETEX run under the locks of all their keys, and on a standalone node so does MSET. In a cluster, the
//! connection's ordering decides whether MGET and MSET are transactions (`server/pipeline/group.rs`).
//!
//! Invariant: an oversized pair is detected before any pair is written.
//!
//! Source: Redis 7.0.15 `t_string.c`; for MSETEX, the replies of Redis 8.8.

use std::ops::Range;

use annulus_base::types::{Args, Database, ValueKind};
use annulus_kv::coordinator::{BatchPlan, PhaseState};
use annulus_kv::replica::{Action, Answer, Current, Inputs, Operand, Outcome, Params, Reach};
use annulus_resp::parse_i64;

use crate::command::context::{FinishContext, FinishResult, PlanContext, finish_ok};
use crate::command::error::{CommandError, Result};
use crate::command::strings::{Condition, SetOptions, TtlChange, set, set_params};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

/// Maximum number of keys in the first part of an MGET, which is usually the only one.
const FIRST_PART_KEYS: usize = 1 << 14;
/// Maximum number of keys in each later part of an MGET, and in every part in a cluster.
const PART_KEYS: usize = 64;
/// No more values are copied into a part that has reached this size.
const PART_BYTES: usize = 1 << 20;

const WRITES: CommandFlags = CommandFlags::WRITE.with(CommandFlags::DENYOOM).with(CommandFlags::IGNORES_VALUES);
const ATOMIC_WRITE: CommandFlags = WRITES.with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC);
const PAIRS: KeyRange = KeyRange { first: 1, last: -1, step: 2 };

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "mget key ...",
        -2,
        CommandFlags::READONLY.with(CommandFlags::FAST).with(CommandFlags::UNBATCHED),
        (plan_mget, finish_mget),
    )
    .also(CommandFlags::INDEPENDENT_KEYS)
    .keys(KeyRange::ALL)
    .docs(CommandGroup::String, "1.0.0", "Returns the values of several keys."),
    Command::new("mset (key value) ...", -3, WRITES, (plan_mset, finish_ok))
        .also(CommandFlags::INDEPENDENT_KEYS.with(CommandFlags::PLAIN_WRITE))
        .keys(PAIRS)
        .key_flags(&["OW update"])
        .docs(CommandGroup::String, "1.0.1", "Sets the values of several keys."),
    Command::new("msetnx (key value) ...", -3, ATOMIC_WRITE, (plan_msetnx, finish_msetnx))
        .keys(PAIRS)
        .key_flags(&["OW insert"])
        .docs(CommandGroup::String, "1.0.1", "Sets the values of several keys only if none of them exists."),
    Command::new(
        "msetex numkeys (key value) ... [NX | XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
         PXAT unix-time-milliseconds | KEEPTTL]",
        -4,
        ATOMIC_WRITE,
        (plan_msetex, finish_msetex),
    )
    .counted_pairs_at(1)
    .key_flags(&["OW update"])
    .docs(
        CommandGroup::String,
        "8.4.0",
        "Sets the values of several keys, optionally with a condition and an expiry.",
    ),
];

fn plan_mget(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    *planning.batch.phase_state() = PhaseState::default();
    let is_standalone = planning.services.coordinator.is_standalone();
    plan_part(
        planning.batch,
        args,
        (planning.session.database, if is_standalone { FIRST_PART_KEYS } else { PART_KEYS }),
    );
    Ok(())
}

/// Plans reads of at most `count` of the keys that have no reply yet.
fn plan_part(batch: &mut BatchPlan, args: Args<'_>, (database, count): (Database, usize)) {
    let replied = batch.phase_state().number;
    let planned = (args.count() - 1 - replied).min(count);
    batch.phase_state().planned = planned;
    let limit = (batch.arena_bytes() + PART_BYTES) as i64;
    for index in replied + 1..=replied + planned {
        let params = Params { kind: None, numbers: [limit, 0, 0], reach: Reach::ByteScan, ..Params::default() };
        batch.push(database, Operand::Input(args.span(index)), Action::Examine(read_if_room, params));
    }
}

/// Answers the value, nil if the key is missing or not a string, or an integer if the part is already full.
fn read_if_room(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let [limit, ..] = inputs.numbers;
    match current {
        Some(current) if current.kind != ValueKind::String => Answer::Nil,
        None => Answer::Nil,
        Some(_) if arena.len() as i64 >= limit => Answer::Integer(0),
        Some(_) => Answer::bytes(&inputs.string(current).all(), arena),
    }
}

fn finish_mget(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (args, end) = (finishing.args, finishing.end);
    if finishing.phase == 0 {
        finishing.reply.array(args.count() - 1);
    }
    let replied_before = finishing.batch.phase_state().number;
    let mut replied = replied_before;
    let mut used = None;
    let mut bytes = 0;
    for index in end - finishing.batch.phase_state().planned..end {
        match finishing.batch.outcome(index) {
            Outcome::Examined(Answer::Bytes(span), _) => {
                used = used.or(Some(span.start as usize));
                bytes += span.len as usize;
                finishing.reply.bulk(finishing.batch.bytes(span));
            }
            Outcome::Examined(Answer::Integer(_), _) | Outcome::Pending => {
                // The remaining keys are read again in the next part.
                finishing.batch.reset_outcomes_from(index);
                break;
            }
            _ => finishing.reply.null(),
        }
        replied += 1;
    }
    if let Some(start) = used {
        finishing.batch.truncate_arena(start);
    }
    finishing.batch.phase_state().number = replied;
    if replied == args.count() - 1 {
        return FinishResult::Done;
    }
    // In a cluster, the values that do not fit into a part are fetched from their replicas in vain.
    let fitting = (replied - replied_before).saturating_mul(PART_BYTES) / bytes.max(1);
    plan_part(finishing.batch, args, (finishing.session.database, fitting.clamp(1, PART_KEYS)));
    FinishResult::More
}

fn plan_mset(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    check_pairs(planning, args, "mset")?;
    push_writes(planning.batch, args, planning.session.database);
    Ok(())
}

fn check_pairs(planning: &PlanContext<'_>, args: Args<'_>, name: &str) -> Result<()> {
    if args.count().is_multiple_of(2) {
        return Err(CommandError::wrong_arity(None, name));
    }
    PAIRS.indexes(args.count()).try_for_each(|index| planning.check_pair(args.get(index), args.get(index + 1).len()))
}

fn push_writes(batch: &mut BatchPlan, args: Args<'_>, database: Database) {
    for index in PAIRS.indexes(args.count()) {
        let value = Operand::Input(args.span(index + 1));
        batch.push(database, Operand::Input(args.span(index)), Action::Write { value, expiry: None });
    }
}

fn plan_msetnx(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    check_pairs(planning, args, "msetnx")?;
    for index in PAIRS.indexes(args.count()) {
        planning.push_op(args, index, Action::Stat);
    }
    Ok(())
}

fn finish_msetnx(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.phase == 1 {
        finishing.reply.integer(1);
        return FinishResult::Done;
    }
    if (finishing.first..finishing.end).any(|index| finishing.batch.found(index).is_some()) {
        finishing.reply.integer(0);
        return FinishResult::Done;
    }
    push_writes(finishing.batch, finishing.args, finishing.session.database);
    FinishResult::More
}

/// Returns the indexes of the keys and values of MSETEX, and its options.
fn parse_msetex(args: Args<'_>) -> Result<(Range<usize>, SetOptions)> {
    let count = parse_i64(args.get(1)).filter(|count| (1..=i64::from(i32::MAX)).contains(count));
    let end = 2 + 2 * count.ok_or(CommandError::text("ERR invalid numkeys value"))? as usize;
    if end > args.count() {
        return Err(CommandError::text("ERR wrong number of key-value pairs"));
    }
    Ok((2..end, SetOptions::parse(args, end, SetOptions::take_msetex)?))
}

fn plan_msetex(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (pairs, options) = parse_msetex(args)?;
    options.deadline(args, planning.batch.now_ms(), "msetex")?;
    for index in pairs.step_by(2) {
        planning.check_pair(args.get(index), args.get(index + 1).len())?;
        if options.condition != Condition::Always {
            planning.push_op(args, index, Action::Stat);
        }
    }
    Ok(())
}

fn finish_msetex(finishing: &mut FinishContext<'_>) -> FinishResult {
    if finishing.phase == 1 {
        finishing.reply.integer(1);
        return FinishResult::Done;
    }
    push_msetex_writes(finishing).unwrap_or_else(|error| finishing.fail(&error))
}

/// Plans the writes if every key meets the condition, and replies otherwise.
fn push_msetex_writes(finishing: &mut FinishContext<'_>) -> Result<FinishResult> {
    let args = finishing.args;
    let (pairs, options) = parse_msetex(args)?;
    let is_met = |index| finishing.batch.found(index).is_some() == (options.condition == Condition::Present);
    if options.condition != Condition::Always && !(finishing.first..finishing.end).all(is_met) {
        finishing.reply.integer(0);
        return Ok(FinishResult::Done);
    }
    let expiry = options.deadline(args, finishing.batch.now_ms(), "msetex")?;
    // A key may be named twice, so the condition is not checked again.
    let options = SetOptions { condition: Condition::Always, ..options };
    for index in pairs.step_by(2) {
        if let TtlChange::Set { form, .. } = options.ttl {
            form.begin(finishing.batch);
        }
        let value = Operand::Input(args.span(index + 1));
        let action = match options.ttl {
            TtlChange::Keep => Action::Change(set, set_params(options, None, value)),
            _ => Action::Write { value, expiry },
        };
        finishing.batch.push(finishing.session.database, Operand::Input(args.span(index)), action);
    }
    Ok(FinishResult::More)
}
