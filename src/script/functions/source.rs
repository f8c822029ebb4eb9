//! The text of a function library, and its first line: `#!lua name=NAME`.

use crate::source::MAX_SCRIPT_BYTES;
use crate::{ScriptSha, SourceError};

/// Redis uses this text for the names of functions too.
pub(super) const INVALID_NAME: &str =
    "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";
const INVALID_HEADER: &str = "ERR Invalid library metadata";
const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// A library whose length and first line are valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LibrarySource {
    /// Its name, which is case-sensitive.
    pub name: String,
    pub(super) digest: ScriptSha,
    text: Vec<u8>,
    /// The offset of the line feed before the Lua code.
    body: usize,
}

impl LibrarySource {
    /// Parses the first line of `text`. A byte order mark is dropped.
    ///
    /// # Errors
    /// The error line for the client.
    pub fn new(text: &[u8]) -> Result<LibrarySource, SourceError> {
        if text.len() > MAX_SCRIPT_BYTES {
            let line = format!("ERR library of {} bytes exceeds the limit of {MAX_SCRIPT_BYTES}", text.len());
            return Err(SourceError::Limit(line));
        }
        let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
        if !text.starts_with(b"#!") {
            return Err("ERR Missing library metadata".into());
        }
        let body = text.iter().position(|byte| *byte == b'\n').ok_or(INVALID_HEADER)?;
        let name = parse_header(&text[..body])?;
        Ok(LibrarySource { name, digest: ScriptSha::compute(text), text: text.to_vec(), body })
    }

    /// Returns the whole text.
    #[must_use]
    pub fn text(&self) -> &[u8] {
        &self.text
    }

    /// Whether the text has something like `server.call`, which only Valkey understands.
    #[must_use]
    pub fn mentions_server_alias(&self) -> bool {
        self.body().windows(9).any(|window| match window {
            [before, name @ .., after] if name == b"server." => {
                !before.is_ascii_alphanumeric() && !b"_.".contains(before) && after.is_ascii_alphabetic()
            }
            _ => false,
        })
    }

    pub(super) fn body(&self) -> &[u8] {
        &self.text[self.body..]
    }
}

/// Returns `name` if a library or a function may have it.
pub(super) fn valid_name(name: &[u8]) -> Option<String> {
    let is_valid = !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    is_valid.then(|| String::from_utf8_lossy(name).into_owned())
}

/// Returns the name in a line that starts with `#!`.
fn parse_header(line: &[u8]) -> Result<String, String> {
    let words = split_words(line).ok_or(INVALID_HEADER)?;
    let mut name = None;
    for word in &words[1..] {
        let Some((_, value)) = word.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name=")) else {
            return Err(format!("ERR Invalid metadata value given: {}", String::from_utf8_lossy(word)));
        };
        if name.replace(value).is_some() {
            return Err("ERR Invalid metadata value, name argument was given multiple times".into());
        }
    }
    let name = valid_name(name.ok_or("ERR Library name was not given")?).ok_or(INVALID_NAME)?;
    match &words[0][2..] {
        engine if engine.eq_ignore_ascii_case(b"lua") => Ok(name),
        engine => Err(format!("ERR Engine '{}' not found", String::from_utf8_lossy(engine))),
    }
}

/// Splits at spaces. A word may end with a quoted part. Returns `None` if quotes do not match or do not end their word.
fn split_words(mut line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    while !line.is_empty() {
        let end = line.iter().position(|byte| byte.is_ascii_whitespace() || b"\"'".contains(byte));
        let (word, mut rest) = line.split_at(end.unwrap_or(line.len()));
        let mut word = word.to_vec();
        if let [quote @ (b'"' | b'\''), quoted @ ..] = rest {
            let end = quoted.iter().position(|byte| byte == quote)?;
            word.extend_from_slice(&quoted[..end]);
            rest = &quoted[end + 1..];
        }
        if !rest.first().is_none_or(u8::is_ascii_whitespace) {
            return None;
        }
        words.push(word);
        line = rest.trim_ascii_start();
    }
    Some(words)
}
