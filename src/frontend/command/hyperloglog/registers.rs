//! Redis's dense and sparse encodings of HyperLogLog registers in a string.
//!
//! ```text
//! "HYLL" | encoding u8 | 3 bytes | cached count u64, invalid if its highest bit is set | registers
//! dense  (0)   16,384 numbers of 6 bits, the lowest first
//! sparse (1)   00llllll            l + 1 registers with 0
//!              01llllll llllllll   l + 1 registers with 0, high byte first
//!              1vvvvvll            l + 1 registers with v + 1
//! ```
//!
//! Invariant: the same elements in the same order give the same bytes as in Redis with its default settings.

use std::ops::Range;

use smallvec::SmallVec;

use crate::command::hyperloglog::estimate::{REGISTERS, RegisterValues};

const MAGIC: &[u8] = b"HYLL";
const HEADER_BYTES: usize = 16;
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
/// A sparse encoding that would exceed this becomes dense: `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3000;
/// The highest rank that the sparse encoding can store.
const SPARSE_RANK_MAX: u8 = 32;
/// Maximum number of registers in a value entry; below, in a one-byte zero entry.
const VALUES_MAX: usize = 4;
const ZEROS_MAX: usize = 64;

/// Why a string is not a valid HyperLogLog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InvalidHll {
    /// It has no valid HyperLogLog header.
    NotHll,
    /// Its registers cannot be decoded.
    Corrupt,
}

/// An entry of the sparse encoding: consecutive registers with the same rank.
struct SparseEntry {
    registers: Range<usize>,
    rank: u8,
    /// The bytes that encode the entry.
    bytes: Range<usize>,
}

/// Decodes the sparse entry at offset `at`, which starts at register `first`. Returns `None` at the end.
fn read_entry(value: &[u8], at: usize, first: usize) -> Result<Option<SparseEntry>, InvalidHll> {
    let Some(byte) = value.get(at).copied() else {
        return if first == REGISTERS { Ok(None) } else { Err(InvalidHll::Corrupt) };
    };
    let low = usize::from(byte & 0x3f);
    let (count, rank, bytes) = match byte >> 6 {
        0 => (low + 1, 0, 1),
        1 => ((low << 8 | usize::from(*value.get(at + 1).ok_or(InvalidHll::Corrupt)?)) + 1, 0, 2),
        _ => (usize::from(byte & 3) + 1, (byte >> 2 & 0x1f) + 1, 1),
    };
    let registers = first..first + count;
    if registers.end > REGISTERS {
        Err(InvalidHll::Corrupt)
    } else {
        Ok(Some(SparseEntry { registers, rank, bytes: at..at + bytes }))
    }
}

/// Checks the header and length, and returns the encoding.
fn encoding(value: &[u8]) -> Result<u8, InvalidHll> {
    match value.get(4) {
        Some(&SPARSE) if value.starts_with(MAGIC) && value.len() >= HEADER_BYTES => Ok(SPARSE),
        Some(&DENSE) if value.starts_with(MAGIC) && value.len() == DENSE_BYTES => Ok(DENSE),
        _ => Err(InvalidHll::NotHll),
    }
}

/// Merges the registers of `value` into `highest`, and returns whether `value` is dense.
pub(super) fn merge_into(value: &[u8], highest: &mut RegisterValues) -> Result<bool, InvalidHll> {
    if encoding(value)? == DENSE {
        highest.raise_all(value[HEADER_BYTES..].as_chunks().0.iter().map(|&[low, middle, high]| {
            let bits = u32::from_le_bytes([low, middle, high, 0]);
            [0, 6, 12, 18].map(|shift| (bits >> shift & 0x3f) as u8)
        }));
        return Ok(true);
    }
    let (mut at, mut first) = (HEADER_BYTES, 0);
    while let Some(entry) = read_entry(value, at, first)? {
        (at, first) = (entry.bytes.end, entry.registers.end);
        if entry.rank > 0 {
            highest.raise(entry.registers, entry.rank);
        }
    }
    Ok(false)
}

fn dense_rank(value: &[u8], register: usize) -> u8 {
    let (at, shift) = (HEADER_BYTES + register * 6 / 8, register * 6 % 8);
    let byte = |at| u16::from(value.get(at).copied().unwrap_or(0));
    ((byte(at) | byte(at + 1) << 8) >> shift & 0x3f) as u8
}

/// The encoded registers of a HyperLogLog that is being updated.
pub(super) struct HllRegisters<'a> {
    value: &'a mut Vec<u8>,
}

impl<'a> HllRegisters<'a> {
    /// Writes an empty HyperLogLog to `value`, which must be empty.
    pub(super) fn new(value: &'a mut Vec<u8>) -> Self {
        value.extend_from_slice(MAGIC);
        value.resize(HEADER_BYTES, 0);
        value[4] = SPARSE;
        put_zeros(value, REGISTERS);
        HllRegisters { value }
    }

    /// Copies the HyperLogLog `old` to `value`, which must be empty.
    pub(super) fn read(old: &[u8], value: &'a mut Vec<u8>) -> Result<Self, InvalidHll> {
        encoding(old)?;
        value.extend_from_slice(old);
        Ok(HllRegisters { value })
    }

    /// Marks the cached count as invalid.
    pub(super) fn invalidate_count(&mut self) {
        self.value[HEADER_BYTES - 1] |= 0x80;
    }

    /// Raises a register to at least `register`, and returns whether it changed.
    pub(super) fn raise(&mut self, register: usize, rank: u8) -> Result<bool, InvalidHll> {
        if self.value[4] == SPARSE {
            return self.raise_sparse(register, rank);
        }
        Ok(self.raise_dense(register, rank))
    }

