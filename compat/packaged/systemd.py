"""Boots a minimal Debian with systemd-nspawn and installs the package there, so that the unit runs with its real sandbox."""

import contextlib
import os
import pathlib
import subprocess
from collections.abc import Iterator

from harness.report import Report, expect
from harness.servers import annulus_binary
from packaged import deb
from packaged.pods import BRIDGE_ADDRESS
from packaged.tools import PATH, WAIT_SECONDS, contains, debian, eventually, overlay, run, run_steps

PASSWORD, SECRET = "password", "0123456789abcdef"
# The set-up of docs/install.md. debootstrap writes no /etc/hosts.
CONFIGURE = f"""
cd /etc/annulus
echo {PASSWORD} > password; echo {SECRET} > cluster-secret
chown root:annulus password cluster-secret; chmod 640 password cluster-secret
sed -i -e 's/^#\\(.*-file\\)/\\1/' -e 's/^listen = .*/listen = "{BRIDGE_ADDRESS}:6379,localhost:6379"/' annulus.toml
echo 'join = "first:16379"' >> annulus.toml
printf '127.0.0.1 localhost\\n{BRIDGE_ADDRESS} first\\n' > /etc/hosts
"""


def prepare() -> pathlib.Path:
    """Makes the system."""
    return debian("debian-systemd", "systemd", "adduser", "redis-tools", "procps")


@contextlib.contextmanager
def own_cgroup() -> Iterator[pathlib.Path]:
    """A new child of this process's cgroup. In this mount namespace, /sys/fs/cgroup shows only version 2 from now on."""
    run("mount", "--bind", run("findmnt", "--first-only", "--noheadings", "--types=cgroup2", "--output=TARGET"), "/sys/fs/cgroup")
    own = pathlib.Path("/proc/self/cgroup").read_text().split("0::")[1].strip()
    group = pathlib.Path(f"/sys/fs/cgroup{own}/annulus-test-{os.urandom(4).hex()}")
    group.mkdir()
    try:
        yield group
    finally:
        eventually(lambda: [pathlib.Path(folder).rmdir() for folder, _, _ in os.walk(group, topdown=False)])


