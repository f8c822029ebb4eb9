"""The record of `bench/background` as tables."""

from rounds.markdown import markdown

REPLICAS = 3


def rate(event: dict) -> float:
    """Megabytes per second, or 0 for work that moves no known amount."""
    return event["bytes"] / 1e6 / event["seconds"]


def latency_table(found: dict) -> str:
    """The clients' p99 during each event, and its ratio to that of the quiet time after it."""

    def cell(event: dict, operation: str) -> str:
        during, quiet = (event[phase][operation]["p99_ms"] for phase in ("during", "quiet"))
        return f"{during:.1f} ms, **{during / quiet:.1f}**"

    rows = [
        [name.capitalize(), f"{event['seconds']:.0f}", f"{rate(event):.0f}" if event["bytes"] else "", cell(event, "get"), cell(event, "set")]
        for name, event in found["latency"].items()
    ]
    table = markdown(["With clients, on modelled disks", "Seconds", "MB/s", "GET p99, and ratio", "SET p99, and ratio"], rows)
    if backup := found["latency"].get("backup"):
        table += f"\nThe backup had {rate(backup) / rate(backup['without_clients']):.2f} of its rate without clients.\n"
    return table


def rates_table(found: dict) -> str:
    """The rate of each event and its CPU time per copy made, beside those of a file copy."""
    events = {"file copy": found["file_copy"], **found["rates"]}

    def cpu_per_gb(name: str) -> float:
        return events[name]["cpu_seconds"] / (events[name]["bytes"] / 1e9) / (REPLICAS if name in ("restore", "compaction") else 1)

    rows = [
        [
            name.capitalize(),
            f"{rate(event):.0f}",
            f"{rate(event) / rate(events['file copy']):.2f}",
            f"{cpu_per_gb(name):.1f}",
            f"{cpu_per_gb(name) / cpu_per_gb('file copy'):.1f}",
        ]
        for name, event in events.items()
    ]
    return markdown(["Without clients, on the real disk", "MB/s", "Ratio to the file copy", "CPU seconds per GB and copy", "Ratio"], rows)


def tables(found: dict) -> str:
    """The tables of the parts that were measured."""
    return "\n".join(table(found) for part, table in (("latency", latency_table), ("rates", rates_table)) if part in found)
