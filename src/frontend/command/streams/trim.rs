//! How XADD and XTRIM remove the oldest entries, and what that does to the consumer groups' references to them.
//!
//! Source: the replies of Redis 8.8.

use annulus_model::collection::Unreadable;
use annulus_model::collection::stream::{GroupRow, PendingOwner, StreamChanges, StreamId, StreamTrim, StreamView};

use crate::command::error::Result;
use crate::command::streams::entries_in;
use crate::command::streams::references::Policy;

/// The size of the first page of entries or pending entries. Each further page is twice as large.
const FIRST_PAGE: usize = 16;

/// The options that trim a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TrimOptions {
    pub(super) trim: Option<StreamTrim>,
    /// For approximate trimming (`~`), the maximum number of entries to remove. 0 means no limit.
    pub(super) approximate_limit: Option<u64>,
    pub(super) policy: Option<Policy>,
}

impl TrimOptions {
    /// Removes entries, counting a new one with the ID `new` if there is one. Returns how many.
    pub(super) fn apply(
        self,
        stream: &StreamView<'_>,
        new: Option<StreamId>,
        changes: &mut StreamChanges,
    ) -> Result<usize> {
        let Some(trim) = self.trim else { return Ok(0) };
        let policy = self.policy.unwrap_or(Policy::KeepReferences);
        if policy == Policy::KeepReferences {
            changes.trimmed = stream.trim_count((trim, self.approximate_limit), new)?;
            return Ok(changes.trimmed);
        }
        // As in Redis, these two policies do not round to whole nodes.
        let limit = self.approximate_limit.filter(|limit| *limit > 0).map_or(usize::MAX, |limit| limit as usize);
        let excess = stream.trim_count((trim, None), new)?.min(limit);
        if excess == 0 {
            return Ok(0);
        }
        let groups = stream.groups()?;
        if policy == Policy::DeleteReferences {
            changes.trimmed = excess;
            groups.iter().try_for_each(|group| release_oldest(stream, group, excess, changes))?;
            return Ok(excess);
        }
        let Some(first_kept) = first_referenced(stream, &groups)? else {
            changes.trimmed = excess;
            return Ok(excess);
        };
        changes.trimmed = excess.min(stream.trim_count((StreamTrim::MinId(first_kept), None), new)?);
        let read_by_all = groups.iter().map(|group| group.last).min().unwrap_or(StreamId::MAX);
        let end = match trim {
            StreamTrim::MinId(first) => read_by_all.min(first.previous().unwrap_or_default()),
            StreamTrim::MaxLen(_) => read_by_all,
        };
        let search = Search { stream, groups: &groups, end, is_approximate: self.approximate_limit.is_some() };
        // Earlier trims may have left pending entries before the first entry.
        let start = first_kept.max(stream.totals()?.first);
        changes.removed = search.acknowledged(start, new, excess - changes.trimmed)?;
        Ok(changes.trimmed + changes.removed.len())
    }
}

/// Removes the group's pending entries that refer to the first `count` entries.
fn release_oldest(stream: &StreamView<'_>, group: &GroupRow, count: usize, changes: &mut StreamChanges) -> Result<()> {
    let owner = PendingOwner::Group(group.tag());
    let ranks = stream.pending_ranks(owner, (stream.totals()?.first, StreamId::MAX))?;
    for page in stream.pending_pages((owner, ranks), FIRST_PAGE) {
        let page = page?;
        let found = stream.find(&Vec::from_iter(page.iter().map(|row| row.id)))?;
        for entry in entries_in(&found)? {
            if stream.count_before(entry.id)? >= count {
                return Ok(());
            }
            let index = page.partition_point(|row| row.id < entry.id);
            changes.set_pending(page.get(index), None);
        }
    }
    Ok(())
}

/// Returns the lowest ID that some group has not read or not acknowledged.
fn first_referenced(stream: &StreamView<'_>, groups: &[GroupRow]) -> Result<Option<StreamId>> {
    let mut ids = Vec::new();
    for group in groups {
        let owner = PendingOwner::Group(group.tag());
        let oldest = stream.pending(owner, &stream.pending_ranks(owner, StreamId::ALL)?, 1)?;
        ids.extend(oldest.first().map(|row| row.id));
        ids.extend(group.last.next());
    }
    Ok(ids.into_iter().min())
}

/// A search for acknowledged entries among those that are still pending.
struct Search<'a> {
    stream: &'a StreamView<'a>,
    groups: &'a [GroupRow],
    /// The greatest ID that may be removed.
    end: StreamId,
    is_approximate: bool,
}

impl Search<'_> {
    /// Returns the IDs of the first `count` entries from `start` on that no group has pending, including a `new` one.
    fn acknowledged(&self, start: StreamId, new: Option<StreamId>, count: usize) -> Result<Vec<StreamId>> {
        let mut found = Vec::new();
        let mut next = Some(start);
        let mut page_size = FIRST_PAGE;
        while found.len() < count
            && let Some(from) = next.filter(|from| *from <= self.end)
        {
            if let Some(last) = self.end_of_pending_run(from)? {
                next = last.next();
                continue;
            }
            let page = self.stream.range((from, self.end), page_size, false)?;
            let mut ids: Vec<StreamId> = entries_in(&page)?.iter().map(|entry| entry.id).collect();
            let Some(&last) = ids.last() else { break };
            for group in self.groups {
                let owner = PendingOwner::Group(group.tag());
                let pending =
                    self.stream.pending(owner, &self.stream.pending_ranks(owner, (from, last))?, usize::MAX)?;
                ids.retain(|id| pending.binary_search_by_key(id, |row| row.id).is_err());
            }
            found.append(&mut ids);
            next = last.next();
            page_size = page_size.saturating_mul(2);
        }
        // Groups whose last ID is ahead of the stream will never read it.
        if let Some(new) = new
            && (start..=self.end).contains(&new)
            && !self.is_pending(new)?
        {
            found.push(new);
        }
        found.truncate(count);
        Ok(found)
    }

    fn is_pending(&self, id: StreamId) -> Result<bool> {
        for group in self.groups {
            if !self.stream.pending_ranks(PendingOwner::Group(group.tag()), (id, id))?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns an ID up to which one group has all entries from `from` on pending, if that spares reading a page.
    fn end_of_pending_run(&self, from: StreamId) -> Result<Option<StreamId>> {
        // This only compares counts. A pending entry that was deleted can hide an acknowledged one, which `~` may keep.
        // So may an exact trim after XSETID has lowered an ID: comparing all IDs would make XADD fail behind a large backlog.
        if !self.is_approximate && from <= self.stream.totals()?.max_deleted {
            return Ok(None);
        }
        let entries_before = self.stream.count_before(from)?;
        for group in self.groups {
            let owner = PendingOwner::Group(group.tag());
            let mut ranks = self.stream.pending_ranks(owner, (from, self.end))?;
            while ranks.len() >= FIRST_PAGE {
                let row = self.stream.pending(owner, &(ranks.end - 1..ranks.end), 1)?.pop().ok_or(Unreadable)?;
                if self.stream.count_before(row.id)? + 1 == entries_before + ranks.len() {
                    return Ok(Some(row.id));
                }
                ranks.end -= ranks.len() / 2;
            }
        }
        Ok(None)
    }
}
