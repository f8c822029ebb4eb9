"""The kinds of background work. Each is a generator that yields when the work has begun, and then the bytes that it has handled."""

import contextlib
import pathlib
import random
import shutil
import subprocess
from collections.abc import Callable, Iterator

from harness.resp import Connection
from harness.servers import ServerFailed, annulus_binary, plain_environment
from rounds.background.cluster import Cluster, stored_bytes
from rounds.long_run import info
from rounds.moves.members import Metrics, call
from rounds.soak.events import SALVAGED, SETTLED

PATIENCE_SECONDS = 1800
DAMAGE_SPACING = 256 << 10
FILLER_BYTES = 64 << 10
Event = Iterator[float]


def run_tool(cluster: Cluster, *words: object) -> None:
    """Runs a tool of the binary against the first node."""
    command = [str(word) for word in (annulus_binary(), *words, "--at", f"127.0.0.1:{cluster.entry().port}")]
    done = subprocess.run(command, env=plain_environment(), capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
    if done.returncode != 0:
        raise ServerFailed(f"`annulus {words[0]}` failed: {done.stderr[-500:]}")


def wait_settled(cluster: Cluster) -> None:
    """Waits until no partition moves and no node needs a repair."""

    def is_settled() -> bool:
        return not cluster.ring()["progress"] and all(SETTLED.items() <= info(node).items() for node in cluster.servers)

    cluster.wait("the repair", is_settled, PATIENCE_SECONDS)


def backup_location(cluster: Cluster) -> pathlib.Path:
    """It is shared by the clusters of one run."""
    return cluster.directory.parent / "backup"


def backup(cluster: Cluster) -> Event:
    """A full backup into a directory."""
    shutil.rmtree(backup_location(cluster), ignore_errors=True)
    yield 0
    run_tool(cluster, "backup", "--to", backup_location(cluster))
    yield stored_bytes(cluster.entry())


def restore(cluster: Cluster) -> Event:
    """The last backup goes into an empty cluster."""
    call(cluster.entry().port, "FLUSHALL")
    yield 0
    run_tool(cluster, "restore", "--from", backup_location(cluster))
    yield stored_bytes(cluster.entry())


def join(cluster: Cluster) -> Event:
    """A fourth node joins."""
    newcomer = cluster.join()
    yield 0
    wait_settled(cluster)
    yield stored_bytes(newcomer)


def decommission(cluster: Cluster) -> Event:
    """The fourth node leaves again."""
    node = cluster.servers[-1]
    size = stored_bytes(node)
    cluster.leave(node)
    yield 0
    cluster.wait("the decommission", lambda: not cluster.ring()["progress"], PATIENCE_SECONDS)
    yield size
    cluster.part(node)


def replacement(cluster: Cluster) -> Event:
    """The last node loses its disk, and starts empty."""
    node = cluster.servers[-1]
    node.kill()
    shutil.rmtree(node.data)
    node.launch()
    cluster.wait("the first move", lambda: cluster.moving() > 0)
    yield 0
    cluster.wait("the replacement", lambda: not cluster.ring()["progress"], PATIENCE_SECONDS)
    yield stored_bytes(node)
    wait_settled(cluster)


def damage(path: pathlib.Path) -> None:
    """Flips bits all over the data blocks of an SSTable. Its indexes are at the end."""
    with path.open("r+b", buffering=0) as file:
        for offset in range(DAMAGE_SPACING, path.stat().st_size // 2, DAMAGE_SPACING):
            file.seek(offset)
            byte = file.read(1)[0]
            file.seek(offset)
            file.write(bytes([byte ^ 1]))


def repair(cluster: Cluster) -> Event:
    """The last node finds its largest SSTable damaged, and restores the partitions in it from the other replicas."""
    node = cluster.servers[-1]
    logged = node.log_path.stat().st_size

    def is_salvaged() -> bool:
        return SALVAGED in node.log_path.read_bytes()[logged:]

    damage(max((node.data / "store").glob("*.table"), key=lambda path: path.stat().st_size))
    with contextlib.closing(Connection(node.port, PATIENCE_SECONDS)) as connection:
        connection.call("CONSISTENCY", "READ", "ONE")
        connection.call("KEYS", "*none")
    cluster.wait("finding the damage", lambda: info(node)["tables_damaged"] != "0" or is_salvaged())
    yield 0
    cluster.wait("the salvage", is_salvaged, PATIENCE_SECONDS)
    wait_settled(cluster)
    yield 0


def scrub(cluster: Cluster) -> Event:
    """The last node scrubs its data within half a minute. That is faster than by default, unless it has under 240 MB."""
    node = cluster.servers[-1]
    options = node.options
    cluster.restart(node, [*options, "--scrub-interval", "1m"])
    cluster.wait("the start of the scrub", lambda: info(node)["scrub_read_bytes"] != "0")
    yield 0
    cluster.wait("the scrub", lambda: info(node)["scrub_passes"] != "0", PATIENCE_SECONDS)
    yield 0
    cluster.restart(node, options)


def compaction(cluster: Cluster) -> Event:
    """Large values are written until a compaction is due. Its bytes are those that the busiest node writes after that."""

    def is_due() -> bool:
        return any(info(node)["compaction_waiting_bytes"] != "0" for node in cluster.servers)

    def written() -> list[float]:
        return [Metrics(node.http_port).sum("annulus_compaction_written_bytes_total") for node in cluster.servers]

    before = written()
    with contextlib.closing(Connection(cluster.entry().port, PATIENCE_SECONDS)) as connection:
        while not is_due():
            for _ in range(16):
                connection.call("SET", f"filler:{random.getrandbits(64)}", random.randbytes(FILLER_BYTES))
    yield 0
    cluster.wait("the compaction", lambda: not is_due(), PATIENCE_SECONDS)
    yield max(after - earlier for after, earlier in zip(written(), before, strict=True))


# In the order in which they run. A compaction adds data, and a restore needs a cluster of its own.
EVENTS: dict[str, Callable[[Cluster], Event]] = {
    event.__name__: event for event in (backup, scrub, repair, join, decommission, replacement, compaction, restore)
}
