//! The registrations that a leader holds: which nodes have clients that wait for its keys, and for how long.
//!
//! Storing a record, or changing a registration, makes the key *due*. The coordinator then reads the key, and wakes the
//! [candidates](Registrations::take_candidates) for which it has something.
//!
//! Invariant: a key is read after its registration is stored. The key's lock orders each write either before that read,
//! which then sees it, or after it, in which case the write finds the registration.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::NodeNumber;
use tokio::time::Instant;

use crate::replica::blocked_clients::{Awaited, BlockedClients, Demand, Interest};

/// A registration that is not renewed for this long is dropped.
const LEASE: Duration = Duration::from_secs(10);
/// For this long after a wake-up, the element is assumed to be on its way to the woken client.
const ATTEMPT_TIME: Duration = Duration::from_millis(100);
/// Maximum memory for registrations. Further ones are ignored, which leaves their clients to the periodic check.
const MAX_BYTES: usize = 64 << 20;
/// The memory counted for a registration, in addition to its key and group.
const OVERHEAD_BYTES: usize = 256;

/// One node's interest in a key.
struct Registration {
    node: NodeNumber,
    awaited: Awaited,
    demand: Demand,
    renewed: Instant,
    /// When the node was woken, if it has not registered again since.
    woken: Option<Instant>,
}

impl Registration {
    fn is(&self, node: NodeNumber, interest: &Interest) -> bool {
        self.node == node && self.awaited == interest.awaited
    }

    fn demand_at(&self, now: Instant) -> Demand {
        let waited = self.demand.waited.saturating_add(now.saturating_duration_since(self.renewed));
        Demand { waited, ..self.demand }
    }

    fn bytes(&self, cell: &[u8]) -> usize {
        OVERHEAD_BYTES + cell.len() + self.awaited.group().map_or(0, <[u8]>::len)
    }
}

/// Why a key is due. A write takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DueReason {
    /// A registration was added, changed or cancelled.
    Registered,
    /// A record was stored.
    Written,
}

/// A node to wake if the key has something for it.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) node: NodeNumber,
    pub(crate) interest: Interest,
    pub(crate) demand: Demand,
    /// The number of other nodes that were just woken for the same interest.
    pub(crate) trying: usize,
}

/// The registrations of all nodes, this one included.
#[derive(Default)]
pub(crate) struct Registrations {
    /// By engine key.
    keys: BTreeMap<Vec<u8>, Vec<Registration>>,
    /// A subset of `keys`.
    due: BTreeMap<Vec<u8>, DueReason>,
    count: usize,
    bytes: usize,
}

impl Registrations {
    /// Adds or replaces a registration, and restarts its lease.
    pub(crate) fn insert(&mut self, node: NodeNumber, interest: &Interest, demand: Demand, now: Instant) {
        let new = Registration { node, awaited: interest.awaited.clone(), demand, renewed: now, woken: None };
        if let Some(known) = self.find(node, interest) {
            *known = new;
        } else if self.bytes + new.bytes(&interest.cell) <= MAX_BYTES {
            self.count += 1;
            self.bytes += new.bytes(&interest.cell);
            self.keys.entry(interest.cell.clone()).or_insert_with(|| Vec::with_capacity(1)).push(new);
        }
    }

    /// Removes a registration.
    pub(crate) fn remove(&mut self, node: NodeNumber, interest: &Interest) {
        self.remove_if(&interest.cell, |known| known.is(node, interest));
    }

    /// Removes the registrations whose lease has ended.
    pub(crate) fn expire(&mut self, now: Instant) {
        let is_expired = |known: &Registration| known.renewed + LEASE <= now;
        let cells = self.keys.iter().filter(|(_, known)| known.iter().any(is_expired)).map(|(cell, _)| cell.clone());
        for cell in cells.collect::<Vec<_>>() {
            self.remove_if(&cell, is_expired);
        }
    }

    /// Makes an engine key due, if it has registrations.
    pub(crate) fn mark_due(&mut self, cell: &[u8], reason: DueReason) {
        if let Some(known) = self.due.get_mut(cell) {
            *known = reason.max(*known);
        } else if self.keys.contains_key(cell) {
            self.due.insert(cell.to_vec(), reason);
        }
    }

    /// Records that a node was woken. It is no candidate until it registers again.
    pub(crate) fn mark_woken(&mut self, node: NodeNumber, interest: &Interest, now: Instant) {
        if let Some(known) = self.find(node, interest) {
            known.woken = Some(now);
        }
    }

    /// Returns the candidates of the due keys: every node with XREAD clients and, of the nodes whose clients compete,
    /// the one that has waited longest. While a competitor is trying, only a write makes another one a candidate;
    /// otherwise a newcomer would race it for the same element.
    pub(crate) fn take_candidates(&mut self, now: Instant) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for (cell, reason) in std::mem::take(&mut self.due) {
            let mut by_awaited = BTreeMap::<&Awaited, Vec<&Registration>>::new();
            for known in self.keys.get(&cell).into_iter().flatten() {
                by_awaited.entry(&known.awaited).or_default().push(known);
            }
            for (awaited, mut chosen) in by_awaited {
                let trying =
                    chosen.iter().filter_map(|known| known.woken).filter(|woken| now < *woken + ATTEMPT_TIME).count();
                chosen.retain(|known| known.woken.is_none());
                if awaited.is_consumed() {
                    let longest = chosen.iter().copied().max_by_key(|known| known.demand_at(now).waited);
                    chosen =
                        if trying == 0 || reason == DueReason::Written { Vec::from_iter(longest) } else { Vec::new() };
                }
                candidates.extend(chosen.into_iter().map(|known| Candidate {
                    node: known.node,
                    interest: Interest { cell: cell.clone(), awaited: awaited.clone() },
                    demand: known.demand_at(now),
                    trying,
                }));
            }
        }
        candidates
    }

    fn find(&mut self, node: NodeNumber, interest: &Interest) -> Option<&mut Registration> {
        self.keys.get_mut(&interest.cell)?.iter_mut().find(|known| known.is(node, interest))
    }

    fn remove_if(&mut self, cell: &[u8], is_removed: impl Fn(&Registration) -> bool) {
        let Some(known) = self.keys.get_mut(cell) else { return };
        for removed in known.iter().filter(|known| is_removed(known)) {
            self.count -= 1;
            self.bytes -= removed.bytes(cell);
        }
        known.retain(|known| !is_removed(known));
        if known.is_empty() {
            self.keys.remove(cell);
            self.due.remove(cell);
        }
    }
}

