//! The versions of large values, with which a step stores only edits, and its readers check them.
//!
//! ```text
//! step-parts/CLUSTER/NUMBER-versions   a zstd frame with the versions in the backup of that step; its manifest has the checksum
//! entry                                database u8 and key | expiry in Unix ms, or 0 | version
//! ```
//!
//! Invariant: a reader that starts from a backup and applies the later steps knows each version that the follower knows. So only
//! a step, or the first backup of a chain, adds a version. Forgetting one is always safe, and costs one copy of the value.

use std::collections::{BTreeSet, HashMap};

use annulus_base::codec::{Reader, crc64, put_bytes, put_varint};
use annulus_frontend::command::rdb::Piece;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;

use crate::backup::chain::{Chain, ChainBackup};
use crate::backup::error::{BackupError, Result};
use crate::backup::expiry::has_ttl_passed;
use crate::backup::step::{RecordKind, StepHeader, StepId, StepPart, StepRecord, step_name};
use crate::backup::step_reader::StepReader;
use crate::import::display_key;

/// The size of the filter of changed keys.
const FILTER_WORDS: usize = 1 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ValueVersion {
    pub(super) expiry: u64,
    /// Only the nodes can read it.
    pub(super) version: Vec<u8>,
}

/// Returns a database as one byte, followed by a key.
pub(super) fn full_name(database: u64, key: &[u8]) -> Vec<u8> {
    [&[database as u8], key].concat()
}

/// Versions by the [full names](full_name) of their keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct VersionMap(pub(super) HashMap<Vec<u8>, ValueVersion>);

impl VersionMap {
    pub(super) fn get(&self, database: u64, key: &[u8]) -> Option<&ValueVersion> {
        self.0.get(&full_name(database, key))
    }

    pub(super) fn flush(&mut self, databases: &BTreeSet<u64>) {
        if !databases.is_empty() {
            self.0.retain(|name, _| !databases.contains(&name[0].into()));
        }
    }

    /// Applies a record. The error completes a sentence that starts with the name of its step.
    pub(super) fn apply(&mut self, record: &StepRecord<'_>) -> Result<(), String> {
        if record.kind == RecordKind::Edits {
            self.check_base(record.database, record.key, record.base)?;
        }
        self.replace(record);
        Ok(())
    }

    /// Checks that a key has the version to which some edits apply.
    pub(super) fn check_base(&self, database: u64, key: &[u8], base: &[u8]) -> Result<(), String> {
        if self.get(database, key).is_some_and(|known| known.version == base) {
            return Ok(());
        }
        Err(format!("edits another version of the key `{}` than the one before it", display_key(key)))
    }

    fn replace(&mut self, record: &StepRecord<'_>) {
        if !record.version.is_empty() {
            let version = ValueVersion { expiry: record.expiry, version: record.version.to_vec() };
            self.0.insert(full_name(record.database, record.key), version);
        } else if record.offset == 0 && !self.0.is_empty() {
            self.0.remove(&full_name(record.database, record.key));
        }
    }

    /// Returns the versions in the backup of `step`, given what its manifest says about them.
    pub(super) async fn load(chain: &Chain, step: &StepId, part: Option<&StepPart>) -> Result<VersionMap> {
        let Some(part) = part else { return Ok(VersionMap::default()) };
        let folder = chain.parts_folder();
        let name = object_name(step);
        let damaged = |what: String| chain.location.damaged(&folder, &name, what);
        let bytes = part.unpack(&chain.location.get(&folder, &name).await?).map_err(damaged)?;
        VersionMap::decode(&bytes).ok_or_else(|| damaged("is damaged: it has an invalid entry".to_owned()))
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (name, ValueVersion { expiry, version }) in &self.0 {
            put_bytes(&mut out, name);
            put_varint(&mut out, *expiry);
            put_bytes(&mut out, version);
        }
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<VersionMap> {
        let mut reader = Reader::new(bytes);
        let mut versions = VersionMap::default();
        while !reader.is_empty() {
            let name = reader.prefixed().ok().filter(|name| !name.is_empty())?;
            let version = ValueVersion { expiry: reader.varint().ok()?, version: reader.prefixed().ok()?.to_vec() };
            versions.0.insert(name.to_vec(), version);
        }
        Some(versions)
    }
}

fn object_name(step: &StepId) -> String {
    format!("{}-versions", step_name(step.number))
}

/// The versions in a backup that is being taken.
pub(super) struct BackupVersions {
    /// The step that shares its snapshot.
    pub(super) step: StepId,
    /// The first backup of a chain reads all keys, and adds their versions.
    pub(super) is_first: bool,
    versions: Mutex<VersionMap>,
    /// The keys of which the steps have another version.
    differing: Mutex<Vec<Vec<u8>>>,
}

impl BackupVersions {
    /// Records that the backup has read the first piece of a value.
    pub(super) fn add(&self, piece: &Piece, version: &[u8]) {
        let name = full_name(piece.database, &piece.key);
        let VersionMap(versions) = &mut *self.versions.lock();
        match versions.get(&name) {
            Some(known) if known.version != version => self.differing.lock().push(name),
            None if self.is_first && !version.is_empty() => {
                versions.insert(name, ValueVersion { expiry: piece.expiry, version: version.to_vec() });
            }
            _ => {}
        }
    }

