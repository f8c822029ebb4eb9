"""How an empty node gets what it is to hold: how long that takes, and how many bytes travel for it.

Invariant: nobody writes meanwhile, so all that the node receives is for that.
"""

import time
from collections.abc import Callable

from harness.servers import Annulus
from rounds.moves.filling import PAIR_BYTES
from rounds.moves.members import Members, Metrics


def measure(cluster: Members, gigabytes: float, come: Callable[[], None]) -> dict[str, float]:
    """Has the last node come, empty, and waits until it has all that it is to hold."""
    label = f'node="{cluster.servers[-1].directory.name}"'
    others = cluster.servers[:-1]
    before = [sent_to(node, label) for node in others]
    begun = time.monotonic()
    come()
    first = cluster.wait("the first arc", lambda: cluster.moving() > 0)
    cluster.settle(gigabytes)
    ended = time.monotonic()
    told = Metrics(cluster.servers[-1].http_port)
    # A connection that was made anew counts from zero.
    asked = [now - was if now >= was else now for now, was in zip([sent_to(node, label) for node in others], before, strict=True)]
    return {
        "keys": told.sum("annulus_keys"), "due_bytes": told.sum("annulus_keys") * PAIR_BYTES,
        "received_bytes": told.sum("annulus_peer_received_bytes_total") + sum(asked), "asked_bytes": sum(asked),
        "seconds": ended - begun, "moving_seconds": ended - first,
    }


def sent_to(node: Annulus, label: str) -> float:
    """Bytes that a node has sent to another one by itself; the rest of what that gets are answers."""
    return Metrics(node.http_port).sum("annulus_peer_sent_bytes_total", label)
