"""S3 servers on loopback: SeaweedFS from conda-forge, and the emulator Moto from PyPI."""

import json
import pathlib
import sys
import urllib.request

from harness.releases import conda_server
from harness.servers import Server, free_port, plain_environment

VERSION = "4.18"
BUCKET = "backups"
KEY_ID, SECRET = "test-key", "test-secret"


class S3Server(Server):
    """A server that has the bucket once it is started."""

    checks_signatures = True

    def environment(self, secret: str = SECRET) -> dict[str, str]:
        """Variables that lead a client to this server and nowhere else. Without them it would ask Amazon or the cloud's metadata service."""
        kept = {name: value for name, value in plain_environment().items() if not name.startswith("AWS_") and not name.upper().endswith("_PROXY")}
        return {**kept, "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.port}", "AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": secret}


class Moto(S3Server):
    """An emulator, which must be installed for this Python."""

    name = "moto"
    checks_signatures = False

    def command(self) -> list[str]:
        """It listens only on loopback."""
        return [sys.executable, "-m", "moto.server", "--host", self.host, "--port", str(self.port)]

    def answers(self) -> bool:
        """Whether the bucket could be created."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            direct.open(urllib.request.Request(f"http://{self.host}:{self.port}/{BUCKET}", method="PUT"), timeout=30).close()
        except OSError:
            return False
        return True


class SeaweedFs(S3Server):
    """One process that is master, volume server, filer and S3 gateway."""

    name = "seaweedfs"

    def __init__(self, directory: pathlib.Path) -> None:
        super().__init__(directory)
        self.program = conda_server("seaweedfs", VERSION).with_name("weed")
        self.ports = {f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")}
        self.ports["s3.port"] = self.port
        identity = {"name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
        (self.directory / "s3.json").write_text(json.dumps({"identities": [identity]}))

    def command(self) -> list[str]:
        """It listens only on loopback and reports to nobody."""
        return [
            str(self.program), "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", f"-dir={self.directory}",
            "-master.peers=none", "-master.volumeSizeLimitMB=256", "-volume.minFreeSpace=0", "-s3", "-s3.config=s3.json", "-s3.port.iceberg=0",
            "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock", *(f"-{name}={port}" for name, port in self.ports.items()),
        ]

    def answers(self) -> bool:
        """Whether the bucket, which is a directory of the filer, exists and the gateway is up."""
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            direct.open(f"http://127.0.0.1:{self.port}/healthz", timeout=10).close()
            direct.open(urllib.request.Request(f"http://127.0.0.1:{self.ports['filer.port']}/buckets/{BUCKET}/", method="POST"), timeout=10).close()
        except OSError:
            return False
        return True
