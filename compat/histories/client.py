"""A client that sends random commands to the cluster, and repeats on its own reference server those that took effect.

A command that is refused is not repeated, so any effect of it shows up as a difference. After a command with an unknown outcome the
client waits until the faults are over. It then searches for outcomes that explain all replies and the cluster's data.
"""

import collections
import contextlib
import dataclasses
import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from random import Random

from harness.contents import plain, value_of
from harness.report import short
from harness.resp import Connection, encode
from harness.servers import Server
from histories.grammars import Command, Grammar
from sequences import commands, generate
from sequences.compare import Rules
from sequences.play import Judge, whole_value

REPLY_SECONDS = 60
# Damage while another replica is down gives MISCONF.
REFUSED = (b"UNAVAILABLE", b"LOADING", b"BUSY ", b"MISCONF")
UNKNOWN = b"TIMEOUT"
# The reference gets a command up to this much later than the cluster, so relative expiries differ.
MAX_DELAY_MS = 3_600_000
SHORT_TTL_MS = 20
SINGLE_SLOT_OFFSET = 16
# No client uses these, so a reference keeps the data from before a search in them.
SPARE_DATABASES = (0, SINGLE_SLOT_OFFSET)
COPY_DATABASE = b"""
redis.call('SELECT', ARGV[2]) redis.call('FLUSHDB') redis.call('SELECT', ARGV[1])
for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('COPY', key, key, 'DB', ARGV[2]) end
"""

Reply = tuple[bytes, tuple]


class OutageError(Exception):
    """A fault has interrupted the comparison of a reply."""


class StrictConnection(Connection):
    """While `is_strict`, raises if a call fails because of a fault."""

    is_strict = False

    def read(self) -> Reply:
        """The next reply."""
        reply = super().read()
        if self.is_strict and has_error(reply[1], (*REFUSED, UNKNOWN)):
            raise OutageError(reply[0])
        return reply


@dataclasses.dataclass
class Request:
    """A command or a transaction, and the replies that have arrived for it."""

    commands: list[Command]
    replies: list[Reply] = dataclasses.field(default_factory=list)

    @property
    def outcome(self) -> str:
        """`done`, `refused` or `unknown`."""
        if len(self.replies) < len(self.commands) or has_error(self.replies[-1][1], UNKNOWN):
            return "unknown"
        is_watch_aborted = self.commands[0][0] == b"WATCH" and (self.replies[-1][1][1] is None or has_error(self.replies[0][1], UNKNOWN))
        return "refused" if is_watch_aborted or any(has_error(reply, REFUSED) for _, reply in self.replies) else "done"


def has_error(reply: tuple, codes: bytes | tuple[bytes, ...]) -> bool:
    """Whether a reply has such an error. An aborted EXEC has it in each element."""
    kind, value = reply
    if kind == "*" and value:
        kind, value = value[0]
    return kind == "-" and value.startswith(codes)


def placements(count: int) -> Iterator[tuple[str, ...]]:
    """What may have become of so many requests with unknown outcomes. Most often, a prefix of them has run."""
    for prefix in range(count + 1):
        yield ("in order",) * prefix + ("never",) * (count - prefix)
    yield from itertools.product(("never", "in order", "late"), repeat=count)


