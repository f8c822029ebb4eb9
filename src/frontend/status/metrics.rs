//! Renders a report as Prometheus metrics.
//!
//! Counters with few label values are exported as zero from the start, so that a rate includes the first event.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use annulus_base::metrics::{MetricsSnapshot, catalogue as metrics};
use annulus_kv::coordinator::ClusterStats;
use annulus_kv::hints::HintUsage;
use annulus_kv::peer;
use annulus_model::quorum::QuorumOp;
use annulus_model::ring::Topology;

use crate::session::DenialReason;
use crate::status::last_backup::{last_backup_ms, last_step_ms};
use crate::status::{
    AntiEntropyStatus, ClusterStatus, HintsStatus, MemberHealth, NodeStatus, Stats, StatsPeriod, StatusReport,
    StoreStatus,
};

/// The codes of errors that are no fault of the client.
const SERVER_ERRORS: [&str; 4] = ["BUSY", "MISCONF", "TIMEOUT", "UNAVAILABLE"];

impl StatusReport<'_> {
    /// Returns all metrics.
    #[must_use]
    pub(crate) fn board(&self) -> MetricsSnapshot {
        let (status, mut board) = (&self.status, MetricsSnapshot::default());
        node(&mut board, self);
        process(&mut board, status);
        commands(&mut board, self.stats);
        connections(&mut board, status);
        notifications(&mut board, self);
        long_commands(&mut board, self);
        pipelines(&mut board, self.stats);
        memory(&mut board, status);
        data(&mut board, status);
        log(&mut board, self.stats, &status.store);
        tables(&mut board, &status.store);
        cluster(&mut board, self);
        scaling(&mut board, self);
        gossip(&mut board, status);
        members(&mut board, &self.topology, &status.cluster);
        peers(&mut board, &self.topology, &status.peers);
        status.security.export(&mut board);
        cross_dc(&mut board, self);
        consistency(&mut board, self);
        if let Some(hints_status) = &status.hints {
            hints(&mut board, hints_status, &self.topology);
            board.gauge(&metrics::HINTS_AGE_LIMIT, &[], status.hints_max_age.as_secs_f64());
        }
        board
    }
}

fn flag(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}

fn node(board: &mut MetricsSnapshot, report: &StatusReport<'_>) {
    let StatusReport { identity, status, .. } = report;
    let id = identity.node_id.to_string();
    board.gauge(&metrics::NODE, &[identity.version, &id, &identity.name, &identity.zone, &identity.dc], 1.0);
    board.gauge(&metrics::HEALTHY, &[], flag(status.is_healthy()));
    board.gauge(&metrics::WRITABLE, &[], flag(status.is_writable));
    board.gauge(&metrics::UPTIME, &[], status.uptime.as_secs_f64());
    board.gauge(&metrics::PROCESS_START, &[], identity.started_ms as f64 / 1000.0);
}

fn process(board: &mut MetricsSnapshot, status: &NodeStatus) {
    let process = &status.process;
    board.seconds(&metrics::PROCESS_CPU, &[], process.cpu_user + process.cpu_system);
    for (mode, time) in [("user", process.cpu_user), ("system", process.cpu_system)] {
        board.seconds(&metrics::CPU, &[mode], time);
        board.count(&metrics::CPU_MILLISECONDS, &[mode], time.as_millis() as u64);
    }
    board.gauge(&metrics::PROCESS_MEMORY, &[], process.resident_bytes as f64);
    board.gauge(&metrics::MEMORY_RESIDENT, &[], process.resident_bytes as f64);
    board.gauge(&metrics::PROCESS_FILES, &[], process.open_files as f64);
    board.gauge(&metrics::PROCESS_FILES_LIMIT, &[], process.open_files_limit as f64);
}

