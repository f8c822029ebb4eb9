"""Applies the `[[change]]` entries of a file: replies in which Annulus follows another release of Redis than the reference."""

import dataclasses
import pathlib
import re
import tomllib
from collections.abc import Iterable

from harness.resp import parse

NUMBER = re.compile(rb"-?\d+(\.\d+)?(e[-+]\d+)?")


@dataclasses.dataclass(frozen=True)
class Change:
    """An entry; `redis8.toml` describes the fields."""

    since: str
    reason: str
    command: str = ".*"
    redis: str | None = None
    annulus: str = ""
    digits: str | None = None
    from_length: int = 0
    fields: str | None = None
    diverges: bool = False
    skip: bool = False

    def matches(self, words: Iterable[bytes]) -> bool:
        """Whether it is about this command or case."""
        line = b" ".join(word[:100] for word in words).decode("latin-1")
        return re.search(rf"(^| )({self.command})( |$)", line, re.IGNORECASE | re.DOTALL) is not None

    def normalize(self, reply: tuple) -> tuple:
        """A parsed reply without `fields`, and with its numbers in the format `digits`."""
        kind, value = reply
        if isinstance(value, list):
            names = {index for index, (_, name) in enumerate(value) if self.fields and isinstance(name, bytes) and re.fullmatch(self.fields.encode(), name)}
            return kind, [self.normalize(item) for index, item in enumerate(value) if names.isdisjoint((index, index - 1))]
        if self.digits and kind in "$," and value and NUMBER.fullmatch(value) and (len(value) >= self.from_length or value == b"-0"):
            return kind, format(float(value), self.digits).encode()
        return reply


class DivergedError(Exception):
    """A listed change has left the servers with different data, so later replies cannot be compared."""


class Changes:
    """The entries of a file; none without one. With a `version` of Redis, only those that it has."""

    def __init__(self, path: pathlib.Path | None = None, version: str | None = None) -> None:
        self.entries = [Change(**entry) for entry in tomllib.loads(path.read_text())["change"]] if path else []
        if version and version.startswith("7.4"):
            self.entries = [entry for entry in self.entries if entry.since == "7.4"]

    def find(self, words: Iterable[bytes]) -> list[Change]:
        """The entries for a command or a named case."""
        return [entry for entry in self.entries if entry.matches(words)]

    def skips(self, *words: bytes) -> bool:
        """Whether a command or case is left out."""
        return any(entry.skip and entry.matches(words) for entry in self.entries)

    def normalize(self, words: Iterable[bytes], reply: tuple) -> tuple:
        """A parsed reply in a form that is the same on both servers."""
        for entry in self.find(words):
            if entry.digits or entry.fields:
                reply = entry.normalize(reply)
        return reply

    def allows(self, words: Iterable[bytes], left: tuple, right: tuple) -> bool:
        """Whether two parsed replies differ only as listed. Raises DivergedError if the data differs from now on."""
        if self.normalize(words, left) == self.normalize(words, right):
            return True
        for entry in self.find(words):
            if entry.redis is not None and re.match(entry.redis, text(left), re.DOTALL) and re.match(entry.annulus, text(right), re.DOTALL):
                if entry.diverges:
                    raise DivergedError
                return True
        return False

    def undo(self, name: str, left: bytes, right: bytes) -> bytes:
        """Redis's replies to a case, with Annulus's in the place of those that differ as listed."""
        if left == right or not self.find([name.encode()]):
            return left
        left_end = right_end = 0
        while (one := parse(left, left_end)) and (other := parse(right, right_end)):
            if one[0] != other[0] and not self.allows([name.encode()], one[0], other[0]):
                break
            left_end, right_end = one[1], other[1]
        return right[:right_end] + left[left_end:]


def text(reply: tuple) -> str:
    """A parsed reply on one line, such as `*[:1 $a nil]`."""
    kind, value = reply
    if isinstance(value, list):
        return f"{kind}[{' '.join(map(text, value))}]"
    return "nil" if value is None else f"{kind}{value.decode('latin-1') if isinstance(value, bytes) else value}"
