//! The engine's API for [images](crate::image). An install takes these steps while the writes of its partitions stall:
//!
//! 1. A range drop removes what the partitions have.
//! 2. The memtable is flushed. *Breaks otherwise:* a start replays the drop, which clears the images' counts.
//! 3. The images' tables get LSNs from that of the drop on, so that it does not hide them, and later drops do.
//! 4. One manifest edit installs all tables, and adds their keys to the counts of the last flush.
//! 5. The counts and hashes in memory are updated.
//!
//! Invariant: a crash leaves the partitions as they were, all empty, or with all images.
//!
//! Images are not supported during an exclusive lock, which only standalone nodes take.

use std::ops::Range;
use std::sync::Arc;

use annulus_base::types::{Lsn, PartitionId};
use annulus_env::Priority;

use crate::engine::recent::skipped_tables;
use crate::engine::{Engine, EngineShared};
use crate::error::Error;
use crate::image::{Image, ImageError, ImageExport, ImageImport, ImageScope, ShardCopy};
use crate::saved_hashes::SavedHashes;
use crate::table::KeyBounds;
use crate::types::Verdict;

/// An export copies a shard's active entries under its lock. If they exceed this fraction of a memtable, it freezes them instead.
const COPIED_FRACTION: u64 = 64;

impl Engine {
    /// Begins an image with every write of `partitions` that finished before the call, all of which are then durable. Once it is
    /// installed, [`Engine::scan_after`] can skip what it could skip here for `old_until`. Blocks, so call it only on the pool.
    ///
    /// # Errors
    /// The disk is full or failed.
    ///
    /// # Panics
    /// If `partitions` is empty, or the layout lacks one of them.
    pub fn export_image(&self, partitions: Range<PartitionId>, old_until: Lsn) -> Result<ImageExport, Error> {
        let shared = &*self.shared;
        let scope = ImageScope::new(shared.options.layout, partitions);
        let range = scope.keys();
        let (view, shards) = {
            // Each of these changes the counts and the entries at different moments.
            let _no_repair = shared.corrupt_tables.repair_lock.lock();
            let _no_drop = shared.drop_lock.lock();
            let mut flusher = shared.flusher.lock();
            let limit = shared.options.memtable_bytes / COPIED_FRACTION;
            if scope.shards().any(|index| ShardCopy::would_exceed(&shared.shard(index).lock(), limit)) {
                let active = shared.end_generation(true, &mut flusher)?;
                scope.shards().for_each(|index| shared.shard(index).lock().rotate(active));
                shared.wake_flush();
            }
            // The tables come first, as for a read view.
            let view = shared.view();
            let copy = |index| ShardCopy::new(&mut shared.shard(index).lock(), &range.to);
            (view, scope.shards().map(copy).collect())
        };
        self.sync_to(self.appended())?;
        let span = KeyBounds { from: &range.from, to: Some(&range.to) };
        let runs: Vec<Vec<_>> =
            view.runs().map(|run| run.overlapping(span).iter().map(|it| &it.info).collect()).collect();
        Ok(ImageExport::new(&scope, &view, shards, &skipped_tables(&runs, old_until)))
    }

    /// Begins to receive an image of `partitions`.
    ///
    /// # Panics
    /// If `partitions` is empty, or the layout lacks one of them.
    #[must_use]
    pub fn begin_import(&self, partitions: Range<PartitionId>) -> ImageImport {
        ImageImport::new(&self.shared.tables, ImageScope::new(self.shared.options.layout, partitions))
    }

    /// Verifies the next piece of an image, and writes it to files that are not part of the store yet. Blocks, so call it only
    /// on the pool.
    ///
    /// # Errors
    /// The piece is not valid, or the disk is full or failed. The image's files are removed.
    ///
    /// # Panics
    /// If another engine has begun `import`.
    pub fn import_piece(&self, import: ImageImport, piece: &[u8]) -> Result<ImageImport, ImageError> {
        let shared = &*self.shared;
        shared.check_room_for_image()?;
        import.add(&shared.tables, &*shared.filter, piece).inspect_err(|error| {
            if let ImageError::Storage(error) = error {
                shared.image_failed(error);
            }
        })
    }

