//! `annulus export`: writes a snapshot as an RDB file. The format is described in `import/rdb.rs`.

use std::io;
use std::path::{Path, PathBuf};

use annulus_base::codec::Crc64;
use annulus_base::types::SLOTS;
use annulus_env::os::{OsDisk, OsRandom};
use annulus_env::{Disk as _, File, OpenMode, Random as _};
use annulus_script::LibrarySource;

use crate::cli::backup::error::{BackupError, Result};
use crate::cli::backup::field_ttls::{FieldTtls, HashConverter, REDIS_HASH, count_bytes};
use crate::cli::backup::progress::Progress;
use crate::cli::backup::snapshot::{Piece, Snapshot};
use crate::cli::client::unexpected_reply;
use crate::cli::import::display_key;
use crate::command::payload::put_length;
use crate::command::put_library;

const EXPIRY_MS: u8 = 252;
const SELECT_DATABASE: u8 = 254;
const END: u8 = 255;
const BUFFER_BYTES: usize = 1 << 20;

/// A summary of an export.
#[derive(Debug, Default)]
pub(super) struct Exported {
    pub(super) keys: u64,
    pub(super) libraries: usize,
    /// The names of the libraries that seem to use the alias `server`.
    pub(super) valkey_libraries: Vec<String>,
    pub(super) bytes: u64,
    pub(super) highest_database: u64,
    /// The hashes whose field TTLs were dropped or rewritten for Valkey.
    pub(super) hashes_with_ttls: u64,
}

/// Writes all function libraries and keys of a snapshot, and publishes the file.
pub(super) async fn export(snapshot: &Snapshot, mut writer: RdbWriter) -> Result<Exported> {
    let progress = Progress::new("exporting", snapshot.keys);
    snapshot.libraries.iter().for_each(|text| put_library(text, &mut writer.file.buffer));
    writer.summary.libraries = snapshot.libraries.len();
    let sources = snapshot.libraries.iter().filter_map(|text| LibrarySource::new(text).ok());
    writer.summary.valkey_libraries =
        sources.filter(LibrarySource::mentions_server_alias).map(|source| source.name).collect();
    let mut reader = snapshot.read((0, SLOTS - 1));
    while let Some(pieces) = reader.next().await? {
        pieces.iter().try_for_each(|piece| writer.push(piece, snapshot.time_ms))?;
        let keys = pieces.iter().filter(|piece| piece.is_last).count();
        progress.advance(keys as u64, pieces.iter().map(|piece| piece.bytes.len() as u64).sum());
    }
    writer.finish()
}

/// Writes an RDB file.
pub(super) struct RdbWriter {
    file: StagedFile,
    field_ttls: Option<FieldTtls>,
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

impl RdbWriter {
    /// Starts a file. Without a choice for field TTLs, the export fails if it meets one.
    pub(super) fn create(path: &Path, field_ttls: Option<FieldTtls>) -> Result<RdbWriter> {
        let file = StagedFile::create(path);
        let mut file =
            file.map_err(|error| BackupError::Refused(format!("cannot write {}: {error}", path.display())))?;
        file.buffer.extend_from_slice(match field_ttls {
            Some(FieldTtls::Redis) => b"REDIS0012",
            Some(FieldTtls::Valkey) => b"VALKEY080",
            Some(FieldTtls::Drop) | None => b"REDIS0010",
        });
        let summary = Exported::default();
        Ok(RdbWriter {
            file,
            field_ttls,
            database: None,
            key_start: None,
            value_offset: 0,
            value_type: None,
            converter: None,
            summary,
        })
    }

    /// Adds the next piece of a snapshot that was taken at `now_ms`.
    pub(super) fn push(&mut self, piece: &Piece, now_ms: u64) -> Result<()> {
        if piece.offset == 0 {
            self.start_key(piece)?;
        }
        let mut bytes = piece.bytes.as_slice();
        if let (None, [value_type, rest @ ..]) = (self.value_type, bytes) {
            self.start_value(piece, *value_type, now_ms)?;
            bytes = rest;
        }
        match &mut self.converter {
            Some(converter) => converter.push(bytes, &mut self.file.buffer),
            None => self.file.buffer.extend_from_slice(bytes),
        }
        if self.field_ttls.is_none() && self.has_converted_ttl() {
            return Err(BackupError::Refused(format!(
                "the hash `{}` in database {} has field TTLs, which Redis and Valkey store differently; pass \
                 --field-ttls redis (7.4 or later), --field-ttls valkey (9 or later), or --field-ttls drop to make \
                 such fields permanent",
                display_key(&piece.key),
                piece.database
            )));
        }
        if piece.is_last {
            self.end_key()?;
        }
        if self.file.buffer.len() >= BUFFER_BYTES {
            self.file.flush()?;
        }
        Ok(())
    }

