//! The file `scrub` in the data directory: how far the scrub has got, so that a restart does not begin it again.
//!
//! ```text
//! CRC-64 of the rest, u64 | version u8 = 1 | `ScrubProgress`, as postcard writes it | zeros, up to 64 bytes
//! ```
//!
//! The file is overwritten in place and not fsynced. Without a valid one, a pass begins at once.

use std::io::{self, ErrorKind};
use std::path::Path;

use annulus_base::codec::crc64;
use annulus_env::{Disk, OpenMode};
use serde::{Deserialize, Serialize};

const FILE_NAME: &str = "scrub";
const VERSION: u8 = 1;
const BYTES: usize = 64;

/// The slot, database and hash with which an engine key starts.
pub(super) type KeyHead = [u8; 7];

/// Where a pass continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ScrubPosition {
    Collections { from: KeyHead },
    Tables { from: u64 },
    Finished,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ScrubProgress {
    pub(super) position: ScrubPosition,
    /// When the last pass ended, in milliseconds since the Unix epoch, or 0.
    pub(super) finished_ms: u64,
    /// Whether the other replicas have answered for all collections so far in this pass.
    pub(super) is_comparing: bool,
    /// Whether they have in any pass. Until then the store may have stale chunks from a salvage by an earlier release.
    pub(super) has_compared: bool,
}

impl ScrubProgress {
    /// Returns the saved progress, if there is any.
    pub(super) fn load(disk: &dyn Disk, dir: &Path) -> Option<ScrubProgress> {
        let mut bytes = [0; BYTES];
        disk.open(&dir.join(FILE_NAME), OpenMode::Read).and_then(|file| file.read_at(&mut bytes, 0)).ok()?;
        let (_, body) = bytes.split_first_chunk().filter(|(crc, body)| u64::from_le_bytes(**crc) == crc64(body))?;
        postcard::take_from_bytes(body.strip_prefix(&[VERSION])?).ok().map(|(progress, _)| progress)
    }

    pub(super) fn save(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let mut bytes = [0; BYTES];
        let (crc, body) = bytes.split_at_mut(size_of::<u64>());
        postcard::to_slice(&(VERSION, self), body).expect("the progress fits its file");
        crc.copy_from_slice(&crc64(body).to_le_bytes());
        let path = dir.join(FILE_NAME);
        let file = match disk.open(&path, OpenMode::ReadWrite) {
            Err(error) if error.kind() == ErrorKind::NotFound => disk.open(&path, OpenMode::CreateNew),
            opened => opened,
        };
        file?.write_at(&bytes, 0)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use annulus_env::Disk as _;
    use annulus_env::sim::SimDisk;

    use super::{BYTES, ScrubPosition, ScrubProgress};

    #[test]
    fn progress_is_loaded_only_from_an_intact_file() {
        let disk = SimDisk::new(1);
        let dir = Path::new("/data");
        disk.make_dir(dir).expect("a sound disk");
        assert_eq!(ScrubProgress::load(&disk, dir), None);
        let position = ScrubPosition::Tables { from: u64::MAX };
        let progress = ScrubProgress { position, finished_ms: u64::MAX, is_comparing: true, has_compared: false };
        for bit in 0..8 * BYTES as u64 {
            progress.save(&disk, dir).expect("a sound disk");
            assert_eq!(ScrubProgress::load(&disk, dir), Some(progress));
            disk.flip_bit(&dir.join("scrub"), bit);
            assert_eq!(ScrubProgress::load(&disk, dir), None);
        }
    }
}
