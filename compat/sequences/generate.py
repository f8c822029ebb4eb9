"""Sequences from a seed: several connections, each batch of commands written at once on one of them.

Invariant: a sequence depends on its seed and the reference's dumps only, and begins on empty databases, so that it can
be replayed and shrunk. Replies that need a look at the state right after them come from batches of one command.
"""

import dataclasses
import random as randomness

from sequences import commands, hashes, lists, sets, sorted_sets, streams, values

ALONE = {b"SCAN", b"HSCAN", b"SSCAN", b"ZSCAN", b"RANDOMKEY", b"DBSIZE", b"DUMP", b"HELLO", b"RESET", b"WAIT", b"CLUSTER"}
# With other arguments they would answer something else on each server, or without end.
UNCHANGED = {
    b"HRANDFIELD", b"SRANDMEMBER", b"ZRANDMEMBER", b"SPOP",
    b"COMMAND", b"CLIENT", b"CONFIG", b"FUNCTION", b"SCRIPT", b"INFO", b"RESTORE", b"SCAN", b"WAIT", *lists.WAITING, *streams.WAITING,
}
# They take more arguments than in Redis 7.0; see `newer`.
NEWER_ARITY = {b"ZRANK", b"ZREVRANK"}
# Where a relative expiry stands: behind one of the words, or second argument of one of the commands.
SPANS = {b"EX", b"PX"}
SPAN_COMMANDS = {b"EXPIRE", b"PEXPIRE", b"SETEX", b"PSETEX"}
SHORTEST_SPAN = 10_000_000
# With a place in a value among their arguments.
PLACING = {b"SETBIT", b"SETRANGE", b"BITFIELD"}
INLINE_LIMIT = 8_000
# What SORT sorts.
SORTED = b"{t}sorted"
BATCHES = 40
# What leaves a collection that Annulus splits, and how many batches begin with one: else most of them stay short.
LONG = [
    lambda random: [b"SADD", sets.key(random), *sets.many(random)],
    lambda random: [b"ZADD", sorted_sets.key(random), *sorted_sets.many(random)],
    lambda random: [b"HSET", hashes.key(random), *(word for number in range(30) for word in (b"f%d" % number, b"%d" % number))],
    lambda random: [b"RPUSH", lists.key(random), *(lists.element(random) for _ in range(60))],
]
LONG_SHARE = 0.25
# The first database whose keys are all of one slot.
UNITED = 16


@dataclasses.dataclass(frozen=True)
class Step:
    """One command on one connection; `batch` groups what is written at once."""

    connection: int
    batch: int
    inline: bool
    arguments: tuple


@dataclasses.dataclass(frozen=True)
class Sequence:
    """A replayable test: the protocol of each connection, the database in which they begin, and the steps in order."""

    seed: int
    cluster: bool
    protocols: tuple
    database: int
    steps: tuple


