"""Runs the subcommands of `annulus`, and the servers that they work on."""

import contextlib
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator

from harness.contents import plain
from harness.resp import Connection, encode
from harness.servers import Server, annulus_binary, plain_environment

SECONDS = 240


def address(node: Server) -> str:
    """The value of --at."""
    return f"{node.host}:{node.port}"


@contextlib.contextmanager
def started(*words: object, environment: dict[str, str] | None = None) -> Iterator[subprocess.Popen]:
    """Runs a tool until the block ends."""
    command = [str(word) for word in (annulus_binary(), *words)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=environment or plain_environment()) as process:
        try:
            yield process
        finally:
            process.kill()


def ended(process: subprocess.Popen, code: int = 0, saying: str = "") -> str:
    """Waits for a tool, checks its exit code and a part of its output, and returns the output."""
    said = process.communicate(timeout=SECONDS)[0]
    if process.returncode != code or saying not in said:
        raise AssertionError(f"`annulus {process.args[1]}` ended with {process.returncode}, wanted {code} and {saying!r}: {said}")
    return said


def annulus(*words: object, code: int = 0, saying: str = "", environment: dict[str, str] | None = None) -> str:
    """Runs a tool to its end."""
    with started(*words, environment=environment) as process:
        return ended(process, code, saying)


def wait_until(condition: Callable[[], object], what: str, process: subprocess.Popen | None = None) -> None:
    """Waits for a condition, which must come true while the process runs."""
    deadline = time.monotonic() + SECONDS
    while not condition():
        if process and process.poll() is not None:
            raise AssertionError(f"the tool ended before {what}: {process.communicate()[0]}")
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out before {what}")
        time.sleep(0.002)


def connected(node: Server) -> contextlib.closing[Connection]:
    """A connection for one block."""
    return contextlib.closing(Connection(node.port, SECONDS))


def write(node: Server, commands: Iterable[Iterable[object]]) -> None:
    """Sends commands in small batches; none may fail."""
    requests = [encode([word if isinstance(word, bytes) else str(word).encode() for word in words]) for words in commands]
    with connected(node) as connection:
        for start in range(0, len(requests), 50):
            connection.send(b"".join(requests[start : start + 50]))
            for _ in requests[start : start + 50]:
                plain(connection.read()[1])


class Reader(Connection):
    """A connection for reads, which it repeats if a busy machine makes them time out."""

    def call(self, *arguments: object) -> tuple:
        """The first reply that is not a transient error."""
        deadline = time.monotonic() + SECONDS
        while (reply := super().call(*arguments))[0] == "-" and reply[1].startswith((b"TIMEOUT", b"UNAVAILABLE")) and time.monotonic() < deadline:
            time.sleep(0.1)
        return reply


@contextlib.contextmanager
def running(server: Server) -> Iterator[Server]:
    """A server for one block."""
    try:
        yield server.start()
    finally:
        server.kill()
