"""Three servers that hold the same data, measured as one: Annulus, etcd, and Valkey with two replicas.

Invariant: what a trio uses is the sum of its three processes. `ports` are those that clients write to when all is well,
for Annulus and etcd that of one node: etcd's leader, which saves etcd the way from a follower to it.
"""

import functools
import json
import subprocess
import time
import urllib.request

from harness.resp import Connection
from harness.servers import Annulus, Server, ServerFailed, free_port
from rounds.peers import Valkey

READY_SECONDS = 60
SHARE_FLAG = "--nodes-per-machine"


class Trio:
    """Three servers and how a client speaks to them."""

    name = "trio"
    protocol = "resp"

    def __init__(self, servers):
        self.servers = servers
        self.process_count = len(servers)

    def start(self):
        """Starts all, and waits until the three are one."""
        for server in self.servers:
            server.launch()
        self.wait_whole()
        return self

    def wait_whole(self):
        """Waits until a write would go to all three."""
        deadline = time.monotonic() + READY_SECONDS
        while not self.is_whole():
            if time.monotonic() > deadline:
                raise ServerFailed(f"{self.name} was not whole within {READY_SECONDS} s:\n{self.servers[0].log_tail()}")
            time.sleep(0.05)

    def is_whole(self):
        """Whether a write would go to all three now."""
        raise NotImplementedError

    def entry(self):
        """The server that a load goes to."""
        return self.servers[0]

    def victim(self, number):
        """The server that round `number` kills."""
        return self.servers[number % len(self.servers)]

    def ports(self, first=None):
        """Where clients can go, from `first` on."""
        ports = [server.port for server in self.servers]
        start = self.servers.index(first) if first else 0
        return ports[start:] + ports[:start]

    def cpu_seconds(self):
        """What the processes have used together."""
        return sum(server.cpu_seconds() for server in self.servers)

    def resident_bytes(self):
        """What they occupy together."""
        return sum(server.resident_bytes() for server in self.servers)

    def kill(self):
        """Ends all of them."""
        for server in self.servers:
            server.kill()

    def mourn(self, server):
        """Takes notice that somebody has killed a server, and starts it again."""
        server.kill()
        server.launch()
        self.wait_whole()


@functools.cache
def has_flag(binary: str, flag: str) -> bool:
    """Whether this build's `serve` knows a flag."""
    return flag in subprocess.run([binary, "serve", "--help"], capture_output=True, text=True, check=True).stdout


class AnnulusNode(Annulus):
    """One of the nodes of a cluster; `founders` is how many it begins with."""

    founders = 3
    has_cgroup = False

    def __init__(self, directory, durability, options, binary=None):
        super().__init__(directory, durability, options)
        self.founder, self.binary = self, binary

    def command(self):
        """The first node founds the cluster, the others join it."""
        binary, *words = super().command()
        binary = str(self.binary or binary)
        if not self.has_cgroup and not any(word.startswith(SHARE_FLAG) for word in words) and has_flag(binary, SHARE_FLAG):
            words += [SHARE_FLAG, str(self.founder.founders)]
        if "--found" not in words:
            return [binary, *words]
        place = words.index("--found")
        role = ["--found", str(self.founders)] if self.founder is self else ["--join", f"127.0.0.1:{self.founder.peer_port}"]
        return [binary, *words[:place], *role, *words[place + 1 :]]


class AnnulusTrio(Trio):
    """Three nodes of Annulus, each key on all of them, everything at QUORUM; `binary` is another build than the one under test."""

    name = "Annulus"

    def __init__(self, directory, durability, options=(), binary=None):
        nodes = [AnnulusNode(directory / str(number), durability, options, binary) for number in range(3)]
        for node in nodes:
            node.founder = nodes[0]
        super().__init__(nodes)

    def is_whole(self):
        """Whether every node answers, and reaches all replicas."""
        return all(server.answers() and self.sees_all(server) for server in self.servers)

    @staticmethod
    def sees_all(server):
        """Whether a write at ALL succeeds through this node."""
        return exchange(server.port, ("CONSISTENCY", "WRITE", "ALL"), ("SET", "bench:whole", "1"))[1:] == [("+", b"OK")]


class OtherTrio(AnnulusTrio):
    """The same of another build."""

    name = "other build"


class ValkeyTrio(Trio):
    """A Valkey primary and two replicas; a write is acknowledged when `WAIT 1` says that one of them has it."""

    name = "Valkey"
    protocol = "resp-wait"

    def __init__(self, directory, durability):
        primary = Valkey(directory / "0", durability, ["--repl-diskless-sync-delay", "0"])
        follow = ["--replicaof", "127.0.0.1", str(primary.port)]
        super().__init__([primary, *(Valkey(directory / str(number), durability, follow) for number in (1, 2))])

    def is_whole(self):
        """Whether both replicas follow."""
        return exchange(self.entry().port, ("SET", "bench:whole", "1"), ("WAIT", "2", "500"))[1:] == [(":", 2)]


class EtcdNode(Server):
    """One member of an etcd cluster."""

    name = "etcd"

    def __init__(self, directory, number):
        super().__init__(directory)
        self.number, self.peer_port, self.cluster = number, free_port(), []

    def command(self):
        """All members know each other from the start."""
        url, peer = f"http://127.0.0.1:{self.port}", f"http://127.0.0.1:{self.peer_port}"
        members = ",".join(f"n{node.number}=http://127.0.0.1:{node.peer_port}" for node in self.cluster)
        return [
            "etcd", "--name", f"n{self.number}", "--data-dir", str(self.directory / "data"), "--log-level", "error", "--logger", "zap",
            "--listen-client-urls", url, "--advertise-client-urls", url, "--listen-peer-urls", peer,
            "--initial-advertise-peer-urls", peer, "--initial-cluster", members, "--initial-cluster-state", "new",
        ]

    def status(self):
        """What it says of itself, or nothing."""
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}/v3/maintenance/status", b"{}")
        try:
            with urllib.request.urlopen(request, timeout=2) as answer:
                return json.load(answer)
        except OSError:
            return {}


class EtcdTrio(Trio):
    """Three members of etcd with its own defaults: synced before a write is acknowledged, reads linearizable."""

    name = "etcd"
    protocol = "etcd"

    def __init__(self, directory):
        nodes = [EtcdNode(directory / str(number), number) for number in range(3)]
        for node in nodes:
            node.cluster = nodes
        super().__init__(nodes)

    def is_whole(self):
        """Whether all follow one leader, and closely."""
        said = [node.status() for node in self.servers]
        leaders = {one.get("leader") for one in said}
        return len(leaders) == 1 and leaders.isdisjoint({None, "0"}) and lag(said) < 100

    def entry(self):
        """The leader."""
        for node in self.servers:
            said = node.status()
            if said and said.get("leader") == said.get("header", {}).get("member_id"):
                return node
        raise ServerFailed("etcd has no leader")

    def victim(self, _number):
        """The leader: another one costs clients less."""
        return self.entry()


def lag(said):
    """How many entries the slowest member is behind."""
    applied = [int(one.get("raftAppliedIndex", 0)) for one in said]
    return max(applied) - min(applied)


def exchange(port, *commands):
    """The parsed replies to some commands, or none of them."""
    try:
        connection = Connection(port, READY_SECONDS)
        replies = [connection.call(*command) for command in commands]
        connection.close()
        return replies
    except OSError:
        return []
