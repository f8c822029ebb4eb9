"""The table of the figures that bench/nodes has recorded."""


def table(records: dict[str, dict]) -> str:
    """Returns the table, or nothing if there is no record."""
    if not (found := records.get("nodes")):
        return ""
    rows = {
        "A topology change is known everywhere": f"{found['topology_seconds']:.1f} s",
        "A killed process is down everywhere": f"{found['killed_seconds']:.1f} s",
        "A frozen process is down everywhere": f"{found['frozen_seconds']:.1f} s",
        f"A join with {found['keys']:,} keys, including the 10 s wait for more nodes": f"{found['join_seconds']:.0f} s",
        "Idle node: gossip sent": f"{found['idle_gossip_bytes'] / 1e3:.1f} KB/s",
        "Idle node: CPU": f"{found['idle_cpu_percent']:.1f}% of a core",
        "Idle node: RSS, sockets": f"{found['resident_bytes'] / 1e6:.0f} MB, {found['sockets']:.0f}",
        "`CLUSTER SLOTS`, `SHARDS`, `NODES`": ", ".join(f"{found[f'{name}_bytes'] / 1e3:.0f} KB" for name in ("slots", "shards", "nodes")),
    }
    title = f"{found['nodes']} processes on one machine, {found['partitions']:,} partitions (`bench/nodes`, {found['date']})"
    return f"| {title} | |\n| --- | ---: |\n" + "".join(f"| {name} | {value} |\n" for name, value in rows.items())
