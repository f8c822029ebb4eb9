//! An acceptor of a log that the voters store. It serves any ballot that its promise allows; executors decide whose responses count.
//!
//! Invariant: it stores all parts of its accepted entry. They precede the entry in the WAL, and their deletion follows the next.
//! Invariant: after a loss of data it refuses all earlier ballots, and is suspect until it has accepted an entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_base::types::{Epoch, Lsn};
use annulus_model::causality::Ballot;
use tokio::sync::MutexGuard;

use crate::coordinator::encode;
use crate::coordinator::locking::store::cells::{Cell, StoredCells};
use crate::coordinator::locking::store::message::{Entry, PartId, StoreResponse};
use crate::coordinator::locking::store::{LogAccess, PART_BYTES};
use crate::ledger::SuspectData;
use crate::replica::{Failure, Sequence, voter_logs};
use crate::wire::{Blob, encode_after};

/// Mirrors the cells, which are read on first use.
#[derive(Default)]
pub(super) struct Acceptor {
    is_loaded: bool,
    promised: Option<Ballot>,
    accepted: Option<Entry>,
    /// The WAL position of the accepted entry.
    position: Lsn,
    /// The stored parts, each with the entry for which it was sent, if that is known.
    parts: BTreeMap<PartId, Option<Sequence>>,
    /// The loss for which the promise was last raised.
    loss: Option<DataLoss>,
    is_suspect: bool,
}

/// A loss of data. Whenever any of this changes, the acceptor may have forgotten more than it has assumed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct DataLoss {
    mark: SuspectData,
    /// The epoch of the log's ballots.
    epoch: Epoch,
    /// Whether corrupt SSTables have yet to be salvaged.
    has_damage: bool,
}

impl Acceptor {
    fn new(cells: StoredCells, position: Lsn) -> Acceptor {
        let parts: BTreeMap<_, _> = cells.parts.into_iter().map(|id| (id, None)).collect();
        let promised = cells.promised.max(cells.accepted.as_ref().map(|entry| entry.sequence.ballot));
        // A salvage can leave an entry without its parts.
        let accepted = cells.accepted.filter(|entry| entry.parts().all(|id| parts.contains_key(&id)));
        Acceptor { is_loaded: true, promised, accepted, position, parts, loss: None, is_suspect: false }
    }

    fn refusal(&self, ballot: Ballot) -> Option<StoreResponse> {
        self.promised.filter(|promised| *promised > ballot).map(StoreResponse::Outbid)
    }

    fn sequence(&self) -> Option<Sequence> {
        self.accepted.as_ref().map(|entry| entry.sequence)
    }

    /// A part that neither the accepted entry nor an announced one needs.
    fn unused_part(&self) -> Option<PartId> {
        let mut earlier = self.parts.iter().filter(|(_, sent_for)| **sent_for <= self.sequence()).map(|(id, _)| *id);
        earlier.find(|id| self.accepted.as_ref().is_none_or(|entry| !entry.refers_to(*id)))
    }
}

