"""Runs the cases of one collection at each size, on new servers, and measures their CPU time."""

import contextlib
import itertools
import statistics
import time
from collections.abc import Iterator

from harness.resp import Connection, encode
from harness.servers import Annulus, Server, ServerFailed, scratch
from rounds.complexity.cases import COLLECTIONS, Case
from rounds.trios import AnnulusTrio

# A case is repeated this often, unless it has used its CPU time before.
CALLS, CASE_SECONDS = 15, 0.1
# Servers count as idle when they use less than this share of a core, for this long.
IDLE_SHARE, IDLE_SECONDS = 0.1, 0.02
EMPTY_REPLIES = (b":0\r\n", b"$-1\r\n", b"*0\r\n", b"*-1\r\n")
END = b"$14\r\nend-of-replies\r\n"
FILL_BYTES = 1 << 16
# RESTORE sends a whole collection in one request. All connections together must have room for two such requests.
BUFFER_OPTIONS = ("--query-buffer-max", "256MB", "--connection-buffers-max", "512MB")
TRIO_OPTIONS = (*BUFFER_OPTIONS, "--request-timeout", "5s")


@contextlib.contextmanager
def running(nodes: int) -> Iterator[list[Server]]:
    """Runs one node or three, which fsync every second."""
    with scratch("bench-complexity") as directory:
        group = Annulus(directory, options=BUFFER_OPTIONS) if nodes == 1 else AnnulusTrio(directory, "everysec", TRIO_OPTIONS)
        try:
            group.start()
            yield [group] if nodes == 1 else group.servers
        finally:
            group.kill()


def command_table() -> list[str]:
    """The names of all commands and subcommands."""
    with running(1) as servers, contextlib.closing(Connection(servers[0].port)) as connection:
        commands = [fields for _, fields in connection.call("COMMAND")[1]]
    subcommands = [fields for command in commands for _, fields in command[9][1]]
    return [fields[0][1].decode() for fields in commands + subcommands]


class Session:
    """A connection to servers that store one collection."""

    def __init__(self, servers: list[Server], size: int) -> None:
        self.servers, self.size = servers, size
        self.connection = Connection(servers[0].port, seconds=600)
        self.calls = itertools.count(1)
        self.dumped = b""

    def cpu_seconds(self) -> float:
        """What the servers have used together."""
        return sum(server.cpu_seconds() for server in self.servers)

    def wait_until_idle(self) -> None:
        """Waits for flushes and compactions, which would count towards the next command."""
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            before = self.cpu_seconds()
            time.sleep(IDLE_SECONDS)
            if self.cpu_seconds() - before < IDLE_SHARE * IDLE_SECONDS:
                return

    def exchange(self, requests: bytes) -> bytes:
        """Sends requests and returns their replies unparsed, since parsing millions of elements would take longer than the command."""
        self.connection.send(requests + encode([b"ECHO", b"end-of-replies"]))
        replies = bytearray()
        while not replies.endswith(END):
            received = self.connection.stream.recv(1 << 20)
            if not received:
                raise ServerFailed(f"the server closed the connection:\n{self.servers[0].log_tail()}")
            replies += received
        return bytes(replies[: -len(END)])

    def fill(self, name: str) -> None:
        """Creates a collection."""
        requests = bytearray()
        for line in itertools.chain(COLLECTIONS[name].fill(self.size), [""]):
            # Inline commands cost this program less, but their length is limited.
            requests += line.encode() + b"\r\n" if len(line) < 1000 else encode(line.encode().split())
            if len(requests) >= FILL_BYTES or not line or line.startswith("XREADGROUP"):
                if error := first_error(self.exchange(bytes(requests))):
                    raise ServerFailed(f"cannot fill the {name}: {error}")
                requests.clear()

    def requests(self, case: Case) -> bytes:
        """The next call of a case. Its element is in the middle half of the collection, which pops and trims do not reach."""
        call = next(self.calls)
        element = self.size // 4 + call * 7919 % (self.size // 2)
        line = case.command.replace("m#", f"m{element:07}").replace("#", str(element)).replace("@", str(call))
        return b"".join(encode([self.dumped if word == "DUMPED" else word.encode() for word in command.split()]) for command in line.split(";"))

    def measure(self, case: Case) -> tuple[float, str]:
        """The median CPU time of a call in microseconds, and its error, if it has one."""
        self.wait_until_idle()
        times, has_found = [], case.may_be_empty
        while len(times) < (CALLS if case.is_repeatable else 1) and sum(times) < CASE_SECONDS:
            requests, before = self.requests(case), self.cpu_seconds()
            replies = self.exchange(requests)
            times.append(self.cpu_seconds() - before)
            if case.command.startswith("DUMP") and replies.startswith(b"$"):
                self.dumped = replies[replies.index(b"\n") + 1 : -2]
            elif error := first_error(replies):
                return 0, error
            has_found |= replies not in EMPTY_REPLIES
        return round(statistics.median(times) * 1e6, 1), "" if has_found else "the reply is empty"


def first_error(replies: bytes) -> str:
    """The first error among replies, or an empty text. No stored value starts with a dash and a capital letter."""
    start = (b"\r\n" + replies).find(b"\r\n-")
    is_error = start >= 0 and replies[start + 1 : start + 2].isupper()
    return replies[start + 1 : replies.index(b"\r\n", start)].decode(errors="replace") if is_error else ""


def run(name: str, size: int, nodes: int) -> list[tuple[float, str]]:
    """The result of each case of a collection."""
    with running(nodes) as servers:
        session = Session(servers, size)
        with contextlib.closing(session.connection):
            session.fill(name)
            return [session.measure(case) for case in COLLECTIONS[name].cases]


def compare(name: str, sizes: tuple[int, int], nodes: int) -> list[dict]:
    """A row for each case of a collection, with its cost at both sizes."""
    results = zip(COLLECTIONS[name].cases, *(run(name, size, nodes) for size in sizes), strict=True)
    return [
        {
            "collection": name, "command": case.command, "is_linear": case.is_linear, "is_exception": case.is_exception,
            "cpu_us": [small, large], "error": small_error or large_error,
        }
        for case, (small, small_error), (large, large_error) in results
    ]
