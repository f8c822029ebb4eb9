"""How much work each part does, and what room that takes."""

import dataclasses

# Of what the keys and values of a copy have: tables that are merged lie there twice.
SPACE_PER_BYTE = 1.5
# Logs and what else a node keeps.
SPACE_PER_NODE = 500_000_000


def size(default: int | str, words: str) -> int | str:
    """A size that an option of the same name may change."""
    return dataclasses.field(default=default, metadata={"help": words})


@dataclasses.dataclass(frozen=True)
class Sizes:
    """The whole sizes."""

    join_bytes: int = size(2_000_000_000, "bytes of keys and values that three nodes have when a fourth joins")
    realistic_bytes: int = size(500_000_000, "the same with the realistic data set")
    refill_bytes: int = size(10_000_000_000, "the same when one of three loses its disk")
    latency_bytes: int = size(2_000_000_000, "the same where latencies are measured")
    rounds: int = size(3, "how often a node joins and leaves while they are")
    seconds: int = size(10, "for how long of each move")
    rate: int = size(1_000, "GETs a second, and as many SETs")
    deletes: int = size(1_000_000, "keys to delete")
    alike_keys: int = size(10_000_000, "keys of two nodes that are alike")
    durability: str = size("sync", "durability of the nodes")

    def flags(self) -> list[str]:
        """The options that choose these sizes."""
        chosen = [field.name for field in dataclasses.fields(self) if getattr(self, field.name) != field.default]
        return [f"--{name.replace('_', '-')} {getattr(self, name)}" for name in chosen]

    def disk_bytes(self, part: str) -> float:
        """About the most room that a part takes."""
        copies = {
            "join": 3.75 * self.join_bytes, "refill": 3 * self.refill_bytes, "latency": 3.75 * self.latency_bytes,
            "realistic": 7.5 * self.realistic_bytes, "purge": 3 * 150 * self.deletes, "alike": 2 * 60 * self.alike_keys,
        }
        return SPACE_PER_BYTE * copies.get(part, 0) + 4 * SPACE_PER_NODE


WHOLE = Sizes()
QUICK = Sizes(
    join_bytes=200_000_000, refill_bytes=200_000_000, latency_bytes=400_000_000, rounds=1, seconds=3, deletes=200_000, alike_keys=200_000,
    realistic_bytes=50_000_000,
)
