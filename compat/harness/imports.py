"""Runs `annulus import --from` in the background, and waits for what it prints."""

import itertools
import pathlib
import signal
import subprocess
import time
from collections.abc import Callable

from harness.servers import annulus_binary, plain_environment

SECONDS = 180
NUMBERS = itertools.count(1)


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Polls until the condition holds."""
    deadline = time.monotonic() + SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError(f"not within {SECONDS} s: {what}")
        time.sleep(0.02)


class Importer:
    """One process of `annulus import`, with both its outputs in one file."""

    def __init__(self, directory: pathlib.Path, *flags: object) -> None:
        self.log = directory / f"import-{next(NUMBERS)}.txt"
        with self.log.open("wb") as output:
            command = [str(word) for word in (annulus_binary(), "import", *flags)]
            self.process = subprocess.Popen(command, stdout=output, stderr=output, env=plain_environment())

    def output(self) -> str:
        """Everything that it has printed."""
        return self.log.read_text()

    def wait_for(self, text: str, count: int = 1) -> "Importer":
        """Waits until it has printed the text so many times."""
        try:
            wait_until(text, lambda: self.process.poll() is not None or self.output().count(text) >= count)
        finally:
            if self.output().count(text) < count:
                raise AssertionError(f"it did not print {text!r}: {self.output()[-2000:]}")
        return self

    def ends(self, code: int, text: str = "") -> str:
        """Waits for its end, checks the exit code and a text, and returns the output."""
        if self.process.wait(SECONDS) != code or text not in self.output():
            raise AssertionError(f"wanted {code} and {text!r}, but it ended with {self.process.returncode}: {self.output()[-2000:]}")
        return self.output()

    def finish(self) -> str:
        """Ends the import as an operator does once the source is idle."""
        self.process.send_signal(signal.SIGINT)
        output = self.ends(0, "safe to switch clients")
        if "TTLs restored" not in output.partition("safe to switch clients")[0]:
            raise AssertionError(f"it advised switching before it had restored the TTLs: {output[-2000:]}")
        return output

    def kill(self) -> None:
        """Ends it as `kill -9` does."""
        self.process.kill()
        self.process.wait()
