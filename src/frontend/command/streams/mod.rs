//! Basic stream commands: XADD, XLEN, XRANGE, XREVRANGE, XDEL, XTRIM, XSETID. XREAD and consumer groups are in the
//! submodules.
//!
//! Stream replies contain nested arrays, so the update or read function encodes the RESP reply itself, in its client's
//! protocol version.
//!
//! Source: Redis 7.0.15 `t_stream.c`.

pub(super) mod claims;
pub(super) mod groups;
pub(super) mod ids;
pub(super) mod info;
pub(super) mod pages;
pub(super) mod probe;
pub(super) mod read;
pub(super) mod references;
mod trim;

use annulus_base::types::{Args, Span, ValueKind};
use annulus_kv::replica::{
    Action, Answer, Change, Current, Draft, Effect, Examine, Inputs, Operand, Params, Reach, Wakes,
};
use annulus_model::collection::Unreadable;
use annulus_model::collection::stream::{StreamChanges, StreamEntry, StreamId, StreamTrim, StreamView, entries};
use annulus_resp::{Protocol, Reply};

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::streams::ids::NewId;
use crate::command::streams::references::Policy;
use crate::command::streams::trim::TrimOptions;
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

const WRITE: CommandFlags = CommandFlags::WRITE;
const GROW: CommandFlags = WRITE.with(CommandFlags::DENYOOM);

/// This family's entries in the command table.
pub(super) static COMMANDS: &[Command] = &[
    Command::new(
        "xadd key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [(MAXLEN | MINID) [= | ~] threshold [LIMIT count]] \
         (* | id) (field value) ...",
        -5,
        GROW.with(CommandFlags::FAST),
        (plan_add, finish),
    )
    .keys(KeyRange::ONE)
    .key_flags(&["RW update"])
    .docs(CommandGroup::Stream, "5.0.0", "Appends an entry to a stream, creating it if needed."),
    Command::new(
        "xtrim key (MAXLEN | MINID) [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]",
        -4,
        WRITE,
        (plan_trim, finish),
    )
    .keys(KeyRange::ONE)
    .key_flags(&["RW delete"])
    .docs(CommandGroup::Stream, "5.0.0", "Deletes the oldest entries of a stream."),
    Command::new("xdel key id ...", -3, WRITE.with(CommandFlags::FAST), (plan_delete, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RW delete"])
        .docs(CommandGroup::Stream, "5.0.0", "Deletes entries of a stream."),
    Command::new("xlen key", 2, CommandFlags::READONLY.with(CommandFlags::FAST), (plan_length, finish))
        .keys(KeyRange::ONE)
        .key_flags(&["RO"])
        .docs(CommandGroup::Stream, "5.0.0", "Returns the number of entries in a stream."),
    Command::new("xrange key start end [COUNT count]", -4, CommandFlags::READONLY, (plan_range, finish))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::Stream, "5.0.0", "Returns the entries in a range of IDs."),
    Command::new("xrevrange key end start [COUNT count]", -4, CommandFlags::READONLY, (plan_reverse, finish))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::Stream, "5.0.0", "Returns the entries in a range of IDs, in reverse order."),
    Command::new(
        "xsetid key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]",
        -3,
        GROW.with(CommandFlags::FAST),
        (plan_set, finish),
    )
    .keys(KeyRange::ONE)
    .key_flags(&["RW update"])
    .docs(CommandGroup::Stream, "5.0.0", "Sets the last ID of a stream."),
];

/// Returns the arguments after the command name.
fn arg_words(args: Args<'_>) -> Vec<&[u8]> {
    args.iter().skip(1).collect()
}

/// Returns the arguments that were packed into an operation's operand.
fn operand_words<'a>(inputs: &Inputs<'a>) -> Vec<&'a [u8]> {
    inputs.items().map(Option::unwrap_or_default).collect()
}

/// Returns the parameters of a stream operation. The first number is the client's protocol version.
fn params(numbers: [i64; 3], operand: Operand) -> Params {
    Params { kind: Some(ValueKind::Stream), numbers, operand, reach: Reach::StreamSeek, has_uploads: false }
}

/// Returns parameters whose operand contains `args` from index `first` on.
fn params_from(planning: &mut PlanContext<'_>, args: Args<'_>, first: usize) -> Params {
    params([i64::from(planning.session.protocol), 0, 0], planning.pack(args.from(first)))
}

fn plan_update(planning: &mut PlanContext<'_>, args: Args<'_>, change: Change) -> Result<()> {
    let params = params_from(planning, args, 1);
    planning.push_op(args, 1, Action::Change(change, params));
    Ok(())
}

fn plan_read_op(planning: &mut PlanContext<'_>, args: Args<'_>, examine: Examine) -> Result<()> {
    let params = params_from(planning, args, 1);
    planning.push_op(args, 1, Action::Examine(examine, params));
    Ok(())
}

