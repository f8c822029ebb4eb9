//! The core of anti-entropy: two replicas find the differences in a range of a partition without transferring the
//! records that both have.
//!
//! ```text
//! requester  sends the hashes of its records from the current key on: about 65,000, or up to the end of the partition
//! responder  returns up to a megabyte of records that match no hash, which hashes matched nothing, and how far it got
//! requester  merges those records, sends its own that the responder lacks or has differently, and continues from there
//! ```
//!
//! Tombstones are compared like values: a replica that never saw a value must still learn that it was deleted. *Breaks
//! otherwise:* X and Y acknowledge `SET` and `DEL`. P loses its data and finds no live value on them. A late copy of
//! the value reaches Z, and P and Z return it.
//!
//! Invariant: a record that is sent again after a concurrent change is merged again, which is harmless.

use std::collections::HashMap;

use annulus_base::types::PartitionId;
use annulus_model::causality::{HashBounds, Time};
use annulus_storage::ScanRange;
use foldhash::fast::FixedState;

use crate::repair::anti_entropy::message::{DiffRequest, DiffResponse, MAX_HASHES};

/// Maximum total bytes of the keys that one request covers.
const MAX_KEY_BYTES: usize = 8 << 20;

/// The requester's state for the range that is being compared.
#[derive(Debug)]
pub(crate) struct RangeDiff {
    partition: PartitionId,
    common: HashBounds,
    /// Whether the records up to the floor are left out.
    is_incremental: bool,
    pub(crate) ignores_locks: bool,
    /// The start of the range, and how far the local records have been scanned.
    range: ScanRange,
    /// The end of the partition.
    end: Vec<u8>,
    hashes: Vec<u64>,
    /// The keys of the hashed records, concatenated; `ends` has the end offset of each.
    keys: Vec<u8>,
    ends: Vec<usize>,
}

/// How the comparison continues after a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DiffProgress {
    /// Repeat the range, because the responder has a higher purge floor.
    Again,
    /// Continue with the rest of the partition.
    Continue,
    /// The partition is complete.
    Done,
}

impl RangeDiff {
    /// Starts a comparison of the records of `partition` in `range`.
    pub(crate) fn new(partition: PartitionId, range: ScanRange, common: HashBounds) -> Self {
        let end = range.to;
        let range = ScanRange { from: range.from.clone(), to: range.from };
        RangeDiff {
            partition,
            common,
            is_incremental: false,
            ignores_locks: false,
            range,
            end,
            hashes: Vec::new(),
            keys: Vec::new(),
            ends: Vec::new(),
        }
    }

    pub(crate) fn common(&self) -> HashBounds {
        self.common
    }

    pub(crate) fn is_incremental(&self) -> bool {
        self.is_incremental
    }

    /// Sets whether the records up to the floor are left out, and repeats the current range.
    pub(crate) fn set_incremental(&mut self, is_incremental: bool) {
        self.is_incremental = is_incremental;
        self.begin_at(self.range.from.clone());
    }

    /// Returns the range still to be scanned, or `None` once there are enough hashes for a request.
    pub(crate) fn unscanned(&self) -> Option<ScanRange> {
        let is_full = self.hashes.len() >= MAX_HASHES || self.keys.len() >= MAX_KEY_BYTES || self.range.to >= self.end;
        (!is_full).then(|| ScanRange { from: self.range.to.clone(), to: self.end.clone() })
    }

    /// Returns how many more hashes fit into the request.
    pub(crate) fn room(&self) -> usize {
        MAX_HASHES.saturating_sub(self.hashes.len())
    }

    /// Adds the hash of a local record.
    pub(crate) fn add(&mut self, key: &[u8], hash: u64) {
        self.hashes.push(hash);
        self.keys.extend_from_slice(key);
        self.ends.push(self.keys.len());
    }

    /// Records that the local scan reached `next`, or the end if that is `None`.
    pub(crate) fn scanned_to(&mut self, next: Option<Vec<u8>>) {
        self.range.to = next.unwrap_or_else(|| self.end.clone());
    }

    pub(crate) fn request(&self) -> DiffRequest {
        let range = self.range.clone();
        let hashes = self.hashes.clone();
        let RangeDiff { partition, common, is_incremental, ignores_locks, .. } = *self;
        DiffRequest { wants_quarantine: true, is_incremental, ignores_locks, partition, common, range, hashes }
    }

    /// Returns the number of hashes in the request.
    pub(crate) fn hashes(&self) -> usize {
        self.hashes.len()
    }