impl BlockedClients {
    /// The number of registrations that this node holds as a leader.
    #[must_use]
    pub fn registration_count(&self) -> usize {
        self.registrations.lock().count
    }

    /// Runs `change` on the registrations. It must not take another lock.
    pub(crate) fn with_registrations<T>(&self, change: impl FnOnce(&mut Registrations) -> T) -> T {
        let mut registrations = self.registrations.lock();
        let was_empty = registrations.count == 0;
        let was_due = !registrations.due.is_empty();
        let result = change(&mut registrations);
        if was_empty && registrations.count > 0 {
            self.count.fetch_add(1, Ordering::Relaxed);
        } else if !was_empty && registrations.count == 0 {
            self.count.fetch_sub(1, Ordering::Relaxed);
        }
        if !was_due && !registrations.due.is_empty() {
            self.keys_due.notify_one();
        }
        result
    }

    /// Waits until keys are due, and returns their candidates.
    pub(crate) async fn next_candidates(&self) -> Vec<Candidate> {
        self.keys_due.notified().await;
        self.registrations.lock().take_candidates(Instant::now())
    }

    /// Reports that a record which may concern blocked clients is being stored at the engine key `cell`.
    pub(in crate::replica) fn record_stored(&self, cell: &[u8]) {
        self.with_registrations(|registrations| registrations.mark_due(cell, DueReason::Written));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use annulus_base::types::NodeNumber;
    use tokio::time::Instant;

    use super::{ATTEMPT_TIME, DueReason, LEASE, MAX_BYTES, Registrations};
    use crate::replica::blocked_clients::{Awaited, Demand, Interest};

    fn register(table: &mut Registrations, node: u16, interest: &Interest, waited_ms: u64, now: Instant) {
        let demand = Demand { waited: Duration::from_millis(waited_ms), ..Demand::default() };
        table.insert(NodeNumber(node), interest, demand, now);
    }

    /// Wakes the candidates of the key `k`, and returns their nodes.
    fn wake(table: &mut Registrations, reason: DueReason, now: Instant) -> Vec<u16> {
        table.mark_due(b"k", reason);
        let candidates = table.take_candidates(now);
        candidates.iter().for_each(|candidate| table.mark_woken(candidate.node, &candidate.interest, now));
        candidates.iter().map(|candidate| candidate.node.0).collect()
    }

    #[test]
    fn each_write_wakes_the_competitor_that_has_waited_longest() {
        let mut table = Registrations::default();
        let start = Instant::now();
        let list = Interest { cell: b"k".to_vec(), awaited: Awaited::List };
        let now = start + Duration::from_secs(1);
        register(&mut table, 1, &list, 0, start);
        register(&mut table, 2, &list, 1500, now);
        register(&mut table, 3, &list, 500, now);
        assert_eq!(wake(&mut table, DueReason::Written, now), [2]);
        assert!(wake(&mut table, DueReason::Registered, now).is_empty(), "node 2 is still trying");
        assert_eq!(wake(&mut table, DueReason::Written, now), [1]);
        assert_eq!(wake(&mut table, DueReason::Registered, now + ATTEMPT_TIME), [3]);
        assert!(wake(&mut table, DueReason::Written, now).is_empty());
    }

    #[test]
    fn a_write_wakes_all_readers_of_a_stream_and_one_consumer_per_group() {
        let mut table = Registrations::default();
        let now = Instant::now();
        let group = |name: &[u8]| Awaited::Group(name.to_vec());
        for (node, awaited) in (1..).zip([Awaited::Entries, Awaited::Entries, group(b"g"), group(b"g"), group(b"h")]) {
            register(&mut table, node, &Interest { cell: b"k".to_vec(), awaited }, u64::from(node), now);
        }
        assert_eq!(wake(&mut table, DueReason::Written, now), [1, 2, 4, 5]);
    }

    #[test]
    fn registrations_are_bounded_and_expire() {
        let mut table = Registrations::default();
        let start = Instant::now();
        let long = |byte: u8| Interest { cell: vec![byte; MAX_BYTES / 4], awaited: Awaited::List };
        (0..5).for_each(|byte| register(&mut table, 1, &long(byte), 0, start));
        assert_eq!(table.count, 3);
        register(&mut table, 1, &long(0), 0, start + LEASE / 2);
        table.expire(start + LEASE);
        assert_eq!(table.count, 1, "a full table still renews");
        table.mark_due(&long(0).cell, DueReason::Written);
        table.remove(NodeNumber(1), &long(0));
        assert_eq!((table.count, table.bytes, table.keys.len(), table.due.len()), (0, 0, 0, 0));
    }
}
