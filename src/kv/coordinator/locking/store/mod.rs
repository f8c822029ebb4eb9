//! Stores transaction logs, without knowing their contents. Each is a Paxos register that its executor writes.
//! `docs/architecture/transaction-logs.md` has the rules and why each is needed.
//!
//! ```text
//! a partition's log   hidden keys of the partition, under its leader's ballot   partition.rs
//! a voters' log       local cells of the voters, under ballots of its own       proposer.rs, acceptor.rs, maintenance.rs
//! an early commit     a write of either that travels with a lock request        early.rs
//! ```
//!
//! Invariant: the log that a new executor finds is written again under its ballot before it is returned. *Breaks
//! otherwise:* it misses a batch and releases the locks; the next executor finds that batch and applies it.

mod acceptor;
mod cells;
mod early;
mod leaders;
mod maintenance;
mod message;
mod partition;
mod proposer;
mod round;
#[cfg(test)]
mod tests;
mod votes;

pub(super) use cells::voter_log_image;
pub(super) use early::EarlyEntry;
pub(super) use leaders::{rotated_logs, voter_log_candidates};
pub(super) use message::StoreRequest;
pub(in crate::coordinator) use partition::is_lock_log;
pub(super) use partition::partition_log_images;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::causality::{Ballot, Dot};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::coordinator::locking::store::acceptor::Acceptor;
use crate::coordinator::locking::store::message::StoreResponse;
use crate::coordinator::locking::store::partition::PartCells;
use crate::coordinator::locking::store::proposer::Proposer;
use crate::coordinator::{Cluster, CommitQueue, Transactions, encode};
use crate::replica::{Failure, VOTER_LOGS, is_voter_log, voter_log_index};
use crate::wire::Blob;

/// A piece is sent and stored in parts of this size. It belongs to the format of the global log.
const PART_BYTES: usize = 1 << 20;
/// How many parts are read or written at a time.
const PARALLEL_PARTS: usize = 4;

/// The bytes of a log.
#[derive(Clone, Default)]
pub(super) struct LogImage {
    /// Replaced by every write. Empty if there was none; otherwise it does not start with zero.
    pub head: Vec<u8>,
    /// Stored once. An id names the same bytes throughout a term. A piece that was lost with its replicas is recovered empty.
    pub pieces: BTreeMap<u64, Blob>,
}

/// Values by engine key.
pub(super) type Cells = BTreeMap<Vec<u8>, Vec<u8>>;

/// Joins the parts of a piece, which is empty if one of them is missing.
fn piece_from<'a>(parts: impl Iterator<Item = Option<&'a [u8]>>) -> Blob {
    let parts: Option<Vec<_>> = parts.collect();
    if parts.is_none() {
        tracing::error!("a piece of a transaction log was lost with its replicas");
    }
    Blob(parts.unwrap_or_default().concat().into())
}

/// Why a log was not written.
pub(super) struct WriteError {
    pub failure: Failure,
    /// Whether a later executor may find the new contents.
    pub may_be_written: bool,
}

impl WriteError {
    fn not_written(failure: Failure) -> WriteError {
        WriteError { failure, may_be_written: false }
    }

    fn undecided(failure: Failure) -> WriteError {
        WriteError { failure, may_be_written: true }
    }
}

/// What this node knows about the storage of all logs.
#[derive(Default)]
pub(super) struct LogStores {
    /// The logs of partitions that have had pieces in their current term.
    part_cells: Mutex<BTreeMap<PartitionId, PartCells>>,
    /// The dot of the last early entry for each partition's log.
    drafts: Mutex<BTreeMap<PartitionId, Dot>>,
    voter_logs: [VoterLog; VOTER_LOGS as usize],
    is_maintaining: AtomicBool,
}

impl LogStores {
    fn voter_log(&self, log: PartitionId) -> &VoterLog {
        &self.voter_logs[usize::from(voter_log_index(log))]
    }
}

/// This node's roles for the global log or an auxiliary one.
#[derive(Default)]
struct VoterLog {
    proposer: Mutex<Proposer>,
    /// Locked while a request is applied, but not during its fsync.
    acceptor: tokio::sync::Mutex<Acceptor>,
    /// For each acceptor, locked while it is sent parts.
    uploads: Mutex<BTreeMap<NodeNumber, Arc<tokio::sync::Mutex<()>>>>,
}

