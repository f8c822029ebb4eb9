"""What happens to the cluster during the soak. Each event lasts until the cluster has recovered from it."""

import argparse
import array
import contextlib
import pathlib
import random
import re
import shutil
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable

from harness import dataset
from harness.dataset import Value
from harness.servers import Annulus, ServerFailed, annulus_binary, plain_environment
from rounds.long_run import disk_bytes, info, require_alive, say
from rounds.moves.members import Members
from rounds.soak.contents import DELETED, UNKNOWN, Readers, at_revision
from rounds.soak.traffic import Traffic

PATIENCE_SECONDS = 180
PATIENCE_PER_GB = 600
# The fields of INFO on a node that has nothing to repair or to hand over.
SETTLED = {"cluster_nodes_unreachable": "0", "hints_bytes": "0", "collections_behind": "0", "tables_damaged": "0", "data_setback": "none"}
SALVAGED = b"anti-entropy will restore"
KEY_NAME = re.compile(re.escape(dataset.PREFIX) + rb"[a-z]+:(\d+)")
DAMAGE_ATTEMPTS = 200
SEARCHED_BYTES = 64 << 10


def is_ready(node: Annulus) -> bool:
    """Whether a node's readiness probe succeeds."""
    with contextlib.suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{node.http_port}/ready", timeout=30):
        return True
    return False


