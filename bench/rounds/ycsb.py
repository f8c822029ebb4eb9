"""YCSB's workloads A, B and C on one server whose data is ten times its memory limit."""

import contextlib
import functools
import os
import pathlib
import random
import shutil
import signal
import time
from collections.abc import Iterator

from harness.resp import Connection
from harness.servers import Annulus, Server, ServerFailed
from rounds import cgroup, load
from rounds.peers import Kvrocks

VALUE_BYTES = 1000
DATA_PER_MEMORY = 10
FILL_CONNECTIONS = 4
SAMPLE_KEYS = 100
# As long as Annulus waits after a flush before it compacts garbage.
QUIET_SECONDS = 20
SETTLE_SECONDS = 900
# The share of reads in percent, in the order of measurement.
WORKLOADS = {"C": 100, "B": 95, "A": 50}


def kvrocks_settings(memory_mb: int) -> dict[str, int]:
    """Kvrocks does not adapt to a memory limit: its default cache alone is 4 GB. It also keeps old WAL files for replicas."""
    return {
        "rocksdb.block_cache_size": memory_mb // 4,
        "rocksdb.write_buffer_size": memory_mb // 16,
        "rocksdb.block_size": 4096,
        "rocksdb.wal_ttl_seconds": 0,
        "rocksdb.wal_size_limit_mb": 0,
    }


def key(number: int) -> str:
    """The key that bench/load gives to a record."""
    return f"user{functools.reduce(lambda state, byte: (state ^ byte) * 0x100000001B3 % 2**64, number.to_bytes(8, 'little'), 0xCBF29CE484222325)}"


class Store:
    """A server's data directory and memory limit."""

    def __init__(self, name: str, directory: pathlib.Path, memory_mb: int, durability: str, flags: list[str]) -> None:
        self.name, self.memory_bytes = name, memory_mb << 20
        self.keys = DATA_PER_MEMORY * self.memory_bytes // VALUE_BYTES
        directory = directory / f"{name.lower()}-{self.keys}"
        if name == "Kvrocks":
            settings = [word for setting, value in kvrocks_settings(memory_mb).items() for word in (f"--{setting}", str(value))]
            self.server = Kvrocks(directory, durability, settings + flags)
        else:
            self.server = Annulus(directory, durability, flags)
        self.filled = directory / "filled"

    def files(self) -> list[pathlib.Path]:
        """The files in the data directory."""
        return [path for path in self.server.data.rglob("*") if path.is_file()]

    @contextlib.contextmanager
    def running(self) -> Iterator[Server]:
        """Runs the server within its limit. Its files are evicted first, because cached pages count only for the cgroup that read them."""
        for path in self.files():
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        server = self.server
        with cgroup.memory_limit(self.name, self.memory_bytes) as prefix:
            server.command = lambda: prefix + type(server).command(server)
            try:
                yield server.start()
                server.process.send_signal(signal.SIGCONT)
                server.stop()
            finally:
                server.kill()

    def fill(self) -> None:
        """Writes all records, unless an earlier run has."""
        if self.filled.exists():
            return
        if self.server.data.exists():
            shutil.rmtree(self.server.data)
        with self.running():
            found = self.measure(FILL_CONNECTIONS)
        self.filled.touch()
        print(f"{self.name}, fill: {describe(found)}", flush=True)

    def turn(self, workload: str, seconds: float) -> dict[str, float]:
        """Resumes the server for one workload, and then suspends it, so that its compactions do not run in the other's turn."""
        self.server.process.send_signal(signal.SIGCONT)
        found = self.measure(load.CONNECTIONS, WORKLOADS[workload], seconds, random.getrandbits(63))
        self.server.process.send_signal(signal.SIGSTOP)
        return found

    def check_sample(self) -> None:
        """Fails if records are missing, since reads of absent keys would be fast."""
        with contextlib.closing(Connection(self.server.port)) as connection:
            for name in map(key, random.sample(range(self.keys), SAMPLE_KEYS)):
                if len(connection.call("GET", name)[1] or b"") != VALUE_BYTES:
                    raise ServerFailed(f"{self.name} has no value of {VALUE_BYTES} bytes for {name}; delete {self.server.directory}")

    def send(self, connections: int, *mix: float) -> dict[str, float]:
        """Runs the load generator."""
        try:
            return load.client("ycsb", connections, self.keys, VALUE_BYTES, self.server.port, *mix)
        except RuntimeError as error:
            raise ServerFailed(f"{self.name} (exit status {self.server.process.poll()}): {error}\n{self.server.log_tail()}") from None

    def counters(self) -> dict[str, float]:
        """The server's CPU time and device traffic so far."""
        io = dict(line.split(": ") for line in pathlib.Path(f"/proc/{self.server.process.pid}/io").read_text().splitlines())
        return {"cpu_us": self.server.cpu_seconds() * 1e6, "read_bytes": int(io["read_bytes"]), "written_bytes": int(io["write_bytes"])}

    def measure(self, connections: int, *mix: float) -> dict[str, float]:
        """One load, with its costs per request."""
        before = self.counters()
        found = self.send(connections, *mix)
        found["resident_mb"] = self.server.resident_bytes() / 1e6
        found |= {name: (value - before[name]) / found["requests"] for name, value in self.counters().items()}
        found["disk_bytes"] = 0
        for path in self.files():
            with contextlib.suppress(FileNotFoundError):
                found["disk_bytes"] += path.stat().st_blocks * 512
        return found


def settle(stores: list[Store]) -> None:
    """Waits until the compactions left by earlier writes have ended."""
    start = changed_at = time.monotonic()
    written = None
    while time.monotonic() < changed_at + QUIET_SECONDS:
        if time.monotonic() > start + SETTLE_SECONDS:
            raise ServerFailed(f"the servers are still writing after {SETTLE_SECONDS} s without requests")
        now = sum(store.counters()["written_bytes"] for store in stores)
        # Log lines and clock files do not count.
        if written is None or now > written + 1e6:
            written, changed_at = now, time.monotonic()
        time.sleep(0.5)


def compare(stores: list[Store], workloads: list[str], rounds: int, seconds: float) -> dict[str, list[dict]]:
    """Measures the stores in turns. Returns each store's rounds, each with the figures by workload."""
    found = {store.name: [{} for _ in range(rounds)] for store in stores}
    with contextlib.ExitStack() as stack:
        for store in stores:
            stack.enter_context(store.running())
            store.check_sample()
        settle(stores)
        for store in stores:
            store.turn("C", seconds)
        for workload in workloads:
            for number in range(rounds):
                for store in stores[::-1] if number % 2 else stores:
                    found[store.name][number][workload] = figures = store.turn(workload, seconds)
                    print(f"{store.name}, {workload}: {describe(figures)}", flush=True)
    return found


def describe(found: dict[str, float]) -> str:
    """One measurement as a line."""
    return (
        f"{found['rate']:,.0f}/s, p99 {found['p99_ms']:.1f} ms; per request {found['cpu_us']:.1f} us of CPU, {found['read_bytes']:,.0f} bytes read, "
        f"{found['written_bytes']:,.0f} written; RSS {found['resident_mb']:.0f} MB, disk {found['disk_bytes'] / 1e9:.2f} GB"
    )
