//! Streams: XADD, XLEN, XRANGE, XREVRANGE, XDEL, XTRIM, XSETID; XREAD and groups of consumers have files of their own.
//!
//! A change or an examination writes its reply itself, for it has lists within lists: as the protocol of its client spells them.
//!
//! Source: Redis 7.0.15 `t_stream.c`.

pub(super) mod claims;
pub(super) mod groups;
mod ids;
pub(super) mod info;
pub(super) mod read;

use crate::collection::Unreadable;
use crate::collection::stream::{Changes, Entry, Id, Trim, View, entries};
use crate::command::arguments::{integer, is_word};
use crate::command::context::{Finishing, Next, Planning};
use crate::command::error::{CommandError, Result};
use crate::command::streams::ids::NewId;
use crate::command::table::{Command, Flags, Group, Keys};
use crate::replica::{Action, Answer, Change, Current, Draft, Effect, Examine, Inputs, Operand, Params, Reach};
use crate::resp::{Protocol, Reply};
use crate::types::{Args, Kind, Span};

const WRITE: Flags = Flags::WRITE.with(Flags::COLLECTION);
const GROW: Flags = WRITE.with(Flags::DENYOOM);

/// The family's part of the table.
pub(super) static COMMANDS: &[Command] =
    &[
        Command::new(
            "xadd key [NOMKSTREAM] [(MAXLEN | MINID) [= | ~] threshold [LIMIT count]] (* | id) (field value) ...",
            -5,
            GROW.with(Flags::FAST),
            (plan_add, finish),
        )
        .keys(Keys::ONE)
        .uses(&["RW update"])
        .docs(Group::Stream, "5.0.0", "Adds an entry to a stream, which is made if there is none."),
        Command::new("xtrim key (MAXLEN | MINID) [= | ~] threshold [LIMIT count]", -4, WRITE, (plan_trim, finish))
            .keys(Keys::ONE)
            .uses(&["RW delete"])
            .docs(Group::Stream, "5.0.0", "Deletes the oldest entries of a stream."),
        Command::new("xdel key id ...", -3, WRITE.with(Flags::FAST), (plan_delete, finish))
            .keys(Keys::ONE)
            .uses(&["RW delete"])
            .docs(Group::Stream, "5.0.0", "Deletes entries of a stream."),
        Command::new("xlen key", 2, Flags::READONLY.with(Flags::FAST), (plan_length, finish))
            .keys(Keys::ONE)
            .uses(&["RO"])
            .docs(Group::Stream, "5.0.0", "Answers how many entries a stream has."),
        Command::new("xrange key start end [COUNT count]", -4, Flags::READONLY, (plan_range, finish))
            .keys(Keys::ONE)
            .docs(Group::Stream, "5.0.0", "Answers the entries between two ids."),
        Command::new("xrevrange key end start [COUNT count]", -4, Flags::READONLY, (plan_reverse, finish))
            .keys(Keys::ONE)
            .docs(Group::Stream, "5.0.0", "Answers the entries between two ids, the last one first."),
        Command::new(
            "xsetid key last-id [ENTRIESADDED entries-added] [MAXDELETEDID max-deleted-id]",
            -3,
            GROW.with(Flags::FAST),
            (plan_set, finish),
        )
        .keys(Keys::ONE)
        .uses(&["RW update"])
        .docs(Group::Stream, "5.0.0", "Sets the last id of a stream."),
    ];

/// All arguments of a command behind its name.
fn words(args: Args<'_>) -> Vec<&[u8]> {
    args.iter().skip(1).collect()
}

/// The same in a change, that planned it so.
fn words_of<'a>(inputs: &Inputs<'a>) -> Vec<&'a [u8]> {
    inputs.items().map(Option::unwrap_or_default).collect()
}

/// What a change or an examination is planned with; the first number is the protocol of its client.
fn params(numbers: [i64; 3], operand: Operand) -> Params {
    Params { kind: Some(Kind::Stream), numbers, operand, reach: Reach::Sought }
}

/// The same if it is told all of `args` from the one at `first` on.
fn params_from(planning: &mut Planning<'_>, args: Args<'_>, first: usize) -> Params {
    params([i64::from(planning.session.protocol), 0, 0], planning.pack(args.from(first)))
}

fn change(planning: &mut Planning<'_>, args: Args<'_>, change: Change) -> Result<()> {
    let params = params_from(planning, args, 1);
    planning.on(args, 1, Action::Change(change, params));
    Ok(())
}

