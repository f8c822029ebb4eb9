//! An audit of some large collections on this replica: verifies their chunks and computes their digests, from views,
//! while writes continue.
//!
//! Replicas open their views at different versions of a busy collection. Each therefore first applies the logged edits
//! up to a common version, in memory.
//!
//! Everything here blocks on disk.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_base::types::{Lsn, NodeId, ValueKind};
use annulus_model::causality::{Actor, Dot, Time, Version};
use annulus_model::collection::{ElementDigest, chunk_set_id, has_chunks};
use annulus_storage::{Access, Engine, Error, Fetched, RangeView, Read, ScanLimit, ScanRange};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::replica::cells::ReadFn;
use crate::replica::key::{chunk_key, chunk_set_prefix, skip_chunks};
use crate::replica::large::blocking::BlockingCells;
use crate::replica::large::chunk_store::ChunkStore;
use crate::replica::large::delta::is_large;
use crate::replica::large::merge::finish_edits;
use crate::replica::large::{ChunkReads, LargeError, LargeOps};
use crate::replica::salvage::refers_to_chunks;
use crate::replica::{Failure, Replica, ViewChunks};

/// About how much one step reads.
pub(crate) const AUDIT_STEP_BYTES: usize = 256 << 10;
/// What a lookup counts for besides the size of its chunk.
const LOOKUP_BYTES: usize = 64;
/// How long the audit of another member is kept without a request.
const SESSION_TTL: Duration = Duration::from_secs(30);

/// A version's dot as it is sent: its time and its actor. A newer version is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct AuditedDot(pub(crate) u64, pub(crate) u64);

impl AuditedDot {
    fn of(dot: Dot) -> AuditedDot {
        AuditedDot(dot.time.0, dot.actor.bits())
    }

    fn dot(self) -> Dot {
        Dot { actor: Actor::from_bits(self.1), time: Time(self.0) }
    }
}

/// What the replicas of an audit agree on before they read.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AuditGoal {
    /// For each collection, the newest version that any of them has opened.
    pub(crate) versions: Vec<Option<AuditedDot>>,
    /// Fields that expire by then are ignored.
    pub(crate) expired_until_ms: u64,
}

/// The result for one collection on one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AuditResult {
    /// The key has no large collection, or it cannot be read.
    Unknown,
    /// The chunks do not match the header.
    Inconsistent,
    Digest {
        version: AuditedDot,
        digest: u64,
    },
}

/// The chunks of one collection as they were at one moment.
pub(crate) struct AuditedVersion {
    cell: Vec<u8>,
    pub(crate) chunk_set: u64,
    dot: Dot,
    pub(crate) kind: ValueKind,
    pub(crate) header: Vec<u8>,
    pub(crate) expiry: Option<u64>,
    view: RangeView,
    /// The chunks that later edits have changed.
    edited: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

struct AuditedChunks<'a>(&'a AuditedVersion, &'a Engine);

impl ChunkReads for AuditedChunks<'_> {
    fn read_chunk(&mut self, cell: &[u8], _: &[Fetched], visit: ReadFn<'_>) -> Result<Read, Error> {
        match self.0.edited.get(cell) {
            Some(chunk) => visit(chunk.as_deref()),
            None => visit(self.0.view.get(self.1, cell)?.as_deref()),
        }
        Ok(Read::Done(Lsn(0)))
    }
}

impl AuditedVersion {
    /// Returns a reader for the chunks as they were opened.
    pub(crate) fn chunks<'a>(&'a self, replica: &'a Replica) -> ViewChunks<'a> {
        ViewChunks::new(chunk_key(&self.cell, self.chunk_set, 0), |cell| Ok(self.view.get(&replica.engine, cell)?))
    }

