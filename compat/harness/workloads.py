"""Clients that write through the nodes of a cluster in turn while nodes come and go, and check later what was acknowledged."""

import collections
import contextlib
import itertools
import threading
import time

from harness.report import expect
from harness.resp import Connection, encode
from harness.rivals import is_open, twice
from harness.servers import Server

# A multiple of the number of each client's kinds of step, so that every node gets all of them.
STEPS_PER_CONNECTION = 10
PADDING = "." * 100


class Refused(Exception):
    """An error reply: the write may or may not have happened."""


def call(connection: Connection, *words: object) -> object:
    """The value of a reply that is no error."""
    kind, value = connection.call(*words)
    if kind == "-":
        raise Refused(f"{words[0]}: {value.decode()}")
    return value


class Workload(threading.Thread):
    """One client. Holding `lock` pauses it between two steps."""

    # The kinds of step, which are taken in turn.
    KINDS: tuple[str, ...] = ()

    def __init__(self, nodes: list[Server], first_node: int = 0) -> None:
        super().__init__(daemon=True)
        self.nodes = nodes
        self.first_node = first_node
        self.acknowledged: list[int] = []
        # Acknowledged steps by port and kind, and the last error by port.
        self.progress: collections.Counter[tuple[int, str]] = collections.Counter()
        self.errors: dict[int, str] = {}
        self.lock, self.ending = threading.Lock(), threading.Event()

    def run(self) -> None:
        """Takes numbered steps; after an error it goes on through the next node."""
        for turn in itertools.count():
            port = self.nodes[(self.first_node + turn) % len(self.nodes)].port
            try:
                with contextlib.closing(Connection(port)) as connection:
                    for number in range(turn * STEPS_PER_CONNECTION + 1, (turn + 1) * STEPS_PER_CONNECTION + 1):
                        with self.lock:
                            self.step(connection, number)
                            self.acknowledged.append(number)
                            self.progress[port, self.kind(number)] += 1
                        # Python's locks are not fair.
                        time.sleep(0.002)
            except (OSError, Refused) as error:
                self.errors[port] = str(error)
            if self.ending.is_set():
                return

    def kind(self, number: int) -> str:
        """The kind of the step with this number."""
        return self.KINDS[number % len(self.KINDS)]

    def step(self, connection: Connection, number: int) -> None:
        """Writes something."""
        raise NotImplementedError

    def check(self, connection: Connection) -> None:
        """Raises unless the node shows all acknowledged writes."""
        raise NotImplementedError


class Strings(Workload):
    """A new key with each step."""

    KINDS = ("SET",)

    def step(self, connection: Connection, number: int) -> None:
        """SET."""
        call(connection, "SET", f"load:{number}", number)

    def check(self, connection: Connection) -> None:
        """Every key is there."""
        for start in range(0, len(self.acknowledged), 200):
            numbers = self.acknowledged[start : start + 200]
            values = call(connection, "MGET", *(f"load:{number}" for number in numbers))
            expect([number for number, (_, value) in zip(numbers, values, strict=True) if value != b"%d" % number], [], "lost keys")


