"""What it takes two nodes to find that their copies are alike: each asks the other for its sums every 10 seconds.

Metrics count what a node sends by itself and the answers to it, whatever that is for. So a comparison is what they grow by from one
look to the next where no gossip was sent, and more was asked than answered: a ping is answered by as much. What else is like that
(copies that are compared record by record before deletes are forgotten) differs each time, and a comparison does not.
"""

import pathlib
import statistics
import time

from harness.servers import ServerFailed
from rounds import load
from rounds.moves.members import Members, Metrics
from rounds.moves.sizes import Sizes

GOAL_BYTES = 250
VALUE_BYTES = 8
PIPELINE = 64
WATCH_SECONDS = 90
LOOK_SECONDS = 0.03
# How long ago copies may have been known to be alike for them to count as that now.
FRESH_SECONDS = 15
COUNTERS = {
    "sent": ["annulus_peer_sent_bytes_total"],
    "answered": ["annulus_peer_received_bytes_total"],
    "gossip": ["annulus_gossip_bytes_total"],
    "blocks": ["annulus_cache_hits_total", "annulus_cache_misses_total"],
}


def measure(sizes: Sizes, directory: pathlib.Path, flags: list[str]) -> dict:
    """Fills two nodes, and watches what one asks the other when all is done."""
    cluster, keys = Members(directory, 2, sizes.durability, flags), sizes.alike_keys
    try:
        cluster.start()
        load.client("closed", "resp", "fill", load.CONNECTIONS, PIPELINE, keys, keys, VALUE_BYTES, cluster.entry().port)
        cluster.rest()
        cluster.wait("finding that the copies are alike", lambda: asker(cluster) is not None)
        return {"keys": keys, **watch(asker(cluster))}
    finally:
        cluster.kill()


def asker(cluster: Members) -> int | None:
    """Where a node tells its metrics that has just found the copies alike, if one has."""
    for node in cluster.servers:
        told = Metrics(node.http_port)
        if "annulus_copies_alike_age_seconds{" in told.text and told.sum("annulus_copies_alike_age_seconds") < FRESH_SECONDS:
            return node.http_port
    return None


def watch(http_port: int) -> dict[str, float]:
    """The bytes of a comparison, and how many blocks of tables were looked up meanwhile."""
    found, before, end = [], look(http_port), time.monotonic() + WATCH_SECONDS
    while time.monotonic() < end:
        time.sleep(LOOK_SECONDS)
        now = look(http_port)
        grown = {name: now[name] - before[name] for name in COUNTERS}
        before = now
        if not grown["gossip"] and grown["sent"] > grown["answered"] > 0:
            found.append((grown["sent"] + grown["answered"], grown["blocks"]))
    if not found:
        raise ServerFailed(f"no comparison was seen in {WATCH_SECONDS} s")
    (size, blocks), seen = statistics.mode(found), len(found)
    return {"comparison_bytes": size, "blocks": blocks, "comparisons": found.count((size, blocks)), "looks": seen}


def look(http_port: int) -> dict[str, float]:
    """All counters now."""
    told = Metrics(http_port)
    return {name: sum(told.sum(metric) for metric in metrics) for name, metrics in COUNTERS.items()}


def rows(found: dict) -> list[tuple[str, str, str]]:
    """What, how much, and whether that is good enough."""
    size, blocks = found["comparison_bytes"], found["blocks"]
    what = f"two nodes with {found['keys']:,} keys with values of {VALUE_BYTES} bytes each find that they have the same: sent and answered for it"
    is_met = size <= GOAL_BYTES and not blocks
    return [(what, f"**{size:,.0f} bytes**, {blocks:,.0f} blocks read", f"at most {GOAL_BYTES}, none read: {'met' if is_met else 'missed'}")]
