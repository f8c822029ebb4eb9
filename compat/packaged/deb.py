"""Installs the Debian package in an overlay of this machine, runs the unit's command as its user, upgrades and removes it."""

import os
import pathlib
import re
import shlex
import shutil
import string
import subprocess

from harness.report import Report, expect
from harness.servers import annulus_binary
from packaged.tools import DEPLOY, PATH, VERSION, WAIT_SECONDS, contains, eventually, run, run_steps, this_system

CONFIG = "etc/annulus/annulus.toml"
UNIT = "lib/systemd/system/annulus.service"
BACKUP_UNIT = "lib/systemd/system/annulus-backup.service"
MANUAL = "usr/share/doc/annulus"
# The path of a relative Markdown link. tests/tidy checks the anchors.
LINK = re.compile(r"\]\((?![a-z]+:)([^)#\s]+)")
# On the scale of `systemd-analyze security --threshold`, from 0 to 100.
MAX_EXPOSURE = 15


def prepare() -> None:
    """Nothing to download."""


def build(out: pathlib.Path, compressor: str = "none") -> pathlib.Path:
    """Packages the binary under test."""
    environment = {**os.environ, "DPKG_DEB_COMPRESSOR_TYPE": compressor}
    return pathlib.Path(run(DEPLOY / "deb" / "build", "--binary", annulus_binary(), "--out", out, env=environment))


