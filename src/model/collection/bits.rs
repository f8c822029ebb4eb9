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
}

impl BitOperator {
    /// Returns the initial result for the first source.
    #[must_use]
    pub fn begin(self, source: &[u8]) -> Vec<u8> {
        match self {
            BitOperator::Not => source.iter().map(|byte| !byte).collect(),
            BitOperator::And | BitOperator::Or | BitOperator::Xor => source.to_vec(),
        }
    }

    /// Folds another source into the result so far.
    pub fn fold(self, result: &mut Vec<u8>, source: &[u8]) {
        let common = result.len().min(source.len());
        let (shared, rest) = source.split_at(common);
        let pairs = result.iter_mut().zip(shared);
        match self {
            BitOperator::And => {
                pairs.for_each(|(byte, source)| *byte &= source);
                result.get_mut(common..).unwrap_or_default().fill(0);
                result.resize(result.len() + rest.len(), 0);
            }
            BitOperator::Or | BitOperator::Not => pairs.for_each(|(byte, source)| *byte |= source),
            BitOperator::Xor => pairs.for_each(|(byte, source)| *byte ^= source),
        }
        if self != BitOperator::And {
            result.extend_from_slice(rest);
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
        ] {
            let mut result = operator.begin(sources[0]);
            sources[1..].iter().for_each(|source| operator.fold(&mut result, source));
            assert_eq!(result, expected, "{operator:?} {sources:?}");
        }
    }
}
