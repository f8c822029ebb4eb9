//! Collects a snapshot of the node's state for INFO and the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::types::{DATABASES, Database, NodeNumber, PartitionId};
use annulus_config::Settings;
use annulus_env::{Clock as _, os};
use annulus_frontend::command::Admin;
use annulus_frontend::status::{
    ClusterStatus, ConnectionStatus, KeyspaceStatus, MemoryBudget, NodeStatus, PartitionStatus, ProcessStatus,
    Redundancy, Remedy, ScrubStatus, StoreStatus, Warning,
};
use annulus_kv::coordinator::ClusterView;
use annulus_kv::peer::{self, HandshakeFault};
use annulus_kv::replica::Replica;
use annulus_model::membership::ClockSkew;
use annulus_model::quorum::{ConsistencyLevel, QuorumOp, QuorumRequirement, QuorumTopology, QuorumUnavailable};
use annulus_model::ring::{Member, PartitionPlacement};

use crate::admin::NodeAdmin;
use crate::wiring::{discovery, quarantine};
use crate::{autoscale, engine_options, handshakes};

/// How long after startup members may take to respond before a warning says that they may have moved.
const CONNECT_GRACE: Duration = Duration::from_secs(10);

/// Returns the status of the node behind `admin`.
pub(super) fn gather(admin: &NodeAdmin, settings: &Settings) -> NodeStatus {
    let engine = admin.replica.engine();
    let stats = engine.stats();
    let connections = connections(admin);
    let mut budgets = engine_options::budgets(&stats, &admin.store);
    budgets.push(MemoryBudget {
        name: "connection_buffers",
        used: admin.buffers.used_bytes() as u64,
        limit: settings.bytes("connection-buffers-max"),
    });
    let hints = admin.hints_status();
    budgets.extend(hints.as_ref().map(|hints| MemoryBudget {
        name: "hints",
        used: hints.store.memory_bytes,
        limit: hints.store.memory_limit_bytes,
    }));
    if admin.cluster.get().is_some() {
        let (used, limit) = admin.replica.large_store().edit_log_usage();
        budgets.push(MemoryBudget { name: "edit_log", used: used as u64, limit: limit as u64 });
    }
    let eviction = admin.replica.eviction().stats();
    if eviction.table_bytes > 0 {
        budgets.push(MemoryBudget { name: "access_table", used: eviction.table_bytes, limit: eviction.table_bytes });
    }
    let scaling = autoscale::status(&admin.gossip, &admin.agreement.current().topology());
    let mut workers: Vec<_> = admin.runner.statuses().iter().map(|status| (status.name, status.to_string())).collect();
    if !admin.agreement.current().topology().is_multi_node() {
        // No such worker runs, but its INFO field is part of the stable interface.
        workers.push(("lists", "state=idle,units=0,busy_ms=0,looked_at=0".to_owned()));
    }
    let redundancy = Redundancy::of_all(&admin.agreement.current().topology());
    NodeStatus {
        uptime: admin.env.clock.monotonic().saturating_sub(admin.started),
        process: process(),
        connections,
        commands_per_second: 0,
        expired_keys: admin.replica.expiry().expired(),
        eviction,
        eviction_policy: if eviction.max_bytes > 0 { settings.text("maxmemory-policy") } else { "noeviction" }.into(),
        siblings: admin.replica.siblings(),
        siblings_resolved: admin.replica.siblings_resolved(),
        max_key_incarnations: admin.replica.actors(),
        keyspace: keyspace(&admin.replica),
        budgets,
        store: store(admin, settings, stats),
        gossip: admin.gossip.metrics(),
        workers,
        cluster: cluster(admin),
        peers: admin.peers.status(),
        security: admin.security.status(),
        hints,
        last_recovery: admin.replica.data_loss().map(|suspect_data| (suspect_data.cause.word(), suspect_data.wall_ms)),
        failure: engine.failure(),
        is_writable: engine.writable().is_ok() && can_write_some(admin, settings),
        partitions: partition_status(admin),
        max_skew: settings.duration("max-clock-skew"),
        hints_max_age: settings.duration("hints-max-age"),
        refusals: refusals(admin, settings),
        warnings: [warnings(admin, settings), Remedy::Scale.warnings(scaling.notices.clone())].concat(),
        advisories: advisories(admin, &redundancy),
        redundancy,
        unapplied_settings: 0,
        upgrade: admin.upgrade.status(),
        scaling,
    }
}

