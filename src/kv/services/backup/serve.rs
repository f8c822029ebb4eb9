//! Answers requests for this node's part of a snapshot.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use annulus_base::types::ValueKind;
use annulus_env::Priority;
use annulus_model::causality::{ClockSlew, RecordView};
use annulus_model::collection::chunks::MissingChunk;
use annulus_model::collection::{Unreadable, chunk_set_id};
use annulus_storage::{ScanLimit, ScanRange};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::replica::{Failure, ReplicaView, ViewChunks};
use crate::services::backup::Backups;
use crate::services::backup::edits::logged_edits;
use crate::services::backup::message::{AFTER_ALL_KEYS, BACKUP, BackupRequest, BackupResponse, KeyRange};
use crate::services::backup::positions::{NodePosition, NodeReport};
use crate::services::backup::snapshots::Snapshot;
use crate::services::backup::wal_keys::StepPart;
use crate::thresholds::Threshold;
use crate::wire::{Blob, PeerMessage};

/// Small enough that a page delays neither clients' disk reads nor the other messages of its connection for long.
const PAGE_LIMIT: ScanLimit = ScanLimit { entries: 2048, bytes: 256 << 10 };
/// A page counts the estimated size of its collections, so their encodings rarely reach this limit.
const COLLECTIONS_BYTES: usize = 2 * PAGE_LIMIT.bytes;

/// A large collection in a snapshot.
#[derive(Clone, Copy, Debug)]
pub struct LargeSource<'a> {
    /// Its type.
    pub kind: ValueKind,
    /// The value in the key's record.
    pub header: &'a [u8],
    /// Converts field expiries to wall-clock time.
    pub slew: ClockSlew,
}

/// A part of a large collection's encoding.
#[derive(Debug)]
pub struct Piece {
    /// The encoded bytes.
    pub bytes: Vec<u8>,
    /// The position of the next piece, unless this is the last.
    pub next: Option<Vec<u8>>,
}

/// Encodes the piece of a large collection at a position, which is empty for the first. The caller of a backup chooses
/// the encoding.
pub type EncodePiece = fn(LargeSource<'_>, &[u8], &mut ViewChunks<'_>) -> Result<Piece, MissingChunk>;

impl Backups {
    /// Answers a member's request. Returns `None` if it is malformed.
    pub async fn serve(&self, bytes: &[u8], encode_piece: EncodePiece) -> Option<PeerMessage> {
        let response = match self.answer(postcard::from_bytes(bytes).ok()?, encode_piece).await {
            BackupResponse::Lost(reason) if !self.can_release() => BackupResponse::Failed(reason),
            response => response,
        };
        Some(BACKUP.answer(&response))
    }

