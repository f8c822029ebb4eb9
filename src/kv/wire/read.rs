//! Read requests for cells, and their answers. One message carries everything a batch needs: contexts for its writes,
//! and digests or records for its reads.
//!
//! ```text
//! item    +-----------------------------+-------------+-------------+-----------------+---------------+
//!         | extent, bits 0-3; BALLOT 16 | database u8 | [ballot 16] | [limit, varint] | key, prefixed |
//!         +-----------------------------+-------------+-------------+-----------------+---------------+
//!                                                       if BALLOT     if extent 8
//! answer  +----+
//!         | 0  |                                                       there is no record
//!         +----+-----------+---------------+--------------------------+
//!         | 1  | floor u64 | count, varint | count x (actor, time)    |   the context above the floor
//!         +----+-----------+---------------+--------------------------+---------------+---------------------------+
//!         | 2  | floor u64 | count, varint | count x (actor, time)    | count, varint | count x (actor, time, expiry) |
//!         +----+-----------+---------------+--------------------------+---------------+---------------------------+
//!         | 3  | floor u64 | fence u64     | record, prefixed         |
//!         +----+-----------+---------------+--------------------------+
//!         | 4  | refusal                                              |
//!         +----+-----------+------------------------------------------+
//!         | 5  | as 2, but count x (actor, time, expiry, source)      |   a version was computed; zeros where one was not
//!         +----+-----------+------------------------------------------+
//!         | 6  | ballot 16, the greater one already promised; no data |
//!         +----+-----------+---------------+--------------------------+
//!         | 8  | floor u64 | size, varint  | outline, prefixed        |   values of that size are left out
//!         +----+-----------+---------------+--------------------------+
//! source  time and actor of the base, ballot
//! ballot  two u64
//! expiry  milliseconds since the Unix epoch, all ones if the version has none
//! ```

use annulus_base::codec::{Reader, put_bytes, put_u64, put_varint};
use annulus_base::types::Database;
use annulus_model::causality::{Actor, Ballot, Derivation, Dot, MAX_ACTORS, MAX_VERSIONS, RecordView, Time};

use crate::wire::batch::read_stored_database;
use crate::wire::frame::read_time;
use crate::wire::{DecodeItem, EncodeItem, MessageKind, Refusal, WireError};

/// Bytes of a context entry.
const ENTRY_BYTES: usize = 16;
/// Bytes of a version's dot and expiry.
const VERSION_BYTES: usize = 24;
/// Bytes of a version that also has its source.
const SOURCED_BYTES: usize = VERSION_BYTES + 32;
/// The encoding of "no expiry": the end of time, which is never reached.
const NEVER: u64 = u64::MAX;

const NOTHING: u8 = 0;
const CONTEXT: u8 = 1;
const DIGEST: u8 = 2;
const RECORD: u8 = 3;
const REFUSED: u8 = 4;
const SOURCED: u8 = 5;
const DEPOSED: u8 = 6;
const HEADER: u8 = 7;
const LIMITED: u8 = 8;

/// Flag next to the extent: a ballot follows.
const BALLOT: u8 = 16;

/// How much of a record is requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadExtent {
    /// Only the causal context, for a write that will supersede it.
    Context,
    /// The context and the dots and expiries of the versions, for comparing replicas and for DEL.
    RecordDigest,
    /// The whole record.
    Record,
    /// The record without the elements of large collections.
    Header,
    /// Like `Header`, but an outline if the record has a value of more than this many bytes.
    Limited(usize),
}

/// A read of one cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadItem<'a> {
    /// How much of the record to return.
    pub extent: ReadExtent,
    /// Its database.
    pub database: Database,
    /// Its key.
    pub key: &'a [u8],
    /// A ballot that the replica must promise, rejecting lower ones from then on. Set for a read-modify-write.
    pub ballot: Option<Ballot>,
}

