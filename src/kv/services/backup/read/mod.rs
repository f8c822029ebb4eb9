//! Reads a snapshot in key order, merging each key from a majority of its replicas.
//!
//! The reader keeps no state between requests. Everything is in the token and the cursor, so a backup continues through
//! any other node, and with any other majority.

mod step;

pub(super) use step::first_changes_cursor;
pub use step::{ValueEdits, ValueVersion};

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Database, NodeNumber, PartitionId, SLOTS, Slot, ValueKind};
use annulus_model::causality::{Record, RecordView, Time, Version};
use annulus_model::collection::{element_bytes, has_chunks, key_expiry, without_expired};
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::Topology;
use annulus_storage::{ChangedRanges, ScanRange};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::coordinator::{BackupToken, Coordinator, encode};
use crate::replica::{Failure, Moment, combine_encoded, decode_key, is_followed_by_edits};
use crate::services::backup::changes::{unchanged_parts, union};
use crate::services::backup::message::{BACKUP, BackupRequest, BackupResponse, KeyRange};
use crate::services::backup::{BackupSibling, Backups, EncodePiece};
use crate::thresholds::Threshold;
use crate::wire::Blob;

/// A page ends at this size.
const PAGE_BYTES: usize = 256 << 10;
/// The reactor serves its clients after this many records.
const RECORDS_PER_YIELD: usize = 128;
/// The approximate size of an item, apart from its key and value.
const ITEM_OVERHEAD: usize = 64;
/// A page also ends after this time, such as in a range of tombstones.
const PAGE_TIME: Duration = Duration::from_millis(500);
/// How often all nodes of a snapshot hear that it is in use.
const KEEP_INTERVAL_MS: u64 = 10_000;
/// How often one large value may start again.
const MAX_RESTARTS: usize = 8;

/// How a snapshot is read.
#[derive(Clone, Debug, Default)]
pub struct BackupReadOptions {
    /// Whether the reader understands [`BackupValue::Siblings`].
    pub with_siblings: bool,
    /// An earlier snapshot that the reader has. Keys that are as they were then may be left out.
    pub since: Option<BackupToken>,
    /// Whether the reader follows large values by their [edits](Backups::read_edits). A step then omits them.
    pub with_versions: bool,
}

/// A key, or a piece of one.
#[derive(Debug)]
pub struct BackupItem {
    /// The engine key, which orders the items.
    pub position: Arc<[u8]>,
    /// The key's database.
    pub database: Database,
    /// The key.
    pub key: Vec<u8>,
    /// The key's expiry, in milliseconds since the Unix epoch.
    pub expiry: Option<u64>,
    /// Its value.
    pub value: BackupValue,
    /// The version of a value that is too large to be read again for each change. Only its first item has it.
    pub version: Option<ValueVersion>,
}

/// The value of a [`BackupItem`].
#[derive(Debug)]
pub enum BackupValue {
    /// A string or an inline collection.
    Whole(ValueKind, Vec<u8>),
    /// An encoded list of [`BackupSibling`].
    Siblings(Vec<u8>),
    /// A part of a large collection's encoding. The same key starts again at offset 0 if its replica has failed.
    Piece {
        /// The number of bytes before it.
        offset: u64,
        /// The encoded bytes.
        bytes: Arc<[u8]>,
        /// Whether it completes the value.
        is_last: bool,
    },
    /// The key of a step has no value.
    Deleted,
    /// A step has only the version of this value.
    Omitted,
}

/// The result of [`Backups::read`].
#[derive(Debug)]
pub struct BackupPage {
    /// In ascending order. May be empty although the range continues.
    pub items: Vec<BackupItem>,
    /// The cursor of the next page, unless the range is finished.
    pub next: Option<Vec<u8>>,
    /// The number of its keys that have further concurrent values, which are left out.
    pub keys_with_siblings: usize,
    /// The ranges of positions that are left out, because they are as in [`BackupReadOptions::since`]. In ascending order.
    pub unchanged: Vec<ScanRange>,
    /// Its approximate size as a reply.
    pub bytes: usize,
}

