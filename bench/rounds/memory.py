"""Resident memory with many keys, and the time from `kill -9` until the first answered GET."""

import random
import time

from harness.resp import Connection
from harness.servers import Annulus
from rounds.load import wait_quiet

VALUE_BYTES = 100
BATCH = 10_000
POOL_BYTES = 1 << 20


def measure(server, keys):
    """Fills a new server, and reads memory before and after a restart."""
    server.start()
    try:
        filled = fill(server.port, keys)
        wait_quiet([server])
        resident = server.resident_bytes()
        server.kill()
        begin = time.monotonic()
        server.start()
        restart = time.monotonic() - begin
        check(server, keys)
        wait_quiet([server])
        return {
            "keys": keys, "fill_seconds": filled, "resident_mb": resident / 1e6, "restart_seconds": restart,
            "resident_after_restart_mb": server.resident_bytes() / 1e6,
        }
    finally:
        server.kill()


def fill(port, keys):
    """Writes the keys (16 bytes each) with values that do not compress; returns the seconds it took."""
    pool = random.Random(1).randbytes(POOL_BYTES + VALUE_BYTES)
    connection, begin = Connection(port, 300), time.monotonic()
    for start in range(0, keys, BATCH):
        numbers = range(start, min(start + BATCH, keys))
        connection.send(b"".join(command(number, pool) for number in numbers))
        receive(connection, 5 * len(numbers))
    connection.close()
    return time.monotonic() - begin


def command(number, pool):
    """The SET of one key."""
    place = number * 7919 % POOL_BYTES
    return b"*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$%d\r\n%s\r\n" % (number, VALUE_BYTES, pool[place : place + VALUE_BYTES])


def receive(connection, count):
    """Receives that many bytes, which must all be `+OK` lines."""
    while count:
        data = connection.stream.recv(min(count, 1 << 16))
        if not data or b"-" in data:
            raise RuntimeError(f"a SET was answered {data[:200]!r}")
        count -= len(data)


def check(server, keys):
    """The first key is there. On Annulus so is the last, and the count is right: Valkey at `everysec` may lose its last writes."""
    connection, is_ours = Connection(server.port, 60), isinstance(server, Annulus)
    for number in (0, keys - 1) if is_ours else (0,):
        if len(connection.call("GET", b"key:%012d" % number)[1] or b"") != VALUE_BYTES:
            raise RuntimeError(f"key {number} is gone after the restart of {server.name}")
    if is_ours and connection.call("DBSIZE") != (":", keys):
        raise RuntimeError(f"DBSIZE after the restart is {connection.call('DBSIZE')}")
    connection.close()


def markdown(sizes):
    """The table of all sizes. Each is a list of the stores' figures: ours, then the peers'."""
    names = [one["store"] for one in sizes[0]]
    lines = [
        "Keys of 16 bytes, values of 100 bytes that do not compress, `everysec`. Restart: from `kill -9` until a GET is answered.",
        "",
        f"| keys | figure | {' | '.join(names)} | {' | '.join(f'ratio to {name}' for name in names[1:])} | goal beside {names[1]} |",
        f"| ---: | --- |{' ---: |' * (2 * len(names) - 1)} --- |",
    ]
    for ours, *others in sizes:
        for figure, title, goal in FIGURES:
            ratios = [ours[figure] / other[figure] for other in others]
            verdict = "" if goal is None else f"at most {goal}: {'met' if ratios[0] <= goal else 'missed'}"
            cells = [*(f"{one[figure]:,.2f}" for one in (ours, *others)), *(f"**{ratio:.2f}**" for ratio in ratios)]
            lines.append(f"| {ours['keys']:,} | {title} | {' | '.join(cells)} | {verdict} |")
    return "\n".join(lines) + "\n"


FIGURES = [
    ("resident_mb", "resident memory, MB", 0.4),
    ("resident_after_restart_mb", "resident memory after the restart, MB", None),
    ("restart_seconds", "restart, s", 0.15),
    ("fill_seconds", "fill over one connection, s", None),
]
