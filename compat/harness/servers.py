"""Starts and stops the servers under test: Annulus and, as the reference, real Redis.

Invariant: a server gets free ports and a directory of its own, and is stopped by its own process id.
A `Server` outlives its process: `kill` and `start` again find the same ports and the same data.
"""

import contextlib
import ctypes
import http.client
import itertools
import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from typing import ClassVar

ROOT = pathlib.Path(__file__).resolve().parents[2]
LIBC = ctypes.CDLL(None)
START_SECONDS = 60
STOP_SECONDS = 30
# Most collections are split then, so that every command meets long ones.
SPLITTING = ("--collection-inline-max", "64")
# Production machines have more cores than most test machines, where the default is one reactor.
REACTORS = ("--reactors", "4")
# Linux gives outgoing connections ports up to 60999. The Rust tests may run meanwhile, and take the next ones without a claim.
PORTS = itertools.cycle(random.sample(range(63_500, 65_536), 2_036))
CLAIMS: dict[int, socket.socket] = {}


class ServerFailed(Exception):
    """A server that did not start, or did not stop, as asked."""


def plain_environment():
    """The environment without settings of Annulus: servers are set up by flags alone."""
    return {name: value for name, value in os.environ.items() if not name.startswith("ANNULUS_")}


def claim(port: int) -> bool:
    """Reserves a port against other test programs until this one exits, since a server may be down between two starts."""
    lock = socket.socket(socket.AF_UNIX)
    try:
        lock.bind(f"\0annulus-compat-{port}")
    except OSError:
        lock.close()
        return False
    CLAIMS[port] = lock
    # Long runs start thousands of servers; the oldest claims go, so that file descriptors do not run out.
    if len(CLAIMS) > 400:
        CLAIMS.pop(next(iter(CLAIMS))).close()
    return True


def free_port():
    """A TCP port of the loopback address that nobody uses now, nor any connection that goes out before a server listens there."""
    for port in PORTS:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            if claim(port):
                return port
    raise ServerFailed("no free port")


def free_ports(count):
    """So many ports in a row that nobody listens on now, nor on those that follow from them: 2000 and 10000 above."""
    for first in random.sample(range(11_000, 21_000), 200):
        ports = range(first, first + count)
        if all(is_free(port + above) and claim(port + above) for port in ports for above in (0, 2_000, 10_000)):
            return list(ports)
    raise ServerFailed(f"no {count} free ports in a row")


def is_free(port):
    """Whether nobody listens on a port of the loopback address now."""
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


def answers_get(port, host="127.0.0.1"):
    """Whether a GET is answered with a value or a nil, not with an error or silence."""
    try:
        with socket.create_connection((host, port), timeout=2) as stream:
            stream.sendall(b"*2\r\n$3\r\nGET\r\n$7\r\nno-such\r\n")
            return stream.recv(64).startswith(b"$")
    except OSError:
        return False


class Server:
    """One server process with its ports, data directory and log file."""

    name = "server"
    process_count = 1
    host = "127.0.0.1"

    def __init__(self, directory, options=()):
        self.directory = pathlib.Path(directory)
        self.options = list(options)
        self.port = free_port()
        self.process = None
        self.directory.mkdir(parents=True, exist_ok=True)
        self.log_path = self.directory / "log.txt"

    def command(self):
        """The command line that starts this server."""
        raise NotImplementedError

    def start(self):
        """Starts the process and waits until it answers PING."""
        self.launch()
        self.wait_ready()
        return self

    def launch(self):
        """Starts the process and returns at once."""
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(self.command(), stdout=log, stderr=log, cwd=self.directory, env=plain_environment())

    def wait_ready(self):
        """Waits until the server serves data: a load from disk is over then."""
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            if self.process.poll() is not None:
                raise ServerFailed(f"{self.name} ended with {self.process.returncode} at start:\n{self.log_tail()}")
            if self.answers():
                return
            time.sleep(0.005)
        raise ServerFailed(f"{self.name} did not answer within {START_SECONDS} s:\n{self.log_tail()}")

    def answers(self):
        """Whether it answers a GET."""
        return answers_get(self.port, self.host)

    def kill(self):
        """Ends the process as `kill -9` does."""
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def stop(self):
        """Asks the process to drain and end, and checks that it did so without an error."""
        if self.process is None:
            return
        self.process.send_signal(signal.SIGTERM)
        try:
            code = self.process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            raise ServerFailed(f"{self.name} did not end within {STOP_SECONDS} s of SIGTERM:\n{self.log_tail()}") from None
        self.process = None
        if code != 0:
            raise ServerFailed(f"{self.name} ended with {code} after SIGTERM:\n{self.log_tail()}")

    def log_tail(self):
        """The last lines of the log, for a failure's report."""
        lines = self.log_path.read_text(errors="replace").splitlines()
        return "\n".join(lines[-15:])

    def cpu_seconds(self):
        """User and system time that the process and its ended children have used."""
        fields = pathlib.Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        # The ticks there are too coarse for a short load; the clock of a process has all its threads.
        clock = ctypes.c_int()
        if error := LIBC.clock_getcpuclockid(self.process.pid, ctypes.byref(clock)):
            raise OSError(error, os.strerror(error))
        return time.clock_gettime(clock.value) + sum(map(int, fields[13:15])) / os.sysconf("SC_CLK_TCK")

    def resident_bytes(self):
        """Resident memory of the process now."""
        for line in pathlib.Path(f"/proc/{self.process.pid}/status").read_text().splitlines():
            if line.startswith("VmRSS:"):
                return int(line.split()[1]) * 1024
        return 0