impl EncodeItem for ReadItem<'_> {
    const KIND: MessageKind = MessageKind::Read;

    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        let extent = match self.extent {
            ReadExtent::Context => CONTEXT,
            ReadExtent::RecordDigest => DIGEST,
            ReadExtent::Record => RECORD,
            ReadExtent::Header => HEADER,
            ReadExtent::Limited(_) => LIMITED,
        };
        out.push(extent | if self.ballot.is_some() { BALLOT } else { 0 });
        out.push(self.database.0);
        if let Some(ballot) = self.ballot {
            put_ballot(out, Some(ballot));
        }
        if let ReadExtent::Limited(bytes) = self.extent {
            put_varint(out, bytes as u64);
        }
        put_bytes(out, self.key);
    }
}

impl<'a> DecodeItem<'a> for ReadItem<'a> {
    #[inline]
    fn take(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        let first = reader.u8()?;
        let database = read_stored_database(reader)?;
        let ballot = if first & BALLOT != 0 { Some(read_ballot(reader)?) } else { None };
        let extent = match first & !BALLOT {
            CONTEXT => ReadExtent::Context,
            DIGEST => ReadExtent::RecordDigest,
            RECORD => ReadExtent::Record,
            HEADER => ReadExtent::Header,
            LIMITED => ReadExtent::Limited(read_size(reader)?),
            _ => return Err(WireError::value("extent of a read", first)),
        };
        Ok(ReadItem { extent, database, key: reader.prefixed()?, ballot })
    }
}

/// A replica's answer for one cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadAnswer<'a> {
    /// It has no record.
    Nothing,
    /// Its context, with the dots of its versions if they were requested.
    RecordDigest(RecordDigest<'a>),
    /// The record.
    Record {
        /// The purge floor: every replica is known to have fenced at this time.
        floor: Time,
        /// The sender's fence, read under the key's lock.
        fence: Time,
        /// The encoded record.
        record: &'a [u8],
    },
    /// The record without the values that exceed the limit of the read.
    Outline {
        /// The purge floor.
        floor: Time,
        /// The size of those values.
        value_bytes: usize,
        /// The encoded outline.
        record: &'a [u8],
    },
    /// The read was refused.
    Refused(Refusal<'a>),
    /// The read was refused, because the replica has promised this greater ballot.
    Deposed(Ballot),
}

impl EncodeItem for ReadAnswer<'_> {
    const KIND: MessageKind = MessageKind::ReadAnswer;

    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        match self {
            ReadAnswer::Nothing => out.push(NOTHING),
            ReadAnswer::RecordDigest(digest) => digest.put(out),
            ReadAnswer::Record { floor, fence, record } => {
                out.push(RECORD);
                put_u64(out, floor.0);
                put_u64(out, fence.0);
                put_bytes(out, record);
            }
            ReadAnswer::Outline { floor, value_bytes, record } => {
                out.push(LIMITED);
                put_u64(out, floor.0);
                put_varint(out, *value_bytes as u64);
                put_bytes(out, record);
            }
            ReadAnswer::Refused(refusal) => {
                out.push(REFUSED);
                refusal.put(out);
            }
            ReadAnswer::Deposed(ballot) => {
                out.push(DEPOSED);
                put_ballot(out, Some(*ballot));
            }
        }
    }
}

impl<'a> DecodeItem<'a> for ReadAnswer<'a> {
    #[inline]
    fn take(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        Ok(match reader.u8()? {
            NOTHING => ReadAnswer::Nothing,
            CONTEXT => ReadAnswer::RecordDigest(RecordDigest {
                floor: read_time(reader)?,
                entries: read_entries(reader)?,
                versions: None,
            }),
            kind @ (DIGEST | SOURCED) => {
                let floor = read_time(reader)?;
                let entries = read_entries(reader)?;
                let versions = if kind == DIGEST {
                    EncodedVersions::Plain(read_versions(reader)?)
                } else {
                    EncodedVersions::Sourced(read_versions(reader)?)
                };
                ReadAnswer::RecordDigest(RecordDigest { floor, entries, versions: Some(versions) })
            }
            RECORD => {
                let floor = read_time(reader)?;
                let fence = read_time(reader)?;
                ReadAnswer::Record { floor, fence, record: reader.prefixed()? }
            }
            LIMITED => ReadAnswer::Outline {
                floor: read_time(reader)?,
                value_bytes: read_size(reader)?,
                record: reader.prefixed()?,
            },
            REFUSED => ReadAnswer::Refused(Refusal::take(reader)?),
            DEPOSED => ReadAnswer::Deposed(read_ballot(reader)?),
            other => return Err(WireError::value("read response", other)),
        })
    }
}