fn store(admin: &NodeAdmin, settings: &Settings, stats: annulus_storage::Stats) -> StoreStatus {
    let engine = admin.replica.engine();
    let damaged = admin.replica.large_store().damaged_collections();
    let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    let scrub = ScrubStatus {
        read_bytes: load(&admin.scrub_stats.read_bytes),
        finished_ms: load(&admin.scrub_stats.finished_ms),
        damaged_collections: damaged.count() as u64,
    };
    let mut fields = engine_options::info_fields(&stats, engine);
    fields.extend([
        ("collections_damaged", scrub.damaged_collections),
        ("scrub_passes", load(&admin.scrub_stats.passes)),
        ("scrub_read_bytes", scrub.read_bytes),
        ("scrub_uncompared_collections", load(&admin.scrub_stats.uncompared)),
        ("scrub_outvoted_collections", load(&admin.scrub_stats.outvoted)),
        ("scrub_finished_ms", scrub.finished_ms),
    ]);
    StoreStatus {
        durability: engine_options::durability_name(settings),
        log_bytes: engine.appended().0,
        log_durable_bytes: engine.durable().0,
        disk_free_bytes: admin.env.disk.free_bytes(admin.identity().data.as_ref()).unwrap_or(0),
        disk_size_bytes: admin.env.disk.size_bytes(admin.identity().data.as_ref()).unwrap_or(0),
        accepts_writes: engine.writable().is_ok(),
        engine: fields,
        last_error: stats.last_error.clone(),
        damage: stats.damage.iter().cloned().chain(damaged.describe()).collect(),
        scrub,
        stats,
    }
}

/// Returns the reasons why the running node currently refuses reads or writes.
fn refusals(admin: &NodeAdmin, settings: &Settings) -> Vec<Warning> {
    let engine = admin.replica.engine();
    // A failed store stops the node, so it is not reported as a refusal.
    let refusal = engine.writable().err().filter(|_| engine.failure().is_none());
    let mut reported = Remedy::FreeDisk.warnings(refusal.map(|refusal| format!("new values are refused: {refusal}")));
    reported.extend(quorum_warnings(admin, settings));
    reported.extend(pause_warning(admin));
    reported
}

fn pause_warning(admin: &NodeAdmin) -> Option<Warning> {
    Warning::of_pause(&admin.registry, admin.replica.clock().time_source().wall_ms())
}

/// Each text stands on its own, because a check merges those of all members.
fn advisories(admin: &NodeAdmin, redundancy: &[Redundancy]) -> Vec<Warning> {
    let full = admin.registry.is_at_limit(admin.env.clock.wall_ms()).then(|| {
        let limit = admin.registry.limit();
        format!("{} has reached its limit of {limit} clients, and rejects new connections", admin.identity.name)
    });
    let mut advisories = Remedy::RaiseClientLimit.warnings(full);
    advisories.extend(redundancy.iter().filter_map(Redundancy::advisory));
    let slow = admin.cluster.get().into_iter().flat_map(|cluster| cluster.names_with_slow_disk());
    advisories.extend(Remedy::CheckDisk.warnings(slow.map(|name| format!("{name} has a slow disk"))));
    advisories
}

/// Returns the conditions to log that an operator may have intended, and that are therefore no errors.
pub(super) fn logged_advisories(admin: &NodeAdmin) -> Vec<String> {
    let redundancy = Redundancy::of_all(&admin.agreement.current().topology());
    advisories(admin, &redundancy).into_iter().chain(pause_warning(admin)).map(|it| it.text).collect()
}

