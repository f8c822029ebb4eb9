"""A fourth node joins three: how much it receives, and how long that takes beside a copy of the files."""

import pathlib

from rounds.moves import arrival, file_copy, filling
from rounds.moves.members import Members
from rounds.moves.sizes import Sizes

GOAL = 1.05
# The share of all data that the fourth node receives.
SHARE = 0.75
# The least ratio of the join's rate to that of the copy.
RATE_GOAL = 0.5


def measure(sizes: Sizes, directory: pathlib.Path, flags: list[str]) -> dict:
    """Fills three nodes, and has one more join."""
    cluster = Members(directory, 3, sizes.durability, flags)
    try:
        cluster.start()
        filling.fill(cluster, sizes.join_bytes)
        copied = file_copy.measure(cluster.entry().data, int(SHARE * sizes.join_bytes), directory / "copy")
        newcomer = cluster.add()
        return {"bytes": sizes.join_bytes, **copied, **arrival.measure(cluster, sizes.join_bytes / 1e9, newcomer.start)}
    finally:
        cluster.kill()


def rows(found: dict) -> list[tuple[str, str, str]]:
    """What, how much, and whether that is good enough."""
    what = f"a fourth node joins three that hold {found['bytes'] / 1e9:,.1f} GB each"
    ratio = found["received_bytes"] / found["due_bytes"]
    rate, copy_rate = found["due_bytes"] / found["moving_seconds"] / 1e6, found["copied_bytes"] / found["copy_seconds"] / 1e6
    verdict = f"at least {RATE_GOAL}: {'met' if rate >= RATE_GOAL * copy_rate else 'missed'}"
    return [
        (f"{what}: bytes that it receives against those of its keys and values", f"**{ratio:.3f}**", f"at most {GOAL}: {'met' if ratio <= GOAL else 'missed'}"),
        (f"until it has its {found['due_bytes'] / 1e9:,.1f} GB", f"{found['seconds']:,.0f} s", ""),
        ("of these keys move", f"{found['moving_seconds']:,.1f} s, {rate:,.0f} MB a second", ""),
        ("a copy of as many bytes of SSTables, over loopback and with fsync", f"{found['copy_seconds']:,.1f} s, {copy_rate:,.0f} MB a second", ""),
        ("the rate of the move against that of the copy", f"**{rate / copy_rate:.2f}**", verdict),
    ]
