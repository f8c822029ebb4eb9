//! Reads the template hashes of Redis 8.10, which share their field names, as plain hashes.
//!
//! ```text
//! opcode 242   id, count, field names
//! type 30      listpack of the id and the values           type 32   id, values
//! type 29      names, listpack of an id and the values     type 31   names, values
//! names        0, listpack | 1, count, strings
//! ```
//!
//! Dump files have types 30 and 32, and DUMP returns types 29 and 31. Names and values stay in the file until they are
//! needed, so only a listpack or one field is in memory at a time.
//!
//! Source: the proposal and the tests of the feature in Redis, and third-party descriptions.

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use annulus_frontend::command::payload::{
    PACKED_NAMES, PLAIN_NAMES, TEMPLATE_ARRAY, TEMPLATE_LISTPACK, put_length, unpack,
};
use annulus_resp::parse_i64;
use parking_lot::Mutex;

use crate::import::error::RdbError;
use crate::import::large::PIECE_BYTES;
use crate::import::reader::{RdbReader, ReadAt};

pub(super) const OPCODE: u8 = 242;
pub(super) const FIRST_TYPE: u8 = TEMPLATE_LISTPACK;
pub(super) const LAST_TYPE: u8 = ARRAY_BY_ID;
const ARRAY_BY_ID: u8 = 32;
const MAX_TEMPLATES: usize = 1 << 24;
const MAX_ID_BYTES: u64 = 20;

/// The templates of a dump, by id.
#[derive(Default)]
pub(super) struct Templates(HashMap<u64, Template>);

struct Template {
    count: u64,
    /// Where the field names lie in the file.
    names: Range<u64>,
}

/// Encoded strings, which reach to the end of their reader.
struct Strings {
    count: u64,
    bytes: RdbReader,
}

impl Templates {
    /// Reads the template that follows [`OPCODE`].
    pub(super) fn read(&mut self, bytes: &mut RdbReader) -> Result<(), RdbError> {
        if self.0.len() >= MAX_TEMPLATES {
            return Err(bytes.corrupt("more than 16 million hash templates"));
        }
        let id = bytes.read_length()?;
        let count = bytes.read_length()?;
        match self.0.insert(id, Template { count, names: bytes.skip_strings(count)? }) {
            Some(_) => Err(bytes.corrupt("two hash templates have the same id")),
            None => Ok(()),
        }
    }

    /// Skips a template hash of the type `code`, and returns a reader of the same hash in the plain encoding. Returns
    /// `None` if the listpack of its values exceeds [`PIECE_BYTES`].
    pub(super) fn plain_hash(&self, bytes: &mut RdbReader, code: u8) -> Result<Option<RdbReader>, RdbError> {
        let names = match code {
            TEMPLATE_LISTPACK | TEMPLATE_ARRAY => Some(read_names(bytes)?),
            ARRAY_BY_ID => Some(self.names(bytes.read_length()?, bytes)?),
            _ => None,
        };
        if let Some(names) = &names
            && code != TEMPLATE_LISTPACK
        {
            let values = Strings::skip(bytes, names.count)?;
            return Ok(Some(PlainHash::reader(names, &values)));
        }
        let Some(mut values) = Strings::unpack(bytes)? else { return Ok(None) };
        let id = values.take_id().ok_or_else(|| bytes.corrupt("a template hash has no id"))?;
        let names = names.map_or_else(|| self.names(id, bytes), Ok)?;
        if names.count != values.count {
            return Err(bytes.corrupt("a template hash does not have one value for each field"));
        }
        Ok(Some(PlainHash::reader(&names, &values)))
    }

    fn names(&self, id: u64, file: &RdbReader) -> Result<Strings, RdbError> {
        let template = self.0.get(&id).ok_or_else(|| file.corrupt("a hash refers to a missing template"))?;
        Ok(Strings { count: template.count, bytes: file.part(template.names.clone()) })
    }
}