/// Returns the other conditions that need an operator's attention.
fn warnings(admin: &NodeAdmin, settings: &Settings) -> Vec<Warning> {
    let clocks = clock_warning(admin.gossip.view().clock());
    let copies = admin.cluster.get().zip(admin.hints_status());
    let overdue =
        copies.as_ref().map(|(_, hints)| hints.anti_entropy.overdue_partitions).filter(|partitions| *partitions > 0);
    let overdue = overdue.map(|partitions| {
        format!("anti-entropy has not confirmed {partitions} partitions in sync for more than 10 minutes")
    });
    let suspect_data =
        copies.map(|(cluster, hints)| quarantine::notices(&admin.replica, cluster, &hints)).into_iter().flatten();
    [
        handshake_warnings(admin, settings),
        Remedy::RestoreReplicas.warnings(unreachable_warning(admin)),
        Remedy::SyncClocks.warnings(clocks),
        Remedy::AwaitRepair.warnings(suspect_data.chain(overdue)),
        Remedy::SyncClocks.warnings(admin.replica.clock().clock_notice()),
        filter_warnings(admin),
    ]
    .concat()
}

/// Returns a warning if lookups have to read Bloom filters from disk. It has no figures, because each new text is logged.
fn filter_warnings(admin: &NodeAdmin) -> Vec<Warning> {
    let filters = admin.replica.engine().filter_memory();
    let text = "the Bloom filters do not fit in three quarters of cache-bytes, so reads and writes are slower; \
                compare table_filter_bytes with table_filter_limit_bytes in INFO persistence";
    Remedy::EnlargeBlockCache.warnings((filters.needed_bytes > filters.limit_bytes).then(|| text.to_owned()))
}

/// Returns a warning about clock skew, if there is any.
fn clock_warning(clock: ClockSkew) -> Option<String> {
    let ClockSkew { ahead_ms, is_skewed: is_off, skew_ms, is_skewed_overall } = clock;
    if is_off {
        let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
        let by_ms = ahead_ms.unsigned_abs();
        return Some(format!(
            "this machine's clock is {by_ms} ms {side} the other nodes, so this node uses their time: correct the \
             clock"
        ));
    }
    is_skewed_overall.then(|| {
        format!(
            "the clocks of two nodes are {skew_ms} ms apart, more than max-clock-skew: synchronize the machines' clocks"
        )
    })
}

/// Returns the conditions to log when they appear and disappear. The store and the replica log disk space and clock
/// problems themselves.
pub(super) fn logged_warnings(admin: &NodeAdmin, settings: &Settings) -> Vec<Warning> {
    let lost = Remedy::RestoreReplicas.warnings(unreachable_warning(admin));
    [quorum_warnings(admin, settings), handshake_warnings(admin, settings), lost, filter_warnings(admin)].concat()
}

/// Returns a warning that most members may have changed address, once they have had time to respond.
fn unreachable_warning(admin: &NodeAdmin) -> Option<String> {
    let uptime = admin.env.clock.monotonic().saturating_sub(admin.started);
    let is_past_grace = uptime >= CONNECT_GRACE;
    is_past_grace
        .then(|| discovery::unreachable_warning(&admin.agreement.current().topology(), &admin.peers.status()))
        .flatten()
}

/// Returns a warning for each member whose handshake fails in a way that only an operator can fix, and for certificates and secrets
/// that will make handshakes fail.
fn handshake_warnings(admin: &NodeAdmin, settings: &Settings) -> Vec<Warning> {
    let statuses = admin.peers.status();
    let failing = statuses.iter().filter_map(|status| handshake_warning(admin, settings, status));
    [Remedy::MatchPeers.warnings(failing), admin.security.warnings()].concat()
}

/// Returns warnings if too few members are reachable for the configured consistency levels.
fn quorum_warnings(admin: &NodeAdmin, settings: &Settings) -> Vec<Warning> {
    let reported =
        [(QuorumOp::Read, "read-consistency"), (QuorumOp::Write, "write-consistency")].map(|(purpose, setting)| {
            let QuorumShortfall { view, partitions } = quorum_shortfall(admin, settings.level(setting), purpose)?;
            let percent = (partitions.len() * 100).div_ceil(view.topology.partitions().len().max(1));
            partitions
                .first()
                .map(|first| format!("{}, for {percent} % of the keys", first.describe(&view.quorum_topology)))
        });
    Remedy::RestoreReplicas.warnings(reported.into_iter().flatten())
}

