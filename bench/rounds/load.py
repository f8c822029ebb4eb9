"""One measurement on one server: throughput, latencies, CPU per command, resident memory.

Invariant: work is counted, not timed; a measurement begins when both servers are quiet, and CPU is counted until the
measured one is quiet again, so that work put off into the background is part of the price.
"""

import json
import os
import pathlib
import resource
import subprocess
import time

from harness.resp import Connection, encode
from harness.servers import ROOT

KEYS = 100_000
VALUE_BYTES = 100
CONNECTIONS = 50
QUIET_SHARE = 0.05
QUIET_SECONDS = 20
LOOK_SECONDS = 0.3
CRATE = ROOT / "bench" / "load"
PROGRAM = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", CRATE / "target")) / "release" / "load"


def build_clients():
    """Builds the load generator."""
    subprocess.run(["cargo", "build", "--release", "--locked", "--quiet"], cwd=CRATE, check=True)


def client(*words):
    """Runs it; what it prints."""
    return json.loads(run([PROGRAM, *words]))


def fill(port, keys=KEYS, prefix=b"key:"):
    """Writes every key that the loads use."""
    connection = Connection(port, 120)
    # Other servers answer with an error.
    connection.call("CONSISTENCY", "ORDERING", "SLOT")
    for start in range(0, keys, 1000):
        count = min(1000, keys - start)
        connection.send(b"".join(encode((b"SET", prefix + b"%012d" % number, b"x" * VALUE_BYTES)) for number in range(start, start + count)))
        for _ in range(count):
            connection.read()
    connection.close()


def wait_quiet(servers, look_seconds=LOOK_SECONDS):
    """Waits until no server works in the background, some seconds at most."""
    deadline = time.monotonic() + QUIET_SECONDS
    while time.monotonic() < deadline:
        before, start = [server.cpu_seconds() for server in servers], time.monotonic()
        time.sleep(look_seconds)
        used = [after - was for after, was in zip([server.cpu_seconds() for server in servers], before, strict=True)]
        limit = QUIET_SHARE * (time.monotonic() - start)
        if all(one <= limit * server.process_count for one, server in zip(used, servers, strict=True)):
            return


def closed_loop(ports, protocol, operation, work):
    """As much as some connections get done that wait for their replies; `work`: connections, pipeline, requests, keys."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    found = client("closed", protocol, operation, *work, VALUE_BYTES, *ports)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return {**found, "client_us": seconds / work[2] * 1e6}


def open_loop(server, operation, rate, seconds, prefix="key:"):
    """The open-loop client: latencies at a rate that is offered whatever the server does."""
    found = client("open", server.port, operation, rate, seconds, CONNECTIONS, KEYS, VALUE_BYTES, prefix)
    return {"rate": float(rate), **{name: found[name] for name in ("p50_ms", "p99_ms", "p999_ms")}}


def beside_writers(server, rate, seconds):
    """Latencies of GET while 50 other connections SET other keys as fast as they can."""
    writers = subprocess.Popen(
        ["redis-benchmark", "-p", str(server.port), "-t", "set", "-l", "-n", "1000000", "-c", str(CONNECTIONS), "-r", str(KEYS), "-d", str(VALUE_BYTES), "-q"],
        stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )
    try:
        time.sleep(0.5)
        return open_loop(server, "get", rate, seconds, "oth:")
    finally:
        writers.kill()
        writers.wait()


def run(command):
    """Runs a load generator; returns what it prints."""
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode != 0 or "rror" in done.stdout:
        raise RuntimeError(f"{pathlib.Path(words[0]).name} failed: {done.stdout[-500:]}{done.stderr[-500:]}")
    return done.stdout


def measure(server, others, commands, load, look_seconds=LOOK_SECONDS):
    """One measurement: `load(server)` with CPU per command and resident memory beside it."""
    wait_quiet([server, *others], look_seconds)
    before = server.cpu_seconds()
    found = load(server)
    wait_quiet([server], look_seconds)
    if commands:
        found["cpu_us"] = (server.cpu_seconds() - before) / commands * 1e6
    found["resident_mb"] = server.resident_bytes() / 1e6
    return found
