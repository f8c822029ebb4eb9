//! Pseudo-commands for clients that are blocked on a stream. They are not in the command table, so no client can send them.

use std::iter::once;

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::{Action, Answer, Current, Inputs, Params};
use annulus_model::collection::stream::entries;

use crate::command::blocking::{OwnedArgs, stream_option};
use crate::command::collections::try_read;
use crate::command::context::PlanContext;
use crate::command::error::Result;
use crate::command::lookup::{ResolvedCommand, resolve};
use crate::command::streams::claims::{claimable, parse_min_idle, untrimmed_pending};
use crate::command::streams::groups::is_poll_due;
use crate::command::streams::{encoded_reply, finish, ids, operand_words, params, plan_read_op, stream_of};
use crate::command::table::{Command, CommandFlags, KeyRange};

/// Takes a key, a group, and optionally the time of CLAIM, which may be empty, and a consumer. Replies 1 if the group has entries
/// to deliver or does not exist. Otherwise it replies [`POLL_IS_DUE`] if that consumer should be recorded as seen, or 0. It
/// delivers nothing.
static GROUP_PROBE: Command =
    Command::new("probe-group", -3, CommandFlags::READONLY, (plan, |finishing| finishing.reply_answer(0)))
        .keys(KeyRange::ONE);

/// A reply of [`GROUP_PROBE`].
pub(crate) const POLL_IS_DUE: &[u8] = b":2\r\n";

/// Takes a key, a group and the time of CLAIM. Replies with the milliseconds after which to look for entries to claim.
static CLAIM_PROBE: Command =
    Command::new("probe-claim", 4, CommandFlags::READONLY, (plan_claim, |finishing| finishing.reply_answer(0)))
        .keys(KeyRange::ONE);

const MIN_CLAIM_DELAY_MS: u64 = 20;
/// Keeps the searches of a long pending list to a small share of the time.
const ROWS_PER_MS_OF_DELAY: u64 = 50;
/// XCLAIM can make an entry idle at any time. That is noticed after this, or after a millisecond for each pending entry.
const RECHECK_MS: u64 = 1000;

/// The arguments of a blocked XREADGROUP.
#[derive(Clone, Copy)]
pub(crate) struct GroupReader<'a> {
    pub(crate) group: &'a [u8],
    pub(crate) consumer: &'a [u8],
    /// The argument of CLAIM.
    min_idle: Option<&'a [u8]>,
}

impl<'a> GroupReader<'a> {
    /// `group` is the index of the group's name.
    pub(crate) fn of(args: Args<'a>, group: usize) -> GroupReader<'a> {
        let min_idle = stream_option(args, "CLAIM").map(|index| args.get(index));
        GroupReader { group: args.get(group), consumer: args.get(group + 1), min_idle }
    }

    /// Returns the words of a [`GROUP_PROBE`].
    pub(crate) fn probe(self, key: &'a [u8], consumer: Option<&'a [u8]>) -> Vec<&'a [u8]> {
        let mut words = vec![GROUP_PROBE.name.as_bytes(), key, self.group];
        if self.min_idle.is_some() || consumer.is_some() {
            words.push(self.min_idle.unwrap_or_default());
        }
        words.extend(consumer);
        words
    }

    /// Returns a read of the consumer's history after the greatest ID, which only records it as seen.
    pub(crate) fn empty_read(self, key: &'a [u8]) -> [&'a [u8]; 7] {
        [b"XREADGROUP", b"GROUP", self.group, self.consumer, b"STREAMS", key, ids::END_OF_HISTORY]
    }

    /// Returns the words of a [`CLAIM_PROBE`], if it claims entries.
    pub(crate) fn claim_probe(self, key: &'a [u8]) -> Option<[&'a [u8]; 4]> {
        Some([CLAIM_PROBE.name.as_bytes(), key, self.group, self.min_idle?])
    }

    pub(crate) fn without_claim(self) -> GroupReader<'a> {
        GroupReader { min_idle: None, ..self }
    }
}

