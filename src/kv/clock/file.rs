//! The file `clock` in the data directory: clock state saved across restarts, so that timestamps never go backwards.
//!
//! ```text
//! +-------------+----------------+--------------+----------+--------------+------------+
//! | version u32 | wall clock u64 | own time u64 | seen u64 | greatest u64 | CRC-64 u64 |
//! +-------------+----------------+--------------+----------+--------------+------------+
//! ```
//!
//! Fields are little endian and times are in milliseconds. The first two times are the origin of the [`ClockSlew`], and
//! the third is the last wall clock reading. The fourth is a [`Time`] that bounded all stored dots at that moment;
//! version 1 lacks it. The file is overwritten in place with one write, which is smaller than a device's atomic write
//! unit. If the file is missing or corrupt, startup falls back on the ledger, which knows the time to within a minute.
//!
//! Invariant: a new clock slew is fsynced. Later readings need not be, because only a power loss discards them.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use annulus_base::codec::{Reader, crc64, put_u32, put_u64};
use annulus_base::types::Lsn;
use annulus_env::{Disk, File, OpenMode};
use annulus_model::causality::{ClockSlew, Time};

const FILE_NAME: &str = "clock";
const VERSION: u32 = 2;
const BYTES: usize = 44;
const V1_BYTES: usize = 36;
/// How often the file is updated while the store receives writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The clock state that the previous incarnation saved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SavedClock {
    pub(crate) slew: ClockSlew,
    /// The last wall clock reading.
    pub(crate) seen_ms: u64,
    /// The latest dot time in the store at that moment, or zero if unknown.
    pub(crate) greatest: Time,
}

/// The writer of the clock file.
pub(crate) struct ClockFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: Option<Box<dyn File>>,
    slew: ClockSlew,
    // Whether `course` differs from the one in the file.
    is_unsaved: bool,
    // Monotonic time and LSN at the last write.
    written: Option<(Duration, Lsn)>,
}

/// The clock readings to save.
pub(crate) struct ClockSample {
    pub(crate) wall_ms: u64,
    pub(crate) monotonic: Duration,
    /// The end of the WAL.
    pub(crate) position: Lsn,
    /// The latest dot time in the store.
    pub(crate) greatest: Time,
    /// The clock slew, if it has changed.
    pub(crate) new_slew: Option<ClockSlew>,
}

impl ClockFile {
    /// Opens the clock file in the data directory `dir` and returns it with its contents, if any.
    pub(crate) fn open(disk: &Arc<dyn Disk>, dir: &Path) -> (ClockFile, Option<SavedClock>) {
        let path = dir.join(FILE_NAME);
        let found = match read(&**disk, &path) {
            Ok(found) => found,
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the saved clock state");
                None
            }
        };
        let slew = found.unwrap_or_default().slew;
        (ClockFile { disk: Arc::clone(disk), path, file: None, slew, is_unsaved: false, written: None }, found)
    }

    /// Saves the sample if the slew has changed or a periodic save is due.
    pub(crate) fn save(&mut self, sample: &ClockSample) -> io::Result<()> {
        let is_due = self.written.is_none_or(|(when, position)| {
            position != sample.position && sample.monotonic.saturating_sub(when) >= SAVE_INTERVAL
        });
        self.is_unsaved |= sample.new_slew.is_some();
        self.slew = sample.new_slew.unwrap_or(self.slew);
        if !self.is_unsaved && !is_due {
            return Ok(());
        }
        let is_first = self.file.is_none();
        let file = match self.file.take() {
            Some(file) => file,
            None => self.open_or_create()?,
        };
        let slew = self.slew;
        let seen_ms = sample.wall_ms;
        let greatest = sample.greatest;
        file.write_at(&encode(&SavedClock { slew, seen_ms, greatest }), 0)?;
        if is_first || self.is_unsaved {
            file.sync()?;
        }
        (self.file, self.is_unsaved) = (Some(file), false);
        self.written = Some((sample.monotonic, sample.position));
        Ok(())
    }

    fn open_or_create(&self) -> io::Result<Box<dyn File>> {
        match self.disk.open(&self.path, OpenMode::ReadWrite) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let file = self.disk.open(&self.path, OpenMode::CreateNew)?;
                self.disk.sync_dir(self.path.parent().unwrap_or(Path::new(".")))?;
                Ok(file)
            }
            opened => opened,
        }
    }
}

