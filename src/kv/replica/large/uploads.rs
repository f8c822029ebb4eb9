//! Uploads: values that are too long to be kept in memory. The client's node writes one to a new chunk set as it arrives, and the
//! command gets a *handle* in its place. A build then makes it a part of the key (`build/uploaded.rs`).
//!
//! ```text
//! handle   16 bytes that are derived from the cluster's secret | node u16 | random number u64 | length u32
//! ```
//!
//! Invariant: no client's value is taken for a handle, because no client can derive its start.
//! Invariant: in a cluster, an upload lies in [`UPLOAD_DATABASE`], which the drop of a partition leaves out while it is in use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use annulus_base::codec::Reader;
use annulus_base::types::{Database, NodeNumber, PartitionId};
use annulus_model::causality::Time;
use annulus_model::collection::string::CHUNK_BYTES;
use annulus_storage::ScanRange;
use hmac::{Hmac, KeyInit as _, Mac};
use parking_lot::Mutex;
use sha2::Sha256;

use crate::ledger::Secret;
use crate::replica::gc::chunks::SparedSet;
use crate::replica::key::{CHUNK_DATABASE_OFFSET, range_end, slot_at};
use crate::replica::large::LargeOps;
use crate::replica::{Failure, LargeStore, Replica};

/// An upload is written in parts of this size, except for its last.
pub const UPLOAD_PAGE_BYTES: usize = 64 * CHUNK_BYTES;
/// It has no records, so none can ever refer to the chunks that a drop has left there.
const UPLOAD_DATABASE: Database = Database(Database::TXN_LOGS.0 + 1);
const PREFIX_BYTES: usize = 16;
const HANDLE_BYTES: usize = PREFIX_BYTES + size_of::<u16>() + size_of::<u64>() + size_of::<u32>();

/// A value in the chunks of a string. They become garbage when it is dropped, unless a key has taken them over.
pub struct Upload {
    /// The engine key whose chunks they are.
    pub(crate) cell: Vec<u8>,
    pub(crate) set: Arc<SparedSet>,
}

/// What a handle says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) struct UploadId {
    pub(in crate::replica) node: NodeNumber,
    pub(in crate::replica) number: u64,
    pub(in crate::replica) bytes: usize,
}

/// The error for an upload whose partition has been salvaged on this node.
pub(crate) fn upload_lost() -> Failure {
    Failure::Unavailable("the node has lost the value that it received; send the command again".into())
}

/// The uploads of this node's clients.
pub(crate) struct Uploads {
    prefix: [u8; PREFIX_BYTES],
    by_number: Mutex<BTreeMap<u64, Weak<Upload>>>,
    pub(crate) received_bytes: AtomicU64,
}

impl Uploads {
    pub(super) fn new(secret: &Secret) -> Uploads {
        let mac = Hmac::<Sha256>::new_from_slice(&secret.0).expect("HMAC accepts keys of any length");
        let digest = mac.chain_update(b"annulus upload").finalize().into_bytes();
        let prefix = std::array::from_fn(|index| digest[index]);
        Uploads { prefix, by_number: Mutex::default(), received_bytes: AtomicU64::new(0) }
    }

    /// Decodes `value` if it is a handle.
    #[inline]
    pub(in crate::replica) fn parse(&self, value: &[u8]) -> Option<UploadId> {
        let mut reader = Reader::new(Some(value).filter(|it| it.len() == HANDLE_BYTES)?.strip_prefix(&self.prefix)?);
        Some(UploadId {
            node: NodeNumber(reader.u16().ok()?),
            number: reader.u64().ok()?,
            bytes: reader.u32().ok()? as usize,
        })
    }

    /// Whether an upload is in use whose engine key `is_selected`.
    pub(in crate::replica) fn has_any(&self, is_selected: impl Fn(&[u8]) -> bool) -> bool {
        self.by_number.lock().values().filter_map(Weak::upgrade).any(|upload| is_selected(&upload.cell))
    }