#[derive(Default, Serialize, Deserialize)]
struct Cursor {
    /// The next engine key.
    from: Vec<u8>,
    /// Set in the middle of that key's value.
    large: Option<LargeCursor>,
    /// The nodes that have failed to supply that value, in order. They are chosen last.
    failed: Vec<NodeNumber>,
    /// When all nodes last heard that the snapshot is in use.
    kept_ms: u64,
}

/// A position in one replica's copy of a large collection. Other replicas may have divided it into other chunks.
#[derive(Serialize, Deserialize)]
struct LargeCursor {
    node: NodeNumber,
    /// The index of the version in that replica's record.
    version: usize,
    expiry: Option<u64>,
    offset: u64,
    position: Vec<u8>,
}

/// A key's value, as the records of a majority show it.
struct MergedKey {
    cell: Blob,
    expiry: Option<u64>,
    value: MergedValue,
    version: Option<ValueVersion>,
    /// Whether it has further concurrent values, which are left out.
    loses_siblings: bool,
}

enum MergedValue {
    Ready(BackupValue),
    /// The chunks of a large collection are still to be read, from the version with this index in a node's record.
    InChunks {
        node: NodeNumber,
        version: usize,
        bytes: usize,
    },
}

/// Why a node has not supplied its part.
enum Absence {
    /// It never will.
    Lost(String),
    Failed(String),
}

/// The nodes from which a partition is read.
#[derive(PartialEq, Eq)]
struct Sources {
    /// Those that supply the records.
    majority: Vec<NodeNumber>,
    /// Those that report what has changed. Without any, everything is read.
    reporters: Vec<NodeNumber>,
}

struct Reader<'a> {
    backups: &'a Backups,
    coordinator: &'a Coordinator,
    token: &'a BackupToken,
    encode_piece: EncodePiece,
    options: BackupReadOptions,
    omits_large_values: bool,
    me: NodeNumber,
    now: Moment,
    topology: Option<Arc<Topology>>,
    absent: BTreeMap<NodeNumber, Absence>,
    cursor: Cursor,
    items: Vec<BackupItem>,
    keys_with_siblings: usize,
    unchanged: Vec<ScanRange>,
    bytes: usize,
    deadline: Instant,
}

impl Backups {
    /// Reads the page at `cursor` of a snapshot's keys in `slots`. The first cursor is empty.
    ///
    /// # Errors
    /// [`Failure::Unavailable`] if the request may succeed later, and [`Failure::BackupLost`] if it never will.
    pub async fn read(
        &self,
        token: &BackupToken,
        slots: RangeInclusive<Slot>,
        cursor: &[u8],
        options: BackupReadOptions,
        encode_piece: EncodePiece,
    ) -> Result<BackupPage, Failure> {
        let first = slot_key(slots.start().0);
        let end = slot_key(slots.end().0 + 1);
        let cursor = match cursor {
            [] => Some(Cursor { from: first, ..Cursor::default() }),
            bytes => {
                postcard::from_bytes(bytes).ok().filter(|cursor: &Cursor| (first..end.clone()).contains(&cursor.from))
            }
        };
        let mut reader = self.reader(token, cursor.ok_or_else(invalid_cursor)?, options, encode_piece).await?;
        loop {
            let failed_before = reader.absent.len();
            match reader.cursor.large.is_some() {
                true => reader.read_large().await?,
                false => reader.read_records(&end).await?,
            }
            if reader.cursor.from >= end {
                return Ok(reader.into_page(None));
            }
            // A failed node must be replaced within this request, because the next one would choose it again.
            if reader.is_full() && reader.absent.len() == failed_before {
                let next = encode(&reader.cursor);
                return Ok(reader.into_page(Some(next)));
            }
        }
    }