/// Takes a key. Replies with only the field `last-generated-id` of XINFO STREAM, whose other fields may be large.
pub(crate) static LAST_ID_PROBE: Command =
    Command::new("probe-last-id", 2, CommandFlags::READONLY, (plan_last_id, finish)).keys(KeyRange::ONE);

/// Like [`resolve`], for the single commands that a node sends to another or to itself.
#[inline]
pub(crate) fn resolve_internal(args: Args<'_>) -> Result<ResolvedCommand> {
    resolve(args).or_else(|error| {
        let is_named = |probe: &&Command| args.get(0) == probe.name.as_bytes() && probe.accepts(args.count());
        let probe = [&GROUP_PROBE, &CLAIM_PROBE, &LAST_ID_PROBE].into_iter().find(is_named).ok_or(error)?;
        // It is never counted, so any index will do.
        let mut resolved = resolve(once(&b"ping"[..]).collect::<OwnedArgs>().args())?;
        resolved.command = probe;
        Ok(resolved)
    })
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let params = Params { kind: None, ..params([0; 3], planning.pack(args.from(2))) };
    planning.push_op(args, 1, Action::Examine(would_reply, params));
    Ok(())
}

fn would_reply(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    try_read(|| {
        let stream = stream_of(current.filter(|current| current.kind == ValueKind::Stream), inputs)?;
        let words = operand_words(inputs);
        let Some(group) = stream.group(words.first().copied().unwrap_or_default())? else {
            return Ok(Answer::Integer(1));
        };
        // The last ID alone does not tell, because its entry may have been deleted.
        if stream.last() > group.last && entries(&stream.after(group.last, 1)?).count() > 0 {
            return Ok(Answer::Integer(1));
        }
        if let Some(Ok(min_idle_ms)) = words.get(1).map(|word| parse_min_idle(word))
            && !claimable(&stream, group.tag(), min_idle_ms, 1, inputs.now_ms)?.rows.is_empty()
        {
            return Ok(Answer::Integer(1));
        }
        let is_due = match words.get(2) {
            Some(consumer) => is_poll_due(&stream, group.tag(), consumer, inputs.now_ms)?,
            None => false,
        };
        Ok(Answer::Integer(if is_due { 2 } else { 0 }))
    })
}

fn plan_claim(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let params = params([0; 3], planning.pack(args.from(2)));
    planning.push_op(args, 1, Action::Examine(claim_delay, params));
    Ok(())
}

fn claim_delay(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    try_read(|| {
        let stream = stream_of(current, inputs)?;
        let [group, min_idle] = operand_words(inputs)[..] else { return Ok(Answer::Nil) };
        let (Some(group), Ok(min_idle_ms)) = (stream.group(group)?, parse_min_idle(min_idle)) else {
            return Ok(Answer::Nil);
        };
        let rows = untrimmed_pending(&stream, group.tag())?;
        let delays = rows.iter().map(|row| row.delivered_ms.saturating_add(min_idle_ms).saturating_sub(inputs.now_ms));
        // An entry that is idle already may have been deleted, and then never becomes claimable.
        let is_due = delays.clone().any(|delay| delay == 0)
            && !claimable(&stream, group.tag(), min_idle_ms, 1, inputs.now_ms)?.rows.is_empty();
        let longest = min_idle_ms.min(RECHECK_MS.max(rows.len() as u64));
        let delay = delays.filter(|delay| is_due || *delay > 0).fold(longest, u64::min);
        let shortest = if is_due { 0 } else { rows.len() as u64 / ROWS_PER_MS_OF_DELAY };
        Ok(Answer::Integer(delay.max(shortest).max(MIN_CLAIM_DELAY_MS) as i64))
    })
}

fn plan_last_id(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    plan_read_op(planning, args, last_id)
}

fn last_id(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    encoded_reply(inputs, arena, |reply| {
        reply.map(1);
        reply.bulk(b"last-generated-id");
        ids::reply(reply, stream_of(current, inputs)?.last());
        Ok(())
    })
}
