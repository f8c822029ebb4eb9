"""A proxy on loopback that makes an S3 server fail as Amazon's sometimes does, and demands checksums as Object Lock does."""

import base64
import contextlib
import hashlib
import http.client
import http.server
import threading
from collections.abc import Callable, Iterator

from harness.s3 import S3Server

Fault = tuple[int, str]
REQUEST_TIMEOUT, SLOW_DOWN = (400, "RequestTimeout"), (503, "SlowDown")
STALL = (0, "no reply")


class FaultyHandler(http.server.BaseHTTPRequestHandler):
    """Answers with the next fault for the method, or else passes the request on."""

    def log_message(self, *_: object) -> None:
        """Logs nothing."""

    def reply(self, status: int, body: bytes, headers: list[tuple[str, str]]) -> None:
        """Sends a reply, which ends with the connection."""
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in {"connection", "transfer-encoding"}:
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def serve(self) -> None:
        """Serves one request."""
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        fault = next(self.server.faults[self.command], None)
        if not fault and self.command == "PUT" and self.headers["x-amz-checksum-sha256"] != base64.b64encode(hashlib.sha256(body).digest()).decode():
            fault = (400, "MissingContentMD5")
        if fault == STALL:
            # Returns when the client gives up.
            self.rfile.read()
            return
        if fault:
            self.reply(fault[0], f"<Error><Code>{fault[1]}</Code></Error>".encode(), [])
            return
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.upstream)) as upstream:
            upstream.request(self.command, self.path, body, dict(self.headers))
            response = upstream.getresponse()
            self.reply(response.status, response.read(), response.getheaders())

    do_GET = do_PUT = do_POST = serve


@contextlib.contextmanager
def faulty(server: S3Server, upload_faults: list[Fault]) -> Iterator[tuple[dict[str, str], Callable[[], None]]]:
    """Yields the variables that lead through the proxy, and a function that must be called to make it accept connections.

    The first uploads fail as given, and the first read times out.
    """
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), FaultyHandler, bind_and_activate=False) as proxy, contextlib.ExitStack() as stack:
        proxy.upstream, proxy.faults = server.port, {"PUT": iter(upload_faults), "GET": iter([REQUEST_TIMEOUT]), "POST": iter([])}
        proxy.server_bind()

        def listen() -> None:
            proxy.server_activate()
            threading.Thread(target=proxy.serve_forever, daemon=True).start()
            stack.callback(proxy.shutdown)

        yield {**server.environment(), "AWS_ENDPOINT_URL": f"http://127.0.0.1:{proxy.server_port}", "AWS_TIMEOUT": "10s"}, listen
