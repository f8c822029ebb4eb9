"""Stands in for Kubernetes: runs the pods of rendered manifests with their variables, volumes, probes and service names."""

import base64
import contextlib
import http.client
import http.server
import json
import os
import pathlib
import ssl
import threading
from collections.abc import Callable

from harness.networks import Network
from packaged.containers import Container, Engine, Spec
from packaged.tools import eventually, run

# The test's own address on the bridge. Nothing listens on its client port, so it refuses like a service without ready pods.
BRIDGE_ADDRESS = "10.77.0.1"
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
NAMESPACE = "shop"
TOKEN = "token-of-the-test"


def certificate(directory: pathlib.Path, name: str) -> dict[str, str]:
    """A new authority and a certificate for the subject alternative name, under cert-manager's keys."""
    directory.mkdir()
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-days", "90"]
    run(*request, "-subj", "/CN=test authority", "-keyout", directory / "ca.key", "-out", directory / "ca.crt")
    extensions = [f"subjectAltName={name}", "basicConstraints=CA:FALSE", "extendedKeyUsage=serverAuth,clientAuth"]
    run(*request, "-subj", "/CN=test", "-keyout", directory / "tls.key", "-out", directory / "tls.crt",
        "-CA", directory / "ca.crt", "-CAkey", directory / "ca.key", *(word for one in extensions for word in ("-addext", one)))
    return {key: (directory / key).read_text() for key in ("ca.crt", "tls.crt", "tls.key")}


class Api(http.server.ThreadingHTTPServer):
    """Records the PATCH requests that an API server would get, as (path, content type, authorization, body)."""

    def __init__(self, directory: pathlib.Path) -> None:
        self.requests = requests = []

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_PATCH(self) -> None:
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                requests.append((self.path, self.headers["Content-Type"], self.headers["Authorization"], body))
                self.send_response_only(200)
                self.send_header("Content-Length", "0")
                self.end_headers()

        super().__init__((BRIDGE_ADDRESS, 0), Handler)
        self.authority = certificate(directory, f"IP:{BRIDGE_ADDRESS}")["ca.crt"]
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(directory / "tls.crt", directory / "tls.key")
        self.socket = context.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_bind(self) -> None:
        """Binds without the reverse lookup of `HTTPServer`."""
        self.socket.bind(self.server_address)
        self.server_address = self.socket.getsockname()


class Namespace:
    """The objects of one release, and its running pods."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.objects: dict[tuple[str, str], dict] = {}
        self.pods: dict[str, tuple[dict, Container]] = {}
        self.api = Api(engine.directory / "api")

    def apply(self, objects: list[dict]) -> None:
        """Adds or replaces objects. Running pods stay as they are."""
        self.objects |= {(one["kind"], one["metadata"]["name"]): one for one in objects}

    def add_secret(self, name: str, data: dict[str, str]) -> None:
        """Creates a Secret."""
        self.apply([{"kind": "Secret", "metadata": {"name": name}, "data": {key: base64.b64encode(text.encode()) for key, text in data.items()}}])

    def data(self, kind: str, name: str) -> dict[str, str]:
        """The contents of a Secret or ConfigMap."""
        data = self.objects[kind, name]["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()} if kind == "Secret" else data

    def variable(self, entry: dict, address: str) -> str:
        """The value of an entry of `env`."""
        match entry:
            case {"value": str(value)}:
                return value
            case {"valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}:
                return address
            case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                return self.data("Secret", name)[key]
            case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                return self.data("ConfigMap", name)[key]
        raise AssertionError(f"unsupported variable: {entry}")

    def files(self, name: str, data: dict[str, str], mode: int, group: int) -> pathlib.Path:
        """A volume with files that belong to root and the pod's fsGroup."""
        folder = self.engine.volume(name)
        for key, text in data.items():
            (folder / key).write_text(text)
            (folder / key).chmod(mode)
            os.chown(folder / key, 0, group)
        return folder

    def volume(self, host: str, name: str, pod: dict) -> pathlib.Path:
        """The directory of a pod's volume. One that the pod does not declare comes from a claim template."""
        group = pod["securityContext"]["fsGroup"]
        match next((volume for volume in pod["volumes"] if volume["name"] == name), {}):
            case {"secret": secret}:
                return self.files(f"{name}-{host}", self.data("Secret", secret["secretName"]), secret.get("defaultMode", 0o644), group)
            case {"configMap": config}:
                return self.files(f"{name}-{host}", self.data("ConfigMap", config["name"]), 0o644, group)
            case {"persistentVolumeClaim": claim}:
                return self.engine.volume(claim["claimName"])
        return self.engine.volume(f"{name}-{host}")

    def spec(self, host: str, pod: dict, address: str) -> Spec:
        """What the only container of a pod runs."""
        (container,) = pod["containers"]
        environment = {"KUBERNETES_SERVICE_HOST": BRIDGE_ADDRESS, "KUBERNETES_SERVICE_PORT": str(self.api.server_address[1])}
        for source in container.get("envFrom", []):
            environment |= self.data("Secret", source["secretRef"]["name"])
        environment |= {entry["name"]: self.variable(entry, address) for entry in container["env"]}
        mounts = {one["mountPath"]: (self.volume(host, one["name"], pod), one.get("readOnly", False)) for one in container["volumeMounts"]}
        if pod.get("automountServiceAccountToken", True):
            mounts[ACCOUNT] = (self.files("account", {"namespace": NAMESPACE, "token": TOKEN, "ca.crt": self.api.authority}, 0o644, 0), True)
        return Spec(host, container["command"], environment, mounts, "{runAsUser}:{runAsGroup}".format(**pod["securityContext"]))

    def start(self, host: str, template: dict) -> Container:
        """Starts a pod at a new address."""
        network = Network()
        container = Container(self.engine, self.spec(host, template["spec"], network.address), network)
        self.pods[host] = (template, container)
        self.publish()
        return container

    def delete(self, host: str) -> None:
        """Stops a pod. Its volumes stay."""
        self.pods.pop(host)[1].stop()
        self.publish()

    def passes(self, host: str, probe: str) -> bool:
        """Whether a pod passes one of its probes. Like the kubelet, this does not verify certificates."""
        template, running = self.pods[host]
        (container,) = template["spec"]["containers"]
        request = container[probe]["httpGet"]
        address = (running.network.address, next(port["containerPort"] for port in container["ports"] if port["name"] == request["port"]))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        is_tls = request["scheme"] == "HTTPS"
        connection = http.client.HTTPSConnection(*address, timeout=5, context=context) if is_tls else http.client.HTTPConnection(*address, timeout=5)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        return False

    def publish(self) -> None:
        """Points each service's name at the pods that it selects."""
        names = []
        for name, spec in [(name, one["spec"]) for (kind, name), one in self.objects.items() if kind == "Service"]:
            selected = [host for host, (template, _) in self.pods.items() if spec["selector"].items() <= template["metadata"]["labels"].items()]
            served = [host for host in selected if spec.get("publishNotReadyAddresses") or self.passes(host, "readinessProbe")]
            names += [(name, address) for address in [self.pods[host][1].network.address for host in served] or [BRIDGE_ADDRESS]]
        self.engine.publish(names)

    def until(self, check: Callable[[], object]) -> None:
        """Waits for a check. Meanwhile it updates the services, and restarts containers that have exited with 0."""

        def attempt() -> None:
            for host, (_, container) in self.pods.items():
                if container.process.poll() == 0:
                    container.start()
                elif container.process.returncode is not None:
                    raise RuntimeError(f"{host} exited with {container.process.returncode}")
            self.publish()
            check()

        eventually(attempt)
        self.publish()
