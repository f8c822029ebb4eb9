//! Renders the sections of INFO: first the Redis fields that clients and tools read, then the fields specific to
//! Annulus.
//!
//! Invariant: a field that Redis also has means the same here. A field that does not apply is omitted, unless clients
//! look for it.
//!
//! Source: the INFO reply of Redis 7.0.15.

use std::fmt::{Display, Write as _};
use std::time::Duration;

use annulus_base::types::NodeNumber;
use annulus_model::membership::ProtocolLevel;
use annulus_model::ring::Topology;

use crate::session::{DenialReason, PauseMode, SubscriptionKind};
use crate::status::{ClusterStatus, HintsStatus, Module, REDIS_VERSION, StatsPeriod, StatusReport, modules_at};

/// One section of INFO.
pub(crate) struct InfoSection {
    /// Its name as an argument, lower case.
    pub name: &'static str,
    /// Whether INFO without arguments includes it.
    pub is_default: bool,
    title: &'static str,
    write: fn(&StatusReport<'_>, &mut Lines),
}

/// All sections in the order in which they are shown.
pub(crate) static INFO_SECTIONS: &[InfoSection] = &[
    InfoSection { name: "server", is_default: true, title: "Server", write: server },
    InfoSection { name: "clients", is_default: true, title: "Clients", write: clients },
    InfoSection { name: "memory", is_default: true, title: "Memory", write: memory },
    InfoSection { name: "persistence", is_default: true, title: "Persistence", write: persistence },
    InfoSection { name: "stats", is_default: true, title: "Stats", write: stats },
    InfoSection { name: "replication", is_default: true, title: "Replication", write: replication },
    InfoSection { name: "cpu", is_default: true, title: "CPU", write: cpu },
    InfoSection { name: "modules", is_default: true, title: "Modules", write: modules },
    InfoSection { name: "commandstats", is_default: false, title: "Commandstats", write: command_stats },
    InfoSection { name: "errorstats", is_default: true, title: "Errorstats", write: error_stats },
    InfoSection { name: "latencystats", is_default: false, title: "Latencystats", write: latency_stats },
    InfoSection { name: "cluster", is_default: true, title: "Cluster", write: cluster },
    InfoSection { name: "tls", is_default: false, title: "TLS", write: tls },
    InfoSection { name: "keyspace", is_default: true, title: "Keyspace", write: keyspace },
];

impl InfoSection {
    /// Renders the section's title and lines.
    #[must_use]
    pub(crate) fn text(&self, report: &StatusReport<'_>) -> String {
        let mut lines = Lines(format!("# {}\r\n", self.title));
        (self.write)(report, &mut lines);
        lines.0
    }
}

/// A buffer of `name:value` lines.
struct Lines(String);

impl Lines {
    fn line(&mut self, name: &str, value: impl Display) {
        // Writing to a String cannot fail.
        let _ = write!(self.0, "{name}:{value}\r\n");
    }

    fn all<V: Display>(&mut self, lines: &[(&str, V)]) {
        lines.iter().for_each(|(name, value)| self.line(name, value));
    }

