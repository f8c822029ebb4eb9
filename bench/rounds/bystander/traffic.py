"""Small calls on keys of their own, over any number of connections. Every reply is checked, and errors are counted."""

import collections
import contextlib
import dataclasses
import multiprocessing
import multiprocessing.connection
import re
import select
import socket
import struct
import time
import uuid
from collections.abc import Callable, Iterator, Sequence

from harness.resp import Connection, encode, parse

SLOW_SECONDS = 0.25
# Of each kind of call, on each node.
BYSTANDER_RATE = 10
NUMBER = b"############"
OK, QUEUED = ("+", b"OK"), ("+", b"QUEUED")


@dataclasses.dataclass(frozen=True)
class Kind:
    """Commands that are sent together. `@` is the connection's prefix, and `#` the number of the call."""

    commands: str
    # From that number, and the count of calls that have taken effect.
    replies: Callable[[bytes, int], list[tuple]]
    first: str = "PING"


KINDS = {
    "GET": Kind("GET @v", lambda number, count: [("$", b"kept")], first="SET @v kept"),
    "SET": Kind("SET @v #", lambda number, count: [OK]),
    "INCR": Kind("INCR @a", lambda number, count: [(":", count)]),
    "MULTI": Kind("MULTI; INCR @a; INCR @b; EXEC", lambda number, count: [OK, QUEUED, QUEUED, ("*", [(":", count)] * 2)]),
    "pipeline": Kind(
        "SET @v #; INCR @a; HSET @h # 1; GET @v; HDEL @h #", lambda number, count: [OK, (":", count), (":", 1), ("$", number), (":", 1)]
    ),
}
BYSTANDER_KINDS = ("GET", "INCR", "MULTI", "pipeline")


@dataclasses.dataclass
class Tally:
    """What happened to the calls of one period."""

    completed: int = 0
    wrong: int = 0
    errors: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    longest_seconds: dict[str, float] = dataclasses.field(default_factory=dict)
    # When the last call ended that failed or was slow.
    disturbed_at: float = 0.0

    def add(self, kind: str, sent_at: float, error: str | None) -> None:
        """Counts a call that ends now."""
        now = time.monotonic()
        self.longest_seconds[kind] = max(self.longest_seconds.get(kind, 0.0), now - sent_at)
        if error:
            self.errors[f"{kind}: {re.sub(r'[0-9]+', 'N', error)}"] += 1
        else:
            self.completed += 1
        if error or now - sent_at > SLOW_SECONDS:
            self.disturbed_at = now


def error_in(replies: list[tuple]) -> str | None:
    """The first error, also inside the reply to EXEC."""
    for kind, value in replies:
        if kind == "-":
            return value.decode(errors="replace")
        if kind == "*" and (error := error_in(value or [])):
            return error
    return None


class Caller:
    """One connection, which repeats one kind of call."""

    def __init__(self, port: int, kind: str) -> None:
        self.kind, prefix = kind, f"{uuid.uuid4().hex}:"
        commands = KINDS[kind].commands.replace("@", prefix).encode().replace(b"#", NUMBER).split(b";")
        self.request, self.width = b"".join(encode(command.split()) for command in commands), len(commands)
        connection = Connection(port)
        if error := error_in([connection.call(*KINDS[kind].first.replace("@", prefix).split())]):
            raise ConnectionError(error)
        self.stream = connection.stream
        self.stream.setblocking(False)
        self.output, self.input = bytearray(), bytearray()
        self.sent_at: collections.deque[float] = collections.deque()
        self.replies: list[tuple] = []
        self.answered = self.failed = 0
        self.is_open = True

    def ask(self) -> None:
        """Queues one more call."""
        self.sent_at.append(time.monotonic())
        self.output += self.request.replace(NUMBER, b"%012d" % (self.answered + len(self.sent_at)))

    def flush(self) -> None:
        """Sends what the socket accepts. `receive` notices a closed connection."""
        with contextlib.suppress(BlockingIOError, ConnectionError):
            del self.output[: self.stream.send(self.output)]

    def receive(self, tally: Tally) -> None:
        """Reads what has arrived, and counts the calls that it completes."""
        try:
            received = self.stream.recv(1 << 16)
        except ConnectionError:
            received = b""
        if not received:
            tally.add(self.kind, self.sent_at[0] if self.sent_at else time.monotonic(), "connection closed")
            self.sent_at.clear()
            self.close()
            return
        self.input += received
        position = 0
        while found := parse(self.input, position):
            self.replies.append(found[0])
            position = found[1]
            if len(self.replies) == self.width:
                self.finish(tally)
        del self.input[:position]

    def finish(self, tally: Tally) -> None:
        """Checks one call. Each earlier call that failed may or may not have taken effect."""
        replies, self.replies = self.replies, []
        self.answered += 1
        counts, number = range(self.answered, self.answered - self.failed - 1, -1), b"%012d" % self.answered
        if error := error_in(replies):
            self.failed += 1
        elif not any(replies == KINDS[self.kind].replies(number, count) for count in counts):
            tally.wrong += 1
            error = f"wrong reply {replies}"
        tally.add(self.kind, self.sent_at.popleft(), error)

    def close(self) -> None:
        """Resets the connection, as the end of a client's process does."""
        if self.is_open:
            self.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.stream.close()
            self.is_open = False


