//! ZADD and ZINCRBY.

use annulus_base::codec::put_item;
use annulus_base::types::Args;
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Operand, Reach};
use annulus_model::collection::sorted::{AddError, AddOptions, AddOutcome, Scored, add};
use annulus_resp::parse_double;
use smallvec::SmallVec;

use crate::command::arguments::is_word;
use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};
use crate::command::sorted::{FAST_WRITE, finish_score, params, score_answer, score_of, set_of};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const FLAGS: CommandFlags = FAST_WRITE.with(CommandFlags::DENYOOM);

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new("zadd key [NX | XX] [GT | LT] [CH] [INCR] (score member) ...", -4, FLAGS, (plan_zadd, finish_score))
        .keys(KeyRange::ONE)
        .key_flags(&["RW update"])
        .docs(CommandGroup::SortedSet, "1.2.0", "Adds members to a sorted set, or updates their scores."),
    Command::new("zincrby key increment member", 4, FLAGS, (plan_zincrby, finish_score)).keys(KeyRange::ONE).docs(
        CommandGroup::SortedSet,
        "1.2.0",
        "Increments the score of a member; a missing member counts as 0.",
    ),
];

/// The options of ZADD.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::command) struct Options {
    /// Which members may be added or updated.
    pub(in crate::command) rule: AddOptions,
    /// Whether updated members are counted along with new ones (`CH`).
    pub(in crate::command) counts_changed: bool,
}

impl Options {
    /// Sets the option that `word` names. Returns `false` if it names none.
    pub(in crate::command) fn parse_word(&mut self, word: &[u8]) -> bool {
        let options = [
            ("NX", &mut self.rule.only_new),
            ("XX", &mut self.rule.only_existing),
            ("CH", &mut self.counts_changed),
            ("INCR", &mut self.rule.increments),
            ("GT", &mut self.rule.only_greater),
            ("LT", &mut self.rule.only_less),
        ];
        let named = options.into_iter().find(|(name, _)| is_word(word, name));
        named.map(|(_, option)| *option = true).is_some()
    }

    /// Rejects incompatible options, and INCR with more than one of `pairs`.
    pub(in crate::command) fn check(&self, pairs: usize) -> Result<()> {
        let AddOptions { only_new, only_existing: only_known, only_greater, only_less, increments: adds_up } =
            self.rule;
        if only_new && only_known {
            return Err(CommandError::text("ERR XX and NX options at the same time are not compatible"));
        }
        if only_greater && only_less || only_new && (only_greater || only_less) {
            return Err(CommandError::text("ERR GT, LT, and/or NX options at the same time are not compatible"));
        }
        if adds_up && pairs > 1 {
            return Err(CommandError::text("ERR INCR option supports a single increment-element pair"));
        }
        Ok(())
    }

    fn to_bits(self) -> i64 {
        let AddOptions { only_new, only_existing: only_known, only_greater, only_less, increments: adds_up } =
            self.rule;
        let options = [only_new, only_known, only_greater, only_less, adds_up, self.counts_changed];
        options.into_iter().rev().fold(0, |bits, option| bits << 1 | i64::from(option))
    }

    fn from_bits(bits: i64) -> Options {
        let has = |bit: u32| bits >> bit & 1 == 1;
        let rule = AddOptions {
            only_new: has(0),
            only_existing: has(1),
            only_greater: has(2),
            only_less: has(3),
            increments: has(4),
        };
        Options { rule, counts_changed: has(5) }
    }
}

fn plan_zadd(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let mut options = Options::default();
    let first = 2 + args.iter().skip(2).take_while(|word| options.parse_word(word)).count();
    let words = args.count() - first;
    if words == 0 || words % 2 == 1 {
        return Err(CommandError::SYNTAX);
    }
    options.check(words / 2)?;
    plan_pairs(planning, args, options, (first..args.count()).step_by(2).map(|index| (args.get(index), index + 1)))
}

fn plan_zincrby(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let options = Options { rule: AddOptions { increments: true, ..AddOptions::default() }, counts_changed: false };
    plan_pairs(planning, args, options, std::iter::once((args.get(2), 3)))
}

fn plan_pairs<'a>(
    planning: &mut PlanContext<'_>,
    args: Args<'a>,
    options: Options,
    pairs: impl ExactSizeIterator<Item = (&'a [u8], usize)>,
) -> Result<()> {
    let scored = pairs.map(|(score, member)| Ok((parse_double(score).ok_or(CommandError::NOT_FLOAT)?, member)));
    let scored: SmallVec<(f64, usize), 1> = scored.collect::<Result<_>>()?;
    plan_add(planning, args, options, &scored);
    Ok(())
}

/// Plans adding members to the sorted set at argument 1. Each of `pairs` is a score and the argument index of a member.
pub(in crate::command) fn plan_add(
    planning: &mut PlanContext<'_>,
    args: Args<'_>,
    options: Options,
    pairs: &[(f64, usize)],
) {
    let (numbers, scope) = match pairs {
        // The common case of one member needs no copy.
        [(score, member)] => {
            ([options.to_bits(), 1, score.to_bits() as i64], (Reach::Name, Operand::Input(args.span(*member))))
        }
        pairs => {
            let mut packed = Vec::with_capacity(pairs.len() * 32);
            for (score, member) in pairs {
                put_item(&mut packed, args.get(*member));
                put_item(&mut packed, &score.to_le_bytes());
            }
            ([options.to_bits(), pairs.len() as i64, 0], (Reach::Pairs, planning.batch.store(&packed)))
        }
    };
    planning.push_op(args, 1, Action::Change(add_members, params(numbers, scope)));
}

fn add_members(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [options, count, score] = inputs.numbers;
    let Options { rule, counts_changed } = Options::from_bits(options);
    let mut pairs: SmallVec<Scored<'_>, 1> = SmallVec::new();
    if count == 1 {
        pairs.push((f64::from_bits(score as u64), inputs.operand));
    } else {
        let mut items = inputs.items();
        while let Some(Some(member)) = items.next() {
            pairs.push((score_of(items.next_bytes()), member));
        }
    }
    let added = set_of(current).map_err(AddError::from).and_then(|set| add(&set, &pairs, rule, draft.value));
    let AddOutcome { new, changed, score } = match added {
        Ok(added) => added,
        Err(error) => {
            draft.answer = match error {
                AddError::Unreadable => Answer::UNREADABLE,
                AddError::NotANumber => Answer::error("ERR resulting score is not a number (NaN)"),
            };
            return Effect::Keep;
        }
    };
    draft.answer = match score {
        Some(score) if rule.increments => score_answer(score, draft.arena),
        None if rule.increments => Answer::Nil,
        _ => Answer::Integer((new + if counts_changed { changed } else { 0 }) as i64),
    };
    if new + changed == 0 { Effect::Keep } else { Effect::Write }
}

#[cfg(test)]
mod tests {
    use super::Options;

    #[test]
    fn options_round_trip_through_bits() {
        for word in ["NX", "xx", "ch", "INCR", "gt", "LT"] {
            let mut options = Options::default();
            assert!(options.parse_word(word.as_bytes()) && options != Options::default());
            assert_eq!(Options::from_bits(options.to_bits()), options, "{word}");
        }
        assert!(!Options::default().parse_word(b"1"));
    }
}
