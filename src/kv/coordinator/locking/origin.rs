//! The origin's side of a forwarded transaction: numbers its attempts, looks up those whose answer is lost, and acknowledges
//! the replies that it has.
//!
//! Invariant: an attempt names one log, and is acknowledged only once nobody will look it up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use annulus_base::types::{NodeNumber, PartitionId};
use annulus_model::quorum::ConsistencyLevel;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::coordinator::cluster::ClusterStats;
use crate::coordinator::locking::completions::{Acknowledgement, AttemptId, Lookup, Serial};
use crate::coordinator::locking::message::TxnRequest;
use crate::coordinator::locking::outcome::extend_for_recovery;
use crate::coordinator::{Transactions, encode};
use crate::planted::Bug;
use crate::replica::Failure;

const LOOKUP_PAUSE: Duration = Duration::from_millis(10);

/// This node's forwarded attempts.
#[derive(Default)]
pub(super) struct OwnAttempts(Mutex<AttemptTable>);

#[derive(Default)]
struct AttemptTable {
    last: Serial,
    logs: BTreeMap<PartitionId, LogAttempts>,
}

#[derive(Default)]
struct LogAttempts {
    open: BTreeSet<Serial>,
    /// Those that have ended since the last acknowledgement.
    ended: Vec<Serial>,
    /// Whether none has begun since the last periodic check.
    is_idle: bool,
}

impl LogAttempts {
    fn acknowledge(&mut self, origin: NodeNumber, last: Serial) -> Option<Acknowledgement> {
        let mut others = Some(std::mem::take(&mut self.ended)).filter(|ended| !ended.is_empty())?;
        let below = self.open.first().copied().unwrap_or(Serial { counter: last.counter + 1, ..last });
        others.retain(|serial| *serial > below);
        others.sort_unstable();
        Some(Acknowledgement { origin, below, others })
    }
}

/// What an attempt tells the executor besides its commands.
#[derive(Serialize, Deserialize)]
struct AttemptHeader {
    id: AttemptId,
    log: PartitionId,
    acknowledgement: Option<Acknowledgement>,
    client: u64,
}

/// An attempt that another node has forwarded.
#[derive(Clone, Copy)]
pub struct AcceptedAttempt {
    /// Under this the log keeps its reply.
    pub id: AttemptId,
    /// The only log in which it may commit.
    pub log: PartitionId,
    /// Its origin, and the id of its client there.
    pub client: (NodeNumber, u64),
}

/// One forwarding of a transaction. The log keeps its reply until this is dropped.
pub struct ForwardedAttempt<'a> {
    txns: &'a Transactions,
    header: AttemptHeader,
}

impl ForwardedAttempt<'_> {
    /// The bytes for [`Transactions::accept_attempt`].
    #[must_use]
    pub fn header(&self) -> Vec<u8> {
        encode(&self.header)
    }
}

impl Drop for ForwardedAttempt<'_> {
    fn drop(&mut self) {
        if let Some(log) = self.txns.attempts.0.lock().logs.get_mut(&self.header.log) {
            log.open.remove(&self.header.id.serial);
            log.ended.push(self.header.id.serial);
        }
    }
}

/// What has become of an attempt whose answer was lost.
pub enum AttemptOutcome {
    /// It has committed.
    Committed {
        /// What [`LockingTxn::reply`](crate::coordinator::LockingTxn::reply) was.
        reply: Vec<u8>,
        /// The node that delivers its records now.
        executor: NodeNumber,
    },
    /// It has committed, but has not reached its level.
    Unconfirmed(Failure),
    /// It has had no effect, and never will.
    NotExecuted,
    /// No executor could tell in time.
    Unknown,
}

impl Transactions {
    /// Begins an attempt on `log` for the client with this id.
    #[must_use]
    pub fn begin_attempt(&self, log: PartitionId, client: u64) -> ForwardedAttempt<'_> {
        let me = self.cluster.me();
        let incarnation = self.replica.incarnation().0;
        let mut table = self.attempts.0.lock();
        let serial = Serial { incarnation: incarnation.max(table.last.incarnation), counter: table.last.counter + 1 };
        table.last = serial;
        let attempts = table.logs.entry(log).or_default();
        attempts.open.insert(serial);
        attempts.is_idle = false;
        let acknowledgement = attempts.acknowledge(me, serial);
        let id = AttemptId { origin: me, serial };
        ForwardedAttempt { txns: self, header: AttemptHeader { id, log, acknowledgement, client } }
    }

    /// Reads the header of another node's attempt. Returns `None` if it is malformed.
    #[must_use]
    pub fn accept_attempt(&self, header: &[u8]) -> Option<AcceptedAttempt> {
        let AttemptHeader { id, log, acknowledgement, client } = postcard::from_bytes(header).ok()?;
        let executor = self.executor(log)?;
        executor.queue.lock().acknowledgements.extend(acknowledgement);
        Some(AcceptedAttempt { id, log, client: (id.origin, client) })
    }

    /// Finds out what has become of `attempt`, whose writes have to reach `level`.
    pub async fn look_up(&self, attempt: &ForwardedAttempt<'_>, level: ConsistencyLevel) -> AttemptOutcome {
        let cluster = &self.cluster;
        let AttemptHeader { id, log, .. } = attempt.header;
        if Bug::LostAttemptRepeated.is_planted() {
            return AttemptOutcome::NotExecuted;
        }
        ClusterStats::add(&cluster.stats().txn_lookups, 1);
        let limit = cluster.options().timeout;
        let mut deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            let answer = match self.ask_leader(log, limit, &TxnRequest::LookUp(log, id)).await {
                Some(answer) => answer.ok(),
                None => self.serve_lookup(log, id, None).await.ok(),
            };
            match answer {
                Some(Lookup::Committed(completion)) => {
                    ClusterStats::add(&cluster.stats().txn_replayed, 1);
                    let executor = self.log_leaders(log).first().copied().unwrap_or(cluster.me());
                    return match self.confirm_level(&completion.unconfirmed, level).await {
                        Ok(()) => AttemptOutcome::Committed { reply: completion.reply.0.to_vec(), executor },
                        Err(failure) => AttemptOutcome::Unconfirmed(failure),
                    };
                }
                Some(Lookup::NotExecuted) => return AttemptOutcome::NotExecuted,
                Some(Lookup::Forgotten) => break,
                Some(Lookup::Pending) => deadline = Instant::now() + limit,
                None => {
                    sleep(LOOKUP_PAUSE).await;
                    deadline = extend_for_recovery(cluster, log, deadline);
                }
            }
        }
        AttemptOutcome::Unknown
    }

    /// Sends the acknowledgements that no further attempt has carried since the last call.
    pub(super) fn acknowledge_idle_logs(&self) {
        let AttemptTable { last, logs } = &mut *self.attempts.0.lock();
        logs.retain(|&log, attempts| {
            if std::mem::replace(&mut attempts.is_idle, true)
                && let Some(acknowledgement) = attempts.acknowledge(self.cluster.me(), *last)
            {
                let txns = self.owned();
                self.cluster.background().spawn(async move {
                    let request = TxnRequest::Acknowledge(log, acknowledgement.clone());
                    if txns.ask_leader::<()>(log, txns.cluster.options().timeout, &request).await.is_none() {
                        txns.acknowledge(log, acknowledgement);
                    }
                });
            }
            !attempts.open.is_empty() || !attempts.ended.is_empty()
        });
    }
}