fn examine(planning: &mut Planning<'_>, args: Args<'_>, examine: Examine) -> Result<()> {
    let params = params_from(planning, args, 1);
    planning.on(args, 1, Action::Examine(examine, params));
    Ok(())
}

/// An answer that is the reply which `write` writes, or that of its error.
fn told(inputs: &Inputs<'_>, arena: &mut Vec<u8>, write: impl FnOnce(&mut Reply<'_>) -> Result<()>) -> Answer {
    let start = arena.len();
    let protocol = if inputs.numbers[0] == 3 { Protocol::Resp3 } else { Protocol::Resp2 };
    let mut reply = Reply::new(arena, protocol);
    if let Err(error) = write(&mut reply) {
        reply.truncate(start);
        reply.error(&*error.0);
    }
    Answer::Bytes(Span::new(start, arena.len() - start))
}

/// The same of a change, which says what becomes of the stream too; after an error it stays as it was.
fn changed(
    (current, inputs): (Option<Current<'_>>, &Inputs<'_>),
    draft: &mut Draft<'_>,
    write: impl FnOnce(&mut Reply<'_>, &View<'_>, &mut Changes) -> Result<Effect>,
) -> Effect {
    let (mut effect, value) = (Effect::Keep, &mut *draft.value);
    draft.answer = told(inputs, draft.arena, |reply| {
        let stream = stream_of(current, inputs)?;
        let mut changes = stream.unchanged();
        if write(reply, &stream, &mut changes)? == Effect::Write {
            stream.put(&changes, value)?;
            effect = Effect::Write;
        }
        Ok(())
    });
    effect
}

/// Writes unless there was nothing to do.
fn written_if(is_changed: bool) -> Effect {
    if is_changed { Effect::Write } else { Effect::Keep }
}

/// Writes the reply that was answered.
fn finish(finishing: &mut Finishing<'_>) -> Next {
    match finishing.answer(0) {
        Answer::Bytes(reply) => finishing.reply.raw(finishing.batch.bytes(reply)),
        _ => return finishing.reply_answer(0),
    }
    Next::Done
}

fn stream_of<'a>(current: Option<Current<'a>>, inputs: &Inputs<'a>) -> std::result::Result<View<'a>, Unreadable> {
    let view = |current: Current<'a>| View::new(current.value, inputs.rows.map(|rows| (rows, current.before)));
    current.map_or_else(|| Ok(View::default()), view)
}

/// Ids in their order, each once.
fn in_order(ids: impl IntoIterator<Item = Id>) -> Vec<Id> {
    let mut ids: Vec<Id> = ids.into_iter().collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// The same of words that have to be ids.
fn ids_in(words: &[&[u8]]) -> Result<Vec<Id>> {
    Ok(in_order(words.iter().map(|id| ids::strict(id)).collect::<Result<Vec<Id>>>()?))
}

/// The entries in some bytes of a stream.
fn entries_in(bytes: &[u8]) -> std::result::Result<Vec<Entry<'_>>, Unreadable> {
    entries(bytes).collect()
}

/// Replies with an entry: its id, and its fields and values in one list.
fn reply_entry(reply: &mut Reply<'_>, entry: &Entry<'_>) {
    reply.array(2);
    ids::reply(reply, entry.id);
    let words = entry.words();
    reply.array(words.len());
    words.for_each(|word| reply.bulk(word));
}

/// Replies with the entries in some bytes of a stream, in their order.
fn reply_entries(reply: &mut Reply<'_>, bytes: &[u8]) -> Result<()> {
    let entries = entries_in(bytes)?;
    reply.array(entries.len());
    entries.iter().for_each(|entry| reply_entry(reply, entry));
    Ok(())
}

/// How XADD and XTRIM shorten a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Shortening {
    trim: Option<Trim>,
    /// Whether some more entries may stay, and how many go at most.
    about: Option<u64>,
}

impl Shortening {
    /// How many entries go, if there is one more with the id `new`.
    fn of(self, stream: &View<'_>, new: Option<Id>) -> std::result::Result<usize, Unreadable> {
        self.trim.map_or(Ok(0), |trim| stream.trimmed((trim, self.about), new))
    }
}

/// Entries that go at most if LIMIT does not say.
const LIMIT: u64 = 10_000;

