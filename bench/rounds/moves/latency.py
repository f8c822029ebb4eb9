"""Latencies of GET and SET while keys move, and right before, when they do not.

Invariant: both are offered at the same rate all the time, and by way of a node that stays. A move that ends before they do is told: then
part of what was measured is quiet.
"""

import concurrent.futures
import contextlib
import dataclasses
import pathlib
import statistics
import threading
from collections.abc import Iterator

from rounds import load, pressure
from rounds.moves import filling
from rounds.moves.members import Members
from rounds.moves.sizes import Sizes

CONNECTIONS = 10
OPERATIONS = ("get", "set")
# The most that a percentile may be of the quiet one.
GOALS = {"p50_ms": None, "p99_ms": 2.0, "p999_ms": 5.0}
TITLES = {"p50_ms": "p50", "p99_ms": "p99", "p999_ms": "p99.9"}


class Watch(threading.Thread):
    """Looks how much of the time keys move while its block runs."""

    def __init__(self, cluster: Members) -> None:
        super().__init__(daemon=True)
        self.cluster, self.ending = cluster, threading.Event()
        self.looks: list[bool] = []

    def __enter__(self) -> "Watch":
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.ending.set()
        self.join()

    def run(self) -> None:
        """Looks twice a second until it is told to end."""
        while not self.ending.wait(0.5):
            self.looks.append(self.cluster.moving() > 0)

    def share(self) -> float:
        """The share of all looks that saw keys move."""
        return statistics.mean(self.looks) if self.looks else 0.0


def offer(cluster: Members, sizes: Sizes, keys: int) -> dict:
    """GETs and SETs beside each other, and how much of the time keys moved."""

    def client(operation: str) -> dict:
        words = (operation, sizes.rate, sizes.seconds, CONNECTIONS, keys, pressure.VALUE_BYTES, pressure.PREFIX)
        return load.client("open", cluster.entry().port, *words)

    with Watch(cluster) as watch, concurrent.futures.ThreadPoolExecutor() as pool:
        found = dict(zip(OPERATIONS, pool.map(client, OPERATIONS), strict=True))
    return {**found, "moving_share": watch.share()}


@contextlib.contextmanager
def loaded(cluster: Members, sizes: Sizes, keys: int) -> Iterator[None]:
    """The same load, unmeasured, while the block runs: a move that begins without clients takes all that there is."""
    is_over = threading.Event()

    def work() -> None:
        while not is_over.is_set():
            offer(cluster, dataclasses.replace(sizes, seconds=1), keys)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        working = pool.submit(work)
        try:
            yield
        finally:
            is_over.set()
        working.result()


def play(cluster: Members, sizes: Sizes, keys: int) -> Iterator[dict]:
    """A node joins and leaves: latencies of each move, beside those right before it."""
    gigabytes = sizes.latency_bytes / 1e9
    quiet = offer(cluster, sizes, keys)
    with loaded(cluster, sizes, keys):
        newcomer = cluster.join()
    yield {"change": "join", "quiet": quiet, "moving": offer(cluster, sizes, keys)}
    cluster.settle(gigabytes)
    cluster.rest()
    quiet = offer(cluster, sizes, keys)
    with loaded(cluster, sizes, keys):
        cluster.leave(newcomer)
    yield {"change": "leave", "quiet": quiet, "moving": offer(cluster, sizes, keys)}
    cluster.part(newcomer, gigabytes)
    cluster.rest()


def measure(sizes: Sizes, directory: pathlib.Path, flags: list[str]) -> dict:
    """All rounds."""
    cluster, pairs = Members(directory, 3, sizes.durability, flags), []
    try:
        cluster.start()
        keys = filling.fill(cluster, sizes.latency_bytes)
        for _ in range(sizes.rounds):
            for pair in play(cluster, sizes, keys):
                print(pair, flush=True)
                pairs.append(pair)
    finally:
        cluster.kill()
    return {"bytes": sizes.latency_bytes, "rate": sizes.rate, "seconds": sizes.seconds, "pairs": pairs}


def markdown(found: dict) -> str:
    """The table of both operations."""
    lines = [
        f"{found['rate']:,} GETs and {found['rate']:,} SETs a second by way of one node, for {found['seconds']} s right before each move and in it: a",
        f"fourth node joins three that hold {found['bytes'] / 1e9:,.1f} GB each, and leaves, in turn, {len(found['pairs'])} moves in all.",
        "",
        "| | quiet, ms | keys move, ms | ratio | goal |",
        "| --- | ---: | ---: | ---: | --- |",
    ]
    for operation in OPERATIONS:
        lines += [row(found["pairs"], operation, figure) for figure in GOALS]
    short = [pair for pair in found["pairs"] if pair["moving"]["moving_share"] < 1]
    if short:
        least = min(pair["moving"]["moving_share"] for pair in short)
        lines += ["", f"{len(short)} of the moves ended sooner; the shortest took {least * 100:.0f} % of that time."]
    return "\n".join(lines) + "\n"


def row(pairs: list[dict], operation: str, figure: str) -> str:
    """One percentile of one operation: medians, and the median ratio with its range."""
    quiet = [pair["quiet"][operation][figure] for pair in pairs]
    moving = [pair["moving"][operation][figure] for pair in pairs]
    ratios = [one / other for one, other in zip(moving, quiet, strict=True)]
    ratio, goal = statistics.median(ratios), GOALS[figure]
    verdict = f"at most {goal:g}: {'met' if ratio <= goal else 'missed'}" if goal else ""
    shown = f"**{ratio:.2f}** ({min(ratios):.2f} - {max(ratios):.2f})"
    return f"| {operation.upper()}, {TITLES[figure]} | {statistics.median(quiet):.2f} | {statistics.median(moving):.2f} | {shown} | {verdict} |"
