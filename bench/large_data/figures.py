"""The targets, and the figures that are derived from a step's result."""

from collections.abc import Iterator
from typing import Final

from bench.pages.tables import Found

CALL_SECONDS_MAX: Final = 1.0
MEMORY_MB_MAX: Final = 250
DISK_RATIO_MAX: Final = 2.0
LAST_GIGABYTE_RATIO_MIN: Final = 0.5


def rate(step: Found) -> float:
    """Return the MB of values per second that a step processed."""
    return float(step.get("bytes", step["stored_bytes"]) / 1e6 / step["seconds"])


def write_rate(step: Found) -> float:
    """Return the MB per second that the loader stored, including during a step's fixed waits."""
    return float(step["stored_bytes"] / 1e6 / step["total_seconds"])


def write_amplification(step: Found) -> float:
    """Return the most bytes that any node wrote for each byte that the loader stored."""
    return float(max(step["written_bytes"].values()) / step["stored_bytes"])


def describe(name: str, step: Found) -> str:
    """Return the line that is printed when a step ends."""
    facts = [f"FAILED ({step['error']})"] if "error" in step else []
    if "calls" in step:
        facts += _facts(step)
        facts += (f"MISSED TARGET: {target}" for target in _missed_targets(step))
    return f"{name}: {'; '.join(facts)}"


def failures(step: Found) -> int:
    return int(sum(step["failed_calls"].values()) + sum(step["failed_batches"].values()))


def last_gigabyte_ratio(step: Found) -> float | None:
    """Return the rate of a load's last gigabyte relative to its first, if it had more than two."""
    gigabytes = step.get("gigabytes", [])
    return gigabytes[0]["seconds"] / gigabytes[-1]["seconds"] if len(gigabytes) > 2 else None


def _missed_targets(step: Found) -> list[str]:
    is_met = {
        f"no call over {CALL_SECONDS_MAX:g} s": step["longest_call_seconds"] <= CALL_SECONDS_MAX,
        "no failure": not failures(step),
        "no unplanned election": step["elections"] <= step["planned_transfers"],
        f"at most {MEMORY_MB_MAX} MB of memory": step["memory_mb"] <= MEMORY_MB_MAX,
        f"at most {DISK_RATIO_MAX:g} times the data": step.get("disk_ratio", 0) <= DISK_RATIO_MAX,
        "a steady load": (last_gigabyte_ratio(step) or 1) >= LAST_GIGABYTE_RATIO_MIN,
    }
    return [target for target, met in is_met.items() if not met]


def _facts(step: Found) -> Iterator[str]:
    yield f"{step['seconds']:.1f} s"
    if rate(step):
        yield f"{rate(step):.1f} MB/s"
    if "disk_ratio" in step:
        yield f"disk {step['initial_disk_ratio']:.2f}, then {step['disk_ratio']:.2f} x live data"
    yield f"longest call {step['longest_call_seconds']:.2f} s"
    yield f"failed calls {step['failed_calls'] or 0}"
    if step["failed_batches"]:
        yield f"failed batches {step['failed_batches']}"
    yield f"elections {step['elections']}"
    if step["planned_transfers"]:
        yield f"planned transfers {step['planned_transfers']}"
    yield f"snapshots {step['snapshots']}"
    if stored := step["stored_bytes"]:
        ratios = (f"{written / stored:.1f}" for written in step["written_bytes"].values())
        yield f"written/stored {' '.join(ratios)}"
        if "bytes" in step:
            yield f"background writes {write_rate(step):.1f} MB/s"
    yield f"memory {step['memory_mb']:.0f} MB"
    nodes = " ".join(f"{seconds:.1f}" for seconds in step["node_cpu_seconds"].values())
    yield f"CPU s: nodes {nodes}, loader {step['loader_cpu_seconds']:.1f}"
    if gigabytes := step.get("gigabytes"):
        each = (f"{one['seconds']:.0f} s/{one['memory_mb']:.0f} MB" for one in gigabytes)
        yield f"each GB: {', '.join(each)}"
