//! Reads a step: the keys that its nodes have logged, each merged from all replicas in the token.
//!
//! The nodes list their WALs in batches of bounded size. Their current batches are read together, in key order, so a key
//! repeats only if it is in several batches.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_base::types::{Database, NodeNumber, ValueKind};
use annulus_model::causality::{Actor, Dot, RecordView, Time};
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::large_count;
use annulus_model::ring::Topology;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::coordinator::{BackupToken, encode};
use crate::replica::{Failure, decode_key, encode_key};
use crate::services::backup::message::{AFTER_ALL_KEYS, BackupRequest, BackupResponse};
use crate::services::backup::positions::{Lister, NodeReport, Positions};
use crate::services::backup::read::{Copies, Cursor, Floors, Reader, invalid_cursor};
use crate::services::backup::{BackupPage, BackupReadOptions, Backups, EncodePiece};
use crate::wire::Blob;

/// Identifies the elements of a large value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueVersion(u64, u64);

impl ValueVersion {
    /// Encodes it for a client.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        (u128::from(self.0) << 64 | u128::from(self.1)).to_be_bytes()
    }

    /// Decodes the result of [`ValueVersion::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<ValueVersion> {
        let number = u128::from_be_bytes(bytes.try_into().ok()?);
        Some(ValueVersion((number >> 64) as u64, number as u64))
    }

    pub(in crate::services::backup) fn of(dot: Dot) -> ValueVersion {
        ValueVersion(dot.actor.bits(), dot.time.0)
    }

    pub(in crate::services::backup) fn dot(self) -> Dot {
        Dot::new(Actor::from_bits(self.0), Time(self.1))
    }
}

/// The result of [`Backups::read_edits`].
#[derive(Debug)]
pub struct ValueEdits {
    /// The type of the value.
    pub kind: ValueKind,
    /// Its number of elements after the edits.
    pub count: usize,
    /// Encoded [edits](annulus_model::collection::edits), oldest first.
    pub edits: Arc<[u8]>,
    /// The names of groups and consumers of a stream, which its edits have only as hashes.
    pub names: Vec<Arc<[u8]>>,
}

#[derive(Serialize, Deserialize)]
struct ChangesCursor {
    /// The position in the current batches.
    keys: Cursor,
    /// The nodes that have not finished, each with the start of its current batch.
    listers: Vec<Lister>,
}

pub(in crate::services::backup) fn first_changes_cursor(listers: Vec<Lister>) -> Option<Vec<u8>> {
    (!listers.is_empty()).then(|| encode(&ChangesCursor { keys: Cursor::default(), listers }))
}

fn cell_of(database: Database, key: &[u8]) -> Blob {
    let mut cell = Vec::new();
    encode_key(database, key, &mut cell);
    cell[..].into()
}

/// For requests that read no values.
const NO_PIECES: EncodePiece = |_, _, _| Err(MissingChunk::Unreadable);

