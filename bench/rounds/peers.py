"""The stores that the benchmarks compare Annulus with: Valkey, which keeps its data in memory, and Kvrocks, which keeps it on disk."""

import pathlib
from collections.abc import Iterable

from harness.releases import conda_server
from harness.servers import Redis, Server

VALKEY = "9.1.0"
KVROCKS = "2.14.0"
VERSIONS = (f"Valkey {VALKEY}", f"Kvrocks {KVROCKS}")


class Valkey(Redis):
    """Valkey with its AOF at `everysec` or, for durability `sync`, at `always`. Without a durability it writes no file."""

    name = "Valkey"

    def __init__(self, directory: pathlib.Path, durability: str | None = None, options: Iterable[str] = ()) -> None:
        super().__init__(directory, durability, options)
        self.program = str(conda_server("valkey-server", VALKEY))


class Kvrocks(Server):
    """Kvrocks with its defaults, which write the WAL without fsync. Durability `sync` makes it fsync before each reply."""

    name = "Kvrocks"

    def __init__(self, directory: pathlib.Path, durability: str | None = None, options: Iterable[str] = ()) -> None:
        super().__init__(directory, options)
        self.durability = durability
        self.program = str(conda_server("kvrocks", KVROCKS))
        self.data = self.directory / "data"

    def command(self) -> list[str]:
        """Each flag is a setting of kvrocks.conf."""
        sync = ["--rocksdb.write_options.sync", "yes"] if self.durability == "sync" else []
        return [self.program, "--port", str(self.port), "--bind", self.host, "--dir", str(self.data), "--log-dir", "stdout", *sync, *self.options]


def rotated(servers: dict[str, Server], turn: int) -> list[tuple[str, Server]]:
    """The servers with their names, starting with another one at each turn."""
    named = list(servers.items())
    return named[turn % len(named) :] + named[: turn % len(named)]


def pairs(rounds: list[dict[str, dict]], ours: str, peer: str) -> list[dict[str, dict]]:
    """The figures of two of the servers in each round, as the tables compare them."""
    return [{"ours": one[ours], "peer": one[peer]} for one in rounds]
