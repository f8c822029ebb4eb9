"""A cluster whose nodes each run in a cgroup of their own."""

import contextlib
import pathlib
import shutil
from collections.abc import Callable, Iterator, Sequence

from harness.nodes import wait_until_whole
from rounds import trios
from rounds.moves.members import Members

Limit = Callable[[str], contextlib.AbstractContextManager[list[str]]]


class LimitedMembers(Members):
    """Nodes that fsync before they reply, unless `flags` name another durability. `limit` creates the cgroup for a name, and `binary` is another build."""

    def __init__(self, directory: pathlib.Path, count: int, flags: Sequence[str], limit: Limit | None, binary: pathlib.Path | None) -> None:
        self.limit, self.binary, self.groups = limit, binary, contextlib.ExitStack()
        durability, flags = "sync", list(flags)
        # A node refuses a flag that it gets twice.
        if "--durability" in flags:
            place = flags.index("--durability")
            durability = flags[place + 1]
            del flags[place : place + 2]
        with self.groups:
            super().__init__(directory, count, durability, flags)
            self.groups = self.groups.pop_all()

    def add(self) -> trios.AnnulusNode:
        """One more, which has not started."""
        node = super().add()
        node.binary = self.binary
        if self.limit:
            node.has_cgroup = True
            prefix, command = self.groups.enter_context(self.limit(str(node.port))), node.command
            node.command = lambda: [*prefix, *command()]
        return node


@contextlib.contextmanager
def cluster(
    directory: pathlib.Path, count: int, flags: Sequence[str], limit: Limit | None = None, binary: pathlib.Path | None = None
) -> Iterator[Members]:
    """Runs a cluster until the block ends. Its data is kept only after a failure."""
    members = LimitedMembers(directory, count, flags, limit, binary)
    with members.groups:
        try:
            for node in members.servers:
                node.launch()
            for node in members.servers:
                node.wait_ready()
            wait_until_whole(members.servers)
            yield members
        finally:
            members.kill()
    shutil.rmtree(directory)
