//! INCREX: an increment with bounds and an expiry.
//!
//! Invariant: an increment that the bounds reject changes neither the value nor the expiry.
//!
//! Source: the replies of Redis 8.8.

use annulus_base::types::{Args, Span};
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Params};
use annulus_resp::{LongDouble, Protocol, Reply, format_i64, parse_i64};

use crate::command::arguments::{ExpiryForm, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::strings::FAST_WRITE;
use crate::command::table::{Command, CommandGroup, KeyRange};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[Command::new(
    "increx key [BYFLOAT number | BYINT increment] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] [EX seconds | \
     PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]",
    -2,
    FAST_WRITE,
    (plan, finish),
)
.keys(KeyRange::ONE)
.docs(CommandGroup::String, "8.8.0", "Increments a number within bounds, and sets its expiry.")];

/// The arithmetic of BYINT or BYFLOAT.
trait Number: Copy + PartialOrd + From<i64> {
    const LEAST: Self;
    const GREATEST: Self;

    /// Parses `text`, which the error calls `name`.
    fn read(text: &[u8], name: &str) -> Result<Self>;
    fn plus(self, other: Self) -> Option<Self>;
    fn minus(self, other: Self) -> Result<Self>;
    fn store(self, value: &mut Vec<u8>);
    fn reply(self, reply: &mut Reply<'_>);

    fn is_finite(self) -> bool {
        (Self::LEAST..=Self::GREATEST).contains(&self)
    }
}

impl Number for i64 {
    const LEAST: i64 = i64::MIN;
    const GREATEST: i64 = i64::MAX;

    fn read(text: &[u8], name: &str) -> Result<i64> {
        parse_i64(text).ok_or_else(|| CommandError::line(format!("ERR {name} is not an integer or out of range")))
    }

    fn plus(self, other: i64) -> Option<i64> {
        self.checked_add(other)
    }

    fn minus(self, other: i64) -> Result<i64> {
        self.checked_sub(other).ok_or(CommandError::text("ERR applied increment would overflow"))
    }

    fn store(self, value: &mut Vec<u8>) {
        format_i64(self, value);
    }

    fn reply(self, reply: &mut Reply<'_>) {
        reply.integer(self);
    }
}

impl Number for LongDouble {
    const LEAST: LongDouble = LongDouble::MAX.negated();
    const GREATEST: LongDouble = LongDouble::MAX;

    fn read(text: &[u8], name: &str) -> Result<LongDouble> {
        LongDouble::parse(text).ok_or_else(|| CommandError::line(format!("ERR {name} is not a valid float")))
    }

    fn plus(self, other: LongDouble) -> Option<LongDouble> {
        self.checked_add(other)
    }

    fn minus(self, other: LongDouble) -> Result<LongDouble> {
        self.checked_add(other.negated()).ok_or(CommandError::text("ERR applied increment would be Infinity"))
    }

    fn store(self, value: &mut Vec<u8>) {
        self.format(value);
    }

    fn reply(self, reply: &mut Reply<'_>) {
        reply.long_double(self);
    }
}

#[derive(Default)]
struct Options<'a> {
    amount: Option<&'a [u8]>,
    is_float: bool,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturates: bool,
    expiry: Option<(ExpiryForm, &'a [u8])>,
    persists: bool,
    /// ENX: an existing expiry stays.
    keeps_expiry: bool,
}

impl<'a> Options<'a> {
    /// Parses the words after the key. No option may be repeated.
    fn parse(mut words: impl Iterator<Item = &'a [u8]>) -> Result<Options<'a>> {
        let mut options = Options::default();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or(CommandError::SYNTAX);
            let changes_expiry = options.expiry.is_some() || options.persists;
            if is_word(word, "BYINT") && options.amount.is_none() {
                options.amount = Some(value()?);
                options.increment::<i64>()?;
            } else if is_word(word, "BYFLOAT") && options.amount.is_none() {
                options.amount = Some(value()?);
                options.is_float = true;
                options.increment::<LongDouble>()?;
            } else if is_word(word, "LBOUND") && options.lower.is_none() {
                options.lower = Some(value()?);
            } else if is_word(word, "UBOUND") && options.upper.is_none() {
                options.upper = Some(value()?);
            } else if is_word(word, "SATURATE") && !options.saturates {
                options.saturates = true;
            } else if is_word(word, "ENX") && !options.keeps_expiry && !options.persists {
                options.keeps_expiry = true;
            } else if is_word(word, "PERSIST") && !options.keeps_expiry && !changes_expiry {
                options.persists = true;
            } else {
                let form = ExpiryForm::from_option(word).filter(|_| !changes_expiry).ok_or(CommandError::SYNTAX)?;
                options.expiry = Some((form, value()?));
            }
        }
        Ok(options)
    }

    fn increment<N: Number>(&self) -> Result<N> {
        let amount = self.amount.map_or(Ok(N::from(1)), |text| N::read(text, "Increment"))?;
        if amount.is_finite() {
            Ok(amount)
        } else {
            Err(CommandError::text("ERR BYFLOAT increment cannot be Infinity"))
        }
    }

    fn bounds<N: Number>(&self) -> Result<(N, N)> {
        let lower = self.lower.map_or(Ok(N::LEAST), |text| N::read(text, "LBOUND"))?;
        let upper = self.upper.map_or(Ok(N::GREATEST), |text| N::read(text, "UBOUND"))?;
        if lower > upper {
            return Err(CommandError::text("ERR LBOUND can't be greater than UBOUND"));
        }
        Ok((lower, upper))
    }

    /// Replies with the result and the applied increment. Returns whether it has put a new number into `value`.
    fn add<N: Number>(&self, old: Option<&[u8]>, value: &mut Vec<u8>, reply: &mut Reply<'_>) -> Result<bool> {
        let old = old.map_or(Ok(N::from(0)), |text| N::read(text, "value"))?;
        if !old.is_finite() {
            return Err(CommandError::text("ERR value cannot be Infinity"));
        }
        let amount = self.increment::<N>()?;
        let (lower, upper) = self.bounds::<N>()?;
        let new = match old.plus(amount) {
            Some(sum) if (lower..=upper).contains(&sum) => Some(sum),
            _ if !self.saturates => None,
            Some(sum) => Some(if sum > upper { upper } else { lower }),
            None => Some(if amount > N::from(0) { upper } else { lower }),
        };
        let result = new.unwrap_or(old);
        let applied = result.minus(old)?;
        reply.array(2);
        result.reply(reply);
        applied.reply(reply);
        if let Some(new) = new {
            new.store(value);
        }
        Ok(new.is_some())
    }
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let options = Options::parse(args.iter().skip(2))?;
    if options.is_float {
        options.bounds::<LongDouble>()?;
    } else {
        options.bounds::<i64>()?;
    }
    let deadline = match options.expiry {
        Some((form, time)) => form.parse_deadline(time, form.begin(planning.batch), "increx")?,
        None if options.keeps_expiry => return Err(CommandError::text("ERR ENX flag requires an expiration")),
        None => 0,
    };
    let numbers = [deadline as i64, i64::from(planning.session.protocol), 0];
    let operand = planning.pack(args.from(2));
    planning.push_op(args, 1, Action::Change(update, Params { numbers, operand, ..Params::default() }));
    Ok(())
}

/// Answers the encoded reply. A change of the expiry is its side effect.
fn update(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    // The options were already parsed during planning, so this cannot fail.
    let Ok(options) = Options::parse(inputs.items().flatten()) else { return Effect::Keep };
    let [deadline, protocol, _] = inputs.numbers;
    let start = draft.arena.len();
    let mut reply = Reply::new(draft.arena, if protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 });
    let old = current.map(|current| current.value);
    let added = match options.is_float {
        true => options.add::<LongDouble>(old, draft.value, &mut reply),
        false => options.add::<i64>(old, draft.value, &mut reply),
    };
    draft.answer = match &added {
        Ok(_) => Answer::Bytes(Span::new(start, draft.arena.len() - start)),
        Err(error) => error.to_answer(draft.arena),
    };
    if !added.unwrap_or(false) {
        return Effect::Keep;
    }
    if options.persists {
        draft.has_side_effect = draft.expiry.take().is_some();
    } else if deadline != 0 && (draft.expiry.is_none() || !options.keeps_expiry) {
        if deadline as u64 <= inputs.now_ms {
            return if current.is_some() { Effect::Remove } else { Effect::Keep };
        }
        draft.expiry = Some(deadline as u64);
        draft.has_side_effect = true;
    }
    Effect::Write
}

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_encoded(0)
}