class Machine:
    """The booted system. It shares the test's network, where further nodes run."""

    def __init__(self, root: pathlib.Path, group: pathlib.Path, directory: pathlib.Path) -> None:
        self.root, self.directory = root, directory
        self.package = deb.build(root / "root", "xz")
        self.others: list[subprocess.Popen] = []
        boot = ["systemd-nspawn", "--quiet", "--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--console=pipe"]
        with (directory / "boot.log").open("w") as log:
            self.process = subprocess.Popen(
                ["sh", "-ec", f'echo 0 > {group}/cgroup.procs; exec "$@"', "sh", *boot, "--directory", root, "--boot"],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )

    def run(self, *command: object, code: int = 0) -> str:
        """Runs a command there as root."""
        children = pathlib.Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        # While it boots, its first child may still see this machine's root.
        if not children or not pathlib.Path(f"/proc/{children[0]}/root/root/{self.package.name}").exists():
            raise AssertionError(f"not booted: {(self.directory / 'boot.log').read_text()}")
        environment = {"PATH": PATH, "ANNULUS_REQUIREPASS_FILE": "/etc/annulus/password"} if self.others else {"PATH": PATH}
        return run("nsenter", "--all", "--target", children[0], *command, code=code, env=environment)

    def show(self, *names: str) -> list[str]:
        """Properties of the service."""
        return [self.run("systemctl", "show", "--value", f"--property={name}", "annulus") for name in names]

    def await_greeting(self, *login: str) -> None:
        """Waits until the node serves the key."""
        eventually(lambda: expect(self.run("redis-cli", *login, "GET", "greeting"), "hello"))

    def start_others(self, *ports: int) -> None:
        """Replaces the nodes outside the system by new ones."""
        self.stop_others()
        for port in ports:
            flags = ["--join", f"{BRIDGE_ADDRESS}:16379", "--listen", f"{BRIDGE_ADDRESS}:{port}", "--requirepass", PASSWORD, "--cluster-secret", SECRET]
            command = [annulus_binary(), "serve", *flags, "--data", self.directory / str(port)]
            self.others.append(subprocess.Popen(command, env={}, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))

    def stop_others(self) -> None:
        """Kills the nodes outside the system."""
        for process in self.others:
            process.kill()
            process.wait()

    def lintian_has_no_complaints(self) -> None:
        """Neither errors nor warnings."""
        run("lintian", "--allow-root", "--fail-on=error,warning", self.package)

    def installation_starts_nothing(self) -> None:
        """And a start without data fails for good."""
        eventually(lambda: self.run("systemctl", "is-active", "multi-user.target"))
        self.run("dpkg", "--install", f"/root/{self.package.name}")
        expect(self.show("ActiveState", "UnitFileState"), ["inactive", "disabled"], "the service")
        self.run("sh", "-c", "systemctl start annulus || true")
        eventually(lambda: expect(self.show("ActiveState", "ExecMainStatus", "NRestarts"), ["failed", "2", "0"], "the service"))

    def quick_start_works_in_the_sandbox(self) -> None:
        """Also scripts, snapshots and the priority of background threads."""
        self.run("annulus-bootstrap")
        eventually(lambda: expect(self.run("redis-cli", "SET", "greeting", "hello"), "OK"))
        expect(self.run("redis-cli", "EVAL", "return redis.call('GET', KEYS[1])", "1", "greeting"), "hello")
        expect(self.run("redis-cli", "SNAPSHOT", "first"), "OK")
        pid, state = self.show("MainPID", "UnitFileState")
        expect(state, "enabled", "the service")
        contains(self.run("cat", f"/proc/{pid}/status"), "Seccomp:\t2", "NoNewPrivs:\t1", "CapBnd:\t0000000000000000")
        contains(self.run("nsenter", "--mount", "--target", pid, "touch", "/etc/annulus/new", code=1), "Read-only")
        expect(len(set(self.run("ps", "-L", "-o", "nice=", pid).split())) > 1, True, "whether some threads have a lower priority")
        contains(self.run("annulus-bootstrap", code=2), "already running")

    def killed_node_restarts_without_found(self) -> None:
        """The variables of annulus-bootstrap are gone."""
        self.run("systemctl", "kill", "--signal=KILL", "annulus")
        eventually(lambda: expect(self.show("NRestarts", "ActiveState"), ["1", "active"], "the service"))
        self.await_greeting()
        expect("ANNULUS_" in self.run("cat", f"/proc/{self.show('MainPID')[0]}/environ"), False, "whether it has variables")

    def upgrade_does_not_restart(self) -> None:
        """It says so."""
        before = self.show("MainPID")
        contains(self.run("dpkg", "--install", f"/root/{self.package.name}"), "one node at a time")
        expect(self.show("MainPID"), before, "the process")

    def node_grows_into_a_cluster(self) -> None:
        """It reads its secrets, and executes itself again when the second node joins."""
        self.run("sh", "-ec", CONFIGURE)
        self.run("systemctl", "restart", "annulus")
        self.await_greeting("--pass", PASSWORD)
        before = self.show("MainPID")
        self.start_others(7001, 7002)
        eventually(lambda: contains(self.run("annulus", "status"), "3 nodes", " 0 of 1024 partitions moving"))
        expect(self.show("MainPID"), before, "the process")
        expect("other users" in self.run("journalctl", "--unit=annulus"), False, "a warning about the secrets' files")

    def decommissioned_node_stays_stopped(self) -> None:
        """It exits with 0."""
        self.run("annulus", "leave", "--at", "localhost:6379", "--force")
        eventually(lambda: expect(self.show("SubState", "Result"), ["dead", "success"], "the service"))

    def three_nodes_are_bootstrapped_despite_join(self) -> None:
        """All machines can have the same `join`."""
        self.stop_others()
        self.run("rm", "-r", "/var/lib/annulus/data")
        self.run("annulus-bootstrap", "3")
        self.start_others(7003, 7004)
        eventually(lambda: contains(self.run("annulus", "status"), "3 nodes, epoch 1,"))

    def purge_stops_the_service_and_keeps_the_data(self) -> None:
        """Nothing of the unit is left."""
        self.run("dpkg", "--purge", "annulus")
        expect(self.show("ActiveState", "LoadState"), ["inactive", "not-found"], "the service")
        expect(self.run("find", "/etc/systemd", "-name", "annulus*"), "", "links")
        self.run("test", "-s", "/var/lib/annulus/data/ledger")


def check(directory: pathlib.Path, report: Report) -> None:
    """The life of one installation."""
    with overlay(prepare(), directory) as root, own_cgroup() as group:
        it = Machine(root, group, directory)
        try:
            run_steps(report, "systemd", it.lintian_has_no_complaints)
            run_steps(
                report, "systemd", it.installation_starts_nothing, it.quick_start_works_in_the_sandbox, it.killed_node_restarts_without_found,
                it.upgrade_does_not_restart, it.node_grows_into_a_cluster, it.decommissioned_node_stays_stopped,
                it.three_nodes_are_bootstrapped_despite_join, it.purge_stops_the_service_and_keeps_the_data,
            )
        finally:
            it.stop_others()
            it.process.terminate()
            it.process.wait(WAIT_SECONDS)
