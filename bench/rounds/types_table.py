"""The tables of `bench/types`: one line a load, then what many elements take."""

import math
import statistics

from rounds.table import title
from rounds.types_rows import TURNS

# Of 11 rounds, 3 at least lie on each side of a goal that is close.
CHANCE = 0.1


def of_elements(found: dict) -> list[str]:
    """Small collections on three nodes, and what many elements take."""
    return [*of_trio(found["trio"]), "", *of_memory(found["memory"]), "", *of_large(found["large"])]


def of_rows(found: dict) -> list[str]:
    """Rates and CPU beside each peer."""
    return [
        f"`everysec`, {found['connections']} connections, {found['rounds']} rounds, in turn; medians. Loads in capitals are those of",
        "`redis-benchmark`; with `-r` they draw from so many keys, or members of one collection. Each unlock script deletes a key that holds the right value.",
        f"Short loads take {TURNS} turns in a round, without a pause. A goal is *close* where rounds lie on both its sides about as often as by chance.",
        *(line for peer, rows in found["peers"].items() for line in ["", *compared([found["name"], peer], rows)]),
    ]


def of_trio(rows: list[dict]) -> list[str]:
    """Small collections beside strings."""
    return [
        "Three nodes, `sync`, `QUORUM`, all clients at one node: changes of small collections beside SET. CPU is that of all three.",
        "",
        *compared(["the load", "SET"], rows),
    ]


def compared(names: list[str], rows: list[dict]) -> list[str]:
    """A table of rates and CPU, with their ratios."""
    lines = [
        f"| load | {names[0]}, a second | {names[1]}, a second | ratio | goal | {names[0]}, server CPU each, us | {names[1]}, server CPU each, us | ratio |",
        "| --- | ---: | ---: | ---: | --- | ---: | ---: | ---: |",
    ]
    for row in rows:
        rates, costs = ratios(row, "rate"), ratios(row, "cpu_us")
        cells = [
            title(row["name"]), *(f"{middle(row, who, 'rate'):,.0f}" for who in ("ours", "peer")), spread(rates), judged(rates, row["goal"]),
            *(f"{middle(row, who, 'cpu_us'):.2f}" for who in ("ours", "peer")), spread(costs),
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return lines


def judged(rates: list[float], goal: float | None) -> str:
    """The goal and whether the median meets it. It is close if a coin would often fall as unevenly as the rounds do on both its sides."""
    if goal is None:
        return "none"
    fewer = min(sum(rate >= goal for rate in rates), sum(rate < goal for rate in rates))
    is_close = fewer > 0 and 2 * sum(math.comb(len(rates), count) for count in range(fewer + 1)) / 2 ** len(rates) > CHANCE
    return f"at least {goal}: {'met' if statistics.median(rates) >= goal else 'missed'}{', close' if is_close else ''}"


def middle(row: dict, who: str, figure: str) -> float:
    """The median of one server's figure."""
    return statistics.median(one[who][figure] for one in row["rounds"])


def ratios(row: dict, figure: str) -> list[float]:
    """That of each round."""
    return [one["ours"][figure] / one["peer"][figure] for one in row["rounds"] if one["peer"][figure]] or [0.0]


def spread(found: list[float]) -> str:
    """The median with its range."""
    return f"**{statistics.median(found):.2f}** ({min(found):.2f} - {max(found):.2f})"


def of_memory(found: dict) -> list[str]:
    """Resident memory with many sets."""
    ours, peer, goal = found["ours_mb"], found["peer_mb"], found["goal"]
    verdict = "met" if ours / peer <= goal else "missed"
    return [
        f"{found['members']:,} members of 16 bytes in sets of {found['of_each']:,} take {ours:,.0f} MB of resident memory, in Valkey {peer:,.0f} MB:",
        f"**{ours / peer:.2f}**, at most {goal}: {verdict}.",
    ]


def of_large(found: list[dict]) -> list[str]:
    """One collection that grows to ten times its size."""
    lines = [
        "One collection, filled on an empty node in ten equal parts: were it slower the longer it is, the last would cost more than the first.",
        "At the end it is ten times as long as after the first part, but only twice as long as after the fifth.",
        "",
        "| collection | elements | filled in, s | `BUSY` replies | CPU of first, fifth, last part, s | last / first | last / fifth | most memory, MB | goal |",
        "| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | --- |",
    ]
    for one in found:
        costs, peak, budget = one["cpu_seconds"], one["peak_mb"], one["budget_mb"]
        verdict = f"at most {budget:,.0f}, all budgets and 64 MB: {'met' if peak <= budget else 'missed'}"
        parts = ", ".join(f"{cost:.2f}" for cost in (costs[0], costs[4], costs[-1]))
        growth = " | ".join(f"**{costs[-1] / cost:.1f}**" if cost else "" for cost in (costs[0], costs[4]))
        lines.append(f"| {one['name']} | {one['elements']:,} | {one['seconds']:.1f} | {one['busy']} | {parts} | {growth} | {peak:,.0f} | {verdict} |")
    return lines
