//! Commands on whole strings: SET and its legacy variants, GET, GETSET, GETDEL and GETEX.
//!
//! An unconditional SET is a blind write. Any command that reads the old value first is an update under the key's lock.
//!
//! Invariant: an expiry in the past leaves no key; it deletes the existing one.
//!
//! Source: Redis 7.0.15 `t_string.c`. Options are checked in the same order, and the expiry of GETEX only if the key
//! exists. IFEQ is as in Valkey 9, and the other comparisons as in Redis 8.4.

pub(super) mod bitfield;
pub(super) mod bitmap;
pub(super) mod bitop;
pub(super) mod compare;
pub(super) mod increx;
pub(super) mod lcs;
pub(super) mod multi;
pub(super) mod numbers;
pub(super) mod pages;
pub(super) mod ranges;

use annulus_base::codec::put_item;
use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Found, Inputs, Operand, Outcome, Params, Reach};

use crate::command::arguments::{ExpiryForm, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::role::CommandRole;
use crate::command::strings::compare::Comparison;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const WRITE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::DENYOOM);
const FAST_WRITE: CommandFlags = WRITE.with(CommandFlags::FAST);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new("get key", 2, CommandFlags::READONLY.with(CommandFlags::FAST), (plan_get, finish_get))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::String, "1.0.0", "Returns the value of a key."),
    Command::new(
        "set key value [NX | XX | IFEQ ifeq-value | IFNE ifne-value | IFDEQ ifdeq-digest | IFDNE ifdne-digest] [GET] \
         [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
        -3,
        WRITE,
        (plan_set, finish_set),
    )
    .also(CommandFlags::IGNORES_VALUES)
    .role(CommandRole::Set)
    .keys(KeyRange::ONE)
    .key_flags(&["RW access update variable_flags"])
    .docs(CommandGroup::String, "1.0.0", "Sets the value of a key, optionally with conditions and an expiry."),
    Command::new("setnx key value", 3, FAST_WRITE, (plan_setnx, finish_setnx))
        .also(CommandFlags::IGNORES_VALUES)
        .keys(KeyRange::ONE)
        .key_flags(&["OW insert"])
        .docs(CommandGroup::String, "1.0.0", "Sets the value of a key that does not exist yet."),
    Command::new("setex key seconds value", 4, WRITE, (plan_setex, finish_set))
        .also(CommandFlags::PLAIN_WRITE.with(CommandFlags::IGNORES_VALUES))
        .keys(KeyRange::ONE)
        .key_flags(&["OW update"])
        .docs(CommandGroup::String, "2.0.0", "Sets the value of a key and its TTL in seconds."),
    Command::new("psetex key milliseconds value", 4, WRITE, (plan_psetex, finish_set))
        .also(CommandFlags::PLAIN_WRITE.with(CommandFlags::IGNORES_VALUES))
        .keys(KeyRange::ONE)
        .key_flags(&["OW update"])
        .docs(CommandGroup::String, "2.6.0", "Sets the value of a key and its TTL in milliseconds."),
    Command::new("getset key value", 3, FAST_WRITE, (plan_getset, finish_answer)).keys(KeyRange::ONE).docs(
        CommandGroup::String,
        "1.0.0",
        "Sets the value of a key and returns the old one.",
    ),
    Command::new("getdel key", 2, CommandFlags::WRITE.with(CommandFlags::FAST), (plan_getdel, finish_answer))
        .keys(KeyRange::ONE)
        .key_flags(&["RW access delete"])
        .docs(CommandGroup::String, "6.2.0", "Returns the value of a key and deletes it."),
    Command::new(
        "getex key [EX seconds | PX milliseconds | EXAT unix-time-seconds | \
         PXAT unix-time-milliseconds | PERSIST]",
        -2,
        CommandFlags::WRITE.with(CommandFlags::FAST),
        (plan_getex, finish_getex),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::String, "6.2.0", "Returns the value of a key and sets or removes its expiry."),
];

fn plan_get(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::Read);
    Ok(())
}

fn finish_get(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_value(0)
}

fn finish_answer(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

/// The condition under which a value is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Condition {
    /// Unconditionally.
    #[default]
    Always,
    /// `NX`: only if the key does not exist.
    Absent,
    /// `XX`: only if it exists.
    Present,
    /// Only if its value compares so with the argument at `index`.
    Compared { comparison: Comparison, index: usize },
}

