"""The producers and workers in Python that compat/jobs runs. Usage: workers.py LIBRARY produce|work|held

Each function imports its own library, because importing all of them in every process takes seconds.
"""

# ruff: noqa: PLC0415

import base64
import contextlib
import json
import os
import pathlib
import signal
import sys
import traceback
from collections.abc import Callable, Iterator

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

HOST, PORT = os.environ["JOBS_HOST"], int(os.environ["JOBS_PORT"])
URL = f"redis://{HOST}:{PORT}/{os.environ['JOBS_DATABASE']}"
USES_DEFAULTS = "JOBS_DEFAULTS" in os.environ
SENTINELS = [("127.0.0.1", int(port)) for port in os.environ.get("JOBS_SENTINELS", "").split(",") if port]


def log(event: str, number: int) -> None:
    """Records an event outside the server under test."""
    with pathlib.Path(os.environ["JOBS_LOG"]).open("a") as file:
        file.write(f"{event} {number}\n")


def job(number: int) -> None:
    """The job of every library."""
    log("done", number)


@contextlib.contextmanager
def logging_errors() -> Iterator[None]:
    """Records an exception, and goes on."""
    try:
        yield
    except Exception:  # each library has its own errors
        traceback.print_exc(limit=0)
        log("error", 0)


def produce(enqueue: Callable[[int], object]) -> None:
    """Queues a job for each number on the input. One that fails is not repeated."""
    for number in map(int, sys.stdin):
        with logging_errors():
            enqueue(number)
            log("queued", number)


def celery(mode: str) -> None:
    """Celery keeps a fetched job in the hash `unacked`, and redelivers it after an hour."""
    from celery import Celery

    app = Celery("workers", broker=URL)
    if SENTINELS:
        app.conf.broker_url = ";".join(f"sentinel://{host}:{port}/{os.environ['JOBS_DATABASE']}" for host, port in SENTINELS)
        app.conf.broker_transport_options = {"master_name": "mymaster", "sentinel_kwargs": {"retry": Retry(NoBackoff(), 0)}}
    task = app.task(job, name="job")
    if mode == "produce":
        produce(task.delay)
    elif mode == "work":
        app.worker_main(["worker", *([f"--hostname={os.getpid()}"] if USES_DEFAULTS else ["--pool=solo", "--without-mingle"])])
    else:
        for entry in redis.Redis.from_url(URL).hvals("unacked"):
            [number], *_ = json.loads(base64.b64decode(json.loads(entry)[0]["body"]))
            log("held", number)


def rq(mode: str) -> None:
    """RQ keeps a fetched job in a list or a registry, and marks it as failed if no worker finishes it."""
    from rq import Queue, SimpleWorker

    queue = Queue(connection=redis.Redis.from_url(URL))
    if mode == "produce":
        produce(lambda number: queue.enqueue("workers.job", number))
    elif mode == "work":
        SimpleWorker([queue], connection=queue.connection).work()
    else:
        for place in (queue.intermediate_queue, queue.started_job_registry, queue.failed_job_registry):
            for held in filter(None, map(queue.fetch_job, place.get_job_ids())):
                log("held", *held.args)


def dramatiq(mode: str) -> None:
    """By default a worker counts as dead after a minute, and one call in a thousand looks for dead workers."""
    from dramatiq import Worker, actor
    from dramatiq.brokers.redis import MAINTENANCE_SCALE, RedisBroker

    broker = RedisBroker(url=URL, heartbeat_timeout=2000, maintenance_chance=MAINTENANCE_SCALE)
    task = actor(job, broker=broker)
    if mode == "produce":
        produce(task.send)
    else:
        Worker(broker).start()
        signal.pause()


def huey(mode: str) -> None:
    """Huey keeps no record of a fetched job."""
    from huey import RedisHuey

    queue = RedisHuey(url=URL)
    task = queue.task()(job)
    if mode == "produce":
        produce(task)
    else:
        queue.create_consumer().run()


def redis_py(mode: str) -> None:
    """A list as a queue, through redis-py's Sentinel client."""
    client = redis.Sentinel(SENTINELS, min_other_sentinels=2).master_for("mymaster")
    if mode == "produce":
        produce(lambda number: client.rpush("redis-py", number))
        return
    while True:
        with contextlib.suppress(redis.RedisError):
            job(int(client.blpop("redis-py")[1]))


def use_keys(client: redis.Redis | redis.RedisCluster, key: str) -> None:
    """Sends each kind of write to keys that are new, and raises unless each has taken effect once."""
    replies = [
        client.set(key, 1), client.incr(key), client.get(key),
        *client.pipeline().incr(key).expire(key, 600).execute(),
        *client.pipeline(transaction=False).set(f"{key}:a", 1).set(f"{key}:b", 1).execute(),
        client.delete(f"{key}:a"),
    ]
    if replies != [True, 2, b"2", 3, True, True, True, 1]:
        raise ValueError(f"the replies for {key} are {replies}")


def redis_py_plain(mode: str) -> None:
    """A list as a queue, with further commands for each job."""
    client = redis.Redis(HOST, PORT)
    if mode == "produce":
        produce(lambda number: (use_keys(client, f"redis-py-plain:{number}"), client.rpush("{celery}redis-py-plain", number)))
        return
    while True:
        with logging_errors():
            if popped := client.blpop("{celery}redis-py-plain", 1):
                job(int(popped[1]))


def redis_py_cluster(mode: str) -> None:
    """The same for the cluster client. Its own node may fail, so it moves each job to a second list."""
    client = redis.RedisCluster(HOST, PORT)
    queue, taken = "{celery}redis-py-cluster", "{celery}redis-py-cluster:taken"
    if mode == "produce":
        produce(lambda number: (use_keys(client, f"redis-py-cluster:{number}"), client.rpush(queue, number)))
    elif mode == "held":
        for number in client.lrange(taken, 0, -1):
            log("held", int(number))
    while mode == "work":
        with logging_errors():
            if number := client.blmove(queue, taken, 1):
                job(int(number))


LIBRARIES = {
    "celery": celery, "rq": rq, "dramatiq": dramatiq, "huey": huey,
    "redis-py": redis_py, "redis-py-plain": redis_py_plain, "redis-py-cluster": redis_py_cluster,
}

if __name__ == "__main__":
    LIBRARIES[sys.argv[1]](sys.argv[2])
