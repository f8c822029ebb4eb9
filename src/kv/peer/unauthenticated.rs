//! Slots for unauthenticated connections, which are few and separate from those of members.
//!
//! Invariant: a new connection always gets a slot. When all are taken, the oldest connection of the address with the
//! most slots is evicted, so one machine that connects and stays silent cannot lock others out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The unauthenticated connections of one listener.
pub(super) struct HandshakeSlots {
    capacity: AtomicUsize,
    next: AtomicU64,
    occupied: Mutex<BTreeMap<u64, (IpAddr, CancellationToken)>>,
}

/// The slot of one connection, dropped when it has authenticated or closed.
pub(super) struct HandshakeSlot {
    slots: Arc<HandshakeSlots>,
    id: u64,
    eviction: CancellationToken,
}

impl HandshakeSlots {
    pub(super) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(HandshakeSlots { capacity: capacity.into(), next: AtomicU64::new(0), occupied: Mutex::default() })
    }

    /// Raises the number of slots to at least `slots`.
    pub(super) fn reserve(&self, slots: usize) {
        self.capacity.fetch_max(slots, Ordering::Relaxed);
    }

    /// Allocates a slot for a connection from `address`, evicting another if needed.
    pub(super) fn acquire(self: &Arc<Self>, address: IpAddr) -> HandshakeSlot {
        let mut occupied = self.occupied.lock();
        if occupied.len() >= self.capacity.load(Ordering::Relaxed)
            && let Some((_, eviction)) = eviction_victim(&occupied).and_then(|number| occupied.remove(&number))
        {
            eviction.cancel();
        }
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let eviction = CancellationToken::new();
        occupied.insert(number, (address, eviction.clone()));
        HandshakeSlot { slots: Arc::clone(self), id: number, eviction }
    }
}

/// Returns the oldest connection of the address with the most slots.
fn eviction_victim(occupied: &BTreeMap<u64, (IpAddr, CancellationToken)>) -> Option<u64> {
    let mut counts = BTreeMap::<IpAddr, usize>::new();
    occupied.values().for_each(|(address, _)| *counts.entry(*address).or_default() += 1);
    let most = counts.values().max()?;
    occupied.iter().find(|(_, (address, _))| counts.get(address) == Some(most)).map(|(number, _)| *number)
}

impl HandshakeSlot {
    /// Waits until the connection is evicted.
    pub(super) async fn evicted(&self) {
        self.eviction.cancelled().await;
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.slots.occupied.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::HandshakeSlots;

    #[test]
    fn oldest_connection_of_the_busiest_address_is_evicted() {
        let flooder = IpAddr::from([10, 0, 0, 1]);
        let member = IpAddr::from([10, 0, 0, 2]);
        let slots = HandshakeSlots::new(3);
        let first = slots.acquire(member);
        let flood: Vec<_> = (0..5).map(|_| slots.acquire(flooder)).collect();
        let evicted = flood.iter().map(|slot| slot.eviction.is_cancelled()).collect::<Vec<_>>();
        assert_eq!((evicted, first.eviction.is_cancelled()), (vec![true, true, true, false, false], false));
        drop(flood);
        assert_eq!(slots.occupied.lock().len(), 1);
    }
}