impl Condition {
    /// The index of the argument that the value is compared with.
    fn compared_index(self) -> Option<usize> {
        match self {
            Condition::Compared { index, .. } => Some(index),
            _ => None,
        }
    }
}

/// How a command changes a key's expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TtlChange {
    /// No option was given: SET removes the expiry, GETEX keeps it.
    #[default]
    Unspecified,
    /// `KEEPTTL`.
    Keep,
    /// `PERSIST`.
    Remove,
    /// Set it from the argument at `index`.
    Set { form: ExpiryForm, index: usize },
}

/// What SET replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SetReply {
    /// Whether the value was written.
    #[default]
    Done,
    /// `GET`: the old value.
    Old,
}

/// The options of SET, MSETEX and GETEX.
#[derive(Clone, Copy, Debug, Default)]
struct SetOptions {
    condition: Condition,
    ttl: TtlChange,
    reply: SetReply,
}

impl SetOptions {
    fn parse_set(args: Args<'_>) -> Result<SetOptions> {
        SetOptions::parse(args, 3, SetOptions::take_set)
    }

    fn parse_getex(args: Args<'_>) -> Result<SetOptions> {
        SetOptions::parse(args, 2, SetOptions::take_getex)
    }

    /// Parses the options starting at argument `first`: expiries, and those that `take` accepts. It returns the number
    /// of arguments that it has used.
    fn parse(args: Args<'_>, first: usize, take: fn(&mut SetOptions, Args<'_>, usize) -> usize) -> Result<SetOptions> {
        let mut options = SetOptions::default();
        let mut index = first;
        while index < args.count() {
            let taken = take(&mut options, args, index);
            if taken == 0 {
                let form = ExpiryForm::from_option(args.get(index)).filter(|_| index + 1 < args.count());
                options.expire(form.ok_or(CommandError::SYNTAX)?, index + 1)?;
                index += 2;
            }
            index += taken;
        }
        Ok(options)
    }

    fn take_set(&mut self, args: Args<'_>, index: usize) -> usize {
        let argument = args.get(index);
        let may_compare = self.condition == Condition::Always && index + 1 < args.count();
        if is_word(argument, "NX") && matches!(self.condition, Condition::Always | Condition::Absent) {
            self.condition = Condition::Absent;
        } else if is_word(argument, "XX") && matches!(self.condition, Condition::Always | Condition::Present) {
            self.condition = Condition::Present;
        } else if is_word(argument, "GET") {
            self.reply = SetReply::Old;
        } else if is_word(argument, "KEEPTTL") && matches!(self.ttl, TtlChange::Unspecified | TtlChange::Keep) {
            self.ttl = TtlChange::Keep;
        } else if may_compare && let Some(comparison) = Comparison::parse(argument) {
            self.condition = Condition::Compared { comparison, index: index + 1 };
            return 2;
        } else {
            return 0;
        }
        1
    }

    fn take_msetex(&mut self, args: Args<'_>, index: usize) -> usize {
        let is_known = ["NX", "XX", "KEEPTTL"].into_iter().any(|word| is_word(args.get(index), word));
        if is_known { self.take_set(args, index) } else { 0 }
    }

    fn take_getex(&mut self, args: Args<'_>, index: usize) -> usize {
        let is_taken =
            is_word(args.get(index), "PERSIST") && matches!(self.ttl, TtlChange::Unspecified | TtlChange::Remove);
        if is_taken {
            self.ttl = TtlChange::Remove;
        }
        usize::from(is_taken)
    }

    /// Records an expiry option. As in Redis, one form may be repeated and the last counts, but two different forms are
    /// an error.
    fn expire(&mut self, form: ExpiryForm, index: usize) -> Result<()> {
        match self.ttl {
            TtlChange::Unspecified => {}
            TtlChange::Set { form: earlier, .. } if earlier == form => {}
            _ => return Err(CommandError::SYNTAX),
        }
        self.ttl = TtlChange::Set { form, index };
        Ok(())
    }

    /// Like [`SetOptions::deadline`], for the operation that is planned next.
    fn plan_deadline(&self, planning: &mut PlanContext<'_>, args: Args<'_>, command: &str) -> Result<Option<u64>> {
        let TtlChange::Set { form, .. } = self.ttl else { return Ok(None) };
        self.deadline(args, form.begin(planning.batch), command)
    }

    /// Returns the expiry to set, in milliseconds since the Unix epoch.
    fn deadline(&self, args: Args<'_>, now_ms: u64, command: &str) -> Result<Option<u64>> {
        match self.ttl {
            TtlChange::Set { form, index } => form.parse_deadline(args.get(index), now_ms, command).map(Some),
            _ => Ok(None),
        }
    }
}

