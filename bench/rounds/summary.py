"""The tables of bench/results/README.md and the README: a selection from bench/results, as Markdown.

Every function takes all records by name and depends on nothing else, so the same records give the same text.
"""

import functools
import re
import statistics

from rounds import application_rows, chosen, consumers, engine_rows, nodes_table, operations_tables, plot, scaling_table, ycsb_table
from rounds.background import tables as background
from rounds.complexity import report as complexity
from rounds.machines import tables as emulated
from rounds.markdown import Records, markdown

# Durability, load as recorded, label.
ONE_NODE = [
    ("everysec", "SET -P 1", "SET"),
    ("everysec", "GET -P 1", "GET"),
    ("everysec", "SET -P 16", "SET, pipeline 16"),
    ("everysec", "GET -P 16", "GET, pipeline 16"),
    ("sync", "SET -P 1", "SET"),
    ("sync", "SET -P 16", "SET, pipeline 16"),
]
THREE_NODES = [
    ("sync", "SET -P 1", "SET"),
    ("sync", "SET -P 16", "SET, pipeline 16"),
    ("sync", "GET -P 1", "GET"),
    ("sync", "INCR -P 1", "INCR"),
    ("everysec", "SET -P 1", "SET"),
    ("everysec", "SET -P 16", "SET, pipeline 16"),
]
TYPES = {
    "DEL of 2 keys -P 16": "DEL of two keys",
    "LPUSH -P 16": "LPUSH",
    "HSET -r 1000000 -P 16": "HSET, up to 1M fields",
    "SADD -r 1000000 -P 16": "SADD, up to 1M members",
    "ZADD -r 1000000 -P 16": "ZADD, up to 1M members",
    "ZRANK of 1000000 -P 16": "ZRANK, 1M members",
    "XADD -P 16": "XADD of 100 bytes",
    "XADD of 400 bytes -P 16": "XADD of 400 bytes",
    "unlock script -P 16": "Lua unlock script",
    "XREADGROUP COUNT 10 -P 1": "XREADGROUP COUNT 10, no pipeline",
    "LPUSH of 400 bytes -P 1": "LPUSH of 400 bytes, no pipeline",
    "PUBLISH to 100 -P 1": "PUBLISH to 100 clients, no pipeline",
}
ENGINE = {
    ("fill", "rate"): "Random inserts/s",
    ("overwrite", "rate"): "Overwrites of cold keys/s",
    ("get hit", "rate"): "Reads from the page cache/s",
    ("get cold", "rate"): "Reads from disk/s",
    ("scan 50", "rate"): "Scans of 50 entries/s",
    ("fill", "write_amplification"): "Write amplification, inserts",
    ("settle", "disk_share"): "Disk bytes per data byte",
}


def rate(value: float) -> str:
    """Operations per second, in thousands."""
    return f"{value / 1000:,.{0 if value >= 10_000 else 1}f}k"


def ratio(rounds: list[dict]) -> str:
    """The median and range of the per-round throughput ratios."""
    ratios = [one["ours"]["rate"] / one["peer"]["rate"] for one in rounds]
    digits = 2 if statistics.median(ratios) >= 0.1 else 3
    return f"{statistics.median(ratios):.{digits}f} ({min(ratios):.{digits}f}-{max(ratios):.{digits}f})"


def medians(record: dict, mode: str, load: str, figure: str) -> dict[str, float]:
    """One figure of a load, by store."""
    return {bar.name: bar.median for bar in chosen.measured(record["results"], (mode, load, figure), "").bars}


def rate_and_p99(record: dict, mode: str, load: str, stores: list[str]) -> list[str]:
    """A cell for each store, empty if it was not measured."""
    rates, p99 = medians(record, mode, load, "rate"), medians(record, mode, load, "p99_ms")
    return [f"{rate(rates[store])}, {p99[store]:.1f} ms" if store in rates else "" for store in stores]


def type_rounds(records: Records, load: str) -> dict[str, list[dict]]:
    """The rounds of a `bench/types` load, by peer."""
    return {peer: row["rounds"] for peer, rows in records["types"]["results"]["peers"].items() for row in rows if row["name"] == load}


def by_store(rounds: dict[str, list[dict]], figure: str) -> dict[str, float]:
    """The median of a figure for Annulus and each peer, from the rounds by peer."""
    sides = [(store, side, pairs) for peer, pairs in rounds.items() for store, side in (("Annulus", "ours"), (peer, "peer"))]
    return {store: statistics.median(one[side][figure] for one in pairs) for store, side, pairs in sides}