/// Reads the field names that a hash has with it.
fn read_names(bytes: &mut RdbReader) -> Result<Strings, RdbError> {
    match bytes.read_length()? {
        PACKED_NAMES => Strings::unpack(bytes)?.ok_or_else(|| bytes.corrupt("a listpack of field names exceeds 32 MB")),
        PLAIN_NAMES => {
            let count = bytes.read_length()?;
            Strings::skip(bytes, count)
        }
        _ => Err(bytes.corrupt("unknown encoding of field names")),
    }
}

impl Strings {
    fn skip(bytes: &mut RdbReader, count: u64) -> Result<Strings, RdbError> {
        let range = bytes.skip_strings(count)?;
        Ok(Strings { count, bytes: bytes.part(range) })
    }

    /// Reads a listpack. Skips one above [`PIECE_BYTES`] and returns `None`.
    fn unpack(bytes: &mut RdbReader) -> Result<Option<Strings>, RdbError> {
        let Some(listpack) = bytes.read_string(PIECE_BYTES as u64)? else { return Ok(None) };
        let (count, strings) = unpack(&listpack).ok_or_else(|| bytes.corrupt("invalid listpack"))?;
        Ok(Some(Strings { count, bytes: RdbReader::from_bytes(strings) }))
    }

    /// Removes the first string, which has to be a number.
    fn take_id(&mut self) -> Option<u64> {
        self.count = self.count.checked_sub(1)?;
        let text = self.bytes.read_string(MAX_ID_BYTES).ok()??;
        u64::try_from(parse_i64(&text)?).ok()
    }

    fn reader(&self) -> RdbReader {
        self.bytes.at(self.bytes.offset())
    }
}

/// The plain encoding of a template hash: the count, and then names and values in turn. It is produced as it is read,
/// and from the start again if a read goes back.
struct PlainHash {
    start: Cursor,
    cursor: Mutex<Cursor>,
}

struct Cursor {
    names: RdbReader,
    values: RdbReader,
    /// The count, or one field.
    piece: Vec<u8>,
    /// Where `piece` starts.
    offset: u64,
}

impl PlainHash {
    fn reader(names: &Strings, values: &Strings) -> RdbReader {
        let mut start = Cursor { names: names.reader(), values: values.reader(), piece: Vec::new(), offset: 0 };
        put_length(names.count, &mut start.piece);
        let left = |bytes: &RdbReader| bytes.size() - bytes.offset();
        let size = start.piece.len() as u64 + left(&start.names) + left(&start.values);
        let cursor = Mutex::new(start.duplicate());
        RdbReader::new(Arc::new(PlainHash { start, cursor }), size, 0)
    }
}

impl ReadAt for PlainHash {
    fn read_at(&self, mut bytes: &mut [u8], mut offset: u64) -> io::Result<()> {
        let mut cursor = self.cursor.lock();
        if offset < cursor.offset {
            *cursor = self.start.duplicate();
        }
        while !bytes.is_empty() {
            let mut rest = cursor.piece.get((offset - cursor.offset) as usize..).unwrap_or_default();
            let count = io::Read::read(&mut rest, bytes)?;
            if count == 0 {
                cursor.advance().map_err(io::Error::other)?;
            }
            bytes = &mut bytes[count..];
            offset += count as u64;
        }
        Ok(())
    }
}

impl Cursor {
    fn duplicate(&self) -> Cursor {
        Cursor {
            names: self.names.at(self.names.offset()),
            values: self.values.at(self.values.offset()),
            piece: self.piece.clone(),
            offset: self.offset,
        }
    }

    /// Moves to the next field.
    fn advance(&mut self) -> Result<(), RdbError> {
        self.offset += std::mem::take(&mut self.piece).len() as u64;
        for strings in [&mut self.names, &mut self.values] {
            strings.start_capture(&self.piece, usize::MAX);
            strings.skip_string()?;
            self.piece = strings.captured().unwrap_or_default();
        }
        Ok(())
    }
}
