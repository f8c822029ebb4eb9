//! The default of `max-pair-bytes`, which follows the memory settings.

use crate::error::Origin;
use crate::settings::Settings;

/// The default in releases before large values, and the least that it shrinks to.
pub const SMALL_PAIR_BYTES: u64 = 1 << 20;
const MAX_DEFAULT_VALUE_BYTES: u64 = 16 << 20;
/// Room for a key beside a value of a round size. Memory settings need not cover it.
const KEY_BYTES: u64 = 64 << 10;

/// The settings that must hold several values of the maximum size, and how many.
pub(super) const VALUE_BUFFERS: [(&str, u64); 2] = [("memtable-bytes", 4), ("query-buffer-max", 2)];

impl Settings {
    /// Returns whether `max-pair-bytes` was left to its default.
    #[doc(hidden)]
    pub fn has_default_pair_limit(&self) -> bool {
        *self.place("max-pair-bytes") == Origin::Default
    }

    /// Returns the size of the largest value, without the room for its key.
    #[doc(hidden)]
    pub fn max_value_bytes(&self) -> u64 {
        let pair = self.bytes("max-pair-bytes");
        if pair > SMALL_PAIR_BYTES { (pair - KEY_BYTES).max(SMALL_PAIR_BYTES) } else { pair }
    }

    /// Returns the greatest default that the memory settings allow.
    pub(super) fn default_pair_bytes(&self) -> u64 {
        let allowed = VALUE_BUFFERS.into_iter().map(|(name, count)| self.bytes(name) / count);
        let value = allowed.fold(MAX_DEFAULT_VALUE_BYTES, u64::min);
        if value > SMALL_PAIR_BYTES { value + KEY_BYTES } else { SMALL_PAIR_BYTES }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Origin, Settings};

    fn limit(flags: &[(&str, &str)]) -> String {
        let mut settings = Settings::new();
        flags.iter().for_each(|(name, text)| settings.set(name, text, Origin::Flag((*name).to_owned())).unwrap());
        settings.check().unwrap();
        settings.value("max-pair-bytes").to_string()
    }

    #[test]
    fn explicit_pair_limit_applies_to_strings_unless_they_have_their_own() {
        let (pair, string) = (("max-pair-bytes", "2MB"), ("max-string-bytes", "9MB"));
        let small_memtable = ("memtable-bytes", "4MB");
        for (flags, limit) in [(&[small_memtable][..], 512), (&[pair], 2), (&[pair, string], 9), (&[string, pair], 9)] {
            let mut settings = Settings::new();
            flags.iter().for_each(|(name, text)| settings.set(name, text, Origin::Flag((*name).to_owned())).unwrap());
            assert_eq!(settings.bytes("max-string-bytes"), limit << 20, "{flags:?}");
        }
    }

    #[test]
    fn default_shrinks_with_the_memory_settings() {
        assert_eq!([limit(&[]), limit(&[("memtable-bytes", "1GB")])], ["16448KB"; 2]);
        assert_eq!(limit(&[("memtable-bytes", "16MB")]), "4160KB");
        assert_eq!(limit(&[("memtable-bytes", "4MB")]), "1MB");
        assert_eq!(limit(&[("query-buffer-max", "2MB"), ("memtable-bytes", "16MB")]), "1MB");
        assert_eq!(limit(&[("max-pair-bytes", "2MB"), ("memtable-bytes", "16MB")]), "2MB");
    }
}