class Events:
    """The events, which run one at a time beside the traffic and return their figures."""

    def __init__(self, members: Members, traffic: Traffic, backup: pathlib.Path, options: argparse.Namespace) -> None:
        self.members, self.traffic, self.backup, self.minutes = members, traffic, backup, options.minutes
        self.patience = PATIENCE_SECONDS + PATIENCE_PER_GB * options.gigabytes
        # Held to kill or start a node, and to look at the processes.
        self.lock = threading.Lock()
        self.is_cancelled = threading.Event()
        self.random = random.Random(1)
        # The revisions that a finished backup must have.
        self.backed_up: array.array | None = None
        self.backed_up_bytes = 0

    def schedule(self) -> list[tuple[float, str, Callable[[], dict]]]:
        """When each event starts at the earliest, as a share of the run."""
        doomed = range(self.traffic.own_keys, self.traffic.data.count)
        half = len(doomed) // 2
        return [
            (0.15, "delete", lambda: self.mass_delete(doomed[:half])), (0.22, "kill", self.kill), (0.28, "damage", self.damage),
            (0.34, "backup", self.back_up), (0.55, "delete again", lambda: self.mass_delete(doomed[half:])), (0.62, "replace", self.replace),
        ]

    def pause(self, seconds: float) -> None:
        """Sleeps, unless the run breaks off."""
        if self.is_cancelled.wait(seconds):
            raise ServerFailed("cancelled")

    def wait(self, obstacle: Callable[[], str]) -> None:
        """Waits until `obstacle` describes none."""
        start = shown = time.monotonic()
        while found := obstacle():
            if time.monotonic() > start + self.patience:
                raise ServerFailed(f"after {self.patience:.0f} s, {found}")
            if time.monotonic() > shown + max(5, self.patience / 50):
                shown = time.monotonic()
                say(f"waiting: {found}")
            self.pause(0.5)

    def unsettled(self) -> dict[str, object]:
        """The repairs and moves that are still to do."""
        ring = self.members.ring()
        found = {"moves": ring["progress"] or ring["moving-arcs"]}
        for node in self.members.servers:
            require_alive(node)
            fields = info(node)
            found |= {f"{name} of {node.directory.name}": fields[name] for name, value in SETTLED.items() if fields[name] != value}
        return {name: value for name, value in found.items() if value}

    def settle(self) -> None:
        """Waits for the repairs and moves that are under way now. Traffic may cause others at any time."""
        left = self.unsettled()

        def obstacle() -> str:
            nonlocal left
            left = {name: value for name, value in self.unsettled().items() if name in left}
            return ", ".join(f"{name}: {value}" for name, value in left.items())

        self.wait(obstacle)

    def mass_delete(self, numbers: range) -> dict:
        """Deletes keys as fast as one connection can, half of them by a TTL."""
        traffic, start = self.traffic, time.monotonic()
        for first in range(0, len(numbers), 1000):
            self.pause(0)
            values = [at_revision(traffic.data.original(number), DELETED) for number in numbers[first : first + 1000]]
            for value in values:
                traffic.revisions[value.number] = UNKNOWN
            for database in dataset.DATABASES:
                with dataset.connected(self.members.entry().port, database, "127.0.0.1") as connection:
                    dataset.apply(connection, ((None, value) for value in values if value.database == database))
            for value in values:
                traffic.revisions[value.number] = DELETED
                traffic.mass_deleted_bytes += value.size
        return {"keys": len(numbers), "keys_per_second": len(numbers) / (time.monotonic() - start)}

    def crash(self, node: Annulus) -> None:
        """Kills a node that has clients, and then takes it out of service."""
        with self.lock:
            self.traffic.killed_at = time.monotonic()
            node.kill()
            self.traffic.in_service = [port for port in self.traffic.ports if port != node.port]

    def revive(self, node: Annulus) -> dict:
        """Starts a node, and gives it clients once it is ready."""
        start = time.monotonic()
        with self.lock:
            node.launch()
        self.wait(lambda: require_alive(node) or ("" if is_ready(node) else f"{node.directory.name} is not ready"))
        ready = time.monotonic() - start
        self.traffic.in_service = self.traffic.ports
        self.settle()
        return {"ready_seconds": ready, "repaired_seconds": time.monotonic() - start}

    def kill(self) -> dict:
        """A node is killed, and misses the writes of a hundredth of the run."""
        self.crash(self.members.servers[1])
        self.pause(0.6 * self.minutes)
        return self.revive(self.members.servers[1])

    def replace(self) -> dict:
        """A node loses its disk, and an empty one takes its place."""
        node = self.members.servers[1]
        self.crash(node)
        shutil.rmtree(node.data)
        found = self.revive(node)
        return {**found, "mb_per_second": self.traffic.live_bytes() / 1e6 / found["repaired_seconds"]}

    def unchanged_key(self, stored: bytes) -> tuple[int, Value] | None:
        """A key that is named in these bytes of an SSTable and has no newer version, and where its name is."""
        for name in KEY_NAME.finditer(stored):
            number = int(name[1])
            if number < self.traffic.data.count and self.traffic.revisions[number] == 0 and (value := self.traffic.data.original(number)).key == name[0]:
                return name.start(), value
        return None

    def flip_bit(self, node: Annulus, is_noticed: Callable[[], bool]) -> bool:
        """Damages the block of a key, and reads that key. If the node notices nothing, as when it has the key in memory, the bit is put back."""
        tables = sorted((node.data / "store").glob("*.table"))
        if not tables:
            raise ServerFailed("there is no SSTable to damage: choose more data, or a smaller --memtable-bytes after --")
        with contextlib.suppress(FileNotFoundError), self.random.choice(tables).open("r+b", buffering=0) as file:
            # The indexes are at the end.
            start = file.seek(self.random.randrange(file.seek(0, 2) * 3 // 4 + 1))
            if not (found := self.unchanged_key(stored := file.read(SEARCHED_BYTES))):
                return False
            offset, value = found
            file.seek(start + offset)
            file.write(bytes([stored[offset] ^ 1]))
            with Readers([node.port], value.database, "ONE") as readers:
                for command, _ in dataset.checks(value):
                    readers.connections[node.port].call(*command)
            self.pause(0.5)
            if is_noticed():
                say(f"flipped a bit of {value.key.decode()}, at byte {start + offset} of {file.name}")
                return True
            file.seek(start + offset)
            file.write(stored[offset : offset + 1])
        return False

    def damage(self) -> dict:
        """One bit flips in an SSTable of a running node."""
        node = self.members.servers[2]
        logged = node.log_path.stat().st_size

        def is_salvaged() -> bool:
            return SALVAGED in node.log_path.read_bytes()[logged:]

        if not any(self.flip_bit(node, lambda: info(node)["tables_damaged"] != "0" or is_salvaged()) for _ in range(DAMAGE_ATTEMPTS)):
            raise ServerFailed(f"no read met a flipped bit in {DAMAGE_ATTEMPTS} attempts: choose more data, or a smaller --cache-bytes after --")
        start = time.monotonic()
        self.wait(lambda: "" if is_salvaged() else "the damaged SSTable is still in use")
        self.settle()
        return {"repaired_seconds": time.monotonic() - start}

    def back_up(self) -> dict:
        """A full backup. Its point in time is not known, so neither are the contents of the keys that change while it runs."""
        start, before = time.monotonic(), self.traffic.revisions[:]
        self.backed_up_bytes = self.traffic.live_bytes()
        words = [annulus_binary(), "backup", "--to", self.backup, "--at", f"127.0.0.1:{self.members.entry().port}"]
        with subprocess.Popen(words, env=plain_environment()) as tool:
            try:
                self.wait(lambda: "the backup still runs" if tool.poll() is None else "")
            finally:
                tool.kill()
        if tool.returncode:
            raise ServerFailed(f"`annulus backup` ended with {tool.returncode}")
        seconds = time.monotonic() - start
        self.backed_up = array.array("I", (old if old == new else UNKNOWN for old, new in zip(before, self.traffic.revisions, strict=True)))
        return {"mb_per_second": self.backed_up_bytes / 1e6 / seconds, "stored_mb": disk_bytes(self.backup) / 1e6}
