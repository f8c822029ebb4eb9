//! The commands queued between `MULTI` and `EXEC`, and the keys named by `WATCH`.
//!
//! Invariant: both are bounded in bytes, whatever a client queues or watches.

use std::collections::BTreeMap;

use annulus_base::types::{Args, Database, Span};
use annulus_kv::replica::{AbsentWatch, Fingerprint, WatchedKey};
use annulus_model::causality::Time;

/// Maximum bytes of a queue, including its index of commands and arguments.
pub(super) const MAX_QUEUE_BYTES: usize = 32 << 20;

/// Commands queued since `MULTI`, with their own copy of the arguments.
#[derive(Debug, Default)]
pub struct CommandQueue {
    bytes: Vec<u8>,
    spans: Vec<Span>,
    // End of each command's spans.
    ends: Vec<usize>,
    /// Whether a command was refused while being queued, so that `EXEC` replies `EXECABORT`.
    pub aborted: bool,
}

impl CommandQueue {
    /// Number of commands.
    #[must_use]
    pub(crate) fn count(&self) -> usize {
        self.ends.len()
    }

    /// Number of arguments of all commands.
    #[must_use]
    pub(crate) fn argument_count(&self) -> usize {
        self.spans.len()
    }

    /// Copies a command to the end of the queue. Returns `false` if the queue would exceed `MAX_QUEUE_BYTES`.
    #[must_use]
    pub(crate) fn push(&mut self, args: Args<'_>) -> bool {
        let bytes: usize = args.iter().map(<[u8]>::len).sum();
        let more = bytes + args.count() * size_of::<Span>() + size_of::<usize>();
        if self.used_bytes() + more > MAX_QUEUE_BYTES {
            return false;
        }
        self.push_unlimited(args);
        true
    }

    /// [`CommandQueue::push`] for a command that another node has already admitted.
    pub(crate) fn push_unlimited(&mut self, args: Args<'_>) {
        for arg in args.iter() {
            self.spans.push(Span { start: self.bytes.len() as u32, len: arg.len() as u32 });
            self.bytes.extend_from_slice(arg);
        }
        self.ends.push(self.spans.len());
    }

    /// Returns the bytes that the queue uses.
    #[must_use]
    pub(crate) fn used_bytes(&self) -> usize {
        self.bytes.len() + self.spans.len() * size_of::<Span>() + self.ends.len() * size_of::<usize>()
    }

    /// The arguments of command `index`.
    #[must_use]
    pub(crate) fn command(&self, index: usize) -> Args<'_> {
        let start = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        Args::new(&self.bytes, &self.spans[start..self.ends[index]])
    }
}

/// A watched key and its state when it was watched.
#[derive(Clone, Debug)]
pub(crate) struct Watched {
    /// Its database.
    pub database: Database,
    /// The key.
    pub key: Vec<u8>,
    /// The fingerprint of its record at the time of `WATCH`.
    pub fingerprint: Fingerprint,
    /// For an absent key, [`AbsentWatch::checked_until`].
    pub checked_until: Option<Time>,
}

impl Watched {
    pub(crate) fn as_key(&self) -> WatchedKey<'_> {
        WatchedKey { database: self.database, key: &self.key, fingerprint: self.fingerprint }
    }
}

/// Maximum bytes of one connection's watched keys.
const MAX_WATCHED_BYTES: usize = 32 << 20;
/// Bookkeeping bytes counted for each watched key.
const WATCH_OVERHEAD_BYTES: usize = 128;

/// The keys that a connection watches, each with its state at the first `WATCH`.
#[derive(Debug, Default)]
pub struct WatchList {
    keys: BTreeMap<(u8, Vec<u8>), (Fingerprint, Option<AbsentWatch>)>,
    bytes: usize,
    /// The number of `WATCH` commands that have begun and not succeeded.
    unfinished: usize,
}

