"""What benchmarks of several hours share: progress, the state of a node and its disk, and a verdict that is also the exit status."""

import argparse
import contextlib
import pathlib
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable

from harness.servers import Annulus, ServerFailed, build_annulus, scratch
from rounds import cgroup, pages
from rounds.moves.members import call

GB = 10**9
MIN_FREE_BYTES = GB // 2
PROGRESS_SECONDS = 60
# Each figure, and the most that it may be.
Goals = dict[str, tuple[float, float]]


def say(text: str) -> None:
    """Prints a line with the time."""
    print(time.strftime("%H:%M:%S"), text, flush=True)


def info(node: Annulus) -> dict[str, str]:
    """The fields of INFO."""
    return dict(re.findall(r"^(\w+):(.*)\r$", call(node.port, "INFO", "everything")[1].decode(), re.MULTILINE))


def disk_bytes(directory: pathlib.Path) -> int:
    """The space that files take. They may come and go meanwhile."""
    blocks = 0
    with contextlib.suppress(FileNotFoundError):
        for path in directory.rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                blocks += path.stat().st_blocks
    return blocks * 512


def require_space(needed: float = MIN_FREE_BYTES) -> None:
    """Raises unless TMPDIR has so many bytes free."""
    if (free := shutil.disk_usage(tempfile.gettempdir()).free) < needed:
        raise ServerFailed(f"{tempfile.gettempdir()} has {free / GB:.1f} GB free, and needs {needed / GB:.1f}: choose a smaller size or another TMPDIR")


def require_alive(node: Annulus) -> None:
    """Raises if a node has ended by itself."""
    if node.process and node.process.poll() is not None:
        raise ServerFailed(f"{node.directory.name} ended with {node.process.returncode}:\n{node.log_tail()}")


class Progress:
    """Prints how far a step is once a minute, and checks then that the disk is not full."""

    def __init__(self, what: str, total: int) -> None:
        self.what, self.total, self.done = what, total, 0
        self.start = self.shown = time.monotonic()
        say(f"{what}: {total:,} keys")

    @property
    def seconds(self) -> float:
        """The time since the step began."""
        return time.monotonic() - self.start

    def add(self, count: int) -> None:
        """Counts finished keys."""
        self.done += count
        if self.done and time.monotonic() > self.shown + PROGRESS_SECONDS:
            self.shown, rate = time.monotonic(), self.done / self.seconds
            say(f"{self.what}: {self.done / self.total:.0%}, {rate:,.0f} keys/s, about {(self.total - self.done) / rate / 60:.0f} min left")
            require_space()


def parse(parser: argparse.ArgumentParser) -> argparse.Namespace:
    """The options, with `out`, and the nodes' `flags` from behind `--`."""
    parser.add_argument("--out", type=pathlib.Path, required=True, help="a folder for the figures and the nodes' logs")
    end = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    return parser.parse_args(sys.argv[1:end], argparse.Namespace(flags=sys.argv[end + 1 :]))


def run(name: str, options: argparse.Namespace, measure: Callable[[pathlib.Path, argparse.Namespace, dict], Goals]) -> int:
    """Records what `measure` puts into its last argument, even if it fails. Returns 0 if all goals are met, 1 if not, and 2 if the run broke off."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options.out.mkdir(parents=True, exist_ok=True)
    settings = {option: value for option, value in vars(options).items() if option != "out"}
    record = {"machine": pages.machine(), "options": settings, "results": {}}
    try:
        build_annulus()
        with scratch(f"bench-{name}") as directory:
            record["checks"] = measure(directory, options, record["results"])
    except (Exception, KeyboardInterrupt) as error:
        if not isinstance(error, ServerFailed | cgroup.CgroupRefused | KeyboardInterrupt):
            traceback.print_exc()
        record["failure"] = str(error) or type(error).__name__
        say(f"the run broke off: {record['failure']}")
        return 2
    finally:
        pages.record(name, record, options.out, is_whole=False)
    for goal, (figure, most) in record["checks"].items():
        print(f"{'ok' if figure <= most else 'FAILED':6} {goal}: {figure:.3g}, at most {most}")
    return int(any(figure > most for figure, most in record["checks"].values()))
