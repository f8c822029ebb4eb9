//! HGETDEL, HGETEX and HSETEX: reads and writes of hash fields combined with deletion or a TTL change.
//!
//! Source: the Redis 8.0 documentation and the expectations of its tests.

use annulus_base::codec::{put_item, put_null};
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Answer, Current, Draft, Effect, Inputs, Reach};
use annulus_model::collection::{Element, ElementSet, HashCodec};

use crate::command::arguments::{ExpiryForm, integer, is_word};
use crate::command::collections::try_update;
use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};
use crate::command::hashes::expiry::{NOT_POSITIVE, parse_deadline, parse_fields, plan_field_update, update_fields};
use crate::command::hashes::{DELETE, WRITE, finish_answer, get_many, pairs, plan_store};
use crate::command::map::{effect_after_removal, open, plan_read};
use crate::command::table::{Command, CommandGroup, KeyRange};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("hgetdel key FIELDS numfields field ...", -5, DELETE, (plan_get_delete, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW access delete"])
        .docs(CommandGroup::Hash, SINCE, "Returns the values of fields and deletes them."),
    Command::new(
        "hgetex key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] \
         FIELDS numfields field ...",
        -5,
        DELETE,
        (plan_get, finish_answer),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::Hash, SINCE, "Returns the values of fields and sets or removes their expiry."),
    Command::new(
        "hsetex key [FNX | FXX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
         PXAT unix-time-milliseconds | KEEPTTL] FIELDS numfields (field value) ...",
        -6,
        WRITE,
        (plan_set, finish_answer),
    )
    .keys(KeyRange::ONE)
    .key_flags(&["RW update"])
    .docs(CommandGroup::Hash, SINCE, "Sets hash fields, optionally with conditions and an expiry."),
];

const SINCE: &str = "8.0.0";

fn plan_get_delete(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let fields = parse_fields(args, 2, NOT_POSITIVE)?;
    plan_field_update(planning, args, (get_and_delete, [0; 3]), (Reach::Names, fields))
}

fn get_and_delete(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    try_update(draft, |draft| {
        update_fields(current, inputs, draft, |field, arena| put_value(field.take(), inputs, arena))
    })
}

fn put_value(field: Option<Element<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) {
    match field {
        Some(field) => put_item(arena, &inputs.value_of(&field)),
        None => put_null(arena),
    }
}

/// Parses the expiry option at argument `at` into a deadline. Returns `None` if the argument is not an expiry option.
fn parse_expiry_option(
    planning: &mut PlanContext<'_>,
    args: Args<'_>,
    at: usize,
    command: &str,
) -> Option<Result<i64>> {
    let count = match ExpiryForm::from_option(args.get(at))? {
        ExpiryForm::Seconds => (1000, planning.batch.begin_ttl() as i64),
        ExpiryForm::Milliseconds => (1, planning.batch.begin_ttl() as i64),
        ExpiryForm::AtSeconds => (1000, 0),
        ExpiryForm::AtMilliseconds => (1, 0),
    };
    Some(parse_deadline(args.get(at + 1), count, command))
}

/// The deadline that stands for `HGETEX PERSIST`.
const NEVER: i64 = -1;

fn plan_get(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if is_word(args.get(2), "PERSIST") {
        let fields = parse_fields(args, 3, NOT_POSITIVE)?;
        return plan_field_update(planning, args, (get_and_expire, [NEVER, 0, 0]), (Reach::Names, fields));
    }
    match parse_expiry_option(planning, args, 2, "hgetex") {
        Some(deadline) => {
            let (deadline, fields) = (deadline?, parse_fields(args, 4, NOT_POSITIVE)?);
            plan_field_update(planning, args, (get_and_expire, [deadline, 0, 0]), (Reach::Names, fields))
        }
        None => {
            let operand = planning.pack(parse_fields(args, 2, NOT_POSITIVE)?);
            plan_read(planning, args, (get_many, ValueKind::Hash), (Reach::Names, operand))
        }
    }
}

