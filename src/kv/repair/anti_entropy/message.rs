//! The anti-entropy wire format: cold messages of [`topic::ANTI_ENTROPY`].
//!
//! ```text
//! request   0 u8 | the requester's incarnation u64        response: its previous incarnation as the member knows it u64, or zero
//! request   1 u8 | diff request
//! request   2 u8 | step u8 | time u64 | partitions u16 each    response: per partition, 1 if the purge step is done, else 0
//! request   5 u8 | diff request                           the response ends with a u8: bit 0 if the member is quarantined, and
//!                                                         from protocol level 4 on, bit 1 if the response is partial
//! request   6 u8 | diff request                           like 5, for the records with a dot above the purge floor; if the
//!                                                         response's fence is below that floor, it contains no records
//! request   7 u8 | diff request                           like 5, without waiting for locks; from protocol level 4 on
//! request   3 and 4 u8                                    range hashes: see `repair/range_hash/message.rs`
//! diff request   partition u16 | purge floor u64 | reaped until u64 | from, prefixed | to, prefixed | count, varint | count x hash u64
//! diff response  purge floor u64 | fence u64 | next, prefixed; empty at the end of the range
//!                unknown hashes, one bit each, lowest first | count, varint | count x (database u8, key prefixed, record prefixed)
//! ```
//!
//! All integers are little-endian. `from`, `to` and `next` are engine keys. The record hashes are those of
//! [`annulus_model::causality::record_hash`], in key order. A response contains the records before `next` that match none of
//! the hashes; the hashes of later keys must be sent again. [`DiffResponse::decode`] validates a whole response up
//! front, and its records borrow from the frame.

use annulus_base::codec::{DecodeError, Reader, put_bytes, put_u16, put_u64, put_varint};
use annulus_base::types::{Database, Incarnation, PartitionId};
use annulus_model::causality::{HashBounds, Time};
use annulus_storage::ScanRange;

use crate::repair::range_hash;
use crate::replica::PurgeStep;
use crate::wire::{self, Frame, PeerMessage, topic};

/// Maximum number of record hashes in a request, which is half a megabyte.
pub(crate) const MAX_HASHES: usize = 1 << 16;

/// The flags that end a diff response.
pub(crate) const QUARANTINED: u8 = 1;
pub(crate) const PARTIAL: u8 = 2;

/// The hashes of the requester's records in one range of a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiffRequest {
    /// Whether the response should say if the member is quarantined.
    pub(crate) wants_quarantine: bool,
    /// Whether both sides leave out the records without a dot above the purge floor. Implies `wants_quarantine`.
    pub(crate) is_incremental: bool,
    /// Whether the member answers without waiting for transactions. Implies `wants_quarantine`, and excludes `is_incremental`.
    pub(crate) ignores_locks: bool,
    pub(crate) partition: PartitionId,
    pub(crate) common: HashBounds,
    pub(crate) range: ScanRange,
    pub(crate) hashes: Vec<u64>,
}

/// The responder's records in the range that match none of the hashes.
#[derive(Clone, Debug)]
pub(crate) struct DiffResponse<'a> {
    /// The responder's purge floor for the partition. If it exceeds the request's, the response contains no records.
    pub(crate) floor: Time,
    pub(crate) fence: Time,
    /// Where the response ends; `None` at the end of the range.
    pub(crate) next: Option<&'a [u8]>,
    /// Whether the responder is quarantined, because it may be missing acknowledged writes.
    pub(crate) is_quarantined: bool,
    /// Whether the responder cannot read all keys of the range. It may have records that the response does not show.
    pub(crate) is_partial: bool,
    unknown: &'a [u8],
    records: Reader<'a>,
    count: usize,
}

/// A record that the requester does not have, or has in a different state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiffRecord<'a> {
    pub(crate) database: Database,
    pub(crate) key: &'a [u8],
    pub(crate) record: &'a [u8],
}

