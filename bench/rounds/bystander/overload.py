"""What a cluster completes under too much load, as a share of its peak rate, and how soon it recovers."""

import contextlib
import dataclasses
import itertools
import signal
import time
from collections.abc import Iterator

from rounds import load
from rounds.bystander import traffic
from rounds.bystander.cluster import Cluster
from rounds.bystander.heavy import Row
from rounds.bystander.traffic import Tally, Traffic

MIN_SHARE = 0.8
# A cluster that completes this share of the offered calls is not overloaded.
KEPT_UP = 0.67
RECOVERY_SECONDS = 2.0
PEAK_CLIENTS = (50, 500)
PEAK_SECONDS = 1.5
# Queues fill before the measurement begins.
RAMP_SECONDS = 2.0
OVERLOAD_SECONDS = 3.0
CROWD = 8000
OFFERED_CLIENTS = 1000
OFFERED_DEPTH = 64
STALL_SECONDS = 0.35
HEAD = (
    "| Case | Peak, calls/s | Completed, calls/s | Share of peak | Errors | Recovers in, s | Share afterwards | Peak, MB | Missed |\n"
    "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |"
)


@dataclasses.dataclass(frozen=True)
class Overload:
    """A kind of call, and how it overloads: `3x` the peak rate is offered, a `crowd` calls, or peers `stall` once at the peak rate."""

    manner: str
    kind: str

    @property
    def name(self) -> str:
        """Its name on the command line."""
        return f"overload-{self.kind.lower()}-{self.manner}"


OVERLOADS = [Overload(manner, kind) for kind in ("SET", "INCR", "MULTI", "pipeline") for manner in ("3x", "crowd")] + [Overload("stall", "SET")]


@contextlib.contextmanager
def calling(cluster: Cluster, kind: str, clients: int, rate: float | None = None) -> Iterator[Traffic]:
    """Clients that are spread over all nodes."""
    targets = [(port, kind) for port in itertools.islice(itertools.cycle(cluster.ports()), clients)]
    with contextlib.closing(Traffic(targets, rate, OFFERED_DEPTH if rate else 1)) as calls:
        yield calls


def steady_rate(cluster: Cluster, kind: str, clients: int) -> float:
    """The calls a second that clients complete who wait for their replies."""
    with calling(cluster, kind, clients) as calls:
        calls.run_for(PEAK_SECONDS / 3)
        return calls.run_for(PEAK_SECONDS).completed / PEAK_SECONDS


def stall(cluster: Cluster, calls: Traffic) -> None:
    """Pauses all nodes but one."""
    try:
        for node in cluster.nodes[1:]:
            node.process.send_signal(signal.SIGSTOP)
        calls.run_for(STALL_SECONDS)
    finally:
        for node in cluster.nodes[1:]:
            node.process.send_signal(signal.SIGCONT)


def overloaded(case: Overload, cluster: Cluster, peak: float, clients: int, scale: float) -> Tally:
    """The calls of the overload. At its end its clients disconnect."""
    count, rate = {"3x": (OFFERED_CLIENTS, 3 * peak), "crowd": (max(1, round(CROWD * scale)), None), "stall": (clients, None)}[case.manner]
    with calling(cluster, case.kind, count, rate) as calls:
        wrong = calls.run_for(RAMP_SECONDS).wrong
        if case.manner == "stall":
            stall(cluster, calls)
        tally = calls.run_for(OVERLOAD_SECONDS)
    tally.wrong += wrong
    return tally


def measure(case: Overload, cluster: Cluster, scale: float, timeout: float) -> Row:
    """The cluster has recovered when the bystander's calls are quick and right again. The peak rate must then be back too."""
    try:
        load.wait_quiet(cluster.alive())
        steady, clients = max((steady_rate(cluster, case.kind, clients), clients) for clients in PEAK_CLIENTS)
        peak = steady
        cluster.take_peak_bytes()
        with contextlib.closing(traffic.bystander(cluster.ports())) as bystander:
            during = overloaded(case, cluster, peak, clients, scale)
            # Calls that queue share their rounds, so a cluster can complete more than clients that wait have shown.
            while case.manner == "3x" and during.completed > KEPT_UP * 3 * peak * OVERLOAD_SECONDS and not during.wrong:
                peak = during.completed / OVERLOAD_SECONDS
                during = overloaded(case, cluster, peak, clients, scale)
            ended = time.monotonic()
            after = bystander.drain(bystander.run_for(RECOVERY_SECONDS + traffic.SLOW_SECONDS), timeout)
        rate_after = steady_rate(cluster, case.kind, clients)
    except OSError as error:
        return Row([case.name, *[""] * 7], {}, ["connection"], [str(error), *cluster.dead()])
    rate, recovery, peak_bytes = during.completed / OVERLOAD_SECONDS, max(0.0, after.disturbed_at - ended), cluster.take_peak_bytes()
    share, share_after = rate / max(peak, 1), rate_after / max(steady, 1)
    goals = {
        "share": share >= MIN_SHARE,
        "recovery": recovery <= RECOVERY_SECONDS and share_after >= MIN_SHARE,
        "wrong reply": not during.wrong and not after.wrong,
        "dead node": not cluster.dead(),
    }
    cells = [
        case.name, f"{peak:,.0f}", f"{rate:,.0f}", f"{share:.2f}", str(during.errors.total()), f"{recovery:.1f}", f"{share_after:.2f}", str(peak_bytes >> 20)
    ]
    figures = {"peak": peak, "rate": rate, "errors": dict(during.errors), "recovery_seconds": recovery, "rate_after": rate_after, "peak_bytes": peak_bytes}
    details = [f"{count} {when} of {error}" for when, tally in (("during", during), ("afterwards", after)) for error, count in tally.errors.most_common(5)]
    return Row(cells, figures, [goal for goal, is_met in goals.items() if not is_met], [*details, *cluster.dead()])