fn commands(board: &mut MetricsSnapshot, stats: &Stats) {
    for waits in stats.waits() {
        board.durations(&metrics::COMMAND_DURATION, &[waits.family.name(), waits.level], &waits.waits);
    }
    for (name, counts, latency) in stats.commands(StatsPeriod::SinceStart) {
        let name = name.as_str();
        board.count(&metrics::COMMAND_CALLS, &[name], counts.calls);
        board.seconds(&metrics::COMMAND_SECONDS, &[name], Duration::from_nanos(counts.nanoseconds));
        board.count(&metrics::COMMAND_MICROSECONDS, &[name], counts.nanoseconds / 1000);
        board.count(&metrics::COMMAND_FAILURES, &[name], counts.failed);
        board.count(&metrics::COMMAND_REJECTIONS, &[name], counts.rejected);
        for (label, quantile) in [("0.5", 0.5), ("0.99", 0.99), ("0.999", 0.999)] {
            let nanoseconds = latency.as_ref().and_then(|latency| latency.at(quantile)).unwrap_or(0);
            board.gauge(&metrics::COMMAND_LATENCY, &[name, label], nanoseconds as f64 / 1e9);
        }
    }
    let lookups = stats.lookups(StatsPeriod::SinceStart);
    board.count(&metrics::LOOKUP_HITS, &[], lookups.hits);
    board.count(&metrics::LOOKUP_MISSES, &[], lookups.misses);
    let mut errors = BTreeMap::from(SERVER_ERRORS.map(|code| (code.to_owned(), 0_u64)));
    errors.extend(stats.errors(StatsPeriod::SinceStart));
    for (code, count) in errors {
        board.count(&metrics::ERROR_REPLIES, &[&code], count);
    }
    for reason in DenialReason::ALL {
        board.count(&metrics::ACL_DENIALS, &[reason.name()], stats.denials(reason, StatsPeriod::SinceStart));
    }
}

fn connections(board: &mut MetricsSnapshot, status: &NodeStatus) {
    let connections = &status.connections;
    board.gauge(&metrics::CONNECTIONS, &[], connections.count as f64);
    board.gauge(&metrics::CONNECTIONS_LIMIT, &[], connections.limit as f64);
    board.gauge(&metrics::CONNECTIONS_AT_LIMIT, &[], flag(connections.is_at_limit));
    board.gauge(&metrics::CLIENTS_PAUSED, &[], flag(connections.is_paused));
    board.count(&metrics::CONNECTIONS_RECEIVED, &[], connections.received);
    board.count(&metrics::CONNECTIONS_REJECTED, &[], connections.rejected);
    board.count(&metrics::CONNECTIONS_CLOSED, &[], connections.closed_stalled);
    board.count(&metrics::CONNECTIONS_CLOSED_FOR_SPILL, &[], connections.spill.closed);
    board.gauge(&metrics::SPILL_BYTES, &[], connections.spill.used_bytes as f64);
    board.count(&metrics::SPILLED_BYTES, &[], connections.spill.written_bytes);
    board.gauge(&metrics::CLIENT_STATE_BYTES, &[], connections.memory.state_bytes as f64);
    board.count(&metrics::MEMORY_WAITS, &[], connections.memory.waits);
    board.count(&metrics::MEMORY_REFUSALS, &[], connections.memory.refusals);
    board.count(&metrics::RECEIVED_BYTES, &[], connections.received_bytes);

    board.count(&metrics::SENT_BYTES, &[], connections.sent_bytes);
}

fn long_commands(board: &mut MetricsSnapshot, report: &StatusReport<'_>) {
    board.count(&metrics::LONG_COMMANDS, &[], report.long_commands);
    board.count(&metrics::BUILT_BYTES, &[], report.built_bytes);
    board.count(&metrics::UPLOADED_BYTES, &[], report.uploaded_bytes);
    board.gauge(&metrics::STREAMED_REPLIES, &[], report.streamed_replies as f64);
}

fn pipelines(board: &mut MetricsSnapshot, stats: &Stats) {
    board.count(&metrics::PIPELINE_RUNS, &[], stats.runs(StatsPeriod::SinceStart));
    board.count(&metrics::PIPELINE_SPLITS, &[], stats.splits(StatsPeriod::SinceStart));
    board.count(&metrics::COMMANDS_IN_PARTS, &[], stats.commands_in_parts(StatsPeriod::SinceStart));
}

