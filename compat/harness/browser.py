"""Drives a headless Chromium through the DevTools protocol."""

import base64
import contextlib
import json
import pathlib
import re
import socket
import subprocess
import time
from collections.abc import Iterator
from typing import Any

WAIT_SECONDS = 90
WIDTH = 1200
FLAGS = (
    "--headless", "--remote-debugging-pipe", "--disable-gpu", "--disable-dev-shm-usage", "--hide-scrollbars",
    # The sandbox does not start as root, and the browser can reach only this machine.
    "--no-sandbox", "--disable-background-networking", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)


class Tab:
    """One page, with the events that it has caused."""

    def __init__(self, channel: socket.socket) -> None:
        self.channel = channel
        self.received = b""
        self.last_id = 0
        self.events: list[dict[str, Any]] = []
        self.session: dict[str, str] = {}
        self.session = self.call("Target.attachToTarget", flatten=True, **self.call("Target.createTarget", url="about:blank"))
        for domain in ("Network", "Runtime", "Log"):
            self.call(f"{domain}.enable")
        self.resize(600)

    def call(self, method: str, **params: object) -> dict[str, Any]:
        """Calls a method of the protocol."""
        self.last_id += 1
        self.channel.sendall(json.dumps({"id": self.last_id, "method": method, "params": params, **self.session}).encode() + b"\0")
        while (message := self.receive()).get("id") != self.last_id:
            self.events.append(message)
        if "error" in message:
            raise AssertionError(f"{method}: {message['error']}")
        return message["result"]

    def receive(self) -> dict[str, Any]:
        """Reads the next reply or event."""
        while b"\0" not in self.received:
            if not (more := self.channel.recv(1 << 20)):
                raise AssertionError("Chromium has exited")
            self.received += more
        message, self.received = self.received.split(b"\0", 1)
        return json.loads(message)

    def events_of(self, method: str) -> list[dict[str, Any]]:
        """The parameters of each event of one kind so far."""
        return [event["params"] for event in self.events if event.get("method") == method]

    def evaluate(self, expression: str) -> object:
        """The value of a JavaScript expression."""
        return self.call("Runtime.evaluate", expression=expression, returnByValue=True)["result"].get("value")

    def wait_for(self, selector: str, pattern: str) -> None:
        """Waits until the visible text of an element matches a regular expression."""
        deadline = time.monotonic() + WAIT_SECONDS
        while not re.search(pattern, text := str(self.evaluate(f"document.querySelector({json.dumps(selector)})?.innerText"))):
            if time.monotonic() > deadline:
                raise AssertionError(f"{selector} does not match {pattern!r}: {text!r}")
            time.sleep(0.2)

    def resize(self, height: object) -> None:
        """Sets the height of the window."""
        self.call("Emulation.setDeviceMetricsOverride", width=WIDTH, height=height, deviceScaleFactor=1, mobile=False)

    def save_picture(self, path: pathlib.Path) -> None:
        """Writes the whole page as a PNG."""
        self.resize(self.evaluate("document.body.scrollHeight"))
        path.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


@contextlib.contextmanager
def open_tab(directory: pathlib.Path, address: str) -> Iterator[Tab]:
    """Shows `address` in a new browser until the block ends."""
    ours, theirs = socket.socketpair()
    ours.settimeout(WAIT_SECONDS)
    # Chromium reads from descriptor 3 and writes to 4.
    command = ["sh", "-c", 'exec chromium "$@" 3<&0 4>&0', "sh", *FLAGS, f"--user-data-dir={directory / 'chromium'}"]
    with theirs, (directory / "chromium.log").open("ab") as log:
        process = subprocess.Popen(command, stdin=theirs, stdout=log, stderr=log)
    try:
        tab = Tab(ours)
        tab.call("Page.navigate", url=address)
        yield tab
    finally:
        ours.close()
        process.terminate()
        process.wait()
