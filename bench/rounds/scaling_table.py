"""The tables of bench/results/README.md that show the record of `bench/scaling`."""

Table = tuple[list[str], list[list[str]]]
GAINS = {
    "cost": "Capacity of {} nodes",
    "direct": "Capacity of {} nodes, cluster clients",
    "control": "Capacity of {} nodes in separate clusters of three",
    "quota": "Measured rate of {} nodes with a CPU quota each",
}
COSTS = {
    "cpu_us": ("CPU, us", 0),
    "requests": ("Peer requests", 2),
    "syscalls": ("System calls", 1),
    "wakeups": ("Wake-ups", 1),
    "fsyncs": ("WAL fsyncs", 2),
}


def tables(results: dict[str, list[dict]]) -> list[Table]:
    """The gain from more nodes, the cost of a call, and the load of the busiest thread, with a column for each load."""
    loads, sizes = (list(dict.fromkeys(row[name] for row in results["cost"])) for name in ("load", "nodes"))

    def cells(part: str, figure: str, digits: int, **wanted: int) -> list[str]:
        rows = [row for row in results[part] if wanted.items() <= row.items()]
        return ["; ".join("-" if row[figure] is None else f"{row[figure]:,.{digits}f}" for row in rows if row["load"] == load) for load in loads]

    gains = [[label.format(size), *cells(part, "gain", 2, nodes=size)] for size in sizes[1:] for part, label in GAINS.items()]
    costs = [[label, *cells("cost", figure, digits)] for figure, (label, digits) in COSTS.items()]
    entries = {"Clients at all three nodes": 3, "Clients at one node": 1}
    threads = [[label, *cells("threads", "busiest_thread_percent", 0, nodes_with_clients=count)] for label, count in entries.items()]
    return [
        ([f"Relative to {sizes[0]} nodes", *loads], [row for row in gains if any(row[1:])]),
        ([f"Per call, on all of {'; '.join(map(str, sizes))} nodes", *loads], costs),
        (["Busiest thread with four reactors, % of a node's CPU", *loads], threads),
    ]


def autoscaling(results: dict[str, list[dict]]) -> str:
    """What a saturated cluster has gained by growing."""
    before, after = results["autoscale"][-2:]
    return (
        f"Autoscaling grew {before['nodes']} saturated nodes with a CPU quota to {after['nodes']}, "
        f"which served {after['gain']:.2f} times as many {after['load']}s.\n"
    )
