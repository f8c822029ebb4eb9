//! The encoding of the ledger file.
//!
//! ```text
//! +---------------------+-------------+------------+------------+------+
//! | magic "annulus\x1a" | version u32 | length u32 | CRC-64 u64 | body |
//! +---------------------+-------------+------------+------------+------+
//! 0                     8             12           16           24
//!
//! body      node id 20 | node number u16 | cluster id 20 | secret 32 | partitions u16 | incarnation u64 | hlc floor u64
//!           count, varint | count x (database u8, time u64, carried out u8)                databases ascending
//!           count, varint | count x (partition u16, closed u64, fence u64, floor u64, promised ballot, two u64)   ascending; ballot since 7
//!           0 u8, or 1 u8 | epoch u64 | length, varint | topology
//!           0 u8, or 1 u8 | length, varint | acceptor, see `paxos`                         since version 2
//!           0 u8, or 1 salvaged, 2 restored, 3 power lost, 4 given up u8 | wall milliseconds u64   since version 3; 3 and 4 since 6
//!           count, varint | count x (stale partition u16)                      ascending   since version 4
//!           has a store u8 | sequence number u64                                           since version 5
//!           0 u8, or 1 u8 | boot u64 | may lose u8                                         since version 6
//!           count, varint | count x (node u16, last incarnation u64, previous u64)  nodes ascending   since version 6
//!           formats of the protocol level u64                                              since version 6
//!           count, varint | count x (intact partition u16)                     ascending   since version 9, unless all that follows is empty
//!           count, varint | count x (partition u16) | count x (floor LSN u64)  ascending   likewise
//!           count, varint | count x (partition u16) | count x (copied at u64)  ascending   since version 10, unless it is empty
//! ```
//!
//! Integers are little-endian. The length is that of the body, and the CRC covers everything but itself. Every version
//! keeps this header, so that a newer file can be distinguished from a damaged one.
//!
//! Files of earlier versions are read with these defaults: in version 1 there is no acceptor; before version 3 nothing
//! was salvaged or restored; before version 4 no partition is stale; before version 5 no store is known, and the single
//! copy has sequence number 0; before version 6 every shutdown counts as clean; before version 7 no ballot was
//! promised.
//!
//! Versions 8 to 10 are written at protocol levels 2 to 4, so that older releases refuse a directory whose data they may not
//! understand. Version 8 has the body of version 7.

use std::collections::BTreeSet;

use annulus_base::codec::{Crc64, DecodeError, Reader, put_bytes, put_u16, put_u32, put_u64, put_varint};
use annulus_base::types::{
    DATABASES, Database, Epoch, Incarnation, Lsn, NodeId, NodeNumber, PartitionId, PartitionLayout,
};
use annulus_model::causality::{Ballot, MAX_INCARNATION, Time};
use annulus_model::membership::ProtocolLevel;
use annulus_model::paxos::PaxosAcceptor;

use crate::ledger::{
    Cause, ClusterId, Facts, Flush, KnownIncarnations, Membership, PartitionFacts, Running, Secret, SuspectData,
    TopologyValue,
};

/// The first bytes of every ledger. The last one stops a terminal that prints the file.
const MAGIC: [u8; 8] = *b"annulus\x1a";

/// The newest format version that this code reads and writes.
pub(super) const VERSION: u32 = 10;

/// The first version with votes on the next topology.
const WITH_ACCEPTOR: u32 = 2;

/// The first version that records a salvage or a restore.
const WITH_SUSPECT_DATA: u32 = 3;

/// The first version that records stale partitions.
const WITH_STALE: u32 = 4;

/// The first version that records whether a store exists, and which copy is newer.
const WITH_SEQUENCE: u32 = 5;

/// The first version that records clean shutdowns and the incarnations of other members.
const WITH_INCARNATIONS: u32 = 6;

/// The first version with promised ballots.
const WITH_BALLOTS: u32 = 7;

/// The first version with intact partitions and floor LSNs. Only a node that serves records those.
const WITH_REPAIR_STATE: u32 = 9;

/// The first version with the times at which partitions were copied.
const WITH_COPY_TIMES: u32 = 10;

const _: () = assert!(version_at(ProtocolLevel::LATEST) == VERSION, "each protocol level needs a version");

/// Bytes before the body.
const HEAD_BYTES: usize = 24;

/// Maximum file size: far more than a topology of a thousand nodes needs.
pub(super) const MAX_BYTES: usize = 64 << 20;

const _: () = assert!(MAX_BYTES <= u32::MAX as usize, "the length has 32 bits");

/// The reason why a ledger file could not be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LedgerDecodeError {
    /// The file was written by a newer version.
    Future { version: u32 },
    /// The file is damaged.
    Corrupt { offset: usize, what: String },
}