    /// Returns the part of the request's range that a response covers.
    pub(crate) fn range_of(&self, answer: &DiffResponse<'_>) -> ScanRange {
        ScanRange { from: self.range.from.clone(), to: answer.next.unwrap_or(&self.range.to).to_vec() }
    }

    /// Returns the local keys for which the responder has no record, or a different one.
    pub(crate) fn keys_to_send(&self, answer: &DiffResponse<'_>) -> Vec<Vec<u8>> {
        let is_covered = |key: &[u8]| answer.next.is_none_or(|next| key < next);
        let unknown = (0..self.hashes.len()).filter(|index| answer.is_unknown(*index));
        unknown.map(|index| self.key(index)).filter(|key| is_covered(key)).map(<[u8]>::to_vec).collect()
    }

    /// Repeats the current range with `floor` if that is higher, and returns whether it is.
    pub(crate) fn raise_floor(&mut self, floor: Time) -> bool {
        let is_higher = floor > self.common.floor;
        if is_higher {
            self.common.floor = floor;
            self.begin_at(self.range.from.clone());
        }
        is_higher
    }

    /// Moves past the part of the range that a response covered.
    pub(crate) fn advance(&mut self, floor: Time, next: Option<&[u8]>) -> DiffProgress {
        if self.raise_floor(floor) {
            return DiffProgress::Again;
        }
        // Ignore a `next` that makes no progress, or the range would be requested forever.
        let next = next.filter(|next| *next > &self.range.from[..] && *next < &self.range.to[..]);
        match next {
            Some(next) => self.discard_before(next),
            None => self.begin_at(self.range.to.clone()),
        }
        if self.range.from >= self.end { DiffProgress::Done } else { DiffProgress::Continue }
    }

    /// Keeps the hashes from `from` on. Otherwise each short response would cost a scan of the whole range.
    fn discard_before(&mut self, from: &[u8]) {
        let count = (0..self.hashes.len()).take_while(|index| self.key(*index) < from).count();
        let bytes = count.checked_sub(1).map_or(0, |last| self.ends[last]);
        self.hashes.drain(..count);
        self.keys.drain(..bytes);
        self.ends.drain(..count);
        self.ends.iter_mut().for_each(|end| *end -= bytes);
        self.range.from = from.to_vec();
    }

    fn begin_at(&mut self, from: Vec<u8>) {
        self.range = ScanRange { to: from.clone(), from };
        self.hashes.clear();
        self.keys.clear();
        self.ends.clear();
    }

    fn key(&self, index: usize) -> &[u8] {
        let begin = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.keys[begin..self.ends[index]]
    }
}

/// Matches the responder's records against the hashes of a request.
pub(crate) struct HashMatcher<'a> {
    hashes: &'a [u64],
    /// For each hash, whether no local record has matched it.
    pub(crate) unknown: Vec<bool>,
    /// The index after the last match, which is the likely next match because both sides scan in key order.
    next: usize,
    indexes: Option<HashMap<u64, usize, FixedState>>,
}

impl<'a> HashMatcher<'a> {
    pub(crate) fn new(hashes: &'a [u64]) -> Self {
        HashMatcher { hashes, unknown: vec![true; hashes.len()], next: 0, indexes: None }
    }

