"""The grammar of HyperLogLogs. They have keys of their own: Redis writes a count into them when it is asked for one, Annulus does not."""

from random import Random

from sequences.values import key, value

KEYS = [b"{t}log:1", b"{t}log:2", b"{t}log:3"]


def log(random: Random) -> bytes:
    """The key of a HyperLogLog, rarely any."""
    return random.choice(KEYS) if random.random() < 0.95 else key(random)


def logs(random: Random) -> list[bytes]:
    """Several keys, repeats included."""
    return [log(random) for _ in range(random.choice([0, 1, 1, 2, 3]))]


def elements(random: Random) -> list[bytes]:
    """Elements: few, or so many that registers become dense."""
    start = random.randrange(100_000)
    count = random.choice([0, 1, 1, 3, 20, 200, 3000])
    return [value(random)] if count == 1 else [b"%d" % number for number in range(start, start + count)]


def count(random: Random) -> list[bytes]:
    """A PFCOUNT. Redis writes the count only for one key, so a key that other commands read is named twice."""
    keys = [log(random), *logs(random)]
    return [b"PFCOUNT", *keys * (2 if len(keys) == 1 and keys[0] not in KEYS else 1)]


COMMANDS = {
    "PFADD": (4, lambda r: [b"PFADD", log(r), *elements(r)]),
    "PFCOUNT": (2, count),
    "PFMERGE": (1, lambda r: [b"PFMERGE", log(r), *logs(r)]),
    "PF registers": (2, lambda r: [b"GETRANGE", r.choice(KEYS), b"16", b"-1"]),
}

# Whole commands, of which COMMAND GETKEYSANDFLAGS tells what they do with their keys.
WHOLE = [b"PFADD k e", b"PFCOUNT a b", b"PFMERGE d a b"]
