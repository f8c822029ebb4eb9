//! Quarantine: a node that may have lost acknowledged writes joins no quorum until anti-entropy has repaired it.
//!
//! A node is quarantined in three cases:
//!
//! - At startup, until a majority confirms that it knows of no incarnation of this node that is newer than the node's
//!   data.
//!
//! - When its data is suspect: it was salvaged, restored from a copy, or lost power with unsynced writes. The
//!   quarantine of a partition lasts until anti-entropy ([`annulus_kv::repair::AntiEntropy`]) has compared it with
//!   its other replicas, or until `RING UNQUARANTINE`.
//!
//! - When an SSTable or a large collection is damaged. Once it is this node's turn (`turn.rs`), it quarantines the
//!   damaged partitions, removes the damaged data, and fetches it from the others.
//!
//! *Breaks otherwise:* X and Y acknowledge a `SET`; X is restored from a copy; {X, Z} is a majority that does not know
//! the value.
//!
//! This file keeps the coordinator's [`Quarantine`] current, from the local replica and from gossip.
//!
//! Invariant: a node gossips that it knows of a suspect only once its coordinator does. That counts only for the same
//! loss, because an earlier one may have concerned other partitions.

mod notices;
mod report;
mod salvage;
mod turn;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use annulus_base::types::{Epoch, Incarnation, NodeNumber, PartitionId};
use annulus_env::Pool;
use annulus_kv::coordinator::{Cluster, Quarantine};
use annulus_kv::gossip::Gossip;
use annulus_kv::ledger::SuspectData;
use annulus_kv::peer::{CallContext, Peers};
use annulus_kv::repair::{decode_incarnation, incarnation_request};
use annulus_kv::replica::{Failure, RepairProgress, Replica};
use annulus_model::membership::Key;
use annulus_model::ring::{Member, Topology};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::wiring::quarantine::notices::names;
use crate::wiring::quarantine::report::QuarantineReport;
use crate::wiring::quarantine::salvage::Assessment;

pub(crate) use crate::wiring::quarantine::notices::notices;

/// Polling intervals: the initial and maximum ones while confirmations or repairs are outstanding, and the usual one.
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(64);
const POLL_IDLE: Duration = Duration::from_millis(500);
/// How long to wait after a failed SSTable repair before retrying.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(60);
/// How often a running node increments its incarnation. In a larger cluster, it is one second for each member.
const INCARNATION_INTERVAL: Duration = Duration::from_secs(30);
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `RING UNQUARANTINE` waits for the monitor.
const OVERRIDE_TIMEOUT: Duration = Duration::from_secs(10);

/// The values of [`Key::SUSPECT_DATA`] for a node that is quarantined, and for a suspect that is not.
const QUARANTINED: &[u8] = &[1];
const NOT_QUARANTINED: &[u8] = &[2];

/// What the monitor remembers between polls.
#[derive(Default)]
struct MonitorState {
    confirmed_by: BTreeSet<NodeNumber>,
    loss: Option<SuspectData>,
    /// The partitions whose forgotten promises have been outbid since `loss`, with the epochs of their replica lists.
    fenced: BTreeSet<(PartitionId, Epoch)>,
    /// The last state that was applied, and the epoch of the topology then.
    applied: Option<(Quarantine, Epoch)>,
    report: QuarantineReport,
    /// Present while a salvage waits.
    assessment: Option<Assessment>,
}

impl MonitorState {
    fn is_confirmed(&self, topology: &Topology) -> bool {
        2 * (self.confirmed_by.len() + 1) > topology.members().len()
    }
}

/// Decides whether this node's replicas count towards quorums.
pub(crate) struct QuarantineMonitor {
    /// The incarnation that last used the data, and the current one.
    pub(crate) incarnations: (Incarnation, Incarnation),
    pub(crate) replica: Arc<Replica>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) pool: Arc<dyn Pool>,
}

/// Returns whether some partition has no majority of replicas outside `nodes`, before or after its move.
fn leave_no_majority(topology: &Topology, nodes: &BTreeSet<NodeNumber>) -> bool {
    let mut lists = topology.partitions().iter().flat_map(|it| std::iter::once(&it.replicas).chain(&it.next));
    lists.any(|list| 2 * list.iter().filter(|replica| nodes.contains(&replica.node)).count() >= list.len())
}

/// Quarantines a node until its monitor decides otherwise.
pub(crate) fn require_confirmation(replica: &Replica, cluster: &Cluster) {
    let suspects = replica.data_loss().map(|_| (cluster.me(), RepairProgress::default())).into_iter().collect();
    cluster.set_quarantine(Quarantine { suspects, confirmed_by: Some(BTreeSet::new()), ..Quarantine::default() });
    replica.set_quarantined((0..replica.layout().partitions()).map(PartitionId));
}