/// Answers the RESP reply that `write` encodes, or its error.
fn encoded_reply(inputs: &Inputs<'_>, arena: &mut Vec<u8>, write: impl FnOnce(&mut Reply<'_>) -> Result<()>) -> Answer {
    let start = arena.len();
    let protocol = if inputs.numbers[0] == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
    let mut reply = Reply::new(arena, protocol);
    if let Err(error) = write(&mut reply) {
        reply.truncate(start);
        return error.to_answer(arena);
    }
    Answer::Bytes(Span::new(start, arena.len() - start))
}

/// Runs an update in which `write` encodes the reply and records the changes. After an error the stream is unchanged.
fn update_stream(
    (current, inputs): (Option<Current<'_>>, &Inputs<'_>),
    draft: &mut Draft<'_>,
    write: impl FnOnce(&mut Reply<'_>, &StreamView<'_>, &mut StreamChanges) -> Result<Effect>,
) -> Effect {
    let (mut effect, value) = (Effect::Keep, &mut *draft.value);
    draft.answer = encoded_reply(inputs, draft.arena, |reply| {
        let stream = stream_of(current, inputs)?;
        let mut changes = stream.new_changes();
        if write(reply, &stream, &mut changes)? == Effect::Write {
            stream.put(&changes, value)?;
            effect = Effect::Write;
            // Acknowledgements, claims and deletions give blocked clients nothing.
            if changes.last <= stream.last() {
                draft.wakes = Wakes::Nobody;
            }
            draft.has_side_effect = changes.trimmed > 0 || !changes.removed.is_empty() || changes.adds_consumer();
        }
        Ok(())
    });
    effect
}

/// Returns `Write` if something changed, and `KeepFlushed` otherwise.
fn written_if(is_changed: bool) -> Effect {
    if is_changed { Effect::Write } else { Effect::Keep }
}

/// Copies the encoded reply from the answer to the output.
fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_encoded(0)
}

fn stream_of<'a>(current: Option<Current<'a>>, inputs: &Inputs<'a>) -> std::result::Result<StreamView<'a>, Unreadable> {
    let view = |current: Current<'a>| StreamView::new(current.value, inputs.rows.map(|rows| (rows, current.before)));
    current.map_or_else(|| Ok(StreamView::default()), view)
}

/// Sorts and deduplicates IDs.
fn sorted_ids(ids: impl IntoIterator<Item = StreamId>) -> Vec<StreamId> {
    let mut ids: Vec<StreamId> = ids.into_iter().collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// Parses arguments as IDs, sorted and deduplicated.
fn parse_ids(words: &[&[u8]]) -> Result<Vec<StreamId>> {
    Ok(sorted_ids(words.iter().map(|id| ids::parse_exact(id)).collect::<Result<Vec<StreamId>>>()?))
}

/// Decodes a sequence of encoded entries.
fn entries_in(bytes: &[u8]) -> std::result::Result<Vec<StreamEntry<'_>>, Unreadable> {
    entries(bytes).collect()
}

/// Replies with an entry: its ID, and its fields and values in one array.
fn reply_entry(reply: &mut Reply<'_>, entry: &StreamEntry<'_>) {
    reply.array(2);
    reply_id_and_fields(reply, entry);
}

fn reply_id_and_fields(reply: &mut Reply<'_>, entry: &StreamEntry<'_>) {
    ids::reply(reply, entry.id);
    let words = entry.fields_and_values();
    reply.array(words.len());
    words.for_each(|word| reply.bulk(word));
}

/// Replies with a sequence of encoded entries, in order.
fn reply_entries(reply: &mut Reply<'_>, bytes: &[u8]) -> Result<()> {
    let entries = entries_in(bytes)?;
    reply.array(entries.len());
    entries.iter().for_each(|entry| reply_entry(reply, entry));
    Ok(())
}

/// The maximum number of entries that approximate trimming removes if LIMIT is not given.
const DEFAULT_TRIM_LIMIT: u64 = 10_000;

/// The options of XTRIM, or those of XADD up to its ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct AddTrimOptions {
    trimming: TrimOptions,
    creates_stream: bool,
    /// The index of the first word after the options.
    end: usize,
    id: NewId,
}