    /// Runs `job` at low priority, and not on the pool, where the disk reads of clients would wait behind it.
    ///
    /// # Errors
    /// That of the job, or no thread can be started.
    pub async fn in_background<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.run_apart(Priority::Low, job).await
    }

    /// Runs `job` on a thread with this priority. Its reads of the disk have a low one in any case.
    async fn run_apart<T: Send + 'static>(
        &self,
        priority: Priority,
        job: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let (sender, receiver) = oneshot::channel();
        let job = move || drop(sender.send(Priority::Low.for_io(job)));
        let started = self.coordinator.io().pool.run_apart("backup", priority, Box::new(job));
        started.map_err(|_| Failure::Unavailable("cannot start a thread".into()))?;
        receiver.await.map_err(|_| Failure::Stopping)?
    }

    pub(super) async fn answer(&self, request: BackupRequest, encode_piece: EncodePiece) -> BackupResponse {
        use BackupRequest::*;
        let id = request.snapshot_id();
        let Some(snapshot) = self.snapshots.get(id) else { return BackupResponse::Unknown };
        let encoder = Encoder { encode_piece, slew: self.replica.clock().now().slew };
        let replica = Arc::clone(&self.replica);
        // Clients must not wait for a lock whose holder has a low priority. The WAL and the edit log have such locks too.
        let priority = if snapshot.view.is_scannable() { Priority::Low } else { Priority::Normal };
        let read = match request {
            Keep(_) => return BackupResponse::Done,
            Close(_) => {
                drop(snapshot);
                self.close_snapshot(id);
                return BackupResponse::Done;
            }
            Describe(_) => {
                let topology = snapshot.topology.as_ref().map(|topology| topology.encode()).unwrap_or_default();
                return BackupResponse::Described { own_ms: snapshot.own_ms, topology: topology[..].into() };
            }
            Floors(_, partitions) => {
                let floor = |partition| snapshot.complete_until.get(usize::from(partition)).map_or(0, |time| time.0);
                return BackupResponse::Floors(partitions.into_iter().map(floor).collect());
            }
            Release(_, range) => self.release_own(id, (&range).into()).await.map(|()| (BackupResponse::Done, 0)),
            Page(_, from, to) => {
                let range = ScanRange { from: from.0.to_vec(), to: to.0.to_vec() };
                self.in_background(move || snapshot.page([range].into())).await
            }
            PageOfRanges(_, ranges) => {
                self.in_background(move || snapshot.page(ranges.iter().map(ScanRange::from).collect())).await
            }
            Changes { since, range, .. } => {
                self.changes(snapshot, since, ScanRange::from(&range)).await.map(|it| (it, 0))
            }
            Piece { cell, version, position, .. } => {
                self.run_apart(priority, move || snapshot.piece(&cell.0, version, &position.0, encoder)).await
            }
            Collections(_, wanted) => {
                self.run_apart(priority, move || Ok(snapshot.collections(&wanted, encoder))).await
            }
            Records { cells, omits_large_values, .. } => {
                self.run_apart(priority, move || snapshot.records(&cells, omits_large_values)).await
            }
            Report(_, old) => self.report(snapshot, old).await.map(|report| (BackupResponse::Report(report), 0)),
            Relist(_, cells) => self.relist(cells).await.map(|()| (BackupResponse::Done, 0)),
            Keys { from, first, partitions, .. } => {
                let list = move || snapshot.step()?.keys(&replica, from, &first.0, &partitions);
                self.run_apart(Priority::Normal, list).await.map(|page| (BackupResponse::Keys(page), 0))
            }
            Edits { cell, base, version, .. } => {
                let find = move || logged_edits(&replica, &snapshot.view, &cell.0, base, version);
                self.run_apart(Priority::Normal, find).await.map(|found| {
                    let bytes = found.as_ref().map_or(0, |found| found.edits.0.len());
                    (BackupResponse::Edits(found), bytes)
                })
            }
        };
        match read {
            Ok((response, bytes)) => {
                self.snapshots.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
                response
            }
            Err(Failure::BackupLost(reason)) => BackupResponse::Lost(reason.to_string()),
            Err(failure) => BackupResponse::Failed(failure.to_string()),
        }
    }

    async fn report(&self, snapshot: Arc<Snapshot>, old: Option<NodePosition>) -> Result<NodeReport, Failure> {
        let replica = Arc::clone(&self.replica);
        let me = self.own_number();
        let now = Instant::now();
        self.coordinator.io().on_pool(move || snapshot.report(old, me, &replica, now)).await
    }

    async fn relist(&self, cells: Vec<Blob>) -> Result<(), Failure> {
        let marks = Arc::clone(&self.snapshots.marks);
        let relist = move || {
            marks.relist(cells);
            Ok(())
        };
        self.coordinator.io().on_pool(relist).await
    }

    async fn changes(&self, snapshot: Arc<Snapshot>, since: u64, range: ScanRange) -> Result<BackupResponse, Failure> {
        let earlier = self.snapshots.baselines.get(since);
        let replica = Arc::clone(&self.replica);
        let limit = Threshold::ChangedRanges.get();
        // Not at low priority, because it takes the locks of the memtable.
        let changed = self
            .coordinator
            .io()
            .on_pool(move || Ok(snapshot.baseline.changes(earlier, &replica, range, limit)))
            .await?;
        Ok(BackupResponse::Changes(changed.ranges.iter().map(KeyRange::from).collect(), changed.end[..].into()))
    }
}

