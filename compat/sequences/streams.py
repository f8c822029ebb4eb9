"""The grammar of streams. Ids are chosen, for each server's clock shows another time."""

from random import Random

from sequences.values import count, integer, one, own_key, small, value

GROUPS = [b"g", b"h", b"g", b"none"]
CONSUMERS = [b"alice", b"bob", b"carol"]
# Bounded, because a mutation may replace the count.
FILL = b"for n = 0, math.min(ARGV[2], 150) do redis.pcall('XADD', KEYS[1], (ARGV[1] + math.floor(n / 4)) .. '-' .. n % 4, 'f', n) end"
TIMELESS = b"local all = redis.pcall('XPENDING', KEYS[1], unpack(ARGV)) for _, one in ipairs(all) do one[3] = 0 end return all"


def key(random: Random) -> bytes:
    """Mostly the key of a stream."""
    return own_key(random, b"stream")


def entry_id(random: Random) -> bytes:
    """An id, rarely a bad one."""
    roll = random.random()
    if roll < 0.05:
        return random.choice([b"x", b"1-x", b"", b"-", b"+", b"18446744073709551615-18446744073709551615", b"1-2-3", b"-1", b"0-0"])
    return b"%d-%d" % (random.randint(0, 40), random.randint(0, 3)) if roll < 0.7 else b"%d" % random.randint(0, 40)


def new_id(random: Random) -> bytes:
    """The id of a new entry: mostly above those that are there."""
    return random.choice(
        [entry_id(random), b"%d-*" % random.randint(0, 60), b"%d" % random.randint(20, 90), b"%d-%d" % (random.randint(30, 90), random.randint(0, 9))]
    )


def bound(random: Random) -> bytes:
    """An end of a range."""
    return random.choice([b"-", b"+", b"-", b"+", entry_id(random), b"(" + entry_id(random)])


def fields(random: Random) -> list[bytes]:
    """Fields with values, rarely an odd number of words."""
    words = [word for _ in range(random.choice([1, 1, 2, 3])) for word in (random.choice([b"f", b"g", b""]), value(random) if random.random() < 0.2 else b"v")]
    return words if random.random() < 0.97 else words[:-1]


def trimming(random: Random) -> list[bytes]:
    """How a stream is shortened."""
    return random.choice(
        [
            [b"MAXLEN", b"%d" % random.randint(0, 9)],
            [b"MAXLEN", b"=", b"%d" % random.randint(0, 9)],
            [b"MINID", entry_id(random)],
            [b"maxlen", small(random)],
            [b"MINID", b"=", entry_id(random)],
            [b"MAXLEN", b"5", b"LIMIT", b"1"],
            [b"LIMIT", b"1"],
            [b"MAXLEN", b"1", b"MINID", b"1"],
            [b"MAXLEN", b"~", b"1000"],
        ]
    )


def some_count(random: Random) -> list[bytes]:
    """COUNT now and then."""
    return random.choice([[], [], [b"COUNT", count(random)], [b"COUNT", one(random, small, integer)], [b"COUNT"]])


def streams(random: Random, *ids: bytes) -> list[bytes]:
    """Keys with their ids, but not `+`, which Redis 7.0 lacks."""
    number = random.choice([1, 1, 2, 3])
    names = [key(random) for _ in range(number)]
    return [b"STREAMS", *names, *[random.choice([entry_id(random).replace(b"+", b"-"), *ids]) for _ in range(number)]][: None if random.random() < 0.97 else -1]


def blocking(random: Random) -> list[bytes]:
    """BLOCK, not for long."""
    return [b"BLOCK", b"1"] if random.random() < 0.1 else []


def xgroup(random: Random) -> list[bytes]:
    """A subcommand of XGROUP."""
    name, group = key(random), random.choice(GROUPS[:3])
    start = random.choice([b"$", b"0", b"0", entry_id(random), entry_id(random), random.choice([b"-", b"+"])])
    return [
        b"XGROUP",
        *random.choice(
            [
                [b"CREATE", name, group, start],
                [b"CREATE", name, group, start, b"MKSTREAM"],
                [b"CREATE", name, group, start, b"MKSTREAM", b"ENTRIESREAD", small(random)],
                [b"SETID", name, group, start],
                [b"SETID", name, group, start, b"ENTRIESREAD", small(random)],
                [b"DESTROY", name, group],
                [b"CREATECONSUMER", name, group, random.choice(CONSUMERS)],
                [b"DELCONSUMER", name, group, random.choice(CONSUMERS)],
                [b"CREATE", name, group, start, b"x"],
            ]
        ),
    ]


