"""*Consistency*: levels in use, quorums missed, siblings, writes kept for others, clocks, key locks, wake-ups, copies of large collections."""

from grafana_foundation_sdk.builders import timeseries
from grafana_foundation_sdk.models import units
from grafana_foundation_sdk.models.dashboard import Dashboard

from panels.parts import YES_NO, Query, Text, board, by_node, figure, gauge, lines, rate, ratio, told

ALONE = "Standalone node: no peers."
MISSED = ', result!="met"'
READ, COMPARED = rate("annulus_write_backs_total"), rate("annulus_exchange_records_total", ', direction="received"')


def build() -> Dashboard:
    """What to look at when copies differ or clients are refused."""
    return board(
        "Consistency",
        "Consistency levels, quorum failures, hinted handoff, read repair, anti-entropy, clock skew, key locks, wake-ups and large collections.",
        [
            figure(
                Text("Quorum failures", "Reads and writes per second that too few replicas answered. Normal is 0.", units.OpsPerSecond),
                f"sum({rate('annulus_quorums_total', MISSED)})",
                steps=[(0.000001, "red")],
            ),
            figure(
                Text("Partitions awaiting repair", "Their hints were dropped; anti-entropy repairs them. Normal is 0%.", units.PercentUnit),
                f"clamp_max(max({ratio('annulus_hints_arcs_to_compare', 'annulus_arcs')}), 1)",
                steps=[(0.000001, "orange")],
                none="standalone",
            ),
            figure(
                Text("Oldest hint", "Age of the oldest undelivered hint. Returns to 0 within minutes after an outage.", units.Seconds),
                f"max({gauge('annulus_hints_age_seconds')})",
                steps=[(3600, "orange")],
                none="standalone",
            ),
            figure(
                Text("Clock skew", "Largest difference between two nodes. Normal is below max-clock-skew (0.5 s).", units.Seconds),
                f"max({gauge('annulus_cluster_clocks_apart_seconds')})",
                steps=[(0.5, "red")],
            ),
            figure(
                Text("Topology agreement", "Whether all nodes have the same topology epoch. Briefly no after a change.", units.NoUnit),
                f"max({gauge('annulus_cluster_epoch')}) == bool min({gauge('annulus_cluster_epoch')})",
                words=YES_NO,
            ),
            figure(
                Text("Anti-entropy lag", "Time since all replicas were in sync. Normal is below 20 s; minutes after a restart.", units.Seconds),
                f"max({gauge('annulus_copies_synced_age_seconds')})",
                steps=[(600, "orange")],
                none="standalone",
            ),
            lines(
                Text(
                    "Requests by consistency level",
                    "Replicated reads and writes per second. A QUORUM read sees every write acknowledged at QUORUM.",
                    units.OpsPerSecond,
                ),
                Query(f"sum by (kind, level) ({rate('annulus_quorums_total')})", "{{kind}} {{level}}"),
                stacked=True,
            ),
            lines(
                Text(
                    "Quorum failures by cause",
                    "unavailable: too few replicas were reachable. timeout: too few answered in time. Normal is 0.",
                    units.OpsPerSecond,
                ),
                Query(f"sum by (kind, result) ({rate('annulus_quorums_total', MISSED)})", "{{kind}} {{result}}"),
            ),
            by_node(lines(
                Text("Hint storage usage", "Hints stored on each node as a share of hints-max-bytes. At 100% further hints are dropped.", units.PercentUnit),
                Query(f"sum by (name) ({gauge('annulus_hints_bytes')}) / sum by (name) ({gauge('annulus_hints_limit_bytes')})", "{{name}}"),
                limits=[(0.8, "red")],
            ).no_value(ALONE)),
            by_node(lines(
                Text(
                    "Clock offset by node",
                    "Offset from the median of all clocks. Normal is a few ms. Beyond the dashed lines, fix time synchronisation.",
                    units.Seconds,
                ),
                Query(f"sum by (name) ({gauge('annulus_cluster_clock_ahead_seconds')})", "{{name}}"),
                limits=[(-0.5, "red"), (0.5, "red")],
            )),
            lines(
                Text("Siblings", "Keys that got concurrent versions, and keys resolved. Some are normal if writes of a key overlap.", units.OpsPerSecond),
                Query(f"sum({rate('annulus_siblings_total')})", "created"),
                Query(f"sum({rate('annulus_siblings_resolved_total')})", "resolved"),
                width=6,
            ),
            lines(
                Text("Repairs", "Records repaired per second. Some are normal after an outage or during writes.", units.OpsPerSecond),
                Query(f"sum({READ})", "read repair"),
                Query(f"sum({COMPARED})", "anti-entropy"),
                width=6,
            ),
            by_node(lines(
                Text("Peer round-trip time, p99", "By target node. An outlier is a slow node or a slow network path.", units.Seconds),
                Query(f"max by (node) ({told('annulus_peer_round_trip_seconds')})", "{{node}}"),
                width=6,
            ).no_value(ALONE)),
            lines(
                Text(
                    "Forwarding and failover",
                    "Forwarding to a replica or leader is normal; batching makes it cheaper. Hedged: an extra replica was asked because one was slow. "
                    "Flow control: writes waited for a replica that is behind. "
                    "Leader takeovers and keys of recovered transactions are normally near 0.",
                    units.OpsPerSecond,
                ),
                Query(f"sum({rate('annulus_forwarded_commands_total')})", "forwarded"),
                Query(f"sum({rate('annulus_convoyed_commands_total')})", "batched"),
                Query(f"sum({rate('annulus_hedges_total')})", "hedged"),
                Query(f"sum({rate('annulus_flow_control_waits_total')})", "flow control"),
                Query(f"sum({rate('annulus_takeovers_total')})", "takeovers"),
                Query(f"sum({rate('annulus_completed_keys_total')})", "recovered"),
                width=6,
            ),
            *key_locks(),
            *wake_ups(),
            *large_collections(),
        ],
    )