/// The methods that read return the response and the number of bytes read.
impl Snapshot {
    pub(super) fn step(&self) -> Result<&StepPart, Failure> {
        self.step.as_ref().ok_or_else(|| Failure::BackupLost("the snapshot is not that of a step".into()))
    }

    /// As in a page of ranges, chunks count towards the limit if they will be read.
    fn records(&self, cells: &[Blob], omits_large_values: bool) -> Result<(BackupResponse, usize), Failure> {
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut all_chunk_bytes = 0;
        for cell in cells {
            if bytes + all_chunk_bytes >= PAGE_LIMIT.bytes {
                return Ok((BackupResponse::Page(records, cell.clone()), bytes));
            }
            let (record, chunk_bytes) = self.view.record(&cell.0)?;
            bytes += cell.0.len() + record.len();
            if !omits_large_values || chunk_bytes <= Threshold::WholeCollectionBytes.get() {
                all_chunk_bytes += chunk_bytes.min(PAGE_LIMIT.bytes);
            }
            if !record.is_empty() {
                records.push((cell.clone(), record[..].into()));
            }
        }
        Ok((BackupResponse::Page(records, AFTER_ALL_KEYS.into()), bytes))
    }

    fn page(&self, ranges: VecDeque<ScanRange>) -> Result<(BackupResponse, usize), Failure> {
        let mut records = Vec::new();
        let mut bytes = 0;
        let next = self.view.page(ranges, PAGE_LIMIT, |cell, record| {
            bytes += cell.len() + record.len();
            records.push((cell.into(), record.into()));
        })?;
        Ok((BackupResponse::Page(records, next[..].into()), bytes))
    }

    fn piece(
        &self,
        cell: &[u8],
        version: usize,
        position: &[u8],
        encoder: Encoder,
    ) -> Result<(BackupResponse, usize), Failure> {
        let Piece { bytes, next } = encoder.encode(&self.view, cell, version, position)?;
        Ok((BackupResponse::Piece(bytes[..].into(), next.as_deref().map(Into::into)), bytes.len()))
    }

    /// Stops before a collection that is unreadable. The request for its first piece then reports why.
    fn collections(&self, wanted: &[(Blob, usize)], encoder: Encoder) -> (BackupResponse, usize) {
        let mut encodings = Vec::with_capacity(wanted.len());
        let mut total = 0;
        for (cell, version) in wanted {
            let Ok(Piece { bytes, next: None }) = encoder.encode(&self.view, &cell.0, *version, &[]) else { break };
            encodings.push(bytes[..].into());
            total += bytes.len();
            if total >= COLLECTIONS_BYTES {
                break;
            }
        }
        (BackupResponse::Collections(encodings), total)
    }
}

#[derive(Clone, Copy)]
struct Encoder {
    encode_piece: EncodePiece,
    slew: ClockSlew,
}

impl Encoder {
    /// Encodes the piece at `position` of a collection, which is the version with this index in the record at `cell`.
    fn encode(self, view: &ReplicaView, cell: &[u8], version: usize, position: &[u8]) -> Result<Piece, Failure> {
        let (record, _) = view.record(cell)?;
        let record = RecordView::decode(&record).map_err(|_| Unreadable)?;
        let version = record.versions().nth(version).ok_or(Unreadable)?;
        let mut chunks = view.chunks(cell, chunk_set_id(version.kind, version.payload)?);
        let source = LargeSource { kind: version.kind, header: version.payload, slew: self.slew };
        let piece = (self.encode_piece)(source, position, &mut chunks);
        piece.map_err(|_| chunks.failure.unwrap_or_else(|| Unreadable.into()))
    }
}
