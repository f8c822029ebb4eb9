"""Binaries of other releases, cached under compat/target: Redis, Valkey and Kvrocks from conda-forge, Annulus from this repository's history."""

import fcntl
import json
import os
import pathlib
import shutil
import subprocess
import tempfile

from harness.report import Report
from harness.servers import ROOT

TARGET = ROOT / "compat" / "target"
LAST_RELEASE = "7fd1cce"
# The dev profile, minus what only slows a single build. These settings also keep its artifacts apart from the checkout's.
PROFILE = ("debug=false", "incremental=false", "codegen-units=16")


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


def annulus_release(commit: str) -> pathlib.Path:
    """Builds Annulus as of a commit, with the dependencies that `cargo test` has built for this checkout; returns the binary."""
    binary = TARGET / f"annulus-{commit}"
    if binary.exists():
        return binary
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode != 0:
        raise Unavailable(f"commit {commit} is not in this checkout's history; `git fetch --unshallow` gets it")
    metadata = subprocess.run(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=ROOT, capture_output=True, check=True)
    environment = {**os.environ, "CARGO_BUILD_BUILD_DIR": json.loads(metadata.stdout)["build_directory"]}
    with tempfile.TemporaryDirectory(prefix="annulus-release-") as source:
        # With the commit's file times, cargo would take a cached build of another commit for fresh.
        subprocess.run(["tar", "-xm", "-C", source], input=archive.stdout, check=True)
        # Building one test gives the dependencies the features that they have under `cargo test`.
        command = ["cargo", "build", "--locked", "--quiet", "--bin=annulus", "--test=tidy", "--target-dir=target"]
        profile = [f"--config=profile.dev.package.annulus.{setting}" for setting in PROFILE]
        subprocess.run([*command, *profile], cwd=source, env=environment, check=True)
        TARGET.mkdir(exist_ok=True)
        pathlib.Path(shutil.copy(pathlib.Path(source, "target/debug/annulus"), binary.with_suffix(".part"))).rename(binary)
    return binary
