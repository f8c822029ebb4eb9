"""How soon a busy cluster gets a node: `annulus local --scale 3..6`, whose load becomes three times as much.

Each node is to get along with a tenth of a core: then the machine has room for all nodes and clients, and does not decide itself how
busy they are. The rate that is three times the usual one is found first, by the processor time that it takes.
"""

import contextlib
import pathlib
import subprocess
import time
from collections.abc import Callable, Iterator

from harness.servers import AnnulusLocal, ServerFailed, answers_get, free_ports
from rounds import load
from rounds.moves.members import Metrics, call, fields, plain
from rounds.moves.sizes import Sizes

LEAST, MOST = 3, 6
PERCENT = 10
# A node is added above 70 %.
BUSY = 0.9
# The load is a mean of the last minute.
EVEN_SECONDS = 70
PROBE_SECONDS = 6
PROBES = 3
FIRST_RATE = 1_500
PATIENCE_SECONDS = 600
# From three times the load to the decision, and from there to the first arcs.
GOALS = {"decided_seconds": 240, "served_seconds": 20}


class Scaled(AnnulusLocal):
    """A cluster that has as many nodes as its load takes."""

    def __init__(self, directory: pathlib.Path, sizes: Sizes, flags: list[str]) -> None:
        super().__init__(directory, LEAST, sizes.durability)
        self.ports, self.flags = free_ports(MOST), flags
        self.port = self.ports[0]

    def command(self) -> list[str]:
        """From the fewest nodes to the most."""
        command = super().command()
        command[command.index("--nodes") : command.index("--port")] = ["--scale", f"{LEAST}..{MOST}"]
        return [*command, "--autoscale-cpu-percent", str(PERCENT), *self.flags]

    def answers(self) -> bool:
        """Whether the first nodes answer."""
        return all(answers_get(port) for port in self.ports[:LEAST])

    def busy_seconds(self) -> float:
        """Processor time of the first nodes."""
        return sum(Metrics(port + 2_000).sum("process_cpu_seconds_total") for port in self.ports[:LEAST])

    def ring(self, *words: str) -> dict:
        """What the first node answers to RING."""
        return fields(plain(call(self.port, "RING", *words)))

    def wait(self, what: str, look: Callable[[], float | None]) -> float:
        """Waits until `look` finds something."""
        end = time.monotonic() + PATIENCE_SECONDS
        while (found := look()) is None:
            if time.monotonic() > end:
                raise ServerFailed(f"{what} takes longer than {PATIENCE_SECONDS} s: {self.ring('SCALE')}")
            time.sleep(0.2)
        return found

    def decided_ms(self, since_ms: float) -> float | None:
        """When it was decided that there are to be more nodes."""
        decisions = fields(self.ring("SCALE")["decisions"])
        return next((one["at-ms"] for one in decisions if one["says"].startswith("add ") and one["at-ms"] >= since_ms), None)

    def served_ms(self, since_ms: float) -> float | None:
        """When the first arc had gone to another node."""
        ended = fields(self.ring("MOVES")["ended"])
        return min((one["ended-ms"] for one in ended if one["how"] == "arrived" and one["ended-ms"] >= since_ms), default=None)


@contextlib.contextmanager
def offered(cluster: Scaled, rate: int) -> Iterator[None]:
    """GETs at this rate while the block runs, a third of them by way of each of the first nodes."""
    words = [PATIENCE_SECONDS * 3, load.CONNECTIONS, load.KEYS, load.VALUE_BYTES, "key:"]
    commands = [[load.PROGRAM, "open", port, "get", rate // LEAST, *words] for port in cluster.ports[:LEAST]]
    clients = [subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL) for command in commands]
    try:
        yield
        if any(client.poll() is not None for client in clients):
            raise ServerFailed("a client has ended before its time")
    finally:
        for client in clients:
            client.kill()
            client.wait()


def find_rate(cluster: Scaled) -> int:
    """The rate that takes nearly all of the processor time that the nodes are to get along with."""
    rate, limit = FIRST_RATE, LEAST * PERCENT / 100 * BUSY
    for _ in range(PROBES):
        with offered(cluster, rate):
            time.sleep(1)
            before, begun = cluster.busy_seconds(), time.monotonic()
            time.sleep(PROBE_SECONDS)
            used = (cluster.busy_seconds() - before) / (time.monotonic() - begun)
        print(f"{rate:,} GETs a second take {used:.2f} cores, and are to take {limit:.2f}", flush=True)
        rate = int(rate * min(2.0, limit / used))
    return rate


def measure(sizes: Sizes, directory: pathlib.Path, flags: list[str]) -> dict:
    """A third of the load for a while, then all of it until there is a node more."""
    cluster = Scaled(directory, sizes, flags)
    cluster.start()
    try:
        load.fill(cluster.port)
        rate = find_rate(cluster)
        with offered(cluster, rate // 3):
            time.sleep(EVEN_SECONDS)
        begun_ms = time.time() * 1000
        with offered(cluster, rate):
            decided_ms = cluster.wait("the decision to add a node", lambda: cluster.decided_ms(begun_ms))
            served_ms = cluster.wait("the first arc", lambda: cluster.served_ms(decided_ms))
        return {
            "rate": rate, "nodes": cluster.ring()["nodes"],
            "decided_seconds": (decided_ms - begun_ms) / 1000, "served_seconds": (served_ms - decided_ms) / 1000,
        }
    finally:
        cluster.stop()


def rows(found: dict) -> list[tuple[str, str, str]]:
    """What, how much, and whether that is good enough."""

    def row(what: str, figure: str) -> tuple[str, str, str]:
        seconds, goal = found[figure], GOALS[figure]
        return what, f"**{seconds:,.0f} s**", f"at most {goal} s: {'met' if seconds <= goal else 'missed'}"

    return [
        row(f"`annulus local --scale {LEAST}..{MOST}`, three times as many GETs from one moment to the next: until more nodes are wanted", "decided_seconds"),
        row("from there until the first keys are served by a new one", "served_seconds"),
    ]