impl AddTrimOptions {
    /// Parses `arg_words`, the arguments after the command name.
    fn parse(words: &[&[u8]], is_xadd: bool) -> Result<AddTrimOptions> {
        let word = |index: usize| words.get(index).copied().unwrap_or_default();
        let mut options = AddTrimOptions {
            trimming: TrimOptions::default(),
            creates_stream: true,
            end: words.len(),
            id: NewId::Auto,
        };
        let (mut index, mut limit, mut is_approximate) = (1, None, false);
        while index < words.len() {
            let (option, left) = (word(index), words.len() - index - 1);
            if is_xadd && option == b"*" {
                options.end = index;
                break;
            } else if left > 0 && (is_word(option, "MAXLEN") || is_word(option, "MINID")) {
                if options.trimming.trim.is_some() {
                    let line = "ERR syntax error, MAXLEN and MINID options at the same time are not compatible";
                    return Err(CommandError::text(line));
                }
                is_approximate = left > 1 && word(index + 1) == b"~";
                index += usize::from(is_approximate || left > 1 && word(index + 1) == b"=") + 1;
                options.trimming.trim = Some(if is_word(option, "MAXLEN") {
                    let length = u64::try_from(integer(word(index))?);
                    StreamTrim::MaxLen(length.map_err(|_| CommandError::text("ERR The MAXLEN argument must be >= 0."))?)
                } else {
                    StreamTrim::MinId(ids::parse_exact(word(index))?)
                });
            } else if left > 0 && is_word(option, "LIMIT") {
                index += 1;
                let given = u64::try_from(integer(word(index))?);
                limit = Some(given.map_err(|_| CommandError::text("ERR The LIMIT argument must be >= 0."))?);
            } else if options.trimming.policy.is_none()
                && let Some(policy) = Policy::parse(option)
            {
                options.trimming.policy = Some(policy);
            } else if is_xadd && is_word(option, "NOMKSTREAM") {
                options.creates_stream = false;
            } else if is_xadd {
                (options.id, options.end) = (NewId::parse(option)?, index);
                break;
            } else {
                return Err(CommandError::SYNTAX);
            }
            index += 1;
        }
        if limit.is_some_and(|limit| limit > 0) && options.trimming.trim.is_none() {
            let line = "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy";
            return Err(CommandError::text(line));
        }
        if !is_xadd && options.trimming.trim.is_none() {
            return Err(CommandError::text("ERR syntax error, XTRIM must be called with MAXLEN or MINID"));
        }
        if limit.is_some() && !is_approximate {
            let line = "ERR syntax error, LIMIT cannot be used without the special ~ option";
            return Err(CommandError::text(line));
        }
        options.trimming.approximate_limit = is_approximate.then_some(limit.unwrap_or(DEFAULT_TRIM_LIMIT));
        Ok(options)
    }
}

fn plan_add(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let words = arg_words(args);
    let options = AddTrimOptions::parse(&words, true)?;
    let fields = words.len().saturating_sub(options.end + 1);
    if fields < 2 || fields % 2 == 1 {
        return Err(CommandError::wrong_arity(None, "xadd"));
    }
    if options.id == NewId::Exact(StreamId::default()) {
        return Err(CommandError::text("ERR The ID specified in XADD must be greater than 0-0"));
    }
    plan_update(planning, args, add)
}

/// Adds an entry and answers its ID.
fn add(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    update_stream((current, inputs), draft, |reply, stream, changes| {
        let words = operand_words(inputs);
        let options = AddTrimOptions::parse(&words, true)?;
        if current.is_none() && !options.creates_stream {
            reply.null();
            return Ok(Effect::Keep);
        }
        let id = new_id(options.id, stream.last(), inputs.now_ms)?;
        changes.add(id, words.iter().skip(options.end + 1).copied());
        options.trimming.apply(stream, Some(id), changes)?;
        ids::reply(reply, id);
        Ok(Effect::Write)
    })
}

fn new_id(wanted: NewId, last: StreamId, now_ms: u64) -> Result<StreamId> {
    if last == StreamId::MAX {
        let line = "ERR The stream has exhausted the last possible ID, unable to add more items";
        return Err(CommandError::text(line));
    }
    let id = match wanted {
        NewId::Auto if now_ms > last.ms => Some(StreamId { ms: now_ms, seq: 0 }),
        NewId::Auto => last.next(),
        NewId::AutoSequence(ms) if ms == last.ms => last.next().filter(|next| next.ms == ms),
        NewId::AutoSequence(ms) => Some(StreamId { ms, seq: 0 }),
        NewId::Exact(id) => Some(id),
    };
    let line = "ERR The ID specified in XADD is equal or smaller than the target stream top item";
    id.filter(|id| *id > last).ok_or(CommandError::text(line))
}

fn plan_trim(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    AddTrimOptions::parse(&arg_words(args), false)?;
    plan_update(planning, args, trim)
}

/// Deletes the oldest entries, and answers how many.
fn trim(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    update_stream((current, inputs), draft, |reply, stream, changes| {
        let count = AddTrimOptions::parse(&operand_words(inputs), false)?.trimming.apply(stream, None, changes)?;
        reply.integer(count as i64);
        Ok(written_if(count > 0))
    })
}

fn plan_delete(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_update(planning, args, delete)
}

