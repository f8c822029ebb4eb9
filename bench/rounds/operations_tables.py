"""The tables that show the records of `bench/keys`, `soak`, `large`, `cache`, `tls` and `backup`."""

import itertools
import statistics

from rounds.background import tables as background
from rounds.markdown import Records, markdown

TERABYTE = 1e12
# Figure, label, format, the unit's size, goal, and whether it grows in proportion to the data.
KEYS = [
    ("load_keys_per_second", "Load, keys/s", "{:,.0f}k", 1000, "", False),
    ("load_minutes", "Load, minutes", "{:,.1f}", 1, "", True),
    ("write_amplification", "Bytes of SSTables written per byte loaded", "{:.1f}", 1, "", False),
    ("disk_gb", "Disk", "{:,.1f} GB", 1, "", True),
    ("tables", "SSTables", "{:,.0f}", 1, "", True),
    ("filter_mb", "Bloom filters", "{:,.0f} MB", 1, "", True),
    ("cache_mb", "Limit of the block cache", "{:.1f} GB", 1000, "", False),
    ("peak_rss_mb", "Peak RSS during the load", "{:.1f} GB", 1000, "", False),
    ("restart_seconds", "Restart after `kill -9`", "{:.1f} s", 1, "", False),
    ("set_new_cpu_us", "CPU per SET of a new key, with its compactions", "{:.1f} us", 1, "at most twice", False),
    ("get_missing_cpu_us", "CPU per GET of a missing key", "{:.1f} us", 1, "at most twice", False),
    ("get_stored_cpu_us", "CPU per GET of a stored key, empty page cache", "{:.0f} us", 1, "at most twice", False),
    ("set_stored_cpu_us", "CPU per SET of a stored key, likewise", "{:.0f} us", 1, "at most twice", False),
    ("get_missing_file_reads", "File reads per missing key", "{:.2f}", 1, "at most 0.1", False),
    ("scanned_per_expired_key", "Records scanned per expired key", "{:.0f}", 1, "at most 3", False),
    ("deletes_per_second", "Deletes/s, of nine tenths of the keys while writes go on", "{:,.0f}k", 1000, "", False),
    ("freed_seconds", "Minutes after the last delete until SSTables are at most twice the live data", "{:,.0f}", 60, "", True),
]
SOAK_EVENTS = {
    "": "none",
    "delete": "A twentieth of the keys is deleted",
    "kill": "`kill -9` and restart of a node",
    "damage": "A damaged block",
    "backup": "Backup",
    "delete again": "Another twentieth is deleted",
    "replace": "A node is killed and replaced",
}
SOAK_GROWTH = {
    "drift of memory_mb": "Drift of RSS",
    "drift of disk_per_live_byte": "Drift of disk space per live byte",
    "drift of read_p99_ms": "Drift of read p99",
    "drift of write_p99_ms": "Drift of write p99",
    "read_p99_ms during the backup, to usual": "Read p99 during the backup",
    "write_p99_ms during the backup, to usual": "Write p99 during the backup",
}


def keys(records: Records) -> str:
    """The costs of a large store beside those of a tenth of it."""
    record = records["keys"]
    nodes = [record["results"]["small"], record["results"]["large"]]
    sizes = [node["keys"] * record["options"]["pair_bytes"] for node in nodes]
    rows = []
    for figure, label, form, unit, goal, grows in KEYS:
        values = [node[figure] / unit for node in nodes]
        extrapolated = form.replace(".1f", ".0f").format(float(f"{values[-1] * TERABYTE / sizes[-1]:.3g}")) if grows else ""
        rows.append([label, *map(form.format, values), goal, extrapolated])
    return markdown(["", *(f"{size / 1e9:g} GB" for size in sizes), "Goal", "Extrapolated to 1 TB"], rows)


def terabyte(records: Records) -> str:
    """The time to move a terabyte at each measured rate."""
    idle = records["background"]["rates"]
    soak_run = records["soak"]["results"]
    busy = {"replacement": soak_run["events"]["replace"], "backup": soak_run["events"]["backup"]}

    def hours(mb_per_second: float) -> str:
        return f"{TERABYTE / 1e6 / mb_per_second / 3600:.1f}"

    labels = {"join": "Join", "decommission": "Decommission", "replacement": "Replacement", "backup": "Full backup", "restore": "Restore"}
    rows = [[label, hours(background.rate(idle[name])), hours(busy[name]["mb_per_second"]) if name in busy else ""] for name, label in labels.items()]
    return markdown(["Hours per TB, extrapolated", "Without clients", "At half of the cluster's capacity"], rows)


def soak_phase(samples: list[dict[str, str]]) -> list[str]:
    """The row for consecutive samples of one event."""

    def column(name: str) -> list[float]:
        return [float(sample[name]) for sample in samples]

    start = round((column("seconds")[0] - column("length")[0]) / 60)
    end = round(column("seconds")[-1] / 60)
    return [
        f"{start}-{end}" if start < end else str(start),
        SOAK_EVENTS[samples[0]["event"]],
        str(len(samples)),
        f"{statistics.median(column('read_p99_ms')):.0f}",
        f"{statistics.median(column('write_p99_ms')):.0f}",
        f"{max(column('memory_mb')):.0f}",
        f"{max(column('disk_per_live_byte')):.2f}",
        f"{sum(column('errors') + column('failover_errors')):.0f}",
    ]


