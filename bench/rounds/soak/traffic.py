"""Clients that read and change the data set, use keys with a TTL and queues, and check what they read.

Each client has its own keys and queue, and so knows their contents. Latency counts from when a call was due.
"""

import array
import collections
import concurrent.futures
import contextlib
import dataclasses
import hashlib
import math
import random
import threading
import time
from collections.abc import Iterator

from harness import dataset
from harness.contents import plain
from harness.dataset import DataSet, Value
from harness.resp import Connection
from rounds.long_run import say
from rounds.soak.contents import UNKNOWN, Readers, Tally, at_revision

CLIENTS = 64
READ_ELEMENTS = 10
QUEUE_LENGTH = 200
PAYLOAD_BYTES = 400
# A client that is further behind than this drops what was due.
MAX_BACKLOG_SECONDS = 5
# So close to its expiry, a key may be present or not.
CLOCK_SLACK_SECONDS = 0.5
# Calls that overlap a kill, or start within this time after it, may fail.
FAILOVER_SECONDS = 5
# The share of the data set that the clients leave to the mass deletes.
MASS_DELETED = 0.1


class Refused(Exception):
    """An error reply."""


def value_of(reply: tuple) -> object:
    """A reply without its type bytes."""
    if reply[0] == "-":
        raise Refused(reply[1].decode())
    return plain(reply)


def payload(name: bytes, serial: int) -> bytes:
    """A session's value or a queue's element, which starts with its serial number."""
    return b"%d:%s" % (serial, hashlib.shake_128(b"%s %d" % (name, serial)).digest(PAYLOAD_BYTES))


