//! Saved range hashes, and the file (`*.hashes`) in which each flush and ingest leaves those of the tables.
//!
//! ```text
//! file       CRC-64 u64 | version u8 = 1 | LSN u64 | to the end: partitions
//! partition  number u16 | count u8 | count x (database u8 | count, varint | count x (leaf index, varint | hash u64))
//! ```
//!
//! Integers are little-endian, and leaves whose hash is zero are left out. The CRC covers the rest of the file.
//!
//! A `*.hashes` file has the number of the key counts that were saved with it. The manifest does not name it, so older
//! releases ignore it. Its CRC first covers that number (u64) and those counts.
//!
//! Invariant: whatever changes the hashes of the tables, except a range drop, also replaces the key counts. So the file is
//! either right or does not belong to the current counts, even if an older release has used the store meanwhile.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_base::codec::{Crc64, Reader, put_u16, put_u64, put_varint};
use annulus_base::types::{Lsn, PartitionId, PartitionLayout};
use annulus_env::{Disk, OpenMode};

use crate::error::Error;
use crate::range_hash::{LEAVES, LeafHashes};
use crate::table::{TableContext, write_file};

const VERSION: u8 = 1;
/// All leaves of all databases take far less.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// A copy of range hashes that can be restored after a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedHashes {
    /// The hashes include all writes up to this LSN, and perhaps later ones.
    pub lsn: Lsn,
    /// The leaves of the partitions whose initial scan was complete.
    pub partitions: BTreeMap<PartitionId, LeafHashes>,
}

impl SavedHashes {
    /// Encodes the hashes, with a checksum.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.encode_after(Crc64::new())
    }

    /// Returns the hashes in the file `path`, if it is an intact result of [`SavedHashes::encode`].
    #[must_use]
    pub fn read(disk: &dyn Disk, path: &Path, layout: PartitionLayout) -> Option<SavedHashes> {
        decode(&read_file(disk, path)?, Crc64::new(), layout)
    }

    fn encode_after(&self, mut crc: Crc64) -> Vec<u8> {
        let mut body = vec![VERSION];
        put_u64(&mut body, self.lsn.0);
        for (partition, databases) in &self.partitions {
            put_u16(&mut body, partition.0);
            body.push(databases.len() as u8);
            for (database, leaves) in databases {
                let filled = || (0..).zip(leaves).filter(|(_, hash)| **hash != 0);
                body.push(*database);
                put_varint(&mut body, filled().count() as u64);
                for (index, hash) in filled() {
                    put_varint(&mut body, index);
                    put_u64(&mut body, *hash);
                }
            }
        }

        crc.update(&body);
        [&crc.value().to_le_bytes()[..], &body].concat()
    }
}

/// The `*.hashes` file that belongs to some key counts.
pub(crate) struct HashesFile<'a> {
    pub(crate) dir: &'a Path,
    /// The number of the key counts file.
    pub(crate) number: u64,
    pub(crate) counts: &'a [u8],
}

pub(crate) fn hashes_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:012}.hashes"))
}

impl HashesFile<'_> {
    /// Writes and syncs the file, unless there are no hashes or no space for them. The caller must sync the directory.
    pub(crate) fn write(&self, context: &Arc<TableContext>, hashes: &SavedHashes) -> Result<(), Error> {
        if hashes.partitions.is_empty() {
            return Ok(());
        }
        let path = hashes_path(self.dir, self.number);
        match write_file(context, &path, hashes.encode_after(self.crc())) {
            Err(Error::Full { .. }) => {
                let _ = context.disk.remove(&path);
                Ok(())
            }
            written => written,
        }
    }

    /// Returns the hashes, if the file is intact and was written for these counts.
    pub(crate) fn read(&self, disk: &dyn Disk, layout: PartitionLayout) -> Option<SavedHashes> {
        decode(&read_file(disk, &hashes_path(self.dir, self.number))?, self.crc(), layout)
    }

    fn crc(&self) -> Crc64 {
        let mut crc = Crc64::new();
        crc.update(&self.number.to_le_bytes());
        crc.update(self.counts);
        crc
    }
}

