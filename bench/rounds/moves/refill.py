"""A node of three loses its disk, and an empty one comes in its place."""

import pathlib
import shutil

from rounds.moves import arrival, filling
from rounds.moves.members import Members
from rounds.moves.sizes import Sizes

GOAL_SECONDS_PER_GB = 30


def measure(sizes: Sizes, directory: pathlib.Path, flags: list[str]) -> dict:
    """Fills three nodes, takes the last one's data away, and waits until it has all again."""
    cluster = Members(directory, 3, sizes.durability, flags)
    try:
        cluster.start()
        filling.fill(cluster, sizes.refill_bytes)
        node = cluster.servers[-1]
        node.kill()
        shutil.rmtree(node.data)
        return {"bytes": sizes.refill_bytes, **arrival.measure(cluster, sizes.refill_bytes / 1e9, node.start)}
    finally:
        cluster.kill()


def rows(found: dict) -> list[tuple[str, str, str]]:
    """What, how much, and whether that is good enough."""
    rate, seconds = found["received_bytes"] / found["moving_seconds"] / 1e6, found["seconds"]
    what = f"an empty node in the place of one of three that held {found['bytes'] / 1e9:,.1f} GB: until it has all again"
    goal = GOAL_SECONDS_PER_GB * found["bytes"] / 1e9
    verdict = "met" if seconds <= goal else "missed"
    return [(what, f"**{seconds:,.0f} s**, {rate:,.0f} MB a second", f"at most {goal:,.0f} s: {verdict}")]