    /// Replaces the partitions of `images` with them, durably, if `is_wanted` agrees. That is called once their writes stall,
    /// and no range is dropped from then until the end. Each call flushes the memtable, so install small images together.
    /// Blocks, so call it only on the pool.
    ///
    /// Returns an LSN that stands for `old_until` of the exports, or `None` if `is_wanted` has refused.
    ///
    /// The due index gets no entries. It is ordered by time, so a source cannot find those of a partition. The owner of the
    /// records has to scan them for that.
    ///
    /// # Errors
    /// The disk is full or failed, or a table could not be read. The partitions are unchanged or all empty.
    ///
    /// # Panics
    /// If there is no image, the images do not ascend, or another engine has received one.
    pub fn install_images(
        &self,
        mut images: Vec<Image>,
        is_wanted: &mut dyn FnMut() -> bool,
    ) -> Result<Option<Lsn>, Error> {
        let shared = &*self.shared;
        let shards: Vec<usize> = images.iter().flat_map(|image| image.scope.shards()).collect();
        assert!(!shards.is_empty() && shards.is_sorted_by(|one, next| one < next), "images ascend");
        assert!(
            images.iter().all(|it| Arc::ptr_eq(&it.context, shared.tables.context())),
            "an image stays with its engine"
        );
        let _no_repair = shared.corrupt_tables.repair_lock.lock();
        shared.check_room_for_image()?;
        // These two take long, and leave little to do while the writes stall.
        Priority::Low.for_io(|| shared.tables.split_around(&images)).inspect_err(|error| shared.image_failed(error))?;
        self.freeze()?;
        let _no_drop = shared.drop_lock.lock();
        shards.iter().for_each(|index| shared.shard(*index).lock().block_writes());
        let installed = is_wanted().then(|| self.replace_shards(&shards, &mut images)).transpose();
        shards.iter().for_each(|index| shared.shard(*index).lock().unblock_writes());
        installed
    }

    fn replace_shards(&self, shards: &[usize], images: &mut [Image]) -> Result<Lsn, Error> {
        let shared = &*self.shared;
        shared.record_unlogged(shards.iter().copied());
        let dropped = self.drop_in_shards(shards, &mut || images.iter().map(|image| image.scope.keys()).collect())?;
        let dropped = dropped.expect("there is an image");
        shared.save_key_counts()?;
        shared.add_images(images, dropped).inspect_err(|error| shared.image_failed(error))?;
        Ok(dropped)
    }
}

impl EngineShared {
    fn check_room_for_image(&self) -> Result<(), Error> {
        self.wal.rejection().map_or_else(|| self.admit(Verdict::Put), Err)?;
        self.tables.check_room_for_image()
    }

    /// Runs steps 3 to 5.
    fn add_images(&self, images: &mut [Image], dropped: Lsn) -> Result<(), Error> {
        images.iter_mut().try_for_each(|image| self.tables.set_image_lsns(image, dropped))?;
        let summaries = images.iter().flat_map(|image| image.scope.shards().zip(&image.summaries));
        let added: Vec<_> = summaries.map(|(index, summary)| (index, summary.counts.clone())).collect();
        // No flush may begin or end from the edit on, or it would save counts without the new keys.
        let mut flusher = loop {
            self.tables.make_room_for(images)?;
            let flusher = self.flusher.lock();
            if let Some(error @ Error::Poisoned { .. }) = self.wal.rejection() {
                return Err(error);
            }
            let counts = self.tables.saved_counts()?.encode_with(&added);
            let hashes = self.hashes_with_images(images);
            if self.tables.commit_images(images, &counts, &hashes)? {
                break flusher;
            }
        };
        for image in images {
            let range = image.scope.keys();
            for (index, summary) in image.scope.shards().zip(image.summaries.drain(..)) {
                self.shard(index).lock().count_image(&range, &summary.counts, summary.hashes);
                summary.counts.databases().into_iter().for_each(|(database, keys)| self.count_keys(database, keys));
            }
        }
        // Callers take an unchanged end of the WAL for an unchanged store.
        self.wal.append_marker();
        self.renew_flush_counts(&mut flusher);
        self.update_space_state(&mut flusher);
        self.wakers.get().inspect(|wakes| wakes.compaction.wake());
        Ok(())
    }

    /// The hashes of the tables once they include `images`. The caller holds the flusher's lock.
    fn hashes_with_images(&self, images: &[Image]) -> SavedHashes {
        let mut saved = self.tables.saved_hashes();
        for (index, summary) in images.iter().flat_map(|image| image.scope.shards().zip(&image.summaries)) {
            let partition = PartitionId(index as u16);
            match &summary.hashes {
                Some(leaves) => saved.partitions.insert(partition, leaves.clone()),
                None => saved.partitions.remove(&partition),
            };
        }
        saved
    }

    /// A full disk or a damaged table fails only the image.
    fn image_failed(&self, error: &Error) {
        let is_damage =
            error.unreadable_path().is_some_and(|path| self.corrupt_tables.errors.lock().contains_key(path));
        if !is_damage && !matches!(error, Error::Full { .. }) {
            self.poison(error);
        }
    }
}
