"""Lets Docker Compose resolve the Compose file, and runs its nodes and its Prometheus as it describes them. Grafana is not run."""

import json
import pathlib
import posixpath
import shutil
import urllib.request

import yaml

from harness.networks import Network
from harness.releases import conda_server
from harness.report import Report, expect
from harness.servers import ROOT
from packaged.containers import Container, Engine, Spec, running_engine
from packaged.tools import DEPLOY, VERSION, contains, eventually, run, run_steps

NODES = ["node-1", "node-2", "node-3"]
PASSWORD = "a password"
SECRETS = f"ANNULUS_REQUIREPASS={PASSWORD}\nANNULUS_CLUSTER_SECRET=0123456789abcdef\n"


def prepare() -> pathlib.Path:
    """Installs Docker Compose."""
    return conda_server("docker-compose", "5.5.1")


class Project:
    """The services of the Compose file."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.services: dict[str, dict] = {}
        self.running: dict[str, Container] = {}

    def config(self, variables: str, code: int = 0) -> str:
        """The output of `docker compose config`, given this .env file."""
        path = self.engine.directory / "env"
        path.write_text(variables)
        return run(prepare(), "--file", DEPLOY / "compose" / "compose.yaml", "--env-file", path, "config", "--format=json", code=code, env={})

    def mounts(self, name: str) -> dict[str, tuple[pathlib.Path, bool]]:
        """The volumes of a service."""
        sources = {"bind": pathlib.Path, "volume": self.engine.volume}
        return {one["target"]: (sources[one["type"]](one["source"]), one.get("read_only", False)) for one in self.services[name]["volumes"]}

    def up(self, *names: str) -> None:
        """Starts services at new addresses."""
        networks = {name: container.network for name, container in self.running.items()} | {name: Network() for name in names}
        self.engine.publish([(name, network.address) for name, network in networks.items()])
        for name in names:
            service = self.services[name]
            command = [*(service.get("entrypoint") or [name]), *service["command"]]
            spec = Spec(service.get("hostname", name), command, service.get("environment", {}), self.mounts(name))
            self.running[name] = Container(self.engine, spec, networks[name])

    def redis(self, name: str, *command: str) -> str:
        """Sends a command to a node."""
        return run("redis-cli", "-h", self.running[name].network.address, "--no-auth-warning", "--pass", PASSWORD, *command)

    def await_health(self) -> None:
        """Waits for the nodes' health checks."""
        for name in NODES:
            eventually(lambda name=name: self.running[name].execute(*self.services[name]["healthcheck"]["test"][1:]))

    def file_is_valid_and_needs_secrets(self) -> None:
        """It publishes ports only on loopback."""
        contains(self.config("", code=1), "in .env")
        self.services = json.loads(self.config(SECRETS))["services"]
        expect({port["host_ip"] for service in self.services.values() for port in service["ports"]}, {"127.0.0.1"}, "published addresses")
        expect({int(self.services[name]["mem_limit"]) for name in NODES}, {1 << 30}, "memory limits")
        expect({self.services[name]["image"] for name in NODES}, {f"localhost/annulus:{VERSION}"}, "images")

    def three_nodes_form_a_cluster(self) -> None:
        """They need the password."""
        self.up(*NODES, "prometheus")
        self.await_health()
        eventually(lambda: expect(self.redis("node-1", "SET", "greeting", "hello"), "OK"))
        eventually(lambda: expect(self.redis("node-3", "GET", "greeting"), "hello"))
        contains(self.running["node-2"].execute("annulus", "status"), "3 nodes", *NODES)
        contains(self.running["node-2"].execute("redis-cli", "GET", "greeting"), "NOAUTH")

    def prometheus_scrapes_them_and_has_the_alerts(self) -> None:
        """It is asked at the address that Grafana has."""
        mounts = self.mounts("grafana")
        source = yaml.safe_load(mounts["/etc/grafana/provisioning/datasources/annulus.yml"][0].read_text())["datasources"][0]
        url = source["url"].replace("//prometheus:", f"//{self.running['prometheus'].network.address}:")

        def ask(path: str) -> str:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url}/api/v1/{path}", timeout=10) as reply:
                return reply.read().decode()

        eventually(lambda: contains(ask("query?query=annulus_node_info"), *(f'"name":"{name}"' for name in NODES)))
        contains(ask("rules"), "AnnulusQuorumLost")
        contains(ask("status/config"), f"scrape_interval: {source['jsonData']['timeInterval']}")

    def grafana_gets_the_dashboards(self) -> None:
        """They are mounted where its provider looks."""
        mounts = self.mounts("grafana")
        (provider,) = mounts["/etc/grafana/provisioning/dashboards"][0].iterdir()
        path = yaml.safe_load(provider.read_text())["providers"][0]["options"]["path"]
        path = posixpath.normpath(path.replace("$GF_PATHS_PROVISIONING", "/etc/grafana/provisioning"))
        expect(mounts[path][0], ROOT / "grafana" / "dashboards", "the dashboards")

    def first_node_rejoins_after_losing_its_volume(self) -> None:
        """It does not create a second cluster."""
        self.running["node-1"].stop()
        shutil.rmtree(self.engine.volume("node-1"))
        self.up("node-1")
        self.await_health()
        eventually(lambda: expect(self.redis("node-1", "GET", "greeting"), "hello"))


def check(directory: pathlib.Path, report: Report) -> None:
    """The life of one project."""
    with running_engine(directory) as engine:
        it, failed = Project(engine), report.failed
        run_steps(
            report, "compose", it.file_is_valid_and_needs_secrets, it.three_nodes_form_a_cluster, it.prometheus_scrapes_them_and_has_the_alerts,
            it.grafana_gets_the_dashboards, it.first_node_rejoins_after_losing_its_volume,
        )
        if report.failed > failed:
            report.say(engine.logs())
