//! Bitmap commands: SETBIT, GETBIT, BITCOUNT, BITPOS. Bits are numbered from the most significant bit of each byte.
//!
//! As in Redis 7.0, an invalid range of BITCOUNT or BITPOS is reported only if the key exists.
//!
//! Source: Redis 7.0.15 `bitops.c`.

use std::ops::Range;

use annulus_base::types::Args;
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Outcome, Params, Reach, StringView};
use annulus_resp::parse_i64;

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::strings::ranges::{clamp_range, resolve_range};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

/// The number of bits in the longest value that Redis accepts.
pub(in crate::command) const BITS_MAX: i64 = 8 * (512 << 20);
/// A scan reads this many bits at a time.
const PAGE_BITS: usize = 64 * 8192;

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "setbit key offset bit",
        4,
        CommandFlags::WRITE.with(CommandFlags::DENYOOM),
        (plan_setbit, finish_answer),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::Bitmap, "2.2.0", "Sets or clears one bit of a string and returns its previous value."),
    Command::new("getbit key offset", 3, CommandFlags::READONLY.with(CommandFlags::FAST), (plan_getbit, finish_answer))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::Bitmap, "2.2.0", "Returns one bit of a string."),
    Command::new("bitcount key [start end [BYTE | BIT]]", -2, CommandFlags::READONLY, (plan_bitcount, finish_bitcount))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::Bitmap, "2.6.0", "Counts the set bits in a string or a range of it."),
    Command::new("bitpos key bit [start [end [BYTE | BIT]]]", -3, CommandFlags::READONLY, (plan_bitpos, finish_bitpos))
        .keys(KeyRange::ONE)
        .docs(CommandGroup::Bitmap, "2.8.7", "Finds the first set or clear bit in a string or a range of it."),
];

fn finish_answer(finishing: &mut FinishContext<'_>) -> FinishResult {
    finishing.reply_answer(0)
}

/// The error for an invalid bit offset.
pub(in crate::command) const BAD_OFFSET: CommandError =
    CommandError::text("ERR bit offset is not an integer or out of range");

fn bit_offset(argument: &[u8]) -> Result<i64> {
    parse_i64(argument).filter(|offset| (0..BITS_MAX).contains(offset)).ok_or(BAD_OFFSET)
}

fn plan_setbit(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let offset = bit_offset(args.get(2))?;
    let bit = parse_i64(args.get(3)).filter(|bit| matches!(bit, 0 | 1));
    let bit = bit.ok_or(CommandError::text("ERR bit is not an integer or out of range"))?;
    planning.check_string(args.get(1), (offset / 8) as usize + 1)?;
    let params = Params { numbers: [offset, bit, 0], reach: Reach::Bytes, ..Params::default() };
    planning.push_op(args, 1, Action::Change(set_bit, params));
    Ok(())
}

/// Returns the index of the byte that contains bit `offset`, and the bit's mask.
fn byte_and_mask(offset: i64) -> (usize, u8) {
    ((offset / 8) as usize, 0x80 >> (offset % 8))
}

fn set_bit(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let [offset, bit, _] = inputs.numbers;
    let (index, mask) = byte_and_mask(offset);
    let old = inputs.string(current);
    let byte = old.get(index).unwrap_or(0);
    let was = byte & mask != 0;
    draft.answer = Answer::Integer(i64::from(was));
    if index < old.len && was == (bit == 1) {
        return Effect::Keep;
    }
    draft.overwrite(old, index, &[if bit == 1 { byte | mask } else { byte & !mask }]);
    Effect::Write
}

fn plan_getbit(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let offset = bit_offset(args.get(2))?;
    let params = Params { numbers: [offset, 0, 0], reach: Reach::Bytes, ..Params::default() };
    planning.push_op(args, 1, Action::Examine(get_bit, params));
    Ok(())
}

fn get_bit(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let [offset, ..] = inputs.numbers;
    let (index, mask) = byte_and_mask(offset);
    let byte = inputs.string(current).get(index).unwrap_or(0);
    Answer::Integer(i64::from(byte & mask != 0))
}

/// The unit of a range's indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unit {
    Byte,
    Bit,
}

impl Unit {
    fn parse(argument: &[u8]) -> Result<Unit> {
        if is_word(argument, "BIT") {
            Ok(Unit::Bit)
        } else if is_word(argument, "BYTE") {
            Ok(Unit::Byte)
        } else {
            Err(CommandError::SYNTAX)
        }
    }

    /// Returns the unit with this number of bits, as passed in an operation's parameters.
    fn from_bits(bits: i64) -> Unit {
        if bits == 1 { Unit::Bit } else { Unit::Byte }
    }

    /// Returns the number of bits per unit.
    fn bits(self) -> i64 {
        match self {
            Unit::Byte => 8,
            Unit::Bit => 1,
        }
    }

