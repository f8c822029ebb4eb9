//! The engine's API for the sizes of partitions: see [`crate::live_bytes`].

use annulus_base::types::PartitionId;

use crate::engine::Engine;
use crate::error::Error;
use crate::live_bytes::{EntrySize, LiveBytes};
use crate::types::{ScanLimit, ScanRange};

impl Engine {
    /// Starts counting the size of each partition, with the function that was passed first. [`Engine::measure_existing`]
    /// adds the existing entries.
    pub fn enable_live_bytes(&self, size_of: EntrySize) {
        let size_of = *self.shared.entry_size.get_or_init(|| size_of);
        for shard in &self.shared.shards {
            shard.0.lock().live_bytes.get_or_insert_with(|| Box::new(LiveBytes::new(size_of)));
        }
    }

    /// Stops counting the sizes of partitions.
    pub fn disable_live_bytes(&self) {
        self.shared.shards.iter().for_each(|shard| shard.0.lock().live_bytes = None);
    }

    /// Reads the next page of a partition's initial scan, which starts again after a range drop. Returns the bytes read,
    /// or `None` if nothing is left to read. Blocks, so call it only on the pool, and on one thread at a time.
    ///
    /// What cannot be read is left out, and the partition is scanned again after the repair.
    ///
    /// # Errors
    /// Damage is no error. The result keeps the type that released programs expect.
    ///
    /// # Panics
    /// If the layout has no such partition.
    pub fn measure_existing(&self, partition: PartitionId, limit: ScanLimit) -> Result<Option<usize>, Error> {
        let shard = self.shared.shard(usize::from(partition.0));
        self.remeasure_if_repaired(partition);
        let position = shard.lock().live_bytes.as_mut().and_then(|live| live.begin_page());
        let Some((position, size_of)) = position.zip(self.shared.entry_size.get()) else { return Ok(None) };
        let bound = |partition: u16| (partition << self.shared.slot_shift).to_be_bytes().to_vec();
        let range = ScanRange { from: position.max(bound(partition.0)), to: bound(partition.0 + 1) };
        let (mut found, mut bytes) = (Vec::new(), 0);
        let page = self.scan_readable(&range, limit, &mut |key, record| {
            bytes += key.len() + record.len();
            let size = size_of(key, record);
            if size > 0 {
                found.push((key.to_vec(), size));
            }
        });
        let mut shard = shard.lock();
        // An ingest may have installed entries that it has yet to count. The page is then read again.
        let is_ingesting = shard.ingest.is_some();
        let Some(live) = &mut shard.live_bytes else { return Ok(None) };
        live.has_gaps |= page.has_gaps;
        if is_ingesting {
            live.abandon_page()
        } else {
            live.end_page(page.next, &found)
        }
        Ok(Some(bytes))
    }

    fn remeasure_if_repaired(&self, partition: PartitionId) {
        let shard = self.shared.shard(usize::from(partition.0));
        let has_gaps = shard.lock().live_bytes.as_ref().is_some_and(|live| live.has_gaps);
        if has_gaps
            && self.damage().is_empty()
            && let Some(live) = &mut shard.lock().live_bytes
        {
            live.restart_scan();
        }
    }

    /// The size of a partition as far as it has been scanned, and whether that is all of it.
    ///
    /// # Panics
    /// If the layout has no such partition.
    #[must_use]
    pub fn live_bytes(&self, partition: PartitionId) -> (u64, bool) {
        let shard = self.shared.shard(usize::from(partition.0)).lock();
        let Some(live) = &shard.live_bytes else { return (0, false) };
        let (bytes, is_complete) = live.total();
        let has_gaps = live.has_gaps;
        drop(shard);
        (bytes, is_complete && !(has_gaps && self.damage().is_empty()))
    }

    /// The number of a partition's keys in the databases of clients, and how many of them expire.
    ///
    /// # Panics
    /// If the layout has no such partition.
    #[must_use]
    pub fn client_keys(&self, partition: PartitionId) -> (u64, u64) {
        self.shared.shard(usize::from(partition.0)).lock().key_counts().client_keys()
    }
}
