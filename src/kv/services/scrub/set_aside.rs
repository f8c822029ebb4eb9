//! Writes an outvoted copy of a collection to a file before it is replaced, because the majority may be wrong.
//!
//! Invariant: a file has its final name only once it is complete and durable. The node never deletes such a file.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use annulus_base::types::{Database, ValueKind};
use annulus_env::{File, OpenMode};
use annulus_model::collection::{key_expiry, large_bytes};

use crate::replica::{AuditedVersion, Replica, ViewChunks, decode_key};
use crate::services::LargeSource;
use crate::services::scrub::Scrub;

/// In the data directory.
const FOLDER: &str = "outvoted";
/// Only one file is written at a time, so the next one replaces what a crash has left.
const UNFINISHED: &str = "unfinished";

/// The key of a collection that is set aside.
#[derive(Debug)]
pub struct OutvotedKey {
    /// Its database.
    pub database: Database,
    /// Its name.
    pub key: Vec<u8>,
    /// Its expiry, in milliseconds since the Unix epoch.
    pub expiry: Option<u64>,
}

/// Writes one collection as an RDB file.
pub trait CollectionWriter: Send {
    /// Writes the next part and returns its size, or `None` once the file is complete and fsynced. Blocks on disk.
    ///
    /// # Errors
    /// A chunk cannot be read, or the file cannot be written.
    fn step(&mut self, source: LargeSource<'_>, chunks: &mut ViewChunks<'_>) -> io::Result<Option<usize>>;
}

/// Creates a [`CollectionWriter`] for an empty file.
pub type NewCollectionWriter = fn(Box<dyn File>, OutvotedKey) -> Box<dyn CollectionWriter>;

struct UnfinishedFile {
    version: AuditedVersion,
    writer: Box<dyn CollectionWriter>,
}

impl UnfinishedFile {
    fn create(replica: &Replica, cell: &[u8], chunk_set: u64, new_writer: NewCollectionWriter) -> io::Result<Self> {
        let version = replica.large().open_audited(cell).filter(|version| version.chunk_set == chunk_set);
        let (version, name) = version.zip(decode_key(cell)).ok_or_else(|| io::Error::other("it has changed"))?;
        let (disk, dir) = replica.ledger().place();
        remove_unfinished(replica)?;
        // The repair needs as much room again.
        if disk.free_bytes(dir)? / 2 < large_bytes(version.kind, &version.header) as u64 {
            return Err(ErrorKind::StorageFull.into());
        }
        disk.make_dir(&folder(replica))?;
        disk.sync_dir(dir)?;
        let file = disk.open(&folder(replica).join(UNFINISHED), OpenMode::CreateNew)?;
        let is_hash = version.kind == ValueKind::Hash;
        let expiry = if is_hash { key_expiry(&version.header, version.expiry) } else { version.expiry };
        let expiry = expiry.map(|expiry| replica.clock().now().slew.to_wall_ms(expiry));
        let writer = new_writer(file, OutvotedKey { database: name.database, key: name.key.to_vec(), expiry });
        Ok(UnfinishedFile { version, writer })
    }

    fn step(&mut self, replica: &Replica) -> io::Result<Option<usize>> {
        let version = &self.version;
        let source = LargeSource { kind: version.kind, header: &version.header, slew: replica.clock().now().slew };
        self.writer.step(source, &mut version.chunks(replica))
    }
}

fn folder(replica: &Replica) -> PathBuf {
    replica.ledger().place().1.join(FOLDER)
}

fn remove_unfinished(replica: &Replica) -> io::Result<()> {
    match replica.ledger().place().0.remove(&folder(replica).join(UNFINISHED)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn publish(replica: &Replica, path: &Path) -> io::Result<()> {
    let (disk, _) = replica.ledger().place();
    disk.rename(&folder(replica).join(UNFINISHED), path)?;
    disk.sync_dir(&folder(replica))
}

impl Scrub<'_> {
    /// Writes the chunk set of the collection at the engine key `cell` to a file, and returns its path.
    pub(super) async fn set_aside(&mut self, cell: &[u8], chunk_set: u64) -> io::Result<PathBuf> {
        let written = self.write_file(cell.to_vec(), chunk_set).await;
        if written.is_err() {
            drop(self.run_io(remove_unfinished).await);
        }
        written
    }

    async fn write_file(&mut self, cell: Vec<u8>, chunk_set: u64) -> io::Result<PathBuf> {
        let new_writer = self.new_writer;
        let mut file =
            self.run_io(move |replica| UnfinishedFile::create(replica, &cell, chunk_set, new_writer)).await?;
        loop {
            let written;
            (written, file) = self.run_io(move |replica| Ok((file.step(replica)?, file))).await?;
            let Some(bytes) = written else { break };
            self.pace(bytes).await;
        }
        let path = folder(&self.scrubber.replica).join(format!("{chunk_set:016x}.rdb"));
        self.run_io(move |replica| {
            drop(file);
            publish(replica, &path).map(|()| path)
        })
        .await
    }

    async fn run_io<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Replica) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.scrubber.at_low_priority(job).await.map_err(|failure| io::Error::other(failure.to_string()))?
    }
}
