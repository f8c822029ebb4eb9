//! Reads the inputs of a union, an intersection or a difference, and of large inputs only what the result depends on.
//!
//! ```text
//! count   read inline inputs whole, and the number of members of large ones; usually that is all
//! build   on a thread, have a large result that is to be stored built in chunks; then that is all
//! size    read the size of each large input
//! walk    read the smallest input of an intersection, or the first of a difference, and inputs of a similar size
//! probe   look up its members in the remaining inputs
//! ```
//!
//! Each phase of the command repeats these steps on the outcomes so far, until it reaches reads that are not planned
//! yet. So no state is kept between phases.
//!
//! Invariant: the result depends on one read of each input, so it sees each at one instant even without locks. Only an
//! input that is too large for one read may be probed in several.

use std::ops::Range;

use annulus_base::codec::put_item;
use annulus_base::types::{Span, ValueKind};
use annulus_kv::coordinator::BatchResults;
use annulus_kv::replica::{Action, Answer, Current, Found, Inputs, MAX_TXN_BYTES, Operand, Params, Reach, Recipe};
use annulus_model::collection::sorted::{Aggregate, Combination, CombineInput, SortedSet, combine, encode};
use annulus_model::collection::{Element, Set, Unreadable};

use crate::command::build::Build;
use crate::command::context::{FinishContext, FinishResult};
use crate::command::error::Result;
use crate::command::sources::{MAX_TOTAL_BYTES, SourceKeys, TypedValue, checked, read, take_answers, typed_value};

/// Looking up a member costs about as much as reading this many in sequence.
const PROBE_COST: usize = 4;
/// The room for the walked input, its members as an operand, and those that were found in the other inputs.
const MAX_ARENA_BYTES: usize = 3 * MAX_TOTAL_BYTES;
/// The chunks that one probe of a very large input is expected to read, in bytes.
const PROBE_BYTES: usize = MAX_TXN_BYTES / 4;
/// An estimate of the size of a chunk with small members.
const CHUNK_BYTES: usize = 512;
/// An intersection with a LIMIT first tries this many members for each one that it has to find.
const SAMPLE_FACTOR: usize = 16;
const MAX_SAMPLE_BYTES: usize = 1 << 20;
/// A page of a collection with fewer members may contain all of them.
const MIN_SAMPLED_COUNT: usize = 1024;

/// The source keys of a set operation, which starts with [`SourceKeys::plan`] if it replies with a union, and otherwise
/// with [`SourceKeys::plan_counts`].
pub(in crate::command) struct SetSources {
    pub(in crate::command) keys: SourceKeys,
    pub(in crate::command) combination: Combination,
    /// The number of common members after which an intersection may stop. With 0, only the types are checked.
    pub(in crate::command) limit: usize,
}

/// One input, as far as it has been read.
#[derive(Clone, Copy, Debug)]
pub(in crate::command) struct SetInput {
    /// The number of members of the whole collection.
    pub(in crate::command) count: usize,
    /// The size of a large collection.
    bytes: usize,
    /// The type byte and the value, which are empty for a missing key. `None` until a large collection is read.
    value: Option<Span>,
}

impl SetInput {
    /// Returns the members that the result depends on, or `None` if there are none.
    pub(in crate::command) fn value(self, batch: &BatchResults) -> Option<TypedValue<'_>> {
        typed_value(batch.bytes(self.value?))
    }

    /// Like [`SetInput::value`], as an input of [`combine`].
    pub(in crate::command) fn open(self, batch: &BatchResults) -> std::result::Result<CombineInput<'_>, Unreadable> {
        match self.value(batch) {
            None => Ok(CombineInput::EMPTY),
            Some((ValueKind::Set, value)) => Set::decode_or_empty(Some(value)).map(CombineInput::Set),
            Some((_, value)) => SortedSet::read(value).map(CombineInput::SortedSet),
        }
    }

    fn with_answer(self, answer: Answer) -> SetInput {
        SetInput { value: Some(if let Answer::Bytes(span) = answer { span } else { Span::default() }), ..self }
    }

    fn member_bytes(self) -> usize {
        self.bytes.div_ceil(self.count.max(1)).max(1)
    }

    /// Returns the number of members that one read can look up.
    fn max_probes(self) -> usize {
        let chunk_bytes = CHUNK_BYTES + 2 * self.member_bytes();
        if self.bytes <= MAX_TXN_BYTES { usize::MAX } else { (PROBE_BYTES / chunk_bytes).max(1) }
    }
}