impl DiffRequest {
    fn encode(&self) -> Vec<u8> {
        let DiffRequest { wants_quarantine, is_incremental, ignores_locks, partition, common, range, hashes } = self;
        let mut bytes = Vec::with_capacity(64 + range.from.len() + range.to.len() + 8 * hashes.len());
        bytes.push(match (is_incremental, wants_quarantine) {
            _ if *ignores_locks => 7,
            (true, _) => 6,
            (false, true) => 5,
            (false, false) => 1,
        });
        put_u16(&mut bytes, partition.0);
        put_u64(&mut bytes, common.floor.0);
        put_u64(&mut bytes, common.reaped_until_ms);
        put_bytes(&mut bytes, &range.from);
        put_bytes(&mut bytes, &range.to);
        put_varint(&mut bytes, hashes.len() as u64);
        hashes.iter().for_each(|hash| put_u64(&mut bytes, *hash));
        bytes
    }

    fn decode(bytes: &[u8], tag: u8) -> Option<DiffRequest> {
        let mut reader = Reader::new(bytes);
        let question = DiffRequest::read(&mut reader).ok()??;
        reader.end().ok()?;
        Some(DiffRequest { wants_quarantine: tag != 1, is_incremental: tag == 6, ignores_locks: tag == 7, ..question })
    }

    fn read(reader: &mut Reader<'_>) -> Result<Option<DiffRequest>, DecodeError> {
        let partition = PartitionId(reader.u16()?);
        let common = HashBounds { floor: Time(reader.u64()?), reaped_until_ms: reader.u64()? };
        let range = ScanRange { from: reader.prefixed()?.to_vec(), to: reader.prefixed()?.to_vec() };
        let count = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
        if count > MAX_HASHES || count * 8 != reader.remaining() {
            return Ok(None);
        }
        let hashes = (0..count).map(|_| reader.u64()).collect::<Result<_, _>>()?;
        Ok(Some(DiffRequest {
            wants_quarantine: false,
            is_incremental: false,
            ignores_locks: false,
            partition,
            common,
            range,
            hashes,
        }))
    }
}

/// A request of this topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RepairRequest {
    /// Asks for the requester's incarnation before this one.
    Incarnation(Incarnation),
    /// Asks for the records that differ from the requester's.
    Compare(DiffRequest),
    /// Asks the member to execute a step of a purge round.
    Purge(PurgeRequest),
    /// Asks for range hashes.
    Hashes(range_hash::HashRequest),
}

/// A step of a purge round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PurgeRequest {
    pub(crate) step: PurgeStep,
    pub(crate) time: Time,
    pub(crate) partitions: Vec<PartitionId>,
}

impl PurgeRequest {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![2, self.step as u8];
        put_u64(&mut bytes, self.time.0);
        self.partitions.iter().for_each(|partition| put_u16(&mut bytes, partition.0));
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<PurgeRequest> {
        let mut reader = Reader::new(bytes);
        let step = match reader.u8().ok()? {
            0 => PurgeStep::Close,
            1 => PurgeStep::Vote,
            2 => PurgeStep::Fence,
            3 => PurgeStep::Floor,
            _ => return None,
        };
        let time = Time(reader.u64().ok()?);
        let count = reader.remaining() / 2;
        let partitions = (0..count).map(|_| reader.u16().map(PartitionId)).collect::<Result<_, _>>().ok()?;
        reader.end().ok()?;
        Some(PurgeRequest { step, time, partitions })
    }
}

impl RepairRequest {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            RepairRequest::Incarnation(incarnation) => [&[0][..], &incarnation.0.to_le_bytes()].concat(),
            RepairRequest::Compare(question) => question.encode(),
            RepairRequest::Purge(purge) => purge.encode(),
            RepairRequest::Hashes(question) => question.encode(),
        }
    }

    /// Returns `None` if the bytes are malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<RepairRequest> {
        match bytes.split_first()? {
            (0, incarnation) => {
                Some(RepairRequest::Incarnation(Incarnation(u64::from_le_bytes(incarnation.try_into().ok()?))))
            }
            (tag @ (1 | 5..=7), question) => DiffRequest::decode(question, *tag).map(RepairRequest::Compare),
            (2, purge) => PurgeRequest::decode(purge).map(RepairRequest::Purge),
            (&(range_hash::PARTITIONS_TAG | range_hash::LEAVES_TAG), _) => {
                range_hash::HashRequest::decode(bytes).map(RepairRequest::Hashes)
            }
            _ => None,
        }
    }
}