/// Reads and writes one log. Its executor makes one call at a time.
#[derive(Clone, Copy)]
pub(super) struct LogAccess<'a> {
    pub txns: &'a Transactions,
    pub cluster: &'a Cluster,
    pub queue: Option<&'a Arc<CommitQueue>>,
    pub log: PartitionId,
}

impl<'a> LogAccess<'a> {
    /// Takes over the log if necessary, and returns the ballot with the log's final contents.
    pub(super) async fn recover(self) -> Result<(Ballot, LogImage), Failure> {
        let recovery: BoxFuture<'_, _> = match is_voter_log(self.log) {
            true => Box::pin(self.recover_from_voters()),
            false => Box::pin(self.recover_partition()),
        };
        recovery.await
    }

    /// Replaces the log on a majority. After a failure this node no longer leads under `ballot`.
    pub(super) async fn write(self, ballot: Ballot, image: &LogImage) -> Result<(), WriteError> {
        let written = match is_voter_log(self.log) {
            true => self.write_to_voters(ballot, image).await,
            false => self.write_partition(ballot, image).await,
        };
        written.inspect_err(|_| self.resign(ballot))
    }

    /// Checks that a majority has promised no greater ballot. After a failure this node no longer leads under `ballot`.
    pub(super) async fn confirm(self, ballot: Ballot) -> Result<(), Failure> {
        let quorum = if is_voter_log(self.log) { self.term_quorum(ballot) } else { self.partition_quorum(ballot) };
        let confirmed = match quorum {
            Ok(quorum) => self.gather(&quorum, StoreRequest::Confirm(ballot), &BTreeMap::new()).await,
            Err(failure) => Err(failure),
        };
        confirmed.map(drop).inspect_err(|_| self.resign(ballot))
    }

    fn resign(self, ballot: Ballot) {
        self.txns.resign_log(self.log, ballot);
    }

    fn stores(self) -> &'a LogStores {
        &self.txns.stores
    }

    fn voter_log(self) -> &'a VoterLog {
        self.stores().voter_log(self.log)
    }

    /// Returns the encoded response to another member's request.
    pub(super) async fn serve(self, request: &StoreRequest) -> Result<Vec<u8>, Failure> {
        Ok(encode(&self.respond(request).await?))
    }

    /// Serves a request of any node, including this one. After an error, the sender tries again.
    async fn respond(self, request: &StoreRequest) -> Result<StoreResponse, Failure> {
        // This node may yet turn out to have been restored.
        if !self.cluster.is_confirmed() {
            return Err(Failure::Busy { waited_ms: 0 });
        }
        let response = match request {
            StoreRequest::Confirm(ballot) if !is_voter_log(self.log) => self.check_partition_promise(*ballot),
            _ if !is_voter_log(self.log) => Err(Failure::Refused("the voters store no such log".into())),
            StoreRequest::Prepare(ballot) => self.promise(*ballot).await,
            StoreRequest::Accept(entry, parts) => self.accept(entry, parts).await,
            StoreRequest::PutPart(sequence, id, bytes) => self.put_part(*sequence, *id, bytes).await,
            StoreRequest::GetPart(id) => self.get_part(*id).await,
            StoreRequest::Confirm(ballot) => self.check_promise(*ballot).await,
            StoreRequest::Rewrite(node, promised) => self.start_rewrite(*node, *promised),
        };
        Ok(response.unwrap_or_else(|failure| StoreResponse::Failed(failure.to_string())))
    }

    async fn join_parts(self, parts: Vec<Blob>) -> Result<Blob, Failure> {
        if let [only] = &parts[..] {
            return Ok(only.clone());
        }
        let join = move || {
            let slices: Vec<&[u8]> = parts.iter().map(|part| &*part.0).collect();
            Ok(Blob(slices.concat().into()))
        };
        self.txns.io.on_pool(join).await
    }
}

impl Transactions {
    pub(super) fn log_access<'a>(&'a self, log: PartitionId, queue: Option<&'a Arc<CommitQueue>>) -> LogAccess<'a> {
        LogAccess { txns: self, cluster: &self.cluster, queue, log }
    }
}
