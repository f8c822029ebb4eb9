//! Uses a slow zstd level only for tables in which it saves space.
//!
//! Level 3 searches harder for repeated strings than level 1. If the data has few, as in encoded, encrypted or already
//! compressed values, it doubles the CPU time of a compaction and gains nothing.

use crate::table::block::{Compression, seal};
use crate::table::format::BlockKind;

/// One data block in this many is compressed at both levels.
const SAMPLE_INTERVAL: u64 = 64;
/// The slow level must save at least one byte in this many.
const MIN_SAVING_DIVISOR: u64 = 100;
const FAST_LEVEL: i32 = 1;

/// Chooses the compression of each data block of one table.
#[derive(Debug, Default)]
pub(super) struct CompressionChoice {
    blocks: u64,
    /// Stored bytes of the samples at each level.
    slow_bytes: u64,
    fast_bytes: u64,
}

impl CompressionChoice {
    /// Returns `wanted`, or a faster level that does as well.
    pub(super) fn choose(&mut self, wanted: Compression, contents: &[u8]) -> Compression {
        if !matches!(wanted, Compression::Zstd(level) if level > FAST_LEVEL) {
            return wanted;
        }
        let fast = Compression::Zstd(FAST_LEVEL);
        if self.blocks.is_multiple_of(SAMPLE_INTERVAL) {
            let stored = |compression| u64::from(seal(BlockKind::Data, contents, compression, &mut Vec::new()));
            self.slow_bytes += stored(wanted);
            self.fast_bytes += stored(fast);
        }
        self.blocks += 1;
        if self.slow_bytes + self.fast_bytes / MIN_SAVING_DIVISOR < self.fast_bytes { wanted } else { fast }
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::CompressionChoice;
    use crate::table::block::Compression;

    #[test]
    fn slow_level_is_used_only_if_it_saves_space() {
        let random = |index: u64| xxh3_64(&index.to_le_bytes());
        let letters: Vec<u8> = (0..4096).map(|index| b' ' + (random(index) % 64) as u8).collect();
        let words: Vec<u8> =
            (0..1024).flat_map(|index| random(random(index) % 64).to_le_bytes()[..4].to_vec()).collect();
        let choose = |wanted, contents| CompressionChoice::default().choose(wanted, contents);
        assert_eq!(choose(Compression::Zstd(3), &letters), Compression::Zstd(1));
        assert_eq!(choose(Compression::Zstd(3), &words), Compression::Zstd(3));
        assert_eq!(choose(Compression::FAST, &letters), Compression::FAST);
    }
}
