"""The collections, the commands to measure on each, and the commands that touch no collection.

In a command, `big` is the collection, and `few` and `{big}few` have ten of its members, in another slot and in the same. `#` is the number of an
element, a different one in each call. `@` counts the calls, and `DUMPED` is the reply of the last DUMP. Semicolons separate commands.
"""

import dataclasses
from collections.abc import Callable, Iterator

BATCH = 1000


@dataclasses.dataclass(frozen=True)
class Case:
    """One call to measure."""

    command: str
    # Whether Redis's cost is in proportion to the collection. Otherwise it is constant or logarithmic.
    is_linear: bool = False
    is_repeatable: bool = True
    # Whether 0, null or an empty array is the expected reply. Otherwise it shows that the case misses its elements.
    may_be_empty: bool = False
    # Whether docs/complexity.md lists it as growing faster than in Redis.
    is_exception: bool = False


def cases(lines: str, **properties: bool) -> list[Case]:
    """The cases in a text, separated by line ends or bars."""
    return [Case(command.strip(), **properties) for line in lines.strip().splitlines() for command in line.split("|")]


@dataclasses.dataclass(frozen=True)
class Collection:
    """The commands that fill a collection of a given size, and its cases in the order in which they run."""

    fill: Callable[[int], Iterator[str]]
    cases: list[Case]


def batches(size: int, command: str, element: Callable[[int], str]) -> Iterator[str]:
    """Commands that together name `size` elements."""
    for first in range(0, size, BATCH):
        yield f"{command} {' '.join(map(element, range(first, first + BATCH)))}"


def fill_list(size: int) -> Iterator[str]:
    """A list of numbered elements."""
    return batches(size, "RPUSH big", "m{:07}".format)


def fill_hash(size: int) -> Iterator[str]:
    """A hash whose values are numbers."""
    return batches(size, "HSET big", "m{:07} 1".format)


def fill_expiring_hash(size: int) -> Iterator[str]:
    """A hash in which each field has a TTL."""
    return batches(size, f"HSETEX big EX 100000 FIELDS {BATCH}", "m{:07} 1".format)


def fill_set(size: int) -> Iterator[str]:
    """A large set and two small ones."""
    yield from batches(size, "SADD big", "m{:07}".format)
    for key in "few", "{big}few":
        yield f"SADD {key} other {' '.join(f'm{number:07}' for number in range(100, 1100, 100))}"


def fill_equal_scores(size: int) -> Iterator[str]:
    """A sorted set for lexicographic ranges."""
    return batches(size, "ZADD big", "0 m{:07}".format)


def fill_sorted_set(size: int) -> Iterator[str]:
    """A large sorted set and two small ones."""
    yield from batches(size, "ZADD big", "{0} m{0:07}".format)
    for key in "few", "{big}few":
        yield f"ZADD {key} 1 other {' '.join(f'1 m{number:07}' for number in range(100, 1100, 100))}"


def fill_geo(size: int) -> Iterator[str]:
    """Points on a grid, about a kilometre apart at any size."""
    return batches(size, "GEOADD big", lambda number: f"{number % 1000 / 100} {number // 1000 / 100} m{number:07}")