class Collections(Workload):
    """Adds to and removes from a large collection of each type, and from small ones."""

    TYPES = ("list", "set", "hash", "zset", "stream")
    KINDS = tuple(f"{name} {action}" for name in TYPES for action in ("add and remove", "add"))

    def __init__(self, nodes: list[Server]) -> None:
        super().__init__(nodes)
        # By type and key: whether each element must be there; `None` after an error.
        self.expected: dict[tuple[str, str], dict[int, bool | None]] = {}
        # Enough to be stored in chunks from the start.
        self.first = 60
        with contextlib.closing(Connection(nodes[0].port)) as connection:
            for kind, number in itertools.product(self.TYPES, range(1, self.first + 1)):
                self.change(connection, (kind, f"load:{kind}"), number, True)

    def change(self, connection: Connection, collection: tuple[str, str], number: int, adds: bool) -> None:
        """Adds or removes the element of this number."""
        (kind, key), element = collection, f"{number}{PADDING}"
        add, remove = {
            "list": (("RPUSH", key, element), ("LREM", key, 1, element)),
            "set": (("SADD", key, element), ("SREM", key, element)),
            "hash": (("HSET", key, number, element), ("HDEL", key, number)),
            "zset": (("ZADD", key, number, element), ("ZREM", key, element)),
            "stream": (("XADD", key, number, "f", element), ("XDEL", key, number)),
        }[kind]
        state = self.expected.setdefault(collection, {})
        state[number] = None
        call(connection, *(add if adds else remove))
        state[number] = adds

    def step(self, connection: Connection, number: int) -> None:
        """One element more in a large and a small collection; every other step removes an earlier one."""
        (kind, action), element = self.kind(number).split(" ", 1), self.first + number
        for collection in ((kind, f"load:{kind}"), (kind, f"load:{kind}:{number // 30}")):
            self.change(connection, collection, element, True)
            if action == "add and remove":
                oldest = next(earlier for earlier, is_there in self.expected[collection].items() if is_there)
                self.change(connection, collection, oldest, False)

    def check(self, connection: Connection) -> None:
        """What was added is there once, lists in order, and what was removed is gone."""
        for (kind, key), state in self.expected.items():
            command, *arguments = {
                "list": ("LRANGE", 0, -1), "set": ("SMEMBERS",), "hash": ("HVALS",), "zset": ("ZRANGE", 0, -1), "stream": ("XRANGE", "-", "+"),
            }[kind]
            items = [item for _, item in call(connection, command, key, *arguments)]
            elements = [item[1][1][1][1] for item in items] if kind == "stream" else items
            numbers = [int(element.removesuffix(PADDING.encode())) for element in elements]
            found = [number for number in numbers if state[number] is not None]
            expect(sorted(found) if kind in ("set", "hash") else found, [number for number, is_there in state.items() if is_there], key)


class Transactions(Workload):
    """Changes three keys of one slot together, by MULTI and by a script in turn."""

    KINDS = ("EVAL", "MULTI")
    KEYS = ("load:{t}:count", "load:{t}:log", "load:{t}:members")
    SCRIPT = "redis.call('INCR', KEYS[1]) redis.call('RPUSH', KEYS[2], ARGV[1]) return redis.call('SADD', KEYS[3], ARGV[1])"

    def step(self, connection: Connection, number: int) -> None:
        """Counts, logs and adds the step."""
        (count, log, members), element = self.KEYS, f"{number}{PADDING}"
        if self.kind(number) == "EVAL":
            call(connection, "EVAL", self.SCRIPT, 3, *self.KEYS, element)
        else:
            self.execute(connection, [("INCR", count), ("RPUSH", log, element), ("SADD", members, element)])

    @staticmethod
    def execute(connection: Connection, commands: list[tuple]) -> list:
        """The replies of a transaction, none of which is an error."""
        for words in [("MULTI",), *commands]:
            call(connection, *words)
        replies = call(connection, "EXEC")
        if replies is None or any(kind == "-" for kind, _ in replies):
            raise Refused(f"EXEC: {replies}")
        return [value for _, value in replies]

    def check(self, connection: Connection) -> None:
        """Each step happened once and in all three keys, or not at all."""
        count, log, members = self.execute(connection, [("GET", self.KEYS[0]), ("LRANGE", self.KEYS[1], 0, -1), ("SMEMBERS", self.KEYS[2])])
        expect((int(count), sorted(members)), (len(log), sorted(log)), "counter and set")
        expect(set(self.acknowledged) - {int(element.removesuffix(PADDING.encode())) for _, element in log}, set(), "lost transactions")


class Transfers(Workload):
    """Moves one unit between two counters, by MULTI and by a script in turn. Several of these clients share the counters.

    Each transaction returns both new values, so one that overlaps another, or follows half of one, sees a sum other than zero.
    """

    KINDS = ("EVAL", "MULTI")
    SCRIPT = "return {redis.call('DECR', KEYS[1]), redis.call('INCR', KEYS[2])}"

    def __init__(self, nodes: list[Server], keys: tuple[str, str]) -> None:
        super().__init__(nodes)
        self.keys = keys
        self.unbalanced: list[tuple[int, int]] = []
        self.last_credit = 0

    def step(self, connection: Connection, number: int) -> None:
        """One transfer."""
        if self.kind(number) == "EVAL":
            debit, credit = (value for _, value in call(connection, "EVAL", self.SCRIPT, 2, *self.keys))
        else:
            debit, credit = Transactions.execute(connection, [("DECR", self.keys[0]), ("INCR", self.keys[1])])
        if debit + credit:
            self.unbalanced.append((debit, credit))
        self.last_credit = credit

    def check(self, connection: Connection) -> None:
        """No transaction saw part of another, and the last acknowledged one is still there."""
        expect(self.unbalanced, [], f"what transfers on {self.keys} saw of unfinished ones")
        debit, credit = map(int, Transactions.execute(connection, [("GET", key) for key in self.keys]))
        expect(debit + credit, 0, f"the sum of {self.keys}")
        expect(credit >= max(self.last_credit, len(self.acknowledged)), True, f"whether {credit} counts all acknowledged transfers")