fn notifications(board: &mut MetricsSnapshot, report: &StatusReport<'_>) {
    board.count(&metrics::KEYSPACE_EVENTS, &[], report.keyspace_events);
    board.gauge(&metrics::TRACKING_CLIENTS, &[], report.tracking.clients as f64);
    board.gauge(&metrics::TRACKING_KEYS, &[], report.tracking.keys as f64);
    board.count(&metrics::TRACKING_FLUSHES, &[], report.tracking.flushes);
}

fn memory(board: &mut MetricsSnapshot, status: &NodeStatus) {
    for budget in &status.budgets {
        board.gauge(&metrics::MEMORY_USED, &[budget.name], budget.used as f64);
        board.gauge(&metrics::MEMORY_LIMIT, &[budget.name], budget.limit as f64);
    }
}

fn data(board: &mut MetricsSnapshot, status: &NodeStatus) {
    board.count(&metrics::EXPIRED_KEYS, &[], status.expired_keys);
    board.count(&metrics::EVICTED_KEYS, &[], status.eviction.evicted_keys);
    board.gauge(&metrics::DATA_BYTES, &[], status.eviction.data_bytes as f64);
    board.gauge(&metrics::DATA_LIMIT, &[], status.eviction.max_bytes as f64);
    board.seconds(&metrics::EVICTION_WAIT, &[], status.eviction.throttled);
    board.count(&metrics::SIBLINGS, &[], status.siblings);
    board.count(&metrics::SIBLINGS_RESOLVED, &[], status.siblings_resolved);
    board.gauge(&metrics::KEY_STARTS, &[], status.max_key_incarnations as f64);
    // Export every database: an emptied one must report zero, which differs from a missing sample.
    for database in 0..annulus_base::types::DATABASES {
        let found = status.keyspace.iter().find(|keyspace| keyspace.database.0 == database);
        let (keys, expires) = found.map_or((0, 0), |keyspace| (keyspace.keys, keyspace.expires));
        let database = database.to_string();
        board.gauge(&metrics::KEYS, &[&database], keys as f64);
        board.gauge(&metrics::KEYS_EXPIRING, &[&database], expires as f64);
    }
    if let Some((cause, wall_ms)) = status.last_recovery {
        board.gauge(&metrics::SUSPECT_DATA, &[cause], wall_ms as f64 / 1000.0);
    }
}

fn log(board: &mut MetricsSnapshot, stats: &Stats, store: &StoreStatus) {
    let commits = stats.commits();
    board.durations(&metrics::COMMIT_DURATION, &[], &commits);
    board.count(&metrics::COMMIT_WAITS, &[], commits.count());
    board.count(&metrics::COMMIT_WAIT_MICROSECONDS, &[], commits.nanoseconds / 1000);
    board.durations(&metrics::LOG_SYNC_DURATION, &[], &store.stats.syncs);
    board.count(&metrics::LOG_BYTES, &[], store.log_bytes);
    board.count(&metrics::LOG_DURABLE_BYTES, &[], store.log_durable_bytes);
    board.gauge(&metrics::LOG_SEGMENTS, &[], store.stats.log_segments as f64);
    board.gauge(&metrics::DISK_FREE, &[], store.disk_free_bytes as f64);
    board.gauge(&metrics::DISK_SIZE, &[], store.disk_size_bytes as f64);
}

