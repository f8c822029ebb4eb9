"""Writes a lot to a cluster, as fast as it takes that.

Invariant: each key is written once, with a value that does not compress. What is refused, as while merges are behind, is written again.
"""

import multiprocessing
import random
import time

from harness.resp import Connection
from rounds import pressure
from rounds.moves.members import Members

KEY_BYTES = 16
PAIR_BYTES = KEY_BYTES + pressure.VALUE_BYTES
WRITERS = 2
# Of each writer, and what each connection sends at once.
CONNECTIONS = 8
PIPELINE = 64
# How often in a row the same keys may be refused, and the pause after it.
PATIENCE = 30
PAUSE_SECONDS = 1


def fill(cluster: Members, total_bytes: int) -> int:
    """Writes so many bytes of keys and values; how many keys that are. Flushes and merges are over then."""
    keys, begun = total_bytes // PAIR_BYTES, time.monotonic()
    parts = [range(keys)[index::WRITERS] for index in range(WRITERS)]
    writers = [multiprocessing.Process(target=write, args=(cluster.entry().port, part, keys), daemon=True) for part in parts]
    for writer in writers:
        writer.start()
    pressure.join(writers)
    written = time.monotonic()
    cluster.rest()
    print(f"{total_bytes / 1e6:,.0f} MB written in {written - begun:.0f} s, at rest after {time.monotonic() - written:.0f} s more", flush=True)
    return keys


def write(port: int, numbers: range, keys: int) -> None:
    """Writes the keys of `numbers`, some pipelines at a time."""
    pool = random.Random(numbers.start).randbytes(pressure.POOL_BYTES + pressure.VALUE_BYTES)
    connections, together = [Connection(port, 120) for _ in range(CONNECTIONS)], PIPELINE * CONNECTIONS
    for connection in connections:
        connection.call("CONSISTENCY", "ORDERING", "SLOT")
    for first in range(0, len(numbers), together):
        left, refused = list(numbers[first : first + together]), 0
        while left := send(connections, left, (keys, pool)):
            refused += 1
            if refused > PATIENCE:
                raise RuntimeError(f"{len(left)} SETs were refused {refused} times")
            time.sleep(PAUSE_SECONDS)


def send(connections: list[Connection], numbers: list[int], data: tuple[int, bytes]) -> list[int]:
    """Writes these keys over all connections at once; those that were refused."""
    batches = [(connection, numbers[index :: len(connections)]) for index, connection in enumerate(connections)]
    for connection, batch in batches:
        connection.send(b"".join(pressure.command(number, *data) for number in batch))
    return [number for connection, batch in batches for number in batch if connection.read()[1] != ("+", b"OK")]
