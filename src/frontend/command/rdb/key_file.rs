//! An RDB file with one large collection, in which the scrub keeps an outvoted copy.

use std::io::{self, ErrorKind};

use annulus_env::File;
use annulus_kv::replica::ViewChunks;
use annulus_kv::services::{CollectionWriter, LargeSource, OutvotedKey};

use crate::command::keys::dump::pieces::encode_piece;
use crate::command::rdb::field_ttls::FieldTtls;
use crate::command::rdb::pieces::Piece;
use crate::command::rdb::writer::{RdbOutput, RdbWriter, Savepoint};

/// Returns a writer for the collection of `key`.
#[must_use]
pub fn new_key_file(file: Box<dyn File>, key: OutvotedKey) -> Box<dyn CollectionWriter> {
    let piece = Piece {
        position: Vec::new(),
        database: key.database.0.into(),
        key: key.key,
        expiry: key.expiry.unwrap_or(0),
        offset: 0,
        is_last: false,
        bytes: Vec::new(),
    };
    Box::new(KeyFile {
        writer: RdbWriter::new(FileOutput(file), Some(FieldTtls::Redis)),
        piece,
        next: Some(Vec::new()),
    })
}

struct KeyFile {
    writer: RdbWriter<FileOutput>,
    /// The last piece that was written.
    piece: Piece,
    /// The position of the next one, if there is any.
    next: Option<Vec<u8>>,
}

impl CollectionWriter for KeyFile {
    fn step(&mut self, source: LargeSource<'_>, chunks: &mut ViewChunks<'_>) -> io::Result<Option<usize>> {
        let Some(position) = self.next.take() else { return self.writer.finish().map(|_| None) };
        let encoded =
            encode_piece(source, &position, chunks).map_err(|_| io::Error::other("a chunk cannot be read"))?;
        self.piece.offset += self.piece.bytes.len() as u64;
        self.piece.is_last = encoded.next.is_none();
        self.piece.bytes = encoded.bytes;
        self.next = encoded.next;
        // No field is converted, so the time does not matter.
        self.writer.push(&self.piece, 0).map_err(io::Error::other)?;
        Ok(Some(self.piece.bytes.len()))
    }
}

/// It only appends, because no value starts again or is converted.
struct FileOutput(Box<dyn File>);

impl RdbOutput for FileOutput {
    fn append(&mut self, written: &mut Savepoint, bytes: &[u8]) -> io::Result<()> {
        self.0.write_at(bytes, written.length)?;
        written.advance(bytes);
        Ok(())
    }

    fn roll_back(&mut self, _: &Savepoint) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }

    fn overwrite(&mut self, _: &Savepoint, _: u64, _: &[u8]) -> io::Result<Savepoint> {
        Err(ErrorKind::Unsupported.into())
    }

    fn publish(&mut self, _: &Savepoint) -> io::Result<()> {
        self.0.sync()
    }
}