    fn with_chunks<T>(&self, replica: &Replica, max_bytes: usize, read: impl FnOnce(ChunkStore<'_>) -> T) -> T {
        let mut chunks = AuditedChunks(self, &replica.engine);
        read(ChunkStore::new(&mut chunks, &[], &mut Vec::new(), &self.cell, self.chunk_set, max_bytes))
    }

    /// Applies the edits up to `target`, unless they are not all logged or cannot be applied.
    fn advance_to(&mut self, replica: &Replica, target: Dot) -> Option<()> {
        let store = &replica.large_store;
        let steps = store.edit_log.path(&self.cell, target, &[self.dot]).filter(|steps| !steps.is_empty())?;
        let edits: Vec<u8> = steps.iter().flat_map(|step| step.edits.iter().copied()).collect();
        let large = store.open_large(self.kind, &self.header).ok()?;
        let version = Version { dot: target, kind: self.kind, payload: &[], expiry: None, derivation: None };
        let limit = store.edit_log.catch_up_limit();
        let edited = self.with_chunks(replica, limit, |chunks| finish_edits(large, &version, &edits, chunks));
        let (header, cells) = edited.ok().filter(|(header, _)| has_chunks(self.kind, header))?;
        self.edited = cells.into_iter().map(|(cell, _, chunk)| (cell, chunk)).collect();
        self.header = header;
        self.dot = target;
        Some(())
    }

    /// Continues `digest` until `bytes`, to which it adds, reaches the size of a step.
    fn read(&self, replica: &Replica, digest: &mut ElementDigest, bytes: &mut usize) -> Option<AuditResult> {
        self.with_chunks(replica, usize::MAX, |mut chunks| {
            while *bytes < AUDIT_STEP_BYTES {
                let budget = chunks.read_budget();
                let step = digest.step(&mut chunks).map_err(|miss| chunks.error_for(miss));
                *bytes += budget - chunks.read_budget() + LOOKUP_BYTES;
                match step {
                    Ok(None) => {}
                    Ok(Some(digest)) => return Some(AuditResult::Digest { version: AuditedDot::of(self.dot), digest }),
                    // The engine reports an unreadable table itself.
                    Err(LargeError::Cold | LargeError::Failed(Failure::Storage(_))) => {
                        return Some(AuditResult::Unknown);
                    }
                    Err(LargeError::Failed(_)) => return Some(AuditResult::Inconsistent),
                }
            }
            None
        })
    }
}

/// The audit of several collections, which are read one after the other.
pub(crate) struct CollectionAudit {
    versions: Vec<Option<AuditedVersion>>,
    digest: Option<ElementDigest>,
    results: Vec<AuditResult>,
}

impl CollectionAudit {
    /// The version that was opened of each collection. Call it before the first step.
    pub(crate) fn versions(&self) -> Vec<Option<AuditedDot>> {
        self.versions.iter().map(|version| version.as_ref().map(|version| AuditedDot::of(version.dot))).collect()
    }

    /// The chunk set of each collection. Call it before the first step.
    pub(crate) fn chunk_sets(&self) -> Vec<Option<u64>> {
        self.versions.iter().map(|version| version.as_ref().map(|version| version.chunk_set)).collect()
    }

    /// When this replica began to store each collection. A chunk set from an image has the earlier number of its source. Call it before
    /// the first step.
    pub(crate) fn begun_times(&self, replica: &Replica) -> Vec<Option<u64>> {
        let facts = replica.ledger.facts();
        let begun = |version: &AuditedVersion| {
            let copied_at = facts.copied_at.get(&replica.partition_of_cell(&version.cell));
            version.chunk_set.max(copied_at.map_or(0, |time| time.0))
        };
        self.versions.iter().map(|version| version.as_ref().map(begun)).collect()
    }

    /// The result for each collection, once all are read.
    pub(crate) fn results(&self) -> Option<&[AuditResult]> {
        (self.results.len() == self.versions.len()).then_some(&self.results[..])
    }