fn read_file(disk: &dyn Disk, path: &Path) -> Option<Vec<u8>> {
    let file = disk.open(path, OpenMode::Read).ok()?;
    let mut bytes = vec![0; file.len().ok().filter(|len| *len <= MAX_FILE_BYTES)? as usize];
    file.read_at(&mut bytes, 0).ok()?;
    Some(bytes)
}

fn decode(bytes: &[u8], mut crc: Crc64, layout: PartitionLayout) -> Option<SavedHashes> {
    let (stored, body) = bytes.split_first_chunk()?;
    crc.update(body);
    if u64::from_le_bytes(*stored) != crc.value() {
        return None;
    }
    let mut reader = Reader::new(body.strip_prefix(&[VERSION])?);
    let mut saved = SavedHashes { lsn: Lsn(reader.u64().ok()?), ..SavedHashes::default() };
    while !reader.is_empty() {
        let partition = PartitionId(reader.u16().ok()?);
        let mut databases = LeafHashes::new();
        for _ in 0..reader.u8().ok()? {
            let database = reader.u8().ok()?;
            let mut leaves = vec![0; LEAVES * usize::from(layout.slots_per_partition())];
            for _ in 0..reader.varint().ok()? {
                let index = usize::try_from(reader.varint().ok()?).ok()?;
                *leaves.get_mut(index)? = reader.u64().ok()?;
            }
            databases.insert(database, leaves.into());
        }
        saved.partitions.insert(partition, databases);
    }
    Some(saved)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use annulus_base::codec::{Crc64, crc64};
    use annulus_base::types::{Lsn, PartitionId, PartitionLayout};
    use annulus_env::Disk as _;
    use annulus_env::sim::SimDisk;

    use super::{HashesFile, SavedHashes, decode, hashes_path, read_file};
    use crate::range_hash::LeafHashes;
    use crate::table::TableContext;

    /// A `*.hashes` file of format version 1, in hexadecimal.
    const GOLDEN: &str = include_str!("../../tests/data/hashes-1.txt");

    fn example() -> SavedHashes {
        let mut leaves = vec![0; 256];
        leaves[200] = 0x0102;
        let partitions =
            [(PartitionId(3), LeafHashes::from([(7, leaves.into())])), (PartitionId(4), LeafHashes::new())];
        SavedHashes { lsn: Lsn(9), partitions: partitions.into() }
    }

    #[test]
    fn hashes_are_read_only_from_an_intact_file() {
        let decode = |bytes: &[u8]| decode(bytes, Crc64::new(), PartitionLayout::default());
        let bytes = example().encode();
        assert_eq!(bytes[..8], crc64(&bytes[8..]).to_le_bytes());
        assert_eq!(bytes[8..], *b"\x01\x09\0\0\0\0\0\0\0\x03\0\x01\x07\x01\xc8\x01\x02\x01\0\0\0\0\0\0\x04\0\0");
        assert_eq!(decode(&bytes), Some(example()));
        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            assert_eq!((decode(&damaged), decode(&bytes[..index])), (None, None));
        }
    }

    #[test]
    fn file_matches_the_golden_one_and_only_its_own_key_counts() {
        let (disk, dir, layout) = (SimDisk::new(1), Path::new(""), PartitionLayout::default());
        let file = |number, counts: &'static [u8]| HashesFile { dir, number, counts };
        let context = TableContext::new(Arc::new(disk.clone()), dir.into(), 0, 1);
        file(5, b"counts").write(&context, &example()).expect("a sound disk");
        let bytes = read_file(&disk, &hashes_path(dir, 5)).expect("it was written");
        assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), GOLDEN.trim());
        assert_eq!(file(5, b"counts").read(&disk, layout), Some(example()));
        assert_eq!(file(5, b"others").read(&disk, layout), None);
        disk.rename(&hashes_path(dir, 5), &hashes_path(dir, 6)).expect("a sound disk");
        assert_eq!(file(6, b"counts").read(&disk, layout), None);
    }
}
