//! The `BF.*` commands of RedisBloom 2.8. A filter is a string (`layout.rs`), so a large one is stored and replicated in chunks.
//!
//! Source: the command reference of RedisBloom, and the tests of its clients.

mod bits;
mod create;
mod inspect;
pub(in crate::command) mod layout;
mod transfer;
pub(in crate::command) mod valkey;

use annulus_base::types::{Args, Span, ValueKind};
use annulus_kv::replica::{Action, Answer, Change, Current, Draft, Effect, Examine, Inputs, Params, Reach};
use annulus_kv::wire::ErrorKind;
use annulus_resp::{Protocol, Reply};

use crate::command::bloom::bits::{Insertion, OpenFilter};
use crate::command::bloom::create::Creation;
use crate::command::bloom::layout::Filter;
use crate::command::context::PlanContext;
use crate::command::error::{CommandError, Result};
use crate::command::modules::check_protocol_level;
use crate::command::table::{Command, CommandFlags, CommandGroup, FinishFn, KeyRange, PlanFn};

const READ: CommandFlags = CommandFlags::READONLY.with(CommandFlags::FAST);
const WRITE: CommandFlags = CommandFlags::WRITE.with(CommandFlags::DENYOOM);

const NOT_FOUND: CommandError = CommandError::text("ERR not found");
const FULL: &str = "ERR non scaling filter is full";
const TOO_LARGE: CommandError =
    CommandError::new(ErrorKind::Limit, "ERR the filter would exceed the maximum size of a string (max-string-bytes)");
const TOO_MANY_CHANGES: CommandError =
    CommandError::new(ErrorKind::Limit, "ERR the items would change too much of the filter; add fewer at a time");

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    entry(
        "bf.reserve key error-rate capacity [EXPANSION expansion] [NONSCALING]",
        -4,
        WRITE,
        |planning, args| plan_update(planning, args, |current, inputs, draft| update(reserve, current, inputs, draft)),
        "Creates an empty Bloom filter.",
    ),
    entry(
        "bf.add key item",
        3,
        WRITE,
        |planning, args| plan_update(planning, args, |current, inputs, draft| update(add, current, inputs, draft)),
        "Adds an item to a Bloom filter; returns whether it is new.",
    ),
    entry(
        "bf.madd key item ...",
        -3,
        WRITE,
        |planning, args| plan_update(planning, args, |current, inputs, draft| update(add_all, current, inputs, draft)),
        "Adds items to a Bloom filter.",
    ),
    entry(
        "bf.insert key [CAPACITY capacity] [ERROR error-rate] [EXPANSION expansion] [NOCREATE] [NONSCALING] ITEMS item ...",
        -4,
        WRITE,
        |planning, args| plan_update(planning, args, |current, inputs, draft| update(insert, current, inputs, draft)),
        "Adds items to a Bloom filter, with options for creating it.",
    ),
    entry(
        "bf.exists key item",
        3,
        READ,
        |planning, args| {
            plan_read(planning, args, None, |current, inputs, arena| examine(exists, current, inputs, arena))
        },
        "Returns whether an item may be in a Bloom filter.",
    ),
    entry(
        "bf.mexists key item ...",
        -3,
        READ,
        |planning, args| {
            plan_read(planning, args, None, |current, inputs, arena| examine(all_exist, current, inputs, arena))
        },
        "Returns for each item whether it may be in a Bloom filter.",
    ),
    entry("bf.card key", 2, READ, inspect::plan_card, "Returns the number of items in a Bloom filter."),
    entry(
        "bf.info key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
        -2,
        READ,
        inspect::plan_info,
        "Describes a Bloom filter.",
    ),
    entry("bf.debug key", 2, READ, inspect::plan_debug, "Describes each layer of a Bloom filter."),
    entry("bf.scandump key iterator", 3, READ, transfer::plan_dump, "Returns the next part of a Bloom filter."),
    entry("bf.loadchunk key iterator data", 4, WRITE, transfer::plan_load, "Stores a part from BF.SCANDUMP."),
];

