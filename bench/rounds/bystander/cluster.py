"""The cluster under test, and what is done to it: a cold start, a node that is down, slow links."""

import contextlib
import itertools
import os
import pathlib
import re
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Sequence

from harness import networks
from harness.nodes import wait_until_whole
from harness.resp import Connection, encode
from harness.servers import Annulus, ServerFailed, with_reactors
from rounds import cgroup, disk, limited, pressure
from rounds.moves.members import Members, fields

MEMORY_BYTES = 1 << 30
RECOVERY_SECONDS = 10
FILLER_BYTES = 100_000

Command = Sequence[bytes | str | int]


class Error(str):
    """An error reply."""


Reply = bytes | int | Error | list | None


def request(commands: Iterable[Command]) -> bytes:
    """The commands in RESP."""
    return b"".join(encode([word if isinstance(word, bytes) else str(word).encode() for word in command]) for command in commands)


class Client:
    """A connection for large replies, which `Connection` would parse again whenever a part arrives."""

    def __init__(self, port: int, timeout: float) -> None:
        self.stream = Connection(port, timeout).stream
        self.file = self.stream.makefile("rb", 1 << 16)

    def read(self) -> Reply:
        """The next reply."""
        line = self.file.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server closed the connection")
        kind, head = line[:1], line[1:-2]
        if kind in b"+-":
            return head if kind == b"+" else Error(head.decode(errors="replace"))
        number = int(head)
        if kind == b":":
            return number
        if number < 0:
            return None
        if kind == b"*":
            return [self.read() for _ in range(number)]
        value = self.file.read(number)
        if self.file.read(2) != b"\r\n":
            raise ConnectionError("the server closed the connection inside a reply")
        return value

    def exchange(self, data: bytes, count: int) -> list[Reply]:
        """Writes everything, and only then reads `count` replies."""
        self.send(data)
        return [self.read() for _ in range(count)]

    def send(self, data: bytes) -> None:
        """Sends in pieces, because the timeout of `sendall` limits the whole call."""
        for start in range(0, len(data), 1 << 20):
            self.stream.sendall(memoryview(data)[start : start + (1 << 20)])

    def call(self, *command: bytes | str | int) -> Reply:
        """One command."""
        return self.exchange(request([command]), 1)[0]

    def close(self) -> None:
        """Closes the connection."""
        self.file.close()
        self.stream.close()


