"""Limits the CPU time or the memory (with page cache) of one server, with a new cgroup below the benchmark's own. No existing cgroup is changed."""

import contextlib
import os
import pathlib
from collections.abc import Callable, Iterator

CPU_PERIOD_US = 20_000


class CgroupRefused(Exception):
    """A limit cannot be set here."""


def own_directory(groups: str, mounts: str, resource: str) -> tuple[pathlib.Path, int]:
    """The directory and version of this process's cgroup for `resource`, from the text of /proc/self/cgroup and /proc/self/mountinfo."""
    paths = {controller: path for _, controllers, path in (line.split(":", 2) for line in groups.splitlines()) for controller in controllers.split(",")}
    version, path = (1, paths[resource]) if resource in paths else (2, paths.get(""))
    for line in mounts.splitlines():
        mount, filesystem = (part.split(" ") for part in line.split(" - ", 1))
        is_match = filesystem[0] == "cgroup2" if version == 2 else filesystem[0] == "cgroup" and resource in filesystem[2].split(",")
        if is_match and path and pathlib.Path(path).is_relative_to(mount[3]):
            return mount[4] / pathlib.Path(path).relative_to(mount[3]), version
    raise CgroupRefused(f"no {resource} cgroup of this process is mounted")


def set_limit(group: pathlib.Path, version: int, limit: int) -> None:
    """Limits memory, and forbids swapping where the kernel has swap."""
    memory, swap = ("memory.limit_in_bytes", "memory.swappiness") if version == 1 else ("memory.max", "memory.swap.max")
    if not (group / memory).exists():
        raise CgroupRefused(
            f"{group.parent} does not enable the memory controller for its children. "
            "With cgroup v2, only the root cgroup can do so while it has processes: run the benchmark there"
        )
    (group / memory).write_text(str(limit))
    if (group / swap).exists():
        (group / swap).write_text("0")


def memory_limit(name: str, limit: int) -> contextlib.AbstractContextManager[list[str]]:
    """A new cgroup with `limit` bytes."""
    return new_group(name, "memory", lambda group, version: set_limit(group, version, limit))


def cpu_limit(name: str, cores: float) -> contextlib.AbstractContextManager[list[str]]:
    """A new cgroup with a quota of `cores`, at least 0.05."""

    def set_quota(group: pathlib.Path, version: int) -> None:
        quota = round(cores * CPU_PERIOD_US)
        files = {"cpu.cfs_period_us": CPU_PERIOD_US, "cpu.cfs_quota_us": quota} if version == 1 else {"cpu.max": f"{quota} {CPU_PERIOD_US}"}
        for file, value in files.items():
            (group / file).write_text(str(value))

    return new_group(name, "cpu", set_quota)


@contextlib.contextmanager
def new_group(name: str, resource: str, configure: Callable[[pathlib.Path, int], None]) -> Iterator[list[str]]:
    """Yields the prefix of a command line that runs in a new cgroup. The command must have ended when the block does."""
    parent, version = own_directory(*(pathlib.Path("/proc/self", name).read_text() for name in ("cgroup", "mountinfo")), resource)
    group = parent / f"annulus-bench-{os.getpid()}-{name}"
    with contextlib.ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            configure(group, version)
        except OSError as error:
            raise CgroupRefused(f"cannot create the cgroup {group}: {error.strerror}") from error
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
