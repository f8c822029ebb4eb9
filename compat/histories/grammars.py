"""Makes the commands of a history. A grammar returns one command, or several that must run as one transaction."""

from collections.abc import Callable
from random import Random

from sequences import commands, generate, newer, sorted_sets

Command = tuple[bytes, ...]
Grammar = Callable[[Random], list[Command]]

# The other commands without keys concern the connection, or would affect other clients.
REDIS_7_COMMANDS = {
    **{name: entry for name, entry in commands.DATA.items() if name != "MEMORY PURGE"},
    **{name: commands.SERVER[name] for name in ("SORT", "SORT_RO", "EVAL", "PING", "ECHO", "PUBLISH")},
}
WEIGHTS = [weight for weight, _ in REDIS_7_COMMANDS.values()]
MAKERS = [make for _, make in REDIS_7_COMMANDS.values()]
# Redis leaves a lexical range unspecified unless all scores are equal, so such commands get a key of their own.
LEXICAL_WORDS = {b"ZLEXCOUNT", b"ZRANGEBYLEX", b"ZREVRANGEBYLEX", b"ZREMRANGEBYLEX", b"BYLEX", b"bylex"}
LEXICAL_KEY = b"lexical"

LARGE_WORDS = {
    "string": "s1|s2|s3", "list": "l1|l2", "hash": "h1|h2", "set": "e1|e2", "zset": "z1|z2", "key": "string|list|hash|set|zset",
    "offset": "0|4095|70000|1048570|3000000", "index": "0|1|7|100|-1|-40", "field": "f1|f2|f3|f4", "side": "LEFT|RIGHT",
}
LARGE_COMMANDS = [
    *["SET string <large>", "GET string", "GETRANGE string offset 1100000", "STRLEN string"] * 2,
    "APPEND string <medium>", "SETRANGE string offset <medium>", "SETBIT string 30000000 1", "BITCOUNT string", "BITOP XOR string string string",
    "GETDEL string", "MGET string string", "MSET string <large> string <medium>", "COPY string string REPLACE", "RENAME string string",
    "RPUSH list <many>", "LPUSH list <medium>", "LSET list index <medium>", "LPOP list 200", "LMOVE list list side side", "LRANGE list index -1",
    "LTRIM list 0 999", "LLEN list", "LINDEX list index", "COPY list list REPLACE", "RENAME list list",
    "HSET hash <many>", "HSET hash field <large>", "HGET hash field", "HDEL hash field", "HLEN hash", "HGETALL hash", "COPY hash hash REPLACE",
    "SADD set <many>", "SCARD set", "SUNIONSTORE set set set", "SDIFFSTORE set set set", "SMEMBERS set",
    "ZADD zset <scored>", "ZPOPMIN zset 300", "ZRANGE zset index 500 WITHSCORES", "ZUNIONSTORE zset 2 zset zset AGGREGATE MAX", "ZCARD zset",
    *["DEL key"] * 3, "EXPIREAT key 4102444800", "PERSIST key",
]

MODULE_WORDS = {
    "document": "j1|j2|j3", "filter": "b1|b2|b3", "key": "document|filter", "number": "0|1|-3|12|1.5", "index": "0|1|-1|5",
    "path": "$|$.a|$.b|$.b[0]|$.b[*]|$..a|$.c.a|$.d|.a|.b|$.b[?(@>1)]", "item": "|".join(f"i{number}" for number in range(400)),
    "json": 'number|"text"|true|null|[1,2,3]|{"a":2}|whole', "whole": '{"a":1,"b":[1,2],"c":{"a":"x"},"d":false}',
}
MODULE_COMMANDS = [
    *["JSON.SET document $ whole", "JSON.SET document path json", "JSON.GET document path"] * 2,
    "JSON.MSET document $ whole document path json", "JSON.MERGE document path json", "JSON.MGET document document path", "JSON.DEL document path",
    "JSON.FORGET document path", "JSON.CLEAR document path", "JSON.TYPE document path", "JSON.RESP document path", "JSON.DEBUG MEMORY document path",
    "JSON.OBJKEYS document path", "JSON.OBJLEN document path", "JSON.ARRAPPEND document path json", "JSON.ARRINSERT document path index json",
    "JSON.ARRPOP document path index", "JSON.ARRTRIM document path index index", "JSON.ARRINDEX document path number", "JSON.ARRLEN document path",
    'JSON.STRAPPEND document path "more"', "JSON.STRLEN document path", "JSON.NUMINCRBY document path number", "JSON.NUMMULTBY document path number",
    "JSON.NUMPOWBY document path index", "JSON.TOGGLE document path",
    "BF.RESERVE filter 0.01 20", "BF.RESERVE filter 0.001 100000", *["BF.ADD filter item", "BF.MADD filter item item item item"] * 2,
    "BF.INSERT filter CAPACITY 10 ITEMS item item", "BF.EXISTS filter item", "BF.MEXISTS filter item item item", "BF.CARD filter", "BF.INFO filter",
    "BF.DEBUG filter", "BF.SCANDUMP filter 0", "DEL key", "COPY key key REPLACE", "RENAME key key", "TYPE key", "EXPIREAT key 4102444800",
]


def of_redis_7(random: Random) -> list[Command]:
    """The commands of `compat/differential`."""
    if random.random() < 0.02:
        return [tuple(random.choice(generate.LONG)(random))]
    words = random.choices(MAKERS, WEIGHTS)[0](random)
    if not LEXICAL_WORDS.isdisjoint(words):
        name = 3 if words[0].startswith((b"EVAL", b"FCALL")) else 0
        words[name + (2 if words[name] == b"ZRANGESTORE" else 1)] = LEXICAL_KEY
        return [(b"ZADD", LEXICAL_KEY, *(word for member in sorted_sets.members(random) for word in (b"0", member))), tuple(words)]
    return [tuple(command) for command in (*generate.before(words), words)]


def of_redis_8(random: Random) -> list[Command]:
    """Commands and options that came after Redis 7.0."""
    return [tuple(newer.expand(random, random.choice(newer.SETUP if random.random() < 0.1 else newer.COMMANDS)))]


def of_modules(random: Random) -> list[Command]:
    """JSON documents and Bloom filters."""
    return [tuple(newer.expand(random, random.choice(MODULE_COMMANDS), MODULE_WORDS))]


def of_large_values(random: Random) -> list[Command]:
    """Strings and collections of up to several megabytes."""
    words = newer.expand(random, random.choice(LARGE_COMMANDS), LARGE_WORDS)
    return [tuple(part for word in words for part in fill_in(random, word))]


def fill_in(random: Random, word: bytes) -> list[bytes]:
    """Replaces a placeholder of LARGE_COMMANDS."""
    match word:
        case b"<medium>":
            return [random.randbytes(int(2 ** random.uniform(8, 17)))]
        case b"<large>":
            return [random.randbytes(int(2 ** random.uniform(12, 22)))]
        case b"<many>":
            return [b"%d" % random.randrange(3000) * 20 for _ in range(2 * random.randint(1, 500))]
        case b"<scored>":
            return [b"%d" % random.randrange(3000) for _ in range(2 * random.randint(1, 500))]
        case _:
            return [word]