class Cluster:
    """Nodes with four reactors and a cgroup of 1 GB each."""

    def __init__(self, members: Members) -> None:
        self.members = members
        self.nodes: list[Annulus] = list(members.servers)
        # The data sets that it has, with their databases.
        self.stored: set[tuple[Callable, int]] = set()

    def alive(self) -> list[Annulus]:
        """The nodes that should run, and do."""
        return [node for node in self.nodes if node.process.poll() is None]

    def dead(self) -> list[str]:
        """The nodes that should run, and do not."""
        return [f"{node.directory.name} ended with {node.process.returncode}" for node in self.nodes if node.process.poll() is not None]

    def ports(self) -> list[int]:
        """Where clients connect."""
        return [node.port for node in self.nodes]

    def cpu_seconds(self) -> float:
        """What the running nodes have used."""
        return sum(node.cpu_seconds() for node in self.alive())

    def take_peak_bytes(self) -> int:
        """The most resident memory of any running node since the last call."""
        peaks = [0]
        for node in self.alive():
            process = pathlib.Path(f"/proc/{node.process.pid}")
            peaks += [int(kilobytes) << 10 for kilobytes in re.findall(r"VmHWM:\s*(\d+)", (process / "status").read_text())]
            (process / "clear_refs").write_text("5")
        return max(peaks)

    def replicas(self, key: str) -> list[Annulus]:
        """A key's replicas, its leader first. The leader of the empty key runs transactions across partitions."""
        named = {node.directory.name: node for node in self.members.servers}
        return [named[replica["name"]] for replica in fields(self.members.ring("KEY", key)["replicas"])]

    def is_usable(self) -> bool:
        """Whether every node that should run completes a transaction on many partitions soon."""
        end, probe = time.monotonic() + RECOVERY_SECONDS, [["MULTI"], *(["DEL", f"usable:{number}"] for number in range(100)), ["EXEC"]]
        try:
            for port in self.ports():
                with contextlib.closing(Client(port, RECOVERY_SECONDS)) as client:
                    while client.exchange(request(probe), len(probe))[-1] != [0] * 100:
                        if time.monotonic() > end:
                            return False
                        time.sleep(0.1)
        except OSError:
            return False
        return True

    def make_cold(self) -> None:
        """Leaves the data only on disk: in no memtable, block cache or page cache."""
        self.flush_memtables()
        for node in self.nodes:
            node.kill()
        for node in self.nodes:
            node.launch()
        for node in self.nodes:
            node.wait_ready()
        wait_until_whole(self.nodes)
        self.require_usable("a restart")
        for node in self.nodes:
            disk.drop_cached(node.data)

    def flush_memtables(self) -> None:
        """Writes other keys until each node has flushed the memtable that it has now."""
        connections = [Connection(port) for port in self.ports()]
        sizes, filler = dict.fromkeys(connections, 0), os.urandom(FILLER_BYTES)
        for batch in itertools.count():
            for connection, before in list(sizes.items()):
                sizes[connection] = pressure.numbers(connection, ["memtable_active_bytes"])["memtable_active_bytes"]
                if sizes[connection] < before:
                    del sizes[connection]
            if not sizes:
                break
            for number in range(10):
                connections[0].call("SET", f"filler:{batch}:{number}", filler)
        self.members.wait("a flush", lambda: not any(pressure.numbers(one, ["memtables_frozen"])["memtables_frozen"] for one in connections))
        for connection in connections:
            connection.close()

    def lose_node(self) -> None:
        """Kills a replica of the global log, but neither its leader nor the node that answers RING."""
        victim = next(node for node in reversed(self.replicas("")[1:]) if node is not self.members.entry())
        victim.kill()
        self.nodes.remove(victim)
        # The others notice it meanwhile.
        time.sleep(2)
        self.require_usable("the loss of a node")

    def require_usable(self, event: str) -> None:
        """Fails unless transactions work."""
        if not self.is_usable():
            raise ServerFailed(f"no transaction works {RECOVERY_SECONDS} s after {event}")

    @contextlib.contextmanager
    def slow_links(self, megabits: int) -> Iterator[None]:
        """Limits what goes to each node's peer port, and what comes from it."""
        if not networks.has_moved():
            raise ServerFailed("slow links need a network namespace, which this user may not create")
        lines = ["qdisc add dev lo root handle 1: htb"]
        for number, (node, side) in enumerate(itertools.product(self.nodes, ("dport", "sport")), 1):
            lines += [
                f"class add dev lo parent 1: classid 1:{number} htb rate {megabits}mbit burst 1mb cburst 1mb quantum 65536",
                f"qdisc add dev lo parent 1:{number} bfifo limit 1mb",
                f"filter add dev lo parent 1: protocol ip u32 match ip {side} {node.peer_port} 0xffff flowid 1:{number}",
            ]
        subprocess.run(["tc", "-batch", "-"], input="\n".join(lines) + "\n", text=True, check=True)
        try:
            yield
        finally:
            subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)

    def warnings(self) -> list[str]:
        """All warnings and errors in the logs."""
        logs = [(node.directory.name, node.log_path.read_text(errors="replace")) for node in self.members.servers]
        return [f"{name}: {line}" for name, log in logs for line in log.splitlines() if re.search(r"WARN|ERROR|panicked", line)]


@contextlib.contextmanager
def running(directory: pathlib.Path, count: int, flags: list[str]) -> Iterator[Cluster]:
    """A new cluster."""
    with limited.cluster(directory, count, with_reactors(flags), lambda name: cgroup.memory_limit(name, MEMORY_BYTES)) as members:
        cluster = Cluster(members)
        cluster.require_usable("the start")
        yield cluster
