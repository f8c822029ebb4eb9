//! `OBJECT ENCODING`: reports the encoding that Redis would use for a value.
//!
//! Values are stored here as plain bytes, so the answer is derived from the value and from the thresholds of Redis's
//! compact encodings. `CONFIG SET` accepts these thresholds because applications and test suites set them.

use std::sync::atomic::{AtomicI64, Ordering};

use annulus_base::types::ValueKind;
use annulus_kv::replica::{Answer, Current, Inputs};
use annulus_model::collection::sorted::SortedSet;
use annulus_model::collection::{Hash, Set, Unreadable};
use annulus_resp::parse_i64;

/// Longest string that Redis stores in one allocation with its header (`embstr`).
const EMBEDDED_BYTES: u64 = 44;

/// The thresholds of Redis's compact collection encodings.
#[derive(Debug)]
pub struct EncodingLimits([AtomicI64; LIMITS.len()]);

/// One threshold: its current and legacy names, its default and its valid range.
struct Limit {
    names: [&'static str; 2],
    default: i64,
    range: (i64, i64),
}

const fn limit(names: [&'static str; 2], default: i64) -> Limit {
    Limit { names, default, range: (0, i64::MAX) }
}

const HASH_ENTRIES: usize = 0;
const HASH_VALUE: usize = 1;
const SET_ENTRIES: usize = 2;
const SORTED_SET_ENTRIES: usize = 3;
const SORTED_SET_VALUE: usize = 4;

static LIMITS: [Limit; 6] = [
    limit(["hash-max-listpack-entries", "hash-max-ziplist-entries"], 512),
    limit(["hash-max-listpack-value", "hash-max-ziplist-value"], 64),
    limit(["set-max-intset-entries", "set-max-intset-entries"], 512),
    limit(["zset-max-listpack-entries", "zset-max-ziplist-entries"], 128),
    limit(["zset-max-listpack-value", "zset-max-ziplist-value"], 64),
    // Lists have only one encoding, so this threshold has no effect.
    Limit {
        names: ["list-max-listpack-size", "list-max-ziplist-size"],
        default: -2,
        range: (i32::MIN as i64, i32::MAX as i64),
    },
];

impl Default for EncodingLimits {
    fn default() -> Self {
        EncodingLimits(std::array::from_fn(|index| LIMITS.get(index).map_or(0, |limit| limit.default).into()))
    }
}

impl EncodingLimits {
    /// Returns every threshold under each of its names, with its value.
    pub(in crate::command) fn all(&self) -> impl Iterator<Item = (&'static str, i64)> {
        let values = self.0.iter().map(|value| value.load(Ordering::Relaxed));
        LIMITS.iter().zip(values).flat_map(|(Limit { names: [name, older], .. }, value)| {
            let older = (older != name).then_some((*older, value));
            std::iter::once((*name, value)).chain(older)
        })
    }

    /// Parses `text` as a value of the threshold `name`. Returns `None` if there is no such threshold.
    ///
    /// # Errors
    /// The reason why the value is invalid.
    pub fn parse(name: &str, text: &str) -> Option<Result<(usize, i64), String>> {
        let index = LIMITS.iter().position(|limit| limit.names.contains(&name))?;
        let (least, greatest) = LIMITS.get(index)?.range;
        Some(match parse_i64(text.as_bytes()) {
            Some(value) if (least..=greatest).contains(&value) => Ok((index, value)),
            _ if name.ends_with("-value") => Err("argument must be a memory value".to_owned()),
            None => Err("argument couldn't be parsed into an integer".to_owned()),
            Some(_) => Err(format!("argument must be between {least} and {greatest} inclusive")),
        })
    }

    /// Sets a threshold to a parsed value.
    pub fn set(&self, (index, value): (usize, i64)) {
        self.0.get(index).into_iter().for_each(|limit| limit.store(value, Ordering::Relaxed));
    }

    fn is_within(&self, entries: usize, value: usize, stats: &ValueStats) -> bool {
        let limit = |index: usize| self.0.get(index).map_or(0, |limit| limit.load(Ordering::Relaxed) as u64);
        stats.count <= limit(entries) && stats.longest <= limit(value)
    }
}

/// The properties of a value that determine its encoding.
#[derive(Debug, Default)]
struct ValueStats {
    count: u64,
    longest: u64,
    all_integers: bool,
}

impl ValueStats {
    fn observe(&mut self, bytes: &[u8]) {
        self.longest = self.longest.max(bytes.len() as u64);
        self.all_integers = self.all_integers && parse_i64(bytes).is_some();
    }

    fn measure(kind: ValueKind, value: &[u8]) -> Result<ValueStats, Unreadable> {
        let mut stats = ValueStats { all_integers: true, ..ValueStats::default() };
        match kind {
            // The encoding does not depend on the contents.
            ValueKind::List | ValueKind::Stream | ValueKind::Json => {}
            ValueKind::String | ValueKind::ChunkedString => {
                stats.observe(value);
            }
            ValueKind::Set => {
                let set = Set::decode_or_empty(Some(value))?;
                stats.count = set.len() as u64;
                set.elements().try_for_each(|element| element.map(|element| stats.observe(element.name)))?;
            }
            ValueKind::Hash => {
                let hash = Hash::decode_or_empty(Some(value))?;
                stats.count = hash.len() as u64;
                for element in hash.elements() {
                    let element = element?;
                    [element.name, element.value].into_iter().for_each(|bytes| stats.observe(bytes));
                    stats.longest = stats.longest.max(element.value_len() as u64);
                }
            }
            ValueKind::SortedSet => {
                let set = SortedSet::read(value)?;
                stats.count = set.len() as u64;
                set.elements().try_for_each(|element| element.map(|element| stats.observe(element.member)))?;
            }
        }
        Ok(stats)
    }
}

/// Answers the properties that determine a value's encoding, followed by its type, as four 8-byte numbers.
pub(super) fn read_value_stats(current: Option<Current<'_>>, _: &Inputs<'_>, arena: &mut Vec<u8>) -> Answer {
    let Some(current) = current else { return Answer::Nil };
    let Current { kind, value, .. } = current;
    let Ok(ValueStats { count, longest, all_integers }) = ValueStats::measure(kind, value) else {
        return Answer::UNREADABLE;
    };
    // A collection too large to be loaded completely has no compact encoding.
    let (longest, all_integers) = if current.is_partial() { (u64::MAX, false) } else { (longest, all_integers) };
    let numbers = [count, longest, u64::from(all_integers), kind as u64];
    Answer::bytes(&numbers.map(u64::to_le_bytes).concat(), arena)
}

/// Returns the encoding for an answer of [`read_value_stats`].
pub(super) fn encoding_name(answer: &[u8], limits: &EncodingLimits) -> &'static str {
    let mut numbers = answer.chunks(8).map(|bytes| bytes.try_into().map_or(0, u64::from_le_bytes));
    let mut next = || numbers.next().unwrap_or_default();
    let stats = ValueStats { count: next(), longest: next(), all_integers: next() == 1 };
    match ValueKind::of(next() as u8).unwrap_or_default() {
        ValueKind::String if stats.all_integers => "int",
        ValueKind::String if stats.longest <= EMBEDDED_BYTES => "embstr",
        ValueKind::String | ValueKind::ChunkedString | ValueKind::Json => "raw",
        ValueKind::List => "quicklist",
        ValueKind::Stream => "stream",
        // An intset is limited only by its number of entries.
        ValueKind::Set
            if stats.all_integers
                && limits.is_within(SET_ENTRIES, SET_ENTRIES, &ValueStats { longest: 0, ..stats }) =>
        {
            "intset"
        }
        ValueKind::Set => "hashtable",
        ValueKind::Hash if limits.is_within(HASH_ENTRIES, HASH_VALUE, &stats) => "listpack",
        ValueKind::Hash => "hashtable",
        ValueKind::SortedSet if limits.is_within(SORTED_SET_ENTRIES, SORTED_SET_VALUE, &stats) => "listpack",
        ValueKind::SortedSet => "skiplist",
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::ValueKind;
    use annulus_kv::replica::{Answer, Current, Inputs};
    use annulus_model::collection::list::{List, ListEnd, push};
    use annulus_model::collection::{Element, Hash, Set};

    use super::{EncodingLimits, encoding_name, read_value_stats};

    fn check(kind: ValueKind, value: &[u8], limits: &EncodingLimits, expected: &str) {
        let inputs = Inputs::default();
        let mut arena = Vec::new();
        let answer = read_value_stats(
            Some(Current { kind, value, expiry: None, written: Default::default(), before: 0, after: 0 }),
            &inputs,
            &mut arena,
        );
        assert!(matches!(answer, Answer::Bytes(_)), "{answer:?}");
        assert_eq!(encoding_name(&arena, limits), expected, "{kind:?} {value:?}");
    }

    #[test]
    fn encodings_follow_from_the_value() {
        let limits = EncodingLimits::default();
        for (value, expected) in [
            ("", "embstr"),
            ("0", "int"),
            ("-9223372036854775808", "int"),
            ("9223372036854775808", "embstr"),
            ("01", "embstr"),
            (&"x".repeat(44), "embstr"),
            (&"x".repeat(45), "raw"),
        ] {
            check(ValueKind::String, value.as_bytes(), &limits, expected);
        }
        let (mut list, mut numbers, mut words, mut hash) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        push(List::default(), ListEnd::Left, std::iter::once(&b"1"[..]), &mut list);
        Set::put_all(&mut numbers, &[Element::named(b"1"), Element::named(b"-2")]);
        Set::put_all(&mut words, &[Element::named(b"1"), Element::named(b"x")]);
        Hash::put_all(&mut hash, &[Element { name: b"1", value: &[b'v'; 64], expiry: None, external: None }]);
        check(ValueKind::List, &list, &limits, "quicklist");
        check(ValueKind::Set, &numbers, &limits, "intset");
        check(ValueKind::Set, &words, &limits, "hashtable");
        check(ValueKind::Hash, &hash, &limits, "listpack");
        let limit = |name, text| EncodingLimits::parse(name, text).expect("a limit").expect("a number");
        limits.set(limit("hash-max-ziplist-value", "63"));
        limits.set(limit("set-max-intset-entries", "1"));
        check(ValueKind::Hash, &hash, &limits, "hashtable");
        check(ValueKind::Set, &numbers, &limits, "hashtable");
        assert!(limits.all().any(|limit| limit == ("hash-max-listpack-value", 63)));
        assert_eq!(limits.all().filter(|(name, _)| *name == "set-max-intset-entries").count(), 1);
    }
}
