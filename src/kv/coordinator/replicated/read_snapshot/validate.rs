//! Validates the keys of a snapshot by comparing digests, without the state machines of quorum reads.
//!
//! If this node and one peer are a quorum for all keys, one message both reads and validates them, because it names each twice:
//!
//! ```text
//! this node   reads all                                    validates all
//! the peer                 reads all, then validates all
//! ```
//!
//! Nothing is repaired or sent again here. A key whose replica differs, refuses or is slow is left to a quorum read.

use annulus_base::types::{NodeNumber, Span};
use annulus_model::causality::{RecordView, Time};
use annulus_model::quorum::{CellDigest, MemberSet, QuorumOp, ResponseForm};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::coordinator::cluster::ReachabilityCache;
use crate::coordinator::replicated::in_flight::{
    CompletedMessage, InFlight, ReplicaOp, ReplicaRequest, ReplicaRequests, ReplicaResponse,
};
use crate::coordinator::replicated::read_round::decode_digest;
use crate::coordinator::replicated::read_snapshot::{KeyState, ReadSnapshot, ReadSnapshotError, SnapshotKey};
use crate::coordinator::{Batch, FETCH_KEYS, NoMemory};
use crate::peer::CallContext;
use crate::replica::{Failure, LOOK_AHEAD, put_limited};
use crate::thresholds::Threshold;
use crate::wire::{ITEMS_LIMIT, ReadAnswer, ReadExtent, ReadItem};

/// How many local records are read before other connections get a turn.
const KEYS_PER_YIELD: usize = 1024;

/// With `n` keys, job `i` reads key `i`, and job `n + i` validates it.
fn digest_request(node: NodeNumber, job: usize) -> ReplicaRequest {
    ReplicaRequest { node, job, op: ReplicaOp::Read(ResponseForm::Digest) }
}

