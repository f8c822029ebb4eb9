"""What blocked clients cost in a cluster, how soon a push reaches them, and how evenly workers share the jobs."""

import collections
import contextlib
import itertools
import pathlib
import selectors
import statistics
import time

from harness.resp import Connection, encode
from harness.servers import ServerFailed
from rounds.trios import AnnulusNode, AnnulusTrio, Trio

IDLE_CLIENTS = 3_000
IDLE_SECONDS = 10
IDLE_GOAL_PERCENT = 5
PUSHES = 600
# Long enough for a client to block, and for the disks to finish the previous write.
PAUSE_SECONDS = 0.01
# Each blocking command, with the write that serves it. "%" stands for the key.
COMMANDS = {
    "BLPOP": ("BLPOP % 0", "RPUSH % x"),
    "XREADGROUP": ("XREADGROUP GROUP g c NOACK BLOCK 0 STREAMS % >", "XADD % * f x"),
}
KEYS = 31
# The number of workers on each of the first three nodes.
WORKERS = [1, 3, 6]


class Cluster(AnnulusTrio):
    """Any number of nodes, with three replicas of each key."""

    def __init__(self, directory: pathlib.Path, size: int, durability: str) -> None:
        nodes = [AnnulusNode(directory / str(number), durability, ()) for number in range(size)]
        for node in nodes:
            node.founder, node.founders = nodes[0], size
        Trio.__init__(self, nodes)


def send(connection: Connection, line: str) -> None:
    """Sends a command without waiting for its reply."""
    connection.send(encode(line.encode().split()))


def receive(connection: Connection) -> bytes:
    """The next reply, which must not be an error."""
    raw, _ = connection.read()
    if raw.startswith(b"-"):
        raise ServerFailed(f"a command got {raw!r}")
    return raw


def connect(stack: contextlib.ExitStack, port: int) -> Connection:
    """A connection that ends with `stack`."""
    return stack.enter_context(contextlib.closing(Connection(port)))


def wait_until_blocked(port: int, count: int) -> None:
    """Waits until a node has this many blocked clients."""
    deadline = time.monotonic() + 60
    with contextlib.closing(Connection(port)) as connection:
        while f"blocked_clients:{count}\r\n".encode() not in connection.call("INFO", "clients")[1]:
            if time.monotonic() > deadline:
                raise ServerFailed(f"the number of blocked clients does not reach {count}")
            time.sleep(0.05)


def idle_percent(cluster: Cluster, clients: int, keys: int) -> float:
    """The CPU of all nodes together, in percent of a core, while `clients` of the first wait for `keys` keys."""
    port = cluster.entry().port
    with contextlib.ExitStack() as stack:
        for client in range(clients):
            send(connect(stack, port), f"BLPOP idle:{client % keys} 0")
        wait_until_blocked(port, clients)
        time.sleep(2)
        before, begun = cluster.cpu_seconds(), time.perf_counter()
        time.sleep(IDLE_SECONDS)
        percent = 100 * (cluster.cpu_seconds() - before) / (time.perf_counter() - begun)
    wait_until_blocked(port, 0)
    return percent


def latency(cluster: Cluster, name: str) -> dict[str, float]:
    """Milliseconds from a write to the reply of a waiter on another node, and of an INCR in the same slot before it."""
    blocking, write = COMMANDS[name]
    wakes, increments = [], []
    with contextlib.ExitStack() as stack:
        connections = [connect(stack, port) for port in cluster.ports()]
        keys = [f"{{{number}}}{name}" for number in range(KEYS)]
        for key in keys if name == "XREADGROUP" else []:
            connections[0].call("XGROUP", "CREATE", key, "g", "$", "MKSTREAM")
        turns = zip(itertools.cycle(itertools.permutations(connections, 2)), itertools.cycle(keys))
        for (writer, waiter), key in itertools.islice(turns, PUSHES):
            send(waiter, blocking.replace("%", key))
            for command, reader, took in (f"INCR {key}:count", writer, increments), (write, waiter, wakes):
                time.sleep(PAUSE_SECONDS)
                begun = time.perf_counter()
                send(writer, command.replace("%", key))
                receive(reader)
                took.append((time.perf_counter() - begun) * 1000)
            receive(writer)
    return {
        "wake_ms": statistics.median(wakes),
        "wake_p99_ms": statistics.quantiles(wakes, n=100)[98],
        "incr_ms": statistics.median(increments),
    }


def shares(cluster: Cluster) -> list[int]:
    """How many jobs each worker gets when they are pushed one at a time, through all nodes in turn."""
    served: collections.Counter[int] = collections.Counter()
    with contextlib.ExitStack() as stack:
        writers = [connect(stack, port) for port in cluster.ports()]
        workers = [connect(stack, port) for port, count in zip(cluster.ports(), WORKERS, strict=False) for _ in range(count)]
        selector = stack.enter_context(selectors.DefaultSelector())
        for index, worker in enumerate(workers):
            send(worker, "BLPOP jobs 0")
            selector.register(worker.stream, selectors.EVENT_READ, index)
        for writer in itertools.islice(itertools.cycle(writers), PUSHES):
            time.sleep(PAUSE_SECONDS)
            send(writer, "RPUSH jobs x")
            receive(writer)
            ready = selector.select(timeout=10)
            if len(ready) != 1:
                raise ServerFailed(f"one job reached {len(ready)} workers")
            index = ready[0][0].data
            receive(workers[index])
            served[index] += 1
            send(workers[index], "BLPOP jobs 0")
    return [served[index] for index in range(len(workers))]


def measure(cluster: Cluster) -> dict:
    """All figures of one cluster."""
    # The work that follows the start is not idle time.
    time.sleep(IDLE_SECONDS)
    idle = {"none": (0, 1), "one_key": (IDLE_CLIENTS, 1), "own_keys": (IDLE_CLIENTS, IDLE_CLIENTS)}
    return {
        "idle_percent": {name: idle_percent(cluster, *load) for name, load in idle.items()},
        "latency": {name: latency(cluster, name) for name in COMMANDS},
        "shares": shares(cluster),
    }


def markdown(title: str, found: dict) -> str:
    """The table of one cluster."""

    def verdict(is_met: bool) -> str:
        return "met" if is_met else "missed"

    idle = found["idle_percent"]
    lines = [f"| {title} | | goal |", "| --- | ---: | --- |", f"| CPU of all nodes, no clients | {idle['none']:.1f} % of a core | |"]
    for name, keys in ("one_key", "one key"), ("own_keys", "a key each"):
        added = idle[name] - idle["none"]
        goal = f"under {IDLE_GOAL_PERCENT} %: {verdict(added < IDLE_GOAL_PERCENT)}"
        lines.append(f"| added by {IDLE_CLIENTS:,} blocked clients, {keys} | {added:.1f} % | {goal} |")
    for name, took in found["latency"].items():
        figure = f"{took['wake_ms']:.2f} ms (p99 {took['wake_p99_ms']:.2f})"
        goal = f"twice an INCR of {took['incr_ms']:.2f} ms: {verdict(took['wake_ms'] <= 2 * took['incr_ms'])}"
        lines.append(f"| from a write to a {name} on another node, median | {figure} | {goal} |")
    lines.append(f"| jobs per worker, with {WORKERS} workers on three nodes | {min(found['shares'])} to {max(found['shares'])} | equal |")
    return "\n".join(lines) + "\n"