    /// Returns the upload with this number, unless it has been dropped or has lost chunks.
    pub(in crate::replica) fn get(&self, number: u64) -> Option<Arc<Upload>> {
        let upload = self.by_number.lock().get(&number)?.upgrade();
        upload.filter(|upload| upload.set.is_intact())
    }
}

impl LargeStore {
    /// Whether `value` is the handle of an upload.
    #[inline]
    #[must_use]
    pub fn is_upload(&self, value: &[u8]) -> bool {
        self.upload_len(value).is_some()
    }

    /// The length of the upload, if `value` is a handle.
    #[inline]
    #[must_use]
    pub fn upload_len(&self, value: &[u8]) -> Option<usize> {
        self.uploads.parse(value).map(|id| id.bytes)
    }

    /// The bytes of uploads that this node has received from its clients.
    #[must_use]
    pub fn uploaded_bytes(&self) -> u64 {
        self.uploads.received_bytes.load(Ordering::Relaxed)
    }
}

impl LargeOps<'_> {
    /// Begins an upload of `bytes` for `key` on this node, which is `node`. Returns it with its handle, which may be used once all
    /// pages are written.
    pub(crate) fn begin_upload(
        &self,
        node: NodeNumber,
        database: Database,
        key: &[u8],
        bytes: usize,
    ) -> (Arc<Upload>, Vec<u8>) {
        let mut cell = Replica::cell(database, key);
        let number = self.replica.next_random();
        let uploads = &self.large_store.uploads;
        if self.replica.is_clustered() {
            cell[2] = UPLOAD_DATABASE.0;
        }
        // Locked first, so that a drop finds every upload whose chunk set it could abandon.
        let mut by_number = uploads.by_number.lock();
        let upload = Arc::new(Upload { set: Arc::new(self.new_chunk_set(&cell, Time::ZERO)), cell });
        // Pruning only now and then keeps a transaction with many uploads linear.
        if by_number.len().is_power_of_two() {
            by_number.retain(|_, upload| upload.strong_count() > 0);
        }
        by_number.insert(number, Arc::downgrade(&upload));
        let parts = [&uploads.prefix[..], &node.0.to_le_bytes(), &number.to_le_bytes(), &(bytes as u32).to_le_bytes()];
        (upload, parts.concat())
    }

    /// Abandons the new chunk sets of `partitions`, and returns the ranges of their data. Both exclude uploads, which belong to this
    /// node's clients wherever the partition goes. No write may be in progress.
    pub(in crate::replica) fn abandon_except_uploads(&self, partitions: &[PartitionId]) -> Vec<ScanRange> {
        let by_number = self.large_store.uploads.by_number.lock();
        let is_apart = |upload: &Arc<Upload>| upload.cell[2] == UPLOAD_DATABASE.0;
        let uploads = Vec::from_iter(by_number.values().filter_map(Weak::upgrade).filter(is_apart));
        let kept = BTreeSet::from_iter(uploads.iter().map(|upload| upload.set.id()));
        self.replica
            .gc
            .floors
            .chunk_gc
            .abandon(|partition, set| partitions.contains(&partition) && !kept.contains(&set));
        let slots = BTreeSet::from_iter(uploads.iter().map(|upload| slot_at(&upload.cell).0));
        let chunks = Database(UPLOAD_DATABASE.0 + CHUNK_DATABASE_OFFSET);
        let mut ranges = Vec::new();
        for partition in partitions {
            let ScanRange { mut from, to } = self.replica.partition_range(*partition);
            for slot in slots.range(slot_at(&from).0..slot_at(&to).0) {
                let start = [&slot.to_be_bytes()[..], &[chunks.0]].concat();
                ranges.push(ScanRange { from: std::mem::replace(&mut from, range_end(*slot, chunks)), to: start });
            }
            ranges.push(ScanRange { from, to });
        }
        ranges
    }
}