def key_locks() -> list[timeseries.Panel]:
    """Transactions on several keys, and what waits for them."""
    return [
        lines(
            Text(
                "Transactions and lock waits",
                "Many transactions share one log write. An early one takes one round trip; a failed early one runs again. "
                "Reruns: a script used undeclared keys, or had to fetch elements. "
                "Lock waits: reads and writes that waited for a transaction; some are normal.",
                units.OpsPerSecond,
            ),
            Query(f"sum({rate('annulus_journaled_commands_total')})", "transactions"),
            Query(f"sum({rate('annulus_transaction_batches_total')})", "log writes"),
            Query(f"sum({rate('annulus_transaction_early_commits_total')})", "early"),
            Query(f"sum({rate('annulus_transaction_early_failures_total')})", "early, failed"),
            Query(f"sum({rate('annulus_transaction_reruns_total')})", "reruns"),
            Query(f"sum({rate('annulus_lock_waits_total')})", "lock waits"),
        ).no_value(ALONE),
        by_node(lines(
            Text("Key lock holders by node", "Transaction logs that hold key locks. Normal is 0 while no transactions run.", units.Short),
            Query(f"sum by (name) ({gauge('annulus_lock_holders')})", "{{name}}"),
        ).no_value(ALONE)),
    ]


def wake_ups() -> list[timeseries.Panel]:
    """Clients that are blocked in BLPOP and similar commands."""
    return [
        lines(
            Text(
                "Wake-ups of blocked clients",
                "Late: found by the once-per-second check instead of a message. A few are normal; many mean that wake-ups get lost.",
                units.OpsPerSecond,
            ),
            Query(f"sum({rate('annulus_wakeups_total')})", "sent"),
            Query(f"sum({rate('annulus_late_wakeups_total')})", "late"),
        ).no_value(ALONE),
        by_node(lines(
            Text("Wake-up registrations by leader", "Normal is about one for each key and each node whose clients wait for it.", units.Short),
            Query(f"sum by (name) ({gauge('annulus_wakeup_registrations')})", "{{name}}"),
        ).no_value(ALONE)),
    ]


def large_collections() -> list[timeseries.Panel]:
    """Replicas that fetch the changes that they missed."""
    return [
        by_node(lines(
            Text("Large collections behind", "Collections that a node is fetching. Normal is 0; wait for that before stopping another node.", units.Short),
            Query(f"sum by (name) ({gauge('annulus_collections_behind')})", "{{name}}"),
            width=8,
        ).no_value(ALONE)),
        lines(
            Text("Collection catch-ups", "From the missed edits, or by a full copy. Copies are normal after an outage or a join.", units.OpsPerSecond),
            Query(f"sum by (method) ({rate('annulus_collection_catch_ups_total')})", "{{method}}"),
            width=8,
        ).no_value(ALONE),
        by_node(lines(
            Text("Collection catch-up traffic", "Bytes that each node fetches for catch-ups. Normal is near 0.", units.BytesPerSecondIEC),
            Query(f"sum by (name) ({rate('annulus_collection_received_bytes_total')})", "{{name}}"),
            width=8,
        ).no_value(ALONE)),
    ]