class Installation:
    """A system without a running systemd. The part `systemd` has one."""

    def __init__(self, root: pathlib.Path) -> None:
        self.root = root
        self.package = ""
        self.node: subprocess.Popen | None = None
        # Container images often tell dpkg to leave out documentation.
        shutil.rmtree(root / "etc/dpkg/dpkg.cfg.d", ignore_errors=True)

    def run(self, *command: object, code: int = 0) -> str:
        """Runs a command there as root."""
        return run("chroot", self.root, *command, code=code, env={"PATH": PATH, "HOME": "/tmp", "LANG": "C.UTF-8"})

    def unit(self, key: str, unit: str = UNIT) -> str:
        """A value of an installed unit."""
        return re.search(rf"(?m)^{key}=(.*)", (self.root / unit).read_text())[1]

    def service(self) -> list[str]:
        """The unit's command, as its user and in its directory."""
        user = f"--userspec={self.unit('User')}:{self.unit('Group')}"
        return [user, "env", f"--chdir={self.unit('WorkingDirectory')}", *shlex.split(self.unit("ExecStart"))]

    def start(self, **variables: str) -> None:
        """Starts the node and waits for it."""
        user, *command = self.service()
        with (self.root / "tmp/log").open("a") as log:
            self.node = subprocess.Popen(["chroot", user, self.root, *command], env={"PATH": PATH, **variables}, stdout=log, stderr=log)
        eventually(lambda: contains(self.run("annulus", "status"), "1 nodes"))

    def stop(self) -> None:
        """Stops the node as systemd does."""
        self.node.terminate()
        expect(self.node.wait(WAIT_SECONDS), 0, "exit code")

    def builds_and_installs(self) -> None:
        """With the workspace's version, and without starting anything."""
        self.package = f"/tmp/{build(self.root / 'tmp').name}"
        contains(self.run("dpkg", "--install", "--no-triggers", self.package), "annulus-bootstrap")
        expect(self.run("dpkg-query", "--show", "--showformat=${Version}", "annulus"), VERSION, "version")
        expect(self.run("dpkg", "--verify", "annulus"), "", "altered files")
        contains(self.run("/usr/bin/annulus", "--version"), f"annulus {VERSION} (")
        expect(self.run("stat", "--format=%U %a", "/var/lib/annulus"), "annulus 700", "the data directory")
        contains(self.run("getent", "passwd", "annulus"), "nologin")

    def unit_is_valid_and_hardened(self) -> None:
        """According to systemd."""
        for unit in (UNIT, BACKUP_UNIT):
            expect(self.run("sh", "-c", f"systemd-analyze verify /{unit} 2>&1 | grep annulus || true"), "", "complaints")
            self.run("systemd-analyze", "security", "--offline=true", f"--threshold={MAX_EXPOSURE}", f"/{unit}")

    def completions_and_man_pages_work(self) -> None:
        """Each shell completes a setting, and each command has a page."""
        bash = 'source /usr/share/bash-completion/completions/annulus; COMP_WORDS=(annulus serve --dura); COMP_CWORD=2; _annulus annulus --dura serve'
        expect(self.run("bash", "-c", f'{bash}; echo "${{COMPREPLY[@]}}"'), "--durability", "completion")
        contains(self.run("fish", "--no-config", "-c", "source /usr/share/fish/*/annulus.fish; complete -C 'annulus serve --dura'"), "--durability")
        expect(self.run("zsh", "-fc", "autoload compinit; compinit -uD; autoload +X $_comps[annulus] && echo $_comps[annulus]"), "_annulus")
        contains(self.run("man", "annulus-serve"), "--durability")
        contains(self.run("man", "annulus-bootstrap"), "NODES")
        for page in set(re.findall(r"(?m)^ +(annulus-[a-z]+)\(1\)$", self.run("man", "annulus"))) | {"annulus-status"}:
            self.run("man", "--where", page)
        contains(self.run("annulus", "man", "--to", "/no/such/folder", code=1), "/no/such/folder")

    def manual_has_no_broken_links(self) -> None:
        """Every page, picture and file that it links to is installed."""
        links = [(page, target) for page in (self.root / MANUAL).rglob("*.md") for target in LINK.findall(page.read_text())]
        expect(bool(links), True, "the manual has links")
        expect([f"{page.name}: {target}" for page, target in links if not (page.parent / target).exists()], [], "broken links")

    def service_never_creates_a_cluster_by_itself(self) -> None:
        """It exits with the code that stops systemd's restarts."""
        user, *command = self.service()
        contains(run("chroot", user, self.root, *command, code=int(self.unit("RestartPreventExitStatus")), env={"PATH": PATH}), "is empty")
        contains(self.run("annulus-bootstrap", "three", code=2), "must be a number")
        contains(self.run("annulus-bootstrap", code=1), "systemd is not running")

    def quick_start_works(self) -> None:
        """The first start has the variables of annulus-bootstrap, and the second has none."""
        self.start(ANNULUS_FOUND="1", ANNULUS_JOIN="")
        expect(self.run("redis-cli", "SET", "greeting", "hello"), "OK")
        expect(self.run("redis-cli", "SNAPSHOT", "first"), "OK")
        self.stop()
        self.start()
        expect(self.run("redis-cli", "GET", "greeting"), "hello")

    def backup_unit_stores_steps(self) -> None:
        """Its command needs only BACKUP_TO, and ends well on SIGTERM."""
        variables = dict(word.split("=") for word in self.unit("Environment", BACKUP_UNIT).split())
        command = string.Template(self.unit("ExecStart", BACKUP_UNIT)).substitute(variables, BACKUP_TO="/var/lib/annulus/steps")
        user = f"--userspec={self.unit('User', BACKUP_UNIT)}:{self.unit('Group', BACKUP_UNIT)}"
        with subprocess.Popen(["chroot", user, self.root, *shlex.split(command)], env={"PATH": PATH}, stdout=subprocess.DEVNULL) as follower:
            try:
                eventually(lambda: contains(self.run("annulus", "backups", "--from", "/var/lib/annulus/steps"), "can be restored"))
            finally:
                follower.terminate()
            expect(follower.wait(WAIT_SECONDS), 0, "exit code")

    def upgrade_keeps_the_settings_and_the_process(self) -> None:
        """Installing the same version again runs the scripts of an upgrade."""
        with (self.root / CONFIG).open("a") as config:
            config.write("max-clients = 77\n")
        self.run("dpkg", "--install", "--no-triggers", self.package)
        expect(self.run("redis-cli", "GET", "greeting"), "hello")
        self.stop()
        self.start()
        expect(self.run("redis-cli", "CONFIG", "GET", "max-clients").split(), ["max-clients", "77"])
        self.stop()

    def remove_and_purge_keep_the_data(self) -> None:
        """A later installation serves it."""
        self.run("dpkg", "--remove", "--no-triggers", "annulus")
        expect([(self.root / path).exists() for path in ("usr/bin/annulus", UNIT, CONFIG)], [False, False, True], "what is left")
        contains(self.run("dpkg", "--purge", "--no-triggers", "annulus"), "/var/lib/annulus was kept")
        expect((self.root / CONFIG).exists(), False, "the purged file")
        self.run("dpkg", "--install", "--no-triggers", self.package)
        self.start()
        expect(self.run("redis-cli", "GET", "greeting"), "hello")
        self.stop()


def check(directory: pathlib.Path, report: Report) -> None:
    """The life of one installation."""
    with this_system(directory) as root:
        it = Installation(root)
        try:
            run_steps(
                report, "deb", it.builds_and_installs, it.unit_is_valid_and_hardened, it.completions_and_man_pages_work,
                it.service_never_creates_a_cluster_by_itself, it.quick_start_works, it.backup_unit_stores_steps,
                it.upgrade_keeps_the_settings_and_the_process, it.remove_and_purge_keep_the_data, it.manual_has_no_broken_links,
            )
        finally:
            if it.node:
                it.node.kill()
                it.node.wait()