def claim(random: Random) -> list[bytes]:
    """XCLAIM: whatever its idle time asks for, no entry is idle for long."""
    options = random.choice(
        [[], [], [b"JUSTID"], [b"FORCE"], [b"RETRYCOUNT", b"3"], [b"FORCE", b"JUSTID", b"LASTID", entry_id(random)], [b"x"], [b"TIME", b"1"]]
    )
    ids = [entry_id(random) for _ in range(random.randint(1, 4))]
    return [b"XCLAIM", key(random), random.choice(GROUPS), random.choice(CONSUMERS), random.choice([b"0", b"0", b"0", b"9999999", b"x"]), *ids, *options]


def add(random: Random) -> list[bytes]:
    """XADD; now and then so many that the stream takes a tree of several levels."""
    if random.random() < 0.15:
        return [b"EVAL", FILL, b"1", key(random), b"%d" % random.randint(0, 30), b"%d" % random.choice([9, 40, 150])]
    return [b"XADD", key(random), *random.choice([[], [], [], trimming(random), [b"NOMKSTREAM"]]), new_id(random), *fields(random)]


def pending(random: Random) -> list[bytes]:
    """XPENDING: its summary, or single entries without the time that they were idle for."""
    if random.random() < 0.5:
        return [b"XPENDING", key(random), random.choice(GROUPS)]
    whose = random.choice([[], [random.choice(CONSUMERS)]])
    return [b"EVAL", TIMELESS, b"1", key(random), random.choice(GROUPS), bound(random), bound(random), b"%d" % random.randint(0, 50), *whose]


COMMANDS = {
    "XADD": (10, add),
    "XLEN": (1, lambda r: [b"XLEN", key(r)]),
    "XRANGE": (3, lambda r: [b"XRANGE", key(r), bound(r), bound(r), *some_count(r)]),
    "XREVRANGE": (2, lambda r: [b"XREVRANGE", key(r), bound(r), bound(r), *some_count(r)]),
    "XDEL": (2, lambda r: [b"XDEL", key(r), *[entry_id(r) for _ in range(r.randint(1, 4))]]),
    "XTRIM": (1, lambda r: [b"XTRIM", key(r), *trimming(r)]),
    "XSETID": (
        1,
        lambda r: [b"XSETID", key(r), entry_id(r), *r.choice([[], [], [b"ENTRIESADDED", small(r)], [b"ENTRIESADDED", count(r), b"MAXDELETEDID", entry_id(r)]])],
    ),
    "XREAD": (3, lambda r: [b"XREAD", *some_count(r)[: 2 * r.randint(0, 1)], *blocking(r), *streams(r, b"$", b"0")]),
    "XREADGROUP": (
        5,
        lambda r: [
            b"XREADGROUP",
            b"GROUP",
            r.choice(GROUPS),
            r.choice(CONSUMERS),
            *r.choice([[], [], [b"COUNT", count(r)], [b"NOACK"]]),
            *blocking(r),
            *streams(r, b">", b">", b">", b"0"),
        ],
    ),
    "XGROUP": (4, xgroup),
    "XACK": (2, lambda r: [b"XACK", key(r), r.choice(GROUPS), *[entry_id(r) for _ in range(r.randint(1, 4))]]),
    "XPENDING": (3, pending),
    "XCLAIM": (2, claim),
    "XAUTOCLAIM": (
        2,
        lambda r: [
            b"XAUTOCLAIM",
            key(r),
            r.choice(GROUPS),
            r.choice(CONSUMERS),
            r.choice([b"0", b"0", b"9999999", b"x"]),
            bound(r),
            *r.choice([[], [b"COUNT", b"2"], [b"JUSTID"], [b"COUNT", b"0"]]),
        ],
    ),
    "XINFO": (2, lambda r: [b"XINFO", *r.choice([[b"STREAM", key(r)], [b"GROUPS", key(r)], [b"GROUPS", key(r)], [b"CONSUMERS", key(r), b"nobody"]])]),
}

# A change for whoever watches the key, but not in Redis.
UNWATCHED = {b"XSETID", b"XGROUP", b"XREADGROUP", b"XACK", b"XCLAIM", b"XAUTOCLAIM"}

# Their times to wait stay short.
WAITING = {b"XREAD", b"XREADGROUP"}

WHOLE = [
    b"XADD k * f v",
    b"XLEN k",
    b"XRANGE k - +",
    b"XDEL k 1",
    b"XTRIM k MAXLEN 1",
    b"XSETID k 1",
    b"XACK k g 1",
    b"XPENDING k g",
    b"XCLAIM k g c 0 1",
    b"XREAD COUNT 1 STREAMS a b 0 0",
    b"XREADGROUP GROUP g c STREAMS a >",
    b"XGROUP CREATE k g 0",
    b"XINFO STREAM k",
]
