"""Measures one heavy request at a tenth of its size and in full, and judges it."""

import dataclasses

from harness.servers import ServerFailed
from rounds.bystander.cases import Case
from rounds.bystander.cluster import Cluster
from rounds.bystander.job import Failed, Job

MAX_GROWTH = 15
MAX_CALL_SECONDS = 0.5
# Less CPU time than this cannot be told from the background.
CPU_RESOLUTION_SECONDS = 0.02
HEAD = (
    "| Case | Result | Takes, s | CPU of a tenth, s | CPU, s | Growth | Reruns | Bystander's errors | Its longest call, ms | Peak, MB | Missed |\n"
    "| --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |"
)


@dataclasses.dataclass(frozen=True)
class Row:
    """A line of a table, with its raw figures, the goals that it misses, and what explains those."""

    cells: list[str]
    figures: dict
    missed: list[str]
    details: list[str]


def run(case: Case, job: Job) -> None:
    """Runs a case, and keeps its failure as the job's result."""
    try:
        with job.clients:
            case.run(job)
    except (Failed, OSError, EOFError) as error:
        job.figures.result = f"failed: {str(error) or 'the bystander could not start'}"


def prepare(case: Case, cluster: Cluster, jobs: list[Job], is_cold: bool) -> None:
    """Brings the cluster into the state that a case needs."""
    for job in jobs:
        if case.data and (case.data, job.database) not in cluster.stored:
            with job.clients:
                case.data(job)
            cluster.stored.add((case.data, job.database))
    if is_cold:
        cluster.make_cold()
    if case.has_node_down and cluster.nodes == cluster.members.servers:
        cluster.lose_node()


def measure(case: Case, cluster: Cluster, is_cold: bool, scale: float, timeout: float) -> Row:
    """Both sizes of a case."""
    jobs = [Job(cluster, scale, is_full, timeout) for is_full in (False, True)]
    try:
        prepare(case, cluster, jobs, is_cold)
    except (Failed, OSError, ServerFailed) as error:
        return Row([case.name, "not run", *[""] * 8], {}, ["preparation"], [str(error), *cluster.dead()])
    for job in jobs:
        run(case, job)
    tenth, full = (job.figures for job in jobs)
    growth = full.cpu_seconds / max(tenth.cpu_seconds, CPU_RESOLUTION_SECONDS)
    errors, longest = full.bystander.errors, max(full.bystander.longest_seconds.values(), default=0.0)
    goals = {
        "result": not any(one.result.startswith("failed") for one in (tenth, full)),
        "growth": growth <= MAX_GROWTH,
        "errors": not errors,
        "longest call": longest <= MAX_CALL_SECONDS or case.saturates,
        "dead node": not cluster.dead(),
    }
    longest_ms = {kind: round(1000 * seconds) for kind, seconds in full.bystander.longest_seconds.items()}
    cells = [
        case.name, full.result, f"{full.seconds:.2f}", f"{tenth.cpu_seconds:.2f}", f"{full.cpu_seconds:.2f}", f"{growth:.1f}",
        str(full.reruns), str(errors.total()), f"{1000 * longest:.0f}", str(full.peak_bytes >> 20),
    ]
    figures = {
        "result": full.result, "seconds": full.seconds, "cpu_seconds": [tenth.cpu_seconds, full.cpu_seconds], "reruns": full.reruns,
        "calls": full.bystander.completed, "errors": dict(errors), "longest_ms": longest_ms, "peak_bytes": full.peak_bytes,
    }
    details = [f"a tenth: {tenth.result}; longest calls, ms: {longest_ms}", *(f"{count} of {error}" for error, count in errors.items()), *cluster.dead()]
    return Row(cells, figures, [goal for goal, is_met in goals.items() if not is_met], details)
