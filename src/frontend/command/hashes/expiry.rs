//! Field TTLs: HEXPIRE, HTTL, their variants, and HPERSIST.
//!
//! Fields are processed in order, each as if it came in a separate command. A field whose new expiry is not in the
//! future is deleted.
//!
//! Source: the Redis 7.4 documentation and the expectations of its tests.

use annulus_base::codec::{Items, put_item};
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Change, Current, Draft, Effect, Inputs, Params, Reach};
use annulus_model::collection::{Element, ElementSet, HashCodec, Unreadable};
use annulus_resp::parse_i64;

use crate::command::arguments::{integer, is_word};
use crate::command::collections::{try_read, try_update};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::hashes::DELETE;
use crate::command::limits::{MAX_REPLY_BYTES, REPLY_TOO_LARGE};
use crate::command::map::{effect_after_removal, names, open};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange, PlanFn};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    setter(
        "hexpire key seconds [NX | XX | GT | LT] FIELDS numfields field ...",
        plan_expire,
        "Sets the TTL of hash fields in seconds.",
    ),
    setter(
        "hpexpire key milliseconds [NX | XX | GT | LT] FIELDS numfields field ...",
        plan_pexpire,
        "Sets the TTL of hash fields in milliseconds.",
    ),
    setter(
        "hexpireat key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field ...",
        plan_expireat,
        "Sets the expiry of hash fields to a Unix time in seconds.",
    ),
    setter(
        "hpexpireat key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field ...",
        plan_pexpireat,
        "Sets the expiry of hash fields to a Unix time in milliseconds.",
    ),
    Command::new("hpersist key FIELDS numfields field ...", -5, DELETE, (plan_persist, finish_numbers))
        .keys(KeyRange::ONE)
        .key_flags(&["RW update"])
        .docs(CommandGroup::Hash, SINCE, "Removes the TTL of hash fields."),
    getter(
        "httl key FIELDS numfields field ...",
        plan_ttl,
        "Returns the TTL of hash fields in seconds: -1 if none, -2 if the field does not exist.",
    ),
    getter(
        "hpttl key FIELDS numfields field ...",
        plan_pttl,
        "Returns the TTL of hash fields in milliseconds: -1 if none, -2 if the field does not exist.",
    ),
    getter(
        "hexpiretime key FIELDS numfields field ...",
        plan_expiretime,
        "Returns the expiry of hash fields as a Unix time in seconds.",
    ),
    getter(
        "hpexpiretime key FIELDS numfields field ...",
        plan_pexpiretime,
        "Returns the expiry of hash fields as a Unix time in milliseconds.",
    ),
];

const SINCE: &str = "7.4.0";

const fn setter(usage: &'static str, plan: PlanFn, summary: &'static str) -> Command {
    let flags = DELETE.with(CommandFlags::DENYOOM);
    Command::new(usage, -6, flags, (plan, finish_numbers)).keys(KeyRange::ONE).key_flags(&["RW update"]).docs(
        CommandGroup::Hash,
        SINCE,
        summary,
    )
}

const fn getter(usage: &'static str, plan: PlanFn, summary: &'static str) -> Command {
    let flags = CommandFlags::READONLY.with(CommandFlags::FAST);
    Command::new(usage, -5, flags, (plan, finish_numbers)).keys(KeyRange::ONE).docs(CommandGroup::Hash, SINCE, summary)
}

// Reply codes for one field.
const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;
const NOT_DONE: i64 = 0;
const DONE: i64 = 1;
const DELETED: i64 = 2;

/// Redis's latest allowed field expiry, in milliseconds since the Unix epoch.
const MAX_EXPIRY_MS: i64 = (1 << 46) - 1;

pub(super) const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";

