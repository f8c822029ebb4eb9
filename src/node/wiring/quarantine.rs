//! Quarantine: a node that may have lost acknowledged writes joins no quorum until anti-entropy has repaired it.
//!
//! A node is quarantined in three cases:
//!
//! - At startup, until a majority confirms that it knows of no incarnation of this node that is newer than the node's
//!   data.
//!
//! - When its data is suspect: it was salvaged, restored from a copy, or lost power with unsynced writes. The
//!   quarantine lasts until anti-entropy ([`annulus_kv::repair::AntiEntropy`]) has compared its data with all other replicas
//!   and cleared the mark.
//!
//! - When an SSTable is corrupt. Once all other members are reachable and complete, the node quarantines itself,
//!   replaces the table with its intact parts, and fetches the rest from them.
//!
//! *Breaks otherwise:* X and Y acknowledge a `SET`; X is restored from a copy; {X, Z} is a majority that does not know
//! the value.
//!
//! Invariant: if so many replicas of a partition are suspect that the rest are no majority, the suspect ones do count,
//! because nothing better exists; a warning is logged. Quarantine is also bounded: once nothing more can be compared,
//! the node waits ten minutes for absent members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use annulus_base::types::{Epoch, Incarnation, NodeId, NodeNumber};
use annulus_env::Pool;
use annulus_kv::coordinator::Cluster;
use annulus_kv::gossip::Gossip;
use annulus_kv::ledger::SuspectData;
use annulus_kv::peer::{CallContext, Peers};
use annulus_kv::repair::{AntiEntropyStats, decode_incarnation, incarnation_request};
use annulus_kv::replica::{Failure, Replica};
use annulus_model::membership::Key;
use annulus_model::quorum::NodeNames as _;
use annulus_model::ring::{Member, Topology};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::status::HintsStatus;

/// Polling intervals: the initial and maximum ones while confirmations are outstanding, and the one used afterwards.
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(64);
const POLL_IDLE: Duration = Duration::from_millis(500);
/// How long to wait after a failed SSTable repair before retrying.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(60);
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Decides whether this node's replicas count towards quorums.
pub(crate) struct QuarantineMonitor {
    /// The incarnation that last used the data, and the current one.
    pub(crate) incarnations: (Incarnation, Incarnation),
    pub(crate) replica: Arc<Replica>,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) gossip: Arc<Gossip>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) anti_entropy: Arc<AntiEntropyStats>,
    pub(crate) pool: Arc<dyn Pool>,
}

/// Returns whether some partition has no majority of replicas outside `nodes`.
fn leave_no_majority(topology: &Topology, nodes: &BTreeSet<NodeNumber>) -> bool {
    topology.partitions().iter().any(|placement| {
        let among = placement.replicas.iter().filter(|replica| nodes.contains(&replica.node)).count();
        2 * among >= placement.replicas.len()
    })
}

impl QuarantineMonitor {
    /// Runs the polling loop forever.
    pub(crate) async fn run(self) {
        let (mut confirmed, mut outbid) = (BTreeSet::<NodeId>::new(), None);
        let (mut was_quarantined, mut value, mut pause, mut next_repair) = (None, &[][..], POLL_MIN, Instant::now());
        loop {
            let topology = Arc::clone(&self.cluster.view().topology);
            self.persist_incarnations(&topology).await;
            let is_confirmed = self.collect_confirmations(&topology, &mut confirmed).await;
            let new_value = self.gossip_value();
            if new_value != value && self.gossip.set_value(Key::SUSPECT_DATA, new_value).is_ok() {
                value = new_value;
            }
            let is_suspect =
                is_confirmed && (self.needs_quarantine(&topology) || !self.has_outbid(&topology, &mut outbid).await);
            self.set_quarantined(!is_confirmed || is_suspect);
            if is_confirmed && was_quarantined != Some(is_suspect) {
                if is_suspect {
                    tracing::warn!(
                        "quarantined: this node may be missing acknowledged writes, and joins no quorum until \
                         anti-entropy with all other members completes"
                    );
                } else if was_quarantined == Some(true) {
                    tracing::info!("quarantine ended: this node counts towards quorums again");
                }
                was_quarantined = Some(is_suspect);
            }
            if is_confirmed && Instant::now() >= next_repair && self.can_repair_tables(&topology) {
                next_repair =
                    Instant::now() + if self.repair_tables().await { Duration::ZERO } else { REPAIR_RETRY_DELAY };
            }
            pause = if is_confirmed { POLL_IDLE } else { POLL_MAX.min(2 * pause) };
            sleep(pause).await;
        }
    }