/// Ends this node's quarantine for the partitions that have an unreachable replica, or for all if `is_forced`. A salvage
/// that waits for such replicas goes on too.
pub(crate) async fn skip_comparison(
    replica: Arc<Replica>,
    cluster: Option<Arc<Cluster>>,
    is_forced: bool,
) -> Result<(), Failure> {
    let not_quarantined = || Failure::Refused("this node is not quarantined".into());
    let cluster = cluster.ok_or_else(not_quarantined)?;
    let wait = replica.salvage_wait();
    let waived = if is_forced { &wait.absent | &wait.quarantined } else { wait.absent };
    if !waived.is_empty() {
        let members = names(&cluster, waived.iter().copied());
        tracing::warn!(members, "RING UNQUARANTINE: damaged data is removed without these members; writes may be lost");
        replica.waive_for_salvage(&waived);
    }
    let Some(loss) = replica.data_loss() else {
        return if waived.is_empty() { Err(not_quarantined()) } else { Ok(()) };
    };
    let me = cluster.me();
    let view = cluster.view();
    let replicas = view.topology.partitions_of(me).flat_map(|partition| view.placement(partition).nodes());
    let mut skipped: BTreeSet<NodeNumber> = replicas.collect();
    skipped.retain(|node| *node != me && (is_forced || !cluster.members().is_reachable(*node)));
    if skipped.is_empty() {
        let text =
            "all other replicas are reachable, so anti-entropy should end the quarantine; add FORCE if it cannot";
        return Err(Failure::Refused(text.into()));
    }
    let members = names(&cluster, skipped.iter().copied());
    drop(view);
    tracing::warn!(members, "RING UNQUARANTINE: writes to partitions shared with these members may be lost");
    replica.update_repair_progress(loss, |progress| progress.skipped.extend(&skipped));
    let deadline = Instant::now() + OVERRIDE_TIMEOUT;
    while cluster.quarantine().suspects.get(&me).is_some_and(|progress| !progress.skipped.is_superset(&skipped)) {
        if Instant::now() >= deadline {
            return Err(Failure::TimedOut(
                "the ledger cannot be written now; the command may still take effect".into(),
            ));
        }
        sleep(POLL_MAX).await;
    }
    Ok(())
}

impl QuarantineMonitor {
    /// Runs the polling loop forever.
    pub(crate) async fn run(self) {
        let mut state = MonitorState::default();
        let mut pause = POLL_MIN;
        let mut next_repair = Instant::now();
        let mut incremented = Instant::now();
        loop {
            self.refresh(&mut state).await;
            let topology = Arc::clone(&self.cluster.view().topology);
            let interval = INCARNATION_INTERVAL.max(Duration::from_secs(topology.members().len() as u64));
            let is_due = incremented.elapsed() >= interval;
            if is_due {
                self.increment_incarnation().await;
                incremented = Instant::now();
            }
            self.persist_incarnations(&topology, is_due).await;
            self.collect_confirmations(&topology, &mut state).await;
            let is_confirmed = state.is_confirmed(&topology);
            if is_confirmed && Instant::now() >= next_repair {
                let may_retry = self.salvage(&topology, &mut state).await;
                next_repair = Instant::now() + if may_retry { Duration::ZERO } else { REPAIR_RETRY_DELAY };
            }
            let is_idle = is_confirmed && state.report.known_losses.is_empty();
            pause = if is_idle { POLL_IDLE } else { POLL_MAX.min(2 * pause) };
            sleep(pause).await;
        }
    }

    /// Passes the current state to the replica and the coordinator, and then gossips it.
    async fn refresh(&self, state: &mut MonitorState) {
        let me = self.cluster.me();
        let topology = Arc::clone(&self.cluster.view().topology);
        let loss = self.replica.data_loss();
        if std::mem::replace(&mut state.loss, loss) != loss {
            (state.fenced, state.applied) = Default::default();
        }
        let mut quarantine = self.read_reports(&topology, loss);
        let was_confirmed = self.cluster.quarantine().confirmed_by.is_none();
        let is_confirmed = was_confirmed || state.is_confirmed(&topology);
        quarantine.confirmed_by = (!is_confirmed).then(|| state.confirmed_by.clone());
        let current = Some((quarantine.clone(), topology.epoch()));
        if current == state.applied {
            return;
        }
        state.applied = current;
        if loss.is_some() && !self.fence_lost_promises(&topology, &quarantine, state).await {
            quarantine.suspects.insert(me, RepairProgress::default());
            quarantine.known_suspects.clear();
            state.applied = None;
        }
        let partitions = (0..topology.layout().partitions()).map(PartitionId);
        let is_quarantined = |partition: PartitionId| quarantine.contains(me, topology.partition(partition));
        self.replica
            .set_quarantined(partitions.clone().filter(|partition| !is_confirmed || is_quarantined(*partition)));
        quarantine.has_own_partitions = partitions.into_iter().any(is_quarantined);
        match (self.cluster.quarantine().has_own_partitions, quarantine.has_own_partitions) {
            (false, true) => tracing::warn!(
                "quarantined: this node may be missing acknowledged writes, and joins no quorum until anti-entropy has \
                 compared it with the other replicas"
            ),
            (true, false) => tracing::info!("quarantine ended: this node counts towards quorums again"),
            _ => {}
        }
        self.cluster.set_quarantine(quarantine);
        self.publish_report(&topology, state);
    }

