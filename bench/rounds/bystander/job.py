"""One heavy request at one size: what a case needs to send it, and what is measured meanwhile."""

import contextlib
import dataclasses
import itertools
import time
from collections.abc import Iterable, Iterator

from harness.servers import Annulus
from rounds import load
from rounds.bystander import traffic
from rounds.bystander.cluster import Client, Cluster, Command, Error, Reply, request
from rounds.moves.members import Metrics

BACKGROUND_SECONDS = 0.5
LOOK_SECONDS = 0.2
# Replicas may work on after the reply. That is over when the nodes use less than this many cores beyond their background.
QUIET_CORES = 0.15


class Failed(Exception):
    """A reply or an effect is not as it should be."""


@dataclasses.dataclass
class Figures:
    """What one job has measured."""

    result: str = "ok"
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    peak_bytes: int = 0
    reruns: int = 0
    bystander: traffic.Tally = dataclasses.field(default_factory=traffic.Tally)


def expect(found: Reply, wanted: Reply) -> None:
    """Fails with the first difference."""
    if found == wanted:
        return
    if isinstance(found, list) and isinstance(wanted, list) and len(found) == len(wanted):
        different = [pair for pair in zip(found, wanted, strict=True) if pair[0] != pair[1]]
        try:
            expect(*different[0])
        except Failed as first:
            raise Failed(f"{len(different)} of {len(found)}: {first}") from None
    raise Failed(found if isinstance(found, Error) else f"{found!r:.80} instead of {wanted!r:.80}")


class Job:
    """The full size runs in database 0, beside the bystander. A tenth runs alone in database 1, for its CPU time."""

    def __init__(self, cluster: Cluster, scale: float, is_full: bool, timeout: float) -> None:
        self.cluster, self.is_full, self.timeout = cluster, is_full, timeout
        self.scale, self.database = (scale, 0) if is_full else (scale / 10, 1)
        self.figures, self.clients = Figures(), contextlib.ExitStack()

    def size(self, full: int) -> int:
        """This job's share of a number."""
        return max(1, round(full * self.scale))

    def keys(self, prefix: str, full: int) -> list[str]:
        """This job's share of so many keys."""
        return [f"{prefix}:{number}" for number in range(self.size(full))]

    def connect(self, node: Annulus | None = None) -> Client:
        """A connection that lasts until `clients` is closed."""
        client = self.clients.enter_context(contextlib.closing(Client((node or self.cluster.nodes[0]).port, self.timeout)))
        expect(client.call("SELECT", self.database), b"OK")
        return client

    def store(self, commands: Iterable[Command], together: int = 1) -> None:
        """Writes data, in pipelines that are ordered only within a slot, which is faster."""
        client, commands = self.connect(), iter(commands)
        expect(client.call("CONSISTENCY", "ORDERING", "SLOT"), b"OK")
        while batch := list(itertools.islice(commands, together)):
            for reply in client.exchange(request(batch), len(batch)):
                if isinstance(reply, Error):
                    raise Failed(f"while storing the data: {reply}")

    def is_refused(self, reply: Reply, limit: str) -> bool:
        """Whether a reply is the error of a documented limit. The case must then check that there was no effect."""
        is_refused = isinstance(reply, Error) and limit in reply
        if is_refused:
            self.figures.result = f"refused: {limit}"
        return is_refused

    def timed(self, client: Client, commands: list[Command]) -> list[Reply]:
        """Measures one pipeline."""
        data = request(commands)
        with self.measured():
            return client.exchange(data, len(commands))

    @contextlib.contextmanager
    def measured(self) -> Iterator[None]:
        """Measures the block, and what the nodes do for it afterwards. The CPU time of the background is subtracted."""
        cluster, figures = self.cluster, self.figures
        load.wait_quiet(cluster.alive(), LOOK_SECONDS)
        reruns = self.reruns()
        beside = traffic.standing_by(cluster.ports(), self.timeout, lambda tally: setattr(figures, "bystander", tally))
        with beside if self.is_full else contextlib.nullcontext():
            time.sleep(LOOK_SECONDS if self.is_full else 0)
            background = self.cores(BACKGROUND_SECONDS)
            cluster.take_peak_bytes()
            cpu, begun = cluster.cpu_seconds(), time.monotonic()
            try:
                yield
            finally:
                ended = time.monotonic()
                while self.cores(LOOK_SECONDS) > background + QUIET_CORES and time.monotonic() < ended + self.timeout:
                    pass
                figures.seconds, figures.peak_bytes = ended - begun, cluster.take_peak_bytes()
                figures.cpu_seconds = max(0.0, cluster.cpu_seconds() - cpu - background * (time.monotonic() - begun))
        figures.reruns = max(0, self.reruns() - reruns)

    def cores(self, seconds: float) -> float:
        """How many cores the nodes use, over so long."""
        cpu, begun = self.cluster.cpu_seconds(), time.monotonic()
        time.sleep(seconds)
        return (self.cluster.cpu_seconds() - cpu) / (time.monotonic() - begun)

    def reruns(self) -> int:
        """How often the nodes have run a transaction again."""
        return round(sum(Metrics(node.http_port).sum("annulus_transaction_reruns_total") for node in self.cluster.alive()))