    /// Returns whether the replicas can count before anti-entropy has finished without breaking a ballot promise that
    /// the node has forgotten. `outbid` records when this was last ensured. It must not happen earlier: no leader
    /// learns of the new promise until the node counts, and the node would reject all their updates.
    async fn has_outbid(&self, topology: &Topology, outbid: &mut Option<(SuspectData, Epoch)>) -> bool {
        let now = self.replica.data_loss().map(|suspect_data| (suspect_data, topology.epoch()));
        let replica = Arc::clone(&self.replica);
        if now.is_some() && now != *outbid && !self.on_pool(move || replica.fence_lost_promises()).await {
            return false;
        }
        *outbid = now;
        true
    }

    /// Asks the members that have not confirmed yet, and returns whether a majority has. Returns as soon as the
    /// majority is first reached, without waiting for unresponsive members.
    async fn collect_confirmations(&self, topology: &Topology, confirmed: &mut BTreeSet<NodeId>) -> bool {
        let is_majority = |confirmed: &BTreeSet<NodeId>| 2 * (confirmed.len() + 1) > topology.members().len();
        let had_majority = is_majority(confirmed);
        let others = topology.members().iter().filter(|member| member.number != self.cluster.me());
        let ask = async |member: &Member| self.confirms(member).await.then_some(member.id);
        let mut asked: FuturesUnordered<_> = others.filter(|member| !confirmed.contains(&member.id)).map(ask).collect();
        while let Some(id) = asked.next().await {
            confirmed.extend(id);
            if !had_majority && is_majority(confirmed) {
                break;
            }
        }
        is_majority(confirmed)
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
        if before <= self.incarnations.0 || self.replica.data_loss().is_some() {
            return true;
        }
        let replica = Arc::clone(&self.replica);
        tracing::warn!(member = member.name, "this node's data was restored from an earlier incarnation");
        self.on_pool(move || replica.mark_restored()).await
    }

    /// Returns whether there are corrupt SSTables and all other members are available to supply the lost data.
    fn can_repair_tables(&self, topology: &Topology) -> bool {
        let is_healthy = |member: &Member| {
            let is_suspect = self.gossip.value(member.id, Key::SUSPECT_DATA).is_some_and(|value| !value.is_empty());
            self.cluster.members().is_reachable(member.number) && !is_suspect
        };
        !self.replica.engine().damage().is_empty()
            && self.replica.failure().is_none()
            && !topology.is_moving()
            && !leave_no_majority(topology, &BTreeSet::from([self.cluster.me()]))
            && topology.members().iter().all(|member| member.number == self.cluster.me() || is_healthy(member))
    }

    /// Repairs corrupt SSTables and returns whether that succeeded. Anti-entropy may find another corrupt table
    /// afterwards.
    async fn repair_tables(&self) -> bool {
        let replica = Arc::clone(&self.replica);
        if !self.on_pool(move || replica.begin_salvage()).await {
            return false;
        }
        self.set_quarantined(true);
        // Wait for requests that began before the quarantine to finish reading.
        sleep(REPLY_TIMEOUT).await;
        let replica = Arc::clone(&self.replica);
        let repair = move || {
            let repaired = replica.salvage();
            match &repaired {
                Ok(is_lost) => tracing::warn!(is_lost, "rewrote damaged SSTables; anti-entropy will restore lost data"),
                Err(error) => tracing::error!(%error, "cannot rewrite damaged SSTables"),
            }
            repaired.map(|_| ())
        };
        self.on_pool(repair).await
    }

