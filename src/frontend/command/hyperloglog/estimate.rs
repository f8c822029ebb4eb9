//! The HyperLogLog hash function and cardinality estimator.
//!
//! An element's hash selects a register and yields a rank, the length of a run of zero bits plus one. Each register
//! keeps the highest rank it has seen. The histogram of the ranks gives the number of distinct elements (Otmar Ertl,
//! "New cardinality estimation algorithms for HyperLogLog sketches").

/// Bits of a hash that select the register.
const REGISTER_BITS: u32 = 14;
/// Number of registers.
pub(super) const REGISTERS: usize = 1 << REGISTER_BITS;
/// The remaining bits of a hash, which determine the rank.
const RANK_BITS: usize = 64 - REGISTER_BITS as usize;

/// Redis's seed for the hash of an element.
const SEED: u64 = 0xadc8_3b19;

/// Returns an element's register and its rank, counted from 1.
pub(super) fn register_and_rank(element: &[u8]) -> (usize, u8) {
    let hash = murmur(element, SEED);
    let rank = (hash >> REGISTER_BITS | 1 << RANK_BITS).trailing_zeros() + 1;
    (hash as usize % REGISTERS, rank as u8)
}

/// MurmurHash2 for 64 bits by Austin Appleby.
pub(in crate::command) fn murmur(bytes: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let mix = |hash: u64| hash ^ hash >> 47;
    let mut hash = seed ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    let (words, rest) = bytes.as_chunks();
    for word in words {
        let word = u64::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = (hash ^ mix(word).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let word = rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }
    mix(mix(hash).wrapping_mul(FACTOR))
}

/// The highest rank of each register.
pub(super) struct RegisterValues(Box<[u8; REGISTERS]>);

impl Default for RegisterValues {
    fn default() -> Self {
        RegisterValues(Box::new([0; REGISTERS]))
    }
}

impl RegisterValues {
    /// Raises a range of registers to at least `registers`.
    pub(super) fn raise(&mut self, registers: std::ops::Range<usize>, rank: u8) {
        self.0.get_mut(registers).into_iter().flatten().for_each(|highest| *highest = rank.max(*highest));
    }

    /// Raises all registers to at least the given ranks, four at a time.
    pub(super) fn raise_all(&mut self, ranks: impl Iterator<Item = [u8; 4]>) {
        for (highest, ranks) in self.0.as_chunks_mut::<4>().0.iter_mut().zip(ranks) {
            *highest = std::array::from_fn(|at| highest[at].max(ranks[at]));
        }
    }

    /// Returns the rank of each register, one byte each.
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0[..]
    }

    /// Returns the number of registers with each rank.
    fn histogram(&self) -> [u32; 64] {
        // Use eight sets of counters: neighbours often have the same rank, and increments of one counter would depend
        // on each other.
        let mut lanes = [[0u32; 64]; 8];
        for ranks in self.0.as_chunks::<8>().0.iter().filter(|ranks| **ranks != [0; 8]) {
            lanes.iter_mut().zip(ranks).for_each(|(counts, rank)| counts[usize::from(rank % 64)] += 1);
        }
        let mut counts: [u32; 64] = std::array::from_fn(|rank| lanes.iter().map(|counts| counts[rank]).sum());
        counts[0] = REGISTERS as u32 - counts[1..].iter().sum::<u32>();
        counts
    }

    /// Returns the estimated number of distinct elements.
    pub(super) fn estimate(&self) -> i64 {
        let counts = self.histogram();
        let all = REGISTERS as f64;
        let mut sum = all * tau((all - f64::from(counts[RANK_BITS + 1])) / all);
        for count in counts[1..=RANK_BITS].iter().rev() {
            sum = (sum + f64::from(*count)) * 0.5;
        }
        sum += all * sigma(f64::from(counts[0]) / all);
        // Half of 1 / ln 2.
        (0.721_347_520_444_481_7 * all * all / sum).round() as i64
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut y, mut sum) = (1.0, x);
    loop {
        x *= x;
        let before = sum;
        sum += x * y;
        y += y;
        if sum == before {
            return sum;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut y, mut sum) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = sum;
        y *= 0.5;
        sum -= (1.0 - x).powi(2) * y;
        if sum == before {
            return sum / 3.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{RegisterValues, register_and_rank};

    #[test]
    fn estimate_is_within_three_percent() {
        let mut highest = RegisterValues::default();
        assert_eq!(highest.estimate(), 0);
        let mut added = 0;
        for wanted in [1, 10, 1000, 50_000] {
            for number in added..wanted {
                let (register, rank) = register_and_rank(format!("element {number}").as_bytes());
                highest.raise(register..register + 1, rank);
            }
            added = wanted;
            let distance = (highest.estimate() - wanted).abs();
            assert!(distance <= wanted / 33, "{} for {wanted}", highest.estimate());
        }
    }
}
