"""Lints and renders the Helm chart, validates the result against Kubernetes's schemas, and runs its pods as real processes."""

import json
import pathlib
import re
import shutil
import tempfile

import kubernetes_validate
import yaml

from harness.networks import Network
from harness.releases import OLDER_RELEASES, install_helm
from harness.report import Report, expect
from harness.servers import ROOT
from packaged.containers import Container, running_engine
from packaged.pods import NAMESPACE, TOKEN, Namespace, certificate
from packaged.tools import DEPLOY, VERSION, contains, run, run_steps

CHART = DEPLOY / "helm" / "annulus"
OLDEST_KUBERNETES, NEWEST_KUBERNETES = "1.25", "1.37"
NAME = "annulus"
SERVER_NAME = f"{NAME}.{NAMESPACE}.svc"
TLS = {"enabled": True, "existingSecret": "certificate", "authClients": True}
# Never run: it only has to render.
EVERYTHING = {
    "image": {"repository": "registry.example/annulus", "tag": "1", "pullSecrets": ["pull"]},
    "settings": {"cluster-mode": False, "keys-reply-max": 5_000_000, "timeout": 0, "zone": 'a "b" & ü'},
    "auth": {"existingSecret": "secrets", "loginSecret": "admin"},
    "tls": TLS,
    "persistence": {"storageClass": "fast"},
    "antiAffinity": "required",
    "zoneFromLabel": True,
    "service": {"type": "LoadBalancer", "annotations": {"a": "1"}},
    "podAnnotations": {"a": "1"},
    "podLabels": {"a": "1"},
    "priorityClassName": "high",
    "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}],
    "extraEnv": [{"name": "RUST_BACKTRACE", "value": "1"}],
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"operator": "Exists"}],
    "backup": {"enabled": True, "loginSecret": "backup", "serviceAccountName": "backups", "s3": {"url": "s3://bucket/path", "existingSecret": "aws"}},
    "scaler": {"enabled": True},
}
REFUSED = [
    ({"replicas": 5}, "replicas"),
    ({"replicaCount": 0}, "replicaCount"),
    ({"settings": {"found": 3}}, "settings.found: the chart sets this itself"),
    ({"settings": {"requirepass": "x"}}, "auth.existingSecret"),
    ({"tls": {"enabled": True}}, "tls.existingSecret"),
    ({"backup": {"enabled": True}}, "either backup.existingClaim or backup.s3.url"),
    ({"scaler": {"enabled": True, "minNodes": 10}}, "greater than scaler.maxNodes"),
    ({"replicaCount": 1, "scaler": {"enabled": True}}, "replicaCount of 2 or more"),
]


def prepare() -> pathlib.Path:
    """Installs Helm."""
    return install_helm()


def helm(*words: str, values: dict, code: int = 0, chart: pathlib.Path = CHART) -> str:
    """Runs Helm on the chart, without any cluster's configuration."""
    return run(prepare(), *words, chart, "--namespace", NAMESPACE, "--values=-", stdin=json.dumps(values), code=code, env={})


def render(values: dict, release: str = NAME, chart: pathlib.Path = CHART) -> list[dict]:
    """The objects of a release."""
    return [one for one in yaml.safe_load_all(helm("template", release, values=values, chart=chart)) if one]


def only(objects: list[dict], kind: str) -> dict:
    """The one object of a kind."""
    (found,) = (one for one in objects if one["kind"] == kind)
    return found


def lints_and_fits_the_schemas() -> None:
    """With the defaults and with every value set, also under the longest release name."""
    expect({yaml.safe_load((CHART / "Chart.yaml").read_text())[key] for key in ("version", "appVersion")}, {VERSION}, "versions")
    for values, release, version in (({}, NAME, NEWEST_KUBERNETES), (EVERYTHING, "r" * 53, OLDEST_KUBERNETES)):
        helm("lint", "--strict", values=values)
        for one in render(values, release):
            kubernetes_validate.validate(one, version, strict=True)
            expect(len(one["metadata"]["name"]) <= 52, True, f"whether {one['metadata']['name']} is short enough")