def compared(rounds: dict[str, list[dict]], peers: list[str], has_p99: bool) -> list[str]:
    """A cell of figures for each store, then the ratio to each peer. What was not measured is empty."""
    rates, cpu, p99 = by_store(rounds, "rate"), by_store(rounds, "cpu_us"), by_store(rounds, "p99_ms") if has_p99 else {}

    def figures(store: str) -> str:
        return f"{rate(rates[store])}, {cpu[store]:.1f} us" + (f", {p99[store]:.1f} ms" if has_p99 else "")

    return [figures(store) if store in rates else "" for store in ["Annulus", *peers]] + [ratio(rounds[peer]) if peer in rounds else "" for peer in peers]


def compared_head(peers: list[str]) -> list[str]:
    """The headings of the cells of `compared`."""
    return ["Annulus", *peers, *(f"Ratio to {peer}" for peer in peers)]


def string_rounds(records: Records, mode: str, name: str) -> dict[str, list[dict]]:
    """The rounds of a `bench/redis` load, by peer."""
    results = [result for result in records["redis"]["results"] if result["mode"] == mode]
    return {result["peer_name"]: load["rounds"] for result in results for load in result["loads"] if load["name"] == name}


def one_node(records: Records) -> str:
    """Throughput, CPU time and p99 latency of one node and its peers."""
    peers = chosen.stores(records["redis"]["results"])[1:]
    rows = [[label, f"`{mode}`", *compared(string_rounds(records, mode, load), peers, True)] for mode, load, label in ONE_NODE]
    return markdown(["Ops/s, CPU per op, p99", "Durability", *compared_head(peers)], rows, 2)


def memory(records: Records) -> str:
    """Resident memory and restart time by number of keys."""
    sizes, small = records["redis-memory"]["results"], by_store(string_rounds(records, "everysec", "SET -P 1"), "resident_mb")
    stores = [one["store"] for one in sizes[0]]
    rows = [["The SET test above", *(f"{small[store]:.0f} MB" if store in small else "" for store in stores)]]
    rows += [[f"{size[0]['keys']:,} keys", *(f"{one['resident_mb']:,.0f} MB, {one['restart_seconds']:.2f} s" for one in size)] for size in sizes]
    for one in records["start"]["results"]:
        label = f"{one['table_bytes'] / 1e9:.0f} GB of SSTables" if one["store"] == "large" else f"{one['log_bytes'] >> 20} MB of WAL to replay"
        rows.append([f"{label}, cold page cache", f"{statistics.median(one['cold_seconds']):.2f} s", *[""] * (len(stores) - 1)])
    return markdown(["RSS, restart after `kill -9`", *stores], rows)


def pressure(records: Records) -> str:
    """GET latency under each background load."""
    found = records["pressure"]["results"]
    p99 = {phase["phase"]: phase["p99_ms"] for phase in found["phases"]}
    return (
        f"With {found['keys'] / 1e6:.1f}M values of 1 KB and {found['cache_mb']:.0f} MB of memtables and cache, GET p99 is {p99['quiet']:.1f} ms without "
        f"writes, {p99['compaction']:.1f} ms\nduring compaction, {p99['even']:.1f} ms with 2 MB/s of writes and {p99['flood']:.0f} ms with writes at "
        "saturation.\n"
    )


def three_nodes(records: Records) -> str:
    """Throughput, p99 latency and failover of three nodes and their peers."""
    record, leads = records["cluster"], records["leads"]["results"]
    stores = chosen.stores(record["results"])
    rows = [[label, f"`{mode}`", *rate_and_p99(record, mode, load, stores)] for mode, load, label in THREE_NODES]
    takeover = statistics.median(one["slowest_ms"] for one in leads["takeovers"])
    gaps = medians(record, "kill", "SET while a node is killed", "gap_ms")
    rows += [
        ["Node killed: longest write pause", "`sync`", *(plot.short(gaps[store], "ms") if store in gaps else "" for store in stores)],
        ["Node killed: slowest INCR afterwards", "`sync`", plot.short(takeover, "ms"), *[""] * (len(stores) - 1)],
    ]
    for kind, kills in leads.get("failovers", {}).items():
        slowest, failed = max(one["slowest_ms"] for one in kills), sum(one["failed"] for one in kills)
        figures = f"{plot.short(slowest, 'ms')}; {failed} failed in {len(kills)} kills"
        rows.append([f"Node killed under load: slowest {kind}", "`sync`", figures, *[""] * (len(stores) - 1)])
    return markdown(["Ops/s, p99", "Durability", *stores], rows, 2)


