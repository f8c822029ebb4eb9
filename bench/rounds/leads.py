"""What the lead of an arc costs: taking over from one that was killed, and scripts that go by way of its journal."""

import contextlib
import statistics
import subprocess
import time

from harness.callers import KINDS, calling
from harness.resp import Connection
from harness.servers import ServerFailed
from rounds import load
from rounds.trios import AnnulusTrio

# Each node leads some of them.
COUNTERS = 60
TAKEOVER_GOAL_MS = 10
FAILOVER_GOAL_MS = 500
MOVE = "redis.call('decr', KEYS[1]) return redis.call('incr', KEYS[2])"
# What is told of a load, its connections, requests, the two keys, and their database. All keys of database 16 are in one slot.
SCRIPTS = [
    ("one client", 1, 1_000, ("from", "to"), 16),
    ("50 clients, all on the same two keys", 50, 10_000, ("from", "to"), 16),
    ("50 clients, all on the same two keys in different slots", 50, 10_000, ("from", "to"), 0),
    ("50 clients, on 20,000 keys", 50, 10_000, ("from:__rand_int__", "to:__rand_int__"), 16),
]


def count_each(connection: Connection) -> list[float]:
    """Milliseconds of an INCR of each counter, none of which may fail."""
    took = []
    for counter in range(COUNTERS):
        begun = time.perf_counter()
        reply = connection.call("INCR", f"counter:{counter}")
        took.append((time.perf_counter() - begun) * 1000)
        if reply[0] != ":":
            raise ServerFailed(f"an INCR that was not under way got {reply}")
    return took


def take_over(trio: AnnulusTrio, number: int) -> dict[str, float]:
    """Kills a node between two commands of a client of another one."""
    victim = trio.victim(number)
    with contextlib.closing(Connection(trio.ports(victim)[1])) as connection:
        count_each(connection)
        load.wait_quiet([trio])
        usual = count_each(connection)
        victim.kill()
        after = count_each(connection)
    trio.mourn(victim)
    return {"usual_ms": statistics.median(usual), "slowest_ms": max(after)}


def fail_over(trio: AnnulusTrio, number: int) -> dict[str, dict[str, float]]:
    """Kills a node while clients of the others have updates and transactions in flight. Returns the figures by kind of call."""
    victim = trio.victim(number)
    with calling(trio.ports(victim)[1:], KINDS) as callers:
        victim.kill()
    trio.mourn(victim)
    by_kind = {kind: [caller for caller in callers if caller.kind == kind] for kind in KINDS}
    return {
        kind: {"slowest_ms": 1000 * max(caller.slowest_seconds for caller in some), "failed": sum(len(caller.errors) for caller in some)}
        for kind, some in by_kind.items()
    }


def script(trio: AnnulusTrio, connections: int, requests: int, keys: tuple[str, str], database: int) -> dict[str, float] | None:
    """Rate and CPU of a script that changes two keys; `None` if the build refuses it, as older ones do across slots."""
    with contextlib.closing(Connection(trio.entry().port)) as connection:
        connection.call("SELECT", database)
        kind, reply = connection.call("EVAL", MOVE, 2, *keys)
    if kind == "-" and reply.startswith(b"CROSSSLOT"):
        return None
    load.wait_quiet([trio])
    flags = ["-p", trio.entry().port, "-c", connections, "-n", requests, "-r", 10_000, "--dbnum", database, "-q"]
    before, begun = trio.cpu_seconds(), time.perf_counter()
    subprocess.run(["redis-benchmark", *map(str, flags), "EVAL", MOVE, "2", *keys], capture_output=True, check=True)
    return {"rate": requests / (time.perf_counter() - begun), "cpu_us": (trio.cpu_seconds() - before) * 1e6 / requests}


def markdown(found: dict) -> str:
    """The table of one build."""

    def median(rounds: list[dict[str, float]], figure: str) -> float:
        return statistics.median(one[figure] for one in rounds)

    kills = found["takeovers"]
    slowest = [one["slowest_ms"] for one in kills]
    verdict = "met" if statistics.median(slowest) <= TAKEOVER_GOAL_MS else "missed"
    lines = [
        f"| three nodes, `sync`; medians of {len(kills)} rounds | | goal |",
        "| --- | ---: | --- |",
        f"| INCR of one client | {median(kills, 'usual_ms'):.1f} ms |  |",
        (f"| the slowest of {COUNTERS} right after a node was killed, the ledger's syncs included; none fails "
         f"| **{statistics.median(slowest):.1f} ms** ({min(slowest):.1f} - {max(slowest):.1f}) | at most {TAKEOVER_GOAL_MS} ms: {verdict} |"),
    ]
    for kind, rounds in found["failovers"].items():
        worst, failed = max(one["slowest_ms"] for one in rounds), sum(one["failed"] for one in rounds)
        goal = f"at most {FAILOVER_GOAL_MS} ms: {'met' if worst <= FAILOVER_GOAL_MS else 'missed'}"
        lines.append(f"| the slowest {kind} of all rounds when a node is killed under load | {worst:.0f} ms; {failed} failed | {goal} |")
    for name, rounds in found["scripts"].items():
        figures = "refused" if None in rounds else f"{median(rounds, 'rate'):,.0f} a second, {median(rounds, 'cpu_us'):.0f} us of CPU"
        lines.append(f"| a script that changes two keys: {name} | {figures} |  |")
    return "\n".join(lines) + "\n"
