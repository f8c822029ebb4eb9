//! Fills a step with the changes of its snapshot.

use std::sync::Arc;

use annulus_frontend::command::rdb::{ExpiryRewriter, Piece, REDIS_HASH, is_checkpoint, real};
use annulus_resp::parse_i64;

use crate::backup::error::{BackupError, Result};
use crate::backup::expiry::has_ttl_passed;
use crate::backup::key_reader::{KeyReader, StoredKey};
use crate::backup::location::Location;
use crate::backup::record::slot_of;
use crate::backup::restore_point::RestorePoint;
use crate::backup::snapshot::{Item, Snapshot};
use crate::backup::step::{Edit, RecordKind, StepRecord};
use crate::backup::step_source::StepSource;
use crate::backup::step_writer::StepWriter;
use crate::backup::value_versions::{StoredVersions, ValueVersion};
use crate::import::display_key;

/// The size of the pieces that are copied from an earlier value.
const PIECE_BYTES: u64 = 256 << 10;

pub(super) struct StepBuilder<'a> {
    snapshot: &'a Arc<Snapshot>,
    pub(super) writer: StepWriter<'a>,
    versions: &'a mut StoredVersions,
    /// Set during a live import, whose expiries a step corrects as a backup does.
    rewriter: Option<ExpiryRewriter>,
}

/// How a value that is being read compares with the stored one.
enum Comparison {
    SameVersion,
    EqualSoFar(StoredKey),
    Different,
}

impl<'a> StepBuilder<'a> {
    pub(super) fn new(snapshot: &'a Arc<Snapshot>, writer: StepWriter<'a>, versions: &'a mut StoredVersions) -> Self {
        versions.begin_step(&writer.header);
        let rewriter = snapshot.has_unfinished_import().then(ExpiryRewriter::default);
        StepBuilder { snapshot, writer, versions, rewriter }
    }

    /// Adds the changes that the nodes list, from `cursor` on.
    pub(super) async fn add_listed(&mut self, source: &mut StepSource, mut cursor: Vec<u8>) -> Result<()> {
        while !cursor.is_empty() {
            let items;
            (cursor, items) = source.changes(self.snapshot, &cursor).await?;
            for Item { mut piece, version } in items {
                self.correct_expiries(&mut piece)?;
                if version.is_empty() && !is_checkpoint(&piece) {
                    self.push(StepRecord::of(&piece, &[])).await?;
                } else if !is_checkpoint(&piece) && !self.versions.is_pending(piece.database, &piece.key) {
                    self.add_large(source, &piece, &version).await?;
                }
            }
        }
        Ok(())
    }

    /// Adds the edits of a large value if the nodes know them, and otherwise all of it. `listed` has no bytes.
    async fn add_large(&mut self, source: &mut StepSource, listed: &Piece, version: &[u8]) -> Result<()> {
        let Some(stored) = self.versions.get(listed.database, &listed.key).cloned() else {
            return self.add_whole(source, listed, version).await;
        };
        let commands = if stored.version == version {
            Some(Vec::new())
        } else {
            source.edits(self.snapshot, listed, &stored.version).await?
        };
        let Some(commands) = commands else { return self.add_whole(source, listed, version).await };
        let mut bytes = Vec::new();
        for mut command in commands {
            if let (Some(_), [name, _, at, ..]) = (&self.rewriter, &mut command[..])
                && name == b"HPEXPIREAT"
                && let Some(stored_ms) = parse_i64(at)
            {
                *at = real(stored_ms).to_string().into_bytes();
            }
            Edit { words: command.iter().map(Vec::as_slice).collect() }.put(&mut bytes);
        }
        let record = StepRecord::of(listed, version);
        self.push(StepRecord { kind: RecordKind::Edits, base: &stored.version, bytes: &bytes, ..record }).await
    }

    async fn add_whole(&mut self, source: &mut StepSource, listed: &Piece, version: &[u8]) -> Result<()> {
        let mut cursor = Vec::new();
        let mut is_complete = false;
        loop {
            let items;
            (cursor, items) = source.value(self.snapshot, listed.database, &listed.key, &cursor).await?;
            for Item { mut piece, .. } in items {
                self.correct_expiries(&mut piece)?;
                let record = StepRecord::of(&piece, version);
                is_complete = record.kind == RecordKind::LastPiece;
                self.push(record).await?;
            }
            if cursor.is_empty() {
                let missing = || format!("the cluster has not sent the value of `{}`", display_key(&listed.key));
                return if is_complete { Ok(()) } else { Err(BackupError::Failed(missing())) };
            }
        }
    }

    fn correct_expiries(&mut self, piece: &mut Piece) -> Result<()> {
        Ok(self.rewriter.as_mut().map_or(Ok(()), |rewriter| rewriter.rewrite(piece))?)
    }