/// What a command stores.
pub(in crate::command) enum StoredFrom {
    /// The result of these inputs.
    Inputs(Vec<SetInput>),
    /// This result.
    Built(Found),
}

impl SetSources {
    /// Returns the inputs in key order, or `None` after planning further reads.
    pub(in crate::command) fn read(&self, finishing: &mut FinishContext<'_>) -> Result<Option<Vec<SetInput>>> {
        let mut reader = InputReader { sources: self, reads: finishing.first..finishing.end, finishing };
        let Some(inputs) = reader.count()? else { return Ok(None) };
        self.read_large(&mut reader, inputs)
    }

    /// Like [`SetSources::read`], for a command that stores its result in its first key. Each input has one of `weights`.
    pub(in crate::command) fn read_or_build(
        &self,
        finishing: &mut FinishContext<'_>,
        (kind, aggregate): (ValueKind, Aggregate),
        weights: &[f64],
    ) -> Result<Option<StoredFrom>> {
        let mut reader = InputReader { sources: self, reads: finishing.first..finishing.end, finishing };
        let Some(inputs) = reader.count()? else { return Ok(None) };
        if reader.finishing.batch.may_build() && self.limit > 0 && !unread(&inputs).is_empty() {
            let Some(build) = reader.reads.next() else {
                reader.plan_build(&inputs, Recipe::Combine { kind, combination: self.combination, aggregate }, weights);
                return Ok(None);
            };
            if let Some(built) = reader.finishing.batch.found(build) {
                return Ok(Some(StoredFrom::Built(built)));
            }
        }
        Ok(self.read_large(&mut reader, inputs)?.map(StoredFrom::Inputs))
    }

    /// The indexes of `inputs` in the order in which their scores are combined.
    pub(in crate::command) fn order(&self, inputs: &[SetInput]) -> Vec<usize> {
        let mut order = Vec::from_iter(0..inputs.len());
        if self.combination != Combination::Difference {
            // Redis starts with the smallest collection, and floating-point sums depend on the order.
            order.sort_by_key(|index| inputs[*index].count);
        }
        order
    }

    fn read_large(&self, reader: &mut InputReader<'_, '_>, mut inputs: Vec<SetInput>) -> Result<Option<Vec<SetInput>>> {
        if self.combination == Combination::Union && self.limit > 0 {
            let large = unread(&inputs);
            return Ok(reader.load(&mut inputs, &large, (Reach::Members, 0))?.then_some(inputs));
        }
        let walked = match self.combination {
            Combination::Intersection => (0..inputs.len()).min_by_key(|index| inputs[*index].count).unwrap_or(0),
            Combination::Union | Combination::Difference => 0,
        };
        if self.limit == 0 || unread(&inputs).is_empty() || inputs[walked].count == 0 {
            return Ok(Some(inputs));
        }
        if !reader.size(&mut inputs)? {
            return Ok(None);
        }
        if let Some(count) = self.sample_count(inputs[walked]) {
            let mut sample = inputs.clone();
            if !reader.load(&mut sample, &[walked], (Reach::Page, count))? || !reader.probe(&mut sample, walked)? {
                return Ok(None);
            }
            if common_count(reader.finishing.batch, &sample)? >= self.limit {
                return Ok(Some(sample));
            }
        }
        let whole = to_read_whole(&inputs, walked);
        let is_done = reader.load(&mut inputs, &whole, (Reach::Members, 0))? && reader.probe(&mut inputs, walked)?;
        Ok(is_done.then_some(inputs))
    }

    /// Ends a command that only reads, so that each key counts once in the statistics of lookups.
    pub(in crate::command) fn finish(&self, finishing: &mut FinishContext<'_>) -> FinishResult {
        let mut reads = finishing.first..finishing.end;
        take_answers(finishing.batch, &mut reads, self.keys.keys.len());
        finishing.batch.reset_outcomes_from(reads.start);
        FinishResult::Done
    }

