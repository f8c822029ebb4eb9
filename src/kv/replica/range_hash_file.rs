//! The file `range-hashes` in the data directory, which spares a restarted node the scan of its data.
//!
//! ```text
//! file       CRC-64 of the rest u64 | version u8 = 1 | LSN u64 | to the end: partitions
//! partition  number u16 | count u8 | count x (database u8 | count, varint | count x (leaf index, varint | hash u64))
//! ```
//!
//! Integers are little-endian, and leaves whose hash is zero are left out. The engine decides from the LSN which
//! partitions are unchanged. Without a valid file, all are scanned.

use std::io::{self, ErrorKind};
use std::path::Path;

use annulus_base::codec::{Reader, crc64, put_u16, put_u64, put_varint};
use annulus_base::types::{Lsn, PartitionId, PartitionLayout};
use annulus_env::{Disk, OpenMode};
use annulus_storage::{LEAVES, LeafHashes, SavedHashes};

const FILE_NAME: &str = "range-hashes";
const NEXT_NAME: &str = "range-hashes.next";
const VERSION: u8 = 1;
/// All leaves of all databases take far less.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// Returns the saved hashes, if the file is intact.
pub(super) fn load(disk: &dyn Disk, dir: &Path, layout: PartitionLayout) -> Option<SavedHashes> {
    let file = disk.open(&dir.join(FILE_NAME), OpenMode::Read).ok()?;
    let mut bytes = vec![0; file.len().ok().filter(|len| *len <= MAX_FILE_BYTES)? as usize];
    file.read_at(&mut bytes, 0).ok()?;
    decode(&bytes, layout)
}

/// Replaces the file. The directory is not fsynced, because the previous file is as valid as it was.
pub(super) fn save(disk: &dyn Disk, dir: &Path, saved: &SavedHashes) -> io::Result<()> {
    let next = dir.join(NEXT_NAME);
    remove_if_present(disk, &next)?;
    let file = disk.open(&next, OpenMode::CreateNew)?;
    file.write_at(&encode(saved), 0)?;
    file.sync()?;
    disk.rename(&next, &dir.join(FILE_NAME))
}

/// Removes the file durably.
pub(super) fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    if remove_if_present(disk, &dir.join(FILE_NAME))? { disk.sync_dir(dir) } else { Ok(()) }
}

fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    match disk.remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        removed => removed.map(|()| true),
    }
}

fn encode(saved: &SavedHashes) -> Vec<u8> {
    let mut body = vec![VERSION];
    put_u64(&mut body, saved.lsn.0);
    for (partition, databases) in &saved.partitions {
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
    [&crc64(&body).to_le_bytes()[..], &body].concat()
}

fn decode(bytes: &[u8], layout: PartitionLayout) -> Option<SavedHashes> {
    let (_, body) = bytes.split_first_chunk().filter(|(crc, body)| u64::from_le_bytes(**crc) == crc64(body))?;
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
    use annulus_base::types::{Lsn, PartitionId, PartitionLayout};
    use annulus_storage::{LeafHashes, SavedHashes};

    use super::{decode, encode};

    #[test]
    fn hashes_are_read_only_from_an_intact_file() {
        let layout = PartitionLayout::default();
        let mut leaves = vec![0; 256];
        leaves[200] = 0x0102;
        let partitions =
            [(PartitionId(3), LeafHashes::from([(7, leaves.into())])), (PartitionId(4), LeafHashes::new())];
        let saved = SavedHashes { lsn: Lsn(9), partitions: partitions.into() };
        let bytes = encode(&saved);
        assert_eq!(bytes[8..], *b"\x01\x09\0\0\0\0\0\0\0\x03\0\x01\x07\x01\xc8\x01\x02\x01\0\0\0\0\0\0\x04\0\0");
        assert_eq!(decode(&bytes, layout), Some(saved));
        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            assert_eq!((decode(&damaged, layout), decode(&bytes[..index], layout)), (None, None));
        }
    }
}
