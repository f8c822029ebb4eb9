//! What the syncs of a partition have covered, if a member cannot read all of it.

use annulus_storage::ScanRange;

use crate::repair::anti_entropy::message::DiffResponse;
use crate::repair::anti_entropy::range_diff::RangeDiff;

/// What the member of one sync has reported about its copy.
#[derive(Default)]
pub(crate) struct PeerCopy {
    /// Whether it was quarantined.
    pub(crate) is_quarantined: bool,
    /// Whether its fence was below the purge floor, so that it may lack old records.
    pub(crate) is_below_floor: bool,
    /// Whether it has refused a record for its ballot or its missing base.
    pub(crate) has_refused: bool,
    /// The ranges of its partial responses.
    pub(crate) unreadable: Vec<ScanRange>,
}

impl PeerCopy {
    /// Notes a response to the current request of `diff`.
    pub(crate) fn add_response(&mut self, diff: &RangeDiff, answer: &DiffResponse<'_>) {
        self.is_quarantined |= answer.is_quarantined;
        self.is_below_floor |= answer.fence < diff.common().floor;
        if answer.is_partial {
            let range = diff.range_of(answer);
            match self.unreadable.last_mut() {
                Some(last) if (&last.from..=&last.to).contains(&&range.from) => last.to = range.to.max(last.to.clone()),
                _ => self.unreadable.push(range),
            }
        }
    }

    pub(crate) fn is_partial(&self) -> bool {
        !self.unreadable.is_empty()
    }
}

/// The keys of a partition that no member has been able to read so far.
#[derive(Clone, Default)]
pub(crate) struct MissingKeys {
    /// `None` stands for all keys.
    ranges: Option<Vec<ScanRange>>,
}

impl MissingKeys {
    /// For a replica that lacks only the keys in `ranges`.
    pub(crate) fn within(ranges: Vec<ScanRange>) -> MissingKeys {
        MissingKeys { ranges: Some(ranges) }
    }

    /// Removes the keys that a finished sync has covered.
    pub(crate) fn remove_covered(&mut self, copy: &PeerCopy) {
        let still_missing =
            |range: &ScanRange| Vec::from_iter(copy.unreadable.iter().filter_map(|it| it.intersection(range)));
        self.ranges = Some(match &self.ranges {
            Some(ranges) => ranges.iter().flat_map(still_missing).collect(),
            None => copy.unreadable.clone(),
        });
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ranges.as_ref().is_some_and(Vec::is_empty)
    }
}

#[cfg(test)]
mod tests {
    use annulus_storage::ScanRange;

    use super::{MissingKeys, PeerCopy};

    #[test]
    fn keys_are_missing_until_some_member_can_read_them() {
        let range = |from, to| ScanRange { from: vec![from], to: vec![to] };
        let mut missing = MissingKeys::default();
        for (unreadable, is_empty) in [(range(1, 5), false), (range(4, 9), false), (range(5, 6), true)] {
            missing.remove_covered(&PeerCopy { unreadable: vec![unreadable], ..PeerCopy::default() });
            assert_eq!(missing.is_empty(), is_empty);
        }
    }
}