    /// Collects what the other members gossip, and this node's progress since its own `loss`.
    fn read_reports(&self, topology: &Topology, loss: Option<SuspectData>) -> Quarantine {
        let (me, mut quarantine, mut known) = (self.cluster.me(), Quarantine::default(), Vec::new());
        quarantine.suspects.extend(loss.map(|loss| (me, self.replica.repair_progress(loss))));
        for member in topology.members().iter().filter(|member| member.number != me) {
            let value = self.gossip.value(member.id, Key::QUARANTINE);
            let report = value.and_then(|value| QuarantineReport::decode(&value)).unwrap_or_default();
            // The previous release gossips only the summary.
            if report.progress.is_some() || self.is_quarantined(member) {
                quarantine.suspects.insert(member.number, report.progress.unwrap_or_default());
            }
            known.extend(report.known_losses.into_iter().map(|(suspect, id)| (member.number, suspect, id)));
        }
        for (member, suspect, id) in known {
            if quarantine.suspects.get(&suspect).is_some_and(|progress| progress.loss_id == id) {
                quarantine.known_suspects.entry(member).or_default().insert(suspect);
            }
        }
        quarantine
    }

    /// Whether another member gossips that it is quarantined. A suspect whose quarantine was overridden is not.
    fn is_quarantined(&self, member: &Member) -> bool {
        self.gossip.value(member.id, Key::SUSPECT_DATA).as_deref() == Some(QUARANTINED)
    }

    /// Gossips the coordinator's state, and sends a change at once to the members whose quorums depend on it.
    fn publish_report(&self, topology: &Topology, state: &mut MonitorState) {
        let quarantine = self.cluster.quarantine();
        let progress = quarantine.suspects.get(&self.cluster.me()).cloned();
        let known_losses = quarantine.suspects.iter().map(|(node, progress)| (*node, progress.loss_id)).collect();
        let report = QuarantineReport { progress, known_losses };
        if report == state.report {
            return;
        }
        let summary = match report.progress {
            None => &[][..],
            Some(_) if quarantine.has_own_partitions => QUARANTINED,
            Some(_) => NOT_QUARANTINED,
        };
        let value = report.encode();
        if self
            .gossip
            .set_value(Key::QUARANTINE, &value)
            .and(self.gossip.set_value(Key::SUSPECT_DATA, summary))
            .is_err()
        {
            state.applied = None;
            return;
        }
        let is_affected = |node| report.progress != state.report.progress || report.known_losses.contains_key(&node);
        let others = topology.members().iter().filter(|member| member.number != self.cluster.me());
        self.gossip.exchange_soon(others.filter(|member| is_affected(member.number)).map(|member| member.id));
        state.report = report;
    }

    /// Outbids the ballot promises that this node may have forgotten, in the partitions that it is about to answer for.
    /// Returns whether that succeeded. In the others it would only reject the records that are to repair it.
    async fn fence_lost_promises(
        &self,
        topology: &Topology,
        quarantine: &Quarantine,
        state: &mut MonitorState,
    ) -> bool {
        let me = self.cluster.me();
        let is_due = |partition: &PartitionId| {
            let placement = topology.partition(*partition);
            (!quarantine.contains(me, placement) || quarantine.needs_all_replicas(placement))
                && !state.fenced.contains(&(*partition, placement.changed))
        };
        let due: BTreeSet<PartitionId> = topology.partitions_of(me).filter(is_due).collect();
        let fenced: Vec<_> = due.iter().map(|partition| (*partition, topology.partition(*partition).changed)).collect();
        let replica = Arc::clone(&self.replica);
        let is_done = due.is_empty()
            || self.on_pool(move || replica.fence_lost_promises(|partition| due.contains(&partition))).await;
        if is_done {
            state.fenced.extend(fenced);
        }
        is_done
    }

