//! Merges the pages of several members into one.

use std::ops::Range;

use annulus_base::types::{Database, NodeNumber, PartitionId, Span, slot_of};
use annulus_model::ring::Topology;

use crate::coordinator::scan::PAGE_BYTES_MAX;
use crate::coordinator::scan::round::MemberPage;
use crate::replica::{Failure, PageConsumer, cursor_for_key};

/// Keys stored contiguously.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct KeyList {
    pub(super) bytes: Vec<u8>,
    pub(super) spans: Vec<Span>,
}

impl KeyList {
    pub(super) fn len(&self) -> usize {
        self.spans.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Adds a key.
    ///
    /// # Errors
    /// Fails if the list would exceed its byte limit.
    pub(super) fn push(&mut self, key: &[u8]) -> Result<(), Failure> {
        if self.bytes.len() + key.len() > PAGE_BYTES_MAX {
            return Err(Failure::TooManyKeyBytes { limit: PAGE_BYTES_MAX });
        }
        self.spans.push(Span { start: self.bytes.len() as u32, len: key.len() as u32 });
        self.bytes.extend_from_slice(key);
        Ok(())
    }

    /// Adds all of `others`.
    ///
    /// # Errors
    /// Fails if the list would exceed its byte limit.
    pub(super) fn append(&mut self, others: &KeyList) -> Result<(), Failure> {
        others.iter().try_for_each(|key| self.push(key))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.spans.iter().map(|span| span.of(&self.bytes))
    }

    /// Keeps one randomly chosen key, if there is any.
    pub(super) fn keep_one(&mut self, random: u64) {
        if let Some(last) = self.spans.len().checked_sub(1) {
            self.spans.swap(0, (random % (last as u64 + 1)) as usize);
            self.spans.truncate(1);
        }
    }
}

/// The merged pages for a range of the ring.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct MergedPage {
    /// Keys on which all queried replicas agree.
    pub(super) agreed: KeyList,
    /// Keys on which they disagree, including keys that some do not have.
    pub(super) disputed: KeyList,
    /// The cursor up to which all members have reported.
    pub(super) next: u64,
    /// The approximate number of keys examined.
    pub(super) examined: usize,
}

/// One member's report of one key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct KeyReport<'a> {
    cursor: u64,
    key: &'a [u8],
    node: NodeNumber,
    hash: u64,
}

/// Merges the members' pages for a cursor range, up to the smallest cursor at which one of them stopped.
///
/// # Errors
/// Fails if the keys exceed the byte limit of a list.
pub(super) fn merge_pages(
    database: Database,
    consumer: PageConsumer,
    page: &[MemberPage],
    range: Range<u64>,
    topology: &Topology,
) -> Result<MergedPage, Failure> {
    let end_of = |page: &MemberPage| if page.next == 0 { range.end } else { page.next.min(range.end) };
    let next = page.iter().map(end_of).min().unwrap_or(range.end);
    let examined = page.iter().filter(|page| end_of(page) == next).map(|page| page.examined).max().unwrap_or(0);
    let mut reports: Vec<KeyReport<'_>> = Vec::with_capacity(page.iter().map(|page| page.keys.len()).sum());
    for page in page {
        let marked = page.keys.iter().zip(&page.hashes);
        reports.extend(marked.filter_map(|(span, mark)| {
            let key = span.of(&page.bytes);
            let cursor = cursor_for_key(database, key);
            (range.start..next).contains(&cursor).then_some(KeyReport { cursor, key, node: page.node, hash: *mark })
        }));
    }
    reports.sort_unstable();
    let mut merged = MergedPage { agreed: KeyList::default(), disputed: KeyList::default(), next, examined };
    let mut asked: Option<(PartitionId, Vec<NodeNumber>)> = None;
    for reports in reports.chunk_by(|one, other| one.key == other.key) {
        let Some(KeyReport { key, hash: mark, .. }) = reports.first() else { continue };
        let partition = topology.layout().partition_of(slot_of(database, key));
        if asked.as_ref().is_none_or(|(known, _)| *known != partition) {
            let members =
                page.iter().map(|page| page.node).filter(|node| topology.partition(partition).includes(*node));
            asked = Some((partition, members.collect()));
        }
        let members = asked.as_ref().map_or(&[][..], |(_, members)| members);
        let count = reports.iter().filter(|report| members.contains(&report.node)).count();
        let is_same =
            reports.len() == count && count == members.len() && reports.iter().all(|report| report.hash == *mark);
        let keys = if is_same { &mut merged.agreed } else { &mut merged.disputed };
        if count > 0 && !(is_same && consumer.is_tombstone(*mark)) {
            keys.push(key)?;
        }
    }
    Ok(merged)
}