#[inline]
fn plan_set(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if args.count() > 3 {
        return plan_set_with_options(planning, args);
    }
    plan_write(planning, args, 2, None);
    Ok(())
}

/// Plans an unconditional write of the argument at `index`.
#[inline]
fn plan_write(planning: &mut PlanContext<'_>, args: Args<'_>, index: usize, expiry: Option<u64>) {
    let value = Operand::Input(args.span(index));
    if planning.is_upload(args.get(index)) {
        return plan_update(planning, args, index, set_params(SetOptions::default(), expiry, value));
    }
    planning.push_op(args, 1, Action::Write { value, expiry });
}

/// Plans [`set`] for the value at `index`.
fn plan_update(planning: &mut PlanContext<'_>, args: Args<'_>, index: usize, params: Params) {
    let has_uploads = planning.is_upload(args.get(index));
    planning.push_op(args, 1, Action::Change(set, Params { has_uploads, ..params }));
}

fn plan_set_with_options(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let options = SetOptions::parse_set(args)?;
    let expiry = options.plan_deadline(planning, args, "set")?;
    let value = match options.condition.compared_index() {
        None => Operand::Input(args.span(2)),
        Some(index) => {
            let mut both = Vec::new();
            [2, index].into_iter().for_each(|index| put_item(&mut both, args.get(index)));
            planning.batch.store(&both)
        }
    };
    let plain = options.condition == Condition::Always && options.reply == SetReply::Done;
    if plain && options.ttl != TtlChange::Keep {
        plan_write(planning, args, 2, expiry);
    } else {
        plan_update(planning, args, 2, set_params(options, expiry, value));
    }
    Ok(())
}

fn finish_set(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.batch.outcome(finishing.first) {
        Outcome::Changed(_) => finishing.reply_answer(0),
        _ => finishing.ok(),
    }
}

fn plan_setnx(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let options = SetOptions { condition: Condition::Absent, ..SetOptions::default() };
    plan_update(planning, args, 2, set_params(options, None, Operand::Input(args.span(2))));
    Ok(())
}

fn finish_setnx(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply.integer(i64::from(finishing.answer(0) == Answer::Ok));
    FinishResult::Done
}

fn plan_setex(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_set_for(planning, args, (ExpiryForm::Seconds, "setex"))
}

fn plan_psetex(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_set_for(planning, args, (ExpiryForm::Milliseconds, "psetex"))
}

fn plan_set_for(planning: &mut PlanContext<'_>, args: Args<'_>, command: (ExpiryForm, &str)) -> Result<()> {
    let (form, name) = command;
    let now_ms = form.begin(planning.batch);
    let expiry = form.parse_deadline(args.get(2), now_ms, name)?;
    plan_write(planning, args, 3, Some(expiry));
    Ok(())
}

fn plan_getset(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let options = SetOptions { reply: SetReply::Old, ..SetOptions::default() };
    plan_update(planning, args, 2, set_params(options, None, Operand::Input(args.span(2))));
    Ok(())
}

// The numbers of `set` are the new expiry (0 for none), the condition and the flags. Its operand is the new value, or
// for a comparison two items: the new value and the one to compare with.
const ABSENT: i64 = 1;
const PRESENT: i64 = 2;
/// The number of a [`Comparison`] is added to this.
const COMPARED: i64 = 3;
const KEEP_EXPIRY: i64 = 1;
const ANSWER_OLD: i64 = 2;

