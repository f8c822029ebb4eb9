"""Scenarios with several blocked clients: who is served, from which key, and who gets an error.

A scenario is played on Redis first, which shows after which step each blocked client gets its reply. The server under test is
then given the time to send the same replies before the next step, so no result depends on speed. Clients that are still blocked
at the end are released with CLIENT UNBLOCK.
"""

import contextlib
import dataclasses
import random as randomness
import re
import select
import shlex
import time

from harness.report import Report, short
from harness.resp import Connection, encode
from sequences.changes import Changes, DivergedError

REPLY_SECONDS = 20
# Longer than the TTL of a scenario and than two polls of a cluster: a wrong reply has the time to come.
PAUSE_SECONDS = 0.12
BLOCK, WRITE, RELEASE, PAUSE = "block", "write", "release", "pause"
# The DUMP of the string "x".
DUMP = bytes.fromhex("0001780a002280865fbde848d0")

# Each blocking command on KEY, with a write that serves it.
PUSH, ZADD, XADD = "RPUSH KEY a b", "ZADD KEY 1 a 2 b", "XADD KEY 9-* f v"
COMMANDS = [
    ("BLPOP KEY 0", PUSH), ("BRPOP KEY 0", PUSH), ("BLMPOP 0 1 KEY LEFT COUNT 2", PUSH), ("BLMOVE KEY KEY:to LEFT RIGHT 0", PUSH),
    ("BRPOPLPUSH KEY KEY:to 0", PUSH), ("BZPOPMIN KEY 0", ZADD), ("BZPOPMAX KEY 0", ZADD), ("BZMPOP 0 1 KEY MIN", ZADD),
    ("XREAD BLOCK 0 STREAMS KEY $", XADD), ("XREADGROUP GROUP g c BLOCK 0 STREAMS KEY >", XADD),
]
# What happens to KEY meanwhile. FILL is the write that serves the client; the commands of one line run as a transaction.
CHANGES = [
    ["DEL KEY"], ["UNLINK KEY"], ["PEXPIRE KEY 30", PAUSE, "EXISTS KEY"], ["PEXPIREAT KEY 1"], ["EXPIRE KEY 1000", "PERSIST KEY"],
    ["FLUSHDB"], ["FLUSHALL"], ["SELECT 1; FLUSHDB; SELECT 0"], ["RENAME KEY KEY:other"], ["RENAME KEY elsewhere"],
    ["SET KEY x"], ["MSET KEY x KEY:other y"], ["RESTORE KEY 0 DUMP REPLACE"],
    ["SET KEY:other x", "RENAME KEY:other KEY"], ["SET elsewhere x", "RENAME elsewhere KEY"], ["RPUSH KEY:other x", "RENAME KEY:other KEY"],
    ["XADD KEY:other 5 f v", "RENAME KEY:other KEY"], ["HSET KEY:other f v", "COPY KEY:other KEY REPLACE"],
    ["SADD KEY:other x", "SUNIONSTORE KEY KEY:other"], ["SINTERSTORE KEY KEY:none"], ["ZADD KEY:other 1 x", "ZUNIONSTORE KEY 1 KEY:other"],
    ["ZRANGESTORE KEY KEY:none 0 -1"], ["RPUSH KEY:other 2 1", "SORT KEY:other STORE KEY"], ["SET KEY:other x", "BITOP NOT KEY KEY:other"],
    ["XGROUP DESTROY KEY g"], ["XGROUP DELCONSUMER KEY g c", "XTRIM KEY MAXLEN 0"], ["DEL KEY; XGROUP CREATE KEY g $ MKSTREAM"],
    ["FILL; DEL KEY"], ["FILL; SET KEY x"], ["FILL; DEL KEY; RPUSH KEY x"], ["DEL KEY; FILL"], ["SET KEY:to x", "FILL"],
    ["EVAL \"redis.call('del', KEYS[1])\" 1 KEY"], ["EVAL \"redis.call('set', KEYS[1], 'x')\" 1 KEY"],
    ["FILL; KEYS none"], ["FILL; FLUSHALL"], ["EVAL \"redis.call('flushdb')\" 0"],
]
# For each type: the command that pops several elements, its directions, and the commands that pop one.
POPS = {"list": ("BLMPOP", ["LEFT", "RIGHT"], ["BLPOP", "BRPOP"]), "zset": ("BZMPOP", ["MIN", "MAX"], ["BZPOPMIN", "BZPOPMAX"])}


@dataclasses.dataclass(frozen=True)
class Step:
    """A command of a new client, a write, the release of the client that step `text` has blocked, or a pause."""

    action: str
    text: str = ""