fn tables(board: &mut MetricsSnapshot, store: &StoreStatus) {
    let stats = &store.stats;
    board.gauge(&metrics::MEMTABLE_BYTES, &["active"], stats.memtable_bytes as f64);
    board.gauge(&metrics::MEMTABLE_BYTES, &["frozen"], stats.frozen_bytes as f64);
    for (level, held) in stats.levels.iter().enumerate() {
        let level = level.to_string();
        board.gauge(&metrics::TABLES, &[&level], held.tables as f64);
        board.gauge(&metrics::TABLE_BYTES, &[&level], held.bytes as f64);
    }
    board.gauge(&metrics::TABLES_OPEN, &[], stats.open_tables as f64);
    board.gauge(&metrics::TABLES_DAMAGED, &[], stats.damage.len() as f64);
    board.gauge(&metrics::COLLECTIONS_DAMAGED, &[], store.scrub.damaged_collections as f64);
    board.count(&metrics::SCRUB_READ_BYTES, &[], store.scrub.read_bytes);
    board.gauge(&metrics::SCRUB_FINISHED, &[], (store.scrub.finished_ms / 1000) as f64);
    board.count(&metrics::FLUSHES, &[], stats.work.flushes);
    board.count(&metrics::FLUSHED_BYTES, &[], stats.work.flushed_bytes);
    board.count(&metrics::COMPACTIONS, &[], stats.work.compactions);
    board.count(&metrics::COMPACTION_READ_BYTES, &[], stats.work.compaction_read_bytes);
    board.count(&metrics::COMPACTION_WRITTEN_BYTES, &[], stats.work.compaction_written_bytes);
    board.gauge(&metrics::COMPACTION_DEBT, &[], stats.debt_percent as f64 / 100.0);
    board.count(&metrics::BACKGROUND_IO, &[], stats.background_io.units);
    board.count(&metrics::BACKGROUND_IO_BYTES, &[], stats.background_io.bytes);
    board.count(&metrics::WRITE_DELAYS, &[], stats.slow_downs);
    board.count(&metrics::WRITE_STALLS, &[], stats.stalled.count);
    board.seconds(&metrics::WRITE_STALL_SECONDS, &[], stats.stalled.time);
    board.count(&metrics::CACHE_HITS, &[], stats.reading.hits);
    board.count(&metrics::CACHE_MISSES, &[], stats.reading.misses);
    board.count(&metrics::DEVICE_READS, &[], stats.reading.waits);
    for (name, value) in &store.engine {
        board.gauge(&metrics::ENGINE, &[name], *value as f64);
    }
}

fn cluster(board: &mut MetricsSnapshot, report: &StatusReport<'_>) {
    let StatusReport { topology, status, .. } = report;
    board.gauge(&metrics::CLUSTER_EPOCH, &[], topology.epoch().0 as f64);
    board.gauge(&metrics::CLUSTER_NODES, &[], topology.members().len() as f64);
    board.gauge(&metrics::CLUSTER_UNREACHABLE, &[], status.cluster.unreachable() as f64);
    for (dc, factor) in topology.replicas_by_dc() {
        board.gauge(&metrics::REPLICATION_FACTOR, &[dc], f64::from(factor));
    }
    for redundancy in &status.redundancy {
        board.gauge(&metrics::REPLICAS_MISSING, &[&redundancy.dc], redundancy.missing() as f64);
    }
    board.gauge(&metrics::CLUSTER_METADATA_BYTES, &[], topology.metadata_bytes() as f64);
    board.gauge(&metrics::CLUSTER_SETTINGS_UNAPPLIED, &[], status.unapplied_settings as f64);
    board.gauge(&metrics::CLUSTER_PROTOCOL_LEVEL, &[], f64::from(status.upgrade.level));
    board.gauge(&metrics::CLUSTER_UPGRADE_HELD, &[], f64::from(status.upgrade.is_held()));
    board.gauge(&metrics::PARTITIONS, &[], status.partitions.count as f64);
    board.gauge(&metrics::PARTITIONS_WITHOUT_QUORUM, &[], status.partitions.without_quorum as f64);
    board.gauge(&metrics::PARTITIONS_MOVING, &[], status.partitions.moving as f64);
    board.gauge(&metrics::PARTITIONS_TO_MOVE, &[], f64::from(status.partitions.to_move));
    board.gauge(&metrics::PARTITIONS_TO_MOVE_BYTES, &[], status.partitions.to_move_bytes as f64);
    board.count(&metrics::PARTITION_MOVES, &["arrived"], status.partitions.completed);
    board.count(&metrics::PARTITION_MOVES, &["called_off"], status.partitions.cancelled);
    let leaving = topology.members().iter().filter(|member| member.is_leaving).count();
    board.gauge(&metrics::CLUSTER_LEAVING, &[], leaving as f64);
    let clock = status.cluster.view.clock();
    board.gauge(&metrics::CLUSTER_CLOCK_AHEAD, &[], clock.ahead_ms as f64 / 1000.0);
    board.gauge(&metrics::CLUSTER_CLOCK_OFF, &[], flag(clock.is_skewed));
    board.gauge(&metrics::CLUSTER_CLOCK_SKEW, &[], clock.skew_ms as f64 / 1000.0);
    board.gauge(&metrics::CLOCK_SKEW_LIMIT, &[], status.max_skew.as_secs_f64());
}