const fn entry(usage: &'static str, arity: i16, flags: CommandFlags, plan: PlanFn, summary: &'static str) -> Command {
    let finish: FinishFn = |finishing| finishing.reply_encoded(0);
    Command::new(usage, arity, flags, (plan, finish)).keys(KeyRange::ONE).docs(CommandGroup::Bloom, "8.0.0", summary)
}

fn params(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<Params> {
    check_protocol_level(planning.services)?;
    let replica = planning.services.coordinator.replica();
    let key_bytes = args.get(1).len();
    let max_bytes = replica.large_store().max_string_bytes_for(key_bytes);
    let max_bytes = max_bytes.unwrap_or_else(|| replica.max_pair_bytes().saturating_sub(key_bytes));
    let numbers = [i64::from(planning.session.protocol), max_bytes as i64, 0];
    let operand = planning.pack(args.from(2));
    Ok(Params { numbers, operand, reach: Reach::Bytes, ..Params::default() })
}

fn plan_update(planning: &mut PlanContext<'_>, args: Args<'_>, change: Change) -> Result<()> {
    let params = params(planning, args)?;
    planning.push_op(args, 1, Action::Change(change, params));
    Ok(())
}

fn plan_read(planning: &mut PlanContext<'_>, args: Args<'_>, kind: Option<ValueKind>, examine: Examine) -> Result<()> {
    let params = Params { kind, ..params(planning, args)? };
    planning.push_op(args, 1, Action::Examine(examine, params));
    Ok(())
}

/// A command that is running on its key.
struct Call<'a> {
    current: Option<Current<'a>>,
    inputs: &'a Inputs<'a>,
    /// The arguments after the key.
    words: Vec<&'a [u8]>,
    /// The longest string that the key can have.
    max_bytes: usize,
    protocol: Protocol,
}

impl<'a> Call<'a> {
    fn new(current: Option<Current<'a>>, inputs: &'a Inputs<'a>) -> Call<'a> {
        let [protocol, max_bytes, _] = inputs.numbers;
        let protocol = if protocol == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
        let words = inputs.items().map(Option::unwrap_or_default).collect();
        Call { current, inputs, words, max_bytes: max_bytes as usize, protocol }
    }

    /// Returns the key's filter, or `None` if the key does not exist.
    fn filter(&self) -> Result<Option<Filter>> {
        let Some(current) = self.current else { return Ok(None) };
        let string = self.inputs.string(self.current);
        let is_string = current.kind == ValueKind::String;
        let filter = if is_string { Filter::read(string.len, |range| string.slice(range)) } else { None };
        filter.map(Some).ok_or(CommandError::WRONG_TYPE)
    }

    fn open(&self, filter: Filter) -> OpenFilter<'a> {
        OpenFilter::new(filter, self.inputs.string(self.current), self.inputs)
    }
}

/// Returns the reply that starts at `start` of the arena, or the error.
fn answer(result: Result<()>, start: usize, arena: &mut Vec<u8>) -> Answer {
    match result {
        Ok(()) => Answer::Bytes(Span::new(start, arena.len() - start)),
        Err(error) => {
            arena.truncate(start);
            error.to_answer(arena)
        }
    }
}

fn examine(
    handler: fn(&Call<'_>, &mut Reply<'_>) -> Result<()>,
    current: Option<Current<'_>>,
    inputs: &Inputs<'_>,
    arena: &mut Vec<u8>,
) -> Answer {
    let start = arena.len();
    let call = Call::new(current, inputs);
    let result = handler(&call, &mut Reply::new(arena, call.protocol));
    answer(result, start, arena)
}

