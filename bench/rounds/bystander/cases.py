"""The heavy requests. A case sends one at its job's size, and checks the reply and the effect."""

import concurrent.futures
import dataclasses
import hashlib
import itertools
import random
import time
from collections.abc import Callable, Iterator, Sequence

from rounds.bystander.cluster import Client, Command, Reply, request
from rounds.bystander.job import Job, expect

KB, MB = 1000, 1_000_000
FIELDS, JOBS, PAGES, ROWS, SMALL_KEYS = 100_000, 1000, 1000, 10_000, 300_000
# The elements of a large collection, of 1 KB each.
ELEMENTS = 100_000
NO_MEMORY = "other requests use all memory for clients"
# Counts to ARGV[1], which takes about a second for SPINS.
SPIN = "local n = 0 for i = 1, ARGV[1] do n = n + 1 end "
SPINS = 50_000_000


def value(name: str | int, length: int) -> bytes:
    """Bytes that do not compress, and follow from a name."""
    return hashlib.shake_128(str(name).encode()).digest(length)


def multi(commands: list[Command]) -> list[Command]:
    """The commands as a transaction."""
    return [["MULTI"], *commands, ["EXEC"]]


def together(job: Job, clients: Sequence[Client], work: Callable[[Client], Reply]) -> list[Reply]:
    """Measures clients that each have a thread."""
    with job.measured(), concurrent.futures.ThreadPoolExecutor(len(clients)) as threads:
        return list(threads.map(work, clients))


def store_hash(job: Job) -> None:
    """A hash of 50 MB."""
    numbers = range(job.size(FIELDS))
    job.store(["HSET", "hash", *(word for field in numbers[first : first + 1000] for word in (field, value(field, 500)))] for first in numbers[::1000])


def queue_key(job: Job) -> str:
    """Above three nodes, a key that the node which runs the script does not hold."""
    cluster, keys = job.cluster, (f"queue:{number}" for number in itertools.count())
    return next(key for key in keys if len(cluster.nodes) <= 3 or cluster.replicas("")[0] not in cluster.replicas(key))


def store_queue(job: Job) -> None:
    """A list of jobs of 1 KB."""
    key, numbers = queue_key(job), range(job.size(JOBS))
    job.store(["RPUSH", key, *(value(number, KB) for number in numbers[first : first + 100])] for first in numbers[::100])


def store_pages(job: Job) -> None:
    """Values of 100 KB."""
    job.store((["SET", key, value(key, 100 * KB)] for key in job.keys("page", PAGES)), 10)


def store_rows(job: Job) -> None:
    """Values of 1 KB."""
    job.store((["SET", key, value(key, KB)] for key in job.keys("row", ROWS)), 500)


def store_small_keys(job: Job) -> None:
    """More keys than a transaction may have. Each has its name as its value."""
    job.store((["SET", key, key] for key in job.keys("small", SMALL_KEYS)), 2000)


def store_large_values(job: Job) -> None:
    """A string of 4 MB, and a field of 1 MB."""
    job.store([["SET", "large", value("large", 4 * MB)], ["HSET", "wide", "field", value("wide", MB)]])


def parts(job: Job) -> Iterator[range]:
    """The numbers of a large collection's elements, 500 at a time."""
    numbers = range(job.size(ELEMENTS))
    return (numbers[first : first + 500] for first in numbers[::500])


def store_catalogue(job: Job) -> None:
    """A hash of 100 MB."""
    job.store(["HSET", "catalogue:new", *(word for number in part for word in (number, value(number, KB)))] for part in parts(job))


def store_events(job: Job) -> None:
    """A sorted set of 100 MB."""
    job.store(["ZADD", "events", *(word for number in part for word in (number, value(number, KB)))] for part in parts(job))


def store_log(job: Job) -> None:
    """A list of 100 MB."""
    job.store(["RPUSH", "log", *(value(number, KB) for number in part)] for part in parts(job))


def nothing(job: Job) -> None:
    """No request: what the machine alone does to the bystander."""
    with job.measured():
        time.sleep(job.size(2000) / 1000)


