//! What all JSON commands share: their arguments, limits and errors, and the two forms of their replies.
//!
//! With JSONPath, a reply has an entry for each match, which is null if that has the wrong type. With a legacy path, a read answers
//! for the first match and a write for the last.

use annulus_base::types::{Args, Span, ValueKind};
use annulus_json::{Budget, Error, Kind, Number, Path, Value, rewrite};
use annulus_kv::replica::{Answer, Current, Draft, Effect, Inputs, Operand, Params};
use annulus_kv::wire::ErrorKind;
use annulus_resp::{Protocol, Reply, parse_i64};
use smallvec::SmallVec;

use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};
use crate::command::limits::{MAX_REPLY_BYTES, REPLY_TOO_LARGE};
use crate::command::modules::check_protocol_level;

pub(super) const NO_KEY: CommandError =
    CommandError::text("ERR could not perform this operation on a key that doesn't exist");
/// The most bytes of a path or a value that an error quotes.
const QUOTED_BYTES: usize = 256;

/// Runs a command on one key, and writes its reply.
pub(super) type Handler = fn(&mut Call<'_>) -> Result<()>;

/// A command that is running on one key.
pub(super) struct Call<'a> {
    name: &'a [u8],
    /// The arguments after the key.
    pub(super) words: &'a [&'a [u8]],
    pub(super) document: Option<Value<'a>>,
    /// The largest document that the key can have.
    pub(super) max_bytes: usize,
    pub(super) budget: &'a Budget,
    pub(super) reply: Reply<'a>,
    pub(super) effect: Effect,
    new_document: Vec<u8>,
}

/// A path, with its text for errors.
pub(super) struct PathArgument<'a> {
    pub(super) text: &'a [u8],
    pub(super) path: Path,
}

/// What a write has done to one value.
pub(super) enum Edited {
    /// It has left the value as it is, and its entry is null.
    Nothing,
    Integer(i64),
    Text(Vec<u8>),
}

impl From<Error> for CommandError {
    fn from(error: Error) -> CommandError {
        let kind = if error.is_limit() { ErrorKind::Limit } else { ErrorKind::Redis };
        let line = match error {
            Error::TooLarge(bytes) => {
                format!("ERR the document would exceed {bytes} bytes (max-pair-bytes less its key)")
            }
            error => format!("ERR {error}"),
        };
        CommandError::built(kind, line)
    }
}

/// Returns the parameters for a command whose key is argument `key`, and whose name precedes that.
pub(super) fn params(planning: &mut PlanContext<'_>, args: Args<'_>, key: usize) -> Result<Params> {
    check_protocol_level(planning.services)?;
    let operand = planning.pack(args.from(key - 1));
    Ok(params_with(planning, operand))
}

/// Returns the parameters for an `operand` whose items are a command's name, its key and its other arguments.
pub(super) fn params_with(planning: &PlanContext<'_>, operand: Operand) -> Params {
    let pair_bytes = planning.services.coordinator.replica().max_pair_bytes();
    let numbers = [i64::from(planning.session.protocol), pair_bytes as i64, 0];
    Params { kind: Some(ValueKind::Json), numbers, operand, ..Params::default() }
}

/// Runs `handler` without changing the key.
pub(super) fn examine(
    handler: Handler,
    current: Option<Current<'_>>,
    inputs: &Inputs<'_>,
    arena: &mut Vec<u8>,
) -> Answer {
    run(handler, current, inputs, arena).0
}

pub(super) fn update(
    handler: Handler,
    current: Option<Current<'_>>,
    inputs: &Inputs<'_>,
    draft: &mut Draft<'_>,
) -> Effect {
    let (answer, effect, document) = run(handler, current, inputs, draft.arena);
    draft.answer = answer;
    *draft.value = document;
    effect
}