    async fn reader<'a>(
        &'a self,
        token: &'a BackupToken,
        mut cursor: Cursor,
        options: BackupReadOptions,
        encode_piece: EncodePiece,
    ) -> Result<Reader<'a>, Failure> {
        let now = self.replica.clock().now();
        if now.wall_ms.abs_diff(cursor.kept_ms) >= KEEP_INTERVAL_MS {
            cursor.kept_ms = now.wall_ms;
            self.keep_snapshot(token);
        }
        let me = self.own_number();
        let deadline = Instant::now() + PAGE_TIME;
        let (topology, absent, items, keys_with_siblings, bytes) = Default::default();
        let mut reader = Reader {
            backups: self,
            coordinator: &self.coordinator,
            token,
            encode_piece,
            options,
            omits_large_values: false,
            me,
            now,
            topology,
            absent,
            cursor,
            items,
            keys_with_siblings,
            unchanged: Vec::new(),
            bytes,
            deadline,
        };
        reader.describe().await?;
        Ok(reader)
    }
}

fn invalid_cursor() -> Failure {
    Failure::Refused("invalid backup cursor".into())
}

pub(super) fn slot_key(slot: u16) -> Vec<u8> {
    slot.to_be_bytes().to_vec()
}

fn to_each(nodes: &[NodeNumber], request: &BackupRequest) -> Vec<(NodeNumber, BackupRequest)> {
    nodes.iter().map(|node| (*node, request.clone())).collect()
}

async fn yield_periodically(index: usize) {
    if (index + 1).is_multiple_of(RECORDS_PER_YIELD) {
        yield_now().await;
    }
}

/// The records of one key, by the node that has supplied each.
type Copies = Vec<(NodeNumber, Blob)>;

/// The time up to which each node's view is complete, for the partitions in which the views differ.
type Floors = BTreeMap<PartitionId, Vec<(NodeNumber, Time)>>;