    /// Returns how many members of the walked input to try first, if they may suffice for the limit.
    fn sample_count(&self, walked: SetInput) -> Option<usize> {
        let count = self.limit.saturating_mul(SAMPLE_FACTOR).min(MAX_SAMPLE_BYTES / walked.member_bytes());
        let is_large = walked.value.is_none() && walked.count >= MIN_SAMPLED_COUNT;
        (is_large && self.limit <= count && count <= walked.count / PROBE_COST).then_some(count)
    }
}

/// Returns the indexes of the inputs that have not been read.
fn unread(inputs: &[SetInput]) -> Vec<usize> {
    (0..inputs.len()).filter(|index| inputs[*index].value.is_none()).collect()
}

/// Returns the unread inputs to read whole: the walked one, and those for which probes would cost more, while they fit.
fn to_read_whole(inputs: &[SetInput], walked: usize) -> Vec<usize> {
    let mut room = MAX_TOTAL_BYTES.saturating_sub(inputs[walked].bytes);
    let mut whole = unread(inputs);
    whole.retain(|index| {
        let SetInput { count, bytes, .. } = inputs[*index];
        let is_cheaper = *index != walked && count / PROBE_COST <= inputs[walked].count && bytes <= room;
        room -= if is_cheaper { bytes } else { 0 };
        is_cheaper || *index == walked
    });
    whole
}

fn open_all<'a>(batch: &'a BatchResults, inputs: &[SetInput]) -> Result<Vec<(CombineInput<'a>, f64)>> {
    inputs.iter().map(|input| Ok((input.open(batch)?, 1.0))).collect()
}

fn common_count(batch: &BatchResults, inputs: &[SetInput]) -> Result<usize> {
    Ok(combine(Combination::Intersection, &open_all(batch, inputs)?, Aggregate::Max)?.len())
}

/// Goes through the outcomes of a command's reads. A step that returns `false` or `None` has planned further reads.
struct InputReader<'a, 'f> {
    sources: &'a SetSources,
    finishing: &'a mut FinishContext<'f>,
    /// The operations that no step has used yet.
    reads: Range<usize>,
}

impl InputReader<'_, '_> {
    fn count(&mut self) -> Result<Option<Vec<SetInput>>> {
        let Some(answers) = self.answers(self.sources.keys.keys.len())? else { return Ok(None) };
        let input = |answer| {
            let input = SetInput { count: 0, bytes: 0, value: None };
            if let Answer::Integer(count) = answer {
                return Ok(SetInput { count: count as usize, ..input });
            }
            let input = input.with_answer(answer);
            Ok(SetInput { count: input.open(self.finishing.batch)?.len(), ..input })
        };
        answers.into_iter().map(input).collect::<Result<_>>().map(Some)
    }

    fn plan_build(&mut self, inputs: &[SetInput], recipe: Recipe, weights: &[f64]) {
        let (args, database, order) =
            (self.finishing.args, self.finishing.session.database, self.sources.order(inputs));
        let weights = Vec::from_iter(order.iter().flat_map(|index| weights[*index].to_le_bytes()));
        let keys = order.iter().map(|index| args.get(self.sources.keys.keys.start + index));
        let (target, params) = ((database, Operand::Input(args.span(1))), Params::default());
        Build { target, recipe, argument: &weights, params, sources: (database, keys) }.plan(self.finishing.batch);
    }

    fn size(&mut self, inputs: &mut [SetInput]) -> Result<bool> {
        let large = unread(inputs);
        if self.reads.is_empty() {
            let params = Params { kind: None, reach: Reach::Size, ..Params::default() };
            large.iter().for_each(|index| self.push(*index, Action::Examine(inline_size, params)));
            return Ok(false);
        }
        let Some(answers) = self.answers(large.len())? else { return Ok(false) };
        for (index, answer) in large.into_iter().zip(answers) {
            inputs[index].bytes = if let Answer::Integer(bytes) = answer { bytes as usize } else { 0 };
        }
        Ok(true)
    }