def examples_of_the_manual_render() -> None:
    """Each YAML block of the page is a file of values."""
    examples = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs" / "kubernetes.md").read_text(), re.DOTALL)
    expect(bool(examples), True, "whether there are examples")
    for example in examples:
        render(yaml.safe_load(example))


def wrong_values_are_refused_by_name() -> None:
    """By the schema or by a template."""
    for values, message in REFUSED:
        contains(helm("template", NAME, values=values, code=1), message)


def settings_arrive_and_only_they_restart_pods() -> None:
    """Scaling leaves the pod template as it is."""
    (container,) = only(render(EVERYTHING), "StatefulSet")["spec"]["template"]["spec"]["containers"]
    for flag in ("--cluster-mode=no", "--keys-reply-max=5000000", "--timeout=0", '--zone=a "b" & ü'):
        expect(flag in container["command"], True, flag)
    contains(helm("template", NAME, values={"settings": {"autoscale": False}}), "--autoscale=off")
    usual, scaled, changed = (only(render(values), "StatefulSet")["spec"]["template"] for values in ({}, {"replicaCount": 5}, {"settings": {"timeout": 9}}))
    expect((usual == scaled, usual == changed), (True, False), "whether the templates are equal")
    expect(["POD_ZONE" in str(spec) for spec in (usual, container)], [False, True], "whether the zone comes from the label")


