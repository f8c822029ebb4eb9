"""Limits the memory of one server, page cache included, with a new cgroup below the benchmark's own. No existing cgroup is changed."""

import contextlib
import os
import pathlib
from collections.abc import Iterator


class CgroupRefused(Exception):
    """A memory limit cannot be set here."""


def own_directory(groups: str, mounts: str) -> tuple[pathlib.Path, int]:
    """The directory and version of this process's memory cgroup, from the text of /proc/self/cgroup and /proc/self/mountinfo."""
    paths = {controller: path for _, controllers, path in (line.split(":", 2) for line in groups.splitlines()) for controller in controllers.split(",")}
    version, path = (1, paths["memory"]) if "memory" in paths else (2, paths.get(""))
    for line in mounts.splitlines():
        mount, filesystem = (part.split(" ") for part in line.split(" - ", 1))
        is_match = filesystem[0] == "cgroup2" if version == 2 else filesystem[0] == "cgroup" and "memory" in filesystem[2].split(",")
        if is_match and path and pathlib.Path(path).is_relative_to(mount[3]):
            return mount[4] / pathlib.Path(path).relative_to(mount[3]), version
    raise CgroupRefused("no memory cgroup of this process is mounted")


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


@contextlib.contextmanager
def memory_limit(name: str, limit: int) -> Iterator[list[str]]:
    """Yields the prefix of a command line that runs within `limit` bytes. The command must have ended when the block does."""
    parent, version = own_directory(*(pathlib.Path("/proc/self", name).read_text() for name in ("cgroup", "mountinfo")))
    group = parent / f"annulus-bench-{os.getpid()}-{name}"
    with contextlib.ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            set_limit(group, version, limit)
        except OSError as error:
            raise CgroupRefused(f"cannot create the cgroup {group}: {error.strerror}") from error
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")]