fn scaling(board: &mut MetricsSnapshot, report: &StatusReport<'_>) {
    let StatusReport { identity, topology, status, .. } = report;
    for (dc, _, wanted, _) in status.scaling.dcs(topology) {
        board.gauge(&metrics::NODES_WANTED, &[dc], f64::from(wanted));
    }
    let load = status.scaling.loads.get(&identity.node_number).copied().unwrap_or_default();
    let parts = [("processor", load.processor), ("reactor", load.reactor), ("write_waits", load.waits)];
    for (resource, percent) in parts {
        board.gauge(&metrics::LOAD, &[resource], f64::from(percent) / 100.0);
    }
}

fn gossip(board: &mut MetricsSnapshot, status: &NodeStatus) {
    let gossip = &status.gossip;
    for (member_state, nodes) in [("up", gossip.up), ("suspected", gossip.suspected), ("down", gossip.down)] {
        board.gauge(&metrics::CLUSTER_MEMBER_STATES, &[member_state], nodes as f64);
    }
    let counted = &gossip.stats;
    board.count(&metrics::GOSSIP_ROUNDS, &[], counted.rounds);
    board.count(&metrics::GOSSIP_MESSAGES, &["sent"], counted.sent);
    board.count(&metrics::GOSSIP_MESSAGES, &["received"], counted.received);
    board.count(&metrics::GOSSIP_BYTES, &["sent"], counted.sent_bytes);
    board.count(&metrics::GOSSIP_BYTES, &["received"], counted.received_bytes);
    board.count(&metrics::GOSSIP_FAILURES, &["unanswered"], counted.unanswered);
    board.count(&metrics::GOSSIP_FAILURES, &["unreadable"], counted.unreadable);
}

fn members(board: &mut MetricsSnapshot, topology: &Topology, cluster: &ClusterStatus) {
    for member in topology.members() {
        let labels = [member.name.as_str()];
        board.gauge(&metrics::CLUSTER_NODE_UP, &labels, flag(cluster.state(member.id) == MemberHealth::Up));
        board.gauge(&metrics::CLUSTER_ACCUSERS, &labels, cluster.accusers(member.id, topology).len() as f64);
        board.gauge(&metrics::CLUSTER_HINTS, &labels, cluster.hints_for(member) as f64);
    }
}

fn peers(board: &mut MetricsSnapshot, topology: &Topology, peers: &[peer::PeerStatus]) {
    for member in topology.members() {
        // A member whose address has changed may briefly have two connections.
        let of_member = peers.iter().filter(|peer| peer.target.node == Some(member.id));
        let Some(peer) = of_member.max_by_key(|peer| peer.connected.is_some()) else { continue };
        let (labels, counted) = ([member.name.as_str()], &peer.counters);
        board.gauge(&metrics::PEER_ROUND_TRIP, &labels, peer.p99.unwrap_or_default().as_secs_f64());
        board.count(&metrics::PEER_REQUESTS, &labels, counted.requests);
        board.count(&metrics::PEER_TIMEOUTS, &labels, counted.timed_out);
        board.count(&metrics::PEER_CONNECTIONS, &labels, counted.connected);
        board.gauge(&metrics::PEER_HANDSHAKE_FAILING, &labels, flag(peer.lasting_failure().is_some()));
        board.gauge(&metrics::PEER_QUEUED_BYTES, &labels, peer.queued_bytes as f64);
        board.count(&metrics::PEER_SENT_BYTES, &labels, counted.sent_bytes);
        board.count(&metrics::PEER_RECEIVED_BYTES, &labels, counted.received_bytes);
    }
}