/// Encodes `facts` as a file with the sequence number `sequence`.
pub(super) fn encode(facts: &Facts, sequence: u64) -> Vec<u8> {
    let mut body = Vec::new();
    put_identity(&mut body, facts);
    put_varint(&mut body, facts.flushes.len() as u64);
    for (database, flush) in &facts.flushes {
        body.push(database.0);
        put_u64(&mut body, flush.time.0);
        body.push(u8::from(flush.is_applied));
    }
    put_varint(&mut body, facts.partitions.len() as u64);
    for (partition, PartitionFacts { closed, fence, floor, promised }) in &facts.partitions {
        put_u16(&mut body, partition.0);
        [closed, fence, floor].into_iter().for_each(|time| put_u64(&mut body, time.0));
        promised.map_or([0; 2], Ballot::to_words).into_iter().for_each(|word| put_u64(&mut body, word));
    }
    body.push(u8::from(facts.topology.is_some()));
    if let Some(topology) = &facts.topology {
        put_u64(&mut body, topology.epoch.0);
        put_bytes(&mut body, &topology.bytes);
    }
    body.push(u8::from(facts.acceptor.is_some()));
    if let Some(acceptor) = &facts.acceptor {
        let mut bytes = Vec::new();
        acceptor.encode(&mut bytes);
        put_bytes(&mut body, &bytes);
    }
    put_suspect_data(&mut body, facts.suspect_data);
    put_partitions(&mut body, facts.stale.iter());
    body.push(u8::from(facts.has_store));
    put_u64(&mut body, sequence);
    put_incarnations(&mut body, facts);
    put_repair_state(&mut body, facts);
    with_head(version_at(facts.level()), &body)
}

/// The newest version that the release of `level` reads, so that a node can go back to that release and no further.
const fn version_at(level: ProtocolLevel) -> u32 {
    WITH_BALLOTS + level.0 as u32 - 1
}

/// Decodes a file into its state and sequence number.
pub(super) fn decode(bytes: &[u8]) -> Result<(Facts, u64), LedgerDecodeError> {
    let mut reader = Reader::new(bytes);
    let magic: [u8; 8] = reader.array().map_err(short)?;
    if magic != MAGIC {
        return Err(corrupt(0, "is not a ledger file"));
    }
    let version = reader.u32().map_err(short)?;
    let length = reader.u32().map_err(short)?;
    let crc = reader.u64().map_err(short)?;
    if length as usize != reader.remaining() {
        return Err(corrupt(12, format!("declares {length} bytes, has {}", reader.remaining())));
    }
    let body = reader.rest();
    if crc != checksum(version, body) {
        return Err(corrupt(16, "has a wrong checksum"));
    }
    if version > VERSION {
        return Err(LedgerDecodeError::Future { version });
    }
    let mut reader = Reader::new(body);
    read_body(&mut reader, version).map_err(|error| match error {
        LedgerDecodeError::Corrupt { offset, what } => LedgerDecodeError::Corrupt { offset: HEAD_BYTES + offset, what },
        future @ LedgerDecodeError::Future { .. } => future,
    })
}

fn put_identity(body: &mut Vec<u8>, facts: &Facts) {
    body.extend_from_slice(&facts.node_id.0);
    put_u16(body, facts.node_number.0);
    body.extend_from_slice(&facts.cluster_id.0);
    body.extend_from_slice(&facts.secret.0);
    put_u16(body, facts.layout.partitions());
    put_u64(body, facts.incarnation.0);
    put_u64(body, facts.hlc_floor.0);
}

fn put_suspect_data(body: &mut Vec<u8>, suspect_data: Option<SuspectData>) {
    body.push(match suspect_data.map(|suspect_data| suspect_data.cause) {
        None => 0,
        Some(Cause::Salvaged) => 1,
        Some(Cause::Restored) => 2,
        Some(Cause::PowerLost) => 3,
        Some(Cause::GivenUp) => 4,
    });
    if let Some(SuspectData { wall_ms, .. }) = suspect_data {
        put_u64(body, wall_ms);
    }
}

fn put_incarnations(body: &mut Vec<u8>, facts: &Facts) {
    body.push(u8::from(facts.running.is_some()));
    if let Some(Running { boot, may_lose }) = facts.running {
        put_u64(body, boot);
        body.push(u8::from(may_lose));
    }
    put_varint(body, facts.incarnations.len() as u64);
    for (node, KnownIncarnations { last, before }) in &facts.incarnations {
        put_u16(body, node.0);
        [last, before].into_iter().for_each(|incarnation| put_u64(body, incarnation.0));
    }
    put_u64(body, facts.formats);
}

