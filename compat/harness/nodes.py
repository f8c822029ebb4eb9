"""A cluster with default settings whose nodes are separate processes, so that a test can kill, pause and restart each."""

import contextlib
import pathlib
from collections.abc import Iterator

from harness.servers import Annulus, Redis, Server, build_annulus


class Node(Annulus):
    """One member. Without `founder` it founds a cluster of `count` nodes."""

    def __init__(self, directory: pathlib.Path, count: int, founder: "Node | None") -> None:
        super().__init__(directory, "sync")
        self.role = ["--found", str(count)] if founder is None else ["--join", f"{founder.host}:{founder.peer_port}"]

    def command(self) -> list[str]:
        """The role matters only at the first start."""
        return [part for word in super().command() for part in (self.role if word == "--found" else [word])]


@contextlib.contextmanager
def running_nodes(directory: pathlib.Path, count: int, is_reference: bool) -> Iterator[list[Server]]:
    """Runs `count` nodes until the block ends, or as the reference one real Redis that fsyncs before each reply."""
    if is_reference:
        nodes: list[Server] = [Redis(directory / "redis", "sync")]
    else:
        build_annulus()
        founder = Node(directory / "node-1", count, None)
        nodes = [founder, *(Node(directory / f"node-{number}", count, founder) for number in range(2, count + 1))]
    try:
        for node in nodes:
            node.launch()
        for node in nodes:
            node.wait_ready()
        yield nodes
    finally:
        for node in nodes:
            node.kill()
