"""Latencies of GET beside flushes and compaction, and the memory of the process meanwhile.

Invariant: GETs are offered at one rate in every phase, so their latencies compare; writes are of values that do not
compress. Keys lie in the order of their hashes, so names in order are scattered, and every compaction has the whole range to
merge.
"""

import multiprocessing
import random
import re
import threading
import time

from harness.resp import Connection
from rounds.load import client, wait_quiet
from rounds.plot import text

VALUE_BYTES = 1000
WRITERS = 2
# Of each writer. A connection that is slowed down waits: it takes many to bring writes to a stop.
CONNECTIONS = 32
PIPELINE = 64
READERS = 10
POOL_BYTES = 1 << 20
PREFIX = "prs:"
PHASE_SECONDS = 20
LEAST_SECONDS = 10
EVEN_RATE = 2000
SETTLE_SECONDS = 90
GOAL = 2.0
SLACK_BYTES = 64 << 20

PHASES = {
    "flood": "writers as fast as they are let",
    "compaction": "compaction alone, after the load",
    "quiet": "quiet",
    "even": f"{EVEN_RATE * VALUE_BYTES / 1e6:.0f} MB/s of writes",
}
# Beside a flood the reactor itself is full of writes: there memory is what is judged.
JUDGED = ("compaction", "even")


def write(port, numbers, keys, rate):
    """Writes the keys of `numbers` in pipelines: at `rate` a second over one connection, or (0) as many as are taken over many."""
    pool = random.Random(numbers.start).randbytes(POOL_BYTES + VALUE_BYTES)
    connections, begun = [Connection(port, 120) for _ in range(1 if rate else CONNECTIONS)], time.monotonic()
    together = PIPELINE * len(connections)
    for first in range(0, len(numbers), together):
        starts = range(first, min(first + together, len(numbers)), PIPELINE)
        batches = [(connection, numbers[start : start + PIPELINE]) for connection, start in zip(connections, starts, strict=False)]
        for connection, batch in batches:
            connection.send(b"".join(command(number, keys, pool) for number in batch))
        if any(connection.read()[1] != ("+", b"OK") for connection, batch in batches for _ in batch):
            raise RuntimeError("a SET was refused")
        if rate:
            time.sleep(max(0.0, begun + (first + PIPELINE) / rate - time.monotonic()))


def command(number, keys, pool):
    """The SET of one key; the keys are those that the open-loop client asks for."""
    key = b"%s%012d" % (PREFIX.encode(), number % keys)
    place = number * 7919 % POOL_BYTES
    return b"*3\r\n$3\r\nSET\r\n$%d\r\n%s\r\n$%d\r\n%s\r\n" % (len(key), key, VALUE_BYTES, pool[place : place + VALUE_BYTES])


class Watch(threading.Thread):
    """Looks at the process four times a second while its block runs."""

    def __init__(self, server):
        super().__init__(daemon=True)
        self.server, self.ending = server, threading.Event()
        self.connection = Connection(server.port, 120)
        self.before = self.after = figures(self.connection)
        self.peak_bytes, self.compacting_bytes = 0, 0

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.ending.set()
        self.join()

    def run(self):
        """Looks four times a second until it is told to end."""
        while not self.ending.wait(0.25):
            self.peak_bytes = max(self.peak_bytes, self.server.resident_bytes())
            self.after = figures(self.connection)
            self.compacting_bytes = max(self.compacting_bytes, self.after["compaction_waiting_bytes"])

    def found(self):
        """What it has seen."""
        return {
            "peak_mb": self.peak_bytes / 1e6, "waiting_mb": self.compacting_bytes / 1e6,
            "stalls": self.after["write_stalls"] - self.before["write_stalls"],
            "slow_downs": self.after["write_slow_downs"] - self.before["write_slow_downs"],
        }


def numbers(connection, names):
    """Those numbers of what INFO says of the store."""
    said = connection.call("INFO", "persistence")[1].decode()
    return {name: int(re.search(rf"^{name}:(\d+)\r$", said, re.MULTILINE)[1]) for name in names}


def figures(connection):
    """The numbers that this measurement looks at, and the sum of all budgets."""
    names = ("compaction_waiting_bytes", "write_stalls", "write_slow_downs", "memtables_frozen", "log_bytes")
    said = connection.call("INFO", "memory")[1].decode()
    budgets = {name: int(limit) for name, limit in re.findall(r"^budget_(\w+):used=\d+,limit=(\d+)\r$", said, re.MULTILINE)}
    cache_bytes = budgets["memtables"] + budgets["block_cache"]
    return {**numbers(connection, names), "budget_bytes": sum(budgets.values()), "cache_bytes": cache_bytes}


def gets(server, keys, rate, seconds):
    """Latencies of GETs that are offered for so long."""
    return client("open", server.port, "get", rate, seconds, READERS, keys, VALUE_BYTES, PREFIX)


def measured(name, server, keys, rate, seconds):
    """One phase: latencies, and what the engine did meanwhile."""
    with Watch(server) as watch:
        found = gets(server, keys, rate, seconds)
    found |= {"phase": name, "seconds": seconds, **watch.found()}
    print(found, flush=True)
    return found