    fn raise_dense(&mut self, register: usize, rank: u8) -> bool {
        if dense_rank(self.value, register) >= rank {
            return false;
        }
        let (at, shift) = (HEADER_BYTES + register * 6 / 8, register * 6 % 8);
        let (mask, bits) = (0x3fu16 << shift, u16::from(rank) << shift);
        for (byte, at) in (at..DENSE_BYTES).take(2).enumerate() {
            self.value[at] = self.value[at] & !(mask >> (8 * byte)) as u8 | (bits >> (8 * byte)) as u8;
        }
        true
    }

    /// Converts to the dense encoding, if necessary.
    pub(super) fn make_dense(&mut self) -> Result<(), InvalidHll> {
        if self.value[4] == DENSE {
            return Ok(());
        }
        let mut highest = RegisterValues::default();
        merge_into(self.value, &mut highest)?;
        self.value.truncate(HEADER_BYTES);
        self.value.resize(DENSE_BYTES, 0);
        self.value[4] = DENSE;
        for (register, rank) in highest.as_bytes().iter().enumerate().filter(|(_, rank)| **rank > 0) {
            self.raise_dense(register, *rank);
        }
        Ok(())
    }

    fn raise_sparse(&mut self, register: usize, rank: u8) -> Result<bool, InvalidHll> {
        if rank > SPARSE_RANK_MAX {
            self.make_dense()?;
            return Ok(self.raise_dense(register, rank));
        }
        let (mut at, mut first, mut before) = (HEADER_BYTES, 0, HEADER_BYTES);
        let found = loop {
            let entry = read_entry(self.value, at, first)?.ok_or(InvalidHll::Corrupt)?;
            if entry.registers.contains(&register) {
                break entry;
            }
            (before, at, first) = (at, entry.bytes.end, entry.registers.end);
        };
        if found.rank >= rank {
            return Ok(false);
        }
        let mut new: SmallVec<u8, 8> = SmallVec::new();
        let (ahead, behind) = (register - found.registers.start, found.registers.end - register - 1);
        for (count, rank) in [(ahead, found.rank), (1, rank), (behind, found.rank)] {
            match (count, rank) {
                (0, _) => {}
                (_, 0) => put_zeros(&mut new, count),
                _ => new.push(value_entry(count, rank)),
            }
        }
        if new.len() > found.bytes.len() && self.value.len() + new.len() - found.bytes.len() > SPARSE_BYTES_MAX {
            self.make_dense()?;
            return Ok(self.raise_dense(register, rank));
        }
        self.value.splice(found.bytes, new);
        self.coalesce(before);
        Ok(true)
    }

    /// Merges adjacent entries with the same rank, among the few from `at` that an update can affect.
    fn coalesce(&mut self, mut at: usize) {
        for _ in 0..5 {
            let Some(byte) = self.value.get(at).copied() else { return };
            let next = self.value.get(at + 1).copied().unwrap_or(0);
            let count = usize::from(byte & 3) + usize::from(next & 3) + 2;
            if byte >> 6 == 1 {
                at += 2;
            } else if byte >> 7 == 1 && next >> 7 == 1 && (byte ^ next) >> 2 == 0 && count <= VALUES_MAX {
                self.value[at + 1] = value_entry(count, (byte >> 2 & 0x1f) + 1);
                self.value.remove(at);
            } else {
                at += 1;
            }
        }
    }
}

/// Encodes `count` registers with a non-zero rank.
fn value_entry(count: usize, rank: u8) -> u8 {
    0x80 | (rank - 1) << 2 | (count - 1) as u8
}

/// Appends the entry for `count` zero registers.
fn put_zeros(out: &mut impl Extend<u8>, count: usize) {
    let count = count - 1;
    if count < ZEROS_MAX {
        out.extend([count as u8]);
    } else {
        out.extend([0x40 | (count >> 8) as u8, count as u8]);
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;

    use super::{HllRegisters, InvalidHll, merge_into};
    use crate::command::hyperloglog::estimate::{REGISTERS, RegisterValues};

    #[test]
    fn sparse_and_dense_encodings_agree() {
        let (mut sparse, mut dense) = (Vec::new(), Vec::new());
        HllRegisters::new(&mut dense).make_dense().expect("readable");
        HllRegisters::new(&mut sparse);
        let mut expected = RegisterValues::default();
        for step in 0..3000usize {
            let (register, rank) = (step * 7919 % 500 * 31 % REGISTERS, (step % 9 * 4 + 1) as u8);
            let raise = |value: &mut Vec<u8>| HllRegisters { value }.raise(register, rank).expect("readable");
            assert_eq!(raise(&mut sparse), raise(&mut dense), "{step}");
            expected.raise(register..register + 1, rank);
        }
        for value in [&sparse, &dense] {
            let mut found = RegisterValues::default();
            merge_into(value, &mut found).expect("readable");
            assert!(found.as_bytes() == expected.as_bytes());
        }
    }

    #[test]
    fn any_bytes_are_read_without_a_panic() {
        let mut sample = Vec::new();
        let mut registers = HllRegisters::new(&mut sample);
        (0..9).for_each(|register| assert_eq!(registers.raise(register * 3, 5), Ok(true)));
        assert_eq!(merge_into(b"HYLL", &mut RegisterValues::default()), Err(InvalidHll::NotHll));
        any_bytes::check(vec![sample], |bytes| {
            let _ = merge_into(bytes, &mut RegisterValues::default());
            let mut value = Vec::new();
            if let Ok(mut registers) = HllRegisters::read(bytes, &mut value) {
                let _ = (registers.raise(4, 3), registers.raise(16_383, 33), registers.raise(16_383, 34));
            }
        });
    }
}
