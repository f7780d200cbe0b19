"""The section on transactions on a busy range."""

from bench.pages.tables import Found, Section
from bench.ranges import BUSY_KEYS, FAIRNESS_GROUPS


def ranges(found: Found) -> Section:
    yield "### Busy ranges\n"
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
