//! BITFIELD and BITFIELD_RO: integers of 1 to 64 bits at any bit offset of a string.
//!
//! All operations of a command form one atomic update of the key. Bits beyond the end of a value read as zero. The
//! value grows to the end of the furthest field to be written, even if that write fails.
//!
//! Source: Redis 7.0.15 `bitops.c` (`bitfieldGeneric`).

use std::collections::BTreeMap;

use annulus_base::types::Args;
use annulus_kv::replica::{Action, Answer, Current, Draft, Effect, Inputs, Params, Reach, StringView};
use annulus_resp::parse_i64;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result, c_string};
use crate::command::strings::bitmap::{BAD_OFFSET, BITS_MAX};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[
    Command::new(
        "bitfield key [GET encoding offset | [OVERFLOW (WRAP | SAT | FAIL)] \
         (SET encoding offset value | INCRBY encoding offset increment)] ...",
        -2,
        CommandFlags::WRITE.with(CommandFlags::DENYOOM),
        (plan, finish),
    )
    .keys(KeyRange::ONE)
    .key_flags(&["RW access update variable_flags"])
    .docs(
        CommandGroup::Bitmap,
        "3.2.0",
        "Reads and writes integers of any width (i8, u4) at any bit offset of a string.",
    ),
    Command::new(
        "bitfield_ro key [GET encoding offset] ...",
        -2,
        CommandFlags::READONLY.with(CommandFlags::FAST),
        (plan_reads, finish),
    )
    .keys(KeyRange::ONE)
    .docs(CommandGroup::Bitmap, "6.0.0", "Reads integers of any width at any bit offset of a string."),
];

/// The position, width and signedness of an integer in a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Field {
    /// The offset of its most significant bit.
    offset: u64,
    bits: u32,
    is_signed: bool,
}

