"""*Consistency*: levels in use, quorums missed, siblings, writes kept for others, clocks."""

from grafana_foundation_sdk.models import units
from grafana_foundation_sdk.models.dashboard import Dashboard

from panels.parts import YES_NO, Query, Text, board, by_node, figure, gauge, lines, rate, ratio, told

ALONE = "A node alone has no others."
MISSED = ', result!="met"'
READ, COMPARED = rate("annulus_write_backs_total"), rate("annulus_exchange_records_total", ', direction="received"')


def build() -> Dashboard:
    """What to look at when copies differ or clients are refused."""
    return board(
        "Consistency",
        "Whether clients get the levels that they ask for, and whether all copies are alike.",
        [
            figure(
                Text("Quorums missed", "Reads and writes for which too few copies answered, a second. Normal is 0.", units.OpsPerSecond),
                f"sum({rate('annulus_quorums_total', MISSED)})",
                steps=[(0.000001, "red")],
            ),
            figure(
                Text("Keys whose copies may differ", "A node missed writes that nobody kept. Normal is 0 %; comparing mends them.", units.PercentUnit),
                f"clamp_max(max({ratio('annulus_hints_arcs_to_compare', 'annulus_arcs')}), 1)",
                steps=[(0.000001, "orange")],
                none="alone",
            ),
            figure(
                Text("Oldest write on its way", "Kept for a node that has missed it. Minutes after an outage it is 0 again.", units.Seconds),
                f"max({gauge('annulus_hints_age_seconds')})",
                steps=[(3600, "orange")],
                none="alone",
            ),
            figure(
                Text("Clocks apart", "The two machines that differ most. Beyond max-clock-skew (0.5 s): synchronize them.", units.Seconds),
                f"max({gauge('annulus_cluster_clocks_apart_seconds')})",
                steps=[(0.5, "red")],
            ),
            figure(
                Text("One ring", "Whether all nodes agree on who holds which keys. no for seconds after a change.", units.NoUnit),
                f"max({gauge('annulus_cluster_epoch')}) == bool min({gauge('annulus_cluster_epoch')})",
                words=YES_NO,
            ),
            figure(
                Text("Copies known to be alike", "How long ago all were. Normal is below 20 s, but for minutes after a start.", units.Seconds),
                f"max({gauge('annulus_copies_synced_age_seconds')})",
                steps=[(600, "orange")],
                none="alone",
            ),
            lines(
                Text("Levels in use", "How many copies reads and writes ask for. QUORUM: a majority, what was written is always seen.", units.OpsPerSecond),
                Query(f"sum by (kind, level) ({rate('annulus_quorums_total')})", "{{kind}} {{level}}"),
                stacked=True,
            ),
            lines(
                Text("Quorums missed, and why", "unavailable: too few copies could be reached; timeout: they did not answer in time.", units.OpsPerSecond),
                Query(f"sum by (kind, result) ({rate('annulus_quorums_total', MISSED)})", "{{kind}} {{result}}"),
            ),
            by_node(lines(
                Text("Room for missed writes", "What each node keeps for others, of hints-max-bytes. Beyond 100 % copies differ.", units.PercentUnit),
                Query(f"sum by (name) ({gauge('annulus_hints_bytes')}) / sum by (name) ({gauge('annulus_hints_limit_bytes')})", "{{name}}"),
                limits=[(0.8, "red")],
            ).no_value(ALONE)),
            by_node(lines(
                Text("Clocks", "How far each machine is ahead of the middle of all. Normal is a few ms; beyond the lines: set it right.", units.Seconds),
                Query(f"sum by (name) ({gauge('annulus_cluster_clock_ahead_seconds')})", "{{name}}"),
                limits=[(-0.5, "red"), (0.5, "red")],
            )),
            lines(
                Text("Siblings", "Keys that got two values at once, and those that clients made one again. Normal is 0.", units.OpsPerSecond),
                Query(f"sum({rate('annulus_siblings_total')})", "made"),
                Query(f"sum({rate('annulus_siblings_resolved_total')})", "resolved"),
                width=6,
            ),
            lines(
                Text("Copies mended, and how", "When their key was read, or when all copies were compared.", units.OpsPerSecond),
                Query(f"sum({READ})", "by a read"),
                Query(f"sum({COMPARED})", "by comparing"),
                width=6,
            ),
            by_node(lines(
                Text("Others wait for a node", "99 of 100 answers take no longer. One above the others is slow, or the way to it.", units.Seconds),
                Query(f"max by (node) ({told('annulus_peer_round_trip_seconds')})", "{{node}}"),
                width=6,
            ).no_value(ALONE)),
            lines(
                Text(
                    "Detours",
                    "passed on: to a copy of the key, INCR to the first; normal, and cheaper in company. asked twice: one was slow. "
                    "taken over: another node computes INCR and its kind. "
                    "completed: keys of transactions that it found half done. Normal is near 0.",
                    units.OpsPerSecond,
                ),
                Query(f"sum({rate('annulus_forwarded_commands_total')})", "passed on"),
                Query(f"sum({rate('annulus_convoyed_commands_total')})", "in company"),
                Query(f"sum({rate('annulus_hedges_total')})", "asked twice"),
                Query(f"sum({rate('annulus_takeovers_total')})", "taken over"),
                Query(f"sum({rate('annulus_completed_keys_total')})", "completed"),
                width=6,
            ),
        ],
    )
