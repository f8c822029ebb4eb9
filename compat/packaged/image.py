"""Builds the Containerfile with buildah, from the binary under test and a base made by debootstrap, and runs a node in the image.

The stage that compiles the binary is not run.
"""

import json
import pathlib
import shutil
import subprocess
import tempfile

from harness.releases import TARGET
from harness.report import Report, expect
from harness.servers import ROOT, annulus_binary
from packaged.tools import DEPLOY, VERSION, contains, debian, eventually, run, run_steps

STORE = TARGET / "buildah"
BUILDAH = ["buildah", "--root", STORE / "root", "--runroot", STORE / "run", "--storage-driver", "vfs"]
BASE, IMAGE = "localhost/base", f"localhost/annulus:{VERSION}"


def prepare() -> None:
    """Builds the image, which installs Debian packages."""
    shutil.rmtree(STORE, ignore_errors=True)
    empty = run(*BUILDAH, "from", "scratch")
    run(*BUILDAH, "add", "--quiet", empty, debian("debian-base"), "/")
    run(*BUILDAH, "commit", "--quiet", "--rm", empty, BASE)
    with tempfile.TemporaryDirectory() as binaries:
        run("strip", "--strip-debug", "-o", f"{binaries}/annulus", annulus_binary())
        run(*BUILDAH, "build", "--pull-never", "--isolation=chroot", f"--build-arg=BASE_IMAGE={BASE}", f"--build-arg=RUST_IMAGE={BASE}",
            "--build-arg=BINARY=ready", f"--build-context=binaries={binaries}", "--file", DEPLOY / "container" / "Containerfile", "--tag", IMAGE, ROOT)


def check(directory: pathlib.Path, report: Report) -> None:
    """Runs the image's own command."""
    container = run(*BUILDAH, "from", "--pull-never", IMAGE)
    config = json.loads(run(*BUILDAH, "inspect", "--type=image", IMAGE))["OCIv1"]["config"]
    inside = [*BUILDAH, "run", "--isolation=chroot", "--env=ANNULUS_REQUIREPASS=secret", container, "--"]

    def has_its_tools_and_is_not_root() -> None:
        expect(run(*inside, "id", "-u"), "1000", "the user")
        contains(run(*inside, *config["Entrypoint"], "--version"), f"annulus {VERSION} (")
        run(*inside, "sh", "-ec", "curl --version; test -s /etc/ssl/certs/ca-certificates.crt")

    def default_command_creates_no_cluster() -> None:
        contains(run(*inside, *config["Entrypoint"], *config["Cmd"], code=2), "/data/node is empty")

    def start_script_runs_a_node() -> None:
        variables = "BOOTSTRAP_HOST=$(uname -n) BOOTSTRAP_NODES=1 CLUSTER_CLIENTS=localhost:6379 ANNULUS_JOIN=localhost:16379"
        with (directory / "log").open("w") as log:
            node = subprocess.Popen([*inside, "sh", "-c", f"{variables} exec annulus-start"], stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        try:
            eventually(lambda: expect(run("redis-cli", "--pass", "secret", "SET", "greeting", "hello"), "OK"))
            run("redis-cli", "--pass", "secret", "SHUTDOWN")
            expect(node.wait(60), 0, "exit code")
        finally:
            node.kill()

    run_steps(report, "image", has_its_tools_and_is_not_root, default_command_creates_no_cluster, start_script_runs_a_node)