fn run(
    handler: Handler,
    current: Option<Current<'_>>,
    inputs: &Inputs<'_>,
    arena: &mut Vec<u8>,
) -> (Answer, Effect, Vec<u8>) {
    let words: SmallVec<&[u8], 8> = inputs.items().map(Option::unwrap_or_default).collect();
    let [name, key, words @ ..] = &words[..] else { return (Answer::UNREADABLE, Effect::Keep, Vec::new()) };
    let [protocol, pair_bytes, _] = inputs.numbers;
    let bytes = inputs.operand.len() + current.map_or(0, |current| current.value.len());
    let budget = &Budget::for_command(bytes, inputs.steps_left());
    let start = arena.len();
    let mut call = Call {
        name,
        words,
        document: current.map(|current| Value::new(current.value)),
        max_bytes: (pair_bytes as usize).saturating_sub(key.len()),
        budget,
        reply: Reply::new(arena, if protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 }),
        effect: Effect::Keep,
        new_document: Vec::new(),
    };
    let result = handler(&mut call);
    let Call { effect, new_document, .. } = call;
    inputs.spend_steps(budget.spent());
    match budget.check().map_err(CommandError::from).and(result) {
        Ok(()) => (Answer::Bytes(Span::new(start, arena.len() - start)), effect, new_document),
        Err(error) => {
            arena.truncate(start);
            (error.to_answer(arena), Effect::Keep, Vec::new())
        }
    }
}

impl PathArgument<'_> {
    /// The error for a path without a match. `or` continues the sentence.
    pub(super) fn missing(&self, or: &str) -> CommandError {
        let (prefix, text) = match self.text {
            b"." => ("$", &[][..]),
            text if !self.path.is_legacy() => ("", text),
            text => (if text.starts_with(b".") { "$" } else { "$." }, text),
        };
        CommandError::line(format!("ERR Path '{prefix}{}' does not exist{or}", excerpt(text)))
    }
}

fn excerpt(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(QUOTED_BYTES)]).into_owned()
}

/// The error for a value that has the wrong type. `found` describes it.
pub(super) fn wrong_type(expected: Kind, found: &[u8]) -> CommandError {
    let expected = format!("{expected:?}").to_ascii_lowercase();
    CommandError::line(format!("WRONGTYPE wrong type of path value - expected {expected} but found {}", excerpt(found)))
}

/// Writes an integer, or a double with the fewest digits that identify it.
pub(super) fn reply_number(reply: &mut Reply<'_>, number: Number) {
    if let Number::Integer(integer) = number {
        return reply.integer(integer);
    }
    let mut text = Vec::new();
    number.put(&mut text);
    if let Some(exponent) = text.iter().position(|byte| *byte == b'e')
        && text.get(exponent + 1) != Some(&b'-')
    {
        text.insert(exponent + 1, b'+');
    }
    let text = text.strip_suffix(b".0").unwrap_or(&text);
    match reply.protocol() {
        Protocol::Resp2 => reply.bulk(text),
        Protocol::Resp3 => reply.raw(&[b",", text, b"\r\n"].concat()),
    }
}

impl<'a> Call<'a> {
    /// Fails if more than `count` arguments follow the key.
    pub(super) fn allow_words(&self, count: usize) -> Result<()> {
        let name = || excerpt(self.name).to_ascii_lowercase();
        if self.words.len() <= count { Ok(()) } else { Err(CommandError::wrong_arity(None, &name())) }
    }