fn read_incarnations(reader: &mut Reader<'_>, facts: &mut Facts) -> Result<(), LedgerDecodeError> {
    if read_mark(reader)? {
        facts.running = Some(Running { boot: reader.u64().map_err(short)?, may_lose: read_mark(reader)? });
    }
    let count = reader.varint().map_err(short)?;
    for _ in 0..count {
        let node = NodeNumber(reader.u16().map_err(short)?);
        let last = Incarnation(reader.u64().map_err(short)?);
        let before = Incarnation(reader.u64().map_err(short)?);
        let is_next = facts.incarnations.last_key_value().is_none_or(|(&last, _)| last < node);
        check(reader, is_next && before < last && last <= MAX_INCARNATION, "incarnations out of order or range")?;
        facts.incarnations.insert(node, KnownIncarnations { last, before });
    }
    facts.formats = reader.u64().map_err(short)?;
    Ok(())
}

fn has_copy_times(facts: &Facts) -> bool {
    version_at(facts.level()) >= WITH_COPY_TIMES && !facts.copied_at.is_empty()
}

fn has_repair_state(facts: &Facts) -> bool {
    !(facts.intact.is_empty() && facts.floor_lsns.is_empty()) || has_copy_times(facts)
}

fn put_repair_state(body: &mut Vec<u8>, facts: &Facts) {
    if has_repair_state(facts) {
        put_partitions(body, facts.intact.iter());
        put_partitions(body, facts.floor_lsns.keys());
        facts.floor_lsns.values().for_each(|lsn| put_u64(body, lsn.0));
    }
    if has_copy_times(facts) {
        put_partitions(body, facts.copied_at.keys());
        facts.copied_at.values().for_each(|time| put_u64(body, time.0));
    }
}

fn read_repair_state(reader: &mut Reader<'_>, facts: &mut Facts) -> Result<(), LedgerDecodeError> {
    facts.intact = read_partitions(reader, facts.layout)?;
    for partition in read_partitions(reader, facts.layout)? {
        facts.floor_lsns.insert(partition, Lsn(reader.u64().map_err(short)?));
    }
    if !reader.is_empty() {
        for partition in read_partitions(reader, facts.layout)? {
            facts.copied_at.insert(partition, read_time(reader)?);
        }
        check(reader, has_copy_times(facts), "trailing bytes")?;
    }
    check(reader, has_repair_state(facts), "trailing bytes")
}

fn put_partitions<'a>(body: &mut Vec<u8>, partitions: impl ExactSizeIterator<Item = &'a PartitionId>) {
    put_varint(body, partitions.len() as u64);
    partitions.for_each(|partition| put_u16(body, partition.0));
}

fn read_partitions(
    reader: &mut Reader<'_>,
    layout: PartitionLayout,
) -> Result<BTreeSet<PartitionId>, LedgerDecodeError> {
    let mut partitions = BTreeSet::new();
    for _ in 0..reader.varint().map_err(short)? {
        let partition = PartitionId(reader.u16().map_err(short)?);
        let is_next = partitions.last().is_none_or(|&last| last < partition);
        check(reader, is_next && partition.0 < layout.partitions(), "partitions out of order or range")?;
        partitions.insert(partition);
    }
    Ok(partitions)
}

pub(super) fn with_head(version: u32, body: &[u8]) -> Vec<u8> {
    let mut file = Vec::with_capacity(HEAD_BYTES + body.len());
    file.extend_from_slice(&MAGIC);
    put_u32(&mut file, version);
    put_u32(&mut file, body.len() as u32);
    put_u64(&mut file, checksum(version, body));
    file.extend_from_slice(body);
    file
}

fn checksum(version: u32, body: &[u8]) -> u64 {
    let mut crc = Crc64::new();
    crc.update(&MAGIC);
    crc.update(&version.to_le_bytes());
    crc.update(&(body.len() as u32).to_le_bytes());
    crc.update(body);
    crc.value()
}

