"""A CA and its certificates, made with openssl."""

import pathlib
import ssl
import subprocess

ELLIPTIC = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256")
RSA = ("-newkey", "rsa:2048")


class Authority:
    """A directory with `ca.crt`, and with `node.crt` and `app.crt` for the loopback address. Each has its `.key`."""

    def __init__(self, directory: pathlib.Path, key_type: tuple[str, ...] = ELLIPTIC) -> None:
        self.directory = directory
        directory.mkdir(parents=True)
        self.ca = directory / "ca.crt"
        self.create("ca", *key_type, "-subj", f"/CN={directory.name}")
        for name in ("node", "app"):
            self.create(
                name, *key_type, "-subj", f"/CN={name}", "-CA", "ca.crt", "-CAkey", "ca.key",
                "-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=DNS:localhost,IP:127.0.0.1",
            )

    def create(self, name: str, *options: str) -> None:
        """Writes one certificate and its key."""
        command = ["openssl", "req", "-x509", "-noenc", "-days", "90", "-out", f"{name}.crt", "-keyout", f"{name}.key", *options]
        subprocess.run(command, cwd=self.directory, check=True, capture_output=True)

    def pair(self, name: str) -> tuple[str, str]:
        """The paths of a certificate and its key."""
        return str(self.directory / f"{name}.crt"), str(self.directory / f"{name}.key")

    def server_flags(self) -> list[str]:
        """The files of a server. Annulus, Redis and Valkey name them alike."""
        certificate, key = self.pair("node")
        return ["--tls-cert-file", certificate, "--tls-key-file", key, "--tls-ca-cert-file", str(self.ca)]

    def client_flags(self) -> list[str]:
        """The flags of redis-cli, redis-benchmark and the tools of Annulus."""
        certificate, key = self.pair("app")
        return ["--tls", "--cacert", str(self.ca), "--cert", certificate, "--key", key]

    def context(self) -> ssl.SSLContext:
        """A client that trusts this CA and presents its certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.ca)
        context.load_cert_chain(*self.pair("app"))
        return context
