"""The grammar: for each command how its arguments are made, by family and weight.

A command is left out where its reply can only be judged by a scenario: QUIT, SHUTDOWN, CLIENT REPLY and MONITOR change
the stream of replies, CLIENT SETINFO is younger than Redis 7.0.
"""

import hashlib

from sequences import hashes, hyperloglogs, lists, places, sets, sorted_sets, streams
from sequences.values import (
    bit_offset,
    count,
    database,
    floating,
    integer,
    key,
    keys,
    milliseconds,
    moment_milliseconds,
    moment_seconds,
    offset,
    one,
    pattern,
    seconds,
    small,
    value,
)

EXPIRIES = {b"EX": seconds, b"PX": milliseconds, b"EXAT": moment_seconds, b"PXAT": moment_milliseconds}

# What Annulus has beyond this grammar: judged by `cases`, by a scenario, or its own, without a counterpart in Redis.
LEFT_TO_SCENARIOS = {
    "QUIT", "SHUTDOWN", "LOLWUT", "SWAPDB", "MONITOR", "CONSISTENCY", "VGET", "VSET", "VDEL", "SIBLINGS", "RING", "SNAPSHOT", "LATENCY",
    "SAVE", "BGSAVE", "BGREWRITEAOF", "ACL", "BACKUP", "SENTINEL", "SYNC", "PSYNC", "REPLCONF",
    # Whoever listens gets messages between replies; some fixed cases have what can be foreseen.
    "SUBSCRIBE", "UNSUBSCRIBE", "PSUBSCRIBE", "PUNSUBSCRIBE", "SSUBSCRIBE", "SUNSUBSCRIBE",
    # Younger than Redis 7.0.
    "HEXPIRE", "HPEXPIRE", "HEXPIREAT", "HPEXPIREAT", "HPERSIST", "HTTL", "HPTTL", "HEXPIRETIME", "HPEXPIRETIME", "HGETDEL", "HGETEX", "HSETEX",
    "DELIFEQ", "DELEX", "WAITAOF", "DIGEST", "MSETEX", "INCREX", "XDELEX", "XACKDEL",
}


def expiry(random):
    """One expiry option with its time."""
    name = random.choice(list(EXPIRIES))
    return [name, EXPIRIES[name](random)]


def some(random, *options):
    """None, one or rarely several of the options, each a maker of a list."""
    return [word for _ in range(random.choice([0, 0, 1, 1, 1, 2, 3])) for word in random.choice(options)(random)]


def word(text):
    """A maker of that one word."""
    return lambda random: [text]


def set_options(random):
    """Options of SET, combined as they come."""
    return some(random, expiry, expiry, word(b"NX"), word(b"XX"), word(b"KEEPTTL"), word(b"GET"))


def getex_options(random):
    """Options of GETEX."""
    return some(random, expiry, expiry, word(b"PERSIST"))


def expire_options(random):
    """Conditions of the EXPIRE family."""
    return some(random, word(b"NX"), word(b"XX"), word(b"GT"), word(b"LT"))


def pairs(random):
    """Keys with values."""
    return [part for _ in range(random.randint(1, 4)) for part in (key(random), value(random))]


def bit_range(random):
    """Start and end with a unit, as far as it goes."""
    return [small(random), small(random), random.choice([b"BIT", b"BYTE", b"bit", b"BITS"])][: random.randint(0, 3)]


def scan_options(random):
    """Options of SCAN."""
    return some(
        random, lambda r: [b"MATCH", pattern(r)], lambda r: [b"COUNT", one(r, count, count, small)],
        lambda r: [b"TYPE", r.choice([b"string", b"STRING", b"list", b"nothing"])],
    )


def lcs_options(random):
    """Options of LCS."""
    return some(random, word(b"LEN"), word(b"IDX"), word(b"WITHMATCHLEN"), lambda r: [b"MINMATCHLEN", small(r)])


def restore_options(random):
    """Options of RESTORE."""
    return some(random, word(b"REPLACE"), word(b"REPLACE"), word(b"ABSTTL"), lambda r: [b"IDLETIME", small(r)], lambda r: [b"FREQ", small(r)])


