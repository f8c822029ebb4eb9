//! Bitwise operations between strings.
//!
//! Invariant: shorter strings count as padded with zeros.

/// An operation of BITOP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BitOperator {
    /// The bits that are set in all sources.
    And,
    /// The bits that are set in any source.
    Or,
    /// The bits that are set in an odd number of sources.
    Xor,
    /// The bits that are not set in the only source.
    Not,
    /// The bits that are set in the first source and in no other.
    Diff,
    /// The bits that are set in any other source, but not in the first.
    Diff1,
    /// The bits that are set in the first source and in any other.
    AndOr,
    /// The bits that are set in exactly one source.
    One,
}

impl BitOperator {
    /// Whether its state has two bytes for each byte of the result. For [`BitOperator::One`], those are the bits that were set at
    /// least once and at least twice. Otherwise they are the first source and the union of the others.
    fn has_pairs(self) -> bool {
        matches!(self, BitOperator::Diff | BitOperator::Diff1 | BitOperator::AndOr | BitOperator::One)
    }

    /// Returns the state after the first source.
    #[must_use]
    pub fn begin(self, source: &[u8]) -> Vec<u8> {
        match self {
            BitOperator::Not => source.iter().map(|byte| !byte).collect(),
            _ if self.has_pairs() => source.iter().flat_map(|byte| [*byte, 0]).collect(),
            _ => source.to_vec(),
        }
    }

    /// Folds another source into the state.
    pub fn fold(self, state: &mut Vec<u8>, source: &[u8]) {
        state.resize(state.len().max(source.len() << u8::from(self.has_pairs())), 0);
        match self {
            BitOperator::And => {
                state.iter_mut().zip(source).for_each(|(byte, source)| *byte &= source);
                state[source.len()..].fill(0);
            }
            BitOperator::Or | BitOperator::Not => {
                state.iter_mut().zip(source).for_each(|(byte, source)| *byte |= source)
            }
            BitOperator::Xor => state.iter_mut().zip(source).for_each(|(byte, source)| *byte ^= source),
            BitOperator::One => {
                for ([once, twice], source) in state.as_chunks_mut().0.iter_mut().zip(source) {
                    *twice |= *once & source;
                    *once |= source;
                }
            }
            BitOperator::Diff | BitOperator::Diff1 | BitOperator::AndOr => {
                state.as_chunks_mut().0.iter_mut().zip(source).for_each(|([_, others], source)| *others |= source);
            }
        }
    }

    /// Returns the result after the last source.
    #[must_use]
    pub fn finish(self, state: Vec<u8>) -> Vec<u8> {
        let pairs = state.as_chunks().0.iter();
        match self {
            BitOperator::Diff | BitOperator::One => pairs.map(|[first, second]| first & !second).collect(),
            BitOperator::Diff1 => pairs.map(|[first, others]| !first & others).collect(),
            BitOperator::AndOr => pairs.map(|[first, others]| first & others).collect(),
            BitOperator::And | BitOperator::Or | BitOperator::Xor | BitOperator::Not => state,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BitOperator;

    #[test]
    fn shorter_sources_count_as_padded_with_zeros() {
        for (operator, sources, expected) in [
            (BitOperator::And, &[&b"\xff\x0f"[..], b"\x3c"][..], &b"\x3c\x00"[..]),
            (BitOperator::And, &[b"\x3c", b"\xff\x0f"], b"\x3c\x00"),
            (BitOperator::And, &[b"", b"\xff"], b"\x00"),
            (BitOperator::And, &[b"\xff", b""], b"\x00"),
            (BitOperator::Or, &[b"\xf0", b"\x0f\x01", b""], b"\xff\x01"),
            (BitOperator::Xor, &[b"\xff\x01", b"\x0f"], b"\xf0\x01"),
            (BitOperator::Not, &[b"\x00\xf0"], b"\xff\x0f"),
            (BitOperator::Or, &[b"", b""], b""),
            (BitOperator::Diff, &[b"\x0f", b"\x01\xff", b"\x12"], b"\x0c\x00"),
            (BitOperator::Diff1, &[b"\x0f", b"\x01\xff", b"\x12"], b"\x10\xff"),
            (BitOperator::AndOr, &[b"\x0f\x01", b"\x01", b"\x12"], b"\x03\x00"),
            (BitOperator::One, &[b"\x0f", b"\x03\xff", b"\x11"], b"\x1c\xff"),
        ] {
            let mut result = operator.begin(sources[0]);
            sources[1..].iter().for_each(|source| operator.fold(&mut result, source));
            assert_eq!(operator.finish(result), expected, "{operator:?} {sources:?}");
        }
    }
}