/// Deletes entries, and answers how many existed.
fn delete(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    update_stream((current, inputs), draft, |reply, stream, changes| {
        if current.is_none() {
            reply.integer(0);
            return Ok(Effect::Keep);
        }
        let found = stream.find(&parse_ids(operand_words(inputs).get(1..).unwrap_or_default())?)?;
        changes.removed = entries_in(&found)?.iter().map(|entry| entry.id).collect();
        changes.max_deleted = changes.removed.iter().copied().fold(changes.max_deleted, StreamId::max);
        reply.integer(changes.removed.len() as i64);
        Ok(written_if(!changes.removed.is_empty()))
    })
}

fn plan_length(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(
        args,
        1,
        Action::Examine(length, Params { reach: Reach::Nothing, ..params([0; 3], Operand::default()) }),
    );
    Ok(())
}

/// Answers the length. Of a large stream, only the entry count may be loaded.
fn length(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let loaded = stream_of(current.filter(|current| current.value != [0]), inputs);
    let unloaded = current.map_or(0, |current| current.before);
    loaded.map_or(Answer::UNREADABLE, |loaded| Answer::Integer((loaded.count() + unloaded) as i64))
}

/// Parses the COUNT option of a range.
fn parse_count(words: &[&[u8]]) -> Result<Option<usize>> {
    let mut count = None;
    for pair in words.get(3..).unwrap_or_default().chunks(2) {
        match pair {
            [option, number] if is_word(option, "COUNT") => {
                count = Some(usize::try_from(integer(number)?).unwrap_or(0));
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok(count)
}

fn plan_range(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    ids::parse_range(args.get(2), args.get(3))?;
    parse_count(&arg_words(args))?;
    plan_read_op(planning, args, |current, inputs, arena| range(current, inputs, arena, false))
}

fn plan_reverse(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    ids::parse_range(args.get(3), args.get(2))?;
    parse_count(&arg_words(args))?;
    plan_read_op(planning, args, |current, inputs, arena| range(current, inputs, arena, true))
}

fn range(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>, reverse: bool) -> Answer {
    encoded_reply(inputs, arena, |reply| {
        let words = operand_words(inputs);
        let count = parse_count(&words)?;
        if current.is_some() && count == Some(0) {
            reply.null_array();
            return Ok(());
        }
        let word = |index: usize| words.get(index).copied().unwrap_or_default();
        let ends = if reverse { ids::parse_range(word(2), word(1))? } else { ids::parse_range(word(1), word(2))? };
        let found = stream_of(current, inputs)?.range(ends, count.unwrap_or(usize::MAX), reverse)?;
        if !reverse {
            return reply_entries(reply, &found);
        }
        let entries = entries_in(&found)?;
        reply.array(entries.len());
        entries.iter().rev().for_each(|entry| reply_entry(reply, entry));
        Ok(())
    })
}

/// Parses XSETID: the last ID, ENTRIESADDED and MAXDELETEDID.
fn parse_setid(words: &[&[u8]]) -> Result<(StreamId, Option<u64>, Option<StreamId>)> {
    let last = ids::parse_exact(words.get(1).copied().unwrap_or_default())?;
    let (mut added, mut deleted) = (None, None);
    for pair in words.get(2..).unwrap_or_default().chunks(2) {
        match pair {
            [option, number] if is_word(option, "ENTRIESADDED") => {
                let number = u64::try_from(integer(number)?);
                added = Some(number.map_err(|_| CommandError::text("ERR entries_added must be positive"))?);
            }
            [option, id] if is_word(option, "MAXDELETEDID") => {
                let id = ids::parse_exact(id)?;
                if id > last {
                    let line = "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id";
                    return Err(CommandError::text(line));
                }
                deleted = Some(id);
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok((last, added, deleted))
}

fn plan_set(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    parse_setid(&arg_words(args))?;
    plan_update(planning, args, set)
}

fn set(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    update_stream((current, inputs), draft, |reply, stream, changes| {
        let (last, added, deleted) = parse_setid(&operand_words(inputs))?;
        if current.is_none() {
            return Err(CommandError::text("ERR no such key"));
        }
        let top = entries_in(&stream.range(StreamId::ALL, 1, true)?)?.first().map(|entry| entry.id);
        if top.is_some_and(|top| last < top) {
            return Err(CommandError::text(
                "ERR The ID specified in XSETID is smaller than the target stream top item",
            ));
        }
        if added.is_some_and(|added| stream.count() as u64 > added) {
            let line = "ERR The entries_added specified in XSETID is smaller than the target stream length";
            return Err(CommandError::text(line));
        }
        changes.last = last;
        changes.added = added.unwrap_or(changes.added);
        changes.max_deleted = deleted.filter(|deleted| *deleted != StreamId::default()).unwrap_or(changes.max_deleted);
        reply.ok();
        Ok(Effect::Write)
    })
}