fn encode(saved: &SavedClock) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(BYTES);
    put_u32(&mut bytes, VERSION);
    let (wall_ms, own_ms) = saved.slew.start();
    [wall_ms, own_ms, saved.seen_ms, saved.greatest.0].into_iter().for_each(|time| put_u64(&mut bytes, time));
    let crc = crc64(&bytes);
    put_u64(&mut bytes, crc);
    bytes
}

/// Returns `None` if the bytes are corrupt or have an unknown version.
fn decode(bytes: &[u8]) -> Option<SavedClock> {
    let mut reader = Reader::new(bytes);
    let length = match reader.u32().ok()? {
        1 => V1_BYTES,
        VERSION => BYTES,
        _ => return None,
    };
    let wall_ms = reader.u64().ok()?;
    let own_ms = reader.u64().ok()?;
    let seen_ms = reader.u64().ok()?;
    let greatest = if length == BYTES { Time(reader.u64().ok()?) } else { Time::ZERO };
    let is_intact = reader.u64().ok()? == crc64(bytes.get(..length - 8)?);
    is_intact.then(|| SavedClock { slew: ClockSlew::new(wall_ms, own_ms), seen_ms, greatest })
}

/// Copies the clock file, if there is one, from the data directory `from` to `to`, so that the copy evaluates expiries
/// the same way. `to` must not have a clock file, and the caller syncs that directory.
pub(crate) fn copy(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    let found = match read(disk, &from.join(FILE_NAME)) {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        found => found?,
    };
    let Some(saved) = found else { return Ok(()) };
    let file = disk.open(&to.join(FILE_NAME), OpenMode::CreateNew)?;
    file.write_at(&encode(&saved), 0)?;
    file.sync()
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<SavedClock>> {
    let file = disk.open(path, OpenMode::Read)?;
    let mut bytes = vec![0; file.len()?.min(BYTES as u64) as usize];
    match file.read_at(&mut bytes, 0) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
        read => read.map(|()| decode(&bytes)),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use annulus_base::codec::any_bytes;
    use annulus_base::types::Lsn;
    use annulus_env::sim::SimMachine;
    use annulus_model::causality::{ClockSlew, Time};

    use super::{ClockFile, ClockSample, SavedClock, copy, decode, encode};

    const SAVED: SavedClock =
        SavedClock { slew: ClockSlew::new(0x0102, 0x0304), seen_ms: 0x0506, greatest: Time(0x0708) };

    #[test]
    fn encoding_matches_golden_bytes() {
        let (first, second) = GOLDEN.split_once('\n').expect("two lines");
        let text: String = encode(&SAVED).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(text, second);
        let bytes = |line: &str| -> Vec<u8> {
            let digits = |at| u8::from_str_radix(&line[at..at + 2], 16).expect("two digits");
            (0..line.len()).step_by(2).map(digits).collect()
        };
        assert_eq!(decode(&bytes(first)), Some(SavedClock { greatest: Time::ZERO, ..SAVED }));
        assert_eq!(decode(&bytes(second)), Some(SAVED));
    }

    /// Versions 1 and 2.
    const GOLDEN: &str = "0100000002010000000000000403000000000000060500000000000035a695fb5f161325\n\
                          020000000201000000000000040300000000000006050000000000000807000000000000d1b22b333a9b697c";

    #[test]
    fn copy_preserves_clock_state() {
        let disk = SimMachine::new(1).env().disk;
        let [data, to] = ["data", "copy"].map(Path::new);
        [data, to].iter().for_each(|dir| disk.make_dir(dir).expect("a sound disk"));
        copy(&*disk, data, to).expect("there is nothing to copy");
        let (mut clock_file, found) = ClockFile::open(&disk, data);
        assert_eq!(found, None);
        let new_slew = Some(ClockSlew::new(1, 2));
        let greatest = Time(4);
        let sample = ClockSample { wall_ms: 3, monotonic: Duration::ZERO, position: Lsn(0), greatest, new_slew };
        clock_file.save(&sample).expect("a sound disk");
        copy(&*disk, data, to).expect("a sound disk");
        assert_eq!(ClockFile::open(&disk, to).1, Some(SavedClock { slew: ClockSlew::new(1, 2), seen_ms: 3, greatest }));
    }

    #[test]
    fn corrupt_bytes_are_rejected() {
        let good = encode(&SAVED);
        for index in 0..good.len() {
            let mut bad = good.clone();
            bad[index] ^= 1;
            assert_eq!(decode(&bad), None, "{index}");
        }
        any_bytes::check(vec![good], |bytes| assert!(decode(bytes).is_none_or(|_| bytes.len() >= 36)));
    }
}
