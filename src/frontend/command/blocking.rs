//! Describes blocking commands: their timeout, the keys they wait on, and how they are rewritten to retry one key.
//!
//! Where blocking is impossible, in a transaction or a script, such a command ignores its timeout and replies at once,
//! with null if no element is available. A blocked client runs the same non-blocking command again whenever an element
//! may have arrived.

use std::collections::HashSet;
use std::time::Duration;

use annulus_base::codec::Items;
use annulus_base::types::{Args, Span, ValueKind};
use annulus_model::collection::stream::StreamId;
use annulus_resp::LongDouble;

use crate::command::arguments::is_word;
use crate::command::error::{CommandError, Result};
use crate::command::streams::ids::parse_exact;
use crate::command::streams::read::parse_timeout as parse_milliseconds;
use crate::command::table::{Command, CommandFlags, CommandGroup};

/// What a blocked client waits for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BlockingSpec {
    /// The timeout; `None` means forever.
    pub timeout: Option<Duration>,
    /// Argument indexes of the keys to wait on, without duplicates.
    pub keys: Vec<usize>,
    /// The data type expected at these keys.
    pub kind: ValueKind,
    /// The index of the consumer group argument, for XREADGROUP.
    pub group: Option<usize>,
}

/// The owned arguments of a command that the server builds itself.
#[derive(Debug, Default)]
pub(crate) struct OwnedArgs {
    buffer: Vec<u8>,
    spans: Vec<Span>,
}

impl OwnedArgs {
    /// Copies the arguments of a command.
    #[must_use]
    pub(crate) fn copy_of(args: Args<'_>) -> OwnedArgs {
        args.iter().collect()
    }

    fn push(&mut self, argument: &[u8]) {
        self.spans.push(Span::new(self.buffer.len(), argument.len()));
        self.buffer.extend_from_slice(argument);
    }

    /// Borrows the arguments.
    #[must_use]
    pub(crate) fn args(&self) -> Args<'_> {
        Args::new(&self.buffer, &self.spans)
    }
}

impl<'a> FromIterator<&'a [u8]> for OwnedArgs {
    fn from_iter<T: IntoIterator<Item = &'a [u8]>>(arguments: T) -> OwnedArgs {
        let mut owned = OwnedArgs::default();
        arguments.into_iter().for_each(|argument| owned.push(argument));
        owned
    }
}

impl Command {
    /// Returns what the command waits for if no element is available, or `None` if it does not block.
    #[must_use]
    pub(crate) fn blocking_spec(&self, args: Args<'_>) -> Option<BlockingSpec> {
        // The timeout was already parsed during planning, so this cannot fail.
        let milliseconds = match self.flags.has(CommandFlags::STREAMS) {
            true => parse_milliseconds(args.get(stream_option(args, "BLOCK")?)).unwrap_or_default(),
            false if self.numkeys_index > 0 => parse_timeout(args.get(1)).unwrap_or_default(),
            false => parse_timeout(args.get(args.count() - 1)).unwrap_or_default(),
        };
        let mut known = HashSet::with_capacity(args.count());
        let mut keys: Vec<usize> = self.key_indexes(args).filter(|key| known.insert(args.get(*key))).collect();
        if !self.flags.has(CommandFlags::FIRST_NON_EMPTY) && !self.flags.has(CommandFlags::STREAMS) {
            keys.truncate(1);
        }
        let kind = match self.group {
            CommandGroup::SortedSet => ValueKind::SortedSet,
            CommandGroup::Stream => ValueKind::Stream,
            _ => ValueKind::List,
        };
        let group = if kind == ValueKind::Stream { stream_option(args, "GROUP") } else { None };
        Some(BlockingSpec {
            timeout: (milliseconds > 0).then(|| Duration::from_millis(milliseconds)),
            keys,
            kind,
            group,
        })
    }

    /// Rewrites the command to read only the stream at argument `key`, after the ID that the first attempt stored in
    /// `stream_ids`.
    #[must_use]
    pub(crate) fn on_one_stream(&self, args: Args<'_>, key: usize, stream_ids: &[u8]) -> OwnedArgs {
        let keys: Vec<usize> = self.key_indexes(args).collect();
        let (first, position) = (keys.first().copied().unwrap_or(key), keys.iter().position(|other| *other == key));
        let mut owned = OwnedArgs::default();
        args.first(first).iter().for_each(|argument| owned.push(argument));
        owned.push(args.get(key));
        let from = Items::new(stream_ids).nth(position.unwrap_or_default()).flatten();
        owned.push(from.unwrap_or_else(|| args.get(key + keys.len())));
        owned
    }

    /// Returns the ID that the first attempt of an XREAD stored in `stream_ids` for each of the arguments `keys`. Other
    /// commands have none.
    #[must_use]
    pub(crate) fn stream_positions(&self, args: Args<'_>, keys: &[usize], stream_ids: &[u8]) -> Vec<StreamId> {
        if !self.flags.has(CommandFlags::READONLY) {
            return Vec::new();
        }
        let stored = self.key_indexes(args).zip(Items::new(stream_ids));
        let stored = stored.filter(|(key, _)| keys.binary_search(key).is_ok());
        stored.map(|(_, id)| id.and_then(|id| parse_exact(id).ok()).unwrap_or_default()).collect()
    }

