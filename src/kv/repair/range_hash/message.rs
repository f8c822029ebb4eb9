//! The wire format of range hash requests and responses.
//!
//! ```text
//! partitions  3 u8 | hash u64 | partition bitmap     response  1 u8                             the combined hash is equal
//!                                                              0 u8 | bitmap bytes, varint | partition bitmap | a hash u64 for each
//! leaves      4 u8 | partition u16                   response  count, varint | count x (database u8, leaves, varint | leaves x u64)
//! ```
//!
//! Integers are little-endian, and bitmaps start with the lowest bit. The combined hash of several partitions is the
//! hash of their hashes in order. A partition whose initial scan is incomplete is omitted from the response, and a
//! request for its leaves gets an empty response.

use annulus_base::codec::{Reader, put_u16, put_u64, put_varint};
use annulus_base::types::{Database, PartitionId, SLOTS};
use annulus_storage::{LEAVES, LeafHashes};
use xxhash_rust::xxh3::Xxh3;

/// A range hash request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::repair) enum HashRequest {
    /// Asks whether these partitions have this combined hash.
    Partitions(u64, Vec<PartitionId>),
    /// Asks for the leaf hashes of a partition.
    LeafList(PartitionId),
}

/// The tag bytes of these requests within their topic.
pub(in crate::repair) const PARTITIONS_TAG: u8 = 3;
pub(in crate::repair) const LEAVES_TAG: u8 = 4;

impl HashRequest {
    pub(in crate::repair) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        match self {
            HashRequest::Partitions(hash, partitions) => {
                bytes.push(PARTITIONS_TAG);
                put_u64(&mut bytes, *hash);
                put_partition_set(&mut bytes, partitions);
            }
            HashRequest::LeafList(partition) => {
                bytes.push(LEAVES_TAG);
                put_u16(&mut bytes, partition.0);
            }
        }
        bytes
    }

    pub(in crate::repair) fn decode(bytes: &[u8]) -> Option<HashRequest> {
        let mut reader = Reader::new(bytes);
        let request = match reader.u8().ok()? {
            PARTITIONS_TAG => HashRequest::Partitions(reader.u64().ok()?, read_partition_set(reader.rest())?),
            LEAVES_TAG => {
                let partition = PartitionId(reader.u16().ok()?);
                reader.end().ok()?;
                HashRequest::LeafList(partition)
            }
            _ => return None,
        };
        Some(request)
    }
}

/// Combines the hashes of several partitions into one.
pub(super) fn combined_hash(hashes: impl Iterator<Item = u64>) -> u64 {
    let mut hasher = Xxh3::new();
    hashes.for_each(|hash| hasher.update(&hash.to_le_bytes()));
    hasher.digest()
}

/// Builds the response to [`HashRequest::Partitions`]. `hash_of` returns the local hashes.
pub(in crate::repair) fn partitions_response(
    hash: u64,
    partitions: &[PartitionId],
    hash_of: impl Fn(PartitionId) -> Option<u64>,
) -> Vec<u8> {
    let known: Vec<(PartitionId, u64)> =
        partitions.iter().filter_map(|partition| Some((*partition, hash_of(*partition)?))).collect();
    let hashes = || known.iter().map(|(_, hash)| *hash);
    if known.len() == partitions.len() && combined_hash(hashes()) == hash {
        return vec![1];
    }
    let mut bytes = vec![0];
    let count = known.last().map_or(0, |(partition, _)| usize::from(partition.0) / 8 + 1);
    put_varint(&mut bytes, count as u64);
    put_partition_set(&mut bytes, &known.iter().map(|(partition, _)| *partition).collect::<Vec<_>>());
    hashes().for_each(|hash| put_u64(&mut bytes, hash));
    bytes
}

/// A decoded response to [`HashRequest::Partitions`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HashResponse {
    /// All hashes are equal.
    Same,
    /// The responder's hash of each partition.
    Each(Vec<(PartitionId, u64)>),
}

impl HashResponse {
    pub(super) fn decode(bytes: &[u8]) -> Option<HashResponse> {
        let mut reader = Reader::new(bytes);
        if reader.u8().ok()? == 1 {
            reader.end().ok()?;
            return Some(HashResponse::Same);
        }
        let count = usize::try_from(reader.varint().ok()?).ok()?;
        let partitions = read_partition_set(reader.bytes(count).ok()?)?;
        let hashes =
            partitions.into_iter().map(|partition| Some((partition, reader.u64().ok()?))).collect::<Option<_>>()?;
        reader.end().ok()?;
        Some(HashResponse::Each(hashes))
    }
}

