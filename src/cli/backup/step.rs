//! The format of a step: what has changed in a cluster between two snapshots.
//!
//! ```text
//! steps/CLUSTER/NUMBER             annulus-step VERSION SHA-256 of the next line \n | header as JSON \n | last part
//! step-parts/CLUSTER/NUMBER-RUN-N  an earlier part of a large step
//!
//! part     a zstd frame of records; the header has its size and SHA-256
//! record   kind u8 | position | database | key | expiry in Unix ms, or 0 | offset | version | base version | bytes
//! edits    for each command: the number of its words | word ..
//! ```
//!
//! Numbers are varints, and byte strings have their length before them. The pieces of a value are consecutive records, and
//! an offset of 0 starts it again. Keys are in no order, and a key may occur several times. Only the first record of a
//! large value has a [version](crate::backup::value_versions), and only edits have a base version.
//!
//! A header names the checksum of the step before it, so a step is valid only in its own place.

use std::collections::BTreeSet;
use std::io;

use annulus_base::codec::{Reader, put_bytes, put_varint};
use annulus_base::types::{DATABASES, SLOTS};
use annulus_frontend::command::rdb::Piece;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::backup::manifest::{Base64, Metadata, add_checksum, checksum, verify_checksum};

const MAGIC: &str = "annulus-step";
const VERSION: u32 = 1;
const UNREADABLE: &str = "is damaged: it is not a step";
const NUMBER_DIGITS: usize = 12;
/// No cluster reaches this step, and sums of numbers below it cannot overflow.
pub(super) const MAX_NUMBER: u64 = 10_u64.pow(NUMBER_DIGITS as u32) - 1;
/// The size of a part before compression. A record has at most one reply of a node.
const MAX_PART_BYTES: usize = 1 << 30;
const COMPRESSION_LEVEL: i32 = 1;

/// Identifies a step, and through it all earlier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StepId {
    pub(super) number: u64,
    pub(super) checksum: String,
}

/// Everything in a step but its records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StepHeader {
    pub(super) cluster: String,
    pub(super) number: u64,
    /// The first step of its chain. That one has no records, and shares its snapshot with a backup.
    pub(super) base: u64,
    /// The checksum of the step before it. Empty in the first step of a chain.
    pub(super) previous: String,
    /// The time of the snapshot, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    pub(super) previous_time_ms: u64,
    /// Where the next step continues. Only the nodes can read it.
    pub(super) positions: Base64,
    /// The databases that are emptied before the records apply.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) flushed: BTreeSet<u64>,
    pub(super) written: u64,
    pub(super) deleted: u64,
    /// A moving average of `deleted` in the earlier steps.
    pub(super) usually_deleted: u64,
    /// The latest earlier step with a flush or a mass delete, so that a listing reads only those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) last_removal: Option<u64>,
    /// The latest earlier step before which the clock was set back, so that a restore finds the times that occur again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) last_clock_reversal: Option<u64>,
    /// Present if it differs from that of the step before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) metadata: Option<Metadata>,
    pub(super) metadata_checksum: String,
    /// Tells the parts from those of another attempt to store this step.
    pub(super) run: u64,
    pub(super) parts: Vec<StepPart>,
}

/// Describes a zstd frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StepPart {
    pub(super) bytes: u64,
    pub(super) uncompressed_bytes: usize,
    pub(super) checksum: String,
}

impl StepPart {
    /// Compresses a part, and returns it with its frame.
    pub(super) fn pack(bytes: &[u8]) -> io::Result<(StepPart, Vec<u8>)> {
        if bytes.len() > MAX_PART_BYTES {
            return Err(io::Error::other(format!("{} bytes are too many for one part of a step", bytes.len())));
        }
        let frame = zstd::bulk::compress(bytes, COMPRESSION_LEVEL)?;
        Ok((StepPart { bytes: frame.len() as u64, uncompressed_bytes: bytes.len(), checksum: checksum(&frame) }, frame))
    }

    /// The reverse of [`StepPart::pack`]. The error completes a sentence that starts with the name of the object.
    pub(super) fn unpack(&self, frame: &[u8]) -> Result<Vec<u8>, String> {
        self.check(frame)?;
        zstd::bulk::decompress(frame, self.uncompressed_bytes).map_err(|_| "is damaged: invalid compressed data".into())
    }

