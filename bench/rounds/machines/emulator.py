"""Clusters whose servers each run on an emulated machine, and one measurement on them.

A cluster starts and gets its data at full speed. Only then does its time slow down.
"""

import contextlib
import ctypes
import json
import mmap
import os
import pathlib
import resource
import struct
import subprocess
import time
from collections.abc import Iterable

from harness.nodes import wait_until_whole
from harness.resp import encode
from harness.servers import LIBC, Server, ServerFailed, free_port
from rounds import trios
from rounds.application_rows import INCR, KEYS
from rounds.load import PROGRAM
from rounds.machines.cases import CHARGE, LOCAL_TRIP_MS, Case
from rounds.moves.members import Members

SOURCE = pathlib.Path(__file__).with_name("machine.c")
SYS_SCHED_SETATTR = 314
TIME_SLICE_NS = 100_000
Figures = dict[str, float]


class Control(ctypes.Structure):
    """`struct control` of machine.c."""

    _fields_ = (
        ("since", ctypes.c_int64),
        ("slowdown", ctypes.c_double),
        ("charge", ctypes.c_double),
        *((name, ctypes.c_int64) for name in ("median_fsync", "cpu", "fsyncs", "sleeps", "overslept")),
    )


def build_library(directory: pathlib.Path) -> pathlib.Path:
    """Compiles machine.c."""
    library = directory / "machine.so"
    subprocess.run(["cc", "-O2", "-Wall", "-Wextra", "-shared", "-fPIC", "-Wl,-Bsymbolic", "-o", library, SOURCE, "-lm"], check=True)
    return library