def restore(random, dumps):
    """RESTORE of a real dump, sometimes a damaged one."""
    payload = random.choice(dumps)
    if random.random() < 0.15:
        place = random.randrange(len(payload))
        payload = payload[:place] + bytes([payload[place] ^ 1]) + payload[place + 1 :]
    time = random.choice([b"0", b"0", b"4102444800000", b"1000", b"-1", b"x"])
    options = restore_options(random)
    if time == b"1000" and b"ABSTTL" not in options:
        options.append(b"ABSTTL")  # a second from now would be a race
    return [b"RESTORE", key(random), time, payload, *options]


def bit_operation(random):
    """BITOP; NOT takes one source."""
    name = random.choice([b"AND", b"OR", b"XOR", b"NOT", b"and", b"NAND"])
    return [b"BITOP", name, key(random), *keys(random, 1, 1 if name == b"NOT" and random.random() < 0.8 else 4)]


def field(random):
    """The encoding and the place of a BITFIELD's number."""
    encoding = random.choice([b"u8", b"i8", b"u1", b"i1", b"u4", b"i5", b"u63", b"i64", b"i16", b"u64", b"i65", b"u0", b"x8", b"U8", b"u", b""])
    return [encoding, one(random, bit_offset, bit_offset, lambda r: b"#%d" % r.randint(0, 9), lambda r: r.choice([b"#", b"#-1", b"#x"]))]


def bit_fields(random):
    """Operations of BITFIELD, as they come."""
    operations = [
        lambda r: [b"GET", *field(r)], lambda r: [b"SET", *field(r), integer(r)], lambda r: [b"INCRBY", *field(r), integer(r)],
        lambda r: [b"OVERFLOW", r.choice([b"WRAP", b"SAT", b"FAIL", b"sat", b"fail", b"NONE"])],
    ]
    words = [part for _ in range(random.randint(0, 5)) for part in random.choice(operations)(random)]
    return words[:-1] if random.random() < 0.05 else words


STRINGS = {
    "GET": (8, lambda r: [b"GET", key(r)]),
    "SET": (14, lambda r: [b"SET", key(r), value(r), *set_options(r)]),
    "MGET": (3, lambda r: [b"MGET", *keys(r)]),
    "MSET": (3, lambda r: [b"MSET", *pairs(r)]),
    "MSETNX": (2, lambda r: [b"MSETNX", *pairs(r)]),
    "GETSET": (2, lambda r: [b"GETSET", key(r), value(r)]),
    "GETDEL": (2, lambda r: [b"GETDEL", key(r)]),
    "GETEX": (3, lambda r: [b"GETEX", key(r), *getex_options(r)]),
    "SETNX": (2, lambda r: [b"SETNX", key(r), value(r)]),
    "SETEX": (2, lambda r: [b"SETEX", key(r), seconds(r), value(r)]),
    "PSETEX": (2, lambda r: [b"PSETEX", key(r), milliseconds(r), value(r)]),
    "APPEND": (4, lambda r: [b"APPEND", key(r), value(r)]),
    "STRLEN": (2, lambda r: [b"STRLEN", key(r)]),
    "GETRANGE": (3, lambda r: [b"GETRANGE", key(r), one(r, small, integer), one(r, small, integer)]),
    "SUBSTR": (1, lambda r: [b"SUBSTR", key(r), small(r), small(r)]),
    "SETRANGE": (3, lambda r: [b"SETRANGE", key(r), offset(r), value(r)]),
    "INCR": (4, lambda r: [b"INCR", key(r)]),
    "INCRBY": (4, lambda r: [b"INCRBY", key(r), integer(r)]),
    "DECR": (3, lambda r: [b"DECR", key(r)]),
    "DECRBY": (3, lambda r: [b"DECRBY", key(r), integer(r)]),
    "INCRBYFLOAT": (4, lambda r: [b"INCRBYFLOAT", key(r), floating(r)]),
    "SETBIT": (3, lambda r: [b"SETBIT", key(r), bit_offset(r), r.choice([b"0", b"1", b"1", b"2", b"x"])]),
    "GETBIT": (2, lambda r: [b"GETBIT", key(r), bit_offset(r)]),
    "BITCOUNT": (3, lambda r: [b"BITCOUNT", key(r), *bit_range(r)]),
    "BITPOS": (3, lambda r: [b"BITPOS", key(r), r.choice([b"0", b"1", b"2"]), *bit_range(r)]),
    "BITOP": (3, bit_operation),
    "BITFIELD": (4, lambda r: [b"BITFIELD", key(r), *bit_fields(r)]),
    "BITFIELD_RO": (1, lambda r: [b"BITFIELD_RO", key(r), *(bit_fields(r) if r.random() < 0.3 else [b"GET", *field(r)])]),
    "LCS": (2, lambda r: [b"LCS", key(r), key(r), *lcs_options(r)]),
}

