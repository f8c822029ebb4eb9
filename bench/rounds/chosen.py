"""The dozen figures that people choose a store by, found in what is recorded."""

import dataclasses
import statistics

from rounds.table import title

# The order of bars and columns.
STORES = ["Annulus", "Valkey", "Kvrocks", "Redis", "etcd"]


@dataclasses.dataclass(frozen=True)
class Bar:
    """One store's figure: the median of the rounds, the least and the most."""

    name: str
    median: float
    least: float
    most: float


@dataclasses.dataclass(frozen=True)
class Panel:
    """One figure of several stores."""

    title: str
    under: str
    unit: str
    bars: list[Bar]

    def is_rate(self) -> bool:
        """Whether more is better."""
        return self.unit == "/s"


def one_node(records: dict[str, dict]) -> list[Panel]:
    """The figures of one node beside its peers."""
    redis = records["redis"]["results"]
    each_second, each_reply = "fsync every second", "fsync before each reply"
    return [
        measured(redis, ("everysec", "SET -P 1", "rate"), each_second),
        measured(redis, ("everysec", "GET -P 1", "rate"), "no pipeline"),
        measured(redis, ("everysec", "SET -P 16", "rate"), each_second, "SET, pipeline 16"),
        measured(redis, ("everysec", "GET -P 16", "rate"), "16 commands per round trip", "GET, pipeline 16"),
        measured(redis, ("sync", "SET -P 1", "rate"), each_reply),
        measured(redis, ("sync", "GET 2000/s beside 50 writers", "p99_ms"), each_reply, "GET p99 with 50 writers"),
        stored(records, "resident_mb", "Resident memory, 5M keys", "MB"),
        stored(records, "restart_seconds", "Restart, 5M keys", "s"),
    ]


def three_nodes(records: dict[str, dict]) -> list[Panel]:
    """The figures of three nodes beside their peers."""
    cluster = records["cluster"]["results"]
    each_reply = "fsync before each reply"
    return [
        measured(cluster, ("sync", "SET -P 1", "rate"), each_reply),
        measured(cluster, ("everysec", "SET -P 1", "rate"), "fsync every second"),
        measured(cluster, ("sync", "GET -P 1", "rate"), "linearizable"),
        measured(cluster, ("kill", "SET while a node is killed", "gap_ms"), "longest write pause", "Node killed"),
    ]


def stores(results: list[dict]) -> list[str]:
    """The stores that these results compare, in order."""
    return [store for store in STORES if any(store in (result["ours_name"], result["peer_name"]) for result in results)]


def measured(results: list[dict], what: tuple[str, str, str], under: str, name: str | None = None) -> Panel:
    """A figure of a load, of Annulus and all that it was measured beside."""
    mode, load_name, figure = what
    bars = {}
    for result in results:
        for load in result["loads"]:
            if (result["mode"], load["name"]) == (mode, load_name):
                for key, store in (("ours", result["ours_name"]), ("peer", result["peer_name"])):
                    values = [one[key][figure] for one in load["rounds"]]
                    bars[store] = Bar(store, statistics.median(values), min(values), max(values))
    return Panel(name or title(load_name), under, "/s" if figure == "rate" else "ms", [bars[store] for store in STORES if store in bars])


def stored(records: dict[str, dict], figure: str, name: str, unit: str) -> Panel:
    """A figure of the larger store of `bench/redis --memory`, measured once."""
    bars = [Bar(one["store"], one[figure], one[figure], one[figure]) for one in records["redis-memory"]["results"][-1]]
    return Panel(name, "100-byte values", unit, bars)