def writing(server, numbers, keys, rate):
    """Starts the writers; each has its share of the numbers."""
    parts = [numbers[index::WRITERS] for index in range(WRITERS)]
    writers = [multiprocessing.Process(target=write, args=(server.port, part, keys, rate // WRITERS), daemon=True) for part in parts]
    for writer in writers:
        writer.start()
    return writers


def join(writers):
    """Waits for the writers, and for nothing to be wrong with them."""
    for writer in writers:
        writer.join()
    if any(writer.exitcode for writer in writers):
        raise RuntimeError("a writer failed")


def flood(server, numbers, keys, rate):
    """The whole load as fast as it is taken. GETs come beside its second half, when most of the compaction is due."""
    begun, connection = time.monotonic(), Connection(server.port, 120)
    with Watch(server) as watch:
        writers = writing(server, numbers, keys, 0)
        while figures(connection)["log_bytes"] < len(numbers) * VALUE_BYTES // 2:
            time.sleep(0.1)
        found = measured("flood", server, keys, rate, PHASE_SECONDS)
        join(writers)
    return found | watch.found() | {"load_seconds": time.monotonic() - begun}


def measure(server, wanted_bytes, rate):
    """All phases, one after the other."""
    keys = wanted_bytes // VALUE_BYTES // 2
    # Every key twice, so that compaction has something to drop.
    phases = [flood(server, range(2 * keys), keys, rate)]
    phases.append(measured("compaction", server, keys, rate, LEAST_SECONDS))
    settle(server)
    phases.append(measured("quiet", server, keys, rate, PHASE_SECONDS))
    writers = writing(server, range(EVEN_RATE * PHASE_SECONDS), keys, EVEN_RATE)
    phases.append(measured("even", server, keys, rate, PHASE_SECONDS))
    join(writers)
    said = figures(Connection(server.port, 120))
    return {
        "rate": rate, "keys": keys, "load_mb": 2 * keys * VALUE_BYTES / 1e6, "cache_mb": said["cache_bytes"] / 1e6,
        "budget_mb": (said["budget_bytes"] + SLACK_BYTES) / 1e6, "phases": phases,
    }


def settle(server):
    """Waits until nothing is flushed or compacted."""
    connection, end = Connection(server.port, 120), time.monotonic() + SETTLE_SECONDS
    while time.monotonic() < end and any(figures(connection)[name] for name in ("compaction_waiting_bytes", "memtables_frozen")):
        time.sleep(0.5)
    wait_quiet([server])


def quiet_p99(found):
    """What the other phases are compared with."""
    return next(phase["p99_ms"] for phase in found["phases"] if phase["phase"] == "quiet")


def markdown(found):
    """The tables of latencies and of memory."""
    quiet, live_mb, cache_mb = quiet_p99(found), found["keys"] * VALUE_BYTES / 1e6, found["cache_mb"]
    lines = [
        (
            f"{found['load_mb']:,.0f} MB of values of {VALUE_BYTES} bytes that do not compress, over {WRITERS * CONNECTIONS} connections that send "
            f"{PIPELINE} at a time, taken in {found['phases'][0]['load_seconds']:.0f} s."
        ),
        f"Each key is written twice: {live_mb:,.0f} MB are alive, {live_mb / cache_mb:.0f} times the {cache_mb:.0f} MB of memtables and block cache.",
        f"{found['rate']:,} GETs a second of all keys in every phase; beside the writers it is memory that is judged.",
        "",
        (
            "| meanwhile | p50, ms | p99, ms | p99.9, ms | most, ms | p99 / quiet p99 | goal | waiting for compaction, MB "
            "| times that writes were slowed down, stopped |"
        ),
        "| --- | ---: | ---: | ---: | ---: | ---: | --- | ---: | ---: |",
    ]
    for phase in found["phases"]:
        ratio = phase["p99_ms"] / quiet
        goal = f"at most {GOAL}: {'met' if ratio <= GOAL else 'missed'}" if phase["phase"] in JUDGED else ""
        shown = " | ".join(f"{phase[figure]:.3f}" for figure in ("p50_ms", "p99_ms", "p999_ms", "max_ms"))
        held_up = f"{phase['slow_downs']:,}, {phase['stalls']:,}"
        lines.append(f"| {PHASES[phase['phase']]} | {shown} | **{ratio:.2f}** | {goal} | {phase['waiting_mb']:,.0f} | {held_up} |")
    peak, budget = max(phase["peak_mb"] for phase in found["phases"]), found["budget_mb"]
    verdict = "met" if peak <= budget else "missed"
    lines += ["", f"Resident memory: {peak:,.0f} MB at most, of {budget:,.0f} MB (the sum of all budgets and {SLACK_BYTES >> 20} MB): {verdict}."]
    return "\n".join(lines) + "\n"


def svg(found):
    """A bar for the p99 of each phase, on one scale."""
    left, width, top, row = 260, 420, 44, 26
    most = max(phase["p99_ms"] for phase in found["phases"])
    limit = left + width * min(1.0, GOAL * quiet_p99(found) / most)
    height = top + row * len(found["phases"]) + 16
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{left + width + 90}" height="{height}" font-family="sans-serif" font-size="12">',
        f'<rect width="{left + width + 90}" height="{height}" fill="#ffffff"/>',
        text(12, 22, f"p99 of GET in ms; the line is {GOAL:g} times the quiet one", "bold"),
        f'<line x1="{limit:.1f}" x2="{limit:.1f}" y1="{top - 12}" y2="{height - 12}" stroke="#8a8a8a"/>',
    ]
    for index, phase in enumerate(found["phases"]):
        y = top + row * index
        length = width * phase["p99_ms"] / most
        lines.append(text(12, y + 12, PHASES[phase["phase"]]))
        lines.append(f'<rect x="{left}" y="{y}" width="{length:.1f}" height="16" fill="#3a6ea5"/>')
        lines.append(text(left + length + 8, y + 12, f"{phase['p99_ms']:.2f}"))
    return "\n".join([*lines, "</svg>", ""])