/// A version without its payload. Versions are immutable: the same dot always has the same payload and expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DigestVersion {
    /// The write that created it.
    pub dot: Dot,
    /// When it expires, in milliseconds since the Unix epoch; `None` if never.
    pub expiry: Option<u64>,
    /// The base and ballot of a computed version.
    pub source: Option<Derivation>,
}

/// The encoded versions of a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EncodedVersions<'a> {
    Plain(&'a [[u8; VERSION_BYTES]]),
    Sourced(&'a [[u8; SOURCED_BYTES]]),
}

impl<'a> EncodedVersions<'a> {
    fn iter(self) -> impl ExactSizeIterator<Item = DigestVersion> + Clone + use<'a> {
        let (bytes, size) = match self {
            EncodedVersions::Plain(versions) => (versions.as_flattened(), VERSION_BYTES),
            EncodedVersions::Sourced(versions) => (versions.as_flattened(), SOURCED_BYTES),
        };
        bytes.chunks_exact(size).map(version_of)
    }
}

/// A replica's causal context for a cell and, optionally, its versions without payloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordDigest<'a> {
    floor: Time,
    entries: &'a [[u8; ENTRY_BYTES]],
    versions: Option<EncodedVersions<'a>>,
}

impl<'a> RecordDigest<'a> {
    /// Returns the purge floor, at which every replica is known to have fenced. Context entries up to it are omitted.
    #[must_use]
    pub(crate) fn floor(&self) -> Time {
        self.floor
    }

    /// Returns the context entries above the floor, ordered by actor.
    pub(crate) fn entries(&self) -> impl ExactSizeIterator<Item = Dot> + Clone + use<'a> {
        self.entries.iter().map(|entry| entry_dot(entry))
    }

    /// Returns the live versions ordered by dot, or `None` if they were not requested.
    #[must_use]
    pub(crate) fn versions(&self) -> Option<impl ExactSizeIterator<Item = DigestVersion> + Clone + use<'a>> {
        self.versions.map(EncodedVersions::iter)
    }

    fn put(&self, out: &mut Vec<u8>) {
        out.push(match self.versions {
            None => CONTEXT,
            Some(EncodedVersions::Plain(_)) => DIGEST,
            Some(EncodedVersions::Sourced(_)) => SOURCED,
        });
        put_u64(out, self.floor.0);
        put_varint(out, self.entries.len() as u64);
        out.extend_from_slice(self.entries.as_flattened());
        if let Some(versions) = self.versions {
            put_varint(out, versions.iter().len() as u64);
            out.extend_from_slice(match versions {
                EncodedVersions::Plain(versions) => versions.as_flattened(),
                EncodedVersions::Sourced(versions) => versions.as_flattened(),
            });
        }
    }
}

/// Encodes a local record as a [`RecordDigest`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct DigestEncoder<'a> {
    /// The record.
    pub record: RecordView<'a>,
    /// The replica's purge floor for the record's partition.
    pub floor: Time,
    /// [`ReadExtent::Context`] omits the versions.
    pub extent: ReadExtent,
}

impl EncodeItem for DigestEncoder<'_> {
    const KIND: MessageKind = MessageKind::ReadAnswer;

    fn put(&self, out: &mut Vec<u8>) {
        let with_versions = self.extent != ReadExtent::Context;
        let entries = self.record.entries().filter(|entry| entry.time > self.floor);
        let is_sourced = with_versions && self.record.may_be_computed();
        out.push(match (with_versions, is_sourced) {
            (false, _) => CONTEXT,
            (true, false) => DIGEST,
            (true, true) => SOURCED,
        });
        put_u64(out, self.floor.0);
        put_varint(out, entries.clone().count() as u64);
        entries.for_each(|entry| put_dot(out, entry));
        if with_versions {
            put_varint(out, self.record.versions().count() as u64);
            for version in self.record.versions() {
                put_dot(out, version.dot);
                put_u64(out, version.expiry.unwrap_or(NEVER));
                if is_sourced {
                    put_u64(out, version.derivation.map_or(0, |source| source.base.time.0));
                    put_u64(out, version.derivation.map_or(0, |source| source.base.actor.bits()));
                    put_ballot(out, version.derivation.map(|source| source.ballot));
                }
            }
        }
    }
}

