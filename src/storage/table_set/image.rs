//! Places the tables of images, in ranges that have been dropped.
//!
//! Each run keeps its level, so the store takes the shape of the source and compaction has no more to do than it had there.
//! From level 2 down a level has one run, whose tables may still reach into the ranges. Those are split before the drop, while writes go on.

use std::sync::Arc;

use annulus_base::types::Lsn;

use crate::cursor::Cursor as _;
use crate::error::Error;
use crate::image::Image;
use crate::manifest::{ManifestEdit, PlacedTable};
use crate::range_drop::TableAge;
use crate::run::{Run, RunCursor};
use crate::saved_hashes::SavedHashes;
use crate::table::{Compression, KeyBounds, ReadPattern, RunWriter, Table, set_lsn, table_path};
use crate::table_set::{LiveManifest, TableSet};
use crate::types::ScanRange;
use crate::view::TableView;

fn overlapping<'a>(run: &'a Run, range: &ScanRange) -> &'a [Arc<Table>] {
    run.overlapping(KeyBounds { from: &range.from, to: Some(&range.to) })
}

impl TableSet {
    /// Creates a writer for tables of an image. They get their LSN when they are installed.
    pub(crate) fn image_writer(&self, level: u8) -> RunWriter {
        let compression = if level == 1 { Compression::FAST } else { Compression::Zstd(1) };
        self.shared.run_writer((level, compression), TableAge { max_lsn: Lsn(0), cleaned: 0 })
    }

    /// Fails with `Full` unless the disk has room beyond its reserve.
    pub(crate) fn check_room_for_image(&self) -> Result<(), Error> {
        self.shared.check_free(self.shared.options.reserved_disk_bytes())
    }

    /// Gives the recent tables of `image` the LSN of the last flush, and the others `old`.
    pub(crate) fn set_image_lsns(&self, image: &mut Image, old: Lsn) -> Result<(), Error> {
        let (context, recent) = (self.context(), self.flushed_to());
        for table in image.runs.iter_mut().flat_map(|run| &mut run.tables) {
            let info = &mut table.info;
            info.max_lsn = if table.is_recent { recent } else { old };
            set_lsn(&*context.disk, &table_path(&context.dir, info.number), info.bytes, info.max_lsn)?;
        }
        Ok(())
    }

    /// Splits the tables that are in the way of `images` at their bounds, so that the drop removes whole tables. The images ascend.
    pub(crate) fn split_around(&self, images: &[Image]) -> Result<(), Error> {
        self.rewrite_obstacles(images, true)
    }

    /// Rewrites the tables that are still in the way of `images` after the drop.
    pub(crate) fn make_room_for(&self, images: &[Image]) -> Result<(), Error> {
        self.rewrite_obstacles(images, false)
    }

    fn rewrite_obstacles(&self, images: &[Image], keeps_ranges: bool) -> Result<(), Error> {
        let ranges: Vec<_> = images.iter().map(|image| image.scope.keys()).collect();
        for (image, range) in images.iter().zip(&ranges) {
            let is_obstacle =
                |table: &&Arc<Table>| !keeps_ranges || table.info.first < range.from || table.info.last >= range.to;
            for level in image.runs.iter().map(|run| run.level).filter(|level| *level > 1) {
                loop {
                    let view = self.view();
                    let run = view.levels[usize::from(level)].first();
                    let Some(table) = run.and_then(|run| overlapping(run, range).iter().find(is_obstacle)) else {
                        break;
                    };
                    self.split_table(&view, table, level, &ranges, keeps_ranges)?;
                }
            }
        }
        Ok(())
    }

    /// Replaces `table` with tables that cross no bound of `ranges`, unless compaction changes it meanwhile.
    fn split_table(
        &self,
        view: &TableView,
        table: &Arc<Table>,
        level: u8,
        ranges: &[ScanRange],
        keeps_ranges: bool,
    ) -> Result<(), Error> {
        let mut writer = self.shared.run_writer((level, Compression::Zstd(1)), table.info.age());
        let mut from = &[][..];
        let bounds =
            ranges.iter().flat_map(|range| [(Some(&range.from[..]), true), (Some(&range.to[..]), keeps_ranges)]);
        for (to, is_kept) in bounds.chain([(None, true)]) {
            if is_kept && *from <= *table.info.last && to.is_none_or(|to| from < to && *table.info.first < *to) {
                let part = KeyBounds { from, to };
                let mut entries = RunCursor::new(std::slice::from_ref(table), &view.drops, (part, ReadPattern::Once));
                while entries.advance()? {
                    writer.add(entries.key(), entries.value())?;
                }
                writer.end_table()?;
            }
            from = to.unwrap_or(from);
        }
        let mut added: Vec<_> = writer.finish()?.into_iter().map(|info| PlacedTable { level, run: 0, info }).collect();
        let old = &table.info;
        let expiring_share = old.expiring_bytes as f64 / old.bytes as f64;
        added.iter_mut().for_each(|new| new.info.expiring_bytes = (new.info.bytes as f64 * expiring_share) as u64);
        let is_unchanged = |manifest: &LiveManifest| {
            manifest.state.tables.get(&old.number).is_some_and(|it| it.level == level && it.info.first == old.first)
        };
        let edit = ManifestEdit { added, removed: vec![old.number], ..ManifestEdit::default() };
        self.shared.commit_if(edit, &is_unchanged).map(drop)
    }

    /// Installs the tables of `images` together with the encoded `counts` and the `hashes`, which replace those of the last flush. Returns
    /// `false`, and changes nothing, if a compaction has just put a table in their way.
    pub(crate) fn commit_images(
        &self,
        images: &mut [Image],
        counts: &[u8],
        hashes: &SavedHashes,
    ) -> Result<bool, Error> {
        let shared = &*self.shared;
        let number = shared.next_number();
        let remove_counts = || shared.discard(&ManifestEdit { key_counts: Some(number), ..ManifestEdit::default() });
        shared.write_counts(number, counts, hashes).inspect_err(|_| remove_counts())?;
        let edit =
            ManifestEdit { added: self.place_images(images), key_counts: Some(number), ..ManifestEdit::default() };
        let mut is_abandoned = false;
        let committed = shared.commit_or(edit, &|_| true, &mut |_| is_abandoned = true);
        if is_abandoned {
            remove_counts();
        } else {
            // Even after an error, the manifest on disk may name the files.
            images.iter_mut().for_each(|image| image.runs.clear());
        }
        committed
    }

    /// The runs of level 1 go to the oldest ones that have room, so that their number does not grow with each image.
    fn place_images(&self, images: &[Image]) -> Vec<PlacedTable> {
        let view = self.view();
        let mut new_runs = Vec::new();
        let mut placed = Vec::new();
        for image in images {
            let range = image.scope.keys();
            let with_room = view.levels[1].iter().rev().filter(|run| overlapping(run, &range).is_empty());
            let mut numbers: Vec<_> = with_room.map(Run::number).chain(new_runs.iter().copied()).collect();
            numbers.reverse();
            for run in &image.runs {
                let new_run = || {
                    let number = self.shared.next_number();
                    new_runs.push(number);
                    number
                };
                let number = if run.level == 1 { numbers.pop().unwrap_or_else(new_run) } else { 0 };
                let place = |info| PlacedTable { level: run.level, run: number, info };
                placed.extend(run.tables.iter().map(|table| place(table.info.clone())));
            }
        }
        placed
    }
}