class Client:
    """Uses one ordinary and one single-slot database, which no other client uses."""

    def __init__(self, database: int, grammar: Grammar, reference: Server, rules: Rules, seed: int) -> None:
        self.databases = (database, database + SINGLE_SLOT_OFFSET)
        self.grammar, self.rules = grammar, rules
        self.random = Random(f"{seed} {database}")
        self.reference = Connection(reference.port, REPLY_SECONDS)
        self.admin = Connection(reference.port, REPLY_SECONDS)
        self.read_only = {entry[0].upper() for entry in plain(self.admin.call("COMMAND")) if b"readonly" in entry[2]}
        load_library(self.admin)
        self.selected = database
        self.undecided: list[Request] = []
        self.counts: collections.Counter[str] = collections.Counter()
        self.names: set[bytes] = set()
        self.recent: collections.deque[str] = collections.deque(maxlen=2000)

    def run(self, nodes: Callable[[], Sequence[Server]], stop: threading.Event, pause: float) -> None:
        """Sends pipelines through random nodes until `stop` is set, or the outcome of a write is unknown."""
        while not stop.is_set() and not self.undecided:
            try:
                with self.connected(self.random.choice(nodes())) as connection:
                    for _ in range(30):
                        if stop.wait(pause) or not self.send_pipeline(connection):
                            break
            except (OSError, OutageError):
                stop.wait(0.05)

    @contextlib.contextmanager
    def connected(self, node: Server) -> Iterator[StrictConnection]:
        """Connects with a random protocol and database, and gives the reference's connection the same."""
        with contextlib.closing(StrictConnection(node.port, REPLY_SECONDS, node.host)) as connection:
            self.selected = self.databases[self.random.random() < 0.2]
            protocol = self.random.choice([2, 2, 3])
            connection.is_strict = True
            for side in (connection, self.reference):
                plain(side.call("HELLO", protocol))
                plain(side.call("SELECT", self.selected))
                # As in Redis, a restart empties the script cache.
                for script in commands.SCRIPTS:
                    plain(side.call("SCRIPT", "LOAD", script))
            self.recent.append(f"database {self.selected} on {node.directory.name}, RESP{protocol}")
            yield connection

    def send_pipeline(self, connection: StrictConnection) -> bool:
        """Sends and checks one pipeline. Returns whether all of it was done."""
        requests = self.make_pipeline()
        connection.is_strict = False
        with contextlib.suppress(ConnectionError):
            connection.send(b"".join(encode(command) for request in requests for command in request.commands))
            for request in requests:
                for _ in request.commands:
                    request.replies.append(connection.read())
        connection.is_strict = True
        for request in requests:
            self.counts[request.outcome] += len(request.commands)
            self.recent.append(describe(request))
        effective = [request for request in requests if request.outcome == "done" or (request.outcome == "unknown" and self.writes(request))]
        if any(request.outcome == "unknown" for request in effective):
            self.undecided = effective
        elif difference := self.replay(effective, connection):
            raise AssertionError(difference)
        return all(request.outcome == "done" for request in requests)

    def writes(self, request: Request) -> bool:
        """Whether it can change data."""
        return any(command[0] not in self.read_only for command in request.commands)

    def make_pipeline(self) -> list[Request]:
        """Some requests. One whose reply is checked by further calls is sent alone, and a short TTL comes last."""
        requests = [self.make_request() for _ in range(self.random.choice([1, 1, 2, 4, 8]))]
        if alone := [request for request in requests if request.commands[0][0] in generate.ALONE]:
            return alone[:1]
        roll = self.random.random()
        if roll < 0.001:
            requests.insert(self.random.randint(0, len(requests)), Request([(b"FLUSHDB",)]))
        elif roll < 0.02 and (key := self.reference.call("RANDOMKEY")[1]) is not None:
            requests.append(Request([(b"PEXPIRE", key, b"%d" % SHORT_TTL_MS)]))
        return requests

    def make_request(self) -> Request:
        """A command, or a transaction that may watch a key."""
        parts = self.make_commands()
        if parts[0][0] in generate.ALONE or (len(parts) == 1 and self.random.random() < 0.92):
            return Request(parts)
        parts += [command for _ in range(self.random.randint(0, 4)) for command in self.make_commands() if command[0] not in generate.ALONE]
        watch = [(b"WATCH", *parts[0][1:2], b"watched")] if self.random.random() < 0.3 else []
        return Request([*watch, (b"MULTI",), *parts, (b"EXEC",)])

    def make_commands(self) -> list[Command]:
        """Commands of the grammar, which move and copy keys only to this client's other database."""
        other = b"%d" % (sum(self.databases) - self.selected)
        found = self.grammar(self.random)
        self.names.update(command[0] for command in found)
        return [
            tuple(other if (command[0], place) == (b"MOVE", 2) or (command[0], command[place - 1]) == (b"COPY", b"DB") else word
                  for place, word in enumerate(command))
            for command in found
        ]

    def replay(self, requests: list[Request], connection: Connection | None = None) -> str | None:
        """Runs requests on the reference. Describes the first reply that differs from the cluster's."""
        self.reference.send(b"".join(encode(command) for request in requests for command in request.commands))
        expected = [[self.reference.read() for _ in request.commands] for request in requests]
        if any(request.commands[0][0] == b"PEXPIRE" and request.commands[0][2:] == (b"%d" % SHORT_TTL_MS,) for request in requests):
            time.sleep(5 * SHORT_TTL_MS / 1000)
        judge = Judge(self.rules, self.restore)
        for request, replies in zip(requests, expected, strict=True):
            if request.outcome == "done":
                for command, left, right in zip(request.commands, replies, request.replies, strict=True):
                    if what := judge.judge(generate.Step(0, 0, False, command), (self.reference, connection), left, right):
                        return f"{what} for {short(command)}: the reference has {short(left[0])}, the cluster {short(right[0])}"
        return None

    def restore(self, dump: bytes) -> list:
        """The value that a dump has on the reference."""
        self.admin.call("SELECT", SPARE_DATABASES[0])
        return [(self.admin.call("RESTORE", "dumped", 0, dump, "REPLACE"), whole_value(self.admin, "dumped", self.rules.changes))]

    def verify(self, node: Server) -> None:
        """Compares all data, once the cluster is whole."""
        with contextlib.closing(Connection(node.port, REPLY_SECONDS, node.host)) as connection:
            plain(connection.call("CONSISTENCY", "READ", "ALL"))
            found = self.contents(connection)
        if self.undecided:
            self.decide(found)
        if difference := difference_of(self.contents(self.admin), found):
            raise AssertionError(difference)

    def decide(self, found: dict) -> None:
        """Leaves the reference with outcomes of the unknown requests that explain the cluster's replies and data."""
        unknown = [request for request in self.undecided if request.outcome == "unknown"]
        for spare, database in zip(SPARE_DATABASES, self.databases, strict=True):
            plain(self.admin.call("EVAL", COPY_DATABASE, 0, database, spare))
        problems = []
        for placement in placements(len(unknown)):
            places = {id(request): place for request, place in zip(unknown, placement, strict=True)}
            order = [request for place in ("in order", "late") for request in self.undecided if places.get(id(request), "in order") == place]
            problem = self.replay(order) or difference_of(self.contents(self.admin), found)
            if problem is None:
                self.recent.append(f"the unknown requests ran: {', '.join(placement)}")
                self.undecided = []
                return
            problems.append(problem)
            for spare, database in zip(SPARE_DATABASES, self.databases, strict=True):
                plain(self.admin.call("EVAL", COPY_DATABASE, 0, spare, database))
        raise AssertionError(f"no outcomes of the unknown requests fit. With none: {problems[0]}. With all: {problems[len(unknown)]}")

    def contents(self, connection: Connection) -> dict:
        """The value and the expiry of each key."""
        found = {}
        for database in self.databases:
            plain(connection.call("SELECT", database))
            for key in plain(connection.call("KEYS", "*")):
                found[database, key] = (comparable_value(connection, key), plain(connection.call("PEXPIRETIME", key)))
        return found


