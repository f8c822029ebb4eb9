"""What applications are built on: the locks of redis-py and django-redis, the rate limiters of `limits`, Redlock.

Usage: applications.py PORT CLUSTER_PORT, with a Python that has these libraries. Each does its main job, by its own scripts.
The examples of docs/clients.md run too.
"""

import pathlib
import re
import subprocess
import sys
import threading
import time

import django
import limits
import redis
from django.conf import settings
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter, RateLimiter, SlidingWindowCounterRateLimiter
from redis.exceptions import LockError, LockNotOwnedError

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from harness.report import Report, exit_with, expect, expect_raises

HERE = pathlib.Path(__file__).resolve().parent
PORT = int(sys.argv[1])
URL = f"redis://127.0.0.1:{PORT}"
WORKERS, TURNS = 4, 10
PAGE = HERE.parents[1] / "docs" / "clients.md"
EXAMPLE = re.compile(r"^```(\w+)\n(.*?)^```", re.DOTALL | re.MULTILINE)
PRINTS = re.compile(r"(?:#|//) prints (.*)")
INTERPRETERS = {"python": [sys.executable, "-"], "js": ["node", "--input-type=module"]}
# The ports of `annulus local`, which the examples use.
LOCAL_PORT = re.compile(r"\b(?:6379|6380|6381)\b")


def locks(client: redis.Redis) -> None:
    """A lock is had by one, can be made to last, and is released by its holder alone."""
    mine, other = (client.lock("lock", timeout=30, blocking_timeout=0.05) for _ in range(2))
    expect(mine.acquire(), True)
    expect(other.acquire(), False)
    expect(mine.owned(), True)
    expect(mine.extend(60), True)
    expect(client.pttl("lock") > 80_000, True)
    expect(mine.reacquire(), True)
    # The clocks of two nodes may differ by a millisecond.
    expect(client.pttl("lock") <= 30_010, True)
    expect_raises(LockError, "unlocked", other.release)
    for release_or_extend in (other.release, lambda: other.extend(10)):
        other.local.token = b"not the one"
        expect_raises(LockNotOwnedError, "no longer owned", release_or_extend)
    mine.release()
    expect(other.acquire(), True)
    other.release()


def turns(client: redis.Redis) -> None:
    """What is read and written under a lock is lost by nobody."""
    client.set("count", 0)

    def work() -> None:
        for _ in range(TURNS):
            with client.lock("turn", timeout=30, sleep=0.001):
                client.set("count", int(client.get("count")) + 1)

    workers = [threading.Thread(target=work) for _ in range(WORKERS)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    expect(client.get("count"), b"%d" % (WORKERS * TURNS))


def limited(kind: type[RateLimiter]) -> None:
    """As many hits as are allowed, then none, for each user by himself."""
    storage = storage_from_string(URL)
    limiter, rate = kind(storage), limits.parse("3/hour")
    expect([limiter.hit(rate, "user") for _ in range(5)], [True, True, True, False, False])
    expect(limiter.test(rate, "user"), False)
    expect(limiter.hit(rate, "other"), True)
    expect(limiter.get_window_stats(rate, "other").remaining, 2)
    limiter.clear(rate, "user")
    expect(limiter.hit(rate, "user"), True)


def cached() -> None:
    """Django's cache: values, counters, what has a pattern, and its locks."""
    backend = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}
    settings.configure(CACHES={"default": backend})
    django.setup()
    from django.core.cache import cache  # noqa: PLC0415, it reads the settings

    cache.set("page", {"title": "a"}, timeout=60)
    expect(cache.get("page"), {"title": "a"})
    expect(cache.add("page", 1), False)
    cache.set("visits", 1)
    expect(cache.incr("visits", 2), 3)
    expect(cache.decr("visits"), 2)
    expect_raises(ValueError, "not found", cache.incr, "none")
    cache.set_many({"menu:1": 1, "menu:2": 2})
    expect(cache.delete_pattern("menu:*"), 2)
    expect(cache.get_many(["menu:1", "visits"]), {"visits": 2})
    with cache.lock("job", timeout=30):
        expect(cache.lock("job", timeout=30, blocking_timeout=0.05).acquire(), False)
    expect(cache.lock("job", timeout=30, blocking_timeout=0.05).acquire(), True)


def by_hand(client: redis.Redis) -> None:
    """A script of one's own, known by its SHA-1 and sent again when it is not."""
    script = client.register_script("return redis.call('incrby', KEYS[1], ARGV[1])")
    client.delete("sum")
    expect(script(["sum"], [5]), 5)
    client.script_flush()
    expect(script(["sum"], [5]), 10)
    with client.pipeline() as pipeline:
        script(["sum"], [1], pipeline)
        pipeline.get("sum")
        expect(pipeline.execute(), [11, b"11"])


def run_example(language: str, source: str, ports: list[int]) -> None:
    """Runs an example on these nodes. It must print what its comments say."""
    program = LOCAL_PORT.sub(lambda port: str(ports[(int(port[0]) - 6379) % len(ports)]), source)
    done = subprocess.run(INTERPRETERS[language], input=program, cwd=HERE, capture_output=True, text=True, timeout=60, check=False)
    if done.returncode:
        raise AssertionError(f"ended with {done.returncode}: {done.stderr[-1000:]}")
    expect(done.stdout.splitlines(), PRINTS.findall(source), "the output")


def run_examples(client: redis.Redis, report: Report) -> None:
    """Runs every fenced block of the page."""
    ports = [int(address.rpartition(":")[2]) for address in client.cluster("NODES")]
    examples = EXAMPLE.findall(PAGE.read_text())
    report.run(f"{PAGE.name} has examples in each language", expect, {language for language, _ in examples}, set(INTERPRETERS))
    for language, source in examples:
        report.run(f"{PAGE.name}: {source.splitlines()[0]}", run_example, language, source, ports)


def main() -> None:
    """Runs every library on an empty server."""
    report = Report()
    client = redis.Redis(port=PORT)
    client.flushall()
    begun = time.monotonic()
    report.run("redis-py: a lock", locks, client)
    report.run("redis-py: workers take turns", turns, client)
    report.run("redis-py: registered scripts", by_hand, client)
    report.run("limits: fixed window", limited, FixedWindowRateLimiter)
    client.flushall()
    report.run("limits: sliding window", limited, SlidingWindowCounterRateLimiter)
    report.run("django-redis", cached)
    report.run_program("redlock", ["node", HERE / "redlock.mjs", PORT], 30)
    # No Redis is a cluster and its own Sentinel at once.
    if "annulus_version" in client.info("server"):
        run_examples(client, report)
    print(f"{time.monotonic() - begun:.1f} s")
    exit_with(report)


if __name__ == "__main__":
    main()
