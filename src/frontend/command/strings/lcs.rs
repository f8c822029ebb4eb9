//! LCS: the longest common subsequence of two strings.
//!
//! Redis fills a table with one number for each pair of positions. Here each row is a bit vector: bit `j` of row `i`
//! records whether the length grows from position `j` to `j + 1` of the second value, given the first `i` bytes of the
//! first. Each row follows from the previous one by a multi-word addition, and backtracking needs only these bits. One
//! step thus handles 64 pairs, and each pair takes one bit: 16 MB instead of 512 MB for the largest values that Redis
//! accepts.
//!
//! Invariant: backtracking makes the same choices as Redis, so it finds the same one among equally long subsequences.
//!
//! Source: Redis 7.0.15 `t_string.c` (`lcsCommand`); Crochemore, Iliopoulos, Pinzon, Reid, "A fast and practical
//! bit-vector algorithm for the longest common subsequence problem", 2001.

use annulus_base::types::{Args, ValueKind};
use annulus_kv::replica::Action;
use annulus_resp::Reply;

use crate::command::arguments::{integer, is_word};
use crate::command::context::{FinishContext, FinishResult, PlanContext};
use crate::command::error::{CommandError, Result};
use crate::command::table::{Command, CommandFlags, CommandGroup, KeyRange};

/// The size limit of Redis's table. The table here is smaller, but the same inputs are refused.
const TABLE_BYTES_MAX: u64 = 512 << 20;
/// Bytes per cell of Redis's table.
const TABLE_CELL_BYTES: u64 = 4;

/// This family's entries in the command table.
pub(in crate::command) static COMMANDS: &[Command] = &[Command::new(
    "lcs key1 key2 [LEN] [IDX] [MINMATCHLEN len] [WITHMATCHLEN]",
    -3,
    CommandFlags::READONLY.with(CommandFlags::UNBATCHED).with(CommandFlags::ATOMIC),
    (plan, finish),
)
.keys(KeyRange { first: 1, last: 2, step: 1 })
.docs(CommandGroup::String, "7.0.0", "Finds the longest common subsequence of two values.")];

/// The options of LCS.
#[derive(Clone, Copy, Debug, Default)]
struct LcsOptions {
    indexes: bool,
    length: bool,
    match_lengths: bool,
    shortest_match: i64,
}

impl LcsOptions {
    fn parse(args: Args<'_>) -> Result<LcsOptions> {
        let mut options = LcsOptions::default();
        let mut index = 3;
        while index < args.count() {
            let argument = args.get(index);
            if is_word(argument, "IDX") {
                options.indexes = true;
            } else if is_word(argument, "LEN") {
                options.length = true;
            } else if is_word(argument, "WITHMATCHLEN") {
                options.match_lengths = true;
            } else if is_word(argument, "MINMATCHLEN") && index + 1 < args.count() {
                index += 1;
                options.shortest_match = integer(args.get(index))?;
            } else {
                return Err(CommandError::SYNTAX);
            }
            index += 1;
        }
        if options.indexes && options.length {
            let line = "ERR If you want both the length and indexes, please just use IDX.";
            return Err(CommandError::text(line));
        }
        Ok(options)
    }
}

fn plan(planning: &mut PlanContext<'_>, args: Args<'_>) -> Result<()> {
    planning.push_op(args, 1, Action::ReadAny);
    planning.push_op(args, 2, Action::ReadAny);
    Ok(())
}