impl<'a> LogAccess<'a> {
    async fn acceptor(self) -> Result<MutexGuard<'a, Acceptor>, Failure> {
        let mut acceptor = self.voter_log().acceptor.lock().await;
        let replica = &self.txns.replica;
        let loss = self.data_loss();
        if !acceptor.is_loaded || loss.is_some() && loss != acceptor.loss {
            let loaded = Acceptor::new(self.load_cells().await?, replica.visible_lsn());
            // It need not be stored: the loss stays in the ledger until an entry of a greater ballot is.
            let fence = loss.and_then(|loss| Ballot::above_all(loss.epoch, replica.clock().time_source().own_ms()));
            let promised = acceptor.promised.max(loaded.promised).max(fence);
            *acceptor = Acceptor { promised, loss, is_suspect: true, ..loaded };
        }
        acceptor.is_suspect &= loss.is_some();
        Ok(acceptor)
    }

    fn data_loss(self) -> Option<DataLoss> {
        let replica = &self.txns.replica;
        let mark = replica.global_log_loss()?;
        let epoch = self.cluster.view().topology.global_log()?.changed;
        Some(DataLoss { mark, epoch, has_damage: !replica.engine().damage().is_empty() })
    }

    /// Promises each ballot only once, so that a restarted executor cannot use one again.
    pub(super) async fn promise(self, ballot: Ballot) -> Result<StoreResponse, Failure> {
        let mut acceptor = self.acceptor().await?;
        if let Some(promised) = acceptor.promised.filter(|promised| *promised >= ballot) {
            return Ok(StoreResponse::Outbid(promised));
        }
        let position = self.write_cell(Cell::Promise, Some(&encode(&ballot))).await?;
        acceptor.promised = Some(ballot);
        let replica = &self.txns.replica;
        let is_overridden = acceptor.loss.is_some_and(|loss| !replica.repair_progress(loss.mark).skipped.is_empty());
        let is_suspect = acceptor.is_suspect && !is_overridden;
        let accepted = acceptor.accepted.clone();
        drop(acceptor);
        self.txns.observe_log_ballot(self.log, ballot);
        self.fsync(position).await?;
        Ok(StoreResponse::Promised { accepted, is_suspect })
    }

    pub(super) async fn accept(self, entry: &Entry, parts: &[(PartId, Blob)]) -> Result<StoreResponse, Failure> {
        let position = match self.append_entry(entry, parts).await? {
            Ok(position) => position,
            Err(refusal) => return Ok(refusal),
        };
        self.txns.replica.engine().expedite(position);
        self.txns.io.await_durable(position, self.queue).await?;
        Ok(StoreResponse::Done)
    }

    /// Like [`LogAccess::accept`], without waiting for the disk. Returns the WAL position, or the refusal.
    pub(super) async fn append_entry(
        self,
        entry: &Entry,
        parts: &[(PartId, Blob)],
    ) -> Result<Result<Lsn, StoreResponse>, Failure> {
        let sequence = entry.sequence;
        let mut acceptor = self.acceptor().await?;
        if let Some(refusal) = acceptor.refusal(sequence.ballot) {
            return Ok(Err(refusal));
        }
        if acceptor.sequence() < Some(sequence) {
            for (id, bytes) in parts {
                self.store_part(&mut acceptor, sequence, *id, bytes).await?;
            }
            let missing: Vec<_> = entry.parts().filter(|id| !acceptor.parts.contains_key(id)).collect();
            if !missing.is_empty() {
                return Ok(Err(StoreResponse::Missing(missing)));
            }
            acceptor.position = self.write_cell(Cell::Entry, Some(&encode_after(Vec::new(), entry))).await?;
            acceptor.accepted = Some(entry.clone());
            acceptor.promised = Some(sequence.ballot);
        }
        acceptor.is_suspect = false;
        let position = acceptor.position;
        drop(acceptor);
        self.txns.observe_log_ballot(self.log, sequence.ballot);
        Ok(Ok(position))
    }

    pub(super) async fn put_part(self, sequence: Sequence, id: PartId, bytes: &Blob) -> Result<StoreResponse, Failure> {
        let mut acceptor = self.acceptor().await?;
        if let Some(refusal) = acceptor.refusal(sequence.ballot) {
            return Ok(refusal);
        }
        self.store_part(&mut acceptor, sequence, id, bytes).await?;
        drop(acceptor);
        // The entry's fsync would cover it, but not a whole piece within one timeout.
        if bytes.0.len() == PART_BYTES {
            self.txns.io.await_durable(self.txns.replica.visible_lsn(), self.queue).await?;
        }
        Ok(StoreResponse::Done)
    }

    async fn store_part(
        self,
        acceptor: &mut Acceptor,
        sequence: Sequence,
        id: PartId,
        bytes: &Blob,
    ) -> Result<(), Failure> {
        if !acceptor.parts.contains_key(&id) {
            self.write_cell(Cell::Part(id), Some(&*bytes.0)).await?;
        }
        acceptor.parts.insert(id, Some(sequence));
        Ok(())
    }

    pub(super) async fn get_part(self, id: PartId) -> Result<StoreResponse, Failure> {
        let bytes = self.read_cell(Cell::Part(id)).await?;
        Ok(bytes.map_or_else(|| StoreResponse::Missing(vec![id]), StoreResponse::Part))
    }

    pub(super) async fn check_promise(self, ballot: Ballot) -> Result<StoreResponse, Failure> {
        Ok(self.acceptor().await?.refusal(ballot).unwrap_or(StoreResponse::Done))
    }

    /// Returns the promise of a suspect acceptor.
    pub(super) async fn suspect_promise(self) -> Result<Option<Ballot>, Failure> {
        let acceptor = self.acceptor().await?;
        Ok(if acceptor.is_suspect { acceptor.promised } else { None })
    }

    /// Once this node is no longer suspect for any log, records that for the end of the quarantine.
    pub(super) async fn track_repair(self) -> Result<(), Failure> {
        let Some(loss) = self.data_loss().filter(|loss| !loss.has_damage) else { return Ok(()) };
        let mut position = Lsn::default();
        for log in voter_logs() {
            let acceptor = LogAccess { log, ..self }.acceptor().await?;
            if acceptor.is_suspect || acceptor.loss != Some(loss) {
                return Ok(());
            }
            position = position.max(acceptor.position);
        }
        self.fsync(position).await?;
        self.txns.replica.mark_global_log_repaired(loss.mark);
        Ok(())
    }

    /// Drops the log, which the ballots of `epoch` do not store here. Those of earlier epochs are refused from now on.
    pub(super) async fn retire(self, epoch: Epoch) -> Result<(), Failure> {
        let mut acceptor = self.acceptor().await?;
        let is_empty = acceptor.accepted.is_none() && acceptor.parts.is_empty();
        let promised = acceptor.promised.max(Ballot::initial(epoch));
        let Some(promised) = promised.filter(|promised| promised.epoch() == epoch && !is_empty) else { return Ok(()) };
        self.write_cell(Cell::Promise, Some(&encode(&promised))).await?;
        acceptor.promised = Some(promised);
        self.write_cell(Cell::Entry, None).await?;
        acceptor.accepted = None;
        acceptor.parts.values_mut().for_each(|sent_for| *sent_for = None);
        Ok(())
    }

    pub(super) async fn delete_unused_parts(self) -> Result<(), Failure> {
        loop {
            let mut acceptor = self.acceptor().await?;
            let Some(id) = acceptor.unused_part() else { return Ok(()) };
            self.write_cell(Cell::Part(id), None).await?;
            acceptor.parts.remove(&id);
            drop(acceptor);
            tokio::task::yield_now().await;
        }
    }

    /// Waits for an fsync in every durability mode.
    async fn fsync(self, position: Lsn) -> Result<(), Failure> {
        let engine = Arc::clone(self.txns.replica.engine());
        self.txns.io.on_pool(move || Ok(engine.sync_to(position)?)).await
    }
}
