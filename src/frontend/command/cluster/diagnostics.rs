//! Collects hot keys, slow commands, connections or status summaries from all members, and finds an unfinished restore.
//!
//! Invariant: a member that does not answer is reported as missing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Args, Database, NodeNumber, ValueKind};
use annulus_kv::coordinator::{Batch, ExecMode, Rpc};
use annulus_kv::replica::{Action, RESTORE_MARKER_KEY};
use annulus_kv::wire::{PeerMessage, topic};
use annulus_model::ring::Topology;
use annulus_resp::{Reply, parse_i64};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout, timeout_at};

use crate::command::SharedScripts;
use crate::command::admin::Admin;
use crate::command::connection::client::shared_client_lines;
use crate::command::context::{FinishContext, PlanContext, Services};
use crate::command::error::{CommandError, Result};
use crate::status::{Concern, NodeStatus, NodeSummary};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Applications and monitors call `CLIENT LIST`, often with a timeout of one second.
const CLIENTS_TIMEOUT: Duration = Duration::from_millis(400);
/// A summary is reused for this long, however many nodes show the status page.
const SUMMARY_MAX_AGE: Duration = Duration::from_secs(1);
const DEFAULT_COUNT: usize = 10;
const MAX_COUNT: usize = 128;

/// What a member is asked for.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(in crate::command) enum DiagnosticsRequest {
    HotKeys,
    SlowLog { count: usize },
    Summary,
    SharedClients,
}

/// This node's last summary, with its monotonic time.
#[derive(Default)]
pub struct SummaryCache(Mutex<Option<(Duration, NodeSummary)>>);

/// The encoded answer of each member that gave one.
type EncodedAnswers = BTreeMap<NodeNumber, Vec<u8>>;

const RPC: Rpc<DiagnosticsRequest, Vec<u8>> = Rpc::new(topic::DIAGNOSTICS);

/// Returns the node's status, with the problems that its clients' commands cause.
pub(super) fn node_status(admin: &dyn Admin, scripts: &SharedScripts) -> NodeStatus {
    let mut status = admin.status();
    status.refusals.extend(scripts.overdue_warning(admin.tunables().busy_reply_ms.load(Ordering::Relaxed)));
    status
}

impl Services {
    /// See [`node_status`].
    pub(crate) fn status(&self) -> NodeStatus {
        node_status(&*self.admin, &self.shared_scripts)
    }

    /// Reads the progress key of `annulus restore` at `QUORUM`. Returns a concern unless it is certainly absent.
    pub(crate) fn restore_concern(&self) -> impl Future<Output = Option<Concern>> + Send + use<> {
        let (coordinator, clock) = (Arc::clone(&self.coordinator), Arc::clone(&self.feeds.clock));
        Box::pin(async move {
            let mut batch = Batch::default();
            batch.clear(coordinator.replica().clock().now_at(clock.monotonic()));
            let key = batch.store(RESTORE_MARKER_KEY);
            let index = batch.push(Database(0), key, Action::Stat);
            let read = Box::pin(coordinator.execute(ExecMode::Each, &mut batch, &[], index + 1));
            let is_late = timeout(ANSWER_TIMEOUT, read).await.is_err();
            if is_late || batch.failure(index, index + 1).is_some() {
                return Some(Concern::warning(
                    "a QUORUM read has failed, so it is unknown whether a restore is unfinished",
                    "solve the other problems; if there are none, look for slow replicas and long transactions",
                ));
            }
            batch.found(index).is_some_and(|found| found.kind == ValueKind::String).then(|| {
                Concern::warning(
                    "a restore is running or was interrupted, so keys may be missing",
                    "wait for `annulus restore`, or run it again to resume; to abandon it, delete the key \
                     `annulus:unfinished-restore`",
                )
            })
        })
    }

    /// Answers another member's request. Returns `None` if it is malformed.
    pub fn answer_diagnostics(&self, request: &[u8]) -> Option<PeerMessage> {
        Some(RPC.answer(&self.own_diagnostics(postcard::from_bytes(request).ok()?)))
    }