    fn check(&self, frame: &[u8]) -> Result<(), String> {
        if frame.len() as u64 != self.bytes {
            return Err(format!("is damaged: its records have {} bytes instead of {}", frame.len(), self.bytes));
        }
        if checksum(frame) != self.checksum || self.uncompressed_bytes > MAX_PART_BYTES {
            return Err("is damaged: checksum mismatch".to_owned());
        }
        Ok(())
    }
}

impl StepHeader {
    /// Returns the header of the step after `previous`, without anything that depends on its snapshot.
    pub(super) fn following(previous: &Step) -> StepHeader {
        let header = &previous.header;
        StepHeader {
            cluster: header.cluster.clone(),
            number: header.number + 1,
            base: header.base,
            previous: previous.checksum.clone(),
            previous_time_ms: header.time_ms,
            usually_deleted: header.usually_deleted.saturating_mul(15).saturating_add(header.deleted) / 16,
            last_removal: header.latest_removal(),
            last_clock_reversal: header.latest_clock_reversal(),
            ..StepHeader::default()
        }
    }

    pub(super) fn starts_chain(&self) -> bool {
        self.base == self.number
    }

    /// Whether it deletes far more keys than the steps before it.
    pub(super) fn is_mass_delete(&self) -> bool {
        self.deleted >= self.usually_deleted.saturating_mul(10).saturating_add(100)
    }

    /// Returns the latest step up to this one that has a flush or a mass delete.
    pub(super) fn latest_removal(&self) -> Option<u64> {
        if self.is_mass_delete() || !self.flushed.is_empty() { Some(self.number) } else { self.last_removal }
    }

    /// Returns the latest step up to this one whose time is before that of the previous step.
    pub(super) fn latest_clock_reversal(&self) -> Option<u64> {
        if self.time_ms < self.previous_time_ms { Some(self.number) } else { self.last_clock_reversal }
    }

    pub(super) fn keys(&self) -> u64 {
        self.written.saturating_add(self.deleted)
    }

    /// Returns the size of its records.
    pub(super) fn bytes(&self) -> u64 {
        self.parts.iter().fold(0, |sum, part| part.bytes.saturating_add(sum))
    }

    /// Returns the name of a part other than the last.
    pub(super) fn part_name(&self, index: usize) -> String {
        format!("{}-{:016x}-{index}", step_name(self.number), self.run)
    }

    pub(super) fn encode(&self, last_part: &[u8]) -> Vec<u8> {
        [&add_checksum(self, MAGIC, VERSION)[..], last_part].concat()
    }

    fn is_valid(&self) -> bool {
        (1..=self.number).contains(&self.base)
            && self.number <= MAX_NUMBER
            && self.last_removal.is_none_or(|number| number < self.number)
            && self.last_clock_reversal.is_none_or(|number| number < self.number)
            && self.flushed.iter().all(|database| *database < u64::from(DATABASES))
    }
}

/// A step whose header and last part have the right checksums.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) header: StepHeader,
    pub(super) checksum: String,
    pub(super) last_part: Bytes,
}

impl Step {
    /// The error completes a sentence that starts with the name of the object.
    pub(super) fn decode(bytes: &Bytes) -> Result<Step, String> {
        if !bytes.starts_with(MAGIC.as_bytes()) {
            return Err(UNREADABLE.to_owned());
        }
        let mut line_ends = bytes.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
        let (end, _) = line_ends.nth(1).ok_or("is damaged: its header is incomplete")?;
        let json = verify_checksum(&bytes[..=end], MAGIC, VERSION).map_err(|why| why.replace("manifest", "step"))?;
        let header: StepHeader = serde_json::from_str(json).ok().filter(StepHeader::is_valid).ok_or(UNREADABLE)?;
        let last_part = bytes.slice(end + 1..);
        header.parts.last().ok_or(UNREADABLE)?.check(&last_part)?;
        Ok(Step { header, checksum: checksum(json.as_bytes()), last_part })
    }

    pub(super) fn id(&self) -> StepId {
        StepId { number: self.header.number, checksum: self.checksum.clone() }
    }
}

/// Returns the name of a step's object. Names sort by number.
pub(super) fn step_name(number: u64) -> String {
    format!("{number:0NUMBER_DIGITS$}")
}

