"""The tables of bench/results/README.md that show the record of `bench/scaling`."""

Table = tuple[list[str], list[list[str]]]
COSTS = {
    "cpu_us": ("CPU, us", 0),
    "requests": ("Peer requests", 2),
    "syscalls": ("System calls", 1),
    "wakeups": ("Wake-ups", 1),
    "fsyncs": ("WAL fsyncs", 2),
}


def tables(results: dict[str, list[dict]]) -> list[Table]:
    """The cost of a call, the rates with a quota, and the load of the busiest thread, with a column for each load."""
    loads = list(dict.fromkeys(row["load"] for row in results["cost"]))

    def cells(part: str, figure: str, digits: int, **wanted: int) -> list[str]:
        rows = [row for row in results[part] if wanted.items() <= row.items()]
        return ["; ".join("-" if row[figure] is None else f"{row[figure]:,.{digits}f}" for row in rows if row["load"] == load) for load in loads]

    def sizes_of(part: str) -> str:
        return "; ".join(dict.fromkeys(str(row["nodes"]) for row in results[part]))

    costs = [[label, *cells("cost", figure, digits)] for figure, (label, digits) in COSTS.items()]
    costs.append([f"CPU with cluster clients on {sizes_of('direct')} nodes, us", *cells("direct", "cpu_us", 0)])
    entries = {"Clients at all three nodes": 3, "Clients at one node": 1}
    threads = [[label, *cells("threads", "busiest_thread_percent", 0, nodes_with_clients=count)] for label, count in entries.items()]
    return [
        ([f"Per call, on all of {sizes_of('cost')} nodes", *loads], costs),
        (["With a CPU quota for each node", *loads], [[f"Calls/s of {sizes_of('quota')} nodes", *cells("quota", "rate", 0)]]),
        (["Busiest thread with four reactors, % of a node's CPU", *loads], threads),
    ]


def autoscaling(results: dict[str, list[dict]]) -> str:
    """What a saturated cluster has gained by growing."""
    before, after = results["autoscale"][-2:]
    return (
        f"Autoscaling grew {before['nodes']} saturated nodes with a CPU quota to {after['nodes']}, "
        f"which served {after['gain']:.2f} times as many {after['load']}s.\n"
    )
