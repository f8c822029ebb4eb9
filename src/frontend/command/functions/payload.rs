//! The payload of FUNCTION DUMP and FUNCTION RESTORE, whose entries are also those of an RDB file.
//!
//! ```text
//! for each library: 245 | its text, as an RDB string
//! version u16 LE | CRC-64, as in the payload of DUMP
//! ```

use annulus_base::codec::Reader;
use annulus_script::SourceError;

use crate::command::functions::store::MAX_SOURCE_BYTES;
use crate::command::keys::dump::payload::{PayloadError, put_length, read_string, verify_footer, with_footer};

const LIBRARY: u8 = 245;
/// The layout of the release candidates of Redis 7.0.
const PRE_RELEASE_LIBRARY: u8 = 246;
/// The RDB version of Redis 7.0.
const VERSION: u16 = 10;

/// Appends the entry of a library.
pub(crate) fn put_library(text: &[u8], out: &mut Vec<u8>) {
    out.push(LIBRARY);
    put_length(text.len() as u64, out);
    out.extend_from_slice(text);
}

pub(super) fn encode<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    texts.for_each(|text| put_library(text, &mut out));
    with_footer(out, VERSION)
}

/// Returns the texts of the libraries.
pub(super) fn decode(payload: &[u8]) -> Result<Vec<Vec<u8>>, SourceError> {
    let (body, _) = verify_footer(payload).ok_or("ERR DUMP payload version or checksum are wrong")?;
    let (mut reader, mut texts, mut room) = (Reader::new(body), Vec::new(), MAX_SOURCE_BYTES);
    while let Ok(code) = reader.u8() {
        let text = match code {
            LIBRARY => read_string(&mut reader, room),
            PRE_RELEASE_LIBRARY => return Err("ERR Pre-GA function format not supported".into()),
            _ => return Err("ERR given type is not a function".into()),
        };
        match text {
            // No valid library is shorter, and a list of empty ones would take more memory than its payload.
            Ok(text) if text.len() < size_of::<Vec<u8>>() => return Err("ERR Missing library metadata".into()),
            Ok(text) if text.len() <= room => {
                room -= text.len();
                texts.push(text.into_owned());
            }
            Ok(_) | Err(PayloadError::TooLarge { .. }) => {
                let line = format!("ERR the libraries in the payload exceed the limit of {MAX_SOURCE_BYTES} bytes");
                return Err(SourceError::Limit(line));
            }
            Err(_) => return Err("ERR Failed loading library payload".into()),
        }
    }
    Ok(texts)
}
