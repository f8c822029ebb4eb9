"""What is recorded in bench/results, brought to where people read it: its README.md, the project's README,
docs/performance.md, docs/sizing.md, and two pictures.

A page has places for it, between `<!-- figures: NAME -->` and `<!-- end -->`; all else on it is written by hand.
The text of bench/results/README.md is in bench/results.md.in.
"""

import csv
import datetime
import json
import os
import pathlib
import platform
import re

from harness.servers import ROOT
from rounds import chosen, plot, summary

RESULTS = ROOT / "bench" / "results"
# Each page, and the file that has its text.
PAGES = {page: page for page in (ROOT / "README.md", ROOT / "docs" / "performance.md", ROOT / "docs" / "sizing.md")}
PAGES[RESULTS / "README.md"] = ROOT / "bench" / "results.md.in"
PLACE = re.compile(r"(?<=<!-- figures: )(\S+)( -->\n).*?(?=<!-- end -->)", re.DOTALL)


def machine(*peers: str) -> str:
    """When and on what figures were measured. `peers` are the names and versions of the stores that they compare with."""
    return f"Measured {datetime.date.today().isoformat()} on {', '.join([f'{os.cpu_count()} cores', f'Linux {platform.release()}', *peers])}."


def record(name: str, found: dict, out: pathlib.Path | None, is_whole: bool) -> None:
    """Records raw figures in the folder `out`; without one the whole work goes to the record of this repository, and its pages."""
    if not out and not is_whole:
        print("Partial run, not recorded. Use --out to save it.")
        return
    directory = out or RESULTS
    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"{name}.json").write_text(json.dumps(found, indent=1) + "\n")
    if directory.resolve() == RESULTS:
        publish()


def publish() -> None:
    """Writes all that is made of the records."""
    for path, text in made().items():
        path.write_text(text)


def stale() -> list[pathlib.Path]:
    """What is not as the records make it."""
    return [path for path, text in made().items() if not path.exists() or path.read_text() != text]


def made() -> dict[pathlib.Path, str]:
    """The text of every file that shows what is recorded."""
    records = {path.stem: json.loads(path.read_text()) for path in RESULTS.glob("*.json")}
    records["soak"]["samples"] = list(csv.DictReader((RESULTS / "soak.csv").read_text().splitlines()))
    pages = {
        page: PLACE.sub(lambda found: f"{found[1]}{found[2]}{summary.BLOCKS[found[1]](records)}", source.read_text()) for page, source in PAGES.items()
    }
    pictures = {"one-node": chosen.one_node(records), "three-nodes": chosen.three_nodes(records)}
    return pages | {RESULTS / f"{name}.svg": plot.svg(panels) for name, panels in pictures.items()}
