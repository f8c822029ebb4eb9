//! Key TTLs: EXPIRE, TTL, their variants, and PERSIST.
//!
//! An expiry is part of a version, so setting or removing one rewrites the value as an update under the key's lock. As
//! in Redis, an expiry that is not in the future deletes the key immediately and counts as set.

use annulus_base::types::Args;
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Params, Reach};

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange, PlanFn};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    setter("expire key seconds [NX | XX | GT | LT]", plan_expire, "1.0.0", "Sets the TTL of a key in seconds."),
    setter(
        "pexpire key milliseconds [NX | XX | GT | LT]",
        plan_pexpire,
        "2.6.0",
        "Sets the TTL of a key in milliseconds.",
    ),
    setter(
        "expireat key unix-time-seconds [NX | XX | GT | LT]",
        plan_expireat,
        "1.2.0",
        "Sets the expiry of a key to a Unix time in seconds.",
    ),
    setter(
        "pexpireat key unix-time-milliseconds [NX | XX | GT | LT]",
        plan_pexpireat,
        "2.6.0",
        "Sets the expiry of a key to a Unix time in milliseconds.",
    ),
    getter("ttl key", finish_ttl, "1.0.0", "Returns the TTL of a key in seconds: -1 if none, -2 if no such key.")
        .also(CommandFlags::NO_TOUCH),
    getter(
        "pttl key",
        finish_pttl,
        "2.6.0",
        "Returns the TTL of a key in milliseconds: -1 if none, -2 if no such key.",
    )
    .also(CommandFlags::NO_TOUCH),
    getter("expiretime key", finish_expiretime, "7.0.0", "Returns the expiry of a key as a Unix time in seconds.")
        .also(CommandFlags::NO_TOUCH),
    getter(
        "pexpiretime key",
        finish_pexpiretime,
        "7.0.0",
        "Returns the expiry of a key as a Unix time in milliseconds.",
    )
    .also(CommandFlags::NO_TOUCH),
    Command::new("persist key", 2, SETS, (plan_persist, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW update"])
        .docs(CommandGroup::Generic, "2.2.0", "Removes the TTL of a key."),
];

const SETS: CommandFlags = CommandFlags::WRITE.with(CommandFlags::FAST).with(CommandFlags::IGNORES_VALUES);

const fn setter(usage: &'static str, plan: PlanFn, since: &'static str, summary: &'static str) -> Command {
    Command::new(usage, -3, SETS, (plan, finish_answer)).keys(KeyRange::ONE).key_flags(&["RW update"]).docs(
        CommandGroup::Generic,
        since,
        summary,
    )
}

const fn getter(
    usage: &'static str,
    finish: crate::command::FinishFn,
    since: &'static str,
    summary: &'static str,
) -> Command {
    let flags = CommandFlags::READONLY.with(CommandFlags::FAST).with(CommandFlags::IGNORES_VALUES);
    Command::new(usage, 2, flags, (plan_lookup, finish)).keys(KeyRange::ONE).docs(CommandGroup::Generic, since, summary)
}

/// The name, unit and origin of one EXPIRE variant.
struct ExpireVariant {
    name: &'static str,
    unit_ms: i64,
    origin: Origin,
}

/// The origin of an EXPIRE time.
enum Origin {
    Now,
    Epoch,
}

/// A set of EXPIRE conditions.
#[derive(Clone, Copy)]
struct Conditions(i64);

/// Only if the key has no expiry.
const NX: i64 = 1;
/// Only if the key has an expiry.
const XX: i64 = 2;
/// Only if the new expiry is later. No expiry counts as infinitely late.
const GT: i64 = 4;
/// Only if the new expiry is earlier.
const LT: i64 = 8;

impl Conditions {
    fn parse(args: Args<'_>) -> Result<Conditions> {
        let mut set = 0;
        for option in args.iter() {
            let names = [("NX", NX), ("XX", XX), ("GT", GT), ("LT", LT)];
            match names.iter().find(|(name, _)| is_word(option, name)) {
                Some((_, condition)) => set |= condition,
                None => return Err(CommandError::quoting("ERR Unsupported option ", option, "")),
            }
        }
        if set & NX != 0 && set & (XX | GT | LT) != 0 {
            return Err(CommandError::text("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if set & (GT | LT) == GT | LT {
            return Err(CommandError::text("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(Conditions(set))
    }

    /// Whether the expiry may be changed from `current` to `when`.
    fn allow(self, current: Option<u64>, when: i64) -> bool {
        let has = |condition| self.0 & condition != 0;
        match current.map(|at_ms| i64::try_from(at_ms).unwrap_or(i64::MAX)) {
            None => !has(XX) && !has(GT),
            Some(current) => !has(NX) && (!has(GT) || when > current) && (!has(LT) || when < current),
        }
    }
}

fn plan_expire(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_variant(planning, args, &ExpireVariant { name: "expire", unit_ms: 1000, origin: Origin::Now })
}

fn plan_pexpire(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_variant(planning, args, &ExpireVariant { name: "pexpire", unit_ms: 1, origin: Origin::Now })
}

fn plan_expireat(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_variant(planning, args, &ExpireVariant { name: "expireat", unit_ms: 1000, origin: Origin::Epoch })
}

fn plan_pexpireat(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_variant(planning, args, &ExpireVariant { name: "pexpireat", unit_ms: 1, origin: Origin::Epoch })
}

fn plan_variant(planning: &mut PlanContext<'_>, args: Args<'_>, form: &ExpireVariant) -> Result<()> {
    let conditions = Conditions::parse(args.from(3))?;
    let amount = integer(args.get(2))?;
    let origin_ms = match form.origin {
        Origin::Now => i64::try_from(planning.batch.begin_ttl()).unwrap_or(i64::MAX),
        Origin::Epoch => 0,
    };
    let when = amount.checked_mul(form.unit_ms).and_then(|when| when.checked_add(origin_ms));
    let when = when.ok_or_else(|| CommandError::invalid_expire(form.name))?;
    let params = Params { kind: None, numbers: [when, conditions.0, 0], reach: Reach::Nothing, ..Params::default() };
    planning.push_op(args, 1, Action::Change(set_expiry, params));
    Ok(())
}

fn set_expiry(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [when, conditions, _] = inputs.numbers;
    if !current.is_some_and(|current| Conditions(conditions).allow(current.expiry, when)) {
        draft.answer = Answer::Integer(0);
        return Effect::Keep;
    }
    draft.answer = Answer::Integer(1);
    match u64::try_from(when) {
        Ok(when) if when > inputs.now_ms => {
            draft.expiry = Some(when);
            Effect::Touch
        }
        _ => Effect::Remove,
    }
}

fn plan_persist(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(
        args,
        1,
        Action::Change(remove_expiry, Params { kind: None, reach: Reach::Nothing, ..Params::default() }),
    );
    Ok(())
}

fn remove_expiry(current: Option<Current<'_>>, _: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let expires = current.is_some_and(|current| current.expiry.is_some());
    draft.answer = Answer::Integer(i64::from(expires));
    draft.expiry = None;
    if expires { Effect::Touch } else { Effect::Keep }
}

fn finish_answer(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

fn plan_lookup(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::Stat);
    Ok(())
}

/// Replies -2 for a missing key, -1 for a key without expiry, and otherwise `show(expiry, now)`, both in milliseconds.
fn reply_expiry(finishing: &mut FinishContext<'_>, show: impl Fn(u64, u64) -> u64) -> FinishResult {
    let shown = match finishing.batch.found(finishing.first).map(|found| found.expiry) {
        None => -2,
        Some(None) => -1,
        Some(Some(at_ms)) => show(at_ms, finishing.batch.now_ms()) as i64,
    };
    finishing.reply.integer(shown);
    FinishResult::Done
}

/// Rounds milliseconds to the nearest second.
fn seconds(milliseconds: u64) -> u64 {
    milliseconds.saturating_add(500) / 1000
}

fn finish_ttl(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_expiry(finishing, |at_ms, now_ms| seconds(at_ms.saturating_sub(now_ms)))
}

fn finish_pttl(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_expiry(finishing, u64::saturating_sub)
}

fn finish_expiretime(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_expiry(finishing, |at_ms, _| seconds(at_ms))
}

fn finish_pexpiretime(finishing: &mut FinishContext<'_>) -> FinishResult {
    reply_expiry(finishing, |at_ms, _| at_ms)
}

#[cfg(test)]
mod tests {
    use super::{Conditions, GT, LT, NX, XX, seconds};

    #[test]
    fn conditions_compare_with_the_current_expiry() {
        for (set, none, later, same, earlier) in [
            (0, true, true, true, true),
            (NX, true, false, false, false),
            (XX, false, true, true, true),
            (GT, false, true, false, false),
            (LT, true, false, false, true),
            (XX | GT, false, true, false, false),
            (XX | LT, false, false, false, true),
        ] {
            let allow = |current, when| Conditions(set).allow(current, when);
            let allowed = (allow(None, 5), allow(Some(5), 6), allow(Some(5), 5), allow(Some(5), -4));
            assert_eq!(allowed, (none, later, same, earlier), "conditions {set}");
        }
    }

    #[test]
    fn seconds_are_rounded() {
        for (milliseconds, expected) in
            [(0, 0), (499, 0), (500, 1), (1499, 1), (i64::MAX as u64, 9_223_372_036_854_776)]
        {
            assert_eq!(seconds(milliseconds), expected);
        }
    }
}
