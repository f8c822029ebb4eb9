"""Pipelined commands on numbered keys, at little cost: requests are joined from ready parts, and replies compared unparsed."""

import collections
import contextlib
import random
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from harness.dataset import is_transient
from harness.resp import Connection, encode
from harness.servers import ServerFailed
from rounds.long_run import Progress, say

CONNECTIONS = 8
PIPELINE = 100
KEY_BYTES = 16
# Coprime to ten, so no two keys get the same name.
SCATTER = 6_180_339_887
# So many different values that a block hardly ever has one twice.
VALUES = 400 * PIPELINE
SET, GET, DEL = (b"*%d\r\n$3\r\n%s\r\n$16\r\nkey:" % pair for pair in ((3, b"SET"), (2, b"GET"), (2, b"DEL")))
DELETED_NAME = re.compile(rb"key:(\d{11}[1-9]\r\n)")
TIMEOUT_SECONDS = 600
ATTEMPTS = 300


class Batch(NamedTuple):
    """One pipeline."""

    count: int
    requests: bytes
    replies: bytes


def pipelines(numbers: Sequence[int]) -> Iterator[Sequence[int]]:
    """The numbers of each pipeline."""
    return (numbers[first : first + PIPELINE] for first in range(0, len(numbers), PIPELINE))


def name(number: int) -> bytes:
    """The rest of a key's name. Its first ten digits follow no order, and the last two are those of the number."""
    return b"%010d%02d\r\n" % (number // 100 * SCATTER % 10**10, number % 100)


def named(command: bytes, numbers: Sequence[int]) -> bytes:
    """One command for each key."""
    return command + command.join(map(name, numbers))


class Keys:
    """Keys whose value follows from their number."""

    def __init__(self, pair_bytes: int) -> None:
        self.pair_bytes, draw, length = pair_bytes, random.Random(0), pair_bytes - KEY_BYTES
        self.values = [b"$%d\r\n%s\r\n" % (length, draw.randbytes(length)) for _ in range(VALUES)]

    def sets(self, numbers: Sequence[int]) -> Iterator[Batch]:
        """Writes of any keys."""
        for some in pipelines(numbers):
            yield Batch(len(some), b"".join([SET + name(number) + self.values[number % VALUES] for number in some]), b"+OK\r\n" * len(some))

    def load(self, numbers: range) -> Iterator[Batch]:
        """Writes of whole hundreds of keys. Each pipeline is an earlier one with other first digits in its names."""
        gaps = [batch.requests.split(name(index * 100)[:10]) for index, batch in enumerate(self.sets(range(VALUES)))]
        return (Batch(100, name(first)[:10].join(gaps[first % VALUES // 100]), b"+OK\r\n" * 100) for first in numbers[::100])

    def gets(self, numbers: Sequence[int]) -> Iterator[Batch]:
        """Reads of keys that exist."""
        return (Batch(len(some), named(GET, some), b"".join([self.values[number % VALUES] for number in some])) for some in pipelines(numbers))


def misses(numbers: Sequence[int]) -> Iterator[Batch]:
    """Reads of keys that do not exist."""
    return (Batch(len(some), named(GET, some), b"$-1\r\n" * len(some)) for some in pipelines(numbers))


def expiring(numbers: Sequence[int]) -> Iterator[Batch]:
    """Writes of other keys, which expire after two seconds."""
    for some in pipelines(numbers):
        yield Batch(len(some), b"".join(encode([b"SETEX", b"expiring:%d" % number, b"2", b"1"]) for number in some), b"+OK\r\n" * len(some))


def scattered_deletes(count: int) -> Iterator[Batch]:
    """Deletes of all keys but every tenth, in the order in which they were written."""
    for numbers in pipelines(range(count)):
        some = [number for number in numbers if number % 10]
        yield Batch(len(some), named(DEL, some), b":1\r\n" * len(some))


def scanned_deletes(port: int) -> Iterator[Batch]:
    """Deletes of the same keys, as SCAN returns them."""
    cursor = None
    with contextlib.closing(Connection(port, TIMEOUT_SECONDS)) as connection, connection.stream.makefile("rb") as replies:
        while cursor != b"0":
            connection.send(encode([b"SCAN", cursor or b"0", b"MATCH", b"key:*", b"COUNT", b"1000"]))
            if (first := replies.readline()) != b"*2\r\n":
                raise ServerFailed(f"SCAN got the reply {first!r}")
            _, cursor, count = (replies.readline().strip() for _ in range(3))
            page = replies.read(int(count[1:]) * (len(b"$16\r\n\r\n") + KEY_BYTES))
            for some in pipelines(DELETED_NAME.findall(page)):
                yield Batch(len(some), DEL + DEL.join(some), b":1\r\n" * len(some))


def receive(connection: Connection, batch: Batch) -> None:
    """Checks the replies to a pipeline, and sends it again while the node is too busy for it."""
    for attempt in range(ATTEMPTS):
        if connection.skip(batch.replies):
            return
        replies = [connection.read() for _ in range(batch.count)]
        errors = [reply for _, reply in replies if reply[0] == "-"]
        received = b"".join(raw for raw, _ in replies)
        # A repeated DEL may find nothing, and SCAN may return a key twice. The number of keys is checked afterwards.
        if received.replace(b":0\r\n", b":1\r\n") == batch.replies:
            return
        if not errors:
            raise ServerFailed(f"wrong replies to the pipeline that starts with {batch.requests[:45]!r}: {received[:100]!r}")
        if lasting := [error for error in errors if not is_transient(error)]:
            raise ServerFailed(f"a command was refused: {lasting[0][1].decode()}")
        if attempt == 0:
            say(f"sending a pipeline again after: {errors[0][1].decode()}")
        time.sleep(1)
        connection.send(batch.requests)
    raise ServerFailed(f"a pipeline was refused {ATTEMPTS} times: {errors[0][1].decode()}")


def send(port: int, batches: Iterable[Batch], progress: Progress | None = None) -> None:
    """Sends pipelines over several connections, each of which has one in flight."""
    in_flight: collections.deque[tuple[Connection, Batch]] = collections.deque()

    def finish_oldest() -> Connection:
        connection, batch = in_flight.popleft()
        receive(connection, batch)
        if progress:
            progress.add(batch.count)
        return connection

    with contextlib.ExitStack() as stack:
        for batch in batches:
            connection = finish_oldest() if len(in_flight) == CONNECTIONS else stack.enter_context(contextlib.closing(Connection(port, TIMEOUT_SECONDS)))
            connection.send(batch.requests)
            in_flight.append((connection, batch))
        while in_flight:
            finish_oldest()