def reused_values_of_the_first_chart_keep_the_defaults() -> None:
    """`helm upgrade --reuse-values` puts the values of the installed chart in the place of values.yaml."""
    values = {"auth": {"existingSecret": "secrets"}, "backup": {"enabled": True, "existingClaim": "backups"}, "scaler": {"enabled": True}}
    with tempfile.TemporaryDirectory() as directory:
        chart = pathlib.Path(shutil.copytree(CHART, f"{directory}/annulus"))
        (chart / "values.yaml").write_text(run("git", "-C", ROOT, "show", f"{OLDER_RELEASES[2]}:deploy/helm/annulus/values.yaml"))
        expect(render(values, chart=chart), render(values), "the objects")
    pod = only(render({"stopWaitSeconds": 0}), "StatefulSet")["spec"]["template"]["spec"]
    expect((pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"][-1], pod["terminationGracePeriodSeconds"]), ("0", 30), "no wait")


def backup_deadline_fits_the_volumes() -> None:
    """It follows their size and the largest number of nodes, unless it is set."""
    backup = {"enabled": True, "existingClaim": "backups"}
    cases: list[tuple[dict, int]] = [
        ({}, 43_200),
        ({"persistence": {"size": "1Ti"}}, 549_755),
        ({"persistence": {"size": "1.5T"}, "replicaCount": 1}, 750_000),
        ({"persistence": {"size": "1T"}, "scaler": {"enabled": True}}, 1_500_000),
        ({"persistence": {"size": "1T"}, "backup": {**backup, "activeDeadlineSeconds": 60}}, 60),
    ]
    for values, seconds in cases:
        job = only(render({"backup": backup, **values}), "CronJob")["spec"]["jobTemplate"]["spec"]
        expect(job["activeDeadlineSeconds"], seconds, f"the deadline with {values}")


def continuous_backup_replaces_the_job() -> None:
    """One pod at a time runs it, with the job's Secrets and volumes."""
    job = only(render(EVERYTHING), "CronJob")["spec"]["jobTemplate"]["spec"]["template"]
    objects = render({**EVERYTHING, "scaler": {}, "backup": {**EVERYTHING["backup"], "follow": True, "interval": "10s"}})
    expect([one for one in objects if one["kind"] == "CronJob"], [], "the jobs")
    deployment = only(objects, "Deployment")
    kubernetes_validate.validate(deployment, OLDEST_KUBERNETES, strict=True)
    expect((deployment["spec"]["replicas"], deployment["spec"]["strategy"]), (1, {"type": "Recreate"}), "the pods")
    job["spec"]["restartPolicy"] = "Always"
    job["spec"]["containers"][0]["command"][-1:] = ["--follow", "--keep-for=7d", "--interval=10s"]
    expect(deployment["spec"]["template"], job, "the pod")


def stop_hook_checks_without_a_reservation_only_if_it_cannot_reserve() -> None:
    """The shell functions stand in for the programs. Exit code 2 is that of an old image, or of a user without the permission."""
    hook = (CHART / "files/pre-stop.sh").read_text()
    for reserved, checked, code, calls in ((0, 1, 0, 1), (1, 0, 1, 1), (2, 0, 0, 2), (2, 1, 1, 2)):
        annulus = f'annulus() {{ echo "ran $*"; case $* in *--reserve*) return {reserved};; esac; return {checked}; }}'
        said = run("sh", "-c", f"sleep() {{ :; }}; getent() {{ :; }}; {annulus}\n{hook}", "pre-stop", "service", "file", "7", code=code)
        expected = [f"ran status --can-stop {flag}--pass-file file --wait 7" for flag in ("--reserve=60 ", "")][:calls]
        expect(re.findall("ran .*", said), expected, "the checks")


def budget_and_affinity_select_only_nodes() -> None:
    """Backup and scaler pods do not count as nodes."""
    objects = render(EVERYTHING)
    node, scaler, backup = (spec["template"] for spec in (
        only(objects, "StatefulSet")["spec"], only(objects, "Deployment")["spec"], only(objects, "CronJob")["spec"]["jobTemplate"]["spec"],
    ))
    (term,) = node["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    for selector in (only(objects, "PodDisruptionBudget")["spec"]["selector"], term["labelSelector"]):
        expect([selector["matchLabels"].items() <= pod["metadata"]["labels"].items() for pod in (node, scaler, backup)], [True, False, False], "selected")


def tools_log_in_as_their_own_users() -> None:
    """Only the nodes then get the password of the default user."""
    objects = render(EVERYTHING)
    for spec, wanted in (
        (only(objects, "StatefulSet")["spec"], {"admin", "secrets"}), (only(objects, "Deployment")["spec"], {"admin"}),
        (only(objects, "CronJob")["spec"]["jobTemplate"]["spec"], {"backup"}),
    ):
        sources = [entry.get("valueFrom", {}) for entry in spec["template"]["spec"]["containers"][0]["env"]]
        expect({source["secretKeyRef"]["name"] for source in sources if "secretKeyRef" in source}, wanted, "Secrets")


class Release:
    """One installation, which switches to TLS on the way."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace
        self.values: dict = {"backup": {"enabled": True, "existingClaim": "backups", "keep": 2}, "scaler": {"enabled": True, "minNodes": 4}}
        self.objects = render(self.values)
        namespace.apply(self.objects)
        self.certificates = namespace.engine.directory / "certificates"
        namespace.add_secret(TLS["existingSecret"], certificate(self.certificates, f"DNS:{SERVER_NAME}"))

    def upgrade(self, **values: object) -> None:
        """Applies new values. The Secret stays, as it does when Helm can look it up."""
        self.values |= values
        self.objects = render(self.values)
        self.namespace.apply([one for one in self.objects if one["kind"] != "Secret"])

    def pod(self, number: int) -> Container:
        """A running node."""
        return self.namespace.pods[f"{NAME}-{number}"][1]

    def start(self, *numbers: int) -> None:
        """Starts pods of the StatefulSet."""
        for number in numbers:
            self.namespace.start(f"{NAME}-{number}", only(self.objects, "StatefulSet")["spec"]["template"])

    def delete(self, *numbers: int) -> None:
        """Stops pods of the StatefulSet."""
        for number in numbers:
            self.namespace.delete(f"{NAME}-{number}")

    def await_probe(self, probe: str, *numbers: int) -> None:
        """Waits until these pods pass a probe."""
        self.namespace.until(lambda: expect([number for number in numbers if not self.namespace.passes(f"{NAME}-{number}", probe)], [], f"failing {probe}"))

    def redis(self, number: int, *command: str, is_plain: bool = False) -> str:
        """Sends a command to a node, with TLS once the release has it."""
        tls = ["--tls", "--cacert", self.certificates / "ca.crt", "--cert", self.certificates / "tls.crt", "--key", self.certificates / "tls.key"]
        login = ["--no-auth-warning", "--pass", self.namespace.data("Secret", NAME)["requirepass"]]
        return run("redis-cli", "-h", self.pod(number).network.address, *login, *(tls if "tls" in self.values and not is_plain else []), *command)

    def await_greeting(self, *numbers: int) -> None:
        """Waits until these pods are ready and serve the key."""
        self.await_probe("readinessProbe", *numbers)
        for number in numbers:
            self.namespace.until(lambda number=number: expect(self.redis(number, "GET", "greeting"), "hello"))

    def await_status(self, *parts: str) -> None:
        """Waits for `kubectl exec annulus-1 -- annulus status` to show something."""
        self.namespace.until(lambda: contains(self.pod(1).execute("annulus", "status"), *parts))

    def three_pods_form_a_cluster(self) -> None:
        """Until the third starts, the others are live but not ready."""
        self.start(1, 0)
        self.await_probe("startupProbe", 0, 1)
        self.await_probe("livenessProbe", 0, 1)
        expect(self.namespace.passes(f"{NAME}-0", "readinessProbe"), False, "readiness")
        self.start(2)
        self.await_probe("readinessProbe", 0, 1, 2)
        self.namespace.until(lambda: expect(self.redis(0, "SET", "greeting", "hello"), "OK"))
        self.await_greeting(0, 1, 2)
        self.await_status("3 nodes", f"{NAME}-2")
        expect("other users" in self.pod(0).log.read_text(), False, "a warning about the secret's file")

    def first_pod_rejoins_after_losing_its_volume_while_all_were_down(self) -> None:
        """It begins to bootstrap, notices the cluster, and replaces its old node. All pods have new addresses."""
        self.delete(0, 1, 2)
        shutil.rmtree(self.namespace.engine.volume(f"data-{NAME}-0"))
        self.start(0)
        self.await_probe("livenessProbe", 0)
        self.start(1, 2)
        self.await_greeting(0, 1, 2)
        contains(self.pod(0).log.read_text(), "the cluster already exists")
        self.await_status("3 nodes", " 0 of 1024 partitions moving")

    def rolling_updates_switch_to_tls(self) -> None:
        """In the two steps of the manual. Each new pod serves before the next one stops."""
        for accepts_plain in (True, False):
            self.upgrade(tls={**TLS, "acceptPlain": accepts_plain})
            for number in (2, 1, 0):
                self.delete(number)
                self.start(number)
                self.await_greeting(number)
        try:
            plain = self.redis(0, "GET", "greeting", is_plain=True)
        except AssertionError as refusal:
            plain = str(refusal)
        expect(plain == "hello", False, "whether a client without TLS is served")

    def stop_hook(self) -> list[str]:
        """The hook's command without its initial sleep. The last word is the longest wait."""
        (container,) = only(self.objects, "StatefulSet")["spec"]["template"]["spec"]["containers"]
        return [word.replace("sleep 5", "") for word in container["lifecycle"]["preStop"]["exec"]["command"]]

    def stop_hook_holds_a_pod_while_another_is_down(self) -> None:
        """Also while DNS is down, but not after an uninstall."""
        *hook, seconds = self.stop_hook()
        self.delete(0)
        api = ("kubernetes.default", "127.0.0.1")
        for names in ([api, (f"{NAME}-nodes", self.pod(2).network.address)], []):
            self.namespace.engine.publish(names)
            contains(self.pod(2).execute("sh", "-c", '! "$@"', "sh", *hook, "2"), "not safe to stop now", f"{NAME}-0")
        self.namespace.engine.publish([api])
        self.pod(2).execute(*hook, seconds)
        self.start(0)
        self.await_greeting(0)

    def stop_hook_holds_a_pod_while_another_is_about_to_stop(self) -> None:
        """From the end of the other pod's hook until that pod is back."""
        *hook, _ = self.stop_hook()
        self.namespace.until(lambda: self.pod(2).execute(*hook, "1"))
        contains(self.pod(1).execute("sh", "-c", '! "$@"', "sh", *hook, "2"), f"{NAME}-2: the node has a reservation to stop")
        self.delete(2)
        self.start(2)
        self.await_greeting(2)
        self.namespace.until(lambda: self.pod(1).execute(*hook, "1"))

    def stop_hook_follows_a_rotated_password(self) -> None:
        """The kubelet updates the mounted Secret, but not the variables of a running pod."""
        *hook, _ = self.stop_hook()
        old = self.namespace.data("Secret", NAME)["requirepass"]
        expect(self.redis(1, "ACL", "SETUSER", "default", "resetpass", ">rotated"), "OK")
        mounted = self.namespace.engine.volume(f"auth-{NAME}-1") / "requirepass"
        mounted.write_text("rotated")
        self.namespace.until(lambda: self.pod(1).execute(*hook, "1"))
        expect(self.redis(1, "--pass", "rotated", "ACL", "SETUSER", "default", "requirepass"), "OK")
        mounted.write_text(old)
        self.await_greeting(0, 1, 2)

    def backup_job_writes_a_backup_that_verifies(self) -> None:
        """Through the service, with TLS."""
        network, pod = Network(), only(self.objects, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]
        job = Container(self.namespace.engine, self.namespace.spec("backup", pod, network.address), network)
        self.namespace.until(lambda: expect(job.process.poll() is None, False, "whether the job runs"))
        expect(job.process.returncode, 0, "the job's exit code")
        job.execute("annulus", "verify", "--from", f"/backup/{NAME}")

    def scaler_asks_for_a_fourth_pod_which_joins(self) -> None:
        """With a request that its Role allows."""
        self.namespace.start("scaler", only(self.objects, "Deployment")["spec"]["template"])
        (rule,) = only(self.objects, "Role")["rules"]
        expect(rule, {"apiGroups": ["apps"], "resources": ["statefulsets/scale"], "resourceNames": [NAME], "verbs": ["patch"]}, "the rule")
        path = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{NAME}/scale"
        wanted = (path, "application/merge-patch+json", f"Bearer {TOKEN}", {"spec": {"replicas": 4}})
        self.namespace.until(lambda: expect(self.namespace.api.requests[-1:], [wanted], "the last request"))
        self.start(3)
        self.await_greeting(3)
        self.await_status("4 nodes", f"{NAME}-3")


def check(directory: pathlib.Path, report: Report) -> None:
    """The rendered objects, and then the life of one release."""
    for step in (
        lints_and_fits_the_schemas, examples_of_the_manual_render, wrong_values_are_refused_by_name, settings_arrive_and_only_they_restart_pods,
        reused_values_of_the_first_chart_keep_the_defaults, budget_and_affinity_select_only_nodes, tools_log_in_as_their_own_users,
        stop_hook_checks_without_a_reservation_only_if_it_cannot_reserve, backup_deadline_fits_the_volumes, continuous_backup_replaces_the_job,
    ):
        run_steps(report, "chart", step)
    with running_engine(directory) as engine:
        it, failed = Release(Namespace(engine)), report.failed
        run_steps(
            report, "chart", it.three_pods_form_a_cluster, it.first_pod_rejoins_after_losing_its_volume_while_all_were_down,
            it.rolling_updates_switch_to_tls, it.stop_hook_holds_a_pod_while_another_is_down, it.stop_hook_holds_a_pod_while_another_is_about_to_stop,
            it.stop_hook_follows_a_rotated_password,
            it.scaler_asks_for_a_fourth_pod_which_joins, it.backup_job_writes_a_backup_that_verifies,
        )
        if report.failed > failed:
            report.say(engine.logs())
