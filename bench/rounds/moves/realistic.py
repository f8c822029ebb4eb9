"""A fourth node joins three that hold the realistic data set, and three that hold as many bytes of strings."""

import multiprocessing
import pathlib
from collections.abc import Callable

from harness.dataset import DataSet
from rounds import pressure
from rounds.moves import arrival, filling
from rounds.moves.members import Members
from rounds.moves.sizes import Sizes

# The most that the data set may take, as a multiple of the time for strings.
GOAL = 2
WRITERS = 4


def write(cluster: Members, data: DataSet) -> None:
    """Writes the data set, and waits until the nodes are at rest."""
    parts = [{"part": slice(first, data.count, WRITERS)} for first in range(WRITERS)]
    writers = [multiprocessing.Process(target=data.write, args=(cluster.entry().port,), kwargs=part, daemon=True) for part in parts]
    for writer in writers:
        writer.start()
    pressure.join(writers)
    cluster.rest()


def join_seconds(cluster: Members, gigabytes: float, fill: Callable[[Members], object], verify: Callable[[int], None]) -> float:
    """The time for which keys move to a new node. `verify` gets that node's port."""
    try:
        cluster.start()
        fill(cluster)
        newcomer = cluster.add()
        seconds = arrival.measure(cluster, gigabytes, newcomer.start)["moving_seconds"]
        verify(newcomer.port)
        return seconds
    finally:
        cluster.kill()


def measure(sizes: Sizes, directory: pathlib.Path, flags: list[str]) -> dict:
    """Measures both joins, and checks that the data set has arrived whole."""
    total, data = sizes.realistic_bytes, DataSet(sizes.realistic_bytes)
    strings, mixed = (Members(directory / name, 3, sizes.durability, flags) for name in ("strings", "mixed"))
    return {
        "bytes": total,
        "strings_seconds": join_seconds(strings, total / 1e9, lambda cluster: filling.fill(cluster, total), lambda _: None),
        "seconds": join_seconds(mixed, total / 1e9, lambda cluster: write(cluster, data), lambda port: data.verify(port, consistency="ONE")),
    }


def rows(found: dict) -> list[tuple[str, str, str]]:
    """What, how much, and whether that is good enough."""
    ratio = found["seconds"] / found["strings_seconds"]
    return [
        (f"a fourth node joins three that hold {found['bytes'] / 1e6:,.0f} MB of all types: keys move for", f"{found['seconds']:,.1f} s", ""),
        ("that time against the time for as many bytes of strings", f"**{ratio:.2f}**", f"at most {GOAL}: {'met' if ratio <= GOAL else 'missed'}"),
    ]