    /// Whether the requester has a record with this hash.
    pub(crate) fn matches(&mut self, hash: u64) -> bool {
        let hashes = self.hashes;
        let is_next = hashes.get(self.next) == Some(&hash);
        let index = if is_next {
            Some(self.next)
        } else {
            let indexes = self.indexes.get_or_insert_with(|| hashes.iter().copied().zip(0..).collect());
            indexes.get(&hash).copied()
        };
        if let Some(index) = index {
            self.unknown[index] = false;
            self.next = index + 1;
        }
        index.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use annulus_base::types::{Database, PartitionId};
    use annulus_model::causality::{HashBounds, Time};
    use annulus_storage::ScanRange;

    use super::{DiffProgress, HashMatcher, RangeDiff};
    use crate::repair::anti_entropy::message::{DiffRecord, DiffResponse, DiffResponseBuilder};

    /// Keys with numbers that stand for their records; merging two keeps the greater.
    type TestReplica = BTreeMap<Vec<u8>, u64>;

    fn answer(copy: &TestReplica, diff: &RangeDiff, most: usize, floor: u64) -> Vec<u8> {
        let request = diff.request();
        let ScanRange { from, to } = request.range;
        let mut matcher = HashMatcher::new(&request.hashes);
        let mut reply = DiffResponseBuilder::new();
        let mut next = None;
        for (key, value) in copy.range(from..to) {
            if reply.bytes() >= most {
                next = Some(&key[..]);
                break;
            }
            if !matcher.matches(*value) {
                reply.push(DiffRecord { database: Database(0), key, record: &value.to_le_bytes() });
            }
        }
        reply.finish(Time(floor), Time::ZERO, next, &matcher.unknown)
    }

    /// Syncs two replicas as the worker does, and returns the number of records transferred and of requests.
    fn sync(mine: &mut TestReplica, theirs: &mut TestReplica, most: usize) -> (usize, usize) {
        let range = ScanRange { from: vec![0], to: vec![9] };
        let mut diff = RangeDiff::new(PartitionId(1), range, HashBounds::default());
        let mut transferred = 0;
        let mut requests = 0;
        loop {
            while let Some(ahead) = diff.unscanned() {
                let some: Vec<_> =
                    mine.range(ahead.from..ahead.to).take(3).map(|(key, hash)| (key.clone(), *hash)).collect();
                some.iter().for_each(|(key, hash)| diff.add(key, *hash));
                let next = if some.len() == 3 { some.last().map(|(key, _)| [&key[..], &[0]].concat()) } else { None };
                diff.scanned_to(next);
            }
            requests += 1;
            assert!(requests < 1000, "it does not end");
            let bytes = answer(theirs, &diff, most, 5);
            let answer = DiffResponse::decode(&bytes, diff.hashes()).expect("an answer");
            if answer.floor <= diff.common().floor {
                let missed = diff.keys_to_send(&answer);
                for remote in answer.records() {
                    let value = u64::from_le_bytes(remote.record.try_into().expect("eight bytes"));
                    let own = mine.entry(remote.key.to_vec()).or_default();
                    *own = value.max(*own);
                    transferred += 1;
                }
                for key in missed {
                    transferred += usize::from(theirs.get(&key) != mine.get(&key));
                    theirs.insert(key.clone(), mine[&key]);
                }
            }
            if diff.advance(answer.floor, answer.next) == DiffProgress::Done {
                return (transferred, requests);
            }
        }
    }

    fn replica_of(keys: impl Iterator<Item = u8>) -> TestReplica {
        keys.map(|key| (vec![1 + key / 100, key], 1000 + u64::from(key))).collect()
    }

    #[test]
    fn replicas_converge_and_only_differences_are_sent() {
        let all = || replica_of(0..200);
        let cases = [
            (all(), all(), 0),
            (TestReplica::new(), all(), 200),
            (all(), TestReplica::new(), 200),
            (replica_of((0..200).filter(|key| key % 2 == 0)), replica_of((0..200).filter(|key| key % 3 == 0)), 66 + 33),
        ];
        for (mine, theirs, expected) in cases {
            for most in [1, 40, 1 << 20] {
                let mut mine = mine.clone();
                let mut theirs = theirs.clone();
                let (transferred, _) = sync(&mut mine, &mut theirs, most);
                assert_eq!((transferred, &mine), (expected, &theirs), "{most}");
            }
        }
    }

    #[test]
    fn newer_record_reaches_both_sides() {
        let mut mine = replica_of(0..20);
        let mut theirs = replica_of(0..20);
        mine.insert(vec![1, 3], 5000);
        theirs.insert(vec![1, 7], 6000);
        assert_eq!(sync(&mut mine, &mut theirs, 1 << 20), (3, 2), "one more question for the greater floor");
        assert_eq!((mine[&vec![1, 3]], theirs[&vec![1, 3]]), (5000, 5000));
        assert_eq!((mine[&vec![1, 7]], theirs[&vec![1, 7]]), (6000, 6000));
    }

    #[test]
    fn short_response_causes_no_second_scan() {
        let mut diff = RangeDiff::new(PartitionId(1), ScanRange { from: vec![0], to: vec![9] }, HashBounds::default());
        (1..5).for_each(|key| diff.add(&vec![key; key.into()], key.into()));
        diff.scanned_to(None);
        assert_eq!(diff.advance(Time::ZERO, Some(&[3])), DiffProgress::Continue);
        assert_eq!((diff.unscanned(), diff.request().hashes), (None, vec![3, 4]));
        assert_eq!((diff.key(0), diff.key(1)), (&[3; 3][..], &[4; 4][..]));
    }

    #[test]
    fn response_without_progress_ends_the_range() {
        let range = ScanRange { from: vec![0], to: vec![9] };
        let mut diff = RangeDiff::new(PartitionId(1), range, HashBounds::default());
        diff.scanned_to(None);
        assert_eq!(diff.advance(Time::ZERO, Some(&[0])), DiffProgress::Done);
    }
}