def prepare_process() -> None:
    """Lets this process and its children have many connections, and wake on time. Their share of the CPU stays the same."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    pathlib.Path("/proc/self/timerslack_ns").write_text("1")
    # In a `struct sched_attr`, the runtime of an ordinary thread is its time slice. Kernels before 6.12 ignore it.
    layout = struct.Struct("IIQiIQQQ")
    LIBC.syscall(SYS_SCHED_SETATTR, 0, layout.pack(layout.size, os.SCHED_OTHER, 0, os.nice(0), 0, TIME_SLICE_NS, 0, 0), 0)


def host_ticks() -> tuple[int, int]:
    """The idle time and the total time of the real cores."""
    ticks = [int(word) for word in pathlib.Path("/proc/stat").read_text().split()[1:9]]
    return ticks[3] + ticks[4], sum(ticks)


class Cluster(contextlib.ExitStack):
    """Servers that share an emulated clock, and reach each other through a proxy that delays their messages."""

    wait_mode = "no-wait"

    def __init__(self, directory: pathlib.Path, library: pathlib.Path) -> None:
        super().__init__()
        self.directory = directory
        self.servers: list[Server] = []
        self.routes: list[str] = []
        directory.mkdir()
        path = directory / "control"
        path.write_bytes(bytes(Control(slowdown=1, charge=CHARGE)))
        with path.open("r+b") as file:
            self.control = Control.from_buffer(mmap.mmap(file.fileno(), 0))
        self.prefix = ["env", f"LD_PRELOAD={library}", f"MACHINE_CONTROL={path}"]

    def route_to(self, port: int) -> str:
        """The port of the proxy that leads to `port`."""
        entry = free_port()
        self.routes.append(f"{entry}:{port}")
        return str(entry)

    def launch(self) -> None:
        """Starts the proxy and the servers. They end when the stack closes."""
        self.proxy = self.enter_context(subprocess.Popen([PROGRAM, "delay", *self.routes], stdin=subprocess.PIPE, text=True))
        for server in self.servers:
            server.command = lambda command=server.command: [*self.prefix, *command()]
            self.callback(server.kill)
            server.launch()

    def wait_ready(self) -> None:
        """Waits until a write reaches all replicas."""
        raise NotImplementedError

    def entries(self, trip_ms: float) -> list[tuple[int, float]]:
        """For the clients beside each server, the port that they use and their round trip to it."""
        raise NotImplementedError

    def send(self, commands: list[tuple[str, ...]], places: list[str], connections: int, pace: str, seconds: float) -> Figures:
        """Runs the load generator with `connections` at each place. Its arguments and results are in real time."""
        words = [PROGRAM, "calls", ",".join(places), connections * len(places), pace, seconds, KEYS, self.wait_mode]
        call = b"".join(encode([word.encode() for word in command]) for command in commands)
        client = subprocess.run([str(word) for word in words], input=call, capture_output=True, check=False)
        if client.returncode != 0:
            raise ServerFailed(f"a load failed on {self.directory.name}: {client.stderr.decode()[:500]}")
        return json.loads(client.stdout)

    def fill(self, cases: Iterable[Case]) -> None:
        """Gives each partition a leader, and writes most keys of the cases."""
        places = [str(port) for port, _ in self.entries(0)]
        for commands in dict.fromkeys([(INCR,), *(tuple(case.commands) for case in cases)]):
            calls = 0
            while calls < KEYS:
                calls += self.send(list(commands), places, 10, "10", 0.2)["calls"]

    def slow_down(self, slowdown: float) -> None:
        """Begins the emulation."""
        self.control.slowdown = slowdown
        self.control.since = time.monotonic_ns()

    def measure(self, case: Case, seconds: float) -> Figures:
        """Runs a case. `cpu_us` is real CPU time of all servers, `host_busy` a share of the real cores, and the rest is emulated."""
        slowdown = self.control.slowdown
        self.control.median_fsync = round(case.fsync_ms * 1e6)
        print(round(case.trip_ms / 2 * 1000 * slowdown), file=self.proxy.stdin, flush=True)
        places = [f"{port}+{round(trip_ms * 1000 * slowdown)}" for port, trip_ms in self.entries(case.trip_ms)]
        pace = f"{case.rate / slowdown}/s" if case.rate else str(case.callers)
        before = Control.from_buffer_copy(self.control)
        idle_before, total_before = host_ticks()
        found = self.send(case.commands, places, case.connections, pace, seconds * slowdown)
        idle, total = host_ticks()
        if "p50_ms" not in found:
            raise ServerFailed(f"{case.title} on {self.directory.name}: the first calls took the whole round; raise --seconds")
        return {
            "p50_ms": found["p50_ms"] / slowdown,
            "rate": found["steady_rate"] * slowdown,
            "cpu_us": (self.control.cpu - before.cpu) / 1000 / found["calls"],
            "fsyncs": (self.control.fsyncs - before.fsyncs) / found["calls"],
            "late_us": (self.control.overslept - before.overslept) / 1000 / slowdown / max(self.control.sleeps - before.sleeps, 1),
            "host_busy": 1 - (idle - idle_before) / max(total - total_before, 1),
        }


class AnnulusCluster(Cluster):
    """One cluster for each of `sizes`, measured as one. Clients use the node beside them."""

    def __init__(self, directory: pathlib.Path, library: pathlib.Path, sizes: list[int], flags: list[str], binary: pathlib.Path | None) -> None:
        super().__init__(directory, library)
        self.clusters = [Members(directory / str(number), size, "sync", flags) for number, size in enumerate(sizes)]
        self.servers = [node for cluster in self.clusters for node in cluster.servers]
        for node in self.servers:
            node.binary = binary
            node.options += ["--announce-host", node.host, "--announce-peer-port", self.route_to(node.peer_port)]

    def wait_ready(self) -> None:
        """Also waits for the protocol level of the release."""
        for node in self.servers:
            node.wait_ready()
        wait_until_whole(self.servers)

    def entries(self, _trip_ms: float) -> list[tuple[int, float]]:
        """Every node has its own clients."""
        return [(node.port, LOCAL_TRIP_MS) for node in self.servers]


class ValkeyCluster(Cluster):
    """A primary and two replicas. A write is acknowledged when one replica has it."""

    wait_mode = "wait"

    def __init__(self, directory: pathlib.Path, library: pathlib.Path) -> None:
        super().__init__(directory, library)
        self.trio = trios.ValkeyTrio(directory, "sync")
        self.servers = self.trio.servers
        primary, *replicas = self.servers
        for replica in replicas:
            replica.options = ["--replicaof", primary.host, self.route_to(primary.port)]
        for server in self.servers:
            # Valkey's timeouts use a clock that is not slowed, and a rewrite of its log would disturb a round.
            server.options += ["--repl-timeout", "3600", "--auto-aof-rewrite-percentage", "0"]

    def wait_ready(self) -> None:
        """Waits until both replicas follow."""
        self.trio.wait_whole()

    def entries(self, trip_ms: float) -> list[tuple[int, float]]:
        """The clients of two zones have to cross to the primary's."""
        return [(self.trio.entry().port, trip) for trip in (LOCAL_TRIP_MS, trip_ms, trip_ms)]
