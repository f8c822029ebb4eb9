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

    deletes: int = size(1_000_000, "keys to delete")
    alike_keys: int = size(10_000_000, "keys of two nodes that are alike")
    durability: str = size("sync", "durability of the nodes")

    def flags(self) -> list[str]:
        """The options that choose these sizes."""
        chosen = [field.name for field in dataclasses.fields(self) if getattr(self, field.name) != field.default]
        return [f"--{name.replace('_', '-')} {getattr(self, name)}" for name in chosen]

    def disk_bytes(self, part: str) -> float:
        """About the most room that a part takes."""
        copies = {"purge": 3 * 150 * self.deletes, "alike": 2 * 60 * self.alike_keys}
        return SPACE_PER_BYTE * copies.get(part, 0) + 4 * SPACE_PER_NODE


WHOLE = Sizes()
QUICK = Sizes(deletes=200_000, alike_keys=200_000)
