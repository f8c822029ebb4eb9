//! Reads the source keys of commands that combine whole collections, such as ZUNION, ZINTERSTORE, SDIFF and PFCOUNT.
//!
//! All keys are read at one instant unless there are too many for one round, in which case the rest is requested again.
//! Their total size is limited, so that one command cannot exhaust memory. `probe.rs` reads less than that
//! for intersections and differences.

pub(super) mod probe;
pub(super) mod store;

use std::ops::Range;

use annulus_base::types::{Args, Span, ValueKind};
use annulus_kv::coordinator::BatchResults;
use annulus_kv::replica::{Action, Answer, AnswerError, Current, Examine, Inputs, Operation, Outcome, Params, Reach};
use annulus_kv::wire::ErrorKind;

use crate::command::context::{FinishContext, PlanContext};
use crate::command::error::{CommandError, Result, WRONG_TYPE_LINE};
use crate::command::limits::SOURCES_TOO_LARGE;

/// Maximum total bytes that one command reads.
const MAX_TOTAL_BYTES: usize = 64 << 20;
const WRONG_TYPE: Answer = Answer::Error(AnswerError::Static(ErrorKind::WrongType, WRONG_TYPE_LINE));

/// A key's data type and encoded value.
pub(super) type TypedValue<'a> = (ValueKind, &'a [u8]);

/// The source keys of a command, and the data types that they may have.
#[derive(Clone, Debug)]
pub(super) struct SourceKeys {
    /// Argument indexes of the keys.
    pub(super) keys: Range<usize>,
    /// The accepted types; any other is a WRONGTYPE error.
    pub(super) kinds: &'static [ValueKind],
}

impl SourceKeys {
    /// Plans reads of all keys.
    pub(super) fn plan(&self, planning: &mut PlanContext<'_>, args: Args<'_>) {
        self.plan_reads(planning, args, (read::<MAX_TOTAL_BYTES>, Reach::Members));
    }

    /// Like [`SourceKeys::plan`], but only counts the members of large collections.
    pub(super) fn plan_counts(&self, planning: &mut PlanContext<'_>, args: Args<'_>) {
        self.plan_reads(planning, args, (read_or_count, Reach::Nothing));
    }

    /// Returns whether all keys have been read, and plans reads of those that have not.
    pub(super) fn ensure_read(&self, finishing: &mut FinishContext<'_>) -> bool {
        let (_, skipped) = take_answers(finishing.batch, &mut (finishing.first..finishing.end), self.keys.len());
        SourceKeys::plan_again(finishing.batch, &skipped);
        skipped.is_empty()
    }

    /// Iterates over the values in key order, from the batch operations `reads`. A missing key yields `None`.
    pub(super) fn iter_values<'a>(
        &self,
        batch: &'a BatchResults,
        mut reads: Range<usize>,
    ) -> impl Iterator<Item = Result<Option<TypedValue<'a>>>> + use<'a> {
        let (answers, _) = take_answers(batch, &mut reads, self.keys.len());
        answers.into_iter().map(|answer| match checked(answer, batch)? {
            Answer::Bytes(span) => Ok(typed_value(batch.bytes(span))),
            _ => Ok(None),
        })
    }

    fn plan_reads(&self, planning: &mut PlanContext<'_>, args: Args<'_>, (read, reach): (Examine, Reach)) {
        let params = Params { kind: None, numbers: [0, 0, self.kind_bits()], reach, ..Params::default() };
        for index in self.keys.clone() {
            planning.push_op(args, index, Action::Examine(read, params));
        }
    }

    fn plan_again(batch: &mut BatchResults, skipped: &[usize]) {
        for index in skipped {
            if let Some(Operation { database, key, action }) = batch.cell(*index) {
                batch.push(database, key, action);
            }
        }
    }

    fn kind_bits(&self) -> i64 {
        self.kinds.iter().fold(0, |kinds, kind| kinds | 1 << *kind as i64)
    }
}

/// Takes the answers of the next `count` reads from the operations `reads`. Skipped reads follow again in the same
/// order. Also returns the operations that were skipped and do not follow yet.
fn take_answers(batch: &BatchResults, reads: &mut Range<usize>, count: usize) -> (Vec<Answer>, Vec<usize>) {
    let mut answers = vec![Answer::Nil; count];
    let mut missing: Vec<(usize, usize)> = (0..count).zip(reads.clone()).collect();
    while !missing.is_empty() && !Range::is_empty(reads) {
        for ((position, _), read) in std::mem::take(&mut missing).into_iter().zip(&mut *reads) {
            match batch.outcome(read) {
                Outcome::Examined(answer, _) => answers[position] = answer,
                _ => missing.push((position, read)),
            }
        }
    }
    (answers, missing.into_iter().map(|(_, read)| read).collect())
}

fn checked(answer: Answer, batch: &BatchResults) -> Result<Answer> {
    if let Answer::Error(error) = answer { Err(CommandError::from_answer(error, batch)) } else { Ok(answer) }
}

fn typed_value(answer: &[u8]) -> Option<TypedValue<'_>> {
    let (kind, value) = answer.split_first()?;
    Some((ValueKind::of(*kind)?, value))
}

fn is_accepted(current: &Current<'_>, inputs: &Inputs<'_>) -> bool {
    inputs.numbers[2] >> current.kind as i64 & 1 == 1
}

/// Answers a value's type byte followed by its bytes, unless the arena would then exceed `LIMIT`.
fn read<const LIMIT: usize>(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let Some(current @ Current { kind, value, .. }) = current else { return Answer::Nil };
    if !is_accepted(&current, inputs) {
        return WRONG_TYPE;
    }
    if arena.len() + value.len() > LIMIT {
        return SOURCES_TOO_LARGE;
    }
    let start = arena.len();
    arena.push(kind as u8);
    arena.extend_from_slice(value);
    Answer::Bytes(Span::new(start, value.len() + 1))
}

/// Like [`read`], but answers the number of members of a large collection.
fn read_or_count(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    match current.filter(|current| current.is_partial() && is_accepted(current, inputs)) {
        Some(large) => Answer::Integer((large.before + large.after) as i64),
        None => read::<MAX_TOTAL_BYTES>(current, inputs, arena),
    }
}
