//! Writes the pieces of a snapshot as an RDB file. The format is described in `cli/import/rdb.rs`.

use std::io;

use annulus_base::codec::Crc64;
use annulus_script::LibrarySource;

use crate::command::functions::put_library;
use crate::command::payload::put_length;
use crate::command::rdb::field_ttls::{FieldTtls, HashConverter, REDIS_HASH, count_bytes};
use crate::command::rdb::pieces::{Piece, malformed_value};

const EXPIRY_MS: u8 = 252;
const SELECT_DATABASE: u8 = 254;
const END: u8 = 255;
const BUFFER_BYTES: usize = 1 << 20;

/// A summary of an export.
#[derive(Debug, Default)]
pub struct Exported {
    pub keys: u64,
    pub libraries: usize,
    /// The names of the libraries that seem to use the alias `server`.
    pub valkey_libraries: Vec<String>,
    pub bytes: u64,
    pub highest_database: u64,
    /// The hashes whose field TTLs were dropped or rewritten for Valkey.
    pub hashes_with_ttls: u64,
}

/// Why an RDB file cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// No choice was made for field TTLs, and this hash has one.
    #[error("a hash in database {database} has an unexpected field TTL")]
    FieldTtl { database: u64, key: Vec<u8> },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A prefix of the file.
#[derive(Clone)]
pub struct Savepoint {
    pub length: u64,
    checksum: Crc64,
}

impl Savepoint {
    pub(super) fn empty() -> Savepoint {
        Savepoint { length: 0, checksum: Crc64::redis() }
    }

    pub fn advance(&mut self, bytes: &[u8]) {
        self.length += bytes.len() as u64;
        self.checksum.update(bytes);
    }

    pub(super) fn has_same_bytes(&self, other: &Savepoint) -> bool {
        self.length == other.length && self.checksum.value() == other.checksum.value()
    }
}

/// Where an RDB file goes.
pub trait RdbOutput {
    /// Writes `bytes` after `written`, and advances it.
    fn append(&mut self, written: &mut Savepoint, bytes: &[u8]) -> io::Result<()>;

    /// Gives up what follows `savepoint`.
    fn roll_back(&mut self, savepoint: &Savepoint) -> io::Result<()>;

    /// Replaces bytes after `savepoint`, and returns the whole file as a savepoint.
    fn overwrite(&mut self, savepoint: &Savepoint, offset: u64, bytes: &[u8]) -> io::Result<Savepoint>;

    /// Marks the file, which is `written`, as complete.
    fn publish(&mut self, written: &Savepoint) -> io::Result<()>;
}

/// Writes an RDB file.
pub struct RdbWriter<O> {
    output: O,
    written: Savepoint,
    /// The bytes that follow those written.
    buffer: Vec<u8>,
    field_ttls: Option<FieldTtls>,
    /// The number of live fields of the next hash, if it has expired ones and was read ahead.
    live_fields: Option<u64>,
    database: Option<u64>,
    /// Where the unfinished key starts, if it may have to be rewritten.
    key_start: Option<Savepoint>,
    /// Where its value starts.
    value_offset: u64,
    /// The type of the unfinished value in the snapshot, once it is known.
    value_type: Option<u8>,
    converter: Option<HashConverter>,
    summary: Exported,
}

impl<O: RdbOutput> RdbWriter<O> {
    /// Starts a file. Without a choice for field TTLs, the export fails if it meets one.
    pub fn new(output: O, field_ttls: Option<FieldTtls>) -> RdbWriter<O> {
        let header = match field_ttls {
            Some(FieldTtls::Redis) => b"REDIS0012",
            Some(FieldTtls::Valkey) => b"VALKEY080",
            Some(FieldTtls::Drop) | None => b"REDIS0010",
        };
        RdbWriter {
            output,
            written: Savepoint::empty(),
            buffer: header.to_vec(),
            field_ttls,
            live_fields: None,
            database: None,
            key_start: None,
            value_offset: 0,
            value_type: None,
            converter: None,
            summary: Exported::default(),
        }
    }

    /// Changes the choice for the following keys. The version of the file stays.
    pub(super) fn set_field_ttls(&mut self, field_ttls: Option<FieldTtls>, live_fields: Option<u64>) {
        (self.field_ttls, self.live_fields) = (field_ttls, live_fields);
    }

    /// Adds a function library. They come before all keys.
    pub fn add_library(&mut self, text: &[u8]) {
        put_library(text, &mut self.buffer);
        self.summary.libraries += 1;
        let with_alias = LibrarySource::new(text).ok().filter(LibrarySource::mentions_server_alias);
        self.summary.valkey_libraries.extend(with_alias.map(|source| source.name));
    }