    /// Parses the first argument after the key as a path. The default is the root.
    pub(super) fn path(&self) -> Result<PathArgument<'a>> {
        self.parse_path(self.words.first().copied().unwrap_or(b"."))
    }

    pub(super) fn parse_path(&self, text: &'a [u8]) -> Result<PathArgument<'a>> {
        Ok(PathArgument { text, path: Path::parse(text, self.budget)? })
    }

    /// Parses the argument at `index` after the key, if there is one.
    pub(super) fn integer(&self, index: usize) -> Result<Option<i64>> {
        let parse = |word: &&[u8]| parse_i64(word).ok_or(CommandError::text("ERR Couldn't parse as integer"));
        self.words.get(index).map(parse).transpose()
    }

    /// Returns the canonical text of the argument at `index` after the key.
    pub(super) fn json(&self, index: usize) -> Result<Vec<u8>> {
        Ok(annulus_json::parse(self.words.get(index).copied().unwrap_or_default(), self.budget)?)
    }

    /// Returns the matches of a path in a key that has to exist.
    pub(super) fn values(&self, at: &PathArgument<'_>) -> Result<Vec<Value<'a>>> {
        Ok(at.path.values(self.document.ok_or(NO_KEY)?, self.budget)?)
    }

    /// Like [`Call::values`], for a reply that may be as long as they are.
    pub(super) fn values_to_return(&self, at: &PathArgument<'_>) -> Result<Vec<Value<'a>>> {
        let values = self.values(at)?;
        let bytes = values.iter().map(|value| value.text().len()).sum();
        if bytes > MAX_REPLY_BYTES.max(self.max_bytes) {
            return Err(REPLY_TOO_LARGE);
        }
        self.budget.charge(bytes)?;
        Ok(values)
    }

    /// Like [`Call::values_to_return`], for the first match.
    pub(super) fn first_value(&self, at: &PathArgument<'_>) -> Result<Option<Value<'a>>> {
        let first = self.values(at)?.first().copied();
        self.budget.charge(first.map_or(0, |value| value.text().len()))?;
        Ok(first)
    }

    pub(super) fn reply_null(&mut self) -> Result<()> {
        self.reply.null();
        Ok(())
    }

    /// Replies to a read of `values`, which should be of this `kind`, if there is one.
    pub(super) fn reply_each(
        &mut self,
        at: &PathArgument<'_>,
        values: &[Value<'a>],
        kind: Option<Kind>,
        put: impl Fn(Value<'a>, &mut Reply<'_>),
    ) -> Result<()> {
        let other_kind = |value: &Value<'_>| kind.filter(|kind| *kind != value.kind());
        if at.path.is_legacy() {
            let first = values.first().ok_or_else(|| at.missing(""))?;
            if let Some(expected) = other_kind(first) {
                return Err(wrong_type(expected, first.type_name().as_bytes()));
            }
            put(*first, &mut self.reply);
            return Ok(());
        }
        self.reply.array(values.len());
        for value in values {
            self.budget.check()?;
            if other_kind(value).is_some() { self.reply.null() } else { put(*value, &mut self.reply) }
        }
        Ok(())
    }

    /// Stores the result of an edit, if there is one.
    pub(super) fn store(&mut self, edited: Option<Vec<u8>>) {
        if let Some(document) = edited {
            self.new_document = document;
            self.effect = Effect::Write;
        }
    }

    /// Fails if [`Call::store`] has been given a document that is nested too deep.
    pub(super) fn check_depth(&self) -> Result<()> {
        Ok(annulus_json::check_depth(&self.new_document, self.budget)?)
    }

    /// Edits the matches of this `kind`. `edit` appends the new value, unless it returns [`Edited::Nothing`]. The result has `None`
    /// for each other match.
    pub(super) fn edit_each(
        &mut self,
        at: &PathArgument<'_>,
        kind: Kind,
        mut edit: impl FnMut(Value<'_>, &mut Vec<u8>) -> Result<Edited>,
    ) -> Result<Vec<Option<Edited>>> {
        let values = self.values(at)?;
        let mut results: Vec<_> = values.iter().map(|_| None).collect();
        let (indexes, targets): (Vec<_>, Vec<_>) =
            values.into_iter().enumerate().filter(|(_, it)| it.kind() == kind).unzip();
        let document = self.document.ok_or(NO_KEY)?;
        let edited = rewrite(document, &targets, self.max_bytes, self.budget, |index, old, out| {
            let result = results[indexes[index]].insert(edit(old, out)?);
            Ok::<_, CommandError>(!matches!(result, Edited::Nothing))
        })?;
        self.store(edited);
        Ok(results)
    }

    /// Replies with the results of [`Call::edit_each`]. `or` is for [`PathArgument::missing`].
    pub(super) fn reply_edited(&mut self, at: &PathArgument<'_>, results: &[Option<Edited>], or: &str) -> Result<()> {
        let shown = if at.path.is_legacy() {
            std::slice::from_ref(results.iter().rfind(|result| result.is_some()).ok_or_else(|| at.missing(or))?)
        } else {
            self.reply.array(results.len());
            results
        };
        for result in shown {
            match result {
                None | Some(Edited::Nothing) => self.reply.null(),
                Some(Edited::Integer(integer)) => self.reply.integer(*integer),
                Some(Edited::Text(text)) => self.reply.bulk(text),
            }
        }
        Ok(())
    }
}
