"""Runs the rows of `application_rows`, and starts each store when a row first needs it."""

import contextlib
import json
import pathlib
import re
import statistics
import subprocess
import time
import urllib.request

from harness.nodes import wait_until_whole
from harness.resp import encode
from harness.servers import ROOT, Redis, Server, ServerFailed
from rounds import application_rows as rows
from rounds import load as shared
from rounds import trios
from rounds.application_rows import Load, Row

HERE = pathlib.Path(__file__).resolve().parent
WARM_UP_SECONDS = 0.1
# Work that a server puts off for this long still counts for the load.
SETTLE_SECONDS = 0.03
PAUSED_CALLS = 10
Store = trios.Trio | Server


def port_of(store: Store) -> int:
    """Where the clients connect."""
    return store.entry().port if isinstance(store, trios.Trio) else store.port


def send(store: Store, load: Load, seconds: float) -> dict[str, float]:
    """Runs a load, in which each caller makes at least one call. Returns the number of calls and their seconds."""
    if load is rows.ADD_BULK:
        if not (ROOT / "compat" / "node_modules" / "bullmq").exists():
            subprocess.run(["npm", "ci", "--no-progress", "--silent"], cwd=ROOT / "compat", check=True)
        words = ["node", HERE / "add_bulk.mjs", port_of(store), rows.LONG_PIPELINE, seconds]
    else:
        mode = "wait" if load.writes and isinstance(store, trios.ValkeyTrio) else "no-wait"
        words = [shared.PROGRAM, "calls", port_of(store), load.connections, load.callers, seconds, rows.KEYS, mode]
    call = b"".join(encode([word.encode() for word in command]) for command in load.commands)
    client = subprocess.run([str(word) for word in words], input=call, capture_output=True, check=False)
    if client.returncode != 0:
        raise ServerFailed(f"a load failed on {store.name}: {client.stderr.decode()[:500]}")
    time.sleep(SETTLE_SECONDS)
    return json.loads(client.stdout)


class Stores(contextlib.ExitStack):
    """The running stores, which are killed on exit."""

    def __init__(self, directory: pathlib.Path, other_build: pathlib.Path | None) -> None:
        super().__init__()
        self.directory = directory
        self.other_build = other_build
        self.running: dict[str, Store] = {}

    def create(self, name: str) -> Store:
        """A store that fsyncs before each reply."""
        directory = self.directory / name.strip("-").replace(" ", "-")
        match name:
            case rows.VALKEY:
                return trios.ValkeyTrio(directory, "sync")
            case rows.REDIS:
                return Redis(directory, "sync")
            case rows.OTHER:
                return trios.OtherTrio(directory, "sync", (), self.other_build)
        return trios.AnnulusTrio(directory, "sync", () if name == rows.ANNULUS else name.split())

    def get(self, name: str) -> Store:
        """The store of this name, with data, and with a leader for each partition."""
        if name not in self.running:
            store = self.running[name] = self.create(name)
            self.callback(store.kill)
            store.start()
            if isinstance(store, trios.AnnulusTrio):
                wait_until_whole(store.servers)
            shared.fill(port_of(store), rows.KEYS)
            calls = 0
            while calls < rows.KEYS:
                calls += send(store, Load([rows.HSET], connections=rows.CLIENTS), 0.5)["calls"]
        return self.running[name]


def measure(store: Store, load: Load, seconds: float) -> dict[str, float]:
    """Calls per second, and the servers' CPU time per call."""
    before = store.cpu_seconds()
    found = send(store, load, seconds)
    return {**found, "rate": found["calls"] / found["seconds"], "cpu_us": (store.cpu_seconds() - before) * 1e6 / found["calls"]}


def compare(stores: Stores, row: Row, rounds: int, seconds: float) -> dict:
    """Both sides of a row, in an order that changes with the round."""
    sides = {"ours": (stores.get(row.ours), row.load), "peer": (stores.get(row.peer), row.peer_load or row.load)}
    for store, load in sides.values():
        send(store, load, WARM_UP_SECONDS)
    found = [{side: measure(*sides[side], seconds) for side in sorted(sides, reverse=number % 2 == 1)} for number in range(rounds)]
    peer = f"its own {row.peer_load.commands[0][0]}" if row.peer_load else row.peer
    return {"peer": f"`{peer}`" if peer.startswith("--") else peer, "goal": row.goal, "rounds": found}


def wal_fsyncs(node: trios.AnnulusNode) -> int:
    """The node's fsyncs of its WAL so far."""
    with urllib.request.urlopen(f"http://{node.host}:{node.http_port}/metrics", timeout=10) as response:
        return int(re.search(rb"^annulus_log_sync_duration_seconds_count\S* (\d+)", response.read(), re.MULTILINE)[1])


def fsyncs(trio: trios.AnnulusTrio, load: Load, seconds: float) -> dict[str, float]:
    """Fsyncs per call and node, of one client whose calls follow each other at once or after a pause."""

    def count(runs: list[float]) -> float:
        before = statistics.mean(map(wal_fsyncs, trio.servers))
        calls = sum(send(trio, load, length)["calls"] for length in runs)
        return (statistics.mean(map(wal_fsyncs, trio.servers)) - before) / calls

    # Long enough for the executors of the last load to clear their logs.
    send(trio, load, 3 * WARM_UP_SECONDS)
    return {"continuous": count([seconds]), "paused": count([0] * PAUSED_CALLS)}