# Values that are no strings, each kind with a grammar of its own.
COLLECTIONS = {
    **lists.COMMANDS,
    **streams.COMMANDS,
    **hashes.COMMANDS,
    **sets.COMMANDS,
    **sorted_sets.COMMANDS,
    **places.COMMANDS,
    **hyperloglogs.COMMANDS,
}

# What nobody promises an order for, or what takes another look: compared outside of scripts only.
UNORDERED = {*hashes.UNORDERED, *sets.UNORDERED, *sorted_sets.UNORDERED, "XINFO"}

# What is called in a script, with a word that says how; the command is in its arguments, so that no key is named.
SCRIPTS = [
    b"return redis.call(unpack(ARGV))", b"return redis.pcall(unpack(ARGV))", b"return {redis.pcall(unpack(ARGV)),redis.pcall(unpack(ARGV))}",
    b"redis.call('set','a',1) return redis.call(unpack(ARGV))", b"redis.setresp(3) return redis.pcall(unpack(ARGV))",
    b"local kind=type(redis.pcall(unpack(ARGV))) return kind",
]
# Each script as a function: `f0` may write, `r0` may not.
LIBRARY = b"#!lua name=scripts\n" + b"".join(
    b"redis.register_function{function_name='%s%d',flags={'allow-cross-slot-keys',%s},callback=function(_,ARGV) %s end}\n" % (kind, number, flag, text)
    for number, text in enumerate(SCRIPTS) for kind, flag in ((b"f", b""), (b"r", b"'no-writes'"))
)


def sort_options(random):
    """Options of SORT; which keys its patterns name is left to chance."""
    patterns = [b"key:*", b"*", b"hash:*->a", b"list:*", b"#", b"nosuch", b"w_*", b"hash:1->*", b""]
    return some(
        random, word(b"ALPHA"), word(b"ALPHA"), word(b"DESC"), word(b"asc"), lambda r: [b"BY", r.choice(patterns)], lambda r: [b"GET", r.choice(patterns)],
        lambda r: [b"LIMIT", small(r), small(r)],
    )


def sort(random):
    """SORT of a value whose elements have an order, or of all that are there."""
    name, source = random.choice([b"SORT", b"SORT", b"SORT_RO"]), one(random, lists.key, lists.key, lists.zset, key)
    options = sort_options(random)
    if b"BY" in options:  # texts that are equal, or missing, come in any order
        options = [word for word in options if word != b"ALPHA"]
    if b"ALPHA" in options:  # so do those that are equal up to a zero byte, but for lists
        source = random.choice(lists.OWN)
    return [name, source, *options, *random.choice([[], [], [b"STORE", lists.key(random)]])]


def script(random):
    """A command on values, called by a function, or by a script that is sent or known by its SHA-1."""
    text, (_, words) = random.choice(SCRIPTS), random.choice([entry for name, entry in (STRINGS | COLLECTIONS).items() if name not in UNORDERED])
    name, text = random.choice([
        (b"EVAL", text), (b"EVAL", text), (b"EVAL", text), (b"EVAL_RO", text),
        (b"EVALSHA", hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()),
        (b"EVALSHA_RO", hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()),
        (b"FCALL", b"f%d" % SCRIPTS.index(text)), (b"FCALL_RO", b"r%d" % SCRIPTS.index(text)),
    ])
    called = words(random)
    # Redis 7.0 refuses these in scripts; see `newer`.
    if called[0] in lists.WAITING - {b"BLMPOP", b"BZMPOP"} or b"BLOCK" in called:
        return script(random)
    return [name, text, b"0", *called]