/// The partitions for which a consistency level cannot be met.
struct QuorumShortfall {
    view: Arc<ClusterView>,
    /// One entry for each partition with too few reachable replicas.
    partitions: Vec<QuorumUnavailable>,
}

/// Returns the partitions for which `level` cannot be met, or `None` if all members are reachable and none is
/// quarantined.
fn quorum_shortfall(admin: &NodeAdmin, level: ConsistencyLevel, purpose: QuorumOp) -> Option<QuorumShortfall> {
    let cluster = admin.cluster.get()?;
    let view = cluster.view();
    let quarantine = cluster.quarantine();
    let members = view.topology.members().iter().map(|member| member.number);
    let reachable: Vec<_> =
        members.filter(|node| *node == cluster.me() || cluster.members().is_reachable(*node)).collect();
    let unconfirmed = (!cluster.is_confirmed()).then(|| cluster.me());
    if reachable.len() == view.topology.members().len() && quarantine.suspects.is_empty() && unconfirmed.is_none() {
        return None;
    }
    // Cache by replica list: many partitions share one, and this runs repeatedly during an outage.
    let mut known = BTreeMap::<(Vec<NodeNumber>, Vec<NodeNumber>), Option<QuorumUnavailable>>::new();
    let quarantined = |partition: &PartitionPlacement| -> Vec<NodeNumber> {
        partition.nodes().filter(|node| Some(*node) == unconfirmed || quarantine.contains(*node, partition)).collect()
    };
    let look = |partition: &PartitionPlacement| {
        let replicas = Availability {
            reachable: partition.nodes().filter(|node| reachable.contains(node)).collect(),
            quarantined: quarantined(partition),
        };
        replicas.shortfall(&view.quorum_topology, partition, (level, purpose))
    };
    let partitions = view.topology.partitions().iter().filter_map(|partition| match partition.is_moving() {
        true => look(partition),
        false => known
            .entry((partition.nodes().collect(), quarantined(partition)))
            .or_insert_with(|| look(partition))
            .clone(),
    });
    let partitions = partitions.collect();
    Some(QuorumShortfall { view, partitions })
}

/// Members classified by how they can contribute to a quorum.
struct Availability {
    /// Members that requests can be sent to.
    reachable: Vec<NodeNumber>,
    /// Members that accept writes but answer no reads.
    quarantined: Vec<NodeNumber>,
}

impl Availability {
    /// Returns the shortfall if too few replicas of the partition are available.
    fn shortfall(
        &self,
        quorum_topology: &QuorumTopology,
        partition: &PartitionPlacement,
        (level, purpose): (ConsistencyLevel, QuorumOp),
    ) -> Option<QuorumUnavailable> {
        let requirement = quorum_topology.requirement(level, partition);
        let quarantined = partition.nodes().filter(|node| self.quarantined.contains(node)).count();
        // If half of the replicas are quarantined, they answer, but a quorum needs all replicas.
        let are_all_reachable = partition.nodes().all(|node| self.reachable.contains(&node));
        let are_asked = 2 * quarantined >= partition.nodes().count() && (are_all_reachable || !level.has_query());
        let answer = |node: &NodeNumber| are_asked || !self.quarantined.contains(node);
        let of = |requirement: &QuorumRequirement, purpose, counts: &dyn Fn(&NodeNumber) -> bool| {
            let counted = self.reachable.iter().copied().filter(|node| counts(node));
            requirement.shortfall(purpose, requirement.set_of(counted))
        };
        match purpose {
            QuorumOp::Read => of(&requirement, purpose, &answer),
            // A write may have to read the current context first.
            QuorumOp::Write => {
                let query = quorum_topology.query(level, partition);
                query.and_then(|query| of(&query, purpose, &answer)).or_else(|| of(&requirement, purpose, &|_| true))
            }
        }
    }
}

