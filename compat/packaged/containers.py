"""Stands in for a container engine: each process gets its own host name, address, process ids and volumes, and a read-only root.

The root is an overlay of this machine, plus the files, variables and user of the Containerfile's last stage.
"""

import contextlib
import dataclasses
import os
import pathlib
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator

from harness.networks import Network
from harness.report import expect
from harness.servers import ROOT, annulus_binary
from packaged.tools import DEPLOY, PATH, WAIT_SECONDS, run, this_system


@dataclasses.dataclass
class Spec:
    """What a container runs. `mounts` maps its paths to a path of this machine and whether that is read-only."""

    host: str
    command: list[str]
    environment: dict[str, str]
    mounts: dict[str, tuple[pathlib.Path, bool]]
    user: str = ""


class Engine:
    """The image, the volumes, and the names that containers resolve."""

    def __init__(self, root: pathlib.Path, directory: pathlib.Path) -> None:
        self.root, self.directory = root, directory
        self.started: list[Container] = []
        stage = (DEPLOY / "container" / "Containerfile").read_text().rsplit("\nFROM ", 1)[1]
        self.environment = {"PATH": PATH, **dict(word.split("=") for word in re.search(r"(?m)^ENV (.*)", stage)[1].split())}
        self.user = re.search(r"(?m)^USER (.*)", stage)[1]
        for source, target in re.findall(r"(?m)^COPY (?:--from=\S+ )?(\S+) (\S+)$", stage):
            shutil.copy(annulus_binary() if source == "/annulus" else ROOT / source, self.inside(target))
        self.inside("/etc/nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        self.inside("/etc/host.conf").write_text("multi on\n")
        self.publish([])

    def inside(self, path: str) -> pathlib.Path:
        """A path of the image."""
        return self.root / path.lstrip("/")

    def volume(self, name: str) -> pathlib.Path:
        """A directory that belongs to the image's user, and outlives containers."""
        path = self.directory / "volumes" / name
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, *map(int, self.user.split(":")))
        return path

    def publish(self, names: list[tuple[str, str]]) -> None:
        """Sets the addresses of all names."""
        new = self.inside("/etc/hosts.new")
        new.write_text("".join(f"{address} {name}\n" for name, address in [("localhost", "127.0.0.1"), *names]))
        new.rename(self.inside("/etc/hosts"))

    def command(self, spec: Spec, network: Network) -> list[str]:
        """The words that run a container's command."""
        lines = [["mount", "--bind", "-o", "ro" if is_read_only else "rw", source, self.mount_point(target, source)]
                 for target, (source, is_read_only) in spec.mounts.items()]
        lines += [
            ["mount", "-t", "proc", "proc", self.root / "proc"],
            ["mount", "-o", "remount,bind,ro", self.root],
            ["mount", "-o", "remount,bind,ro", self.root / "tmp"] if "/tmp" not in spec.mounts else ["true"],
            ["hostname", spec.host],
            ["exec", "chroot", f"--userspec={spec.user or self.user}", self.root, "env", "--ignore-environment",
             *(f"{name}={value}" for name, value in {**self.environment, **spec.environment}.items()), *spec.command],
        ]
        script = "\n".join(shlex.join(map(str, line)) for line in lines)
        return [*network.inside(), "unshare", "--mount", "--uts", "--pid", "--fork", "sh", "-ec", script]

    def mount_point(self, target: str, source: pathlib.Path) -> pathlib.Path:
        """Creates the place of a mount."""
        # In the image, /var/run is an absolute link, which would lead out of it here.
        path = self.inside(re.sub("^/var/run/", "/run/", target))
        (path if source.is_dir() else path.parent).mkdir(parents=True, exist_ok=True)
        path.touch()
        return path

    def logs(self) -> str:
        """The last lines of each host's log."""
        return "\n".join(f"{path.name}: {line}" for path in sorted(self.directory.glob("*.log")) for line in path.read_text().splitlines()[-4:])


class Container:
    """A running container."""

    def __init__(self, engine: Engine, spec: Spec, network: Network) -> None:
        self.engine, self.spec, self.network = engine, spec, network
        self.log = engine.directory / f"{spec.host}.log"
        self.start()
        engine.started.append(self)

    def start(self) -> None:
        """Starts it, or restarts it at the same address."""
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.engine.command(self.spec, self.network), stdout=log, stderr=log)

    def execute(self, *command: str) -> str:
        """Runs another command with its address, variables and volumes."""
        return run(*self.engine.command(dataclasses.replace(self.spec, command=list(command)), self.network))

    def signal(self, number: int) -> None:
        """Signals its first process, if that is running."""
        if self.process.poll() is None:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                for pid in pathlib.Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split():
                    os.kill(int(pid), number)

    def stop(self) -> None:
        """Stops it gracefully."""
        self.signal(signal.SIGTERM)
        expect(self.process.wait(WAIT_SECONDS), 0, f"exit code of {self.spec.host}")

    def kill(self) -> None:
        """Ends it at once."""
        self.signal(signal.SIGKILL)
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def running_engine(directory: pathlib.Path) -> Iterator[Engine]:
    """An engine whose containers end with the block."""
    with this_system(directory) as root:
        engine = Engine(root, directory)
        try:
            yield engine
        finally:
            for container in engine.started:
                container.kill()
                container.network.end()