/// Parses `FIELDS numfields` at argument `at` and returns the fields that follow.
pub(super) fn parse_fields<'a>(args: Args<'a>, at: usize, not_positive: &'static str) -> Result<Args<'a>> {
    if !is_word(args.get(at), "FIELDS") {
        return Err(CommandError::text("ERR Mandatory argument FIELDS is missing or not at the right position"));
    }
    let count = integer(args.get(at + 1)).ok().and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    let (count, fields) = (count.ok_or(CommandError::text(not_positive))?, args.from(at + 2));
    if fields.count() != count {
        return Err(CommandError::text("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok(fields)
}

/// Parses `argument`, which counts units of `unit_ms` from `origin_ms`, into a deadline. `command` is used in the error
/// text.
pub(super) fn parse_deadline(argument: &[u8], (unit_ms, origin_ms): (i64, i64), command: &str) -> Result<i64> {
    let amount = integer(argument)?;
    if amount < 0 {
        return Err(CommandError::text("ERR invalid expire time, must be >= 0"));
    }
    let deadline = amount.checked_mul(unit_ms).and_then(|span| span.checked_add(origin_ms));
    deadline.filter(|deadline| *deadline <= MAX_EXPIRY_MS).ok_or_else(|| CommandError::invalid_expire(command))
}

fn plan_expire(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let now_ms = planning.batch.begin_ttl() as i64;
    plan_at(planning, args, ("hexpire", 1000, now_ms))
}

fn plan_pexpire(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let now_ms = planning.batch.begin_ttl() as i64;
    plan_at(planning, args, ("hpexpire", 1, now_ms))
}

fn plan_expireat(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_at(planning, args, ("hexpireat", 1000, 0))
}

fn plan_pexpireat(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_at(planning, args, ("hpexpireat", 1, 0))
}

// Conditions: the field has no expiry; it has one; the new expiry is later; it is earlier.
const NX: i64 = 1;
const XX: i64 = 2;
const GT: i64 = 3;
const LT: i64 = 4;

fn plan_at(planning: &mut PlanContext<'_>, args: Args<'_>, (name, unit_ms, origin_ms): (&str, i64, i64)) -> Result<()> {
    let deadline = parse_deadline(args.get(2), (unit_ms, origin_ms), name)?;
    let conditions = [("NX", NX), ("XX", XX), ("GT", GT), ("LT", LT)];
    let condition = conditions.into_iter().find(|(word, _)| is_word(args.get(3), word)).map_or(0, |(_, number)| number);
    let at = if condition == 0 { 3 } else { 4 };
    let fields = parse_fields(args, at, "ERR Parameter `numFields` should be greater than 0")?;
    plan_field_update(planning, args, (expire, [deadline, condition, 0]), (Reach::Names, fields))
}

/// Plans an update of the hash at argument 1. `parse_fields` contains names, or alternating names and values.
pub(super) fn plan_field_update(
    planning: &mut PlanContext<'_>,
    args: Args<'_>,
    (change, numbers): (Change, [i64; 3]),
    (reach, fields): (Reach, Args<'_>),
) -> Result<()> {
    let params =
        Params { kind: Some(ValueKind::Hash), numbers, operand: planning.pack(fields), reach, has_uploads: false };
    planning.push_op(args, 1, Action::Change(change, params));
    Ok(())
}

/// Calls `update_fields` for each named field, which writes its answer and may change or remove the field. Then writes
/// the resulting hash.
pub(super) fn update_fields(
    current: Option<Current<'_>>,
    inputs: &Inputs<'_>,
    draft: &mut Draft<'_>,
    visit: impl Fn(&mut Option<Element<'_>>, &mut Vec<u8>),
) -> std::result::Result<Effect, Unreadable> {
    let (hash, wanted) = (open::<HashCodec>(current)?, names(inputs));
    let before = hash.get_all(&wanted)?;
    let (mut after, start) = (before.clone(), draft.arena.len());
    for name in inputs.items().flatten() {
        if let Some(field) = wanted.index_of(name).and_then(|index| after.get_mut(index)) {
            visit(field, draft.arena);
        }
        if draft.arena.len() - start > MAX_REPLY_BYTES {
            draft.arena.truncate(start);
            draft.answer = REPLY_TOO_LARGE.to_answer(draft.arena);
            return Ok(Effect::Keep);
        }
    }
    draft.answer = Answer::list_from(start, draft.arena);
    let pairs = || before.iter().zip(&after).filter(|(before, after)| before != after);
    let (gone, new): (ElementSet<'_>, ElementSet<'_>) = (
        pairs().filter(|(_, after)| after.is_none()).filter_map(|(before, _)| *before).collect(),
        pairs().filter_map(|(_, after)| *after).collect(),
    );
    // A command either deletes all the fields it changes or deletes none.
    if new.is_empty() {
        draft.has_side_effect = !gone.is_empty();
        return Ok(effect_after_removal(hash.remove_all(&gone, draft.value)?, hash.len()));
    }
    hash.insert_all(&new, draft.value)?;
    Ok(Effect::Write)
}

fn put_number(arena: &mut Vec<u8>, number: i64) {
    put_item(arena, number.to_string().as_bytes());
}

/// Replies with the answered list as an array of integers.
fn finish_numbers(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Answer::List(span) = finishing.answer(0) else { return finishing.reply_answer(0) };
    let numbers = Items::new(finishing.batch.bytes(span));
    finishing.reply.array(numbers.count());
    numbers.flatten().for_each(|number| finishing.reply.integer(parse_i64(number).unwrap_or_default()));
    FinishResult::Done
}

fn expire(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [deadline, condition, _] = inputs.numbers;
    let expiry = inputs.slew.to_node_ms(deadline as u64);
    let allows = |current: Option<u64>| match condition {
        NX => current.is_none(),
        XX => current.is_some(),
        GT => current.is_some_and(|current| expiry > current),
        LT => current.is_none_or(|current| expiry < current),
        _ => true,
    };
    let is_past = deadline as u64 <= inputs.now_ms;
    try_update(draft, |draft| {
        update_fields(current, inputs, draft, |field, arena| {
            let done = match field {
                None => NO_FIELD,
                Some(field) if !allows(field.expiry) => NOT_DONE,
                Some(_) if is_past => DELETED,
                Some(field) => {
                    field.expiry = Some(expiry);
                    DONE
                }
            };
            if done == DELETED {
                *field = None;
            }
            put_number(arena, done);
        })
    })
}

fn plan_persist(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let fields = parse_fields(args, 2, NOT_POSITIVE)?;
    plan_field_update(planning, args, (persist, [0; 3]), (Reach::Names, fields))
}

fn persist(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        update_fields(current, inputs, draft, |field, arena| {
            let done = match field {
                None => NO_FIELD,
                Some(field) => field.expiry.take().map_or(NO_EXPIRY, |_| DONE),
            };
            put_number(arena, done);
        })
    })
}

// The origin of a reported expiry.
const FROM_NOW: i64 = 0;
const SINCE_1970: i64 = 1;

fn plan_ttl(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read_ttl(planning, args, [1000, FROM_NOW, 0])
}

fn plan_pttl(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read_ttl(planning, args, [1, FROM_NOW, 0])
}

fn plan_expiretime(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read_ttl(planning, args, [1000, SINCE_1970, 0])
}

fn plan_pexpiretime(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read_ttl(planning, args, [1, SINCE_1970, 0])
}

fn plan_read_ttl(planning: &mut PlanContext<'_>, args: Args<'_>, numbers: [i64; 3]) -> Result<()> {
    let operand = planning.pack(parse_fields(args, 2, NOT_POSITIVE)?);
    let params = Params { kind: Some(ValueKind::Hash), numbers, operand, reach: Reach::Names, has_uploads: false };
    planning.push_op(args, 1, Action::Examine(read_ttl, params));
    Ok(())
}

fn read_ttl(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let [unit_ms, origin, _] = inputs.numbers;
    let origin_ms = if origin == FROM_NOW { inputs.now_ms } else { 0 };
    try_read(|| {
        let (wanted, start) = (names(inputs), arena.len());
        let found = open::<HashCodec>(current)?.get_all(&wanted)?;
        for name in inputs.items().flatten() {
            let field = wanted.index_of(name).and_then(|index| found.get(index).copied().flatten());
            let ttl = field.map_or(NO_FIELD, |field| {
                let left = |expiry| inputs.slew.to_wall_ms(expiry).saturating_sub(origin_ms) as i64;
                // Round up, so that a field with up to a second left reports one.
                field.expiry.map_or(NO_EXPIRY, |expiry| (left(expiry) + unit_ms - 1) / unit_ms)
            });
            put_number(arena, ttl);
        }
        Ok(Answer::list_from(start, arena))
    })
}
