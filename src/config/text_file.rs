//! Reads a text file strictly as UTF-8, with an optional byte order mark.
//!
//! Invariant: no byte is guessed or replaced, because a password in another encoding would become a different password.

use std::io::ErrorKind;
use std::path::Path;

use annulus_env::{Disk, OpenMode};

use crate::error::{Error, Origin};

/// The byte order mark that some editors write.
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";

/// Reads the text of the file at `path`, up to a size limit.
pub(super) fn read(disk: &dyn Disk, path: &Path, max_bytes: u64) -> Result<String, Error> {
    let failed = |source| Error::File { path: path.to_owned(), source };
    let file = disk.open(path, OpenMode::Read).map_err(failed)?;
    let bytes = file.len().map_err(failed)?;
    let wrong = |line, what| Error::Syntax { place: Origin::File { path: path.to_owned(), line }, what };
    if bytes > max_bytes {
        return Err(wrong(1, format!("the file is too large: {bytes} bytes, limit {max_bytes}")));
    }
    // A pipe, such as `<(..)`, also reports length zero. Its contents would be ignored silently.
    let is_empty = || file.read_at(&mut [0], 0).is_err_and(|error| error.kind() == ErrorKind::UnexpectedEof);
    if bytes == 0 && !is_empty() {
        return Err(wrong(1, "not a regular file; save its contents to one".to_owned()));
    }
    let mut text = vec![0; bytes as usize];
    file.read_at(&mut text, 0).map_err(failed)?;
    decode(&text).map(str::to_owned).map_err(|(line, what)| wrong(line, what.to_owned()))
}

/// Decodes `bytes` as UTF-8, or returns the offending line number and the reason.
fn decode(bytes: &[u8]) -> Result<&str, (usize, &'static str)> {
    if is_utf16(bytes) {
        let what = "the file is saved as UTF-16, as `>` in PowerShell does; save it as UTF-8: \
                    Get-Content FILE | Set-Content -Encoding utf8 NEW, or iconv -f UTF-16 -t UTF-8 FILE";
        return Err((1, what));
    }
    let bytes = bytes.strip_prefix(UTF8_BOM).unwrap_or(bytes);
    std::str::from_utf8(bytes).map_err(|error| {
        let before = bytes.get(..error.valid_up_to()).unwrap_or_default();
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        (line, "invalid UTF-8; save the file as UTF-8, and encode random bytes as text (openssl rand -hex 32)")
    })
}

/// Returns whether the bytes start like UTF-16: with its byte order mark, or with a character that has one zero byte.
fn is_utf16(bytes: &[u8]) -> bool {
    match bytes {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => true,
        [first, second, ..] => (*first == 0) != (*second == 0),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::decode;

    #[test]
    fn only_utf8_is_accepted_and_errors_name_encoding() {
        let text = "# für alle\r\nlisten = \"x\"\r\n";
        assert_eq!(decode(text.as_bytes()), Ok(text));
        assert_eq!(decode(format!("\u{feff}{text}").as_bytes()), Ok(text), "Notepad's mark");
        let utf16 = |first: &str, bytes: fn(u16) -> [u8; 2]| {
            format!("{first}{text}").encode_utf16().flat_map(bytes).collect::<Vec<u8>>()
        };
        for first in ["\u{feff}", ""] {
            for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let message = decode(&utf16(first, bytes)).expect_err("no UTF-8").1;
                assert!(message.contains("UTF-16") && message.contains("save it as UTF-8"), "{message}");
            }
        }
        let (line, message) = decode(b"a = 1\nb = \"p\xe4ss\"\n").expect_err("Latin-1");
        assert!(line == 2 && message.contains("invalid UTF-8"), "{line}: {message}");
        assert_eq!((decode(b""), decode(b"x")), (Ok(""), Ok("x")));
    }
}