KEYS = {
    "DEL": (3, lambda r: [b"DEL", *keys(r)]),
    "UNLINK": (2, lambda r: [b"UNLINK", *keys(r)]),
    "EXISTS": (3, lambda r: [b"EXISTS", *keys(r)]),
    "TOUCH": (2, lambda r: [b"TOUCH", *keys(r)]),
    "TYPE": (2, lambda r: [b"TYPE", key(r)]),
    "KEYS": (3, lambda r: [b"KEYS", pattern(r)]),
    "SCAN": (3, lambda r: [b"SCAN", r.choice([b"0", b"0", b"0", b"0", b"x", b"-1"]), *scan_options(r)]),
    "RANDOMKEY": (1, lambda r: [b"RANDOMKEY"]),
    "EXPIRE": (4, lambda r: [b"EXPIRE", key(r), seconds(r), *expire_options(r)]),
    "PEXPIRE": (3, lambda r: [b"PEXPIRE", key(r), milliseconds(r), *expire_options(r)]),
    "EXPIREAT": (3, lambda r: [b"EXPIREAT", key(r), moment_seconds(r), *expire_options(r)]),
    "PEXPIREAT": (3, lambda r: [b"PEXPIREAT", key(r), moment_milliseconds(r), *expire_options(r)]),
    "TTL": (3, lambda r: [b"TTL", key(r)]),
    "PTTL": (3, lambda r: [b"PTTL", key(r)]),
    "EXPIRETIME": (2, lambda r: [b"EXPIRETIME", key(r)]),
    "PEXPIRETIME": (3, lambda r: [b"PEXPIRETIME", key(r)]),
    "PERSIST": (3, lambda r: [b"PERSIST", key(r)]),
    "RENAME": (3, lambda r: [b"RENAME", key(r), key(r)]),
    "RENAMENX": (2, lambda r: [b"RENAMENX", key(r), key(r)]),
    "COPY": (4, lambda r: [b"COPY", key(r), key(r), *some(r, word(b"REPLACE"), lambda r: [b"DB", database(r)])]),
    "MOVE": (4, lambda r: [b"MOVE", one(r, key, key, lists.key, hashes.key, sets.key, sorted_sets.key, streams.key), database(r)]),
    "OBJECT": (2, lambda r: [b"OBJECT", r.choice([b"ENCODING", b"FREQ", b"IDLETIME", b"REFCOUNT", b"encoding", b"NOSUCH"]), key(r)]),
    "DUMP": (2, lambda r: [b"DUMP", key(r)]),
    "MEMORY": (1, lambda r: [b"MEMORY", b"USAGE", key(r), *some(r, lambda r: [b"SAMPLES", small(r)])]),
    "MEMORY PURGE": (0.2, lambda r: [b"MEMORY", b"PURGE"]),
}

# Whole commands, of which COMMAND GETKEYSANDFLAGS tells what they do with their keys.
WHOLE = [
    b"GET k", b"SET k v", b"SET k v NX GET", b"SETEX k 1 v", b"SETNX k v", b"MSET a 1 b 2", b"MSETNX a 1", b"GETDEL k", b"GETEX k", b"APPEND k v", b"INCR k",
    b"SETRANGE k 0 v", b"SETBIT k 0 1", b"BITFIELD k GET u8 0", b"BITFIELD k SET u8 0 1", b"BITOP OR d a b", b"LCS a b", b"STRLEN k", b"DEL a b", b"UNLINK a",
    b"EXISTS a b", b"TOUCH a", b"TYPE k", b"EXPIRE k 1", b"PERSIST k", b"TTL k", b"RENAME a b", b"RENAMENX a b", b"COPY a b", b"DUMP k", b"RESTORE k 0 v",
    b"MOVE k 1", b"OBJECT ENCODING k", b"MEMORY USAGE k", b"SORT k", b"SORT k STORE d", b"SORT_RO k", b"WATCH a b", b"PING", b"NOSUCH k", b"GET",
    *lists.WHOLE, *streams.WHOLE, *hashes.WHOLE, *sets.WHOLE, *sorted_sets.WHOLE, *places.WHOLE, *hyperloglogs.WHOLE,
]