    fn has_converted_ttl(&self) -> bool {
        self.converter.as_ref().is_some_and(HashConverter::has_live_ttl)
    }

    fn start_key(&mut self, piece: &Piece) -> io::Result<()> {
        (self.value_type, self.converter) = (None, None);
        if let Some(start) = &self.key_start {
            return self.file.roll_back(start);
        }
        if self.database.replace(piece.database) != Some(piece.database) {
            self.file.buffer.push(SELECT_DATABASE);
            put_length(piece.database, &mut self.file.buffer);
            self.summary.highest_database = self.summary.highest_database.max(piece.database);
        }
        if !piece.is_last {
            self.key_start = Some(self.file.savepoint()?);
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
            self.converter = HashConverter::new(choice, now_ms);
            if self.converter.is_some() {
                self.key_start = Some(self.file.savepoint()?);
            }
            written_type = choice.hash_type();
        }
        let out = &mut self.file.buffer;
        if piece.expiry > 0 {
            out.push(EXPIRY_MS);
            out.extend_from_slice(&piece.expiry.to_le_bytes());
        }
        out.push(written_type);
        put_length(piece.key.len() as u64, out);
        out.extend_from_slice(&piece.key);
        self.value_offset = self.file.written.length + out.len() as u64;
        Ok(())
    }

    fn end_key(&mut self) -> io::Result<()> {
        if self.value_type.is_none() || self.converter.as_ref().is_some_and(|hash| !hash.is_complete()) {
            return Err(unexpected_reply());
        }
        match self.key_start.take().zip(self.converter.as_ref().and_then(HashConverter::corrected_count)) {
            Some((start, 0)) => return self.file.roll_back(&start),
            Some((start, count)) => self.file.overwrite(&start, self.value_offset, &count_bytes(count))?,
            None => {}
        }
        self.summary.keys += 1;
        self.summary.hashes_with_ttls += u64::from(self.has_converted_ttl());
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<Exported> {
        self.file.buffer.push(END);
        let checksum = self.file.savepoint()?.checksum.value();
        self.file.buffer.extend_from_slice(&checksum.to_le_bytes());
        self.file.publish()?;
        Ok(Exported { bytes: self.file.written.length, ..self.summary })
    }
}

/// A prefix of the file.
#[derive(Clone)]
struct Savepoint {
    length: u64,
    checksum: Crc64,
}

/// A file that gets its name only when it is complete, and is removed otherwise.
struct StagedFile {
    file: Box<dyn File>,
    path: PathBuf,
    staging_path: PathBuf,
    written: Savepoint,
    /// The bytes that follow those written.
    buffer: Vec<u8>,
}

impl StagedFile {
    fn create(path: &Path) -> io::Result<StagedFile> {
        // Renaming would replace the link itself, or the name of a device such as /dev/stdout.
        let path = OsDisk.resolve(path).unwrap_or_else(|_| path.to_owned());
        if annulus_env::os::is_special_file(&path) {
            return Err(io::Error::other("it is not a regular file"));
        }
        let staging_path = path.with_added_extension(format!("{:08x}.tmp", OsRandom.next_u64() as u32));
        let file = OsDisk.open(&staging_path, OpenMode::CreateNew)?;
        let written = Savepoint { length: 0, checksum: Crc64::redis() };
        Ok(StagedFile { file, path, staging_path, written, buffer: Vec::new() })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_at(&self.buffer, self.written.length)?;
        self.written.length += self.buffer.len() as u64;
        self.written.checksum.update(&self.buffer);
        self.buffer.clear();
        Ok(())
    }

    fn savepoint(&mut self) -> io::Result<Savepoint> {
        self.flush()?;
        Ok(self.written.clone())
    }

    fn roll_back(&mut self, savepoint: &Savepoint) -> io::Result<()> {
        self.buffer.clear();
        self.written = savepoint.clone();
        self.file.truncate(savepoint.length)
    }

    /// Replaces bytes after `savepoint`, and computes the checksum again from there.
    fn overwrite(&mut self, savepoint: &Savepoint, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.flush()?;
        self.file.write_at(bytes, offset)?;
        self.written.checksum = savepoint.checksum.clone();
        for start in (savepoint.length..self.written.length).step_by(BUFFER_BYTES) {
            let mut part = vec![0; (self.written.length - start).min(BUFFER_BYTES as u64) as usize];
            self.file.read_at(&mut part, start)?;
            self.written.checksum.update(&part);
        }
        Ok(())
    }

    fn publish(&mut self) -> io::Result<()> {
        self.flush()?;
        self.file.sync()?;
        OsDisk.rename(&self.staging_path, &self.path)?;
        OsDisk.sync_dir(self.path.parent().unwrap_or(&self.path))
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        // It no longer exists if it was published.
        drop(OsDisk.remove(&self.staging_path));
    }
}