/// What stands before the id of XADD, and all options of XTRIM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Options {
    shortening: Shortening,
    makes: bool,
    /// The word behind them.
    end: usize,
    id: NewId,
}

impl Options {
    /// `words` are those behind the command's name.
    fn parse(words: &[&[u8]], adds: bool) -> Result<Options> {
        let word = |index: usize| words.get(index).copied().unwrap_or_default();
        let mut options = Options { shortening: Shortening::default(), makes: true, end: words.len(), id: NewId::Any };
        let (mut index, mut limit, mut is_about) = (1, None, false);
        while index < words.len() {
            let (option, left) = (word(index), words.len() - index - 1);
            if adds && option == b"*" {
                options.end = index;
                break;
            } else if left > 0 && (is_word(option, "MAXLEN") || is_word(option, "MINID")) {
                if options.shortening.trim.is_some() {
                    let line = "ERR syntax error, MAXLEN and MINID options at the same time are not compatible";
                    return Err(CommandError::text(line));
                }
                is_about = left > 1 && word(index + 1) == b"~";
                index += usize::from(is_about || left > 1 && word(index + 1) == b"=") + 1;
                options.shortening.trim = Some(if is_word(option, "MAXLEN") {
                    let length = u64::try_from(integer(word(index))?);
                    Trim::Length(length.map_err(|_| CommandError::text("ERR The MAXLEN argument must be >= 0."))?)
                } else {
                    Trim::From(ids::strict(word(index))?)
                });
            } else if left > 0 && is_word(option, "LIMIT") {
                index += 1;
                let given = u64::try_from(integer(word(index))?);
                limit = Some(given.map_err(|_| CommandError::text("ERR The LIMIT argument must be >= 0."))?);
            } else if adds && is_word(option, "NOMKSTREAM") {
                options.makes = false;
            } else if adds {
                (options.id, options.end) = (NewId::parse(option)?, index);
                break;
            } else {
                return Err(CommandError::SYNTAX);
            }
            index += 1;
        }
        if limit.is_some_and(|limit| limit > 0) && options.shortening.trim.is_none() {
            let line = "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy";
            return Err(CommandError::text(line));
        }
        if !adds && options.shortening.trim.is_none() {
            return Err(CommandError::text("ERR syntax error, XTRIM must be called with MAXLEN or MINID"));
        }
        if limit.is_some() && !is_about {
            let line = "ERR syntax error, LIMIT cannot be used without the special ~ option";
            return Err(CommandError::text(line));
        }
        options.shortening.about = is_about.then_some(limit.unwrap_or(LIMIT));
        Ok(options)
    }
}

fn plan_add(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    let words = words(args);
    let options = Options::parse(&words, true)?;
    let fields = words.len().saturating_sub(options.end + 1);
    if fields < 2 || fields % 2 == 1 {
        return Err(CommandError::wrong_arity(None, "xadd"));
    }
    if options.id == NewId::Exactly(Id::default()) {
        return Err(CommandError::text("ERR The ID specified in XADD must be greater than 0-0"));
    }
    change(planning, args, add)
}

/// Adds an entry, and answers its id.
fn add(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    changed((current, inputs), draft, |reply, stream, changes| {
        let words = words_of(inputs);
        let options = Options::parse(&words, true)?;
        if current.is_none() && !options.makes {
            reply.null();
            return Ok(Effect::Keep);
        }
        let id = new_id(options.id, stream.last(), inputs.now_ms)?;
        changes.add(id, words.iter().skip(options.end + 1).copied());
        changes.trimmed = options.shortening.of(stream, Some(id))?;
        ids::reply(reply, id);
        Ok(Effect::Write)
    })
}

fn new_id(wanted: NewId, last: Id, now_ms: u64) -> Result<Id> {
    if last == Id::MAX {
        let line = "ERR The stream has exhausted the last possible ID, unable to add more items";
        return Err(CommandError::text(line));
    }
    let id = match wanted {
        NewId::Any if now_ms > last.ms => Some(Id { ms: now_ms, number: 0 }),
        NewId::Any => last.next(),
        NewId::Within(ms) if ms == last.ms => last.next().filter(|next| next.ms == ms),
        NewId::Within(ms) => Some(Id { ms, number: 0 }),
        NewId::Exactly(id) => Some(id),
    };
    let line = "ERR The ID specified in XADD is equal or smaller than the target stream top item";
    id.filter(|id| *id > last).ok_or(CommandError::text(line))
}