fn set_params(options: SetOptions, expiry: Option<u64>, value: Operand) -> Params {
    let condition = match options.condition {
        Condition::Always => 0,
        Condition::Absent => ABSENT,
        Condition::Present => PRESENT,
        Condition::Compared { comparison, .. } => COMPARED + comparison as i64,
    };
    let keep = if options.ttl == TtlChange::Keep { KEEP_EXPIRY } else { 0 };
    let old = if options.reply == SetReply::Old { ANSWER_OLD } else { 0 };
    // A value of any type may be replaced, but only a string can be returned or compared.
    let reads_value = options.reply == SetReply::Old || options.condition.compared_index().is_some();
    let kind = reads_value.then_some(ValueKind::String);
    Params {
        kind,
        numbers: [expiry.map_or(0, |expiry| expiry as i64), condition, keep | old],
        operand: value,
        reach: if reads_value { Reach::All } else { Reach::Nothing },
        has_uploads: false,
    }
}

/// Sets the value if the condition is met. Answers OK or nil, or the old value if that was requested.
fn set(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [expiry, condition, flags] = inputs.numbers;
    let mut value = inputs.operand;
    let is_met = match condition {
        COMPARED.. if let Some(comparison) = Comparison::from_number(condition - COMPARED) => {
            let mut items = inputs.items().flatten();
            value = items.next().unwrap_or_default();
            let compared = items.next().unwrap_or_default();
            match current.map(|_| comparison.is_met(inputs.string(current), compared)) {
                None => comparison.is_negated(),
                Some(Ok(is_met)) => is_met,
                Some(Err(error)) => {
                    draft.answer = error;
                    return Effect::Keep;
                }
            }
        }
        ABSENT => current.is_none(),
        PRESENT => current.is_some(),
        _ => true,
    };
    match current {
        Some(current) if flags & ANSWER_OLD != 0 => draft.answer_bytes(current.value),
        None if flags & ANSWER_OLD != 0 => draft.answer = Answer::Nil,
        _ => draft.answer = if is_met { Answer::Ok } else { Answer::Nil },
    }
    if !is_met {
        return Effect::Keep;
    }
    if flags & KEEP_EXPIRY == 0 {
        draft.expiry = (expiry != 0).then_some(expiry as u64);
    }
    draft.value.extend_from_slice(value);
    Effect::Replace
}

fn plan_getdel(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::Change(get_and_delete, Params::default()));
    Ok(())
}

/// Answers the value and deletes it.
fn get_and_delete(current: Option<Current<'_>>, _: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let Some(current) = current else { return Effect::Keep };
    draft.answer_bytes(current.value);
    Effect::Remove
}

fn plan_getex(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let options = SetOptions::parse_getex(args)?;
    let action = match options.plan_deadline(planning, args, "getex") {
        Ok(None) if options.ttl == TtlChange::Unspecified => Action::Read,
        Ok(expiry) => {
            let numbers = [expiry.map_or(0, |expiry| expiry as i64), 0, 0];
            Action::Change(retime, Params { numbers, ..Params::default() })
        }
        // An invalid expiry is an error only if the key exists; see `finish_getex`.
        Err(_) => Action::Stat,
    };
    planning.push_op(args, 1, action);
    Ok(())
}

/// Answers the value and sets its expiry. An expiry of 0 removes it.
fn retime(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let Some(current) = current else { return Effect::Keep };
    draft.answer_bytes(current.value);
    let [expiry, ..] = inputs.numbers;
    draft.expiry = (expiry != 0).then_some(expiry as u64);
    match draft.expiry {
        Some(expiry) if expiry <= inputs.now_ms => Effect::Remove,
        expiry if expiry == current.expiry => Effect::Keep,
        _ => Effect::Touch,
    }
}

fn finish_getex(finishing: &mut FinishContext<'_>) -> FinishResult {
    let (args, now_ms) = (finishing.args, finishing.batch.now_ms());
    match finishing.batch.outcome(finishing.first) {
        Outcome::Changed(_) => finishing.reply_answer(0),
        Outcome::Found(Found { kind, .. }) => {
            match SetOptions::parse_getex(args).and_then(|options| options.deadline(args, now_ms, "getex")) {
                Ok(_) => finishing.reply_value(0),
                Err(error) => finishing.fail(&error.or_wrong_type(kind)),
            }
        }
        _ => finishing.reply_value(0),
    }
}
