"""Clients that notice when a cluster falls below protocol level 2, whose guarantees an upgrade must keep throughout."""

import contextlib
import threading
import time
import uuid
from collections.abc import Callable, Iterator

from harness.contents import plain
from harness.report import expect
from harness.resp import Connection, encode

PATIENCE_SECONDS = 60
# The steps of each client before and after a change. At level 1, far fewer show writes out of order.
STEPS = 30
KEYS = 8
NEWER_COMMANDS = (
    "MSETEX 2 {0}a 1 {0}b 2 EX 900", "INCREX {0}n", "XDELEX {0}s IDS 1 1", "XACKDEL {0}s g IDS 1 1", "ZRANK {0}z m WITHSCORE",
    "HSCAN {0}h 0 NOVALUES", "XREAD STREAMS {0}s +", "CLUSTER SLOT-STATS SLOTSRANGE 0 9",
)


def pipeline(connection: Connection, lines: list[str]) -> list:
    """The replies to commands that are sent together. None may be an error."""
    connection.send(b"".join(encode(line.encode().split()) for line in lines))
    return [plain(connection.read()[1]) for _ in lines]


def write_in_order(connection: Connection, prefix: str, step: int) -> None:
    """Sets keys in different slots one after the other, and others all at once."""
    pipeline(connection, [f"SET {prefix}pipeline:{number} {step}" for number in range(KEYS)])
    pipeline(connection, ["MSET " + " ".join(f"{prefix}mset:{number} {step}" for number in range(KEYS))])


def read_in_order(connection: Connection, prefix: str, _: int) -> None:
    """A key that is written earlier and read later cannot be older, and MGET sees all of an MSET or nothing."""
    steps = [int(value or 0) for value in pipeline(connection, [f"GET {prefix}pipeline:{number}" for number in reversed(range(KEYS))])]
    expect(steps, sorted(steps), "what a pipeline reads of another, in reverse order,")
    (values,) = pipeline(connection, ["MGET " + " ".join(f"{prefix}mset:{number}" for number in range(KEYS))])
    expect(values, values[:1] * KEYS, "what MGET reads of an MSET")


def use_newer_commands(connection: Connection, prefix: str, step: int) -> None:
    """Runs one of the commands that level 1 refuses."""
    pipeline(connection, [NEWER_COMMANDS[step % len(NEWER_COMMANDS)].format(prefix)])
    expect(b"redis_version:7.4." in plain(connection.call("INFO", "server")), True, "whether INFO shows Redis 7.4")


class Probe(threading.Thread):
    """Repeats a step on one connection until the first error or wrong reply."""

    def __init__(self, port: int, step: Callable[[Connection, str, int], None], prefix: str) -> None:
        super().__init__(daemon=True)
        self.port, self.step, self.prefix = port, step, prefix
        self.steps = 0
        self.problem: str | None = None
        self.ending = threading.Event()

    def run(self) -> None:
        """Takes numbered steps."""
        try:
            with contextlib.closing(Connection(self.port, PATIENCE_SECONDS)) as connection:
                while not self.ending.wait(0.002):
                    self.step(connection, self.prefix, self.steps + 1)
                    self.steps += 1
        except (AssertionError, OSError) as problem:
            self.problem = f"{self.step.__name__} on port {self.port}: {problem}"


def wait_for_steps(probes: list[Probe]) -> None:
    """Waits until all have taken further steps; raises if one has failed."""
    deadline, goals = time.monotonic() + PATIENCE_SECONDS, [probe.steps + STEPS for probe in probes]
    while any(probe.steps < goal for probe, goal in zip(probes, goals, strict=True)):
        expect([probe.problem for probe in probes if probe.problem], [], "the list of problems")
        expect(time.monotonic() < deadline, True, "whether the clients make progress")
        time.sleep(0.02)


@contextlib.contextmanager
def probing(ports: list[int]) -> Iterator[None]:
    """Checks the order of pipelines and the newer commands through each port, from before the block until after it."""
    probes = []
    for port, next_port in zip(ports, [*ports[1:], ports[0]], strict=True):
        prefix = f"load:{uuid.uuid4().hex}:"
        probes += [Probe(port, write_in_order, prefix), Probe(next_port, read_in_order, prefix), Probe(port, use_newer_commands, prefix)]
    for probe in probes:
        probe.start()
    try:
        wait_for_steps(probes)
        yield
        wait_for_steps(probes)
    finally:
        for probe in probes:
            probe.ending.set()
        for probe in probes:
            probe.join()
    expect([probe.problem for probe in probes if probe.problem], [], "the list of problems")