class Generator:
    """Makes the sequence of one seed. For several nodes every fourth one begins in a database of one slot."""

    def __init__(self, seed, dumps, is_for_several: bool):
        self.random = randomness.Random(seed)
        self.random_of_long = randomness.Random(f"long {seed}")
        self.seed = seed
        self.dumps = dumps
        self.cluster = self.random.random() < 0.15
        self.database = UNITED if is_for_several and not self.cluster and seed % 4 == 1 else 0
        self.open = {}
        self.watched = False
        self.steps = []

    def sequence(self):
        """The whole sequence."""
        protocols = tuple(self.random.choice([2, 2, 3]) for _ in range(self.random.randint(1, 3)))
        for batch in range(BATCHES):
            self.add_batch(batch, self.random.randrange(len(protocols)))
        return Sequence(self.seed, self.cluster, protocols, self.database, tuple(self.steps))

    def add_batch(self, batch, connection):
        """Adds the commands that one connection writes at once."""
        if self.random_of_long.random() < LONG_SHARE:
            arguments = self.retag(self.random_of_long.choice(LONG)(self.random_of_long))
            self.steps.append(Step(connection, batch, False, tuple(arguments)))
        for _ in range(self.random.choice([1, 1, 2, 3, 5, 10, 30])):
            inside = self.open.get(connection, False)
            arguments = self.command(inside)
            alone = arguments[0].upper() in ALONE if arguments else False
            if (alone and (inside or self.is_started(batch))) or (self.watched and touches(arguments)):
                continue
            for words in (*before(arguments), arguments):
                self.add(connection, batch, words)
            if alone:
                return

    def is_started(self, batch):
        """Whether the batch has a command already."""
        return bool(self.steps) and self.steps[-1].batch == batch

    def add(self, connection, batch, arguments):
        """Adds one command and follows MULTI, so that most transactions are closed."""
        name = arguments[0].upper()
        self.watched |= name == b"WATCH"
        if name in (b"MULTI", b"EXEC", b"DISCARD") and len(arguments) == 1:
            self.open[connection] = name == b"MULTI"
        inline = self.random.random() < 0.08 and sum(map(len, arguments)) < INLINE_LIMIT
        self.steps.append(Step(connection, batch, inline, tuple(arguments)))

    def command(self, inside):
        """One command with its arguments, odd ones now and then."""
        roll = self.random.random()
        if inside and roll < 0.25:
            return [self.random.choice([*[b"EXEC"] * 12, b"DISCARD", b"MULTI", b"WATCH"])]
        if not inside and roll < 0.05:
            watch = self.retag([b"WATCH", *values.keys(self.random)])
            return self.random.choice([[b"MULTI"]] * 6 + [watch] * 4 + [[b"UNWATCH"], [b"EXEC"], [b"DISCARD"]])
        arguments = self.retag(self.plain_command(inside))
        return arguments if inside and roll < 0.9 else outlive(self.mutate(arguments))

    def plain_command(self, inside):
        """A command of the grammar."""
        if self.random.random() < 0.03 and not inside:
            return commands.restore(self.random, self.dumps)
        table = commands.QUEUED if inside else commands.PLAIN
        if self.cluster:
            table = {**commands.DATA, **commands.CLUSTER} if not inside else commands.STRINGS | commands.COLLECTIONS
        names = list(table)
        weights = [table[name][0] for name in names]
        return table[self.random.choices(names, weights)[0]][1](self.random)

    def retag(self, arguments):
        """In cluster mode moves every key into one slot, and keeps database 0."""
        if not self.cluster or arguments[0] == b"CLUSTER":
            return arguments
        if b"DB" in arguments or arguments[0] == b"MOVE":
            return [b"EXISTS", b"{t}1"]
        keys = {key: values.TAGGED[index % len(values.TAGGED)] for index, key in enumerate(values.KEYS + values.ODD_KEYS)}
        keys |= {key: b"{t}" + key for own in values.OWN_KEYS.values() for key in own}
        return [arguments[0], *(keys.get(word, word) for word in arguments[1:])]

    def mutate(self, arguments):
        """Drops, repeats or replaces an argument now and then, or changes the name's case."""
        roll = self.random.random()
        if roll > 0.07 or self.cluster:
            return [arguments[0].lower(), *arguments[1:]] if roll > 0.9 else arguments
        if arguments[0].upper() in UNCHANGED or not NEWER_ARITY.isdisjoint(arguments):
            return arguments
        place = self.random.randrange(1, len(arguments) + 1)
        if roll < 0.03:
            return arguments[:place] + arguments[place + 1 :]
        if roll < 0.05:
            return [*arguments, values.one(self.random, values.key, values.value, values.small)]
        # A place far out would make a value of many megabytes.
        number = values.integer if PLACING.isdisjoint(arguments) else values.small
        return [*arguments[:place], values.one(self.random, values.key, number), *arguments[place + 1 :]]


def before(arguments):
    """The commands that have to come before one, so that Redis answers it by its arguments alone.

    SORT gives a sorted set another encoding, in which Redis cuts ranges of members elsewhere if their scores differ: so it gets a copy.
    And it takes a number that was out of range for its own, whoever sent it, until another one is read. Texts that are equal up to a
    zero byte stay in the order of its hash table, which differs from start to start, and any key may have become a set: where
    texts are compared such a copy is emptied.
    """
    if not arguments or arguments[0].upper() not in (b"SORT", b"SORT_RO") or len(arguments) < 2:
        return []
    source, arguments[1] = arguments[1], SORTED
    words, emptying = {word.upper() for word in arguments}, []
    if b"ALPHA" in words:
        emptying = [[b"ZDIFFSTORE", SORTED, b"2", SORTED, SORTED]]
    elif {b"BY", b"STORE"} <= words:  # a set that is stored in no order is sorted as texts
        emptying = [[b"SDIFFSTORE", SORTED, SORTED, SORTED]]
    return [[b"COPY", source, SORTED, b"REPLACE"], *emptying, [b"GEOSEARCH", b"{t}none", b"FROMLONLAT", b"0", b"0", b"BYRADIUS", b"1", b"m"]]


def outlive(arguments):
    """Lengthens expiries that a mutation made so short that they could pass while the sequence runs, on one server first."""
    spans = {index + 1 for index, word in enumerate(arguments) if word.upper() in SPANS}
    if arguments and arguments[0].upper() in SPAN_COMMANDS:
        spans.add(2)
    return [lengthen(word) if index in spans else word for index, word in enumerate(arguments)]


def lengthen(word):
    """A time to live that outlasts every sequence, if the word is a shorter one."""
    is_short = word.isdigit() and word == b"%d" % int(word) and 0 < int(word) < SHORTEST_SPAN
    return b"%d" % (int(word) + SHORTEST_SPAN) if is_short else word


def touches(arguments):
    """Whether a command changes groups of a stream, which Redis tells nobody who watches it."""
    return any(word.upper() in streams.UNWATCHED for word in arguments)  # a script has it among its arguments


def make(seed, dumps, is_for_several: bool):
    """The sequence of a seed, for one node or for several."""
    return Generator(seed, dumps, is_for_several).sequence()