def p99_ms(seconds: list[float]) -> float:
    """The 99th percentile, or 0 without calls."""
    return sorted(seconds)[len(seconds) * 99 // 100] * 1e3 if seconds else 0.0


@dataclasses.dataclass
class Figures:
    """The calls since the last sample."""

    reads: list[float] = dataclasses.field(default_factory=list)
    writes: list[float] = dataclasses.field(default_factory=list)
    errors: int = 0
    failover_errors: int = 0


class Queue:
    """What a list must hold: each acknowledged element once and in order, except for one per failed pop."""

    def __init__(self, key: bytes) -> None:
        self.key, self.pushes, self.failed_pops = key, 0, 0
        self.acknowledged: collections.deque[int] = collections.deque()
        self.unacknowledged: set[int] = set()

    def take(self, element: bytes | None) -> Iterator[str]:
        """Accounts for the element at the head, or for the end of the list, and describes what is wrong with that."""
        skipped = len(self.acknowledged)
        if element is not None:
            digits = element.partition(b":")[0]
            if not digits.isdigit() or element != payload(self.key, serial := int(digits)):
                yield f"{self.key.decode()} has an element that nobody pushed: {element[:20]!r}"
                return
            if serial in self.unacknowledged:
                self.unacknowledged.remove(serial)
                return
            if serial not in self.acknowledged:
                yield f"{self.key.decode()} has element {serial} again, or out of order"
                return
            skipped = self.acknowledged.index(serial)
            self.acknowledged.remove(serial)
        lost = [self.acknowledged.popleft() for _ in range(skipped)]
        if skipped > self.failed_pops:
            yield f"{self.key.decode()} has lost {skipped} elements from {lost[0]} on, with {self.failed_pops} failed pops"
        self.failed_pops = max(0, self.failed_pops - skipped)


class Client:
    """One caller, with a connection for each database."""

    def __init__(self, traffic: "Traffic", number: int) -> None:
        self.traffic, self.number, self.random = traffic, number, random.Random(number)
        self.port, self.connections = 0, {}
        self.keys = range(number, traffic.own_keys, CLIENTS)
        # Some deletes are TTLs of a millisecond, so these keys are left alone for a while.
        self.just_deleted: collections.deque[int] = collections.deque(maxlen=8)
        self.queue = Queue(b"queue:%d" % number)
        self.session_count = 0
        # Recent sessions, each with the times before and after its write.
        self.sessions: collections.deque[tuple[int, float, float]] = collections.deque()
        self.grown_bytes = 0

    def connection(self, database: int = 0) -> Connection:
        """A connection to the client's own node, or to another while that is out of service."""
        ports, in_service = self.traffic.ports, self.traffic.in_service
        own = ports[self.number % len(ports)]
        if (port := own if own in in_service else in_service[self.number % len(in_service)]) != self.port:
            self.close()
            self.port = port
        if database not in self.connections:
            self.connections[database] = Connection(port)
            value_of(self.connections[database].call("SELECT", database))
        return self.connections[database]

    def close(self) -> None:
        """Closes its connections."""
        while self.connections:
            self.connections.popitem()[1].close()

    def pick(self) -> tuple[Value, int]:
        """One of its keys before any change, and the key's revision."""
        while True:
            number = self.random.choice(self.keys)
            if (revision := self.traffic.revisions[number]) != UNKNOWN and number not in self.just_deleted:
                return self.traffic.data.original(number), revision
            if not any(self.traffic.revisions[other] != UNKNOWN and other not in self.just_deleted for other in self.keys):
                raise AssertionError("a write has failed on each key of a client")

    def read_key(self) -> None:
        """Reads some elements of a key."""
        value = at_revision(*self.pick())
        first = self.random.choice(value.elements)
        checks = dataset.element_checks(value, range(first, min(first + READ_ELEMENTS, value.end))) if value.exists else dataset.checks(value)
        for _, command, expected, reply in dataset.pipelined(self.connection(value.database), ((value, *check) for check in checks)):
            if (found := value_of(reply)) != expected:
                self.traffic.blame(f"{command[0]} {value.key.decode()} on port {self.port}: {dataset.first_difference(found, expected)}")

    def change_key(self) -> None:
        """Takes a key to its next revision."""
        original, revision = self.pick()
        old, new = at_revision(original, revision), at_revision(original, revision + 1)
        connection = self.connection(new.database)
        self.traffic.revisions[new.number] = UNKNOWN
        for *_, reply in dataset.pipelined(connection, ((new, command, None) for command in dataset.transition(old, new))):
            value_of(reply)
        self.traffic.revisions[new.number] = revision + 1
        self.grown_bytes += new.size * new.exists - old.size * old.exists
        if not new.exists:
            self.just_deleted.append(new.number)

    def session_key(self, serial: int) -> bytes:
        """The name of a key with a short TTL."""
        return b"session:%d:%d" % (self.number, serial)

    def write_session(self) -> None:
        """Writes a new key with a short TTL."""
        serial, sent = self.session_count, time.monotonic()
        self.session_count += 1
        value_of(self.connection().call("SETEX", self.session_key(serial), self.traffic.ttl, payload(b"session", serial)))
        self.sessions.append((serial, sent, time.monotonic()))
        while self.sessions[0][1] < sent - 2 * self.traffic.ttl:
            self.sessions.popleft()

    def read_session(self) -> None:
        """Reads a recent session, which must be present before its expiry and absent after it."""
        serial, sent, acknowledged = self.random.choice(self.sessions) if self.sessions else (-1, -math.inf, -math.inf)
        may_exist = time.monotonic() < acknowledged + self.traffic.ttl + CLOCK_SLACK_SECONDS
        found = value_of(self.connection().call("GET", self.session_key(serial)))
        must_exist = time.monotonic() < sent + self.traffic.ttl - CLOCK_SLACK_SECONDS
        if must_exist if found is None else not may_exist or found != payload(b"session", serial):
            self.traffic.blame(f"GET {self.session_key(serial).decode()} after {time.monotonic() - sent:.1f} s on port {self.port}: {found!r:.40}")

    def use_queue(self) -> None:
        """Pushes or pops, so that the queue has about QUEUE_LENGTH elements."""
        queue, connection = self.queue, self.connection()
        if len(queue.acknowledged) <= self.random.randrange(2 * QUEUE_LENGTH):
            queue.pushes += 1
            queue.unacknowledged.add(queue.pushes)
            value_of(connection.call("RPUSH", queue.key, payload(queue.key, queue.pushes)))
            queue.unacknowledged.remove(queue.pushes)
            queue.acknowledged.append(queue.pushes)
        else:
            queue.failed_pops += 1
            element = value_of(connection.call("LPOP", queue.key))
            queue.failed_pops -= 1
            for problem in queue.take(element):
                self.traffic.blame(problem)

    def run(self, pause: float, is_over: threading.Event) -> None:
        """Makes a call every `pause` seconds, or without a pause."""
        reads = [self.read_key] * 9 + [self.read_session]
        calls = reads + [self.change_key] * 5 + [self.write_session] * 2 + [self.use_queue] * 3
        due = time.monotonic() + pause * self.number / CLIENTS
        while not is_over.is_set():
            if (wait := due - time.monotonic()) > 0:
                time.sleep(wait)
            call = self.random.choice(calls)
            try:
                call()
            except (Refused, OSError) as error:
                self.close()
                self.traffic.count_error(due, f"{call.__name__} on port {self.port}: {error}")
            else:
                self.traffic.count_call(time.monotonic() - due, call in reads)
            now = time.monotonic()
            due = due + pause if pause and now - due < MAX_BACKLOG_SECONDS else now
        self.close()

    def verify(self, readers: Readers) -> Tally:
        """Checks on every replica that all its sessions are gone, and what is left in its queue."""
        tally = Tally(absent=self.session_count)
        tally.blame(readers.differences((("GET", self.session_key(serial)), None) for serial in range(self.session_count)))
        whole_queue = ("LRANGE", self.queue.key, 0, -1)
        tally.blame(readers.disagreements(*whole_queue))
        if isinstance(elements := readers.first_reply(*whole_queue), list):
            tally.present += bool(elements)
            for element in [*elements, None]:
                tally.blame(self.queue.take(element))
        return tally


class Traffic:
    """All clients, and what they have written and seen."""

    def __init__(self, data: DataSet, ports: list[int], ttl: int) -> None:
        self.data, self.ports, self.ttl = data, ports, ttl
        # The nodes that a load balancer would offer.
        self.in_service = ports
        self.own_keys = data.count - int(MASS_DELETED * data.count)
        self.revisions = array.array("I", [0]) * data.count
        self.mass_deleted_bytes = 0
        self.killed_at = -math.inf
        self.lock, self.figures, self.seen = threading.Lock(), Figures(), Tally()
        self.clients = [Client(self, number) for number in range(CLIENTS)]
        self.threads: list[concurrent.futures.Future] = []

    def live_bytes(self) -> int:
        """The present size of the data set."""
        return self.data.total_bytes - self.mass_deleted_bytes + sum(client.grown_bytes for client in self.clients)

    def count_call(self, seconds: float, is_read: bool) -> None:
        """Records a call that has succeeded."""
        with self.lock:
            (self.figures.reads if is_read else self.figures.writes).append(seconds)

    def count_error(self, due: float, what: str) -> None:
        """Records a call that has failed."""
        with self.lock:
            if due < self.killed_at + FAILOVER_SECONDS:
                self.figures.failover_errors += 1
                return
            self.figures.errors += 1
            if self.figures.errors <= 3:
                say(f"failed: {what}")

    def blame(self, what: str) -> None:
        """Records a wrong reply."""
        with self.lock:
            self.seen.blame([what])
            if self.seen.wrong == len(self.seen.examples):
                say(f"wrong: {what}")

    def sample(self) -> dict[str, float]:
        """The figures since the last sample."""
        for thread in self.threads:
            if thread.done():
                thread.result()
        with self.lock:
            figures, self.figures = self.figures, Figures()
        return {
            "calls": len(figures.reads) + len(figures.writes), "read_p99_ms": p99_ms(figures.reads), "write_p99_ms": p99_ms(figures.writes),
            "errors": figures.errors, "failover_errors": figures.failover_errors,
        }

    @contextlib.contextmanager
    def running(self, rate: float) -> Iterator[None]:
        """Offers so many calls per second until the block ends. At an infinite rate, each client calls as soon as it has its reply."""
        is_over = threading.Event()
        with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
            try:
                self.threads = [pool.submit(client.run, CLIENTS / rate, is_over) for client in self.clients]
                yield
            finally:
                is_over.set()
