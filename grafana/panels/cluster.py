"""*Cluster*: is it well, who is down, who is behind, load and latency by node."""

from grafana_foundation_sdk.models import units
from grafana_foundation_sdk.models.dashboard import Dashboard

from panels.parts import Query, Text, board, by_node, figure, gauge, lines, percentile, rate, ratio, states, told

SERVED = ', family=~"read|write|update|transaction"'
SERVER_ERRORS = ', code=~"BUSY|MISCONF|TIMEOUT|UNAVAILABLE"'


def build() -> Dashboard:
    """The first one to look at."""
    return board(
        "Cluster",
        "Cluster health: errors, latency, node status, hints, rebalancing, load and backups.",
        [
            figure(
                Text("Failed commands", "Share of commands that got BUSY, MISCONF, TIMEOUT or UNAVAILABLE. Normal is 0%.", units.PercentUnit),
                f"sum({rate('annulus_error_replies_total', SERVER_ERRORS)}) / sum({rate('annulus_command_duration_seconds_count')})",
                steps=[(0.001, "orange"), (0.01, "red")],
                none="no commands",
            ),
            figure(
                Text("Latency, p99", "The slowest of reads, writes, updates, and scripts and EXEC. Normal is a few fsyncs.", units.Seconds),
                f"max({percentile('annulus_command_duration_seconds', 'family', SERVED)})",
                steps=[(0.1, "orange"), (0.5, "red")],
                none="no commands",
            ),
            figure(
                Text("Nodes down", "Nodes that most peers report as down. Normal is 0. The cluster tolerates one.", units.Short),
                f"count(avg by (node) ({told('annulus_cluster_node_up')}) < 0.5) or vector(0)",
                steps=[(1, "red")],
            ),
            figure(
                Text("Partitions without quorum", "Share of partitions with too few reachable replicas for QUORUM. Normal is 0%.", units.PercentUnit),
                f"min({ratio('annulus_arcs_without_quorum', 'annulus_arcs')})",
                steps=[(0.000001, "red")],
            ),
            figure(
                Text("Firing alerts", "Alerts from alerts.yml. Normal is 0. Each has a runbook in docs/monitoring.md.", units.Short),
                'count(ALERTS{job="$cluster", alertname=~"Annulus.+", alertstate="firing"}) or vector(0)',
                steps=[(1, "red")],
            ),
            figure(
                Text("Throughput", "Client commands per second, all nodes. Compare with the same time yesterday.", units.OpsPerSecond),
                f"sum({rate('annulus_command_duration_seconds_count')})",
            ),
            lines(
                Text("Errors by code", "Error replies that are no fault of the client. Normal is 0.", units.OpsPerSecond),
                Query(f"sum by (code) ({rate('annulus_error_replies_total', SERVER_ERRORS)})", "{{code}}"),
            ),
            lines(
                Text("Latency by family, p99", "Transactions are scripts and EXEC. Normal is a few ms for reads, and a few fsyncs otherwise.", units.Seconds),
                Query(percentile("annulus_command_duration_seconds", "family", SERVED), "{{family}}"),
            ),
            states(
                Text("Node status", "A node is up if most nodes report it as up. Normal is green; a short red mark is a restart.", units.NoUnit),
                Query(f"avg by (node) ({told('annulus_cluster_node_up')}) >= bool 0.5", "{{node}}"),
                {"0": ("down", "red"), "1": ("up", "green")},
            ),
            by_node(lines(
                Text(
                    "Pending hints by target node",
                    "Missed writes that other nodes store for hinted handoff. Normal is 0; it returns to 0 within minutes after an outage.",
                    units.Short,
                ),
                Query(f"max by (node) ({told('annulus_cluster_hints')})", "{{node}}"),
            )),
            lines(
                Text(
                    "Rebalancing",
                    "Share of partitions that still have to move. Normal is 0%; it rises when a node joins or leaves, then returns to 0%.",
                    units.PercentUnit,
                ),
                Query(f"max({ratio('annulus_arcs_to_move', 'annulus_arcs')})", "remaining"),
                Query(f"max({ratio('annulus_arcs_moving', 'annulus_arcs')})", "moving"),
                width=24,
            ),
            by_node(lines(
                Text("Load", "Utilisation of each node's busiest resource over the last minute. Add nodes if the average stays above 70%.", units.PercentUnit),
                Query(f"max by (name) ({gauge('annulus_load_ratio')})", "{{name}}"),
                limits=[(0.7, "red")],
            )),
            lines(
                Text("Node count", "Current nodes in each data centre, and the number that autoscaling wants. Normally the two are equal.", units.Short),
                Query('max by (dc) (annulus_nodes_wanted{job="$cluster", dc=~"$dc"})', "wanted in {{dc}}"),
                Query('count by (dc) (annulus_node_info{job="$cluster", dc=~"$dc"})', "current in {{dc}}"),
            ),
            lines(
                Text(
                    "Traffic between data centres",
                    "Requests and replies. Each write is sent once to each remote data centre. 0 with a single data centre.",
                    units.BytesPerSecondIEC,
                ),
                Query(f"sum by (dc) ({rate('annulus_data_centre_bytes_total')})", "to and from {{dc}}"),
                width=8,
            ),
            by_node(lines(
                Text("Throughput by node", "Client commands per second. Any node serves any key, so spread clients evenly.", units.OpsPerSecond),
                Query(f"sum by (name) ({rate('annulus_command_duration_seconds_count')})", "{{name}}"),
                width=8,
            )),
            by_node(lines(
                Text("Latency by node, p99", "By the client's node, scripts and EXEC included. A node far above the others is slow.", units.Seconds),
                Query(percentile("annulus_command_duration_seconds", "name", SERVED), "{{name}}"),
                width=8,
            )),
            by_node(lines(
                Text("Disk usage", "Usage of the data filesystem, including other programs' files. At 100% the node rejects writes.", units.PercentUnit),
                Query(f"1 - sum by (name) ({ratio('annulus_disk_free_bytes', 'annulus_disk_size_bytes')})", "{{name}}"),
                width=8,
                limits=[(0.9, "red")],
            ).max(1)),
            by_node(lines(
                Text("CPU usage", "Cores used by each node. Normal is well below the machine's core count.", "suffix:cores"),
                Query(f"sum by (name) ({rate('process_cpu_seconds_total')})", "{{name}}"),
                width=8,
            )),
            by_node(lines(
                Text("Error rate", "Commands that returned an error, including client mistakes. The Node dashboard shows the error codes.", units.OpsPerSecond),
                Query(f"sum by (name) ({rate('annulus_command_failures_total')})", "{{name}}"),
                width=8,
            )),
            lines(
                Text("Pipeline transactions", "Pipelined commands run as transactions. One that fails is split; normal is no splits.", units.OpsPerSecond),
                Query(f"sum({rate('annulus_pipeline_runs_total')})", "started"),
                Query(f"sum({rate('annulus_pipeline_splits_total')})", "split"),
            ),
            lines(
                Text("Lost transaction replies", "Outcomes that were looked up in the log. Normal is 0, except when a node fails.", units.OpsPerSecond),
                Query(f"sum({rate('annulus_transaction_lookups_total')})", "looked up"),
                Query(f"sum({rate('annulus_transaction_replays_total')})", "found committed"),
            ),
            states(
                Text("Fit to lead", "A node with a bad disk or a cut link leaves leading to other replicas. Normal is green.", units.NoUnit),
                Query(f"max by (name) ({gauge('annulus_leader_unfit')})", "{{name}}"),
                {"0": ("fit", "green"), "1": ("unfit", "red")},
            ),
            lines(
                Text("Backup age", "Age of the last complete backup; empty if there has been none. Normal is about a day at most.", units.Seconds),
                Query('time() - max(annulus_last_backup_timestamp_seconds{job="$cluster"} > 0)', "age"),
            ),
            lines(
                Text("Peer requests", "Requests between nodes. Under load, it is normal that a busy reactor passes some to another.", units.OpsPerSecond),
                Query(f"sum({rate('annulus_peer_requests_total')})", "sent"),
                Query(f"sum({rate('annulus_moved_requests_total')})", "passed to another reactor"),
                width=24,
            ),
        ],
    )
