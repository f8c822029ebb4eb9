"""The table of bench/ycsb."""

import statistics

LABELS = {"A": "A, 50% writes", "B": "B, 5% writes", "C": "C, only reads"}


def markdown(found: dict) -> str:
    """Medians by workload and store, and the disk space after the last round."""
    rounds = found["rounds"]
    lines = ["| Workload | Store | Ops/s | p99 | CPU per op | Read from disk per op | Ratio |", "| --- | --- | ---: | ---: | ---: | ---: | ---: |"]
    for workload in sorted(rounds["Annulus"][0]):
        ratios = [ours[workload]["rate"] / peer[workload]["rate"] for ours, peer in zip(rounds["Annulus"], rounds["Kvrocks"], strict=True)]
        for store, measured in rounds.items():
            rate, p99, cpu, read = (statistics.median(one[workload][figure] for one in measured) for figure in ("rate", "p99_ms", "cpu_us", "read_bytes"))
            ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})" if store == "Annulus" else ""
            lines.append(f"| {LABELS[workload]} | {store} | {rate / 1000:.1f}k | {p99:.1f} ms | {cpu:.0f} us | {read / 1000:.1f} KB | {ratio} |")
    ours, peer = (list(rounds[store][-1].values())[-1]["disk_bytes"] / 1e9 for store in ("Annulus", "Kvrocks"))
    return "\n".join(lines) + f"\n\nAfter the last round, Annulus used {ours:.2f} GB of disk and Kvrocks {peer:.2f} GB.\n"


def block(records: dict[str, dict]) -> str:
    """The table in the manual."""
    return markdown(records["ycsb"]["results"]) if "ycsb" in records else "Run `bench/ycsb` to measure.\n"
