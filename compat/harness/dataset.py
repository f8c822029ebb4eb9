"""A realistic data set of any size, which is written, changed and verified in bounded memory.

It has every type in two databases, with TTLs of keys and fields, queues, and streams with pending entries. JSON
documents and Bloom filters are optional, because plain Redis and older releases lack them. Most keys are small,
a fifth are collections just above the inline limit, and a few have megabytes. Every byte follows from the seed, the key's number
and the revision, so nothing is remembered between writing and verifying.
"""

import contextlib
import dataclasses
import functools
import hashlib
import itertools
import random
import time
from collections.abc import Iterable, Iterator

from harness.contents import plain
from harness.report import expect
from harness.resp import Connection, encode

PREFIX = b"data:"
DATABASES = (0, 2)
FAR = 4102444800000
# An edited string is built by APPEND and SETRANGE, so a large one is stored in chunks.
KINDS = ("string", "edited", "list", "set", "hash", "zset", "stream")
# The kinds that replace a quarter of the lists and sets. A document is an array of strings.
MODULE_KINDS = {"list": "json", "set": "bloom"}
LENGTH_COMMANDS = {"list": "LLEN", "set": "SCARD", "hash": "HLEN", "zset": "ZCARD", "stream": "XLEN", "json": "JSON.ARRLEN"}
SMALL_WEIGHTS = (60, 2, 8, 7, 15, 5, 3)
# The largest inline collections at the default `collection-inline-max`.
INLINE_BYTES = {"list": 1 << 10, "stream": 1 << 10, "set": 4 << 10, "hash": 4 << 10, "zset": 4 << 10}
MAX_VALUE_BYTES = 4 << 20
# Above the collections that just exceed the inline limit.
LARGE_VALUE_BYTES = 8 << 10
# The limits of one command, and of one pipeline.
PAGE_BYTES, PAGE_ELEMENTS = 64 << 10, 500
BATCH_BYTES, BATCH_COMMANDS = 256 << 10, 100
PENDING_ENTRIES = 3
SECONDS = 120
# A large load outruns compaction, and the server then refuses writes for a while.
TRANSIENT_ERRORS = (b"TIMEOUT", b"UNAVAILABLE", b"TRYAGAIN")
ATTEMPTS = 10

Command = tuple[object, ...]
# A command that reads, and the reply that it must get.
Check = tuple[Command, object]