fn read_body(reader: &mut Reader<'_>, version: u32) -> Result<(Facts, u64), LedgerDecodeError> {
    let mut facts = read_identity(reader)?;
    let count = reader.varint().map_err(short)?;
    for _ in 0..count {
        let database = Database(reader.u8().map_err(short)?);
        let time = read_time(reader)?;
        let is_applied = read_mark(reader)?;
        let is_next = facts.flushes.last_key_value().is_none_or(|(&last, _)| last < database);
        check(reader, is_next && database.0 < DATABASES, "databases out of order or range")?;
        facts.flushes.insert(database, Flush { time, is_applied });
    }
    let count = reader.varint().map_err(short)?;
    for _ in 0..count {
        let partition = PartitionId(reader.u16().map_err(short)?);
        let closed = read_time(reader)?;
        let fence = read_time(reader)?;
        let floor = read_time(reader)?;
        let is_next = facts.partitions.last_key_value().is_none_or(|(&last, _)| last < partition);
        check(reader, is_next && partition.0 < facts.layout.partitions(), "partitions out of order or range")?;
        check(reader, floor <= fence, "a purge floor above its fence")?;
        let mut word = || if version >= WITH_BALLOTS { reader.u64().map_err(short) } else { Ok(0) };
        let promised = [word()?, word()?];
        check(reader, promised[0] > 0 || promised[1] == 0, "a ballot without an epoch")?;
        facts
            .partitions
            .insert(partition, PartitionFacts { closed, fence, floor, promised: Ballot::from_words(promised) });
    }
    if read_mark(reader)? {
        let epoch = Epoch(reader.u64().map_err(short)?);
        facts.topology = Some(TopologyValue { epoch, bytes: reader.prefixed().map_err(short)?.to_vec() });
    }
    if version >= WITH_ACCEPTOR && read_mark(reader)? {
        let acceptor = PaxosAcceptor::decode(reader.prefixed().map_err(short)?);
        facts.acceptor = Some(acceptor.map_err(|error| corrupt(reader.offset(), error.to_string()))?);
    }
    if version >= WITH_SUSPECT_DATA {
        facts.suspect_data = read_suspect_data(reader)?;
    }
    if version >= WITH_STALE {
        facts.stale = read_partitions(reader, facts.layout)?;
    }
    let mut sequence = 0;
    if version >= WITH_SEQUENCE {
        facts.has_store = read_mark(reader)?;
        sequence = reader.u64().map_err(short)?;
    }
    if version >= WITH_INCARNATIONS {
        read_incarnations(reader, &mut facts)?;
    }
    if version >= WITH_REPAIR_STATE && !reader.is_empty() {
        read_repair_state(reader, &mut facts)?;
    }
    reader.end().map_err(short)?;
    Ok((facts, sequence))
}

fn read_identity(reader: &mut Reader<'_>) -> Result<Facts, LedgerDecodeError> {
    let node_id = NodeId(reader.array().map_err(short)?);
    let node_number = NodeNumber(reader.u16().map_err(short)?);
    let cluster_id = ClusterId(reader.array().map_err(short)?);
    let secret = Secret(reader.array().map_err(short)?);
    let layout = PartitionLayout::new(reader.u16().map_err(short)?).map_err(|what| corrupt(reader.offset(), what))?;
    let incarnation = Incarnation(reader.u64().map_err(short)?);
    check(reader, incarnation <= MAX_INCARNATION, "an incarnation above 48 bits")?;
    let hlc_floor = read_time(reader)?;
    let membership = Membership { node_id, node_number, cluster_id, secret, layout, topology: None, formats: 0 };
    Ok(Facts { incarnation, hlc_floor, ..Facts::new(membership) })
}

fn read_suspect_data(reader: &mut Reader<'_>) -> Result<Option<SuspectData>, LedgerDecodeError> {
    let cause = match reader.u8().map_err(short)? {
        0 => return Ok(None),
        1 => Cause::Salvaged,
        2 => Cause::Restored,
        3 => Cause::PowerLost,
        4 => Cause::GivenUp,
        _ => return Err(corrupt(reader.offset(), "has an unknown quarantine cause")),
    };
    Ok(Some(SuspectData { cause, wall_ms: reader.u64().map_err(short)? }))
}

fn read_time(reader: &mut Reader<'_>) -> Result<Time, LedgerDecodeError> {
    let time = Time(reader.u64().map_err(short)?);
    check(reader, time < Time::LIMIT, "a timestamp out of range")?;
    Ok(time)
}

fn read_mark(reader: &mut Reader<'_>) -> Result<bool, LedgerDecodeError> {
    let mark = reader.u8().map_err(short)?;
    check(reader, mark <= 1, "a flag that is neither 0 nor 1")?;
    Ok(mark == 1)
}

fn check(reader: &Reader<'_>, holds: bool, what: &str) -> Result<(), LedgerDecodeError> {
    if holds { Ok(()) } else { Err(corrupt(reader.offset(), format!("has {what}"))) }
}

fn short(error: DecodeError) -> LedgerDecodeError {
    let (DecodeError::Short { offset, .. } | DecodeError::Varint { offset } | DecodeError::Trailing { offset, .. }) =
        error;
    corrupt(offset, error.to_string())
}

fn corrupt(offset: usize, what: impl Into<String>) -> LedgerDecodeError {
    LedgerDecodeError::Corrupt { offset, what: what.into() }
}