impl WatchList {
    /// Records that a `WATCH` has begun.
    pub(crate) fn begin_watch(&mut self) {
        self.unfinished += 1;
    }

    /// Records that it has added all its keys.
    pub(crate) fn finish_watch(&mut self) {
        self.unfinished -= 1;
    }

    /// Whether the list has all keys that the client has asked to watch.
    #[must_use]
    pub(crate) fn is_complete(&self) -> bool {
        self.unfinished == 0
    }

    /// Adds a key unless it is already watched. Returns `false` if the list is full.
    #[must_use]
    pub(crate) fn add(&mut self, watched: Watched, absent: Option<AbsentWatch>) -> bool {
        let bytes = watched.key.len() + WATCH_OVERHEAD_BYTES;
        if self.bytes + bytes > MAX_WATCHED_BYTES {
            return self.keys.contains_key(&(watched.database.0, watched.key));
        }
        self.keys.entry((watched.database.0, watched.key)).or_insert_with(|| {
            self.bytes += bytes;
            (watched.fingerprint, absent)
        });
        true
    }

    /// Number of keys.
    #[must_use]
    pub(crate) fn count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the bytes that the list uses.
    #[must_use]
    pub(crate) fn used_bytes(&self) -> usize {
        self.bytes
    }

    /// Removes and returns all keys.
    pub(crate) fn take(&mut self) -> Vec<Watched> {
        let keys = std::mem::take(self).keys.into_iter();
        let watched = |((database, key), (seen, absent)): (_, (_, Option<AbsentWatch>))| Watched {
            database: Database(database),
            key,
            fingerprint: absent.as_ref().map_or(seen, AbsentWatch::certain_fingerprint),
            checked_until: absent.as_ref().map(AbsentWatch::checked_until),
        };
        keys.map(watched).collect()
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::{Args, Database, Span};
    use annulus_kv::replica::Fingerprint;
    use annulus_model::causality::Time;

    use super::{CommandQueue, WatchList, Watched};

    #[test]
    fn watch_keeps_first_fingerprint_and_is_bounded() {
        let mut list = WatchList::default();
        let watched = |key: Vec<u8>, hash| Watched {
            database: Database(0),
            key,
            fingerprint: Fingerprint { hash, newest: Time::from_ms(1) },
            checked_until: None,
        };
        assert!(list.add(watched(b"a".to_vec(), 1), None) && list.add(watched(b"a".to_vec(), 2), None));
        assert_eq!(list.count(), 1);
        let taken = (0..100_u8).take_while(|&index| list.add(watched(vec![index; 1 << 20], 1), None)).count();
        assert_eq!(taken, 31, "of 1 MB each");
        assert!(list.add(watched(vec![0; 1 << 20], 3), None), "it is watched already");
        assert_eq!(list.take().first().map(|watched| watched.fingerprint.hash), Some(1));
        assert!(list.count() == 0 && list.add(watched(vec![99; 1 << 20], 1), None));
    }

    #[test]
    fn empty_arguments_fill_a_queue_too() {
        let (mut queue, empty) = (CommandQueue::default(), vec![Span::default(); 1 << 20]);
        let taken = (0..100).take_while(|_| queue.push(Args::new(b"", &empty))).count();
        assert_eq!(taken, 3, "of 8 MB each");
    }

    #[test]
    fn queued_commands_keep_their_own_bytes() {
        let mut queue = CommandQueue::default();
        for text in ["GET a", "SET bb"] {
            let spans = [Span { start: 0, len: 3 }, Span { start: 4, len: text.len() as u32 - 4 }];
            assert!(queue.push(Args::new(text.as_bytes(), &spans)));
        }
        assert_eq!(queue.count(), 2);
        assert_eq!(queue.command(0).iter().collect::<Vec<_>>(), [&b"GET"[..], b"a"]);
        assert_eq!(queue.command(1).iter().collect::<Vec<_>>(), [&b"SET"[..], b"bb"]);
    }
}