/// The reverse of [`step_name`]. Returns `None` for any other name.
pub(super) fn step_number(name: &str) -> Option<u64> {
    name.parse().ok().filter(|number| step_name(*number) == name)
}

/// What a record says about its key. The numbers are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RecordKind {
    #[default]
    Deleted = 0,
    /// A piece of the key's new value, which the next record continues.
    Piece = 1,
    LastPiece = 2,
    /// Commands that change the key's value.
    Edits = 3,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StepRecord<'a> {
    pub(super) kind: RecordKind,
    /// The key's place in the order of a backup. It starts with the slot.
    pub(super) position: &'a [u8],
    pub(super) database: u64,
    pub(super) key: &'a [u8],
    pub(super) expiry: u64,
    pub(super) offset: u64,
    pub(super) version: &'a [u8],
    /// The version that the edits apply to.
    pub(super) base: &'a [u8],
    pub(super) bytes: &'a [u8],
}

impl<'a> StepRecord<'a> {
    /// Returns the record for a piece of a value with this `version`, or for a delete, which has no bytes.
    pub(super) fn of(piece: &'a Piece, version: &'a [u8]) -> StepRecord<'a> {
        let Piece { position, database, key, expiry, offset, is_last, bytes } = piece;
        let kind = match is_last {
            true if *offset == 0 && bytes.is_empty() => RecordKind::Deleted,
            true => RecordKind::LastPiece,
            false => RecordKind::Piece,
        };
        let version = if *offset == 0 { version } else { &[] };
        let base = &[];
        StepRecord { kind, position, database: *database, key, expiry: *expiry, offset: *offset, version, base, bytes }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        put_bytes(out, self.position);
        put_varint(out, self.database);
        put_bytes(out, self.key);
        put_varint(out, self.expiry);
        put_varint(out, self.offset);
        put_bytes(out, self.version);
        put_bytes(out, self.base);
        put_bytes(out, self.bytes);
    }

    pub(super) fn read(reader: &mut Reader<'a>) -> Option<StepRecord<'a>> {
        let kinds = [RecordKind::Deleted, RecordKind::Piece, RecordKind::LastPiece, RecordKind::Edits];
        let record = StepRecord {
            kind: *kinds.get(usize::from(reader.u8().ok()?))?,
            position: reader.prefixed().ok()?,
            database: reader.varint().ok()?,
            key: reader.prefixed().ok()?,
            expiry: reader.varint().ok()?,
            offset: reader.varint().ok()?,
            version: reader.prefixed().ok()?,
            base: reader.prefixed().ok()?,
            bytes: reader.prefixed().ok()?,
        };
        let has_slot = record.position.first_chunk().is_some_and(|slot| u16::from_be_bytes(*slot) < SLOTS);
        let has_contents = match record.kind {
            RecordKind::Deleted => record.bytes.is_empty() && record.version.is_empty(),
            RecordKind::Piece | RecordKind::LastPiece => record.offset > 0 || !record.bytes.is_empty(),
            RecordKind::Edits => !record.version.is_empty() && Edit::read_all(record.bytes).is_some(),
        };
        (has_slot && has_contents && record.database < u64::from(DATABASES)).then_some(record)
    }
}

/// A Redis command that changes one large value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Edit<'a> {
    pub(super) words: Vec<&'a [u8]>,
}

impl<'a> Edit<'a> {
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.words.len() as u64);
        self.words.iter().for_each(|word| put_bytes(out, word));
    }

    pub(super) fn read_all(bytes: &'a [u8]) -> Option<Vec<Edit<'a>>> {
        let mut reader = Reader::new(bytes);
        let mut edits = Vec::new();
        while !reader.is_empty() {
            let count = reader.varint().ok()?;
            let edit = Edit { words: (0..count).map(|_| reader.prefixed().ok()).collect::<Option<_>>()? };
            edit.words.get(edit.key_index())?;
            edits.push(edit);
        }
        Some(edits)
    }

    fn key_index(&self) -> usize {
        if self.words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"XGROUP")) { 2 } else { 1 }
    }

    /// Returns the same command for another key.
    pub(super) fn for_key(mut self, key: &'a [u8]) -> Edit<'a> {
        let index = self.key_index();
        self.words[index] = key;
        self
    }
}
