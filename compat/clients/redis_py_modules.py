"""Runs redis-py's own tests of JSON and Bloom filters, unchanged, on three nodes in RESP2 and RESP3.

Usage: redis_py_modules.py [--install], with a Python that has redis-py, pytest and ujson. The tests come from the source package of that
version of redis-py, which --install only downloads.
"""

import pathlib
import subprocess
import sys
import tarfile
from xml.etree import ElementTree

import redis

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from harness.report import Report, exit_with, expect
from harness.servers import AnnulusLocal, build_annulus, scratch

SOURCE = pathlib.Path(sys.prefix) / f"redis-{redis.__version__}"
# Each file, the tests to run, and how many of them apply to version 2.8 of the modules. The others skip themselves.
# `test_bf_reserve` also creates cuckoo filters and sketches, which Annulus lacks.
SELECTIONS = (("test_json.py", "", 47), ("test_bloom.py", "test_bf_ and not test_bf_reserve", 5))


def download() -> None:
    """Unpacks the source package next to the installed library."""
    if SOURCE.exists():
        return
    with scratch("redis-py") as directory:
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--disable-pip-version-check", "--no-deps", "--no-binary", "redis"]
        subprocess.run([*pip, "--dest", directory, f"redis=={redis.__version__}"], check=True)
        with tarfile.open(directory / f"{SOURCE.name}.tar.gz") as archive:
            archive.extractall(SOURCE.parent, filter="data")


def run_tests(port: int, protocol: int, selection: tuple[str, str, int], results: pathlib.Path) -> None:
    """Raises unless all tests that apply pass."""
    file, names, count = selection
    url = f"redis://127.0.0.1:{port}/0"
    command = [sys.executable, "-m", "pytest", "--quiet", "--tb=short", "--disable-warnings", "--junitxml", results, f"tests/{file}", "-k", names]
    servers = ["--redis-url", url, "--redis-mod-url", url, "--protocol", str(protocol)]
    run = subprocess.run([*command, *servers], cwd=SOURCE, capture_output=True, text=True, check=False)
    if run.returncode != 0:
        print(run.stdout[-6000:], run.stderr[-2000:])
    expect(run.returncode, 0, "pytest's exit code")
    cases = ElementTree.parse(results).iter("testcase")
    expect(sum(case.find("skipped") is None for case in cases), count, "tests that have passed")


def main() -> None:
    """Runs each file and protocol through another node."""
    download()
    if "--install" in sys.argv:
        return
    build_annulus()
    report = Report()
    with scratch("redis-py") as directory:
        server = AnnulusLocal(directory / "ring", 3, options=("--cluster-mode", "no"))
        try:
            server.start()
            runs = [(protocol, selection) for protocol in (2, 3) for selection in SELECTIONS]
            for turn, (protocol, selection) in enumerate(runs):
                report.run(f"{selection[0]} in RESP{protocol}", run_tests, server.ports[turn % 3], protocol, selection, directory / "results.xml")
        finally:
            server.kill()
    exit_with(report)


if __name__ == "__main__":
    main()