impl Reader<'_> {
    fn into_page(self, next: Option<Vec<u8>>) -> BackupPage {
        let Reader { items, keys_with_siblings, unchanged, bytes, .. } = self;
        BackupPage { items, next, keys_with_siblings, unchanged, bytes }
    }

    fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES || Instant::now() >= self.deadline
    }

    async fn ask(&self, node: NodeNumber, request: &BackupRequest) -> Result<BackupResponse, Absence> {
        let response = match self.coordinator.cluster() {
            _ if node == self.me => Some(self.backups.answer(request.clone(), self.encode_piece).await),
            Some(cluster) if cluster.view().topology.member(node).is_some() => {
                BACKUP.ask(cluster, &[node], request).next().await.map(|(_, response)| response)
            }
            _ => Some(BackupResponse::Unknown),
        };
        match response {
            Some(BackupResponse::Unknown) => {
                Err(Absence::Lost("restarted, or the backup has ended or expired".to_owned()))
            }
            Some(BackupResponse::Lost(text)) => Err(Absence::Lost(text)),
            Some(BackupResponse::Failed(text)) => Err(Absence::Failed(text)),
            Some(response) => Ok(response),
            None => Err(Absence::Failed("no answer".to_owned())),
        }
    }

    /// Records that `node` has not given the expected response.
    fn give_up(&mut self, node: NodeNumber, response: Result<BackupResponse, Absence>) {
        self.absent.insert(node, response.err().unwrap_or_else(|| Absence::Failed("unexpected answer".to_owned())));
    }

    /// The error for when fewer than `needed` of `nodes` can be read.
    fn shortfall(&self, nodes: &[NodeNumber], needed: usize) -> Failure {
        let name = |node| self.coordinator.cluster().map_or("this node".to_owned(), |cluster| cluster.node_name(node));
        let describe = |node: &NodeNumber| match self.absent.get(node)? {
            Absence::Lost(text) | Absence::Failed(text) => Some(format!("{}: {text}", name(*node))),
        };
        let reasons = nodes.iter().filter_map(describe).collect::<Vec<_>>().join("; ");
        let left = nodes.iter().filter(|node| !matches!(self.absent.get(node), Some(Absence::Lost(_)))).count();
        match left < needed {
            true => Failure::BackupLost(reasons.into()),
            false => Failure::Unavailable(format!("too few replicas of the backup can be read ({reasons})").into()),
        }
    }

    /// Learns the snapshot's time and topology, from another node if this one has no part in it.
    async fn describe(&mut self) -> Result<(), Failure> {
        if let Some(own) = self.backups.snapshots.get(self.token.id)
            && self.token.nodes.contains(&self.me)
        {
            (self.now, self.topology) = (self.now.at_own(own.own_ms), own.topology.clone());
            return Ok(());
        }
        for node in self.token.nodes.iter().copied() {
            match self.ask(node, &BackupRequest::Describe(self.token.id)).await {
                Ok(BackupResponse::Described { own_ms, topology }) => {
                    let topology =
                        Topology::decode(&topology.0).map_err(|error| Failure::Refused(error.to_string().into()))?;
                    (self.now, self.topology) = (self.now.at_own(own_ms), Some(Arc::new(topology)));
                    return Ok(());
                }
                response => self.give_up(node, response),
            }
        }
        Err(self.shortfall(&self.token.nodes, 1))
    }

    fn is_replica(&self, node: NodeNumber, cell: &[u8]) -> bool {
        let partition = self.coordinator.replica().partition_of_cell(cell);
        let is_in = |topology: &Topology| topology.partition(partition).replicas.iter().any(|it| it.node == node);
        self.topology.as_deref().is_none_or(is_in)
    }

    /// Chooses a majority of a partition's replicas, the nearest first. For a step, it is all those in the token.
    ///
    /// Only the old preference list of a moving partition counts. A pending replica may be incomplete, or still have the
    /// data from when it last was a replica.
    fn sources(&self, topology: &Topology, partition: PartitionId) -> Result<Sources, Failure> {
        let replicas = &topology.partition(partition).replicas;
        let majority = replicas.len() / 2 + 1;
        let holders: Vec<_> =
            replicas.iter().map(|replica| replica.node).filter(|node| self.token.nodes.contains(node)).collect();
        let needed = if self.token.is_step { majority.max(holders.len()) } else { majority };
        let mut chosen: Vec<_> = holders.iter().copied().filter(|node| !self.absent.contains_key(node)).collect();
        if chosen.len() < needed {
            return Err(self.shortfall(&holders, needed));
        }
        let is_away = |node| self.coordinator.cluster().is_some_and(|cluster| !cluster.is_responsive(node));
        let distance = |node| (node != self.me, is_away(node), !topology.in_same_dc(self.me, node), node);
        chosen.sort_by_key(|&node| (self.cursor.failed.iter().rposition(|failed| *failed == node), distance(node)));
        chosen.truncate(needed);
        let reporters = self.reporters(replicas.iter().map(|replica| replica.node), majority);
        Ok(Sources { majority: chosen, reporters })
    }

    /// Returns all `replicas` from which the earlier snapshot may have been read, or none unless all can be asked.
    ///
    /// *Breaks otherwise:* only a has a write, and the earlier backup reads b and c. The write reaches c, and is then
    /// acknowledged. Neither a nor b reports a change.
    fn reporters(&self, replicas: impl Iterator<Item = NodeNumber>, majority: usize) -> Vec<NodeNumber> {
        // A large value that starts again must be sent in any case. A step trusts all nodes of the slots that it reads whole,
        // so it must see each key on which they differ.
        if !self.cursor.failed.is_empty() || self.token.has_whole_slots {
            return Vec::new();
        }
        let Some(since) = &self.options.since else { return Vec::new() };
        let (mut nodes, others): (Vec<_>, Vec<_>) = replicas.partition(|node| since.nodes.contains(node));
        // The backup must equal its step, which may have a write from a replica that the earlier backup has not read.
        if self.token.is_step && (!since.is_step || others.iter().any(|node| self.token.nodes.contains(node))) {
            return Vec::new();
        }
        nodes.sort_unstable();
        let can_report = |node: &NodeNumber| {
            self.token.nodes.contains(node)
                && !self.absent.contains_key(node)
                && self.coordinator.cluster().is_none_or(|cluster| cluster.is_responsive(*node))
        };
        if nodes.len() >= majority && nodes.iter().all(can_report) { nodes } else { Vec::new() }
    }

    /// Chooses the nodes to read from at the cursor. Also returns the key, at most `end`, up to which the choice holds.
    fn next_range(&self, end: &[u8]) -> Result<(Sources, Vec<u8>), Failure> {
        let Some(topology) = &self.topology else {
            let is_absent = self.absent.contains_key(&self.me);
            let sources = Sources { majority: vec![self.me], reporters: self.reporters([self.me].into_iter(), 1) };
            return if is_absent { Err(self.shortfall(&[self.me], 1)) } else { Ok((sources, end.to_vec())) };
        };
        let slot = self.cursor.from.first_chunk().map_or(0, |bytes| u16::from_be_bytes(*bytes));
        let layout = topology.layout();
        let first = layout.partition_of(Slot(slot));
        let sources = self.sources(topology, first)?;
        let later = (first.0 + 1..layout.partitions()).map(PartitionId);
        let mut later = later.take_while(|partition| layout.first_slot(*partition).0.to_be_bytes().as_slice() < end);
        let other = later.find(|partition| self.sources(topology, *partition).ok().as_ref() != Some(&sources));
        let bound = slot_key(other.map_or(SLOTS, |partition| layout.first_slot(partition).0));
        Ok((sources, bound.min(end.to_vec())))
    }

    /// Advances the cursor by one page of records, and past the unchanged ranges among them.
    async fn read_records(&mut self, end: &[u8]) -> Result<(), Failure> {
        let (Sources { majority, reporters }, to) = self.next_range(end)?;
        let mut range = ScanRange { from: self.cursor.from.clone(), to };
        let since = match self.options.since.as_ref().map(|since| since.id) {
            Some(since) if !reporters.is_empty() => since,
            _ => {
                let request = BackupRequest::Page(self.token.id, range.from[..].into(), range.to[..].into());
                return self.merge_pages(to_each(&majority, &request), None, range.to).await;
            }
        };
        let Some(changed) = self.ask_for_changes(reporters, since, &range).await else { return Ok(()) };
        if let Some(last) = changed.ranges.last() {
            let request =
                BackupRequest::PageOfRanges(self.token.id, changed.ranges.iter().map(KeyRange::from).collect());
            self.merge_pages(to_each(&majority, &request), None, last.to.clone()).await?;
        }
        if changed.ranges.last().is_none_or(|last| self.cursor.from >= last.to) {
            self.cursor.from = changed.end;
        }
        range.to.clone_from(&self.cursor.from);
        let unchanged = unchanged_parts(&range, &changed.ranges);
        self.bytes += unchanged.len() * ITEM_OVERHEAD;
        self.unchanged.extend(unchanged);
        Ok(())
    }

    /// Returns the first parts of `range` that have changed on any of `nodes`, or `None` if one of them has failed.
    async fn ask_for_changes(
        &mut self,
        nodes: Vec<NodeNumber>,
        since: u64,
        range: &ScanRange,
    ) -> Option<ChangedRanges> {
        let request = BackupRequest::Changes { id: self.token.id, since, range: range.into() };
        let responses = join_all(nodes.iter().map(|node| self.ask(*node, &request))).await;
        let mut pages = Vec::new();
        for (node, response) in nodes.into_iter().zip(responses) {
            if let Ok(BackupResponse::Changes(ranges, end)) = response {
                pages.push(ChangedRanges { ranges: ranges.iter().map(ScanRange::from).collect(), end: end.0.to_vec() });
            } else {
                self.give_up(node, response);
                return None;
            }
        }
        union(pages)
    }

    /// Adds the pages of records that `requests` ask for to `keys`, and lowers `covered` to the key that all have reached.
    /// Returns `false` if a node has failed.
    async fn gather(
        &mut self,
        requests: &[(NodeNumber, BackupRequest)],
        keys: &mut BTreeMap<Blob, Copies>,
        covered: &mut Vec<u8>,
    ) -> bool {
        let responses = join_all(requests.iter().map(|(node, request)| self.ask(*node, request))).await;
        let mut is_complete = true;
        for (&(node, _), response) in requests.iter().zip(responses) {
            if let Ok(BackupResponse::Page(records, next)) = response {
                for (index, (cell, record)) in records.into_iter().enumerate() {
                    keys.entry(cell).or_default().push((node, record));
                    yield_periodically(index).await;
                }
                *covered = std::mem::take(covered).min(next.0.to_vec());
            } else {
                self.give_up(node, response);
                is_complete = false;
            }
        }
        is_complete
    }

    /// Asks for pages of records up to `covered`, and adds the keys that all these pages cover. If the keys were `listed`, those
    /// without a value are added as deletes.
    async fn merge_pages(
        &mut self,
        requests: Vec<(NodeNumber, BackupRequest)>,
        listed: Option<BTreeSet<Blob>>,
        mut covered: Vec<u8>,
    ) -> Result<(), Failure> {
        let has_deletes = listed.is_some();
        let mut keys = BTreeMap::from_iter(listed.into_iter().flatten().map(|cell| (cell, Copies::new())));
        if !self.gather(&requests, &mut keys, &mut covered).await {
            return Ok(());
        }
        let sources = Vec::from_iter(requests.into_iter().map(|(node, _)| node));
        keys.retain(|cell, _| *cell.0 < *covered);
        let Some(floors) = self.ask_for_floors(&sources, &keys).await else { return Ok(()) };
        if self.token.is_step && !self.relist_minority_writes(&keys, &floors).await {
            return Ok(());
        }
        let mut merged = Vec::with_capacity(keys.len());
        for (index, (cell, copies)) in keys.into_iter().enumerate() {
            yield_periodically(index).await;
            let key = match self.merge_key(cell.clone(), &copies, &floors)? {
                Some(key) => key,
                None if has_deletes => {
                    let value = MergedValue::Ready(BackupValue::Deleted);
                    MergedKey { cell, expiry: None, value, version: None, loses_siblings: false }
                }
                None => continue,
            };
            // It may fill the page, and the collections after it would have been read in vain.
            let is_last = matches!(key.value, MergedValue::InChunks { bytes, .. } if bytes > Threshold::WholeCollectionBytes.get());
            if is_last {
                covered = [&key.cell.0[..], &[0]].concat();
            }
            merged.push(key);
            if is_last {
                break;
            }
        }
        if self.read_small_collections(&sources, &mut merged).await && self.add_keys(merged).await? {
            self.cursor.from = covered;
        }
        Ok(())
    }

    /// Reads the small collections among `keys` with one request to each node. Returns `false` if one has failed.
    async fn read_small_collections(&mut self, sources: &[NodeNumber], keys: &mut [MergedKey]) -> bool {
        if self.coordinator.cluster().is_some_and(|cluster| cluster.level() < ProtocolLevel::BACKUP_COLLECTIONS) {
            return true;
        }
        for source in sources.iter().copied() {
            let mut wanted = Vec::new();
            let mut values = Vec::new();
            for key in keys.iter_mut() {
                if let MergedValue::InChunks { node, version, bytes } = key.value
                    && node == source
                    && bytes <= Threshold::WholeCollectionBytes.get()
                {
                    wanted.push((key.cell.clone(), version));
                    values.push(&mut key.value);
                }
            }
            if wanted.is_empty() {
                continue;
            }
            let response = self.ask(source, &BackupRequest::Collections(self.token.id, wanted)).await;
            let Ok(BackupResponse::Collections(encodings)) = response else {
                self.give_up(source, response);
                return false;
            };
            for (value, Blob(bytes)) in values.into_iter().zip(encodings) {
                *value = MergedValue::Ready(BackupValue::Piece { offset: 0, bytes, is_last: true });
            }
        }
        true
    }

    /// Adds `keys` to the page, and returns whether all are complete. Otherwise the cursor is where to continue.
    async fn add_keys(&mut self, keys: Vec<MergedKey>) -> Result<bool, Failure> {
        for MergedKey { cell, expiry, value, version, loses_siblings } in keys {
            self.keys_with_siblings += usize::from(loses_siblings);
            match value {
                MergedValue::Ready(value) => {
                    self.push(&cell, expiry, value)?.version = version;
                    self.cursor.failed.clear();
                }
                MergedValue::InChunks { node, version: index, .. } => {
                    self.cursor.from = cell.0.to_vec();
                    self.cursor.large =
                        Some(LargeCursor { node, version: index, expiry, offset: 0, position: Vec::new() });
                    let first = self.items.len();
                    self.read_large().await?;
                    if let Some(first) = self.items.get_mut(first) {
                        first.version = version;
                    }
                    if *self.cursor.from == *cell.0 || self.is_full() {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Returns the floors that are needed to combine the records of `keys`, or `None` if one of `sources` has failed.
    async fn ask_for_floors(&mut self, sources: &[NodeNumber], keys: &BTreeMap<Blob, Copies>) -> Option<Floors> {
        let differ = |(cell, copies): &(&Blob, &Copies)| {
            let replicas = || sources.iter().filter(|node| self.is_replica(**node, &cell.0)).count();
            copies.len() < sources.len() && copies.len() < replicas()
                || copies.windows(2).any(|pair| pair[0].1.0 != pair[1].1.0)
        };
        let differing = keys.iter().filter(differ);
        let mut floors: Floors =
            differing.map(|(cell, _)| (self.coordinator.replica().partition_of_cell(&cell.0), Vec::new())).collect();
        let can_ask = self.coordinator.cluster().is_some_and(|it| it.level() >= ProtocolLevel::BACKUP_FLOORS);
        if floors.is_empty() || !can_ask {
            return Some(Floors::new());
        }
        let request = BackupRequest::Floors(self.token.id, floors.keys().map(|partition| partition.0).collect());
        let responses = join_all(sources.iter().map(|node| self.ask(*node, &request))).await;
        for (node, response) in sources.iter().copied().zip(responses) {
            match response {
                Ok(BackupResponse::Floors(times)) if times.len() == floors.len() => {
                    floors.values_mut().zip(times).for_each(|(known, time)| known.push((node, Time(time))));
                }
                response => {
                    self.give_up(node, response);
                    return None;
                }
            }
        }
        Some(floors)
    }

    fn combine(&self, cell: &Blob, copies: &Copies, floors: &Floors) -> Result<Record, Failure> {
        let record_of =
            |node: NodeNumber| copies.iter().find(|(from, _)| *from == node).map_or(&[][..], |(_, record)| &*record.0);
        match floors.get(&self.coordinator.replica().partition_of_cell(&cell.0)) {
            Some(floors) => {
                let of_replicas = floors.iter().filter(|(node, _)| self.is_replica(*node, &cell.0));
                combine_encoded(of_replicas.map(|&(node, floor)| (record_of(node), floor)))
            }
            None => {
                let distinct = copies.chunk_by(|(_, one), (_, next)| one == next).map(|equal| &equal[0].1);
                combine_encoded(distinct.map(|record| (&*record.0, Time::ZERO)))
            }
        }
    }

    /// Merges the records of a key. Returns `None` if it has no value.
    fn merge_key(&self, cell: Blob, copies: &Copies, floors: &Floors) -> Result<Option<MergedKey>, Failure> {
        let merged = self.combine(&cell, copies, floors)?;
        let merged = merged.view();
        let own_ms = self.now.own_ms();
        let Some(winner) = merged.winner(own_ms) else { return Ok(None) };
        let is_hash = winner.kind == ValueKind::Hash;
        let expiry = if is_hash { key_expiry(winner.payload, winner.expiry) } else { winner.expiry };
        let expiry = expiry.map(|expiry| self.now.slew.to_wall_ms(expiry));
        let mut strings = Vec::new();
        // No command reads a collection that a string hides.
        if merged.may_have_siblings() && winner.kind.visible() == ValueKind::String {
            strings.extend(merged.unexpired(own_ms).filter(|version| version.kind.visible() == ValueKind::String));
        }
        let has_siblings = strings.len() > 1;
        let keeps_siblings = has_siblings
            && self.options.with_siblings
            && strings.iter().all(|version| version.kind == ValueKind::String);
        let is_large = is_followed_by_edits(&winner);
        let version = is_large.then(|| ValueVersion::of(winner.dot));
        let value = if keeps_siblings {
            MergedValue::Ready(BackupValue::Siblings(self.encode_siblings(strings)))
        } else if is_large && self.omits_large_values {
            MergedValue::Ready(BackupValue::Omitted)
        } else if has_chunks(winner.kind, winner.payload) {
            let bytes = element_bytes(winner.kind, winner.payload);
            let locate = |(node, record): &(NodeNumber, Blob)| {
                let version = RecordView::decode(&record.0).ok()?.versions().position(|it| it.dot == winner.dot)?;
                Some(MergedValue::InChunks { node: *node, version, bytes })
            };
            copies.iter().find_map(locate).expect("a merged version comes from one of the records")
        } else {
            let unexpired = if is_hash { without_expired(winner.payload, own_ms) } else { None };
            MergedValue::Ready(BackupValue::Whole(winner.kind, unexpired.unwrap_or_else(|| winner.payload.to_vec())))
        };
        Ok(Some(MergedKey { cell, expiry, value, version, loses_siblings: has_siblings && !keeps_siblings }))
    }

    fn encode_siblings(&self, mut strings: Vec<Version<'_>>) -> Vec<u8> {
        strings.sort_unstable_by_key(Version::order);
        BackupSibling::encode_all(strings.iter().map(|version| BackupSibling {
            expiry: version.expiry.map_or(0, |expiry| self.now.slew.to_wall_ms(expiry)),
            value: version.payload,
        }))
    }

    /// Adds pieces of the large collection at the cursor until it ends or the page is full. If its replica fails, the
    /// cursor goes back to the start of the key.
    async fn read_large(&mut self) -> Result<(), Failure> {
        let cell = Blob::from(&self.cursor.from[..]);
        while let Some(large) = self.cursor.large.take() {
            let id = self.token.id;
            let version = large.version;
            let position = large.position[..].into();
            let request = BackupRequest::Piece { id, cell: cell.clone(), version, position };
            let (bytes, next) = match self.ask(large.node, &request).await {
                Ok(BackupResponse::Piece(bytes, next)) => (bytes.0, next),
                response => {
                    self.give_up(large.node, response);
                    self.cursor.failed.push(large.node);
                    if self.cursor.failed.len() <= MAX_RESTARTS {
                        return Ok(());
                    }
                    let reason = self.shortfall(&[large.node], 0);
                    return Err(Failure::Refused(format!("no replica can supply a large value: {reason}").into()));
                }
            };
            let offset = large.offset.saturating_add(bytes.len() as u64);
            self.push(
                &cell,
                large.expiry,
                BackupValue::Piece { offset: large.offset, bytes, is_last: next.is_none() },
            )?;
            match next {
                Some(next) => self.cursor.large = Some(LargeCursor { offset, position: next.0.to_vec(), ..large }),
                None => {
                    // The smallest key after this one.
                    self.cursor.from.push(0);
                    self.cursor.failed.clear();
                }
            }
            if self.is_full() {
                break;
            }
        }
        Ok(())
    }

    fn push(&mut self, cell: &Blob, expiry: Option<u64>, value: BackupValue) -> Result<&mut BackupItem, Failure> {
        let key = decode_key(&cell.0).ok_or_else(|| Failure::Storage("a stored key cannot be read".into()))?;
        let value_bytes = match &value {
            BackupValue::Whole(_, bytes) | BackupValue::Siblings(bytes) => bytes.len(),
            BackupValue::Piece { bytes, .. } => bytes.len(),
            BackupValue::Deleted | BackupValue::Omitted => 0,
        };
        self.bytes += 2 * key.key.len() + value_bytes + ITEM_OVERHEAD;
        let position = Arc::clone(&cell.0);
        let database = key.database;
        let key = key.key.to_vec();
        Ok(self.items.push_mut(BackupItem { position, database, key, expiry, value, version: None }))
    }
}