    /// Adds the next piece of a snapshot that was taken at `now_ms`.
    pub fn push(&mut self, piece: &Piece, now_ms: u64) -> Result<(), WriteError> {
        if piece.offset == 0 {
            self.start_key(piece)?;
        }
        let mut bytes = piece.bytes.as_slice();
        if let (None, [value_type, rest @ ..]) = (self.value_type, bytes) {
            self.start_value(piece, *value_type, now_ms)?;
            bytes = rest;
        }
        match &mut self.converter {
            Some(converter) => converter.push(bytes, &mut self.buffer),
            None => self.buffer.extend_from_slice(bytes),
        }
        if self.converter.is_some() && self.live_fields == Some(0) {
            // The key is left out, and the output may be unable to take it back. Earlier keys were flushed.
            self.buffer.clear();
        }
        if self.field_ttls.is_none() && self.has_converted_ttl() {
            return Err(WriteError::FieldTtl { database: piece.database, key: piece.key.clone() });
        }
        if piece.is_last {
            self.end_key()?;
        }
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn has_converted_ttl(&self) -> bool {
        self.converter.as_ref().is_some_and(HashConverter::has_live_ttl)
    }

    fn start_key(&mut self, piece: &Piece) -> io::Result<()> {
        (self.value_type, self.converter) = (None, None);
        if let Some(start) = self.key_start.clone() {
            return self.roll_back(start);
        }
        if self.database.replace(piece.database) != Some(piece.database) {
            self.buffer.push(SELECT_DATABASE);
            put_length(piece.database, &mut self.buffer);
            self.summary.highest_database = self.summary.highest_database.max(piece.database);
        }
        if !piece.is_last {
            self.key_start = Some(self.savepoint()?);
        }
        Ok(())
    }

    /// Writes the expiry, the type and the key.
    fn start_value(&mut self, piece: &Piece, value_type: u8, now_ms: u64) -> io::Result<()> {
        self.value_type = Some(value_type);
        let mut written_type = value_type;
        if value_type == REDIS_HASH {
            // A chunked hash may keep this type after its last TTL is removed, so only its fields show whether a choice is needed.
            let choice = self.field_ttls.unwrap_or(FieldTtls::Drop);
            self.converter = HashConverter::new(choice, now_ms).map(|hash| hash.stating(self.live_fields));
            if self.converter.is_some() {
                self.key_start = Some(self.savepoint()?);
            }
            written_type = choice.hash_type();
        }
        let out = &mut self.buffer;
        if piece.expiry > 0 {
            out.push(EXPIRY_MS);
            out.extend_from_slice(&piece.expiry.to_le_bytes());
        }
        out.push(written_type);
        put_length(piece.key.len() as u64, out);
        out.extend_from_slice(&piece.key);
        self.value_offset = self.written.length + out.len() as u64;
        Ok(())
    }

    fn end_key(&mut self) -> io::Result<()> {
        if self.value_type.is_none() || self.converter.as_ref().is_some_and(|hash| !hash.is_complete()) {
            return Err(malformed_value());
        }
        match self.key_start.take().zip(self.converter.as_ref().and_then(HashConverter::corrected_count)) {
            Some((start, 0)) => return self.roll_back(start),
            Some((start, count)) => {
                self.flush()?;
                self.written = self.output.overwrite(&start, self.value_offset, &count_bytes(count))?;
            }
            None => {}
        }
        self.summary.keys += 1;
        self.summary.hashes_with_ttls += u64::from(self.has_converted_ttl());
        Ok(())
    }

    /// Ends the file and publishes it.
    pub fn finish(&mut self) -> io::Result<Exported> {
        self.buffer.push(END);
        let checksum = self.savepoint()?.checksum.value();
        self.buffer.extend_from_slice(&checksum.to_le_bytes());
        self.flush()?;
        self.output.publish(&self.written)?;
        Ok(Exported { bytes: self.written.length, ..std::mem::take(&mut self.summary) })
    }

    /// Returns the output, after it has got all bytes so far.
    pub(super) fn flushed_output(&mut self) -> io::Result<&mut O> {
        self.flush()?;
        Ok(&mut self.output)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.append(&mut self.written, &self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn savepoint(&mut self) -> io::Result<Savepoint> {
        self.flush()?;
        Ok(self.written.clone())
    }

    fn roll_back(&mut self, savepoint: Savepoint) -> io::Result<()> {
        self.buffer.clear();
        self.written = savepoint;
        self.output.roll_back(&self.written)
    }
}