class Pushes(Workload):
    """Pushes unique elements by every kind of transaction and by a mixed pipeline. Several of these clients share the lists.

    All kinds push to one list, so they conflict whichever way they commit. Most also push to a second list of their kind.
    RPUSH returns a position, so each reply can be checked against the lists.
    """

    SHARED = "load:{pushes}:all"
    SECOND_LISTS = (None, "load:{pushes}:same-slot", "load:pushes:undeclared", "load:pushes:multi", "load:pushes:pipeline")
    KINDS = ("script on one key", "script on two keys", "script with an undeclared key", "MULTI", "pipeline")
    PUSH = "return redis.call('RPUSH', KEYS[1], ARGV[1])"
    PUSH_TO_BOTH = f"redis.call('RPUSH', KEYS[2] or ARGV[2], ARGV[1]) {PUSH}"

    def __init__(self, nodes: list[Server], first_node: int) -> None:
        super().__init__(nodes, first_node)
        # By list and element: its position, or `None` if it was refused. Unknown outcomes are left out.
        self.positions: dict[str, dict[bytes, int | None]] = collections.defaultdict(dict)
        self.stale_reads: list[str] = []

    def step(self, connection: Connection, number: int) -> None:
        """Pushes an element that starts with the index of its kind."""
        index, kind = number % len(self.KINDS), self.kind(number)
        second, element, own = self.SECOND_LISTS[index], f"{index}:{self.name}:{number}", f"load:pushes:{self.name}"
        push = ("RPUSH", self.SHARED, element)
        commands = {
            "script on one key": [("EVAL", self.PUSH, 1, self.SHARED, element)],
            "script on two keys": [("EVAL", self.PUSH_TO_BOTH, 2, self.SHARED, second, element)],
            "script with an undeclared key": [("EVAL", self.PUSH_TO_BOTH, 1, self.SHARED, element, second)],
            "MULTI": [("MULTI",), ("RPUSH", second, element), push, ("EXEC",)],
            "pipeline": [("SET", f"{own}:{number}", element), ("EVAL", self.PUSH, 1, second, element), ("GETDEL", f"{own}:{number}"), push],
        }[kind]
        connection.send(b"".join(encode([str(word).encode() for word in command]) for command in commands))
        replies = [connection.read()[1] for _ in commands]
        if replies[-1][0] == "*":
            replies = replies[-1][1]
        self.record(self.SHARED, element, replies[-1])
        if kind == "pipeline":
            self.record(second, element, replies[1])
        if errors := [value for reply_type, value in replies if reply_type == "-"]:
            raise Refused(f"{kind}: {errors[0].decode()}")
        if kind == "pipeline" and replies[2][1] != element.encode():
            self.stale_reads.append(element)

    def record(self, key: str, element: str, reply: tuple) -> None:
        """Keeps what a reply says about the element."""
        if not is_open(reply):
            self.positions[key][element.encode()] = reply[1] if reply[0] == ":" else None

    def check(self, connection: Connection) -> None:
        """Each element is where its reply said and nowhere else, and transactions reached both lists in the same order."""
        expect(self.stale_reads, [], "what pipelines wrote and did not read back")
        keys = [self.SHARED, *filter(None, self.SECOND_LISTS)]
        replies = Transactions.execute(connection, [("LRANGE", key, 0, -1) for key in keys])
        lists = {key: [element for _, element in reply] for key, reply in zip(keys, replies, strict=True)}
        for key, elements in lists.items():
            expect(twice(elements), [], f"what is twice in {key}")
            found = {element: position for position, element in enumerate(elements, 1)}
            wrong = [(element, told, found.get(element)) for element, told in self.positions[key].items() if found.get(element) != told]
            expect(wrong, [], f"what is not where its reply said in {key} (element, told, found)")
        for index, (kind, key) in enumerate(zip(self.KINDS, self.SECOND_LISTS, strict=True)):
            if key and kind != "pipeline":
                expect(lists[key], [element for element in lists[self.SHARED] if element.startswith(b"%d:" % index)], key)
