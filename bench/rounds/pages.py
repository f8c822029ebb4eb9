"""What is recorded in bench/results, brought to where people read it: docs/performance.md, the README, and two pictures.

A page has places for it, between `<!-- figures: NAME -->` and `<!-- end -->`; all else on it is written by hand.
"""

import datetime
import json
import os
import pathlib
import platform
import re
import subprocess
from collections.abc import Callable

from harness.servers import ROOT
from rounds import chosen, engine_table, leads, memory, plot, pressure, start, table, types_table
from rounds.moves import page as moves

RESULTS = ROOT / "bench" / "results"
PAGES = [ROOT / "README.md", ROOT / "docs" / "performance.md"]
PLACE = re.compile(r"(?<=<!-- figures: )(\S+)( -->\n).*?(?=<!-- end -->)", re.DOTALL)


def machine() -> str:
    """What figures beside Redis were measured on."""
    redis = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout.split()[2]
    return f"Measured {datetime.date.today().isoformat()} on {os.cpu_count()} cores, Linux {platform.release()}, Redis {redis.removeprefix('v=')}."


def record(name: str, found: dict, out: pathlib.Path | None, is_whole: bool) -> None:
    """Records raw figures in the folder `out`; without one the whole work goes to the record of this repository, and its pages."""
    if not out and not is_whole:
        print("Not the whole work, so not recorded; --out says where it would be.")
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
    texts = figures(records)
    pages = {page: PLACE.sub(lambda found: f"{found[1]}{found[2]}{texts[found[1]]}", page.read_text()) for page in PAGES}
    pictures = {"one-node": chosen.one_node(records), "three-nodes": chosen.three_nodes(records)}
    return pages | {RESULTS / f"{name}.svg": plot.svg(panels) for name, panels in pictures.items()}


def figures(records: dict[str, dict]) -> dict[str, str]:
    """What stands at each place."""
    of_engines = records["engines"]
    scale = of_engines["scale"]
    command = f"bench/engines/run{'' if scale == 1 else f' --scale {scale:g}'}"
    return {
        "headline": headline(records),
        # With its heading: there is none before something was measured.
        "moves": moves.section(records["moves"]["parts"]) if "moves" in records else "",
        "types": section(records["types"], "bench/types", types_table.markdown) if "types" in records else "`bench/types` measures them.\n",
        "redis": section(records["redis"], "bench/redis", table.markdown),
        "redis-memory": section(records["redis-memory"], "bench/redis --memory", memory.markdown),
        "cluster": section(records["cluster"], "bench/cluster", table.markdown),
        "leads": section(records["leads"], "bench/leads", leads.markdown),
        "start": section(records["start"], "bench/start", start.markdown),
        "pressure": section(records["pressure"], "bench/pressure", pressure.markdown),
        "engines": section(of_engines | {"results": of_engines["rounds"]}, command, lambda rounds: engine_table.markdown(rounds, scale)),
    }


def section(record: dict, command: str, markdown: Callable[..., str]) -> str:
    """What was measured, where, and by which command."""
    return f"`{command}`. {record['machine']}\n\n{markdown(record['results'])}"


def headline(records: dict[str, dict]) -> str:
    """The figures of the README: a few of the dozen."""
    one, three = chosen.one_node(records), chosen.three_nodes(records)
    shown = [("one node", one[4]), ("one node", one[1]), ("one node", one[6]), ("three nodes", three[0]), ("three nodes", three[3])]
    lines = [f"| | {' | '.join(chosen.STORES)} |", f"| --- |{' ---: |' * len(chosen.STORES)}"]
    for nodes, panel in shown:
        bars = {bar.name: plot.short(bar.median, panel.unit) for bar in panel.bars}
        title = panel.title if panel.title[1].isupper() else panel.title[0].lower() + panel.title[1:]
        lines.append(f"| {nodes}: {title}, {panel.under} | {' | '.join(bars.get(store, '') for store in chosen.STORES)} |")
    return "\n".join(lines) + "\n"