    /// Returns the summaries of the members that answer.
    pub(crate) async fn node_summaries(&self) -> BTreeMap<NodeNumber, NodeSummary> {
        decode(self.collect_diagnostics(DiagnosticsRequest::Summary).await)
    }

    fn own_diagnostics(&self, request: DiagnosticsRequest) -> Vec<u8> {
        let now = self.feeds.clock.monotonic();
        let encoded = match request {
            DiagnosticsRequest::HotKeys => postcard::to_vec(&self.hot_keys.rates(now)),
            DiagnosticsRequest::SlowLog { count } => postcard::to_vec(&self.slow_log.newest(count.min(MAX_COUNT))),
            DiagnosticsRequest::SharedClients => postcard::to_vec(&shared_client_lines(self)),
            DiagnosticsRequest::Summary => postcard::to_vec(&self.own_summary(now)),
        };
        encoded.unwrap_or_default()
    }

    fn own_summary(&self, now: Duration) -> NodeSummary {
        let cached = self.summary.0.lock().clone();
        if let Some((_, summary)) = cached.filter(|(at, _)| now < *at + SUMMARY_MAX_AGE) {
            return summary;
        }
        let summary = NodeSummary::new(&self.status(), &self.stats);
        *self.summary.0.lock() = Some((now, summary.clone()));
        summary
    }

    fn collect_diagnostics(&self, request: DiagnosticsRequest) -> impl Future<Output = EncodedAnswers> + Send + use<> {
        let mut answers = BTreeMap::from([(self.admin.identity().node_number, self.own_diagnostics(request))]);
        let cluster = self.coordinator.cluster().cloned();
        async move {
            if let Some(cluster) = cluster {
                let is_client_list = matches!(request, DiagnosticsRequest::SharedClients);
                let deadline = Instant::now() + if is_client_list { CLIENTS_TIMEOUT } else { ANSWER_TIMEOUT };
                let mut calls = RPC.ask(&cluster, &cluster.responsive_peers(), &request);
                while let Ok(Some((node, answer))) = timeout_at(deadline, calls.next()).await {
                    answers.insert(node, answer);
                }
            }
            answers
        }
    }
}

fn decode<T: DeserializeOwned>(answers: EncodedAnswers) -> BTreeMap<NodeNumber, T> {
    answers.into_iter().filter_map(|(node, bytes)| Some((node, postcard::from_bytes(&bytes).ok()?))).collect()
}

/// Parses the optional count after a subcommand.
pub(super) fn parse_count(args: Args<'_>) -> Result<usize> {
    match args.count() {
        2 => Ok(DEFAULT_COUNT),
        3 => parse_i64(args.get(2))
            .and_then(|count| usize::try_from(count).ok())
            .filter(|count| (1..=MAX_COUNT).contains(count))
            .ok_or_else(|| CommandError::line(format!("ERR expected a count from 1 to {MAX_COUNT}"))),
        _ => Err(CommandError::SYNTAX),
    }
}

/// Makes a command wait for the answers of all members, which [`take_answers`] returns.
pub(in crate::command) fn ask_members(planning: &mut PlanContext<'_>, request: DiagnosticsRequest) {
    let answers = planning.services.collect_diagnostics(request);
    planning.batch.wait_for_bytes(async move { Ok(postcard::to_vec(&answers.await).unwrap_or_default()) });
}

pub(in crate::command) fn take_answers<T: DeserializeOwned>(
    finishing: &mut FinishContext<'_>,
) -> BTreeMap<NodeNumber, T> {
    let bytes = std::mem::take(&mut finishing.batch.phase_state().bytes);
    decode(postcard::from_bytes(&bytes).unwrap_or_default())
}

/// Writes the field that names the members without an answer.
pub(super) fn reply_missing<T>(reply: &mut Reply<'_>, topology: &Topology, answers: &BTreeMap<NodeNumber, T>) {
    let missing = topology.members().iter().filter(|member| !answers.contains_key(&member.number));
    reply.bulk(b"missing-nodes");
    reply.array(missing.clone().count());
    missing.for_each(|member| reply.bulk(member.name.as_bytes()));
}
