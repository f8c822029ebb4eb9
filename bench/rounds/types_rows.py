"""What is measured of collections, scripts and messages: a load, how much work it is, what is there before it, and the goal of its rate."""

import dataclasses
import functools
import hashlib
import multiprocessing
import multiprocessing.synchronize
import selectors
import socket
from collections.abc import Callable

from harness.resp import Connection, encode
from harness.servers import Server
from rounds import load
from rounds.crowds import JOB_BYTES
from rounds.peers import Kvrocks
from rounds.summary import TYPES

MANY = 1_000_000
LOCK_BYTES = 16
TURNS = 6
MANY_CONNECTIONS = 500
# As redis-py has it; bench/load calls it by its SHA-1.
UNLOCK = b'if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) else return 0 end'

# The lines of redis-benchmark, by the names that its option -t takes, but for those of LRANGE, which would fill the list each time.
LINES = [
    "ping_inline", "ping_mbulk", "set", "get", "incr", "lpush", "rpush", "lpop", "rpop", "sadd", "hset", "spop", "zadd", "zpopmin", "mset",
]
# The keys that redis-benchmark writes to, but for its list.
SCATTERED = {"sadd": b"myset", "hset": b"myhash", "zadd": b"myzset"}
COLLECTIONS = ["lpush", "rpush", "lpop", "rpop", "sadd", "hset", "spop", "zadd", "zpopmin"]


@dataclasses.dataclass(frozen=True)
class Row:
    """A load: its name, how many commands it has, what does them, and the least that its rate is to be beside Valkey and Kvrocks."""

    name: str
    commands: int
    run: Callable[[Server], dict]
    goal: float | None
    prepare: Callable[[Server], None] = lambda _: None
    # How often the servers take turns in one round.
    turns: int = 1
    kvrocks_goal: float | None = None
    runs_on_kvrocks: bool = True


def benchmark(port: int, requests: int, pipeline: int, *words: str, connections: int = load.CONNECTIONS) -> dict:
    """Runs redis-benchmark with one load; the rate that it tells."""
    told = load.run(["redis-benchmark", "-p", port, "-n", requests, "-P", pipeline, "-c", connections, "--csv", *words])
    return {"rate": float(told.splitlines()[-1].rsplit('","', 7)[1])}


def line(name: str, requests: int, pipeline: int, goal: float) -> Row:
    """A line of redis-benchmark as it is. Of its collections only the list is a long one: those that `scattered` leaves go first."""
    return Row(
        f"{name.upper()} -P {pipeline}", requests, lambda server: benchmark(server.port, requests, pipeline, "-t", name), goal,
        lambda server: call(server, b"DEL", *SCATTERED.values()),
    )


def scattered(name: str, requests: int, goal: float) -> Row:
    """The same on a million different members of one collection, which is not there at first."""
    words = ("-t", name, "-r", str(MANY))
    return Row(
        f"{name.upper()} -r {MANY} -P 16", requests, lambda server: benchmark(server.port, requests, 16, *words), goal,
        lambda server: call(server, b"DEL", SCATTERED[name]),
    )


def asked(title: str, requests: int, pipeline: int, goal: float | None, *words: str) -> Row:
    """One command as it stands in `words`, on what `fill` has left."""
    return Row(f"{title} -P {pipeline}", requests, lambda server: benchmark(server.port, requests, pipeline, "-r", str(MANY), *words), goal)


def connected(name: str, requests: int) -> Row:
    """A line of redis-benchmark from many connections, whose state does not fit into a core's own cache."""
    return Row(
        f"{name.upper()} of {MANY_CONNECTIONS} connections -P 1", requests,
        lambda server: benchmark(server.port, requests, 1, "-t", name, connections=MANY_CONNECTIONS), None,
    )


def several(requests: int) -> Row:
    """Reads of three keys that are there."""
    words = ("-r", str(load.KEYS), "MGET", *["key:__rand_int__"] * 3)
    return Row("MGET of 3 -P 16", requests, lambda server: benchmark(server.port, requests, 16, *words), None, lambda server: load.fill(server.port))


def deletes(requests: int) -> Row:
    """Deletes of two random keys. Most keys are there at first, and most are gone at the end."""
    keys = ("-r", str(load.KEYS))
    return Row(
        "DEL of 2 keys -P 16", requests, lambda server: benchmark(server.port, requests, 16, *keys, "DEL", *["key:__rand_int__"] * 2), 1.0,
        lambda server: benchmark(server.port, load.KEYS, 16, *keys, "-d", str(load.VALUE_BYTES), "-t", "set"), kvrocks_goal=2.3,
    )


