"""The realistic data set with a revision for each key, so that clients can change keys one by one: its load and its verification."""

import array
import concurrent.futures
import contextlib
import dataclasses
import functools
import multiprocessing
import time
from collections.abc import Callable, Iterable, Iterator

from harness import dataset
from harness.contents import plain
from harness.dataset import Check, DataSet, Value
from harness.resp import Connection, encode
from rounds.long_run import Progress

# Special revisions. A failed write may take effect at any time, so the contents of its key stay unknown.
DELETED, UNKNOWN = 2**32 - 1, 2**32 - 2
# A key is changed, deleted and created again in a cycle of so many revisions.
CYCLE = 8
PROCESSES = 6
MAX_PART_KEYS = 4000
MAX_EXAMPLES = 20


@dataclasses.dataclass
class Tally:
    """The result of a verification."""

    present: int = 0
    absent: int = 0
    unknown: int = 0
    wrong: int = 0
    examples: list[str] = dataclasses.field(default_factory=list)

    def blame(self, differences: Iterable[str]) -> None:
        """Counts wrong replies."""
        for difference in differences:
            self.add(Tally(wrong=1, examples=[difference]))

    def add(self, other: "Tally") -> None:
        """Includes another result."""
        self.present += other.present
        self.absent += other.absent
        self.unknown += other.unknown
        self.wrong += other.wrong
        self.examples = [*self.examples, *other.examples][:MAX_EXAMPLES]


def at_revision(original: Value, revision: int) -> Value:
    """A key after so many changes. Keys start at different places of the cycle, so some first changes are deletes."""
    place = (revision + original.number % (CYCLE - 1)) % CYCLE
    if revision == DELETED or place == CYCLE - 1:
        return dataclasses.replace(original, exists=False)
    created = max(0, revision - place)
    value = dataclasses.replace(original, revision=created) if created else original
    return functools.reduce(Value.rewritten, range(created + 1, revision + 1), value)


def in_parts(what: str, data: DataSet, job: Callable[[range], Callable[[], object]]) -> list:
    """Runs the function that `job` returns for each part of the key numbers, in several processes."""
    length = min(MAX_PART_KEYS, data.count // (2 * PROCESSES) + 1)
    parts = [range(data.count)[first : first + length] for first in range(0, data.count, length)]
    progress, results = Progress(what, data.count), []
    pool = concurrent.futures.ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("fork"))
    try:
        running = {pool.submit(job(part)): part for part in parts}
        for finished in concurrent.futures.as_completed(running):
            results.append(finished.result())
            progress.add(len(running[finished]))
    finally:
        pool.shutdown(cancel_futures=True)
    return results


def load(data: DataSet, ports: list[int]) -> None:
    """Writes the data set through all nodes."""

    def job(part: range) -> Callable[[], None]:
        return functools.partial(data.write, ports[part.start // len(part) % len(ports)], part=slice(part.start, part.stop))

    in_parts("loading", data, job)


def as_reply(expected: object) -> bytes:
    """An expected reply in RESP2."""
    if isinstance(expected, bytes):
        return b"$%d\r\n%s\r\n" % (len(expected), expected)
    if isinstance(expected, list):
        return b"*%d\r\n%s" % (len(expected), b"".join(map(as_reply, expected)))
    return b"$-1\r\n" if expected is None else b":%d\r\n" % expected


def batches(checks: Iterable[Check]) -> Iterator[tuple[list[Check], bytes, bytes]]:
    """Pipelines of bounded size, each with its requests and its expected replies."""
    batch, requests, replies = [], bytearray(), bytearray()
    for command, expected in checks:
        batch.append((command, expected))
        requests += encode([word if isinstance(word, bytes) else str(word).encode() for word in command])
        replies += as_reply(expected)
        if len(batch) == dataset.BATCH_COMMANDS or len(requests) + len(replies) >= dataset.BATCH_BYTES:
            yield batch, bytes(requests), bytes(replies)
            batch, requests, replies = [], bytearray(), bytearray()
    if batch:
        yield batch, bytes(requests), bytes(replies)


def settled_reply(connection: Connection, command: tuple, reply: tuple) -> object:
    """The value of a read's reply. The read is repeated while the node is too busy; a lasting error is returned as it is."""
    for attempt in range(dataset.ATTEMPTS):
        if not dataset.is_transient(reply):
            break
        time.sleep(attempt)
        reply = connection.call(*command)
    return reply if reply[0] == "-" else plain(reply)


class Readers(contextlib.ExitStack):
    """Connections to one database of some nodes. At the level ONE, each shows its own replicas and repairs none."""

    def __init__(self, ports: list[int], database: int, level: str) -> None:
        super().__init__()
        self.connections = {port: self.enter_context(dataset.connected(port, database, "127.0.0.1")) for port in ports}
        for connection in self.connections.values():
            plain(connection.call("CONSISTENCY", "READ", level))

    def differences(self, checks: Iterable[Check]) -> Iterator[str]:
        """Describes each read that gets a wrong reply from a node."""
        for batch, requests, replies in batches(checks):
            for connection in self.connections.values():
                connection.send(requests)
            for port, connection in self.connections.items():
                if connection.skip(replies):
                    continue
                for (command, expected), reply in zip(batch, [connection.read()[1] for _ in batch], strict=True):
                    if (found := settled_reply(connection, command, reply)) != expected:
                        yield f"{command[0]} {command[1].decode()} on port {port}: {dataset.first_difference(found, expected)}"

    def first_reply(self, *command: object) -> object:
        """What the first node answers."""
        connection = next(iter(self.connections.values()))
        return settled_reply(connection, command, connection.call(*command))

    def disagreements(self, *command: object) -> Iterator[str]:
        """Describes the nodes that answer a read with an error, or otherwise than the first."""
        expected = self.first_reply(*command)
        if isinstance(expected, tuple):
            yield f"{command[0]} {command[1].decode()}: {expected[1].decode()}"
        else:
            yield from self.differences([(command, expected)])


def verify_part(data: DataSet, part: range, revisions: array.array, ports: list[int], level: str) -> Tally:
    """Reads every element of some keys. The replicas of a key with unknown contents must at least agree."""
    tally, originals = Tally(), [data.original(number) for number in part]
    for database in dataset.DATABASES:
        own = [value for value in originals if value.database == database]
        known = [at_revision(value, revisions[value.number - part.start]) for value in own if revisions[value.number - part.start] != UNKNOWN]
        present = sum(value.exists for value in known)
        tally.add(Tally(present=present, absent=len(known) - present, unknown=len(own) - len(known)))
        with Readers(ports, database, level) as readers:
            tally.blame(readers.differences(check for value in known for check in dataset.checks(value)))
            for value in own:
                if revisions[value.number - part.start] == UNKNOWN and len(ports) > 1:
                    tally.blame(readers.disagreements("DUMP", value.key))
    return tally


def verify(data: DataSet, revisions: array.array, ports: list[int], level: str) -> Tally:
    """Reads the whole data set from each of these nodes."""
    tally = Tally()
    for found in in_parts("verifying", data, lambda part: functools.partial(verify_part, data, part, revisions[part.start : part.stop], ports, level)):
        tally.add(found)
    return tally