    /// Writes a byte count, followed by its human-readable form.
    fn bytes(&mut self, name: &str, bytes: u64) {
        self.line(name, bytes);
        self.line(&format!("{name}_human"), human_bytes(bytes));
    }
}

fn modules(report: &StatusReport<'_>, lines: &mut Lines) {
    for Module { name, version } in modules_at(ProtocolLevel(report.status.upgrade.level)) {
        lines.line("module", format_args!("name={name},ver={version},api=1,filters=0,usedby=[],using=[],options=[]"));
    }
}

fn server(report: &StatusReport<'_>, lines: &mut Lines) {
    let identity = report.identity;
    let uptime = report.status.uptime.as_secs();
    let mode = if report.shows_cluster { "cluster" } else { "standalone" };
    lines.all(&[
        ("redis_version", REDIS_VERSION),
        ("annulus_version", identity.version),
        ("redis_mode", if report.shows_sentinel { "sentinel" } else { mode }),
        ("os", &identity.system),
        ("arch_bits", "64"),
        ("multiplexing_api", "epoll"),
    ]);
    lines.line("process_id", report.status.process.pid);
    lines.line("run_id", &identity.run_id);
    lines.line("tcp_port", identity.client_address.port());
    lines.line("http_port", identity.http_address.map_or(0, |address| address.port()));
    lines.line("server_time_usec", report.now_ms * 1000);
    lines.line("uptime_in_seconds", uptime);
    lines.line("uptime_in_days", uptime / 86_400);
    lines.line("config_file", identity.config_file.as_deref().unwrap_or_default());
    lines.line("data", &identity.data);
    if let Some(path) = &identity.unix_socket {
        // Redis numbers its listeners by their kind.
        lines.line("listener1", format_args!("name=unix,bind={path}"));
    }
}

fn clients(report: &StatusReport<'_>, lines: &mut Lines) {
    let connections = &report.status.connections;
    lines.all(&[
        ("connected_clients", connections.count),
        ("cluster_connections", 0),
        ("maxclients", connections.limit),
        ("client_recent_max_input_buffer", connections.largest_input_bytes),
        ("client_recent_max_output_buffer", connections.largest_output_bytes),
        ("blocked_clients", connections.blocked),
        ("tracking_clients", report.tracking.clients),
        ("pubsub_clients", connections.subscribed),
        ("watching_clients", connections.watching),
    ]);
    let (actions, left_ms) = match connections.pause.at(report.now_ms) {
        Some((PauseMode::All, left_ms)) => ("all", left_ms),
        Some((PauseMode::Write, left_ms)) => ("write", left_ms),
        None => ("none", 0),
    };
    lines.line("paused_actions", actions);
    lines.line("paused_timeout_milliseconds", left_ms);
}

fn memory(report: &StatusReport<'_>, lines: &mut Lines) {
    let status = &report.status;
    lines.bytes("used_memory", status.process.resident_bytes);
    lines.bytes("used_memory_rss", status.process.resident_bytes);
    lines.bytes("used_memory_peak", status.process.resident_peak_bytes);
    lines.all(&[("maxmemory", "0"), ("maxmemory_policy", &status.eviction_policy), ("mem_allocator", "mimalloc")]);
    lines.all(&[
        ("max_data_bytes", status.eviction.max_bytes),
        ("data_bytes", status.eviction.data_bytes),
        ("data_bytes_measuring", status.eviction.is_measuring.into()),
    ]);
    lines.line("number_of_cached_scripts", report.cached_scripts);
    lines.all(&report.functions);
    for budget in &status.budgets {
        lines.line(&format!("budget_{}", budget.name), format_args!("used={},limit={}", budget.used, budget.limit));
    }
}

fn persistence(report: &StatusReport<'_>, lines: &mut Lines) {
    let store = &report.status.store;
    // A full disk does not stop the node, but writes fail until there is space again.
    let write_status = if store.accepts_writes { "ok" } else { "err" };
    lines.all(&[
        ("loading", "0"),
        ("async_loading", "0"),
        ("rdb_changes_since_last_save", "0"),
        ("rdb_bgsave_in_progress", "0"),
    ]);
    lines.line("rdb_last_save_time", report.now_ms / 1000);
    lines.all(&[
        ("rdb_last_bgsave_status", "ok"),
        ("aof_enabled", "1"),
        ("aof_rewrite_in_progress", "0"),
        ("aof_last_bgrewrite_status", "ok"),
        ("aof_last_write_status", write_status),
        ("durability", store.durability),
        ("store_failure", report.status.failure.as_deref().unwrap_or_default()),
        ("store_last_error", store.last_error.as_deref().unwrap_or_default()),
    ]);
    let (suspect_data, wall_ms) = report.status.last_recovery.unwrap_or(("none", 0));
    lines.line("data_setback", suspect_data);
    lines.line("data_setback_time", wall_ms / 1000);
    lines.all(&[
        ("log_bytes", store.log_bytes),
        ("log_durable_bytes", store.log_durable_bytes),
        ("disk_free_bytes", store.disk_free_bytes),
    ]);
    lines.all(&store.engine);
    for (name, summary) in &report.status.workers {
        lines.line(&format!("worker_{name}"), summary);
    }
}

fn stats(report: &StatusReport<'_>, lines: &mut Lines) {
    let commands = report.stats;
    let totals = commands.since_reset(report.status.totals());
    let (lookups, waits) = (commands.lookups(StatsPeriod::SinceReset), commands.commit_waits(StatsPeriod::SinceReset));
    let processed: u64 = commands.commands(StatsPeriod::SinceReset).iter().map(|(_, counts, _)| counts.calls).sum();
    let errors: u64 = commands.errors(StatsPeriod::SinceReset).iter().map(|(_, count)| count).sum();
    lines.all(&[
        ("total_connections_received", totals.connections_received),
        ("total_commands_processed", processed),
        ("instantaneous_ops_per_sec", report.status.commands_per_second),
        ("total_net_input_bytes", totals.received_bytes),
        ("total_net_output_bytes", totals.sent_bytes),
        ("rejected_connections", totals.connections_rejected),
        ("expired_keys", totals.expired_keys),
        ("evicted_keys", totals.evicted_keys),
        ("keyspace_hits", lookups.hits),
        ("keyspace_misses", lookups.misses),
        ("pubsub_channels", report.channels.count(SubscriptionKind::Channel) as u64),
        ("pubsub_patterns", report.channels.count(SubscriptionKind::Pattern) as u64),
        ("pubsubshard_channels", report.channels.count(SubscriptionKind::Shard) as u64),
        ("tracking_total_keys", report.tracking.keys),
        ("tracking_total_items", report.tracking.items),
        ("tracking_total_prefixes", report.tracking.prefixes),
        ("total_error_replies", errors),
        ("client_output_buffer_limit_disconnections", totals.closed_at_output_limit),
        ("client_wakeups", report.client_wakeups),
        ("commit_waits", waits.count),
        ("commit_wait_usec", waits.nanoseconds / 1000),
        ("long_commands", report.long_commands),
        ("built_bytes", report.built_bytes),
        ("uploaded_bytes", report.uploaded_bytes),
        ("streamed_replies", report.streamed_replies as u64),
        ("pipeline_runs", commands.runs(StatsPeriod::SinceReset)),
        ("pipeline_splits", commands.splits(StatsPeriod::SinceReset)),
        ("commands_in_parts", commands.commands_in_parts(StatsPeriod::SinceReset)),
    ]);
    for (reason, name) in DenialReason::ALL.into_iter().zip(["auth", "cmd", "key", "channel"]) {
        lines.line(&format!("acl_access_denied_{name}"), commands.denials(reason, StatsPeriod::SinceReset));
    }
}

fn replication(report: &StatusReport<'_>, lines: &mut Lines) {
    lines.all(&[("role", "master"), ("connected_slaves", "0"), ("master_failover_state", "no-failover")]);
    lines.line("master_replid", &report.identity.run_id);
    lines.line("master_repl_offset", report.status.store.log_bytes);
}

fn cpu(report: &StatusReport<'_>, lines: &mut Lines) {
    let seconds = |time: Duration| format!("{:.6}", time.as_secs_f64());
    lines.line("used_cpu_sys", seconds(report.status.process.cpu_system));
    lines.line("used_cpu_user", seconds(report.status.process.cpu_user));
}

fn command_stats(report: &StatusReport<'_>, lines: &mut Lines) {
    for (name, counts, _) in report.stats.commands(StatsPeriod::SinceReset) {
        let microseconds = counts.nanoseconds / 1000;
        let each = if counts.calls == 0 { 0.0 } else { counts.nanoseconds as f64 / 1000.0 / counts.calls as f64 };
        lines.line(
            &format!("cmdstat_{name}"),
            format_args!(
                "calls={},usec={microseconds},usec_per_call={each:.2},rejected_calls={},failed_calls={}",
                counts.calls, counts.rejected, counts.failed
            ),
        );
    }
}

fn error_stats(report: &StatusReport<'_>, lines: &mut Lines) {
    for (code, count) in report.stats.errors(StatsPeriod::SinceReset) {
        lines.line(&format!("errorstat_{code}"), format_args!("count={count}"));
    }
}

fn latency_stats(report: &StatusReport<'_>, lines: &mut Lines) {
    let Some(percentiles) = &report.latency_percentiles else { return };
    for (name, _, latency) in report.stats.commands(StatsPeriod::SinceReset) {
        let Some(latency) = latency else { continue };
        let field = |percentile: &f64| {
            let microseconds = latency.at(percentile / 100.0).unwrap_or(0) as f64 / 1000.0;
            format!("p{percentile}={microseconds:.3}")
        };
        lines
            .line(&format!("latency_percentiles_usec_{name}"), Vec::from_iter(percentiles.iter().map(field)).join(","));
    }
}

fn cluster(report: &StatusReport<'_>, lines: &mut Lines) {
    let identity = report.identity;
    lines.line("cluster_enabled", u64::from(report.shows_cluster));
    lines.line("node_id", identity.node_id);
    lines.all(&[("node_name", &identity.name), ("node_zone", &identity.zone), ("node_dc", &identity.dc)]);
    lines.line("node_weight", identity.weight);
    let topology = &*report.topology;
    lines.line("cluster_id", topology.cluster());
    lines.line("cluster_epoch", topology.epoch().0);
    lines.line("cluster_nodes", topology.members().len());
    lines.line("cluster_replicas", topology.replicas_in(&identity.dc));
    lines.line("cluster_nodes_unreachable", report.status.cluster.unreachable());
    lines.line("cluster_protocol_level", report.status.upgrade.level);
    lines.line("cluster_protocol_level_supported", ProtocolLevel::LATEST);
    lines.line("cluster_upgrade_held", u64::from(report.status.upgrade.is_held()));
    let clock = report.status.cluster.view.clock();
    lines.line("cluster_clock_ahead_ms", clock.ahead_ms);
    lines.line("cluster_clock_is_off", u64::from(clock.is_skewed));
    lines.line("cluster_clocks_apart_ms", clock.skew_ms);
    // No limit. `annulus import` assumes one if the field is missing.
    lines.line("collection_max_bytes", 0);
    if let Some(cluster) = report.cluster {
        let health = *cluster.health.lock();
        lines.line("cluster_disk_state", health.disk.name());
        lines.line("cluster_cut_links", health.cut_links);
        lines.line("cluster_lock_holders", report.lock_holders);
        lines.line("cluster_wakeup_registrations", report.wakeup_registrations);
        for (name, count) in cluster.named_counters() {
            lines.line(&format!("coordinated_{name}"), count);
        }
        for (name, count) in cluster.catch_ups.named_counters() {
            lines.line(name, count);
        }
    }
    let gossip = &report.status.gossip;
    let counted = &gossip.stats;
    lines.all(&[
        ("cluster_nodes_up", gossip.up),
        ("cluster_nodes_suspected", gossip.suspected),
        ("cluster_nodes_down", gossip.down),
        ("gossip_rounds", counted.rounds),
        ("gossip_messages_sent", counted.sent),
        ("gossip_messages_received", counted.received),
        ("gossip_sent_bytes", counted.sent_bytes),
        ("gossip_received_bytes", counted.received_bytes),
        ("gossip_unanswered", counted.unanswered),
        ("gossip_unreadable", counted.unreadable),
    ]);
    lines.line("siblings", report.status.siblings);
    lines.line("key_starts_max", report.status.max_key_incarnations);
    member_lines(&report.status.cluster, topology, lines);
    if let Some(hints) = &report.status.hints {
        hint_lines(hints, topology, lines);
    }
}

/// Writes one line per member, in the style of Redis's `slave0`.
fn member_lines(cluster: &ClusterStatus, topology: &Topology, lines: &mut Lines) {
    for (index, member) in topology.members().iter().enumerate() {
        let accusers = cluster.accusers(member.id, topology);
        let accusers: Vec<&str> = accusers.iter().map(|accuser| accuser.name.as_str()).collect();
        let (state, waiting, kept) =
            (cluster.state(member.id).name(), cluster.hints_for(member), cluster.hints_kept_by(member));
        lines.line(
            &format!("member{index}"),
            format_args!(
                "name={},state={state},accusers={},hints={waiting},hints_kept={kept}",
                member.name,
                accusers.join("|")
            ),
        );
    }
}

fn hint_lines(hints: &HintsStatus, topology: &Topology, lines: &mut Lines) {
    lines.all(&[
        ("hints_bytes", hints.store.bytes),
        ("hints_limit_bytes", hints.store.limit_bytes),
        ("hints_counted", u64::from(hints.store.is_counted)),
        ("hints_kept", hints.store.stored),
        ("hints_delivered", hints.delivered),
        ("hints_refused", hints.refused),
        ("hints_messages_failed", hints.failed),
        ("hints_sent_bytes", hints.sent_bytes),
        ("hints_arcs_to_compare", hints.store.dirty_partitions),
    ]);
    for (reason, count) in hints.dropped() {
        lines.line(&format!("hints_dropped_{reason}"), count);
    }
    lines.line("hints_last_error", hints.store.last_error.as_deref().unwrap_or_default());
    let name_of = |node: NodeNumber| topology.member(node).map_or_else(|| node.0.to_string(), |one| one.name.clone());
    let exchange = &hints.anti_entropy;
    lines.all(&[
        ("exchange_arcs_left", exchange.pending.values().sum()),
        ("exchange_arcs_compared", exchange.partitions_compared),
        ("exchange_records_received", exchange.received),
        ("exchange_records_sent", exchange.sent),
        ("exchange_received_bytes", exchange.received_bytes),
        ("exchange_sent_bytes", exchange.sent_bytes),
        ("moved_bytes", exchange.moved_bytes),
        ("move_ingested_bytes", exchange.ingested_bytes),
    ]);
    for (node, seconds) in &exchange.in_sync_seconds {
        lines.line(&format!("copies_alike_with_{}", name_of(*node)), format_args!("seconds_ago={seconds:.1}"));
    }
    for (node, left) in &exchange.pending {
        lines.line(&format!("exchange_with_{}", name_of(*node)), format_args!("arcs_left={left}"));
    }
    for (node, held) in &hints.store.nodes {
        let name = name_of(*node);
        lines.line(
            &format!("hints_for_{name}"),
            format_args!("count={},bytes={},oldest_seconds={}", held.count, held.bytes, hints.age_seconds(held)),
        );
    }
}

fn tls(report: &StatusReport<'_>, lines: &mut Lines) {
    report.status.security.info_fields().iter().for_each(|(name, value)| lines.line(name, value));
}

fn keyspace(report: &StatusReport<'_>, lines: &mut Lines) {
    for keyspace in &report.status.keyspace {
        lines.line(
            &format!("db{}", keyspace.database.0),
            format_args!("keys={},expires={},avg_ttl=0", keyspace.keys, keyspace.expires),
        );
    }
}

/// Formats a byte count in Redis's human-readable form: `1.50M`.
fn human_bytes(bytes: u64) -> String {
    let units = [(1_u64 << 40, "T"), (1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")];
    match units.into_iter().find(|(unit, _)| bytes >= *unit) {
        Some((unit, letter)) => format!("{:.2}{letter}", bytes as f64 / unit as f64),
        None => format!("{bytes}B"),
    }
}

#[cfg(test)]
mod tests {
    use super::{INFO_SECTIONS, human_bytes};

    #[test]
    fn bytes_are_shown_as_redis_shows_them() {
        let shown = [0, 1023, 1024, 21_486_984, 3 << 30, 1 << 41].map(human_bytes);
        assert_eq!(shown, ["0B", "1023B", "1.00K", "20.49M", "3.00G", "2.00T"]);
    }

    #[test]
    fn sections_are_named_like_their_titles() {
        for section in INFO_SECTIONS {
            assert_eq!(section.title.to_lowercase(), section.name);
        }
    }
}