def transactions(records: Records) -> str:
    """Throughput and CPU time of scripts and of job queues on three nodes."""
    scripts = [(f"Script on two keys: {name}", rounds) for name, rounds in records["leads"]["results"]["scripts"].items()]
    jobs = [(f"{queue}: {name}", rounds) for queue, rows in records["jobs"]["queues"].items() for name, rounds in rows.items()]
    rows = []
    for label, rounds in scripts + jobs:
        per_second, cpu_us = (statistics.median(one[figure] for one in rounds) for figure in ("rate", "cpu_us"))
        logged = [one["bytes"] for one in rounds if "bytes" in one]
        rows.append([label, rate(per_second), f"{cpu_us:,.0f} us", f"{statistics.median(logged):,.0f}" if logged else ""])
    return markdown(["", "Per second", "CPU of all servers", "Bytes logged per node"], rows)


def applications(records: Records) -> str:
    """Each load of `bench/applications` beside what it is compared with, and the fsyncs of one client."""
    record = records.get("applications", {"rows": {}, "fsyncs": {}})

    def figures(row: dict, side: str) -> str:
        per_second, cpu_us = (statistics.median(one[side][figure] for one in row["rounds"]) for figure in ("rate", "cpu_us"))
        return f"{rate(per_second) if per_second >= 1000 else f'{per_second:.1f}'}, {cpu_us:,.0f} us"

    rates = [[name, row["peer"], figures(row, "ours"), figures(row, "peer"), ratio(row["rounds"])] for name, row in record["rows"].items()]
    fsyncs = [[name, f"{one['continuous']:.1f}", f"{one['paused']:.1f}"] for name, one in record["fsyncs"].items()]
    tables = [
        (["Calls/s, CPU per call", "Compared with", "Annulus", "The other", "Ratio"], rates, 2),
        (["WAL fsyncs per call and node, one client", "Without pauses", "With pauses of 30 ms"], fsyncs, 1),
    ]
    return "\n".join(markdown(head, rows, labels) for head, rows, labels in tables if rows)


def scaling(records: Records) -> str:
    """What a call costs with more nodes and cores."""
    results = records["scaling"]["results"]
    return "\n".join([*(markdown(*table) for table in scaling_table.tables(results)), scaling_table.autoscaling(results)])


def wakeups(records: Records) -> str:
    """The cost and the latency of blocked clients, by cluster size."""
    sizes = records["wakeups"]["results"]
    idle, blpop = [one["idle_percent"] for one in sizes.values()], [one["latency"]["BLPOP"] for one in sizes.values()]
    rows = [
        ["CPU of 3,000 idle clients on one key", *(f"{max(one['one_key'] - one['none'], 0):.1f}% of a core" for one in idle)],
        ["The same, with a key each", *(f"{max(one['own_keys'] - one['none'], 0):.1f}% of a core" for one in idle)],
        ["From a push to a BLPOP on another node, median", *(f"{one['wake_ms']:.1f} ms" for one in blpop)],
        ["INCR in the same run, median", *(f"{one['incr_ms']:.1f} ms" for one in blpop)],
    ]
    return markdown(["Blocked clients", *(f"{size} nodes" for size in sizes)], rows)


def long_commands(records: Records) -> str:
    """How long each long command takes, and the longest wait of other clients meanwhile."""
    sizes = records.get("long", {}).get("results")
    if not sizes:
        return ""
    rows = [
        [label, *(f"{one[label]['longest_wait_ms']:.0f} ms, in {one[label]['seconds']:.2f} s" for one in sizes.values())] for label in sizes["1"]
    ]
    return markdown(["Command", "One node", "Three nodes"], rows)


def types(records: Records) -> str:
    """Throughput and CPU time of multi-key commands, collections, scripts and pub/sub."""
    peers = list(records["types"]["results"]["peers"])
    rows = [[label, *compared(rounds, peers, False)] for load, label in TYPES.items() if (rounds := type_rounds(records, load))]
    grown = records["large-set"]["results"]
    costs = grown["cpu_seconds"]
    return markdown(["Ops/s, CPU per op", *compared_head(peers)], rows) + (
        f"\nA collection that outgrows the memtable needs a block read for each new member. Filling one set with {grown['elements'] / 1e6:.0f}M members\n"
        f"took {grown['seconds']:.0f} s, and the last tenth used {costs[-1] / costs[0]:.1f} times the CPU of the first.\n"
    )