def hash_multi(job: Job) -> None:
    """MULTI of 5,000 HSETs on a hash of 50 MB."""
    client, chosen = job.connect(), random.Random(0).sample(range(job.size(FIELDS)), job.size(5000))
    replies = job.timed(client, multi([["INCR", "hash:version"], *(["HSET", "hash", field, "new"] for field in chosen)]))
    expect(replies[-1], [1] + [0] * len(chosen))
    expect(client.call("HMGET", "hash", *chosen), [b"new"] * len(chosen))


def script_pops(job: Job) -> None:
    """A script moves 1,000 jobs from one list to another."""
    client, count, queue = job.connect(), job.size(JOBS), queue_key(job)
    script = "for i = 1, ARGV[1] do redis.call('RPUSH', KEYS[2], redis.call('LPOP', KEYS[1])) end return 1"
    expect(job.timed(client, [["EVAL", script, 2, queue, "taken", count]]), [1])
    expect(client.call("LRANGE", "taken", 0, -1), [value(number, KB) for number in range(count)])
    expect(client.call("EXISTS", queue), 0)


def script_pipeline(job: Job, name: str, spins: int) -> None:
    """A pipeline of 1,000 scripts, of which the one in the middle counts to `spins`."""
    client, keys = job.connect(), job.keys(name, 1000)
    script = client.call("SCRIPT", "LOAD", SPIN + "return redis.call('INCR', KEYS[1])")
    expect(job.timed(client, [["EVALSHA", script, 1, key, spins if key == keys[len(keys) // 2] else 0] for key in keys]), [1] * len(keys))


def quick_scripts(job: Job) -> None:
    """A pipeline of 1,000 quick scripts, to compare the next case with."""
    script_pipeline(job, "quick", 0)


def one_slow_script(job: Job) -> None:
    """One script of 30 ms in a pipeline of 1,000."""
    script_pipeline(job, "slow", SPINS * 30 // 1000)


def script_ids(job: Job) -> None:
    """50 clients run 2,000 scripts that take an id from a counter, and write the key of that id."""
    script = "local id = redis.call('INCR', KEYS[1]) redis.call('HSET', 'id:' .. id, 'id', id) return id"
    clients, each = [job.connect(node) for node in itertools.islice(itertools.cycle(job.cluster.nodes), 50)], job.size(40)
    replies = together(job, clients, lambda client: [client.call("EVAL", script, 1, "ids") for _ in range(each)])
    ids = list(range(1, len(clients) * each + 1))
    expect(sorted(itertools.chain(*replies), key=lambda reply: reply if isinstance(reply, int) else 0), ids)
    expect(clients[0].call("EXISTS", *(f"id:{number}" for number in ids)), len(ids))


def long_script(job: Job) -> None:
    """A script computes for about two seconds, and writes two keys."""
    script = SPIN + "return {redis.call('INCR', KEYS[1]), redis.call('INCR', KEYS[2])}"
    expect(job.timed(job.connect(), [["EVAL", script, 2, "long:a", "long:b", job.size(2 * SPINS)]]), [[1, 1]])


def rows_multi(job: Job) -> None:
    """MULTI of APPENDs to 10,000 values of 1 KB."""
    client, keys = job.connect(), job.keys("row", ROWS)
    expect(job.timed(client, multi([["APPEND", key, "x"] for key in keys]))[-1], [KB + 1] * len(keys))
    expect(client.call("MGET", *keys), [value(key, KB) + b"x" for key in keys])


def pages_exists(job: Job) -> None:
    """EXISTS of 1,000 values of 100 KB."""
    keys = job.keys("page", PAGES)
    expect(job.timed(job.connect(), [["EXISTS", *keys]]), [len(keys)])


def pages_mget(job: Job) -> None:
    """MGET of 1,000 values of 100 KB."""
    keys = job.keys("page", PAGES)
    expect(job.timed(job.connect(), [["MGET", *keys]])[0], [value(key, 100 * KB) for key in keys])


def slow_readers(job: Job) -> None:
    """Seven clients send an MGET of 30 MB each, and read nothing for three seconds."""
    keys, clients = job.keys("page", 300), [job.connect() for _ in range(7)]
    with job.measured():
        for client in clients:
            client.send(request([["MGET", *keys]]))
        time.sleep(3)
        with concurrent.futures.ThreadPoolExecutor(len(clients)) as threads:
            replies = list(threads.map(Client.read, clients))
    expect(replies, [[value(key, 100 * KB) for key in keys]] * len(clients))


def pages_expire(job: Job) -> None:
    """MULTI of EXPIREs of 1,000 values of 100 KB."""
    client, keys, end = job.connect(), job.keys("page", PAGES), int(time.time()) + 86_400
    expect(job.timed(client, multi([["EXPIRE", key, 2 * 86_400] for key in keys]))[-1], [1] * len(keys))
    for key in keys[::10]:
        expect(client.call("EXPIRETIME", key) > end, True)
        expect(client.call("GET", key), value(key, 100 * KB))


def pages_unlink(job: Job) -> None:
    """UNLINK of 1,000 values of 100 KB."""
    client, keys = job.connect(), job.keys("page", PAGES)
    expect(job.timed(client, [["UNLINK", *keys]]), [len(keys)])
    expect(client.call("EXISTS", *keys), 0)


def script_scan(job: Job) -> None:
    """A script reads one SCAN page of 300,000 keys."""
    script = "local page = redis.call('SCAN', 0, 'COUNT', 10) return {page[1] ~= '0', redis.call('EXISTS', unpack(page[2])) == #page[2]}"
    expect(job.timed(job.connect(), [["EVAL", script, 0]]), [[1, 1]])


def many_mget(job: Job) -> None:
    """MGET of 300,000 keys."""
    keys = job.keys("small", SMALL_KEYS)
    expect(job.timed(job.connect(), [["MGET", *keys]])[0], [key.encode() for key in keys])


def many_mset(job: Job) -> None:
    """MSET of 300,000 keys."""
    client, keys = job.connect(), job.keys("small", SMALL_KEYS)
    expect(job.timed(client, [["MSET", *(word for key in keys for word in (key, "new"))]]), [b"OK"])
    expect(client.call("MGET", *keys[::100]), [b"new"] * len(keys[::100]))


def many_del(job: Job) -> None:
    """DEL of 300,000 keys."""
    client, keys = job.connect(), job.keys("small", SMALL_KEYS)
    expect(job.timed(client, [["DEL", *keys]]), [len(keys)])
    expect(client.call("EXISTS", *keys[::100]), 0)


def crowd(job: Job, command: Command, wanted: Reply) -> None:
    """400 clients of one node send the same read at once."""

    def read(client: Client) -> Reply:
        reply = client.call(*command)
        if not job.is_refused(reply, NO_MEMORY):
            expect(reply, wanted)

    together(job, [job.connect() for _ in range(job.size(400))], read)


def crowd_get(job: Job) -> None:
    """400 clients GET one value of 4 MB."""
    crowd(job, ["GET", "large"], value("large", 4 * MB))


def crowd_mget(job: Job) -> None:
    """400 clients MGET that value and another key."""
    crowd(job, ["MGET", "large", "absent"], [value("large", 4 * MB), None])


def crowd_hmget(job: Job) -> None:
    """400 clients HMGET a field of 1 MB four times."""
    crowd(job, ["HMGET", "wide", *["field"] * 4], [value("wide", MB)] * 4)


def crowd_multi(job: Job) -> None:
    """400 clients GET the value of 4 MB in a MULTI that also writes."""
    commands, wanted = multi([["GET", "large"], ["SET", "seen", 1]]), [value("large", 4 * MB), b"OK"]

    def read(client: Client) -> Reply:
        reply = client.exchange(request(commands), len(commands))[-1]
        if not job.is_refused(reply, NO_MEMORY):
            expect(reply, wanted)

    together(job, [job.connect() for _ in range(job.size(400))], read)


def crowd_keys(job: Job) -> None:
    """100 clients send KEYS to a database of 300,000 keys."""
    replies = together(job, [job.connect() for _ in range(100)], lambda client: client.call("KEYS", "small:0"))
    expect(replies, [[b"small:0"]] * 100)


def crowd_set(job: Job) -> None:
    """150 clients each SET 4 MB."""
    body = value("upload", 4 * MB)
    keys = {job.connect(node): key for key, node in zip(job.keys("upload", 150), itertools.cycle(job.cluster.nodes))}
    expect(together(job, list(keys), lambda client: client.call("SET", keys[client], body)), [b"OK"] * len(keys))
    expect([client.call("GET", key) == body for client, key in list(keys.items())[::10]], [True] * len(list(keys)[::10]))


def slow_uploads(job: Job) -> None:
    """24 clients of one node each send a SET of 8 MB at 1.5 MB/s."""
    body, keys = value("upload", 8 * MB), {job.connect(): key for key in job.keys("slow-upload", 24)}

    def upload(client: Client) -> Reply:
        data = request([["SET", keys[client], body]])
        for start in range(0, len(data), 150 * KB):
            client.send(data[start : start + 150 * KB])
            time.sleep(0.1)
        return client.read()

    expect(together(job, list(keys), upload), [b"OK"] * len(keys))


def open_blocks(job: Job) -> None:
    """Twelve clients of one node each queue a SET of 8 MB, and send EXEC three seconds later."""
    body, keys = value("upload", 8 * MB), {job.connect(): key for key in job.keys("block", 12)}

    def transact(client: Client) -> Reply:
        queued = client.exchange(request([["MULTI"], ["SET", keys[client], body]]), 2)
        time.sleep(3)
        return [*queued, client.call("EXEC")]

    expect(together(job, list(keys), transact), [[b"OK", b"QUEUED", [b"OK"]]] * len(keys))


def repeated_field(job: Job) -> None:
    """An HMGET names a field of 1 MB 2,000 times."""
    count = job.size(2000)
    [reply] = job.timed(job.connect(), [["HMGET", "wide", *["field"] * count]])
    if not job.is_refused(reply, "the reply of this command exceeds 64 MB"):
        expect(reply, [value("wide", MB)] * count)


def publish(job: Job, name: str, length: int) -> None:
    """A script increments a counter and publishes to 20,000 channels. The last has a subscriber on a node that does not run the script."""
    client, subscriber, message = job.connect(), job.connect(job.cluster.replicas(name)[-1]), value(name, length)
    count = job.size(20_000)
    subscriber.call("SUBSCRIBE", f"{name}:{count}")
    script = "redis.call('INCR', KEYS[1]) for i = 1, ARGV[1] do redis.call('PUBLISH', KEYS[1] .. ':' .. i, ARGV[2]) end return 1"
    [reply] = job.timed(client, [["EVAL", script, 1, name, count, message]])
    if job.is_refused(reply, "the messages of this transaction exceed 64 MB"):
        expect(client.call("GET", name), None)
        expect(subscriber.call("PING"), [b"pong", b""])
    else:
        expect(reply, 1)
        # A message that was sent precedes the reply to PING.
        expect(subscriber.call("PING"), [b"message", f"{name}:{count}".encode(), message])


def publish_small(job: Job) -> None:
    """A script publishes 1 KB to each of 20,000 channels."""
    publish(job, "notice", KB)


def publish_large(job: Job) -> None:
    """A script publishes 100 KB to each of 20,000 channels."""
    publish(job, "report", 100 * KB)


def client_names(job: Job) -> None:
    """80 clients each take a name of 15 MB."""
    name, clients = b"n" * (15 * MB), [job.connect() for _ in range(job.size(80))]
    data = request([["CLIENT", "SETNAME", name]])
    with job.measured():
        replies = [client.exchange(data, 1)[0] for client in clients]
    for client, reply in zip(clients, replies, strict=True):
        expect([reply, client.call("CLIENT", "GETNAME")], [reply, None] if job.is_refused(reply, NO_MEMORY) else [b"OK", name])


def lua_memory(job: Job) -> None:
    """40 clients each run a script that holds 40 MB."""
    script = "local t, s = {}, string.rep('x', 1e5) for i = 1, 400 do t[i] = s .. i end return redis.call('INCR', KEYS[1])"
    keys = {job.connect(): key for key in job.keys("lua", 40)}
    replies = together(job, list(keys), lambda client: client.call("EVAL", script, 1, keys[client]))
    for (client, key), reply in zip(keys.items(), replies, strict=True):
        expect([reply, client.call("GET", key)], [reply, None] if job.is_refused(reply, NO_MEMORY) else [1, b"1"])


def pipeline_rows(job: Job) -> None:
    """A pipeline of 600,000 HSETs and HGETs of 200 bytes, written before anything is read."""
    keys = job.keys("entity", 300_000)
    commands = [command for key in keys for command in (["HSET", key, "f", value(key, 200)], ["HGET", key, "f"])]
    expect(job.timed(job.connect(), commands), [reply for key in keys for reply in (1, value(key, 200))])


def pipeline_gigabyte(job: Job) -> None:
    """A pipeline of 1 GB of SETs and GETs of 100 KB, written before anything is read."""
    client, page, numbers = job.connect(), value("blob", 100 * KB), range(job.size(10_000))
    with job.measured():
        for number in numbers:
            client.send(request([["SET", f"blob:{number % 100}", b"%d%s" % (number, page)], ["GET", f"blob:{number % 100}"]]))
        for number in numbers:
            expect([client.read(), client.read()], [b"OK", b"%d%s" % (number, page)])


def large_rename(job: Job) -> None:
    """MULTI replaces a key by a hash of 100 MB."""
    client, numbers = job.connect(), range(job.size(ELEMENTS))
    expect(client.call("HSET", "catalogue", "old", 1), 1)
    expect(job.timed(client, multi([["DEL", "catalogue"], ["RENAME", "catalogue:new", "catalogue"]]))[-1], [1, b"OK"])
    expect([client.call("HLEN", "catalogue"), client.call("EXISTS", "catalogue:new")], [len(numbers), 0])
    expect(client.call("HMGET", "catalogue", *numbers[::997]), [value(number, KB) for number in numbers[::997]])


def large_union(job: Job) -> None:
    """ZUNIONSTORE of a sorted set of 100 MB and a small one."""
    client, numbers = job.connect(), range(job.size(ELEMENTS))
    expect(client.call("ZADD", "late", len(numbers), "late"), 1)
    expect(job.timed(client, [["ZUNIONSTORE", "union", 2, "events", "late"]]), [len(numbers) + 1])
    expect([client.call("ZRANK", "union", value(number, KB)) for number in numbers[::997]], list(numbers[::997]))


def large_range_delete(job: Job) -> None:
    """ZREMRANGEBYSCORE of nine tenths of that sorted set."""
    client, numbers = job.connect(), range(job.size(ELEMENTS))
    kept = numbers[len(numbers) * 9 // 10 :]
    expect(job.timed(client, [["ZREMRANGEBYSCORE", "events", 0, f"({kept[0]}"]]), [len(numbers) - len(kept)])
    expect([client.call("ZRANK", "events", value(number, KB)) for number in kept[::97]], list(range(len(kept))[::97]))
    expect([client.call("ZCARD", "events"), client.call("ZSCORE", "events", value(0, KB))], [len(kept), None])


def large_copy(job: Job) -> None:
    """COPY of a list of 100 MB."""
    client, numbers = job.connect(), range(job.size(ELEMENTS))
    expect(job.timed(client, [["COPY", "log", "log:copy"]]), [1])
    expect([client.call("LINDEX", "log:copy", number) for number in numbers[::997]], [value(number, KB) for number in numbers[::997]])
    expect([client.call("LLEN", "log:copy"), client.call("DEL", "log:copy")], [len(numbers), 1])


def large_trim(job: Job) -> None:
    """LTRIM of three quarters of that list."""
    client, numbers = job.connect(), range(job.size(ELEMENTS))
    kept = numbers[len(numbers) * 3 // 4 :]
    expect(job.timed(client, [["LTRIM", "log", kept[0], -1]]), [b"OK"])
    expect([client.call("LINDEX", "log", index) for index in range(len(kept))[::97]], [value(number, KB) for number in kept[::97]])
    expect(client.call("LLEN", "log"), len(kept))


def long_value(job: Job) -> bytes:
    """100 MB, and at a larger scale no more than Redis allows."""
    return value("long", min(job.size(100 * MB), 512 << 20))


def large_string(job: Job) -> None:
    """SET and GET of 100 MB."""
    body = long_value(job)
    expect(job.timed(job.connect(), [["SET", "model", body], ["GET", "model"]]) == [b"OK", body], True)


def large_field(job: Job) -> None:
    """HSET and HGET of a field of 100 MB."""
    body = long_value(job)
    expect(job.timed(job.connect(), [["HSET", "models", "new", body], ["HGET", "models", "new"]]) == [1, body], True)


def hset_bursts(job: Job) -> None:
    """With a node down, 56 clients each send three HSETs of 1 MB through a node that does not lead the key."""
    cluster, body, keys = job.cluster, value("body", MB), {}
    names = (f"body:{number}" for number in itertools.count())
    for node in itertools.islice(itertools.cycle(cluster.nodes), job.size(56)):
        forwarded = (key for key in names if cluster.replicas(key)[0] in set(cluster.nodes) - {node})
        keys[job.connect(node)] = list(itertools.islice(forwarded, 3))
    expect(together(job, list(keys), lambda client: [client.call("HSET", key, "body", body) for key in keys[client]]), [[1] * 3] * len(keys))
    for client, written in keys.items():
        expect(client.call("HGET", written[-1], "body"), body)


def slow_links(job: Job) -> None:
    """With a node down, a script writes 40 MB over links of 150 Mbit/s."""
    client, keys, body = job.connect(), job.keys("sent", 40), value("sent", MB)
    script = "for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1]) end return 1"
    with job.cluster.slow_links(150):
        expect(job.timed(client, [["EVAL", script, len(keys), *keys, body]]), [1])
    expect([client.call("GET", key) for key in keys], [body] * len(keys))


@dataclasses.dataclass(frozen=True)
class Case:
    """A heavy request, and what it needs. Only one that has `data` can be cold."""

    run: Callable[[Job], None]
    data: Callable[[Job], None] | None = None
    has_node_down: bool = False
    # It uses up the cores, so the bystander's longest call is only reported.
    saturates: bool = False

    @property
    def name(self) -> str:
        """Its name on the command line."""
        return self.run.__name__.replace("_", "-")


# They run in this order and share their data, so a case that changes or deletes it follows those that read it.
CASES = [
    Case(nothing),
    Case(hash_multi, store_hash),
    Case(script_pops, store_queue),
    Case(quick_scripts),
    Case(one_slow_script),
    Case(script_ids),
    Case(long_script),
    Case(rows_multi, store_rows),
    Case(pages_exists, store_pages),
    Case(pages_mget, store_pages),
    Case(slow_readers, store_pages),
    Case(pages_expire, store_pages),
    Case(pages_unlink, store_pages),
    Case(script_scan, store_small_keys),
    Case(crowd_keys, store_small_keys),
    Case(many_mget, store_small_keys),
    Case(many_mset, store_small_keys),
    Case(many_del, store_small_keys),
    Case(crowd_get, store_large_values),
    Case(crowd_mget, store_large_values),
    Case(crowd_hmget, store_large_values),
    Case(crowd_multi, store_large_values, saturates=True),
    Case(repeated_field, store_large_values),
    Case(publish_small),
    Case(publish_large),
    Case(client_names),
    Case(lua_memory),
    Case(crowd_set, saturates=True),
    Case(slow_uploads),
    Case(open_blocks),
    Case(pipeline_rows),
    Case(pipeline_gigabyte, saturates=True),
    Case(large_rename, store_catalogue),
    Case(large_union, store_events),
    Case(large_range_delete, store_events),
    Case(large_copy, store_log),
    Case(large_trim, store_log),
    Case(large_string),
    Case(large_field),
    Case(hset_bursts, has_node_down=True),
    Case(slow_links, has_node_down=True),
]