fn get_and_expire(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [deadline, ..] = inputs.numbers;
    let expiry =
        Some(deadline).filter(|deadline| *deadline != NEVER).map(|deadline| inputs.slew.to_node_ms(deadline as u64));
    let is_past = deadline != NEVER && deadline as u64 <= inputs.now_ms;
    try_update(draft, |draft| {
        update_fields(current, inputs, draft, |field, arena| {
            put_value(*field, inputs, arena);
            *field = field.filter(|_| !is_past).map(|field| Element { expiry, ..field });
        })
    })
}

// The numbers of `set` are the deadline (0 for none), one of these conditions, and whether fields keep their TTL.
const NONE_EXIST: i64 = 1;
const ALL_EXIST: i64 = 2;

fn plan_set(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let (mut deadline, mut condition, mut keeps_ttl, mut at) = (None, 0, false, 2);
    while !is_word(args.get(at), "FIELDS") {
        let conditions = [("FNX", NONE_EXIST), ("FXX", ALL_EXIST)];
        let is_keep = is_word(args.get(at), "KEEPTTL");
        if at >= args.count() {
            return Err(CommandError::wrong_arity(None, "hsetex"));
        } else if let Some((_, number)) = conditions.iter().find(|(word, _)| is_word(args.get(at), word)) {
            if condition != 0 {
                return Err(CommandError::text("ERR Only one of FXX or FNX arguments can be specified"));
            }
            condition = *number;
        } else if is_keep || ExpiryForm::from_option(args.get(at)).is_some() {
            if keeps_ttl || deadline.is_some() {
                return Err(CommandError::text(
                    "ERR Only one of EX, PX, EXAT, PXAT or KEEPTTL arguments can be specified",
                ));
            }
            keeps_ttl = is_keep;
            deadline = parse_expiry_option(planning, args, at, "hsetex").transpose()?;
            at += usize::from(!is_keep);
        } else {
            return Err(CommandError::quoting("ERR unknown argument: ", args.get(at), ""));
        }
        at += 1;
    }
    let count = integer(args.get(at + 1)).ok().filter(|count| *count > 0);
    let count = count.ok_or(CommandError::text("ERR invalid number of fields"))?;
    let fields = args.from(at + 2);
    if count.checked_mul(2) != Some(fields.count() as i64) {
        return Err(CommandError::wrong_arity(None, "hsetex"));
    }
    // 0 means no expiry, so use 1, which is equally far in the past.
    let deadline = deadline.map_or(0, |deadline| deadline.max(1));
    plan_store(planning, args, (set, [deadline, condition, i64::from(keeps_ttl)]), fields)
}

/// Sets the fields if the condition is met, and answers whether it was.
fn set(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [deadline, condition, keeps_ttl] = inputs.numbers;
    try_update(draft, |draft| {
        let (hash, given) = (open::<HashCodec>(current)?, pairs(inputs));
        let before = hash.get_all(&given)?;
        let is_met = match condition {
            NONE_EXIST => before.iter().all(Option::is_none),
            ALL_EXIST => before.iter().all(Option::is_some),
            _ => true,
        };
        draft.answer = Answer::Integer(i64::from(is_met));
        if !is_met {
            return Ok(Effect::Keep);
        }
        if deadline > 0 && deadline as u64 <= inputs.now_ms {
            draft.has_side_effect = true;
            return Ok(effect_after_removal(hash.remove_all(&given, draft.value)?, hash.len()));
        }
        let expiry = (deadline > 0).then(|| inputs.slew.to_node_ms(deadline as u64));
        let kept = |before: &Option<Element<'_>>| before.filter(|_| keeps_ttl != 0).and_then(|field| field.expiry);
        let fields = given.elements().iter().zip(&before);
        let fields: ElementSet<'_> =
            fields.map(|(field, before)| Element { expiry: expiry.or(kept(before)), ..*field }).collect();
        hash.insert_all(&fields, draft.value)?;
        Ok(Effect::Write)
    })
}
