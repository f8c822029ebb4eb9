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
from collections.abc import Callable

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

URL = f"redis://127.0.0.1:{os.environ['JOBS_PORT']}/{os.environ['JOBS_DATABASE']}"
SENTINELS = [("127.0.0.1", int(port)) for port in os.environ.get("JOBS_SENTINELS", "").split(",") if port]


def log(event: str, number: int) -> None:
    """Records an event outside the server under test."""
    with pathlib.Path(os.environ["JOBS_LOG"]).open("a") as file:
        file.write(f"{event} {number}\n")


def job(number: int) -> None:
    """The job of every library."""
    log("done", number)


def produce(enqueue: Callable[[int], object]) -> None:
    """Queues a job for each number on the input. One that fails is not repeated."""
    for number in map(int, sys.stdin):
        try:
            enqueue(number)
        except Exception:  # each library has its own errors
            traceback.print_exc(limit=0)
        else:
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
        app.worker_main(["worker", "--pool=solo", "--without-mingle"])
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


if __name__ == "__main__":
    {"celery": celery, "rq": rq, "dramatiq": dramatiq, "huey": huey, "redis-py": redis_py}[sys.argv[1]](sys.argv[2])