class Annulus(Server):
    """A cluster of one Annulus node."""

    name = "annulus"

    def __init__(self, directory, durability="everysec", options=()):
        super().__init__(directory, options)
        self.durability = durability
        self.peer_port, self.http_port = free_port(), free_port()
        self.data = self.directory / "data"

    def command(self):
        """A directory without data gets a new cluster."""
        found = [] if self.data.exists() else ["--found"]
        return [
            str(annulus_binary()), "serve", *found,
            "--listen", f"{self.host}:{self.port}",
            "--peer-listen", f"{self.host}:{self.peer_port}",
            "--http-listen", f"{self.host}:{self.http_port}",
            "--data", str(self.data),
            "--durability", self.durability,
            *self.options,
        ]


def with_reactors(words):
    """Adds the reactors of a test cluster to a command line that names none."""
    return words if "--reactors" in words else [*words, *REACTORS]


class ClusterMember(Annulus):
    """A node of a test cluster. Subclasses say how it founds or joins the cluster."""

    def command(self):
        """It runs several reactors, unless its options say otherwise."""
        return with_reactors(super().command())

    def is_ready(self):
        """Whether its readiness probe succeeds."""
        with contextlib.closing(http.client.HTTPConnection(self.host, self.http_port, timeout=START_SECONDS)) as connection:
            connection.request("GET", "/ready")
            return connection.getresponse().status == 200


class AnnulusLocal(Server):
    """A cluster of several Annulus nodes, run by the one command that runs them all."""

    name = "annulus local"

    def __init__(self, directory, nodes, durability="everysec", options=()):
        super().__init__(directory, options)
        self.durability = durability
        self.ports = free_ports(nodes)
        self.port = self.ports[0]

    def command(self):
        """`annulus local`, with the settings of the nodes behind the dashes."""
        return [
            str(annulus_binary()), "local", "--nodes", str(len(self.ports)), "--port", str(self.port),
            "--data", str(self.directory / "data"), "--", "--durability", self.durability, *with_reactors(self.options),
        ]

    def answers(self):
        """Whether every node answers a GET, which takes a majority of them."""
        return all(answers_get(port) for port in self.ports)


class Redis(Server):
    """A real redis-server, with the append-only file at the durability of the same name, or without any file."""

    name = "redis"
    program = "redis-server"
    fsync: ClassVar = {"sync": "always", "everysec": "everysec", "none": "no"}

    def __init__(self, directory, durability=None, options=()):
        super().__init__(directory, options)
        self.durability = durability

    def command(self):
        """Everything that Redis keeps lies in the directory."""
        file = ["--appendonly", "no"]
        if self.durability is not None:
            file = ["--appendonly", "yes", "--appendfsync", self.fsync[self.durability]]
        return [
            self.program, "--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(self.directory),
            "--save", "", "--daemonize", "no", "--databases", "32", *file, *self.options,
        ]


class RedisCluster(Redis):
    """A real redis-server that is a whole cluster of one node."""

    name = "redis cluster"

    def command(self):
        """The same in cluster mode, at an address that clients reach."""
        return [*super().command(), "--cluster-enabled", "yes", "--cluster-port", str(self.cluster_port), "--cluster-announce-ip", "127.0.0.1"]

    def start(self):
        """Starts the node and gives it all slots: it answers no data command before."""
        self.cluster_port = free_port()
        self.launch()
        self.assign_slots()
        self.wait_ready()
        return self

    def assign_slots(self):
        """Gives the node all slots; it answers data commands only once the cluster is complete."""
        deadline = time.monotonic() + START_SECONDS
        while time.monotonic() < deadline:
            done = subprocess.run(
                ["redis-cli", "-p", str(self.port), "cluster", "addslotsrange", "0", "16383"],
                capture_output=True, text=True, check=False,
            )
            if done.stdout.strip() == "OK" or "already busy" in done.stdout:
                return
            time.sleep(0.02)
        raise ServerFailed(f"{self.name} took no slots:\n{self.log_tail()}")


def annulus_binary():
    """The binary under test: `COMPAT_BINARY`, or the release build of this checkout."""
    target = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    return pathlib.Path(os.environ.get("COMPAT_BINARY", target / "release" / "annulus")).resolve()


def build_annulus():
    """Builds the release binary, unless `COMPAT_BINARY` names one."""
    if "COMPAT_BINARY" not in os.environ:
        subprocess.run(["cargo", "build", "--release", "--locked", "--quiet"], cwd=ROOT, check=True)
    if not annulus_binary().exists():
        raise ServerFailed(f"no binary at {annulus_binary()}")


@contextlib.contextmanager
def scratch(prefix):
    """A directory that is gone afterwards; it is kept when the work in it failed."""
    directory = pathlib.Path(tempfile.mkdtemp(prefix=f"annulus-{prefix}-"))
    try:
        yield directory
    except BaseException:
        print(f"kept for a look: {directory}", flush=True)
        raise
    shutil.rmtree(directory, ignore_errors=True)