/// Builds the request for the incarnation before `incarnation`, the current one.
#[must_use]
pub fn incarnation_request(incarnation: Incarnation) -> PeerMessage {
    PeerMessage::cold(topic::ANTI_ENTROPY, &RepairRequest::Incarnation(incarnation).encode())
}

/// Decodes the response to an incarnation request. Returns `None` if the frame is not one.
#[must_use]
pub fn decode_incarnation(frame: &Frame) -> Option<Incarnation> {
    match wire::PeerResponse::decode(frame) {
        Ok(wire::PeerResponse::Cold { topic: topic::ANTI_ENTROPY, bytes }) => {
            Some(Incarnation(u64::from_le_bytes(bytes.try_into().ok()?)))
        }
        _ => None,
    }
}

/// Builds a diff response record by record.
pub(crate) struct DiffResponseBuilder {
    records: Vec<u8>,
    count: usize,
}

impl DiffResponseBuilder {
    pub(crate) fn new() -> Self {
        DiffResponseBuilder { records: Vec::new(), count: 0 }
    }

    /// Makes room for `bytes` of records, so that a long response is not copied while it grows.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.records.reserve(bytes.saturating_sub(self.records.len()));
    }

    pub(crate) fn push(&mut self, entry: DiffRecord<'_>) {
        self.records.push(entry.database.0);
        put_bytes(&mut self.records, entry.key);
        put_bytes(&mut self.records, entry.record);
        self.count += 1;
    }

    pub(crate) fn bytes(&self) -> usize {
        self.records.len()
    }

    /// Encodes the response. `unknown` has one flag per request hash, set if no local record matched it.
    pub(crate) fn finish(mut self, floor: Time, fence: Time, next: Option<&[u8]>, unknown: &[bool]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(64 + unknown.len() / 8);
        put_u64(&mut bytes, floor.0);
        put_u64(&mut bytes, fence.0);
        put_bytes(&mut bytes, next.unwrap_or_default());
        let bits = |eight: &[bool]| (0..).zip(eight).fold(0, |bits, (index, bit)| bits | u8::from(*bit) << index);
        bytes.extend(unknown.chunks(8).map(bits));
        put_varint(&mut bytes, self.count as u64);
        self.records.splice(0..0, bytes);
        self.records
    }
}

