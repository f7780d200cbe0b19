"""The memory and CPU time of the gateway's process, as fields of `INFO`."""

import resource

from labrpc.system.resources import resident_bytes


def memory_fields() -> dict[str, object]:
    """Report the resident set size. The data is on the nodes, so none of it is included."""
    resident, peak = resident_bytes()
    sizes = {
        "used_memory": resident,
        "used_memory_rss": resident,
        "used_memory_peak": peak,
    }
    fields: dict[str, object] = {}
    for name, size in sizes.items():
        fields |= {name: size, f"{name}_human": f"{size / 2**20:.2f}M"}
    # Python does not report its allocations, so the used memory is the resident memory.
    return fields | {"mem_fragmentation_ratio": "1.00"}


def cpu_fields() -> dict[str, object]:
    """Report CPU seconds. Script workers count as children once they have exited."""
    fields: dict[str, object] = {}
    for suffix, who in (("", resource.RUSAGE_SELF), ("_children", resource.RUSAGE_CHILDREN)):
        usage = resource.getrusage(who)
        fields[f"used_cpu_sys{suffix}"] = f"{usage.ru_stime:.6f}"
        fields[f"used_cpu_user{suffix}"] = f"{usage.ru_utime:.6f}"
    return fields
