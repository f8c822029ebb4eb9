//! Tracking for scripts, whose keys are known only once they have run.
//!
//! Invariant: every change that is reported between the start of a script and the registration of its keys is in
//! [`RecentChanges`], or else all its keys count as changed.

use std::collections::{BTreeMap, VecDeque};

use annulus_base::codec::{Reader, put_bytes};
use annulus_model::causality::Dot;

use crate::session::ClientId;

/// Maximum memory of the keys of one batch's scripts.
const MAX_SCRIPT_KEY_BYTES: usize = 4 << 20;
/// Maximum memory of the changes that a node keeps for its running scripts.
const MAX_RECENT_BYTES: usize = 16 << 20;
/// Memory of an entry of either, apart from its key.
const ENTRY_BYTES: usize = 64;

/// How a script has used a key. The numbers are part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyUse {
    Read = 0,
    Write = 1,
    /// Stands for the keys beyond the limit, and has no name.
    Omitted = 2,
}

/// The keys of the commands that the scripts of one batch have called.
#[derive(Debug, Default)]
pub struct ScriptKeys {
    /// Each with the number of entries before it.
    entries: BTreeMap<(KeyUse, Box<[u8]>), usize>,
    bytes: usize,
}

impl ScriptKeys {
    #[cold]
    pub(crate) fn add(&mut self, usage: KeyUse, key: &[u8]) {
        let is_full = self.bytes > MAX_SCRIPT_KEY_BYTES;
        let entry: (KeyUse, Box<[u8]>) =
            if is_full { (KeyUse::Omitted, Box::default()) } else { (usage, Box::from(key)) };
        let (position, bytes) = (self.entries.len(), ENTRY_BYTES + entry.1.len());
        if *self.entries.entry(entry).or_insert(position) == position {
            self.bytes += bytes;
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Discards all but the first `count` entries, because an attempt was rolled back.
    pub(crate) fn truncate(&mut self, count: usize) {
        if count < self.entries.len() {
            self.entries.retain(|_, position| *position < count);
            self.bytes = self.entries.keys().map(|(_, key)| ENTRY_BYTES + key.len()).sum();
        }
    }

    /// The entries in the order of their first use.
    pub(crate) fn in_order(&self) -> impl Iterator<Item = (KeyUse, &[u8])> {
        let mut entries = Vec::from_iter(&self.entries);
        entries.sort_unstable_by_key(|(_, position)| **position);
        entries.into_iter().map(|((usage, key), _)| (*usage, &**key))
    }

    /// Encodes each entry as its use, u8, and its key, prefixed.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (usage, key) in self.in_order() {
            out.push(usage as u8);
            put_bytes(&mut out, key);
        }
        out
    }

    /// Adds the entries of another node. Those that cannot be read count as omitted.
    pub(crate) fn add_encoded(&mut self, encoded: &[u8]) {
        let mut reader = Reader::new(encoded);
        while let Ok(number) = reader.u8() {
            let usage = [KeyUse::Read, KeyUse::Write].into_iter().find(|usage| *usage as u8 == number);
            let (Some(usage), Ok(key)) = (usage, reader.prefixed()) else { return self.add(KeyUse::Omitted, &[]) };
            self.add(usage, key);
        }
    }
}

/// A changed key, with its new version.
type Change = (Box<[u8]>, Option<Dot>);

/// The changes that were reported while scripts of tracking connections have been running.
#[derive(Default)]
pub(super) struct RecentChanges {
    changes: VecDeque<Change>,
    bytes: usize,
    /// The position of the first change.
    start: u64,
    /// The position at which each connection has begun its batch.
    running: BTreeMap<ClientId, u64>,
}

impl RecentChanges {
    pub(super) fn begin(&mut self, id: ClientId) {
        self.running.insert(id, self.start + self.changes.len() as u64);
    }

    pub(super) fn add(&mut self, key: &[u8], dot: Option<Dot>) {
        if self.running.is_empty() {
            return;
        }
        self.changes.push_back((key.into(), dot));
        self.bytes += ENTRY_BYTES + key.len();
        while self.bytes > MAX_RECENT_BYTES
            && let Some((oldest, _)) = self.changes.pop_front()
        {
            self.bytes -= ENTRY_BYTES + oldest.len();
            self.start += 1;
        }
    }

    /// Returns the changes since the connection `id` has begun, or `None` if some are unknown.
    pub(super) fn since(&self, id: ClientId) -> Option<impl Iterator<Item = &Change>> {
        let earlier = self.running.get(&id)?.checked_sub(self.start)?;
        Some(self.changes.iter().skip(earlier as usize))
    }

    pub(super) fn end(&mut self, id: ClientId) {
        if self.running.remove(&id).is_some() && self.running.is_empty() {
            *self = RecentChanges::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::codec::any_bytes;

    use super::{KeyUse, MAX_RECENT_BYTES, MAX_SCRIPT_KEY_BYTES, RecentChanges, ScriptKeys};
    use crate::session::ClientId;

    #[test]
    fn script_keys_keep_their_order_and_report_an_overflow() {
        let (mut keys, mut received) = (ScriptKeys::default(), ScriptKeys::default());
        [b"b", b"a", b"b"].into_iter().for_each(|key| keys.add(KeyUse::Write, key));
        keys.add(KeyUse::Read, &vec![0; MAX_SCRIPT_KEY_BYTES]);
        keys.add(KeyUse::Read, b"lost");
        received.add_encoded(&keys.encode());
        assert_eq!(received.in_order().last(), Some((KeyUse::Omitted, &b""[..])));
        keys.truncate(2);
        keys.add(KeyUse::Read, b"a");
        assert_eq!(keys.encode(), b"\x01\x01b\x01\x01a\0\x01a");
        any_bytes::check(vec![keys.encode()], |bytes| ScriptKeys::default().add_encoded(bytes));
    }

    #[test]
    fn a_script_gets_the_changes_since_its_start_or_none() {
        let (mut recent, first, second) = (RecentChanges::default(), ClientId(1), ClientId(2));
        let count = |recent: &RecentChanges, id| recent.since(id).map(Iterator::count);
        recent.add(b"before", None);
        recent.begin(first);
        recent.add(&vec![0; MAX_RECENT_BYTES / 2], None);
        recent.begin(second);
        assert_eq!((count(&recent, first), count(&recent, second)), (Some(1), Some(0)));
        recent.add(&vec![0; MAX_RECENT_BYTES / 2], None);
        assert_eq!((count(&recent, first), count(&recent, second)), (None, Some(1)));
        [first, second].into_iter().for_each(|id| recent.end(id));
        assert!(recent.changes.is_empty());
    }
}