    /// Reads some more chunks, and returns their size.
    pub(crate) fn step(&mut self, replica: &Replica, goal: &AuditGoal) -> usize {
        let mut bytes = 0;
        while let Some(slot) = self.versions.get_mut(self.results.len()) {
            let Some(version) = slot else {
                self.results.push(AuditResult::Unknown);
                continue;
            };
            if self.digest.is_none() {
                if let Some(Some(target)) = goal.versions.get(self.results.len()) {
                    version.advance_to(replica, target.dot());
                }
                self.digest = ElementDigest::new(version.kind, &version.header, goal.expired_until_ms).ok();
            }
            let result = match &mut self.digest {
                Some(digest) => version.read(replica, digest, &mut bytes),
                None => Some(AuditResult::Inconsistent),
            };
            let Some(result) = result else { break };
            *slot = None;
            self.digest = None;
            self.results.push(result);
        }
        bytes
    }
}

struct AuditSession {
    id: u64,
    audit: CollectionAudit,
    used: Duration,
}

/// The audits that this node runs for other members, at most one for each.
#[derive(Default)]
pub(crate) struct AuditSessions(Mutex<BTreeMap<NodeId, AuditSession>>);

impl AuditSessions {
    /// Keeps `audit` for the next request of `member`.
    pub(crate) fn put(&self, member: NodeId, id: u64, audit: CollectionAudit, now: Duration) {
        let replaced = self.0.lock().insert(member, AuditSession { id, audit, used: now });
        drop(replaced);
    }

    pub(crate) fn take(&self, member: NodeId, id: u64) -> Option<CollectionAudit> {
        let mut all = self.0.lock();
        all.get(&member).filter(|session| session.id == id)?;
        all.remove(&member).map(|session| session.audit)
    }

    /// Drops the audits that were abandoned, so that their views keep no SSTables.
    pub(super) fn expire(&self, now: Duration) {
        self.0.lock().retain(|_, session| now < session.used + SESSION_TTL);
    }
}

/// The large collections in one page of records.
pub(crate) struct CollectionPage {
    pub(crate) cells: Vec<Vec<u8>>,
    pub(crate) bytes: usize,
    /// Where the next page starts, unless this is the last.
    pub(crate) next: Option<Vec<u8>>,
}

impl LargeOps<'_> {
    /// Returns the engine keys of the first large collections in `range`.
    ///
    /// # Errors
    /// Returns storage errors.
    pub(crate) fn collection_page(&self, range: &ScanRange) -> Result<CollectionPage, Failure> {
        let limit = ScanLimit { entries: AUDIT_STEP_BYTES / LOOKUP_BYTES, bytes: AUDIT_STEP_BYTES };
        let mut cells = Vec::new();
        let mut bytes = 0;
        let next = self.replica.engine.scan(range, limit, &mut |cell, value| {
            bytes += cell.len() + value.len();
            cells.extend(refers_to_chunks(cell, value).then(|| cell.to_vec()));
        })?;
        Ok(CollectionPage { cells, bytes, next: next.map(skip_chunks).filter(|next| *next < range.to) })
    }

    /// Opens a view of the collection at each of the engine keys `cells`.
    pub(crate) fn open_audit(&self, cells: &[Vec<u8>]) -> CollectionAudit {
        let versions = cells.iter().map(|cell| self.open_audited(cell)).collect();
        CollectionAudit { versions, digest: None, results: Vec::new() }
    }

    /// Opens a view of the collection at the engine key `cell`, if there is one.
    pub(crate) fn open_audited(&self, cell: &[u8]) -> Option<AuditedVersion> {
        let mut locked = BlockingCells(&self.replica.engine).lock(cell, Access::Look).ok()??;
        let mut stored = None;
        locked.read(cell, &mut |bytes| stored = bytes.map(<[u8]>::to_vec));
        let record = self.visible_record(cell, stored.as_deref()).ok()?;
        let Version { dot, kind, payload, expiry, .. } = record.greatest().filter(is_large)?;
        let chunk_set = chunk_set_id(kind, payload).ok()?;
        let view = locked.range_view(chunk_set_prefix(cell, chunk_set));
        let edited = BTreeMap::new();
        Some(AuditedVersion {
            cell: cell.to_vec(),
            chunk_set,
            dot,
            kind,
            header: payload.to_vec(),
            expiry,
            view,
            edited,
        })
    }
}