@dataclasses.dataclass(frozen=True)
class Value:
    """One key at one revision. It holds the elements numbered `first` to `end`; a plain string is one element."""

    seed: int
    number: int
    kind: str
    database: int
    element_bytes: int
    first: int
    end: int
    # Each change rewrites the elements whose number is a multiple of this.
    stride: int
    expiry: int | None
    has_field_ttls: bool
    revision: int = 0
    exists: bool = True

    @functools.cached_property
    def key(self) -> bytes:
        """The key's name."""
        return b"%s%s:%d" % (PREFIX, self.kind.encode(), self.number)

    @property
    def elements(self) -> range:
        """The numbers of its elements."""
        return range(self.first, self.end)

    @property
    def size(self) -> int:
        """The bytes of its key and elements."""
        return len(self.key) + len(self.elements) * self.element_bytes

    def version(self, element: int) -> int:
        """The revision that last wrote an element's content or score."""
        return self.revision if element % self.stride == 0 else 0

    def content(self, element: int) -> bytes:
        """An element's bytes: text that compresses in half of the keys, and binary data in the others."""
        version = 0 if self.kind in ("set", "zset", "stream", "bloom") else self.version(element)
        noise = hashlib.shake_128(b"%d %d %d %d" % (self.seed, self.number, element, version))
        if self.number % 2 or self.kind == "json":
            return noise.hexdigest(self.element_bytes // 2 + 1).encode()[: self.element_bytes]
        return noise.digest(self.element_bytes)

    def score(self, element: int) -> bytes:
        """The score in a sorted set. Scores rise with the elements' numbers, and all servers print them alike."""
        return b"%d.5" % (1000 * element + self.version(element))

    def field_expiry(self, element: int) -> int:
        """The reply of HPEXPIRETIME for a field."""
        return FAR + self.revision if self.has_field_ttls and element % self.stride == 0 else -1

    def pending(self) -> range:
        """The entries of a stream that a consumer has read and not acknowledged."""
        return self.elements[-PENDING_ENTRIES:]

    def rewritten(self, revision: int) -> "Value":
        """The key after one change. A collection is used as a queue: as many elements come as go."""
        step = 0 if self.kind == "string" else len(self.elements) // 8 + 1
        first = 0 if self.kind in ("edited", "bloom") else self.first + step
        return dataclasses.replace(self, first=first, end=self.end + step, revision=revision, exists=True, expiry=self.expiry and self.expiry + 1)

    def pages(self, elements: range) -> Iterator[range]:
        """Splits elements into parts for one command each."""
        length = max(1, min(PAGE_ELEMENTS, PAGE_BYTES // self.element_bytes))
        return (elements[start : start + length] for start in range(0, len(elements), length))


def field(element: int) -> bytes:
    """The name of a hash field."""
    return b"field:%d" % element


def entry_id(element: int) -> bytes:
    """The ID of a stream entry."""
    return b"%d-1" % (element + 1)


def quoted(content: bytes) -> bytes:
    """An element of a document, as JSON."""
    return b'"%s"' % content


def flat(pairs: Iterable[tuple]) -> list:
    """The items of all pairs."""
    return list(itertools.chain.from_iterable(pairs))


def additions(value: Value, elements: range) -> Iterator[Command]:
    """Commands that append elements; in a hash or sorted set they also overwrite them."""
    key = value.key
    for page in value.pages(elements):
        contents = [value.content(element) for element in page]
        match value.kind:
            case "string":
                yield "SET", key, *contents
            case "edited":
                yield "APPEND", key, b"".join(contents)
            case "list":
                yield "RPUSH", key, *contents
            case "set":
                yield "SADD", key, *contents
            case "json":
                yield "JSON.ARRAPPEND", key, "$", *map(quoted, contents)
            case "bloom":
                yield "BF.MADD", key, *contents
            case "zset":
                yield "ZADD", key, *flat(zip(map(value.score, page), contents, strict=True))
            case "hash":
                yield "HSET", key, *flat(zip(map(field, page), contents, strict=True))
                if expiring := [element for element in page if value.field_expiry(element) > 0]:
                    yield "HPEXPIREAT", key, value.field_expiry(expiring[0]), "FIELDS", len(expiring), *map(field, expiring)
            case "stream":
                yield from (("XADD", key, entry_id(element), "job", content) for element, content in zip(page, contents, strict=True))


def removals(value: Value, elements: range) -> Iterator[Command]:
    """Commands that remove a collection's oldest elements."""
    key = value.key
    for page in value.pages(elements):
        match value.kind:
            case "list":
                yield "LPOP", key, len(page)
            case "json":
                yield "JSON.ARRTRIM", key, "$", len(page), -1
            case "set" | "zset":
                yield "SREM" if value.kind == "set" else "ZREM", key, *map(value.content, page)
            case "hash":
                yield "HDEL", key, *map(field, page)
            case "stream":
                yield "XTRIM", key, "MINID", entry_id(page.stop)


def rewrites(value: Value, elements: range) -> Iterator[Command]:
    """Commands that overwrite elements in place. Sets, streams and filters have nothing to overwrite."""
    if value.kind in ("string", "hash", "zset"):
        yield from additions(value, elements)
    elif value.kind == "list":
        yield from (("LSET", value.key, element - value.first, value.content(element)) for element in elements)
    elif value.kind == "json":
        yield from (("JSON.SET", value.key, f"$[{element - value.first}]", quoted(value.content(element))) for element in elements)
    elif value.kind == "edited":
        yield from (("SETRANGE", value.key, element * value.element_bytes, value.content(element)) for element in elements)


def transition(old: Value | None, new: Value) -> Iterator[Command]:
    """Commands that turn `old`, or an absent key, into `new`."""
    key, is_new = new.key, old is None or not old.exists
    if not new.exists:
        yield ("DEL", key) if new.number % 2 else ("PEXPIRE", key, 1)
        return
    if is_new:
        if new.kind == "json":
            yield "JSON.SET", key, "$", "[]"
        elif new.kind == "bloom":
            # At this error rate, a lost item is rarely taken for another.
            yield "BF.RESERVE", key, "1e-12", new.size // 16 + 1
        yield from additions(new, new.elements)
    else:
        yield from additions(new, range(old.end, new.end))
        yield from removals(new, range(old.first, new.first))
        yield from rewrites(new, range(new.first + -new.first % new.stride, old.end, new.stride))
    if new.kind == "stream":
        if not is_new:
            yield "XACK", key, "workers", *map(entry_id, old.pending())
        yield "XGROUP", "CREATE" if is_new else "SETID", key, "workers", entry_id(new.pending().start - 1)
        yield "XREADGROUP", "GROUP", "workers", "worker", "STREAMS", key, ">"
    if new.expiry:
        yield "PEXPIREAT", key, new.expiry


def element_checks(value: Value, page: range) -> Iterator[Check]:
    """Reads of some elements."""
    key, contents = value.key, [value.content(element) for element in page]
    ranks = (page.start - value.first, page.stop - value.first - 1)
    match value.kind:
        case "string":
            yield ("GET", key), contents[0]
        case "edited":
            yield ("GETRANGE", key, page.start * value.element_bytes, page.stop * value.element_bytes - 1), b"".join(contents)
        case "list":
            yield ("LRANGE", key, *ranks), contents
        case "set":
            yield ("SMISMEMBER", key, *contents), [1] * len(page)
        case "json":
            yield ("JSON.GET", key, f"$[{ranks[0]}:{ranks[1] + 1}]"), b"[%s]" % b",".join(map(quoted, contents))
        case "bloom":
            yield ("BF.MEXISTS", key, *contents), [1] * len(page)
        case "zset":
            scores = [value.score(element) for element in page]
            yield ("ZRANGE", key, *ranks, "WITHSCORES"), flat(zip(contents, scores, strict=True))
            yield ("ZMSCORE", key, *contents), scores
        case "hash":
            yield ("HMGET", key, *map(field, page)), contents
            if value.has_field_ttls:
                yield ("HPEXPIRETIME", key, "FIELDS", len(page), *map(field, page)), [value.field_expiry(element) for element in page]
        case "stream":
            entries = [[entry_id(element), [b"job", content]] for element, content in zip(page, contents, strict=True)]
            yield ("XRANGE", key, entry_id(page[0]), entry_id(page[-1])), entries


def checks(value: Value) -> Iterator[Check]:
    """Reads of everything in a key. A stored length can be right while a chunk is missing or old, so every element is read."""
    key, count = value.key, len(value.elements)
    yield ("PEXPIRETIME", key), (value.expiry or -1) if value.exists else -2
    if not value.exists:
        return
    if value.kind == "edited":
        yield ("STRLEN", key), count * value.element_bytes
    # A filter does not count an item that is a false positive.
    elif value.kind not in ("string", "bloom"):
        yield (LENGTH_COMMANDS[value.kind], key), count
    for page in value.pages(value.elements):
        yield from element_checks(value, page)
    for removed in value.pages(range(value.first)):
        if value.kind == "set":
            yield ("SMISMEMBER", key, *map(value.content, removed)), [0] * len(removed)
        elif value.kind == "zset":
            yield ("ZMSCORE", key, *map(value.content, removed)), [None] * len(removed)
        elif value.kind == "hash":
            yield ("HMGET", key, *map(field, removed)), [None] * len(removed)
    if value.kind == "stream":
        pending = value.pending()
        yield ("XPENDING", key, "workers"), [len(pending), entry_id(pending[0]), entry_id(pending[-1]), [[b"worker", b"%d" % len(pending)]]]


def first_difference(found: object, expected: object) -> str:
    """Describes where a reply begins to differ."""
    if isinstance(found, list | bytes) and type(found) is type(expected):
        if len(found) != len(expected):
            return f"length {len(found)}, not {len(expected)}"
        index = next(index for index, item in enumerate(found) if item != expected[index])
        return f"at {index}, {first_difference(found[index], expected[index])}"
    return f"{found!r:.80}, not {expected!r:.80}"


def weight(reply: object) -> int:
    """Roughly the bytes of an expected reply."""
    return sum(map(weight, reply)) if isinstance(reply, list) else len(reply) if isinstance(reply, bytes) else 0


def pipelined(connection: Connection, steps: Iterable[tuple[Value, Command, object]]) -> Iterator[tuple[Value, Command, object, tuple]]:
    """Sends commands in batches of bounded size. Each step is a key, a command and the expected reply; the actual reply is added."""
    steps = iter(steps)
    while True:
        batch, requests, reply_bytes = [], bytearray(), 0
        for step in itertools.islice(steps, BATCH_COMMANDS):
            batch.append(step)
            requests += encode([word if isinstance(word, bytes) else str(word).encode() for word in step[1]])
            reply_bytes += weight(step[2])
            if len(requests) + reply_bytes >= BATCH_BYTES:
                break
        if not batch:
            return
        connection.send(requests)
        yield from [(*step, connection.read()[1]) for step in batch]


def is_transient(reply: tuple) -> bool:
    """Whether a reply is an error of a busy server."""
    return reply[0] == "-" and reply[1].startswith(TRANSIENT_ERRORS)


@contextlib.contextmanager
def connected(port: int, database: int, host: str) -> Iterator[Connection]:
    """A connection to one database."""
    with contextlib.closing(Connection(port, SECONDS, host)) as connection:
        plain(connection.call("SELECT", database))
        # Only the commands of one key need an order. Redis refuses this command.
        connection.call("CONSISTENCY", "ORDERING", "SLOT")
        yield connection


@dataclasses.dataclass(frozen=True)
class DataSet:
    """Keys and values of about `total_bytes`, after `revision` rounds of changes. Redis before 7.4 needs `has_field_ttls=False`."""

    total_bytes: int
    seed: int = 1
    has_field_ttls: bool = True
    revision: int = 0
    # Large values get so many times longer elements. Loading costs mostly per element, so the same bytes then take less time.
    large_factor: int = 1
    has_module_types: bool = False

    @functools.cached_property
    def kinds(self) -> tuple[str, ...]:
        """The kinds of the first keys."""
        return (*KINDS, *MODULE_KINDS.values()) if self.has_module_types else KINDS

    @functools.cached_property
    def count(self) -> int:
        """The number of keys, including those that a revision has deleted."""
        totals = itertools.accumulate(self.original(number).size for number in itertools.count())
        return next(count for count, total in enumerate(totals, 1) if total >= self.total_bytes)

    def shape(self, number: int, draw: random.Random) -> tuple[str, float]:
        """The kind and size of a key. The first keys are a large one of each kind, so that no seed or size lacks them."""
        if number < len(self.kinds):
            return self.kinds[number], min(MAX_VALUE_BYTES, self.total_bytes / (4 if number == 0 else 24))
        share = draw.random()
        if share < 0.77:
            return draw.choices(KINDS, SMALL_WEIGHTS)[0], 2 ** draw.uniform(0, 9.5)
        if share < 0.97:
            kind = draw.choice(list(INLINE_BYTES))
            return kind, INLINE_BYTES[kind] * draw.uniform(1.05, 2)
        size = 2 ** (draw.uniform(12, 16) if share < 0.999 else draw.uniform(16, 22))
        return draw.choice(KINDS), min(size, self.total_bytes / 50)

    def original(self, number: int) -> Value:
        """A key before any change."""
        draw = random.Random(self.seed << 40 | number)
        kind, size = self.shape(number, draw)
        if self.has_module_types and number >= len(self.kinds) and number % 8 < 2:
            kind = MODULE_KINDS.get(kind, kind)
        # Shorter members of a set could collide.
        element_bytes = int(size) if kind == "string" else max(12, int(min(size / 2, 2 ** draw.uniform(4, 9))), int(size / 4000))
        count = 1 if kind == "string" else int(size / element_bytes) + 1
        if size > LARGE_VALUE_BYTES:
            element_bytes *= min(self.large_factor, int(MAX_VALUE_BYTES / size))
        return Value(
            seed=self.seed, number=number, kind=kind, database=DATABASES[draw.random() < 0.2], element_bytes=max(1, element_bytes),
            first=0, end=count, stride=max(3, count // 16), expiry=FAR + number if draw.random() < 0.25 else None,
            has_field_ttls=draw.random() < 0.3 and self.has_field_ttls and kind == "hash",
        )

    def changed(self, value: Value, revision: int) -> Value:
        """A key after one more round, which changes a quarter of the keys and all of the first ones, and deletes or recreates a few."""
        share = random.Random(f"{self.seed} {value.number} {revision}").random()
        if value.number >= len(self.kinds) and share >= 0.25:
            return value
        if value.number >= len(self.kinds) and share < 0.03:
            return dataclasses.replace(value, exists=False)
        return value.rewritten(revision)

    def value(self, number: int, revision: int) -> Value:
        """A key at a revision."""
        return functools.reduce(self.changed, range(1, revision + 1), self.original(number))

    def values(self, database: int, revision: int, part: slice = slice(None)) -> Iterator[Value]:
        """The keys of one database."""
        return (value for number in range(self.count)[part] if (value := self.value(number, revision)).database == database)

    def write(self, port: int, host: str = "127.0.0.1", part: slice = slice(None)) -> None:
        """Writes the keys to a server that has none of them. `part` selects key numbers, for several writers."""
        for database in DATABASES:
            with connected(port, database, host) as connection:
                apply(connection, ((None, value) for value in self.values(database, self.revision, part) if value.exists))

    def change(self, port: int, host: str = "127.0.0.1") -> "DataSet":
        """Applies one round of changes to a server that has this revision, and returns the next revision."""
        later = dataclasses.replace(self, revision=self.revision + 1)
        for database in DATABASES:
            pairs = ((old, self.changed(old, later.revision)) for old in self.values(database, self.revision))
            with connected(port, database, host) as connection:
                apply(connection, ((old, new) for old, new in pairs if old != new))
        return later

    def verify(self, port: int, host: str = "127.0.0.1", consistency: str | None = None) -> None:
        """Raises unless the server has exactly these keys under `PREFIX`. At the consistency ONE, a node shows its own replicas."""
        wrong, examples = 0, []
        for database in DATABASES:
            with connected(port, database, host) as connection:
                if consistency:
                    plain(connection.call("CONSISTENCY", "READ", consistency))
                for difference in itertools.chain(self.differences(connection, database), self.listing_differences(connection, database)):
                    wrong += 1
                    examples = [*examples, difference][:3]
        expect(wrong, 0, f"the number of wrong replies on port {port}, such as [{'; '.join(examples)}],")

    def differences(self, connection: Connection, database: int) -> Iterator[str]:
        """Describes each read that gets a wrong reply."""
        steps = ((value, *check) for value in self.values(database, self.revision) for check in checks(value))
        for value, command, expected, first_reply in pipelined(connection, steps):
            # The commands of a pipeline share one timeout, which a busy machine can exceed.
            reply = connection.call(*command) if is_transient(first_reply) else first_reply
            found = reply if reply[0] == "-" else plain(reply)
            if found != expected:
                yield f"{command[0]} {value.key.decode()} in database {database}: {first_difference(found, expected)}"

    def listing_differences(self, connection: Connection, database: int) -> Iterator[str]:
        """Describes keys that SCAN should not return, or that it misses."""
        cursor, listed = None, 0
        while cursor != b"0":
            cursor, keys = plain(connection.call("SCAN", cursor or 0, "MATCH", PREFIX + b"*", "COUNT", 1000))
            listed += len(keys)
            for key in keys:
                value = self.value(int(key.rpartition(b":")[2]), self.revision)
                if (value.key, value.database, value.exists, value.number < self.count) != (key, database, True, True):
                    yield f"SCAN returns {key.decode()} in database {database}"
        # SCAN may return a key twice.
        if listed < (count := sum(value.exists for value in self.values(database, self.revision))):
            yield f"SCAN returns {listed} of {count} keys in database {database}"


def apply(connection: Connection, changes: Iterable[tuple[Value | None, Value]]) -> None:
    """Turns each old value into its new one. A key whose write has an unknown outcome is deleted and written again."""
    steps = ((new, command, None) for old, new in changes for command in transition(old, new))
    for _ in range(ATTEMPTS):
        failed: dict[Value, bytes] = {}
        for value, command, _, reply in pipelined(connection, steps):
            if is_transient(reply):
                failed[value] = reply[1]
            elif reply[0] == "-" and value not in failed:
                raise AssertionError(f"{command[0]} {value.key.decode()}: {reply[1].decode()}")
        if not failed:
            return
        print(f"writing {len(failed)} keys again after: {next(iter(failed.values())).decode()}", flush=True)
        time.sleep(1)
        steps = ((value, command, None) for value in failed for command in itertools.chain([("DEL", value.key)], transition(None, value)))
    raise AssertionError(f"{len(failed)} keys were not written in {ATTEMPTS} attempts")