/// Adds the traffic between this node and each other data centre. With a single data centre, exports zero for that one.
fn cross_dc(board: &mut MetricsSnapshot, report: &StatusReport<'_>) {
    let StatusReport { identity, topology, status, .. } = report;
    let dcs = topology.dcs();
    let is_single_dc = dcs.len() < 2;
    for dc in dcs.into_iter().filter(|dc| is_single_dc || *dc != identity.dc) {
        let is_in_dc = |peer: &&peer::PeerStatus| {
            peer.target
                .node
                .and_then(|id| topology.member_by_id(id))
                .is_some_and(|member| !is_single_dc && member.dc == dc)
        };
        let counted = || status.peers.iter().filter(is_in_dc).map(|peer| &peer.counters);
        board.count(&metrics::DC_BYTES, &[dc, "sent"], counted().map(|counted| counted.sent_bytes).sum());
        board.count(&metrics::DC_BYTES, &[dc, "received"], counted().map(|counted| counted.received_bytes).sum());
    }
}

/// Adds the counters of quorum operations. A standalone node exports zeros.
fn consistency(board: &mut MetricsSnapshot, report: &StatusReport<'_>) {
    let standalone = ClusterStats::default();
    let (stats, levels) = (report.cluster.unwrap_or(&standalone), &report.levels);
    let default_level = |purpose| if purpose == QuorumOp::Read { levels.read().0 } else { levels.write().0 };
    for (purpose, level, ended, count) in stats.quorums.snapshot(default_level) {
        let kind = if purpose == QuorumOp::Read { "read" } else { "write" };
        board.count(&metrics::QUORUMS, &[kind, level, ended.name()], count);
    }
    let health = *stats.health.lock();
    board.gauge(&metrics::LEADER_UNFIT, &["disk"], f64::from(health.has_bad_disk()));
    board.gauge(&metrics::LEADER_UNFIT, &["link"], f64::from(health.cut_links > 0));
    board.gauge(&metrics::LOCK_HOLDERS, &[], report.lock_holders as f64);
    board.gauge(&metrics::LAST_BACKUP, &[], last_backup_ms(report.topology.metadata()) as f64 / 1000.0);
    board.gauge(&metrics::LAST_STEP, &[], last_step_ms(report.topology.metadata()) as f64 / 1000.0);
    board.gauge(&metrics::WAL_RETAINED, &[], report.backups.retained_wal_bytes as f64);
    board.gauge(&metrics::BACKUPS_OPEN, &[], report.backups.open as f64);
    board.count(&metrics::BACKUP_READ_BYTES, &[], report.backups.read_bytes);
    board.count(&metrics::BACKUPS_DROPPED, &[], report.backups.dropped);
    board.gauge(&metrics::WAKEUP_REGISTRATIONS, &[], report.wakeup_registrations as f64);
    for (name, count) in stats.named_counters() {
        let metric = match name {
            "queries" => Some(&metrics::QUERIES),
            "write_backs" => Some(&metrics::WRITE_BACKS),
            "hedges" => Some(&metrics::HEDGES),
            "relayed" => Some(&metrics::RELAYED),
            "forwarded" => Some(&metrics::FORWARDED),
            "convoyed" => Some(&metrics::FORWARDED_IN_BATCHES),
            "moved_requests" => Some(&metrics::MOVED_REQUESTS),
            "flow_control_waits" => Some(&metrics::FLOW_CONTROL_WAITS),
            "wakeups" => Some(&metrics::WAKEUPS),
            "late_wakeups" => Some(&metrics::LATE_WAKEUPS),
            "script_lookups" => Some(&metrics::SCRIPT_LOOKUPS),
            "scripts_fetched" => Some(&metrics::SCRIPTS_FETCHED),
            "takeovers" => Some(&metrics::TAKEOVERS),
            "journaled" => Some(&metrics::TXN_LOGGED),
            "txn_batches" => Some(&metrics::TXN_BATCHES),
            "txn_early" => Some(&metrics::TXN_EARLY),
            "txn_given_up" => Some(&metrics::TXN_GIVEN_UP),
            "txn_lookups" => Some(&metrics::TXN_LOOKUPS),
            "txn_replayed" => Some(&metrics::TXN_REPLAYED),
            "txn_reruns" => Some(&metrics::TXN_RERUNS),
            "lock_waits" => Some(&metrics::LOCK_WAITS),
            "completed" => Some(&metrics::COMPLETED),
            "settled" => Some(&metrics::REPROPOSED),
            _ => None,
        };
        if let Some(metric) = metric {
            board.count(metric, &[], count);
        }
        if report.cluster.is_some() {
            board.count(&metrics::COORDINATED, &[name], count);
        }
    }
    let (catch_ups, load) = (&stats.catch_ups, |counter: &AtomicU64| counter.load(Ordering::Relaxed));
    board.gauge(&metrics::COLLECTIONS_BEHIND, &[], load(&catch_ups.running) as f64);
    board.count(&metrics::COLLECTION_CATCH_UPS, &["edits"], load(&catch_ups.from_edits));
    board.count(&metrics::COLLECTION_CATCH_UPS, &["copy"], load(&catch_ups.copies));
    board.count(&metrics::COLLECTION_RECEIVED_BYTES, &[], load(&catch_ups.received_bytes));
}

