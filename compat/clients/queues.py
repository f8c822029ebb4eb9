"""Job queues in Python, each with a worker and a producer: Celery, RQ, Dramatiq, Huey; and the channels of Django.

Usage: queues.py PORT CLUSTER_PORT, with a Python that has these libraries. All use database 0 and their default key names.
"""

import asyncio
import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator

import dramatiq
import redis
import rq
from celery import Celery, chord, group
from celery.exceptions import TimeoutError as NotDone
from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer
from dramatiq.brokers.redis import MAINTENANCE_SCALE, RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend
from huey import RedisHuey
from huey.consumer import Consumer

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from harness.report import Report, exit_with, expect, expect_raises

HERE = pathlib.Path(__file__).resolve().parent
PORT = int(os.environ.get("QUEUES_PORT") or sys.argv[1])
URL = f"redis://127.0.0.1:{PORT}"
PATIENCE = 60

app = Celery("queues", broker=URL, backend=URL)
app.conf.update(broker_connection_retry_on_startup=True, worker_hijack_root_logger=False, result_expires=600)


@app.task
def add(one: int, other: int) -> int:
    """A job of Celery."""
    return one + other


@app.task(bind=True, max_retries=3)
def stubborn(self: Celery.Task) -> int:
    """Fails twice before it is done."""
    if self.request.retries < 2:
        raise self.retry(countdown=0)
    return self.request.retries


@app.task
def total(numbers: list[int]) -> int:
    """What a group of jobs makes together."""
    return sum(numbers)


def double(number: int) -> int:
    """A job of RQ."""
    return 2 * number


def fail() -> None:
    """A job of RQ that cannot be done."""
    raise ValueError("as it should")


@contextlib.contextmanager
def worker(*command: str | pathlib.Path) -> Iterator[None]:
    """Runs a worker until the block ends; what it said is shown if the block fails."""
    with tempfile.TemporaryFile("w+") as log:
        environment = {**os.environ, "QUEUES_PORT": str(PORT), "PYTHONPATH": str(HERE)}
        process = subprocess.Popen(command, stdout=log, stderr=log, env=environment, cwd=HERE)
        try:
            yield
        except BaseException:
            log.seek(0)
            print(log.read()[-4000:], file=sys.stderr)
            raise
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(PATIENCE)


def eventually(look: Callable[[], object], wanted: object) -> None:
    """Looks again and again until it sees what is wanted."""
    deadline = time.monotonic() + PATIENCE
    while (seen := look()) != wanted:
        if time.monotonic() > deadline:
            raise AssertionError(f"{seen!r} instead of {wanted!r} after {PATIENCE} s")
        time.sleep(0.02)


def celery() -> None:
    """Jobs, groups, chords, retries, jobs for later, and what a worker is told by broadcast."""
    command = [pathlib.Path(sys.executable).with_name("celery"), "-A", "queues", "worker", "--concurrency=2", "--pool=threads", "--loglevel=INFO"]
    with worker(*command):
        expect(add.delay(2, 3).get(timeout=PATIENCE), 5)
        expect(group(add.s(number, 1) for number in range(20)).apply_async().get(timeout=PATIENCE), list(range(1, 21)))
        expect(chord((add.s(number, number) for number in range(5)), total.s()).apply_async().get(timeout=PATIENCE), 20)
        expect(stubborn.delay().get(timeout=PATIENCE), 2)
        later = add.apply_async((1, 1), countdown=2)
        expect_raises(NotDone, "timed out", lambda: later.get(timeout=0.2))
        expect(later.get(timeout=PATIENCE), 2)
        expect([list(answer.values()) for answer in app.control.ping(timeout=5, limit=1)], [[{"ok": "pong"}]])