impl ReadSnapshot<'_> {
    /// The peer for [`ReadSnapshot::read_with_peer`], if there is one. A single key needs no validation anyway.
    pub(super) fn sole_peer(&self) -> Option<NodeNumber> {
        let [first, _, ..] = &self.keys[..] else { return None };
        // An item is shorter than its engine key.
        let is_one_message = 2 * self.keys.len() <= ITEMS_LIMIT && 2 * self.cells.len() < Threshold::FrameBytes.get();
        if !is_one_message || !self.cluster.counts_in_quorum() {
            return None;
        }
        let me = self.cluster.me();
        let order = ReachabilityCache::new(self.cluster).order(self.view.placement(first.partition));
        let peer = order.into_iter().find(|node| *node != me)?;
        let is_quorum = |key: &SnapshotKey| {
            let requirement = self.view.read_requirement(key.level, key.partition);
            let both = requirement.set_of([me, peer]);
            both.count() == 2 && requirement.shortfall(QuorumOp::Read, both).is_none()
        };
        self.keys.iter().all(is_quorum).then_some(peer)
    }

    /// Reads and validates all keys in one round trip.
    pub(super) async fn read_with_peer(
        &mut self,
        peer: NodeNumber,
        batch: &mut Batch,
    ) -> Result<(), ReadSnapshotError> {
        self.forget_records();
        for index in 0..self.keys.len() {
            let start = self.records.len();
            let Some(digest) = self.copy_locally(index, batch).await? else { return Ok(()) };
            if start / Threshold::SegmentReadBytes.get() != self.records.len() / Threshold::SegmentReadBytes.get() {
                yield_now().await;
            }
            self.cluster.record_read();
            let key = &mut self.keys[index];
            key.record = Span::new(start, self.records.len() - start);
            key.digest = digest;
            key.awaited_peers = 1;
            key.awaits_local = true;
        }
        let requests = (0..2 * self.keys.len()).map(|job| digest_request(peer, job)).collect();
        self.ask_peers(requests).await;
        self.time = self.coordinator.replica.clock().txn_time();
        self.mark_expired();
        self.validate_locally().await
    }

    /// Appends a key's local record to `records`, with a reservation before a large value is copied. Returns its digest, or
    /// `None` if it is unreadable.
    async fn copy_locally(&mut self, index: usize, batch: &mut Batch) -> Result<Option<CellDigest>, ReadSnapshotError> {
        let start = self.records.len();
        let needs_value = self.keys[index].needs_value;
        let mut limit =
            if needs_value { Threshold::UnreservedAnswerBytes } else { Threshold::UnneededValueBytes }.get();
        loop {
            let Some((digest, outlined_bytes)) = self.read_locally(index, Some(limit)).await? else { return Ok(None) };
            let missing_bytes = if needs_value { outlined_bytes } else { 0 };
            let bytes = self.records.len() + missing_bytes;
            self.check_record_room(start, bytes - start)?;
            if !batch.reserve_values(self.coordinator.client_memory(), bytes) {
                batch.set_missing_values(Some(bytes));
                return Err(Failure::from(NoMemory).into());
            }
            if missing_bytes == 0 {
                return Ok(Some(digest));
            }
            self.records.truncate(start);
            limit = usize::MAX;
        }
    }

    /// Asks the nearest quorum of each key that has been read whether it is unchanged.
    pub(super) async fn validate(&mut self) -> Result<(), ReadSnapshotError> {
        let mut reachable = ReachabilityCache::new(self.cluster);
        let mut requests = ReplicaRequests::new();
        let me = self.cluster.me();
        let count = self.keys.len();
        for (index, key) in self.keys.iter_mut().enumerate().filter(|(_, key)| key.state == KeyState::Read) {
            let requirement = self.view.read_requirement(key.level, key.partition);
            let mut order = reachable.order(self.view.placement(key.partition));
            if !self.cluster.counts_for([key.partition]) {
                order.retain(|node| *node != me);
            }
            let quorum = requirement.choose(MemberSet::EMPTY, &order);
            if requirement.shortfall(QuorumOp::Read, quorum).is_some() {
                return Err(ReadSnapshotError::NeedsLocks);
            }
            let before = requests.len();
            let peers = requirement.nodes_of(quorum).filter(|node| *node != me);
            requests.extend(peers.map(|node| digest_request(node, count + index)));
            key.awaited_peers = requests.len() - before;
            key.awaits_local = key.awaited_peers < quorum.count();
        }
        self.ask_peers(requests).await;
        self.validate_locally().await
    }

    /// Sends `requests`, and handles the answers until a quorum read would hedge.
    async fn ask_peers(&mut self, requests: ReplicaRequests) {
        let cluster = self.cluster;
        let deadline = self.deadline();
        let time = self.coordinator.replica.clock().hlc_now();
        let context = CallContext { epoch: self.view.topology.epoch(), time, now: Instant::now(), deadline };
        if context.now >= deadline {
            return;
        }
        self.loader.drop_large_fetch();
        let mut flight = InFlight::new(cluster, context);
        flight.send(requests, |request, message| {
            let SnapshotKey { database, name, .. } = self.keys[request.job % self.keys.len()];
            let key = name.of(&self.cells);
            message.push(&ReadItem { extent: ReadExtent::RecordDigest, database, key, ballot: None });
        });
        loop {
            let now = Instant::now();
            let checks = flight.sent().iter().map(|sent| cluster.next_hedge_check(sent.node, sent.sent_at, now));
            let Some(until) = checks.min() else { return };
            match flight.next_completed(Some(until)).await {
                Some(completed) => self.receive(&completed),
                None if flight.sent().iter().any(|sent| cluster.may_hedge(sent.node, sent.sent_at)) => return,
                None => {}
            }
        }
    }

    fn receive(&mut self, completed: &CompletedMessage) {
        let ReplicaResponse::Read(time, answers) = completed.response(self.view.topology.epoch()) else { return };
        self.coordinator.replica.clock().observe(time, self.cluster.options().max_skew);
        let count = self.keys.len();
        for (request, answer) in completed.requests.iter().zip(answers) {
            let ReadAnswer::RecordDigest(digest) = answer else { continue };
            let Some(digest) = decode_digest(&digest, time) else { continue };
            let key = &mut self.keys[request.job % count];
            if request.job >= count {
                key.awaited_peers -= usize::from(key.is_unchanged(&digest));
            } else if digest.matches(&key.digest) {
                key.digest.floor = key.digest.floor.max(digest.floor);
                key.state = KeyState::Read;
            }
        }
    }

    /// Completes the validation of the keys that all peers have found unchanged.
    async fn validate_locally(&mut self) -> Result<(), ReadSnapshotError> {
        for index in 0..self.keys.len() {
            let SnapshotKey { state, awaited_peers, awaits_local, .. } = self.keys[index];
            if state != KeyState::Read || awaited_peers > 0 {
                continue;
            }
            let local = if awaits_local { self.read_locally(index, None).await? } else { None };
            let key = &mut self.keys[index];
            if !awaits_local || local.is_some_and(|(digest, _)| key.is_unchanged(&digest)) {
                key.state = KeyState::Valid;
            }
        }
        self.loader.drop_large_fetch();
        Ok(())
    }

    /// Returns the digest of a key's local record once no transaction has locked it, or `None` if it is unreadable. With a
    /// `limit`, appends the record to `records` without the values above that, and also returns their size.
    async fn read_locally(
        &mut self,
        index: usize,
        limit: Option<usize>,
    ) -> Result<Option<(CellDigest, usize)>, ReadSnapshotError> {
        if (index + 1).is_multiple_of(KEYS_PER_YIELD) {
            yield_now().await;
        }
        let coordinator = self.coordinator;
        let keys = &self.keys;
        let cells = &self.cells;
        if index.is_multiple_of(LOOK_AHEAD) {
            coordinator.replica.prefetch_cells(keys[index..].iter().map(|key| key.cell.of(cells)));
        }
        let key = &keys[index];
        let cell = key.cell.of(cells);
        let mut waiter = None;
        if coordinator.roles().txns.blockers(cell).is_some() {
            self.loader.drop_large_fetch();
            waiter = Box::pin(coordinator.roles().txns.await_readable(cell, self.deadline())).await?;
        }
        let upcoming = || Vec::from_iter(keys[index..].iter().take(FETCH_KEYS).map(|key| key.cell.of(cells).to_vec()));
        let records = &mut self.records;
        let mut found = None;
        let mut visit = |record: &RecordView<'_>| {
            let digest = CellDigest::from_record(record, coordinator.replica.gc().floor(key.partition), Time::ZERO);
            found = Some((digest, limit.map_or(0, |limit| put_limited(record, limit, records))));
        };
        let Ok(position) = self.loader.read(cell, &upcoming, &mut visit).await else { return Ok(None) };
        self.position = self.position.max(position);
        drop(waiter);
        // The record may be a write that they have not seen, and which therefore comes after them.
        if let Some(blockers) = coordinator.roles().txns.blockers(cell) {
            Box::pin(coordinator.roles().txns.await_release(blockers, self.deadline())).await?;
        }
        Ok(found)
    }
}