/// Builds the response to [`HashRequest::LeafHashes`].
pub(in crate::repair) fn leaves_response(leaves: Option<LeafHashes>) -> Vec<u8> {
    let Some(leaves) = leaves else { return Vec::new() };
    let mut bytes = Vec::with_capacity(16 + leaves.values().map(|leaves| 8 * leaves.len() + 4).sum::<usize>());
    put_varint(&mut bytes, leaves.len() as u64);
    for (database, leaves) in leaves {
        bytes.push(database);
        put_varint(&mut bytes, leaves.len() as u64);
        leaves.iter().for_each(|leaf| put_u64(&mut bytes, *leaf));
    }
    bytes
}

/// Decodes a leaves response. Returns `None` if it is empty or malformed.
pub(super) fn read_leaves(bytes: &[u8]) -> Option<LeafHashes> {
    let mut reader = Reader::new(bytes);
    let mut leaves = LeafHashes::new();
    for _ in 0..reader.varint().ok()? {
        let database = reader.u8().ok().filter(|database| Database(*database).is_stored())?;
        let count = usize::try_from(reader.varint().ok()?).ok()?;
        let is_possible = count <= usize::from(SLOTS) * LEAVES && 8 * count <= reader.remaining();
        let hashes = is_possible.then(|| (0..count).map(|_| reader.u64().ok()).collect::<Option<Vec<_>>>())??;
        leaves.insert(database, hashes.into_boxed_slice());
    }
    reader.end().ok()?;
    Some(leaves)
}

fn put_partition_set(bytes: &mut Vec<u8>, partitions: &[PartitionId]) {
    let begin = bytes.len();
    for partition in partitions {
        let index = begin + usize::from(partition.0) / 8;
        bytes.resize(bytes.len().max(index + 1), 0);
        bytes[index] |= 1 << (partition.0 % 8);
    }
}

fn read_partition_set(bytes: &[u8]) -> Option<Vec<PartitionId>> {
    let is_set =
        |partition: &u16| bytes.get(usize::from(partition / 8)).is_some_and(|bits| bits & (1 << (partition % 8)) != 0);
    let count = u16::try_from(8 * bytes.len()).ok().filter(|count| *count <= SLOTS)?;
    Some((0..count).filter(is_set).map(PartitionId).collect())
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;
    use annulus_base::types::PartitionId;
    use annulus_storage::LeafHashes;

    use super::{HashRequest, HashResponse, combined_hash, leaves_response, partitions_response, read_leaves};

    #[test]
    fn requests_and_responses_round_trip() {
        let partitions = vec![PartitionId(0), PartitionId(9), PartitionId(1023)];
        for request in [
            HashRequest::Partitions(7, partitions.clone()),
            HashRequest::Partitions(0, vec![]),
            HashRequest::LeafList(PartitionId(1023)),
        ] {
            assert_eq!(HashRequest::decode(&request.encode()), Some(request));
        }
        let hash_of = |partition: PartitionId| Some(u64::from(partition.0) * 3);
        let same = combined_hash(partitions.iter().filter_map(|partition| hash_of(*partition)));
        assert_eq!(HashResponse::decode(&partitions_response(same, &partitions, hash_of)), Some(HashResponse::Same));
        let each = |hashes: &[(u16, u64)]| {
            Some(HashResponse::Each(hashes.iter().map(|(partition, hash)| (PartitionId(*partition), *hash)).collect()))
        };
        assert_eq!(
            HashResponse::decode(&partitions_response(1, &partitions, hash_of)),
            each(&[(0, 0), (9, 27), (1023, 3069)])
        );
        let knows_one = |partition: PartitionId| if partition.0 == 9 { hash_of(partition) } else { None };
        assert_eq!(HashResponse::decode(&partitions_response(same, &partitions, knows_one)), each(&[(9, 27)]));
        assert_eq!(HashResponse::decode(&partitions_response(same, &partitions, |_| None)), each(&[]));
        let leaves = LeafHashes::from([(0, vec![1, 2].into()), (15, vec![3].into())]);
        assert_eq!(read_leaves(&leaves_response(Some(leaves.clone()))), Some(leaves));
        assert_eq!(read_leaves(&leaves_response(None)), None);
        assert!(
            HashRequest::Partitions(7, (0..1024).map(PartitionId).collect()).encode().len() < 250,
            "as long as all is well"
        );
    }

    #[test]
    fn arbitrary_bytes_never_panic() {
        let samples = vec![
            HashRequest::Partitions(7, vec![PartitionId(3)]).encode(),
            partitions_response(1, &[PartitionId(3)], |_| Some(2)),
            leaves_response(Some(LeafHashes::from([(0, vec![1, 2].into())]))),
        ];
        any_bytes::check(samples, |bytes| {
            let _ = (HashRequest::decode(bytes), HashResponse::decode(bytes), read_leaves(bytes));
        });
    }
}
