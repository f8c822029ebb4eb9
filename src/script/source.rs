//! A script's source text, its SHA-1 and its shebang flags.
//!
//! Source: Redis 7.0.15 `eval.c` for the shebang (`#!lua flags=no-writes`).

use std::fmt;

use sha1::{Digest as _, Sha1};

use crate::SourceError;

/// Maximum script length in bytes. Other clients wait while a script is compiled.
pub(super) const MAX_SCRIPT_BYTES: usize = 4 << 20;

/// The flags of scripts and functions. The order is that of [`crate::FunctionInfo::flags`].
pub(super) const FLAGS: [&str; 5] = [NO_WRITES, "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];
const NO_WRITES: &str = "no-writes";

/// The SHA-1 of a script, by which `EVALSHA` names it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScriptSha([u8; 20]);

impl ScriptSha {
    /// Computes the SHA-1 of `text`.
    #[must_use]
    pub fn compute(text: &[u8]) -> ScriptSha {
        ScriptSha(Sha1::digest(text).into())
    }

    /// Parses 40 hexadecimal digits, in either case.
    #[must_use]
    pub fn parse(digits: &[u8]) -> Option<ScriptSha> {
        let digits: &[u8; 40] = digits.try_into().ok()?;
        // No branches or tables, so that the loop is vectorised over sixteen digits.
        let are_digits = digits.iter().fold(true, |are_digits, digit| are_digits & digit.is_ascii_hexdigit());
        let nibbles = digits.map(|digit| (digit & 15) + (digit >> 6) * 9);
        are_digits.then(|| ScriptSha(std::array::from_fn(|at| nibbles[2 * at] << 4 | nibbles[2 * at + 1])))
    }
}

impl fmt::Display for ScriptSha {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}

/// A script whose length and shebang are valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    /// The SHA-1 of the whole text.
    pub digest: ScriptSha,
    /// Whether the shebang declares that it does not write.
    pub is_read_only: bool,
    text: Vec<u8>,
    /// The offset of the Lua code.
    body: usize,
}

impl Script {
    /// Parses the shebang of `text` and computes its SHA-1.
    ///
    /// # Errors
    /// The shebang is invalid or the script is too long.
    pub fn new(text: &[u8]) -> Result<Script, SourceError> {
        if text.len() > MAX_SCRIPT_BYTES {
            let line = format!("ERR script of {} bytes exceeds the limit of {MAX_SCRIPT_BYTES}", text.len());
            return Err(SourceError::Limit(line));
        }
        let (mut body, mut is_read_only) = (0, false);
        if text.starts_with(b"#!") {
            // Keep the line feed, so that line numbers stay correct.
            body = text.iter().position(|byte| *byte == b'\n').ok_or("ERR Invalid script shebang")?;
            is_read_only = parse_shebang(&text[..body])?;
        }
        Ok(Script { digest: ScriptSha::compute(text), is_read_only, text: text.to_vec(), body })
    }

    /// Returns the Lua code, without the shebang.
    #[must_use]
    pub(crate) fn body(&self) -> &[u8] {
        &self.text[self.body..]
    }

    /// Returns the length of the whole text.
    #[must_use]
    pub(crate) fn bytes(&self) -> usize {
        self.text.len()
    }

    /// Returns the whole text.
    #[must_use]
    pub fn text(&self) -> &[u8] {
        &self.text
    }
}

/// Parses a shebang line and returns whether it has the `no-writes` flag.
fn parse_shebang(line: &[u8]) -> Result<bool, String> {
    let shown = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let engine = words.next().unwrap_or_default();
    if engine != b"#!lua" {
        return Err(format!("ERR Unexpected engine in script shebang: {}", shown(engine)));
    }
    let mut is_read_only = false;
    for word in words {
        let flags = word.strip_prefix(b"flags=");
        let flags = flags.ok_or_else(|| format!("ERR Unknown lua shebang option: {}", shown(word)))?;
        for flag in flags.split(|byte| *byte == b',').filter(|flag| !flag.is_empty()) {
            if !FLAGS.iter().any(|known| known.as_bytes() == flag) {
                return Err(format!("ERR Unexpected flag in script shebang: {}", shown(flag)));
            }
            is_read_only |= flag == NO_WRITES.as_bytes();
        }
    }
    Ok(is_read_only)
}

#[cfg(test)]
mod tests {
    use super::{MAX_SCRIPT_BYTES, Script, ScriptSha, SourceError};

    #[test]
    fn sha_round_trips_and_ignores_case() {
        let digest = ScriptSha::compute(b"return 1");
        assert_eq!(digest.to_string(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        assert_eq!(ScriptSha::parse(b"E0E1F9FABFC9D4800c877a703b823ac0578ff8db"), Some(digest));
        for wrong in ["", "e0", "g0e1f9fabfc9d4800c877a703b823ac0578ff8db", &"0".repeat(41), &"0".repeat(42)] {
            assert_eq!(ScriptSha::parse(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn shebang_is_parsed() {
        let check = |text: &str, expected: Result<(&str, bool), &str>| {
            let script = Script::new(text.as_bytes());
            let found = script.as_ref().map(|script| (script.body(), script.is_read_only));
            let expected = expected.map(|(body, is_read_only)| (body.as_bytes(), is_read_only));
            assert_eq!(found.map_err(SourceError::line), expected, "{text}");
        };
        check("return 1", Ok(("return 1", false)));
        check("#!lua\nreturn 1", Ok(("\nreturn 1", false)));
        check("#!lua flags=no-writes,allow-oom\n", Ok(("\n", true)));
        check("#!lua flags=allow-stale\n", Ok(("\n", false)));
        check("#!lua", Err("ERR Invalid script shebang"));
        check("#!luaa\n", Err("ERR Unexpected engine in script shebang: #!luaa"));
        check("#!lua flags=bad\n", Err("ERR Unexpected flag in script shebang: bad"));
        check("#!lua name=x\n", Err("ERR Unknown lua shebang option: name=x"));
        assert!(matches!(Script::new(&vec![b' '; MAX_SCRIPT_BYTES + 1]), Err(SourceError::Limit(_))));
    }
}