SERVER = {
    "SORT": (5, sort),
    "SORT_RO": (0.5, lambda r: [b"SORT_RO", *sort(r)[1:]]),
    "EVAL": (8, script),
    "PING": (2, lambda r: [b"PING", *([value(r)] if r.random() < 0.5 else [])]),
    "ECHO": (1, lambda r: [b"ECHO", value(r)]),
    "SELECT": (4, lambda r: [b"SELECT", database(r)]),
    "DBSIZE": (2, lambda r: [b"DBSIZE"]),
    "TIME": (1, lambda r: [b"TIME"]),
    "AUTH": (1, lambda r: [b"AUTH", *r.choice([[b"x"], [b"default", b"x"], [b"nobody", b"x"], [b"a", b"b", b"c"]])]),
    "HELLO": (1, lambda r: [b"HELLO", *r.choice([
        [], [b"2"], [b"3"], [b"4"], [b"x"], [b"3", b"SETNAME", b"n"], [b"3", b"SETNAME", b"a b"], [b"2", b"AUTH", b"default", b"x"],
        [b"3", b"NOSUCH"], [b"2", b"AUTH", b"nobody", b"x"],
    ])]),
    "RESET": (0.5, lambda r: [b"RESET"]),
    "FLUSHDB": (0.7, lambda r: [b"FLUSHDB", *r.choice([[], [b"SYNC"], [b"ASYNC"], [b"NOSUCH"], [b"SYNC", b"ASYNC"]])]),
    "FLUSHALL": (0.3, lambda r: [b"FLUSHALL", *r.choice([[], [b"SYNC"], [b"ASYNC"], [b"NOSUCH"]])]),
    "CLIENT": (3, lambda r: [b"CLIENT", *r.choice([
        [b"SETNAME", b"n"], [b"SETNAME", b""], [b"SETNAME", b"a b"], [b"SETNAME", b"a\nb"], [b"GETNAME"], [b"GETNAME"], [b"ID"], [b"LIST"], [b"INFO"],
        [b"LIST", b"TYPE", b"nosuch"], [b"LIST", b"ID", b"x"], [b"KILL", b"ID", b"99999999"], [b"KILL", b"1.2.3.4:5"], [b"KILL", b"ID", b"x"],
        [b"KILL", b"NOSUCH", b"x"], [b"KILL", b"TYPE", b"nosuch"], [b"NO-EVICT", b"ON"], [b"NO-EVICT", b"OFF"], [b"NO-EVICT", b"x"], [b"NOSUCH"],
        [b"SETNAME"], [], [b"REPLY", b"ON"], [b"REPLY", b"x"],
        [b"UNBLOCK", b"99999999"], [b"UNBLOCK", b"1", b"ERROR"], [b"UNBLOCK", b"x"], [b"UNBLOCK", b"1", b"x"],
    ])]),
    "COMMAND": (2, lambda r: [b"COMMAND", *r.choice([
        [b"COUNT"], [b"COUNT", b"x"], [b"INFO", b"get"], [b"INFO", b"SET", b"mset", b"nosuch"], [b"INFO", b"eval-not", b"del"], [b"LIST"],
        [b"DOCS", b"get"], [b"DOCS", b"nosuch"], [b"GETKEYS", b"GET", b"k"], [b"GETKEYS", b"MSET", b"a", b"1", b"b", b"2"], [b"GETKEYS", b"SET", b"a"],
        [b"GETKEYS", b"PING"], [b"GETKEYS", b"NOSUCH", b"a"], [b"GETKEYS"], [b"GETKEYS", b"COPY", b"a", b"b"],
        [b"GETKEYS", b"BITOP", b"AND", b"d", b"a", b"b"], [b"GETKEYS", b"DEL", b"a", b"b", b"c"], [b"GETKEYS", b"LCS", b"a", b"b"],
        [b"GETKEYS", b"OBJECT", b"ENCODING", b"a"], [b"GETKEYS", b"MEMORY", b"USAGE", b"a"], [b"NOSUCH"], [b"LIST", b"FILTERBY", b"NOSUCH", b"x"],
        *([b"GETKEYSANDFLAGS", *whole.split()] for whole in WHOLE),
    ])]),
    "CONFIG": (1, lambda r: [b"CONFIG", *r.choice([
        [b"GET", b"hash-max-*"], [b"SET", b"set-max-intset-entries", b"x"], [b"SET", b"zset-max-ziplist-value", b"-1"], [b"GET", b"save"],
        [b"GET", b"appendonly"], [b"GET", b"nosuch-setting"], [b"GET"], [b"SET", b"nosuch-setting", b"x"], [b"SET", b"x"], [b"SET"],
        [b"RESETSTAT"], [b"REWRITE"], [b"NOSUCH"], [],
    ])]),
    "INFO": (0.5, lambda r: [b"INFO", *r.choice([[], [b"server"], [b"nosuch"], [b"all"], [b"everything"], [b"server", b"clients"]])]),
    "SCRIPT": (0.3, lambda r: [b"SCRIPT", *r.choice([[b"FLUSH"], [b"FLUSH", b"ASYNC"], [b"FLUSH", b"SYNC"], [b"FLUSH", b"x"]])]),
    "FUNCTION": (0.3, lambda r: [b"FUNCTION", *r.choice([[b"FLUSH"], [b"FLUSH", b"ASYNC"], [b"FLUSH", b"SYNC"], [b"FLUSH", b"x"]])]),
    "PUBLISH": (0.5, lambda r: [b"PUBLISH", key(r), value(r)]),
    "SPUBLISH": (0.3, lambda r: [b"SPUBLISH", key(r), value(r)]),
    "PUBSUB": (0.5, lambda r: [b"PUBSUB", *r.choice([
        [b"CHANNELS"], [b"CHANNELS", b"a*"], [b"NUMSUB", b"a", b"b"], [b"NUMSUB"], [b"NUMPAT"], [b"SHARDCHANNELS"], [b"SHARDNUMSUB", b"a"], [b"NOSUCH"],
        [b"NUMPAT", b"x"], [],
    ])]),
    "MODULE": (0.2, lambda r: [b"MODULE", *r.choice([[b"LIST"], [b"LIST", b"x"], [b"NOSUCH"], []])]),
    "LASTSAVE": (0.3, lambda r: [b"LASTSAVE"]),
    "ROLE": (0.3, lambda r: [b"ROLE"]),
    "WAIT": (0.5, lambda r: [b"WAIT", *r.choice([[b"0", b"0"], [b"0", b"10"], [b"x", b"1"], [b"0", b"-1"], [b"0", b"x"], [b"1", b"1"]])]),
    "SLOWLOG": (0.3, lambda r: [b"SLOWLOG", *r.choice([[b"LEN"], [b"RESET"], [b"GET"], [b"GET", b"-1"], [b"GET", b"-2"], [b"GET", b"x"], [b"NOSUCH"]])]),
    "NOSUCH": (1, lambda r: r.choice([
        [b"NOSUCH"], [b"nosuch", b"a", b"b" * 200], [b"", b"x"], [b"GETT", b"k"], [b"no\r\nsuch", b"a\r\nb"], [b"x" * 200], [b"\xff\x00"],
    ])),
}

