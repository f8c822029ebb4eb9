//! The value that stands for a key's concurrent strings, in `BACKUP READ` and in a backup. RDB has no such type.
//!
//! ```text
//! value     240 | sibling ..        the one that GET returns is last
//! sibling   expiry in Unix ms, or 0 (varint) | length (varint) | bytes
//! ```

use annulus_base::codec::{Reader, put_bytes, put_varint};

/// One of a key's concurrent strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupSibling<'a> {
    /// In milliseconds since the Unix epoch, or 0.
    pub expiry: u64,
    /// The string.
    pub value: &'a [u8],
}

impl<'a> BackupSibling<'a> {
    /// The first byte of an encoded list.
    pub const TYPE: u8 = 240;

    pub(super) fn encode_all(siblings: impl Iterator<Item = BackupSibling<'a>>) -> Vec<u8> {
        let mut bytes = vec![Self::TYPE];
        for sibling in siblings {
            put_varint(&mut bytes, sibling.expiry);
            put_bytes(&mut bytes, sibling.value);
        }
        bytes
    }

    /// Returns `None` unless `bytes` are a list of at least one sibling.
    #[must_use]
    pub fn decode_all(bytes: &'a [u8]) -> Option<Vec<BackupSibling<'a>>> {
        let mut reader = Reader::new(bytes.strip_prefix(&[Self::TYPE])?);
        let mut siblings = Vec::new();
        while siblings.is_empty() || !reader.is_empty() {
            siblings.push(BackupSibling { expiry: reader.varint().ok()?, value: reader.prefixed().ok()? });
        }
        Some(siblings)
    }
}

#[cfg(test)]
mod tests {
    use super::BackupSibling;

    #[test]
    fn lists_round_trip_and_truncated_ones_are_rejected() {
        let siblings = [BackupSibling { expiry: 5, value: b"" }, BackupSibling { expiry: 0, value: b"ab" }];
        let bytes = BackupSibling::encode_all(siblings.into_iter());
        assert_eq!(bytes, b"\xf0\x05\0\0\x02ab");
        assert_eq!(BackupSibling::decode_all(&bytes), Some(siblings.to_vec()));
        for length in [0, 1, 2, 4, 6] {
            assert_eq!(BackupSibling::decode_all(&bytes[..length]), None);
        }
    }
}
