"""How long after many deletes the tables are smaller, and until when copies remember the deletes.

Values go as soon as tables are merged with the deletes; those go once all copies are known to have them, which is found out where they
are a quarter of what lies there: so values are short. Both take deletes that have left memory; the last ones do after some quiet minutes.
"""

import pathlib
import time

from harness.resp import Connection, encode
from harness.servers import ServerFailed
from rounds import crowds, memory
from rounds.moves.members import Members, Metrics, fields, plain
from rounds.moves.sizes import Sizes

GOAL_SECONDS = 300
# The tables count as smaller below this share of what they were.
SMALLER = 0.75
# How long they are watched: twice the goal.
WATCH_SECONDS = 600
# Keys whose arcs are asked up to when deletes are forgotten.
SAMPLE = 200
TOGETHER = 100


def measure(sizes: Sizes, directory: pathlib.Path, flags: list[str]) -> dict:
    """Writes keys, deletes them all, and watches the tables."""
    cluster = Members(directory, 3, sizes.durability, flags)
    try:
        cluster.start()
        keys = sizes.deletes
        memory.fill(cluster.entry().port, keys)
        cluster.rest()
        before = table_bytes(cluster)
        if not before:
            raise ServerFailed("nothing has left memory: more --deletes, or a smaller --memtable-bytes after --")
        crowds.send(cluster.entry(), (delete(range(first, min(first + TOGETHER, keys))) for first in range(0, keys, TOGETHER)))
        return {"deletes": keys, "before_bytes": before, **watch(cluster, before)}
    finally:
        cluster.kill()


def watch(cluster: Members, before: float) -> dict[str, float | None]:
    """In which second after the last delete the tables are smaller, and when no copy remembers it any more; nothing for what never happens."""
    begun, begun_ms = time.monotonic(), time.time() * 1000
    found: dict[str, float | None] = {"smaller_seconds": None, "purged_seconds": None}
    while None in found.values() and (now := time.monotonic() - begun) < WATCH_SECONDS:
        after = table_bytes(cluster)
        if found["smaller_seconds"] is None and after < SMALLER * before:
            found["smaller_seconds"] = now
        if found["purged_seconds"] is None and purged_until(cluster) >= begun_ms:
            found["purged_seconds"] = now
        time.sleep(1)
    cluster.rest()
    return {**found, "after_bytes": table_bytes(cluster), "memory_bytes": memory_bytes(cluster)}


def delete(numbers: range) -> list[bytes]:
    """Deletes keys, one by one."""
    return [encode((b"DEL", b"key:%012d" % number)) for number in numbers]


def table_bytes(cluster: Members) -> float:
    """What the tables of all nodes take."""
    return sum(Metrics(node.http_port).sum("annulus_table_bytes") for node in cluster.servers)


def memory_bytes(cluster: Members) -> float:
    """What all nodes have yet to write to tables."""
    return sum(Metrics(node.http_port).sum("annulus_memtable_bytes") for node in cluster.servers)


def purged_until(cluster: Members) -> float:
    """Up to when every node has forgotten deletes, in milliseconds since 1970."""
    times = []
    for node in cluster.servers:
        connection = Connection(node.port)
        told = [fields(plain(connection.call("RING", "KEY", f"key:{number:012}"))) for number in range(SAMPLE)]
        times += [one["purged-until"] for one in told]
        connection.close()
    return min(times)


def rows(found: dict) -> list[tuple[str, str, str]]:
    """What, how much, and whether that is good enough."""
    seconds, purged = found["smaller_seconds"], found["purged_seconds"]
    sizes = " MB, then ".join(f"{found[name] / 1e6:,.0f}" for name in ("before_bytes", "after_bytes"))
    is_met = seconds is not None and seconds <= GOAL_SECONDS
    what = f"{found['deletes']:,} keys with values of {memory.VALUE_BYTES} bytes are deleted on three nodes"
    return [
        (f"{what}: until their tables are a quarter smaller ({sizes} MB)", shown(seconds), f"at most {GOAL_SECONDS} s: {'met' if is_met else 'missed'}"),
        ("until no copy remembers the deletes", shown(purged), ""),
    ]


def shown(seconds: float | None) -> str:
    """A time, or that it was waited for in vain."""
    return f"more than {WATCH_SECONDS} s" if seconds is None else f"**{seconds:,.0f} s**"
