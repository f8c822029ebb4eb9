//! Reserves memory for what a connection keeps between its commands, and whose size its client chooses.
//!
//! A command reserves what it may add before it adds anything. The excess is released after its batch.

use std::sync::Arc;

use annulus_kv::coordinator::{ClientMemory, FREE_BYTES, MemoryUse, NoMemory, Reservation};

use crate::session::Session;

impl Session {
    /// The size of its names, subscriptions, tracking prefixes and fence.
    fn state_bytes(&self) -> usize {
        self.client.name_bytes()
            + self.subscriptions.as_ref().map_or(0, |subscriptions| subscriptions.bytes)
            + self.tracking.map_or(0, |tracking| tracking.prefix_bytes as usize)
            + self.fence.as_ref().map_or(0, |fence| fence.bytes())
    }

    /// Reserves memory for `bytes` more of those.
    ///
    /// # Errors
    /// The command must add nothing.
    pub(crate) fn reserve_state(&mut self, memory: &Arc<ClientMemory>, bytes: usize) -> Result<(), NoMemory> {
        let total = self.state_bytes() + bytes;
        if bytes == 0 || total <= FREE_BYTES {
            return Ok(());
        }
        self.state_memory.get_or_insert_with(|| Box::new(Reservation::new(memory, MemoryUse::Session))).try_grow(total)
    }

    /// Releases the memory that is reserved but not used.
    #[inline]
    pub(crate) fn release_unused_memory(&mut self) {
        if let Some(mut reservation) = self.state_memory.take() {
            let bytes = self.state_bytes();
            reservation.shrink_to(bytes);
            self.state_memory = (bytes > FREE_BYTES).then_some(reservation);
        }
    }
}