def ranked(title: str, requests: int, goal: float | None, *words: str) -> Row:
    """A read of the sorted set of a million. Kvrocks is left out, because it finds a rank by scanning."""
    return dataclasses.replace(asked(title, requests, 16, goal, *words), runs_on_kvrocks=False)


def stream_jobs(requests: int) -> Row:
    """Jobs that are added to a new stream."""
    row = asked(f"XADD of {JOB_BYTES} bytes", requests, 16, 1.0, "XADD", "job-stream", "*", "job", "j" * JOB_BYTES)
    return dataclasses.replace(row, prepare=lambda server: call(server, b"DEL", b"job-stream"), kvrocks_goal=2.0)


def queue(requests: int) -> list[Row]:
    """Jobs that are put into a list, and then taken out at its other end: the elements of redis-benchmark have three bytes."""
    return [
        asked(f"LPUSH of {JOB_BYTES} bytes", requests, 1, None, "LPUSH", "jobs", "j" * JOB_BYTES),
        asked(f"RPOP of {JOB_BYTES} bytes", requests, 1, None, "RPOP", "jobs"),
    ]


def streams(requests: int) -> list[Row]:
    """Entries of 100 bytes that are added to a stream, and then given to a consumer."""

    def begin(server: Server) -> None:
        call(server, b"DEL", b"events")
        call(server, b"XGROUP", b"CREATE", b"events", b"group", b"0", b"MKSTREAM")

    def add(server: Server) -> dict:
        return benchmark(server.port, requests, 16, "XADD", "events", "*", "field", "x" * 100)

    def give(server: Server) -> dict:
        return benchmark(server.port, requests // 20, 1, "XREADGROUP", "GROUP", "group", "consumer", "COUNT", "10", "STREAMS", "events", ">")

    return [Row("XADD -P 16", requests, add, None, begin), Row("XREADGROUP COUNT 10 -P 1", requests // 20, give, None)]


def unlock(requests: int, pipeline: int, goal: float) -> Row:
    """Locks that are there, given back by their owners."""
    amount = (load.CONNECTIONS, pipeline, requests, requests)

    def run(server: Server, operation: str = "unlock") -> dict:
        words = ("resp", operation, *amount, LOCK_BYTES, server.port)
        return {"rate": load.client("closed", *words)["rate"]}

    return Row(f"unlock script -P {pipeline}", requests, run, goal, lambda server: run(server, "fill"))


def publish(requests: int, subscribers: int) -> Row:
    """Messages to so many who listen."""

    def run(server: Server) -> dict:
        ready = multiprocessing.Event()
        listening = multiprocessing.Process(target=listen, args=(server.port, subscribers, ready), daemon=True)
        listening.start()
        try:
            if not ready.wait(30):
                raise RuntimeError("nobody could subscribe")
            return benchmark(server.port, requests, 1, "PUBLISH", "news", "x" * 16)
        finally:
            listening.kill()
            listening.join()

    return Row(f"PUBLISH to {subscribers} -P 1", requests, run, 0.9)


def listen(port: int, count: int, ready: multiprocessing.synchronize.Event) -> None:
    """Subscribes so often, and takes what comes until it is killed."""
    selector = selectors.DefaultSelector()
    for _ in range(count):
        stream = socket.create_connection(("127.0.0.1", port))
        stream.sendall(encode((b"SUBSCRIBE", b"news")))
        stream.recv(1 << 10)
        selector.register(stream, selectors.EVENT_READ)
    ready.set()
    buffer = bytearray(1 << 18)
    while True:
        for key, _ in selector.select():
            key.fileobj.recv_into(buffer)


def in_turns(row: Row) -> Row:
    """A short load, several times in each round: a shared machine changes its speed within seconds, and the servers differ by less."""
    return dataclasses.replace(row, turns=TURNS)


def rows(scale: float) -> list[Row]:
    """All of them; `scale` 1 is the whole work."""
    one, many = int(10_000 * scale), int(200_000 * scale)
    ranges = [asked(f"LRANGE_{count}", many // count * 4, 1, 1.0, "LRANGE", "letters", "0", str(count - 1)) for count in (100, 300, 500, 600)]
    return [
        *lines(scale),
        # The line of MSET names one key ten times.
        in_turns(Row(f"MSET -r {load.KEYS} -P 1", one, lambda server: benchmark(server.port, one, 1, "-t", "mset", "-r", str(load.KEYS)), None)),
        *map(in_turns, ranges),
        *(connected(name, 6 * one) for name in ("set", "get")),
        several(many),
        deletes(many),
        *(in_turns(line(name, many // 3, 16, 1.0)) for name in COLLECTIONS),
        scattered("sadd", many, 0.7),
        scattered("hset", many, 0.7),
        dataclasses.replace(scattered("zadd", many, 1.0), kvrocks_goal=2.0),
        # The loads before have had its tables merged, which takes their blocks out of the cache; the goal is for those that are in it.
        ranked("ZRANK of 1000000 after merges", many // 2, None, "ZRANK", "ranks", "member:__rand_int__"),
        ranked("ZRANK of 1000000", many // 2, 0.5, "ZRANK", "ranks", "member:__rand_int__"),
        ranked("ZREVRANGE 0 9 of 1000000", many // 2, 0.5, "ZREVRANGE", "ranks", "0", "9"),
        *streams(many),
        stream_jobs(many),
        *map(in_turns, queue(one // 2)),
        in_turns(publish(one, 1)),
        publish(one * 3 // 4, 100),
        in_turns(unlock(one, 1, 1.0)),
        unlock(many, 16, 0.7),
    ]


def writes(scale: float) -> list[Row]:
    """Pipelined writes of each common type. RPOP takes what LPUSH has added."""
    many = int(200_000 * scale)
    value = "x" * load.VALUE_BYTES

    def on_keys(*words: str) -> Row:
        return Row(f"{words[0]} of {load.KEYS} keys -P 16", many, lambda server: benchmark(server.port, many, 16, "-r", str(load.KEYS), *words), 1.0)

    return [
        on_keys("SET", "key:__rand_int__", value),
        deletes(many),
        on_keys("HSET", "hash:__rand_int__", "field", value),
        scattered("hset", many, 1.0),
        asked(f"LPUSH of {JOB_BYTES} bytes", many, 16, 1.0, "LPUSH", "jobs", "j" * JOB_BYTES),
        asked(f"RPOP of {JOB_BYTES} bytes", many, 16, 1.0, "RPOP", "jobs"),
        scattered("zadd", many, 0.8),
    ]


def shown() -> list[Row]:
    """The loads that the manual shows. Those with a goal beside Kvrocks are whole; the others have half the work."""
    both = zip(rows(1.0), rows(0.5), strict=True)
    # The first load of ZRANK fills the cache for the second.
    return [whole if whole.kvrocks_goal else half for whole, half in both if whole.name in TYPES or whole.name.startswith("ZRANK")]


def lines(scale: float) -> list[Row]:
    """The lines of redis-benchmark that have a short reply, without a pipeline."""
    return [in_turns(line(name, int(10_000 * scale), 1, 1.0)) for name in LINES]


def strings(scale: float) -> list[Row]:
    """SET and GET of many keys."""

    def row(name: str, requests: int, pipeline: int) -> Row:
        words = ("-t", name, "-r", str(load.KEYS), "-d", str(load.VALUE_BYTES))
        return in_turns(Row(f"{name.upper()} -P {pipeline}", requests, lambda server: benchmark(server.port, requests, pipeline, *words), None))

    return [row(name, int(requests * scale), pipeline) for requests, pipeline in ((20_000, 1), (200_000, 16)) for name in ("set", "get")]


def fill(server: Server) -> None:
    """Writes what some rows read, and loads the script."""
    connection = Connection(server.port, 120)
    connection.call("RPUSH", "letters", *[b"xxx"] * 1000)
    for first in range(0, 0 if isinstance(server, Kvrocks) else MANY, 1000):
        pairs = ((b"%d" % (number * 7919 % MANY), b"member:%012d" % number) for number in range(first, first + 1000))
        connection.call("ZADD", "ranks", *(word for pair in pairs for word in pair))
    if connection.call("SCRIPT", "LOAD", UNLOCK)[1] != sha1(UNLOCK):
        raise RuntimeError("the script has another name")
    connection.close()


@functools.cache
def sha1(text: bytes) -> bytes:
    """The name that a script is called by."""
    return hashlib.sha1(text).hexdigest().encode()


def call(server: Server, *words: bytes) -> None:
    """One command on a connection of its own."""
    connection = Connection(server.port, 120)
    connection.call(*words)
    connection.close()