def soak(records: Records) -> str:
    """The phases of the soak test, its recoveries, and how it did against its goals."""
    record = records["soak"]
    found = record["results"]
    events = found["events"]
    phases = [list(samples) for _, samples in itertools.groupby(record["samples"], lambda sample: sample["event"])]
    shown = [phase for phase in phases if phase[0]["event"] or phase in (phases[0], phases[-1])]
    head = ["Minutes", "Event", "Samples", "Read p99, ms", "Write p99, ms", "Largest RSS, MB", "Disk per live byte, at most", "Failed calls"]
    recoveries = [
        ["After `kill -9`: ready, and all hints delivered", f"{events['kill']['repaired_seconds']:.0f} s"],
        ["Repair of a damaged block", f"{events['damage']['repaired_seconds']:.0f} s"],
        ["Replacement of a node", f"{events['replace']['mb_per_second']:.1f} MB/s"],
        ["Full backup", f"{events['backup']['mb_per_second']:.1f} MB/s"],
    ]
    # A run that is stopped during its restore has only the results before that.
    wrong = found["wrong_under_traffic"]["wrong"] + found["verified"]["wrong"]
    checks = record.get("checks") or {**found["traffic"], "wrong replies, counts or files": (wrong, 0)}
    restored = found.get("restore", {}).get("verified")
    missed = [name for name, (value, most) in checks.items() if value > most]
    growth = [
        [label, f"{checks[name][0]:.2f}", f"{checks[name][1]:g}", "**missed**" if name in missed else "met"] for name, label in SOAK_GROWTH.items()
    ]
    others = "; ".join(name for name in missed if name not in SOAK_GROWTH)
    return "\n".join([
        f"The run had {found['load']['keys']:,} keys. Clients sent {found['rate']:,.0f} calls/s, of a capacity of {found['capacity']['rate']:,.0f}.\n",
        markdown(head, [soak_phase(phase) for phase in shown], 2),
        markdown(["Operation", "Result"], recoveries),
        markdown(["Growth", "Factor", "Goal, at most", ""], growth),
        f"The run also **missed** these goals: {others}.\n" if others else "The run met the goals for data and calls.\n",
        f"The {restored['unknown']:,} keys that changed during the backup were restored, but their contents were not checked.\n"
        if restored
        else "It was stopped before the backup had been restored, so the backup's contents were not checked.\n",
    ])


def large(records: Records) -> str:
    """The p99 of small GETs beside large values."""
    servers = records["large"]["results"]
    rows = [[load[0].upper() + load[1:], *(f"{loads[load]['p99_ms']:.1f} ms" for loads in servers.values())] for load in servers["Annulus"]]
    rates = [f"{loads['SET and GET without a pause']['large_per_second']:.1f}" for loads in servers.values()]
    return markdown(["Large values", *servers], [*rows, ["That client's SETs per second", *rates]])


def cache(records: Records) -> str:
    """The hit ratio of each eviction policy."""
    policies = records["cache"]["results"]
    servers = [server for server in policies["allkeys-lru"] if all(server in found for found in policies.values())]
    rows = [[server, *(f"{found[server]['hit_ratio']:.1%}" for found in policies.values())] for server in servers]
    return markdown(["Server", *(f"`{policy}`" for policy in policies)], rows)


def tls(records: Records) -> str:
    """CPU time per request without and with TLS."""
    loads = records["tls"]["results"]

    def cell(transports: dict[str, list[dict]]) -> str:
        return "; ".join(f"{statistics.median(one['cpu_us'] for one in transports[name]):,.1f}" for name in ("plain", "TLS"))

    rows = [[load, *map(cell, servers.values())] for load, servers in loads.items()]
    return markdown(["CPU per request, us: plain; TLS", *next(iter(loads.values()))], rows)


def backup(records: Records) -> str:
    """The speed of the backup tools, and the clients' latency during a backup."""
    found = records["backup"]["results"]
    tools = [
        [
            name.capitalize(),
            f"{tool['seconds']:.1f}",
            "" if "changed" in name else f"{found['megabytes'] / tool['seconds']:.0f}",
            f"{tool['written_mb']:.1f}" if "written_mb" in tool else "",
            f"{tool['peak_mb']:.0f}",
        ]
        for name, tool in found["tools"].items()
    ]
    latencies = [[name, *(f"{by_jobs[jobs]:.1f}" for jobs in ("0", "1", "4"))] for name, by_jobs in found["p99_ms"].items()]
    return "\n".join([
        markdown([f"{found['keys']:,} keys, {found['megabytes']:.0f} MB", "Seconds", "MB/s", "MB written", "Tool's memory, MB"], tools),
        markdown([f"p99 at {found['rate']:,} requests/s, ms", "No backup", "`--jobs 1`", "`--jobs 4`"], latencies),
    ])