/// Runs a `handler` that appends its reply to the draft's arena. It must write nothing if it fails.
fn update(
    handler: fn(&Call<'_>, &mut Draft<'_>) -> Result<Effect>,
    current: Option<Current<'_>>,
    inputs: &Inputs<'_>,
    draft: &mut Draft<'_>,
) -> Effect {
    let start = draft.arena.len();
    let result = handler(&Call::new(current, inputs), draft);
    let effect = *result.as_ref().unwrap_or(&Effect::Keep);
    draft.answer = answer(result.map(drop), start, draft.arena);
    effect
}

fn reserve(call: &Call<'_>, draft: &mut Draft<'_>) -> Result<Effect> {
    let creation = Creation::of_reserve(&call.words)?;
    if call.filter()?.is_some() {
        return Err(CommandError::text("ERR item exists"));
    }
    call.open(creation.filter(call.max_bytes)?).write(draft);
    Reply::new(draft.arena, call.protocol).ok();
    Ok(Effect::Write)
}

fn add(call: &Call<'_>, draft: &mut Draft<'_>) -> Result<Effect> {
    let (effect, insertions) = add_items(call, Some(Creation::default()), &call.words, draft)?;
    if insertions == [Insertion::Full] {
        return Err(CommandError::text(FULL));
    }
    Reply::new(draft.arena, call.protocol).boolean(insertions == [Insertion::Added]);
    Ok(effect)
}

fn add_all(call: &Call<'_>, draft: &mut Draft<'_>) -> Result<Effect> {
    let (effect, insertions) = add_items(call, Some(Creation::default()), &call.words, draft)?;
    reply_insertions(&insertions, &mut Reply::new(draft.arena, call.protocol));
    Ok(effect)
}

fn insert(call: &Call<'_>, draft: &mut Draft<'_>) -> Result<Effect> {
    let (creation, items) = Creation::of_insert(&call.words)?;
    let (effect, insertions) = add_items(call, creation, items, draft)?;
    reply_insertions(&insertions, &mut Reply::new(draft.arena, call.protocol));
    Ok(effect)
}

/// Adds `items` up to the first that a full filter refuses. A missing key is created if there is a `creation`.
fn add_items(
    call: &Call<'_>,
    creation: Option<Creation>,
    items: &[&[u8]],
    draft: &mut Draft<'_>,
) -> Result<(Effect, Vec<Insertion>)> {
    let mut open = call.open(match call.filter()? {
        Some(filter) => filter,
        None => creation.ok_or(NOT_FOUND)?.filter(call.max_bytes)?,
    });
    let mut insertions = Vec::with_capacity(items.len());
    for item in items {
        match open.insert(item, call.max_bytes) {
            Insertion::TooLarge => return Err(TOO_LARGE),
            _ if open.has_too_many_changes() => return Err(TOO_MANY_CHANGES),
            insertion => insertions.push(insertion),
        }
        if insertions.ends_with(&[Insertion::Full]) {
            break;
        }
    }
    let is_changed = call.current.is_none() || insertions.contains(&Insertion::Added);
    if call.inputs.steps_left() == 0 || !is_changed {
        return Ok((Effect::Keep, insertions));
    }
    open.write(draft);
    Ok((Effect::Write, insertions))
}

fn reply_insertions(insertions: &[Insertion], reply: &mut Reply<'_>) {
    reply.array(insertions.len());
    for insertion in insertions {
        if *insertion == Insertion::Full { reply.error(FULL) } else { reply.boolean(*insertion == Insertion::Added) }
    }
}

/// As in Redis, a key of another type has no items.
fn exists(call: &Call<'_>, reply: &mut Reply<'_>) -> Result<()> {
    let mut open = call.filter().ok().flatten().map(|filter| call.open(filter));
    call.words.iter().for_each(|item| reply.boolean(open.as_mut().is_some_and(|open| open.contains(item))));
    Ok(())
}

fn all_exist(call: &Call<'_>, reply: &mut Reply<'_>) -> Result<()> {
    reply.array(call.words.len());
    exists(call, reply)
}
