"""Changes of small collections on three nodes, beside SET on the same nodes."""

import functools
import pathlib
import statistics

from rounds import load, types_rows
from rounds.trios import AnnulusTrio

GOAL = 0.7
KEYS = 20_000
REQUESTS = 8_000
LOOK_SECONDS = 0.1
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
        # The first change in an arc elects its lead, and the first one of a key makes it.
        for name in LOADS:
            send(name, 3 * KEYS, trio)
        found = [run_round(trio, requests, number) for number in range(rounds)]
    finally:
        trio.kill()
    return [{"name": name, "goal": GOAL, "rounds": [{"ours": one[name], "peer": one["SET"]} for one in found]} for name in ("HSET", "ZADD")]


def run_round(trio: AnnulusTrio, requests: int, number: int) -> dict[str, dict]:
    """Each load several times, in an order that changes."""
    turns = {name: [] for name in LOADS}
    for turn in range(types_rows.TURNS):
        for name in list(LOADS)[:: 1 if (number + turn) % 2 else -1]:
            turns[name].append(load.measure(trio, [], requests, functools.partial(send, name, requests), LOOK_SECONDS))
    return {
        name: {"rate": statistics.harmonic_mean(one["rate"] for one in found), "cpu_us": statistics.mean(one["cpu_us"] for one in found)}
        for name, found in turns.items()
    }


def send(name: str, requests: int, trio: AnnulusTrio) -> dict:
    """One load, through one node."""
    return types_rows.benchmark(trio.entry().port, requests, 1, "-r", str(KEYS), *LOADS[name])
