"""Checks a list-append history for strict serializability by looking for a dependency cycle, as Elle does (Kingsbury and Alvaro, 2020).

Every element is appended once, so the final lists give the order of each key's versions, and a read names the version that it saw.
"""

import bisect
import collections
import dataclasses
import graphlib
import itertools

COMMITTED, REFUSED, INDETERMINATE = "committed", "refused", "indeterminate"
# For each node, the nodes that must come after it, and why. A node is the index of a transaction, or a moment: `(number,)`.
Graph = dict[int | tuple[int], dict[int | tuple[int], str]]


class Anomaly(AssertionError):
    """The history is not strictly serializable."""


@dataclasses.dataclass
class Transaction:
    """A transaction or a plain command. It uses each key once."""

    called: float
    returned: float
    outcome: str
    appends: dict[str, int]
    reads: dict[str, list[int]]
    note: str = ""

    def __str__(self) -> str:
        steps = [f"append {element} to {key}" for key, element in self.appends.items()]
        steps += [f"read {key} ending in {elements[-2:]}" for key, elements in self.reads.items()]
        return f"[{self.called:.4f}..{self.returned:.4f} {self.note} {self.outcome}: {', '.join(steps)}]"


def check(history: list[Transaction], final: dict[str, list[int]]) -> None:
    """Raises `Anomaly` unless the history, which left the lists `final`, is strictly serializable."""
    graph = dependencies(history, final)
    add_real_time(graph, history)
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        starts = [node for node in error.args[1] if isinstance(node, int)]
        cycle = min((shortest_cycle(graph, start) for start in starts[:20]), key=len)
        steps = [f"{history[node]} {graph[node][after]}" for node, after in itertools.pairwise(cycle) if isinstance(node, int)]
        raise Anomaly(f"a cycle: {' '.join(steps)} the first") from None


def writers_of(history: list[Transaction], final: dict[str, list[int]]) -> dict[str, list[int]]:
    """For each key, the transactions that wrote its versions. Each must have taken effect once and completely, or not at all."""
    appender = {append: index for index, transaction in enumerate(history) for append in transaction.appends.items()}
    copies = collections.Counter((key, element) for key, elements in final.items() for element in elements)
    if unknown := copies.keys() - appender.keys():
        raise Anomaly(f"nobody appended {sorted(unknown)[:5]}")
    allowed = {COMMITTED: [{1}], REFUSED: [{0}], INDETERMINATE: [{0}, {1}]}
    for transaction in history:
        counts = [copies[append] for append in transaction.appends.items()]
        if counts and set(counts) not in allowed[transaction.outcome]:
            raise Anomaly(f"the appends of {transaction} took effect {counts} times")
    return {key: [appender[key, element] for element in elements] for key, elements in final.items()}


def dependencies(history: list[Transaction], final: dict[str, list[int]]) -> Graph:
    """The write-write, write-read and read-write dependencies."""
    graph: Graph = collections.defaultdict(dict)
    writers = writers_of(history, final)
    for key, indexes in writers.items():
        for earlier, later in itertools.pairwise(indexes):
            graph[earlier][later] = f"wrote {key} before"
    for index, transaction in enumerate(history):
        for key, elements in transaction.reads.items():
            if elements != final[key][: len(elements)]:
                raise Anomaly(f"{transaction} read {elements}, which is no prefix of the final {final[key]}")
            if elements:
                graph[writers[key][len(elements) - 1]][index] = f"wrote the {key} read by"
            if len(elements) < len(final[key]):
                graph[index][writers[key][len(elements)]] = f"read {key} before the write of"
    return graph


def add_real_time(graph: Graph, history: list[Transaction]) -> None:
    """Orders each committed transaction before all that were called after it returned. A chain of moments keeps the edges few."""
    returns = sorted((transaction.returned, index) for index, transaction in enumerate(history) if transaction.outcome == COMMITTED)
    for moment, (_, index) in enumerate(returns):
        graph[index][moment,] = "returned before the call of"
        graph[moment,][moment + 1,] = ""
    for index, transaction in enumerate(history):
        if earlier := bisect.bisect_left(returns, (transaction.called,)):
            graph[earlier - 1,][index] = ""


def shortest_cycle(graph: Graph, start: int) -> list[int | tuple[int]]:
    """The nodes of the shortest cycle through `start`, which is both the first and the last."""
    previous, queue = {}, collections.deque([start])
    while start not in previous:
        node = queue.popleft()
        for after in graph[node].keys() - previous.keys():
            previous[after] = node
            queue.append(after)
    cycle = [start, previous[start]]
    while cycle[-1] != start:
        cycle.append(previous[cycle[-1]])
    return cycle[::-1]


def check_examples() -> None:
    """Tests the checker. In each example, element 1 is the only one that is appended to `x` or `y`."""

    def verdict(final: str, *rows: tuple[int, int, str, str, dict[str, list[int]]]) -> str:
        history = [Transaction(called, returned, outcome, dict.fromkeys(keys, 1), reads) for called, returned, outcome, keys, reads in rows]
        try:
            check(history, {key: [1] * final.count(key) for key in "xy"})
        except Anomaly as anomaly:
            return str(anomaly)
        return "valid"

    done = COMMITTED
    examples = [
        ("valid", verdict("xy", (1, 8, done, "xy", {}), (2, 3, done, "", {"x": []}), (4, 5, done, "", {"y": [1]}))),
        ("valid", verdict("xy", (1, 2, INDETERMINATE, "xy", {}), (3, 4, done, "", {"x": []}))),
        ("valid", verdict("", (1, 2, INDETERMINATE, "xy", {}))),
        ("a cycle", verdict("xy", (1, 8, done, "xy", {}), (2, 3, done, "", {"x": [1]}), (4, 5, done, "", {"y": []}))),
        ("a cycle", verdict("xy", (1, 8, done, "y", {"x": []}), (2, 3, done, "x", {}), (4, 5, done, "", {"y": []}))),
        ("a cycle", verdict("xy", (1, 8, done, "", {"x": [], "y": [1]}), (2, 3, done, "x", {}), (4, 5, done, "y", {}))),
        ("a cycle", verdict("xy", (1, 3, done, "y", {"x": []}), (2, 4, done, "x", {"y": []}))),
        ("a cycle", verdict("x", (1, 2, done, "x", {}), (3, 4, done, "", {"x": []}))),
        ("[1, 0] times", verdict("x", (1, 2, INDETERMINATE, "xy", {}))),
        ("[0] times", verdict("", (1, 2, done, "x", {}))),
        ("[1] times", verdict("x", (1, 2, REFUSED, "x", {}))),
        ("[2] times", verdict("xx", (1, 2, done, "x", {}))),
        ("no prefix", verdict("", (1, 2, INDETERMINATE, "x", {}), (3, 4, done, "", {"x": [1]}))),
    ]
    for number, (wanted, found) in enumerate(examples, 1):
        if wanted not in found:
            raise AssertionError(f"example {number}: {found}, wanted {wanted}")
