"""What can be measured of nodes that come and go, and the tables that `bench/moves` prints."""

import itertools

from rounds.moves import alike, grow, purge

# All parts in the order of the table. Each has a `measure` and `rows`.
PARTS = {"purge": purge, "alike": alike, "grow": grow}


def markdown(parts: dict[str, dict]) -> str:
    """The tables of what was measured so far."""
    shown = {name: parts[name] for name in PARTS if name in parts}
    lines = [f"{machine} `bench/moves{only}`." for machine, only in machines(shown)]
    rows = [row for name, part in shown.items() for row in PARTS[name].rows(part["found"])]
    if rows:
        lines += ["", "| | | goal |", "| --- | ---: | --- |", *(f"| {' | '.join(row)} |" for row in rows)]
    return "\n".join(lines) + "\n"


def machines(shown: dict[str, dict]) -> list[tuple[str, str]]:
    """On what each part was measured, with the flags that choose those parts and their sizes."""
    by_machine = sorted(shown, key=lambda name: shown[name]["machine"])
    groups = [(machine, list(names)) for machine, names in itertools.groupby(by_machine, key=lambda name: shown[name]["machine"])]
    return [(machine, "".join(" ".join([" --only", name, *shown[name]["flags"]]) for name in names)) for machine, names in groups]