    /// Sets the quarantine flag in both the replica and the coordinator.
    fn set_quarantined(&self, is_quarantined: bool) {
        self.replica.set_quarantined(is_quarantined);
        self.cluster.set_quarantined(is_quarantined);
    }

    /// Returns the state to gossip: 1 if the data is suspect, 2 if it is suspect but counts anyway, and empty
    /// otherwise.
    fn gossip_value(&self) -> &'static [u8] {
        match (self.replica.data_loss(), self.wait_expired()) {
            (None, _) => &[],
            (Some(_), false) => &[1],
            (Some(_), true) => &[2],
        }
    }

    /// Returns whether the members still to be compared with have been absent so long that the node no longer waits for
    /// them.
    fn wait_expired(&self) -> bool {
        self.anti_entropy.gave_up_waiting.load(Ordering::Relaxed)
    }

    /// Returns whether suspect data requires this node to be quarantined.
    fn needs_quarantine(&self, topology: &Topology) -> bool {
        let has_suspect_data = self.replica.data_loss().is_some();
        let is_suspect = |member: &&Member| {
            let is_announced =
                || self.gossip.value(member.id, Key::SUSPECT_DATA).is_some_and(|value| !value.is_empty());
            if member.number == self.cluster.me() { has_suspect_data } else { is_announced() }
        };
        let suspects = topology.members().iter().filter(is_suspect).map(|member| member.number).collect();
        let is_waiting = has_suspect_data && !self.wait_expired();
        is_waiting && !leave_no_majority(topology, &suspects)
    }

    /// Persists the incarnations of other members, so that this node can inform a member that has been restored to an
    /// older one.
    async fn persist_incarnations(&self, topology: &Topology) {
        let view = self.gossip.view();
        let incarnations: Vec<(NodeNumber, Incarnation)> = view
            .nodes()
            .filter_map(|(id, known)| Some((topology.member_by_id(id)?.number, known.incarnation?)))
            .filter(|(node, _)| *node != self.cluster.me())
            .collect();
        if self.replica.has_new_incarnations(&incarnations) {
            let replica = Arc::clone(&self.replica);
            self.on_pool(move || replica.record_incarnations(&incarnations)).await;
        }
    }

    /// Runs `job` on the blocking pool and returns whether it succeeded. A failed job is retried at the next poll.
    async fn on_pool(&self, job: impl FnOnce() -> Result<(), Failure> + Send + 'static) -> bool {
        let (sender, receiver) = oneshot::channel();
        let queued = self.pool.run(Box::new(move || drop(sender.send(job()))));
        queued.is_ok() && matches!(receiver.await, Ok(Ok(())))
    }
}

/// Returns the warnings to show while this node or other members are known to be missing writes.
pub(crate) fn notices(replica: &Replica, cluster: &Cluster, hints: &HintsStatus) -> Vec<String> {
    let (view, left) = (cluster.view(), &hints.anti_entropy.pending);
    let each = left
        .iter()
        .map(|(node, partitions)| format!("{} ({partitions} partitions left)", view.quorum_topology.node(*node)));
    let left = match each.collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => "anti-entropy starts when they are reachable".to_owned(),
        left => format!("anti-entropy pending with {left}"),
    };
    let suspect = replica.data_loss().map(|suspect_data| {
        let value = suspect_data.cause.description();
        match cluster.counts_in_quorum() {
            false => format!(
                "this node's data {value} and may be missing writes: it is quarantined and joins no quorum until \
                 anti-entropy with all other members completes; {left}"
            ),
            true => format!(
                "this node's data {value} and may be missing writes, and other members are also affected or \
                 unreachable: reads may be stale until anti-entropy completes; {left}"
            ),
        }
    });
    let is_behind = hints.store.dirty_partitions > 0;
    let behind =
        is_behind.then(|| format!("some members are missing writes for which no hints could be stored; {left}"));
    suspect.into_iter().chain(behind).collect()
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;
    use annulus_model::ring::Topology;

    use super::leave_no_majority;

    #[test]
    fn suspect_replicas_count_when_no_majority_remains() {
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
