"""Binaries of other releases, cached under compat/target: Redis, Valkey and Kvrocks from conda-forge, Annulus from this repository's history."""

import fcntl
import os
import pathlib
import shutil
import subprocess
import tempfile

from harness.report import Report
from harness.servers import ROOT

TARGET = ROOT / "compat" / "target"
# Release 0.4.0.
LAST_RELEASE = "64e2523a"
# Releases whose data this version opens, but whose nodes it refuses as peers: two of 0.1.0, 0.2.0 and 0.3.0.
OLDER_RELEASES = ("e15610a", "7fd1cce", "a195fac", "394d36a")
# Changes to the release profile that make the build quick. The dev profile would optimise the dependencies.
PROFILE = ("debug=false", 'lto="off"', "codegen-units=16", "opt-level=0", "strip=true")


class Unavailable(Exception):
    """This machine lacks what it takes to get a binary."""

    def count(self, report: Report, name: str) -> None:
        """Skips the check that needs the binary; fails it in CI, where nobody would notice a skip."""
        if "CI" in os.environ:
            report.record(name, self)
        else:
            report.skip(name, self)


def conda_server(package: str, version: str) -> pathlib.Path:
    """Installs `redis-server`, `valkey-server` or `kvrocks` in this version; returns the binary."""
    place = TARGET / f"{package}-{version}"
    mark = place / "installed"
    TARGET.mkdir(exist_ok=True)
    # Suites that run at the same time need the same servers.
    with (TARGET / "conda.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not mark.exists():
            if shutil.which("micromamba") is None:
                raise Unavailable(f"micromamba is not on the PATH; it is needed to install {package} {version} from conda-forge")
            shutil.rmtree(place, ignore_errors=True)
            channel = ["--override-channels", "--channel", "conda-forge"]
            subprocess.run(["micromamba", "create", "--quiet", "--yes", "--prefix", place, *channel, f"{package}=={version}"], check=True)
            mark.touch()
    return place / "bin" / package


def install_helm() -> pathlib.Path:
    """Installs Helm; returns the binary."""
    return conda_server("kubernetes-helm", "4.2.0").with_name("helm")


def annulus_release(commit: str) -> pathlib.Path:
    """Builds Annulus as of a commit; returns the binary."""
    binary = TARGET / f"annulus-{commit}"
    if binary.exists():
        return binary
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        raise Unavailable(f"commit {commit} is not in this checkout's history; `git fetch --unshallow` gets it")
    # All releases share one target directory, so that their dependencies are compiled once.
    build = TARGET / "releases"
    TARGET.mkdir(exist_ok=True)
    with (TARGET / "releases.lock").open("w") as lock, tempfile.TemporaryDirectory(prefix="annulus-release-") as source:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if binary.exists():
            return binary
        # With the commit's timestamps, cargo would take the crates of the release that it built last as up to date.
        subprocess.run(["tar", "-x", "-m", "-C", source], input=archive.stdout, check=True)
        command = ["cargo", "build", "--release", "--locked", "--quiet", "--bin=annulus", f"--target-dir={build}"]
        profile = [f"--config=profile.release.{setting}" for setting in PROFILE]
        subprocess.run([*command, *profile], cwd=source, env={**os.environ, "SOURCE_COMMIT": commit}, check=True)
        pathlib.Path(shutil.copy(build / "release/annulus", binary.with_suffix(".part"))).rename(binary)
    return binary
