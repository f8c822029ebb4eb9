"""Networks of their own for nodes that run on this machine: each has an address, a loopback and a link like a machine has.

Invariant: the machine's own network stays as it is. The whole test moves into another one first, and all that is made there is gone with
its processes, however they end.
"""

import itertools
import os
import pathlib
import subprocess
import sys
import time

# Tells a test that was started again that it has moved.
MOVED = "COMPAT_NETWORK"
BRIDGE = "town"
NUMBERS = itertools.count(2)
START_SECONDS = 10
# No device has this address. Packets to it vanish, whereas a missing route would give their sender an error.
NOWHERE = "02:00:00:00:00:02"


def ip(*words: str) -> None:
    """Has `ip` do something."""
    subprocess.run(["ip", *words], check=True, capture_output=True)


def has_moved() -> bool:
    """Whether this program runs in a network in which it can make others."""
    return MOVED in os.environ


def enter(binary: pathlib.Path) -> bool:
    """Has this program begin anew in a network of its own, with the same `binary`; false where that is not allowed."""
    if has_moved():
        found()
        return True
    # Who is not root may be it among its own processes.
    unshare = ["unshare", "--net", *([] if os.geteuid() == 0 else ["--map-root-user"])]
    attempt = "from harness.networks import Network, found; found(); Network().end()"
    here = pathlib.Path(__file__).resolve().parents[1]
    can_move = subprocess.run([*unshare, sys.executable, "-c", attempt], cwd=here, capture_output=True, check=False).returncode == 0
    if can_move:
        environment = {**os.environ, MOVED: "yes", "COMPAT_BINARY": str(binary)}
        os.execvpe("unshare", [*unshare, sys.executable, *sys.argv], environment)
    return False


def found() -> None:
    """Makes the bridge that joins all networks; this one is on it, too."""
    ip("link", "set", "lo", "up")
    # Without an address of its own it takes that of a port, and when that goes nodes answer to nobody for half a minute.
    ip("link", "add", BRIDGE, "address", "02:00:00:00:00:01", "type", "bridge")
    ip("address", "add", "10.77.0.1/16", "dev", BRIDGE)
    ip("link", "set", BRIDGE, "up")


class Network:
    """The network of one node."""

    def __init__(self) -> None:
        number = next(NUMBERS)
        self.address = f"10.77.{number // 250}.{number % 250 + 1}"
        self.link = f"node-{number}"
        # It lasts as long as somebody is in it; whoever that is ends with this program.
        self.holder = subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE)
        self.path = pathlib.Path(f"/proc/{self.holder.pid}/ns/net")
        end = time.monotonic() + START_SECONDS
        while self.path.readlink() == pathlib.Path("/proc/self/ns/net").readlink():
            if time.monotonic() > end:
                raise TimeoutError("no network of its own for a node")
            time.sleep(0.001)
        ip("link", "add", self.link, "type", "veth", "peer", "name", "eth0", "netns", str(self.holder.pid))
        ip("link", "set", self.link, "master", BRIDGE, "up")
        for words in (["link", "set", "lo", "up"], ["address", "add", f"{self.address}/16", "dev", "eth0"], ["link", "set", "eth0", "up"]):
            subprocess.run([*self.inside(), "ip", *words], check=True, capture_output=True)

    def inside(self) -> list[str]:
        """What has to stand before a command for it to run there."""
        return ["nsenter", f"--net={self.path}", "--"]

    def cut(self) -> None:
        """From now on nothing gets in or out."""
        ip("link", "set", self.link, "down")

    def join(self) -> None:
        """What was cut goes through again."""
        ip("link", "set", self.link, "up")

    def cut_from(self, other: "Network") -> None:
        """From now on the packets between these two are lost."""
        for source, target in ((self, other), (other, self)):
            subprocess.run([*source.inside(), "ip", "neighbour", "replace", target.address, "lladdr", NOWHERE, "dev", "eth0"], check=True)

    def join_with(self, other: "Network") -> None:
        """Undoes `cut_from`."""
        for source, target in ((self, other), (other, self)):
            subprocess.run([*source.inside(), "ip", "neighbour", "delete", target.address, "dev", "eth0"], check=True)

    def end(self) -> None:
        """The network is gone once its last process is."""
        self.holder.kill()
        self.holder.communicate()
