"""A cluster with default settings but four reactors, whose nodes are separate processes, so that a test can kill, pause and restart each."""

import contextlib
import pathlib
import re
import time
from collections.abc import Iterator, Sequence

from harness.contents import fields_of, plain
from harness.report import expect
from harness.resp import Connection
from harness.servers import START_SECONDS, ClusterMember, Redis, Server, ServerFailed, build_annulus

# For benchmarks, which measure the default for the machine.
DEFAULT_REACTORS = ("--reactors", "0")
# The fields of INFO on a node that has nothing to repair or to hand over.
SETTLED = {"cluster_nodes_unreachable": "0", "hints_bytes": "0", "collections_behind": "0", "tables_damaged": "0", "data_setback": "none"}


class Node(ClusterMember):
    """One member. Without `founder` it founds a cluster of `count` nodes."""

    def __init__(self, directory: pathlib.Path, count: int, founder: "Node | None") -> None:
        super().__init__(directory, "sync")
        self.role = ["--found", str(count)] if founder is None else ["--join", f"{founder.host}:{founder.peer_port}"]

    def command(self) -> list[str]:
        """The role matters only at the first start."""
        return [part for word in super().command() for part in (self.role if word == "--found" else [word])]


@contextlib.contextmanager
def running_nodes(
    directory: pathlib.Path, count: int, is_reference: bool, options: Sequence[str] = (), kind: type[Node] = Node
) -> Iterator[list[Server]]:
    """Runs `count` nodes until the block ends, or as the reference one real Redis that fsyncs before each reply."""
    if is_reference:
        nodes: list[Server] = [Redis(directory / "redis", "sync")]
    else:
        build_annulus()
        founder = kind(directory / "node-1", count, None)
        nodes = [founder, *(kind(directory / f"node-{number}", count, founder) for number in range(2, count + 1))]
    try:
        for node in nodes:
            node.options += options
            node.launch()
        for node in nodes:
            node.wait_ready()
        yield nodes
    finally:
        for node in nodes:
            node.kill()


def has_own_level(connection: Connection) -> bool:
    """Whether a node uses the highest protocol level that it supports. Redis has none."""
    return len(set(re.findall(rb"cluster_protocol_level(?:_supported)?:(\d+)", connection.call("INFO", "cluster")[1]))) <= 1


def wait_until_whole(nodes: list[Server]) -> None:
    """Waits until each node has the protocol level of its release, and can write to all replicas."""
    deadline = time.monotonic() + START_SECONDS
    for node in nodes:
        with contextlib.closing(Connection(node.port, host=node.host)) as connection:
            connection.call("CONSISTENCY", "WRITE", "ALL")
            while not has_own_level(connection) or connection.call("SET", "whole", 1)[0] != "+":
                if time.monotonic() > deadline:
                    raise ServerFailed(f"the cluster was not whole within {START_SECONDS} s:\n{node.log_tail()}")
                time.sleep(0.05)


def ask(node: Server, *words: object) -> tuple:
    """The reply to one command."""
    with contextlib.closing(Connection(node.port, host=node.host)) as connection:
        return connection.call(*words)


def info(node: Server) -> dict[str, str]:
    """The fields of INFO."""
    return dict(re.findall(r"^(\w+):(.*)\r$", plain(ask(node, "INFO", "everything")).decode(), re.MULTILINE))


def expect_settled(nodes: Sequence[Server]) -> None:
    """Raises unless the nodes report that all repairs and moves are done."""
    for node in nodes:
        fields = info(node)
        expect({name: fields.get(name) for name in SETTLED}, SETTLED, f"INFO of {node.directory.name}")
        expect(fields_of(plain(ask(node, "RING")), b"progress", b"moving-arcs"), [[], 0], "the moves")
