"""Reads all keys of a server in a form that is the same for Annulus, Redis and Valkey, and compares them."""

from collections.abc import Iterator

from harness.report import expect
from harness.resp import Connection, encode

DATABASES = ("0", "1", "2")
PAGE = 100
MOST_PENDING = 100_000


def plain(reply: tuple) -> object:
    """A reply without its type bytes; an error is raised."""
    kind, value = reply
    if kind == "-":
        raise AssertionError(value.decode())
    return [plain(item) for item in value] if isinstance(value, list) else value


def fields_of(flat: list, *names: bytes) -> list:
    """Some values of a map."""
    found = dict(zip(flat[::2], flat[1::2], strict=True))
    return [found[name] for name in names]


def scanned(connection: Connection, command: str, key: bytes) -> Iterator[list]:
    """The pages of an SSCAN or HSCAN."""
    cursor = None
    while cursor != b"0":
        cursor, page = plain(connection.call(command, key, cursor or 0, "COUNT", PAGE))
        yield page


def hash_of(connection: Connection, key: bytes) -> list:
    """Fields with their values and expiries. Redis 7.0 knows no expiries."""
    found = set()
    for page in filter(None, scanned(connection, "HSCAN", key)):
        reply = connection.call("HPEXPIRETIME", key, "FIELDS", len(page) // 2, *page[::2])
        expiries = [-1] * (len(page) // 2) if reply[0] == "-" else plain(reply)
        found.update(zip(page[::2], page[1::2], expiries, strict=True))
    return sorted(found)


def stream_of(connection: Connection, key: bytes) -> list:
    """Counters, entries, groups and pending entries."""
    found = fields_of(plain(connection.call("XINFO", "STREAM", key)), b"length", b"last-generated-id", b"max-deleted-entry-id", b"entries-added")
    start = b"-"
    while page := plain(connection.call("XRANGE", key, start, "+", "COUNT", PAGE)):
        found += page
        start = b"(" + page[-1][0]
        if len(page) < PAGE:
            break
    for group in plain(connection.call("XINFO", "GROUPS", key)):
        found.append(fields_of(group, b"name", b"last-delivered-id", b"entries-read"))
        found += [(entry, owner, count) for entry, owner, _, count in plain(connection.call("XPENDING", key, found[-1][0], "-", "+", MOST_PENDING))]
    return found


def value_of(connection: Connection, key: bytes) -> object:
    """What a key holds, read in pages, in a form that is the same in all versions."""
    def ranges(count: str, read: str, *options: str) -> list:
        starts = range(0, plain(connection.call(count, key)), PAGE)
        return [item for start in starts for item in plain(connection.call(read, key, start, start + PAGE - 1, *options))]

    match plain(connection.call("TYPE", key)):
        case b"string":
            return plain(connection.call("GET", key))
        case b"list":
            return ranges("LLEN", "LRANGE")
        case b"zset":
            return [float(word) if place % 2 else word for place, word in enumerate(ranges("ZCARD", "ZRANGE", "WITHSCORES"))]
        case b"set":
            return {member for page in scanned(connection, "SSCAN", key) for member in page}
        case kind:
            return {b"hash": hash_of, b"stream": stream_of}.get(kind, lambda *_: kind)(connection, key)


def holding(connection: Connection, databases: tuple[str, ...] = DATABASES) -> dict:
    """All keys of a server with what they hold; lifetimes in moments, which do not pass."""
    found = {}
    for database in databases:
        connection.call("SELECT", database)
        keys = plain(connection.call("KEYS", "*"))
        # Strings are most of the keys, and MGET gives a nil for the others.
        for page in (keys[start : start + PAGE] for start in range(0, len(keys), PAGE)):
            reply = connection.call("MGET", *page)
            strings = [None] * len(page) if reply[0] == "-" and reply[1].startswith(b"CROSSSLOT") else plain(reply)
            connection.send(b"".join(encode((b"PEXPIRETIME", key)) for key in page))
            expiries = [connection.read()[1] for _ in page]
            # The commands of a pipeline share one timeout, which a busy machine can exceed.
            expiries = [connection.call("PEXPIRETIME", key) if reply[0] == "-" else reply for key, reply in zip(page, expiries, strict=True)]
            for key, string, expiry in zip(page, strings, expiries, strict=True):
                found[database, key] = (value_of(connection, key) if string is None else string, expiry)
    connection.call("SELECT", 0)
    return found


def compare(expected: dict, found: dict) -> None:
    """Raises at the first key that differs."""
    for key in sorted(expected.keys() | found.keys()):
        expect(found.get(key), expected.get(key), repr(key))