/// Reads a number of bytes. No record is longer than `u32::MAX`.
fn read_size(reader: &mut Reader<'_>) -> Result<usize, WireError> {
    Ok(reader.varint()?.min(u32::MAX.into()) as usize)
}

fn put_dot(out: &mut Vec<u8>, dot: Dot) {
    put_u64(out, dot.actor.bits());
    put_u64(out, dot.time.0);
}

fn read_entries<'a>(reader: &mut Reader<'a>) -> Result<&'a [[u8; ENTRY_BYTES]], WireError> {
    let entries = read_array(reader, "actors", MAX_ACTORS)?;
    let mut before = None;
    for entry in entries {
        let dot = checked_dot(entry_dot(entry))?;
        if before.replace(dot.actor) >= Some(dot.actor) {
            return Err(WireError::Order { what: "actors" });
        }
    }
    Ok(entries)
}

pub(super) fn put_ballot(out: &mut Vec<u8>, ballot: Option<Ballot>) {
    ballot.map_or([0; 2], Ballot::to_words).into_iter().for_each(|word| put_u64(out, word));
}

pub(super) fn read_ballot(reader: &mut Reader<'_>) -> Result<Ballot, WireError> {
    Ballot::from_words([reader.u64()?, reader.u64()?]).ok_or(WireError::value("ballot", 0u8))
}

fn read_versions<'a, const N: usize>(reader: &mut Reader<'a>) -> Result<&'a [[u8; N]], WireError> {
    let versions = read_array(reader, "versions", MAX_VERSIONS)?;
    let mut before = None;
    for version in versions {
        let dot = checked_dot(version_of(version).dot)?;
        if before.replace(dot) >= Some(dot) {
            return Err(WireError::Order { what: "versions" });
        }
    }
    Ok(versions)
}

/// Reads a count, then that many arrays of `N` bytes.
fn read_array<'a, const N: usize>(
    reader: &mut Reader<'a>,
    what: &'static str,
    most: usize,
) -> Result<&'a [[u8; N]], WireError> {
    let announced = reader.varint()?;
    let count = usize::try_from(announced).ok().filter(|count| *count <= most);
    let count = count.ok_or(WireError::TooMany { what, announced, most })?;
    Ok(reader.bytes(count * N)?.as_chunks().0)
}

/// Checks that a dot's time is in range and not zero.
fn checked_dot(dot: Dot) -> Result<Dot, WireError> {
    let is_possible = dot.time > Time::ZERO && dot.time < Time::LIMIT;
    if is_possible { Ok(dot) } else { Err(WireError::value("time of a dot", dot.time.0)) }
}

#[inline]
fn entry_dot(entry: &[u8]) -> Dot {
    let mut reader = Reader::new(entry);
    // This cannot fail, because there are at least 16 bytes.
    let actor = reader.u64().unwrap_or_default();
    let time = reader.u64().unwrap_or_default();
    Dot::new(Actor::from_bits(actor), Time(time))
}

/// Decodes one version of [`EncodedVersions`], with or without a source.
#[inline]
fn version_of(bytes: &[u8]) -> DigestVersion {
    let word = |at: usize| bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u64::from_le_bytes(*word));
    let expiry = word(16);
    let base = Dot::new(Actor::from_bits(word(32)), Time(word(24)));
    let source = Ballot::from_words([word(40), word(48)]).map(|ballot| Derivation { base, ballot });
    DigestVersion { dot: entry_dot(bytes), expiry: (expiry != NEVER).then_some(expiry), source }
}