fn hints(board: &mut MetricsSnapshot, status: &HintsStatus, topology: &Topology) {
    // Export every member: one that has received all its hints must report zero.
    for member in topology.members() {
        let found = status.store.nodes.iter().find(|(node, _)| *node == member.number);
        let held = found.map_or_else(HintUsage::default, |(_, held)| *held);
        let labels = [member.name.as_str()];
        board.gauge(&metrics::HINTS, &labels, held.count as f64);
        board.gauge(&metrics::HINTS_BYTES, &labels, held.bytes as f64);
        board.gauge(&metrics::HINTS_AGE, &labels, status.age_seconds(&held) as f64);
        let left = status.anti_entropy.pending.get(&member.number).copied().unwrap_or_default();
        board.gauge(&metrics::EXCHANGE_LEFT, &labels, left as f64);
        if let Some(seconds) = status.anti_entropy.in_sync_seconds.get(&member.number) {
            board.gauge(&metrics::IN_SYNC, &labels, *seconds);
        }
    }
    board.gauge(&metrics::SYNCED_AGE, &[], status.anti_entropy.synced_age.as_secs_f64());
    board.gauge(&metrics::OVERDUE_PARTITIONS, &[], status.anti_entropy.overdue_partitions as f64);
    let AntiEntropyStatus { partitions_compared: partitions, received, sent, received_bytes, sent_bytes, .. } =
        status.anti_entropy;
    board.count(&metrics::ANTI_ENTROPY_PARTITIONS, &[], partitions);
    for (direction, records, bytes) in [("received", received, received_bytes), ("sent", sent, sent_bytes)] {
        board.count(&metrics::EXCHANGE_RECORDS, &[direction], records);
        board.count(&metrics::EXCHANGE_BYTES, &[direction], bytes);
    }
    board.count(&metrics::MOVE_BYTES, &[], status.anti_entropy.moved_bytes);
    board.count(&metrics::MOVE_INGESTED_BYTES, &[], status.anti_entropy.ingested_bytes);
    board.gauge(&metrics::MOVE_BANDWIDTH, &[], status.anti_entropy.move_bandwidth as f64);
    board.gauge(&metrics::HINTS_LIMIT, &[], status.store.limit_bytes as f64);
    board.gauge(&metrics::HINTS_MARKED, &[], status.store.dirty_partitions as f64);
    board.count(&metrics::HINTS_KEPT, &[], status.store.stored);
    board.count(&metrics::HINTS_DELIVERED, &[], status.delivered);
    board.count(&metrics::HINTS_REFUSED, &[], status.refused);
    for (reason, count) in status.dropped() {
        board.count(&metrics::HINTS_DROPPED, &[reason], count);
    }
    board.count(&metrics::HANDOFF_BYTES, &[], status.sent_bytes);
    board.count(&metrics::HANDOFF_FAILURES, &[], status.failed);
}