def moves(records: Records) -> str:
    """Duration and cost of tombstone collection, anti-entropy and autoscaling."""
    purge, alike, grow = (records["moves"]["parts"][name]["found"] for name in ("purge", "alike", "grow"))
    purged = "not observed" if purge["purged_seconds"] is None else f"{purge['purged_seconds']:.0f} s"
    rows = [
        [f"Collect {purge['deletes'] / 1e6:g}M tombstones{busy(records, 'purge')}", purged],
        [f"Anti-entropy check of two in-sync nodes, {alike['keys'] / 1e6:g}M keys", f"{alike['comparison_bytes']:.0f} bytes"],
        ["Autoscaling: from tripled load until a new node serves keys", f"{grow['decided_seconds'] + grow['served_seconds']:.0f} s"],
    ]
    return markdown(["Operation", "Result"], rows)


def busy(records: Records, part: str) -> str:
    """Marks a part of `bench/moves` that ran beside other work."""
    return " (machine busy with other work)" if "shared" in records["moves"]["parts"][part]["machine"] else ""


def engines(records: Records) -> str:
    """The storage engine, RocksDB and fjall."""
    found = {(one.row.piece, one.row.figure): one for one in engine_rows.found(records["engines"]["rounds"])}
    rows = [
        [label, *(rate(value) if found[key].row.is_rate() else f"{value:.2f}" for value in found[key].medians.values())] for key, label in ENGINE.items()
    ]
    return markdown(["", "Annulus", "RocksDB", "fjall"], rows)


def method(records: Records) -> str:
    """The command, date and machine behind each section."""
    scale = records["engines"]["scale"]
    commands = {
        "redis": ("One node", records["redis"]["command"]),
        "redis-memory": ("Memory, restart", "bench/redis --memory"),
        "start": ("Cold restart", "bench/start"),
        "pressure": ("Compaction", "bench/pressure"),
        "cluster": ("Three nodes", "bench/cluster"),
        "leads": ("Script, failover of updates and transactions", "bench/leads"),
        "machines-latency": ("Emulated latency", "bench/machines latency"),
        "machines-peak": ("Emulated peak rates", "bench/machines peak"),
        "machines-scaling": ("Emulated scaling", "bench/machines scaling"),
        "scaling": ("Costs of more nodes and cores", "bench/scaling"),
        "jobs": ("Job queues", "bench/jobs"),
        "wakeups": ("Blocked clients", "bench/wakeups"),
        "types": ("Collections", records["types"]["command"]),
        "large-set": ("One set of 10M members", "bench/types --members 10000000"),
        "engines": ("Engine", f"bench/engines/run{'' if scale == 1 else f' --scale {scale:g}'}"),
        "keys": ("Many keys", "bench/keys"),
        "soak": ("Soak test", "bench/soak --gigabytes {gigabytes:g} --large-factor {large_factor} --minutes {minutes:g}".format(**records["soak"]["options"])),
        "long": ("Long commands", "bench/long"),
        "large": ("Large values", "bench/large"),
        "cache": ("Cache hit ratio", "bench/cache"),
        "tls": ("TLS", "bench/tls"),
        "backup": ("Backups", "bench/backup"),
        "background": ("Background work", "bench/background"),
    }
    commands |= {"ycsb": ("More data than memory", "bench/ycsb")} if "ycsb" in records else {}
    if "applications" in records:
        commands["applications"] = ("Pipelines and transactions", records["applications"]["command"])
    machines = [records[name]["machine"] for name in commands]
    rows = [[label, f"`{command}`", date(records[name]["machine"])] for name, (label, command) in commands.items()]
    parts = records["moves"]["parts"].values()
    flags = "".join(f" {flag}" for flag in dict.fromkeys(flag for part in parts for flag in part["flags"]))
    machines += [part["machine"] for part in parts]
    dates = ", ".join(sorted({date(part["machine"]) for part in parts}))
    rows.append(["Repair and autoscaling", f"`bench/moves{flags}`; `bench/moves --only grow`", dates])
    setup = sorted(set(re.findall(r"\d+ cores|Linux \d+\.\d+|(?:Valkey|Kvrocks|etcd|RocksDB|fjall) \d+(?:\.\d+)+", " ".join(machines))), key=str.lower)
    return markdown(["Figures", "Command", "Date"], rows, 3) + f"\nSetup: {', '.join(setup)}.\n"