def fill_stream(size: int) -> Iterator[str]:
    """A stream whose entries are all pending for one consumer of the group `g`, and all new for the group `h`."""
    yield from (f"XADD big {number}-1 f v" for number in range(size))
    yield from ("XGROUP CREATE big g 0", "XGROUP CREATE big h 0")
    yield from (f"XREADGROUP GROUP g owner COUNT {BATCH} STREAMS big >" for _ in range(size // BATCH))


KEY_CASES = [
    *cases("""
        EXISTS big | TOUCH big | TYPE big | OBJECT ENCODING big | OBJECT REFCOUNT big | MEMORY USAGE big | MGET big | WATCH big; UNWATCH
        EXPIRE big 100000 | PEXPIRE big 100000000 | EXPIREAT big 4000000000 | PEXPIREAT big 4000000000000
        TTL big | PTTL big | EXPIRETIME big | PEXPIRETIME big | EXPIRE big 100000; PERSIST big
        SCAN 0 COUNT 100 | KEYS * | RANDOMKEY | DBSIZE
    """),
    *cases("OBJECT IDLETIME big | SETNX big x | CLUSTER COUNTKEYSINSLOT 6392 | CLUSTER GETKEYSINSLOT 6392 10", may_be_empty=True),
]
COPY_CASES = cases("DUMP big | RESTORE restored 0 DUMPED | COPY big copied", is_linear=True, is_repeatable=False)
# These consume the collection and its copies, which Redis frees one element at a time.
FINAL_CASES = [
    *cases("RENAME big renamed | RENAMENX renamed big | MOVE big 1", is_repeatable=False, is_exception=True),
    *cases("UNLINK restored | SET copied x | SELECT 1; DEL big", is_linear=True, is_repeatable=False),
]
WHOLE_KEY_CASES = [*COPY_CASES, *FINAL_CASES]
SORT_CASES = cases("SORT big ALPHA LIMIT 0 10 | SORT_RO big BY nosort LIMIT 0 10", is_linear=True)

LIST_CASES = [
    *cases("""
        LLEN big | LRANGE big 0 9 | LRANGE big -10 -1 | LINDEX big 5 | LSET big 5 m0000005
        LPOS big m0000005 | LINSERT big AFTER m0000005 new | LREM big 1 new
        LPUSH big x | RPUSH big x | LPUSHX big x | RPUSHX big x | LPOP big | RPOP big 10 | LTRIM big 1 -2
        LMOVE big big LEFT RIGHT | RPOPLPUSH big other | LMPOP 1 big LEFT COUNT 10
        BLPOP big 1 | BRPOP big 1 | BLMOVE big other LEFT RIGHT 1 | BRPOPLPUSH big other 1 | BLMPOP 1 1 big RIGHT
    """),
    *cases("LRANGE big 0 -1 | LINDEX big # | LSET big # m# | LPOS big m# | LINSERT big BEFORE m# x | LREM big 0 m#", is_linear=True),
]
HASH_CASES = [
    *cases("""
        HLEN big | HGET big m# | HMGET big m# m0000001 | HEXISTS big m# | HSTRLEN big m# | HSCAN big 0 | HSCAN big 2000000000 MATCH x*
        HRANDFIELD big | HRANDFIELD big 10 WITHVALUES | HRANDFIELD big -10
        HSET big new@ 1 | HMSET big m# 2 | HSETNX big new@ 1 | HINCRBY big m# 1 | HINCRBYFLOAT big m# 1.5 | HDEL big m#
        HTTL big FIELDS 1 m# | HPTTL big FIELDS 1 m# | HEXPIRETIME big FIELDS 1 m# | HPEXPIRETIME big FIELDS 1 m#
        HGETDEL big FIELDS 1 m# | HPERSIST big FIELDS 1 m#
        MULTI; HGET big m#; HSET big m# 3; EXEC | EVAL return(redis.call('HINCRBY',KEYS[1],ARGV[1],1)) 1 big m#
    """),
    *cases("HGETALL big | HKEYS big | HVALS big", is_linear=True),
    *cases("""
        HEXPIRE big 100000 FIELDS 1 m# | HPEXPIRE big 100000000 FIELDS 1 m# | HEXPIREAT big 4000000000 FIELDS 1 m#
        HPEXPIREAT big 4000000000000 FIELDS 1 m# | HGETEX big EX 100000 FIELDS 1 m# | HSETEX big EX 100000 FIELDS 1 m# 1
    """),
]
SET_CASES = [
    *cases("""
        SCARD big | SISMEMBER big m# | SMISMEMBER big m# other | SSCAN big 0 | SRANDMEMBER big | SRANDMEMBER big 10 | SRANDMEMBER big -10
        SINTER big few | SINTER big {big}few | SINTERCARD 2 big few | SINTERCARD 2 big big LIMIT 10 | SINTERSTORE result big few
        SDIFF few big | SDIFFSTORE result few big | ZINTER 2 big few | MULTI; SINTER big few; EXEC
        SADD big new@ | SREM big m# | SMOVE big other m# | SPOP big | SPOP big 10
    """),
    *cases("SINTER big missing", may_be_empty=True),
    *cases("SMEMBERS big | SINTERCARD 2 big big | SDIFF big few | SUNION big few | SUNIONSTORE result big few", is_linear=True),
]
SORTED_SET_CASES = [
    *cases("""
        ZCARD big | ZSCORE big m# | ZMSCORE big m# other | ZRANK big m# | ZREVRANK big m# | ZCOUNT big # +inf
        ZRANGE big # # | ZREVRANGE big # # | ZRANGE big +inf -inf BYSCORE REV LIMIT 0 10 | ZRANGEBYSCORE big # +inf LIMIT 0 10
        ZREVRANGEBYSCORE big # -inf LIMIT 0 10
        ZRANGESTORE result big 100 109 | ZSCAN big 0 | ZRANDMEMBER big | ZRANDMEMBER big 10 WITHSCORES | ZRANDMEMBER big -10
        ZINTER 2 big few WITHSCORES | ZINTER 2 big {big}few | ZINTERCARD 2 big few | ZINTERCARD 2 big big LIMIT 10
        ZINTERSTORE result 2 big few WEIGHTS 2 3 | ZDIFF 2 few big | ZDIFFSTORE result 2 few big
        ZREMRANGEBYSCORE big # # | ZREMRANGEBYRANK big # # | ZREM big m#
        ZADD big # new@ | ZADD big GT CH 1# m# | ZINCRBY big 1000 m#
        ZPOPMIN big | ZPOPMAX big 10 | ZMPOP 1 big MIN COUNT 10 | BZPOPMIN big 1 | BZPOPMAX big 1 | BZMPOP 1 1 big MAX
    """),
    *cases("ZRANGE big 0 -1 | ZDIFF 2 big few | ZUNION 2 big few | ZUNIONSTORE result 2 big few", is_linear=True),
]
LEX_CASES = cases("ZLEXCOUNT big [m# + | ZRANGEBYLEX big [m# + LIMIT 0 10 | ZREVRANGEBYLEX big [m# - LIMIT 0 10 | ZREMRANGEBYLEX big [m# [m#")
GEO_CASES = cases("""
    GEOPOS big m# | GEOHASH big m# | GEODIST big m# m0000001 | GEOADD big 20 20 new@
    GEOSEARCH big FROMLONLAT 5 0.05 BYRADIUS 2 km ASC | GEOSEARCH big FROMMEMBER m# BYBOX 3 3 km WITHDIST
    GEOSEARCH big FROMLONLAT 5 0.05 BYRADIUS 3000 km COUNT 10 ANY | GEOSEARCHSTORE result big FROMMEMBER m# BYRADIUS 2 km
    GEORADIUS big 5 0.05 2 km | GEORADIUS big 5 0.05 2 km STORE result | GEORADIUS_RO big 5 0.05 2 km COUNT 3
    GEORADIUSBYMEMBER big m# 2 km | GEORADIUSBYMEMBER_RO big m# 2 km
""")
STREAM_CASES = [
    *cases("""
        XLEN big | XRANGE big # + COUNT 10 | XREVRANGE big # - COUNT 10 | XREAD COUNT 10 STREAMS big # | XREAD COUNT 10 BLOCK 1 STREAMS big #
        XINFO STREAM big | XINFO STREAM big FULL | XINFO GROUPS big | XINFO CONSUMERS big g
        XPENDING big g | XPENDING big g # + 10 | XPENDING big g # + 10 owner | XPENDING big g IDLE 1 # + 10
        XREADGROUP GROUP h c COUNT 10 STREAMS big > | XREADGROUP GROUP g owner COUNT 10 STREAMS big #
        XACK big g #-1 | XCLAIM big g other 0 #-1 | XAUTOCLAIM big g other 0 # COUNT 10 | XAUTOCLAIM big g other 100000000 # COUNT 10
        XGROUP CREATECONSUMER big g new@ | XGROUP SETID big h # | XGROUP CREATE big new@ # | XGROUP CREATE big brief $; XGROUP DESTROY big brief
        XCLAIM big g brief 0 #-1; XGROUP DELCONSUMER big g brief
        XDEL big #-1 | XSETID big 2000000-@ | XADD big * f v | XADD big MINID @ * f v | XTRIM big MINID @
    """),
    *cases("XRANGE big - +", is_linear=True),
    *cases("XPENDING big g IDLE 100000000 - + 10", is_linear=True, may_be_empty=True),
]
STREAM_REMOVALS = [
    *cases("XGROUP DELCONSUMER copied g owner", is_linear=True, is_repeatable=False, is_exception=True),
    *cases("XGROUP DESTROY restored g", is_linear=True, is_repeatable=False),
]

COLLECTIONS = {
    "list": Collection(fill_list, [*KEY_CASES, *LIST_CASES, *SORT_CASES, *WHOLE_KEY_CASES]),
    "hash": Collection(fill_hash, [*KEY_CASES, *HASH_CASES]),
    "hash-ttl": Collection(fill_expiring_hash, [*KEY_CASES, *HASH_CASES, *WHOLE_KEY_CASES]),
    "set": Collection(fill_set, [*KEY_CASES, *SET_CASES, *SORT_CASES, *WHOLE_KEY_CASES]),
    "sorted-set": Collection(fill_sorted_set, [*KEY_CASES, *SORTED_SET_CASES, *SORT_CASES, *WHOLE_KEY_CASES]),
    "equal-scores": Collection(fill_equal_scores, LEX_CASES),
    "geo": Collection(fill_geo, GEO_CASES),
    "stream": Collection(fill_stream, [*KEY_CASES, *STREAM_CASES, *COPY_CASES, *STREAM_REMOVALS, *FINAL_CASES]),
}

# A container command stands for those of its subcommands that are not measured.
NOT_APPLICABLE = {
    "works on strings": """
        get getset getdel getex delifeq delex incr decr incrby decrby increx incrbyfloat append strlen getrange substr setrange lcs
        setbit getbit bitcount bitpos bitfield bitfield_ro bitop pfadd pfcount pfmerge vget vset vdel siblings
    """,
    "writes as SET or SETNX does": "setex psetex mset msetnx msetex",
    "works as XDEL, and XACK for each group, do": "xdelex xackdel",
    "runs other commands, as EVAL does": "evalsha eval_ro evalsha_ro fcall fcall_ro",
    "works on whole databases": "flushall flushdb snapshot backup sync",
    "is always refused": "swapdb save bgsave bgrewriteaof psync object|freq",
    "reads no value": """
        wait waitaof memory lolwut module time shutdown role lastsave acl slowlog latency sentinel config info command monitor replconf
        ping echo auth hello reset quit client consistency discard cluster readonly readwrite asking ring script function
        subscribe unsubscribe psubscribe punsubscribe ssubscribe sunsubscribe publish spublish pubsub object|help xgroup|help xinfo|help
    """,
}


def coverage_gaps(table: list[str]) -> list[str]:
    """A message for each command of the table that is not covered, and for each listed one that does not exist."""
    commands = [command.lower().split() for collection in COLLECTIONS.values() for case in collection.cases for command in case.command.split(";")]
    listed = {name for names in NOT_APPLICABLE.values() for name in names.split()}
    measured = {"|".join(words[:count]) for words in commands for count in (1, 2)}
    missing = [name for name in table if name not in measured and not listed & {name, name.split("|")[0]}]
    return [
        *(f"{name} is neither measured nor listed as not applicable" for name in missing),
        *(f"{name} is listed as not applicable, but is not a command" for name in sorted(listed - set(table))),
    ]