/// Returns whether enough members are reachable to write at least some keys.
fn can_write_some(admin: &NodeAdmin, settings: &Settings) -> bool {
    let short = quorum_shortfall(admin, settings.level("write-consistency"), QuorumOp::Write);
    admin.agreement.is_member()
        && short.is_none_or(|QuorumShortfall { view, partitions }| partitions.len() < view.topology.partitions().len())
}

/// Returns whether enough members are reachable to read at least some keys.
pub(super) fn can_read_some(admin: &NodeAdmin, settings: &Settings) -> bool {
    let short = quorum_shortfall(admin, settings.level("read-consistency"), QuorumOp::Read);
    short.is_none_or(|QuorumShortfall { view, partitions }| partitions.len() < view.topology.partitions().len())
}

fn partition_status(admin: &NodeAdmin) -> PartitionStatus {
    let topology = admin.agreement.current().topology();
    let without_quorum =
        quorum_shortfall(admin, ConsistencyLevel::Quorum, QuorumOp::Write).map_or(0, |short| short.partitions.len());
    let (to_move, (arrived, called_off)) = admin.rebalance_progress();
    let moving = topology.partitions().iter().filter(|partition| partition.is_moving()).count();
    // Estimate each partition replica as an equal share of the disk usage that the members report.
    let view = admin.gossip.view();
    let used = |member: &Member| {
        view.node(member.id).and_then(|known| known.measurements.disk).map_or(0, |disk| disk.used_bytes)
    };
    let copies: usize = topology.partitions().iter().map(|partition| partition.replicas.len()).sum();
    let stored: u64 = topology.members().iter().map(used).sum();
    let to_move_bytes = stored / copies.max(1) as u64 * u64::from(to_move);
    PartitionStatus {
        count: topology.partitions().len(),
        without_quorum,
        moving,
        to_move,
        to_move_bytes,
        time_left: admin.rebalance_time_left(),
        completed: arrived,
        cancelled: called_off,
    }
}

/// Returns why the handshake with a member fails, if only an operator can fix it.
fn handshake_warning(admin: &NodeAdmin, settings: &Settings, status: &peer::PeerStatus) -> Option<String> {
    let failure = status.lasting_failure()?;
    let topology = admin.agreement.current().topology();
    let name = status.target.node.and_then(|id| topology.member_by_id(id)).map_or("a node", |member| &member.name);
    if status.connected.is_some() {
        return Some(handshakes::failure_text(name, failure));
    }
    let hint = match failure.fault {
        HandshakeFault::Secret if settings.text("cluster-secret").is_empty() => {
            ", and this node was started without one: if the cluster has a secret, restart this node with it"
        }
        _ => "",
    };
    Some(format!("handshake with {name} failed: {}{hint}", failure.text))
}

/// Returns the cluster status as seen by the node behind `admin`.
pub(super) fn cluster(admin: &NodeAdmin) -> ClusterStatus {
    let view = admin.gossip.view();
    let mut waiting = BTreeMap::<NodeNumber, u64>::new();
    let mut add = |node, records| *waiting.entry(node).or_default() += records;
    for (node, known) in view.nodes() {
        let reported = known.measurements.hints.iter().flat_map(|hints| &hints.waiting);
        // The gossiped figures for this node are seconds old. Current ones are added below.
        reported.filter(|_| node != admin.identity.node_id).for_each(|waiting| add(waiting.node, waiting.records));
    }
    let own = admin.hints().map(|hints| hints.nodes()).unwrap_or_default();
    own.into_iter().for_each(|(node, held)| add(node, held.count));
    ClusterStatus { is_member: admin.agreement.is_member(), view, pending_hints: waiting }
}

fn process() -> ProcessStatus {
    let usage = os::usage();
    ProcessStatus {
        pid: std::process::id(),
        resident_bytes: usage.resident_bytes,
        resident_peak_bytes: usage.resident_peak_bytes,
        cpu_user: usage.cpu_user,
        cpu_system: usage.cpu_system,
        open_files: usage.open_files,
        open_files_limit: usage.open_files_limit,
    }
}

