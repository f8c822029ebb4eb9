"""Clients that never retry, and whose calls increment counters, so that an audit finds each call that was lost or repeated."""

import contextlib
import itertools
import threading
import time
import uuid
from collections.abc import Iterable, Iterator

from harness.report import expect
from harness.resp import Connection, encode
from harness.servers import ServerFailed
from harness.workloads import call

# Enough for each node to lead some.
COUNTERS = 20
PATIENCE_SECONDS = 30
SCRIPT = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end"
# The commands of each kind of call. `{0}` and `{1}` are counters in different slots.
TRANSACTIONS = {
    "script on one key": [("EVAL", SCRIPT, "1", "{0}")],
    "script on two keys": [("EVAL", SCRIPT, "2", "{0}", "{1}")],
    "MULTI": [("MULTI",), ("INCR", "{0}"), ("INCR", "{1}"), ("EXEC",)],
}
UPDATES = {"INCR": [("INCR", "{0}")]}
KINDS = UPDATES | TRANSACTIONS


class Caller(threading.Thread):
    """Makes one kind of call on one connection, without pauses."""

    def __init__(self, port: int, kind: str) -> None:
        super().__init__(daemon=True)
        self.kind = kind
        self.connection = Connection(port, PATIENCE_SECONDS)
        width = sum(word.startswith("{") for command in KINDS[kind] for word in command)
        # The number of acknowledged calls by their keys.
        self.acknowledged = {tuple(uuid.uuid4().hex for _ in range(width)): 0 for _ in range(COUNTERS)}
        self.errors: list[str] = []
        self.slowest_seconds = 0.0
        self.ending = threading.Event()

    def run(self) -> None:
        """Calls until it is told to end or loses its connection."""
        try:
            for keys in itertools.cycle(list(self.acknowledged)):
                if self.ending.is_set():
                    return
                self.call(keys)
        except OSError as error:
            self.errors.append(f"{self.kind}: {error}")

    def call(self, keys: tuple[str, ...]) -> None:
        """Increments these counters."""
        commands, begun = KINDS[self.kind], time.monotonic()
        self.connection.send(b"".join(encode([word.format(*keys).encode() for word in command]) for command in commands))
        lines = b"".join(self.connection.read()[0] for _ in commands).splitlines()
        self.slowest_seconds = max(self.slowest_seconds, time.monotonic() - begun)
        if errors := [line for line in lines if line.startswith((b"-", b"*-1"))]:
            self.errors.append(f"{self.kind}: {errors[0].decode()}")
        else:
            self.acknowledged[keys] += 1

    def audit(self, connection: Connection) -> None:
        """Raises unless each counter equals its acknowledged calls."""
        for keys, count in self.acknowledged.items():
            expect([int(value or 0) for _, value in call(connection, "MGET", *keys)], [count] * len(keys), f"the counters of a {self.kind}")


def wait_for_progress(callers: list[Caller]) -> None:
    """Waits until each counter is incremented twice. The first call may have begun earlier."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    for caller, before in [(caller, dict(caller.acknowledged)) for caller in callers]:
        while any(caller.acknowledged[keys] < count + 2 for keys, count in before.items()):
            if time.monotonic() > deadline or not caller.is_alive():
                raise ServerFailed(f"no progress of a {caller.kind}; last errors: {caller.errors[-2:]}")
            time.sleep(0.02)


@contextlib.contextmanager
def calling(ports: list[int], kinds: Iterable[str]) -> Iterator[list[Caller]]:
    """Runs a caller of each kind on each port, from before the block until all have made progress after it."""
    callers = [Caller(port, kind) for kind in kinds for port in ports]
    for caller in callers:
        caller.start()
    try:
        wait_for_progress(callers)
        for caller in callers:
            caller.slowest_seconds = 0.0
        yield callers
        wait_for_progress(callers)
    finally:
        for caller in callers:
            caller.ending.set()
        for caller in callers:
            caller.join()
            caller.connection.close()
