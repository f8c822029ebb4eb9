"""Three nodes with the realistic data set, their modelled disks, and the clients that measure their latency."""

import contextlib
import ctypes
import json
import mmap
import multiprocessing
import os
import pathlib
import subprocess
import time
from collections.abc import Iterator

from harness.dataset import DataSet
from harness.servers import ServerFailed
from rounds import load, pressure, trios
from rounds.moves.members import Members, Metrics

SOURCE = pathlib.Path(__file__).with_name("disk.c")
# At equal rates, a GET would always arrive in the same phase of a commit.
RATES = {"get": 487, "set": 500}
CLIENT_KEYS = 5_000
CLIENT_PREFIX = "client:"
CONNECTIONS = 10
WRITERS = 4
AGEING_FLAGS = ["--purge-interval", "5s"]
AGEING_SECONDS = 40
Percentiles = dict[str, dict[str, float]]


class Cluster(Members):
    """With `is_modelled`, each node has a disk of its own, which takes no time until `disk_rate` is set."""

    def __init__(self, directory: pathlib.Path, flags: list[str], *, is_modelled: bool = False) -> None:
        directory.mkdir()
        self.prefix: list[str] = []
        self.disk_rate = ctypes.c_int64()
        if is_modelled:
            library, control = directory / "disk.so", directory / "control"
            subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-shared", "-fPIC", "-o", library, SOURCE], check=True)
            control.write_bytes(bytes(self.disk_rate))
            with control.open("r+b") as file:
                self.disk_rate = ctypes.c_int64.from_buffer(mmap.mmap(file.fileno(), 0))
            self.prefix = ["env", f"LD_PRELOAD={library}", f"DISK_CONTROL={control}"]
        super().__init__(directory, 3, "sync", flags)

    def add(self) -> trios.AnnulusNode:
        """One more node, which has not started."""
        node = super().add()
        node.command = lambda command=node.command: [*self.prefix, *command()]
        return node

    def fill(self, megabytes: int) -> None:
        """Writes the data set, and lets purge rounds pass it. By default they do within minutes, so most data of a node is that old."""
        data = DataSet(megabytes * 1_000_000)
        parts = [{"part": slice(first, data.count, WRITERS)} for first in range(WRITERS)]
        writers = [multiprocessing.Process(target=data.write, args=(self.entry().port,), kwargs=part, daemon=True) for part in parts]
        for writer in writers:
            writer.start()
        pressure.join(writers)
        for node in self.servers:
            self.restart(node, [*node.options, *AGEING_FLAGS])
        time.sleep(AGEING_SECONDS)
        for node in self.servers:
            self.restart(node, node.options[: -len(AGEING_FLAGS)])
        self.rest()

    def restart(self, node: trios.AnnulusNode, options: list[str]) -> None:
        """Stops a node, and starts it with these options."""
        node.stop()
        node.options = options
        node.start()
        self.wait_whole()

    def empty_page_cache(self) -> None:
        """Makes the next reads of the SSTables go to the disk."""
        os.sync()
        for path in self.directory.glob("*/data/store/*.table"):
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def stored_bytes(node: trios.AnnulusNode) -> float:
    """The size of a node's SSTables and memtables."""
    metrics = Metrics(node.http_port)
    return metrics.sum("annulus_table_bytes") + metrics.sum("annulus_memtable_bytes")


class Clients:
    """GETs and SETs at a fixed rate, through the node that always stays."""

    def __init__(self, processes: dict[str, subprocess.Popen]) -> None:
        self.processes = processes

    def percentiles(self) -> Percentiles:
        """The latencies of each operation since the last call."""
        found = {}
        for operation, process in self.processes.items():
            with contextlib.suppress(BrokenPipeError):
                os.write(process.stdin.fileno(), b"\n")
            if not (line := process.stdout.readline()):
                raise ServerFailed(f"the client that sends {operation.upper()} has failed")
            found[operation] = json.loads(line)
        return found


@contextlib.contextmanager
def running_clients(cluster: Cluster) -> Iterator[Clients]:
    """Runs the clients until the block ends."""
    with contextlib.ExitStack() as stack:
        processes = {}
        for operation, rate in RATES.items():
            words = [load.PROGRAM, "open", cluster.entry().port, operation, rate, "stdin", CONNECTIONS, CLIENT_KEYS, load.VALUE_BYTES, CLIENT_PREFIX]
            processes[operation] = stack.enter_context(subprocess.Popen([str(word) for word in words], stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            stack.callback(processes[operation].kill)
        yield Clients(processes)