impl<'a> DiffResponse<'a> {
    /// Decodes the response to a request with `hashes` hashes. Returns `None` if the bytes are malformed.
    pub(crate) fn decode(bytes: &'a [u8], hashes: usize) -> Option<DiffResponse<'a>> {
        let mut reader = Reader::new(bytes);
        let floor = Time(reader.u64().ok()?);
        let fence = Time(reader.u64().ok()?);
        let next = reader.prefixed().ok()?;
        let unknown = reader.bytes(hashes.div_ceil(8)).ok()?;
        let count = usize::try_from(reader.varint().ok()?).ok().filter(|count| *count <= reader.remaining())?;
        let records = reader;
        for _ in 0..count {
            read_record(&mut reader)?;
        }
        let flags = if reader.remaining() > 0 { reader.u8().ok()? } else { 0 };
        let is_quarantined = flags & QUARANTINED != 0;
        let is_partial = flags & PARTIAL != 0;
        reader.end().ok()?;
        let next = Some(next).filter(|next| !next.is_empty());
        Some(DiffResponse { floor, fence, next, is_quarantined, is_partial, unknown, records, count })
    }

    /// Whether the hash at `index` matched no record of the responder.
    pub(crate) fn is_unknown(&self, index: usize) -> bool {
        self.unknown.get(index / 8).is_some_and(|byte| byte & (1 << (index % 8)) != 0)
    }

    /// Returns the records in engine key order.
    pub(crate) fn records(&self) -> impl Iterator<Item = DiffRecord<'a>> + Clone + use<'a> {
        let mut reader = self.records;
        // This cannot fail, because `decode` validated all records.
        (0..self.count).map_while(move |_| read_record(&mut reader))
    }
}

fn read_record<'a>(reader: &mut Reader<'a>) -> Option<DiffRecord<'a>> {
    let database = Database(reader.u8().ok()?);
    let key = reader.prefixed().ok()?;
    let record = reader.prefixed().ok()?;
    database.is_stored().then_some(DiffRecord { database, key, record })
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;
    use annulus_base::types::{Database, Incarnation, PartitionId};
    use annulus_model::causality::{HashBounds, Time};
    use annulus_storage::ScanRange;

    use super::{DiffRecord, DiffRequest, DiffResponse, DiffResponseBuilder, RepairRequest};

    fn sample_request() -> RepairRequest {
        RepairRequest::Compare(DiffRequest {
            wants_quarantine: false,
            is_incremental: false,
            ignores_locks: false,
            partition: PartitionId(0x0102),
            common: HashBounds { floor: Time(3), reaped_until_ms: 4 },
            range: ScanRange { from: b"from".into(), to: b"to".into() },
            hashes: vec![5, u64::MAX],
        })
    }

    #[test]
    fn requests_and_responses_round_trip() {
        let RepairRequest::Compare(plain) = sample_request() else { panic!("it is one") };
        let asks_more = |is_incremental| {
            RepairRequest::Compare(DiffRequest { wants_quarantine: true, is_incremental, ..plain.clone() })
        };
        let unlocked =
            RepairRequest::Compare(DiffRequest { wants_quarantine: true, ignores_locks: true, ..plain.clone() });
        for request in
            [sample_request(), unlocked, asks_more(false), asks_more(true), RepairRequest::Incarnation(Incarnation(7))]
        {
            assert_eq!(RepairRequest::decode(&request.encode()), Some(request));
        }
        let entry = [("a", "record"), ("b", "")].map(|(key, record)| DiffRecord {
            database: Database(7),
            key: key.as_bytes(),
            record: record.as_bytes(),
        });
        let mut reply = DiffResponseBuilder::new();
        entry.into_iter().for_each(|entry| reply.push(entry));
        let unknown: Vec<bool> = (0..19).map(|index| index % 3 == 0).collect();
        let bytes = reply.finish(Time(8), Time(9), Some(b"next"), &unknown);
        let answer = DiffResponse::decode(&bytes, 19).expect("an answer");
        assert_eq!((answer.floor, answer.fence, answer.next), (Time(8), Time(9), Some(&b"next"[..])));
        assert_eq!((0..19).map(|index| answer.is_unknown(index)).collect::<Vec<_>>(), unknown);
        assert_eq!(answer.records().collect::<Vec<_>>(), entry);
        assert!(
            !answer.is_quarantined
                && DiffResponse::decode(&[&bytes[..], &[1]].concat(), 19).is_some_and(|entry| entry.is_quarantined)
        );
        let partial = [&bytes[..], &[2]].concat();
        assert!(DiffResponse::decode(&partial, 19).is_some_and(|entry| entry.is_partial && !entry.is_quarantined));
        assert!(
            DiffResponse::decode(&bytes, 200).is_none()
                && DiffResponse::decode(&bytes[..bytes.len() - 1], 19).is_none()
        );
    }

    #[test]
    fn diff_request_matches_golden_bytes() {
        let text: String = sample_request().encode().iter().map(|byte| format!("{byte:02x}")).collect();
        let expected = "010201030000000000000004000000000000000466726f6d02746f020500000000000000ffffffffffffffff";
        assert_eq!(text, expected);
    }

    #[test]
    fn any_bytes_are_refused_or_read() {
        let mut reply = DiffResponseBuilder::new();
        reply.push(DiffRecord { database: Database(1), key: b"key", record: b"record" });
        let samples = vec![sample_request().encode(), reply.finish(Time(1), Time(2), None, &[true; 9])];
        any_bytes::check(samples, |bytes| {
            if let Some(RepairRequest::Compare(question)) = RepairRequest::decode(bytes) {
                assert!(question.hashes.len() <= bytes.len() / 8);
            }
            if let Some(answer) = DiffResponse::decode(bytes, 9) {
                assert!(answer.records().count() <= bytes.len() && !answer.is_unknown(1 << 20));
            }
        });
    }
}
