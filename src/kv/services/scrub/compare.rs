//! Audits large collections on this node and on their other replicas, in lockstep.
//!
//! ```text
//! open   each replica opens a view of each collection, and reports its version
//! step   each reads a little more, at the newest of those versions; the last answer has the digests
//! ```
//!
//! One other replica is asked first. Only the collections on which the two do not agree are audited on all.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use annulus_base::types::{NodeId, NodeNumber, PartitionId};
use annulus_model::membership::ProtocolLevel;
use futures_util::future::{BoxFuture, join};
use serde::{Deserialize, Serialize};

use crate::coordinator::Rpc;
use crate::replica::{
    AUDIT_STEP_BYTES, AuditGoal, AuditResult, AuditedDot, CollectionAudit, DamagedCopy, Failure, Replica, display_key,
    is_valid_key,
};
use crate::services::scrub::verdict::{Finding, Verdict, judge};
use crate::services::scrub::{Scrub, Scrubber};
use crate::wire::{PeerMessage, topic};

/// The most collections in one audit. Writers check each open view of their partition.
pub(super) const MAX_COLLECTIONS: usize = 32;
/// Audits of a collection in one pass. Further ones are needed if its replicas do not reach the same version.
const MAX_ATTEMPTS: usize = 4;
/// Exceeds the clock skew, so that no replica has removed a field that expires later than this from now.
const EXPIRY_MARGIN_MS: u64 = 600_000;

const AUDIT: Rpc<AuditRequest, AuditResponse> = Rpc::new(topic::SCRUB);

#[derive(Serialize, Deserialize)]
enum AuditRequest {
    Open { id: u64, cells: Vec<Vec<u8>> },
    Step { id: u64, goal: AuditGoal },
}

#[derive(Serialize, Deserialize)]
enum AuditResponse {
    Opened(Vec<Option<AuditedDot>>),
    Reading,
    Done(Vec<AuditResult>),
    /// The audit has expired, or cannot run now.
    Gone,
    /// The versions, and the chunk sets.
    OpenedChunkSets(Vec<Option<AuditedDot>>, Vec<Option<u64>>),
}

/// The results of one audit, by collection.
struct Audited {
    /// The versions that this node has opened.
    opened: Vec<Option<AuditedDot>>,
    /// Their chunk sets.
    chunk_sets: Vec<Option<u64>>,
    own: Vec<Finding>,
    /// Those of the replicas that have answered to the end.
    others: Vec<Vec<Finding>>,
}

impl Audited {
    /// The findings of the others for one collection. A version older than the local one cannot replace it.
    fn others_of(&self, index: usize) -> Vec<Finding> {
        let usable = |finding: Finding| match finding.result {
            AuditResult::Digest { version, .. } if Some(version) < self.opened[index] => {
                Finding { result: AuditResult::Unknown, ..finding }
            }
            _ => finding,
        };
        self.others.iter().map(|findings| usable(findings[index])).collect()
    }
}

/// Pairs a replica's results with the times at which it began its chunk sets, as far as it has reported them.
fn findings(results: &[AuditResult], begun: &[Option<u64>]) -> Vec<Finding> {
    let begun = begun.iter().copied().chain(std::iter::repeat(None));
    results.iter().zip(begun).map(|(result, begun)| Finding { result: *result, begun }).collect()
}