# In cluster mode only: the key space of one hash tag, so that a Redis cluster allows every combination.
CLUSTER = {
    "CLUSTER KEYSLOT": (2, lambda r: [b"CLUSTER", b"KEYSLOT", one(r, key, value)]),
    "CLUSTER COUNTKEYSINSLOT": (2, lambda r: [b"CLUSTER", b"COUNTKEYSINSLOT", one(r, lambda r: b"15891", lambda r: b"15891", integer)]),
    "CLUSTER GETKEYSINSLOT": (2, lambda r: [
        b"CLUSTER", b"GETKEYSINSLOT", one(r, lambda r: b"15891", lambda r: b"15891", integer), one(r, lambda r: b"100", lambda r: b"2", small),
    ]),
    "CLUSTER odd": (1, lambda r: [b"CLUSTER", *r.choice([
        [b"NOSUCH"], [b"KEYSLOT"], [], [b"COUNTKEYSINSLOT"], [b"GETKEYSINSLOT", b"1"], [b"MYID", b"x"], [b"INFO", b"x"],
    ])]),
    "CLUSTER shape": (1, lambda r: [b"CLUSTER", r.choice([b"MYID", b"INFO", b"NODES", b"SLOTS", b"SHARDS"])]),
    "READONLY": (1, lambda r: [r.choice([b"READONLY", b"READWRITE", b"ASKING"])]),
}

DATA = {**STRINGS, **KEYS, **COLLECTIONS}
PLAIN = {**DATA, **SERVER}

# What may stand between MULTI and EXEC: replies that need a look at the state afterwards stay outside.
LOOKED_AT = {"HELLO", "RESET", "SCAN", "HSCAN", "SSCAN", "ZSCAN", "RANDOMKEY", "DUMP", "AUTH", "WAIT", "INFO", "CONFIG"}
QUEUED = {name: entry for name, entry in PLAIN.items() if name not in LOOKED_AT}