    /// Reads the `chosen` inputs: all their members, or a page of `count`.
    fn load(&mut self, inputs: &mut [SetInput], chosen: &[usize], (reach, count): (Reach, usize)) -> Result<bool> {
        if self.reads.is_empty() && !chosen.is_empty() {
            chosen.iter().for_each(|index| self.push_read(*index, (reach, count), Operand::default()));
            return Ok(false);
        }
        let Some(answers) = self.answers(chosen.len())? else { return Ok(false) };
        chosen.iter().zip(answers).for_each(|(index, answer)| inputs[*index] = inputs[*index].with_answer(answer));
        Ok(true)
    }

    /// Looks up the members of the input `walked` in all unread inputs.
    fn probe(&mut self, inputs: &mut [SetInput], walked: usize) -> Result<bool> {
        let (probed, members) = (unread(inputs), inputs[walked].open(self.finishing.batch)?.len());
        let read_count = |input: SetInput| members.div_ceil(input.max_probes());
        let total = probed.iter().map(|index| read_count(inputs[*index])).sum();
        if self.reads.is_empty() && total > 0 {
            self.plan_probes(inputs, walked)?;
            return Ok(false);
        }
        let Some(answers) = self.answers(total)? else { return Ok(false) };
        let mut answers = answers.into_iter();
        for index in probed {
            let input = inputs[index];
            let parts: Vec<_> = answers.by_ref().take(read_count(input)).map(|part| input.with_answer(part)).collect();
            inputs[index].value = match parts[..] {
                [only] => only.value,
                _ => Some(self.join(&parts)?),
            };
        }
        Ok(true)
    }

    fn plan_probes(&mut self, inputs: &[SetInput], walked: usize) -> Result<()> {
        let (mut names, mut ends) = (Vec::new(), Vec::new());
        inputs[walked].open(self.finishing.batch)?.for_each(|member, _| {
            put_item(&mut names, member);
            ends.push(names.len() as u32);
        })?;
        let offset = self.finishing.batch.arena_bytes();
        self.finishing.batch.store(&names);
        for index in unread(inputs) {
            let mut start = 0;
            for end in ends.chunks(inputs[index].max_probes()).filter_map(<[u32]>::last).map(|end| *end as usize) {
                self.push_read(index, (Reach::Names, 0), Operand::Arena(Span::new(offset + start, end - start)));
                start = end;
            }
        }
        Ok(())
    }

    /// Stores the members that several probes of one input have found as one value.
    fn join(&mut self, parts: &[SetInput]) -> Result<Span> {
        let batch = &mut *self.finishing.batch;
        let Some((kind, _)) = parts.iter().find_map(|part| part.value(batch)) else { return Ok(Span::default()) };
        let members = combine(Combination::Union, &open_all(batch, parts)?, Aggregate::Max)?;
        let mut value = vec![kind as u8];
        if kind == ValueKind::Set {
            Set::put_all(&mut value, &members.iter().map(|(_, name)| Element::named(name)).collect::<Vec<_>>());
        } else {
            encode(&members, &mut value);
        }
        let span = Span::new(batch.arena_bytes(), value.len());
        batch.store(&value);
        Ok(span)
    }

    /// Returns the answers of the next `count` reads, or `None` if some were skipped and are now planned again.
    fn answers(&mut self, count: usize) -> Result<Option<Vec<Answer>>> {
        let (answers, skipped) = take_answers(self.finishing.batch, &mut self.reads, count);
        if !skipped.is_empty() {
            SourceKeys::plan_again(self.finishing.batch, &skipped);
            return Ok(None);
        }
        answers.into_iter().map(|answer| checked(answer, self.finishing.batch)).collect::<Result<_>>().map(Some)
    }

    fn push_read(&mut self, input: usize, (reach, count): (Reach, usize), operand: Operand) {
        let numbers = [0, count as i64, self.sources.keys.kind_bits()];
        self.push(
            input,
            Action::Examine(
                read::<MAX_ARENA_BYTES>,
                Params { kind: None, numbers, operand, reach, has_uploads: false },
            ),
        );
    }

    fn push(&mut self, input: usize, action: Action) {
        let key = Operand::Input(self.finishing.args.span(self.sources.keys.keys.start + input));
        self.finishing.batch.push(self.finishing.session.database, key, action);
    }
}

/// Answers the size of a collection that has become inline since it was counted.
fn inline_size(current: Option<Current<'_>>, _: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    Answer::Integer(current.map_or(0, |current| current.value.len() as i64))
}
