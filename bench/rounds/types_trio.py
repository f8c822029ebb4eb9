"""Changes of small collections on three nodes, beside SET on the same nodes."""

import functools
import pathlib

from rounds import load, types_rows
from rounds.trios import AnnulusTrio

GOAL = 0.7
KEYS = 20_000
REQUESTS = 20_000
# Every command writes: each `__rand_int__` is drawn anew.
LOADS = {
    "SET": ("SET", "string:__rand_int__", "__rand_int__"),
    "HSET": ("HSET", "hash:__rand_int__", "field", "__rand_int__"),
    "ZADD": ("ZADD", "sorted:__rand_int__", "__rand_int__", "member"),
}


def run(directory: pathlib.Path, flags: list[str], scale: float, rounds: int) -> list[dict]:
    """A row for HSET and one for ZADD, in which SET of the same round is the peer."""
    requests, trio = int(REQUESTS * scale), AnnulusTrio(directory, "sync", flags)
    try:
        trio.start()
        # The first change in an arc elects its lead.
        send("HSET", requests // 5, trio)
        found = []
        for number in range(1, rounds + 1):
            names = list(LOADS)[:: 1 if number % 2 else -1]
            found.append({name: load.measure(trio, [], requests, functools.partial(send, name, requests)) for name in names})
    finally:
        trio.kill()
    return [{"name": name, "goal": GOAL, "rounds": [{"ours": one[name], "peer": one["SET"]} for one in found]} for name in ("HSET", "ZADD")]


def send(name: str, requests: int, trio: AnnulusTrio) -> dict:
    """One load, through one node."""
    return types_rows.benchmark(trio.entry().port, requests, 1, "-r", str(KEYS), *LOADS[name])