fn plan_trim(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    Options::parse(&words(args), false)?;
    change(planning, args, trim)
}

/// Deletes the oldest entries, and answers how many.
fn trim(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    changed((current, inputs), draft, |reply, stream, changes| {
        changes.trimmed = Options::parse(&words_of(inputs), false)?.shortening.of(stream, None)?;
        reply.integer(changes.trimmed as i64);
        Ok(written_if(changes.trimmed > 0))
    })
}

fn plan_delete(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    change(planning, args, delete)
}

/// Deletes entries, and answers how many there were.
fn delete(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    changed((current, inputs), draft, |reply, stream, changes| {
        if current.is_none() {
            reply.integer(0);
            return Ok(Effect::Keep);
        }
        let found = stream.find(&ids_in(words_of(inputs).get(1..).unwrap_or_default())?)?;
        changes.gone = entries_in(&found)?.iter().map(|entry| entry.id).collect();
        changes.deleted = changes.gone.iter().copied().fold(changes.deleted, Id::max);
        reply.integer(changes.gone.len() as i64);
        Ok(written_if(!changes.gone.is_empty()))
    })
}

fn plan_length(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    planning.on(
        args,
        1,
        Action::Examine(length, Params { reach: Reach::Nothing, ..params([0; 3], Operand::default()) }),
    );
    Ok(())
}

/// Of a long stream it may be shown nothing but how many entries there are.
fn length(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let shown = stream_of(current.filter(|current| current.value != [0]), inputs);
    let hidden = current.map_or(0, |current| current.before);
    shown.map_or(Answer::UNREADABLE, |shown| Answer::Integer((shown.count() + hidden) as i64))
}

/// How many entries a range shows at most.
fn count(words: &[&[u8]]) -> Result<Option<usize>> {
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

fn plan_range(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    ids::range(args.get(2), args.get(3))?;
    count(&words(args))?;
    examine(planning, args, |current, inputs, arena| range(current, inputs, arena, false))
}

fn plan_reverse(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    ids::range(args.get(3), args.get(2))?;
    count(&words(args))?;
    examine(planning, args, |current, inputs, arena| range(current, inputs, arena, true))
}

fn range(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>, from_behind: bool) -> Answer {
    told(inputs, arena, |reply| {
        let words = words_of(inputs);
        let count = count(&words)?;
        if current.is_some() && count == Some(0) {
            reply.null_array();
            return Ok(());
        }
        let word = |index: usize| words.get(index).copied().unwrap_or_default();
        let ends = if from_behind { ids::range(word(2), word(1))? } else { ids::range(word(1), word(2))? };
        let found = stream_of(current, inputs)?.range(ends, count.unwrap_or(usize::MAX), from_behind)?;
        if !from_behind {
            return reply_entries(reply, &found);
        }
        let entries = entries_in(&found)?;
        reply.array(entries.len());
        entries.iter().rev().for_each(|entry| reply_entry(reply, entry));
        Ok(())
    })
}

/// What XSETID sets beside the last id.
fn beside(words: &[&[u8]]) -> Result<(Id, Option<u64>, Option<Id>)> {
    let last = ids::strict(words.get(1).copied().unwrap_or_default())?;
    let (mut added, mut deleted) = (None, None);
    for pair in words.get(2..).unwrap_or_default().chunks(2) {
        match pair {
            [option, number] if is_word(option, "ENTRIESADDED") => {
                let number = u64::try_from(integer(number)?);
                added = Some(number.map_err(|_| CommandError::text("ERR entries_added must be positive"))?);
            }
            [option, id] if is_word(option, "MAXDELETEDID") => {
                let id = ids::strict(id)?;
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

fn plan_set(planning: &mut Planning<'_>, args: Args<'_>) -> Result<()> {
    beside(&words(args))?;
    change(planning, args, set)
}

fn set(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    changed((current, inputs), draft, |reply, stream, changes| {
        let (last, added, deleted) = beside(&words_of(inputs))?;
        if current.is_none() {
            return Err(CommandError::text("ERR no such key"));
        }
        let top = entries_in(&stream.range(Id::ALL, 1, true)?)?.first().map(|entry| entry.id);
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
        changes.deleted = deleted.filter(|deleted| *deleted != Id::default()).unwrap_or(changes.deleted);
        reply.ok();
        Ok(Effect::Write)
    })
}