    /// Returns the length of a value in this unit.
    fn len_of(self, value_bytes: usize) -> usize {
        value_bytes * 8 / self.bits() as usize
    }

    /// Converts a range in this unit to a range of bits.
    fn bits_of(self, positions: Range<usize>) -> Range<usize> {
        let bits = self.bits() as usize;
        positions.start * bits..positions.end * bits
    }
}

/// Parses the range of BITCOUNT.
fn count_range(args: Args<'_>) -> Result<(i64, i64, Unit)> {
    match args.count() {
        2 => Ok((0, -1, Unit::Byte)),
        4 | 5 => {
            let (start, end) = (integer(args.get(2))?, integer(args.get(3))?);
            // Redis replies to a reversed negative range before it validates the unit.
            let backwards = start < 0 && end < 0 && start > end;
            let unit = if args.count() == 4 || backwards { Unit::Byte } else { Unit::parse(args.get(4))? };
            Ok((start, end, unit))
        }
        _ => Err(CommandError::SYNTAX),
    }
}

fn plan_bitcount(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let action = match count_range(args) {
        Ok((start, end, unit)) => {
            let numbers = [start, end, unit.bits()];
            Action::Examine(count_bits, Params { numbers, reach: Reach::ByteScan, ..Params::default() })
        }
        // An invalid range is an error only if the key exists; see `finish_bitcount`.
        Err(_) => Action::Stat,
    };
    planning.push_op(args, 1, action);
    Ok(())
}

fn finish_bitcount(finishing: &mut FinishContext<'_>) -> FinishResult {
    match (finishing.batch.outcome(finishing.first), count_range(finishing.args)) {
        (Outcome::Found(found), Err(error)) => return finishing.fail(&error.or_wrong_type(found.kind)),
        (Outcome::Examined(..), _) => return finishing.reply_answer(0),
        _ => finishing.reply.integer(0),
    }
    FinishResult::Done
}

fn count_bits(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    let value = inputs.string(current);
    BitScan::count(value.len, inputs.numbers).run(value)
}

/// The progress of BITCOUNT or BITPOS through a string.
pub(in crate::command) struct BitScan {
    /// The bits that remain to be read.
    left: Range<usize>,
    /// The bit that BITPOS looks for.
    wanted: Option<bool>,
    /// The result if no bits remain.
    result: i64,
}

impl BitScan {
    /// Begins BITCOUNT on a string of `len` bytes.
    pub(in crate::command) fn count(len: usize, [start, end, unit_bits]: [i64; 3]) -> BitScan {
        let unit = Unit::from_bits(unit_bits);
        let left = unit.bits_of(resolve_range(unit.len_of(len), start, end).unwrap_or_default());
        BitScan { left, wanted: None, result: 0 }
    }

    /// Begins BITPOS on a string of `len` bytes.
    pub(in crate::command) fn search(len: usize, numbers: [i64; 3]) -> BitScan {
        let BitSearch { bit, range, unit, end_given } = BitSearch::from_numbers(numbers);
        let left = unit.bits_of(clamp_range(unit.len_of(len), range.0, range.1).unwrap_or_default());
        // A value counts as padded with zeros, unless the range has an explicit end.
        let result = if bit == 0 && end_given == 0 && !left.is_empty() { left.end as i64 } else { -1 };
        BitScan { left, wanted: Some(bit == 1), result }
    }

    /// The bytes with about the next `count` bits.
    pub(in crate::command) fn next_bytes(&self, count: usize) -> Range<usize> {
        self.left.start / 8..self.left.end.min(self.left.start + count).div_ceil(8)
    }

    /// Takes the [next bytes](BitScan::next_bytes), which begin at `offset`.
    pub(in crate::command) fn add(&mut self, offset: usize, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        let end = self.left.end.min(8 * (offset + bytes.len()));
        for (start, word) in (8 * offset..).step_by(64).zip(words.iter().chain([&last])) {
            let before = self.left.start.saturating_sub(start).min(64) as u32;
            let after = (start + 64).saturating_sub(end).min(64) as u32;
            let mask = u64::MAX.checked_shr(before).unwrap_or(0) & u64::MAX.checked_shl(after).unwrap_or(0);
            let word = u64::from_be_bytes(*word);
            let found = mask & if self.wanted == Some(false) { !word } else { word };
            if self.wanted.is_none() {
                self.result += i64::from(found.count_ones());
            } else if found != 0 {
                (self.result, self.left) = (start as i64 + i64::from(found.leading_zeros()), 0..0);
                return;
            }
        }
        self.left.start = end;
    }

    /// The reply, once it is known.
    pub(in crate::command) fn result(&self) -> Option<i64> {
        self.left.is_empty().then_some(self.result)
    }

    fn run(mut self, value: StringView<'_>) -> Answer {
        while self.result().is_none() {
            let range = self.next_bytes(PAGE_BITS);
            self.add(range.start, &value.slice(range.clone()));
            // After a missing chunk the scan goes on, so that all are fetched together.
            self.left.start = self.left.start.max(8 * range.end);
        }
        Answer::Integer(self.result)
    }
}

