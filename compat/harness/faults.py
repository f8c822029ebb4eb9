"""Nodes that can be killed, frozen, cut off from each other and given a slow disk. Call `networks.enter` first.

Each fault takes its victim and all nodes, and lasts for a `with` block.
"""

import contextlib
import pathlib
import random
import signal
import subprocess
from collections.abc import Iterator

from harness.networks import Network
from harness.nodes import Node
from harness.resp import Connection
from harness.servers import ServerFailed
from harness.workloads import call

SLOW_DISK_SOURCE = pathlib.Path(__file__).with_name("slow_disk.c")
FLIPPED_BITS = 32
# Smaller SSTables may have no block that a read needs.
MIN_DAMAGED_BYTES = 256 << 10


class FallibleNode(Node):
    """A member in a network of its own, whose fsyncs can be delayed."""

    def __init__(self, directory: pathlib.Path, count: int, founder: Node | None) -> None:
        super().__init__(directory, count, founder)
        self.network = Network()
        self.host = self.network.address
        self.name = directory.name
        self.options += ["--name", self.name, "--cluster-secret", "known to these nodes alone", "--allow-open"]
        self.slow_disk_file = directory / "slow-disk"
        self.library = directory.parent / "slow_disk.so"
        if founder is None:
            subprocess.run(["cc", "-shared", "-fPIC", "-o", self.library, SLOW_DISK_SOURCE], check=True)

    def command(self) -> list[str]:
        """It runs in its network, with the library that delays fsyncs."""
        return [*self.network.inside(), "env", f"LD_PRELOAD={self.library}", f"SLOW_DISK_FILE={self.slow_disk_file}", *super().command()]

    def ask(self, *words: object) -> object:
        """Returns the reply to one command on a new connection."""
        with contextlib.closing(Connection(self.port, host=self.host)) as connection:
            return call(connection, *words)


@contextlib.contextmanager
def killed(victim: FallibleNode, _: list[FallibleNode]) -> Iterator[None]:
    """`kill -9`, and then a restart."""
    victim.kill()
    yield
    victim.start()


@contextlib.contextmanager
def frozen(victim: FallibleNode, _: list[FallibleNode]) -> Iterator[None]:
    """Its connections stay open."""
    victim.process.send_signal(signal.SIGSTOP)
    yield
    victim.process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def cut_off(victim: FallibleNode, nodes: list[FallibleNode]) -> Iterator[None]:
    """Packets between it and the other nodes are lost. Clients still reach it."""
    others = [node.network for node in nodes if node is not victim]
    for other in others:
        victim.network.cut_from(other)
    yield
    for other in others:
        victim.network.join_with(other)


@contextlib.contextmanager
def slow_disk(victim: FallibleNode, _: list[FallibleNode]) -> Iterator[None]:
    """Raises if the delay has no effect, as on a statically linked binary."""
    victim.slow_disk_file.touch()
    yield
    if victim.slow_disk_file.stat().st_size == 0:
        raise ServerFailed(f"the disk of {victim.name} is not slow")
    victim.slow_disk_file.unlink()


FAULTS = {"killed": killed, "frozen": frozen, "cut off": cut_off, "on a slow disk": slow_disk}


def damage_tables(data: pathlib.Path, draw: random.Random) -> int:
    """Flips bits throughout the SSTables of a stopped node, except at their ends, where the indexes are. Returns the number of SSTables."""
    tables = [table for table in sorted((data / "store").glob("*.table")) if table.stat().st_size >= MIN_DAMAGED_BYTES]
    for table in tables:
        stride = table.stat().st_size * 8 // 10 // FLIPPED_BITS
        with table.open("r+b") as file:
            for offset in [part * stride + draw.randrange(stride) for part in range(FLIPPED_BITS)]:
                file.seek(offset)
                (byte,) = file.read(1)
                file.seek(offset)
                file.write(bytes([byte ^ 1]))
    return len(tables)
