"""The records of `bench/machines` as tables. A record has, for each case, a list of rounds with the figures of each store."""

import statistics

from rounds.machines.cases import PARTS
from rounds.markdown import Records, markdown

VALKEY = "Valkey"
OTHER_BUILD = ", other build"
# Later timers mean that threads have waited for the real cores.
MAX_LATE_US = 20
Rounds = list[dict[str, dict[str, float]]]
# The heading and format of each figure.
FIGURES = {
    "p50_ms": ("Median, ms", ".1f"),
    "rate": ("Calls/s", ",.0f"),
    "cpu_us": ("CPU per call, us", ".0f"),
    "fsyncs": ("Fsyncs per call", ".2f"),
    "late_us": ("Timers late, us", ".0f"),
    "host_busy": ("Host busy", ".0%"),
}


def median(rounds: Rounds, store: str, figure: str) -> float:
    """The median of a store's figure over the rounds."""
    return statistics.median(one[store][figure] for one in rounds)


def ratios(rounds: Rounds, store: str, baseline: str, figure: str) -> list[float]:
    """A store's figure divided by the baseline's, in each round."""
    return [one[store][figure] / one[baseline][figure] for one in rounds]


def spread(values: list[float]) -> str:
    """The median and the range."""
    return f"{statistics.median(values):.2f} ({min(values):.2f}-{max(values):.2f})"


def details(part: str, record: dict) -> str:
    """All figures. Ratios are to Valkey, or without it to the first store."""
    figure, rows = PARTS[part].figure, []
    first_round = next(iter(record["cases"].values()))[0]
    baseline = VALKEY if VALKEY in first_round else next(iter(first_round))
    has_other_build = any(store.endswith(OTHER_BUILD) for store in first_round)
    for name, rounds in record["cases"].items():
        case = PARTS[part].cases[name]
        for number, store in enumerate(rounds[0]):
            cells = [format(median(rounds, store, key), style) for key, (_, style) in FIGURES.items()]
            found = ratios(rounds, store, baseline, figure)
            ratio = "" if store == baseline else spread(found)
            if ratio and case.goal:
                ratio += f"; goal {case.goal} {'met' if statistics.median(found) <= case.goal else 'missed'}"
            compared = [ratio]
            if has_other_build:
                other = store + OTHER_BUILD
                compared.append(spread(ratios(rounds, store, other, figure)) if other in rounds[0] else "")
            rows.append(["" if number else case.title, store, *cells[:2], *compared, *cells[2:]])
    headings = [heading for heading, _ in FIGURES.values()]
    compared = [f"Ratio to {baseline}", *(["Ratio to the other build"] if has_other_build else [])]
    return markdown([f"Emulated {part}", "Store", *headings[:2], *compared, *headings[2:]], rows, 2)


def block(part: str, records: Records) -> str:
    """The details of a recorded part, and how it ran."""
    record = records[f"machines-{part}"]
    text = f"{details(part, record)}\n`{record['command']}`, at a load average of {record['load_average']:.1f}.\n"
    if any(median(rounds, store, "late_us") > MAX_LATE_US for rounds in record["cases"].values() for store in rounds[0]):
        text += f"Rows with timers more than {MAX_LATE_US} us late understate their store's speed. A larger `--slowdown` or an idle host avoids that.\n"
    return text


def latency(records: Records) -> str:
    """The manual's table."""
    rows = []
    for name, rounds in records["machines-latency"]["cases"].items():
        annulus = next(iter(rounds[0]))
        medians = [f"{median(rounds, store, 'p50_ms'):.1f} ms" for store in (annulus, VALKEY)]
        rows.append([PARTS["latency"].cases[name].title, *medians, f"{statistics.median(ratios(rounds, annulus, VALKEY, 'p50_ms')):.2f}"])
    return markdown(["Median latency, emulated", "Annulus", "Valkey with `WAIT`", "Ratio"], rows)


def gains(records: Records) -> dict[str, list[float]]:
    """The SET rate of each larger cluster relative to the first, in each round."""
    rounds = records["machines-scaling"]["cases"]["set"]
    first, *others = rounds[0]
    return {store: ratios(rounds, store, first, "rate") for store in others}


def scaling(records: Records) -> str:
    """The manual's table."""
    return markdown(["SET rate relative to 3 nodes, emulated", "Median (range)"], [[store, spread(found)] for store, found in gains(records).items()])