class Traffic:
    """Connections that get `rate` calls a second in turn, or without a rate each call as soon as the last is answered.

    A connection that has `depth` calls unanswered skips its turn.
    """

    def __init__(self, targets: Sequence[tuple[int, str]], rate: float | None, depth: int = 1) -> None:
        self.callers, self.rate, self.depth = [Caller(port, kind) for port, kind in targets], rate, depth
        self.by_file = {caller.stream.fileno(): caller for caller in self.callers}
        self.poll = select.epoll()
        for file in self.by_file:
            self.poll.register(file, select.EPOLLIN)

    def run(self, is_over: Callable[[], bool]) -> Tally:
        """Makes calls for one period. Those that are unanswered at its end count in the next."""
        tally, begun, offered = Tally(), time.monotonic(), 0
        ready = self.callers
        while not is_over():
            turns, pause = ready, 0.05
            if self.rate:
                due = int((time.monotonic() - begun) * self.rate) + 1
                turns = [self.callers[number % len(self.callers)] for number in range(offered, due)]
                offered, pause = due, max(0.0, begun + due / self.rate - time.monotonic())
            for caller in turns:
                if caller.is_open and len(caller.sent_at) < self.depth:
                    caller.ask()
            for caller in {*turns, *ready}:
                if caller.is_open and caller.output:
                    caller.flush()
            ready = self.receive(tally, pause)
        return tally

    def run_for(self, seconds: float) -> Tally:
        """A period of a fixed length."""
        end = time.monotonic() + seconds
        return self.run(lambda: time.monotonic() >= end)

    def receive(self, tally: Tally, seconds: float) -> list[Caller]:
        """Waits for replies, and returns who got some."""
        ready = [self.by_file[file] for file, _ in self.poll.poll(seconds, 256)]
        for caller in ready:
            caller.receive(tally)
        return ready

    def drain(self, tally: Tally, seconds: float) -> Tally:
        """Waits for the unanswered calls. One that stays so is an error."""
        end = time.monotonic() + seconds
        while any(caller.sent_at for caller in self.callers) and time.monotonic() < end:
            self.receive(tally, 0.05)
        for caller in self.callers:
            for sent_at in caller.sent_at:
                tally.add(caller.kind, sent_at, "no reply")
        return tally

    def close(self) -> None:
        """Drops all connections."""
        for caller in self.callers:
            caller.close()
        self.poll.close()


def bystander(ports: Sequence[int]) -> Traffic:
    """Each kind of call on each node, at a low rate."""
    targets = [(port, kind) for port in ports for kind in BYSTANDER_KINDS]
    return Traffic(targets, BYSTANDER_RATE * len(targets))


def stand_by(ports: Sequence[int], timeout: float, pipe: multiprocessing.connection.Connection) -> None:
    """The bystander's process. It runs until it gets a message, and answers with its tally."""
    traffic = bystander(ports)
    pipe.send(None)
    pipe.send(traffic.drain(traffic.run(pipe.poll), timeout))


@contextlib.contextmanager
def standing_by(ports: Sequence[int], timeout: float, report: Callable[[Tally], None]) -> Iterator[None]:
    """Runs the bystander beside the block, in a process of its own so that the heavy client cannot delay it."""
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.Process(target=stand_by, args=(ports, timeout, theirs), daemon=True)
    process.start()
    theirs.close()

    def finish() -> None:
        ours.send(None)
        report(ours.recv())

    try:
        ours.recv()
        try:
            yield
        except Exception:
            finish()
            raise
        finish()
    finally:
        process.kill()
        process.join()