def change_scenario(change: list[str]) -> list[Step]:
    """Blocks each command on a key of its own, changes these keys, and then offers the clients something to take."""
    def on_each_key(action: str, line: str) -> list[Step]:
        if line == PAUSE:
            return [Step(PAUSE)]
        lines = (line.replace("COMMAND", command).replace("FILL", fill) for command, fill in COMMANDS)
        return [Step(action, text) for text in dict.fromkeys(re.sub(r"\bKEY\b", f"key{number}", line) for number, line in enumerate(lines))]

    streams = [f"key{number}" for number, (_, fill) in enumerate(COMMANDS) if fill == XADD]
    steps = [Step(WRITE, f"XADD {key} 1 f v; XGROUP CREATE {key} g $") for key in streams] + on_each_key(BLOCK, "COMMAND")
    steps += [step for line in change for step in on_each_key(WRITE, line)]
    return [*steps, Step(PAUSE), *on_each_key(WRITE, "DEL KEY; FILL")]


class Generator:
    """Makes the random scenario of a seed: clients that block on overlapping keys, and transactions that fill several of them."""

    def __init__(self, seed: int, *, fills_several: bool) -> None:
        self.fills_several = fills_several
        self.random = randomness.Random(f"blocked {seed}")
        self.kind = self.random.choice(["list", "zset", "stream"])
        self.keys = ["a", "b", "c"]
        self.elements = 0
        self.has_moved = False

    def scenario(self) -> list[Step]:
        """A few rounds of blocking and writing, then a look at what is left."""
        random, steps = self.random, []
        for _ in range(4):
            if self.kind == "stream":
                steps += [Step(WRITE, f"XGROUP CREATE {key} {group} $ MKSTREAM") for key in self.keys for group in "gh"]
            steps += [Step(BLOCK, self.command()) for _ in range(random.randint(2, 5))]
            if random.random() < 0.2:
                steps.append(Step(RELEASE, str(len(steps) - 2)))
            writes = [self.write() for _ in range(random.randint(1, 4))]
            steps += [Step(WRITE, text) for text in (["; ".join(writes)] if self.fills_several else writes)]
        look = {"list": "LRANGE {} 0 -1", "zset": "ZRANGE {} 0 -1", "stream": "XPENDING {} g"}[self.kind]
        return steps + [Step(WRITE, look.format(key)) for key in [*self.keys, "moved"]]

    def command(self) -> str:
        """A blocking command on some of the keys."""
        random = self.random
        keys = random.sample([*self.keys, "moved"] if self.kind == "list" and self.fills_several else self.keys, random.randint(1, 3))
        names, count = " ".join(keys), random.choice(["", "COUNT 2", "COUNT 3"])
        if self.kind == "stream":
            if random.random() < 0.3:
                return f"XREAD {count} BLOCK 0 STREAMS {names}{' $' * len(keys)}"
            return f"XREADGROUP GROUP {random.choice('ggh')} c{random.randint(0, 9)} COUNT {random.randint(1, 2)} BLOCK 0 STREAMS {names}{' >' * len(keys)}"
        if self.kind == "list" and not self.has_moved and random.random() < 0.15:
            self.has_moved = True
            return f"BLMOVE {random.choice(self.keys)} moved LEFT RIGHT 0"
        several, ends, single = POPS[self.kind]
        return f"{several} 0 {len(keys)} {names} {random.choice(ends)} {count}" if random.random() < 0.7 else f"{random.choice(single)} {names} 0"

    def write(self) -> str:
        """Mostly new elements at a key."""
        key, roll = self.random.choice(self.keys), self.random.random()
        if roll < 0.1:
            return f"XGROUP DESTROY {key} g" if self.kind == "stream" and roll < 0.05 else f"DEL {key}"
        new = range(self.elements + 1, self.elements + self.random.randint(2, 4))
        self.elements = new[-1]
        add = {"list": "RPUSH {0} e{1}", "zset": "ZADD {0} {1} e{1}", "stream": "XADD {0} {1} f v"}[self.kind]
        return "; ".join(add.format(key, number) for number in new)


@dataclasses.dataclass
class Transcript:
    """The reply to each step, and for a blocking command the step after which it came."""

    replies: dict[int, bytes] = dataclasses.field(default_factory=dict)
    served_after: dict[int, int] = dataclasses.field(default_factory=dict)


