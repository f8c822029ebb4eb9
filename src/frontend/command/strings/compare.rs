//! Comparisons with a string's value or its digest: DIGEST, the conditions of SET, DELEX of Redis 8.4, and DELIFEQ of Valkey 9.
//! The deletes are updates under the key's lock, which is what releasing a lock needs.

use annulus_base::types::{Args, Span, ValueKind};
use annulus_kv::replica::{
    Action, Answer, Current, Draft, Effect, Existed, Inputs, Operand, Outcome, Params, Reach, StringView,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::command::arguments::is_word;
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::role::CommandRole;
use crate::command::strings::finish_answer;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const DELETE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::FAST);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("delifeq key value", 3, DELETE, (plan_delifeq, finish_deleted))
        .keys(KeyRange::ONE)
        .key_flags(&["RM delete"])
        .docs(CommandGroup::String, "9.0.0", "Deletes a key if it has the given value."),
    Command::new(
        "delex key [IFEQ ifeq-value | IFNE ifne-value | IFDEQ ifdeq-digest | IFDNE ifdne-digest]",
        -2,
        DELETE,
        (plan_delex, finish_deleted),
    )
    .role(CommandRole::Delete)
    .keys(KeyRange::ONE)
    .key_flags(&["RW delete"])
    .docs(CommandGroup::String, "8.4.0", "Deletes a key, optionally only if it has or does not have a value."),
    Command::new("digest key", 2, CommandFlags::READONLY.with(CommandFlags::FAST), (plan_digest, finish_answer))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::String, "8.4.0", "Returns the XXH3 hash of a string, in hexadecimal."),
];

/// A condition on a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    Different,
    SameDigest,
    OtherDigest,
}

const COMPARISONS: [(&str, Comparison); 4] = [
    ("IFEQ", Comparison::Equal),
    ("IFNE", Comparison::Different),
    ("IFDEQ", Comparison::SameDigest),
    ("IFDNE", Comparison::OtherDigest),
];
const DIGEST_CHARACTERS: usize = 16;

impl Comparison {
    pub(super) fn parse(word: &[u8]) -> Option<Comparison> {
        COMPARISONS.into_iter().find(|(name, _)| is_word(word, name)).map(|(_, comparison)| comparison)
    }

    /// The inverse of `as i64`.
    pub(super) fn from_number(number: i64) -> Option<Comparison> {
        COMPARISONS.get(usize::try_from(number).ok()?).map(|(_, comparison)| *comparison)
    }

    /// Whether a missing key meets it.
    pub(super) fn is_negated(self) -> bool {
        matches!(self, Comparison::Different | Comparison::OtherDigest)
    }

    /// Whether `value` meets it, or the error to answer.
    pub(super) fn is_met(self, value: StringView<'_>, argument: &[u8]) -> std::result::Result<bool, Answer> {
        let is_same = match self {
            Comparison::Equal | Comparison::Different => value.len == argument.len() && *value.all() == *argument,
            _ if argument.len() != DIGEST_CHARACTERS => {
                return Err(Answer::error("ERR must be exactly 16 hexadecimal characters"));
            }
            _ => digest_text(xxh3_64(&value.all())).eq_ignore_ascii_case(argument),
        };
        Ok(is_same != self.is_negated())
    }
}

pub(super) fn digest_text(hash: u64) -> Vec<u8> {
    format!("{hash:0DIGEST_CHARACTERS$x}").into_bytes()
}

fn plan_digest(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::Examine(digest, Params { reach: Reach::ByteScan, ..Params::default() }));
    Ok(())
}

fn digest(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    if current.is_none() {
        return Answer::Nil;
    }
    let start = arena.len();
    arena.extend(digest_text(xxh3_64(&inputs.string(current).all())));
    Answer::Bytes(Span::new(start, DIGEST_CHARACTERS))
}

fn plan_delifeq(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let params = Params {
        numbers: [Comparison::Equal as i64, 0, 0],
        operand: Operand::Input(args.span(2)),
        ..Params::default()
    };
    planning.push_op(args, 1, Action::Change(delete_if, params));
    Ok(())
}

fn plan_delex(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let wanted = match args.count() {
        2 => {
            planning.push_op(args, 1, Action::Delete);
            return Ok(());
        }
        4 => Comparison::parse(args.get(2))
            .ok_or(CommandError::text("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"))?,
        _ => return Err(CommandError::wrong_arity(None, "delex")),
    };
    // DELEX has an error of its own for other types.
    let params = Params {
        kind: None,
        numbers: [wanted as i64, 0, 0],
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
    let Some(comparison) = Comparison::from_number(inputs.numbers[0]) else { return Effect::Keep };
    match comparison.is_met(inputs.string(Some(current)), inputs.operand) {
        Ok(true) => {
            draft.answer = Answer::Ok;
            Effect::Remove
        }
        Ok(false) => Effect::Keep,
        Err(error) => {
            draft.answer = error;
            Effect::Keep
        }
    }
}

fn finish_deleted(finishing: &mut FinishContext<'_>) -> FinishResult {
    match finishing.batch.outcome(finishing.first) {
        Outcome::Changed(Answer::Error(error)) => return finishing.fail_with_answer(error),
        Outcome::Changed(Answer::Ok) | Outcome::Deleted(Existed::Yes) => finishing.reply.integer(1),
        _ => finishing.reply.integer(0),
    }
    FinishResult::Done
}