/// How to handle a number that does not fit its field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Overflow {
    /// Keep its lowest bits.
    Wrap,
    /// Use the nearest number that fits.
    Saturate,
    /// Write nothing.
    Fail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum FieldAction {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FieldOperation {
    field: Field,
    verb: FieldAction,
}

/// The maximum number of bytes that a 64-bit field spans.
const FIELD_BYTES: usize = 9;

impl Field {
    fn parse(encoding: &[u8], offset: &[u8]) -> Result<Field> {
        let (is_signed, bits) = match c_string(encoding) {
            [b'i', bits @ ..] => (true, parse_i64(bits).filter(|bits| (1..=64).contains(bits))),
            [b'u', bits @ ..] => (false, parse_i64(bits).filter(|bits| (1..=63).contains(bits))),
            _ => (false, None),
        };
        let bits = bits.ok_or(CommandError::text(
            "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
        ))?;
        let offset = match offset {
            [b'#', index @ ..] => parse_i64(index).and_then(|index| index.checked_mul(bits)),
            offset => parse_i64(offset),
        };
        let offset = offset.filter(|offset| (0..BITS_MAX).contains(offset)).ok_or(BAD_OFFSET)?;
        Ok(Field { offset: offset as u64, bits: bits as u32, is_signed })
    }

    /// Returns the length in bytes of the shortest value that contains the field.
    fn end(self) -> usize {
        (self.offset + u64::from(self.bits)).div_ceil(8) as usize
    }

    /// Returns the bytes from the field's first byte on as one number, and the shift of the field within it.
    fn window(self, value: &[u8]) -> (u128, u32) {
        let first = (self.offset / 8) as usize;
        let bytes = (first..first + FIELD_BYTES).map(|index| value.get(index).copied().unwrap_or(0));
        let window = bytes.fold(0, |window, byte| window << 8 | u128::from(byte));
        (window, FIELD_BYTES as u32 * 8 - (self.offset % 8) as u32 - self.bits)
    }

    fn mask(self) -> u128 {
        (1 << self.bits) - 1
    }

    fn read(self, value: &[u8]) -> i128 {
        let (window, shift) = self.window(value);
        let number = (window >> shift & self.mask()).cast_signed();
        let is_negative = self.is_signed && number >> (self.bits - 1) == 1;
        if is_negative { number - (1 << self.bits) } else { number }
    }

    /// Writes the lowest bits of `number` into a value that is long enough for the field.
    fn write(self, value: &mut [u8], number: i128) {
        let (window, shift) = self.window(value);
        let window = window & !(self.mask() << shift) | (number.cast_unsigned() & self.mask()) << shift;
        let bytes = window.to_be_bytes();
        let touched = value.iter_mut().skip((self.offset / 8) as usize);
        touched.zip(&bytes[bytes.len() - FIELD_BYTES..]).for_each(|(byte, new)| *byte = *new);
    }

    /// Returns the smallest and the greatest number that fit.
    fn limits(self) -> (i128, i128) {
        let count = 1 << self.bits;
        if self.is_signed { (-count / 2, count / 2 - 1) } else { (0, count - 1) }
    }
}

impl FieldOperation {
    /// Applies the operation and returns its reply, which is `None` if it failed on overflow.
    fn apply(self, value: &mut [u8]) -> Option<i64> {
        let field = self.field;
        let old = field.read(value);
        let (new, overflow) = match self.verb {
            FieldAction::Get => return Some(old as i64),
            FieldAction::Set(number, overflow) if field.is_signed => (i128::from(number), overflow),
            FieldAction::Set(number, overflow) => (i128::from(number.cast_unsigned()), overflow),
            FieldAction::Add(number, overflow) => (old + i128::from(number), overflow),
        };
        let (least, most) = field.limits();
        let is_set = matches!(self.verb, FieldAction::Set(..));
        let new = match overflow {
            Overflow::Fail if !(least..=most).contains(&new) => return None,
            // As in Redis, where the distance from a very negative number to the upper limit overflows, saturate at the
            // upper end.
            Overflow::Saturate if is_set && field.is_signed && field.bits < 64 && most - new > i128::from(i64::MAX) => {
                most
            }
            Overflow::Saturate => new.clamp(least, most),
            Overflow::Fail | Overflow::Wrap => new,
        };
        field.write(value, new);
        Some(if is_set { old } else { field.read(value) } as i64)
    }

    /// Like [`FieldOperation::apply`], on the value `old` with the bytes in `written`, by index, laid over it.
    fn apply_over(self, old: StringView<'_>, written: &mut BTreeMap<usize, u8>) -> Option<i64> {
        let indexes = (self.field.offset / 8) as usize..self.field.end();
        let stored = old.slice(indexes.clone());
        let mut bytes = [0; FIELD_BYTES];
        for (byte, index) in bytes.iter_mut().zip(indexes.clone()) {
            *byte = written.get(&index).or(stored.get(index - indexes.start)).copied().unwrap_or(0);
        }
        let field = Field { offset: self.field.offset % 8, ..self.field };
        let answer = FieldOperation { field, ..self }.apply(&mut bytes);
        if self.verb != FieldAction::Get {
            written.extend(indexes.zip(bytes));
        }
        answer
    }
}

fn parse(args: Args<'_>) -> Result<Vec<FieldOperation>> {
    let mut operations = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut index = 2;
    while index < args.count() {
        let (word, left) = (args.get(index), args.count() - index - 1);
        if is_word(word, "OVERFLOW") && left >= 1 {
            let kinds = [("WRAP", Overflow::Wrap), ("SAT", Overflow::Saturate), ("FAIL", Overflow::Fail)];
            let named = kinds.into_iter().find(|(word, _)| is_word(args.get(index + 1), word));
            overflow = named.ok_or(CommandError::text("ERR Invalid OVERFLOW type specified"))?.1;
            index += 2;
            continue;
        }
        let verb: fn(i64, Overflow) -> FieldAction = match word {
            _ if is_word(word, "GET") && left >= 2 => |_, _| FieldAction::Get,
            _ if is_word(word, "SET") && left >= 3 => FieldAction::Set,
            _ if is_word(word, "INCRBY") && left >= 3 => FieldAction::Add,
            _ => return Err(CommandError::SYNTAX),
        };
        let field = Field::parse(args.get(index + 1), args.get(index + 2))?;
        let is_read = verb(0, overflow) == FieldAction::Get;
        let number = if is_read { 0 } else { integer(args.get(index + 3))? };
        operations.push(FieldOperation { field, verb: verb(number, overflow) });
        index += if is_read { 3 } else { 4 };
    }
    Ok(operations)
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    let operations = parse(args)?;
    let written = operations.iter().filter(|operation| operation.verb != FieldAction::Get);
    let grows_to = written.map(|operation| operation.field.end()).max();
    let operand = planning.batch.store(&encode(&operations));
    let params = Params { operand, reach: Reach::Bytes, ..Params::default() };
    let action = if grows_to.is_some() { Action::Change(apply_all, params) } else { Action::Examine(read_all, params) };
    planning.check_string(args.get(1), grows_to.unwrap_or(0))?;
    planning.push_op(args, 1, action);
    Ok(())
}

fn plan_reads(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    if parse(args)?.iter().any(|operation| operation.verb != FieldAction::Get) {
        return Err(CommandError::text("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    plan(planning, args)
}

/// Serialises the operations into an operand, or their results into an answer.
fn encode<T: Serialize>(values: &[T]) -> Vec<u8> {
    postcard::to_vec(values).expect("encoding in-memory numbers cannot fail")
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Vec<T> {
    postcard::from_bytes(bytes).unwrap_or_default()
}

fn apply_all(current: Option<Current<'_>>, inputs: &Inputs<'_>, draft: &mut Draft<'_>) -> Effect {
    let old = inputs.string(current);
    let mut written = BTreeMap::new();
    let operations = decode::<FieldOperation>(inputs.operand).into_iter();
    let answers: Vec<_> = operations.map(|operation| operation.apply_over(old, &mut written)).collect();
    draft.answer_bytes(&encode(&answers));
    written.retain(|index, byte| old.get(*index) != Some(*byte));
    // From the end, so that the value grows only once.
    written.iter().rev().for_each(|(index, byte)| draft.overwrite(old, *index, &[*byte]));
    if written.is_empty() { Effect::Keep } else { Effect::Write }
}

fn read_all(current: Option<Current<'_>>, inputs: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let value = inputs.string(current);
    let operations = decode::<FieldOperation>(inputs.operand).into_iter();
    let answers: Vec<_> = operations.map(|operation| operation.apply_over(value, &mut BTreeMap::new())).collect();
    Answer::bytes(&encode(&answers), arena)
}

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    let answers = match finishing.answer(0) {
        Answer::Bytes(span) => decode::<Option<i64>>(finishing.batch.bytes(span)),
        _ => Vec::new(),
    };
    finishing.reply.array(answers.len());
    for answer in answers {
        match answer {
            Some(number) => finishing.reply.integer(number),
            None => finishing.reply.null(),
        }
    }
    FinishResult::Done
}

#[cfg(test)]
mod tests {
    use super::{Field, FieldAction, FieldOperation, Overflow};

    /// Applies one operation to the 16-byte value `before`, and checks the answer and the resulting value.
    fn check(field: (u64, &str), verb: FieldAction, before: u128, expected: (Option<i64>, u128)) {
        let (offset, encoding) = field;
        let field = Field::parse(encoding.as_bytes(), offset.to_string().as_bytes()).expect("a field");
        let mut value = before.to_be_bytes();
        let answer = FieldOperation { field, verb }.apply(&mut value);
        assert_eq!((answer, u128::from_be_bytes(value)), expected, "{field:?} {verb:?}");
    }

    #[test]
    fn fields_are_read_and_written_at_any_bit() {
        let full = u128::MAX;
        check((0, "u8"), FieldAction::Get, 0xab << 120, (Some(0xab), 0xab << 120));
        check((4, "i4"), FieldAction::Get, 0xab << 120, (Some(-5), 0xab << 120));
        check((63, "i64"), FieldAction::Get, full, (Some(-1), full));
        check((63, "i64"), FieldAction::Set(0, Overflow::Wrap), full, (Some(-1), full ^ (u128::from(u64::MAX) << 1)));
        check((121, "u7"), FieldAction::Set(1, Overflow::Wrap), full, (Some(127), full ^ 0x7e));
        check((127, "i1"), FieldAction::Add(1, Overflow::Wrap), 0, (Some(-1), 1));
    }

    #[test]
    fn overflow_wraps_saturates_or_fails() {
        for (encoding, old, number, wrapped, nearest) in [
            ("u8", 250_u8, 10, 4, 255),
            ("u8", 5, -10, 251, 0),
            ("i8", 120, 10, -126, 127),
            ("i8", 0x80, -1, 127, -128),
            ("i8", 0, i64::MIN, 0, -128),
        ] {
            let before = u128::from(old) << 120;
            let after = |number: i64| (Some(number), u128::from(number as u8) << 120);
            check((0, encoding), FieldAction::Add(number, Overflow::Wrap), before, after(wrapped));
            check((0, encoding), FieldAction::Add(number, Overflow::Saturate), before, after(nearest));
            check((0, encoding), FieldAction::Add(number, Overflow::Fail), before, (None, before));
        }
        check((0, "i8"), FieldAction::Set(i64::MIN + 128, Overflow::Saturate), 0, (Some(0), 0x80 << 120));
        check((0, "i8"), FieldAction::Set(i64::MIN + 127, Overflow::Saturate), 0, (Some(0), 0x7f << 120));
        check((0, "u63"), FieldAction::Set(-1, Overflow::Saturate), 0, (Some(0), (u128::from(u64::MAX) >> 1) << 65));
    }
}