def work_off() -> None:
    """Jobs of RQ: done, failed and for later; and a worker that is told to stop by a message."""
    client = redis.Redis(port=PORT)
    queue = rq.Queue("jobs", connection=client)
    with worker(pathlib.Path(sys.executable).with_name("rq"), "worker", "--url", URL, "--with-scheduler", "jobs"):
        jobs = [queue.enqueue("queues.double", number) for number in range(10)]
        last = queue.enqueue("queues.double", 50, depends_on=jobs)
        eventually(lambda: last.return_value(refresh=True), 100)
        expect([job.return_value() for job in jobs], [2 * number for number in range(10)])
        failed = queue.enqueue("queues.fail")
        eventually(lambda: failed.get_status(refresh=True), "failed")
        eventually(lambda: failed.id in queue.failed_job_registry.get_job_ids(), True)
        [busy] = rq.Worker.all(connection=client)
        rq.command.send_shutdown_command(client, busy.name)
        eventually(lambda: rq.Worker.all(connection=client), [])


def act() -> None:
    """Actors of Dramatiq: results, and messages for later."""
    broker = RedisBroker(url=URL)
    broker.add_middleware(Results(backend=RedisBackend(url=URL)))
    dramatiq.set_broker(broker)
    actor = dramatiq.actor(double, store_results=True)
    staff = dramatiq.Worker(broker, worker_timeout=100)
    staff.start()
    try:
        sent = [actor.send(number) for number in range(20)]
        expect([message.get_result(block=True, timeout=PATIENCE * 1000) for message in sent], [2 * number for number in range(20)])
        expect(actor.send_with_options(args=(50,), delay=200).get_result(block=True, timeout=PATIENCE * 1000), 100)
    finally:
        staff.stop()


def recover_messages() -> None:
    """A worker of Dramatiq fetches messages and is never heard of again. Another finds them, by a script that calls KEYS."""
    dead = RedisBroker(url=URL)
    done: set[int] = set()
    actor = dramatiq.actor(done.add, actor_name="remember", queue_name="recovered", broker=dead)
    for number in range(5):
        actor.send(number)
    expect(len(dead.do_fetch("recovered", 5)), 5, "fetched messages")
    # By default a worker counts as dead after a minute, and one call in a thousand looks for dead workers.
    broker = RedisBroker(url=URL, heartbeat_timeout=500, maintenance_chance=MAINTENANCE_SCALE)
    dramatiq.actor(done.add, actor_name="remember", queue_name="recovered", broker=broker)
    staff = dramatiq.Worker(broker, worker_timeout=100)
    staff.start()
    try:
        eventually(done.copy, set(range(5)))
        eventually(lambda: broker.client.zscore("dramatiq:__heartbeats__", dead.broker_id), None)
    finally:
        staff.stop()


def huey() -> None:
    """Tasks of Huey: results, and one for later."""
    queue = RedisHuey("huey", url=URL)
    task = queue.task()(double)
    consumer = Consumer(queue, workers=2, initial_delay=0.02, scheduler_interval=1)
    consumer.start()
    try:
        expect([task(number).get(blocking=True, timeout=PATIENCE) for number in range(5)], [0, 2, 4, 6, 8])
        expect(task.schedule((50,), delay=1).get(blocking=True, timeout=PATIENCE), 100)
    finally:
        consumer.stop(graceful=False)


async def channels(kind: type) -> None:
    """What one process says to a group, or to a channel, another one hears."""
    one, other = (kind(hosts=[URL]) for _ in range(2))
    names = [await one.new_channel(), await other.new_channel()]
    await one.group_add("group", names[0])
    await other.group_add("group", names[1])
    await one.group_send("group", {"type": "all"})
    await one.send(names[1], {"type": "only"})
    for layer, name, wanted in [(one, names[0], "all"), (other, names[1], "all"), (other, names[1], "only")]:
        expect((await asyncio.wait_for(layer.receive(name), PATIENCE))["type"], wanted)


def main() -> None:
    """Runs every library on an empty server."""
    report = Report()
    redis.Redis(port=PORT).flushall()
    report.run("celery: a producer and a worker", celery)
    report.run("rq: a producer and a worker", work_off)
    report.run("dramatiq: actors", act)
    report.run("dramatiq: the messages of a dead worker are recovered", recover_messages)
    report.run("huey: tasks", huey)
    for kind in (RedisChannelLayer, RedisPubSubChannelLayer):
        report.run(f"channels_redis: {kind.__name__}", lambda kind=kind: asyncio.run(channels(kind)))
    exit_with(report)


if __name__ == "__main__":
    main()