impl Backups {
    async fn step_reader<'a>(
        &'a self,
        token: &'a BackupToken,
        cursor: Cursor,
        options: BackupReadOptions,
        encode_piece: EncodePiece,
    ) -> Result<Reader<'a>, Failure> {
        self.check_level_for_steps()?;
        if !token.is_step {
            return Err(Failure::Refused("this token is not from BACKUP STEP".into()));
        }
        self.reader(token, cursor, options, encode_piece).await
    }

    /// Returns the topology of a step's snapshot, and the report of each of its nodes.
    pub(in crate::services::backup) async fn ask_for_reports(
        &self,
        token: &BackupToken,
        old: &Positions,
    ) -> Result<(Option<Arc<Topology>>, BTreeMap<NodeNumber, NodeReport>), Failure> {
        let mut reader = self.step_reader(token, Cursor::default(), BackupReadOptions::default(), NO_PIECES).await?;
        let requests =
            token.nodes.iter().map(|node| (*node, BackupRequest::Report(token.id, old.of_node(*node).cloned())));
        let report = |response| if let BackupResponse::Report(report) = response { Some(report) } else { None };
        let reports = reader.ask_each(requests.collect(), report).await?;
        Ok((reader.topology, token.nodes.iter().copied().zip(reports).collect()))
    }

    /// Reads the page at `cursor` of the keys that a [step](Backups::step) may have changed.
    ///
    /// # Errors
    /// As [`Backups::read`].
    pub async fn read_changes(
        &self,
        token: &BackupToken,
        cursor: &[u8],
        options: BackupReadOptions,
        encode_piece: EncodePiece,
    ) -> Result<BackupPage, Failure> {
        let ChangesCursor { keys, mut listers } = postcard::from_bytes(cursor).map_err(|_| invalid_cursor())?;
        let mut reader = self.step_reader(token, keys, options, encode_piece).await?;
        reader.omits_large_values = reader.options.with_versions;
        loop {
            match reader.cursor.large.is_some() {
                true => reader.read_large().await?,
                false => reader.read_listed(&mut listers).await?,
            }
            reader.check_all_present()?;
            if listers.is_empty() {
                return Ok(reader.into_page(None));
            }
            if reader.is_full() {
                let next = encode(&ChangesCursor { keys: std::mem::take(&mut reader.cursor), listers });
                return Ok(reader.into_page(Some(next)));
            }
        }
    }

    /// Reads the page at `cursor` of one key's value in a step. The first cursor is empty.
    ///
    /// # Errors
    /// As [`Backups::read`].
    pub async fn read_value(
        &self,
        token: &BackupToken,
        database: Database,
        key: &[u8],
        cursor: &[u8],
        options: BackupReadOptions,
        encode_piece: EncodePiece,
    ) -> Result<BackupPage, Failure> {
        let cell = cell_of(database, key);
        let is_in_value = |cursor: &Cursor| cursor.large.is_some() && *cursor.from == *cell.0;
        let cursor = match cursor {
            [] => Cursor::default(),
            bytes => postcard::from_bytes(bytes).ok().filter(is_in_value).ok_or_else(invalid_cursor)?,
        };
        let mut reader = self.step_reader(token, cursor, options, encode_piece).await?;
        match reader.cursor.large.is_some() {
            true => reader.read_large().await?,
            false => reader.read_keys([cell].into(), AFTER_ALL_KEYS.to_vec()).await?,
        }
        reader.check_all_present()?;
        let next = reader.cursor.large.is_some().then(|| encode(&reader.cursor));
        Ok(reader.into_page(next))
    }

    /// Returns the edits that lead from the version `base` of a large value to that in a step, if a replica still has them.
    ///
    /// # Errors
    /// As [`Backups::read`].
    pub async fn read_edits(
        &self,
        token: &BackupToken,
        database: Database,
        key: &[u8],
        base: ValueVersion,
    ) -> Result<Option<ValueEdits>, Failure> {
        let mut reader = self.step_reader(token, Cursor::default(), BackupReadOptions::default(), NO_PIECES).await?;
        let cell = cell_of(database, key);
        let keys = BTreeSet::from([cell.clone()]);
        let requests = reader.record_requests(&keys);
        let nodes = Vec::from_iter(requests.iter().map(|(node, _)| *node));
        let mut copies = BTreeMap::from([(cell.clone(), Copies::new())]);
        reader.gather(&requests, &mut copies, &mut AFTER_ALL_KEYS.to_vec()).await;
        let floors = reader.ask_for_floors(&nodes, &copies).await;
        reader.check_all_present()?;
        let merged = reader.combine(&cell, &copies[&cell], &floors.unwrap_or_default())?;
        let merged = merged.view();
        let Some(winner) = merged.winner(reader.now.own_ms()) else { return Ok(None) };
        let Some(count) = large_count(winner.kind, winner.payload) else { return Ok(None) };
        let request = BackupRequest::Edits { id: token.id, cell, base, version: ValueVersion::of(winner.dot) };
        for node in nodes {
            let edits = |response| if let BackupResponse::Edits(edits) = response { Some(edits) } else { None };
            if let Some(found) = reader.ask_each(vec![(node, request.clone())], edits).await?.pop().flatten() {
                let names = found.names.into_iter().map(|name| name.0).collect();
                return Ok(Some(ValueEdits { kind: winner.kind, count, edits: found.edits.0, names }));
            }
        }
        Ok(None)
    }
}