    /// Asks the members that have not confirmed yet. Returns as soon as a majority is first reached, without waiting
    /// for unresponsive members.
    async fn collect_confirmations(&self, topology: &Topology, state: &mut MonitorState) {
        let had_majority = state.is_confirmed(topology);
        let others = topology.members().iter().filter(|member| member.number != self.cluster.me());
        let ask = async |member: &Member| self.confirms(member).await.then_some(member.number);
        let mut asked: FuturesUnordered<_> =
            others.filter(|member| !state.confirmed_by.contains(&member.number)).map(ask).collect();
        while let Some(answer) = asked.next().await {
            let Some(node) = answer else { continue };
            state.confirmed_by.insert(node);
            self.refresh(state).await;
            if !had_majority && state.is_confirmed(topology) {
                break;
            }
        }
    }

    /// Returns whether `member` confirms this node's data. It does if it knows of no newer incarnation, or if it knows
    /// of one and the data has been marked as restored.
    async fn confirms(&self, member: &Member) -> bool {
        // Whether this node stays quarantined depends on what the others gossip about their own data.
        if !self.gossip.has_state_of(member.id) {
            return false;
        }
        let Some(peer) = self.peers.get(&member.id) else { return false };
        let now = Instant::now();
        let (epoch, time) = (self.cluster.view().topology.epoch(), self.replica.clock().hlc_now());
        let terms = CallContext { epoch, time, now, deadline: now + REPLY_TIMEOUT };
        let Ok(call) = peer.call(&incarnation_request(self.incarnations.1), &terms) else { return false };
        let Some(before) = call.await.ok().as_ref().and_then(decode_incarnation) else { return false };
        if before <= self.incarnations.0 || self.replica.is_repairing_all() {
            return true;
        }
        let replica = Arc::clone(&self.replica);
        tracing::warn!(member = member.name, "this node's data was restored from an earlier incarnation");
        self.on_pool(move || replica.mark_restored()).await
    }

    /// Increments and gossips the incarnation. Otherwise a restored disk image of this process would look like a crash.
    async fn increment_incarnation(&self) {
        let replica = Arc::clone(&self.replica);
        if self.on_pool(move || replica.increment_incarnation()).await {
            let range = [self.incarnations.1.0, self.replica.stored_incarnation().0];
            let value = postcard::to_vec(&range).expect("numbers can be encoded");
            if let Err(error) = self.gossip.set_value(Key::INCARNATIONS, &value) {
                tracing::warn!(%error, "cannot gossip this node's incarnation");
            }
        }
    }

    fn gossiped_incarnations(&self, member: &Member) -> Option<RangeInclusive<Incarnation>> {
        let value = self.gossip.value(member.id, Key::INCARNATIONS)?;
        let [started, reached] = postcard::from_bytes::<[u64; 2]>(&value).ok()?;
        Some(Incarnation(started)..=Incarnation(reached))
    }

    /// Persists the incarnations of other members, so that this node can inform a member that has been restored to an
    /// older one. To limit ledger writes, the increments of reachable members wait until `is_due`.
    async fn persist_incarnations(&self, topology: &Topology, is_due: bool) {
        let view = self.gossip.view();
        let range_of = |member: &Member| {
            let started = view.node(member.id)?.incarnation?;
            let wants_increments = is_due || !self.cluster.members().is_reachable(member.number);
            let gossiped = if wants_increments { self.gossiped_incarnations(member) } else { None };
            Some((member.number, gossiped.unwrap_or(started..=started)))
        };
        let others = topology.members().iter().filter(|member| member.number != self.cluster.me());
        let incarnations: Vec<_> = others.filter_map(range_of).collect();
        if self.replica.has_new_incarnations(&incarnations) {
            let replica = Arc::clone(&self.replica);
            self.on_pool(move || replica.record_incarnations(&incarnations)).await;
        }
    }

    /// Runs `job` on the blocking pool and returns whether it succeeded. A failed job is retried at the next poll.
    async fn on_pool(&self, job: impl FnOnce() -> Result<(), Failure> + Send + 'static) -> bool {
        self.result_on_pool(job).await.is_some()
    }

    async fn result_on_pool<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        self.pool.run(Box::new(move || drop(sender.send(job())))).ok()?;
        receiver.await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;
    use annulus_model::ring::Topology;

    use super::leave_no_majority;

    #[test]
    fn half_of_any_replica_list_leaves_no_majority() {
        let check = |nodes, suspects: &[u16], expected| {
            let topology = Topology::uniform(nodes, 3);
            let suspects = suspects.iter().copied().map(NodeNumber).collect();
            assert_eq!(leave_no_majority(&topology, &suspects), expected, "{suspects:?} of {nodes}");
        };
        check(3, &[1], false);
        check(2, &[1], true);
        check(3, &[1, 3], true);
        check(9, &[5], false);
        check(5, &[1, 2, 3], true);
    }
}
