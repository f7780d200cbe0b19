"""The section on ranges in transactions."""

from typing import Final

from bench.measuring import median
from bench.pages.tables import Found, Section, ratio, table
from bench.ranges import BUSY_KEYS, FAIRNESS_GROUPS, LISTED_KEYS

CALLS: Final = {
    "get": "Get one key and put one",
    "list": f"List {LISTED_KEYS} keys and put one",
    "tag": "The same under one `{tag}`",
}


def ranges(found: Found) -> Section:
    yield "## Range transactions\n"
    yield (
        "A range can have keys in every shard. In one group, a single command checks them all. "
        "Otherwise, each shard outside the home shard's group takes a `Prepare` and a `Finish`. A "
        "prefix with a complete `{tag}` is in one shard, and avoids this if the written keys have "
        "the same tag. The table shows the CPU time of one client and three nodes with 64 shards, "
        "in multiples of a plain put.\n"
    )
    costs = found["costs"]
    lines = [
        (title, *(f"{median(_against_put(row, name)):.1f}" for row in costs))
        for name, title in CALLS.items()
    ]
    head = [f"{row['groups']} group{'s' * (row['groups'] > 1)}" for row in costs]
    yield table(("Transaction", *head), lines)
    rows = found["fairness"]
    readers, writers = rows[0]["processes"], rows[1]["processes"]
    longest = max(row["max_ms"] for row in rows) / 1000
    medians = [row["p50_ms"] / 1000 for row in rows]
    yield (
        f"On a busy range, readers and writers take turns. With {FAIRNESS_GROUPS} groups and "
        f"saturated CPUs, {readers} processes ran snapshots or transactions on a range of "
        f"{BUSY_KEYS} keys while {writers} others wrote to it. Depending on the mix, the median "
        f"call took {min(medians):.1f} to {max(medians):.1f} s, and the longest took "
        f"{longest:.1f} s.\n"
    )


def _against_put(row: Found, name: str) -> list[float]:
    return ratio(row["calls"][name], row["calls"]["put"], "cpu_us")
