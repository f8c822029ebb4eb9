//! `annulus export`: writes a snapshot as an RDB file.

use std::io;
use std::path::{Path, PathBuf};

use annulus_base::types::SLOTS;
use annulus_env::os::{OsDisk, OsRandom};
use annulus_env::{Disk as _, File, OpenMode, Random as _};
use annulus_frontend::command::rdb::{Exported, FieldTtls, RdbOutput, RdbWriter, Savepoint, WriteError};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use crate::backup::error::{BackupError, Result};
use crate::backup::progress::Progress;
use crate::backup::snapshot::Snapshot;
use crate::import::display_key;

const READ_BYTES: usize = 1 << 20;

/// Parses the value of `--field-ttls`.
pub(super) fn field_ttls_parser() -> impl TypedValueParser<Value = FieldTtls> {
    let values = [
        PossibleValue::new("redis").help("Keep them; only Redis 7.4 and later load the file"),
        PossibleValue::new("valkey").help("Keep them; only Valkey 9 and later load the file"),
        PossibleValue::new("drop").help("Make such fields permanent; every server loads the file"),
    ];
    PossibleValuesParser::new(values).map(|name| match name.as_str() {
        "redis" => FieldTtls::Redis,
        "valkey" => FieldTtls::Valkey,
        _ => FieldTtls::Drop,
    })
}

impl From<WriteError> for BackupError {
    fn from(error: WriteError) -> BackupError {
        match error {
            WriteError::FieldTtl { database, key } => BackupError::Refused(format!(
                "the hash `{}` in database {database} has field TTLs, which Redis and Valkey store differently; pass \
                 --field-ttls redis (7.4 or later), --field-ttls valkey (9 or later), or --field-ttls drop to make \
                 such fields permanent",
                display_key(&key)
            )),
            WriteError::Io(error) => error.into(),
        }
    }
}

/// Starts the file of an export.
pub(super) fn create_dump(path: &Path, field_ttls: Option<FieldTtls>) -> Result<RdbWriter<StagedFile>> {
    let name = path.to_string_lossy();
    if name == "-" {
        return Err(BackupError::Refused("export cannot write to standard output; name a file".to_owned()));
    }
    if name.contains("://") {
        let why = format!("cannot write {name}: export writes only a local file. For S3, use `annulus backup --to`");
        return Err(BackupError::Refused(why));
    }
    let file = StagedFile::create(path);
    let file = file.map_err(|error| BackupError::Refused(format!("cannot write {}: {error}", path.display())))?;
    Ok(RdbWriter::new(file, field_ttls))
}

/// Writes all function libraries and keys of a snapshot, and publishes the file.
pub(super) async fn export(snapshot: &Snapshot, mut writer: RdbWriter<StagedFile>) -> Result<Exported> {
    let progress = Progress::new("exporting", snapshot.keys);
    snapshot.libraries.iter().for_each(|text| writer.add_library(text));
    let mut reader = snapshot.read((0, SLOTS - 1));
    while let Some(pieces) = reader.next().await? {
        pieces.iter().try_for_each(|piece| writer.push(piece, snapshot.time_ms))?;
        let keys = pieces.iter().filter(|piece| piece.is_last).count();
        progress.advance(keys as u64, pieces.iter().map(|piece| piece.bytes.len() as u64).sum());
        reader.release_finished().await?;
    }
    Ok(writer.finish()?)
}

/// A file that gets its name only when it is complete, and is removed otherwise.
pub(super) struct StagedFile {
    file: Box<dyn File>,
    path: PathBuf,
    staging_path: PathBuf,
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
        Ok(StagedFile { file, path, staging_path })
    }
}

impl RdbOutput for StagedFile {
    fn append(&mut self, written: &mut Savepoint, bytes: &[u8]) -> io::Result<()> {
        self.file.write_at(bytes, written.length)?;
        written.advance(bytes);
        Ok(())
    }

    fn roll_back(&mut self, savepoint: &Savepoint) -> io::Result<()> {
        self.file.truncate(savepoint.length)
    }

    fn overwrite(&mut self, savepoint: &Savepoint, offset: u64, bytes: &[u8]) -> io::Result<Savepoint> {
        self.file.write_at(bytes, offset)?;
        let (mut written, length) = (savepoint.clone(), self.file.len()?);
        while written.length < length {
            let mut part = vec![0; (length - written.length).min(READ_BYTES as u64) as usize];
            self.file.read_at(&mut part, written.length)?;
            written.advance(&part);
        }
        Ok(written)
    }

    fn publish(&mut self, _: &Savepoint) -> io::Result<()> {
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