    /// Whether it is BLPOP, BRPOP, BZPOPMIN or BZPOPMAX with one key, and thus a single short update.
    #[must_use]
    pub(crate) fn is_single_pop(&self, args: Args<'_>) -> bool {
        self.flags.has(CommandFlags::FIRST_NON_EMPTY) && self.numkeys_index == 0 && args.count() == 3
    }

    /// Whether it is an XREAD of one stream.
    #[must_use]
    pub(crate) fn is_single_stream_read(&self, args: Args<'_>) -> bool {
        self.flags.has(CommandFlags::STREAMS)
            && self.flags.has(CommandFlags::READONLY)
            && self.key_indexes(args).count() == 1
    }

    /// Rewrites the command to use only the key at argument `key`. A command that needs all its keys is copied
    /// unchanged.
    #[must_use]
    pub(crate) fn on_one_key(&self, args: Args<'_>, key: usize) -> OwnedArgs {
        let mut owned = OwnedArgs::default();
        // The keys are consecutive arguments.
        let first =
            self.key_indexes(args).next().filter(|_| self.flags.has(CommandFlags::FIRST_NON_EMPTY)).unwrap_or(key);
        let keys = first..first + self.key_indexes(args).count();
        let is_other =
            |index: usize| index != key && self.flags.has(CommandFlags::FIRST_NON_EMPTY) && keys.contains(&index);
        for (index, argument) in args.iter().enumerate() {
            if index == usize::from(self.numkeys_index) && index > 0 {
                owned.push(b"1");
            } else if !is_other(index) {
                owned.push(argument);
            }
        }
        owned
    }
}

/// Returns the index of the value of option `name` of XREAD or XREADGROUP. If the option is repeated, the last one
/// counts.
pub(super) fn stream_option(args: Args<'_>, name: &str) -> Option<usize> {
    let (mut index, mut found) = (1, None);
    while index + 1 < args.count() && !is_word(args.get(index), "STREAMS") {
        if is_word(args.get(index), name) {
            found = Some(index + 1);
        }
        index += match args.get(index) {
            option if ["BLOCK", "COUNT", "CLAIM"].into_iter().any(|name| is_word(option, name)) => 2,
            option if is_word(option, "GROUP") => 3,
            _ => 1,
        };
    }
    found
}

/// Parses a timeout in seconds into milliseconds; 0 means forever.
pub(super) fn parse_timeout(argument: &[u8]) -> Result<u64> {
    let seconds =
        LongDouble::parse(argument).ok_or(CommandError::text("ERR timeout is not a float or out of range"))?;
    let mut text = Vec::new();
    seconds.format(&mut text);
    let seconds: f64 = std::str::from_utf8(&text).ok().and_then(|text| text.parse().ok()).unwrap_or_default();
    let milliseconds = (seconds * 1000.0).ceil();
    // In Redis a value that is too large overflows and becomes negative.
    let is_refused = milliseconds < 0.0 || milliseconds >= i64::MAX as f64;
    if is_refused { Err(CommandError::text("ERR timeout is negative")) } else { Ok(milliseconds as u64) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::{Args, Span, ValueKind};

    use super::{BlockingSpec, parse_timeout};
    use crate::command::resolve;

    #[test]
    fn timeouts_parse_as_in_redis() {
        let negative = Err("ERR timeout is negative".to_owned());
        for (text, expected) in [
            ("0", Ok(0)),
            ("0.0001", Ok(1)),
            ("1.5", Ok(1500)),
            ("0.001", Ok(1)),
            ("-0.0001", Ok(0)),
            ("-1", negative.clone()),
            ("inf", negative.clone()),
            ("9223372036854775807", negative),
            ("x", Err("ERR timeout is not a float or out of range".to_owned())),
        ] {
            let parsed =
                parse_timeout(text.as_bytes()).map_err(|error| String::from_utf8_lossy(error.as_bytes()).into_owned());
            assert_eq!(parsed, expected, "{text}");
        }
    }

    #[test]
    fn command_is_rewritten_for_one_key() {
        for (line, keys, again) in [
            ("BLPOP a b a 1.5", &[1, 2][..], "BLPOP b 1.5"),
            ("BLMPOP 1.5 2 a b LEFT COUNT 3", &[3, 4], "BLMPOP 1.5 1 b LEFT COUNT 3"),
            ("BLMOVE a b LEFT RIGHT 1.5", &[1], "BLMOVE a b LEFT RIGHT 1.5"),
        ] {
            let mut start = 0;
            let span = |word: &str| {
                let span = Span { start, len: word.len() as u32 };
                start += span.len + 1;
                span
            };
            let spans: Vec<Span> = line.split(' ').map(span).collect();
            let args = Args::new(line.as_bytes(), &spans);
            let command = resolve(args).expect("a command").command;
            let timeout = Some(Duration::from_millis(1500));
            assert_eq!(
                command.blocking_spec(args),
                Some(BlockingSpec { timeout, keys: keys.to_vec(), kind: ValueKind::List, group: None }),
                "{line}"
            );
            let last = keys[keys.len() - 1];
            let owned = command.on_one_key(args, last);
            let words: Vec<_> = owned.args().iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect();
            assert_eq!(words.join(" "), again);
        }
    }
}
