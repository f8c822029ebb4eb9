//! Moves the chunk sets of a build, a page at a time: its sources to the executor, and its result to the replicas.
//!
//! Invariant: a batch commits a built version only after each of its lock holders has staged it durably. Other replicas get
//! the pages too if they keep up, and catch up later otherwise.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use annulus_base::types::{NodeNumber, PartitionId, ValueKind};
use annulus_model::causality::{Actor, Dot, Time};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::Transactions;
use crate::coordinator::large_transfer::{PAGE_TIMEOUT, RETRY_PAUSE};
use crate::coordinator::locking::batch::OpenBatch;
use crate::coordinator::locking::delivery::Nodes;
use crate::coordinator::locking::message::TxnRequest;
use crate::planted::Bug;
use crate::replica::{
    BuiltVersion, ChunkSetKey, Failure, Sequence, SourcePage, SourceRequest, SparedSet, StagedEnd, StagedId,
    is_valid_key,
};
use crate::thresholds::Threshold;
use crate::wire::Blob;

/// A page of a source, and the number at which the next begins. `None` if the collection has changed or is damaged.
pub(super) type SourceResponse = Option<(Vec<(i64, Blob)>, Option<i64>)>;

/// A part of a version that a batch is going to commit. It may be repeated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StageRequest {
    log: PartitionId,
    batch: Sequence,
    cell: Blob,
    actor: u64,
    time: u64,
    part: StagePart,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum StagePart {
    /// Pages are numbered from 0.
    Page {
        number: u64,
        chunks: Vec<(i64, Blob)>,
    },
    End {
        kind: u8,
        header: Blob,
        chunks: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StageResponse {
    /// The part is durable.
    Stored,
    /// It has to be sent again.
    Stalled,
    /// The replica does not have the lock or an earlier page, or does not count.
    Refused,
    /// The error for the client, such as that of a full disk.
    Failed(String),
}

impl StageRequest {
    fn id(&self) -> StagedId {
        let dot = Dot::new(Actor::from_bits(self.actor), Time(self.time));
        StagedId { log: self.log, batch: self.batch, cell: self.cell.0.to_vec(), dot }
    }
}

fn to_blobs(chunks: Vec<(i64, Vec<u8>)>) -> Vec<(i64, Blob)> {
    chunks.into_iter().map(|(number, chunk)| (number, Blob(chunk.into()))).collect()
}

impl Transactions {
    /// Copies the `missing` sources to the local store. Returns `false` if one cannot be read at the version that is locked.
    pub(super) async fn copy_sources(
        &self,
        open: &OpenBatch,
        missing: BTreeMap<ChunkSetKey, Option<NodeNumber>>,
    ) -> Result<bool, Failure> {
        for (source, uploader) in missing {
            let Some((node, mut request)) = open.overlay.lock().await.source_request(source.clone(), uploader) else {
                return Ok(false);
            };
            let copy = Arc::new(self.replica.large().new_chunk_set(&request.cell, Time::ZERO));
            loop {
                let page = TxnRequest::SourcePage(request.clone());
                let Some(Some((chunks, next))) = self.ask_until_away::<SourceResponse>(node, &page).await else {
                    return Ok(false);
                };
                self.io.write_copied(&request.cell, &copy, Arc::new(chunks)).await?;
                let Some(next) = next else { break };
                request.from = next;
            }
            open.overlay.lock().await.add_source(source, copy);
        }
        Ok(true)
    }

    pub(super) async fn serve_source_page(&self, request: SourceRequest) -> Result<SourceResponse, Failure> {
        let replica = Arc::clone(&self.replica);
        let cell = request.cell.clone();
        let read =
            move || Ok(replica.read_source(&request)?.map(|SourcePage { chunks, next }| (to_blobs(chunks), next)));
        let page = self.io.on_pool(read).await;
        // A refused request would be repeated, while its batch keeps all its locks.
        if matches!(page, Err(Failure::Storage(_))) {
            self.unreadable.add(cell);
            return Ok(None);
        }
        page
    }

    /// Repeats `request` until `node` answers or is away, for one page's timeout at most.
    async fn ask_until_away<T: DeserializeOwned>(&self, node: NodeNumber, request: &TxnRequest<'_>) -> Option<T> {
        let cluster = &self.cluster;
        let mut asking = pin!(async {
            // Requests are refused while the two nodes are in different epochs.
            loop {
                match self.ask_txn(node, PAGE_TIMEOUT, request).await {
                    Ok(answer) => return answer,
                    Err(_) => sleep(RETRY_PAUSE).await,
                }
            }
        });
        let deadline = Instant::now() + PAGE_TIMEOUT;
        // A page on a slow link delays the pings behind it.
        let is_sending = || cluster.members().pace_if_reachable(node).is_some_and(|pace| pace.is_transferring());
        loop {
            if let Ok(answer) = timeout(RETRY_PAUSE, &mut asking).await {
                return Some(answer);
            }
            if !cluster.is_responsive(node) && !is_sending() || Instant::now() >= deadline || cluster.is_stopping() {
                return None;
            }
        }
    }

    /// Has the replicas stage `version`. Returns `false` if a lock holder has not.
    ///
    /// # Errors
    /// Fails if the executor or a lock holder cannot read or store it.
    pub(super) async fn stage(&self, open: &OpenBatch, version: BuiltVersion) -> Result<bool, Failure> {
        let cluster = &self.cluster;
        let version = Arc::new(version);
        let BuiltVersion { cell, dot, kind, header, set, holders, .. } = &*version;
        let request = |part| {
            let log = open.executor.log;
            let batch = open.sequence;
            let cell = cell[..].into();
            StageRequest { log, batch, cell, actor: dot.actor.bits(), time: dot.time.0, part }
        };
        let mut nodes: Nodes = cluster.view().placement(self.replica.partition_of_cell(cell)).nodes().collect();
        nodes.retain(|node| !holders.contains(node) && cluster.is_responsive(*node));
        nodes.extend(holders.iter().copied());
        if Bug::OnlyExecutorStages.is_planted() {
            nodes.retain(|node| *node == cluster.me());
        }
        // This node has the chunks already.
        let own = version.chunks.is_stored().then_some(set);
        let mut next = Some(i64::MIN);
        let mut number = 0;
        let mut count = 0;
        while let Some(from) = next {
            let replica = Arc::clone(&self.replica);
            let version = Arc::clone(&version);
            let read = move || {
                let page = version.chunks.page(replica.engine(), from..=i64::MAX, Threshold::CatchUpPageBytes.get())?;
                Ok((to_blobs(page.chunks), page.next))
            };
            let chunks;
            (chunks, next) = self.io.on_pool(read).await?;
            count += chunks.len() as u64;
            let page = request(StagePart::Page { number, chunks });
            if !self.send_part(&mut nodes, holders, page, own).await? {
                return Ok(false);
            }
            number += 1;
        }
        // Otherwise the pages may lack chunks.
        if !set.is_intact() {
            return Ok(false);
        }
        let end = request(StagePart::End { kind: *kind as u8, header: header[..].into(), chunks: count });
        self.send_part(&mut nodes, holders, end, own).await
    }

    /// Sends `request` to `nodes`, and removes those that have not stored it. Returns whether all `holders` have.
    async fn send_part(
        &self,
        nodes: &mut Nodes,
        holders: &[NodeNumber],
        request: StageRequest,
        own: Option<&Arc<SparedSet>>,
    ) -> Result<bool, Failure> {
        let message = TxnRequest::Stage(request.clone());
        let deadline = Instant::now() + PAGE_TIMEOUT;
        let send = async |node: NodeNumber| loop {
            let response = match node == self.cluster.me() {
                true => Some(self.serve_stage(request.clone(), own).await),
                false => self.ask_until_away(node, &message).await,
            };
            if !matches!(response, Some(StageResponse::Stalled)) || Instant::now() >= deadline {
                return (node, response);
            }
            sleep(RETRY_PAUSE).await;
        };
        for (node, response) in join_all(nodes.iter().copied().map(send)).await {
            match response {
                Some(StageResponse::Stored) => {}
                _ if !holders.contains(&node) => nodes.retain(|it| *it != node),
                Some(StageResponse::Failed(text)) => return Err(Failure::Storage(text.into())),
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Stores a part of a version. `own` has all its chunks, if this node has built them.
    pub(super) async fn serve_stage(&self, request: StageRequest, own: Option<&Arc<SparedSet>>) -> StageResponse {
        match Box::pin(self.store_part(request, own)).await {
            Ok(response) => response,
            Err(Failure::Storage(text)) => StageResponse::Failed(text.to_string()),
            Err(Failure::Busy { .. }) => StageResponse::Stalled,
            Err(_) => StageResponse::Refused,
        }
    }

    async fn store_part(&self, request: StageRequest, own: Option<&Arc<SparedSet>>) -> Result<StageResponse, Failure> {
        let id = request.id();
        let locks = self.replica.locks();
        if !is_valid_key(&id.cell) {
            return Err(Failure::Changed);
        }
        // It keeps the release from passing between the check and the write.
        let applied = locks.applied(id.log).ok_or(Failure::Changed)?.lock().await;
        // Its lock does not count, and every version would take space until the repair.
        if locks.unmerged(&id.cell).is_some() {
            return Err(Failure::Changed);
        }
        let counts = || self.cluster.counts_for([self.replica.partition_of_cell(&request.cell.0)]);
        let message = match *applied {
            Some(message) if locks.is_locked_by(id.log, id.batch, &id.cell) && counts() => message,
            _ => return Err(Failure::Changed),
        };
        match request.part {
            StagePart::Page { .. } if own.is_some() => {}
            StagePart::Page { number, chunks } => {
                let replica = Arc::clone(&self.replica);
                let chunks = Arc::new(chunks);
                let page = Arc::clone(&chunks);
                let write = move || replica.large().stage_page(&id, number, page.iter().map(|(at, it)| (*at, &*it.0)));
                let Some(position) = self.io.on_pool(write).await? else { return Ok(StageResponse::Stalled) };
                drop(applied);
                self.io.await_durable(position, None).await?;
                self.io.pace_page(&chunks).await;
            }
            StagePart::End { kind, header, chunks } => {
                let kind = ValueKind::of_record(kind).ok_or(Failure::Changed)?;
                self.replica.large().complete_staged(
                    &id,
                    kind,
                    StagedEnd { header: header.0.to_vec(), chunks },
                    own,
                )?;
                self.store_locks(id.log, message).await?;
                drop(applied);
                self.io.await_durable(self.replica.engine().appended(), None).await?;
            }
        }
        Ok(if counts() { StageResponse::Stored } else { StageResponse::Refused })
    }
}