def date(machine: str) -> str:
    """The date in a record's description of its machine."""
    return re.search(r"\d{4}-\d\d-\d\d", machine)[0]


def headline(records: Records) -> str:
    """The README's table, with loads that Annulus wins and loads that it loses. A load that was measured in two cases shows both."""
    redis, cluster = records["redis"], records["cluster"]

    def both_durabilities(record: dict, load: str) -> list[dict[str, float]]:
        return [medians(record, mode, load, "rate") for mode in ("sync", "everysec")]

    resident = [{one["store"]: one["resident_mb"] for one in size} for size in records["redis-memory"]["results"]]
    calls = records.get("applications", {}).get("rows", {})
    multi = [by_store({"Valkey": calls[name]["rounds"]}, "rate") for name in application_rows.HEADLINES if name in calls]
    ycsb = records["ycsb"]["results"]["rounds"] if "ycsb" in records else {}
    beyond_memory = {store: statistics.median(one["A"]["rate"] for one in rounds) for store, rounds in ycsb.items()}
    pause = medians(cluster, "kill", "SET while a node is killed", "gap_ms")
    slowest = {"Annulus": max(one["slowest_ms"] for kills in records["leads"]["results"]["failovers"].values() for one in kills)}
    multi_rounds = records["machines-latency"]["cases"]["multi"]
    multi_ms = {"Annulus": emulated.median(multi_rounds, "3 nodes", "p50_ms"), "Valkey": emulated.median(multi_rounds, emulated.VALKEY, "p50_ms")}
    gain = statistics.median(emulated.gains(records)["9 nodes"])
    rows = [
        ("1 node: SET, fsync before each reply; every second", both_durabilities(redis, "SET -P 1"), "/s"),
        ("1 node: pipelined SET, likewise", both_durabilities(redis, "SET -P 16"), "/s"),
        ("1 node: GET", [medians(redis, "everysec", "GET -P 1", "rate")], "/s"),
        ("1 node: resident memory, 1M; 5M keys, Annulus with a 128 MB cache", resident, "MB"),
        ("1 node: ten times more data than memory, 50% writes, no fsync", [beyond_memory], "/s"),
        ("3 nodes: SET, fsync before each reply; every second", both_durabilities(cluster, "SET -P 1"), "/s"),
        ("3 nodes: pipelined SET, likewise", both_durabilities(cluster, "SET -P 16"), "/s"),
        ("3 nodes: MULTI of three writes, with fsync, 50 clients; one client", multi, "/s"),
        ("3 nodes, one killed (etcd: the leader): longest time without any SET; slowest command", [pause, slowest], "ms"),
        ("3 emulated zones: median MULTI latency", [multi_ms], "ms"),
        ("9 emulated machines: SET rate relative to 3", [{"Annulus": gain}], "times"),
    ]

    def cell(store: str, cases: list[dict[str, float]], unit: str) -> str:
        if not any(store in case for case in cases):
            return ""
        return "; ".join(plot.short(case[store], unit) if store in case else "-" for case in cases)

    stores = [store for store in chosen.STORES if any(cell(store, cases, unit) for _, cases, unit in rows)]
    return markdown(["", *stores], [[label, *(cell(store, cases, unit) for store in stores)] for label, cases, unit in rows if any(cases)])


# The text for each `<!-- figures: NAME -->` marker.
BLOCKS = {
    "headline": headline,
    "one-node": one_node,
    "memory": memory,
    "pressure": pressure,
    "ycsb": ycsb_table.block,
    "three-nodes": three_nodes,
    "transactions": transactions,
    "applications": applications,
    "scaling": scaling,
    **{f"machines-{part}": functools.partial(emulated.block, part) for part in ("latency", "peak", "scaling")},
    "emulated-latency": emulated.latency,
    "emulated-scaling": emulated.scaling,
    "wakeups": wakeups,
    "consumers": consumers.summary,
    "complexity": complexity.summary,
    "types": types,
    "long": long_commands,
    "moves": moves,
    "background-latency": lambda records: background.latency_table(records["background"]),
    "background-rates": lambda records: background.rates_table(records["background"]),
    "nodes": nodes_table.table,
    "engines": engines,
    "keys": operations_tables.keys,
    "terabyte": operations_tables.terabyte,
    "soak": operations_tables.soak,
    "large": operations_tables.large,
    "cache": operations_tables.cache,
    "tls": operations_tables.tls,
    "backup": operations_tables.backup,
    "method": method,
}