fn connections(admin: &NodeAdmin) -> ConnectionStatus {
    let registry = &admin.registry;
    let (received, rejected) = registry.totals();
    let (received_bytes, sent_bytes) = registry.past_traffic();
    let clients = registry.list();
    let count = clients.len() as u64;
    let mut status = ConnectionStatus {
        count,
        pause: registry.pause.state(),
        is_paused: pause_warning(admin).is_some(),
        is_at_limit: registry.is_at_limit(admin.env.clock.wall_ms()),
        limit: registry.limit(),
        closed_stalled: admin.buffers.closed(),
        spill: admin.spill.status(),
        memory: admin.buffers.memory.stats(),
        closed_at_output_limit: registry.closed_at_output_limit.load(Ordering::Relaxed),
        received,
        rejected,
        received_bytes,
        sent_bytes,
        ..ConnectionStatus::default()
    };
    for client in clients {
        status.blocked += u64::from(client.is_blocked());
        status.subscribed += u64::from(client.is_subscribed());
        status.watching += u64::from(client.watched.load(Ordering::Relaxed) > 0);
        let (input, output) = (client.query_bytes.load(Ordering::Relaxed), client.reply_bytes.load(Ordering::Relaxed));
        status.received_bytes += client.received_bytes.load(Ordering::Relaxed);
        status.sent_bytes += client.sent_bytes.load(Ordering::Relaxed);
        status.largest_input_bytes = status.largest_input_bytes.max(input);
        status.largest_output_bytes = status.largest_output_bytes.max(output);
    }
    status
}

fn keyspace(replica: &Replica) -> Vec<KeyspaceStatus> {
    let databases = (0..DATABASES).map(Database);
    let counted = databases.map(|database| (database, replica.live_count(database))).filter(|(_, keys)| *keys > 0);
    counted.map(|(database, keys)| KeyspaceStatus { database, keys, expires: expiring(replica, database) }).collect()
}

fn expiring(replica: &Replica, database: Database) -> u64 {
    let buckets = (0..replica.layout().partitions())
        .flat_map(|partition| replica.engine().expiry_counts(PartitionId(partition), database));
    buckets.map(|(_, count)| count).sum::<u64>().saturating_sub(replica.expired_count(database))
}

#[cfg(test)]
mod tests {
    use annulus_base::types::NodeNumber;
    use annulus_model::quorum::{ConsistencyLevel, QuorumOp, QuorumTopology};
    use annulus_model::ring::Topology;

    use super::Availability;

    #[test]
    fn quarantined_member_counts_for_no_quorum() {
        let topology = Topology::uniform(3, 3);
        let quorum_topology = QuorumTopology::new(topology.members(), "dc");
        let check = |reachable: &[u16], quarantined: &[u16], level, expected: [bool; 2]| {
            let numbers = |numbers: &[u16]| numbers.iter().copied().map(NodeNumber).collect();
            let members = Availability { reachable: numbers(reachable), quarantined: numbers(quarantined) };
            let partition = &topology.partitions()[0];
            let is_short = |purpose| members.shortfall(&quorum_topology, partition, (level, purpose)).is_some();
            assert_eq!(
                [QuorumOp::Read, QuorumOp::Write].map(is_short),
                expected,
                "{reachable:?} {quarantined:?} {level}"
            );
        };
        check(&[1, 2, 3], &[3], ConsistencyLevel::Quorum, [false, false]);
        check(&[1, 3], &[3], ConsistencyLevel::Quorum, [true, true]);
        check(&[1, 3], &[], ConsistencyLevel::Quorum, [false, false]);
        check(&[1, 3], &[3], ConsistencyLevel::Two, [true, false]);
        check(&[1, 3], &[1, 3], ConsistencyLevel::Quorum, [true, true]);
        check(&[1, 2, 3], &[1, 3], ConsistencyLevel::Quorum, [false, false]);
        check(&[1], &[], ConsistencyLevel::Quorum, [true, true]);
    }
}