impl Reader<'_> {
    /// A step does without none of its nodes.
    fn check_all_present(&self) -> Result<(), Failure> {
        if self.absent.is_empty() { Ok(()) } else { Err(self.shortfall(&self.token.nodes, self.token.nodes.len())) }
    }

    /// Returns what `expected` finds in the response to each request. Fails unless all nodes have answered so.
    async fn ask_each<T>(
        &mut self,
        requests: Vec<(NodeNumber, BackupRequest)>,
        expected: impl Fn(BackupResponse) -> Option<T>,
    ) -> Result<Vec<T>, Failure> {
        let responses = join_all(requests.iter().map(|(node, request)| self.ask(*node, request))).await;
        let mut answers = Vec::new();
        for ((node, _), response) in requests.into_iter().zip(responses) {
            match response.map(&expected) {
                Ok(Some(answer)) => answers.push(answer),
                Ok(None) => self.give_up(node, Ok(BackupResponse::Done)),
                Err(absence) => self.give_up(node, Err(absence)),
            }
        }
        self.check_all_present().map(|()| answers)
    }

    /// Has the nodes list those of `keys` again in the next step that have a write which no majority has. Such a write may
    /// still be lost, or be missing from the next snapshot. Returns `false` if a node has failed.
    pub(super) async fn relist_minority_writes(&mut self, keys: &BTreeMap<Blob, Copies>, floors: &Floors) -> bool {
        let found = keys.iter().filter(|(cell, copies)| self.has_minority_write(cell, copies, floors));
        let cells = found.map(|(cell, _)| cell.clone()).collect();
        let requests = self.requests_for(&cells, |cells| BackupRequest::Relist(self.token.id, cells));
        let done = |response| matches!(response, BackupResponse::Done).then_some(());
        requests.is_empty() || self.ask_each(requests, done).await.is_ok()
    }

    fn has_minority_write(&self, cell: &Blob, copies: &Copies, floors: &Floors) -> bool {
        let replica = self.coordinator.replica();
        let partition = replica.partition_of_cell(&cell.0);
        // Only the partitions in which the views differ have floors.
        let Some((topology, floors)) = self.topology.as_ref().zip(floors.get(&partition)) else { return false };
        let replicas = &topology.partition(partition).replicas;
        let flushed = decode_key(&cell.0).map_or(Time::ZERO, |key| replica.flush_time(key.database));
        let records = || copies.iter().map(|(node, record)| (*node, RecordView::decode(&record.0).unwrap_or_default()));
        let has = |node: NodeNumber, write: Dot| {
            records().any(|(from, record)| from == node && record.covers(write))
                || floors.iter().any(|(from, floor)| *from == node && write.time <= *floor)
        };
        let mut writes = records().flat_map(|(_, record)| record.entries()).filter(|write| write.time > flushed);
        writes.any(|write| replicas.iter().filter(|replica| has(replica.node, write)).count() <= replicas.len() / 2)
    }

    /// Advances the cursor by one page of listed keys. At the end of their batches, `listers` go on to the next.
    async fn read_listed(&mut self, listers: &mut Vec<Lister>) -> Result<(), Failure> {
        let first = Blob::from(&self.cursor.from[..]);
        let request = |Lister { node, from, partitions }: &Lister| {
            let partitions = partitions.clone();
            (*node, BackupRequest::Keys { id: self.token.id, from: *from, first: first.clone(), partitions })
        };
        let requests = listers.iter().map(request).collect();
        let listed = |response| if let BackupResponse::Keys(page) = response { Some(page) } else { None };
        let pages = self.ask_each(requests, listed).await?;
        let next_key = pages.iter().filter_map(|page| page.next_key.as_ref()).min();
        let covered = next_key.map_or(AFTER_ALL_KEYS, |key| &key.0).to_vec();
        let keys = pages.iter().flat_map(|page| &page.keys).filter(|key| *key.0 < *covered).cloned().collect();
        self.read_keys(keys, covered).await?;
        if self.cursor.from == AFTER_ALL_KEYS {
            self.cursor.from.clear();
            let batches = std::mem::take(listers).into_iter().zip(pages);
            listers.extend(batches.filter_map(|(lister, page)| Some(Lister { from: page.next_batch?, ..lister })));
        }
        Ok(())
    }

    /// Adds the first of `keys` to the page, as values or deletes. After the last, the cursor is at `covered`.
    async fn read_keys(&mut self, keys: BTreeSet<Blob>, covered: Vec<u8>) -> Result<(), Failure> {
        let requests = self.record_requests(&keys);
        self.merge_pages(requests, Some(keys), covered).await
    }

    fn record_requests(&self, keys: &BTreeSet<Blob>) -> Vec<(NodeNumber, BackupRequest)> {
        let omits_large_values = self.omits_large_values;
        self.requests_for(keys, |cells| BackupRequest::Records { id: self.token.id, cells, omits_large_values })
    }

    /// Returns a request to each node with those of `keys` of which it is a replica.
    fn requests_for(
        &self,
        keys: &BTreeSet<Blob>,
        request: impl Fn(Vec<Blob>) -> BackupRequest,
    ) -> Vec<(NodeNumber, BackupRequest)> {
        let to_node = |node: NodeNumber| {
            let cells = Vec::from_iter(keys.iter().filter(|key| self.is_replica(node, &key.0)).cloned());
            (!cells.is_empty()).then(|| (node, request(cells)))
        };
        self.token.nodes.iter().copied().filter_map(to_node).collect()
    }
}