    /// Reads some slots whole, and adds their differences from the state of the previous step.
    pub(super) async fn add_compared(
        &mut self,
        location: &Location,
        previous: &RestorePoint,
        slots: &[(u16, u16)],
    ) -> Result<()> {
        let mut slots = slots.to_vec();
        slots.sort_unstable();
        for range in &previous.manifest.ranges {
            let within = slots.iter().map(|(first, last)| (range.slots.0.max(*first), range.slots.1.min(*last)));
            let within: Vec<_> = within.filter(|(first, last)| first <= last).collect();
            if within.is_empty() {
                continue;
            }
            let mut reader = KeyReader::open(location, range, &previous.overlay).await?;
            let mut stored = StoredKeys { next: reader.next().await?, reader };
            for slots in within {
                self.compare(&mut stored, slots).await?;
            }
        }
        Ok(())
    }

    async fn compare(&mut self, stored: &mut StoredKeys, slots: (u16, u16)) -> Result<()> {
        while stored.next_if(|key| slot_of(&key.position) < slots.0).await?.is_some() {}
        let mut pages = self.snapshot.read(slots).for_backup(false, None).with_versions();
        let mut comparison = Comparison::Different;
        let mut version = Vec::new();
        while let Some(pieces) = pages.next().await? {
            for piece in pieces {
                if piece.offset == 0 {
                    version = pages.version(&piece).to_vec();
                }
                while let Some(key) = stored.next_if(|key| key.position <= piece.position).await? {
                    if key.position == piece.position {
                        comparison = self.begin_comparison(key, &piece, &version);
                    } else {
                        self.add_delete(&key).await?;
                    }
                }
                comparison = self.add_unless_equal(&piece, &version, comparison).await?;
                if piece.is_last {
                    comparison = Comparison::Different;
                }
            }
        }
        while let Some(key) = stored.next_if(|key| slot_of(&key.position) <= slots.1).await? {
            self.add_delete(&key).await?;
        }
        Ok(())
    }

    fn begin_comparison(&self, stored: StoredKey, first: &Piece, version: &[u8]) -> Comparison {
        let known = self.versions.get(first.database, &first.key);
        if stored.expiry != first.expiry || self.is_flushed(&stored) {
            Comparison::Different
        } else if known == Some(&ValueVersion { expiry: first.expiry, version: version.to_vec() })
            // A clock step changes the expiries of fields, but not the version.
            && !first.bytes.starts_with(&[REDIS_HASH])
        {
            Comparison::SameVersion
        } else if stored.edits.0.is_empty() {
            Comparison::EqualSoFar(stored)
        } else {
            Comparison::Different
        }
    }

    /// Returns the comparison after this piece.
    async fn add_unless_equal(&mut self, piece: &Piece, version: &[u8], comparison: Comparison) -> Result<Comparison> {
        match &comparison {
            Comparison::SameVersion => return Ok(comparison),
            Comparison::EqualSoFar(stored) => {
                let length = piece.bytes.len() as u64;
                let has_same_end = !piece.is_last || piece.offset + length == stored.value.size();
                if has_same_end && *stored.value.read(piece.offset, length)? == *piece.bytes {
                    return Ok(comparison);
                }
                for offset in (0..piece.offset).step_by(PIECE_BYTES as usize) {
                    let bytes = stored.value.read(offset, PIECE_BYTES.min(piece.offset - offset))?.into_owned();
                    let earlier = Piece { offset, is_last: false, bytes, ..piece.clone() };
                    self.push(StepRecord::of(&earlier, version)).await?;
                }
            }
            Comparison::Different => {}
        }
        self.push(StepRecord::of(piece, version)).await?;
        Ok(Comparison::Different)
    }

    async fn add_delete(&mut self, stored: &StoredKey) -> Result<()> {
        if self.is_flushed(stored) || has_ttl_passed(stored.expiry, self.snapshot.time_ms) {
            return Ok(());
        }
        let StoredKey { position, database, key, .. } = stored;
        self.push(StepRecord { position, database: *database, key, ..StepRecord::default() }).await
    }

    async fn push(&mut self, record: StepRecord<'_>) -> Result<()> {
        self.versions.add(&record);
        self.writer.push(record).await
    }

    fn is_flushed(&self, key: &StoredKey) -> bool {
        self.writer.header.flushed.contains(&key.database)
    }
}

struct StoredKeys {
    reader: KeyReader,
    next: Option<StoredKey>,
}

impl StoredKeys {
    async fn next_if(&mut self, is_wanted: impl Fn(&StoredKey) -> bool) -> Result<Option<StoredKey>> {
        let Some(key) = self.next.take_if(|key| is_wanted(key)) else { return Ok(None) };
        self.next = self.reader.next().await?;
        Ok(Some(key))
    }
}
