"""Judges the growth of each case, and makes the tables."""

import math
from collections.abc import Sequence

# The cases that the manual shows besides the flagged ones.
EXAMPLES = [
    ("set", "SISMEMBER big m#"),
    ("set", "SINTER big few"),
    ("sorted-set", "ZINTERSTORE result 2 big few WEIGHTS 2 3"),
    ("geo", "GEOSEARCH big FROMLONLAT 5 0.05 BYRADIUS 2 km ASC"),
    ("stream", "XAUTOCLAIM big g other 0 # COUNT 10"),
    ("set", "SMEMBERS big"),
]


def is_flagged(row: dict, sizes: Sequence[int]) -> bool:
    """Whether a case fails, or is closer to the next higher power of the size than to its own.

    That leaves room for logarithmic factors, and for a large collection being on disk where the small one is in memory.
    """
    small, large = row["cpu_us"]
    factor = sizes[1] / sizes[0]
    return bool(row["error"]) or large > small * math.sqrt(factor) * (factor if row["is_linear"] else 1)


def details(rows: list[dict], sizes: Sequence[int]) -> str:
    """A table of the given cases."""
    lines = [f"| Collection | Command | In Redis | {sizes[0]:,}, µs | {sizes[1]:,}, µs | Growth |", "| --- | --- | --- | ---: | ---: | ---: |"]
    for row in rows:
        small, large = row["cpu_us"]
        growth = row["error"] or f"{large / small:.1f}"
        cells = [row["collection"], f"`{row['command']}`", "linear" if row["is_linear"] else "constant", f"{small:,.0f}", f"{large:,.0f}" if large else ""]
        lines.append(f"| {' | '.join(cells)} | {f'**{growth}**' if is_flagged(row, sizes) else growth} |")
    return "\n".join(lines) + "\n"


def summary(records: dict[str, dict]) -> str:
    """The manual's table: some examples, and the most expensive case of each flagged command."""
    if "complexity" not in records:
        return ""
    rows, sizes = records["complexity"]["results"], records["complexity"]["sizes"]
    flagged = sorted((row for row in rows if is_flagged(row, sizes)), key=lambda row: row["cpu_us"][1])
    shown = [row for row in rows if (row["collection"], row["command"]) in EXAMPLES and row not in flagged]
    shown += {row["command"]: row for row in flagged}.values()
    count = f"{len(rows) - len(flagged)} of {len(rows)} cases grow no faster than in Redis. {records['complexity']['machine']}"
    return f"{details(shown, sizes)}\n{count}\n"
