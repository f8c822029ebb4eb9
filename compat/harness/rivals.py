"""Clients that race for one key each with commands that compute: what they were told has to fit one order of all of them.

Each kind has `turn`, which does one thing by way of a node, and `check`, which raises if what is there in the end does not fit. An error other
than UNAVAILABLE, like no answer, leaves open whether a command was done.
"""

import collections
import itertools
from collections.abc import Callable

from harness.resp import Closed, Connection

# Asks some node; its answer as kind and value.
Ask = Callable[..., tuple]


def is_open(answer: tuple) -> bool:
    """Whether nobody knows what became of the command."""
    return answer[0] == "-" and not answer[1].startswith(b"UNAVAILABLE ")


def twice(things: list) -> list:
    """Those that are there more than once."""
    return [thing for thing, count in collections.Counter(things).items() if count > 1]


class Appenders:
    """Each piece ends where APPEND said, and none is there twice, or though it was refused."""

    claim = "each piece that was appended is where its answer said"
    PIECE_BYTES = 8
    # Pieces of one key; then another one is begun.
    PIECES = 500

    def __init__(self) -> None:
        self.numbers = itertools.count()
        self.told: dict[str, dict[bytes, tuple]] = collections.defaultdict(dict)

    def turn(self, ask: Ask, _port: int) -> None:
        """Appends a piece that nobody else does."""
        number = next(self.numbers)
        key, piece = f"text:{number // self.PIECES}", f"{number:0{self.PIECE_BYTES}}"
        self.told[key][piece.encode()] = ask("APPEND", key, piece)

    def check(self, ask: Ask) -> int:
        """How many were appended."""
        for key, told in self.told.items():
            text = ask("GET", key)[1] or b""
            ends = [(text[end - self.PIECE_BYTES : end], end) for end in range(self.PIECE_BYTES, len(text) + 1, self.PIECE_BYTES)]
            placed = {(piece, answer[1]) for piece, answer in told.items() if answer[0] == ":"}
            strays = [piece for piece, _ in set(ends) - placed if not is_open(told[piece])]
            if wrong := sorted(placed - set(ends)) + strays + twice([piece for piece, _ in ends]):
                raise AssertionError(f"{key}: {wrong[:5]}")
        return sum(answer[0] == ":" for told in self.told.values() for answer in told.values())


class Queue:
    """No job is taken twice, and none is gone that nobody may have taken."""

    claim = "each job that was pushed is popped once"

    def __init__(self) -> None:
        self.numbers = itertools.count()
        self.pushed: dict[bytes, tuple] = {}
        self.popped: list[tuple] = []

    def turn(self, ask: Ask, _port: int) -> None:
        """Pushes a little more often than it pops, so that the list outgrows one cell."""
        number = next(self.numbers)
        if number % 5 < 3:
            self.pushed[b"job%020d" % number] = ask("RPUSH", "jobs", f"job{number:020}")
        else:
            self.popped.append(ask("LPOP", "jobs"))

    def check(self, ask: Ask) -> int:
        """How many were popped."""
        taken = [job for kind, job in self.popped if kind == "$" and job]
        found = taken + [job for _, job in ask("LRANGE", "jobs", 0, -1)[1]]
        gone = {job for job, answer in self.pushed.items() if answer[0] == ":"} - set(found)
        strays = [job for job in found if self.pushed[job][0] != ":" and not is_open(self.pushed[job])]
        if twice(found) or strays or len(gone) > sum(map(is_open, self.popped)):
            raise AssertionError(f"twice: {twice(found)[:5]}, refused: {strays[:5]}, {len(gone)} gone: {sorted(gone)[:5]}")
        return len(taken)


class Watchers:
    """Of those who read the same number under WATCH, one writes the next."""

    claim = "no EXEC overwrites what its client has not seen"
    PATIENCE_SECONDS = 8

    def __init__(self) -> None:
        self.written: list[int] = []

    def turn(self, _ask: Ask, port: int) -> None:
        """Adds one, as clients do that compare and set."""
        try:
            connection = Connection(port, self.PATIENCE_SECONDS)
        except OSError:
            return
        try:
            if connection.call("WATCH", "watched")[0] != "-" and (shown := connection.call("GET", "watched"))[0] != "-":
                number = int(shown[1] or 0) + 1
                connection.call("MULTI")
                connection.call("SET", "watched", str(number))
                if connection.call("EXEC") == ("*", [("+", b"OK")]):
                    self.written.append(number)
        except (Closed, OSError):
            pass
        finally:
            connection.close()

    def check(self, ask: Ask) -> int:
        """How many were written."""
        last = int(ask("GET", "watched")[1] or 0)
        if twice(self.written) or last < max(self.written, default=0):
            raise AssertionError(f"written twice: {twice(self.written)[:5]}; {last} is there, {max(self.written)} was written")
        return len(self.written)


Rivals = Appenders | Queue | Watchers