/// The arguments of BITPOS.
#[derive(Clone, Copy, Debug)]
struct BitSearch {
    bit: i64,
    range: (i64, i64),
    unit: Unit,
    end_given: i64,
}

impl BitSearch {
    fn parse(args: Args<'_>) -> Result<BitSearch> {
        if args.count() > 6 {
            return Err(CommandError::SYNTAX);
        }
        let bit = integer(args.get(2))?;
        let start = if args.count() > 3 { integer(args.get(3))? } else { 0 };
        let unit = if args.count() > 5 { Unit::parse(args.get(5))? } else { Unit::Byte };
        let end = if args.count() > 4 { integer(args.get(4))? } else { -1 };
        Ok(BitSearch { bit, range: (start, end), unit, end_given: i64::from(args.count() > 4) })
    }

    fn params(self) -> Params {
        let (start, end) = self.range;
        let rest = self.bit | self.end_given << 1 | self.unit.bits() << 2;
        Params { numbers: [start, end, rest], reach: Reach::ByteScan, ..Params::default() }
    }

    fn from_numbers(numbers: [i64; 3]) -> BitSearch {
        let [start, end, rest] = numbers;
        BitSearch { bit: rest & 1, range: (start, end), unit: Unit::from_bits(rest >> 2), end_given: rest >> 1 & 1 }
    }

    /// Returns the result for a missing key, which counts as endless zeros.
    fn missing_key_result(bit: i64) -> i64 {
        if bit == 1 { -1 } else { 0 }
    }
}

fn plan_bitpos(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if !matches!(integer(args.get(2))?, 0 | 1) {
        return Err(CommandError::text("ERR The bit argument must be 1 or 0."));
    }
    let action = match BitSearch::parse(args) {
        Ok(search) => Action::Examine(find_bit, search.params()),
        // An invalid range is an error only if the key exists; see `finish_bitpos`.
        Err(_) => Action::Stat,
    };
    planning.push_op(args, 1, action);
    Ok(())
}

fn finish_bitpos(finishing: &mut FinishContext<'_>) -> FinishResult {
    match (finishing.batch.outcome(finishing.first), BitSearch::parse(finishing.args)) {
        (Outcome::Found(found), Err(error)) => return finishing.fail(&error.or_wrong_type(found.kind)),
        (Outcome::Examined(..), _) => return finishing.reply_answer(0),
        _ => {
            let bit = i64::from(finishing.args.get(2) == b"1");
            finishing.reply.integer(BitSearch::missing_key_result(bit));
        }
    }
    FinishResult::Done
}

fn find_bit(current: Option<Current<'_>>, inputs: &Inputs<'_>, _: &mut Vec<u8>) -> Answer {
    if current.is_none() {
        return Answer::Integer(BitSearch::missing_key_result(BitSearch::from_numbers(inputs.numbers).bit));
    }
    let value = inputs.string(current);
    BitScan::search(value.len, inputs.numbers).run(value)
}

#[cfg(test)]
mod tests {
    use annulus_base::types::ValueKind;
    use annulus_kv::replica::{Answer, Current, Inputs};

    use super::{count_bits, find_bit};

    fn bit(value: &[u8], position: usize) -> i64 {
        i64::from(value[position / 8] >> (7 - position % 8) & 1)
    }

    /// Checks every range of several short values against a bit-by-bit count.
    #[test]
    fn count_and_search_match_a_bitwise_model() {
        let values: [&[u8]; 5] = [&[], &[0xff], &[0, 0x10, 0xff], &[0xff; 9], &[0, 0, 0, 0, 0, 0, 0, 0, 1, 0xfe, 0x7f]];
        for value in values {
            let bits = value.len() as i64 * 8;
            for (start, end) in (0..bits).flat_map(|start| (start..bits).map(move |end| (start, end))) {
                let run = |examine: annulus_kv::replica::Examine, rest| {
                    let inputs = Inputs { numbers: [start, end, rest], operand: &[], ..Inputs::default() };
                    examine(
                        Some(Current {
                            kind: ValueKind::String,
                            value,
                            expiry: None,
                            written: Default::default(),
                            before: 0,
                            after: 0,
                        }),
                        &inputs,
                        &mut Vec::new(),
                    )
                };
                let positions = || (start..=end).map(|position| (position, bit(value, position as usize)));
                assert_eq!(run(count_bits, 1), Answer::Integer(positions().map(|(_, bit)| bit).sum()));
                for wanted in [0, 1] {
                    let first = positions().find(|(_, bit)| *bit == wanted).map_or(-1, |(position, _)| position);
                    assert_eq!(
                        run(find_bit, wanted | 1 << 1 | 1 << 2),
                        Answer::Integer(first),
                        "{value:?} {start} {end}"
                    );
                }
            }
        }
    }
}