    /// Stores them, if there are any, and returns what the manifest says about them.
    pub(super) async fn store(&self, chain: &Chain) -> Result<Option<StepPart>> {
        // The steps since the snapshot may have edits of the other version.
        if let Some(name) = self.differing.lock().first() {
            let key = display_key(&name[1..]);
            return Err(BackupError::Failed(format!("it has another version of the key `{key}` than its step")));
        }
        let bytes = self.versions.lock().encode();
        if bytes.is_empty() {
            return Ok(None);
        }
        let (part, frame) = StepPart::pack(&bytes)?;
        chain.location.put(&chain.parts_folder(), &object_name(&self.step), frame).await?;
        Ok(Some(part))
    }
}

/// The versions that the follower knows the last stored step to have.
#[derive(Default)]
pub(super) struct StoredVersions {
    stored: VersionMap,
    /// Those in the step that is being written.
    pending: VersionMap,
    /// The latest time of any step. Backups and mirrors may have dropped a value that had expired by then.
    latest_ms: u64,
    /// While a chain's first backup is read, a bit for the hash of each key that has changed since. Otherwise empty.
    changed: Vec<u64>,
}

impl StoredVersions {
    /// Reads those of the step `last` from a backup and the steps after it.
    pub(super) async fn recover(chain: &Chain, backup: &ChainBackup, last: u64) -> Result<StoredVersions> {
        let mut stored = VersionMap::load(chain, &backup.step, backup.versions.as_ref()).await?;
        let mut latest_ms = backup.time_ms;
        let mut reached = backup.step.clone();
        let mut steps = chain.load_all(reached.number + 1..=last);
        while let Some(step) = steps.try_next().await? {
            chain.check_link(&reached, &step)?;
            StepReader::verify_edits(chain, &step, &mut stored).await?;
            latest_ms = latest_ms.max(step.header.time_ms);
            reached = step.id();
        }
        Ok(StoredVersions { stored, latest_ms, ..StoredVersions::default() })
    }

    pub(super) fn get(&self, database: u64, key: &[u8]) -> Option<&ValueVersion> {
        self.stored.get(database, key).filter(|known| !has_ttl_passed(known.expiry, self.latest_ms))
    }

    pub(super) fn is_pending(&self, database: u64, key: &[u8]) -> bool {
        self.pending.get(database, key).is_some()
    }

    pub(super) fn begin_step(&mut self, header: &StepHeader) {
        self.pending.0.clear();
        self.stored.flush(&header.flushed);
        if !header.flushed.is_empty() {
            self.changed = Vec::new();
        }
    }

    /// Records that the step has this record.
    pub(super) fn add(&mut self, record: &StepRecord<'_>) {
        if record.version.is_empty() { &mut self.stored } else { &mut self.pending }.replace(record);
        if !self.changed.is_empty() {
            let (word, bit) = filter_bit(&full_name(record.database, record.key));
            self.changed[word] |= bit;
        }
    }

    /// Records that the step is stored.
    pub(super) fn end_step(&mut self, header: &StepHeader) {
        self.stored.0.extend(self.pending.0.drain());
        self.latest_ms = self.latest_ms.max(header.time_ms);
    }

    /// Returns those of a backup that shares the snapshot of the last step.
    pub(super) fn begin_backup(&mut self, step: StepId, is_first: bool) -> BackupVersions {
        self.stored.0.retain(|_, known| !has_ttl_passed(known.expiry, self.latest_ms));
        self.changed = if is_first { vec![0; FILTER_WORDS] } else { Vec::new() };
        BackupVersions { step, is_first, versions: Mutex::new(self.stored.clone()), differing: Mutex::default() }
    }