fn finish(finishing: &mut FinishContext<'_>) -> FinishResult {
    let found = [0, 1].map(|index| finishing.batch.found(finishing.first + index));
    if found.into_iter().flatten().any(|found| found.kind != ValueKind::String) {
        return finishing.fail(&CommandError::text("ERR The specified keys must contain string values"));
    }
    let options = match LcsOptions::parse(finishing.args) {
        Ok(options) => options,
        Err(error) => return finishing.fail(&error),
    };
    let value = |index| finishing.batch.value(finishing.first + index).unwrap_or_default();
    let (one, other) = (value(0), value(1));
    if (one.len() as u64 + 1) * (other.len() as u64 + 1) * TABLE_CELL_BYTES > TABLE_BYTES_MAX {
        let line = "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len";
        return finishing.fail(&CommandError::text(line));
    }
    if options.length {
        let length = BitRow::new(other.len()).lcs_length(one, &Masks::new(one, other));
        finishing.reply.integer(length as i64);
        return FinishResult::Done;
    }
    let matches = BitTable::new(one, other).matches();
    if options.indexes {
        reply_matches(&mut finishing.reply, options, &matches);
    } else {
        let parts = matches.iter().rev().filter_map(|found| one.get(found.one..found.one + found.len));
        finishing.reply.bulk(&parts.collect::<Vec<_>>().concat());
    }
    FinishResult::Done
}

fn reply_matches(reply: &mut Reply<'_>, options: LcsOptions, matches: &[Match]) {
    let shown = || matches.iter().filter(|found| found.len as i64 >= options.shortest_match);
    reply.map(2);
    reply.bulk(b"matches");
    reply.array(shown().count());
    for found in shown() {
        reply.array(if options.match_lengths { 3 } else { 2 });
        for start in [found.one, found.other] {
            reply.array(2);
            reply.integer(start as i64);
            reply.integer((start + found.len - 1) as i64);
        }
        if options.match_lengths {
            reply.integer(found.len as i64);
        }
    }
    reply.bulk(b"len");
    reply.integer(matches.iter().map(|found| found.len as i64).sum());
}

/// A substring common to both values: its start in each, and its length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Match {
    one: usize,
    other: usize,
    len: usize,
}

/// For each byte of the first value, a bit mask of its positions in the second.
struct Masks {
    words: usize,
    // The offset of each byte's mask in `bits`.
    starts: [usize; 256],
    bits: Vec<u64>,
}

impl Masks {
    fn new(one: &[u8], other: &[u8]) -> Masks {
        let words = other.len().div_ceil(64);
        let mut masks = Masks { words, starts: [usize::MAX; 256], bits: Vec::new() };
        for &byte in one {
            let start = &mut masks.starts[usize::from(byte)];
            if *start == usize::MAX {
                *start = masks.bits.len();
                masks.bits.resize(masks.bits.len() + words, 0);
            }
        }
        for (position, &byte) in other.iter().enumerate() {
            let start = masks.starts[usize::from(byte)];
            if start != usize::MAX {
                masks.bits[start + position / 64] |= 1 << (position % 64);
            }
        }
        masks
    }

    fn for_byte(&self, byte: u8) -> &[u64] {
        let start = self.starts[usize::from(byte)];
        &self.bits[start..start + self.words]
    }
}

/// One row of the table, inverted: a bit is zero where the length grows.
struct BitRow {
    len: usize,
    bits: Vec<u64>,
}

impl BitRow {
    /// Creates the row before the first byte, in which the length never grows.
    fn new(places: usize) -> BitRow {
        BitRow { len: places, bits: vec![u64::MAX; places.div_ceil(64)] }
    }

    /// Advances the row by one byte of the first value, whose positions in the second are `mask`.
    fn advance(&mut self, mask: &[u64]) {
        let mut carry = false;
        for (word, &mask) in self.bits.iter_mut().zip(mask) {
            let met = *word & mask;
            let (sum, first) = word.overflowing_add(met);
            let (sum, second) = sum.overflowing_add(u64::from(carry));
            carry = first || second;
            *word = sum | (*word & !mask);
        }
    }

    /// Advances over all of `one` and returns the length of the subsequence.
    fn lcs_length(mut self, one: &[u8], masks: &Masks) -> usize {
        for &byte in one {
            self.advance(masks.for_byte(byte));
        }
        (0..self.len).filter(|position| self.bits[position / 64] >> (position % 64) & 1 == 0).count()
    }
}

/// All rows, kept for backtracking.
struct BitTable<'a> {
    one: &'a [u8],
    other: &'a [u8],
    words: usize,
    rows: Vec<u64>,
}

