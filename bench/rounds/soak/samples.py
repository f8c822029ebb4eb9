"""Samples the cluster while the events run, plots the samples, and judges them."""

import concurrent.futures
import csv
import pathlib
import statistics
import time
from collections.abc import Callable

from harness.servers import ServerFailed
from rounds.long_run import Goals, disk_bytes, require_alive, require_space, say
from rounds.soak.events import Events
from rounds.soak.traffic import CLIENTS

PANELS = {"rate": "Calls per second", "read_p99_ms": "Read p99, ms", "write_p99_ms": "Write p99, ms", "memory_mb": "Largest RSS, MB",
          "disk_mb": "Largest data directory, MB"}
MAX_DRIFT = {"read_p99_ms": 2, "write_p99_ms": 2, "memory_mb": 1.2, "disk_per_live_byte": 1.3}
# Shares of the run: the time without events at its end, and the two times that drift compares.
QUIET_END, WINDOW = 0.15, 0.1


def plot(rows: list[dict]) -> str:
    """One panel for each figure over time, with the events shaded."""
    width, height, step, end = 760, 100, 135, rows[-1]["seconds"]
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width + 80}" height="{step * len(PANELS) + 44}" font-family="sans-serif" font-size="12">',
        '<rect width="100%" height="100%" fill="white"/><g transform="translate(60 14)">',
    ]
    for number, event in enumerate(dict.fromkeys(row["event"] for row in rows if row["event"])):
        during = [row for row in rows if row["event"] == event]
        left, right = (during[0]["seconds"] - during[0]["length"]) / end * width, during[-1]["seconds"] / end * width
        parts.append(f'<rect x="{left:.1f}" y="18" width="{right - left:.1f}" height="{step * len(PANELS) - 18}" fill="#fde68a"/>')
        # Two lines, because an event can start right after another.
        parts.append(f'<text x="{left:.1f}" y="{number % 2 * 14}">{event}</text>')
    for number, (name, title) in enumerate(PANELS.items(), 1):
        base, most = number * step, max(row[name] for row in rows) or 1
        points = " ".join(f"{row['seconds'] / end * width:.1f},{base - row[name] / most * height:.1f}" for row in rows)
        parts.append(f'<text y="{base - height - 6}">{title}</text><path d="M0 {base - height}V{base}H{width}" fill="none" stroke="#64748b"/>')
        parts.append(f'<g text-anchor="end"><text x="-4" y="{base - height + 8}">{most:,.0f}</text><text x="-4" y="{base}">0</text></g>')
        parts.append(f'<polyline points="{points}" fill="none" stroke="#0f766e"/>')
    parts += [f'<text x="{width * tick / 4}" y="{base + 18}" text-anchor="end">{end / 240 * tick:.3g} min</text>' for tick in range(1, 5)]
    return "\n".join([*parts, "</g></svg>\n"])


def save(rows: list[dict], out: pathlib.Path) -> None:
    """Writes the samples so far."""
    with (out / "soak.csv").open("w", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerows([rows[0], *([round(value, 2) if isinstance(value, float) else value for value in row.values()] for row in rows)])
    (out / "soak.svg").write_text(plot(rows))


def sample(events: Events) -> dict[str, float]:
    """The clients' figures since the last sample, and the size of the nodes."""
    figures = events.traffic.sample()
    require_space()
    with events.lock:
        nodes = [node for node in events.members.servers if node.process]
        for node in nodes:
            require_alive(node)
        memory = max(node.resident_bytes() for node in nodes)
    disk = max(disk_bytes(node.data) for node in nodes)
    return {**figures, "memory_mb": memory / 1e6, "disk_mb": disk / 1e6, "disk_per_live_byte": disk / events.traffic.live_bytes()}


def cpu_ticks() -> list[int]:
    """The machine's user, nice, system, idle, iowait, irq, softirq and steal time."""
    return [int(word) for word in pathlib.Path("/proc/stat").read_text().split()[1:9]]


def cpu_shares(before: list[int], after: list[int]) -> dict[str, float]:
    """CPU utilisation and steal time between two readings, from 0 to 1."""
    ticks = [new - old for old, new in zip(before, after, strict=True)]
    _, _, _, idle, iowait, _, _, steal = ticks
    total = max(1, sum(ticks))
    return {"cpu_busy": (total - idle - iowait - steal) / total, "cpu_steal": steal / total}


def run_event(name: str, event: Callable[[], dict]) -> dict:
    """The figures of an event, or why it failed. The run goes on, because the verification may tell more."""
    say(f"{name} begins")
    start = time.monotonic()
    try:
        found = event()
    except (ServerFailed, OSError, AssertionError) as error:
        found = {"failure": str(error)}
    found["seconds"] = time.monotonic() - start
    say(f"{name} ends: " + ", ".join(f"{key} {value:,.1f}" if isinstance(value, float) else f"{key} {value}" for key, value in found.items()))
    return found


def observe(events: Events, total: float, out: pathlib.Path, found: dict) -> list[dict]:
    """Samples for `total` seconds, or longer if the events need that. Puts the figures of each event into `found`."""
    rows, pending, name, running = [], events.schedule(), "", None
    start, seconds, end, ticks = time.monotonic(), 0.0, total, cpu_ticks()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        try:
            while seconds < end or pending or name:
                time.sleep(min(10, max(1, total / 240)))
                is_done, figures = name and running.done(), sample(events)
                length = time.monotonic() - start - seconds
                seconds += length
                before, ticks = ticks, cpu_ticks()
                rows.append({"seconds": seconds, "length": length, "rate": figures["calls"] / length, "event": name, **figures, **cpu_shares(before, ticks)})
                save(rows, out)
                if is_done:
                    found[name] = running.result()
                    name, end = "", max(total, seconds + QUIET_END * total)
                elif not name and pending and seconds >= pending[0][0] * total:
                    _, name, event = pending.pop(0)
                    running = pool.submit(run_event, name, event)
        except BaseException:
            events.is_cancelled.set()
            raise
    return rows


def goals(rows: list[dict], total: float, rate: float) -> Goals:
    """Drift compares the time before the first event with the end of the run."""
    first = next(number for number, row in enumerate(rows) if row["event"])
    early = [row for row in rows[:first] if row["seconds"] >= rows[first - 1]["seconds"] - WINDOW * total]
    late = [row for row in rows if row["seconds"] >= rows[-1]["seconds"] - WINDOW * total]
    quiet, backup = ([row for row in rows if row["event"] == name] for name in ("", "backup"))

    def ratio(name: str, these: list[dict], those: list[dict]) -> float:
        return statistics.median(row[name] for row in these) / max(statistics.median(row[name] for row in those), 1e-3)

    return {
        "failed calls, except at the two kills": (sum(row["errors"] for row in rows), 0),
        "failed calls at the two kills, per client": (sum(row["failover_errors"] for row in rows) / CLIENTS, 2),
        "samples below half the offered rate": (sum(row["rate"] < rate / 2 for row in rows), 0),
        "share of the offered calls not served": (1 - sum(row["calls"] for row in rows) / rows[-1]["seconds"] / rate, 0.02),
        **{f"drift of {name}": (ratio(name, late, early), most) for name, most in MAX_DRIFT.items()},
        **{f"{name} during the backup, to usual": (ratio(name, backup, quiet), 2) for name in ("read_p99_ms", "write_p99_ms")},
    }
