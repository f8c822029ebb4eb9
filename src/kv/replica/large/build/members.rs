//! Computes a set or sorted set from others, one range of hashes at a time.
//!
//! The first pass counts the result, which fixes its number of buckets. The second writes them. The members of a sorted set
//! are then sorted for its tree.

use annulus_base::types::ValueKind;
use annulus_model::collection::members::{HashRange, MemberCount, SetWriter as MemberWriter, SortedSetWriter};
use annulus_model::collection::sorted::{
    Aggregate, Combination, CombineInput, Scored, SortedSet, combine, encode, order,
};
use annulus_model::collection::{Unreadable, element_bytes, large_count};
use annulus_storage::Engine;

use crate::replica::large::LargeError;
use crate::replica::large::build::Input;
use crate::replica::large::build::sort::Sorter;
use crate::replica::large::build::writer::SetWriter;
use crate::replica::large::value::{EMPTY_VALUE, LargeValue};
use crate::thresholds::Threshold;

/// What a member takes in memory during a step, besides its name.
const MEMBER_OVERHEAD_BYTES: usize = 16;

/// Which members the result has.
pub(super) enum Selection {
    /// Those of the only input from the first to the last of this inline sorted set, or else all others.
    Between { ends: Vec<u8>, is_inside: bool },
    /// A combination of the inputs, with one weight for each.
    Combined { combination: Combination, aggregate: Aggregate, weights: Vec<f64> },
}

/// The members of a result, which can be computed repeatedly.
pub(super) struct Members<'a> {
    pub(super) engine: &'a Engine,
    pub(super) inputs: &'a [Input],
    pub(super) selection: Selection,
}

type Visit<'v> = &'v mut dyn FnMut(&mut [Scored<'_>]) -> Result<(), LargeError>;

impl Members<'_> {
    /// Writes them as a collection of this `kind`, and returns the value for its key's cell.
    pub(super) fn write(&self, kind: ValueKind, writer: &mut SetWriter<'_>) -> Result<Vec<u8>, LargeError> {
        let mut size = MemberCount::default();
        self.for_each_range(&mut |members| {
            size.add(members);
            Ok(())
        })?;
        if size.count == 0 {
            return Ok(EMPTY_VALUE.to_vec());
        }
        let mut large =
            if kind == ValueKind::Set { self.write_set(size, writer) } else { self.write_sorted(size, writer) }?;
        Ok(writer.edit(|chunks| large.encode(0, chunks))?.unwrap_or_else(|| EMPTY_VALUE.to_vec()))
    }

    fn write_set(&self, size: MemberCount, writer: &mut SetWriter<'_>) -> Result<LargeValue, LargeError> {
        let mut set = MemberWriter::new(writer.layout(ValueKind::Set), size);
        self.for_each_range(&mut |members| {
            writer.edit(|chunks| {
                set.add(members, chunks);
                Ok(())
            })
        })?;
        writer.edit(|chunks| Ok(LargeValue::Set(set.finish(chunks))))
    }

    fn write_sorted(&self, size: MemberCount, writer: &mut SetWriter<'_>) -> Result<LargeValue, LargeError> {
        let mut buckets = SortedSetWriter::new(writer.layout(ValueKind::SortedSet), size);
        let mut sorter = Sorter::new(writer.sibling());
        self.for_each_range(&mut |members| {
            members.sort_unstable_by(|one, other| order(*one, *other));
            sorter.add_run(members)?;
            writer.edit(|chunks| {
                buckets.add(members, chunks);
                Ok(())
            })
        })?;
        let mut tree = writer.edit(|chunks| Ok(buckets.finish(chunks)))?;
        sorter.finish(|members| writer.edit(|chunks| tree.add(members, chunks)))?;
        Ok(LargeValue::SortedSet(tree.finish()?))
    }

    /// Visits the members in ranges of ascending hashes. Fails at the end if an input has not had as many as its header says.
    fn for_each_range(&self, visit: Visit<'_>) -> Result<(), LargeError> {
        let count_of = |input: &Input| large_count(input.kind, &input.value);
        let size = |it: &Input| element_bytes(it.kind, &it.value) + count_of(it).unwrap_or(0) * MEMBER_OVERHEAD_BYTES;
        let steps = self.inputs.iter().map(size).sum::<usize>().div_ceil(Threshold::BuildStepBytes.get());
        let mut counts = vec![0; self.inputs.len()];
        for range in HashRange::divide(steps) {
            let buckets = self.inputs.iter().map(|input| self.read_buckets(input, &range));
            let buckets = buckets.collect::<Result<Vec<_>, _>>()?;
            let mut members = Vec::new();
            for ((input, buckets), count) in self.inputs.iter().zip(&buckets).zip(&mut counts) {
                let mut found = Vec::new();
                if input.chunks.is_none() {
                    range.select(input.kind, &input.value, &mut found)?;
                }
                buckets.iter().try_for_each(|bucket| range.select_in_bucket(input.kind, bucket, &mut found))?;
                *count += found.len();
                members.push(found);
            }
            self.selection.apply(members, visit)?;
        }
        // A lost bucket looks like an empty one.
        let is_whole = |(input, count)| count_of(input).is_none_or(|expected| expected == count);
        if self.inputs.iter().zip(counts).all(is_whole) { Ok(()) } else { Err(Unreadable.into()) }
    }

    fn read_buckets(&self, input: &Input, range: &HashRange) -> Result<Vec<Vec<u8>>, LargeError> {
        let mut buckets = Vec::new();
        if let Some(chunks) = &input.chunks {
            chunks.for_each(self.engine, range.buckets(&input.value)?, &mut |_, bucket| {
                buckets.push(bucket);
                Ok(())
            })?;
        }
        Ok(buckets)
    }
}

impl Selection {
    /// Visits the result for one range of hashes, given the members of each input.
    fn apply(&self, mut members: Vec<Vec<Scored<'_>>>, visit: Visit<'_>) -> Result<(), LargeError> {
        match self {
            Selection::Between { ends, is_inside } => {
                let ends = SortedSet::read(ends)?.slice(0..2)?;
                let (first, last) = ends.first().zip(ends.last()).ok_or(Unreadable)?;
                let is_between = |it: Scored<'_>| {
                    order((first.score, first.member), it).is_le() && order(it, (last.score, last.member)).is_le()
                };
                let mut members = members.pop().unwrap_or_default();
                members.retain(|member| is_between(*member) == *is_inside);
                visit(&mut members)
            }
            Selection::Combined { combination, aggregate, weights } => {
                let values = Vec::from_iter(members.into_iter().map(|members| {
                    let mut value = Vec::new();
                    encode(&members, &mut value);
                    value
                }));
                let inputs = values.iter().zip(weights);
                let inputs =
                    inputs.map(|(value, weight)| Ok((CombineInput::SortedSet(SortedSet::read(value)?), *weight)));
                visit(&mut combine(*combination, &inputs.collect::<Result<Vec<_>, Unreadable>>()?, *aggregate)?)
            }
        }
    }
}
