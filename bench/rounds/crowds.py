"""Many elements: the memory that they take in many sets, and one collection that grows."""

import collections
import itertools
import time
from collections.abc import Callable, Iterator

from harness.resp import Connection, encode
from harness.servers import Server
from rounds import load, pressure

MEMBERS, OF_EACH = 10_000_000, 1_000
MEMORY_GOAL = 0.4
JOBS = 1_000_000
JOB_BYTES = 400
PARTS = 10
# Elements that are sent together, and commands that may be under way.
TOGETHER, AHEAD = 100, 400
MOST_REPEATED = 30
# With these a set outgrows memory at once, so that what its size costs is told from what the disk costs.
LITTLE_MEMORY = ("--memtable-bytes=4MB", "--cache-bytes=8MB")


def resident(server: Server, members: int) -> float:
    """Megabytes with so many members in sets of a thousand."""
    server.start()
    try:
        send(server, (sadd(b"set:%08d" % (first // OF_EACH), range(first, first + OF_EACH)) for first in range(0, members, OF_EACH)))
        load.wait_quiet([server])
        return server.resident_bytes() / 1e6
    finally:
        server.kill()


def grow(server: Server, name: str, elements: int, request: Callable[[range], list[bytes]]) -> dict:
    """Fills one collection in ten parts: what each costs the server, and the most memory meanwhile."""
    server.start()
    try:
        budget = pressure.figures(Connection(server.port, 120))["budget_bytes"] + pressure.SLACK_BYTES
        costs, begun, part, busy = [], time.monotonic(), elements // PARTS, 0
        with pressure.Watch(server) as watch:
            for first in range(0, elements, part):
                before = server.cpu_seconds()
                busy += send(server, (request(range(start, start + TOGETHER)) for start in range(first, first + part, TOGETHER)))
                costs.append(server.cpu_seconds() - before)
        seconds = time.monotonic() - begun
        memory = {"peak_mb": watch.found()["peak_mb"], "budget_mb": budget / 1e6}
        return {"name": name, "elements": elements, "seconds": seconds, "cpu_seconds": costs, "busy": busy, **memory}
    finally:
        server.kill()


def large(make: Callable[..., Server], scale: float) -> list[dict]:
    """One set of ten million members, as many keys, and a list and a stream of a million jobs, each on a server of its own: `make(name, *flags)`."""
    return [
        large_set(make("set"), int(MEMBERS * scale)),
        {**large_set(make("cold", *LITTLE_MEMORY), int(MEMBERS * scale)), "name": "the same with memtables of 4 MB, a cache of 8 MB"},
        grow(make("keys"), "for comparison: a key for each member", int(MEMBERS * scale), msetnx),
        grow(make("list"), f"a list, jobs of {JOB_BYTES} bytes", int(JOBS * scale), lpush),
        grow(make("stream"), f"a stream, jobs of {JOB_BYTES} bytes", int(JOBS * scale), xadd),
    ]


def large_set(server: Server, members: int) -> dict:
    """One set of so many members."""
    return grow(server, "a set, members of 16 bytes", members, lambda numbers: sadd(b"all", numbers))


def sadd(key: bytes, numbers: range) -> list[bytes]:
    """Adds members of 16 bytes to a set, all at once."""
    return [encode((b"SADD", key, *(b"member%010d" % number for number in numbers)))]


def msetnx(numbers: range) -> list[bytes]:
    """Sets keys of 16 bytes that are not there, all at once, to nothing."""
    return [encode((b"MSETNX", *(word for number in numbers for word in (b"member%010d" % number, b""))))]


def lpush(numbers: range) -> list[bytes]:
    """Adds jobs to a list, one by one."""
    return [encode((b"LPUSH", b"jobs", b"%0*d" % (JOB_BYTES, number))) for number in numbers]


def xadd(numbers: range) -> list[bytes]:
    """Adds jobs to a stream, one by one."""
    return [encode((b"XADD", b"jobs", b"*", b"job", b"%0*d" % (JOB_BYTES, number))) for number in numbers]


def send(server: Server, pipelines: Iterator[list[bytes]]) -> int:
    """Sends commands that are answered with numbers or ids, some ahead of their replies; how often one was answered BUSY and sent again."""
    connection = Connection(server.port, 300)
    waiting, repeated = collections.deque(), 0
    with connection.stream.makefile("rb") as replies:
        for commands in itertools.chain(pipelines, [[]]):
            connection.send(b"".join(commands))
            waiting.extend(commands)
            while len(waiting) > (AHEAD if commands else 0):
                command, reply = waiting.popleft(), replies.readline()
                if reply.startswith(b"-BUSY") and repeated < MOST_REPEATED:
                    repeated += 1
                    connection.send(command)
                    waiting.append(command)
                elif reply.startswith(b"$"):
                    replies.readline()
                elif not reply.startswith(b":"):
                    raise RuntimeError(f"answered {reply!r}")
    connection.close()
    return repeated
