"""What `bench/machines` measures. All times and rates are emulated."""

import dataclasses

from rounds.application_rows import AT_MOST_ONCE, CALLS, EXACTLY_ONCE, HSET, INCR, PUT

# Two real cores cannot keep the caches of so many sleeping threads warm, which about doubles the CPU time of their work.
CHARGE = 0.5
# The round trip between a client and a node in its own zone.
LOCAL_TRIP_MS = 0.2
RATE = 3000
PEAK_CLIENTS = 600
MULTI = CALLS["MULTI of three writes"].commands
SCRIPT = CALLS["Script with an undeclared key"].commands


@dataclasses.dataclass(frozen=True)
class Case:
    """A load with `connections` at each node. Calls arrive at `rate` in total, or else each of a connection's `callers` repeats its call.

    `flags` are for Annulus. The goal is the greatest ratio of its median latency to Valkey's.
    """

    title: str
    commands: list[tuple[str, ...]]
    connections: int = 16
    callers: int = 1
    rate: int | None = None
    flags: str = ""
    trip_ms: float = 1
    fsync_ms: float = 1
    goal: float | None = None


@dataclasses.dataclass(frozen=True)
class Part:
    """Cases that are compared by the same figure, and the defaults of the options for them."""

    cases: dict[str, Case]
    figure: str
    slowdown: float
    rounds: int
    seconds: float
    reactors: int = 3
    nodes: tuple[str, ...] = ("3",)
    has_valkey: bool = True


LATENCY = {
    "multi": Case("MULTI of three writes", MULTI, rate=RATE, goal=0.75),
    "multiplexed-set": Case("SET from a multiplexed client", [PUT], connections=1, callers=16, goal=0.9),
    "incr": Case(f"INCR, `{AT_MOST_ONCE}`", [INCR], rate=RATE, flags=AT_MOST_ONCE),
    "incr-once": Case(f"INCR, `{EXACTLY_ONCE}`", [INCR], rate=RATE, flags=EXACTLY_ONCE, goal=0.75),
    "script": Case("Script with an undeclared key, one client per zone", SCRIPT, connections=1, goal=0.95),
    "script-busy": Case("Script with an undeclared key", SCRIPT, rate=RATE),
    "multi-fast-disk": Case("MULTI with an fsync of 0.1 ms", MULTI, rate=RATE, fsync_ms=0.1, goal=1.3),
}
PEAK = {
    "multi": Case("MULTI of three writes", MULTI, connections=PEAK_CLIENTS),
    "multi-one-key": Case("MULTI on one key", [("MULTI",), HSET, ("EXEC",)], connections=PEAK_CLIENTS),
    "incr": Case(f"INCR, `{AT_MOST_ONCE}`", [INCR], connections=PEAK_CLIENTS, flags=AT_MOST_ONCE),
    "incr-once": Case(f"INCR, `{EXACTLY_ONCE}`", [INCR], connections=PEAK_CLIENTS, flags=EXACTLY_ONCE),
}
# With one reactor, a fast network and fast disks, the nodes' CPU limits the rate, and not the number of clients.
SCALING = {"set": Case("SET", [PUT], connections=200, trip_ms=0.2, fsync_ms=0.1)}
PARTS = {
    "latency": Part(LATENCY, "p50_ms", slowdown=8, rounds=3, seconds=0.2),
    "peak": Part(PEAK, "rate", slowdown=40, rounds=3, seconds=0.3),
    "scaling": Part(SCALING, "rate", slowdown=80, rounds=11, seconds=0.2, reactors=1, nodes=("3", "4", "9", "3+3+3"), has_valkey=False),
}
