"""The loads of `bench/applications`, and what each is compared with."""

import dataclasses
from collections.abc import Iterator

KEYS = 20_000
CLIENTS = 50
LONG_PIPELINE = 1000
VALUE = "x" * 100
STRING, COUNTER, HASH, SET, SORTED = (f"{name}:__rand_int__" for name in ("key", "counter", "hash", "set", "sorted"))
TRANSFER = ("EVAL", "redis.call('DECR', KEYS[1]) return redis.call('INCR', KEYS[2])", "2", COUNTER, COUNTER)
ENQUEUE = "local id = redis.call('INCR', KEYS[1]) redis.call('HSET', 'job:' .. id, 'data', ARGV[1]) return redis.call('LPUSH', KEYS[2], id)"
PUT, INCR, HSET, SADD = ("SET", STRING, VALUE), ("INCR", COUNTER), ("HSET", HASH, "field", VALUE), ("SADD", SET, "member")

ANNULUS, VALKEY, REDIS, OTHER = "Annulus", "Valkey", "one Redis", "other build"
# Annulus with these flags.
GLOBAL, SLOT, EXACTLY_ONCE, AT_MOST_ONCE = "--ordering global", "--ordering slot", "--exactly-once-updates yes", "--exactly-once-updates no"


@dataclasses.dataclass(frozen=True)
class Load:
    """The commands of one call, and how many callers share each connection."""

    commands: list[tuple[str, ...]]
    writes: bool = True
    connections: int = 1
    callers: int = 1


@dataclasses.dataclass(frozen=True)
class Row:
    """A load on the store `ours` and on `peer`, which may get another one. The goal is the least ratio of their rates."""

    name: str
    load: Load
    goal: float | None = None
    ours: str = ANNULUS
    peer: str = VALKEY
    peer_load: Load | None = None


# BullMQ makes the commands of this one.
ADD_BULK = Load([])
CALLS = {
    "SET": Load([PUT]),
    "INCR": Load([INCR]),
    "Pipeline of six different writes": Load([HSET, ("EXPIRE", HASH, "86400"), INCR, SADD, ("ZADD", SORTED, "1", "member"), PUT]),
    "MULTI of three writes": Load([("MULTI",), HSET, INCR, SADD, ("EXEC",)]),
    "Script on two keys": Load([TRANSFER]),
    "Script with an undeclared key": Load([("EVAL", ENQUEUE, "2", "last-id", "waiting", VALUE)]),
    "MULTI of two reads": Load([("MULTI",), ("GET", STRING), ("HGETALL", HASH), ("EXEC",)], writes=False),
}
HEADLINES = [f"MULTI of three writes, {CLIENTS} clients", "MULTI of three writes, one client"]


def ordering(has_other_build: bool) -> Iterator[Row]:
    """Both orderings beside another build, or else beside each other."""
    loads = {"Pipeline of 16 SETs": [PUT] * 16, "Pipeline of 16 GETs": [("GET", STRING)] * 16, "MGET of 10 keys": [("MGET", *[STRING] * 10)]}
    for name, commands in loads.items():
        load = Load(commands, connections=CLIENTS)
        yield Row(f"{name}, {CLIENTS} clients, `{GLOBAL}`", load, 0.6, GLOBAL, OTHER if has_other_build else SLOT)
        if has_other_build:
            yield Row(f"{name}, {CLIENTS} clients, `{SLOT}`", load, 0.97, SLOT, OTHER)


def groups(has_other_build: bool) -> dict[str, list[Row]]:
    """The rows by group. The flushes come last, because the reads need data."""
    flushes = {"FLUSHALL of an empty cluster": [("FLUSHALL",)], "MSET of 10 keys, then FLUSHDB": [("MSET", *[STRING, VALUE] * 10), ("FLUSHDB",)]}
    return {
        "many": [Row(f"{name}, {CLIENTS} clients", dataclasses.replace(load, connections=CLIENTS)) for name, load in CALLS.items()],
        "one": [Row(f"{name}, one client", load) for name, load in CALLS.items()],
        "multiplexed": [Row(f"{name}, {CLIENTS} multiplexed", dataclasses.replace(load, callers=CLIENTS)) for name, load in CALLS.items()],
        "pipelines": [
            Row(f"Pipeline of {LONG_PIPELINE:,} scripts on two keys", Load([TRANSFER] * LONG_PIPELINE), peer=REDIS),
            Row(f"Pipeline of {LONG_PIPELINE:,} pairs of SET and SADD", Load([PUT, ("SADD", "index", STRING)] * LONG_PIPELINE), peer=REDIS),
            Row(f"BullMQ's addBulk of {LONG_PIPELINE:,} jobs", ADD_BULK, peer=REDIS),
        ],
        "ordering": list(ordering(has_other_build)),
        "exactly-once": [
            Row(f"INCR, {name}, `{EXACTLY_ONCE}`", Load([INCR], connections=count), None, EXACTLY_ONCE, AT_MOST_ONCE)
            for name, count in ((f"{CLIENTS} clients", CLIENTS), ("one client", 1))
        ],
        "flush": [Row(name, Load(commands), 0.05, peer=ANNULUS, peer_load=Load([PUT])) for name, commands in flushes.items()],
    }