def load_library(connection: Connection) -> None:
    """Loads the functions that the grammars call."""
    plain(connection.call("FUNCTION", "LOAD", "REPLACE", commands.LIBRARY))


def comparable_value(connection: Connection, key: bytes) -> object:
    """A value, without a HyperLogLog's cached count, and without the `entries-read` of stream groups, which releases of Redis count differently."""
    value = value_of(connection, key)
    if isinstance(value, bytes) and value.startswith(b"HYLL"):
        return value[:8] + value[16:]
    if value == b"ReJSON-RL":
        return value, plain(connection.call("JSON.GET", key))
    return [item[:2] if isinstance(item, list) else item for item in value] if isinstance(value, list) else value


def difference_of(expected: dict, found: dict) -> str | None:
    """Describes the first key that differs."""
    for key in sorted(expected.keys() | found.keys()):
        left, right = expected.get(key), found.get(key)
        if left is None or right is None or left[0] != right[0] or abs(left[1] - right[1]) > MAX_DELAY_MS:
            return f"{short(key)} is {short(left)} on the reference, and {short(right)} in the cluster"
    return None


def describe(request: Request) -> str:
    """The lines of a request in the log of a failure."""
    replies = [raw[:150] for raw, _ in request.replies]
    lines = (f"{[word[:40] for word in command[:12]]} {reply}" for command, reply in itertools.zip_longest(request.commands, replies))
    return f"{time.time():.3f} " + "\n  ".join(lines)