    /// Forgets the versions over which a backup has failed, so that the next one succeeds.
    pub(super) fn abandon_backup(&mut self, backup: &BackupVersions) {
        self.changed = Vec::new();
        for name in backup.differing.lock().iter() {
            self.stored.0.remove(name);
        }
    }

    /// Records that the backup is complete.
    pub(super) fn end_backup(&mut self, backup: &BackupVersions) {
        let changed = std::mem::take(&mut self.changed);
        let is_current = |name: &[u8]| {
            let (word, bit) = filter_bit(name);
            changed.get(word).is_some_and(|bits| bits & bit == 0)
        };
        self.stored.0.extend(backup.versions.lock().0.drain().filter(|(name, _)| is_current(name)));
    }
}

fn filter_bit(name: &[u8]) -> (usize, u64) {
    let hash = crc64(name);
    ((hash / 64) as usize % FILTER_WORDS, 1 << (hash % 64))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use annulus_frontend::command::rdb::Piece;
    use object_store::memory::InMemory;

    use super::{BackupVersions, StoredVersions, VersionMap};
    use crate::backup::chain::Chain;
    use crate::backup::location::Location;
    use crate::backup::step::{StepHeader, StepId, StepRecord};

    fn piece(key: &str) -> Piece {
        Piece {
            position: vec![0, 0],
            database: 3,
            key: key.into(),
            expiry: 50,
            offset: 0,
            is_last: true,
            bytes: vec![],
        }
    }

    fn backup(versions: &mut StoredVersions, is_first: bool, read: &[(&str, u8)]) -> BackupVersions {
        let backup = versions.begin_backup(StepId::default(), is_first);
        read.iter().for_each(|(key, version)| backup.add(&piece(key), &[*version]));
        backup
    }

    fn known(versions: &StoredVersions, key: &str) -> Option<u8> {
        versions.get(3, key.as_bytes()).map(|known| known.version[0])
    }

    #[test]
    fn the_first_backup_adds_the_versions_that_no_step_has_replaced() {
        let mut versions = StoredVersions::default();
        let first = backup(&mut versions, true, &[("deleted", 1), ("written", 1), ("same", 1)]);
        versions.add(&StepRecord::of(&piece("deleted"), &[]));
        versions.add(&StepRecord::of(&piece("written"), &[2]));
        versions.end_step(&StepHeader { time_ms: 49, ..StepHeader::default() });
        versions.end_backup(&first);
        assert_eq!(["deleted", "written", "same"].map(|key| known(&versions, key)), [None, Some(2), Some(1)]);

        // A clock that goes back revives nothing.
        for time_ms in [50, 40] {
            versions.end_step(&StepHeader { time_ms, ..StepHeader::default() });
            assert_eq!(known(&versions, "same"), None);
        }
    }

    #[test]
    fn a_flush_removes_the_versions_of_a_running_backup() {
        let mut versions = StoredVersions::default();
        let first = backup(&mut versions, true, &[("flushed", 1)]);
        versions.begin_step(&StepHeader { flushed: [3].into(), ..StepHeader::default() });
        versions.end_backup(&first);
        assert_eq!(known(&versions, "flushed"), None);
    }

    #[tokio::test]
    async fn a_later_backup_adds_no_version_and_fails_over_another() {
        let chain = Chain { location: Location::new(Arc::new(InMemory::new()), "memory"), cluster: "one".to_owned() };
        let mut versions = StoredVersions::default();
        let first = backup(&mut versions, true, &[("unread", 1), ("same", 1), ("differs", 1)]);
        versions.end_backup(&first);
        let read = [("same", 1), ("differs", 2), ("unknown", 1)];
        let failed = backup(&mut versions, false, &read);
        assert!(failed.store(&chain).await.unwrap_err().to_string().contains("another version of the key `differs`"));
        versions.abandon_backup(&failed);

        let next = backup(&mut versions, false, &read);
        let part = next.store(&chain).await.unwrap();
        versions.end_backup(&next);
        let found = ["unread", "same", "differs", "unknown"].map(|key| known(&versions, key));
        assert_eq!(found, [Some(1), Some(1), None, None]);
        assert_eq!(VersionMap::load(&chain, &next.step, part.as_ref()).await.unwrap(), versions.stored);
    }
}
