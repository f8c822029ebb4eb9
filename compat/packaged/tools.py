"""What all parts need: running commands, waiting, and throwaway root filesystems."""

import contextlib
import pathlib
import shutil
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterator

from harness.releases import TARGET
from harness.report import Report
from harness.servers import ROOT

DEPLOY = ROOT / "deploy"
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
WAIT_SECONDS = 120


def run(*command: object, code: int = 0, env: dict[str, str] | None = None, stdin: str = "") -> str:
    """Returns a command's output, with its errors if it should fail; raises at any other exit code."""
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, check=False, env=env, input=stdin, timeout=1800)
    if done.returncode != code:
        raise AssertionError(f"{' '.join(words)[-200:]} exited with {done.returncode}: {(done.stdout + done.stderr)[-1500:]}")
    return (done.stdout + (done.stderr if code else "")).strip()


def contains(text: str, *parts: str) -> None:
    """Raises unless the text has all these parts."""
    for part in parts:
        if part not in text:
            raise AssertionError(f"{part!r} is not in {text[-1500:]!r}")


def eventually(check: Callable[[], object]) -> None:
    """Repeats a check until it no longer raises."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            check()
        except (AssertionError, OSError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)
        else:
            return


def run_steps(report: Report, part: str, *steps: Callable[[], None]) -> None:
    """Runs checks that build on each other, until one fails."""
    failed = report.failed
    for step in steps:
        report.run(f"{part}: {step.__name__.replace('_', ' ')}", step)
        if report.failed > failed:
            return


@contextlib.contextmanager
def overlay(lower: pathlib.Path, directory: pathlib.Path) -> Iterator[pathlib.Path]:
    """A writable view of the root filesystem `lower`, whose changes stay in memory."""
    layers = directory / "layers"
    layers.mkdir()
    run("mount", "-t", "tmpfs", "tmpfs", layers)
    try:
        upper, work, root = layers / "upper", layers / "work", layers / "root"
        for folder in (upper, work, root):
            folder.mkdir(mode=0o755)
        run("mount", "-t", "overlay", "-o", f"lowerdir={lower},upperdir={upper},workdir={work}", "overlay", root)
        yield root
    finally:
        run("umount", "--lazy", layers)


@contextlib.contextmanager
def this_system(directory: pathlib.Path) -> Iterator[pathlib.Path]:
    """An overlay of this machine for chroot. Its /run is empty, so nothing in it reaches the machine's services."""
    with overlay(pathlib.Path("/"), directory) as root:
        for kind, place in (("tmpfs", "run"), ("tmpfs", "tmp"), ("tmpfs", "dev"), ("proc", "proc")):
            run("mount", "-t", kind, kind, root / place)
        for device in ("null", "urandom"):
            (root / "dev" / device).touch()
            run("mount", "--bind", f"/dev/{device}", root / "dev" / device)
        yield root


def debian(name: str, *packages: str) -> pathlib.Path:
    """A minimal Debian with these packages, made once by debootstrap."""
    place, mark = TARGET / name, TARGET / f"{name}.installed"
    if not mark.exists():
        shutil.rmtree(place, ignore_errors=True)
        included = [f"--include={','.join(packages)}"] if packages else []
        run("unshare", "--mount", "debootstrap", "--variant=minbase", *included, "bookworm", place)
        mark.touch()
    return place
