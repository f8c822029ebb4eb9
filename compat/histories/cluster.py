"""The cluster of a history, and its faults. Only one fault at a time destroys data, so that no acknowledged write may be lost."""

import contextlib
import shutil
import socket
import time
from collections.abc import Callable, Iterator
from random import Random

from harness import faults
from harness.faults import FallibleNode
from harness.nodes import ask, expect_settled, info
from harness.report import expect
from harness.servers import ServerFailed
from harness.tools import annulus

SETTLE_SECONDS = 300
# A fault lasts for a `with` block.
Fault = Callable[[FallibleNode, list[FallibleNode]], contextlib.AbstractContextManager]


class Member(FallibleNode):
    """A node whose start needs no majority, since another fault may prevent that."""

    def answers(self) -> bool:
        """Whether it accepts connections."""
        with socket.socket() as probe:
            return probe.connect_ex((self.host, self.port)) == 0


@contextlib.contextmanager
def stopped(victim: FallibleNode, _: list[FallibleNode]) -> Iterator[None]:
    """SIGTERM, and then a restart."""
    victim.stop()
    yield
    victim.start()


@contextlib.contextmanager
def restored(victim: FallibleNode, _: list[FallibleNode]) -> Iterator[None]:
    """The node runs, and then goes back to a snapshot from the beginning."""
    snapshot = victim.directory / "snapshot"
    victim.stop()
    annulus("snapshot", "--data", victim.data, "--to", snapshot)
    victim.start()
    yield
    victim.kill()
    shutil.rmtree(victim.data)
    snapshot.rename(victim.data)
    victim.start()


@contextlib.contextmanager
def emptied(victim: FallibleNode, nodes: list[FallibleNode]) -> Iterator[None]:
    """The node loses its disk, and an empty one takes its place."""
    victim.kill()
    shutil.rmtree(victim.data)
    yield
    victim.role = joining([node for node in nodes if node is not victim])
    victim.start()


def joining(nodes: list[FallibleNode]) -> list[str]:
    """The options with which an empty node joins these."""
    return ["--join", ",".join(f"{node.host}:{node.peer_port}" for node in nodes)]


class Cluster:
    """The nodes, and what remains to be done about the last faults."""

    def __init__(self, nodes: list[Member], seed: int) -> None:
        self.nodes = nodes
        self.random = Random(seed)
        self.count = len(nodes)
        self.damaged: Member | None = None
        self.leaving: Member | None = None
        self.outages: dict[str, Fault] = {**faults.FAULTS, "stopped": stopped}
        self.losses: dict[str, Fault] = {"restored": restored, "emptied": emptied, "damaged": self.damage, "replaced": self.replace}

    @contextlib.contextmanager
    def damage(self, victim: Member, _: list[Member]) -> Iterator[None]:
        """Bits flip in its SSTables while it is down."""
        victim.kill()
        faults.damage_tables(victim.data, self.random)
        self.damaged = victim
        yield
        victim.start()

    @contextlib.contextmanager
    def replace(self, victim: Member, _: list[Member]) -> Iterator[None]:
        """A new node joins. The victim leaves as soon as the cluster allows it."""
        self.count += 1
        new = Member(victim.directory.with_name(f"node-{self.count}"), self.count, victim)
        new.options += victim.options[len(new.options) :]
        new.role = joining(self.nodes)
        self.nodes.append(new)
        new.launch()
        self.leaving = victim
        yield

    def run_faults(self, say: Callable[[str], None]) -> None:
        """Causes two faults on different nodes. The second begins before the first ends, and either may end first."""
        victims = self.random.sample(self.nodes, 2)
        names = self.random.sample(sorted(self.outages), 2)
        if self.random.random() < 0.6:
            names[self.random.randrange(2)] = self.random.choice(sorted(self.losses))
        say(", ".join(f"{victim.name} is {name}" for victim, name in zip(victims, names, strict=True)))
        stacks = [contextlib.ExitStack(), contextlib.ExitStack()]
        for stack, victim, name in zip(stacks, victims, names, strict=True):
            time.sleep(self.random.uniform(1, 4))
            stack.enter_context((self.outages | self.losses)[name](victim, self.nodes))
        for stack in self.random.sample(stacks, 2):
            time.sleep(self.random.uniform(1, 3))
            stack.close()

    def settle(self) -> None:
        """Waits until all replicas are complete again."""
        deadline = time.monotonic() + SETTLE_SECONDS
        while True:
            if self.leaving and self.leaving.process.poll() == 0:
                self.nodes.remove(self.leaving)
                self.leaving = None
            for node in self.nodes:
                if node is not self.leaving and node.process.poll() is not None:
                    raise ServerFailed(f"{node.name} ended with {node.process.returncode}:\n{node.log_tail()}")
            try:
                self.expect_whole()
            except (AssertionError, OSError) as problem:
                if time.monotonic() > deadline:
                    raise ServerFailed(f"the cluster did not recover within {SETTLE_SECONDS} s: {problem}") from None
                time.sleep(0.3)
            else:
                self.damaged = None
                return

    def expect_whole(self) -> None:
        """Raises while a node has yet to join, to leave or to be repaired."""
        for node in self.nodes:
            expect(node is self.leaving or node.is_ready(), True, f"whether {node.name} is ready")
        if self.leaving:
            raise AssertionError(f"{self.leaving.name} has not left: {ask(self.nodes[-1], 'RING', 'REMOVE', self.leaving.name)}")
        if self.damaged:
            # The first scrub may have begun before the damage.
            expect(int(info(self.damaged)["scrub_passes"]) >= 2, True, "whether the scrub has read all damaged SSTables")
        expect_settled(self.nodes)
