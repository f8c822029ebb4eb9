//! Helpers shared by the sorted set commands. Each command declares which part of the value it needs, and works on that
//! part.
//!
//! Invariant: scores are passed as the 8 bytes of a double and become text only in the reply, where RESP2 and RESP3
//! differ.
//! Invariant: an empty sorted set does not exist as a key.
//!
//! Source: Redis 7.0.15 `t_zset.c`, for the order in which arguments are checked.

pub(super) mod add;
pub(super) mod blocking;
mod bounds;
pub(super) mod combine;
pub(super) mod pop;
pub(super) mod range;
pub(super) mod read;
pub(super) mod remove;

use annulus_base::codec::{Items, put_item};
use annulus_base::types::ValueKind;
use annulus_kv::replica::{Answer, Current, Effect, Operand, Params, Reach};
use annulus_model::collection::Unreadable;
use annulus_model::collection::sorted::{Scored, ScoredElement, SortedSet};
use annulus_resp::{Digits, Protocol, Reply};

use crate::command::context::{FinishContext, FinishResult};
use crate::command::table::CommandFlags;

pub(super) const READ: CommandFlags = CommandFlags::READONLY;
const FAST_READ: CommandFlags = READ.with(CommandFlags::FAST);
pub(super) const WRITE: CommandFlags = CommandFlags::WRITE;
const FAST_WRITE: CommandFlags = WRITE.with(CommandFlags::FAST);

/// Returns the operation parameters of a sorted set command.
pub(super) fn params(numbers: [i64; 3], (reach, operand): (Reach, Operand)) -> Params {
    Params { kind: Some(ValueKind::SortedSet), numbers, operand, reach, has_uploads: false }
}

/// Opens the current value as a sorted set; a missing key is an empty one.
pub(super) fn set_of(current: Option<Current<'_>>) -> Result<SortedSet<'_>, Unreadable> {
    current.map_or(Ok(SortedSet::EMPTY), |current| SortedSet::read(current.value))
}

/// Returns the effect of removing `removed` of `count` members. Removing the last one deletes the key.
fn effect_after_removal(removed: usize, count: usize) -> Effect {
    match removed {
        0 => Effect::Keep,
        removed if removed == count => Effect::Remove,
        _ => Effect::Write,
    }
}

/// Answers with a score.
fn score_answer(score: f64, arena: &mut Vec<u8>) -> Answer {
    Answer::bytes(&score.to_le_bytes(), arena)
}

/// Appends an element to an answer, with its score if requested.
fn put_element(arena: &mut Vec<u8>, element: &ScoredElement<'_>, with_score: bool) {
    put_item(arena, element.member);
    if with_score {
        put_item(arena, &element.score.to_le_bytes());
    }
}

/// Decodes a score from an answer.
pub(super) fn score_of(bytes: &[u8]) -> f64 {
    bytes.try_into().map_or(0.0, f64::from_le_bytes)
}

/// Replies with the score that the operation answered.
pub(super) fn finish_score(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Answer::Bytes(span) = finishing.answer(0) else { return finishing.reply_answer(0) };
    finishing.reply.double(score_of(finishing.batch.bytes(span)), finishing.services.digits());
    FinishResult::Done
}

/// Decodes an answer of alternating members and scores.
fn scored_items(bytes: &[u8]) -> impl Iterator<Item = Scored<'_>> + Clone {
    let mut items = Items::new(bytes);
    std::iter::from_fn(move || {
        let member = items.next()??;
        Some((score_of(items.next_bytes()), member))
    })
}

/// Writes members with their scores, as nested pairs if `is_nested`.
fn write_scored<'a>(
    reply: &mut Reply<'_>,
    elements: impl Iterator<Item = Scored<'a>> + Clone,
    is_nested: bool,
    digits: Digits,
) {
    let count = elements.clone().count();
    reply.array(if is_nested { count } else { 2 * count });
    for (score, member) in elements {
        if is_nested {
            reply.array(2);
        }
        reply.bulk(member);
        reply.double(score, digits);
    }
}

/// Replies with the answered members and scores: a flat array in RESP2, pairs in RESP3.
fn finish_scored(finishing: &mut FinishContext<'_>) -> FinishResult {
    let Answer::List(span) = finishing.answer(0) else { return finishing.reply_list(0, Reply::array) };
    let is_nested = finishing.reply.protocol() == Protocol::Resp3;
    write_scored(
        &mut finishing.reply,
        scored_items(finishing.batch.bytes(span)),
        is_nested,
        finishing.services.digits(),
    );
    FinishResult::Done
}
