"""What an XADD costs while consumers are blocked on its stream."""

import contextlib
import selectors
import statistics
import time

from harness.resp import Connection
from harness.servers import Annulus, Server, ServerFailed, scratch
from rounds.peers import Valkey
from rounds.trios import AnnulusTrio, Trio
from rounds.wakeups import connect, receive, send, wait_until_blocked

ENTRIES = 100
# The number of consumers, and of the groups that they form.
LOADS = [(10, 1), (1000, 1), (1000, 25)]


def wakeup_count(connections: list[Connection]) -> int:
    """The wake-ups on all servers so far. Valkey does not count them."""
    lines = [line for connection in connections for line in connection.call("INFO", "stats")[1].split()]
    return sum(int(line.split(b":")[1]) for line in lines if line.startswith(b"client_wakeups:"))


def run(store: Server | Trio, ports: list[int], consumers: int, groups: int) -> dict[str, float]:
    """Adds entries one at a time. Each consumer acknowledges its entry and blocks again."""
    with contextlib.ExitStack() as stack:
        admins, selector = [connect(stack, port) for port in ports], stack.enter_context(selectors.DefaultSelector())
        admins[0].call("DEL", "jobs")
        for group in range(groups):
            admins[0].call("XGROUP", "CREATE", "jobs", f"g{group}", "$", "MKSTREAM")
        for index in range(consumers):
            client, group = connect(stack, ports[index % len(ports)]), f"g{index % groups}"
            read = f"XREADGROUP GROUP {group} c{index} COUNT 1 BLOCK 0 STREAMS jobs >"
            send(client, read)
            selector.register(client.stream, selectors.EVENT_READ, (client, group, read))
        for index, port in enumerate(ports):
            wait_until_blocked(port, len(range(index, consumers, len(ports))))
        took, wakeups, cpu = [], wakeup_count(admins), store.cpu_seconds()
        for entry in range(1, ENTRIES + 1):
            served, begun = [], time.perf_counter()
            admins[0].call("XADD", "jobs", f"{entry}-1", "f", "v")
            while len(served) < groups:
                if not (ready := selector.select(timeout=10)):
                    raise ServerFailed(f"an entry reached {len(served)} of {groups} groups")
                for key, _ in ready:
                    receive(key.data[0])
                    served.append(key.data)
            took.append((time.perf_counter() - begun) * 1000)
            for client, group, read in served:
                client.call("XACK", "jobs", group, f"{entry}-1")
                send(client, read)
            time.sleep(0.005)
        cpu_ms, woken = (store.cpu_seconds() - cpu) * 1000, wakeup_count(admins) - wakeups
    for port in ports:
        wait_until_blocked(port, 0)
    return {"ms": statistics.median(took), "cpu_ms": cpu_ms / ENTRIES, "wakeups": woken / ENTRIES}


def measure() -> dict[str, list[dict[str, float]]]:
    """The figures of each load, by store."""
    found = {}
    with scratch("bench-consumers") as directory:
        trio = AnnulusTrio(directory / "trio", "everysec")
        stores = {"Valkey": Valkey(directory / "valkey", "everysec"), "Annulus": Annulus(directory / "one"), "Annulus, three nodes": trio}
        for name, store in stores.items():
            try:
                store.start()
                found[name] = [run(store, trio.ports() if store is trio else [store.port], *load) for load in LOADS]
            finally:
                store.kill()
    return found


def summary(records: dict[str, dict]) -> str:
    """The manual's table."""
    if "consumers" not in records:
        return ""
    lines = ["| Blocked consumers | Groups | Server | Median, ms | Server CPU, ms | Wake-ups |", "| ---: | ---: | --- | ---: | ---: | ---: |"]
    for index, (consumers, groups) in enumerate(LOADS):
        for name, loads in records["consumers"]["results"].items():
            ms, cpu_ms, wakeups = (loads[index][figure] for figure in ("ms", "cpu_ms", "wakeups"))
            lines.append(f"| {consumers:,} | {groups} | {name} | {ms:.2f} | {cpu_ms:.2f} | {f'{wakeups:.1f}' if wakeups else ''} |")
    return "\n".join(lines) + f"\n\n{records['consumers']['machine']}\n"