impl Scrub<'_> {
    /// Audits the collections at the engine keys `cells` of one partition, and records the damaged ones.
    pub(super) async fn audit(&mut self, partition: PartitionId, mut cells: Vec<Vec<u8>>) -> Result<(), Failure> {
        let Some((replicas, others)) = self.other_replicas(partition) else { return Ok(()) };
        let damaged = self.scrubber.replica.large_store().damaged_collections();
        let mut is_answered = false;
        for attempt in 0..MAX_ATTEMPTS {
            let asked = &others[..if attempt == 0 { others.len().min(1) } else { others.len() }];
            let audited = self.run_audit(&cells, asked).await?;
            is_answered = audited.others.len() + 1 == replicas;
            let mut undecided = Vec::new();
            for (index, cell) in cells.into_iter().enumerate() {
                let Some(chunk_set) = audited.chunk_sets[index] else { continue };
                let verdict =
                    judge(audited.own[index], &audited.others_of(index), replicas, asked.len() == others.len());
                let is_repairable = match verdict {
                    Verdict::Sound => {
                        damaged.remove(&[cell]);
                        continue;
                    }
                    Verdict::Undecided => {
                        undecided.push(cell);
                        continue;
                    }
                    Verdict::Outvoted => self.keep_outvoted(&cell, chunk_set).await,
                    Verdict::Repairable => true,
                    Verdict::Damaged => false,
                };
                self.progress.is_comparing &= damaged.insert(&cell, DamagedCopy { chunk_set, is_repairable });
            }
            cells = undecided;
            if cells.is_empty() || others.is_empty() {
                break;
            }
        }
        self.progress.is_comparing &= cells.is_empty() || is_answered;
        self.stats.add_uncompared(cells.len());
        Ok(())
    }

    /// Sets an outvoted copy aside, and returns whether it may now be replaced.
    async fn keep_outvoted(&mut self, cell: &[u8], chunk_set: u64) -> bool {
        let key = display_key(cell);
        match self.set_aside(cell, chunk_set).await {
            Ok(path) => {
                self.stats.outvoted.fetch_add(1, Ordering::Relaxed);
                let path = path.display();
                tracing::warn!("the other replicas have outvoted this node's copy of {key}; it is kept in {path}");
                true
            }
            Err(error) => {
                tracing::error!(%error, "the outvoted copy of {key} cannot be set aside, so it is not replaced");
                false
            }
        }
    }

    /// Returns the number of replicas of `partition`, and the others that can be asked, beginning with the one after
    /// this node. Returns `None` if this node is no replica.
    fn other_replicas(&self, partition: PartitionId) -> Option<(usize, Vec<NodeNumber>)> {
        let Some(cluster) = self.scrubber.cluster() else { return Some((1, Vec::new())) };
        let mut nodes = Vec::from_iter(cluster.view().placement(partition).nodes());
        let replicas = nodes.len();
        let own = nodes.iter().position(|node| *node == cluster.me())?;
        nodes.rotate_left(own);
        nodes.retain(|node| *node != cluster.me() && cluster.is_responsive(*node));
        Some((replicas, nodes))
    }

    async fn run_audit(&mut self, cells: &[Vec<u8>], asked: &[NodeNumber]) -> Result<Audited, Failure> {
        let scrubber = self.scrubber;
        let id = scrubber.replica.next_random();
        let answers = ask(scrubber, asked, &AuditRequest::Open { id, cells: cells.to_vec() }).await;
        let own_cells = cells.to_vec();
        let mut audit = scrubber.at_low_priority(move |replica| replica.large().open_audit(&own_cells)).await?;
        let chunk_sets = audit.chunk_sets();
        let begun = audit.begun_times(&scrubber.replica);
        let opened = audit.versions();
        let mut versions = opened.clone();
        let mut reading = Vec::new();
        let mut their_sets = BTreeMap::new();
        for (node, response) in answers {
            let (theirs, sets) = match response {
                AuditResponse::Opened(theirs) => (theirs, Vec::new()),
                AuditResponse::OpenedChunkSets(theirs, sets) => (theirs, sets),
                AuditResponse::Reading | AuditResponse::Done(_) | AuditResponse::Gone => continue,
            };
            versions.iter_mut().zip(theirs).for_each(|(newest, theirs)| *newest = theirs.max(*newest));
            their_sets.insert(node, sets);
            reading.push(node);
        }
        let clock = scrubber.replica.clock();
        let goal = AuditGoal { versions, expired_until_ms: clock.expiry_time(clock.now()).own_ms() + EXPIRY_MARGIN_MS };
        let request = AuditRequest::Step { id, goal: goal.clone() };
        let mut others = Vec::new();
        loop {
            if let Some(own) = audit.results()
                && reading.is_empty()
            {
                return Ok(Audited { opened, chunk_sets, own: findings(own, &begun), others });
            }
            let goal = goal.clone();
            let step = scrubber.at_low_priority(move |replica| (audit.step(replica, &goal), audit));
            let (step, answers) = join(step, ask(scrubber, &reading, &request)).await;
            let bytes;
            (bytes, audit) = step?;
            reading.clear();
            for (node, response) in answers {
                match response {
                    AuditResponse::Reading => reading.push(node),
                    AuditResponse::Done(results) if results.len() == cells.len() => {
                        others.push(findings(&results, &their_sets.remove(&node).unwrap_or_default()));
                    }
                    AuditResponse::Done(_)
                    | AuditResponse::Opened(_)
                    | AuditResponse::OpenedChunkSets(..)
                    | AuditResponse::Gone => {}
                }
            }
            self.pace(if reading.is_empty() { bytes } else { bytes.max(AUDIT_STEP_BYTES) }).await;
        }
    }
}

async fn ask(scrubber: &Scrubber, nodes: &[NodeNumber], request: &AuditRequest) -> BTreeMap<NodeNumber, AuditResponse> {
    let mut answers = BTreeMap::new();
    if let Some(cluster) = scrubber.cluster()
        && !nodes.is_empty()
    {
        let mut calls = AUDIT.ask(cluster, nodes, request);
        while let Some((node, response)) = calls.next().await {
            answers.insert(node, response);
        }
    }
    answers
}

impl Scrubber {
    /// Answers a request of the scrub of the member `from`. Returns `None` if it is malformed.
    pub fn serve<'a>(&'a self, from: NodeId, bytes: &'a [u8]) -> BoxFuture<'a, Option<PeerMessage>> {
        Box::pin(async move {
            let request = postcard::from_bytes(bytes).ok()?;
            if let AuditRequest::Open { cells, .. } = &request
                && (cells.len() > MAX_COLLECTIONS || !cells.iter().all(|cell| is_valid_key(cell)))
            {
                return None;
            }
            let level = self.cluster()?.level();
            let response = self.at_low_priority(move |replica| answer(replica, from, request, level)).await;
            Some(AUDIT.answer(&response.unwrap_or(AuditResponse::Gone)))
        })
    }
}

fn answer(replica: &Replica, from: NodeId, request: AuditRequest, level: ProtocolLevel) -> AuditResponse {
    let sessions = &replica.large_store().audits;
    let keep = |id: u64, audit: CollectionAudit| sessions.put(from, id, audit, replica.clock().monotonic());
    match request {
        AuditRequest::Open { id, cells } => {
            let audit = replica.large().open_audit(&cells);
            let response = if level >= ProtocolLevel::AUDITED_CHUNK_SETS {
                AuditResponse::OpenedChunkSets(audit.versions(), audit.begun_times(replica))
            } else {
                AuditResponse::Opened(audit.versions())
            };
            keep(id, audit);
            response
        }
        AuditRequest::Step { id, goal } => {
            let Some(mut audit) = sessions.take(from, id) else { return AuditResponse::Gone };
            audit.step(replica, &goal);
            if let Some(results) = audit.results() {
                return AuditResponse::Done(results.to_vec());
            }
            keep(id, audit);
            AuditResponse::Reading
        }
    }
}
