"""Compares with Redis 8 what Redis 7.0 lacks: the replies of newer commands and options, and the options in COMMAND DOCS."""

import contextlib
from random import Random

from harness.resp import Connection
from sequences.generate import Sequence, Step

VERSION = "8.8.0"
STEPS = 150
# The options of Redis 8 that Annulus lacks. All came after 7.4.
MISSING_OPTIONS = {
    "xadd": "IDMP IDMPAUTO",
    "zinter": "COUNT", "zinterstore": "COUNT", "zunion": "COUNT", "zunionstore": "COUNT",
}
# A lower-case word of a command stands for one of its alternatives.
WORDS = {
    "key": "a|a|a|b|c", "stream": "s|s|s|s|s|s|a|none", "group": "g|g|h|h|none", "name": "m|n|o", "id": "|".join(f"0-{n}" for n in range(1, 14)),
    "number": "0|1|-3|5|12|1.5|x|9223372036854775807|-9223372036854775808", "score": "1|2|-0.5|inf",
    "expiry": "|||EX 100000|PXAT 99999999999999|EXAT 1|PX 0|KEEPTTL|PERSIST", "condition": "||NX|XX|GET", "policy": "|KEEPREF|DELREF|ACKED|ACKED|X",
    "by": "|BYINT number|BYFLOAT number", "limit": "|||LBOUND number|UBOUND number|SATURATE|ENX", "count": "2|2|2|2|0|1|3",
    "operator": "DIFF|DIFF1|ANDOR|ONE|ONE", "trim": "MAXLEN 9|MAXLEN 6|MINID id|MINID ~ id|MAXLEN ~ 7", "references": "DELREF|ACKED|ACKED",
    "comparison": "IFEQ 1|IFNE 1|IFDEQ 65cd25028f98f158|IFDNE 65CD25028F98F158|IFDEQ 0123456789abcdef",
    "withscore": "|WITHSCORE|WITHSCORE|X|WITHSCORE X",
}
SETUP = ["XGROUP CREATE s g 0 MKSTREAM", "XGROUP CREATE s h 0", "XREAD STREAMS s +", *["XADD s 0-* f number"] * 9]
COMMANDS = [
    "MSETEX count key number key number condition expiry", *["INCREX key by limit limit expiry"] * 3, "GET key", "TTL key", "DEL key",
    "XADD s 0-* f v", "XREADGROUP GROUP group name COUNT 3 STREAMS s >", "XPENDING s group", "XRANGE s - +", "XREAD COUNT 5 STREAMS stream stream + id",
    "XDELEX stream policy IDS count id id", *["XACKDEL stream group policy IDS count id id"] * 2,
    "XTRIM s trim references", "XADD s references trim 0-* f v", "XTRIM s KEEPREF policy MAXLEN 20", "XACK s group id id id",
    "BITOP operator bits key key key", "BITOP operator bits key", "GET bits", "DIGEST key", "SET key 1 comparison", "DELEX key comparison",
    "XTRIM s MAXLEN 5", "EVAL return{unpack(redis.call(unpack(ARGV))[1],7)} 0 XINFO GROUPS s",
    "ZADD z score name", "ZRANK z name withscore", "ZREVRANK z name withscore", "HSET hash name number", "HSCAN hash 0 NOVALUES COUNT count",
    "HEXPIREAT hash 9999999999 FIELDS 1 name", "HEXPIRETIME hash FIELDS 2 name name", "HPERSIST hash FIELDS 1 name",
    "RPUSH l name", *(f"EVAL return(redis.call(unpack(ARGV))) 0 {call}" for call in (
        "BLPOP m l 0", "BLMOVE l m LEFT LEFT 0", "BZPOPMIN z 0", "XREAD BLOCK 0 STREAMS s $", "XREADGROUP GROUP g name BLOCK 0 STREAMS s >",
    )),
    "COMMAND GETKEYSANDFLAGS SORT key STORE key BY key STORE key", "EVAL return{(pairs(os)(os))} 0",
    "COMMAND INFO digest sort_ro msetex increx xdelex xackdel zrank", "COMMAND GETKEYSANDFLAGS MSETEX 2 key 1 key 2 NX", "EVAL return(type(os.clock())) 0",
]


def expand(random: Random, text: str, words: dict[str, str] = WORDS) -> list[bytes]:
    """The arguments of a command like those of COMMANDS."""
    return [part for word in text.split() for part in (expand(random, random.choice(words[word].split("|")), words) if word in words else [word.encode()])]


def make(seed: int) -> Sequence:
    """The sequence of a seed."""
    random = Random(seed)
    texts = SETUP + random.choices(COMMANDS, k=STEPS)
    steps = tuple(Step(0, batch, False, tuple(expand(random, text))) for batch, text in enumerate(texts))
    return Sequence(seed, False, (random.choice([2, 3]),), 0, steps)


def fields(items: list) -> dict:
    """A map of RESP2."""
    return {name.decode(): value for (_, name), (_, value) in zip(items[::2], items[1::2], strict=True)}


def tokens(entry: dict) -> set[str]:
    """The option words of a command or an argument, at any depth."""
    own = {entry["token"].decode().upper()} if "token" in entry else set()
    return own.union(*(tokens(fields(argument)) for _, argument in entry.get("arguments", [])))


def entries(docs: list) -> dict[str, dict]:
    """The commands and subcommands of COMMAND DOCS, by name."""
    found = {}
    for name, entry in fields(docs).items():
        found[name] = fields(entry)
        found |= entries(found[name].get("subcommands", []))
    return found


def documented(port: int) -> dict[str, dict]:
    """What a server documents."""
    with contextlib.closing(Connection(port)) as connection:
        return entries(connection.call("COMMAND", "DOCS")[1])


def compare_docs(redis_port: int, annulus_port: int) -> None:
    """Raises unless Annulus lacks exactly MISSING_OPTIONS, and no command of 7.4. `tests/redis` checks the commands up to 7.2."""
    theirs, ours = documented(redis_port), documented(annulus_port)
    wrong = [name for name, entry in theirs.items() if entry.get("since", b"").startswith(b"7.4") and name not in ours]
    for name in sorted(theirs.keys() & ours.keys()):
        missing = tokens(theirs[name]) - tokens(ours[name])
        wrong += [f"{name} {option}" for option in sorted(missing ^ set(MISSING_OPTIONS.get(name, "").split()))]
    if wrong:
        raise AssertionError(f"missing, or wrongly listed as missing: {', '.join(wrong)}")


def key_positions(info: list) -> list:
    """Where the key specifications of a COMMAND INFO entry find keys."""
    return [(found["begin_search"], found["find_keys"]) for found in (fields(specification) for _, specification in info[8][1])]


def compare_keys(redis_port: int, annulus_port: int) -> None:
    """Raises unless the commands whose keys have no fixed positions describe them alike."""
    names = ("sort", "sort_ro", "georadius", "georadiusbymember", "xread", "xreadgroup", "zunionstore", "lmpop", "eval", "msetex")
    found = []
    for port in (redis_port, annulus_port):
        with contextlib.closing(Connection(port)) as connection:
            found.append([key_positions(info) for _, info in connection.call("COMMAND", "INFO", *names)[1]])
    if wrong := [name for name, theirs, ours in zip(names, *found, strict=True) if theirs != ours]:
        raise AssertionError(f"other key specifications: {', '.join(wrong)}")