impl<'a> BitTable<'a> {
    fn new(one: &'a [u8], other: &'a [u8]) -> BitTable<'a> {
        let masks = Masks::new(one, other);
        let mut row = BitRow::new(other.len());
        let mut rows = Vec::with_capacity(one.len() * masks.words);
        for &byte in one {
            row.advance(masks.for_byte(byte));
            rows.extend_from_slice(&row.bits);
        }
        BitTable { one, other, words: masks.words, rows }
    }

    /// Whether the length grows at byte `j` (counted from 1) of `other`, given `i` bytes of `one`.
    fn grows(&self, i: usize, j: usize) -> bool {
        self.rows[(i - 1) * self.words + (j - 1) / 64] >> ((j - 1) % 64) & 1 == 0
    }

    /// Returns the contiguous parts of the subsequence, last first.
    fn matches(&self) -> Vec<Match> {
        let (mut i, mut j) = (self.one.len(), self.other.len());
        let mut matches = Vec::new();
        let mut open: Option<Match> = None;
        while i > 0 && j > 0 {
            if self.one[i - 1] == self.other[j - 1] {
                let len = open.map_or(1, |open| open.len + 1);
                (i, j) = (i - 1, j - 1);
                open = Some(Match { one: i, other: j, len });
                continue;
            }
            matches.extend(open.take());
            // If the length grows here, it is also reached without this byte of `one`; otherwise without this byte of
            // `other`.
            if self.grows(i, j) { i -= 1 } else { j -= 1 }
        }
        matches.extend(open);
        matches
    }
}

#[cfg(test)]
mod tests {
    use super::{BitRow, BitTable, Masks, Match};

    /// Redis's algorithm: a table of numbers, and backtracking through it.
    fn reference_lcs(one: &[u8], other: &[u8]) -> (usize, Vec<(usize, usize)>) {
        let mut table = vec![vec![0; other.len() + 1]; one.len() + 1];
        for i in 1..=one.len() {
            for j in 1..=other.len() {
                table[i][j] = match one[i - 1] == other[j - 1] {
                    true => table[i - 1][j - 1] + 1,
                    false => table[i - 1][j].max(table[i][j - 1]),
                };
            }
        }
        let (mut i, mut j, mut pairs) = (one.len(), other.len(), Vec::new());
        while i > 0 && j > 0 {
            if one[i - 1] == other[j - 1] {
                (i, j) = (i - 1, j - 1);
                pairs.push((i, j));
            } else if table[i - 1][j] > table[i][j - 1] {
                i -= 1;
            } else {
                j -= 1;
            }
        }
        (table[one.len()][other.len()], pairs)
    }

    fn check(one: &[u8], other: &[u8]) {
        let (length, pairs) = reference_lcs(one, other);
        assert_eq!(BitRow::new(other.len()).lcs_length(one, &Masks::new(one, other)), length, "{one:?} {other:?}");
        let matches = BitTable::new(one, other).matches();
        let places = |found: &Match| {
            let (one, other) = (found.one, found.other);
            (0..found.len).rev().map(move |position| (one + position, other + position)).collect::<Vec<_>>()
        };
        assert_eq!(matches.iter().flat_map(places).collect::<Vec<_>>(), pairs, "{one:?} {other:?}");
    }

    #[test]
    fn bit_vector_lcs_matches_the_reference() {
        check(b"ohmytext", b"mynewtext");
        check(b"", b"abc");
        check(b"abc", b"");
        check(b"abc", b"abc");
        // All pairs of short words over two letters, then long pseudo-random words over small alphabets.
        let words: Vec<Vec<u8>> = (0..5u32)
            .flat_map(|len| {
                (0..1u32 << len).map(move |bits| (0..len).map(|position| (bits >> position & 1) as u8).collect())
            })
            .collect();
        for one in &words {
            words.iter().for_each(|other| check(one, other));
        }
        let mut state = 1u64;
        let mut next = |below: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % below
        };
        for _ in 0..50 {
            let letters = 2 + next(6);
            let mut word = || -> Vec<u8> { (0..next(200)).map(|_| next(letters) as u8).collect() };
            let (one, other) = (word(), word());
            check(&one, &other);
        }
    }
}