class ScenarioRunner:
    """A scenario on one server. Clients block at `port`; writes go to `write_port`, another node if there is one."""

    def __init__(self, port: int, write_port: int, stack: contextlib.ExitStack) -> None:
        self.stack, self.port = stack, port
        self.admin, self.writer = self.connect(port), self.connect(write_port)
        # Quicker than FLUSHALL, on which a cluster has to agree.
        self.writer.call("DEL", "none", *(key for _, key in self.writer.call("KEYS", "*")[1]))
        # Client ids and connections that await a reply, by the step that has blocked them.
        self.waiting: dict[int, tuple[int, Connection]] = {}

    def connect(self, port: int) -> Connection:
        """A connection that is closed with the scenario."""
        return self.stack.enter_context(contextlib.closing(Connection(port, REPLY_SECONDS)))

    def run(self, index: int, step: Step) -> dict[int, bytes]:
        """Carries out a step; returns the reply of a write."""
        if step.action == BLOCK:
            self.block(index, step.text)
        elif step.action == PAUSE:
            time.sleep(PAUSE_SECONDS)
        elif step.action == RELEASE and int(step.text) in self.waiting:
            self.admin.call("CLIENT", "UNBLOCK", self.waiting[int(step.text)][0])
        elif step.action == WRITE:
            lines = step.text.split("; ")
            lines = ["MULTI", *lines, "EXEC"] if len(lines) > 1 else lines
            self.writer.send(b"".join(map(request, lines)))
            return {index: b"".join(self.writer.read()[0] for _ in lines)}
        return {}

    def block(self, index: int, line: str) -> None:
        """Sends a command on a new connection, every third one in RESP3, and waits until it is blocked or answered."""
        client = self.connect(self.port)
        if index % 3 == 0:
            client.call("HELLO", "3")
        number = client.call("CLIENT", "ID")[1]
        self.waiting[index] = number, client
        client.send(request(line))
        deadline = time.monotonic() + REPLY_SECONDS
        while number not in self.blocked() and not select.select([client.stream], [], [], 0.001)[0]:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{line} is neither blocked nor answered")

    def blocked(self) -> set[int]:
        """The ids of the clients that the server lists as blocked."""
        return set(map(int, re.findall(rb"^id=(\d+) .* flags=\w*b", self.admin.call("CLIENT", "LIST")[1], re.MULTILINE)))

    def receive(self, indexes: list[int]) -> dict[int, bytes]:
        """Reads the replies of some blocked clients."""
        return {index: self.waiting.pop(index)[1].read()[0] for index in indexes}

    def receive_any(self) -> dict[int, bytes]:
        """Reads the next replies that come; none if the time is over."""
        readable = select.select([client.stream for _, client in self.waiting.values()], [], [], REPLY_SECONDS)[0]
        return self.receive([index for index, (_, client) in self.waiting.items() if client.stream in readable])


def request(line: str) -> bytes:
    """The bytes of a command."""
    return encode([DUMP if word == "DUMP" else word.encode() for word in shlex.split(line)])


def record(port: int, steps: list[Step]) -> Transcript:
    """Plays steps on Redis, which serves blocked clients before it reads the next command."""
    transcript = Transcript()
    with contextlib.ExitStack() as stack:
        playing = ScenarioRunner(port, port, stack)
        for index, step in enumerate(steps):
            transcript.replies |= playing.run(index, step)
            blocked = playing.blocked()
            served = playing.receive([client for client, (number, _) in playing.waiting.items() if number not in blocked])
            transcript.replies |= served
            transcript.served_after |= dict.fromkeys(served, index)
    return transcript


def replay(ports: tuple[int, int], steps: list[Step], expected: Transcript, changes: Changes) -> str | None:
    """Plays steps on the server under test; returns its first difference from the transcript."""
    with contextlib.suppress(DivergedError), contextlib.ExitStack() as stack:
        playing = ScenarioRunner(*ports, stack)
        for index, step in enumerate(steps):
            replies = playing.run(index, step)
            while True:
                wrong = [other for other, reply in replies.items() if reply != changes.undo(f"blocked {steps[other].text}", expected.replies[other], reply)]
                due = [client for client in playing.waiting if expected.served_after[client] <= index]
                if wrong or not due:
                    break
                replies = playing.receive_any() or {due[0]: b"no reply"}
            if wrong:
                first = wrong[0]
                return f"after step {index}, step {first} ({steps[first].text}): redis {short(expected.replies[first])}, annulus {short(replies[first])}"
    return None


def compare(reference: int, ports: tuple[int, int], scenario: list[Step], changes: Changes) -> str | None:
    """Plays a scenario on both servers; prints it if they differ, and returns the difference."""
    steps = scenario + [Step(RELEASE, str(index)) for index, step in enumerate(scenario) if step.action == BLOCK]
    difference = replay(ports, steps, record(reference, steps), changes)
    if difference is not None:
        print("\n".join(f"  {index} {step.action} {step.text}" for index, step in enumerate(scenario)), flush=True)
    return difference


def other_node(port: int) -> int:
    """The port of another node of the cluster; `port` if there is none."""
    with contextlib.closing(Connection(port)) as admin:
        ports = map(int, re.findall(rb":(\d+)@", admin.call("CLUSTER", "NODES")[1]))
    return next((other for other in ports if other != port), port)


def run_changes(reference: int, port: int, report: Report, changes: Changes) -> None:
    """Compares every blocking command under every change of its key; one check for each change."""
    ports = port, other_node(port)
    for change in CHANGES:
        report.record(f"blocked clients and {', '.join(change)}", compare(reference, ports, change_scenario(change), changes))


def run_seeds(reference: int, port: int, seeds: range, report: Report, changes: Changes) -> None:
    """Compares the random scenarios of some seeds, up to the first that differs. Only one node serves keys in Redis's order."""
    scenarios = {seed: Generator(seed, fills_several=not changes.skips(b"case several keys filled at once")).scenario() for seed in seeds}
    differences = (f"seed {seed}: {difference}" for seed in seeds if (difference := compare(reference, (port, port), scenarios[seed], changes)))
    report.record(f"several blocked clients in {len(seeds)} scenarios", next(differences, None))
